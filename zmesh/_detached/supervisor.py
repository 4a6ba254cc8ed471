"""The supervisor actor, which replicates records on one host, and recreates the actors and groups assigned to it."""

import contextlib
import logging
import threading
import time
from dataclasses import dataclass
from typing import Any

from zmesh import _system
from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh._core.actors.directory import OWNER_EXITED
from zmesh._core.effects import Send
from zmesh._core.records import Actor
from zmesh._core.shapes import group_of
from zmesh._detached import durable, orders
from zmesh._detached.durable import Durable, DurableActor, DurableGroup
from zmesh._detached.lookup import Lookup, supervisor_name
from zmesh._detached.table import DetachedTable
from zmesh._jobs.manager import BUSY_INTERVAL_S, HANDOVER_TIMEOUT_S, MIN_INTERVAL_S, POLL_INTERVAL_S
from zmesh._jobs.runner import NoStore
from zmesh._replication.peers import Peers
from zmesh._replication.record import COPIES, RUNNING, Run
from zmesh._replication.table import Member, SyncReply
from zmesh._runtime.output.detached_log import DetachedLog
from zmesh._runtime.session.detached import ActorRequest, GroupRequest, suitable_hosts
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import current
from zmesh._wire.ids import detached_key, home_of, is_durable
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.actors import SUPERSEDED, SUPERVISORS, KillActor
from zmesh.exceptions import ConfigError, MeshError
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

COPY_TIMEOUT_S = 20.0  # how long to wait for other hosts to start their supervisors and store a record
START_TIMEOUT_S = 30.0  # how long to retry a start, for example while the previous instance still has the name
GROUP_REMOVED = "ActorPlacementGroupRemovedError"

_log = logging.getLogger("zmesh.detached")


@dataclass(slots=True)
class _Instance:
    """An actor or placement group that this node manages. All fields are empty while it is starting.

    Attributes:
        actor: The actor's state in the core.
        ref: A reference that keeps the actor's handle alive.
        group: The ID of the placement group.
    """

    actor: Actor | None = None
    ref: ObjectRef[Any] | None = None
    group: bytes = b""


