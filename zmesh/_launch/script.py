"""Imports the script in a worker of the mesh, as `spawn` and `forkserver` do.

The pool's own processes have done so already, with all effects. This import is a repetition, which may come after
calls have written their results. So it is silent and removes nothing, and a `trial` has shown that it writes nothing.
"""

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
from collections.abc import Iterator
from typing import Any, NamedTuple

from zmesh._launch import digests, imports
from zmesh._launch.digests import Name
from zmesh._runtime.values import importability

NAME = "__mp_main__"
_SKIPPED = ("remove", "unlink", "rmdir", "rename", "replace")  # functions of `os`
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
        is_preloaded: Whether the import has preceded their start, and so does not change their directory.
    """

    source: bytes
    attributes: dict[str, Any]
    digests: dict[Name, bytes]
    copies: dict[Name, bytes]
    log_files: list[str]
    random_state: Any
    is_preloaded: bool


def load(script: Script) -> list[Name]:
    """Import the script. Return the globals that differ from the original's and have no copy, which are deleted."""
    main, directory = types.ModuleType(NAME), os.getcwd()
    vars(main).update(script.attributes)
    sys.modules["__main__"] = sys.modules[NAME] = main
    importability._scanned.is_importable[NAME] = True  # the program has the script under that name too
    with _repeating():
        if main.__package__:
            importlib.import_module(main.__package__)
        exec(compile(script.source, main.__file__ or "", "exec"), vars(main))
    if script.is_preloaded:
        os.chdir(directory)
    random.seed()
    if script.random_state is not None:
        random.setstate(script.random_state)
    missing = []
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
            missing.append((module, name))
    return missing


def trial(script: Script) -> list[Name]:
    """Like `load`, but raise instead of having any other effect. Use it in a process of its own."""
    effects: list[str] = []

    def refuse(event: str, args: tuple[Any, ...]) -> None:
        if event == "open" and args[2] & os.O_APPEND and args[0] in script.log_files:
            return
        if _has_effect(event, args) and _is_in_own_import():
            effects.append(f"{event}({args[0]!r})")
            raise PermissionError

    sys.dont_write_bytecode = True
    sys.addaudithook(refuse)
    try:
        return load(script)
    finally:
        if effects:  # the script may have ignored the error
            raise RuntimeError(f"each worker would repeat {effects[0]}")


def _has_effect(event: str, args: tuple[Any, ...]) -> bool:
    """A change to the host's own hidden files, such as its caches, does not count."""
    if event == "open":
        is_change = args[2] & (os.O_WRONLY | os.O_RDWR) and type(args[0]) is not int
    else:
        is_change = event in _EFFECTS or (event == "os.mkdir" and not os.path.isdir(args[0]))
    return bool(is_change) and not str(args[0]).startswith((os.devnull, ":memory:", os.path.expanduser("~/.")))


def _is_in_own_import() -> bool:
    """Return whether the innermost import is that of the script or a module of the program, and not of a package."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return _is_importing[0] and frame is not None and imports.is_own(frame.f_globals.get("__name__", NAME))


_is_importing = [False]


@contextlib.contextmanager
def _repeating() -> Iterator[None]:
    """Discard output and log records, and leave the program's files and directories as they are."""

    def call(name: str, original: Any, /, *args: Any, **kwargs: Any) -> None:
        is_done = name in _SKIPPED or os.path.isdir(args[0] if args else kwargs["path"])
        if not (is_done and _is_in_own_import()):
            original(*args, **kwargs)

    originals = {name: getattr(os, name) for name in (*_SKIPPED, "mkdir")}
    patches = {name: functools.partial(call, name, original) for name, original in originals.items()}
    streams = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    with open(os.devnull, "w") as nowhere:
        for descriptor in streams:
            os.dup2(nowhere.fileno(), descriptor)
    vars(os).update(patches)
    logger: Any = logging.Logger
    handle, logger.handle = logger.handle, lambda *_: None
    _is_importing[0] = vars(multiprocessing.current_process())["_inheriting"] = True
    try:
        yield
    finally:
        _is_importing[0] = vars(multiprocessing.current_process())["_inheriting"] = False
        logger.handle = handle
        vars(os).update({name: originals[name] for name in patches if getattr(os, name) is patches[name]})
        sys.stdout.flush()
        sys.stderr.flush()
        for descriptor, saved in streams.items():
            os.dup2(saved, descriptor)
            os.close(saved)
