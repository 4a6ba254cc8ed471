"""Object transfer: data arrives intact despite broken connections, and missing objects are reported."""

import os
import secrets
import select
import time
from collections.abc import Iterator

import pytest

from tests.relay import Relay
from tests.runtime.network.bulk_harness import OBJECT, Side, extent_of, run_until
from tests.runtime.network.support import new_keys
from tests.until import HANGS_S
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._runtime.network.bulk_server import STORE_FULL_MESSAGE
from zmesh._runtime.store.server import Unavailable
from zmesh._system import count_descriptors


@pytest.fixture
def sides() -> Iterator[list[Side]]:
    keys = new_keys()
    sides = [Side(bytes([name]), keys) for name in b"abcd"]
    yield sides
    for side in sides:
        side.close()


@pytest.mark.parametrize(
    "data",
    [
        secrets.token_bytes(1),
        secrets.token_bytes(CHUNK_BYTES),
        secrets.token_bytes(5 * CHUNK_BYTES + 17),
        bytes(3 * CHUNK_BYTES + 5),
        (b"text that packs well " * 100_000)[: 2 * CHUNK_BYTES - 1],
    ],
    ids=["a byte", "a chunk", "random", "zeros", "text"],
)
def test_transferred_object_arrives_intact(sides: list[Side], data: bytes) -> None:
    a, b, *_ = sides
    a.offer(data)
    b.add_member(a)
    b.fetch(a, len(data))
    run_until([a, b], lambda: b.finished)
    assert b.finished == [(OBJECT, "")]
    assert b.bytes_of() == data


def test_object_transfers_work_in_both_directions_with_a_remote_client_that_cannot_listen(sides: list[Side]) -> None:
    host, data = sides[0], secrets.token_bytes(3 * CHUNK_BYTES + 5)
    guest = Side(b"g", new_keys(), listens=False)
    sides.append(guest)
    guest.tunnels[host.me], host.tunnels[guest.me] = host, guest
    host.bulk.add_member(guest.me, ("guest", 1), "k1", guest=True)
    guest.add_member(host)
    for source, receiver, oid in ((host, guest, OBJECT), (guest, host, secrets.token_bytes(28))):
        source.offer(data)
        receiver.fetch(source, len(data), oid)
        run_until([host, guest], lambda receiver=receiver: receiver.finished)  # type: ignore[misc]
        assert receiver.finished == [(oid, "")]
        assert receiver.bytes_of(oid) == data


def test_transfer_reports_a_missing_object_or_a_dead_node_or_a_full_store(sides: list[Side]) -> None:
    a, b, *_ = sides
    b.add_member(a)
    b.fetch(a, 100)
    run_until([a, b], lambda: b.finished)
    assert b.finished == [(OBJECT, "its node released it, or never had it")]
    b.fetch(sides[2], 100, secrets.token_bytes(28))
    run_until([a, b], lambda: len(b.finished) == 2)
    assert "gone" in b.finished[1].error
    a.segments[2] = Unavailable.NO_SPACE
    b.fetch(a, 100, secrets.token_bytes(28), segment=2)
    run_until([a, b], lambda: len(b.finished) == 3)
    assert b.finished[2].error == STORE_FULL_MESSAGE
    assert b.full == [False, False, True]


