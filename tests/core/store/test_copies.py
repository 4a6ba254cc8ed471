"""Local copies of remote objects are fetched once, shared, cached and released."""

from typing import Any

import pytest

from tests.core.roles.client_harness import D, Worker
from zmesh._core.effects import DropCopies, FetchCopy, Send
from zmesh._core.store.copies import ARGUMENT_BYTES_MAX, FULL_PAUSE_S, FULL_TRIES, UNUSED_S, Copies
from zmesh._core.store.pulls import Pulls
from zmesh._core.timers import Timers
from zmesh._wire.messages import ERROR, PENDING, STORED, Pull, Pulled, ReleaseCopies, Work

HERE, THERE = b"here....", b"there..."
NODE = HERE + bytes(8)
A, B = HERE + b"client.a", HERE + b"client.b"
MAKER = THERE + b"worker.."
OID = MAKER + bytes(12)
PLACE = (7, 1000, MAKER)
COPY = (8, 1000, HERE + bytes(8))


class Harness:
    def __init__(self, reachable: bool = True) -> None:
        self.effects: list[Any] = []
        self.timers = Timers()
        self.kept: list[tuple[bytes, str]] = []
        self.copies = Copies(
            NODE,
            self.effects,
            self.timers,
            reachable=lambda node: reachable and node == THERE,
            copied=lambda oid, error: self.kept.append((oid, error)),
        )

    def take_sent(self) -> list[Any]:
        taken, self.effects[:] = self.effects[:], []
        self.copies.check()
        return [(e.to, e.message) if isinstance(e, Send) else e for e in taken]


def test_two_clients_share_one_local_copy_of_a_remote_object() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.pull(B, [(OID, *PLACE)], 0.0)
    assert harness.take_sent() == [FetchCopy(OID, *PLACE)]
    harness.copies.fetched(OID, COPY, "", 1.0)
    assert harness.take_sent() == [(A, Pulled([(OID, STORED, COPY)])), (B, Pulled([(OID, STORED, COPY)]))]
    harness.copies.pull(A, [(OID, *PLACE)], 2.0)
    assert harness.take_sent() == [(A, Pulled([(OID, STORED, COPY)]))]
    assert len(harness.copies) == 1


def test_fetching_a_remote_object_is_retried_while_the_store_is_full() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    for tries in range(FULL_TRIES - 1):
        assert harness.take_sent() == [FetchCopy(OID, *PLACE)]
        harness.copies.fetched(OID, None, "all is in use", float(tries), full=True)
        assert harness.take_sent() == []
        harness.timers.tick(tries + FULL_PAUSE_S)
    harness.take_sent()
    harness.copies.fetched(OID, None, "all is in use", 9.0, full=True)
    [(_, reply)] = harness.take_sent()
    assert reply.objects[0][2][0] == "StoreFullError"


def test_fetch_is_not_retried_once_the_object_is_no_longer_needed() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.fetched(OID, None, "all is in use", 0.0, full=True)
    harness.copies.release(A, [(OID, True)], 0.0)
    harness.copies.keep(OID, *PLACE)
    harness.copies.drop(OID)
    harness.take_sent()
    harness.timers.tick(FULL_PAUSE_S)
    assert harness.take_sent() == []


def test_unused_copy_is_cached_until_it_expires() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.fetched(OID, COPY, "", 0.0)
    harness.copies.release(A, [(OID, True)], 1.0)
    harness.copies.release(A, [(OID, True)], 1.0)
    harness.take_sent()
    harness.copies.pull(B, [(OID, *PLACE)], 2.0)
    assert harness.take_sent() == [(B, Pulled([(OID, STORED, COPY)]))]
    harness.timers.tick(2.0 + UNUSED_S)
    assert harness.take_sent() == []
    harness.copies.release(B, [(OID, True)], 40.0)
    harness.timers.tick(40.0 + UNUSED_S)
    assert harness.take_sent() == [DropCopies([OID], clean=True)]


