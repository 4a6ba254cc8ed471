"""Validates and merges runtime environments (`runtime_env=`): the variables, files and packages available to tasks.

archives.py packs their directories into zip archives, _runtime/session/environments.py distributes the archives, and
_runtime/worker/environments.py unpacks them.
"""

import contextlib
import json
import os
import re
import types
from collections.abc import Mapping
from typing import Any, NamedTuple

from zmesh._base import pickling
from zmesh._base.log import warn
from zmesh._base.urls import redacted_errors
from zmesh._options.limits import is_text
from zmesh._wire.constraints import ENVIRONMENT, START_VARIABLES
from zmesh.exceptions import ConfigError

KEYS = ("env_vars", "working_dir", "py_modules", "pip", "py_executable", "worker_process_setup_hook")
_ALTERNATIVES = {  # {key of Ray that zmesh does not have: what to do instead}
    **dict.fromkeys(
        ("conda", "container", "image_uri"),
        "start the nodes in that environment, or use pip= or py_executable=",
    ),
}
_OTHER_RAY_KEYS = (  # of current and earlier versions of Ray
    *("config", "excludes", "java_jars", "mpi", "nsight", "preload_modules", "rocprof_sys", "uv"),
    *("_inject_current_ray", "_nsight", "_ray_commit", "_ray_release", "_rocprof_sys"),
)
_PACKAGE_KEYS = ("packages", "pip_check", "pip_version", "uv_check", "uv_version")  # only the first has an effect
SHARED_VIEW = "shared"  # as the file view of "job_directory": the package lacks what is shared of the original
UV_LOCK = "uv.lock"
# The first line of Requirements that are options of `uv sync`.
UV_SYNC = "--uv-sync"
_PICKLED = "pickle:"  # precedes a setup hook that is a function, in hexadecimal
START_VARIABLES_BYTES_MAX = 32 << 10  # they must fit into one message to the forkserver

# Variables that Python, the dynamic linker or the C library read only when a process starts. Output of workers is not
# buffered in any case, and PYTHONBREAKPOINT is read at each call.
_READ_AT_START = (
    r"PYTHON(?!UNBUFFERED$|BREAKPOINT$)[A-Z0-9]+"
    r"|PYTHON_(CPU_COUNT|GIL|JIT|FROZEN_MODULES|PERF_JIT_SUPPORT|CONTEXT_AWARE_WARNINGS|THREAD_INHERIT_CONTEXT)"
    r"|(LD|LC|MALLOC)_\w+|LANG|LOCPATH|GCONV_PATH|GLIBC_TUNABLES"
)
# Variables that a `py_executable` gets in addition. Nodes show them to monitoring tools, so credentials are left out.
_READ_BY_LAUNCHER = r"PATH|VIRTUAL_ENV|UV_(?!\w*(INDEX|LINKS|MIRROR|PASSWORD|TOKEN|URL))\w+"
LAUNCHER = "ZMESH_LAUNCHER"  # among the start variables: a Launcher as JSON, which replaces all the others


class Launcher(NamedTuple):
    """How to start a worker with a `py_executable`."""

    command: str
    variables: dict[str, str]
    working_dir: list[str]  # [digest, ObjectID in hexadecimal], or []
    directory: str  # where the command runs without a `working_dir`


class Package(NamedTuple):
    """A packed directory or module: its digest, and the ObjectID of the archive, owned by the packing program."""

    digest: str
    oid: bytes


class Requirements(NamedTuple):
    """The packages that pip installs in a worker's environment."""

    lines: list[str]
    contents: str  # digest of the requirements that are files of this machine


