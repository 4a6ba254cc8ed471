"""`zmesh exec`: a command once on a host, or on each."""

import shlex
import sys

import click

from zmesh.exceptions import ConfigError

from .map.offers import members


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.option("--all", "everywhere", is_flag=True, help="On each living member; lines begin with its name.")
@click.argument(
    "words", metavar="[NODE] COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True, shell_complete=members
)
def execute(everywhere: bool, words: tuple[str, ...]) -> None:
    """Run COMMAND once on NODE, which is a name, an address or an ID as in `zmesh status`, whatever else runs there.

    A single word is given to the shell there; several words are a program and its arguments, which stay as they are.

    Exit code: that of the command; with --all the number of hosts on which it failed.

    \b
    zmesh exec db1 -- df -h /data
    zmesh exec --all -- 'nvidia-smi -L | wc -l'
    """
    from .map.run import once

    on, command = ([], words) if everywhere else (words[:1], words[1:])
    command = command[1:] if command[:1] == ("--",) else command
    if not command:
        raise ConfigError("say what to run: zmesh exec NODE -- COMMAND, or zmesh exec --all -- COMMAND")
    sys.exit(once(command[0] if len(command) == 1 else shlex.join(command), on))
