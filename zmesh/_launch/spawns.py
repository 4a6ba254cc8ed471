"""For a pool whose workers are not forked from the program: they import the script, and so do those in the mesh.

That gives the same state unless the import depends on its host, its time or on chance. So two of the pool's own
processes report their globals, and a worker in the mesh checks those on which they agree; see script.py.
"""

import contextlib
import itertools
import os
import pathlib
import pickle
import random
import sys
import types
from typing import Any

from zmesh._launch import digests, imports, report, script, trials
from zmesh._launch.digests import Name
from zmesh._launch.routes import Route, StaysLocal, check_paths
from zmesh._runtime.program import loggers
from zmesh._runtime.values.importability import is_bound

COPY_BYTES_MAX = 1 << 20


class Spawn:
    """Like `Fork`, for `spawn` and `forkserver`."""

    def __init__(self, context: Any, start: Any) -> None:
        trials.check_unedited(imports.own_modules())
        self._script, logs = _examine(context)
        self._start = start._replace(logging=logs)
        self._differing: list[Name] = []
        if self._script is not None:
            key, trial = (context.get_start_method(), os.getcwd()), self._start._replace(script=self._script).try_script
            self._differing = trials.run(key, "the script", trial, self._script.log_files)
        # A pool in the mesh passes nothing on to spawned workers. Without a script, definitions travel by value.
        self.context = types.SimpleNamespace(get_start_method=lambda **_: "spawn", zmesh_has_script=bool(self._script))

    def start(self, route: Route) -> Any:
        """Return the `Start` of the workers. Of the script's globals, only those that may be needed are sent."""
        if self._script is None:
            return self._start
        copies = self._script.copies
        copies = {name: copies[name] for name in copies if name in self._differing or _is_used(name, route)}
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
    log_files = trials.log_files()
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