def test_cached_copy_expires_relative_to_its_last_use() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.fetched(OID, COPY, "", 0.0)
    harness.copies.release(A, [(OID, True)], 1.0)
    harness.copies.pull(A, [(OID, *PLACE)], 2.0)
    harness.copies.release(A, [(OID, True)], 3.0)
    harness.take_sent()
    harness.timers.tick(1.0 + UNUSED_S)
    assert harness.take_sent() == []
    harness.timers.tick(3.0 + UNUSED_S)
    assert harness.take_sent() == [DropCopies([OID], clean=True)]


def test_full_store_drops_a_copy_whose_reader_died_and_does_not_reuse_the_segment() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.fetched(OID, COPY, "", 0.0)
    harness.copies.client_gone(A, 1.0)
    harness.copies.client_gone(B, 1.0)
    harness.take_sent()
    harness.copies.free_space()
    assert harness.take_sent() == [DropCopies([OID], clean=False)]


def test_failed_copy_is_reported_and_can_be_requested_again() -> None:
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.take_sent()
    harness.copies.fetched(OID, None, "no room", 0.0)
    ((to, answer),) = harness.take_sent()
    assert (to, answer.objects[0][1]) == (A, ERROR)
    assert "no room" in answer.objects[0][2][1]
    harness.copies.release(A, [(OID, True)], 1.0)
    harness.copies.pull(A, [(OID, *PLACE)], 2.0)
    assert harness.take_sent() == [FetchCopy(OID, *PLACE)]


def test_object_is_not_requested_from_a_dead_node() -> None:
    harness = Harness(reachable=False)
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    ((_, answer),) = harness.take_sent()
    assert answer.objects[0][1] == ERROR


def test_object_copy_is_dropped_if_no_client_wants_it_when_it_arrives() -> None:
    harness = Harness()
    harness.copies.fetched(OID, COPY, "", 0.0)
    assert harness.take_sent() == [DropCopies([OID], clean=True)]
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.copies.client_gone(A, 0.5)
    harness.take_sent()
    harness.copies.fetched(OID, COPY, "", 1.0)
    harness.copies.fetched(OID, COPY, "", 1.0)
    assert harness.take_sent() == []
    harness.timers.tick(1.0 + UNUSED_S)
    harness.timers.tick(2.0 + 2 * UNUSED_S)
    assert harness.take_sent() == [DropCopies([OID], clean=False)]


def test_process_pulls_a_remote_object_once_and_releases_it_after_the_last_use() -> None:
    effects: list[Any] = []
    node = HERE + bytes(8)
    pulls = Pulls(node, effects)
    heard = []
    assert pulls.is_remote(PLACE)
    assert not pulls.is_remote((8, 1000, HERE + b"worker.."))
    assert pulls.is_remote(COPY), "a copy of the node's stays only as long as somebody pulled it"
    copy = pulls.want(OID, PLACE)
    copy.waiters.append(lambda one: heard.append(one.status))
    assert pulls.want(OID, PLACE) is copy
    pulls.use(copy)
    pulls.check()
    assert effects == [Send(node, Pull([(OID, *PLACE)]))]
    pulls.pulled([(OID, STORED, COPY), (b"?" * 28, STORED, COPY)])
    pulls.pulled([(OID, ERROR, None)])
    assert (heard, copy.value) == ([STORED], COPY)
    for _ in range(3):
        pulls.drop(copy)
    assert effects[1:] == [Send(node, ReleaseCopies([(OID, True)]))]


def test_pending_and_new_fetches_fail_immediately_after_the_local_node_dies() -> None:
    pulls = Pulls(HERE + bytes(8), [])
    pending = pulls.want(OID, PLACE)
    assert pending.status == PENDING
    pulls.lose_node(("NodeDiedError", "gone", {}))
    assert pending.status == ERROR
    assert pulls.want(b"x" * 28, PLACE).status == ERROR


