"""The supervisor actor, which replicates records on one host, and recreates the actors and groups assigned to it.

It is to them what the job manager is to jobs. It is a separate actor because the job managers of earlier releases would
run its records as commands.
"""

import contextlib
import json
import logging
import pickle
import threading
import time
from dataclasses import dataclass
from typing import Any

from zmesh import _system
from zmesh._base.validation import INT32_MAX
from zmesh._core.actors.directory import OWNER_EXITED
from zmesh._core.effects import Send
from zmesh._core.records import Actor
from zmesh._core.shapes import group_of
from zmesh._detached import orders
from zmesh._detached.records import Records, record_id, record_name, supervisor_name
from zmesh._detached.table import ACTOR, GROUP, DetachedTable, restarts_left
from zmesh._jobs.job_table import Member, Run, SyncReply
from zmesh._jobs.manager import BUSY_INTERVAL_S, HANDOVER_TIMEOUT_S, MIN_INTERVAL_S, POLL_INTERVAL_S
from zmesh._jobs.peers import Peers
from zmesh._jobs.record import COPIES, RUNNING, Order, Record
from zmesh._jobs.runner import NoStore
from zmesh._runtime.session.detached import can_supervise, suitable_hosts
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
START_TIMEOUT_S = 30.0  # how long to retry, for example while the previous instance still has the name
GROUP_REMOVED = "ActorPlacementGroupRemovedError"

_log = logging.getLogger("zmesh.detached")


@dataclass(slots=True)
class _Instance:
    """An actor, with a ref that holds its handle, or a group of this node. It is neither while it is starting."""

    actor: Actor | None = None
    ref: ObjectRef[Any] | None = None
    group: bytes = b""


