"""Membership of 2 to 1,000 nodes: joins, deaths, blackouts, partitions, restarts, loss and hostile gossip."""

import random
from typing import Any

import pytest

from tests.sim.mesh import CLUSTER, Mesh, Node
from zmesh._core.scheduling.offers import BACKLOG_EXPIRY_S
from zmesh._version import __version__
from zmesh._wire import gossip
from zmesh._wire.gossip import (
    ALIVE,
    DEAD,
    GOSSIP_CODEC,
    INC_MAX,
    ROW,
    SUSPECT,
    Heartbeat,
    Join,
    News,
    Row,
)


def joined(seed: int, size: int, **options: float) -> Mesh:
    """Start nodes one after the other, each joining through the first."""
    mesh = Mesh(seed, **options)
    first = mesh.add()
    for _ in range(size - 1):
        mesh.add([first])
        mesh.run(0.05)
    mesh.until(mesh.agree, 15)
    return mesh


def ready(seed: int, size: int, **options: float) -> Mesh:
    mesh = Mesh(seed, **options)
    mesh.full(size)
    mesh.run(5)
    assert mesh.agree()
    return mesh


def known_by_all(mesh: Mesh, node: Node) -> bool:
    return all(node.name not in [row.node for row in other.core.living()] for other in mesh.living())


@pytest.mark.parametrize("size", [2, 3, 10, 40])
def test_all_joining_nodes_discover_each_other(size: int) -> None:
    mesh = joined(1, size)
    assert all(node.joined for node in mesh.nodes)
    assert all(len(node.up) == size - 1 for node in mesh.nodes)


@pytest.mark.parametrize("size", [10, 100])
def test_new_node_is_known_to_all_within_a_second_and_a_half(size: int) -> None:
    mesh = ready(2, size)
    newcomer = mesh.add([mesh.nodes[3]])
    assert mesh.until(mesh.agree, 5) <= 1.5
    assert newcomer.joined


@pytest.mark.parametrize("size", [40, 128])
def test_joining_node_opens_no_unnecessary_gossip_subscriptions(size):
    mesh = ready(2, size)
    newcomer = mesh.add([mesh.nodes[3]])
    mesh.until(mesh.agree, 5)
    assert newcomer.subscribed == len(newcomer.core.view)


def test_nodes_that_join_together_get_a_fair_share_of_gossip_subscribers():
    mesh = ready(2, 50)
    for _ in range(50):
        mesh.add([mesh.nodes[3]])
    mesh.until(mesh.agree, 10)
    counts = [len(mesh.subscribers[node.name]) for node in mesh.nodes]
    assert 0.7 < sum(counts[50:]) / sum(counts[:50]) < 1.4
    assert min(counts) >= 3


@pytest.mark.parametrize("stall_after_s", [0.003, 2.0, 15.0])
def test_a_node_that_stalls_after_joining_a_large_mesh_is_not_declared_dead(stall_after_s):
    mesh = ready(2, 100)
    newcomer = mesh.add([mesh.nodes[3]])
    mesh.run(stall_after_s)
    mesh.pause(newcomer, 30.0)
    mesh.run(40.0)
    assert not mesh.false_deaths()
    assert mesh.agree()


@pytest.mark.parametrize(("size", "closed_port", "most_s"), [(8, False, 9), (128, False, 63), (128, True, 2)])
def test_a_node_that_dies_after_joining_is_declared_dead(size, closed_port, most_s):
    mesh = ready(2, size)
    newcomer = mesh.add([mesh.nodes[3]])
    mesh.run(2.0)
    mesh.crash(newcomer, closed_port=closed_port)
    mesh.until(mesh.agree, most_s)


@pytest.mark.parametrize("size", [1, 3, 40])
def test_remote_client_is_known_to_all_nodes_and_survives_the_death_of_its_relay_node(size: int) -> None:
    mesh = ready(4, size + 1)
    relay = mesh.nodes[1]
    guests = [mesh.guest(relay), mesh.guest(mesh.nodes[0])]
    mesh.until(mesh.agree, 5)
    assert all(guest.joined for guest in guests)
    mesh.crash(relay, closed_port=True)
    mesh.until(mesh.agree, 30)
    assert guests[0].core.me.relay != relay.name
    mesh.run(60)
    assert mesh.agree()
    assert not mesh.false_deaths()