def test_pulling_or_releasing_a_copy_does_not_scan_all_cached_copies():
    class Unscannable(dict):
        __iter__ = values = items = None

    harness = Harness()
    harness.copies._copies = Unscannable()
    oids = [MAKER + index.to_bytes(12) for index in range(3)]
    for oid in oids:
        harness.copies.pull(A, [(oid, *PLACE)], 0.0)
        harness.copies.fetched(oid, COPY, "", 0.0)
        harness.copies.release(A, [(oid, True)], 0.0)
    assert [effect.oid for effect in harness.effects if isinstance(effect, FetchCopy)] == oids
    assert harness.timers.next_deadline() == UNUSED_S


def test_a_copy_that_nobody_will_read_again_is_deleted_once_it_is_complete_and_unused():
    harness = Harness()
    oid = B + bytes(12)
    for client in (A, A, B):
        harness.copies.pull(client, [(oid, *PLACE)], 0.0)
    harness.copies.release(A, [(oid, True)], 0.0, [oid])
    harness.copies.fetched(oid, COPY, "", 1.0)
    harness.take_sent()
    harness.copies.release(A, [(oid, True)], 1.0, [oid])
    assert harness.take_sent() == []
    harness.copies.release(B, [(oid, True)], 1.0, [oid, oid])
    assert harness.take_sent() == [DropCopies([oid], clean=True)]


@pytest.mark.parametrize("is_repeated", [False, True])
def test_the_arguments_of_a_call_stay_until_newer_ones_replace_them_unless_they_are_repeated(is_repeated):
    harness, oids = Harness(), [OID[:-1] + bytes([number]) for number in range(4)]
    for oid in oids:
        harness.copies.pull(A, [(oid, 7, ARGUMENT_BYTES_MAX // 2, MAKER)], 0.0)
        harness.copies.fetched(oid, COPY, "", 1.0)
        harness.copies.release(A, [(oid, True)], 1.0, [oid])
        if is_repeated and oid == oids[1]:
            harness.copies.pull(B, [(oids[0], *PLACE)], 1.0)
            harness.copies.release(B, [(oids[0], True)], 1.0)
        harness.copies.check()
    assert harness.copies.stored_objects() == oids[:is_repeated] + oids[2:]
    harness.timers.tick(1.0 + UNUSED_S)
    harness.copies.check()
    assert not harness.copies


def test_only_the_copy_of_arguments_passed_by_value_ends_with_its_task():
    worker = Worker()
    worker.attach()
    worker.work(0)
    worker.receive(D, Work([], [(1, 0, 0, 0, (*PLACE, 2), [(STORED, (9, 1000, MAKER), OID)])]))
    (pull,) = worker.take_sent(worker.core.node)
    shared, own = (oid for oid, *_ in pull.objects)
    worker.receive(worker.core.node, Pulled([(shared, STORED, COPY), (own, STORED, COPY)]))
    worker.run()
    assert worker.take_sent(worker.core.node) == [ReleaseCopies([(OID, True), (own, True)], [own])]


def test_a_release_is_final_even_if_an_array_outlives_the_task():
    effects = []
    pulls = Pulls(HERE + bytes(8), effects)
    copy = pulls.want(OID, PLACE)
    pulls.use(copy)
    pulls.drop(copy, is_final=True)
    pulls.drop(copy)
    assert effects[-1].message == ReleaseCopies([(OID, True)], [OID])


def test_a_final_release_during_the_transfer_does_not_delete_the_copy():
    harness = Harness()
    harness.copies.pull(A, [(OID, *PLACE)], 0.0)
    harness.take_sent()
    harness.copies.release(A, [(OID, True)], 0.0, [OID])
    assert harness.take_sent() == []
    harness.copies.fetched(OID, COPY, "", 1.0)
    harness.timers.tick(1.0 + 2 * UNUSED_S)
    assert DropCopies([OID], clean=True) in harness.take_sent()
