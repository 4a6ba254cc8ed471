"""Size-limited stores in the simulator: each host's real spilling logic, an asynchronous disk, and memory mappings.

`Stores` is a base class of Faulty (faults.py), active only in scenarios that set a store size. It models
_runtime/store/server.py, spill_files.py and bulk.py on the node, and _runtime/store/client.py in clients. All segments
have the same size, and a segment's content is the serial number of its last write. A process that maps a segment must
see that last write, and no process may write to pages that the node has released. Each store request and disk operation
is numbered like a message, so that faults can be injected between them.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from tests.sim.simulator import Host, Process, Simulation
from zmesh._core import effects as fx
from zmesh._core.store.spilling import RESIDENT, AskUnmap, DropFile, Evict, Order, ReadBack, Spilling, WriteOut
from zmesh._wire import messages as m
from zmesh._wire.messages.store import Unmap

NBYTES = 100_000  # of each segment
FULL_WAIT_S = 1.0  # how long a producer retries while the store is full
AGAIN_S = 0.05
TRIM_S = 0.05
FULL_ERROR = m.ERROR, ("StoreFullError", "simulated", {})

Then = Callable[[str], None]  # called with "" on success, or the reason for the failure


@dataclass(eq=False)
class Store:
    """The state of one node's shared memory and disk."""

    accounting: Spilling
    orders: list[Order]
    memory: dict[int, int] = field(default_factory=dict)  # {segment in memory: its content}
    files: dict[int, int] = field(default_factory=dict)  # {segment with a file: its content}
    serving: dict[int, int] = field(default_factory=dict)  # {segment: outgoing transfers in progress}
    over: dict[bytes, bool] = field(default_factory=dict)  # {client that is gone: True}
    hung_up: dict[bytes, bool] = field(default_factory=dict)  # {client whose channel is closed: True}
    wake: float = -1.0
    trimmed_s: float = -1.0


