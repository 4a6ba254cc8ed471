"""Listing objects: how a node queries its clients, and what it adds to their replies."""

from typing import Any

from tests.core.roles.client_harness import CPU, NODE, D, Driver, W
from tests.core.roles.node_harness import DRIVER, OTHER, Host
from zmesh._core.objects.catalog import ROWS_MAX
from zmesh._core.objects.listing import REPLY_TIMEOUT_S
from zmesh._wire import messages as m
from zmesh._wire.ids import object_id
from zmesh._wire.messages import objects as s

OID = object_id(DRIVER, 7, 0)
ROW = (OID, m.STORED, 1000, 5, 2, 1, 3, "f", "/x.py:1")


def host_with(*clients: bytes) -> Host:
    host = Host()
    for peer in clients:
        host.driver(peer)
    return host


def listed(host: Host, peer: bytes) -> list[Any]:
    (answer,) = [message for message in host.take_sent(peer) if isinstance(message, s.Objects)]
    return list(answer.objects)


def test_node_replies_to_an_object_listing_once_all_its_clients_have_replied() -> None:
    host = host_with(DRIVER, OTHER)
    host.core.receive(OTHER, s.ListObjects(4), 0.0)
    (asked,) = [effect.message for effect in host.effects if effect.to == DRIVER]  # type: ignore[union-attr]
    host.core.receive(DRIVER, m.Promote(1, [(OID, m.STORED, (5, 1000, DRIVER), [])]), 0.0)
    host.take_sent()
    host.core.receive(DRIVER, s.Objects(asked.request, [ROW]), 0.0)
    assert host.take_sent() == []
    host.core.receive(OTHER, s.Objects(asked.request, []), 0.0)
    row, rest = listed(host, OTHER)
    assert rest == {"copies": []}
    assert row == {
        "object_id": OID.hex(),
        "owner": DRIVER.hex(),
        "owner_pid": 5,
        "node": host.core.node.hex(),
        "size": 1000,
        "state": "memory",
        "function": "f",
        "made_at": "/x.py:1",
        "refs": 2,
        "readers": 4,
        "holders": 1,
    }
    host.core.receive(OTHER, s.Objects(asked.request, [ROW]), 0.0)
    assert host.take_sent() == [], "an answer that comes too late is ignored"


def test_shared_objects_of_an_unresponsive_client_are_listed_after_a_timeout() -> None:
    host = host_with(DRIVER)
    inner = object_id(DRIVER, 8, 0)
    host.core.receive(DRIVER, m.Promote(1, [(OID, m.STORED, (5, 1000, DRIVER), []), (inner, m.INLINE, b"xx", [])]), 0.0)
    host.core.receive(DRIVER, m.Promote(2, [(object_id(DRIVER, 9, 1), m.INLINE, b"", [])]), 0.0)  # a handle: not listed
    host.core.receive(DRIVER, s.ListObjects(4), 0.0)
    host.take_sent()
    host.pass_time(REPLY_TIMEOUT_S)
    *rows, _ = listed(host, DRIVER)
    told = [(row["object_id"], row["size"], row["state"], row["holders"], row["owner_pid"]) for row in rows]
    assert told == [(OID.hex(), 1000, "memory", 1, 5), (inner.hex(), 2, "inline", 1, 5)]


def test_object_of_a_dead_owner_is_listed_without_a_pid() -> None:
    host = host_with(DRIVER, OTHER)
    host.core.receive(DRIVER, m.Promote(1, [(OID, m.STORED, (5, 1000, DRIVER), [])]), 0.0)
    host.core.receive(OTHER, m.Hold(0, [(OID, OTHER)]), 0.0)
    host.core.client_ended(DRIVER, 0.0)
    host.core.receive(OTHER, s.ListObjects(4), 0.0)
    host.take_sent()
    host.pass_time(REPLY_TIMEOUT_S)
    row, _ = listed(host, OTHER)
    assert row["owner_pid"] is None


def test_node_without_clients_replies_to_an_object_listing_immediately() -> None:
    host = Host()
    host.core.receive(OTHER, m.Hello("observer", 5), 0.0)
    host.effects.clear()
    host.core.receive(OTHER, s.ListObjects(4), 0.0)
    assert listed(host, OTHER) == [{"copies": []}]


def rows_of(driver: Driver) -> list[Any]:
    driver.take_sent()
    driver.receive(NODE, s.ListObjects(3))
    (answer,) = driver.take_sent(NODE)
    assert answer.request == 3
    return list(answer.objects)


def test_client_lists_stored_objects_until_they_are_freed() -> None:
    driver = Driver()
    entry = driver.core.references.put(m.STORED, (5, 1000, D), [], "/x.py:3")
    driver.core.references.put(m.INLINE, b"small", [])
    task = driver.submit(driver.core.new_spec(D, "g", CPU, call_site="/x.py:9"))
    driver.steal()
    driver.done(task, m.STORED, (6, 2000, W))
    oids = [object_id(D, one.seq, 0) for one in (task, entry)]
    assert rows_of(driver) == [
        (oids[0], m.STORED, 2000, 6, 1, 0, 0, "g", "/x.py:9"),
        (oids[1], m.STORED, 1000, 5, 1, 0, 0, "put", "/x.py:3"),
    ]
    assert task.spec.result_bytes
    driver.core.references.drop(task)
    driver.core.references.drop(entry)
    assert rows_of(driver) == []


def test_client_lists_its_shared_objects() -> None:
    driver = Driver()
    entry, lent = driver.core.references.put(m.INLINE, b"small", []), driver.core.references.put(m.INLINE, b"other", [])
    driver.core.nested.promote([entry])
    driver.core.references.lend(lent)
    assert rows_of(driver) == [(object_id(D, entry.seq, 0), m.INLINE, 5, 0, 1, 0, 0, "put", "")]


def test_each_result_of_a_task_is_listed() -> None:
    driver = Driver()
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=2, call_site="/x.py:9"))
    driver.steal()
    driver.done(task, m.MANY, [(m.STORED, (5, 100, W), []), (m.STORED, (6, 200, W), [])])
    assert [(row[0], row[2], row[7], row[8]) for row in rows_of(driver)] == [
        (object_id(D, task.seq, 1), 200, "g", "/x.py:9"),
        (object_id(D, task.seq, 0), 100, "g", "/x.py:9"),
    ]


def test_listing_is_limited_to_the_largest_objects() -> None:
    driver = Driver()
    for number in range(ROWS_MAX + 10):
        driver.core.references.put(m.STORED, (number, number, D), [])
    rows = rows_of(driver)
    assert len(rows) == ROWS_MAX
    assert rows[0][2] == ROWS_MAX + 9


def test_object_listing_is_forwarded_to_the_client_that_requested_it() -> None:
    driver = Driver()
    ticket = driver.core.tickets.ask()
    driver.receive(NODE, s.Objects(ticket.seq, [{"copies": []}]))
    assert list(ticket.value) == [{"copies": ()}]
