"""Two settings that workers inherit from their driver: whether `import ray` imports zmesh, and `ray_semantics`.

The `ray` stand-in is a directory that contains a module named `ray` and its package metadata. Putting it first on the
import path makes `import`, `importlib.metadata`, pip and subprocesses find zmesh instead of an installed Ray.
"""

import contextlib
import os
import sys
from _thread import _local
from collections.abc import Iterator, Mapping
from typing import Any

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
_SUFFIX = "/as_ray/site"
STAND_IN = _PACKAGE + _SUFFIX
# The name prefix of a directory that holds only package metadata for `ray`. It precedes the `ray` stand-in on the
# import path, in order to override the Ray version that the stand-in reports.
METADATA_PREFIX = "ray-metadata-"
_COMMANDS = _PACKAGE + "/as_ray/bin"

# The `ray_semantics` option of `init`; if None, it is on whenever `import ray` gives zmesh.
_semantics: bool | None = None
_thread_state = _local()


def stand_in() -> None:
    """Make `import ray` give zmesh in this process and its subprocesses, and put zmesh's Ray commands on PATH."""
    sys.path[:] = _first_on(sys.path)
    os.environ.update(keep_stand_in({"PYTHONPATH": os.environ.get("PYTHONPATH", "")}))
    others = [path for path in os.get_exec_path() if path != _COMMANDS]
    os.environ.update(PATH=os.pathsep.join([_COMMANDS, *others]), ZMESH_RAY_PYTHON=sys.executable)


def _first_on(paths: list[str]) -> list[str]:
    metadata = [path for path in sys.path if os.path.basename(path).startswith(METADATA_PREFIX)]
    return [*metadata[:1], STAND_IN, *(path for path in paths if path not in (STAND_IN, *metadata))]


def stand_in_first(paths: list[str]) -> list[str]:
    """Return the import path with the `ray` stand-in directory first, if the stand-in is in use."""
    return _first_on(paths) if is_standing_in() else paths


def keep_stand_in(variables: dict[str, str]) -> dict[str, str]:
    """Return these environment variables with the `ray` stand-in first on PYTHONPATH.

    The variables are returned unchanged if they do not include PYTHONPATH, or if the stand-in is not in use.
    """
    if "PYTHONPATH" not in variables or not is_standing_in():
        return variables
    others = [path for path in variables["PYTHONPATH"].split(os.pathsep) if path]
    return variables | {"PYTHONPATH": os.pathsep.join(_first_on(others))}


def python_path_here(python_path: str) -> str:
    """Return another host's PYTHONPATH with its `ray` stand-in directory replaced by this host's."""
    return os.pathsep.join(STAND_IN if path.endswith(_SUFFIX) else path for path in python_path.split(os.pathsep))


def with_local_stand_in(variables: dict[str, str]) -> dict[str, str]:
    """Return another host's environment variables, adjusted so that any `ray` stand-in path refers to this host."""
    python_path = python_path_here(variables.get("PYTHONPATH", ""))
    if STAND_IN not in python_path.split(os.pathsep):
        return variables
    path = os.pathsep.join((_COMMANDS, variables.get("PATH", os.defpath)))
    return variables | {"PYTHONPATH": python_path, "PATH": path, "ZMESH_RAY_PYTHON": sys.executable}


def is_standing_in() -> bool:
    """Return whether `import ray` gives zmesh in this process."""
    # `sys.path` is None in finalizers that run at exit.
    return STAND_IN in (sys.path or ())


def set_semantics(value: bool | None) -> None:
    """Set `ray_semantics`, as given to `init`."""
    global _semantics
    _semantics = value


def has_semantics() -> bool:
    """Return whether `ray_semantics` is on, which makes zmesh follow Ray where the two normally differ."""
    return is_standing_in() if _semantics is None else _semantics


def allows_pickled_refs() -> bool:
    """Return whether user code may pickle refs and actor handles, as in Ray.

    An object whose ref was pickled in this way stays alive until shutdown.
    """
    return (has_semantics() or is_standing_in()) and not getattr(_thread_state, "is_durable", False)


@contextlib.contextmanager
def durable_pickle() -> Iterator[None]:
    """Forbid pickling refs and actor handles in this thread, for pickles that must outlive the job."""
    before, _thread_state.is_durable = getattr(_thread_state, "is_durable", False), True
    try:
        yield
    finally:
        _thread_state.is_durable = before


def state() -> dict[str, bool]:
    """Return the two Ray compatibility settings, which a worker applies with `take_over`."""
    return {"as_ray": is_standing_in(), "ray_semantics": has_semantics()}


def take_over(context: Mapping[str, Any]) -> None:
    """Apply the driver's Ray compatibility settings.

    The `ray` stand-in comes from this host's zmesh installation, whose path may differ from the driver's.
    """
    set_semantics(context.get("ray_semantics", False))
    if context.get("as_ray"):
        stand_in()
