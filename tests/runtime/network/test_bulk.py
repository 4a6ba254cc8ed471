"""Objects between hosts: every byte arrives, whatever happens to connections, and what is not there is said."""

import os
import secrets
import select
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.ports import free_ports
from tests.relay import Relay
from tests.runtime.network.test_mesh_sockets import new_keys
from tests.until import HANGS_S
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._runtime.network.bulk import FULL_THERE, Bulk
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.store.extents import Extents
from zmesh._runtime.store.server import NO_ROOM
from zmesh._system import count_descriptors, memory_file

OBJECT = secrets.token_bytes(28)


def memory(data: bytes) -> int:
    fd = memory_file("test")
    os.ftruncate(fd, len(data))
    os.pwrite(fd, data, 0)
    return fd


def whole(fd):
    return Extents(0, os.close).adopt(fd, os.fstat(fd).st_size)


class Side:
    """One node's bulk half; `segments` is what it has to offer."""

    def __init__(self, name: bytes, keys: CurveKeys, *, listens: bool = True) -> None:
        self.me = name * 8
        self.segments: dict[int, int] = {}
        self.copies: dict[bytes, int] = {}
        self.ended: list[tuple[bytes, str]] = []
        self.full: list[bool] = []  # of those: whether a full store was why
        self.port = free_ports()
        self.posts: dict[bytes, Side] = {}  # {node that control sockets lead to: it}
        self.bulk = Bulk(
            self.me, "127.0.0.1", self.port + 2 if listens else 0, [keys], self._open, self._end,
            lambda node, frames: self.posts[node].bulk.heard(self.me, list(frames)),
        )  # fmt: skip

    def _open(self, oid: bytes, segment: int, then: Callable[[int, int], None]) -> None:
        place = self.copies.get(oid, segment)
        fd = self.copies.get(oid, self.segments.get(segment, -1))
        then(whole(os.dup(fd)) if fd >= 0 else fd, place)

    def _end(self, oid: bytes, error: str, full: bool) -> None:
        self.ended.append((oid, error))
        self.full.append(full)

    def offer(self, data: bytes, segment: int = 1) -> None:
        self.segments[segment] = memory(data)

    def knows(self, other: "Side", port: int | None = None) -> None:
        self.bulk.member(other.me, ("127.0.0.1", port or other.port), "k1")

    def fetch(self, origin: "Side", nbytes: int, oid: bytes = OBJECT, segment: int = 1) -> None:
        self.copies[oid] = memory(bytes(nbytes))
        self.bulk.fetch(oid, segment, nbytes, origin.me, whole(os.dup(self.copies[oid])), self.copies[oid])

    def bytes_of(self, oid: bytes = OBJECT) -> bytes:
        fd = self.copies[oid]
        return os.pread(fd, os.fstat(fd).st_size, 0)

    def close(self) -> None:
        self.bulk.close()
        for fd in (*self.segments.values(), *self.copies.values()):
            if fd != NO_ROOM:
                os.close(fd)


def turn(sides: list[Side], until: Callable[[], Any], seconds: float = HANGS_S) -> None:
    deadline = time.monotonic() + seconds
    while not until():
        assert time.monotonic() < deadline, [side.ended for side in sides]
        ready, _, _ = select.select([side.bulk.fileno() for side in sides], [], [], 0.1)
        for side in sides:
            if side.bulk.fileno() in ready:
                side.bulk.answers()


@pytest.fixture
def sides() -> Iterator[list[Side]]:
    keys = new_keys()
    made = [Side(bytes([name]), keys) for name in b"abcd"]
    yield made
    for side in made:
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
def test_every_byte_arrives(sides: list[Side], data: bytes) -> None:
    a, b, *_ = sides
    a.offer(data)
    b.knows(a)
    b.fetch(a, len(data))
    turn([a, b], lambda: b.ended)
    assert b.ended == [(OBJECT, "")]
    assert b.bytes_of() == data


