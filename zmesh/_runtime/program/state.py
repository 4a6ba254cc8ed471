"""What tasks inherit from their driver's process: environment variables, arguments and logging.

Workers start with their node's environment variables, and then get those with which the driver started: all of them on
its own node, and the portable ones elsewhere. Finally they get the changes that the driver has made to `os.environ`.
"""

import functools
import os
import sys
import time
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
# Python reads these only when it starts, so a worker cannot adopt them. They affect results.
_OF_INTERPRETER = ("PYTHONHASHSEED", "PYTHONINTMAXSTRDIGITS", "PYTHONOPTIMIZE")
_JAX_X64 = b"JAX_ENABLE_X64"  # unless this variable is set in a worker, JAX unpickles 64-bit arrays as 32-bit
_WARNING = 30  # the default level of the root logger

# The original value of each environment variable that was overwritten with the driver's value. Forked children inherit
# this dict.
_replaced: dict[bytes, bytes | None] = {}
withheld: list[str] = []  # in a worker on another host: the credentials of the driver's shell that were not sent


# Functions that run in the driver.


def process_state() -> dict[str, Any]:
    """Return the driver's `sys.argv`, environment variables and logging settings, for `take_over` in a worker."""
    arguments = [os.fsencode(str(argument)) for argument in getattr(sys, "argv", ())]
    return {
        "argv": arguments,
        "environment": _changed_variables() | library_variables(),
        "logging": logging_state(),
        "s3_endpoint": os.fsencode(aws.own_endpoint()),
    }


def library_variables() -> dict[bytes, bytes]:
    """Return environment variables that pass library settings on to workers, such as JAX's 64-bit mode."""
    config = getattr(sys.modules.get("jax"), "config", None)
    return {_JAX_X64: b"1"} if getattr(config, "jax_enable_x64", False) else {}


def _changed_variables() -> dict[bytes, bytes | None]:
    """Return the environment variables that have changed since this process started. Deleted ones map to None."""
    initial = _without_launcher(_system.initial_environment(os.getpid()))
    if not initial:
        return {}
    now = _without_launcher(dict(os.environb))
    changed: dict[bytes, bytes | None] = {name: value for name, value in now.items() if initial.get(name) != value}
    changed |= {name: None for name in initial if name not in now}
    return {name: value for name, value in changed.items() if name and name not in _PER_WORKER}


def _without_launcher(environment: dict[bytes, bytes]) -> dict[bytes, bytes]:
    if variables.LAUNCH.encode() not in environment:
        return environment
    decoded = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
    return {os.fsencode(name): os.fsencode(value) for name, value in variables.without_launcher(decoded).items()}


def shell_state(node_pid: int) -> dict[str, Any]:
    """Return the variables with which the driver started, for the workers of a node that it has not started itself.

    "inherited" holds those that the node lacks. It may hold credentials, so the node keeps it to itself.
    """
    ours = _without_launcher(_system.initial_environment(os.getpid()) or dict(os.environb))
    theirs = _system.initial_environment(node_pid)
    made_absolute = [name for name in _NODE_PATHS if not ours.get(name, b"").startswith(b"/")]
    excluded = (*_PER_WORKER, *made_absolute)
    decoded = {os.fsdecode(name): os.fsdecode(value) for name, value in ours.items() if name and name not in excluded}
    return {
        "shell": {name: ours[name] for name in map(os.fsencode, variables.portable(decoded))},
        "withheld": list(map(os.fsencode, variables.credentials(decoded))),
        "inherited": {name: ours[name] for name in map(os.fsencode, decoded) if ours[name] != theirs.get(name)},
    }


def interpreter_variables() -> dict[str, str]:
    """Return the variables that this interpreter has read at its start, and that those of other nodes have not."""
    if "zmesh_cli.main" in sys.modules:  # its jobs start interpreters of their own
        return {}
    initial = _system.initial_environment(os.getpid())
    values = {name: os.fsdecode(initial.get(name.encode(), b"")) for name in _OF_INTERPRETER}
    if values["PYTHONHASHSEED"] in ("random", variables.HASH_SEED):
        del values["PYTHONHASHSEED"]
    return {name: value for name, value in values.items() if value}


def logging_state() -> dict[str, Any]:
    """Return the driver's logging configuration. See `loggers.state`."""
    # If `logging` was never imported, it has its defaults, and importing it now would slow down startup.
    if "logging" not in sys.modules:
        return {"loggers": {"": [_WARNING, True, None]}, "disabled": 0}
    return _logging_reader()()


def expects_log_records() -> bool:
    """Return whether this process has told workers to send it their log records."""
    loggers = sys.modules.get("zmesh._runtime.program.loggers")
    return loggers is not None and bool(loggers.expects_records())


@functools.cache  # an import statement would take longer than the reader does
def _logging_reader() -> Callable[[], dict[str, Any]]:
    from zmesh._runtime.program import loggers

    return loggers.state


# Functions that run in a worker.


def take_over(state: dict[str, Any], *, elsewhere: bool) -> None:
    """Apply the driver's `sys.argv`, environment variables and logging settings to this worker. Main thread only.

    Args:
        state: what `process_state` and `shell_state` returned in the driver.
        elsewhere: the driver runs on another host.
    """
    sys.argv[:] = [os.fsdecode(argument) for argument in state["argv"]]
    for name, value in _replaced.items():
        _set(name, value)
    _replaced.clear()
    shell = dict(state.get("shell", {}))
    changes = {name: value for name, value in state["environment"].items() if not (elsewhere and name in _PER_HOST)}
    withheld[:] = [os.fsdecode(name) for name in state.get("withheld", ()) if elsewhere and name not in changes]
    if elsewhere:
        aws.note_host(withheld, map(os.fsdecode, changes))
        if aws.own_endpoint():  # the program's may be out of this host's reach; see same_server.py
            shell = {name: value for name, value in shell.items() if os.fsdecode(name) not in aws.ENDPOINTS}
    for name, value in (shell | state.get("inherited", {}) | changes).items():
        _replaced[name] = os.environb.get(name)
        _set(name, value)
    time.tzset()
    aws.sent_endpoint = os.fsdecode(state.get("s3_endpoint", ""))
    if "jax" in sys.modules and state["environment"].get(_JAX_X64) == b"1":
        sys.modules["jax"].config.update("jax_enable_x64", True)
    from zmesh._runtime.program import loggers

    loggers.take_over(state["logging"])


def explain(error: BaseException) -> None:
    """Add a note to the error of a task that has looked up a credential which its program has not sent."""
    if type(error) is KeyError and error.args and type(name := error.args[0]) is str and name in withheld:
        error.add_note(f"{name} looks like a credential, so other hosts get it only with {variables.NAMED}={name}")


def _set(name: bytes, value: bytes | None) -> None:
    if value is None:
        os.environb.pop(name, None)
    else:
        os.environb[name] = value
