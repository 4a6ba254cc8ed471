"""Shared memory of a host, as a client uses it. The node's side is in server.py.

A segment is a file that its producer fills. Each reader maps it copy-on-write, so its changes are private. Descriptors
travel over one AF_UNIX channel per client (SCM_RIGHTS); the node keeps one of each segment, and the ledger. Segments
have no names, so nothing is left behind if processes are killed. The core decides when a segment is reused or dropped,
and serialization.py how a value lies in it. Writing fresh pages takes ten times as long as a copy. So a producer keeps
its segments ("slabs") mapped and reuses them by size class, and readers keep their mappings.

    client to node    [n, "hello", peer]            [n, capacity]
                      [n, "register", segment]+fd   [n] or, if the store is full, [n, used, capacity, segments, why]
                      [n, "open", segment]          [n, size]+fd or, if that is impossible, [n, kind, why]
                                    [n, size, "copy"]+fd: a copy for this process alone, as the store is full
                      [0, "unregister", [segment]]  no answer
                      [0, "closed", [[segment, n]]] no answer: unmapped by this client; n bytes of it are written
                      [0, "busy", [segment]]        no answer: mapped and in use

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
from zmesh._core.store.spilling import FULL, GONE, SPILL
from zmesh._runtime.host import descriptors
from zmesh._runtime.store import forks
from zmesh._runtime.store.channel import Channel
from zmesh._runtime.store.mappings import Mapping
from zmesh._runtime.store.slabs import FreeSlabs, Slab, segment_size
from zmesh._wire.ids import PeerID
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
DESCRIPTORS_WANTED = 65_536  # each mapping and each segment takes one; the usual limit of 1,024 is soon reached

# A signal makes the kernel undo and restart an allocation. With the timer of a profiler a large one would never end.
_ALLOCATE_STEP_BYTES = 16 * 1024 * 1024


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
        self._mappings: weakref.WeakSet[Mapping] = weakref.WeakSet()  # views keep their mapping alive
        self._recent: OrderedDict[int, Mapping] = OrderedDict()  # {segment: its last mapping}, last used last
        self._recent_bytes = 0
        self._opening: dict[int, int] = {}  # {number of a call: the segment for which it asks the node}
        self._yielded: dict[int, None] = {}  # segments made by this process that hold an object, but are unmapped here
        # Views that were deleted here, but may live in a forked child: a heap of (-forks before it, number, on_unpin).
        self._inherited: list[tuple[int, int, Callable[[], None]]] = []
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
        slab, segment, call = None, 0, -1
        try:
            with self._lock:
                self._check()
                slab = self._free.take(size)
                if slab is not None:
                    return slab
                surplus = self._forgotten(self._free.surplus(size))
                segment = int.from_bytes(os.urandom(8)) >> 1  # below 2**63
                call = next(self._numbers)
                self._opening[call] = segment
            self._give_back(surplus)
            slab = self._create(segment, size, nbytes, wait_s)
            with self._lock:
                self._check()
                self._slabs[segment] = slab
                del self._opening[call]
        except BaseException:  # also KeyboardInterrupt
            if segment:  # the node may have registered it
                with self._lock:
                    self._opening.pop(call, None)
                    self._slabs.pop(segment, None)
                self._channel.tell("unregister", [segment])
            elif slab is not None:
                self.recycle(slab.segment)
            raise
        return slab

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
        self._give_back(slabs)
        return sum([slab.size for slab in slabs])

    def _forgotten(self, slabs: list[Slab]) -> list[Slab]:
        """Return slabs that were free, and are no longer of this process. Lock held."""
        return [self._slabs.pop(slab.segment) for slab in slabs]

    def _give_back(self, slabs: list[Slab]) -> None:
        self._channel.tell("unregister", [slab.segment for slab in slabs])
        for slab in slabs:  # else their pages would stay as long as a past reader keeps its mapping
            _system.free_pages(slab.memory)

    def unmap(self, segments: list[int]) -> None:
        """Unmap segments that the node wants to move to disk, except those in use. Tell the node which."""
        closed: list[Any] = []
        busy, free = [], []
        with self._lock:
            if self._trouble is not None:
                return
            used = {mapping.segment for mapping in list(self._mappings) if mapping.used}
            used.update(list(self._opening.values()))
            for segment in segments:
                slab = self._slabs.get(segment)
                if segment in used or (slab and not slab.free and not slab.written):
                    busy.append(segment)
                    continue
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

    def _create(self, segment: int, size: int, nbytes: int, wait_s: float) -> Slab:
        fd = -1
        try:
            fd = _system.memory_file("zmesh")
            os.ftruncate(fd, size)
            _system.seal(fd)
            self._register(segment, fd, size, nbytes, wait_s)
            for start in range(0, size, _ALLOCATE_STEP_BYTES):
                _system.allocate(fd, start, min(_ALLOCATE_STEP_BYTES, size - start))
            memory = _system.map_shared(fd, size)
            return Slab(segment, size, memory, memoryview(memory))
        except OSError as error:
            if error.errno in _EXHAUSTED:
                raise self._exhausted(error, nbytes) from None
            raise
        finally:
            if fd >= 0:
                os.close(fd)  # the mapping stays

    def _register(self, segment: int, fd: int, size: int, nbytes: int, wait_s: float) -> None:
        deadline, pause = time.monotonic() + wait_s, 0.002
        while True:
            answer, _ = self._channel.ask("register", segment, fd=fd)
            if not answer:
                return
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

        mapping = self._map(segment, nbytes)
        forked = forks.count()

        def ended() -> None:
            if forks.newest() > forked:
                heapq.heappush(self._inherited, (-forked, next(self._numbers), on_unpin))
            else:
                on_unpin()
            mapping.restore()

        base = numpy.frombuffer(mapping.memory, numpy.uint8)
        # Slices of the memoryview of an array keep the array alive, so its finalizer runs after the last of them.
        weakref.finalize(base, unpin, mapping, ended, os.getpid()).atexit = False
        return memoryview(base)[:nbytes]  # type: ignore[arg-type]  # an array exports its buffer

    def _map(self, segment: int, nbytes: int) -> Mapping:
        """Return a mapping for a new reader."""
        with self._lock:
            self._check()
            mapping = self._recent.get(segment)
            if mapping is not None and mapping.size < nbytes:
                raise lost(segment, f"it has {mapping.size:,} bytes, the object {nbytes:,}")
            if mapping is not None and not mapping.used:
                mapping.lend()
                self._recent.move_to_end(segment)
                return mapping
        call = next(self._numbers)
        try:
            with self._lock:
                self._opening[call] = segment
            size, memory, copied = self._fetch(segment, nbytes)
            mapping = Mapping(segment, size, memory)
            mapping.lend()
            if copied:
                return mapping
            with self._lock:
                self._mappings.add(mapping)
                if not _system.CAN_RESET_MAPPINGS:  # the next reader would see this one's changes
                    return mapping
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
        finally:
            self._opening.pop(call, None)  # without the lock, so that an interrupt cannot skip it
        return mapping

    def _fetch(self, segment: int, nbytes: int) -> tuple[int, Any, bool]:
        """Ask the node for a segment, map it, and return (size, mapping, whether it is a copy for this process)."""
        answer, fds = self._channel.ask("open", segment)
        try:
            if isinstance(answer[0], str):
                kind, why = answer
                if kind == GONE:
                    raise lost(segment, why)
                text = why if kind == FULL and why else "all objects in memory are in use. Delete arrays"
                text = f" to read an object back from disk, but {text}, or raise object_store_memory= of zmesh.init()."
                raise full(text, nbytes, 0, self._channel.capacity_bytes, why if kind == SPILL else "")
            size: int = answer[0]
            if size < nbytes:
                raise lost(segment, f"it has {size:,} bytes, the object {nbytes:,}")
            if not fds:  # the kernel drops a descriptor if this process may not open more
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            return size, _system.map_private(fds[0], size), len(answer) > 1
        except OSError as error:
            raise self._exhausted(error, nbytes) from None
        finally:
            for fd in fds:
                os.close(fd)

    # The end.

    def close(self) -> None:
        """Give free slabs back, drop unused mappings and close the channel. Existing views stay valid. Idempotent."""
        self.trim()
        with self._lock:
            if self._trouble is None:
                self._trouble = NotRunningError, "the object store is closed: zmesh was shut down"
            self._slabs.clear()
            self._yielded.clear()
        self._channel.close()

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


def lost(segment: int, why: str) -> ObjectLostError:
    """Return the error for a segment whose bytes are lost."""
    return ObjectLostError(f"the data of an object (segment {segment:x}) is lost: {why}")


def unpin(kept: Any, on_unpin: Callable[[], None], pid: int) -> None:
    """Call `on_unpin` when the last view was deleted. Runs during a garbage collection: no locks."""
    if os.getpid() == pid:
        on_unpin()


_stores: "weakref.WeakSet[Store]" = weakref.WeakSet()
_EXHAUSTED = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.EFBIG))
os.register_at_fork(after_in_child=lambda: deque(map(Store._forked, list(_stores)), maxlen=0))
