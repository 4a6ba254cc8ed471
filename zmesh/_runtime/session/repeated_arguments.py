"""Lets an argument that is passed repeatedly cross each link once.

The *parts* of a pickled call are the data of its arrays and the bulk of its pickle stream. A part that is equal, byte
for byte, to one of an earlier call is left out, and the call depends on the stored object that contains the earlier
one. That *base* is copied and cached like any object. Fingerprints only find candidates, and never decide equality.

Such a call has extra dependencies: a *layout*, which says where the missing parts are, and after it the bases.
"""

import contextlib
import pickle
import threading
import zlib
from collections import OrderedDict
from collections.abc import Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from zmesh._base.bounded import BoundedDict
from zmesh._core.object_values import LAYOUT
from zmesh._core.records import Entry, Inputs
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.store.slabs import class_bytes
from zmesh._runtime.values import serialization
from zmesh._runtime.values.serialization import Packed
from zmesh._wire.messages import INLINE
from zmesh.exceptions import ObjectLostError, StoreFullError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

PART_BYTES_MIN = 1024
# The small arguments beside a repeated one are at the ends of the stream, so about this much of each end is not a part.
STREAM_END_BYTES = 1024
SAMPLES, SAMPLE_BYTES, COMPARED_BYTES = 8, 64, 256 * 1024
FINGERPRINTS_MAX = 16_384
# A base that has been reused stays in the store for one or two HOLD_S after its last task. Together such bases take at
# most 1/HELD_SHARE of the store, unless there is only one.
HOLD_S, HELD_SHARE = 10.0, 8
TURN_WAIT_S = 1.0  # the thread that has the turn may be waiting for space in the store

Place = int | tuple[int, int]  # in a packed value: the index of a buffer, or the (start, end) of a range of the stream
Fingerprint = tuple[int, int]
Parts = tuple[memoryview, list[memoryview], bool]  # see `serialization.split_packed`


class Part(NamedTuple):
    """A large piece of a pickled call."""

    place: Place
    data: memoryview
    fingerprint: Fingerprint


class Earlier(NamedTuple):
    """Where the parts with one fingerprint were stored."""

    entry: "ref[Entry]"
    places: list[Place]


