"""The client side of a host's shared-memory object store. The node's side is in server.py.

A segment is a range of shared memory that its producer fills. A large segment has its own file, and a smaller segment
is a slot in one of the node's arenas. Each reader maps the segment copy-on-write, so the reader's changes are private.
Descriptors travel over one AF_UNIX channel per client (SCM_RIGHTS); protocol.py declares its messages. The files have
no names, so nothing is left behind if processes are killed. The state machines in `zmesh._core` decide when a segment
is reused or dropped, and serialization.py defines the layout of a value in a segment. Faulting in fresh pages takes
several times as long as copying the data, so a producer keeps its segments ("slabs") mapped and reuses them by size
class, and readers cache their mappings.

Sources: memfd_create(2), unix(7).
"""

import errno
import heapq
import itertools
import math
import os
import resource
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any

from zmesh import _system
from zmesh._runtime.host import descriptors
from zmesh._runtime.host.interrupts import GuardedLock
from zmesh._runtime.store import forks, lifelines, protocol
from zmesh._runtime.store.arenas import Arenas, Slot, address_space_limit, describe_address_space_limit
from zmesh._runtime.store.channel import Channel
from zmesh._runtime.store.lifelines import Descriptor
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

MAPPINGS_MAX = 4096  # the maximum number of mappings that a process caches for later reads of the same segments
MAPPINGS_SHARE = 4  # cached mappings cover at most 1/4 of the store's capacity
# How long an allocation waits for other processes to release their cached segments when the store is full.
FULL_WAIT_S = 1.0
WRITABLE_BYTES_MAX = 128 * 1024  # such a value may also travel in a message, and then always arrives writable
# A process requests several small segments at once, to save round trips to the node. These are the limits on the number
# of segments in such a batch, and on their total size.
BATCH_SLABS_MAX, BATCH_BYTES_MAX = 32, 2 << 20
# A batch also holds at most 1/BATCH_SHARE as many segments as the process has so far requested of that size, so a
# process that stores few objects reserves little spare memory.
BATCH_SHARE = 4
# If its address space is limited, a process maps single slots instead of arenas. A writer then keeps at most this many
# mapped, a quarter of Linux's default limit on mappings. A reader that has too many maps a whole arena after all, if
# that takes at most 1/ARENA_SHARE of the address space.
SLOT_MAPPINGS_MAX, ARENA_SHARE = 16_384, 4


class _Pin:
    """Marks a segment as in use.

    A segment is in use while it is being requested from the node, and while this process or a forked child reads it.
    """

    __slots__ = ("__weakref__",)


def _full_error(detail: str, needed: int, free: int, capacity: int, spill_error: str = "") -> StoreFullError:
    """Return the error for a full store.

    Args:
        detail: the text after "... bytes of shared memory are needed", with its leading space or comma.
        needed, free, capacity: sizes in bytes, which become attributes of the error.
        spill_error: why no object could be moved to disk; "" if that is not the reason.
    """
    message = f"{needed:,} bytes of shared memory are needed{detail}"
    error = (
        SpillError(f"{message} No object can be moved to disk: {spill_error}.")
        if spill_error
        else StoreFullError(message)
    )
    error.__dict__.update(needed_bytes=needed, free_bytes=free, capacity_bytes=capacity)
    return error