def test_segment_can_be_unmapped_after_it_is_sent_but_not_while_it_is_being_received(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(CHUNK_BYTES)
    a.offer(data)
    b.add_member(a)
    b.fetch(a, len(data))
    replies: list[tuple[list[int], list[int]]] = []
    segment = b.copies[OBJECT]
    b.bulk.unmap([segment], lambda closed, busy: replies.append((closed, busy)))
    run_until([a, b], lambda: b.finished and replies)
    assert replies.pop() == ([], [segment])
    b.bulk.unmap([segment], lambda closed, busy: replies.append((closed, busy)))
    run_until([a, b], lambda: replies)
    assert replies.pop() == ([segment], []), "it has no readers"

    def is_unmapped() -> bool:
        if replies and replies.pop() == ([1], []):
            return True
        a.bulk.unmap([1], lambda closed, busy: replies.append((closed, busy)))
        time.sleep(0.02)
        return False

    run_until([a, b], is_unmapped)
    b.fetch(a, len(data), secrets.token_bytes(28))
    run_until([a, b], lambda: len(b.finished) == 2)
    assert b.finished[1].error == "", "it can be served again"


def test_byte_range_beyond_the_end_of_an_object_is_refused(sides: list[Side]) -> None:
    a, b, *_ = sides
    a.offer(b"short")
    b.add_member(a)
    b.fetch(a, 3 * CHUNK_BYTES)
    run_until([a, b], lambda: b.finished)
    assert "of 5 were asked for" in b.finished[0].error


def test_transfer_fails_when_its_source_dies(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(40 * CHUNK_BYTES)
    a.offer(data)
    with Relay("127.0.0.1", a.port + 2) as relay:
        relay.throttle(20_000_000)
        b.add_member(a, relay.port - 2)
        b.fetch(a, len(data))
        run_until([a, b], lambda: relay.bytes_forwarded > 3 * CHUNK_BYTES)
        b.bulk.remove_member(a.me)
        run_until([a, b], lambda: b.finished)
    assert "gone" in b.finished[0].error


def test_transfer_survives_repeated_connection_resets(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(24 * CHUNK_BYTES + 3)
    a.offer(data)
    with Relay("127.0.0.1", a.port + 2) as relay:
        relay.throttle(30_000_000)
        b.add_member(a, relay.port - 2)
        b.fetch(a, len(data))
        next_cut = time.monotonic() + 0.1
        cuts = 0

        def finished() -> bool:
            nonlocal next_cut, cuts
            if time.monotonic() > next_cut and cuts < 5:
                (relay.reset if cuts % 2 else relay.cut)()
                cuts += 1
                next_cut = time.monotonic() + 0.3
            return bool(b.finished)

        run_until([a, b], finished, seconds=40)
    assert b.finished == [(OBJECT, "")]
    assert b.bytes_of() == data
    assert cuts >= 2


@pytest.mark.parametrize("nbytes", [1000, 16 * CHUNK_BYTES])
def test_broadcast_reaches_more_receivers_than_the_source_serves_directly(sides: list[Side], nbytes: int) -> None:
    a, *others = sides
    data = secrets.token_bytes(nbytes)
    a.offer(data)
    for receiver in others:
        for other in sides:
            if other is not receiver:
                receiver.add_member(other)
        receiver.fetch(a, len(data))
    run_until(sides, lambda: all(receiver.finished for receiver in others))
    assert all(receiver.bytes_of() == data for receiver in others)
    assert all(receiver.finished == [(OBJECT, "")] for receiver in others)


def test_receivers_fall_back_to_the_source_when_an_intermediate_copy_is_dropped(sides: list[Side]) -> None:
    a, b, c, d = sides
    data = secrets.token_bytes(4 * CHUNK_BYTES)
    a.offer(data)
    for receiver in (b, c, d):
        receiver.add_member(a)
        receiver.add_member(b)
    for receiver in (b, c):
        receiver.fetch(a, len(data))
        run_until(sides, lambda receiver=receiver: receiver.finished)
    os.close(b.copies.pop(OBJECT))
    b.bulk.drop(OBJECT)
    d.fetch(a, len(data))
    run_until(sides, lambda: d.finished)
    assert d.bytes_of() == data


def test_many_small_objects_arrive_intact_and_leak_no_descriptor(sides: list[Side]) -> None:
    a, b, *_ = sides
    objects = {secrets.token_bytes(28): secrets.token_bytes(70_000 + number) for number in range(200)}
    b.add_member(a)
    for segment, data in enumerate(objects.values(), 1000):
        a.offer(data, segment)
    before = count_descriptors()
    for segment, (oid, data) in enumerate(objects.items(), 1000):
        b.fetch(a, len(data), oid, segment)
    run_until([a, b], lambda: len(b.finished) == len(objects))
    assert {oid: b.bytes_of(oid) for oid in objects} == objects
    assert count_descriptors() - before < len(objects) + 50  # the segments of the copies, and some connections


def test_a_small_object_that_cannot_be_written_is_an_error(sides: list[Side]) -> None:
    a, b, *_ = sides
    a.offer(b"data")
    b.add_member(a)
    b.bulk.fetch(OBJECT, 1, 4, a.me, extent_of(os.open(os.devnull, os.O_RDONLY)), 7)
    run_until([a, b], lambda: b.finished)
    assert "this host has no memory for it" in b.finished[0].error
    assert b.full == [True]  # otherwise the object would count as lost, and its task would run again


@pytest.mark.parametrize("nbytes", [1000, 2 * CHUNK_BYTES])
def test_the_empty_segment_of_a_failed_transfer_is_never_served(sides: list[Side], nbytes: int) -> None:
    a, b, c, _ = sides
    c.add_member(b)
    c.fetch(b, nbytes)
    assert select.select([b.bulk.fileno()], [], [], HANGS_S)[0]  # the request waits for the loop thread of b
    b.fetch(a, nbytes)  # fails, as b does not know a
    run_until([c], lambda: c.finished)
    assert "gone" in c.finished[0].error
    run_until([b], lambda: b.finished)  # only now is the segment opened for the request
    b.bulk.unmap([], lambda *_: b.finished.clear())  # replies after the bulk thread has received that segment
    run_until([b], lambda: not b.finished)
    assert b.bulk.sent_bytes == 0


def test_transfer_resumes_once_the_receiver_gets_the_sources_new_key(sides):
    a, b, *_ = sides
    new, data = new_keys("new"), secrets.token_bytes(1000)
    a.bulk.set_keys([new])
    a.bulk.rekey(new)
    a.offer(data)
    b.bulk.add_member(a.me, ("127.0.0.1", a.port), new.id)
    b.fetch(a, len(data))
    run_until(sides, lambda: b.bulk._bulk_receiver._links)  # connected with the old key
    b.bulk.set_keys([new])
    run_until(sides, lambda: b.finished)
    assert (b.finished, b.bytes_of()) == ([(OBJECT, "")], data)
