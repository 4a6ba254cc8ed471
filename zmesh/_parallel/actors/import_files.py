"""Keeps a worker's import of the program's modules from repeating what the program's import has done to files.

A forked worker imports nothing. Here the import comes later, when an output folder or file may already have results.
So it does not remove, rename or write to what the program sees. Compiled code and commands cannot be kept from writing.
They would fill a file that was spared a second time, so a command or a connection to SQLite then raises.

The file functions are wrapped, because an audit hook cannot skip a call, and slows its process down for good.
"""

import builtins
import contextlib
import functools
import hashlib
import importlib.util
import io
import os
import shutil
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from zmesh._parallel.forked.files import log_descriptors
from zmesh._runtime.program.loggers import is_log
from zmesh._runtime.share.settings import is_below
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import SerializationError

_thread = threading.local()  # its `repetition` is the current one


class _Repetition:
    """The replacements of the file functions for one import. Each gets the original first."""

    def __init__(self) -> None:
        self._created: list[str] = []  # this import may change those paths, and what is below them
        self._removed: list[str] = []  # what it has tried to remove or to move away
        self._digests: dict[str, bytes] = {}  # {path that it has tried to overwrite: the digest of the new contents}
        self.scratches: dict[str, io.FileIO] = {}  # {such a path: what gets those contents}, until they are complete
        self._discarded: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()  # {file object: its path}

    def _is_kept(self, path: Any) -> bool:
        if isinstance(path, int):
            return False
        path = os.path.abspath(os.fsdecode(path))
        return shared.is_seen_by_program(path) and not any(is_below(path, own) for own in self._created)

    def _add(self, path: Any) -> None:
        self._created.append(os.path.abspath(os.fsdecode(path)))

    def _open_paths(self) -> set[str]:
        return {path for file, path in self._discarded.items() if not file.closed}

    def _close_scratches(self) -> None:
        for path in self.scratches.keys() - self._open_paths():
            with self.scratches.pop(path) as scratch:
                scratch.seek(0)
                self._digests[path] = _digest(scratch)

    def spared(self) -> list[str]:
        """Return the paths that the import would have removed or changed, except logs and open files."""
        self._close_scratches()
        spared = [path for path in self._removed if not is_log(path)]
        for path in filter(os.path.isfile, sorted(self._digests.keys() - self._open_paths())):
            with io.FileIO(path) as real:
                if not is_log(path) and _digest(real) != self._digests[path]:
                    spared.append(path)
        return spared

    def open(self, original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "r" in mode or "opener" in kwargs or not self._is_kept(file):
            return original(file, mode, *args, **kwargs)
        if not os.path.isfile(file):
            self._add(file)
            return original(file, mode, *args, **kwargs)
        if "+" in mode and "b" in mode:  # it may be mapped, as by `numpy.memmap`, so it must be the real file
            if "a" in mode:
                return _open_unappended(file, *args, **kwargs)
            return original(file, mode, *args, **kwargs, opener=_open_unchanged)
        path = os.path.abspath(os.fsdecode(file))
        self._close_scratches()  # an import may write more files than it can keep open
        with tempfile.TemporaryFile(buffering=0) as scratch:
            if "a" in mode and "+" in mode:  # it may be read
                with original(file, "rb") as real:
                    shutil.copyfileobj(real, scratch)
            opened = original(file, mode, *args, **kwargs, opener=lambda *_: os.dup(scratch.fileno()))
            if "a" not in mode and path not in self.scratches:
                self.scratches[path] = io.FileIO(os.dup(scratch.fileno()))
        self._discarded[opened] = path
        return opened

    def open_descriptor(self, original: Any, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        is_new = flags & os.O_CREAT and (flags & os.O_EXCL or not os.path.lexists(path))
        descriptor = original(path, flags, *args, **kwargs)
        if is_new:
            self._add(path)
        return descriptor

    def link(self, original: Any, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if not (self._is_kept(dst) and os.path.islink(dst)):
            original(src, dst, *args, **kwargs)
            self._add(dst)

    def make(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if not (self._is_kept(path) and os.path.isdir(path)):
            original(path, *args, **kwargs)
            self._add(path)

    def remove(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if not self._is_kept(path):
            original(path, *args, **kwargs)
        elif os.path.lexists(path):
            self._removed.append(os.path.abspath(os.fsdecode(path)))

    def rename(self, original: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        if self._is_kept(src):
            self.remove(original, src)
        elif not (self._is_kept(dst) and os.path.lexists(dst)):
            original(src, dst, **kwargs)
            self._add(dst)
        elif os.path.islink(src):
            os.remove(src)
        elif os.path.isdir(src):
            shutil.rmtree(src)
        else:
            self._close_scratches()
            with io.FileIO(src) as new:
                self._digests[os.path.abspath(os.fsdecode(dst))] = _digest(new)
            os.remove(src)

    def connect(self, original: Any, database: Any, *args: Any, **kwargs: Any) -> Any:
        path = os.path.abspath(os.fsdecode(database))
        if any(is_below(path, spared) for spared in self.spared()):  # the import would fill it a second time
            raise SerializationError(f"a module creates {path} anew when it is imported", "module")
        return original(database, *args, **kwargs)

    def start_command(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if spared := self.spared():
            text = f"a module removes or overwrites {spared[-1]} and then starts a command when it is imported"
            raise SerializationError(text, "module")
        return original(*args, **kwargs)

    def finish(self) -> None:
        """Let calls append to the files that the import has left open. Raises like `keeping_files`."""
        for file, path in list(self._discarded.items()):
            if file.closed:
                continue
            if "a" not in file.mode and file.fileno() not in log_descriptors():
                text = f"a module keeps {path} open for writing from its import on, which workers cannot share"
                raise SerializationError(f'{text}. Open it where it is written, with the mode "a"', "module")
            file.flush()
            with open(path, "a+b" if "+" in file.mode else "ab") as real:
                real.seek(os.lseek(file.fileno(), 0, os.SEEK_CUR))
                os.dup2(real.fileno(), file.fileno(), inheritable=False)


class _Unappended(io.FileIO):
    """A real file that drops what an import appends to it."""

    def write(self, data: Any, /) -> int:
        return memoryview(data).nbytes if hasattr(_thread, "repetition") else super().write(data)


def _open_unappended(path: Any, buffering: int = -1, *_: Any, **__: Any) -> Any:
    raw = _Unappended(os.fspath(path), "a+b")
    return io.BufferedRandom(raw) if buffering else raw


def _digest(file: io.FileIO) -> bytes:
    return hashlib.file_digest(file, "sha256").digest()


def _open_unchanged(path: str, flags: int) -> int:
    return os.open(path, flags & ~(os.O_TRUNC | os.O_EXCL))


class _Patch:
    """Stands for a file function. A module may keep it, also in a class, where it must not become a method."""

    def __init__(self, original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._original, self._replacement = original, replacement

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        repetition = getattr(_thread, "repetition", None)
        if repetition is None or any(value is not None for name, value in kwargs.items() if name.endswith("dir_fd")):
            return self._original(*args, **kwargs)
        return self._replacement(repetition, self._original, *args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return self._original == other  # as for `os.unlink in os.supports_dir_fd`

    def __hash__(self) -> int:
        return hash(self._original)


_SQLITE = ("sqlite3", "sqlite3.dbapi2") if importlib.util.find_spec("_sqlite3") else ()  # a build may lack it
_REPLACEMENTS: list[tuple[Any, list[str], Callable[..., Any]]] = [
    (builtins, ["open"], _Repetition.open),
    (io, ["open"], _Repetition.open),
    (os, ["open"], _Repetition.open_descriptor),
    (os, ["symlink"], _Repetition.link),
    (os, ["mkdir"], _Repetition.make),
    (os, ["remove", "unlink", "rmdir", "truncate"], _Repetition.remove),
    (os, ["rename", "replace"], _Repetition.rename),
    (shutil, ["rmtree"], _Repetition.remove),
    (os, ["system", "posix_spawn"], _Repetition.start_command),
    (subprocess, ["_fork_exec"], _Repetition.start_command),
    *((importlib.import_module(name), ["connect"], _Repetition.connect) for name in _SQLITE),
]
_PATCHES = [
    (vars(module), name, _Patch(getattr(module, name), replacement))
    for module, names, replacement in _REPLACEMENTS
    for name in names
]


@contextlib.contextmanager
def keeping_files() -> Iterator[None]:
    """Apply that rule to an import in this thread.

    Raises:
        SerializationError: The import has kept such a file open, so calls could not write to it as forks would.
    """
    if hasattr(_thread, "repetition"):
        yield
        return
    repetition = _thread.repetition = _Repetition()
    patches = [(space, name, patch) for space, name, patch in _PATCHES if space[name] is patch._original]
    for space, name, patch in patches:
        space[name] = patch
    try:
        yield
    except Exception as error:
        if spared := repetition.spared():
            text = f"A pool's worker imports this module again, but without removing or overwriting {spared[-1]}"
            error.add_note(f"{text}. Move that step into a function that the program calls")
        raise
    finally:
        del _thread.repetition
        for space, name, patch in patches:
            if space[name] is patch:
                space[name] = patch._original
        for scratch in repetition.scratches.values():
            scratch.close()
    repetition.finish()
