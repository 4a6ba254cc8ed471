"""Object transfer between hosts: which chunk is requested from which node, and which receivers a node serves.

The receiver requests a window of chunks at a time, which provides flow control. If a request times out, the receiver
sends it again, to another node if necessary. Chunks are written in place, so a duplicate is harmless. Objects of a
similar size from one node arrive one after another, so that the first can be used while the next is under way.

A node sends an object to one receiver itself. Each later receiver is redirected to the one before it, which serves the
chunks that have arrived so far. A broadcast thus becomes a chain in which all links are busy at once, or a binary tree
if the object has too few chunks to fill a chain. A receiver regularly asks its source's source for a chunk, and moves
up if that is much faster, so a slow or silent host delays only itself. _runtime/network/bulk.py manages the sockets.

Source: pipelined broadcast, e.g. Johnsson and Ho 1989; receiver-driven flow as in NDP, SIGCOMM 2017.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import cycle
from math import inf
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.store.bandwidth import BandwidthMeter
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID

# The largest piece in which an object is transferred. libzmq encrypts one frame at a time, so a larger frame would
# delay all the frames behind it.
CHUNK_BYTES = 1024 * 1024
# Each host in a chain delays the next by one chunk. A chunk is therefore what the link carries in CHUNK_S, unless that
# is tiny or would split the object into more than CHUNKS_MAX.
CHUNK_BYTES_MIN, CHUNK_S, CHUNKS_MAX = 32 * 1024, 0.005, 8192
# Until the link is measured, an object is split into this many chunks of at most this size, which suits any link.
# Its later chunks are enlarged if the link turns out to be fast.
FIRST_CHUNKS, FIRST_CHUNK_BYTES_MAX = 64, 128 * 1024
CHAIN_CHUNKS_PER_HOST = 2  # with fewer chunks than this for each host of the mesh, a binary tree is faster
# The bytes in flight from a node are what it has delivered in the last one or two WINDOW_S, within these limits. The
# upper one is enough for 800 MB/s at a round trip of 80 ms.
WINDOW_BYTES_MIN, WINDOW_BYTES_MAX, WINDOW_S = 2 * CHUNK_BYTES, 64 * CHUNK_BYTES, 0.25
LANES_ABOVE_BYTES = 8 * CHUNK_BYTES  # with a larger window, chunks are spread over several connections
TRANSFER_BYTES_MIN = 16 * 1024  # the least that a transfer counts towards a window
ANCESTORS_MAX = 4  # how many hosts before a receiver in a chain are named to it
# A receiver in a chain tries the host before its source at this interval. It moves there if the trial chunk takes less
# than 1/TRIAL_GAIN of the time that its source has lately needed for one, and the source has not sped up since.
TRIAL_INTERVAL_S, TRIAL_GAIN = 0.4, 2
TRIAL_MISSES = 3  # after this many trials in a row whose chunks have not arrived, the next earlier host is tried
# Trials become rarer if they would take more than this many bytes per second, or this share of the link.
TRIAL_RATE_MAX, TRIAL_SHARE_MAX = 400_000, 0.1
GONE = "the node that stores it is gone"
CHUNK_TIMEOUT_S = 5.0  # a source that delivers no chunk for this long has timed out
SILENT_S = 15.0  # the user is warned if a source that has timed out stays silent for this much longer
# A sending node forgets which nodes have received an object after this many seconds without a request for it.
FORGET_S = 60.0


@dataclass(slots=True)
class Ask:
    """Request a chunk of an object from `node`. If `insist` is true, the node must not redirect the request."""

    node: NodeID
    oid: ObjectID
    segment: int
    offset: int
    length: int
    insist: bool
    lane: int = 0  # which of the parallel connections to the node to use
    repeated: bool = False  # whether an earlier request of this transfer has timed out


@dataclass(slots=True)
class Finished:
    """A transfer has ended. `error` is empty on success.

    `full` means that the data is not lost, but is spilled on a host that has no space to restore it.
    """

    oid: ObjectID
    error: str
    full: bool = False


@dataclass(slots=True)
class Measured:
    """The estimate of this node's bandwidth has changed to `rate` bytes per second."""

    rate: int


