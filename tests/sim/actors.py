"""Actors in the simulator: a program that serves calls, and one that borrows a handle and calls.

`ActorCode` is mixed into UserCode (programs.py). A call's program is one of "work", "die" (kills the actor's process in
its first `times` incarnations), "hang", "exit", "stream" (items), "keep" (oids) and "give" (count). "keep" borrows refs
from its arguments, returns whether all could be read, and drops them when it finishes, after a random delay, or after
`holds` seconds. "give" puts objects and returns refs to them. "relay" (oids) calls the first of those actors with the
others, and does not wait for it.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from zmesh._core import effects as fx
from zmesh._core.records import Entry, Handle, Inputs, Task
from zmesh._wire import messages as m
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.actors import NAME_TAKE, Outlive

FAILURE = m.ERROR, ("ActorDiedError", "it has ended", {})


class ActorCode:
    """Runs actors; mixed into UserCode."""

    def create(
        self, process: Any, init: bytes, *, restarts: int = 0, cpus: float = 1, places: int = 1, node: bytes = b""
    ) -> Handle:
        """Create an actor, optionally on a given node. `init` is a program of kind "actor"."""
        job = process.peer if process.slot < 0 else process.core.thief.job
        shape = ({"CPU": int(cpus * m.UNIT)} if cpus else {}) | _on(node)
        options = {"max_calls": 1, "places": places}
        spec = process.core.new_spec(job, "A", shape, num_returns=-1, max_retries=restarts, options=options)
        handle: Handle = process.core.submission.new_actor(spec, init, None, 0, name="A", ordered=places == 1)
        process.core.submission.start_actor(handle, self.now)
        self.carry_out_all(process)
        return handle

    def keep(
        self,
        process: Any,
        init: bytes,
        name: str,
        *,
        restarts: int = 0,
        here: bool = True,
        inputs: Inputs | None = None,
        node: bytes = b"",
    ) -> Task:
        """Create a detached actor through an owner actor, as _runtime/session/detached.py does.

        The call returns [whether it was created, its ActorID]. Its inputs must already be promoted.

        Args:
            node: the preferred node.
        """
        references, inputs = process.core.references, inputs or Inputs()
        owner = self.owners.get(process.peer)
        if owner is None or owner.actor.failure is not None:
            code = msgpack.packb({"kind": "actor"})
            owner = self.create(process, code, restarts=-1, cpus=0, node=process.peer[:8])
            self.owners[process.peer] = owner
        deps, held = ([references.oid(entry) for entry in some] for some in (inputs.deps, inputs.held))
        there = [entry.status != m.PENDING for entry in inputs.deps]
        wanted = {"init": init, "name": name, "restarts": restarts, "node": node or (process.peer[:8] if here else b"")}
        code = msgpack.packb({"kind": "own", "deps": deps, "held": held, "there": there, **wanted})
        return self.call(process, owner, code, retries=-1, inputs=Inputs(held=[*inputs.deps, *inputs.held]))

    def _own(self, process: Any, call: Any, code: dict[str, Any]) -> None:
        core, references = process.core, process.core.references
        core.effects.append(fx.Send(core.node, Outlive()))
        deps, held = ([references.borrow(oid, caller=call.victim) for oid in code[some]] for some in ("deps", "held"))
        self._unpacked(process, call)
        there = [entry for entry, known in zip(deps, code["there"], strict=True) if known]
        late = [entry for entry in deps if entry not in there]
        for entry in there:
            core.fetch(entry)

        def still() -> bool:
            return self._under_way(process, call)

        def end(status: int, value: Any, inside: list[bytes]) -> None:
            core.call_finished(call, status, value, inside, 10, self.now)
            for entry in (*there, *held):
                references.drop(entry)
            self.when_here(process, late)

        def make() -> None:
            failure = next(filter(None, map(core.locations.adopt_copy, there)), None)
            if failure is not None:
                end(m.ERROR, (failure[0], f"the actor {code['name']!r} cannot be made: {failure[1]}", {}), [])
                return
            shape = {"CPU": m.UNIT}
            near = _on(code["node"])
            options = {"max_calls": 1, "places": 1}
            spec = core.new_spec(
                core.me, "A", shape | near, num_returns=-1, max_retries=code["restarts"], options=options,
                fallbacks=[shape] if near else [],
            )  # fmt: skip
            handle = core.submission.new_actor(spec, code["init"], Inputs(deps, held), 0, name="A", ordered=True)
            self.when(process, [core.nested.promote([handle])], lambda: take(handle), still)

        def take(handle: Handle) -> None:
            ticket = core.actors.ask_name(NAME_TAKE, "ns", code["name"], references.oid(handle), b"told")
            self.when(process, [ticket], lambda: taken(handle, ticket.value[2]), still)

        def taken(handle: Handle, oid: bytes) -> None:
            if oid == references.oid(handle):
                core.submission.start_actor(handle, self.now)
                core.actors.keep(handle)
                give(handle, oid, made=True)
                return
            found, ticket = core.nested.claim_by_id(oid)
            self.when(process, [ticket], lambda: claimed(handle, found, oid, ticket), still)

        def claimed(handle: Handle, found: Entry, oid: bytes, ticket: Entry) -> None:
            if ticket.status == m.ERROR:
                core.nested.unclaim(found)
                self.at(0.1, lambda: still() and (take(handle), self.carry_out_all(process)))
                return
            core.actors.abandon(handle, "another has its name")
            references.drop(handle)
            give(found, oid, made=False)

        def give(entry: Entry, oid: bytes, *, made: bool) -> None:
            core.give(call, [entry])
            end(m.INLINE, msgpack.packb([made, oid]), [oid])
            references.drop(entry)

        def local() -> None:
            ticket = core.locations.localize(there)
            self.when(process, [ticket] if ticket is not None else [], make, still)

        self.carry_out_all(process)
        self.when(process, there, local, still)

    def when_here(self, process: Any, entries: list[Entry]) -> None:
        """Copy pending arguments to this host when they become ready, and then drop the refs to them."""
        core = process.core

        def stay(entry: Entry) -> None:
            failure = core.locations.adopt_copy(entry)
            if failure is not None:
                core.effects.append(fx.Warn("test.argument", f"an argument is not on this host: {failure[1]}"))
            core.references.drop(entry)

        def bring(entry: Entry) -> None:
            core.locations.when_local([entry], lambda: stay(entry))

        for entry in entries:
            core.fetch(entry)
            self.when(process, [entry], lambda entry=entry: bring(entry), lambda: process.alive)

    def call(
        self,
        process: Any,
        handle: Entry,
        code: bytes,
        *,
        retries: int = 0,
        inputs: Inputs | None = None,
        returns: int = 1,
        ordered: bool = True,
        backpressure: int = 0,
    ) -> Task:
        """Call an actor."""
        core = process.core
        job = process.peer if process.slot < 0 else core.thief.job
        key = (process.peer, retries, returns, backpressure)
        spec = self.method_specs.get(key)
        if spec is None:
            options = {"method": "m", "backpressure": backpressure}
            spec = core.new_spec(job, "A.m", {}, num_returns=returns, max_retries=retries, options=options)
            self.method_specs[key] = spec
        actor = core.actors.find(handle, "A", ordered=ordered)
        task: Task = core.submission.call(actor, handle, spec, code, inputs, 0, self.now)
        self.carry_out_all(process)
        return task

    def _live(self, process: Any, running: Any, code: dict[str, Any], end: Callable[..., None]) -> None:
        """Run an actor's constructor, which takes `seconds`, and then serve calls or fail."""
        self.lives[running.victim, running.seq] = True

        def made() -> None:
            if not process.alive or process.core.thief.running is not running:
                return
            if running.attempt < code.get("dies", 0):
                self.kill(process, 3 << 8)
            elif code.get("fails"):
                end(m.ERROR, ("ActorDiedError", "its __init__ raised", {}), [])
            else:
                lent = {"CPU": m.UNIT} if code.get("lends", True) else {}
                process.core.serve({"": running.spec.options["places"]}, lent, b"", self.now)
                self.carry_out_all(process)

        self.at(code.get("seconds", 0.001), made)

    def _advance_actor(self, process: Any) -> bool:
        """Start an actor's next call, or let it exit. Returns whether anything happened."""
        core = process.core
        if self.now < process.stopped_until:
            return False
        call = core.next_call(self.now)
        if call is not None:
            self.call_starts.append((process.peer, call.victim, call.seq, call.attempt))
            box = self.host_of(process).boxes[process.slot]
            box.caller, box.call = call.victim, call.seq
            self._run_call(process, call, msgpack.unpackb(call.args))
            return True
        if core.server.retired and core.server.idle and core.server.failure is None:
            self._end_actor(process)
            return True
        return bool(core.effects)

    def _end_actor(self, process: Any) -> None:
        core = process.core
        running = core.thief.running
        core.actor_ended(FAILURE, self.now)
        self._finish(process, running, m.END, running.items, [])

    def _run_call(self, process: Any, call: Any, code: dict[str, Any]) -> None:
        core = process.core
        stored = [(value, key) for status, value, key in call.deps if status == m.STORED]
        if any(self._is_gone(process, value[0]) for value, _ in stored):
            core.call_finished(call, m.ERROR, ("ObjectLostError", "its data is lost", {}), [], 10, self.now)
            self.carry_out_all(process)
            return
        closings = [self._open(process, call, value, key) for value, key in stored]

        def end() -> None:
            if not process.alive or core.server.running.get((call.victim, call.seq)) is not call:
                return
            if self.now < process.stopped_until:
                self.at(process.stopped_until - self.now, end)
                return
            for close in closings:
                if self.rng.random() < 0.7:
                    close()
                else:
                    self.at(self.rng.uniform(0.0, 0.3), close)
            if code["kind"] == "die" and core.thief.running.attempt < code["times"]:
                self.kill(process, 3 << 8)
                return
            if code["kind"] == "exit":
                core.call_finished(call, *FAILURE, [], 10, self.now)
                self._end_actor(process)
                return
            value = msgpack.packb([code.get("value"), core.thief.running.attempt])
            core.call_finished(call, m.INLINE, value, [], 10, self.now)
            self.carry_out_all(process)

        if code["kind"] == "keep" and "unpacks" in code:
            self.at(code["unpacks"], lambda: self._keep_refs(process, call, code))
            return
        if code["kind"] == "stream":
            self._stream_call(process, call, code, end)
        elif code["kind"] == "keep":
            self._keep_refs(process, call, code)
        elif code["kind"] == "own":
            self._own(process, call, code)
            return
        elif code["kind"] == "give":
            self._give_refs(process, call, code["count"])
        elif code["kind"] == "relay" and code["oids"]:
            first, *others = (core.references.borrow(oid, caller=call.victim) for oid in code["oids"])
            onward = msgpack.packb(code | {"oids": code["oids"][1:]})
            for entry in (self.call(process, first, onward, inputs=Inputs(held=list(others))), first, *others):
                core.references.drop(entry)
            self.at(0.0, end)
        elif code["kind"] != "hang":
            self.at(code.get("seconds", 0.0005), end)
        self._unpacked(process, call)

    def _unpacked(self, process: Any, call: Any) -> None:
        call.unpacked = True
        process.core.dead_callers.count()

    def _under_way(self, process: Any, call: Any) -> bool:
        return bool(process.alive and process.core.server.running.get((call.victim, call.seq)) is call)

    def _keep_refs(self, process: Any, call: Any, code: dict[str, Any]) -> None:
        if not self._under_way(process, call):
            return
        core = process.core
        entries = [core.references.borrow(oid, caller=call.victim) for oid in code["oids"]]
        self._unpacked(process, call)
        for entry in entries:
            core.fetch(entry)

        def drop() -> None:
            if process.alive:
                for entry in entries:
                    core.references.drop(entry)
                self.carry_out_all(process)

        def done() -> None:
            late = self.rng.random() < 0.5 or "holds" in code
            all_readable = all(entry.status in (m.INLINE, m.STORED) for entry in entries)
            if not late:
                drop()
            core.call_finished(call, m.INLINE, msgpack.packb([all_readable, 0]), [], 10, self.now)
            if late:
                self.at(code.get("holds", self.rng.uniform(0.0, 0.3)), drop)

        self.carry_out_all(process)
        self.when(process, entries, done, lambda: self._under_way(process, call))

    def _give_refs(self, process: Any, call: Any, count: int) -> None:
        core = process.core
        entries = [core.references.put(m.STORED, self.write(process, i), []) for i in range(count)]
        oids = [core.references.oid(entry) for entry in entries]

        def promoted() -> None:
            core.give(call, entries)
            core.call_finished(call, m.INLINE, msgpack.packb([oids, 0]), oids, 10, self.now)
            for entry in entries:
                core.references.drop(entry)

        ticket = core.nested.promote(entries)
        self.carry_out_all(process)
        self.when(process, [ticket], promoted, lambda: self._under_way(process, call))

    def _stream_call(self, process: Any, call: Any, code: dict[str, Any], end: Callable[[], None]) -> None:
        del end
        core = process.core

        def step() -> None:
            if not process.alive or core.server.running.get((call.victim, call.seq)) is not call:
                return
            if call.stopped is not None or call.items == code["items"]:
                core.call_finished(call, call.stopped or m.END, call.items, [], 10, self.now)
            else:
                if call.may_yield():
                    core.item(call, m.INLINE, msgpack.packb(call.items), [], self.now)
                self.at(0.001, step)
            self.carry_out_all(process)

        self.at(0.001, step)

    def _use(
        self, process: Any, running: Any, code: dict[str, Any], still: Callable[[], bool], end: Callable[..., None]
    ) -> None:
        """Run a task that borrows a handle, waits for its calls, and drops it at once or after a delay."""
        del running
        core = process.core
        handle = core.references.borrow(code["oid"])

        def drop() -> None:
            if process.alive:
                core.references.drop(handle)
                self.carry_out_all(process)

        def begin() -> None:
            if not still():
                drop()
                return
            passed = [core.references.borrow(oid) for oid in code.get("passes", ())]
            tasks = [
                self.call(process, handle, call, retries=code.get("retries", 0), inputs=Inputs(held=list(passed)))
                for call in code["calls"]
            ]
            for entry in passed:
                core.references.drop(entry)
            core.blocking.begin(self.now)

            def done() -> None:
                core.blocking.end()
                values = [msgpack.unpackb(task.value)[0] if task.status == m.INLINE else None for task in tasks]
                for task in tasks:
                    core.references.drop(task)
                keep = self.rng.random() < 0.5
                if not keep:
                    drop()
                end(m.INLINE, msgpack.packb(values), [])
                if keep:
                    self.at(self.rng.uniform(0.0, 0.3), drop)

            self.carry_out_all(process)
            self.when(process, tasks, done, still)

        self.at(code.get("seconds", 0.001), begin)

    def check_order(self) -> None:
        """Check that in each incarnation, each caller's calls started in submission order and at most once."""
        last: dict[tuple[PeerID, PeerID], int] = {}
        for worker, caller, seq, _ in self.call_starts:
            assert last.get((worker, caller), 0) < seq, f"seed {self.seed}: call {seq} out of order\n{self.tail()}"
            last[worker, caller] = seq


def _on(node: bytes) -> dict[str, int]:
    """Return the shape constraint that pins a task to `node`, or {} if no node is given."""
    return {f"node:{node.hex()}": 1} if node else {}
