"""Object transfer between hosts: which chunk is requested from which node, and which receivers a node serves.

The receiver requests a window of chunks at a time, which provides flow control. If a request times out, the receiver
sends it again, to another node if necessary. Chunks are written in place, so a duplicate is harmless. A node sends an
object to FANOUT receivers itself. Later receivers are redirected to earlier ones, which serve the chunks that have
arrived so far. A broadcast thus becomes a tree in which all links are busy at once. While a source is fast, the window
widens, and chunks are spread over several connections, each with its own thread for encryption.
_runtime/network/bulk.py manages the sockets.

Source: pipelined trees for broadcast, e.g. Johnsson and Ho 1989; receiver-driven flow as in NDP, SIGCOMM 2017.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import cycle
from math import inf
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID

# The size of the pieces in which an object is transferred. libzmq encrypts one frame at a time, so a larger frame would
# delay all the frames behind it.
CHUNK_BYTES = 1024 * 1024
WINDOW_CHUNKS = 16  # outstanding chunk requests per transfer
# Used instead of WINDOW_CHUNKS for a fast source. It is enough for 800 MB/s at a round trip of 80 ms.
FAST_WINDOW_CHUNKS = 64
FAST_BYTES, FAST_S = 8 * CHUNK_BYTES, 0.25  # a source is fast if it delivers FAST_BYTES within FAST_S seconds
ORIGIN_WINDOW_BYTES = 64 * CHUNK_BYTES  # the limit on bytes in flight from one node; further transfers are queued
# Each transfer counts as at least this many bytes towards ORIGIN_WINDOW_BYTES. This limits the transfers of small
# objects from one node to 128 at a time.
TRANSFER_BYTES_MIN = CHUNK_BYTES // 2
FANOUT = 2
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
class Transfer:
    """The state of one object's transfer to this host."""

    oid: ObjectID
    segment: int
    nbytes: int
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

    @property
    def window_bytes(self) -> int:
        """The bytes that this transfer counts towards ORIGIN_WINDOW_BYTES while it runs."""
        return max(TRANSFER_BYTES_MIN, min(self.nbytes, WINDOW_CHUNKS * CHUNK_BYTES))


@dataclass(slots=True)
class Origin:
    """The transfers of objects that are stored on one node."""

    queue: OrderedDict[ObjectID, Transfer] = field(default_factory=OrderedDict)
    running_bytes: int = 0


@dataclass(slots=True)
class Rate:
    """The recent throughput of one source."""

    since_s: float = -inf
    nbytes: int = 0
    fast_until_s: float = -inf


