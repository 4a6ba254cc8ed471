"""Sends a writable `numpy.memmap` to joblib's workers as a reference to its file, so that their writes reach the file.

Read-only and copy-on-write maps are sent as values, like any array, and so work on every host.
"""

import functools
import mmap
import os
import socket
import sys
import threading
from typing import Any

from zmesh import _system
from zmesh._api import internal
from zmesh._base import pickling
from zmesh._runtime.values import serialization
from zmesh.exceptions import SerializationError

_ADVICE = (
    "Writes to a copy would be lost. Return the results from the calls instead; if they only read the array, open it "
    "with mode='r' or pass numpy.array(memmap)"
)

_thread = threading.local()  # `pickle`: the pickle of this thread in which memmaps are sent by reference


class ByReference:
    """Wraps a value in which writable memmaps, at any depth, are pickled as references. Unpickles as that value."""

    def __init__(self, value: Any) -> None:
        self._value = value
        numpy = sys.modules.get("numpy")
        if numpy is not None:  # `__reduce__` would be too late: the pickler has its table by then
            pickling.register(numpy.memmap, _reduce_memmap)
            pickling.VIEW_REDUCERS.add(_reduce_view)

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


def writable_map_of(value: Any) -> Any:
    """Return the memmap through which writes to the array `value` reach a file, or None."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(value) not in (numpy.ndarray, numpy.memmap) or not value.flags.writeable or not value.size:
        return None
    while value is not None:
        base = getattr(value, "base", None)
        if isinstance(value, numpy.memmap) and isinstance(base, mmap.mmap):
            return value if value.mode in ("r+", "w+") else None
        value = base
    return None


def _identity(value: Any) -> Any:
    return value


def _is_by_reference(array: Any) -> bool:
    current = serialization.current_pickle()
    return current is not None and current is getattr(_thread, "pickle", None) and writable_map_of(array) is not None


def _reduce_memmap(array: Any) -> Any:
    return FileView(array).__reduce__() if _is_by_reference(array) else array.__reduce__()


def _reduce_view(array: Any) -> Any:
    """Reduce a plain view of a writable memmap, such as a column of a DataFrame, which most calls only read.

    If the call may run on another host, it gets a read-only copy. Reading then works anywhere, and no write is lost.
    """
    if not _is_by_reference(array):
        return None
    is_alone = len(internal.node_cpus()) == 1 and not internal.node_info().relay and not internal.planned_pool_cpus()
    if is_alone and _file_identity(writable_map_of(array).filename) is not None:
        return FileView(array).__reduce__()
    return sys.modules["numpy"].broadcast_to, (array.copy(), array.shape)


@functools.cache
def _boot_id() -> str:
    return _system.boot_id()


def _file_identity(path: Any) -> tuple[str, int, int] | None:
    """Return what identifies a file within one kernel. Maps of a network file on two hosts overwrite each other."""
    try:
        status = os.stat(path)
    except (OSError, TypeError):
        return None
    return _boot_id(), status.st_dev, status.st_ino


def _map_again(path: str, identity: Any, offset: int, nbytes: int, cls: Any, layout: tuple[Any, ...]) -> Any:
    import numpy

    if _file_identity(path) != identity:
        raise SerializationError(
            f"a call on host {socket.gethostname()} cannot share the writable numpy.memmap of {path}, which is a file "
            f"of the caller's host. {_ADVICE}"
        )
    whole = numpy.memmap(path, numpy.uint8, "r+", offset, (nbytes,))
    shape, dtype, start, strides = layout
    array = numpy.ndarray.__new__(cls, shape, dtype, whole, start, strides)
    if cls is numpy.memmap:
        vars(array).update(vars(whole))
    return array
