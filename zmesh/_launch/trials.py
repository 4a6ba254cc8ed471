"""Imports the program's code once in the mesh, before any call runs, to see whether workers may repeat that import."""

import contextlib
import functools
import itertools
import logging
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from typing import Any

from zmesh._api import internal
from zmesh._launch import imports, script
from zmesh._launch.routes import StaysLocal
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._parallel.executor import Executor
from zmesh._runtime.program import loggers
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

FILES_MAX = 10_000  # in each directory that is watched during an import
_problems: dict[tuple[str, ...], str] = {}  # by the modules that have been tried


def run(what: str, function: Callable[[], Any], files: dict[str, tuple[int, int]]) -> Any:
    """Call a function in a new worker, on another host if there is one, and return its result.

    Args:
        files: The `project_files` before the import, which show whether compiled code writes.

    Raises:
        StaysLocal: The function has failed, or has written a file.
    """
    own = internal.node_info().id
    node = max(internal.node_cpus().items(), key=lambda item: (item[1] > 0, item[0] != own), default=[own])[0]
    options = {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}
    executor = Executor(1, multiprocessing.get_context("spawn"), options=options)
    executor._settings.refusals.fails_program = False
    try:
        result = executor.submit(function).result()
    except (Exception, SystemExit) as error:
        reason = " ".join(traceback.format_exception_only(error)).strip()
        raise StaysLocal(f"the mesh cannot import {what} again ({reason})") from None
    finally:
        executor.kill_workers()
    for path, (time, size) in project_files().items():
        if path in files and time != files[path][0] and size <= files[path][1]:  # others may be appending to logs
            raise StaysLocal(f"the mesh cannot import {what} again (each worker would write {path})")
    return result


def check_modules(used: Iterable[str]) -> None:
    """For forks and threads, which import nothing: raise StaysLocal unless workers may import the program's modules."""
    if not any(map(imports.is_own, {*used} - {"__main__"})):
        return
    check_unedited(names := imports.own_modules()[1:])
    if (key := tuple(names)) not in _problems:
        try:
            run("the program's modules", functools.partial(script.try_modules, names, log_files()), project_files())
            _problems[key] = ""
        except StaysLocal as reason:
            _problems[key] = str(reason)
    if _problems[key]:
        raise StaysLocal(_problems[key])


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


def project_files() -> dict[str, tuple[int, int]]:
    """Return the modification times and sizes of the files in the working directory and the shared ones."""
    named = map(os.path.expanduser, os.environ.get(SHARE_VARIABLE, "").split(os.pathsep))
    others = {os.path.abspath(path) for path in (sys.path[0], *named) if path} - {os.getcwd()}
    return {path: status for top in (*others, os.curdir) for path, status in _files_in(top).items()}


def _files_in(top: str) -> dict[str, tuple[int, int]]:
    """Return those of the visible files in one directory, nearest first."""
    files: dict[str, tuple[int, int]] = {}
    directories = [top]
    for directory in directories:
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            for entry in itertools.islice(entries, max(0, FILES_MAX - len(files) - len(directories))):
                if entry.name.startswith((".", "__pycache__", "site-packages")):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                else:
                    status = entry.stat(follow_symlinks=False)
                    files[entry.path] = status.st_mtime_ns, status.st_size
    return files
