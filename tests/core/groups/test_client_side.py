"""A client's view of placement groups: its requests, state updates, and the outcomes of waits and tasks."""

from typing import Any

import pytest

from zmesh._core.effects import Resolved, Send, Warn
from zmesh._core.groups.client_side import GRACE_S
from zmesh._core.records import Entry, Inputs, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.shapes import group_of
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import node_peer
from zmesh._wire.messages import groups as g

N, FAR = b"n" * 8, b"f" * 8
NODE, COORDINATOR = node_peer(N), node_peer(FAR)
D = N + b"driver.."
GROUP = FAR + b"group..."
SHAPE = {f"CPU@{GROUP.hex()}:1": m.UNIT, f"bundle@{GROUP.hex()}:1": 1}
BUNDLES = [{"CPU": m.UNIT}, {"CPU": 4 * m.UNIT}]


class Client:
    def __init__(self) -> None:
        self.now = 0.0
        self.core = ClientCore(D, [], Timers(), lambda status: (None, "SIGKILL", "was killed by SIGKILL"))
        self.receive(NODE, m.Welcome(N, 1, {"CPU": 2 * m.UNIT}))

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), self.now)
        self.core.check()

    def state(self, state: str, text: str = "some reason", bundles: list[Any] = BUNDLES) -> None:
        self.receive(COORDINATOR, g.GroupState(GROUP, state, text, bundles))

    def ready(self) -> Entry:
        entry = self.core.references.put(m.PENDING, None, [])
        self.core.groups.await_ready(GROUP, entry, b"there", self.now)
        return entry

    def task(self) -> Task:
        return self.core.submission.submit(self.core.new_spec(D, "f", SHAPE), b"x", None, 0, self.now)

    def take_sent(self, to: bytes) -> list[Any]:
        messages = [e.message for e in self.core.effects if isinstance(e, Send) and e.to == to]
        self.core.effects.clear()
        return messages

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.core.timers.tick(self.now)
        self.core.check()


@pytest.fixture
def client() -> Client:
    return Client()


def test_client_subscribes_to_the_state_of_a_placement_group_only_once(client: Client) -> None:
    client.task()
    client.task()
    client.ready()
    assert client.take_sent(COORDINATOR) == [g.WatchGroup(GROUP)]


def test_demand_for_workers_is_limited_by_the_bundle_capacity(client: Client) -> None:
    client.state("PENDING")
    for _ in range(10):
        client.task()
    assert client.take_sent(NODE)[-1].workers == 1, "nothing is known of it yet"
    client.state("PENDING")
    assert client.take_sent(NODE)[-1].workers == 4


def test_ready_ref_resolves_when_the_group_is_created(client: Client) -> None:
    entry = client.ready()
    dependent = client.core.submission.submit(
        client.core.new_spec(D, "g", {"CPU": m.UNIT}), b"x", Inputs([entry]), 0, client.now
    )
    entry.waiter = object()
    client.state("PENDING", "")
    assert "is PENDING" in client.core.reasons.of(entry)
    assert client.core.reasons.of(Entry(99)).startswith("the object belongs")
    client.state("CREATED", "")
    assert (entry.status, entry.value) == (m.INLINE, b"there")
    assert [effect.entries for effect in client.core.effects if isinstance(effect, Resolved)] == [[entry]]
    assert client.core.reasons.of(dependent).startswith("g is queued")
    assert client.ready().status == m.INLINE, "and at once from then on"


def test_group_creation_does_not_resolve_a_ready_ref_that_was_dropped(client: Client) -> None:
    entry = client.ready()
    client.core.references.drop(entry)
    client.ready()
    client.state("CREATED")
    assert entry.status == m.PENDING


def test_removal_fails_pending_and_later_tasks_of_the_group(client: Client) -> None:
    entry, task = client.ready(), client.task()
    assert "is PENDING" in client.core.reasons.of(task)
    client.state("REMOVED")
    assert [failed.value[0] for failed in (entry, task)] == ["TaskPlacementGroupRemovedError"] * 2
    client.state("CREATED")
    late = client.task()
    assert "no longer exists" in client.core.reasons.of(late)
    client.pass_time(0.0)
    assert late.value[0] == "TaskPlacementGroupRemovedError"
    client.receive(NODE, m.MembersChanged([{"CPU": m.UNIT}]))
    again = client.task()
    client.pass_time(0.0)
    assert again.value[0] == "TaskPlacementGroupRemovedError"


