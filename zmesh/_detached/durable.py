"""Typed records of durable actors and placement groups, and their encoding as job records. No I/O.

Supervisors replicate these records with the job table, and exchange them with the supervisors and programs of zmesh
0.3. They are therefore encoded as job records, in a format that must not change. Only this module knows that format:

    field of the job record     actor                                   placement group
    order.command               "actor"                                 "group"
    order.package               the result of `orders.pack`             the pickled creation request
    order.metadata              its resource requests and pinned IDs
    output                      its current ID                          the bundles on each node, as JSON
    written                     its restarts under the current owner

An *attempt* is the time that an actor spends under one owner, or a group under one coordinator.
"""

import json
import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from zmesh._base.validation import INT32_MAX
from zmesh._jobs.record import LOST, RUNNING, Order, Record, Run
from zmesh._runtime.session.detached import name_hash
from zmesh._wire.ids import DURABLE_MARK, detached_key
from zmesh._wire.messages import Shape

_ACTOR, _GROUP = "actor", "group"


@dataclass(slots=True, frozen=True, kw_only=True)
class Durable:
    """The state that the records of actors and placement groups have in common.

    Attributes:
        run: The record's ID and its current attempt.
        running_on: The ID of the node on which this attempt has started, or "" if it is not running.
        restarts_left: How many restarts this attempt may use. If negative, the attempt must not start.
        is_killed: Whether a program has killed the actor or removed the group.
        is_finished: Whether there will be no further attempt.
        is_lost: Whether it has finished because its last attempt was lost with no restarts left.
        why: Why it is pending or has finished, or "".
        package: What is needed to recreate it. Empty if it has finished, and in the reply to a lookup.
    """

    run: Run
    running_on: str
    restarts_left: int
    is_killed: bool
    is_finished: bool
    is_lost: bool
    why: str
    package: bytes


@dataclass(slots=True, frozen=True, kw_only=True)
class DurableActor(Durable):
    """The record of a detached actor that may restart on another node.

    Attributes:
        actor_id: Its ID under the current owner, or b"" until that owner has created it.
        shapes: Its resource request, followed by the fallbacks.
        pinned_ids: The objects that the holders of this record must keep alive.
    """

    actor_id: bytes
    shapes: list[Shape]
    pinned_ids: list[bytes]


@dataclass(slots=True, frozen=True, kw_only=True)
class DurableGroup(Durable):
    """The record of a detached placement group.

    Attributes:
        previous_nodes: {bundle index: node ID} under the last previous coordinator that placed the group.
    """

    previous_nodes: dict[int, str]

    def order(self) -> dict[str, Any]:
        """Return the creation request, as built by `Groups.create`."""
        order: dict[str, Any] = pickle.loads(self.package)
        return order


class Progress(NamedTuple):
    """The encoded fields that change during an attempt."""

    output: bytes
    written: int


def record_id(instance_id: bytes) -> str:
    """Return the record ID for the ID of an actor or group. Its prefix, a hash of the name, selects the holders."""
    key = detached_key(instance_id).removeprefix(DURABLE_MARK)
    return f"{key[:1].hex()}/{key[1:].hex()}"


def record_name(full_name: tuple[str, str]) -> str:
    """Return the record name for a (namespace, name). It has the same prefix, and so holders, as the record ID."""
    return f"{name_hash(full_name).hex()}/{full_name[0]}\0{full_name[1]}"


def name_of(record: Record) -> str:
    """Return the name of a record's actor or group, without its namespace."""
    return record.order.name.partition("\0")[2]


def encode_new_actor(
    actor_id: bytes, order: Mapping[str, Any], package: bytes, pinned_ids: list[bytes], node: str, now: float
) -> Record:
    """Return the first record of an actor whose owner runs on `node`.

    Args:
        order: The creation request, as built by `Detached.create`.
        package, pinned_ids: The results of `orders.pack`.
    """
    max_restarts = order["spec"]["max_retries"]
    job_order = Order(
        record_id(actor_id),
        record_name(order["called"]),
        _ACTOR,
        restarts=max_restarts if max_restarts > 0 else INT32_MAX,
        num_cpus=0,
        package=package,
        home=order.get("home", ""),
        metadata={"shapes": json.dumps(order["shapes"]), "nested": " ".join(oid.hex() for oid in pinned_ids)},
        submitted_s=now,
    )
    return Record(job_order, node=node, state=RUNNING, started_s=now, output=actor_id)


def encode_new_group(group_id: bytes, order: dict[str, Any], node: str, now: float) -> Record:
    """Return the first record of a placement group that `node` coordinates. `order` is its creation request."""
    job_order = Order(
        record_id(group_id),
        record_name(order["called"]),
        _GROUP,
        restarts=INT32_MAX,
        num_cpus=0,
        package=pickle.dumps(order),
        submitted_s=now,
    )
    return Record(job_order, node=node, state=RUNNING, started_s=now)


def encode_actor_progress(actor_id: bytes, restarts: int) -> Progress:
    """Encode an actor's current ID, and how often its current owner has restarted it."""
    return Progress(output=actor_id, written=restarts)


def encode_group_progress(nodes: Mapping[int, str]) -> Progress:
    """Encode the placement of a group, given as {bundle index: node ID}."""
    # List each node only once, because a record keeps only 64 KiB of the outputs of earlier attempts.
    bundles_by_node: dict[str, list[int]] = {}
    for index, node in nodes.items():
        bundles_by_node.setdefault(node, []).append(index)
    return Progress(output=json.dumps(bundles_by_node, separators=(",", ":")).encode(), written=0)


def is_group(record: Record) -> bool:
    """Return whether a job record encodes a placement group rather than an actor."""
    return record.order.command == _GROUP


def decode(record: Record) -> DurableActor | DurableGroup:
    """Return the actor or placement group that a job record encodes."""
    restarts_used = record.attempt - record.moved + sum(attempt.written for attempt in record.earlier)
    common: dict[str, Any] = {
        "run": record.run,
        "running_on": record.node if record.state == RUNNING else "",
        "restarts_left": record.order.restarts - restarts_used,
        "is_killed": record.stop,
        "is_finished": record.is_finished,
        "is_lost": record.over == LOST,
        "why": record.why,
        "package": record.order.package or b"",
    }
    if is_group(record):
        return DurableGroup(**common, previous_nodes=_previous_nodes(record))
    return DurableActor(
        **common,
        actor_id=record.output,
        shapes=json.loads(record.order.metadata.get("shapes", "[]")),
        pinned_ids=[bytes.fromhex(oid) for oid in record.order.metadata.get("nested", "").split()],
    )


def _previous_nodes(record: Record) -> dict[int, str]:
    for attempt in reversed(record.earlier):
        if attempt.output.startswith(b"{"):  # otherwise the output is empty, or its beginning was cut off
            return {index: node for node, indexes in json.loads(attempt.output).items() for index in indexes}
    return {}
