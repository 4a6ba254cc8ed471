"""Shared memory of a host, as a client uses it. The node's side is in server.py.

A segment is a range of shared memory that its producer fills: a file of its own if it is large, otherwise a slot in one
of the node's arenas. Each reader maps it copy-on-write, so its changes are private. Descriptors travel over one AF_UNIX
channel per client (SCM_RIGHTS), whose requests docs/internals/protocol.md lists. The files have no names, so nothing is
left behind if processes are killed. The core decides when a segment is reused or dropped, and serialization.py how a
value lies in it. Writing fresh pages takes several times as long as a copy. So a producer keeps its segments ("slabs")
mapped and reuses them by size class, and readers keep their mappings.

Source: first touch against touched pages in docs/internals/segments.md; memfd_create(2), unix(7).
"""

import errno
import heapq
import itertools
import os
import resource
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any

from zmesh import _system
from zmesh._runtime.host import descriptors
from zmesh._runtime.store import forks
from zmesh._runtime.store.arenas import Arenas, Descriptor, Slot
from zmesh._runtime.store.channel import Channel
from zmesh._runtime.store.mappings import Mapping, OwnMappings
from zmesh._runtime.store.slabs import FreeSlabs, Slab, allocate_pages, segment_size
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.store import FULL, GONE, SPILL
from zmesh.exceptions import (
    LocalProtocolError,
    NotRunningError,
    ObjectLostError,
    SpillError,
    StoreFullError,
)

MAPPINGS_MAX = 64  # unused mappings that a process keeps for the next object in the same segment
MAPPINGS_SHARE = 4  # they cover at most capacity / 4
FULL_WAIT_S = 1.0  # time for other processes to give back unused slabs
DESCRIPTORS_WANTED = 65_536  # a program has a connection to each of its workers
BATCH_SLABS_MAX, BATCH_BYTES_MAX = 32, 2 << 20  # slabs that are requested at once
BATCH_SHARE = 4  # and at most this fraction of those that the process has needed of that size


class _Pin:
    """Exists while this process, or a child that it has forked, reads a segment or asks the node for it."""

    __slots__ = ("__weakref__",)


def full(why: str, needed: int, free: int, capacity: int, spilling: str = "") -> StoreFullError:
    """Return the error for a store without room.

    Args:
        why: the text after "... bytes of shared memory are needed", with its leading space or comma.
        needed, free, capacity: bytes; attributes of the error.
        spilling: why no object could be moved to disk; "" if that is not the reason.
    """
    text = f"{needed:,} bytes of shared memory are needed{why}"
    error = SpillError(f"{text} No object can be moved to disk: {spilling}.") if spilling else StoreFullError(text)
    error.__dict__.update(needed_bytes=needed, free_bytes=free, capacity_bytes=capacity)
    return error