def test_a_lost_bundle_that_other_groups_keep_from_being_replaced_is_reported_once(client: Client) -> None:
    def warnings(state: str, text: str) -> list[str]:
        client.core.effects.clear()
        client.state(state, text)
        return [effect.text for effect in client.core.effects if isinstance(effect, Warn)]

    client.task()
    assert not warnings("PENDING", g.HELD_BY_GROUPS) + warnings("CREATED", "") + warnings("RESCHEDULING", "it is gone")
    (text,) = warnings("RESCHEDULING", g.HELD_BY_GROUPS)
    assert f"{GROUP.hex()} has lost a bundle and cannot replace it" in text
    assert not warnings("RESCHEDULING", g.HELD_BY_GROUPS)


def test_pending_waits_succeed_if_an_infeasible_group_becomes_feasible_within_the_grace_period(client: Client) -> None:
    entry, task = client.ready(), client.task()
    client.state("INFEASIBLE")
    assert entry.value[0] == "PlacementGroupUnschedulableError"
    assert task.value[0] == "TaskUnschedulableError"
    patient, impatient = client.ready(), client.ready()
    client.core.references.drop(impatient)
    client.pass_time(GRACE_S - 0.1)
    assert patient.status == m.PENDING
    client.state("RESCHEDULING")
    client.pass_time(0.2)
    assert patient.status == m.PENDING
    waiting = client.task()
    client.pass_time(5.0)
    assert waiting.status == m.PENDING
    client.state("CREATED")
    assert patient.status == m.INLINE
    client.state("INFEASIBLE")
    hopeless = client.ready()
    client.pass_time(GRACE_S)
    assert "some reason" in hopeless.value[1]


def test_coordinator_death_fails_the_groups_ready_ref_and_completes_a_pending_removal(client: Client) -> None:
    entry = client.ready()
    ticket = client.core.groups.remove(GROUP)
    assert client.take_sent(COORDINATOR)[-1] == g.RemoveGroup(ticket.seq, GROUP)
    client.receive(NODE, m.NodeGone(FAR, "killed"))
    assert entry.value[0] == "TaskPlacementGroupRemovedError"
    assert "killed" in entry.value[1]
    assert ticket.status == m.INLINE


def test_loss_of_the_local_node_fails_all_group_operations(client: Client) -> None:
    entry = client.ready()
    client.core.node_lost("killed", client.now)
    create = client.core.groups.create(GROUP, D, "", "PACK", BUNDLES)
    for failed in (entry, client.ready(), create, client.core.groups.remove(GROUP)):
        assert failed.value[0] == "NodeDiedError"


def test_refused_creation_fails_with_config_error(client: Client) -> None:
    ticket = client.core.groups.create(GROUP, D, "x", "PACK", BUNDLES)
    client.receive(COORDINATOR, g.GroupReply(ticket.seq, "no"))
    assert ticket.value == ("ConfigError", "no", {})


def test_task_killed_by_group_removal_is_not_retried(client: Client) -> None:
    worker = N + b"worker.."
    task = client.task()
    client.receive(worker, m.Steal(1, SHAPE, 0.005))
    client.receive(NODE, m.WorkerDied(worker, 1, 9, D, task.seq, 0, "group", ""))
    client.pass_time(0.1)
    assert task.value[0] == "TaskPlacementGroupRemovedError"


def test_client_tolerates_invalid_or_unrequested_placement_group_updates(client: Client) -> None:
    client.state("CREATED")
    client.task()
    client.state("CREATED", bundles=[5, {"CPU": "x"}])


@pytest.mark.parametrize("name", ["CPU@zz", "CPU@00", "CPU@", "CPU@00:1"])
def test_resource_name_with_a_malformed_group_id_is_not_treated_as_a_bundle_resource(name: str) -> None:
    assert group_of({name: 1}) == b""
