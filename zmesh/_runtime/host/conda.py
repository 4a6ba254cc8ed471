"""Reads and activates the conda environment of this interpreter, without conda itself."""

import contextlib
import glob
import json
import os
import sys
from collections.abc import Mapping

from zmesh.exceptions import ConfigError

ACTIVATION_TIMEOUT_S = 60.0
_ACTIVATE = """for script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do [ ! -f "$script" ] || . "$script" >&2; done
exec "$0" -I -S -c 'import json, os; print(json.dumps(dict(os.environ)))'"""


def package_names() -> list[str]:
    """Return the names of the conda packages, or [] in any other kind of environment."""
    return sorted(name.rsplit("-", 2)[0] for name in glob.glob("*.json", root_dir=f"{sys.prefix}/conda-meta"))


def activated(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables as `conda activate` would leave them. Libraries such as GDAL find their data through them.

    Raises:
        ConfigError: An activation script has ended the shell, or hangs.
    """
    prefix, variables = sys.prefix, dict(variables)
    is_active = os.path.realpath(variables.get("CONDA_PREFIX") or os.sep) == os.path.realpath(prefix)
    if is_active or not os.path.isdir(f"{prefix}/conda-meta"):
        return variables
    import shutil
    import subprocess

    variables |= {"CONDA_PREFIX": prefix, "PATH": f"{prefix}/bin:{variables.get('PATH', os.defpath)}"}
    for path in sorted(glob.glob(f"{glob.escape(prefix)}/etc/conda/env_vars.d/*.json")):
        with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
            variables |= json.load(file)
    with contextlib.suppress(OSError, ValueError), open(f"{prefix}/conda-meta/state", "rb") as file:
        variables |= {
            key: value for key, value in json.load(file).get("env_vars", {}).items() if value != "***unset***"
        }
    command = [shutil.which("bash") or "/bin/sh", "-c", _ACTIVATE, sys.executable]
    try:
        shell = subprocess.run(command, env=variables, input=b"", capture_output=True, timeout=ACTIVATION_TIMEOUT_S)
        return dict(json.loads(shell.stdout))
    except ValueError, subprocess.TimeoutExpired:
        raise ConfigError(
            f"a script in {prefix}/etc/conda/activate.d has failed: activate the environment before you start the node"
        ) from None
