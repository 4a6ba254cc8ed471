"""`zmesh launch`: runs a command whose pools use the mesh."""

import os

import click

from zmesh._options.variables import HASH_SEED, LAUNCH, without_launcher

from .process import become


@click.command("launch", context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def launch(command: tuple[str, ...]) -> None:
    """Run COMMAND with the pools of its Python processes on the mesh.

    That applies to multiprocessing, ProcessPoolExecutor, joblib and dask. A pool that needs this machine stays here,
    and a last line on stderr says why. Exits with the command's exit code.

    \b
    zmesh launch python analysis.py
    zmesh launch some-tool --jobs 64 input.csv
    """
    from zmesh._launch import SITE

    os.environ.setdefault("PYTHONHASHSEED", HASH_SEED)  # forked workers hash strings as their parent does
    others = without_launcher(os.environ).get("PYTHONPATH")
    os.environ.update({LAUNCH: str(os.getpid()), "PYTHONPATH": os.pathsep.join(filter(None, (SITE, others)))})
    become(command, "launch")
