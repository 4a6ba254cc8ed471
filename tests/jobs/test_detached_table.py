"""The failover decisions of the hosts that hold a detached actor's record."""

import pytest

from zmesh._detached.durable import DurableActor, DurableOrder
from zmesh._detached.table import DetachedTable
from zmesh._replication.record import EXITED, RUNNING, Run, ranked
from zmesh._replication.table import Member

LEADER, SECOND, HOME = ranked("00/key", "abc")


def running_actor(record_id, name, node, **order):
    order = DurableOrder(record_id, name, namespace="", **order)
    return DurableActor(order, node=node, state=RUNNING, started_s=1.0, actor_id=b"first", owner_restarts=1)


RECORD = running_actor("00/key", "name", HOME, restarts=3)


def table_of(node, record=RECORD):
    table = DetachedTable(node, lambda record: ([], {}))
    table.merge([record])
    return table


def step(table, now, *nodes):
    table.step(dict.fromkeys(nodes, Member({"CPU": 1.0}, {"CPU": 1.0})), [Run("00/key", 0)], now)
    return table.records["00/key"]


@pytest.mark.parametrize("lost_last", [SECOND, HOME])
def test_an_isolated_holder_restarts_the_actor_only_on_request(lost_last):
    table = table_of(LEADER)
    step(table, 0.0, LEADER, SECOND, HOME)
    step(table, 1.0, LEADER, lost_last)
    assert [step(table, now, LEADER).attempt for now in (2.0, 10.0, 1000.0)] == [0, 0, 0]
    assert table.request(("", "name"), 1000.0)
    assert step(table, 1001.0, LEADER).attempt == 1


def test_a_holder_that_rejoins_the_majority_delays_the_failover():
    table = table_of(LEADER)
    step(table, 0.0, LEADER, SECOND, HOME)
    step(table, 1.0, LEADER)
    step(table, 100.0, LEADER)
    assert [step(table, now, LEADER, SECOND).attempt for now in (101.0, 120.0, 140.0)] == [0, 0, 1]


def test_a_majority_restarts_the_actor_and_counts_the_previous_owners_restarts():
    table = table_of(LEADER)
    step(table, 0.0, LEADER, SECOND, HOME)
    step(table, 1.0, LEADER, SECOND)
    record = step(table, 10.0, LEADER, SECOND)
    assert (record.attempt, record.restarts_left) == (1, 1)


def test_a_drain_uses_no_restart_even_if_the_leader_did_not_observe_it():
    home = table_of(HOME)
    home.mark_leaving([HOME])
    record = step(table_of(LEADER, step(home, 0.0, LEADER, HOME)), 1.0, LEADER)
    assert (record.attempt, record.restarts_left) == (1, 2)


def test_the_creators_node_gets_the_record_even_if_it_is_not_a_holder():
    *holders, _, creator = nodes = ranked("00/key", "abcde")
    record = running_actor("00/key", "name", holders[0], home=creator)
    members = dict.fromkeys(nodes, Member({"CPU": 1.0}, {"CPU": 1.0}))
    assert list(table_of(holders[0], record).step(members, [Run("00/key", 0)], 0.0).send) == [*holders[1:], creator]


def test_a_former_holder_learns_through_probes_that_an_actor_has_exited():
    nodes = ranked("00/key", "wxyz")
    members = dict.fromkeys(nodes, Member({"CPU": 1.0}, {"CPU": 1.0}))
    later = running_actor("00/later", "other", HOME, submitted_s=5.0)
    former, holder = table_of(nodes[3]), table_of(nodes[0], RECORD.changed(over=EXITED))
    former.merge([RECORD, later], nodes[0])
    holder.merge([later])
    probes = former.probes(members)[nodes[0]]
    former.on_reply(nodes[0], probes, holder.merge(probes, nodes[3]))
    assert former.request(("", "name"), 6.0) == []


def test_progress_creates_a_new_version_only_if_it_has_changed():
    table, versions = table_of(HOME), []
    for actor_id, restarts in (b"first", 1), (b"first", 1), (b"first", 2), (b"second", 2):
        table.on_progress(RECORD.run, actor_id=actor_id, owner_restarts=restarts)
        versions.append(table.records["00/key"].version)
    assert versions == [0, 0, 1, 2]
