"""Runs a pool's start and stop commands, and reports their results to the autoscaler."""

from collections.abc import Callable
from time import monotonic

from zmesh._core.autoscaling.autoscaler import Autoscaler
from zmesh._core.effects import RunCommand
from zmesh._runtime.autoscaling.commands import Commands

COMMAND_TIMEOUT_S = 60.0  # a command that takes longer is killed


def run_for_pool(effect: RunCommand, commands: Commands, autoscaler: Autoscaler, log: Callable[[str], None]) -> None:
    """Run a pool's start or stop command for one host. `log` writes a failure to the node's log."""

    def on_exit(code: int, output: str) -> None:
        if code:
            log(f"zmesh node: {effect.text}: exit code {code}: {output}")
        autoscaler.command_finished(effect.pool, effect.number, effect.state, code, output, monotonic())

    commands.run(effect.text, COMMAND_TIMEOUT_S, on_exit)