@pytest.mark.parametrize("size", [1, 3, 11, 12, 13, 40])
@pytest.mark.parametrize("is_guest", [False, True])
def test_all_nodes_keep_hearing_of_a_backlog_even_if_they_join_later(size, is_guest):
    mesh = ready(size, size)
    busy = mesh.guest(mesh.nodes[0]) if is_guest else mesh.nodes[0]
    mesh.until(mesh.agree, 5)
    busy.core.set_load({"backlog": [({"CPU": 1}, 1, bytes(16))]}, mesh.now, urgent=True)
    mesh.run(5)
    mesh.add([mesh.nodes[0]])
    heard = {node.name: -1 for node in mesh.nodes if node is not busy}
    for _ in range(3):
        mesh.run(BACKLOG_EXPIRY_S)
        for node in (node for node in mesh.nodes if node is not busy):
            member = node.core.members[busy.name]
            assert member.load.get("backlog")
            assert member.load_seq > heard[node.name]
            heard[node.name] = member.load_seq


@pytest.mark.parametrize("with_relay", [False, True])
def test_silent_remote_client_is_declared_dead_after_half_a_minute(with_relay: bool) -> None:
    mesh = ready(5, 6)
    guest = mesh.guest(mesh.nodes[1])
    mesh.until(mesh.agree, 5)
    for node in (guest, mesh.nodes[1])[: 1 + with_relay]:
        mesh.crash(node)
    assert 25 < mesh.until(lambda: known_by_all(mesh, guest), 60) < 45
    mesh.until(mesh.agree, 30)


