"""Pickles a Pool or an Executor as a stub that raises when it is used.

A function often reaches its pool without using it, for example through a global that holds `pool.map`. That works with
`multiprocessing`, which does not pickle globals, so it must work here. Only the values that zmesh sends contain stubs:
`pickle` and `copy.deepcopy` refuse a pool.
"""

from typing import Any, NoReturn, SupportsIndex

from zmesh._runtime.values.state import THREAD

_SIZES = ("_max_workers", "_processes", "size")
_PICKLING_METHODS = ("__reduce__", "__getstate__")


class SentAsStub:
    """A base class of pools. A subclass that defines its own pickling keeps it."""

    __reduce__ = object.__reduce__  # that of the standard Pool would reject `copy.copy` and ignore `__getstate__`

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        reduced = reduce_to_stub(self) if THREAD.ref_lists else NotImplemented
        return super().__reduce_ex__(protocol) if reduced is NotImplemented else reduced


def reduce_to_stub(pool: SentAsStub) -> Any:
    """Return the reduce tuple of a pool's stub, or NotImplemented if its class has its own pickling."""
    if any(getattr(type(pool), name) is not getattr(object, name) for name in _PICKLING_METHODS):
        return NotImplemented
    sizes = {name: getattr(pool, name) for name in _SIZES if hasattr(pool, name)}
    is_method = {name: callable(getattr(type(pool), name, None)) for name in dir(pool) if not name.startswith("__")}
    return PoolStub, (type(pool).__name__, is_method), sizes


class PoolStub:
    """Has the attributes of a pool, and raises when one is used."""

    def __init__(self, kind: str, is_method: dict[str, bool]) -> None:
        self._kind, self._is_method = kind, is_method

    def __getattr__(self, name: str) -> Any:
        if name not in vars(self).get("_is_method", ()):
            raise AttributeError(f"the stub of a pool has no attribute {name!r}")
        # Unpickling `pool.map` reads the attribute, so a method may raise only when it is called.
        return self if self._is_method[name] else self()

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise RuntimeError(
            f"this {self._kind} is a copy that was sent with a function, an argument or a result. A pool works "
            "only in the process that created it: create another one here, or call remote functions"
        )

    __enter__ = __exit__ = __call__
