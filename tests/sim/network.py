"""The network between simulated hosts: node links, direct links, object transfers and partitions.

`Network` is a mixin of Simulation (simulator.py). A partition blocks all traffic, and each side then declares the other
dead. When it heals, each side learns that the other is alive. One side may notice either change before the other.
"""

from collections.abc import Callable
from typing import Any

from zmesh._core import effects as fx
from zmesh._wire.codec import decode


class Network:
    """Mixed into Simulation."""

    apart: dict[tuple[bytes, bytes], bool]
    cuts: float
    dialled: dict[bytes, Any]
    full: list[Any]
    hosts: dict[bytes, Any]
    link_names: dict[tuple[bytes, bytes], bytes]
    message_counts: dict[str, int]
    now: float
    partitioned: bool
    processes: dict[bytes, Any]
    rng: Any
    written: dict[int, int]
    at: Callable[[float, Callable[[], None]], None]
    host_of: Callable[[Any], Any]
    carry_out_all: Callable[[Any], None]
    _carry: Callable[..., None]
    _is_node: Callable[[Any], bool]
    _note: Callable[[str], None]
    _segments: Any
    _transmit: Callable[[Any, bytes, bytes, bytes], None]

    def partition(self, first: Any, second: Any, seconds: float, *, noticed: tuple[bool, bool] = (True, True)) -> None:
        """Block all traffic between two hosts for `seconds`.

        Args:
            noticed: for each of the two hosts, whether it declares the other dead. Otherwise it just waits.
        """
        self.partitioned = True
        pairs = [(first.id, second.id), (second.id, first.id)]
        self.apart |= dict.fromkeys(pairs, True)
        self._note(f"{first.process.name} and {second.process.name} are cut off from each other")
        for observer, other, notices in ((first, second, noticed[0]), (second, first, noticed[1])):
            if notices:
                self.at(
                    self.rng.uniform(0.0, seconds),
                    lambda observer=observer, other=other: self._take_for_dead(observer, other),
                )

        def heal() -> None:
            for pair in pairs:
                self.apart.pop(pair, None)
            self._note(f"{first.process.name} and {second.process.name} reach each other again")
            for observer, other in ((first, second), (second, first)):
                self.at(
                    self.rng.uniform(0.0, 0.5), lambda observer=observer, other=other: self._find_alive(observer, other)
                )

        self.at(seconds, heal)

    def _take_for_dead(self, observer: Any, other: Any) -> None:
        if observer.process.alive and (observer.id, other.id) in self.apart:
            observer.core.member_down(other.id, "a partition", self.now)
            self.carry_out_all(observer.process)

    def _find_alive(self, observer: Any, other: Any) -> None:
        if observer.process.alive and other.process.alive and (observer.id, other.id) not in self.apart:
            observer.core.member_up(other.id, dict(other.core.resources.total), self.now)
            self.carry_out_all(observer.process)

    def _passes(self, process: Any, to: bytes) -> bool:
        """Whether the host of a process can currently reach the host `to`."""
        return (process.peer[:8], to) not in self.apart

    def _post(self, process: Any, effect: fx.Post | fx.PostAck) -> None:
        """Send a parcel or acknowledgement over a node link or direct link. The network may drop it."""
        to = effect.node if len(effect.node) == 8 else self._dialler(effect.node)
        if not self._passes(process, to) or (self.cuts and self.rng.random() < self.cuts):
            if self.rng.random() < 0.5:  # the sender knew that it had no connection
                self._unsent(process, effect)
            return
        if not self._is_node(process) or len(effect.node) != 8:
            self._post_over_direct_link(process, effect)
            return
        target = self.hosts[effect.node]
        self.message_counts["Post"] = self.message_counts.get("Post", 0) + isinstance(effect, fx.Post)

        def arrive() -> None:
            links, e = target.core.links, effect
            if isinstance(e, fx.PostAck):
                links.acknowledged(process.peer[:8], e.epoch, e.ack, e.missing, self.now)
            else:
                links.receive(process.peer[:8], e.epoch, e.seq, e.ack, e.more, e.source, e.to, e.frame, self.now)

        self._carry(process, target.process, arrive)

    def _dialler(self, name: bytes) -> bytes:
        """Return the host of the driver that opened this direct link."""
        driver = self.dialled.get(name)
        return b"" if driver is None else driver.peer[:8]

    def _unsent(self, process: Any, effect: fx.Post | fx.PostAck) -> None:
        if not self._is_node(process):
            process.core.direct_links.unsent(effect)
        elif len(effect.node) != 8:
            process.core.offered_links.unsent(effect, self.now)

    def _post_over_direct_link(self, process: Any, effect: fx.Post | fx.PostAck) -> None:
        self.message_counts["posts over direct links"] = self.message_counts.get("posts over direct links", 0) + 1
        half: Any
        if self._is_node(process):
            if effect.node not in self.dialled:  # the driver has not connected yet
                process.core.offered_links.unsent(effect, self.now)
                return
            target, name = self.dialled[effect.node], (process.peer[:8], effect.node[1:])
            half = target.core.direct_links
        else:
            target, name = self.hosts[effect.node].process, (self.link_names[process.peer, effect.node],)
            half = target.core.offered_links

        def arrive() -> None:
            e = effect
            if isinstance(e, fx.PostAck):
                half.acknowledged(*name, e.epoch, e.ack, e.missing, self.now)
            else:
                half.parcel(*name, (e.epoch, e.seq, e.ack, e.more, e.source, e.to, e.frame), self.now)

        self._carry(process, target, arrive)

    def _relayed(self, process: Any, effect: fx.Relay) -> None:
        """Deliver a frame from another host to this node, or to a process on its host."""
        if effect.to == process.peer:
            message = decode(effect.frame)
            self._note(f"{self.processes[effect.source].name} => {process.name} {message}")
            process.core.receive(effect.source, message, self.now)
        else:
            self._transmit(process, effect.to, effect.source, effect.frame)

    def _fetch_copy(self, host: Any, effect: fx.FetchCopy) -> None:
        if not host.process.alive:
            return
        source, home = self.hosts[effect.producer[:8]], self.hosts[effect.oid[:8]]
        apart = [(host.id, candidate.id) in self.apart for candidate in (source, home)]
        at_producer = source.process.alive and not apart[0] and effect.segment in self.written
        at_home = home.process.alive and not apart[1] and home is not host and effect.oid in home.copies
        if not at_producer and not at_home:
            host.core.copies.fetched(effect.oid, None, "its host is gone", self.now)
        elif host in self.full:
            host.core.copies.fetched(effect.oid, None, "there is no room", self.now, full=True)
        else:
            segment = next(self._segments)
            self.written[segment] = 1
            host.copies[effect.oid] = segment
            host.core.copies.fetched(effect.oid, (segment, effect.nbytes, host.process.peer), "", self.now)
        self.carry_out_all(host.process)
