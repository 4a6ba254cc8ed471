"""`zmesh as-ray`: runs a command in which `import ray` gives zmesh."""

import os
import signal
import sys

import click

from zmesh import as_ray

NOT_EXECUTABLE, NOT_FOUND = 126, 127  # the exit codes of a shell


@click.command("as-ray", context_settings={"allow_interspersed_args": False})
@click.option(
    "--check",
    is_flag=True,
    help="Take files or directories instead of a command, and list the names of Ray in them that are absent or "
    "different. Runs nothing, and exits with 1 if a name is absent or a file is unreadable.",
)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def as_ray_command(command: tuple[str, ...], check: bool) -> None:
    """Run COMMAND so that `import ray` gives zmesh: in it, in its subprocesses, and in its tasks on every host.

    An installed Ray is hidden from this command only, and pip considers the requirement `ray` satisfied. The
    commands `ray` and `serve` control zmesh. Exits with the command's exit code.

    \b
    zmesh as-ray python train.py
    zmesh as-ray sbatch launch.sh
    zmesh as-ray --check src
    zmesh as-ray pip install 'modin[ray]'
    """
    as_ray.enable()
    if check:
        from zmesh.as_ray._check import report

        sys.exit(report(command, click.echo))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:
        advice = f". Try `zmesh as-ray python {command[0]}`" if command[0].endswith(".py") else ""
        click.echo(f"zmesh: cannot run {command[0]!r}: {getattr(error, 'strerror', error)}{advice}", err=True)
        sys.exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)