def test_bytes_from_and_for_a_guest_take_the_way_of_words(sides: list[Side]) -> None:
    host, data = sides[0], secrets.token_bytes(3 * CHUNK_BYTES + 5)
    guest = Side(b"g", new_keys(), listens=False)
    sides.append(guest)
    guest.posts[host.me], host.posts[guest.me] = host, guest
    host.bulk.member(guest.me, ("guest", 1), "k1", guest=True)
    guest.knows(host)
    for source, receiver, oid in ((host, guest, OBJECT), (guest, host, secrets.token_bytes(28))):
        source.offer(data)
        receiver.fetch(source, len(data), oid)
        turn([host, guest], lambda receiver=receiver: receiver.ended)  # type: ignore[misc]
        assert receiver.ended == [(oid, "")]
        assert receiver.bytes_of(oid) == data


def test_what_is_not_there_is_said(sides: list[Side]) -> None:
    a, b, *_ = sides
    b.knows(a)
    b.fetch(a, 100)
    turn([a, b], lambda: b.ended)
    assert b.ended == [(OBJECT, "its node released it, or never had it")]
    b.fetch(sides[2], 100, secrets.token_bytes(28))
    turn([a, b], lambda: len(b.ended) == 2)
    assert "gone" in b.ended[1][1]
    a.segments[2] = NO_ROOM
    b.fetch(a, 100, secrets.token_bytes(28), segment=2)
    turn([a, b], lambda: len(b.ended) == 3)
    assert b.ended[2][1] == FULL_THERE
    assert b.full == [False, False, True]


