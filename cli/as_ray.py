"""`zmesh as-ray`: runs a command in which `import ray` gives zmesh."""

import sys

import click

from zmesh import as_ray

from .process import become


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
    become(command, "as-ray")
