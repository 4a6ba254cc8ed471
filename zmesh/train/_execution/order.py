"""Checks that the ranks' copies of an iterable dataset yield the same order. Otherwise their shards overlap."""

import hashlib
import pickle
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

from zmesh.exceptions import ConfigError

_ADVICE = "Shuffle with the same seed on every rank before each pass, or pass a list or a zmesh.data dataset"


class Fingerprint(NamedTuple):
    """Describes the first `length` items of one pass over a dataset."""

    length: int
    order: bytes
    contents: int  # a hash that ignores the order


class _ValuePickler(pickle.Pickler):
    """Writes the same bytes for equal items in different processes. They are never loaded."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type) and value is not tuple:  # a class may not be importable, so use its name
            return tuple, (value.__name__,)
        tensor: Any = getattr(sys.modules.get("torch"), "Tensor", ())
        if isinstance(value, tensor):  # its pickle contains a memory address
            return tuple, (value.numpy(force=True),)
        return NotImplemented


def fingerprinted(items: Iterator[Any], record: Callable[[Fingerprint], None]) -> Iterator[Any]:
    """Yield the items, recording a fingerprint at the end."""
    order, contents, length = hashlib.sha256(), 0, 0
    for item in items:
        digest = hashlib.sha256()
        pickler = _ValuePickler(SimpleNamespace(write=digest.update), protocol=4)
        pickler.fast = True  # ignore the identity of objects
        try:
            pickler.dump(item)
        except Exception:  # the items cannot be compared
            break
        order.update(digest.digest())
        contents, length = contents + int.from_bytes(digest.digest()), length + 1
        yield item
    else:
        record(Fingerprint(length, order.digest(), contents))
        return
    yield item
    yield from items


class OrderCheck:
    """Compares the fingerprints of the ranks.

    Passes are not matched by number, because a rank may make extra ones. An overlap is proven only if two ranks have
    read the same items, but never in the same order. Other differences may be harmless, as with random augmentation.
    """

    def __init__(self) -> None:
        # {(dataset, length, contents): {rank: the orders that it has seen}}
        self._orders: defaultdict[tuple[str, int, int], dict[int, set[bytes]]] = defaultdict(dict)
        self._changed: set[tuple[str, int, int]] = set()

    def add(self, rank: int, name: str, fingerprint: Fingerprint) -> None:
        """Record a rank's fingerprint of a dataset."""
        key = name, fingerprint.length, fingerprint.contents
        self._orders[key].setdefault(rank, set()).add(fingerprint.order)
        self._changed.add(key)

    def check(self) -> None:
        """Raise ConfigError if the orders differ. Call it when all ranks have reached the same point."""
        for key in self._changed:
            name, _, _ = key
            first, *others = self._orders[key].values()
            if any(first.isdisjoint(other) for other in others):
                raise ConfigError(
                    f"the ranks read the dataset {name!r} in different orders, so their shards overlap. {_ADVICE}"
                )
        self._changed.clear()