@dataclass(slots=True)
class Trial:
    """A chunk that was requested from a host before the source, which counts as faster if it arrives by `due_s`."""

    offset: int
    due_s: float
    skipped: int  # how many hosts are between that one and the source
    misses: int  # how many trials directly before this one were still unanswered when the next began


@dataclass(slots=True)
class Transfer:
    """The state of one object's transfer to this host."""

    oid: ObjectID
    segment: int
    nbytes: int
    chunk_bytes: int
    origin: NodeID
    source: NodeID
    wanted: deque[int]  # offsets not yet requested
    asked: dict[int, float] = field(default_factory=dict)  # {outstanding offset: when it was requested}
    received_s: float = 0.0  # when the last chunk came
    insist: bool = False
    # Whether a source has refused because the object is on disk and there is no memory to restore it.
    full: bool = False
    received_bytes: int = 0
    chunks: dict[int, bool] = field(default_factory=dict)  # the offsets received
    why: str = ""  # the error from the node that produced the object, kept while the owner's node is tried
    has_stalled: bool = False
    # Whether the transfer is waiting to start, because too many bytes are in flight from its origin node.
    queued: bool = True
    ancestors: list[NodeID] = field(default_factory=list)  # the hosts before `source` in a chain, nearest first
    period_s: float = 0.0  # when the source was chosen, or last compared with its own source
    period_chunks: int = 0  # how many chunks it has delivered since
    trial: Trial | None = None
    earlier_sizes: list[tuple[int, int]] = field(default_factory=list)  # (up to which offset, size of the chunks)

    def length_at(self, offset: int) -> int:
        """Return the length of the chunk that begins at an offset, or 0 if none does."""
        size = next((size for end, size in self.earlier_sizes if offset < end), self.chunk_bytes)
        return 0 if offset % size else max(0, min(size, self.nbytes - offset))

    def enlarge_chunks(self, size: int) -> None:
        """Give the chunks after all requested ones this size, a multiple of the current one."""
        begun = max((offset + self.length_at(offset) for offset in (*self.chunks, *self.asked)), default=0)
        end = -(-max([begun, *(end for end, _ in self.earlier_sizes)]) // size) * size
        self.earlier_sizes.append((end, self.chunk_bytes))
        self.wanted = deque(offset for offset in self.wanted if offset < end or offset % size == 0)
        self.chunk_bytes = size

    @property
    def stream(self) -> tuple[NodeID, int]:
        """The origin and the size class. A small object does not wait for a much larger one."""
        return self.origin, self.nbytes.bit_length() // 3

    @property
    def remaining_bytes(self) -> int:
        """The bytes that this transfer counts towards its stream's window while it runs."""
        return max(TRANSFER_BYTES_MIN, self.nbytes - self.received_bytes)


@dataclass(slots=True)
class Stream:
    """The transfers of objects of a similar size that are stored on one node."""

    queue: OrderedDict[ObjectID, Transfer] = field(default_factory=OrderedDict)
    running_bytes: int = 0


@dataclass(slots=True)
class Rate:
    """The recent throughput of one source."""

    since_s: float = -inf
    nbytes: int = 0  # received since then
    earlier_bytes: int = 0  # received in the period before


class Receiver:
    """Schedules the object transfers to this host, by emitting Ask, Finished and Measured effects.

    It uses at most `lanes` connections to each source.
    """

    def __init__(self, effects: list[Any], *, reachable: Callable[[NodeID], bool], lanes: int = 1) -> None:
        self._lanes = cycle(range(lanes))
        self._rates: dict[NodeID, Rate] = {}
        self._meter = BandwidthMeter()
        # The time at which the source of each stalled transfer was first found to be silent.
        self._silent_s: dict[NodeID, float] = {}
        self._effects = effects
        self._reachable = reachable
        self.transfers: dict[ObjectID, Transfer] = {}
        self._streams: dict[tuple[NodeID, int], Stream] = {}  # only those with queued or running transfers
        # When the latest chunk from each source was requested, and when it arrived.
        self._last_chunk: dict[NodeID, tuple[float, float]] = {}

    @property
    def rate(self) -> int:
        """The bandwidth of this host in bytes per second, or 0 until it is measured."""
        return self._meter.rate

    def chunk_bytes(self, nbytes: int, *, is_from_guest: bool = False) -> int:
        """Return the best chunk size for an object, a power of two. One of two chunks or less is not split.

        Args:
            is_from_guest: It is on a remote client, whose link may be far slower than this host's.
        """
        rate = 0 if is_from_guest else self._meter.rate
        batch_bytes = nbytes * (1 + len(self.transfers))  # many objects fill a chain without being split
        wanted = int(rate * CHUNK_S) or min(batch_bytes // FIRST_CHUNKS, FIRST_CHUNK_BYTES_MAX)
        wanted = max(wanted, nbytes // CHUNKS_MAX, CHUNK_BYTES_MIN)
        size = 1 << (wanted.bit_length() - 1)
        return min(CHUNK_BYTES, size if nbytes > 2 * size else 2 * size)

    def start(
        self,
        oid: ObjectID,
        segment: int,
        nbytes: int,
        origin: NodeID,
        now: float,
        chunk_bytes: int = CHUNK_BYTES,
        *,
        insist: bool = False,
    ) -> None:
        """Start fetching an object from `origin`, the node that produced it.

        Args:
            insist: Whether the origin must serve it, which saves the round trip for a redirect.
        """
        if not self.transfers:
            self._meter.begin(now)
        offsets = deque(range(0, nbytes, chunk_bytes))
        transfer = Transfer(oid, segment, nbytes, chunk_bytes, origin, origin, offsets, received_s=now, insist=insist)
        self.transfers[oid] = transfer
        self._enqueue(transfer, now)
        if not self._reachable(origin):
            self._give_up(transfer, GONE, now)

    def _enqueue(self, transfer: Transfer, now: float) -> None:
        self._streams.setdefault(transfer.stream, Stream()).queue[transfer.oid] = transfer
        self._start_queued(transfer, now)

    def _release(self, transfer: Transfer, now: float) -> None:
        """Remove a queued or running transfer from its stream, and start the queued transfers that now fit."""
        stream = self._streams[transfer.stream]
        if transfer.queued:
            del stream.queue[transfer.oid]
        else:
            stream.running_bytes -= transfer.remaining_bytes
            transfer.queued = True
        if stream.queue:
            self._start_queued(transfer, now)
        elif not stream.running_bytes:
            del self._streams[transfer.stream]

    def _start_queued(self, previous: Transfer, now: float) -> None:
        """Start the next transfers of a stream, if what remains of the running ones does not fill the window."""
        stream, origin = self._streams[previous.stream], previous.origin
        while stream.queue and stream.running_bytes < self._window_bytes(origin, now) and self._reachable(origin):
            _, transfer = stream.queue.popitem(last=False)
            stream.running_bytes += transfer.remaining_bytes
            transfer.queued = False
            transfer.received_s = now
            self._ask(transfer, now)

    def _recent_bytes(self, source: NodeID, now: float) -> int:
        rate = self._rates.get(source)
        return rate.nbytes + rate.earlier_bytes if rate is not None and now - rate.since_s < 2 * WINDOW_S else 0

    def _window_bytes(self, source: NodeID, now: float) -> int:
        recent = self._recent_bytes(source, now)
        return min(WINDOW_BYTES_MAX, max(WINDOW_BYTES_MIN, recent // 2, int(self._meter.rate * WINDOW_S / 2)))

    def _adapt_chunks(self, transfer: Transfer, now: float) -> None:
        """Enlarge the chunks from an origin that has proved fast. In a chain, each host would delay the next."""
        if transfer.source == transfer.origin and transfer.chunk_bytes < CHUNK_BYTES and self._meter.rate:
            size = self.chunk_bytes(transfer.nbytes)
            if transfer.chunk_bytes < size <= 2 * self._recent_bytes(transfer.source, now):  # far from a timeout
                transfer.enlarge_chunks(size)

    def _ask(self, transfer: Transfer, now: float) -> None:
        self._adapt_chunks(transfer, now)
        window_bytes = self._window_bytes(transfer.source, now)
        # Request the first chunk alone, because the reply may redirect the transfer to another node.
        is_settled = transfer.received_bytes or transfer.insist or transfer.source != transfer.origin
        window = window_bytes // transfer.chunk_bytes if is_settled else 1
        while not transfer.queued and transfer.wanted and len(transfer.asked) < window:
            offset = transfer.wanted.popleft()
            transfer.asked[offset] = now
            uses_lanes = window_bytes > LANES_ABOVE_BYTES and transfer.nbytes > CHUNK_BYTES
            self._request(transfer, transfer.source, offset, next(self._lanes) if uses_lanes else 0)

    def _request(self, transfer: Transfer, node: NodeID, offset: int, lane: int = 0) -> None:
        length = transfer.length_at(offset)
        # After the first chunk, a redirect would only cost time.
        insist = transfer.insist or node != transfer.source or bool(transfer.received_bytes)
        self._effects.append(
            Ask(node, transfer.oid, transfer.segment, offset, length, insist, lane, transfer.has_stalled)
        )

    def _count(self, source: NodeID, nbytes: int, now: float) -> None:
        rate = self._rates.setdefault(source, Rate())
        if now - rate.since_s > WINDOW_S:
            rate.earlier_bytes = rate.nbytes if now - rate.since_s < 2 * WINDOW_S else 0
            rate.since_s, rate.nbytes = now, 0
        rate.nbytes += nbytes

    def expected_bytes(self, oid: ObjectID, offset: int) -> int:
        """Return the length of a chunk that is still missing, or 0."""
        transfer = self.transfers.get(oid)
        return 0 if transfer is None or offset in transfer.chunks else transfer.length_at(offset)

    def arrived(self, node: NodeID, oid: ObjectID, offset: int, now: float, wire_bytes: int | None = None) -> None:
        """Record that a chunk has been written to its segment, then request more chunks or finish the transfer.

        Args:
            wire_bytes: The size of the chunk as it was sent, if it was compressed.
        """
        transfer = self.transfers.get(oid)
        if transfer is None or offset in transfer.chunks:
            return
        if offset in transfer.asked:
            self._last_chunk[node] = (transfer.asked.pop(offset), now)
        elif offset in transfer.wanted:
            transfer.wanted.remove(offset)
        transfer.chunks[offset] = True
        self._silent_s.pop(node, None)
        length, counted = transfer.length_at(offset), transfer.remaining_bytes
        transfer.received_bytes += length
        if not transfer.queued:
            self._streams[transfer.stream].running_bytes += transfer.remaining_bytes - counted
        self._count(node, length, now)
        if self._meter.received(wire_bytes or length, now):
            self._effects.append(Measured(self._meter.rate))
        if transfer.received_bytes == transfer.nbytes:
            self._finish(transfer, "", now)
            return
        trial = transfer.trial
        if node == transfer.source:
            transfer.received_s = now
            transfer.period_chunks += 1
        elif trial and offset == trial.offset and now <= trial.due_s and transfer.period_chunks <= 1:
            del transfer.ancestors[: trial.skipped]
            self._move_up(transfer, now)
        self._ask(transfer, now)
        self._start_queued(transfer, now)

    def referred(self, node: NodeID, oid: ObjectID, ancestors: Sequence[NodeID], now: float) -> None:
        """Follow a redirect from the origin node, which names the hosts before this one in a chain, nearest first."""
        transfer = self.transfers.get(oid)
        if transfer is not None and node == transfer.source == transfer.origin:
            transfer.ancestors = list(ancestors)
            self._move_up(transfer, now)

    def refused(self, node: NodeID, oid: ObjectID, why: str, now: float, *, full: bool = False) -> None:
        """Handle a source's refusal by trying another source, or failing the transfer if there is none.

        If `full` is true, the source has the object on disk but no memory to restore it. Otherwise the source does not
        have the object.
        """
        transfer = self.transfers.get(oid)
        if transfer is not None and node == transfer.source:
            transfer.full = transfer.full or full
            if node == transfer.origin:
                self._give_up(transfer, why or "its node does not know it", now)
            else:
                self._move_up(transfer, now)

    def _switch_source(self, transfer: Transfer, node: NodeID, now: float) -> None:
        """Request all missing chunks from `node`, including those already requested."""
        transfer.source = node
        transfer.received_s = transfer.period_s = now
        transfer.period_chunks, transfer.trial = 0, None
        transfer.wanted.extendleft(sorted(transfer.asked, reverse=True))
        transfer.asked.clear()
        self._ask(transfer, now)

    def _move_up(self, transfer: Transfer, now: float) -> None:
        """Fetch from the nearest earlier host of the chain that is left, or else from the origin."""
        transfer.ancestors = [node for node in transfer.ancestors if self._reachable(node)]
        if transfer.ancestors:
            self._switch_source(transfer, transfer.ancestors.pop(0), now)
        elif self._reachable(transfer.origin):
            transfer.insist = True
            self._switch_source(transfer, transfer.origin, now)
        else:
            self._give_up(transfer, GONE, now)

    def _give_up(self, transfer: Transfer, why: str, now: float) -> None:
        """Handle a failure of the origin node.

        Try the owner's node, which may have a copy. If that is not possible, fail the transfer.
        """
        home = transfer.oid[:NODE_ID_BYTES]
        if transfer.origin != home and self._reachable(home):
            transfer.why = why
            self._release(transfer, now)
            transfer.origin, transfer.ancestors = home, []
            transfer.insist = True
            self._switch_source(transfer, home, now)
            self._enqueue(transfer, now)
        else:
            self._finish(transfer, transfer.why or why, now)

    def node_gone(self, node: NodeID, now: float) -> None:
        """Move the transfers from a lost node to other sources, or fail them."""
        self._last_chunk.pop(node, None)
        self._rates.pop(node, None)
        for transfer in [transfer for transfer in self.transfers.values() if transfer.source == node]:
            if node == transfer.origin:
                self._give_up(transfer, GONE, now)
            else:
                self._move_up(transfer, now)

    def reconnected(self, node: NodeID, now: float) -> None:
        """Repeat the requests that were outstanding on the previous connection to a node."""
        for transfer in self.transfers.values():
            if transfer.source == node and transfer.asked:
                self._switch_source(transfer, node, now)

    def silent_sources(self, now: float) -> list[NodeID]:
        """Return the nodes that have sent no data for SILENT_S, despite repeated requests."""
        stalled = dict.fromkeys(transfer.source for transfer in self.transfers.values() if transfer.has_stalled)
        self._silent_s = {node: self._silent_s.get(node, now) for node in stalled}
        return [node for node, since_s in self._silent_s.items() if now - since_s >= SILENT_S]

    def poll(self, now: float) -> None:
        """Retry stalled transfers, and start trials. Called several times a second while there are transfers."""
        trial_rate = min(TRIAL_RATE_MAX, self._meter.rate * TRIAL_SHARE_MAX or inf)
        for transfer in self.transfers.values():
            due_s = transfer.period_s + max(TRIAL_INTERVAL_S, transfer.chunk_bytes / trial_rate)
            if transfer.source != transfer.origin and transfer.asked and now >= due_s:
                self._try_ancestor(transfer, now)
        for transfer in [transfer for transfer in self.transfers.values() if self._stalled(transfer, now)]:
            if transfer.source == transfer.origin:
                transfer.has_stalled = True
                self._switch_source(transfer, transfer.origin, now)
            else:
                self._move_up(transfer, now)

    def _try_ancestor(self, transfer: Transfer, now: float) -> None:
        """Ask the source's own source for the chunk that would arrive last. It lacks that unless it is far ahead.

        If such chunks keep failing to arrive, that host may be slow too, so the one before it is asked.
        """
        transfer.ancestors = [node for node in transfer.ancestors if self._reachable(node)]
        # The hosts far down a long chain must not all ask the origin.
        hosts, before = [*transfer.ancestors, transfer.origin][: ANCESTORS_MAX - 1], transfer.trial
        misses = 0 if before is None or before.offset in transfer.chunks else before.misses + 1
        skipped = misses // TRIAL_MISSES % len(hosts)
        offset = transfer.wanted[0] if transfer.wanted else max(transfer.asked)
        chunk_s = (now - transfer.period_s) / max(1, transfer.period_chunks)
        transfer.trial = Trial(offset, now + chunk_s / TRIAL_GAIN, skipped, misses)
        transfer.period_s, transfer.period_chunks = now, 0
        if self._reachable(hosts[skipped]):
            self._request(transfer, hosts[skipped], offset)

    def _stalled(self, transfer: Transfer, now: float) -> bool:
        if not transfer.asked or now - transfer.received_s <= CHUNK_TIMEOUT_S:
            return False
        # On a slow link, the source may still be serving requests that were made before this transfer's. A retry would
        # then only lengthen its queue. The transfer has stalled only if the source is silent or has served a later
        # request.
        requested_s, arrived_s = self._last_chunk.get(transfer.source, (0.0, -inf))
        return now - arrived_s > CHUNK_TIMEOUT_S or requested_s > min(transfer.asked.values())

    def stop(self, oid: ObjectID, now: float, why: str = "it is no longer needed", *, full: bool = False) -> None:
        """Abort the transfer of an object that is no longer needed, or with `full`, that cannot be stored."""
        transfer = self.transfers.get(oid)
        if transfer is not None:
            transfer.full = transfer.full or full
            self._finish(transfer, why, now)

    def _finish(self, transfer: Transfer, error: str, now: float) -> None:
        del self.transfers[transfer.oid]
        self._effects.append(Finished(transfer.oid, error, full=bool(error) and transfer.full))
        self._release(transfer, now)


@dataclass(slots=True)
class Served:
    """The receivers of one object that was produced on this node."""

    fanout: int
    order: list[NodeID] = field(default_factory=list)  # in the order of their first requests
    asked_s: float = 0.0


class Server:
    """Decides which receivers this node serves itself, and to which nodes it redirects the others."""

    def __init__(self) -> None:
        self._served: dict[ObjectID, Served] = {}

    def ancestors(
        self, receiver: NodeID, oid: ObjectID, now: float, *, chunks_per_host: float, sends_once: bool = False
    ) -> list[NodeID]:
        """Return the nodes through which a receiver should get an object, nearest first; none if this node serves it.

        Args:
            chunks_per_host: The number of the object's chunks, divided by that of the other hosts in the mesh.
            sends_once: Whether this node's link is the scarce one, so that a tree begins at the first receiver.
        """
        served = self._served.setdefault(oid, Served(1 if chunks_per_host >= CHAIN_CHUNKS_PER_HOST else 2))
        served.asked_s = now
        if receiver not in served.order:
            served.order.append(receiver)
        position = served.order.index(receiver)
        ancestors: list[NodeID] = []
        direct = 1 if sends_once else served.fanout
        while position >= direct and len(ancestors) < ANCESTORS_MAX:
            position = (position - direct) // served.fanout
            ancestors.append(served.order[position])
        return ancestors

    def node_gone(self, node: NodeID) -> None:
        """Stop redirecting receivers to a node that is gone."""
        for served in self._served.values():
            if node in served.order:
                served.order.remove(node)

    def poll(self, now: float) -> None:
        """Forget objects that have not been requested for FORGET_S."""
        for oid in [oid for oid, served in self._served.items() if now - served.asked_s > FORGET_S]:
            del self._served[oid]
