"""Runs programs under `zmesh as-ray`."""

import subprocess
import sys
import textwrap

from tests.until import HANGS_S

ZMESH = (sys.executable, "-c", "import zmesh_cli; zmesh_cli.run()")


def run(*command, check=True, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * HANGS_S, **options)
    assert not (check and done.returncode), done.stdout + done.stderr
    return done


def run_as_ray(folder, source, **options):
    script = folder / "program.py"
    script.write_text(textwrap.dedent(source))
    return run(*ZMESH, "as-ray", sys.executable, script, cwd=folder, **options)
