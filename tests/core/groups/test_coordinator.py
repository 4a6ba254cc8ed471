"""Both halves of placement groups on real nodes, with a network that can lose one message at a time."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest

from tests.core.groups.harness import CPU, DRIVER, GROUP, NODES, OTHER, Net
from zmesh._core.effects import KillProcess, Spawn
from zmesh._core.groups import bin_packing
from zmesh._core.groups.coordinator import ENDED_MAX, GAVE_UP, HELD_BY_GROUPS, REPLY_TIMEOUT_S
from zmesh._core.groups.participant import ORPHAN_S, GroupParticipant
from zmesh._core.records import Executing
from zmesh._core.scheduling.resources import Resources
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.ids import DURABLE_MARK, node_peer
from zmesh._wire.messages import actors as a
from zmesh._wire.messages import groups as g


def first(kind: type[Any]) -> Callable[[Any], bool]:
    """Drop the first message of a kind."""
    seen: list[Any] = []

    def drop(message: Any) -> bool:
        if isinstance(message, kind):
            seen.append(message)
        return isinstance(message, kind) and len(seen) == 1

    return drop


def test_bundles_stay_reserved_from_group_creation_until_group_removal() -> None:
    net = Net()
    net.send(DRIVER, g.WatchGroup(GROUP))
    assert net.states_sent(DRIVER) == ["REMOVED"], "it is not known yet"
    assert net.create(CPU, CPU, CPU, strategy="STRICT_SPREAD") == ""
    net.send(OTHER, g.WatchGroup(GROUP), to=NODES[0])
    assert (net.state(), net.held) == ("CREATED", [1, 1, 1])
    assert sorted(net.nodes()) == ["a", "b", "c"]
    net.send(OTHER, g.RemoveGroup(8, GROUP), to=NODES[0])
    assert (net.state(), net.held) == ("REMOVED", [0, 0, 0])
    net.send(OTHER, g.RemoveGroup(9, GROUP), to=NODES[0])
    assert net.states_sent(OTHER) == ["CREATED", "REMOVED"]


@pytest.mark.parametrize("lost", [g.Reserve, g.Reserved, g.Commit, g.ReleaseBundles, g.Refused])
def test_placement_group_is_created_despite_one_lost_message(lost: type[Any]) -> None:
    """Links are reliable while both ends are alive. If a message is lost anyway, queries and timeouts recover."""
    net = Net(4)
    net.create({"CPU": 2 * m.UNIT}, strategy="STRICT_PACK", group=NODES[0] + b"before..")
    net.cores[NODES[1]].remote_work.drain(0.0)  # it refuses: so there is something to release
    net.drop = first(lost)
    net.create({"CPU": 2 * m.UNIT}, {"CPU": 2 * m.UNIT}, strategy="STRICT_SPREAD")
    net.run(2 * REPLY_TIMEOUT_S + 30)
    assert net.state() == "CREATED"
    assert sorted(net.nodes()) == ["c", "d"]
    assert net.held == [2, 0, 2, 2]
    assert net.drop(lost(*[b""] * len(fields(lost)))) is False, "such a message was sent, and dropped"
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert net.held == [2, 0, 0, 0]


def test_messages_from_a_finished_reservation_attempt_are_ignored() -> None:
    net = Net()
    net.create(CPU, CPU, strategy="STRICT_SPREAD")
    epoch = next(sent.epoch for sent in net.between_nodes if isinstance(sent, g.Reserve))
    for old in (
        g.Reserved(GROUP, epoch),
        g.Refused(GROUP, epoch, {}),
        g.AskGroup(GROUP, epoch),
        g.Reserved(GROUP, 99),
        g.Refused(GROUP, 99, {}),
        g.AskGroup(GROUP, 99),
        g.AskGroup(b"?" * 16, 1),
    ):
        net.cores[NODES[0]].receive(node_peer(NODES[1]), old, net.now)
        net.settle()
    assert net.state() == "CREATED"
    held = net.held
    for stranger in (
        g.Commit(GROUP, epoch),
        g.ReleaseBundles(GROUP, 0),
        g.Reserve(GROUP, 5, [(0, CPU)], 1.0),
    ):
        net.cores[NODES[1]].receive(node_peer(NODES[2]), stranger, net.now)
        net.settle()
    assert net.held == held, "only a group's coordinator may change its reservations"


def test_duplicate_commit_or_reserve_message_is_ignored() -> None:
    net = Net(2)
    net.drop = lambda message: isinstance(message, g.Reserved)  # its coordinator knows nothing of it
    reserve = g.Reserve(GROUP, 3, [(0, CPU)], 1.0)
    for message in (reserve, reserve, g.Commit(GROUP, 3), g.Commit(GROUP, 3)):
        net.cores[NODES[1]].receive(node_peer(NODES[0]), message, net.now)
        net.settle()
    assert net.held == [0, 1]
    for message in (g.ReleaseBundles(GROUP, 3), g.ReleaseBundles(GROUP, 3), g.Commit(GROUP, 3)):
        net.cores[NODES[1]].receive(node_peer(NODES[0]), message, net.now)
        net.settle()
    assert net.held == [0, 0]


def test_reservation_unknown_to_the_coordinator_is_released_after_a_query() -> None:
    net = Net(2)
    net.drop = lambda message: isinstance(message, g.Reserved)
    net.cores[NODES[1]].receive(node_peer(NODES[0]), g.Reserve(GROUP, 3, [(0, CPU)], 1.0), net.now)
    net.settle()
    net.run(4.5)
    assert net.held == [0, 1]
    net.run(1.0)
    assert net.held == [0, 0]


@pytest.mark.parametrize(
    "bundles",
    [
        [],
        [(0, {})],
        [(0, {"CPU": -1})],
        [(0, {"CPU": 1.5})],
        [(0, {"a@b": 1})],
        [("x", CPU)],
        [0],
        [(0, {"spread": 1})],
    ],
)
def test_invalid_reservation_is_refused(bundles: list[Any]) -> None:
    net = Net(2)
    net.cores[NODES[1]].receive(node_peer(NODES[0]), g.Reserve(GROUP, 3, bundles, 1.0), net.now)
    net.settle()
    assert isinstance(net.between_nodes[-1], g.Refused)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"strategy": "NEAR"}, "PACK, SPREAD"),
        ({"group": NODES[1] + b"group..."}, "belongs to another node"),
        ({"group": b"short"}, "belongs to another node"),
        ({"job": NODES[0] + b"nobody.."}, "has exited"),
    ],
)
def test_invalid_group_is_refused(fields: dict[str, Any], text: str) -> None:
    net = Net()
    assert text in net.create(CPU, **fields)
    assert not net.cores[NODES[0]].groups.coordinator.describe()


def test_invalid_bundles_and_duplicate_ids_are_refused() -> None:
    net = Net()
    assert "amounts above 0" in net.create()
    assert "amounts above 0" in net.create({"CPU": 0})
    assert net.create(CPU) == ""
    assert "already in use" in net.create(CPU)


def test_pending_group_is_created_as_soon_as_another_group_is_removed() -> None:
    net = Net(1)
    second = NODES[0] + b"second.."
    net.create({"CPU": 2 * m.UNIT})
    net.create(CPU, group=second)
    net.run(3.0)
    assert (net.state(), net.state(second)) == ("CREATED", "PENDING")
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert net.state(second) == "CREATED", "without a pause"


def test_plan_based_on_stale_gossip_is_refused_and_retried() -> None:
    net = Net(2)
    stale = {"available": {"CPU": 2.0}, "held": {}}
    net.create({"CPU": 2 * m.UNIT}, {"CPU": 2 * m.UNIT}, strategy="STRICT_SPREAD")
    second = NODES[0] + b"second.."
    net.cores[NODES[0]].remote_work.load_changed(NODES[1], stale, net.now)
    net.create(CPU, group=second)
    assert any(isinstance(sent, g.Refused) for sent in net.between_nodes), (
        "at once: no node waits for a group's resources"
    )
    net.cores[NODES[0]].remote_work.load_changed(NODES[1], {}, net.now)  # too large a load
    net.run(3.0)
    assert net.state(second) == "PENDING"
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    net.run(3.0)
    assert net.state(second) == "CREATED"


def test_node_that_dies_during_reservation_is_replaced_without_leaking_bundles() -> None:
    net = Net(3)
    net.drop = lambda message: isinstance(message, g.Reserved)
    net.create({"CPU": 2 * m.UNIT}, {"CPU": 2 * m.UNIT}, strategy="STRICT_SPREAD", group=GROUP)
    asked = [node for node, core in net.cores.items() if node != NODES[0] and core.resources.held]
    assert net.state() == "PENDING"
    net.drop = lambda message: False
    net.lose(asked[0])
    net.run(3.0)
    assert net.state() == "CREATED"
    assert asked[0][:1].decode() not in net.nodes()
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert net.held == [0, 0]


def test_second_node_failure_during_rescheduling_is_handled() -> None:
    net = Net(3)
    net.create(CPU, CPU, strategy="STRICT_SPREAD")
    kept, spare = (NODES[1], NODES[2]) if "b" in net.nodes() else (NODES[2], NODES[1])
    net.drop = lambda message: isinstance(message, g.Reserved)
    net.cores[NODES[0]].groups.coordinator.node_gone(kept, net.now)
    net.settle()
    assert net.state() == "RESCHEDULING"
    net.drop = lambda message: False
    net.lose(spare)
    net.run(2.0)
    assert net.state() in ("RESCHEDULING", "CREATED")


def test_group_becomes_infeasible_if_too_many_nodes_die_during_rescheduling() -> None:
    net = Net(4)
    net.create(CPU, CPU, CPU, strategy="STRICT_SPREAD")
    assert sorted(net.nodes()) == ["a", "b", "c"]
    net.drop = lambda message: isinstance(message, g.Reserved)
    net.lose(NODES[1])
    assert net.held == [1, 1, 1]
    net.lose(NODES[2])
    net.run(7.0)  # the last one asks what becomes of its reservation
    assert sorted(net.nodes()) == ["", "a", "d"]
    assert net.state() == "INFEASIBLE"


def test_bundles_are_released_when_the_coordinator_dies() -> None:
    net = Net()
    net.create(CPU, CPU, CPU, strategy="STRICT_SPREAD")
    net.lose(NODES[0])
    assert net.held == [0, 0]


def test_groups_are_removed_when_their_driver_exits() -> None:
    net = Net()
    net.create(CPU, CPU, CPU, strategy="STRICT_SPREAD")
    net.cores[NODES[0]].client_ended(DRIVER, net.now)
    net.settle()
    assert (net.state(), net.held) == ("REMOVED", [0, 0, 0])


def test_subscriber_on_a_dead_node_gets_no_group_updates() -> None:
    net = Net()
    net.create(CPU)
    net.send(NODES[1] + b"nobody..", g.WatchGroup(GROUP), to=NODES[0])
    net.send(NODES[1] + b"nobody..", g.RemoveGroup(1, b"?" * 16), to=NODES[0])
    net.cores[NODES[0]].member_down(NODES[1], "killed", net.now)
    net.settle()
    net.cores[NODES[0]].groups.coordinator.watch(OTHER, g.WatchGroup(GROUP))
    net.settle()
    assert not net.states_sent(OTHER)


def test_group_created_by_a_task_is_removed_when_its_remote_driver_exits() -> None:
    net = Net()
    net.create(CPU, job=OTHER)
    assert net.state() == "CREATED"
    net.send(OTHER, g.WatchGroup(GROUP), to=NODES[0])
    net.cores[NODES[1]].client_ended(OTHER, net.now)
    net.settle()
    assert net.state() == "REMOVED"


def test_only_the_most_recently_removed_groups_are_remembered() -> None:
    net = Net(1)
    for index in range(ENDED_MAX + 20):
        group = NODES[0] + index.to_bytes(8, "big")
        net.create(CPU, group=group, name="again")
        net.send(DRIVER, g.RemoveGroup(8, group))
    assert len(net.cores[NODES[0]].groups.coordinator.describe()) == ENDED_MAX


def replies(net: Net) -> list[g.GroupReply]:
    return [sent for to, sent in net.to_clients if to == DRIVER and isinstance(sent, g.GroupReply)]


def test_placement_group_name_is_unique_in_the_mesh_until_the_group_is_removed() -> None:
    net = Net()
    assert net.create(CPU, name="x") == ""
    other = NODES[1] + b"group..."
    net.send(OTHER, g.CreateGroup(7, other, OTHER, "x", "PACK", [CPU]))
    (reply,) = [sent for to, sent in net.to_clients if to == OTHER and isinstance(sent, g.GroupReply)]
    assert "named 'x' already" in reply.error
    assert reply.holder == GROUP
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    net.send(OTHER, g.CreateGroup(9, other, OTHER, "x", "PACK", [CPU]))
    assert net.state(other) == "CREATED"


def test_requests_are_deferred_until_the_group_name_is_registered() -> None:
    net = Net()
    held: list[Any] = []
    name = next(n for n in "abcdefgh" if net.cores[NODES[0]].actors.names.home(("", n)) != NODES[0])

    def hold(message: Any) -> bool:
        if isinstance(message, a.NameReply):
            held.append(message)
        return isinstance(message, a.NameReply)

    net.drop = hold
    message = g.CreateGroup(7, GROUP, DRIVER, name, "PACK", [CPU])
    net.send(DRIVER, message)
    net.send(DRIVER, g.WatchGroup(GROUP))
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert replies(net) == []
    net.send(DRIVER, message)  # the ID is not new
    assert "already in use" in replies(net)[0].error
    net.send(node_peer(NODES[1]), held[0], to=NODES[0])
    assert [reply.error for reply in replies(net)[1:]] == ["", ""]
    assert net.states_sent(DRIVER) == ["PENDING", "REMOVED"]
    assert net.held == [0, 0, 0]


def test_name_is_released_if_the_driver_exits_during_registration() -> None:
    net = Net()
    name = next(n for n in "abcdefgh" if net.cores[NODES[0]].actors.names.home(("", n)) != NODES[0])
    held: list[Any] = []
    net.drop = lambda message: isinstance(message, a.NameReply) and not held.append(message)
    net.send(DRIVER, g.CreateGroup(7, GROUP, DRIVER, name, "PACK", [CPU]))
    net.cores[NODES[0]].client_ended(DRIVER, net.now)
    net.drop = lambda message: False
    net.send(node_peer(NODES[1]), held[0], to=NODES[0])
    assert "has exited" in replies(net)[0].error
    assert all(not core.actors.names._entries for core in net.cores.values())


def test_detached_group_outlives_its_driver_but_not_its_coordinating_node() -> None:
    net = Net()
    net.create(CPU, CPU, CPU, job=b"", strategy="STRICT_SPREAD", name="x")
    net.cores[NODES[0]].client_ended(DRIVER, net.now)
    net.run(10.0)
    assert net.state() == "CREATED"
    assert net.held == [1, 1, 1]
    net.lose(NODES[0])
    net.run(10.0)
    assert net.held == [0, 0]
    assert all(not core.actors.names._entries for core in net.cores.values())


def worker_in(net: Net, *, running: bool) -> bytes:
    """Attach a worker to a bundle of the group, and return its ID."""
    shape = {f"CPU@{GROUP.hex()}:0": m.UNIT, f"bundle@{GROUP.hex()}:0": 1}
    net.send(DRIVER, m.Demand(DRIVER, shape, 1))
    (spawn,) = [effect for effect in net.others if isinstance(effect, Spawn)]
    net.send(spawn.peer, m.Hello("worker", 100))
    assert any(to == spawn.peer and isinstance(sent, m.Attach) for to, sent in net.to_clients)
    if running:
        net.boxes[NODES[0]][spawn.slot] = Executing(DRIVER, 1, 0, DRIVER)
    net.others.clear()
    return spawn.peer


def test_removal_kills_running_tasks_and_frees_resources_after_their_exit() -> None:
    net = Net(1)
    net.create({"CPU": 2 * m.UNIT})
    worker = worker_in(net, running=True)
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    net.run(0.2)
    assert net.others == [KillProcess(worker)], "once"
    assert net.held == [2]
    net.cores[NODES[0]].worker_ended(worker, 9, net.now, "", "")
    net.settle()
    died = next(sent for to, sent in net.to_clients if isinstance(sent, m.WorkerDied))
    assert died.reason == "group"
    assert net.held == [0]
    net.run(0.2)


def test_group_removal_reclaims_an_idle_worker_and_kills_the_worker_if_it_starts_a_task() -> None:
    net = Net(1)
    net.create(CPU)
    worker = worker_in(net, running=False)
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert any(to == worker and isinstance(sent, m.Detach) for to, sent in net.to_clients)
    assert not net.others
    net.boxes[NODES[0]][0] = Executing(DRIVER, 1, 0, DRIVER)
    net.run(0.1)
    assert net.others == [KillProcess(worker)]


def test_worker_that_stays_in_a_removed_bundle_is_killed_after_a_timeout() -> None:
    net = Net(1)
    net.create(CPU)
    worker = worker_in(net, running=False)
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    net.run(1.5)
    assert not net.others
    net.run(1.0)
    assert net.others == [KillProcess(worker)]


def test_draining_node_accepts_no_bundles() -> None:
    net = Net(2)
    net.cores[NODES[1]].remote_work.drain(0.0)
    net.create(CPU, CPU, strategy="STRICT_SPREAD")
    net.run(3.0)
    assert (net.state(), net.held) == ("PENDING", [0, 0])


def test_infeasible_group_becomes_pending_when_a_suitable_node_joins() -> None:
    net = Net(1)
    net.send(DRIVER, g.WatchGroup(GROUP))
    net.create(CPU, {"GPU": m.UNIT})
    net.send(DRIVER, g.WatchGroup(GROUP))
    net.run(0.9)
    assert net.state() == "PENDING"
    net.run(0.2)
    assert net.state() == "INFEASIBLE"
    net.cores[NODES[0]].member_up(NODES[1], CPU | {"GPU": m.UNIT}, net.now)
    net.settle()
    assert net.state() == "PENDING", "it waits for an answer"
    assert net.states_sent(DRIVER) == ["REMOVED", "PENDING", "INFEASIBLE", "PENDING"]


def test_group_that_lost_a_node_is_infeasible_until_another_joins() -> None:
    net = Net(2)
    net.create(CPU, CPU, strategy="STRICT_SPREAD")
    net.lose(NODES[1])
    assert net.state() == "RESCHEDULING"
    net.run(1.2)
    assert net.state() == "INFEASIBLE"
    net.cores[NODES[0]].member_up(NODES[2], CPU, net.now)
    net.settle()
    assert net.state() == "RESCHEDULING"


def test_group_keeps_retrying_until_a_running_task_releases_its_resources() -> None:
    net = Net(1, cpus=1)
    net.send(DRIVER, m.Demand(DRIVER, CPU, 1))
    (spawn,) = [effect for effect in net.others if isinstance(effect, Spawn)]
    net.send(spawn.peer, m.Hello("worker", 100))
    net.boxes[NODES[0]][spawn.slot] = Executing(DRIVER, 1, 0, DRIVER)
    net.run(0.1)
    second = NODES[0] + b"second.."
    net.create(CPU)
    net.create(CPU, group=second)
    assert any(to == spawn.peer and isinstance(sent, m.Detach) for to, sent in net.to_clients), "the worker is detached"
    net.run(3.0)
    assert (net.state(), net.state(second)) == ("PENDING", "PENDING")
    attach = next(sent for to, sent in net.to_clients if isinstance(sent, m.Attach))
    net.send(DRIVER, m.Demand(DRIVER, CPU, 0))
    net.send(spawn.peer, m.WorkerFree(attach.epoch))
    net.run(2.0)
    assert sorted([net.state(), net.state(second)]) == ["CREATED", "PENDING"], "exactly one group gets the CPU"
    created = GROUP if net.state() == "CREATED" else second
    net.send(DRIVER, g.RemoveGroup(8, created))
    net.run(1.5)
    assert net.state(second if created == GROUP else GROUP) == "CREATED"


def test_removing_a_pending_group_cancels_its_resource_request() -> None:
    net = Net(1, cpus=1)
    net.send(DRIVER, m.Demand(DRIVER, CPU, 1))
    (spawn,) = [effect for effect in net.others if isinstance(effect, Spawn)]
    net.send(spawn.peer, m.Hello("worker", 100))
    net.create(CPU)
    assert net.cores[NODES[0]].groups.participant._reservations
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    assert not net.cores[NODES[0]].groups.participant._reservations
    assert not any(demand.grant for demand in net.cores[NODES[0]].matchmaking.demands.values())


class FakeContext:
    """A ParticipantContext that records messages, and lets the test decide when resources are granted."""

    def __init__(self):
        self.sent = []
        self.grants = []

    def send(self, node, message, now):
        self.sent.append(type(message))

    def request_resources(self, group, shape, grant, now):
        self.grants.append(grant)

    def cancel_request(self, group):
        pass

    def is_draining(self):
        return False


def test_pending_reservation_is_refused_once_other_groups_take_all_capacity() -> None:
    context = FakeContext()
    bundles = GroupParticipant(Timers(), Resources({"CPU": 2 * m.UNIT}), context)
    for index in range(3):
        bundles.reserve(NODES[0], g.Reserve(NODES[0] + bytes([index]) * 8, 1, [(0, CPU)], 1.0), 0.0)
    context.grants[0](0.0)
    assert context.sent == [g.Reserved]
    context.grants[2](0.0)
    assert context.sent == [g.Reserved, g.Reserved, g.Refused]
    bundles.check()


def test_fractional_gpu_bundles_are_refused_if_they_do_not_fit_on_single_gpus() -> None:
    """Enough GPU capacity is free in total, but it cannot be divided among the bundles."""
    timers, context = Timers(), FakeContext()
    resources = Resources({"GPU": 2 * m.UNIT})
    for _ in range(2):
        resources.allocate({"GPU": m.UNIT // 2})
        resources.release(resources.allocate({"GPU": m.UNIT}))
    bundles = GroupParticipant(timers, resources, context)
    three_quarters = {"GPU": 3 * m.UNIT // 4}
    bundles.reserve(NODES[0], g.Reserve(GROUP, 1, [(0, three_quarters), (1, three_quarters)], 1.0), 0.0)
    context.grants[0](0.0)
    assert context.sent == [g.Refused]
    assert timers.next_deadline() is None
    bundles.check()


def test_a_group_spreads_over_the_nodes_that_a_removed_group_has_just_released():
    net, second = Net(4), NODES[0] + b"second.."
    coordinator = net.cores[NODES[0]].groups.coordinator
    for node in NODES[1:]:
        coordinator.load_changed(node, {"CPU": 2 * m.UNIT}, {}, net.now)
    net.create(*[{"CPU": 2 * m.UNIT}] * 3, strategy="SPREAD")
    net.send(DRIVER, g.RemoveGroup(8, GROUP))
    net.create(*[CPU] * 4, strategy="SPREAD", group=second)
    assert len(set(coordinator.describe()[second.hex()]["bundles_to_node_id"].values())) == 4


def test_pending_group_does_not_repeat_its_placement_search(monkeypatch):
    net = Net()
    net.create(CPU, group=NODES[0] + b"first...")
    searches, plan = [], bin_packing.plan
    monkeypatch.setattr(bin_packing, "plan", lambda *arguments: searches.append(arguments) or plan(*arguments))
    net.create(*[CPU] * 6)
    net.run(30.0)
    assert net.state() == "PENDING"
    assert 0 < len(searches) <= 5


def run_with_gossip(net, seconds):
    for _ in range(seconds):
        for node, core in net.cores.items():
            for other in net.cores.values():
                other.remote_work.load_changed(node, core.status.load(), net.now)
        net.run(1.0)


@pytest.mark.parametrize("creator", [DRIVER, OTHER])
def test_one_of_two_groups_recovers_when_both_lose_a_bundle_and_only_one_fits(creator):
    net, second = Net(4, cpus=1), creator[:8] + b"second.."
    for group, peer, nodes in (GROUP, DRIVER, NODES[::2]), (second, creator, NODES[1::2]):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                bin_packing, "plan", lambda *args, nodes=nodes: bin_packing.Plan(dict(enumerate(nodes)), True)
            )
            net.send(peer, g.CreateGroup(1, group, peer, "", "PACK", [CPU, CPU]))
            run_with_gossip(net, 2)
    assert net.held == [1] * 4
    net.lose(NODES[2])
    net.lose(NODES[3])
    run_with_gossip(net, 25)
    rows = [net.cores[group[:8]].groups.coordinator.describe()[group.hex()] for group in (GROUP, second)]
    assert sorted((row["state"], row["why"]) for row in rows) == [("CREATED", ""), ("RESCHEDULING", HELD_BY_GROUPS)]


def test_subscribers_are_notified_when_the_placement_search_gives_up(monkeypatch):
    monkeypatch.setattr(bin_packing, "STEPS_MAX", 1)
    net = Net(3, cpus=10)
    net.create(*({"CPU": cpus * m.UNIT} for cpus in (6, 7, 8, 9)))
    net.send(DRIVER, g.WatchGroup(GROUP))
    net.run(10.0)
    assert [sent.text for _, sent in net.to_clients if isinstance(sent, g.GroupState)] == ["", GAVE_UP]


@pytest.mark.parametrize("is_taken_over", [True, False])
def test_detached_bundles_are_released_after_coordinator_death_unless_another_node_takes_over(is_taken_over):
    net, group = Net(3), NODES[0] + DURABLE_MARK + b"group"
    net.create(CPU, CPU, CPU, strategy="SPREAD", group=group, job=b"")
    net.run(1.0)
    nodes = [name.encode() * 8 for name in net.nodes(group)]
    net.lose(NODES[0])
    assert net.held == [1, 1]
    if is_taken_over:
        net.send(OTHER, g.CreateGroup(1, group, b"", "", "SPREAD", [CPU] * 3, b"", nodes))
    net.run(ORPHAN_S + 1)
    assert sum(net.held) == 3 * is_taken_over
