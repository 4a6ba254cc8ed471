"""`zmesh exec`: runs a command once on one host, or on every host."""

import shlex
import sys

import click

from zmesh.exceptions import ConfigError

from .map.completion import members


class _Command(click.Command):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Note whether `--` precedes all other words, because click removes it then."""
        given = list(args)
        rest = super().parse_args(ctx, args)
        options = given[: len(given) - len(ctx.params["words"] or ())]
        ctx.params["anywhere"] = options[-1:] == ["--"]
        return rest


@click.command("exec", cls=_Command, context_settings={"allow_interspersed_args": False})
@click.option(
    "--all",
    "everywhere",
    is_flag=True,
    help="Run on every live member, and prefix each output line with the member's name.",
)
@click.option("--num-cpus", metavar="N", help="Reserve N CPUs. Default: 1, or none on a NODE.")
@click.option("--num-gpus", metavar="N", help="Reserve N GPUs, or a fraction of one. The command sees only those.")
@click.option("--memory", metavar="SIZE", help="Reserve SIZE of memory, e.g. 8G.")
@click.argument(
    "words", metavar="[NODE] -- COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True, shell_complete=members
)
def execute(everywhere: bool, anywhere: bool, words: tuple[str, ...], **amounts: str | None) -> None:
    """Run COMMAND once, on any host with room for it, or on NODE.

    Without NODE, it waits for its resources, sees the current directory live, and gets your standard input and signals.
    On NODE it sees that host's own files and, unless it reserves something, starts at once and has no input.

    NODE is a host name, or a node's name, address or ID, as shown by `zmesh status`. A single word is passed to the
    shell on that host. Several words are treated as a program and its arguments, and are passed unchanged.

    Exits with the command's exit code or, with --all, with the number of hosts on which it failed.

    \b
    zmesh exec --num-gpus 1 -- python train.py
    zmesh exec db1 -- df -h /data
    zmesh exec --all -- 'nvidia-smi -L | wc -l'
    """
    from .map.amounts import parse_needs
    from .map.run import attached, once

    needs = parse_needs(**amounts)
    if needs and everywhere:
        raise ConfigError("--all reserves nothing, so it cannot be combined with --num-cpus, --num-gpus or --memory")
    on, command = ([], words) if everywhere or anywhere else (words[:1], words[1:])
    command = command[1:] if command[:1] == ("--",) else command
    if not command:
        raise ConfigError(
            "no command given: use `zmesh exec -- COMMAND`, with a NODE or --all before the `--` if needed"
        )
    line = command[0] if len(command) == 1 else shlex.join(command)
    sys.exit(attached(line, needs, on) if needs or not (on or everywhere) else once(line, on))