@pytest.mark.parametrize(("size", "most"), [(2, 8), (3, 8), (10, 9), (100, 13)])
def test_silent_host_is_declared_dead_within_a_time_limit_that_depends_on_mesh_size(size: int, most: float) -> None:
    mesh = ready(3, size)
    victim = mesh.nodes[size // 2]
    mesh.crash(victim)
    took = mesh.until(lambda: known_by_all(mesh, victim), most)
    assert took > 5.0, "a blackout of 5 s would have been fatal"
    assert not mesh.false_deaths()


@pytest.mark.parametrize("size", [2, 3, 8, 40])
def test_all_members_detect_a_killed_node_in_about_a_second_and_a_half(size: int) -> None:
    mesh = ready(4, size)
    victim = mesh.nodes[size // 2]
    mesh.crash(victim, closed_port=True)
    assert mesh.until(lambda: known_by_all(mesh, victim), 5) <= 1.6
    assert not mesh.false_deaths()


@pytest.mark.parametrize("size", [2, 3, 10, 50])
def test_five_second_network_outages_cause_no_false_death(size: int) -> None:
    mesh = ready(5, size)
    for turn in range(4):
        node = mesh.nodes[turn % size]
        mesh.block([node], [other for other in mesh.nodes if other is not node])
        mesh.run(5.0)
        mesh.heal()
        mesh.run(15.0)
    assert not mesh.false_deaths()
    mesh.until(mesh.agree, 30)


@pytest.mark.parametrize("size", [3, 10])
def test_member_survives_a_four_second_pause_and_rejoins_after_a_one_minute_pause(size: int) -> None:
    mesh = ready(6, size)
    for _ in range(3):
        mesh.pause(mesh.nodes[1], 4.0)
        mesh.run(12.0)
    assert not mesh.false_deaths()
    mesh.pause(mesh.nodes[1], 60.0)
    mesh.until(lambda: all(mesh.nodes[1].name not in node.up for node in mesh.nodes if node.index != 1), 30)
    mesh.run(60.0 - 30.0)
    mesh.until(mesh.agree, 60)


@pytest.mark.parametrize("size", [2, 6, 20])
def test_partitioned_mesh_splits_in_two_and_merges_after_the_partition_heals(size: int) -> None:
    mesh = ready(7, size)
    left, right = mesh.nodes[: size // 2], mesh.nodes[size // 2 :]
    mesh.block(left, right)
    mesh.until(lambda: mesh.agree(left) and mesh.agree(right), 60)
    mesh.run(60)
    assert mesh.agree(left)
    assert mesh.agree(right)
    mesh.heal()
    mesh.until(mesh.agree, 45)


def test_node_that_cannot_receive_messages_does_not_get_healthy_nodes_declared_dead() -> None:
    mesh = ready(8, 10)
    deaf = mesh.nodes[4]
    others = [node for node in mesh.nodes if node is not deaf]
    mesh.block(others, [deaf], both=False)
    mesh.run(4.0)
    assert deaf.core.deaf(mesh.now)
    mesh.run(30.0)
    assert not [down for node in others for down in node.downs if mesh.by_id[down[1]] is not deaf]
    mesh.heal()
    mesh.until(mesh.agree, 60)


@pytest.mark.parametrize("seed", range(4))
def test_failure_detection_stays_accurate_when_a_nodes_gossip_port_is_closed(seed):
    mesh = ready(seed, 4 + seed % 12)
    walled, doomed = mesh.rng.sample(mesh.nodes, 2)
    subscribers = mesh.rng.sample(mesh.nodes, mesh.rng.randint(2, len(mesh.nodes)))
    mesh.closed_ports = {(walled.name, node.name) for node in subscribers}
    mesh.run(30)
    mesh.crash(doomed)
    mesh.until(mesh.agree, 30)
    assert mesh.false_deaths() == []


def test_dead_member_is_marked_as_replaced_once_a_new_node_reuses_its_address() -> None:
    mesh = Mesh(5)
    first, old = mesh.full(2)
    mesh.crash(old, closed_port=True)
    mesh.until(lambda: not first.core.members[old.name].alive, 5.0)
    assert not first.core.members.replaced(first.core.members[old.name].row)
    new = mesh.add([first], at=old)
    mesh.until(lambda: new.name in first.core.members, 5.0)
    assert first.core.members.replaced(first.core.members[old.name].row)
    assert new.core.members.replaced(old.core.me)
    new.core.leave(mesh.now)
    mesh.carry_out_all(new)
    mesh.until(lambda: not first.core.members[new.name].alive, 5.0)
    assert first.core.members.replaced(first.core.members[old.name].row)


def test_node_restarts_repeatedly_at_the_same_address() -> None:
    mesh = joined(9, 5)
    node = mesh.nodes[-1]
    for turn in range(20):
        mesh.crash(node, closed_port=turn % 2 == 0)
        mesh.run(0.1 if turn % 3 else 3.0)
        node = mesh.add([mesh.nodes[0]], at=node)
        mesh.until(mesh.agree, 10)


def test_nodes_can_join_after_the_seed_node_has_died() -> None:
    mesh = joined(10, 4)
    mesh.crash(mesh.nodes[0], closed_port=True)
    mesh.add([mesh.nodes[0], mesh.nodes[2]])
    mesh.until(mesh.agree, 10)


def test_mesh_converges_after_all_nodes_restart_within_a_second() -> None:
    mesh = joined(11, 20)
    old = list(mesh.nodes)
    first = None
    for node in old:
        mesh.crash(node, closed_port=True)
    for node in old:
        mesh.run(0.05)
        started = mesh.add([first] if first is not None else None, at=node)
        first = first or started
    mesh.until(mesh.agree, 20)


@pytest.mark.parametrize("size", [3, 10])
def test_live_nodes_are_not_declared_dead_during_ten_minutes_of_five_percent_packet_loss(size: int) -> None:
    mesh = ready(12, size, loss=0.05)
    mesh.run(600)
    assert not mesh.false_deaths()
    mesh.until(mesh.agree, 30)


def test_single_node_sends_no_gossip() -> None:
    mesh = Mesh(13)
    node = mesh.add()
    mesh.run(120)
    assert node.joined
    assert node.sent_bytes == 0


def test_idle_node_sends_less_than_three_kilobytes_a_second() -> None:
    mesh = ready(14, 8)
    before = [node.sent_bytes for node in mesh.nodes]
    mesh.run(100)
    rates = [(node.sent_bytes - old) / 100 for node, old in zip(mesh.nodes, before, strict=True)]
    assert max(rates) < 3000, rates


def test_urgent_load_report_reaches_all_members_promptly() -> None:
    mesh = ready(15, 100)
    heard: dict[int, float] = {}
    for node in mesh.nodes[1:]:
        node.core.loads._heard = lambda who, load, now, node=node: (
            heard.setdefault(node.index, now) if load.get("backlog") and who == mesh.nodes[0].name else None
        )
    start = mesh.now
    mesh.nodes[0].core.set_load({"backlog": [({"CPU": 1}, 5, b"")]}, mesh.now, urgent=True)
    mesh.carry_out_all(mesh.nodes[0])
    mesh.until(lambda: len(heard) == 99, 3.0)
    assert max(heard.values()) - start < 0.5


def set_loads(mesh, load):
    for node in mesh.nodes:
        node.core.set_load(load, mesh.now, urgent=False)


def all_know(mesh, load):
    loads = [member.load for node in mesh.nodes for member in node.core.members.values()]
    return loads == [load] * (len(mesh.nodes) * (len(mesh.nodes) - 1))


def free(cpus):
    return {"available": {"CPU": cpus}}


def seconds_until_all_know(change, base):
    """Return how long it takes until all of 40 members know that the load of each has changed."""
    mesh = ready(15, 40)
    for load in (base, base | change):
        mesh.run(10)
        set_loads(mesh, load)
        seconds = mesh.until(lambda load=load: all_know(mesh, load), 250.0)
    return seconds


QUIET_LOAD = {"available": {"CPU": 2.0}, "workers": 0, "busy": 0, "store": (0, 1 << 30)}
WORK = {"work": (({"CPU": 1}, 3, 1.5),)}


def test_minor_load_changes_are_gossiped_to_all_members_at_a_low_rate():
    assert seconds_until_all_know({"workers": 3, "store": (1000, 1 << 30), "busy": 2, **WORK}, QUIET_LOAD) > 100


@pytest.mark.parametrize(
    ("change", "base"),
    [
        ({"held": {"CPU": 1.0}}, QUIET_LOAD),
        ({"store": (1 << 20, 1 << 30)}, QUIET_LOAD),
        ({"pools": True}, QUIET_LOAD),
        ({"busy": 2}, QUIET_LOAD | {"pools": True}),
        (WORK, QUIET_LOAD | {"pools": True}),
    ],
)
def test_load_changes_that_affect_scheduling_reach_all_members_promptly(change, base):
    assert seconds_until_all_know(change, base) < 15


@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_free_resources_are_gossiped_to_members_that_do_not_subscribe_to_the_sender_directly(loss):
    mesh = ready(15, 40)
    mesh.loss = loss
    for cpus in (0.0, 2.0):
        set_loads(mesh, free(cpus))
        mesh.until(lambda cpus=cpus: all_know(mesh, free(cpus)), 15.0)


def test_load_report_with_a_pending_placement_group_reaches_all_members():
    mesh = ready(15, 20)
    load = {"groups": ((("a" * 32), "PACK", (({"CPU": 1}, 41),)),), "pools": True}
    set_loads(mesh, load)
    mesh.until(lambda: all_know(mesh, load), 15.0)


def test_maximally_nested_member_metadata_is_gossiped_to_all_members():
    mesh = ready(15, 20)
    mesh.add([mesh.nodes[0]], nested=[[[[1]]]])
    mesh.until(mesh.agree, 2.0)


def test_a_member_that_stalls_after_changing_its_key_is_not_declared_dead():
    mesh = ready(2, 60)
    node = mesh.nodes[3]
    node.core.set_meta(node.core.me.meta | {"key": "new"}, mesh.now)
    mesh.carry_out_all(node)
    mesh.run(0.3)
    mesh.pause(node, 20.0)
    mesh.run(30.0)
    assert not mesh.false_deaths()


def test_new_node_learns_the_load_of_idle_members_and_gossip_traffic_then_drops():
    mesh = ready(15, 40)
    set_loads(mesh, free(2.0))
    mesh.run(15)
    mesh.add([mesh.nodes[0]])
    set_loads(mesh, free(2.0))
    mesh.until(lambda: all_know(mesh, free(2.0)), 15.0)
    mesh.run(15)
    before = [node.core._sender.seq for node in mesh.nodes]
    mesh.run(10)
    assert all(node.core._sender.seq - seq <= 12 for node, seq in zip(mesh.nodes, before, strict=True))


def test_node_that_leaves_is_removed_promptly_and_permanently() -> None:
    mesh = ready(16, 5)
    leaver = mesh.nodes[2]
    leaver.core.leave(mesh.now)
    mesh.carry_out_all(leaver)
    others = [node for node in mesh.nodes if node is not leaver]
    assert mesh.until(lambda: all(leaver.name not in node.up for node in others), 3) < 1.5
    assert all(why == "it left" for node in others for _, _, why in node.downs)
    mesh.crash(leaver)
    mesh.run(60)
    assert mesh.agree()


def test_simulation_is_deterministic_for_a_given_random_seed() -> None:
    def story() -> list[str]:
        mesh = joined(17, 12, loss=0.1)
        mesh.crash(mesh.nodes[3])
        mesh.run(40)
        return mesh.trace

    assert story() == story() != []


# Messages from unknown nodes and faulty members.


def received(message: object) -> Any:
    """Return a message after encoding and decoding it."""
    return GOSSIP_CODEC.decode(GOSSIP_CODEC.encode(message))


def strange(mesh: Mesh, message: object, sender: bytes | None = None) -> None:
    """Deliver a message to every live node."""
    for node in mesh.living():
        node.core.receive(sender or message.node, received(message), mesh.now)  # type: ignore[attr-defined]
        mesh.carry_out_all(node)


def test_member_refutes_false_gossip_about_itself() -> None:
    mesh = ready(18, 4)
    victim = mesh.nodes[1]
    liar = mesh.nodes[2].name
    for state in (SUSPECT, DEAD):
        row = victim.core.me.at(victim.core.me.inc, state)
        strange(mesh, News(CLUSTER, liar, 0, [[ROW, row.packed(), liar, 10**9, False]]))
        mesh.run(20)
        assert mesh.agree()
        assert victim.core.me.inc > 0
    row = victim.core.me.at(INC_MAX, DEAD)
    victim.core.receive(liar, received(News(CLUSTER, liar, 0, [[ROW, row.packed(), liar, 0, False]])), mesh.now)
    assert victim.core.me.inc == INC_MAX


def test_member_table_is_bounded_under_a_flood_of_fake_members() -> None:
    mesh = ready(19, 3)
    node = mesh.nodes[0]
    rng = random.Random(1)
    for start in range(0, 30_000, 100):
        rumours = [
            [ROW, Row(rng.randbytes(8), 0, ALIVE, "x", "10.9.9.9", 1 + (start + i) % 60000, {}).packed(), b"", 0, False]
            for i in range(100)
        ]
        node.core.receive(mesh.nodes[1].name, received(News(CLUSTER, mesh.nodes[1].name, 0, rumours)), mesh.now)
        node.effects.clear()
    assert len(node.core.members) <= 20_000


@pytest.mark.parametrize(
    "host", ["tcp://169.254.169.254", "ipc:///etc/passwd", "inproc://x", "a" * 300, "", "a b", "x/y"]
)
def test_invalid_addresses_are_never_connected_to(host: str) -> None:
    mesh = ready(20, 3)
    row = Row(b"stranger", 0, ALIVE, "x", host, 80, {})
    strange(mesh, News(CLUSTER, mesh.nodes[1].name, 0, [[ROW, row.packed(), b"", 0, False]]))
    strange(mesh, Join(CLUSTER, b"stranger", list(row.packed())))
    mesh.run(5)
    assert all(b"stranger" not in node.core.members for node in mesh.nodes)
    assert all(b"stranger" not in mesh.subscribers for node in mesh.nodes)


def test_malformed_gossip_is_dropped() -> None:
    mesh = ready(21, 3)
    name = mesh.nodes[1].name
    for message in (
        Heartbeat(CLUSTER, name, -1, 0, 0.0, {}),
        Heartbeat(CLUSTER, name, 1, 0, float("nan"), {}),
        Heartbeat(CLUSTER, name, 10**6, 0, 0.0, {"x": float("nan")}),
        Heartbeat(CLUSTER, name, 10**6, 0, 0.0, {"x": "y" * 10_000}),
        News(CLUSTER, name, 0, [1, [], [ROW], [9, 9, 9, 9, 9], [ROW, [1, 2], b"", 0, False]]),
        gossip.Rows(CLUSTER, name, [[b"x"]], [999], True, False),
        gossip.Digest(CLUSTER, name, [], b""),
        gossip.Busy(CLUSTER, name, 3, [["tcp://x", 1], 5]),
        gossip.Ping(CLUSTER, name, b"somebody", 1, 0),
    ):
        strange(mesh, message)
    strange(mesh, Heartbeat(b"another!", name, 10**6, 0, 0.0, {}))
    mesh.run(5)
    assert mesh.agree()
    assert not mesh.false_deaths()


def test_joining_node_is_rejected_if_its_version_differs() -> None:
    mesh = ready(22, 2)
    newer = mesh.add([mesh.nodes[0]])
    assert newer.joined is None
    newer.effects.clear()
    *row, meta = newer.core.me.packed()
    join = Join(CLUSTER, newer.name, [*row, meta | {"version": "9.0"}])
    mesh.nodes[0].core.receive(newer.name, received(join), mesh.now)
    (tell,) = [e for e in mesh.nodes[0].effects if type(e).__name__ == "SendGossip"]
    mesh.nodes[0].effects.clear()
    newer.core.receive(mesh.nodes[0].name, received(tell.message), mesh.now)
    mesh.carry_out_all(newer)
    assert newer.joined is False
    assert f"this host runs zmesh 9.0 and the mesh runs zmesh {__version__}" in newer.refused


@pytest.mark.slow
def test_a_thousand_nodes_promptly_learn_that_a_node_has_joined_or_died() -> None:
    mesh = ready(23, 1000)
    mesh.add([mesh.nodes[0]])
    assert mesh.until(mesh.agree, 10) < 3.0
    mesh.crash(mesh.nodes[500], closed_port=True)
    assert mesh.until(lambda: known_by_all(mesh, mesh.nodes[500]), 10) < 2.0
    assert not mesh.false_deaths()


def test_busy_seed_redirects_a_joining_node() -> None:
    mesh = ready(24, 4)
    mesh.limits.push_pulls_max = 0
    asked = mesh.nodes[0]
    newcomer = mesh.add([asked])
    mesh.run(0.5)
    assert newcomer.joined is None
    mesh.limits.push_pulls_max = 32
    mesh.until(lambda: newcomer.joined is True, 5)
    mesh.until(mesh.agree, 5)


def test_metadata_change_reaches_all_members_and_oversized_load_report_is_truncated() -> None:
    mesh = ready(25, 5)
    node = mesh.nodes[1]
    node.core.set_meta(node.core.me.meta | {"key": "new"}, mesh.now)
    mesh.carry_out_all(node)
    others = [other for other in mesh.nodes if other is not node]
    mesh.until(lambda: all(o.core.members[node.name].row.meta.get("key") == "new" for o in others), 1)
    node.core.sync(mesh.now)
    assert len(node.effects) == 3
    mesh.carry_out_all(node)
    node.core.set_load({"backlog": [({"x" * 100: 1}, 1, b"")] * 9, "workers": 1}, mesh.now, urgent=False)
    mesh.run(2)
    assert all(0 < len(o.core.members[node.name].load["backlog"]) < 9 for o in others)
    for load, expected in (
        ({"backlog": [({"x" * 900: 1}, 1, b"")], "workers": 1}, {"backlog": (), "workers": 1}),
        ({"available": {"x" * 900: 1}}, {}),
        ({"available": {"x" * 900: 1}, "backlog": [({"CPU": 1}, 1, b"")]}, {"backlog": (({"CPU": 1}, 1, b""),)}),
    ):
        node.core.set_load(load, mesh.now, urgent=False)
        mesh.run(2)
        assert all(o.core.members[node.name].load == expected for o in others)


def test_failure_detector_recovers_its_health_score_after_event_loop_lag() -> None:
    mesh = ready(26, 3)
    node = mesh.nodes[0].core
    for _ in range(20):
        node.lagged(1.0, mesh.now)
    node.lagged(0.1, mesh.now)
    assert node.detector.health == mesh.limits.health_max
    mesh.run(120)
    assert node.detector.health == 0
    assert not node.is_suspect(mesh.nodes[1].name)


def test_node_is_not_declared_dead_while_other_members_can_still_reach_it() -> None:
    """Two nodes cannot reach each other in either direction, and a third vouches for them."""
    mesh = ready(27, 6)
    blind, victim = mesh.nodes[0], mesh.nodes[1]
    mesh.block([victim], [blind])
    mesh.run(60)
    assert not mesh.false_deaths()
    mesh.heal()
    mesh.until(mesh.agree, 20)


def test_dead_and_departed_members_expire_from_the_table() -> None:
    mesh = ready(28, 4)
    mesh.limits.dead_s = mesh.limits.tombstone_s = 20.0
    leaver, dead = mesh.nodes[2], mesh.nodes[3]
    leaver.core.leave(mesh.now)
    mesh.carry_out_all(leaver)
    mesh.run(2)
    mesh.crash(leaver)
    mesh.crash(dead, closed_port=True)
    mesh.run(5)
    assert dead.name in mesh.nodes[0].core.members
    mesh.run(60)
    assert len(mesh.nodes[0].core.members) == 1
    mesh.nodes[0].core.check()


def test_nodes_that_keep_stalling_are_rarely_suspected_and_never_declared_dead():
    mesh = ready(21, 40)
    for _ in range(30):
        for node in mesh.rng.sample([node for node in mesh.nodes if node.stopped_until < mesh.now], 2):
            mesh.pause(node, 6.0)
        mesh.run(1.0)
    assert mesh.false_deaths() == []
    assert sum(node.core.me.inc for node in mesh.nodes) < 20, "each refutation is a new incarnation"


@pytest.mark.parametrize(("lag_s", "dies"), [(0.0, True), (0.5, False)])
def test_lagging_members_wait_longer_before_declaring_a_silent_node_dead(lag_s, dies):
    mesh = ready(29, 20)
    for second in range(60):
        if second == 10:
            mesh.pause(mesh.nodes[1], 20.0)
        for node in mesh.nodes:
            node.core.lagged(lag_s, mesh.now)
            node.core.detector.health = 0  # as after replies from other members
        mesh.run(1.0)
    assert any(member.row.inc for member in mesh.nodes[0].core.members.values()), "it was suspected"
    assert bool(mesh.false_deaths()) == dies


def test_new_member_is_not_suspected_of_failure_because_of_a_slow_handshake():
    mesh = ready(30, 6)
    others, new = list(mesh.nodes), mesh.add([mesh.nodes[0]])
    mesh.until(lambda: all(new.name in node.core.members for node in others), 1)
    mesh.block([new], others[1:], both=False)
    for node in others[1:]:
        node.core.detector.watch(new.name, mesh.now)
    mesh.run(10)
    assert new.core.me.inc == 0
    assert not any(node.core.detector.health for node in others), "no ping went unanswered"


def as_received(message):
    return gossip.GOSSIP_CODEC.decode(gossip.GOSSIP_CODEC.encode(message))


def test_cleared_node_is_suspected_again_after_a_new_report_but_not_after_a_duplicate():
    mesh = ready(31, 40)
    judge = mesh.nodes[0].core
    suspect, accuser = [node for node in mesh.nodes[1:] if node.name not in judge.view][:2]

    def hear(rumour):
        judge.receive(accuser.name, as_received(gossip.News(CLUSTER, accuser.name, 0, [rumour])), mesh.now)
        return judge.is_suspect(suspect.name)

    def accusation(seq):
        return [gossip.ROW, list(suspect.core.me.at(0, gossip.SUSPECT).packed()), accuser.name, seq, False]

    assert hear(accusation(3))
    assert not hear([gossip.VOUCH, suspect.name, 0, 5, 0.1])
    assert not hear(accusation(3))
    assert hear(accusation(5))


def test_member_table_is_sent_only_once_for_duplicate_join_requests():
    mesh = ready(32, 4)
    seed, new = mesh.nodes[0], mesh.add()
    for _ in range(4):
        seed.core.receive(new.name, as_received(gossip.Join(CLUSTER, new.name, list(new.core.me.packed()))), mesh.now)
    assert sum(isinstance(getattr(effect, "message", None), gossip.Rows) for effect in seed.effects) == 1


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 60))])
def test_no_live_host_of_three_is_declared_dead_with_a_blocked_link_and_stalls(seed):
    mesh, rng = ready(seed, 3), random.Random(seed)
    mesh.block(mesh.nodes[:1], mesh.nodes[1:2])
    for _ in range(60):
        if (node := rng.choice(mesh.nodes)).stopped_until < mesh.now:
            mesh.pause(node, 1.5)
        mesh.run(rng.uniform(0.2, 3))
    assert not mesh.false_deaths()
