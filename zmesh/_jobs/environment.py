"""The runtime environment of a job. Its modules are sent in the job's package."""

import json
import os
from collections.abc import Mapping
from typing import Any

from zmesh._api import internal
from zmesh._jobs.record import Order
from zmesh._options import archives
from zmesh._options import variables as shell
from zmesh._options.limits import JOB_CONFIG_VARIABLE
from zmesh.exceptions import ConfigError, RuntimeEnvError

MODULES = ".zmesh-modules"  # the directory of `py_modules` in the package
CONFIG_BYTES_MAX = 100_000  # above this, the user's metadata is omitted: Linux limits a variable to 128 KiB
_COMMAND_KEYS = ("env_vars", "excludes", "working_dir")  # on their own, these keys do not apply to the job's tasks


def check_supported(runtime_env: Mapping[str, Any]) -> None:
    """Raise ConfigError if a job cannot have this environment."""
    if isinstance(runtime_env.get("pip"), str):
        raise ConfigError(
            "the runtime_env of a job cannot install a uv.lock: use the command `uv run main.py`, and pass the lock "
            "file to zmesh.init in the program"
        )


def applies_to_tasks(runtime_env: Mapping[str, Any]) -> bool:
    """Return whether the environment of a job that this program submits also applies to the job's tasks."""
    # If it does not, they run in the command's directory and follow its variables, like the tasks of any other program.
    return internal.has_ray_semantics() or any(key not in _COMMAND_KEYS for key in runtime_env)


def submitted_variables(given: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a job's record: this program's without its credentials, and the given ones."""
    left_out = {JOB_CONFIG_VARIABLE, *shell.credentials(os.environ)}
    submitted = {name: value for name, value in os.environ.items() if name not in left_out} | dict(given)
    # The given ones count as named, also when the job's program sends variables to its tasks.
    if names := sorted(given.keys() - shell.portable(given).keys()):
        submitted[shell.NAMED] = ",".join([*shell.named(submitted), *names])
    return submitted


def module_files(runtime_env: Mapping[str, Any]) -> list[archives.File]:
    """Return the files of `py_modules`, named as in the package."""
    return [
        file._replace(name=f"{MODULES}/{file.name}")
        for path in runtime_env.get("py_modules", ())
        for file in archives.files_of(path, module=True, excludes=runtime_env.get("excludes", ()))
    ]


def enter(variables: dict[str, str], unpacked: str, order: Order) -> str:
    """Install a job's packages on this host, update its variables, and return the directory in which it runs.

    Args:
        variables: The environment variables of its command.
        unpacked: The directory of its package, or "".
    """
    submitted_in, runtime_env = order.directory, dict(order.runtime_env)
    if not order.is_env_for_tasks:
        return unpacked or submitted_in

    def prepend(name: str, directory: str) -> None:
        variables[name] = os.pathsep.join(filter(None, (directory, variables.get(name))))

    if "pip" in runtime_env:
        try:
            venv = internal.install_packages(runtime_env, variables.get("PYTHONPATH", ""))
        except RuntimeEnvError as error:  # the job's record keeps only the first line
            raise RuntimeEnvError(" ".join(str(error).split())) from None
        prepend("PATH", os.path.join(venv, "bin"))
    if names := [os.path.basename(path) for path in runtime_env.get("py_modules", ())]:
        runtime_env["py_modules"] = [os.path.join(unpacked, MODULES, name) for name in names]
        prepend("PYTHONPATH", os.path.join(unpacked, MODULES))
    if "working_dir" in runtime_env:
        runtime_env |= {"working_dir": unpacked, "excludes": [f"/{MODULES}/"]}
        prepend("PYTHONPATH", unpacked)
    config = {"runtime_env": runtime_env, "metadata": {"job_submission_id": order.id, "job_name": order.id}}
    with_metadata = json.dumps(config | {"metadata": config["metadata"] | order.metadata})
    variables[JOB_CONFIG_VARIABLE] = with_metadata if len(with_metadata) <= CONFIG_BYTES_MAX else json.dumps(config)
    if "working_dir" in runtime_env:
        return unpacked
    return submitted_in if os.path.isdir(submitted_in) else os.path.expanduser("~")