class Supervisor:
    """The supervisor actor. A background thread steps the table; one lock guards all state."""

    def __init__(self) -> None:
        _system.set_oom_score(0)  # as for owners
        self._session = current()
        self._core = self._session.core
        self._core.actors.relocate = None  # it must see the end of each instance
        self._me: str = get_runtime_context().get_node_id()
        self._table = DetachedTable(self._me, self._suitable)
        self._changed = threading.Condition()
        self._peers = Peers(self._me, self._table, self._changed, ensure_supervisor, self._wake)
        self._members: dict[str, Member] = {}
        self._instances: dict[Run, _Instance] = {}
        self._nested: dict[str, list[ObjectRef[Any]]] = {}  # {record: the refs among its arguments}
        self._news = self._has_news_for_others = self._has_handed_over = False
        threading.Thread(target=self._serve, daemon=True).start()

    # Remote methods. Supervisors and programs of different releases call them.

    def add(self, one: bytes, order: dict[str, Any], deps: orders.Refs, held: orders.Refs) -> str:
        """Replicate a new actor or group of this node. Return "", or why that is impossible."""
        if all(order.get("there", ())):
            return self._add(one, order, deps, held)
        threading.Thread(target=self._add, args=(one, order, deps, held), daemon=True).start()  # arguments are pending
        return ""

    def merge(self, records: list[Record], sender: str) -> SyncReply:
        """Merge records from another host; see `JobTable.merge`."""
        with self._changed:
            if not self._table.is_probe(records, sender):
                self._wake()
            return self._table.merge(records, sender)

    def request(self, wanted: str, *, stop: bool = False) -> list[Record]:
        """Look up records; see `DetachedTable.request`."""
        with self._changed:
            if records := self._table.request(wanted, time.time(), stop=stop):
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
            live = [key for key, record in self._table.records.items() if not record.over]
            self._changed.wait_for(lambda: all(self._has_copies(key, 2) for key in live), COPY_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_news_for_others, HANDOVER_TIMEOUT_S)

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing, because its peers send it the records."""

    # Records.

    def _add(self, one: bytes, order: dict[str, Any], deps: orders.Refs, held: orders.Refs) -> str:
        key, name, now = record_id(one), record_name(order["called"]), time.time()
        if "group" in order:
            instance = _Instance(group=one)
            fixed = Order(key, name, GROUP, INT32_MAX, 0, package=pickle.dumps(order), submitted_s=now)
        else:
            try:
                package, nested = orders.pack(self._session, order, deps, held)
            except MeshError as error:
                _log.warning("the detached actor %r cannot move to another node: %s", order["called"][1], error)
                return str(error)
            instance = self._watch(self._hold(one))
            restarts = order["spec"]["max_retries"] if order["spec"]["max_retries"] > 0 else INT32_MAX
            metadata = {"shapes": json.dumps(order["shapes"]), "nested": " ".join(oid.hex() for oid in nested)}
            home = order.get("home", "")
            fixed = Order(key, name, ACTOR, restarts, 0, package=package, home=home, metadata=metadata, submitted_s=now)
        with self._changed:
            if key not in self._table.records:
                output = b"" if instance.group else one
                self._table.merge([Record(fixed, node=self._me, state=RUNNING, started_s=now, output=output)])
                self._instances[key, 0] = instance
            self._step()
            self._wake()
            self._changed.wait_for(lambda: self._has_copies(key, COPIES), COPY_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_news_for_others, HANDOVER_TIMEOUT_S)
        return ""

    def _has_copies(self, key: str, count: int) -> bool:
        return self._table.copies(key) >= min(count, len(self._members.keys() - self._peers.unusable()))

    def _hold(self, oid: bytes) -> ObjectRef[Any]:
        with self._session.reactor.turn():
            return ObjectRef(self._core.nested.claim_by_id(oid)[0], self._session)

    def _suitable(self, record: Record) -> tuple[list[str], dict[str, float]]:
        hosts, needs = suitable_hosts(json.loads(record.order.metadata.get("shapes", "[]")), self._core.victim.totals)
        return [host.hex() for host in hosts], needs

    # The background thread.

    def _wake(self) -> None:
        self._news = True
        self._changed.notify_all()

    def _serve(self) -> None:
        pause_s = MIN_INTERVAL_S
        while True:
            with self._changed:
                self._news = False
                try:
                    self._step()
                except MeshError as error:  # the node is busy or shutting down
                    _log.debug("%s", error)
                except Exception:  # all records depend on this thread, so it must survive
                    _log.exception("unexpected error in the supervisor; retrying shortly")
                is_busy = self._peers.is_busy or self._has_handed_over
                pause_s = min(2 * pause_s, BUSY_INTERVAL_S if is_busy else POLL_INTERVAL_S)
                if self._changed.wait_for(lambda: self._news, pause_s):
                    pause_s = MIN_INTERVAL_S

    def _step(self) -> None:
        self._members = self._peers.members(can_supervise)
        self._peers.receive()
        self._resume()
        has_groups = any(instance.group for instance in self._instances.values())
        groups = self._session.status()["placement_groups"] if has_groups else {}
        now = time.time()
        for run, instance in list(self._instances.items()):
            if instance.actor is not None:
                self._follow_actor(run, instance.actor, now)
            elif instance.group:
                self._follow_group(run, groups.get(instance.group.hex()), now)
        actions = self._table.step(self._members, self._instances, now, unusable=self._peers.unusable())
        for run in actions.stop:
            self._end(self._instances[run], superseded=False)
        for run in actions.kill:
            self._end(self._instances.pop(run), superseded=True)
        for record in actions.start:
            self._instances[record.job_id, record.attempt] = _Instance()
            threading.Thread(target=self._start, args=(record,), daemon=True).start()
        self._nested = {
            key: self._nested.get(key) or [self._hold(bytes.fromhex(oid)) for oid in nested.split()]
            for key, record in self._table.records.items()
            if not record.over and (nested := record.order.metadata.get("nested"))
        }
        self._has_news_for_others = bool(actions.send)
        self._peers.send(actions.send, self._members, now)
        self._changed.notify_all()

    # Instances.

    def _follow_actor(self, run: Run, actor: Actor, now: float) -> None:
        with self._session.reactor.lock:
            version, failure = actor.version, actor.failure
        if failure is None:
            self._update(run, actor.oid, max(0, version) // 2)
            return
        why = failure[1][1].split(" is dead: ", 1)[-1] if failure[0] == ERROR else "an argument of its __init__ failed"
        if why == OWNER_EXITED:  # the next step of the table restarts it
            del self._instances[run]
        elif failure[0] == ERROR and failure[1][0] == GROUP_REMOVED and _group_of(self._table.records.get(run[0])):
            self._ended(run, SUPERSEDED, now)  # the group may only be out of reach, which `_start` finds out
        else:
            self._ended(run, why, now)

    def _follow_group(self, run: Run, row: dict[str, Any] | None, now: float) -> None:
        if row is None or row["state"] == "REMOVED":
            self._ended(run, row["why"] if row else "it was removed", now)
        else:
            # Each node is listed once, because the outputs of earlier attempts are kept only up to 64 KiB.
            places: dict[str, list[int]] = {}
            for index, node in row["bundles_to_node_id"].items():
                places.setdefault(node, []).append(index)
            if any(places):
                self._update(run, json.dumps(places, separators=(",", ":")).encode(), 0)

    def _update(self, run: Run, output: bytes, written: int) -> None:
        record = self._table.records.get(run[0])
        if record is not None and (record.output, record.written) != (output, written):
            self._table.on_output(run, output, written)

    def _ended(self, run: Run, why: str, now: float) -> None:
        self._instances.pop(run, None)
        if why == SUPERSEDED:
            self._table.on_superseded(run, now)
        else:
            self._table.on_failed(run, why, now)

    def _end(self, instance: _Instance, *, superseded: bool) -> None:
        with self._session.reactor.turn() as now:
            if instance.actor is not None:
                self._core.actors.kill(instance.actor, now, no_restart=True, superseded=superseded)
            elif instance.group:
                self._core.groups.remove(instance.group, superseded=superseded)

    def _watch(self, ref: ObjectRef[Any]) -> _Instance:
        with self._session.reactor.turn():
            self._core.actors.set_current_id(ref.binary())
            return _Instance(self._core.actors.find(ref._entry, "detached actor", ordered=False), ref)

    def _start(self, record: Record) -> None:
        instance, why, timeout_s = None, "its host died, and it has no restarts left", START_TIMEOUT_S
        if not self._wait_for_group(record):
            why, timeout_s = "its placement group was removed", 0.0
        run, deadline = (record.job_id, record.attempt), time.monotonic() + timeout_s
        while (
            instance is None and restarts_left(record) >= 0 and run in self._instances and time.monotonic() < deadline
        ):
            try:
                instance = self._start_actor(record) if record.order.command == ACTOR else self._start_group(record)
            except Exception as error:
                why = f"it could not be recreated on another node: {error}"
                time.sleep(POLL_INTERVAL_S)
        with self._changed:
            if instance is None:
                self._ended(run, why, time.time())
            else:
                self._instances[run] = instance  # if it is obsolete by now, the next step ends it
                self._table.on_started(run, time.time())
            self._wake()

    def _wait_for_group(self, record: Record) -> bool:
        """Wait until an actor's group has a coordinator, or return False. A minority moves it only on request."""
        group, records = _group_of(record), Records(self._session)
        with contextlib.suppress(MeshError):  # the node is shutting down
            node = records.locate_group(group) if group else None
            if node:
                row = self._session.status(COPY_TIMEOUT_S, node.hex())["placement_groups"].get(group.hex())
                return row is not None and row["state"] != "REMOVED"
            return node is None
        return True

    def _start_actor(self, record: Record) -> _Instance:
        session, detached = self._session, self._session.actors.detached
        order, deps, held = orders.unpack(session, record.order.package or b"")
        spec = order["spec"]
        spec["shape"], *spec["fallbacks"] = order["shapes"]
        spec["max_retries"] = restarts_left(record) if spec["max_retries"] > 0 else -1
        spec["options"]["actor"]["earlier_attempts"] = record.attempt
        order |= {"there": [True] * len(deps), "fits_now": False}
        owner = detached.new_owner(bytes.fromhex(self._me))  # of its own, as it takes on the settings of the program
        try:
            ref, _, made = detached.call(owner, "make", order, deps, held)
        finally:
            with session.reactor.turn():
                self._core.references.drop(owner)
        if made:
            return self._watch(ref)
        if detached_key(ref.binary()) == order["key"] and (record.job_id, record.attempt) in self._instances:
            with session.reactor.turn():
                kill = KillActor(ref.binary(), no_restart=True, superseded=True)
                self._core.effects.append(Send(home_of(kill.actor), kill))
        raise ConfigError("another actor has its name")

    def _start_group(self, record: Record) -> _Instance:
        order = pickle.loads(record.order.package or b"")
        group, (name, strategy, bundles, description) = order["group"], order["creation"]
        nodes = [b""] * len(bundles)
        last = next((one.output for one in reversed(record.earlier) if one.output.startswith(b"{")), b"{}")
        for node, indexes in json.loads(last).items():
            for index in indexes:
                nodes[index] = bytes.fromhex(node)
        with self._session.reactor.turn():
            self._core.groups.relocated(group, bytes.fromhex(self._me))
            ticket = self._core.groups.create(group, b"", name, strategy, bundles, description, nodes)
        self._session.redeem(ticket)
        return _Instance(group=group)

    def _resume(self) -> None:
        """Follow what this node already runs. After a restart of the supervisor, only its peers know of that."""
        for key, record in self._table.records.items():
            run = key, record.attempt
            if (record.node, record.state) == (self._me, RUNNING) and run not in self._instances:
                if record.order.command == GROUP:
                    group = pickle.loads(record.order.package or b"")["group"]
                    with self._session.reactor.turn():
                        self._core.groups.relocated(group, bytes.fromhex(self._me))
                    self._instances[run] = _Instance(group=group)
                elif record.output:
                    self._instances[run] = self._watch(self._hold(record.output))


def _group_of(record: Record | None) -> bytes:
    """Return the durable placement group in which the actor of a record runs, or b""."""
    shapes = json.loads(record.order.metadata.get("shapes", "[]")) if record else []
    group = group_of(shapes[0]) if shapes else b""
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