def without_none(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a `runtime_env` without the keys of zmesh or Ray whose value is None, which count as absent."""
    known = (*KEYS, *_ALTERNATIVES, *_OTHER_RAY_KEYS)
    return {key: value for key, value in given.items() if value is not None or key not in known}


@redacted_errors()
def check(given: Any) -> dict[str, Any]:
    """Validate a `runtime_env` and normalize it: absolute paths, modules as paths, and requirements as lines.

    The key "uv" becomes "pip". Its value remains a path only if it is the lock file of a uv project.

    Raises:
        ConfigError: A key is unknown or a value is invalid.
    """
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise ConfigError(f"runtime_env must be a dict with keys among {', '.join(KEYS)}; got {type(given).__name__}")
    checks = {"env_vars": _variables, "working_dir": _directory, "py_modules": _modules, "pip": _requirements}
    checks |= {"worker_process_setup_hook": _hook, "excludes": _patterns, "py_executable": _command}
    given = without_none(given)
    if given.pop("config", None):
        _warn_ignored("config", "an environment is set up when it is first needed")
    if "uv" in given:
        if "pip" in given:
            raise ConfigError("runtime_env must not have both pip and uv")
        given["pip"] = given.pop("uv")
    # A function that was pickled with its environment has the packed project.
    checked = {"uv_project": given.pop("uv_project")} if isinstance(given.get("uv_project"), Package) else {}
    for key, value in given.items():
        if key not in checks:
            instead = f": {_ALTERNATIVES[key]}" if key in _ALTERNATIVES else f"; valid keys are: {', '.join(checks)}"
            raise ConfigError(f"unknown key {key!r} in runtime_env{instead}")
        checked[key] = checks[key](value)
    return checked


def _warn_ignored(key: str, reason: str) -> None:

    warn("runtime_env.ignored_option", f"runtime_env: {key} has no effect: {reason}")


def _variables(value: Any) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise ConfigError(f"runtime_env: env_vars must be a dict of strings; got {type(value).__name__}")
    for name, text in value.items():
        if not is_text(name) or not is_text(text):
            raise ConfigError(f"runtime_env: env_vars must map strings to strings; got {name!r}: {type(text).__name__}")
        if not name or "=" in name or "\0" in name + text:
            raise ConfigError(
                f"runtime_env: env_vars cannot set {name!r}: a name must not be empty or contain '=', and "
                "neither it nor its value may contain a null byte"
            )
    return dict(value)


def _directory(value: Any) -> Any:
    if isinstance(value, Package):
        return value
    if not isinstance(value, str | os.PathLike):
        raise ConfigError(f"runtime_env: working_dir must be the path of a directory; got {value!r}")
    path = os.path.abspath(os.path.expanduser(os.fspath(value)))
    if os.path.isdir(path):
        return path
    if not os.fspath(value).partition("?")[0].endswith(".zip"):
        raise ConfigError(
            f"runtime_env: working_dir {value!r} is not a local directory; it must be a directory or a .zip archive"
        )
    from zmesh._options import zip_sources

    return zip_sources.unpacked(os.fspath(value))


def _command(value: Any) -> str:
    if not is_text(value) or not value.strip() or "\0" in value:
        raise ConfigError(f'runtime_env: py_executable must be a command line such as "uv run"; got {value!r}')
    return str(value)


def _patterns(value: Any) -> list[str]:
    if not isinstance(value, list | tuple) or not all(map(is_text, value)):
        raise ConfigError(f"runtime_env: excludes must be a list of patterns, as in .zmeshignore; got {value!r}")
    return list(value)


def _modules(value: Any) -> list[Any]:
    if not isinstance(value, list | tuple) or isinstance(value, Package):
        raise ConfigError(f"runtime_env: py_modules must be a list of directories, files and modules; got {value!r}")
    return [module for path in map(_module, value) for module in _modules_in(path)]


def _modules_in(path: Any) -> list[Any]:
    """Return the top-level contents of a wheel or zip archive. Any other path is a module itself."""
    if isinstance(path, Package) or not (path.endswith((".whl", ".zip")) and os.path.isfile(path)):
        return [path]
    from zmesh._options import zip_sources

    return zip_sources.contents(path)


def _module(value: Any) -> Any:
    if isinstance(value, Package):
        return value
    if isinstance(value, types.ModuleType):
        paths = list(getattr(value, "__path__", ())) or [getattr(value, "__file__", None)]
        if not paths[0]:
            raise ConfigError(
                f"runtime_env: py_modules: the module {value.__name__} has no file, so it cannot be sent to workers"
            )
        if "." in value.__name__:
            top = value.__name__.partition(".")[0]
            raise ConfigError(f"runtime_env: py_modules: {value.__name__} is part of a package; pass {top} instead")
        return os.path.abspath(paths[0])
    if not isinstance(value, str | os.PathLike):
        raise ConfigError(f"runtime_env: py_modules must contain only directories, files and modules; got {value!r}")
    path = os.path.abspath(os.path.expanduser(os.fspath(value)))
    if not os.path.exists(path):
        raise ConfigError(f"runtime_env: py_modules: {value!r} does not exist on this machine")
    return path


def _requirements(value: Any) -> Any:
    from zmesh._options.requirements import read_requirements, resolve

    if isinstance(value, Requirements):
        return value
    if isinstance(value, Mapping) and "packages" in value:
        if others := [key for key in value if key not in _PACKAGE_KEYS and value[key] is not None]:
            raise ConfigError(f"runtime_env: pip: {others[0]!r} is not supported; list options among the packages")
        for key in _PACKAGE_KEYS[1:]:
            if value.get(key):
                _warn_ignored(key, "the node's own pip installs the packages, without a check afterwards")
        value = value["packages"]
    if isinstance(value, str | os.PathLike):
        path = os.path.expanduser(os.fspath(value))
        if os.path.basename(path) == UV_LOCK:
            return _lock_file(os.path.abspath(path))
        try:
            return read_requirements(path)
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(
                f"runtime_env: pip: cannot read the requirements file {path!r}: {error}. To name packages, pass a "
                f"list: [{path!r}]"
            ) from None
    if not isinstance(value, list | tuple) or not all(isinstance(line, str) for line in value):
        raise ConfigError(
            f"runtime_env: pip must be a list of requirements, or the path of a requirements file; got {value!r}"
        )
    return list(resolve(value))


def _lock_file(path: str) -> str:
    for needed in (path, os.path.join(os.path.dirname(path), "pyproject.toml")):
        if not os.path.isfile(needed):
            raise ConfigError(f"runtime_env: {needed} does not exist: give the path of a uv project's {UV_LOCK}")
    return path


def _hook(value: Any) -> str:
    if callable(value):
        try:
            return _PICKLED + pickling.cloud_dumps(value).hex()
        except Exception as error:
            raise ConfigError(f"runtime_env: worker_process_setup_hook cannot be pickled: {error}") from None
    if not is_text(value) or not ("." in value or value.startswith(_PICKLED)):
        raise ConfigError(
            f'runtime_env: worker_process_setup_hook must be a function or a name such as "module.setup"; got {value!r}'
        )
    return str(value)


def load_hook(hook: str) -> Any:
    """Return the function that a validated `worker_process_setup_hook` stands for."""
    import pickle
    import pkgutil

    is_pickled = hook.startswith(_PICKLED)
    return pickle.loads(bytes.fromhex(hook.removeprefix(_PICKLED))) if is_pickled else pkgutil.resolve_name(hook)


def expand(variables: Mapping[str, str]) -> dict[str, str]:
    """Replace each `${NAME}` in the values with that environment variable, or with nothing if it is not set."""
    return {
        name: re.sub(r"\$\{(\w+)\}", lambda match: os.environ.get(match[1], ""), value)
        for name, value in variables.items()
    }


def merge(base: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return `base` overridden by `given`. Environment variables are merged; other keys are replaced."""
    keys = (*KEYS, "job_directory", "uv_project")
    merged = {key: given.get(key, base.get(key)) for key in keys if key in given or key in base}
    if "env_vars" in merged:
        merged["env_vars"] = {**base.get("env_vars", {}), **given.get("env_vars", {})}
    return merged


def describe(base: Mapping[str, Any] | None, packed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the environment that workers receive: this process's environment, overridden by `packed`.

    Returns:
        {"id": digest, "env_vars": {...}, "working_dir": [digest, ObjectID], "py_modules": [[digest, ObjectID], ...],
        "pip": [lines, digest]}, without the keys that are unset. Variables that a process reads at startup are appended
        to the digest in "id", because the ID is all that a node knows of an environment when it starts a worker.
        "job_directory": [digest, file view, path] says where a submitted job has the original of that `working_dir`.
        "uv_project": [digest, ObjectID] holds the lock file and the local packages of a uv project.
    """
    from zmesh._options import archives

    merged = merge(base or {}, packed)
    named = dict(merged)
    for key in ("working_dir", "py_modules", "uv_project"):
        if key in named:
            named[key] = [package[0] for package in packages_of({key: named[key]})]
    name = archives.digest_of(json.dumps(named, sort_keys=True).encode())
    at_start = read_at_start(merged.get("env_vars", {}))
    if "py_executable" in merged:
        at_start = {LAUNCHER: json.dumps(_launcher(merged, at_start), sort_keys=True)}
    if at_start:
        name += START_VARIABLES + json.dumps(at_start, sort_keys=True)
    if len(name) > START_VARIABLES_BYTES_MAX:
        raise ConfigError(
            f"runtime_env: the env_vars {', '.join(at_start)} must total at most {START_VARIABLES_BYTES_MAX:,} bytes; "
            f"got {len(name):,}"
        )
    return merged | {"id": name}


def read_at_start(variables: Mapping[str, str]) -> dict[str, str]:
    """Return those of the variables that a process reads only when it starts."""
    return {name: value for name, value in variables.items() if re.fullmatch(_READ_AT_START, name)}


def _launcher(merged: Mapping[str, Any], at_start: dict[str, str]) -> Launcher:
    own = {name: value for name, value in merged.get("env_vars", {}).items() if re.fullmatch(_READ_BY_LAUNCHER, name)}
    if "working_dir" not in merged:
        return Launcher(merged["py_executable"], at_start | own, [], os.getcwd())
    digest, oid = merged["working_dir"]
    return Launcher(merged["py_executable"], at_start | own, [digest, oid.hex()], "")


def start_variables(environment: str) -> dict[str, str]:
    """Return the variables that a worker must be started with, given its environment's ID or constraint."""
    with contextlib.suppress(ValueError):  # it has none; or they are invalid, so it is not from `describe`
        if len(environment) <= len(ENVIRONMENT) + START_VARIABLES_BYTES_MAX:
            return _variables(json.loads(environment.partition(START_VARIABLES)[2]))
    return {}


def python_path(variables: Mapping[str, str]) -> list[str]:
    """Return the directories of PYTHONPATH among these variables, relative to the current directory."""
    return [os.path.abspath(path) for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]


def packages_of(described: Mapping[str, Any]) -> list[Any]:
    """Return the packages of an environment, each as [digest, ObjectID]."""
    first = [described["working_dir"]] if "working_dir" in described else []
    last = [described["uv_project"]] if "uv_project" in described else []
    return [*first, *described.get("py_modules", ()), *last]


def packages_in(options: Mapping[str, Any]) -> list[Any]:
    """Return all packages that a function's options refer to, each as [digest, ObjectID, ...]."""
    of_program = [options[name] for name in ("code", "snapshot") if name in options]
    return [*of_program, *packages_of(options.get("env", {}))]


def requirements(lines: list[str]) -> Requirements:
    """Return requirements with a digest of those that are local files."""
    from zmesh._options import archives
    from zmesh._options.requirements import local_path

    contents = "".join(map(_digest_of_path, filter(None, map(local_path, lines))))
    return Requirements(lines, archives.digest_of(contents.encode()))


def _digest_of_path(path: str) -> str:
    from zmesh._options import archives

    try:
        return archives.pack(archives.files_of(path, module=True))[0]
    except ConfigError:  # too large or unreadable to pack, which pip does not need
        files = [path, *(os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)]
        return str(max(os.stat(file).st_ctime_ns for file in files if os.path.exists(file)))