class Store:
    """A client's access to the shared memory of its host. Any thread; no call runs user code.

    Some calls ask the node, as their docstrings say, and wait for some 100 microseconds.

    Args:
        channel_path: the socket of the node's SegmentServer.
        peer: PeerID of this process; empty if `begin` is called with it, after a fork.
        late: connect when there is something to ask. Most workers never ask.

    Raises:
        NodeDiedError: in calls that ask the node: it has died.
        LocalProtocolError: in any call in a forked child, which must not write the memory of its parent.
        NotRunningError: in any call after `close`.
    """

    def __init__(self, channel_path: str, peer: PeerID = b"", *, late: bool = False) -> None:
        # Guards the tables. Finalizers must not take it, as they may run while it is held.
        self._lock = threading.Lock()
        self._slabs: dict[int, Slab] = {}  # {segment: slab of this process, in use or free}
        self._free = FreeSlabs()
        self._needed: dict[int, int] = {}  # {size: slabs requested since the last `trim`}
        self._arenas = Arenas()
        self._own_mappings = OwnMappings()
        self._pins: weakref.WeakValueDictionary[int, _Pin] = weakref.WeakValueDictionary()  # by segment
        self._unmaps = 0  # calls of `unmap`
        self._recent: OrderedDict[int, Mapping] = OrderedDict()  # {segment: its last mapping}, last used last
        self._recent_bytes = 0
        self._allocating: dict[int, range] = {}  # the segments for which threads ask the node, by the first of them
        self._yielded: dict[int, None] = {}  # segments made by this process that hold an object, but are unmapped here
        # Views that were deleted here, but may live in a forked child: a heap of (-forks before it, number,
        # on_unpin, pin).
        self._inherited: list[tuple[int, int, Callable[[], None], _Pin]] = []
        self._numbers = itertools.count()
        self._trouble: tuple[type[Exception], str] | None = None  # why this store cannot be used, see `_check`
        self._channel = Channel(channel_path, peer)
        if peer:
            self.begin(peer)
        if not late:
            self._channel.open()

    def begin(self, peer: PeerID) -> None:
        """Give this store to this process. Children that it forks cannot use it."""
        self._channel.begin(peer)
        descriptors.raise_limit(DESCRIPTORS_WANTED)
        forks.watch()
        _stores.add(self)

    # Writing.

    def allocate(self, nbytes: int, wait_s: float = FULL_WAIT_S) -> Slab:
        """Return a slab of at least `nbytes`. Reuses a free one of its size class, if there is one.

        Otherwise asks the node for a new one, and waits up to `wait_s` while the store is full.

        Raises:
            StoreFullError: there is no room; nothing was allocated.
        """
        if not self._channel.capacity_bytes:  # the size depends on it
            with self._lock:
                self._check()
            self._channel.open()
        size = segment_size(nbytes, self._channel.capacity_bytes)
        slab, segments = None, range(0)
        try:
            with self._lock:
                self._check()
                slab = self._free.take(size)
                if slab is not None:
                    return slab
                count = self._batch_size(size)
                surplus = self._forgotten(self._free.surplus(count * size))
                first = int.from_bytes(os.urandom(8)) >> 2  # all stay below 2**63
                segments = range(first, first + count)
                self._allocating[first] = segments
            self._give_back(surplus)
            slabs = self._create(segments, size, nbytes, wait_s)
            with self._lock:
                self._check()
                self._slabs.update({one.segment: one for one in slabs})
                surplus = self._forgotten([spare for spare in reversed(slabs[1:]) if not self._free.keep(spare)])
                del self._allocating[first]
            self._give_back(surplus)
        except BaseException:  # also KeyboardInterrupt
            if segments:  # the node may have registered them
                self._abandon(segments)
            elif slab is not None:
                self.recycle(slab.segment)
            raise
        return slabs[0]

    def _batch_size(self, size: int) -> int:
        """Return how many slabs to ask the node for. Lock held."""
        if size > min(self._channel.packed_bytes_max, BATCH_BYTES_MAX):
            return 1
        needed = self._needed.get(size, 0)
        count = max(1, min(needed // BATCH_SHARE, BATCH_SLABS_MAX, BATCH_BYTES_MAX // size))
        self._needed[size] = needed + count
        return count

    def _abandon(self, segments: range) -> None:
        """Return the segments of a failed allocation, except for spares that other threads can have taken."""
        with self._lock:
            self._allocating.pop(segments[0], None)
            self._slabs.pop(segments[0], None)
            unused = [segment for segment in segments if segment not in self._slabs]
        self._channel.tell("unregister", unused)

    def commit(self, slab: Slab, nbytes: int) -> None:
        """Note that the first `nbytes` of a slab hold an object."""
        slab.written = nbytes

    def recycle(self, segment: int) -> None:
        """Keep a slab without readers for the next allocation. Segments of other processes are ignored."""
        with self._lock:
            slab = self._slabs.get(segment)
            if self._trouble is not None:
                return
            if slab is None:
                if segment not in self._yielded:
                    return
                del self._yielded[segment]
            elif slab.free or self._free.keep(slab):
                return
            else:
                del self._slabs[segment]
        self._channel.tell("unregister", [segment])

    def discard(self, segment: int) -> None:
        """Forget a slab that must not be written again. The node keeps it until it drops the object."""
        with self._lock:
            slab = self._slabs.get(segment)
            if slab is not None and not slab.free:
                del self._slabs[segment]
            self._yielded.pop(segment, None)

    def trim(self) -> int:
        """Give free slabs back to the node, and drop unused mappings. Return the bytes of these slabs."""
        with self._lock:
            self._unpin_inherited()
            if self._trouble is not None:
                return 0
            slabs = self._forgotten(self._free.take_all())
            self._recent_bytes = 0
            self._recent.clear()
            self._arenas.leases.clear()
            self._needed.clear()
        self._give_back(slabs)
        return sum([slab.size for slab in slabs])

    def _forgotten(self, slabs: list[Slab]) -> list[Slab]:
        """Return slabs that were free, and are no longer of this process. Lock held."""
        return [self._slabs.pop(slab.segment) for slab in slabs]

    def _give_back(self, slabs: list[Slab]) -> None:
        self._channel.tell("unregister", [slab.segment for slab in slabs])
        for slab in slabs:  # else their pages would stay as long as a past reader keeps its mapping
            if slab.slot is None:
                _system.free_pages(slab.memory)

    def unmap(self, segments: list[int]) -> None:
        """Unmap segments that the node has dropped or wants to move to disk. Tell it which are still in use."""
        closed: list[Any] = []
        busy, free = [], []
        with self._lock:
            if self._trouble is not None:
                return
            self._unpin_inherited()
            self._unmaps += 1
            for segment in segments:
                slab = self._slabs.get(segment)
                if self._is_busy(segment):
                    busy.append(segment)
                    continue
                self._arenas.leases.pop(segment, None)
                mapping = self._recent.pop(segment, None)
                if mapping is not None:
                    self._recent_bytes -= mapping.size
                    del mapping
                if slab is not None:
                    del self._slabs[segment]
                if slab is not None and slab.free:
                    self._free.remove(slab)
                    free.append(segment)
                else:
                    closed.append((segment, 0 if slab is None else slab.written))
                    if slab is not None:
                        self._yielded[segment] = None
            # Under the lock, so that the node hears of it before this process asks for one of them again.
            self._channel.tell("unregister", free)
            self._channel.tell("closed", closed)
            self._channel.tell("busy", busy)

    def _is_busy(self, segment: int) -> bool:
        slab = self._slabs.get(segment)
        if segment in self._pins or (slab is not None and not slab.free and not slab.written):
            return True
        return any(segment in segments for segments in self._allocating.values())

    def _create(self, segments: range, size: int, nbytes: int, wait_s: float) -> list[Slab]:
        """Return slabs for the first of the segments, and for as many more as the node grants."""
        try:
            if size <= self._channel.packed_bytes_max:
                subject = segments[0], size, len(segments)
                slots = self._slots(*self._ask_for_space("allocate", subject, -1, size, nbytes, wait_s))
                return [_packed_slab(segment, slot) for segment, slot in slots.items()]
            with Descriptor(_system.memory_file("zmesh")) as file:
                fd = file.fileno()
                os.ftruncate(fd, size)
                _system.seal(fd)
                self._ask_for_space("register", segments[0], fd, size, nbytes, wait_s)
                memory = _system.map_shared(fd, size)
                allocate_pages(fd, memory, 0, size)
            return [Slab(segments[0], size, memory, memoryview(memory))]
        except OSError as error:
            if error.errno in _EXHAUSTED:
                raise self._exhausted(error, nbytes) from None
            raise

    def _slots(self, answer: list[Any], fds: list[int]) -> dict[int, Slot]:
        file = _received(fds)
        with self._lock:
            self._check()
            return self._arenas.slots(answer, file)

    def _ask_for_space(
        self, verb: str, subject: Any, fd: int, size: int, nbytes: int, wait_s: float
    ) -> tuple[list[Any], list[int]]:
        deadline, pause = time.monotonic() + wait_s, 0.002
        while True:
            answer, fds = self._channel.ask(verb, subject, fd=fd)
            if not answer or answer[1] == "packed":
                return answer, fds
            used, capacity, segments, spilling = answer
            left = deadline - time.monotonic()
            if size > capacity or (not self.trim() and left <= 0):
                free = max(capacity - used, 0)
                if spilling and size <= free:  # the node lacks something else than room, such as file descriptors
                    raise full(f" and there is space for them, but {spilling}.", nbytes, free, capacity)
                why = (
                    f" (a segment of {size:,}), and {free:,} of {capacity:,} are free; {segments:,} segments are in "
                    "use. Delete refs and arrays that you do not need, or raise object_store_memory= of zmesh.init() "
                    "(in the shell: `zmesh drop`, `zmesh up --store-memory`)."
                )
                raise full(why, nbytes, free, capacity, spilling)
            time.sleep(max(0.0, min(pause, left)))
            pause = min(2 * pause, 0.05)

    def _exhausted(self, error: OSError, nbytes: int) -> StoreFullError:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            limit = descriptors.limit()
            why = (
                f", but this process has reached its limit of {limit:,} open files. Delete arrays that you do not "
                "need, or raise the limit with ulimit -n."
            )
        elif error.errno == errno.EFBIG:
            why = (
                f", but files of this process are limited to {resource.getrlimit(resource.RLIMIT_FSIZE)[0]:,} bytes, "
                "which also applies to shared memory. Raise the limit with ulimit -f, for the program and its node."
            )
        elif error.errno == errno.ENOSPC and not _system.IS_LINUX:
            why = ", but the disk of $TMPDIR, which holds it on this system, is full. Free some space, or set TMPDIR."
        else:
            why = (
                f", but this host has no memory left ({error.strerror}). Delete refs and arrays that you do not need, "
                "or lower object_store_memory= of zmesh.init(), so that objects move to disk earlier."
            )
        return full(why, nbytes, 0, self._channel.capacity_bytes)

    # Reading.

    def view(self, segment: int, nbytes: int, on_unpin: Callable[[], None]) -> memoryview:
        """Return a private view of the first `nbytes` of a segment, which stays pinned as long as the view lives.

        Asks the node, unless this process has an unused mapping of the segment.

        Args:
            segment: its ID.
            nbytes: length of the view.
            on_unpin: called exactly once, when the last slice of the view is deleted, in any thread and even during a
                garbage collection: it may append to a deque, and must take no lock. Not called at exit or in a fork.
                If a signal handler raises during this call, it may or may not be called.

        Returns:
            Writable bytes, copy-on-write; read-only if the host limits private memory (vm.overcommit_memory=2, ulimit
            -d).

        Raises:
            ObjectLostError: the node has no such segment, or it is smaller than `nbytes`; `on_unpin` is not called.
        """
        import numpy

        with self._lock:
            self._check()
            pins = [self._pins.setdefault(segment, _Pin())]
        try:
            mapping = self._map(segment, nbytes)
        except BaseException:
            pins.clear()  # the traceback keeps this frame
            raise
        if mapping.is_copy:
            pins[0] = _Pin()  # the segment may go to disk meanwhile
        forked = forks.count()

        def ended() -> None:
            try:
                mapping.restore()  # first, because an unpinned slot may hold another object at once
            finally:
                if forks.newest() > forked:
                    heapq.heappush(self._inherited, (-forked, next(self._numbers), on_unpin, pins.pop()))
                else:
                    pins.clear()
                    on_unpin()

        base = numpy.frombuffer(mapping.memory, numpy.uint8, mapping.size, mapping.offset)
        # Slices of the memoryview of an array keep the array alive, so its finalizer runs after the last of them.
        weakref.finalize(base, unpin, mapping, ended, os.getpid()).atexit = False
        return memoryview(base)[:nbytes]  # type: ignore[arg-type]  # an array exports its buffer

    def _map(self, segment: int, nbytes: int) -> Mapping:
        """Return a mapping for a new reader of a pinned segment."""
        try:
            with self._lock:
                slab = self._slabs.get(segment)
                slot = self._arenas.leases.get(segment) if slab is None else slab.slot
                if slot is not None:
                    _check_size(segment, slot.size, nbytes)
                    return self._map_slot(slot)
                mapping = self._recent.get(segment)
                if mapping is not None and not mapping.used:
                    _check_size(segment, mapping.size, nbytes)
                    mapping.lend()
                    self._recent.move_to_end(segment)
                    return mapping
            return self._fetch(segment, nbytes)
        except OSError as error:
            if error.errno is None:  # NodeDiedError, or the TimeoutError of a signal handler
                raise
            raise self._exhausted(error, nbytes) from None

    def _map_slot(self, slot: Slot) -> Mapping:
        """Lend a slot of the arena's mapping, or map it again if another reader has that. Lock held."""
        arena = slot.arena
        if arena.private is None or slot.offset in arena.lent:
            mapping = self._own_mappings.map(arena.file.fileno(), slot.size, slot.offset)
            mapping.arena, mapping.is_reused = arena, False
            return mapping
        arena.lent.add(slot.offset)
        mapping = Mapping(slot.size, arena.private, slot.offset, arena, is_reused=True)
        mapping.lend()
        return mapping

    def _fetch(self, segment: int, nbytes: int) -> Mapping:
        """Ask the node for a segment, and map it."""
        self._channel.open()
        with self._lock:  # so that the node has been sent all that earlier calls of `unmap` say
            unmaps = self._unmaps
        answer, fds = self._channel.ask("lease" if self._channel.packed_bytes_max else "open", segment)
        if isinstance(answer[0], str):
            kind, why = answer
            if kind == GONE:
                raise lost(segment, why)
            text = why if kind == FULL and why else "all objects in memory are in use. Delete arrays"
            text = f" to read an object back from disk, but {text}, or raise object_store_memory= of zmesh.init()."
            raise full(text, nbytes, 0, self._channel.capacity_bytes, why if kind == SPILL else "")
        size, kind, *_ = *answer, ""
        if kind == "packed":
            slots = self._slots(answer, fds)
            _check_size(segment, size, nbytes)
            with self._lock:
                # The node adds leases on neighbours. They are not pinned, so `unmap` may have given them up already.
                self._arenas.remember(slots if unmaps == self._unmaps else {segment: slots[segment]})
                return self._map_slot(slots[segment])
        with _received(fds) as file:
            _check_size(segment, size, nbytes)
            mapping = self._own_mappings.map(file.fileno(), size)
        mapping.lend()
        if kind == "copy":
            mapping.is_copy, mapping.is_reused = True, False
        elif mapping.is_reused:
            self._keep_recent(segment, mapping)
        return mapping

    def _keep_recent(self, segment: int, mapping: Mapping) -> None:
        with self._lock:
            # Signal handlers run after calls, so none separates a change of the table from that of its size.
            before = self._recent.get(segment)
            self._recent_bytes += mapping.size - (0 if before is None else before.size)
            self._recent[segment] = mapping
            self._recent.move_to_end(segment)
            limit = self._channel.capacity_bytes // MAPPINGS_SHARE
            while len(self._recent) > MAPPINGS_MAX or self._recent_bytes > limit:
                oldest = next(iter(self._recent))
                self._recent_bytes -= self._recent[oldest].size
                del self._recent[oldest]

    # The end.

    def close(self) -> None:
        """Give free slabs back, drop unused mappings and close the channel. Existing views stay valid. Idempotent."""
        self.trim()
        with self._lock:
            if self._trouble is None:
                self._trouble = NotRunningError, "the object store is closed: zmesh was shut down"
                self._leave()
            self._slabs.clear()
            self._yielded.clear()
            self._arenas = Arenas()
        self._channel.close()

    def _leave(self) -> None:
        """Give up all leases but those that are in use. Lock held."""
        if self._channel.packed_bytes_max:
            known = itertools.chain(list(self._pins), self._slabs, *self._allocating.values())
            if busy := list(filter(self._is_busy, known)):
                self._extend_leases()
            self._channel.tell("keep", busy)
            self._channel.tell("leave", [None])

    def _extend_leases(self) -> None:
        """Make the leases last as long as the mappings of this process and of its forked children. Takes no lock."""
        if self._channel.packed_bytes_max and self._channel.socket.fileno() >= 0 and not self._arenas.lifeline:
            try:
                read_end, write_end = os.pipe()
            except OSError:
                self._channel.send_lifeline([])
                return
            self._arenas.lifeline.append(Descriptor(write_end, "w"))
            self._channel.send_lifeline([read_end])
            os.close(read_end)

    def _unpin_inherited(self) -> None:
        """Unpin the views of forked children that have ended. Lock held."""
        newest = forks.newest() if self._inherited else 0
        while self._inherited and newest <= -self._inherited[0][0]:
            heapq.heappop(self._inherited)[2]()

    def _check(self) -> None:
        self._unpin_inherited()
        if self._trouble is not None:
            raise self._trouble[0](self._trouble[1])

    def _forked(self) -> None:
        """Make the store of the parent unusable in a forked child."""
        self._lock = threading.Lock()  # the thread that may have held it does not exist here
        text = "a forked process cannot use the object store of its parent: use the spawn start method"
        self._trouble = LocalProtocolError, text
        if self._channel.socket is not None:
            self._channel.socket.close()


def _received(fds: list[int]) -> Descriptor:
    if not fds:  # the kernel drops a descriptor if this process may not open more
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    return Descriptor(fds[0])


def _packed_slab(segment: int, slot: Slot) -> Slab:
    memory = slot.arena.shared
    allocate_pages(slot.arena.file.fileno(), memory, slot.offset, slot.size)
    return Slab(segment, slot.size, memory, memoryview(memory)[slot.offset : slot.offset + slot.size], slot)


def _check_size(segment: int, size: int, nbytes: int) -> None:
    if size < nbytes:
        raise lost(segment, f"it has {size:,} bytes, the object {nbytes:,}")


def lost(segment: int, why: str) -> ObjectLostError:
    """Return the error for a segment whose bytes are lost."""
    return ObjectLostError(f"the data of an object (segment {segment:x}) is lost: {why}")


def unpin(kept: Any, on_unpin: Callable[[], None], pid: int) -> None:
    """Call `on_unpin` when the last view was deleted. Runs during a garbage collection: no locks."""
    if os.getpid() == pid:
        on_unpin()


_stores: "weakref.WeakSet[Store]" = weakref.WeakSet()
_EXHAUSTED = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.EFBIG))
os.register_at_fork(
    before=lambda: deque(map(Store._extend_leases, list(_stores)), maxlen=0),
    after_in_child=lambda: deque(map(Store._forked, list(_stores)), maxlen=0),
)
