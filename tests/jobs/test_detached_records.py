"""The encoding of durable actors and groups as job records, and a caller's search for an actor that has moved."""

import pickle
from dataclasses import replace

import pytest

from zmesh._base.validation import INT32_MAX
from zmesh._core.actors.caller import KILLED
from zmesh._detached import durable
from zmesh._detached.relocation import HOME_TIMEOUT_S, RECORD_TIMEOUT_S, Dead, Found, Relocation
from zmesh._jobs.record import Attempt, Order, Record
from zmesh._wire.ids import NODE_ID_BYTES

OLD_NODE, NEW_NODE = "01" * NODE_ID_BYTES, "02" * NODE_ID_BYTES
OLD_ID, NEW_ID = bytes.fromhex(OLD_NODE) + b"actor", bytes.fromhex(NEW_NODE) + b"actor"
ACTOR_ORDER = {"called": ("space", "name"), "spec": {"max_retries": 3}, "shapes": [{"CPU": 1}], "home": "creator"}
GROUP_ORDER = {"group": b"group", "called": ("groups", "name"), "creation": ("name", "PACK", [{"CPU": 1}], b"")}


def new_actor(order=ACTOR_ORDER):
    return durable.encode_new_actor(OLD_ID, order, b"package", [b"\x0a", b"\x0b"], OLD_NODE, 5.0)


@pytest.mark.parametrize(("max_restarts", "encoded"), [(3, 3), (-1, INT32_MAX)])
def test_an_actor_is_encoded_in_the_released_format(max_restarts, encoded):
    key, name = durable.record_id(OLD_ID), durable.record_name(("space", "name"))
    metadata = {"shapes": '[{"CPU": 1}]', "nested": "0a 0b"}
    order = Order(key, name, "actor", encoded, 0, "", b"package", {}, "creator", metadata, 5.0)
    expected = Record(order, node=OLD_NODE, state="RUNNING", started_s=5.0, output=OLD_ID)
    assert new_actor(ACTOR_ORDER | {"spec": {"max_retries": max_restarts}}) == expected
    assert durable.encode_actor_progress(NEW_ID, 2)._asdict() == {"output": NEW_ID, "written": 2}


def test_a_group_is_encoded_in_the_released_format():
    key, name = durable.record_id(b"group"), durable.record_name(("groups", "name"))
    order = Order(key, name, "group", INT32_MAX, 0, package=pickle.dumps(GROUP_ORDER), submitted_s=5.0)
    expected = Record(order, node=OLD_NODE, state="RUNNING", started_s=5.0)
    assert durable.encode_new_group(b"group", GROUP_ORDER, OLD_NODE, 5.0) == expected
    assert durable.encode_group_progress({0: "a", 1: "b", 2: "a"}) == (b'{"a":[0,2],"b":[1]}', 0)


def test_decoding_an_actor_restores_what_was_encoded():
    actor = durable.decode(new_actor())
    assert (actor.actor_id, actor.shapes, actor.pinned_ids) == (OLD_ID, [{"CPU": 1}], [b"\x0a", b"\x0b"])
    assert (actor.running_on, actor.restarts_left, actor.package) == (OLD_NODE, 3, b"package")
    assert durable.decode(new_actor().changed(state="PENDING")).running_on == ""


def test_a_group_remembers_its_last_complete_placement():
    record = durable.encode_new_group(b"group", GROUP_ORDER, OLD_NODE, 5.0)
    outputs = b'{"a":[0,1]}', b'{"a":[1],"b":[0]}', b'[0],"c":[1]}', b""
    earlier = tuple(Attempt(number, 0, output, "") for number, output in enumerate(outputs))
    assert durable.decode(record).previous_nodes == {}
    group = durable.decode(record.changed(earlier=earlier))
    assert (group.previous_nodes, group.order()) == ({0: "b", 1: "a"}, GROUP_ORDER)


def step(relocation, waited_s, record, hosts, *, has_instance_ended=False):
    return relocation.step(waited_s, record, hosts, OLD_ID, has_instance_ended=has_instance_ended)


def test_a_search_waits_without_a_limit_until_the_record_names_an_id_on_a_live_node():
    relocation, record = Relocation(is_durable=True), durable.decode(new_actor())
    for waited_s, actor_id in (0.0, OLD_ID), (1000.0, b""):
        assert step(relocation, waited_s, replace(record, actor_id=actor_id), [NEW_NODE]) is None
    assert step(relocation, 2000.0, replace(record, actor_id=NEW_ID), [NEW_NODE]) == Found(NEW_ID)


@pytest.mark.parametrize(("has_instance_ended", "expected"), [(False, Found(OLD_ID)), (True, None)])
def test_the_known_id_is_reused_only_if_its_instance_has_not_ended(has_instance_ended, expected):
    relocation, record = Relocation(is_durable=True), durable.decode(new_actor())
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
    record = durable.decode(new_actor().changed(**fields))
    assert step(Relocation(is_durable=True), 0.0, record, [OLD_NODE]) == Dead(why)


def test_a_search_times_out_after_the_record_was_last_seen():
    relocation = Relocation(is_durable=True)
    assert step(relocation, 100.0, durable.decode(new_actor()), [NEW_NODE]) is None
    assert step(relocation, 100.0 + RECORD_TIMEOUT_S, None, [NEW_NODE]) is None
    assert step(relocation, 101.0 + RECORD_TIMEOUT_S, None, [NEW_NODE]) == Dead("")


@pytest.mark.parametrize(("hosts", "timeout_s"), [([NEW_NODE], HOME_TIMEOUT_S), ([], RECORD_TIMEOUT_S)])
def test_a_search_for_an_actor_without_a_record_waits_longer_while_no_host_is_visible(hosts, timeout_s):
    relocation = Relocation(is_durable=False)
    assert step(relocation, timeout_s, None, hosts) is None
    assert step(relocation, timeout_s + 1, None, hosts) == Dead("")
