"""The runtime environment of a job. It is sent in an environment variable, and its modules in the job's package."""

import json
import os
from collections.abc import Mapping
from typing import Any

from zmesh._api import internal
from zmesh._jobs.record import Order
from zmesh._options import archives
from zmesh._options.limits import JOB_CONFIG_VARIABLE
from zmesh.exceptions import ConfigError, RuntimeEnvError

VARIABLE = "ZMESH_JOB_RUNTIME_ENV"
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


def encode(runtime_env: Mapping[str, Any]) -> str:
    """Return the value of VARIABLE for a validated environment."""
    # If the environment does not apply to tasks, they run in the command's directory and follow its variables, like
    # the tasks of any other program.
    for_tasks = internal.has_ray_semantics() or any(key not in _COMMAND_KEYS for key in runtime_env)
    return json.dumps({"runtime_env": runtime_env, "for_tasks": for_tasks, "ray": internal.has_ray_semantics()})


def decode(variables: Mapping[str, str]) -> tuple[dict[str, Any], bool]:
    """Return the environment of a job, and whether it also applies to the job's tasks."""
    encoded = json.loads(variables.get(VARIABLE, "{}"))
    return encoded.get("runtime_env", {}), encoded.get("for_tasks", False)


def has_ray_semantics(variables: Mapping[str, str]) -> bool:
    """Return whether a job was submitted through Ray's interface by a program with Ray's semantics."""
    return bool(json.loads(variables.get(VARIABLE, "{}")).get("ray"))


def module_files(runtime_env: Mapping[str, Any], *, as_ray: bool) -> list[archives.File]:
    """Return the files of `py_modules`, named as in the package."""
    return [
        file._replace(name=f"{MODULES}/{file.name}")
        for path in runtime_env.get("py_modules", ())
        for file in archives.files_of(path, module=True, excludes=runtime_env.get("excludes", ()), as_ray=as_ray)
    ]


def enter(variables: dict[str, str], unpacked: str, order: Order) -> str:
    """Install a job's packages on this host, update its variables, and return the directory in which it runs.

    Args:
        variables: The environment variables of its command.
        unpacked: The directory of its package, or "".
    """
    submitted_in = order.directory
    runtime_env, for_tasks = decode(variables)
    variables.pop(VARIABLE, None)
    if not for_tasks:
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
    config = {"runtime_env": runtime_env, "metadata": {"job_submission_id": order.job_id, "job_name": order.job_id}}
    with_metadata = json.dumps(config | {"metadata": config["metadata"] | order.metadata})
    variables[JOB_CONFIG_VARIABLE] = with_metadata if len(with_metadata) <= CONFIG_BYTES_MAX else json.dumps(config)
    if "working_dir" in runtime_env:
        return unpacked
    return submitted_in if os.path.isdir(submitted_in) else os.path.expanduser("~")