class Store:
    """A client's access to the shared memory of its host. Thread-safe; no call runs user code.

    Some methods block for a round trip to the node; their docstrings say so.

    Args:
        channel_path: the socket of the node's SegmentServer.
        peer: PeerID of this process. If it is empty, call `begin` to set it later, after a fork.
        lazy: whether to delay connecting until the first request. Most workers never make a request.

    Raises:
        NodeDiedError: in any call that contacts the node, if the node has died.
        LocalProtocolError: in any call in a forked child, which must not write the memory of its parent.
        NotRunningError: in any call after `close`.
    """

    def __init__(self, channel_path: str, peer: PeerID = b"", *, lazy: bool = False) -> None:
        # Guards the dictionaries below. Finalizers must not take this lock, because the garbage collector may run them
        # in a thread that already holds it.
        self._lock = GuardedLock()
        self._slabs: dict[int, Slab] = {}  # the segments that this process has created, in use or free, by ID
        self._free = FreeSlabs()
        self._requested: dict[int, int] = {}  # numbers of segments requested since the last `trim`, by size
        self._arenas = Arenas()
        self._own_mappings = OwnMappings()
        # The segments in use, by ID. An entry disappears when the last view of its segment releases the `_Pin`.
        self._pins: weakref.WeakValueDictionary[int, _Pin] = weakref.WeakValueDictionary()
        self._unmaps = 0  # number of calls to `unmap`
        self._recent: OrderedDict[int, Mapping] = OrderedDict()  # the latest mapping of each segment, in LRU order
        self._recent_bytes = 0
        self._allocating: dict[int, range] = {}  # the ID ranges of allocations in progress, by first ID
        # Segments that this process wrote and has unmapped, but that still hold an object.
        self._unmapped: dict[int, None] = {}
        # Views that this process has deleted, but that may still be alive in a forked child, so their segments stay
        # pinned. This is a heap with the newest view on top. Each item is (minus the fork count when the view was
        # created, tie-breaker, on_unpin, pin).
        self._inherited: list[tuple[int, int, Callable[[], None], _Pin]] = []
        self._numbers = itertools.count()
        self._error: tuple[type[Exception], str] | None = None  # (type, message) that `_check` raises
        self._channel = Channel(channel_path, peer)
        if peer:
            self.begin(peer)
        if not lazy:
            self._channel.open()

    def begin(self, peer: PeerID) -> None:
        """Bind this store to the current process. Forked children of the process cannot use the store."""
        self._channel.begin(peer)
        descriptors.raise_limit(descriptors.CLIENT_LIMIT)
        forks.watch()
        _stores.add(self)

    # Writing.

    @property
    def capacity_bytes(self) -> int:
        """The size of the store, or 0 before this process has used it."""
        return self._channel.capacity_bytes

    def allocate(self, nbytes: int, wait_s: float = FULL_WAIT_S) -> Slab:
        """Return a writable segment (slab) of at least `nbytes`, reusing a free one of that size class if possible.

        Otherwise asks the node for a new one, and waits up to `wait_s` while the store is full.

        Raises:
            StoreFullError: there is no space; nothing was allocated.
        """
        if not self._channel.capacity_bytes:  # connect first, because the segment size depends on the store's capacity
            with self._lock:
                self._check()
            self._channel.open()
        size = segment_size(nbytes, self._channel.capacity_bytes)
        slab, segments = None, range(0)
        surplus: list[Slab] = []
        try:
            with self._lock:
                self._check()
                slab = self._free.take(size)
                if slab is not None:
                    return slab if slab.view else self._map_again(slab, nbytes)
                count = self._batch_size(size)
                surplus = self._forget(self._free.surplus(count * size))
                # A random ID of 62 bits, so that all IDs in the batch stay below 2**63.
                first = int.from_bytes(os.urandom(8)) >> 2
                segments = range(first, first + count)
                self._allocating[first] = segments
            self._unregister(surplus)
            slabs = self._create(segments, size, nbytes, wait_s)
            with self._lock:
                self._check()
                self._slabs.update({new_slab.segment: new_slab for new_slab in slabs})
                surplus = self._forget([evicted for spare in reversed(slabs[1:]) for evicted in self._free.keep(spare)])
                del self._allocating[first]
            self._unregister(surplus)
        except BaseException:  # includes KeyboardInterrupt, which must not leak segments either
            if segments:  # the node may already have registered these segments
                self._abandon(segments)
                self._unregister(surplus)
            elif slab is not None:
                self.recycle(slab.segment)
            raise
        return slabs[0]

    def _map_again(self, slab: Slab, nbytes: int) -> Slab:
        """Map a slot that `commit` has unmapped."""
        assert slab.slot is not None
        try:
            slab.memory, slab.view = _map_for_writing(slab.slot)
        except OSError as error:
            raise self._exhausted_error(error, nbytes) from None
        return slab

    def _batch_size(self, size: int) -> int:
        """Return how many segments of this size to request from the node at once. Requires the lock."""
        if size > min(self._channel.packed_bytes_max, BATCH_BYTES_MAX):
            return 1
        needed = self._requested.get(size, 0)
        count = max(1, min(needed // BATCH_SHARE, BATCH_SLABS_MAX, BATCH_BYTES_MAX // size))
        self._requested[size] = needed + count
        return count

    def _abandon(self, segments: range) -> None:
        """Release the segments of a failed allocation, except for spare segments that other threads may be using."""
        with self._lock:
            self._allocating.pop(segments.start, None)
            self._slabs.pop(segments.start, None)
            unused = [segment for segment in segments if segment not in self._slabs]
        self._channel.notify_in_batches(protocol.UnregisterNotice, unused)

    def commit(self, slab: Slab, nbytes: int) -> None:
        """Record that an object of `nbytes` has been written to a segment, which may now be spilled."""
        if len(self._slabs) > SLOT_MAPPINGS_MAX and slab.slot is not None and len(slab.memory) == slab.size:
            slab.memory, slab.view = None, memoryview(b"")
        slab.written = nbytes

    def recycle(self, segment: int) -> None:
        """Cache a segment that has no readers left, for reuse by `allocate`. Ignore segments of other processes."""
        with self._lock:
            slab = self._slabs.get(segment)
            if self._error is not None:
                return
            if slab is None:
                if segment not in self._unmapped:
                    return
                del self._unmapped[segment]
            elif slab.free:
                return
            else:
                surplus = self._forget(self._free.keep(slab))
        if slab is None:
            self._channel.notify_in_batches(protocol.UnregisterNotice, [segment])
        elif surplus:
            self._unregister(surplus)

    def discard(self, segment: int) -> None:
        """Stop tracking a segment that must not be reused. The node keeps the segment until its object is freed."""
        with self._lock:
            slab = self._slabs.get(segment)
            if slab is not None and not slab.free:
                del self._slabs[segment]
            self._unmapped.pop(segment, None)

    def trim(self) -> int:
        """Release cached free segments to the node, and drop unused mappings. Return the segments' total bytes."""
        with self._lock:
            self._unpin_inherited()
            if self._error is not None:
                return 0
            slabs = self._forget(self._free.take_all())
            self._recent_bytes = 0
            self._recent.clear()
            self._arenas.leases.clear()
            self._requested.clear()
        self._unregister(slabs)
        return sum([slab.size for slab in slabs])

    def _forget(self, slabs: list[Slab]) -> list[Slab]:
        """Remove these free segments from `_slabs`, and return them. Requires the lock."""
        return [self._slabs.pop(slab.segment) for slab in slabs]

    def _unregister(self, slabs: list[Slab]) -> None:
        self._channel.notify_in_batches(protocol.UnregisterNotice, [slab.segment for slab in slabs])
        # Free the pages explicitly. Closing the file would not free them while another process still has a cached
        # mapping from an earlier read.
        for slab in slabs:
            if slab.slot is None:
                _system.free_pages(slab.memory)

    def unmap(self, segments: list[int]) -> None:
        """Unmap segments that the node has freed or wants to spill, and tell the node which are still in use."""
        closed: list[tuple[int, int]] = []
        busy, free = [], []
        with self._lock:
            if self._error is not None:
                return
            self._unpin_inherited()
            self._unmaps += 1
            for segment in segments:
                slab = self._slabs.get(segment)
                mapping = self._recent.pop(segment, None)  # one that is in use lasts as long as its views
                if mapping is not None:
                    self._recent_bytes -= mapping.size
                    del mapping
                if self._is_busy(segment):
                    busy.append(segment)
                    continue
                self._arenas.leases.pop(segment, None)
                if slab is not None:
                    del self._slabs[segment]
                if slab is not None and slab.free:
                    self._free.remove(slab)
                    free.append(segment)
                else:
                    closed.append((segment, 0 if slab is None else slab.written))
                    if slab is not None:
                        self._unmapped[segment] = None
            # Sent under the lock, so that the node receives these before any new request for the same segments.
            self._channel.notify_in_batches(protocol.UnregisterNotice, free)
            self._channel.notify_in_batches(protocol.ClosedNotice, closed)
            self._channel.notify_in_batches(protocol.BusyNotice, busy)

    def _is_busy(self, segment: int) -> bool:
        slab = self._slabs.get(segment)
        if segment in self._pins or (slab is not None and not slab.free and not slab.written):
            return True
        return any(segment in segments for segments in self._allocating.values())

    def _create(self, segments: range, size: int, nbytes: int, wait_s: float) -> list[Slab]:
        """Create and map the first of these segments, and as many of the others as the node grants."""
        try:
            if size <= self._channel.packed_bytes_max:
                request = protocol.AllocateRequest(segments.start, size, len(segments))
                reply, fds = self._request_space(request, None, size, nbytes, wait_s)
                assert isinstance(reply, protocol.SlotsReply)
                slots = self._slots(reply, fds)
                return [Slab(segment, slot.size, *_map_for_writing(slot), slot) for segment, slot in slots.items()]
            with Descriptor(_system.memory_file("zmesh")) as file:
                fd = file.fileno()
                os.ftruncate(fd, size)
                _system.seal(fd)
                self._request_space(protocol.RegisterRequest(segments.start), fd, size, nbytes, wait_s)
                memory = _system.map_shared(fd, size)
                allocate_pages(fd, memory, 0, size, 0)
            return [Slab(segments.start, size, memory, memoryview(memory))]
        except OSError as error:
            if error.errno in _EXHAUSTED:
                raise self._exhausted_error(error, nbytes) from None
            raise

    def _slots(self, reply: protocol.SlotsReply, fds: list[int]) -> dict[int, Slot]:
        file = _received_file(fds)
        with self._lock:
            self._check()
            return self._arenas.slots(reply, file)

    def _request_space(
        self, request: protocol.Request, fd: int | None, size: int, nbytes: int, wait_s: float
    ) -> tuple[protocol.RegisteredReply | protocol.SlotsReply, list[int]]:
        """Send an allocation request, retrying for `wait_s` while the store is full. Return (reply, descriptors)."""
        deadline, pause = time.monotonic() + wait_s, 0.002
        while True:
            fields, fds = self._channel.request(request, fd)
            reply = protocol.decode_allocation_reply(fields)
            if not isinstance(reply, protocol.NoSpaceReply):
                return reply, fds
            capacity, segments = reply.capacity_bytes, reply.segment_count
            remaining_s = deadline - time.monotonic()
            if size > capacity or (not self.trim() and remaining_s <= 0):
                free = max(capacity - reply.used_bytes, 0)
                if reply.reason and size <= free:  # the node is short of something else, such as file descriptors
                    raise _full_error(f" and there is space for them, but {reply.reason}.", nbytes, free, capacity)
                advice = "Split the value" if size > capacity else "Delete refs and arrays that you do not need"
                detail = (
                    f" (a segment of {size:,}), and {free:,} of {capacity:,} are free; {segments:,} segments are in "
                    f"use. {advice}, or raise object_store_memory= of zmesh.init() "
                    "(in the shell: `zmesh drop`, `zmesh up --store-memory`)."
                )
                raise _full_error(detail, nbytes, free, capacity, reply.reason)
            time.sleep(max(0.0, min(pause, remaining_s)))
            pause = min(2 * pause, 0.05)

    def _exhausted_error(self, error: OSError, nbytes: int) -> StoreFullError:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            limit = descriptors.limit()
            detail = (
                f", but this process has reached its limit of {limit:,} open files. Delete arrays that you do not "
                "need, or raise the limit with ulimit -n."
            )
        elif error.errno == errno.EFBIG:
            limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
            detail = (
                f", but files of this process are limited to {limit:,} bytes, "
                "which also applies to shared memory. Raise the limit with ulimit -f, for the program and its node."
            )
        elif error.errno == errno.ENOSPC and not _system.IS_LINUX:
            detail = (
                ", but the disk of $TMPDIR, which holds it on this system, is full. Free some space, or set TMPDIR."
            )
        elif error.errno == errno.ENOMEM and (exceeded := describe_address_space_limit()):
            detail = f", but this process {exceeded}. Delete refs and arrays that you do not need, or raise the limit."
        else:
            detail = (
                f", but this host has no memory left ({error.strerror}). Delete refs and arrays that you do not need, "
                "or lower object_store_memory= of zmesh.init(), so that objects move to disk earlier."
            )
        return _full_error(detail, nbytes, 0, self._channel.capacity_bytes)

    # Reading.

    def view(self, segment: int, nbytes: int, on_unpin: Callable[[], None]) -> memoryview:
        """Return a private view of the first `nbytes` bytes of a segment.

        The segment stays pinned as long as the view exists. This call makes a request to the node, unless this process
        has an unused mapping of the segment.

        Args:
            segment: the ID of the segment.
            nbytes: length of the view.
            on_unpin: called exactly once, when the last slice of the view is deleted. The callback may run in any
                thread, even during garbage collection, so it must not take a lock; appending to a deque is safe. It is
                not called at exit or in a forked child. If a signal handler raises during `view`, the callback may or
                may not be called.

        Returns:
            A writable, copy-on-write view. A large view is read-only if the host limits private memory
            (vm.overcommit_memory=2, ulimit -d).

        Raises:
            ObjectLostError: the node has no such segment, or the segment is smaller than `nbytes`; `on_unpin` is not
                called.
        """
        import numpy

        with self._lock:
            self._check()
            pins = [self._pins.setdefault(segment, _Pin())]
        try:
            mapping = self._map(segment, nbytes)
        except BaseException:
            pins.clear()  # the traceback keeps this frame alive, which would keep the segment pinned
            raise
        if mapping.is_copy:
            # A private copy does not depend on the segment. Replace the segment's pin with a dummy, so that the segment
            # can be spilled while the view exists.
            pins[0] = _Pin()
        fork_count = forks.count()

        def release() -> None:
            try:
                # Undo the reader's writes before unpinning, because unpinned memory may be reused for another object at
                # once.
                mapping.restore()
            finally:
                if forks.newest() > fork_count:
                    heapq.heappush(self._inherited, (-fork_count, next(self._numbers), on_unpin, pins.pop()))
                else:
                    pins.clear()
                    on_unpin()

        base = numpy.frombuffer(mapping.memory, numpy.uint8, mapping.size, mapping.offset)
        # Every slice of the memoryview keeps the array alive, so the array's finalizer runs only after the last slice
        # is deleted.
        weakref.finalize(base, _unpin, mapping, release, os.getpid()).atexit = False
        view = memoryview(base)[:nbytes]
        return memoryview(bytearray(view)) if view.readonly and nbytes <= WRITABLE_BYTES_MAX else view

    def copy(self, segment: int, nbytes: int) -> memoryview | None:
        """Return a copy of the start of a small segment, or None if this process does not know where the segment is.

        Unlike `view`, this pins nothing, and makes no request to the node.
        """
        with self._lock:  # `unmap` takes the lock too, so the lease lasts until the data is copied
            self._check()
            slot = self._arenas.leases.get(segment)
            if slot is None or slot.size < nbytes:
                return None
            data = memoryview(bytearray(nbytes))
            return data if os.preadv(slot.arena.file.fileno(), [data], slot.offset) == nbytes else None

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
            # Only NodeDiedError, or a TimeoutError raised by a signal handler, has no errno. Neither means that a
            # resource is exhausted.
            if error.errno is None:
                raise
            raise self._exhausted_error(error, nbytes) from None

    def _map_slot(self, slot: Slot) -> Mapping:
        """Return a copy-on-write mapping of a segment that is part of an arena file. Requires the lock.

        This reuses the mapping of the whole file, unless another reader is using the same range of it, or the address
        space is limited.
        """
        arena, limit = slot.arena, address_space_limit()
        fits = limit == math.inf or (self._own_mappings.is_full and arena.size <= limit / ARENA_SHARE)
        if not fits or arena.private is None or slot.offset in arena.lent:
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
        with self._lock:  # waits until any running `unmap` has sent its notices
            unmaps = self._unmaps
        fields, fds = self._channel.request(protocol.OpenRequest(segment))
        reply = protocol.decode_open_reply(fields)
        if isinstance(reply, protocol.OpenFailedReply):
            kind, reason = reply.kind, reply.reason
            if kind == GONE:
                raise _lost_error(segment, reason)
            cause = reason if kind == FULL and reason else "all objects in memory are in use. Delete arrays"
            detail = f" to read an object back from disk, but {cause}, or raise object_store_memory= of zmesh.init()."
            raise _full_error(detail, nbytes, 0, self._channel.capacity_bytes, reason if kind == SPILL else "")
        if isinstance(reply, protocol.SlotsReply):
            slots = self._slots(reply, fds)
            _check_size(segment, reply.size, nbytes)
            with self._lock:
                # The reply also contains the locations of neighbouring segments, which are not pinned. If `unmap` ran
                # during the request, it may have released those segments, so their locations are not cached.
                self._arenas.remember(slots if unmaps == self._unmaps else {segment: slots[segment]})
                return self._map_slot(slots[segment])
        with _received_file(fds) as file:
            _check_size(segment, reply.size, nbytes)
            mapping = self._own_mappings.map(file.fileno(), reply.size)
        mapping.lend()
        if reply.is_copy:
            mapping.is_copy, mapping.is_reused = True, False
        elif mapping.is_reused:
            self._keep_recent(segment, mapping)
        return mapping

    def _keep_recent(self, segment: int, mapping: Mapping) -> None:
        with self._lock:
            # A signal handler can raise an exception after any function call. To keep `_recent_bytes` consistent with
            # `_recent`, there must be no call between the update of one and the update of the other.
            previous = self._recent.get(segment)
            self._recent_bytes += mapping.size - (0 if previous is None else previous.size)
            self._recent[segment] = mapping
            self._recent.move_to_end(segment)
            limit = self._channel.capacity_bytes // MAPPINGS_SHARE
            count_max = min(MAPPINGS_MAX, descriptors.limit() // 16)  # a read-only mapping keeps a descriptor
            while len(self._recent) > count_max or self._recent_bytes > limit:
                oldest = next(iter(self._recent))
                self._recent_bytes -= self._recent[oldest].size
                del self._recent[oldest]

    # Closing and forking.

    def close(self) -> None:
        """Release free segments, drop unused mappings and close the channel. Existing views stay valid. Idempotent."""
        self.trim()
        with self._lock:
            if self._error is None:
                self._error = NotRunningError, "the object store is closed: zmesh was shut down"
                self._leave()
            self._slabs.clear()
            self._unmapped.clear()
            self._arenas = Arenas()
        self._channel.close()

    def _leave(self) -> None:
        """Tell the node that this process is done with all segments except those still in use. Requires the lock."""
        if self._channel.capacity_bytes:
            known = itertools.chain(list(self._pins), self._slabs, *self._allocating.values())
            if busy := list(filter(self._is_busy, known)):
                self._extend_leases()
            self._channel.notify_in_batches(protocol.KeepNotice, busy)
            self._channel.notify(protocol.LeaveNotice())

    def _extend_leases(self) -> None:
        """Ask the node to keep the segments that this process or a forked child maps, even after disconnecting.

        The node receives a lifeline, and keeps the segments until that is released. Takes no lock.
        """
        if self._channel.capacity_bytes and self._channel.socket.fileno() >= 0 and not self._arenas.lifeline:
            try:
                watched, holder = lifelines.create()
            except OSError:
                self._channel.send_lifeline([])
                return
            self._arenas.lifeline.append(holder)
            with watched:
                self._channel.send_lifeline([watched.fileno()])

    def _unpin_inherited(self) -> None:
        """Unpin deleted views once the forked children that inherited them have exited. Requires the lock."""
        newest = forks.newest() if self._inherited else 0
        # A view is released once all children that were forked after the view was created have exited.
        while self._inherited:
            negated_fork_count, _, _, _ = self._inherited[0]
            if newest > -negated_fork_count:
                return
            _, _, on_unpin, _ = heapq.heappop(self._inherited)
            on_unpin()

    def _check(self) -> None:
        if self._inherited:
            self._unpin_inherited()
        if self._error is not None:
            error_type, message = self._error
            raise error_type(message)

    def _disable_in_child(self) -> None:
        """Make the store of the parent unusable in a forked child."""
        self._lock = GuardedLock()  # the parent's lock may be held by a thread that does not exist in the child
        text = "a forked process cannot use the object store of its parent: use the spawn start method"
        self._error = LocalProtocolError, text
        if self._channel.socket is not None:
            self._channel.socket.close()


def _received_file(fds: list[int]) -> Descriptor:
    if not fds:  # the kernel drops a received descriptor if this process has reached its open-file limit
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    return Descriptor(fds[0])


def _map_for_writing(slot: Slot) -> tuple[Any, memoryview]:
    """Allocate the pages of a slot, and return a shared mapping that contains it, and a view of the slot."""
    fd = slot.arena.file.fileno()
    if address_space_limit() == math.inf:
        memory, start = slot.arena.shared, slot.offset
    else:
        memory, start = _system.map_shared(fd, slot.size, slot.offset), 0
    allocate_pages(fd, memory, start, slot.size, slot.offset)
    return memory, memoryview(memory)[start : start + slot.size]


def _check_size(segment: int, size: int, nbytes: int) -> None:
    if size < nbytes:
        raise _lost_error(segment, f"it has {size:,} bytes, the object {nbytes:,}")


def _lost_error(segment: int, reason: str) -> ObjectLostError:
    """Return the error for a segment whose bytes are lost."""
    return ObjectLostError(f"the data of an object (segment {segment:x}) is lost: {reason}")


def _unpin(keep_alive: Mapping, on_unpin: Callable[[], None], pid: int) -> None:
    """Call `on_unpin`, except in a forked child. This runs as a view's finalizer, so it must not take locks."""
    if os.getpid() == pid:
        on_unpin()


_stores: "weakref.WeakSet[Store]" = weakref.WeakSet()
_EXHAUSTED = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.EFBIG))
os.register_at_fork(
    before=lambda: deque(map(Store._extend_leases, list(_stores)), maxlen=0),
    after_in_child=lambda: deque(map(Store._disable_in_child, list(_stores)), maxlen=0),
)