def test_what_was_served_may_go_to_disk_soon_and_what_arrives_may_not(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(CHUNK_BYTES)
    a.offer(data)
    b.knows(a)
    b.fetch(a, len(data))
    told: list[tuple[list[int], list[int]]] = []
    place = b.copies[OBJECT]
    b.bulk.unmap([place], lambda closed, busy: told.append((closed, busy)))
    turn([a, b], lambda: b.ended and told)
    assert told.pop() == ([], [place])
    b.bulk.unmap([place], lambda closed, busy: told.append((closed, busy)))
    turn([a, b], lambda: told)
    assert told.pop() == ([place], []), "nobody reads it"

    def gone() -> bool:
        if told and told.pop() == ([1], []):
            return True
        a.bulk.unmap([1], lambda closed, busy: told.append((closed, busy)))
        time.sleep(0.02)
        return False

    turn([a, b], gone)
    b.fetch(a, len(data), secrets.token_bytes(28))
    turn([a, b], lambda: len(b.ended) == 2)
    assert b.ended[1][1] == "", "it came back"


def test_a_range_beyond_the_end_is_refused(sides: list[Side]) -> None:
    a, b, *_ = sides
    a.offer(b"short")
    b.knows(a)
    b.fetch(a, 3 * CHUNK_BYTES)
    turn([a, b], lambda: b.ended)
    assert "of 5 were asked for" in b.ended[0][1]


def test_a_node_that_dies_in_the_middle_ends_the_transfer(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(40 * CHUNK_BYTES)
    a.offer(data)
    with Relay("127.0.0.1", a.port + 2) as relay:
        relay.throttle(20_000_000)
        b.knows(a, relay.port - 2)
        b.fetch(a, len(data))
        turn([a, b], lambda: relay.bytes_forwarded > 3 * CHUNK_BYTES)
        b.bulk.gone(a.me)
        turn([a, b], lambda: b.ended)
    assert "gone" in b.ended[0][1]


def test_connections_may_be_reset_in_the_middle_as_often_as_one_likes(sides: list[Side]) -> None:
    a, b, *_ = sides
    data = secrets.token_bytes(24 * CHUNK_BYTES + 3)
    a.offer(data)
    with Relay("127.0.0.1", a.port + 2) as relay:
        relay.throttle(30_000_000)
        b.knows(a, relay.port - 2)
        b.fetch(a, len(data))
        next_cut = time.monotonic() + 0.1
        cuts = 0

        def ended() -> bool:
            nonlocal next_cut, cuts
            if time.monotonic() > next_cut and cuts < 5:
                (relay.reset if cuts % 2 else relay.cut)()
                cuts += 1
                next_cut = time.monotonic() + 0.3
            return bool(b.ended)

        turn([a, b], ended, seconds=40)
    assert b.ended == [(OBJECT, "")]
    assert b.bytes_of() == data
    assert cuts >= 2


@pytest.mark.parametrize("nbytes", [1000, 16 * CHUNK_BYTES])
def test_three_receivers_get_it_though_the_source_serves_two_itself(sides: list[Side], nbytes: int) -> None:
    a, *others = sides
    data = secrets.token_bytes(nbytes)
    a.offer(data)
    for one in others:
        for other in sides:
            if other is not one:
                one.knows(other)
        one.fetch(a, len(data))
    turn(sides, lambda: all(one.ended for one in others))
    assert all(one.bytes_of() == data for one in others)
    assert all(one.ended == [(OBJECT, "")] for one in others)


def test_a_copy_that_is_dropped_sends_receivers_back_to_the_source(sides: list[Side]) -> None:
    a, b, c, d = sides
    data = secrets.token_bytes(4 * CHUNK_BYTES)
    a.offer(data)
    for one in (b, c, d):
        one.knows(a)
        one.knows(b)
    for one in (b, c):
        one.fetch(a, len(data))
        turn(sides, lambda one=one: one.ended)
    os.close(b.copies.pop(OBJECT))
    b.bulk.drop(OBJECT)
    d.fetch(a, len(data))
    turn(sides, lambda: d.ended)
    assert d.bytes_of() == data


def test_many_small_objects_keep_their_own_bytes_and_leave_no_descriptor(sides: list[Side]) -> None:
    a, b, *_ = sides
    objects = {secrets.token_bytes(28): secrets.token_bytes(70_000 + number) for number in range(200)}
    b.knows(a)
    for segment, data in enumerate(objects.values(), 1000):
        a.offer(data, segment)
    before = count_descriptors()
    for segment, (oid, data) in enumerate(objects.items(), 1000):
        b.fetch(a, len(data), oid, segment)
    turn([a, b], lambda: len(b.ended) == len(objects))
    assert {oid: b.bytes_of(oid) for oid in objects} == objects
    assert count_descriptors() - before < len(objects) + 50  # the segments of the copies, and some connections


def test_a_small_object_that_cannot_be_written_is_an_error(sides: list[Side]) -> None:
    a, b, *_ = sides
    a.offer(b"data")
    b.knows(a)
    b.bulk.fetch(OBJECT, 1, 4, a.me, whole(os.open(os.devnull, os.O_RDONLY)), 7)
    turn([a, b], lambda: b.ended)
    assert "this host has no memory for it" in b.ended[0][1]


@pytest.mark.parametrize("nbytes", [1000, 2 * CHUNK_BYTES])
def test_the_empty_segment_of_a_failed_transfer_is_never_served(sides: list[Side], nbytes: int) -> None:
    a, b, c, _ = sides
    c.knows(b)
    c.fetch(b, nbytes)
    assert select.select([b.bulk.fileno()], [], [], HANGS_S)[0]  # the request waits for the loop thread of b
    b.fetch(a, nbytes)  # fails, as b does not know a
    turn([c], lambda: c.ended)
    assert "gone" in c.ended[0][1]
    turn([b], lambda: b.ended)  # only now is the segment opened for the request
    b.bulk.unmap([], lambda *_: b.ended.clear())  # answered after the bulk thread has got that segment
    turn([b], lambda: not b.ended)
    assert b.bulk.sent_bytes == 0


def test_a_transfer_resumes_when_the_key_that_its_origin_announced_arrives(sides):
    a, b, *_ = sides
    new, data = new_keys("new"), secrets.token_bytes(1000)
    a.bulk.take_keys([new])
    a.bulk.rekey(new)
    a.offer(data)
    b.bulk.member(a.me, ("127.0.0.1", a.port), new.id)
    b.fetch(a, len(data))
    turn(sides, lambda: b.bulk._links)  # connected with the old key
    b.bulk.take_keys([new])
    turn(sides, lambda: b.ended)
    assert (b.ended, b.bytes_of()) == ([(OBJECT, "")], data)
