"""Imports the program's code once in the mesh, before any call runs, to see whether workers may repeat that import."""

import contextlib
import functools
import itertools
import logging
import os
import traceback
import types
from collections.abc import Callable, Iterable
from typing import Any

from zmesh._api import internal
from zmesh._launch import imports, script
from zmesh._launch.routes import StaysLocal
from zmesh._parallel.actors import proxy
from zmesh._parallel.executor import Executor
from zmesh._runtime.program import loggers
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

_outcomes: dict[object, Any] = {}  # of the trials so far: the result, or why the pool stays local


def run(key: object, what: str, function: Callable[[], Any], logs: list[str]) -> Any:
    """Call a function in a new worker that may write only to these logs. Return its result, which is kept by the key.

    Raises:
        StaysLocal: The function has failed, or has tried to write a file.
    """
    if key not in _outcomes:
        try:
            _outcomes[key] = _call_elsewhere(functools.partial(script.call_without_writing, function, logs))
        except (Exception, SystemExit) as error:
            reason = " ".join(traceback.format_exception_only(error)).strip()
            _outcomes[key] = StaysLocal(f"the mesh cannot import {what} again ({reason})")
    if isinstance(outcome := _outcomes[key], StaysLocal):
        raise StaysLocal(*outcome.args)
    return outcome


def _call_elsewhere(function: Callable[[], Any]) -> Any:
    """Use another host if there is one."""
    own = internal.node_info().id
    node = max(internal.node_cpus().items(), key=lambda item: (item[1] > 0, item[0] != own), default=[own])[0]
    options = {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}
    # The program's first worker must still get the number 1, by which it may choose a seed or a device.
    context = types.SimpleNamespace(get_start_method=lambda **_: "spawn", zmesh_numbers=itertools.count(1))
    executor = Executor(1, context, options=options)
    executor._settings.refusals.fails_program = False
    used_hosts = set(proxy.used_hosts)
    try:
        return executor.submit(function).result()
    finally:
        executor.kill_workers()
        proxy.used_hosts.difference_update({node} - used_hosts)  # the last line counts only the program's calls


def check_modules(used: Iterable[str]) -> None:
    """For forks and threads, which import nothing: raise StaysLocal unless workers may import the program's modules."""
    if not any(map(imports.is_own, {*used} - {"__main__"})):
        return
    check_unedited(names := imports.own_modules()[1:])
    logs = log_files()
    run(frozenset(names), "the program's modules", functools.partial(script.try_modules, names, logs), logs)


def check_unedited(modules: Iterable[str]) -> None:
    """Raise StaysLocal if workers would import a newer source of these modules than the program may have."""
    for module in modules:
        with contextlib.suppress(OSError, KeyError, TypeError):  # it has no file
            path = imports.globals_of(module)["__file__"]
            if os.stat(path).st_mtime > imports.STARTED_S:
                raise StaysLocal(f"{path} has changed since the program began")


def log_files() -> list[str]:
    """Return the files of this process's logging handlers."""
    handlers = [handler for name in loggers.state()["loggers"] for handler in logging.getLogger(name).handlers]
    return [handler.baseFilename for handler in handlers if isinstance(handler, logging.FileHandler)]
