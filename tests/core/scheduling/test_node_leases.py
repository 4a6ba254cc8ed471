"""A node offers its resources to only a few nodes at once, but always to those that need its bundles."""

import pytest

from tests.core.roles.node_harness import CPU, Host
from zmesh._core.effects import Send
from zmesh._core.roles.status import NAMES_MAX, ending, labels
from zmesh._core.scheduling.offers import OFFER_ROUND_TRIPS, OFFER_TIMEOUT_S, PARKED_AT_MAX
from zmesh._wire import messages as m

VICTIMS = [bytes([65 + index]) * 8 for index in range(6)]
GROUP = b"g" * 16


class Thief(Host):
    def __init__(self):
        super().__init__(2)
        for victim in VICTIMS:
            self.core.member_up(victim, CPU, 0.0)

    def receive_backlog(self, victim, *shapes):
        load = {"backlog": [(shape, 3, victim + b"program.") for shape in shapes]}
        self.core.remote_work.load_changed(victim, load, self.now)

    def offers(self):
        sent = [effect for effect in self.effects if isinstance(effect, Send)]
        self.effects.clear()
        return {effect.to[:8]: effect.message.free for effect in sent if isinstance(effect.message, m.FreeResources)}


def test_node_offers_resources_to_a_limited_number_of_overloaded_nodes_at_a_time():
    thief = Thief()
    for victim in VICTIMS:
        thief.receive_backlog(victim, CPU)
    parked = [victim for victim, free in thief.offers().items() if free]
    assert len(parked) == PARKED_AT_MAX
    thief.receive_backlog(parked[0])
    changes = thief.offers()
    assert changes.pop(parked[0]) == {}, "its offer is withdrawn"
    assert [free["CPU"] for free in changes.values()] == [2 * m.UNIT]


def test_unanswered_offers_move_to_other_nodes_until_the_backlog_is_announced_again():
    thief = Thief()
    for victim in VICTIMS:
        thief.receive_backlog(victim, CPU)
    first = [victim for victim, free in thief.offers().items() if free]
    thief.pass_time(0.01)
    assert not thief.offers(), "a lease may be on its way"
    thief.pass_time(0.1)
    assert {victim for victim, free in thief.offers().items() if free} == set(VICTIMS) - set(first)
    thief.pass_time(0.1)
    withdrawn = [victim for victim, free in thief.offers().items() if not free]
    thief.pass_time(0.1)
    assert not thief.offers(), "every node has had an offer"
    thief.receive_backlog(withdrawn[0], CPU)
    assert thief.offers()[withdrawn[0]]


@pytest.mark.parametrize("round_trip_s", [0.0, 0.5])
def test_many_nodes_with_the_backlog_of_one_program_get_the_offer_in_turn(round_trip_s):
    thief, offered = Thief(), {}
    thief.core.links.round_trip_s = round_trip_s
    for victim in VICTIMS:
        thief.core.remote_work.load_changed(victim, {"backlog": [(CPU, 3, VICTIMS[0] + b"program.")]}, thief.now)
    for _ in VICTIMS:
        (victim,) = [victim for victim, free in thief.offers().items() if free]
        offered[victim] = True
        timeout_s = max(OFFER_TIMEOUT_S, OFFER_ROUND_TRIPS * round_trip_s)
        thief.pass_time(0.9 * timeout_s)
        assert not thief.offers()
        thief.pass_time(0.11 * timeout_s)
    assert sorted(offered) == VICTIMS


def test_bundle_resources_are_offered_only_for_group_tasks_and_bypass_the_offer_limit():
    thief, name = Thief(), f"bundle@{GROUP.hex()}"
    thief.core.resources.hold(GROUP, {0: CPU})
    thief.core.resources.open(GROUP, 0)
    for victim in VICTIMS[:5]:
        thief.receive_backlog(victim, CPU)
    assert not any(name in free for free in thief.offers().values())
    thief.receive_backlog(VICTIMS[5], {name: 1})
    assert name in thief.offers()[VICTIMS[5]]


def test_node_offers_its_resources_again_after_a_lease_goes_unused():
    thief, client = Thief(), VICTIMS[0] + b"program."
    thief.receive_backlog(VICTIMS[0], CPU)
    offered = thief.offers()
    thief.core.clients.dead_elsewhere[client] = True
    thief.core.receive(VICTIMS[0] + bytes(8), m.NodeLease(client, client, CPU, 2, 0, 0, {}, 1), 0.0)
    thief.receive_backlog(VICTIMS[0], CPU)
    assert thief.offers() == offered


def test_shutdown_warning_names_a_limited_number_of_detached_actors_and_groups() -> None:
    assert ending([], []) == []
    assert ending([{"name": "a"}, {"name": "b"}], []) == ["2 detached actors will stop with this node: a, b"]
    (warning,) = ending([], ["g"] * (NAMES_MAX + 1))
    assert (
        warning == f"{NAMES_MAX + 1} detached placement groups will stop with this node: " + "g, " * NAMES_MAX + "..."
    )


def test_node_labels_are_parsed_from_resource_names_with_the_label_prefix() -> None:
    assert labels({"CPU": 1, "label:zone": 1, "label:zone=a": 1, "spread": 1}) == {"zone": "a"}
