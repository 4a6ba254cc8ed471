"""The records of durable actors and groups, and a caller's search for an actor that has moved."""

from dataclasses import replace

import pytest

from zmesh._base.validation import INT32_MAX
from zmesh._core.actors.caller import KILLED
from zmesh._detached import durable
from zmesh._detached.relocation import HOME_TIMEOUT_S, RECORD_TIMEOUT_S, Dead, Found, Relocation
from zmesh._runtime.session.detached import ActorRequest, GroupRequest
from zmesh._wire.ids import NODE_ID_BYTES

OLD_NODE, NEW_NODE = "01" * NODE_ID_BYTES, "02" * NODE_ID_BYTES
OLD_ID, NEW_ID = bytes.fromhex(OLD_NODE) + b"actor", bytes.fromhex(NEW_NODE) + b"actor"


def new_actor(max_restarts=3):
    fields = {
        "spec": {"max_retries": max_restarts},
        "full_name": ("space", "name"),
        "shapes": [{"CPU": 1}],
        "home": b"",
    }
    request = ActorRequest(**dict.fromkeys(ActorRequest._fields) | fields)
    return durable.new_actor(OLD_ID, request, b"package", [b"argument"], OLD_NODE, 5.0)


@pytest.mark.parametrize(("max_restarts", "limit"), [(3, 3), (-1, INT32_MAX)])
def test_an_interrupted_actor_loses_its_id_and_keeps_the_count_of_its_restarts(max_restarts, limit):
    actor = new_actor(max_restarts)
    assert (actor.actor_id, actor.running_on, actor.restarts_left) == (OLD_ID, OLD_NODE, limit)
    actor = actor.changed(owner_restarts=2).interrupted("its host died").changed(attempt=1, state="PENDING")
    assert (actor.actor_id, actor.running_on, actor.restarts_left) == (b"", "", limit - 3)


def test_an_interrupted_group_keeps_its_request_and_placement():
    request = GroupRequest(b"group", "name", "PACK", [{"CPU": 1}] * 2, b"")
    group = (
        durable.new_group(request, OLD_NODE, 5.0).changed(bundle_nodes={0: "b", 1: "a"}).interrupted("its host died")
    )
    assert (group.bundle_nodes, group.request()) == ({0: "b", 1: "a"}, request)


def step(relocation, waited_s, record, hosts, *, has_instance_ended=False):
    return relocation.step(waited_s, record, hosts, OLD_ID, has_instance_ended=has_instance_ended)


def test_a_search_waits_without_a_limit_until_the_record_names_an_id_on_a_live_node():
    relocation, record = Relocation(is_durable=True), new_actor()
    for waited_s, actor_id in (0.0, OLD_ID), (1000.0, b""):
        assert step(relocation, waited_s, replace(record, actor_id=actor_id), [NEW_NODE]) is None
    assert step(relocation, 2000.0, replace(record, actor_id=NEW_ID), [NEW_NODE]) == Found(NEW_ID)


@pytest.mark.parametrize(("has_instance_ended", "expected"), [(False, Found(OLD_ID)), (True, None)])
def test_the_known_id_is_reused_only_if_its_instance_has_not_ended(has_instance_ended, expected):
    relocation, record = Relocation(is_durable=True), new_actor()
    assert step(relocation, 0.0, record, [OLD_NODE], has_instance_ended=has_instance_ended) == expected


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"stop": True}, KILLED),
        ({"stop": True, "over": "lost"}, KILLED),
        ({"over": "ended", "why": "it exited"}, "it exited"),
        ({"over": "lost", "why": "its host died"}, "its host died, and it has no restarts left"),
    ],
)
def test_a_search_ends_with_the_cause_of_death_in_the_record(fields, why):
    record = new_actor().changed(**fields)
    assert step(Relocation(is_durable=True), 0.0, record, [OLD_NODE]) == Dead(why)


def test_a_search_times_out_after_the_record_was_last_seen():
    relocation = Relocation(is_durable=True)
    assert step(relocation, 100.0, new_actor(), [NEW_NODE]) is None
    assert step(relocation, 100.0 + RECORD_TIMEOUT_S, None, [NEW_NODE]) is None
    assert step(relocation, 101.0 + RECORD_TIMEOUT_S, None, [NEW_NODE]) == Dead("")


@pytest.mark.parametrize(("hosts", "timeout_s"), [([NEW_NODE], HOME_TIMEOUT_S), ([], RECORD_TIMEOUT_S)])
def test_a_search_for_an_actor_without_a_record_waits_longer_while_no_host_is_visible(hosts, timeout_s):
    relocation = Relocation(is_durable=False)
    assert step(relocation, timeout_s, None, hosts) is None
    assert step(relocation, timeout_s + 1, None, hosts) == Dead("")
