"""What tasks inherit from their driver's process: environment variables, arguments and logging.

Workers start with their node's environment variables. On the driver's host, workers also get the driver's initial
environment variables. On every host, workers get the changes that the driver has since made to `os.environ`.
"""

import functools
import os
import sys
import time
import zlib
from collections.abc import Callable
from typing import Any

from zmesh import _system
from zmesh._base.files import aws
from zmesh._options import variables
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.host.processes import PATH_VARIABLES

_PER_WORKER = tuple(map(os.fsencode, variables.PER_WORKER))  # these are not inherited
_NODE_PATHS = tuple(map(os.fsencode, PATH_VARIABLES))  # a node makes these paths absolute in its own environment
# These environment variables hold paths that are valid only on the driver's host, so other hosts do not inherit them.
_PER_HOST = (*map(os.fsencode, variables.HOST_PATHS), *_NODE_PATHS, SHARE_VARIABLE.encode())
_FOR_ALL_HOSTS = (b"TZ",)  # these variables of the shell affect results, and are no secrets
# Python reads these only when it starts, so a worker cannot adopt them. They affect results.
OF_INTERPRETER = ("PYTHONHASHSEED", "PYTHONINTMAXSTRDIGITS", "PYTHONOPTIMIZE")
_JAX_X64 = b"JAX_ENABLE_X64"  # unless this variable is set in a worker, JAX unpickles 64-bit arrays as 32-bit
_WARNING = 30  # the default level of the root logger

# The driver's initial environment variables that are missing or different in its node's environment.
_missing_in_node: dict[bytes, bytes] = {}
# The original value of each environment variable that was overwritten with the driver's value. Forked children inherit
# this dict.
_replaced: dict[bytes, bytes | None] = {}


# Functions that run in the driver.


def process_state() -> dict[str, Any]:
    """Return the driver's `sys.argv`, environment variables and logging settings, for `take_over` in a worker."""
    arguments = [os.fsencode(str(argument)) for argument in getattr(sys, "argv", ())]
    return {
        "argv": arguments,
        "environment": {name: os.environb[name] for name in _FOR_ALL_HOSTS if name in os.environb}
        | _changed_variables()
        | library_variables(),
        "inherited": dict(_missing_in_node),
        "logging": logging_state(),
        "s3_endpoint": os.fsencode(aws.own_endpoint()),
    }


def library_variables() -> dict[bytes, bytes]:
    """Return environment variables that pass library settings on to workers, such as JAX's 64-bit mode."""
    config = getattr(sys.modules.get("jax"), "config", None)
    return {_JAX_X64: b"1"} if getattr(config, "jax_enable_x64", False) else {}


def _changed_variables() -> dict[bytes, bytes | None]:
    """Return the environment variables that have changed since this process started. Deleted ones map to None."""
    initial = _system.initial_environment(os.getpid())
    if not initial:
        return {}
    now = dict(os.environb)
    changed: dict[bytes, bytes | None] = {name: value for name, value in now.items() if initial.get(name) != value}
    changed |= {name: None for name in initial if name not in now}
    return {name: value for name, value in changed.items() if name and name not in _PER_WORKER}


def checksums() -> dict[bytes, int]:
    """Return a checksum of each of the driver's variables, by which workers on other hosts notice a difference."""
    is_command = "zmesh_cli.main" in sys.modules  # its jobs start interpreters of their own
    skipped = (*_PER_WORKER, *(map(os.fsencode, OF_INTERPRETER) if is_command else ()))
    return {name: checksum(value) for name, value in os.environb.items() if name not in skipped}


def checksum(value: bytes) -> int:
    """Return the checksum of a variable's value. It is too short to confirm a guess at a secret."""
    return zlib.crc32(value) & 0xFFFF


def compare_with(pid: int) -> None:
    """Record which of the driver's initial environment variables are missing or different in its node.

    Args:
        pid: the process ID of a node on this host. Workers inherit that node's environment.
    """
    theirs = _system.initial_environment(pid)
    ours = _system.initial_environment(os.getpid())
    made_absolute = [name for name in _NODE_PATHS if not ours.get(name, b"").startswith(b"/")]
    excluded = (*_PER_WORKER, *made_absolute)
    _missing_in_node.clear()
    _missing_in_node.update(
        {name: ours[name] for name in ours if ours[name] != theirs.get(name) and name not in excluded}
    )


def logging_state() -> dict[str, Any]:
    """Return the driver's logging configuration. See `loggers.state`."""
    # If `logging` was never imported, it has its defaults, and importing it now would slow down startup.
    if "logging" not in sys.modules:
        return {"": [_WARNING, True, []]}
    return _logging_reader()()


@functools.cache  # an import statement would take longer than the reader does
def _logging_reader() -> Callable[[], dict[str, Any]]:
    from zmesh._runtime.program import loggers

    return loggers.state


# Functions that run in a worker.


def take_over(state: dict[str, Any], *, elsewhere: bool) -> None:
    """Apply the driver's `sys.argv`, environment variables and logging settings to this worker. Main thread only.

    Args:
        state: what `process_state` returned in the driver.
        elsewhere: the driver runs on another host.
    """
    sys.argv[:] = [os.fsdecode(argument) for argument in state["argv"]]
    for name, value in _replaced.items():
        _set(name, value)
    _replaced.clear()
    inherited = {} if elsewhere else state["inherited"]
    for name, value in {**inherited, **state["environment"]}.items():
        if not (elsewhere and name in _PER_HOST):
            _replaced[name] = os.environb.get(name)
            _set(name, value)
    time.tzset()
    aws.sent_endpoint = os.fsdecode(state.get("s3_endpoint", ""))
    if "jax" in sys.modules and state["environment"].get(_JAX_X64) == b"1":
        sys.modules["jax"].config.update("jax_enable_x64", True)
    from zmesh._runtime.program import loggers

    loggers.take_over(state["logging"], elsewhere=elsewhere)


def _set(name: bytes, value: bytes | None) -> None:
    if value is None:
        os.environb.pop(name, None)
    else:
        os.environb[name] = value
