"""A disk and an object store on which the n-th call fails.

A crash is simulated as in SQLite's tests: the disk and the store are copied before each call, and each copy is then
examined as if the process had been killed at that point. Data in Python's buffers is lost, as it would be.
"""

import builtins
import contextlib
import errno
import io
import os
import shutil
import sqlite3
import threading
from pathlib import Path

import fsspec
import pyarrow.fs
import pytest

DISK, STORE = "disk", "store"
ONCE, PERMANENT, CRASH = "once", "permanent", "crash"
LOST_RESPONSE = "lost-response"  # the store carries out the request, but the client gets an error
OS_CALLS = ("open", "stat", "listdir", "scandir", "mkdir", "rmdir", "rename", "replace", "link", "unlink", "utime")

objects = {}  # {key: content} of the store
_active = []


def read_state(root):
    """Return ({path: content, or None for a directory}, {key: content})."""
    paths = [path for path in Path(root).rglob("*") if not path.name.endswith("-shm")]
    return {str(path): None if path.is_dir() else path.read_bytes() for path in paths}, dict(objects)


def restore_state(root, state):
    shutil.rmtree(root)
    os.mkdir(root)
    for path, content in sorted(state[0].items()):
        os.mkdir(path) if content is None else Path(path).write_bytes(content)
    objects.clear()
    objects.update(state[1])


class Fault:
    """Counts the calls to one device, and fails the `at`-th of them. `crashes` has (call, state before it)."""

    def __init__(self, root, device, mode, at=0):
        self.root, self.device, self.mode, self.at = str(root), device, mode, at
        self.calls, self.crashes, self.failed_call = 0, [], None
        self._lock, self._is_nested = threading.RLock(), False

    @contextlib.contextmanager
    def call(self, device, description, error):
        with self._lock:  # no other thread changes anything while the state is copied
            if self._is_nested:
                yield
                return
            self._is_nested = True
            try:
                fails = device == self.device and self._fails(description)
                if fails and self.mode != LOST_RESPONSE:
                    raise error
                yield
                if fails:
                    raise error
            finally:
                self._is_nested = False

    def _fails(self, description):
        self.calls += 1
        if self.mode == CRASH:
            state = read_state(self.root)
            if not self.crashes or self.crashes[-1][1] != state:
                self.crashes.append((description, state))
            return False
        if self.calls == self.at:
            self.failed_call = description
        return self.calls == self.at or (self.mode == PERMANENT and self.failed_call is not None)

    @contextlib.contextmanager
    def injected(self):
        with pytest.MonkeyPatch.context() as patch:
            for name in OS_CALLS:
                patch.setattr(os, name, _os_call(name, getattr(os, name)))
            patch.setattr(builtins, "open", _open)
            patch.setattr(io, "open", _open)
            patch.setattr(shutil, "_USE_CP_SENDFILE", False)
            patch.setattr(sqlite3, "connect", _connect)
            _active.append(self)
            try:
                yield self
            finally:
                _active.clear()


def _call(device, name, path, error=None):
    for fault in _active:
        return fault.call(device, f"{name} {path}", error or OSError(errno.EIO, "injected fault"))
    return contextlib.nullcontext()


def _is_on_disk(path):
    return any(str(path).removeprefix("file:").startswith(fault.root) for fault in _active)


def _os_call(name, real):
    def call(*args, **options):
        if not (args and (_is_on_disk(args[0]) or options.get("dir_fd") is not None)):
            return real(*args, **options)
        with _call(DISK, name, args[0]):
            return real(*args, **options)

    return call


def _faulty(*names, error=None):
    """Make methods of a class count as calls to the disk."""

    def wrap(name, real):
        def method(self, *args, **options):
            with _call(DISK, name, getattr(self, "name", args[:1]), error and error("injected disk I/O error")):
                return real(self, *args, **options)

        return method

    def decorate(cls):
        for name in names:
            setattr(cls, name, wrap(name, getattr(cls, name)))
        return cls

    return decorate


@_faulty("write", "readinto", "readall")
class _File(io.FileIO):
    pass


def _open(path, mode="r", *args, real=io.open, **options):
    if not _is_on_disk(path):
        return real(path, mode, *args, **options)
    with _call(DISK, "open", path):
        raw = _File(path, mode.replace("t", ""), opener=options.get("opener"))
    file = (io.BufferedRandom if "+" in mode else io.BufferedReader if "r" in mode else io.BufferedWriter)(raw)
    return file if "b" in mode else io.TextIOWrapper(file, "utf-8")


@_faulty("execute", "executemany", "executescript", "serialize", "close", error=sqlite3.OperationalError)
class _Connection(sqlite3.Connection):
    """SQLite makes its system calls in C, so here whole statements fail."""


def _connect(path, *args, real=sqlite3.connect, **options):
    if not _is_on_disk(path):
        return real(path, *args, **options)
    with _call(DISK, "connect", path, sqlite3.OperationalError("injected disk I/O error")):
        return real(path, *args, factory=_Connection, **options)


@_faulty("get_file_info", "create_dir", "delete_dir", "delete_file", "move", "open_input_stream", "open_input_file")
class ArrowDisk(pyarrow.fs.LocalFileSystem):
    """Arrow also makes its system calls in C."""

    def open_output_stream(self, path, compression=None):
        return pyarrow.PythonFile(_open(path, "wb"), "w")

    def __reduce__(self):
        return ArrowDisk, ()


class ObjectStore(fsspec.AbstractFileSystem):
    """The requests of S3: keys without directories, atomic writes and no rename. fsspec builds the rest on them."""

    protocol = "faulty"

    def ls(self, path, detail=True, **options):
        path, entries = self._strip_protocol(path), {}
        with _call(STORE, "LIST", path):
            for key, content in list(objects.items()):
                if f"{key}/".startswith(f"{path}/"):
                    name = "/".join(key.split("/")[: path.count("/") + 2])
                    entries[name] = {"name": name, "size": len(content), "type": "file" if name == key else "directory"}
        if not entries:
            raise FileNotFoundError(path)
        return list(entries.values()) if detail else list(entries)

    def info(self, path, **options):
        path = self._strip_protocol(path)
        first = self.ls(path)[0]
        return first if first["name"] == path else {"name": path, "size": 0, "type": "directory"}

    def cat_file(self, path, start=None, end=None, **options):
        with _call(STORE, "GET", path):
            if self._strip_protocol(path) not in objects:
                raise FileNotFoundError(path)
            return objects[self._strip_protocol(path)][start:end]

    def pipe_file(self, path, value, **options):
        with _call(STORE, "PUT", path):
            objects[self._strip_protocol(path)] = bytes(value)

    def cp_file(self, path1, path2, **options):
        with _call(STORE, "COPY", path1):
            if not self.isdir(path1):
                self.pipe_file(path2, self.cat_file(path1))

    def rm_file(self, path):
        with _call(STORE, "DELETE", path):
            objects.pop(self._strip_protocol(path), None)

    def _open(self, path, mode="rb", **options):
        return io.BytesIO(self.cat_file(path)) if mode == "rb" else _Upload(self, path)


class _Upload(io.BytesIO):
    def __init__(self, store, path):
        self._store, self._path = store, path

    def close(self):
        if not self.closed:
            content = self.getvalue()
            super().close()
            self._store.pipe_file(self._path, content)


fsspec.register_implementation(ObjectStore.protocol, ObjectStore)