class Stores(Simulation):
    """A simulation whose hosts may have stores of a limited size.

    Args:
        room: the capacity of each store in segments. 0 means unlimited, and disables this class's behaviour.
    """

    def __init__(self, room: int) -> None:
        self.room = room
        self._contents = count(1)
        self._channels: dict[bytes, float] = {}  # {client: arrival time of its latest request to the store}
        self._parked: dict[int, tuple[bytes, int]] = {}  # {segment waiting for space: (client, request)}
        self.stores: dict[bytes, Store] = {}

    def store_of(self, host: Host) -> Store:
        """Return the store of a host."""
        store = self.stores.get(host.id)
        if store is None:
            orders: list[Order] = []
            store = self.stores[host.id] = Store(Spilling(self.room * NBYTES, 100 * NBYTES, orders), orders)
        return store

    # Fault points other than messages; see Faulty.

    def _step(self, who: Process, to: Process, what: str) -> bool:
        """Count a fault point, and return whether `who` survives it."""
        raise NotImplementedError

    def _disk_fails(self, what: str) -> bool:
        """Count a disk "write" or "read", and return whether it should fail."""
        raise NotImplementedError

    # The node's side.

    def _on_store(self, host: Host, action: Callable[[Store], Any], *, carry_out_all: bool = True) -> None:
        """Run an action on a node's store. Pass `carry_out_all=False` if its effects are already being performed."""
        if not host.process.alive:
            return
        store = self.store_of(host)
        action(store)
        while store.orders:
            self._obey(host, store, store.orders.pop(0))
        store.accounting.check()
        if store.accounting.wants_trim and self.now - store.trimmed_s >= TRIM_S:
            store.accounting.trimmed()
            store.trimmed_s = self.now
            host.core.replicas.free_space(0.0, can_spill=False)
            host.core.copies.free_space()
            for peer in list(host.core.clients.local):
                self._send(host.process, peer, m.Trim())
        due = store.accounting.due(self.now)
        if due is not None and not self.now <= store.wake <= due:
            store.wake = due
            self.at(max(0.0, due - self.now), lambda: self._look(host, store, due))
        if carry_out_all:
            self.carry_out_all(host.process)

    def _look(self, host: Host, store: Store, due: float) -> None:
        if store.wake == due:
            store.wake = -1.0
            self._on_store(host, lambda store: store.accounting.poll(self.now))

    def _obey(self, host: Host, store: Store, order: Order) -> None:
        match order:
            case AskUnmap():
                if order.peer == host.process.peer:
                    for segment in order.segments:
                        self.at(self.rng.uniform(0.0, 0.01), lambda segment=segment: self._bulk_unmaps(host, segment))
                elif self.processes[order.peer].alive:
                    self._send(host.process, order.peer, Unmap(list(order.segments)))
            case WriteOut():
                self._disk(host, "write", order.segment)
            case ReadBack():
                self._disk(host, "read", order.segment)
            case Evict():
                mappers = [p.name for p in self.processes.values() if p.alive and order.segment in p.maps]
                assert not mappers, f"{order.segment} goes while {mappers} map it\n{self.tail()}"
                del store.memory[order.segment]
            case DropFile():
                del store.files[order.segment]

    def _bulk_unmaps(self, host: Host, segment: int) -> None:
        """Simulate the transfer thread, which unmaps a segment unless it is sending it to another host."""
        busy = self.store_of(host).serving.get(segment, 0)
        reply = "busy" if busy else "closed"

        def tell(store: Store) -> None:
            if reply == "busy":
                store.accounting.busy(host.process.peer, segment, self.now)
            else:
                store.accounting.closed(host.process.peer, segment, 0, self.now)

        self._on_store(host, tell)

    def _disk(self, host: Host, what: str, segment: int) -> None:
        """Start a disk operation, which completes after a delay."""
        self._note(f"the disk of {host.process.name} begins to {what} {segment}")
        if not self._step(host.process, host.process, f"{what} {segment}"):
            return
        fails = self._disk_fails(what)

        def wrote(store: Store) -> None:
            self._note(f"the disk of {host.process.name} wrote {segment}{', not' * fails}")
            if not fails:
                store.files[segment] = store.memory[segment]
            store.accounting.wrote(segment, 0 if fails else NBYTES, "it is full" if fails else "", self.now)
            self._forget_if_gone(store, segment)

        def read(store: Store) -> None:
            self._note(f"the disk of {host.process.name} read {segment}{', not' * fails}")
            if not fails:
                store.memory[segment] = store.files[segment]
            damaged = self.rng.random() < 0.5
            store.accounting.restored(segment, "it is damaged" if fails else "", self.now, damaged=damaged)
            if store.accounting.state(segment) != RESIDENT:
                store.memory.pop(segment, None)
            self._forget_if_gone(store, segment)

        self.at(self.rng.uniform(0.0005, 0.01), lambda: self._on_store(host, wrote if what == "write" else read))

    @staticmethod
    def _forget_if_gone(store: Store, segment: int) -> None:
        if not store.accounting.state(segment):
            store.memory.pop(segment, None)
            store.files.pop(segment, None)

    def _drop(self, store: Store, segment: int) -> None:
        """Remove a segment. Unknown segments are ignored."""
        if store.accounting.state(segment):
            self.written.pop(segment, None)
            if store.accounting.drop(segment, self.now):
                self._forget_if_gone(store, segment)

    def _drop_all(self, host: Host, segments: list[int]) -> None:
        """Remove the segments that the node has dropped."""
        for segment in segments:
            self._on_store(host, lambda store, s=segment: self._drop(store, s), carry_out_all=False)

    # A client's channel to the store: requests and replies.

    def _ask(self, process: Process, what: str, action: Callable[[Store], None]) -> None:
        """Send a request to the node's store. The channel is FIFO, but unordered relative to other links."""
        host = self.host_of(process)
        if not process.alive or not self._step(process, host.process, what):
            return
        arrival = max(self._channels.get(process.peer, 0.0), self.now + self.rng.uniform(0.00002, 0.0003))
        self._channels[process.peer] = arrival
        self.at(arrival - self.now, lambda: self._on_store(host, action))

    def _answer(self, process: Process, action: Callable[[], None]) -> None:
        def arrive() -> None:
            if process.alive:
                action()
                self.carry_out_all(process)

        if process.alive and self._step(self.host_of(process).process, process, "answer"):
            self.at(self.rng.uniform(0.00002, 0.0003), arrive)

    def allocate(self, process: Process, then: Callable[[int], None]) -> None:
        """Allocate a writable segment. `then` receives it, or 0 if the store is full."""
        if process.free:
            then(process.free.pop())
            return
        segment, deadline, host = next(self._segments), self.now + FULL_WAIT_S, self.host_of(process)

        def register() -> None:
            self._ask(process, f"register {segment}", asked)

        def asked(store: Store) -> None:
            if process.peer in store.over:
                return
            request = store.accounting.request_space(
                NBYTES, process.peer, self.now, lambda why, text: granted(store, why)
            )
            if request:
                self._parked[segment] = (process.peer, request)

        def granted(store: Store, why: str) -> None:
            self._parked.pop(segment, None)
            if not why:
                store.accounting.add(segment, NBYTES, [process.peer], self.now)
                store.memory[segment] = 0
                self.makers[segment] = process.peer
                process.maps[segment] = True
            self._answer(process, lambda: answered(why))

        def answered(why: str) -> None:
            if not why:
                then(segment)
            elif self.now >= deadline:
                then(0)
            else:
                self.at(AGAIN_S, register)

        assert host.process.alive or not process.alive
        register()

    def fill(self, process: Process, segment: int) -> tuple[int, int, bytes]:
        """Write to a segment that the process has allocated, and return its location."""
        store = self.store_of(self.host_of(process))
        assert process.maps.get(segment), f"{process.name} writes {segment}, which it does not keep\n{self.tail()}"
        assert segment in store.memory, f"{process.name} writes {segment}, which is not in memory\n{self.tail()}"
        assert segment not in store.files, f"{process.name} writes {segment}, of which there is a file\n{self.tail()}"
        self.written[segment] = store.memory[segment] = next(self._contents)
        return (segment, NBYTES, process.peer)

    def map_segment(self, process: Process, segment: int, then: Then) -> None:
        """Map a segment. `then` receives "" on success, or the reason for the failure."""
        if segment in process.maps:
            then("")
            return

        def opened(store: Store, why: str) -> None:
            if not why and process.alive:
                seen = store.memory.get(segment)
                assert seen == self.written.get(segment), f"{process.name} sees {seen} in {segment}\n{self.tail()}"
            self._answer(process, lambda: answered(why))

        def answered(why: str) -> None:
            if not why:
                process.maps[segment] = False
            process.opening[segment] -= 1
            then(why)

        def ask(store: Store) -> None:
            store.accounting.open(segment, process.peer, self.now, lambda why, text: opened(store, why))

        process.opening[segment] = process.opening.get(segment, 0) + 1
        self._ask(process, f"open {segment}", ask)

    def _unmap(self, process: Process, segments: list[int]) -> None:
        """Handle the node's request to unmap these segments for spilling."""
        for segment in segments:
            own = process.maps.get(segment, False)
            if segment in process.free:
                process.free.remove(segment)
                self._unregister(process, segment)
            elif process.views.get(segment) or process.opening.get(segment) or (own and segment not in self.written):
                self._ask(
                    process,
                    f"busy {segment}",
                    lambda store, s=segment: store.accounting.busy(process.peer, s, self.now),
                )
            else:
                process.maps.pop(segment, None)
                size = NBYTES if own else 0
                self._ask(
                    process, f"closed {segment}",
                    lambda store, s=segment, size=size: store.accounting.closed(process.peer, s, size, self.now),
                )  # fmt: skip

    def _give_back_free(self, process: Process) -> None:
        free, process.free = process.free, []
        for segment in free:
            self._unregister(process, segment)

    def _unregister(self, process: Process, segment: int) -> None:
        process.maps.pop(segment, None)
        self._ask(process, f"unregister {segment}", lambda store: self._drop(store, segment))

    def _recycle(self, process: Process, segment: int) -> None:
        if not self.room:
            super()._recycle(process, segment)
        elif process.maps.get(segment):
            super()._recycle(process, segment)
            del self.written[segment]
            self.store_of(self.host_of(process)).memory[segment] = 0
        elif self.makers.get(segment) == process.peer:
            self._unregister(process, segment)

    def _channel_closed(self, host: Host, peer: bytes, *, carry_out_all: bool = True) -> None:
        """Release the mappings and pending requests of a process that has exited."""

        def gone(store: Store) -> None:
            for segment in [one for one, (who, _) in self._parked.items() if who == peer]:
                store.accounting.withdraw(self._parked.pop(segment)[1])
            store.accounting.process_gone(peer, self.now)
            store.hung_up[peer] = True

        self._on_store(host, gone, carry_out_all=carry_out_all)

    def kill(self, process: Process, status: int = 9) -> None:
        """As Simulation.kill; its channel is closed at about that time."""
        was = process.alive
        super().kill(process, status)
        process.maps.clear()
        if was and self.room:
            host = self.host_of(process)
            closes = max(self._channels.get(process.peer, 0.0), self.now + self.rng.uniform(0.0, 0.02))
            self.at(closes - self.now, lambda: self._channel_closed(host, process.peer))

    # Effects.

    def _carry_out(self, process: Process, effect: fx.Effect) -> None:
        if not self.room:
            super()._carry_out(process, effect)
            return
        match effect:
            case fx.UnmapSegments():
                self._unmap(process, effect.segments)
            case fx.Recycle() if not effect.segments:
                self._give_back_free(process)
            case fx.Exit():
                self._give_back_free(process)
                if process.alive:
                    super()._carry_out(process, effect)
            case fx.DropSegments():
                self._drop_all(self.host_of(process), effect.segments)
            case fx.DropCopies():
                host = self.host_of(process)
                self._drop_all(host, [host.copies.pop(oid) for oid in effect.oids])
            case fx.DropUnused():
                used, host = [*process.core.segments_in_use(), *effect.used], self.host_of(process)
                for peer in effect.producers:
                    self.store_of(host).over[peer] = True
                    self._channel_closed(host, peer, carry_out_all=False)
                made = [segment for segment, maker in self.makers.items() if maker in effect.producers]
                for segment in [one for one in made if one not in used]:
                    del self.makers[segment]
                    self._drop_all(host, [segment])
            case _:
                super()._carry_out(process, effect)

    def mapped_by_the_dead(self) -> list[Any]:
        """Return the mappings still recorded for processes whose channel is closed. They would prevent spilling."""
        return [
            (host.process.name, segment, self.processes[peer].name)
            for host in self.hosts.values()
            if host.process.alive and host.id in self.stores
            for segment, cell in self.stores[host.id].accounting._cells.items()
            for peer in cell.mappers
            if peer in self.stores[host.id].hung_up
        ]

    def left_in_stores(self) -> list[Any]:
        """Return everything that has leaked in any store.

        Excludes segments that live programs cache for reuse, and those of killed workers, which are freed with their
        job.
        """
        left: list[Any] = []
        free = [segment for process in self.processes.values() if process.alive for segment in process.free]
        for host in self.hosts.values():
            if not host.process.alive or host.id not in self.stores:
                continue
            store, name = self.stores[host.id], host.process.name
            killed = [
                peer
                for peers in host.core.job_workers._ended.values()
                for peer in peers
                if not self.processes[peer].exited
            ]
            free += [segment for segment, maker in self.makers.items() if maker in killed]
            kept = [segment for segment in store.accounting._cells if segment not in free]
            left += [(name, "segment", segment, store.accounting.state(segment)) for segment in kept]
            left += [(name, "waits", waiter) for waiter in store.accounting._waiters.values()]
            left += [
                (name, "memory", one) for one in (*store.memory, *store.files) if one not in store.accounting._cells
            ]
        return left
