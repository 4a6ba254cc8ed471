"""Reducers for classes of other libraries that apply to zmesh's pickles only.

`copyreg` would also change `pickle`, `copy` and `multiprocessing` for the rest of the user's process.

Source: https://docs.python.org/3/library/pickle.html#dispatch-tables
"""

import copyreg
import functools
import io
from collections.abc import Callable
from typing import Any

DispatchTable = dict[type[Any], Callable[[Any], Any]]

REDUCERS: DispatchTable = {}
# Each returns a reduce tuple for a NumPy array that is a view of another, or None to pickle the array as usual.
VIEW_REDUCERS: set[Callable[[Any], Any]] = set()


def register(cls: type[Any], reducer: Callable[[Any], Any]) -> None:
    """Use a reducer for instances of exactly this class, in the pickles that zmesh starts from now on."""
    REDUCERS[cls] = reducer


def dispatch_table() -> DispatchTable:
    """Return the reducers of `copyreg` and zmesh. A pickler that has its own table no longer consults `copyreg`."""
    return {**copyreg.dispatch_table, **REDUCERS}


def cloud_dumps(value: Any) -> bytes:
    """Pickle a value as `cloudpickle.dumps` does, with the registered reducers."""
    with io.BytesIO() as file:
        _cloud_pickler(bool(REDUCERS))(file).dump(value)
        return file.getvalue()


@functools.cache
def _cloud_pickler(has_reducers: bool) -> Any:
    from zmesh._base.cloud_pickler import CloudPickler

    if not has_reducers:  # each map in the chain slows down every object
        return CloudPickler
    return type("Pickler", (CloudPickler,), {"dispatch_table": CloudPickler.dispatch_table.new_child(REDUCERS)})


CachedFunction = type(functools.cache(len))  # which has no public name


class Call:
    """Unpickles as the result of `function(*arguments)`."""

    def __init__(self, function: Any, *arguments: Any) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> Any:
        return self._reduced


class LimitedFile:
    """Discards what is written, and raises OverflowError after `bytes_left` bytes."""

    def __init__(self, bytes_left: float) -> None:
        self.bytes_left = bytes_left

    def write(self, data: Any) -> int:
        """Count the bytes."""
        nbytes = memoryview(data).nbytes
        self.bytes_left -= nbytes
        if self.bytes_left < 0:
            raise OverflowError
        return nbytes
