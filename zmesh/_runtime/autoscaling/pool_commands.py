"""Runs the commands by which a pool starts and stops its hosts, and says what became of them."""

from collections.abc import Callable
from time import monotonic

from zmesh._core.autoscaling.autoscaler import Autoscaler
from zmesh._core.effects import RunCommand
from zmesh._runtime.autoscaling.commands import Commands

COMMAND_S = 60.0  # a command that takes longer is killed


def run_for_pool(order: RunCommand, commands: Commands, pools: Autoscaler, say: Callable[[str], None]) -> None:
    """Run one command for one host. `say` writes what failed into the log of the node."""

    def ended(code: int, output: str) -> None:
        if code:
            say(f"zmesh node: {order.text}: exit code {code}: {output}")
        pools.ran(order.pool, order.number, order.state, code, output, monotonic())

    commands.run(order.text, COMMAND_S, ended)
