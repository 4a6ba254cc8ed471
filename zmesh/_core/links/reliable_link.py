"""The reliable link between two nodes. It retransmits lost frames and delivers each once, in order.

A TCP connection can break at any moment and silently lose the data in flight. Frames are therefore sent as numbered
*parcels*, which are kept and retransmitted until they are acknowledged. Higher layers see a lossless FIFO channel, as
on one host. A link ends only when the member is declared dead. A member that returns gets a new link with a higher
epoch, and parcels of earlier epochs are ignored.

Sources: go-back-N with cumulative acknowledgement, RFC 793; an adaptive timeout with exponential backoff, RFC 6298; the
newest parcel as a tail loss probe, RFC 8985.
"""

import itertools
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, LinkEnded, Post, PostAck, Redial, Relay
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, PeerID

if TYPE_CHECKING:
    from zmesh._core.links.detours import Detours


WINDOW_BYTES = 8 * 1024 * 1024  # limit on unacknowledged bytes; enough for a 50 ms round trip at 160 MB/s
# Larger frames are split into fragments of this size, which are numbered and retransmitted separately.
FRAGMENT_BYTES = 1024 * 1024
# No further work is assigned to a node while its link has more than this many unsent bytes.
CONGESTED_BYTES = 32 * 1024 * 1024
ACK_DELAY_S = 0.02  # how long an acknowledgement is delayed, in case it can be sent together with a reply
ACK_FRAMES = 64
ACK_BYTES = WINDOW_BYTES // 8
RESEND_S = 0.5  # minimum retransmission timeout; doubles up to RESEND_MAX_S
RESEND_MAX_S = 2.0
# The retransmission timeout, as a multiple of the round-trip time. The timeout is generous because an overloaded mesh
# acknowledges late, and retransmissions would add to the load.
RESEND_ROUND_TRIPS = 8
ROUND_TRIP_GAIN = 1 / 8  # the weight of a new sample in the smoothed round-trip time. Source: RFC 6298
# The connection is reopened after REDIAL_RESENDS retransmissions without progress. Each reopening doubles the number of
# retransmissions before the next one, up to REDIAL_RESENDS_MAX, because the peer may merely be overloaded, and a
# handshake adds to its load.
REDIAL_RESENDS = 3
REDIAL_RESENDS_MAX = 12
RESEND_FRAMES = 16  # a timeout retransmits this many of the oldest frames, plus the newest
CLOSED_MAX = 256  # how many ended links are kept
EPOCHS_MAX = 10_000  # beyond those, the epochs of this many dead nodes are remembered, in case they come back


@dataclass(slots=True)
class Parcel:
    """A numbered frame or frame fragment, which the sender keeps until it is acknowledged."""

    seq: int
    more: bool  # more fragments of the same frame follow
    source: PeerID
    to: PeerID
    frame: bytes


@dataclass(slots=True)
class Link:
    """The send and receive state of the link between this node and one other node."""

    node: NodeID
    epoch: int = 0
    open: bool = True
    was_discarded: bool = False  # only its epoch was remembered, which the peer has yet to learn
    last_seq: int = 0  # the last sequence number assigned
    unsent: deque[Parcel] = field(default_factory=deque)
    unacked: deque[Parcel] = field(default_factory=deque)
    unsent_bytes: int = 0
    unacked_bytes: int = 0
    delivered: int = 0  # the last sequence number received in order
    last_ack_sent: int = 0
    owed_bytes: int = 0  # bytes received since the last acknowledgement was sent
    fragments: list[bytes] = field(default_factory=list)
    gap_reported: bool = False  # the sender has been told that the frame after `delivered` is missing
    ack_timer: int = 0
    ack_due_s: float = 0.0  # for the oldest frame that has not been acknowledged
    # The retransmission timer, set while frames are unacknowledged. It is usually not cancelled when they are
    # acknowledged, since letting it expire is cheaper.
    resend_timer: int = 0
    progress_s: float = 0.0  # when the current retransmission timeout began
    backoff_s: float = 0.0  # the doubled timeout after a retransmission; reset to 0 when a frame is acknowledged
    stalled_s: float = 0.0  # when the current series of retransmissions began
    resends: int = 0  # retransmissions since the last progress or reconnection
    redial_after: int = REDIAL_RESENDS


