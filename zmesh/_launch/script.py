"""Imports the script in a worker of the mesh, as `spawn` and `forkserver` do.

The pool's own processes have done so already, with all effects. This import is a repetition, which may come after
calls have written their results. So it is silent and removes nothing, and raises instead of having any other effect.
A trial before the first call keeps the pool local in that case; see trials.py.
"""

import atexit
import contextlib
import functools
import importlib
import inspect
import logging
import multiprocessing
import os
import pickle
import random
import sys
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._base.user_modules import is_user_file
from zmesh._launch import digests, imports
from zmesh._launch.digests import Name
from zmesh._runtime.values import importability

NAME = "__mp_main__"
_SKIPPED = ("remove", "unlink", "rmdir", "rename", "replace")  # functions of `os`
_REMOVALS = {"os.remove", "os.rmdir", "os.rename", "shutil.rmtree"}  # audit events
_EFFECTS = {  # audit events
    *("os.link", "os.symlink", "os.truncate", "os.system", "os.fork", "os.posix_spawn", "subprocess.Popen"),
    *("socket.bind", "socket.connect", "sqlite3.connect"),
}


class Script(NamedTuple):
    """What a pool's own workers have imported.

    Attributes:
        attributes: The `__file__` and similar globals of the script.
        digests: Those of the globals on which the workers agree.
        copies: Some of their values as pickles, for a worker whose own import gives others.
        log_files: The files of their logging handlers.
        random_state: That of the module `random`, if they agree on it.
        is_preloaded: Whether they were forked after the import, so that they lack its directory and exit handlers.
    """

    source: bytes
    attributes: dict[str, Any]
    digests: dict[Name, bytes]
    copies: dict[Name, bytes]
    log_files: list[str]
    random_state: Any
    is_preloaded: bool


def load(script: Script) -> list[Name]:
    """Import the script. Return the globals that differed from the original's. Those without a copy are deleted."""
    main, directory = types.ModuleType(NAME), os.getcwd()
    vars(main).update(script.attributes)
    sys.modules["__main__"] = sys.modules[NAME] = main
    importability._scanned.is_importable[NAME] = True  # the program has the script under that name too
    with _silent(), _repeating(has_exit_handlers=not script.is_preloaded), _refusing(_EFFECTS, script.log_files):
        if main.__package__:
            importlib.import_module(main.__package__)
        exec(compile(script.source, main.__file__ or "", "exec"), vars(main))
    if script.is_preloaded:
        os.chdir(directory)
    random.seed()
    if script.random_state is not None:
        random.setstate(script.random_state)
    differing = []
    for (module, name), digest in script.digests.items():
        values = vars(sys.modules[module]) if module in sys.modules else {}
        if name in values and digests.digest(values[name]) == digest:
            continue
        is_path = isinstance(values.get(name), str | os.PathLike) and os.path.isabs(values[name])
        if is_path and digests.digest(values["__file__"]) != script.digests.get((module, "__file__")):
            continue  # this host has the program's directory at another path
        if (module, name) in script.copies:
            values[name] = pickle.loads(script.copies[module, name])
        else:
            values.pop(name, None)
        differing.append((module, name))
    return differing


def call_without_writing(function: Callable[[], Any], log_files: list[str]) -> Any:
    """Call a function, and fail the task if it tries to write to another file. Audit hooks miss compiled code."""
    with internal.read_only(log_files):
        return function()


def try_modules(names: list[str], log_files: list[str]) -> None:
    """Import modules of the program, and raise if that would have any effect. Use it in a process of its own."""
    with _silent(), _refusing(_EFFECTS | _REMOVALS, log_files):
        for name in names:
            importlib.import_module(name)


@contextlib.contextmanager
def _refusing(events: set[str], log_files: list[str]) -> Iterator[None]:
    """Keep the imports of the program's own code from writing, and from causing these audit events, and then raise."""
    effects: list[str] = []
    is_active = True

    def refuse(event: str, args: tuple[Any, ...]) -> None:
        if not is_active or (event == "open" and args[2] & os.O_APPEND and args[0] in log_files):
            return
        if _has_effect(event, args, events) and _is_in_own_import():
            effects.append(f"{event}({args[0]!r})")
            raise PermissionError

    sys.addaudithook(refuse)
    dont_write_bytecode, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    try:
        yield
    finally:
        is_active, sys.dont_write_bytecode = False, dont_write_bytecode
        if effects:  # the script may have ignored the error
            raise RuntimeError(f'each worker would repeat {effects[0]}: do that under `if __name__ == "__main__":`')


def _has_effect(event: str, args: tuple[Any, ...], events: set[str]) -> bool:
    """A change to the host's own hidden files, such as its caches, does not count."""
    if event == "open":
        is_change = args[2] & (os.O_WRONLY | os.O_RDWR) and type(args[0]) is not int
    else:
        is_change = event in events or (event == "os.mkdir" and not os.path.isdir(args[0]))
    return bool(is_change) and not str(args[0]).startswith((os.devnull, ":memory:", os.path.expanduser("~/.")))


def _is_in_own_import() -> bool:
    """Return whether the innermost import is that of the script or a module of the program, and not of a package."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None:
        return False
    path = frame.f_globals.get("__file__")  # a file that is loaded by its path is not in `sys.modules`
    return imports.is_own(frame.f_globals.get("__name__", NAME)) or (type(path) is str and is_user_file(path))


@contextlib.contextmanager
def _repeating(*, has_exit_handlers: bool) -> Iterator[None]:
    """Skip what the program's own imports remove, and the directories that they have created already."""
    is_active = True  # a module may keep these functions

    def call(name: str, original: Any, /, *args: Any, **kwargs: Any) -> None:
        is_done = name in _SKIPPED or os.path.isdir(args[0] if args else kwargs["path"])
        if not (is_active and is_done and _is_in_own_import()):
            original(*args, **kwargs)

    def register(function: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_skipped = is_active and not has_exit_handlers and _is_in_own_import()
        return function if is_skipped else at_exit(function, *args, **kwargs)

    at_exit, vars(atexit)["register"] = atexit.register, register
    originals = {name: getattr(os, name) for name in (*_SKIPPED, "mkdir")}
    patches = {name: functools.partial(call, name, original) for name, original in originals.items()}
    vars(os).update(patches)
    vars(multiprocessing.current_process())["_inheriting"] = True
    try:
        yield
    finally:
        is_active = vars(multiprocessing.current_process())["_inheriting"] = False
        vars(atexit)["register"] = at_exit
        vars(os).update({name: originals[name] for name in patches if getattr(os, name) is patches[name]})


@contextlib.contextmanager
def _silent() -> Iterator[None]:
    """Discard output and log records."""
    streams = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    with open(os.devnull, "w") as nowhere:
        for descriptor in streams:
            os.dup2(nowhere.fileno(), descriptor)
    logger: Any = logging.Logger
    handle, logger.handle = logger.handle, lambda *_: None
    try:
        yield
    finally:
        logger.handle = handle
        sys.stdout.flush()
        sys.stderr.flush()
        for descriptor, saved in streams.items():
            os.dup2(saved, descriptor)
            os.close(saved)