class Receiver:
    """Schedules the object transfers to this host, by emitting Ask and Finished effects.

    It uses at most `lanes` connections to each source.
    """

    def __init__(self, effects: list[Any], *, reachable: Callable[[NodeID], bool], lanes: int = 1) -> None:
        self._lanes = cycle(range(lanes))
        self._rates: dict[NodeID, Rate] = {}
        # The time at which the source of each stalled transfer was first found to be silent.
        self._silent_s: dict[NodeID, float] = {}
        self._effects = effects
        self._reachable = reachable
        self.transfers: dict[ObjectID, Transfer] = {}
        self._origins: dict[NodeID, Origin] = {}  # only nodes with queued or running transfers
        # When the latest chunk from each source was requested, and when it arrived.
        self._last_chunk: dict[NodeID, tuple[float, float]] = {}

    def start(self, oid: ObjectID, segment: int, nbytes: int, origin: NodeID, now: float) -> None:
        """Start fetching an object from `origin`, the node that produced it."""
        offsets = deque(range(0, nbytes, CHUNK_BYTES))
        transfer = Transfer(oid, segment, nbytes, origin, origin, offsets, received_s=now)
        self.transfers[oid] = transfer
        self._enqueue(transfer, now)
        if not self._reachable(origin):
            self._give_up(transfer, GONE, now)

    def _enqueue(self, transfer: Transfer, now: float) -> None:
        self._origins.setdefault(transfer.origin, Origin()).queue[transfer.oid] = transfer
        self._start_queued(transfer.origin, now)

    def _release(self, transfer: Transfer, now: float) -> None:
        """Remove a queued or running transfer from its origin node, and start the queued transfers that now fit."""
        origin = self._origins[transfer.origin]
        if transfer.queued:
            del origin.queue[transfer.oid]
        else:
            origin.running_bytes -= transfer.window_bytes
            transfer.queued = True
        if origin.queue:
            self._start_queued(transfer.origin, now)
        elif not origin.running_bytes:
            del self._origins[transfer.origin]

    def _start_queued(self, node: NodeID, now: float) -> None:
        origin = self._origins[node]
        while origin.queue and origin.running_bytes < ORIGIN_WINDOW_BYTES and self._reachable(node):
            _, transfer = origin.queue.popitem(last=False)
            origin.running_bytes += transfer.window_bytes
            transfer.queued = False
            transfer.received_s = now
            self._ask(transfer, now)

    def _ask(self, transfer: Transfer, now: float) -> None:
        # Request the first chunk alone, because the reply may redirect the transfer to another node.
        fast = transfer.source in self._rates and now < self._rates[transfer.source].fast_until_s
        window = (FAST_WINDOW_CHUNKS if fast else WINDOW_CHUNKS) if transfer.received_bytes or transfer.insist else 1
        while not transfer.queued and transfer.wanted and len(transfer.asked) < window:
            offset = transfer.wanted.popleft()
            transfer.asked[offset] = now
            length = min(CHUNK_BYTES, transfer.nbytes - offset)
            lane = next(self._lanes) if fast else 0
            self._effects.append(
                Ask(
                    transfer.source,
                    transfer.oid,
                    transfer.segment,
                    offset,
                    length,
                    transfer.insist,
                    lane,
                    transfer.has_stalled,
                )
            )

    def _count(self, source: NodeID, nbytes: int, now: float) -> None:
        rate = self._rates.setdefault(source, Rate())
        if now - rate.since_s > FAST_S:
            rate.since_s, rate.nbytes = now, 0
        rate.nbytes += nbytes
        if rate.nbytes >= FAST_BYTES:
            rate.fast_until_s = now + FAST_S

    def arrived(self, node: NodeID, oid: ObjectID, offset: int, now: float) -> None:
        """Record that a chunk has been written to its segment, then request more chunks or finish the transfer."""
        transfer = self.transfers.get(oid)
        if transfer is None or offset in transfer.chunks:
            return
        if offset in transfer.asked:
            self._last_chunk[node] = (transfer.asked.pop(offset), now)
        elif offset in transfer.wanted:
            transfer.wanted.remove(offset)
        transfer.chunks[offset] = True
        self._silent_s.pop(node, None)
        length = min(CHUNK_BYTES, transfer.nbytes - offset)
        transfer.received_bytes += length
        self._count(node, length, now)
        if node == transfer.source:
            transfer.received_s = now
        if transfer.received_bytes == transfer.nbytes:
            self._finish(transfer, "", now)
        else:
            self._ask(transfer, now)

    def referred(self, node: NodeID, oid: ObjectID, to: NodeID, now: float) -> None:
        """Follow a redirect from the origin node. If the new source is unreachable, ask the origin again."""
        transfer = self.transfers.get(oid)
        if transfer is None or node != transfer.source or node != transfer.origin:
            return
        if self._reachable(to):
            self._switch_source(transfer, to, now)
        else:
            transfer.insist = True
            self._switch_source(transfer, node, now)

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
                self._fall_back_to_origin(transfer, now)

    def _switch_source(self, transfer: Transfer, node: NodeID, now: float) -> None:
        """Request all missing chunks from `node`, including those already requested."""
        transfer.source = node
        transfer.received_s = now
        transfer.wanted.extendleft(sorted(transfer.asked, reverse=True))
        transfer.asked.clear()
        self._ask(transfer, now)

    def _fall_back_to_origin(self, transfer: Transfer, now: float) -> None:
        """Fetch from the origin again, because the node to which it redirected us cannot serve the object."""
        if self._reachable(transfer.origin):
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
            transfer.origin = home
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
                self._fall_back_to_origin(transfer, now)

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
        """Retry stalled transfers at their origin. Called every second while there are transfers."""
        for transfer in [transfer for transfer in self.transfers.values() if self._stalled(transfer, now)]:
            if transfer.source == transfer.origin:
                transfer.has_stalled = True
                self._switch_source(transfer, transfer.origin, now)
            else:
                self._fall_back_to_origin(transfer, now)

    def _stalled(self, transfer: Transfer, now: float) -> bool:
        if not transfer.asked or now - transfer.received_s <= CHUNK_TIMEOUT_S:
            return False
        # On a slow link, the source may still be serving requests that were made before this transfer's. A retry would
        # then only lengthen its queue. The transfer has stalled only if the source is silent or has served a later
        # request.
        requested_s, arrived_s = self._last_chunk.get(transfer.source, (0.0, -inf))
        return now - arrived_s > CHUNK_TIMEOUT_S or requested_s > min(transfer.asked.values())

    def stop(self, oid: ObjectID, now: float, why: str = "it is no longer needed") -> None:
        """Abort the transfer of an object that is no longer needed or cannot be stored."""
        transfer = self.transfers.get(oid)
        if transfer is not None:
            self._finish(transfer, why, now)

    def _finish(self, transfer: Transfer, error: str, now: float) -> None:
        del self.transfers[transfer.oid]
        self._effects.append(Finished(transfer.oid, error, full=bool(error) and transfer.full))
        self._release(transfer, now)


@dataclass(slots=True)
class Served:
    """The receivers of one object that was produced on this node."""

    order: list[NodeID] = field(default_factory=list)  # in the order of their first requests
    asked_s: float = 0.0


class Server:
    """Decides which receivers this node serves itself, and to which nodes it redirects the others."""

    def __init__(self) -> None:
        self._served: dict[ObjectID, Served] = {}

    def parent(self, receiver: NodeID, oid: ObjectID, now: float) -> NodeID | None:
        """Return the node that should serve a receiver, or None if this node should."""
        served = self._served.setdefault(oid, Served())
        served.asked_s = now
        if receiver not in served.order:
            served.order.append(receiver)
        position = served.order.index(receiver)
        return None if position < FANOUT else served.order[position // FANOUT - 1]

    def node_gone(self, node: NodeID) -> None:
        """Stop redirecting receivers to a node that is gone."""
        for served in self._served.values():
            if node in served.order:
                served.order.remove(node)

    def poll(self, now: float) -> None:
        """Forget objects that have not been requested for FORGET_S."""
        for oid in [oid for oid, served in self._served.items() if now - served.asked_s > FORGET_S]:
            del self._served[oid]