class Links:
    """The links from one node to the other nodes.

    This class emits the effects Post and PostAck (to transmit), Relay (to deliver a frame) and LinkEnded.

    Args:
        known: Returns whether a node is a known member. A new member may send frames before this node has learned of it
            through gossip. Such frames are dropped, and the member retransmits them.
        detours: Notified of retransmissions.

    Attributes:
        is_paused: Returns whether one end of a link is known to be offline, so that retransmitting is pointless.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        known: Callable[[NodeID], bool] = lambda node: True,
        detours: "Detours | None" = None,
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._known = known
        self._detours = detours
        self.is_paused: Callable[[bytes], bool] = lambda name: False
        self.resends = 0  # number of retransmission timeouts
        # The smoothed round-trip time. All links share it, because most links carry too little traffic for a separate
        # estimate.
        self.round_trip_s = 0.0
        self._links: dict[NodeID, Link] = {}
        self._closed: dict[NodeID, bool] = {}  # whether each node whose link has ended may return, oldest first
        # The set of unknown nodes whose frames were dropped, oldest first.
        self._early: BoundedDict[NodeID, bool] = BoundedDict(CLOSED_MAX)
        # The next epoch of each dead node whose link was discarded, oldest first. Any other link must start at 0,
        # because a higher epoch tells the peer that it was declared dead.
        self._epochs: BoundedDict[NodeID, int] = BoundedDict(EPOCHS_MAX)

    def _link(self, node: NodeID) -> Link:
        link = self._links.get(node)
        if link is None:
            epoch = self._epochs.pop(node, 0)
            link = self._links[node] = Link(node, epoch, was_discarded=epoch > 0)
        return link

    # Sending.

    def send(self, node: NodeID, source: PeerID, to: PeerID, frame: bytes, now: float) -> None:
        """Send a frame to a peer on another node.

        If that node is dead, the frame is dropped. The node's death is reported separately.
        """
        link = self._link(node)
        if not link.open:
            return
        for start in range(0, max(len(frame), 1), FRAGMENT_BYTES):
            link.last_seq += 1
            more = start + FRAGMENT_BYTES < len(frame)
            fragment = frame[start : start + FRAGMENT_BYTES] if more or start else frame
            link.unsent.append(Parcel(link.last_seq, more, source, to, fragment))
            link.unsent_bytes += len(fragment)
        self._pump(link, now)

    def _pump(self, link: Link, now: float) -> None:
        """Send as many queued frames as the send window allows."""
        if not link.unacked:
            link.progress_s = now
        while link.unsent and (link.unacked_bytes < WINDOW_BYTES or not link.unacked):
            parcel = link.unsent.popleft()
            link.unsent_bytes -= len(parcel.frame)
            link.unacked.append(parcel)
            link.unacked_bytes += len(parcel.frame)
            self._post(link, parcel)
        if link.unacked and not link.resend_timer:
            link.resend_timer = self._timers.set(
                now + self._timeout_s(link), lambda then: self._on_resend_timer(link, then)
            )

    def _timeout_s(self, link: Link) -> float:
        return min(max(RESEND_S, RESEND_ROUND_TRIPS * self.round_trip_s, link.backoff_s), RESEND_MAX_S)

    def _post(self, link: Link, parcel: Parcel) -> None:
        link.last_ack_sent = link.delivered
        link.owed_bytes = 0
        self._effects.append(
            Post(link.node, link.epoch, parcel.seq, link.delivered, parcel.more, parcel.source, parcel.to, parcel.frame)
        )

    def _on_resend_timer(self, link: Link, now: float) -> None:
        """Retransmit the oldest frames after a timeout. Also resend the newest, so the receiver can detect a gap."""
        link.resend_timer = 0
        if is_paused := self.is_paused(link.node):
            link.stalled_s = now  # time offline says nothing about the link
        due = (now if is_paused else link.progress_s) + self._timeout_s(link)
        if link.open and link.unacked and now < due - 1e-6:
            # The deadline has moved since the timer was set. It is cheaper to restart the timer here than to restart it
            # on every acknowledgement.
            link.resend_timer = self._timers.set(due, lambda then: self._on_resend_timer(link, then))
        elif link.open and link.unacked:
            self.resends += 1
            link.resends += 1
            if link.resends >= link.redial_after:
                link.resends, link.redial_after = 0, min(2 * link.redial_after, REDIAL_RESENDS_MAX)
                self._effects.append(Redial(link.node))
            if not link.backoff_s:
                link.stalled_s = now
            link.backoff_s = 2 * self._timeout_s(link)
            link.progress_s = now
            for parcel in itertools.islice(link.unacked, RESEND_FRAMES):
                self._post(link, parcel)
            if len(link.unacked) > RESEND_FRAMES:
                self._post(link, link.unacked[-1])
            self._pump(link, now)
            if self._detours is not None:
                self._detours.timed_out(link.node, now, now - link.stalled_s)

    def reconnected(self, node: NodeID, now: float) -> None:
        """Retransmit after a reconnection, because data in flight on the old connection may be lost."""
        link = self._links.get(node)
        if link is not None and link.open:
            self._retransmit_all(link, now)

    def _retransmit_all(self, link: Link, now: float) -> None:
        for parcel in link.unacked:
            self._post(link, parcel)
        self._pump(link, now)

    def congested(self, node: NodeID) -> bool:
        """Whether a node's send queue exceeds CONGESTED_BYTES. If so, optional traffic should be avoided."""
        link = self._links.get(node)
        return link is not None and link.unsent_bytes > CONGESTED_BYTES

    # Receiving.

    def receive(
        self,
        node: NodeID,
        epoch: int,
        seq: int,
        ack: int,
        more: bool,
        source: PeerID,
        to: PeerID,
        frame: bytes,
        now: float,
    ) -> None:
        """Receive a numbered frame or fragment, and emit Relay if it is next in sequence and completes a frame."""
        link = self._current(node, epoch)
        if link is None:
            return
        self._acknowledged(link, ack, now)
        if seq <= link.delivered:
            # The frame is a duplicate, so the sender may not have received our acknowledgement: repeat it.
            self._send_ack(link)
            if self._detours is not None:
                self._detours.repeated(node, now)
            return
        if seq > link.delivered + 1:
            if not link.gap_reported:
                link.gap_reported = True
                self._send_ack(link, missing=True)
            return
        if link.last_ack_sent == link.delivered:
            link.ack_due_s = now + ACK_DELAY_S
        link.delivered = seq
        link.gap_reported = False
        link.owed_bytes += len(frame)
        if more:
            link.fragments.append(frame)
        else:
            if link.fragments:
                frame = b"".join([*link.fragments, frame])
                link.fragments.clear()
            self._effects.append(Relay(source, to, frame))
        if link.delivered - link.last_ack_sent >= ACK_FRAMES or link.owed_bytes >= ACK_BYTES:
            self._send_ack(link)
        elif not link.ack_timer:
            link.ack_timer = self._timers.set(link.ack_due_s, lambda then: self._ack_due(link, then))

    def acknowledged(self, node: NodeID, epoch: int, ack: int, missing: bool, now: float) -> None:
        """Handle a cumulative acknowledgement.

        If `missing` is true, the receiver has detected a gap, and all frames after number `ack` are retransmitted.
        """
        link = self._current(node, epoch)
        if link is not None:
            self._acknowledged(link, ack, now)
            if missing:
                self._retransmit_all(link, now)

    def _acknowledged(self, link: Link, ack: int, now: float) -> None:
        progress = False
        while link.unacked and link.unacked[0].seq <= ack:
            link.unacked_bytes -= len(link.unacked.popleft().frame)
            progress = True
        if progress:
            # Measure the round trip from the first transmission. A retransmission has reset `progress_s`, so add the
            # timeout that expired before it. That timeout is half of `backoff_s`, which was set to twice its value.
            waited_s = min(now - link.progress_s + link.backoff_s / 2, RESEND_MAX_S)
            self.round_trip_s += ROUND_TRIP_GAIN * (waited_s - self.round_trip_s)
            link.progress_s = now
            link.resends = 0
            if not link.backoff_s:
                link.redial_after = REDIAL_RESENDS
            else:
                link.backoff_s = 0.0
                if self._detours is not None:
                    self._detours.recovered(link.node)
                self._timers.cancel(link.resend_timer)
                link.resend_timer = 0
            self._pump(link, now)

    def _send_ack(self, link: Link, *, missing: bool = False) -> None:
        link.last_ack_sent = link.delivered
        link.owed_bytes = 0
        self._effects.append(PostAck(link.node, link.epoch, link.delivered, missing))

    def _ack_due(self, link: Link, now: float) -> None:
        link.ack_timer = 0
        if not link.open or link.last_ack_sent == link.delivered:
            return
        if now < link.ack_due_s:  # a reply has acknowledged the frame that started the timer
            link.ack_timer = self._timers.set(link.ack_due_s, lambda then: self._ack_due(link, then))
        else:
            self._send_ack(link)

    # Link lifecycle.

    def _current(self, node: NodeID, epoch: int) -> Link | None:
        """Return the link to `node` with this epoch, or None if that link has ended or the node is unknown."""
        if not self._known(node):
            self._early[node] = True
            return None
        link = self._link(node)
        if epoch > link.epoch:
            # The peer declared this node dead and started a new epoch, so both sides discard their shared state.
            if link.open and (link.last_seq or link.delivered):
                self._effects.append(LinkEnded(node))
            self._close(link)
            self._closed.pop(node, None)
            link = self._links[node] = Link(node, epoch)
        elif epoch < link.epoch and link.was_discarded and link.open and not (link.last_seq or link.delivered):
            # The peer is using an older epoch, perhaps of a link that this node has since forgotten. Send an
            # acknowledgement, which tells the peer the current epoch.
            self._send_ack(link)
        return link if link.open and epoch == link.epoch else None

    def died(self, node: NodeID, *, may_return: bool = True) -> None:
        """Close the link to a dead member, discard its queued frames, and advance its epoch."""
        link = self._link(node)
        if link.open:
            self._close(link)
            self._links[node] = Link(node, link.epoch + 1, open=False)
            self._closed[node] = may_return
            while len(self._closed) > CLOSED_MAX:
                oldest = next(iter(self._closed))
                if self._closed[oldest]:
                    self._epochs[oldest] = self._links[oldest].epoch
                self.forget(oldest)

    def came_back(self, node: NodeID) -> bool:
        """Open the link to a live member. Return whether this node had declared the member dead."""
        link = self._link(node)
        link.open, before = True, link.open
        self._closed.pop(node, None)
        if self._early.pop(node, False):
            self._send_ack(link, missing=True)
        return not before

    def ended(self, node: NodeID) -> bool:
        """Return whether the link to a node was closed because the node was declared dead."""
        return node in self._closed

    def forget(self, node: NodeID) -> None:
        """Discard all state of a link."""
        self._closed.pop(node, None)
        link = self._links.pop(node, None)
        if link is not None:
            self._close(link)

    def _close(self, link: Link) -> None:
        link.open = False
        self._timers.cancel(link.ack_timer)
        self._timers.cancel(link.resend_timer)
        link.unsent.clear()
        link.unacked.clear()

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        assert list(self._closed) == [node for node in self._closed if not self._links[node].open]
        assert len(self._closed) <= CLOSED_MAX
        for link in self._links.values():
            assert link.unacked_bytes == sum(len(parcel.frame) for parcel in link.unacked) or not link.open
            assert link.unsent_bytes == sum(len(parcel.frame) for parcel in link.unsent) or not link.open
            assert not link.unacked or link.resend_timer or not link.open
            numbers = [parcel.seq for parcel in (*link.unacked, *link.unsent)]
            assert numbers == list(range(numbers[0], link.last_seq + 1)) if numbers else True