@own_work
class Supervisor:
    """The supervisor actor. A background thread steps the table; one lock guards all state."""

    def __init__(self) -> None:
        _system.set_oom_score(0)  # do not be the OOM killer's first choice, which workers normally are
        self._session = current()
        self._core = self._session.core
        self._core.actors.relocate = None  # observe each instance's death, instead of following it to its successor
        self._me: str = get_runtime_context().get_node_id()
        self._table = DetachedTable(self._me, self._suitable)
        self._changed = threading.Condition()
        self._peers = Peers(self._me, self._table, self._changed, ensure_supervisor, self._wake)
        self._members: dict[str, Member] = {}
        self._instances: dict[Run, _Instance] = {}
        self._pinned: dict[str, list[ObjectRef[Any]]] = {}  # pins the objects in each record's arguments
        self._is_step_requested = self._has_unacknowledged_updates = self._has_handed_over = False
        threading.Thread(target=self._step_forever, daemon=True).start()

    # Remote methods.

    def add_actor(self, actor_id: bytes, request: ActorRequest, deps: orders.Refs, held: orders.Refs) -> str:
        """Replicate a new actor of this node. Return "", or why that is impossible."""
        if all(request.ready_deps):
            return self._add_actor(actor_id, request, deps, held)
        threading.Thread(target=self._add_actor, args=(actor_id, request, deps, held), daemon=True).start()
        return ""

    def add_group(self, request: GroupRequest) -> None:
        """Replicate a new group of this node."""
        self._add(durable.new_group(request, self._me, time.time()), _Instance(group=request.group))

    def merge(self, records: list[Durable], sender: str) -> SyncReply[Durable]:
        """Merge records from another host; see `ReplicatedTable.merge`."""
        with self._changed:
            if not self._table.is_probe(records, sender):
                self._wake()
            return self._table.merge(records, sender)

    def request(self, id_or_name: str | tuple[str, str], *, stop: bool = False) -> list[Durable]:
        """Look up records; see `DetachedTable.request`."""
        with self._changed:
            if records := self._table.request(id_or_name, time.time(), stop=stop):
                self._wake()
            return records

    def __zmesh_save__(self) -> None:
        """If this host is leaving, delay it until its actors elsewhere are drained and other hosts have the records."""
        seconds = get_runtime_context().leaving_in()
        if seconds is None or self._has_handed_over:
            return
        self._has_handed_over = True
        with self._changed:
            self._step()
            with self._session.reactor.turn():
                for instance in self._instances.values():
                    if instance.actor is not None:
                        self._core.actors.drain(instance.actor, seconds)
            self._wake()
            self._changed.wait_for(lambda: not self._core.actors.draining, seconds)
            live = [key for key, record in self._table.records.items() if not record.is_finished]
            self._changed.wait_for(lambda: all(self._has_copies(key, 2) for key in live), COPY_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_unacknowledged_updates, HANDOVER_TIMEOUT_S)

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing, because a restarted supervisor gets its records from its peers."""

    # Replication.

    def _add_actor(self, actor_id: bytes, request: ActorRequest, deps: orders.Refs, held: orders.Refs) -> str:
        now = time.time()
        try:
            package, pinned_ids = orders.pack(self._session, request, deps, held)
        except MeshError as error:
            warn(
                "detached.cannot_move",
                f"the detached actor {request.full_name[1]!r} cannot move to another node: {error}",
            )
            return str(error)
        instance = self._watch_actor(self._pin(actor_id))
        self._add(durable.new_actor(actor_id, request, package, pinned_ids, self._me, now), instance)
        return ""

    def _add(self, record: Durable, instance: _Instance) -> None:
        with self._changed:
            if record.id not in self._table.records:
                self._table.merge([record])
                self._instances[record.run] = instance
            self._step()
            self._wake()
            self._changed.wait_for(lambda: self._has_copies(record.id, COPIES), COPY_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_unacknowledged_updates, HANDOVER_TIMEOUT_S)

    def _has_copies(self, key: str, count: int) -> bool:
        return self._table.copies(key) >= min(count, len(self._members.keys() - self._peers.unusable()))

    def _pin(self, oid: bytes) -> ObjectRef[Any]:
        with self._session.reactor.turn():
            return ObjectRef(self._core.nested.claim_by_id(oid)[0], self._session)

    def _pin_arguments(self, record: Durable) -> list[ObjectRef[Any]]:
        return [self._pin(oid) for oid in record.order.pinned_ids]

    def _suitable(self, record: Durable) -> tuple[list[str], dict[str, float]]:
        hosts, needs = suitable_hosts(record.order.shapes, self._core.victim.totals)
        return [host.hex() for host in hosts], needs

    # The background thread.

    def _wake(self) -> None:
        self._is_step_requested = True
        self._changed.notify_all()

    def _step_forever(self) -> None:
        pause_s = MIN_INTERVAL_S
        while True:
            with self._changed:
                self._is_step_requested = False
                try:
                    self._step()
                except MeshError as error:  # the node is busy or shutting down
                    _log.debug("%s", error)
                except Exception:  # all records depend on this thread, so it must survive
                    _log.exception("unexpected error in the supervisor; retrying shortly")
                is_busy = self._peers.is_busy or self._has_handed_over
                pause_s = min(2 * pause_s, BUSY_INTERVAL_S if is_busy else POLL_INTERVAL_S)
                if self._changed.wait_for(lambda: self._is_step_requested, pause_s):
                    pause_s = MIN_INTERVAL_S

    def _step(self) -> None:
        self._members = self._peers.members()
        self._peers.receive()
        self._adopt_running()
        has_groups = any(instance.group for instance in self._instances.values())
        groups = self._session.status()["placement_groups"] if has_groups else {}
        now = time.time()
        for run, instance in list(self._instances.items()):
            if instance.actor is not None:
                self._poll_actor(run, instance.actor, now)
            elif instance.group:
                self._poll_group(run, groups.get(instance.group.hex()), now)
        actions = self._table.step(self._members, self._instances, now, unusable=self._peers.unusable())
        for run in actions.stop:
            self._terminate(self._instances[run], superseded=False)
        for run in actions.kill:
            self._log_superseded(run)
            self._terminate(self._instances.pop(run), superseded=True)
        for record in actions.start:
            self._instances[record.run] = _Instance()
            threading.Thread(target=self._start, args=(record,), daemon=True).start()
        self._pinned = {
            key: self._pinned[key] if key in self._pinned else self._pin_arguments(record)
            for key, record in self._table.records.items()
            if not record.is_finished
        }
        self._has_unacknowledged_updates = bool(actions.send)
        self._peers.send(actions.send, self._members, now)
        self._changed.notify_all()

    # Instances.

    def _poll_actor(self, run: Run, actor: Actor, now: float) -> None:
        with self._session.reactor.lock:
            version, failure = actor.version, actor.failure
        if failure is None:
            self._table.on_progress(run, actor_id=actor.oid, owner_restarts=max(0, version) // 2)
            return
        why = failure[1][1].split(" is dead: ", 1)[-1] if failure[0] == ERROR else "an argument of its __init__ failed"
        if why == OWNER_EXITED:  # the next step of the table restarts it
            del self._instances[run]
        elif failure[0] == ERROR and failure[1][0] == GROUP_REMOVED and self._is_in_durable_group(run):
            self._on_ended(run, SUPERSEDED, now)  # the group may only be unreachable; `_start` checks that
        else:
            self._on_ended(run, why, now)

    def _is_in_durable_group(self, run: Run) -> bool:
        record = self._table.records.get(run.id)
        return record is not None and bool(_group_of(record))

    def _poll_group(self, run: Run, row: dict[str, Any] | None, now: float) -> None:
        if row is None or row["state"] == "REMOVED":
            self._on_ended(run, row["why"] if row else "it was removed", now)
        elif any(row["bundles_to_node_id"].values()):
            self._table.on_progress(run, bundle_nodes=row["bundles_to_node_id"])

    def _on_ended(self, run: Run, why: str, now: float) -> None:
        if why == SUPERSEDED:
            self._log_superseded(run)
            self._table.on_superseded(run, now)
        else:
            self._table.on_failed(run, why, now)
        self._instances.pop(run, None)

    def _log_superseded(self, run: Run) -> None:
        """Record in detached.log that an actor of this node is stopped in favor of another instance."""
        record, actor = self._table.records.get(run.id), self._instances.get(run, _Instance()).actor
        if record is not None and actor is not None and not record.stop:
            DetachedLog(self._session.information["run_dir"]).write(
                f"zmesh: {time.strftime('%Y-%m-%d %H:%M:%S')}: this node's instance of the detached actor "
                f"{record.order.name!r} ({actor.oid.hex()}) is stopped, because the rest of the mesh "
                "considered it dead, as in a partition. The changes to its state since then are lost\n"
            )

    def _terminate(self, instance: _Instance, *, superseded: bool) -> None:
        with self._session.reactor.turn() as now:
            if instance.actor is not None:
                self._core.actors.kill(instance.actor, now, no_restart=True, superseded=superseded)
            elif instance.group:
                self._core.groups.remove(instance.group, superseded=superseded)

    def _watch_actor(self, ref: ObjectRef[Any]) -> _Instance:
        with self._session.reactor.turn():
            self._core.actors.set_current_id(ref.binary())
            return _Instance(self._core.actors.find(ref._entry, "detached actor", ordered=False), ref)

    def _start(self, record: Durable) -> None:
        instance, why, timeout_s = None, "its host died, and it has no restarts left", START_TIMEOUT_S
        if not self._wait_for_group(record):
            why, timeout_s = "its placement group was removed", 0.0
        run, deadline = record.run, time.monotonic() + timeout_s
        may_start = not isinstance(record, DurableActor) or record.restarts_left >= 0
        while instance is None and may_start and run in self._instances and time.monotonic() < deadline:
            try:
                instance = self._start_instance(record)
            except Exception as error:
                why = f"it could not be recreated on another node: {error}"
                time.sleep(POLL_INTERVAL_S)
        with self._changed:
            if instance is None:
                self._on_ended(run, why, time.time())
            else:
                self._instances[run] = instance  # if it is obsolete by now, the next step ends it
                self._table.on_started(run, time.time())
            self._wake()

    def _wait_for_group(self, record: Durable) -> bool:
        """Wait until an actor's placement group has a coordinator. Return False if the group has been removed.

        The lookup also counts as a request, without which a minority of the hosts would not move the group.
        """
        group = _group_of(record)
        with contextlib.suppress(MeshError):  # the node is shutting down
            node = Lookup(self._session).locate_group(group) if group else None
            if node:
                row = self._session.status(COPY_TIMEOUT_S, node.hex())["placement_groups"].get(group.hex())
                return row is not None and row["state"] != "REMOVED"
            return node is None
        return True

    def _start_instance(self, record: Durable) -> _Instance:
        if isinstance(record, DurableActor):
            return self._start_actor(record)
        assert isinstance(record, DurableGroup)
        return self._start_group(record)

    def _start_actor(self, record: DurableActor) -> _Instance:
        session, detached = self._session, self._session.actors.detached
        request, deps, held = orders.unpack(session, record.order.package or b"")
        spec = request.spec
        spec["shape"], *spec["fallbacks"] = request.shapes
        spec["max_retries"] = record.restarts_left if spec["max_retries"] > 0 else -1
        spec["options"]["actor"]["earlier_attempts"] = record.run.attempt
        request = request._replace(ready_deps=[True] * len(deps), fits_now=False)
        # Each actor needs a new owner, because the owner adopts the settings of the program that created the actor.
        owner = detached.new_owner(bytes.fromhex(self._me))
        try:
            ref, _, created, _ = detached.call(owner, "make", request, deps, held)
        finally:
            with session.reactor.turn():
                self._core.references.drop(owner)
        if created:
            return self._watch_actor(ref)
        # If a previous instance of this actor still has the name, kill that instance, so that a retry can succeed.
        if detached_key(ref.binary()) == request.key and record.run in self._instances:
            with session.reactor.turn():
                kill = KillActor(ref.binary(), no_restart=True, superseded=True)
                self._core.effects.append(Send(home_of(kill.actor), kill))
        raise ConfigError("another actor has its name")

    def _start_group(self, record: DurableGroup) -> _Instance:
        group, name, strategy, bundles, description = record.request()
        nodes = [bytes.fromhex(record.bundle_nodes.get(index, "")) for index in range(len(bundles))]
        with self._session.reactor.turn():
            self._core.groups.relocated(group, bytes.fromhex(self._me))
            ticket = self._core.groups.create(group, b"", name, strategy, bundles, description, nodes)
        self._session.redeem(ticket)
        return _Instance(group=group)

    def _adopt_running(self) -> None:
        """Watch the instances that already run on this node. A restarted supervisor learns of them from its peers."""
        for record in self._table.records.values():
            run = record.run
            if (record.node, record.state) == (self._me, RUNNING) and run not in self._instances:
                if isinstance(record, DurableGroup):
                    group = record.request().group
                    with self._session.reactor.turn():
                        self._core.groups.relocated(group, bytes.fromhex(self._me))
                    self._instances[run] = _Instance(group=group)
                elif isinstance(record, DurableActor) and record.actor_id:
                    self._instances[run] = self._watch_actor(self._pin(record.actor_id))


def _group_of(record: Durable) -> bytes:
    """Return the durable placement group in which the actor of a record runs, or b""."""
    group = group_of(record.order.shapes[0]) if record.order.shapes else b""
    return group if group and is_durable(group) else b""


def ensure_supervisor(node: str) -> Any:
    """Return the supervisor of a host, creating it if necessary."""
    options: dict[str, Any] = {
        "lifetime": "detached",
        "get_if_exists": True,
        "scheduling_strategy": NodeAffinitySchedulingStrategy(node),
        "num_cpus": 0,
        "max_concurrency": 64,
        "checkpoint": NoStore(),
        "max_restarts": -1,
        "max_task_retries": -1,  # all methods are idempotent
    }
    return remote(Supervisor).options(name=supervisor_name(node), namespace=SUPERVISORS, **options).remote()
