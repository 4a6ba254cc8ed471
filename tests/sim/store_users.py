"""The users of size-limited stores in the simulator: transfers between hosts, tasks and drivers.

`StoreUsers` is a base class of Faulty (faults.py). The stores themselves are in stores.py.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from tests.sim.simulator import Host, Process
from tests.sim.stores import FULL_ERROR, NBYTES, Store, Stores
from zmesh._core import effects as fx
from zmesh._core.records import Entry
from zmesh._core.store.spilling import GONE
from zmesh._wire import messages as m


class StoreUsers(Stores):
    """A simulation that uses size-limited stores. Without a limit, it behaves like Simulation."""

    # Other hosts.

    def _fetch_copy(self, host: Host, effect: fx.FetchCopy) -> None:
        """Copy an object to this host: reserve space, then fetch the data from its producer's host or its home."""
        if not self.room:
            super()._fetch_copy(host, effect)
            return
        segment = next(self._segments)

        def granted(store: Store, why: str) -> None:
            if why:
                text = "it finds no room here"
                self._soon(host, lambda: host.core.copies.fetched(effect.oid, None, text, self.now, full=True))
                return
            store.accounting.add(segment, NBYTES, [], self.now, held=True)
            self._from_source(host, effect, segment, [effect.producer[:8], effect.oid[:8]])

        def ask(store: Store) -> None:
            store.accounting.request_space(NBYTES, host.process.peer, self.now, lambda why, text: granted(store, why))

        self._on_store(host, ask)

    def _from_source(
        self, host: Host, effect: fx.FetchCopy, segment: int, sources: list[bytes], full: bool = False
    ) -> None:
        """Try the next source. `full` means that an earlier one had the object on disk, but no space to restore it."""
        if not sources:
            self._drop_all(host, [segment])
            host.core.copies.fetched(effect.oid, None, "nobody has it", self.now, full=full)
            return
        source = self.hosts[sources[0]]
        place = source.copies.get(effect.oid, effect.segment if sources[0] == effect.producer[:8] else 0)

        def proceed(no_room: bool = False) -> None:
            self._soon(host, lambda: self._from_source(host, effect, segment, sources[1:], full or no_room))

        answered = False

        def poll() -> None:
            if not answered and source.process.alive:
                self.at(1.0, poll)
            elif not answered:
                proceed()

        def served(store: Store, why: str) -> None:
            nonlocal answered
            answered = True
            if why:
                proceed(why != GONE)
                return
            content = store.memory[place]
            assert content == self.written[place], f"{content} is served of {place}\n{self.tail()}"
            store.serving[place] = store.serving.get(place, 0) + 1
            self.at(self.rng.uniform(0.001, 0.03), lambda: arrived(store, content))

        def arrived(store: Store, content: int) -> None:
            store.serving[place] -= 1
            if source.process.alive:
                self._on_store(host, lambda mine: written(mine, content))
            else:
                proceed()

        def written(mine: Store, content: int) -> None:
            mine.memory[segment] = self.written[segment] = content
            host.copies[effect.oid] = segment
            mine.accounting.unhold(segment, self.now)
            host.core.copies.fetched(effect.oid, (segment, effect.nbytes, host.process.peer), "", self.now)

        def ask(store: Store) -> None:
            store.accounting.open(place, source.process.peer, self.now, lambda why, text: served(store, why))

        if not source.process.alive or not place or source is host:
            proceed()
        else:
            self._on_store(source, ask)
            poll()

    def _soon(self, host: Host, action: Callable[[], None]) -> None:
        self.at(self.rng.uniform(0.001, 0.05), lambda: self._on_store(host, lambda store: action()))

    # Programs.

    def _enter(self, process: Process, running: Any, stored: list[Any]) -> None:
        if not self.room:
            super()._enter(process, running, stored)
            return
        closings: list[Callable[[], None]] = []
        gone: list[Any] = []

        def proceed(left: list[Any]) -> None:
            if not process.alive or process.core.thief.running is not running:
                return
            if left:
                self.map_segment(process, left[0][0][0], lambda why: mapped(left, why))
            elif gone:
                self._finish(process, running, m.LOST, gone, [])
            else:
                self._execute(process, running, msgpack.unpackb(running.args), closings)

        def mapped(left: list[Any], why: str) -> None:
            value, key = left[0]
            if not process.alive or process.core.thief.running is not running:
                return
            if not why:
                closings.append(self._open(process, running, value, key))
            elif why == GONE:
                gone.append((key, value[0], value[2]))
            else:
                for close in closings:
                    close()
                self._finish(process, running, *FULL_ERROR, [])
                return
            proceed(left[1:])

        proceed(stored)

    def _execute(self, process: Any, running: Any, code: dict[str, Any], closings: list[Callable[[], None]]) -> None:
        if not self.room or code["kind"] != "big":
            super()._execute(process, running, code, closings)
            return

        def still() -> bool:
            return bool(process.alive and process.core.thief.running is running)

        def write(segment: int) -> None:
            if not still():
                if process.alive and segment:
                    process.free.append(segment)
                return
            for close in closings:
                close()
            if segment:
                self._finish(process, running, m.STORED, self.fill(process, segment), [])
            else:
                self._finish(process, running, *FULL_ERROR, [])

        self.at(code.get("seconds", 0.001), lambda: self.allocate(process, write) if still() else None)

    def put_stored(self, process: Process) -> Entry | None:
        """Put a large object, as `zmesh.put` does. Returns None if the store is full or the program has died."""
        replies: list[int] = []
        self.run_until(lambda: not process.alive or process.core.welcome is not None, 300.0)
        self.allocate(process, replies.append)
        self.run_until(lambda: bool(replies) or not process.alive, 300.0)
        if not process.alive or not replies[0]:
            return None
        entry: Entry = process.core.references.put(m.STORED, self.fill(process, replies[0]), [])
        return entry

    def look_at(self, process: Process, entry: Entry, seconds: float) -> str:
        """Read a resolved entry, and keep a view of it for `seconds`. Returns "" or the name of the error."""
        references = process.core.references
        ticket = process.core.locations.localize([entry])
        self.carry_out_all(process)
        if ticket is not None:
            self.run_until(lambda: not process.alive or ticket.status != m.PENDING, 300.0)
        status, place = process.core.locations.location(entry)
        if not process.alive or status != m.STORED:
            return str(place[0]) if process.alive and status == m.ERROR else ""
        replies: list[str] = []
        references.pin(entry)
        self.map_segment(process, place[0], replies.append)
        self.run_until(lambda: not process.alive or bool(replies), 300.0)
        if not process.alive:
            return ""
        process.views[place[0]] = process.views.get(place[0], 0) + 1

        def close() -> None:
            if process.alive:
                process.views[place[0]] -= 1
                references.unpin(entry)
                self.carry_out_all(process)

        self.at(0.0 if replies[0] else seconds, close)
        return {"": "", GONE: "ObjectLostError"}.get(replies[0], "StoreFullError")
