"""`zmesh exec`: runs a command once on one host, or on every host."""

import shlex
import sys

import click

from zmesh.exceptions import ConfigError

from .map.completion import members


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.option(
    "--all",
    "everywhere",
    is_flag=True,
    help="Run on every live member, and prefix each output line with the member's name.",
)
@click.argument(
    "words", metavar="[NODE] COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True, shell_complete=members
)
def execute(everywhere: bool, words: tuple[str, ...]) -> None:
    """Run COMMAND once on NODE, regardless of how busy it is.

    NODE is a host name, or a node's name, address or ID, as shown by `zmesh status`. A single word is passed to the
    shell on that host. Several words are treated as a program and its arguments, and are passed unchanged.

    Exits with the command's exit code or, with --all, with the number of hosts on which it failed.

    \b
    zmesh exec db1 -- df -h /data
    zmesh exec --all -- 'nvidia-smi -L | wc -l'
    """
    from .map.run import once

    on, command = ([], words) if everywhere else (words[:1], words[1:])
    command = command[1:] if command[:1] == ("--",) else command
    if not command:
        raise ConfigError("no command given: use `zmesh exec NODE -- COMMAND` or `zmesh exec --all -- COMMAND`")
    sys.exit(once(command[0] if len(command) == 1 else shlex.join(command), on))
