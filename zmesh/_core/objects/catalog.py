"""Provides this process's part of the `zmesh objects` listing.

An object is listed if it uses shared memory or if the node counts its references. Only these objects record the source
line that created them, so small results cost nothing here.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.object_values import size_and_segment
from zmesh._core.records import Entry, Handle, Spec
from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.messages import STORED

ROWS_MAX = 1000  # the maximum rows per process, largest objects first, so that the reply fits in one message


class Catalog:
    """The objects that one process owns in the object store."""

    def __init__(self) -> None:
        # (object table entry, function spec of the task that produced it), by (task sequence number, result index).
        self._stored: dict[tuple[int, int], tuple[Entry, Spec | None]] = {}

    def add(self, entry: Entry, spec: Spec | None) -> None:
        """Add an owned object that is in the object store. `spec` describes the task that produced it, if any."""
        self._stored[entry.seq, entry.index] = (entry, spec)
        if spec is not None:
            _, spec.result_bytes, _ = entry.value

    def spec_of(self, entry: Entry) -> Spec | None:
        """Return the function spec of the task that produced the value, or None if no task produced it."""
        _, spec = self._stored.get((entry.seq, entry.index), (entry, None))
        return spec

    def first_result(self, seq: int) -> Entry | None:
        """Return the first result of a task or actor call, if it is listed."""
        entry, spec = self._stored.get((seq, 0), (None, None))
        return None if spec is None else entry

    def function_of(self, seq: int, index: int) -> str:
        """Return the name of the function that produced an object, or "" if none did or the object is not listed."""
        _, spec = self._stored.get((seq, index), (None, None))
        return "" if spec is None else spec.name

    def remove(self, entry: Entry) -> None:
        """Remove an object that was freed, or whose value is being replaced."""
        self._stored.pop((entry.seq, entry.index), None)

    def entries(self) -> list[Entry]:
        """Return the object table entries of all objects in the catalog."""
        return [entry for entry, _ in self._stored.values()]

    def segments_of(self, producer: PeerID) -> list[int]:
        """Return the segments of the objects that one process has written."""
        locations = [entry.value for entry, _ in self._stored.values() if entry.status == STORED]
        return [segment for segment, _, writer in locations if writer == producer]

    def rows(self, lent: Iterable[Entry], oid: Callable[[Entry], ObjectID]) -> list[Any]:
        """Return one row for each of the ROWS_MAX largest objects, for the reply to ListObjects.

        Args:
            lent: Owned objects that other processes may refer to.
        """
        listed = dict(self._stored)
        for entry in lent:
            # Skip actor handles, which are reference-counted like objects but have no data.
            if entry.share is not None and entry.share.promoted and not isinstance(entry, Handle):
                listed.setdefault((entry.seq, entry.index), (entry, getattr(entry, "spec", None)))
        largest = sorted(listed.values(), key=_nbytes, reverse=True)[:ROWS_MAX]
        return [_row(entry, spec, oid(entry)) for entry, spec in largest]


def _nbytes(listed: tuple[Entry, Spec | None]) -> int:
    entry, _ = listed
    nbytes, _ = size_and_segment(entry.status, entry.value)
    return nbytes


def _row(entry: Entry, spec: Spec | None, oid: ObjectID) -> Any:
    share = entry.share
    nbytes, segment = size_and_segment(entry.status, entry.value)
    pins, readers, call_site = (share.pins, len(share.readers), share.call_site) if share is not None else (0, 0, "")
    function = "put" if spec is None else spec.name
    call_site = call_site or ("" if spec is None else spec.call_site)
    return (oid, entry.status, nbytes, segment, entry.refs, pins, readers, function, call_site)
