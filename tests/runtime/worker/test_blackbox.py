"""The node reads a consistent record of a worker's task from its black box at any time."""

import os
from types import SimpleNamespace

import pytest

from tests.until import until
from zmesh._runtime.worker import blackbox
from zmesh._runtime.worker.blackbox import LABEL_BYTES, BlackBoxes

OWNER = b"o" * 16
JOB = b"j" * 16


def test_new_worker_status_record_is_empty() -> None:
    assert BlackBoxes(2).read(1) is None


def test_status_record_identifies_the_task_and_whether_it_has_finished() -> None:
    boxes = BlackBoxes(3)
    boxes.start_writer(1)(OWNER, 2**40, 7, JOB, 12.5)
    box = boxes.read(1)
    assert box is not None
    assert (box.owner, box.seq, box.attempt, box.job, box.start_s) == (OWNER, 2**40, 7, JOB, 12.5)
    assert not box.finished
    boxes.finish_writer(1)()
    box = boxes.read(1)
    assert box is not None
    assert (box.owner, box.seq, box.attempt, box.job, box.finished) == (OWNER, 2**40, 7, JOB, True)


def test_second_task_replaces_the_first_in_the_status_record() -> None:
    boxes = BlackBoxes(1)
    enter, leave = boxes.start_writer(0), boxes.finish_writer(0)
    for seq in (1, 2):
        enter(OWNER, seq, 0, JOB, 0.0)
        box = boxes.read(0)
        assert box is not None
        assert (box.seq, box.finished) == (seq, False)
        leave()


def test_status_records_of_adjacent_workers_are_independent() -> None:
    boxes = BlackBoxes(3)
    for slot in range(3):
        boxes.start_writer(slot)(OWNER, slot, 0, JOB, 0.0)
    boxes.finish_writer(1)()
    records = [boxes.read(slot) for slot in range(3)]
    assert [(box.seq, box.finished) for box in records if box] == [(0, False), (1, True), (2, False)]


def test_cleared_status_record_can_be_reused_by_the_next_worker() -> None:
    boxes = BlackBoxes(1)
    boxes.start_writer(0)(OWNER, 1, 0, JOB, 0.0)
    boxes.clear(0)
    assert boxes.read(0) is None
    boxes.start_writer(0)(OWNER, 2, 0, JOB, 0.0)
    box = boxes.read(0)
    assert box is not None
    assert box.seq == 2


def test_status_record_is_readable_after_its_worker_has_died() -> None:
    boxes = BlackBoxes(1)
    enter = boxes.start_writer(0)
    pid = os.fork()
    if pid == 0:
        enter(OWNER, 5, 1, JOB, 0.0)
        os._exit(0)
    os.waitpid(pid, 0)
    box = boxes.read(0)
    assert box is not None
    assert (box.seq, box.attempt) == (5, 1)


def test_status_record_never_shows_a_mix_of_two_tasks() -> None:
    """Each task of the writer has the same number in all its fields."""
    boxes = BlackBoxes(1)
    pid = os.fork()
    if pid == 0:
        enter, leave = boxes.start_writer(0), boxes.finish_writer(0)
        n = 0
        while True:
            n = (n + 1) % 256
            enter(bytes([n]) * 16, n, n, bytes([n]) * 16, float(n))
            leave()
    seen: dict[int, None] = {}

    def has_seen_enough() -> bool:
        for _ in range(1000):
            box = boxes.read(0)
            if box is not None:
                n = box.seq
                seen[n] = None
                assert (box.attempt, box.start_s) == (n, n)
                assert box.owner == box.job == bytes([n]) * 16
        return len(seen) > 20

    try:
        until(has_seen_enough)
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)


def test_status_record_is_invalidated_before_the_next_task_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """The C library may clear the end of a box first, and the worker may lose its CPU just then."""
    boxes = BlackBoxes(1)
    boxes.start_writer(0)(OWNER, 1, 0, JOB, 0.0)
    seen = []
    box = SimpleNamespace(unpack_from=blackbox._BOX.unpack_from, pack_into=lambda *_: seen.append(boxes.read(0)))
    monkeypatch.setattr(blackbox, "_BOX", box)
    boxes.start_writer(0)(OWNER, 2, 0, JOB, 0.0)
    assert seen == [None]


def test_status_record_of_an_actor_includes_its_last_started_call() -> None:
    boxes = BlackBoxes(2)
    boxes.start_writer(1)(OWNER, 3, 0, JOB, 0.0)
    begin = boxes.call_writer(1)
    for caller, seq in ((JOB, 5), (JOB, 6), (OWNER, 2**40)):
        begin(caller, seq)
        box = boxes.read(1)
        assert box is not None
        assert (box.seq, box.caller, box.call) == (3, caller, seq)
    boxes.clear(1)
    boxes.start_writer(1)(OWNER, 4, 0, JOB, 0.0)
    box = boxes.read(1)
    assert box is not None
    assert (box.caller, box.call) == (b"", 0)


def test_status_record_stores_the_function_name_and_whether_the_task_may_be_retried() -> None:
    boxes = BlackBoxes(2)
    assert boxes.label(1) == ("", False, False)
    label = boxes.label_writer(1)
    label("räume", True, False)
    assert boxes.label(1) == ("räume", True, False)
    label("x" * 1000, False, True)
    assert boxes.label(1) == ("x" * (LABEL_BYTES - 3), False, True)
    assert boxes.label(0) == ("", False, False)
