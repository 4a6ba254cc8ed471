"""The origin of workers that are not forked from the program: they import the script, and so do those in the mesh.

That gives the same state unless the import depends on its host, its time or on chance. So two of the pool's own
processes report their globals, and a worker in the mesh checks those on which they agree; see script.py.
"""

import contextlib
import itertools
import logging
import multiprocessing
import os
import pathlib
import pickle
import random
import sys
import traceback
import types
from typing import Any

from zmesh._api import internal
from zmesh._launch import digests, imports, report, script
from zmesh._launch.digests import Name
from zmesh._launch.routes import Route, StaysLocal, check_paths
from zmesh._parallel.executor import Executor
from zmesh._runtime.program import loggers
from zmesh._runtime.values.importability import is_bound
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

COPY_BYTES_MAX = 1 << 20
FILES_MAX = 10_000  # that are watched while the script is imported
_trials: dict[str, list[Name] | str] = {}  # by start method: the result of `script.trial`, or why it has failed


class Spawn:
    """Like `Fork`, for `spawn` and `forkserver`."""

    def __init__(self, context: Any, start: Any) -> None:
        method = context.get_start_method()
        files = {} if method in _trials else _project_files()
        self._script, logs = _examine(context)
        self._start = start._replace(logging=logs)
        if self._script is not None and method not in _trials:
            _trials[method] = _try(self._start._replace(script=self._script), files)
        if isinstance(outcome := _trials.get(method, []), str):
            raise StaysLocal(outcome)
        self._differing = outcome
        # A pool in the mesh passes nothing on to spawned workers. Without a script, definitions travel by value.
        self.context = types.SimpleNamespace(get_start_method=lambda **_: "spawn", zmesh_has_script=bool(self._script))

    def start(self, route: Route) -> Any:
        """Return the `Start` of the workers. Of the script's globals, only those that the calls use are sent."""
        if self._script is None:
            return self._start
        copies = {name: data for name, data in self._script.copies.items() if _is_used(name, route)}
        self._script = self._script._replace(copies=copies)
        return self._start._replace(script=self._script)

    def check(self, route: Route, call: Any) -> None:
        """Check a call, and raise StaysLocal if it would get other values in the mesh."""
        route.check(call)
        if self._start.package == "multiprocess":  # it sends these too, and they use the worker's globals
            for definition in route.definitions:
                if definition.__module__ == "__main__" and not is_bound(definition):
                    raise StaysLocal(f"`{definition.__qualname__}` cannot be found by its name")
        for name in self._differing:
            if self._script and _is_used(name, route) and name not in self._script.copies:
                raise StaysLocal(f"each import of the script gives another value of `{'.'.join(name)}`")


def _is_used(name: Name, route: Route) -> bool:
    return name[0] != "__main__" or name[1] in route.script_names


def _examine(context: Any) -> tuple[script.Script | None, dict[str, Any]]:
    """Return what the workers of a context import, if anything, and the levels of their loggers."""
    with contextlib.ExitStack() as cleanup:
        # The numbers of the program's own processes must not change, since it may choose a seed or a device by them.
        numbering = vars(sys.modules[type(context).__module__].process)
        counter, numbering["_process_counter"] = numbering["_process_counter"], itertools.count(1)
        cleanup.callback(numbering.update, _process_counter=counter)
        readers = []
        for _ in range(2):
            reader, writer = context.Pipe(duplex=False)
            readers.append(cleanup.enter_context(reader))
            with writer:
                process = context.Process(target=_describe, args=[writer], daemon=True)
                process.start()
            cleanup.callback(process.join)
            cleanup.callback(process.kill)  # threads of the script would delay its exit
        try:
            (first, logs, log_files, has_locks), (second, *_) = (reader.recv() for reader in readers)
        except EOFError:
            raise StaysLocal("its workers fail when they import the script") from None
    if has_locks:
        raise StaysLocal("its workers create a lock of multiprocessing when they import the script")
    check_paths(pickle.dumps(log_files))
    if first is None:
        return None, logs
    agreed = dict(first.digests.items() & second.digests.items())
    random_state = first.random_state if first.random_state == second.random_state else None
    is_preloaded = context.get_start_method() == "forkserver" and first.attributes["__spec__"] is None  # not with -m
    return first._replace(digests=agreed, random_state=random_state, is_preloaded=is_preloaded), logs


def _describe(writer: Any) -> None:
    """In one of the pool's own processes: send what `_examine` needs."""
    state, main, described = loggers.state(), imports.globals_of("__main__"), None
    levels = {name: [level, propagate, None] for name, (level, propagate, _) in state["loggers"].items()}
    handlers = [handler for name in levels for handler in logging.getLogger(name).handlers]
    log_files = [handler.baseFilename for handler in handlers if isinstance(handler, logging.FileHandler)]
    if main["__name__"] == script.NAME:
        attributes = {name: main[name] for name in ("__file__", "__package__", "__spec__")}
        source, random_state = pathlib.Path(main["__file__"]).read_bytes(), random.getstate()
        known = digests.of_program()
        copies = {name: data for name in known if (data := _copy_of(vars(sys.modules[name[0]])[name[1]]))}
        described = script.Script(source, attributes, known, copies, log_files, random_state, is_preloaded=False)
    writer.send((described, state | {"loggers": levels}, log_files, bool(report.locks())))


def _copy_of(value: Any) -> bytes:
    """Return the pickle of a small value that is no definition, or b""."""
    data = bytearray()

    def write(piece: Any) -> None:
        if len(data) + memoryview(piece).nbytes > COPY_BYTES_MAX:
            raise OverflowError
        data.extend(piece)

    if isinstance(value, type | types.FunctionType) or getattr(value, "_mmap", None) is not None:
        return b""
    try:
        pickle.Pickler(types.SimpleNamespace(write=write), pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:  # pickling runs the program's code
        return b""
    return bytes(data)


def _try(start: Any, files: dict[str, tuple[int, int]]) -> list[Name] | str:
    """Import the script in the mesh, on another host if there is one. `files` shows whether compiled code writes."""
    own = internal.node_info().id
    node = max(internal.node_cpus().items(), key=lambda item: (item[1] > 0, item[0] != own), default=[own])[0]
    options = {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}
    executor = Executor(1, multiprocessing.get_context("spawn"), options=options)
    executor._settings.refusals.fails_program = False
    try:
        differing: list[Name] = executor.submit(start.try_script).result()
    except (Exception, SystemExit) as error:
        return f"the script cannot be imported in the mesh ({' '.join(traceback.format_exception_only(error)).strip()})"
    finally:
        executor.kill_workers()
    for path, (time, size) in _project_files().items():
        if path in files and time != files[path][0] and size <= files[path][1]:  # others may be appending to logs
            return f"the script cannot be imported in the mesh (each worker would write {path} again)"
    return differing


def _project_files() -> dict[str, tuple[int, int]]:
    """Return the modification times and sizes of the visible files in the working directory, nearest first."""
    files: dict[str, tuple[int, int]] = {}
    directories = [os.curdir]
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