class RepeatedArguments:
    """The arguments that one session has sent lately. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor
        self._seen: BoundedDict[Fingerprint, Earlier | None] = BoundedDict(FINGERPRINTS_MAX)
        self._held: OrderedDict[Entry, ObjectRef[Any]] = OrderedDict()
        self._held_bytes = 0
        self._idle: set[Entry] = set()  # the held bases that had no task when the timer last fired
        self._timer = 0
        self._turn = threading.RLock()
        # The inline objects that were an argument, with a stored copy of those that were one again.
        self._stored_copies: WeakKeyDictionary[Entry, ref[Entry] | None] = WeakKeyDictionary()

    @property
    def bytes_min(self) -> int:
        """The size up to which repeating a value is cheaper than fetching it."""
        return min(self._core.victim.placement.transfers.small_bytes, self._session.values.inline_bytes_max)

    # Refs to inline values.

    def store_inline_refs(self, inputs: Inputs) -> None:
        """Replace each inline object that was an argument before with a copy in the object store."""
        bytes_min = self.bytes_min
        for index, entry in enumerate(inputs.deps):
            data = entry.value
            if entry.status != INLINE or len(data or b"") <= bytes_min or data[:1] == LAYOUT:
                continue
            if entry.share is not None and (entry.share.inside or (entry.share.oid and b"zmesh" in data)):
                continue  # a copy would not keep the nested refs alive
            if entry not in self._stored_copies:
                self._stored_copies[entry] = None
                continue
            earlier = self._stored_copies[entry]
            copy = self._claim(None if earlier is None else earlier()) or self._store(_unpacked(data))
            if copy is not None:
                self._stored_copies[entry] = ref(copy._entry)
                self._hold([copy])
                inputs.deps[index] = copy._entry
                inputs.refs, inputs.internal = (*inputs.refs, copy), (*inputs.internal, copy._entry)

    # Arguments that are passed by value.

    def take_turn(self) -> None:
        """Wait, for at most TURN_WAIT_S, until other threads have stored their calls, which this one may repeat."""
        self._turn.acquire(timeout=TURN_WAIT_S)

    def end_turn(self) -> None:
        """Let the next thread compare its call."""
        with contextlib.suppress(RuntimeError):  # the wait timed out, or was interrupted
            self._turn.release()

    def remove_repeats(self, packed: Packed) -> tuple[Packed, Entry | None, list[ObjectRef[Any]]]:
        """Return a call without the parts that earlier calls had, the layout if there are any, and their bases."""
        parts = _parts_of(packed)
        with self._reactor.lock:
            known = [part for part in parts if part.fingerprint in self._seen]
            earlier = {part.fingerprint: self._seen[part.fingerprint] for part in known}
            self._remember({part.fingerprint: earlier.get(part.fingerprint) for part in parts})
        if _size(known) <= self.bytes_min:
            return packed, None, []
        bases, sources = self._find_in_earlier_calls(known, earlier)
        rest = [part for part in known if part.place not in sources]
        if _size(rest) > self.bytes_min and (base := self._store(Packed([b"."], [p.data for p in rest], [], 0))):
            self._note(base._entry, [part._replace(place=index) for index, part in enumerate(rest)])
            sources |= {part.place: (len(bases), index) for index, part in enumerate(rest)}
            bases.append(base)
        if not bases:
            return packed, None, []
        self._hold(bases)
        layout = LAYOUT + pickle.dumps((sources, any(buffer.readonly for buffer in packed.buffers)))
        return _without(packed, sources), Entry(0, 0, INLINE, layout), bases

    def _find_in_earlier_calls(
        self, parts: list[Part], earlier: dict[Fingerprint, Earlier | None]
    ) -> tuple[list[ObjectRef[Any]], dict[Place, tuple[int, Place]]]:
        """Return the stored objects that have some of the parts, and for each such part their index and its place."""
        candidates: dict[Entry, list[tuple[Part, list[Place]]]] = {}
        for part in parts:
            if (found := earlier[part.fingerprint]) is not None and (entry := found.entry()) is not None:
                candidates.setdefault(entry, []).append((part, found.places))
        bases: list[ObjectRef[Any]] = []
        sources: dict[Place, tuple[int, Place]] = {}
        for entry, wanted in candidates.items():
            if (base := self._claim(entry)) is not None and (equal := self._equal_parts(base, wanted)):
                sources |= {place: (len(bases), there) for place, there in equal.items()}
                bases.append(base)
        return bases, sources

    def stored(self, packed: Packed, entry: Entry) -> None:
        """Record that an object contains a call, so that later calls can refer to its parts."""
        self._note(entry, _parts_of(packed))

    def _note(self, entry: Entry, parts: Sequence[Part]) -> None:
        places: dict[Fingerprint, Earlier] = {}
        for part in parts:
            places.setdefault(part.fingerprint, Earlier(ref(entry), [])).places.append(part.place)
        with self._reactor.lock:
            self._remember({**places})

    def _remember(self, fingerprints: dict[Fingerprint, Earlier | None]) -> None:
        for fingerprint, earlier in fingerprints.items():
            self._seen[fingerprint] = earlier
            self._seen.move_to_end(fingerprint)

    def _claim(self, entry: Entry | None) -> ObjectRef[Any] | None:
        """Return a new ref to an object, unless it has been freed."""
        with self._reactor.lock:
            if entry is None or not entry.refs:
                return None
            entry.refs += 1
            return ObjectRef(entry, self._session)

    def _equal_parts(self, base: ObjectRef[Any], wanted: list[tuple[Part, list[Place]]]) -> dict[Place, Place]:
        """Return the place in a base of each part that it has, or nothing if the base is mostly something else."""
        segment, nbytes, _ = base._entry.value
        if 2 * _size([part for part, _ in wanted]) < nbytes:
            return {}
        try:
            stored = serialization.split_packed(self._session.store.view(segment, nbytes, lambda: None))
        except StoreFullError, ObjectLostError:  # it was spilled, and cannot be read now
            return {}
        equal: dict[Place, Place] = {}  # by the place in the base, since two arrays must not share their memory
        equal_bytes = 0
        unused = {part.fingerprint: iter(places) for part, places in wanted}
        for part, _ in wanted:
            there = next(unused[part.fingerprint], None)
            if there is not None and _are_equal(part.data, _data_at(stored, there)):
                equal[there] = part.place
                equal_bytes += part.data.nbytes
        return {place: there for there, place in equal.items()} if 2 * equal_bytes >= nbytes else {}

    def _store(self, packed: Packed) -> ObjectRef[Any] | None:
        try:
            return self._session.values.store_packed(packed)  # type: ignore[no-any-return]
        except StoreFullError:
            return None

    # Keeping bases between calls.

    def _hold(self, bases: list[ObjectRef[Any]]) -> None:
        bytes_max = self._session.store.capacity_bytes // HELD_SHARE
        with self._reactor.lock:
            for base in bases:
                self._release(base._entry)
                self._held[base._entry] = base
                self._held_bytes += _stored_bytes(base._entry)
            while self._held_bytes > bytes_max and len(self._held) > 1:
                self._release(next(iter(self._held)))
            self._timer = self._timer or self._core.timers.set(monotonic() + HOLD_S, self._release_idle)

    def _release(self, entry: Entry) -> None:
        self._idle.discard(entry)
        if entry in self._held:
            self._held_bytes -= _stored_bytes(entry)
            del self._held[entry]

    def _release_idle(self, now: float) -> None:
        for entry in list(self._idle):
            self._release(entry)
        self._idle = {entry for entry in self._held if entry.refs == 1}
        self._timer = self._core.timers.set(now + HOLD_S, self._release_idle) if self._held else 0

    def trim(self) -> None:
        """Release the bases that no task needs, because the store is full. Requires the lock."""
        for entry in list(self._held):
            self._release(entry)


def restore(layout: bytes, call: Parts, bases: Sequence[Parts]) -> Any:
    """Unpickle a call from which `remove_repeats` has removed parts."""
    sources: dict[Place, tuple[int, Place]]
    sources, was_read_only = pickle.loads(layout[1:])
    stream, buffers, _ = call
    for place, (base, there) in sorted(sources.items(), key=lambda item: item[0] if type(item[0]) is int else -1):
        data = _data_at(bases[base], there)
        if isinstance(place, int):
            buffers.insert(place, data)
        else:
            stream = memoryview(bytearray().join((stream[: place[0]], data, stream[place[0] :])))
    return serialization.load_parts(stream, buffers, was_read_only)


def split_inline(data: bytes) -> Parts:
    """Return the stream and buffers of an inline value, in private memory."""
    view = memoryview(bytearray(data))
    return (
        (view, [], False) if data[:1] == pickle.PROTO else serialization.split_packed(view, serialization.INLINE_ALIGN)
    )


def _unpacked(data: bytes) -> Packed:
    stream, buffers, was_read_only = split_inline(data)
    return Packed([bytes(stream)], [view.toreadonly() if was_read_only else view for view in buffers], [], len(data))


def _parts_of(packed: Packed) -> list[Part]:
    pieces: list[tuple[Place, memoryview]] = list(enumerate(packed.buffers))
    index, chunk = max(enumerate(packed.chunks), key=lambda item: len(item[1]))
    before = sum(map(len, packed.chunks[:index]))
    # A large `bytes` object is a chunk by itself.
    start, end = (
        (0, len(chunk)) if before else (STREAM_END_BYTES, (len(chunk) // STREAM_END_BYTES - 1) * STREAM_END_BYTES)
    )
    if end > start:
        pieces.append(((before + start, before + end), memoryview(chunk)[start:end]))
    return [Part(place, data, _fingerprint(data)) for place, data in pieces if data.nbytes >= PART_BYTES_MIN]


def _without(packed: Packed, places: dict[Place, Any]) -> Packed:
    chunks, offset = [], 0
    start, end = next((place for place in places if type(place) is tuple), (0, 0))
    for chunk in packed.chunks:
        is_cut = offset <= start < end <= offset + len(chunk)
        chunks += [chunk[: start - offset], chunk[end - offset :]] if is_cut else [chunk]
        offset += len(chunk)
    buffers = [buffer for index, buffer in enumerate(packed.buffers) if index not in places]
    return Packed(chunks, buffers, packed.refs, sum(map(len, (*chunks, *buffers))))


def _data_at(parts: Parts, place: Place) -> memoryview:
    stream, buffers, _ = parts
    return buffers[place] if isinstance(place, int) else stream[place[0] : place[1]]


def _stored_bytes(entry: Entry) -> int:
    _, nbytes, _ = entry.value
    return class_bytes(nbytes)


def _size(parts: Sequence[Part]) -> int:
    return sum(part.data.nbytes for part in parts)


def _fingerprint(data: memoryview) -> Fingerprint:
    checksum, step = 0, (data.nbytes - SAMPLE_BYTES) // (SAMPLES - 1)
    for start in range(0, SAMPLES * step, step):
        checksum = zlib.crc32(data[start : start + SAMPLE_BYTES], checksum)
    return data.nbytes, checksum


def _are_equal(first: memoryview, second: memoryview) -> bool:
    # Comparing memoryviews directly is ten times slower than copying one and using memcmp.
    ranges = (slice(start, start + COMPARED_BYTES) for start in range(0, first.nbytes, COMPARED_BYTES))
    return first.nbytes == second.nbytes and all(bytes(first[piece]).startswith(second[piece]) for piece in ranges)
