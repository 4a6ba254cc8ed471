"""Sends a writable `numpy.memmap` to a pool's workers as a reference to its file, so that their writes reach the file.

That applies to joblib's arguments, and to what a forked worker would inherit. Read-only and copy-on-write maps are sent
as values, like any array, and so work on every host. An inherited map, or a plain view inside another argument, such as
a column of a DataFrame, is usually only read. It is therefore mapped where the file is shared, and copied elsewhere.
Such a copy is read-only, because writes to it would be lost.
"""

import contextlib
import functools
import os
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

from zmesh import _system
from zmesh._api import internal
from zmesh._base import pickling, stamps
from zmesh._runtime.values import serialization, shared_arrays
from zmesh._runtime.values.state import THREAD
from zmesh.exceptions import SerializationError

_ADVICE = (
    "Writes to a copy would be lost. Return the results from the calls instead; if they only read the array, open it "
    "with mode='r' or pass numpy.array(memmap)"
)


class _Thread(threading.local):
    pickle: object = None  # identifies the pickle that a ByReference is part of


_thread = _Thread()


class ByReference:
    """Wraps a value in which writable memmaps, at any depth, are pickled as references. Unpickles as that value."""

    def __init__(self, value: Any) -> None:
        self._value = value
        _register()  # not in `__reduce__`: the pickler has already read its dispatch table by then

    def __reduce__(self) -> tuple[Any, ...]:
        _thread.pickle = serialization.current_pickle()
        return _identity, (self._value,)


class FileView:
    """Wraps an array for which `writable_map_of` finds a file. Unpickles as an array that maps the same bytes."""

    def __init__(self, array: Any) -> None:
        self._array = array

    def __reduce__(self) -> tuple[Any, ...]:
        array, root = self._array, writable_map_of(self._array)
        identity = _file_identity(root.filename)
        if identity is None:
            raise SerializationError(f"the file of a writable numpy.memmap has no name or was deleted. {_ADVICE}")
        start = array.ctypes.data - root.ctypes.data
        layout = array.shape, array.dtype, start, array.strides
        return _map_again, (os.fspath(root.filename), identity, root.offset, root.nbytes, type(array), layout)


@contextlib.contextmanager
def inheriting() -> Iterator[None]:
    """Within this block, this thread pickles what a forked worker would inherit."""
    _register()
    with THREAD.using(is_inheriting=True):
        yield


def _register() -> None:
    if memmap := getattr(sys.modules.get("numpy"), "memmap", None):
        pickling.register(memmap, _reduce_memmap)
        pickling.VIEW_REDUCERS.add(_reduce_view)


def writable_map_of(value: Any) -> Any:
    """Return the memmap through which writes to the array `value` reach a file, or None."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(value) not in (numpy.ndarray, numpy.memmap) or not value.flags.writeable or not value.size:
        return None
    root = shared_arrays.memmap_of(value)
    return root if root is not None and root.mode in ("r+", "w+") else None


def _identity(value: Any) -> Any:
    return value


def _is_by_reference(array: Any) -> bool:
    current = serialization.current_pickle()
    is_wanted = THREAD.is_inheriting or (current is not None and current is _thread.pickle)
    return is_wanted and writable_map_of(array) is not None


def _reduce_memmap(array: Any) -> Any:
    if not _is_by_reference(array):
        return array.__reduce__()
    return _reduce_view(array) if THREAD.is_inheriting else FileView(array).__reduce__()


def _reduce_view(array: Any) -> Any:
    """Reduce a view of a writable memmap. Its values are included if the call may be unable to map the file."""
    if not _is_by_reference(array):
        return None
    path = writable_map_of(array).filename
    mapping = None if _file_identity(path) is None else FileView(array).__reduce__()[1]
    is_alone = len(internal.node_cpus()) == 1 and not internal.node_info().relay and not internal.planned_pool_cpus()
    if mapping and (is_alone or internal.is_shared(os.fspath(path))):
        return _map_again, mapping
    return map_or_copy, (array.copy("A"), str(path or "a temporary file"), mapping)


def map_or_copy(values: Any, path: str, mapping: tuple[Any, ...] | None) -> Any:
    """Return an array that maps the file if this host shares it, and otherwise a read-only copy."""
    if mapping and _file_identity(path) == mapping[1]:
        return _map_again(*mapping)
    return shared_arrays.read_only(
        values,
        f"The host {socket.gethostname()} cannot share the numpy.memmap of {path}, so it has a read-only copy. Add the "
        "directory to ZMESH_SHARE, or return the results from the calls. If the array is only scratch space, open it "
        "with mode='c'",
    )


@functools.cache
def _boot_id() -> str:
    return _system.boot_id()


def _file_identity(path: Any) -> tuple[str, int, int] | None:
    """Return (boot ID, device, inode) of a file, or None if it does not exist.

    The identity differs between hosts even on a network file system, because two hosts that map the same file would
    overwrite each other's writes. The program's shared directories merge them.
    """
    if path is None or internal.is_fenced(here := internal.locate(os.fspath(path))):
        return None
    try:
        status = os.stat(here)
    except OSError:
        return None
    if internal.is_shared(os.fspath(path)):
        return "shared", 0, status.st_ino & stamps.INODE_MASK
    return _boot_id(), status.st_dev, status.st_ino


def _map_again(path: str, identity: Any, offset: int, nbytes: int, cls: Any, layout: tuple[Any, ...]) -> Any:
    import numpy

    if _file_identity(path) != identity:
        raise SerializationError(
            f"a call on host {socket.gethostname()} cannot share the writable numpy.memmap of {path}, which is a file "
            f"of the caller's host, outside the directories of ZMESH_SHARE. {_ADVICE}"
        )
    mapping = numpy.memmap(internal.locate(path), numpy.uint8, "r+", offset, (nbytes,))
    shape, dtype, start, strides = layout
    array = numpy.ndarray.__new__(cls, shape, dtype, mapping, start, strides)
    if cls is numpy.memmap:
        vars(array).update(vars(mapping))
    return array
