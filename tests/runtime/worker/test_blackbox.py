"""_runtime/worker/blackbox.py: what the node reads is what the worker wrote, of one task, at any moment."""

import os
from types import SimpleNamespace

import pytest

from tests.until import until
from zmesh._runtime.worker import blackbox
from zmesh._runtime.worker.blackbox import LABEL_BYTES, BlackBoxes

OWNER = b"o" * 16
JOB = b"j" * 16


def test_a_fresh_box_is_empty() -> None:
    assert BlackBoxes(2).read(1) is None


def test_a_box_names_the_task_and_whether_it_is_over() -> None:
    boxes = BlackBoxes(3)
    boxes.entering(1)(OWNER, 2**40, 7, JOB, 12.5)
    found = boxes.read(1)
    assert found is not None
    assert (found.owner, found.seq, found.attempt, found.job, found.start_s) == (OWNER, 2**40, 7, JOB, 12.5)
    assert not found.over
    boxes.leaving(1)()
    found = boxes.read(1)
    assert found is not None
    assert (found.owner, found.seq, found.attempt, found.job, found.over) == (OWNER, 2**40, 7, JOB, True)


def test_a_second_task_replaces_the_first() -> None:
    boxes = BlackBoxes(1)
    enter, leave = boxes.entering(0), boxes.leaving(0)
    for seq in (1, 2):
        enter(OWNER, seq, 0, JOB, 0.0)
        found = boxes.read(0)
        assert found is not None
        assert (found.seq, found.over) == (seq, False)
        leave()


def test_neighbours_do_not_touch_each_other() -> None:
    boxes = BlackBoxes(3)
    for slot in range(3):
        boxes.entering(slot)(OWNER, slot, 0, JOB, 0.0)
    boxes.leaving(1)()
    found = [boxes.read(slot) for slot in range(3)]
    assert [(box.seq, box.over) for box in found if box] == [(0, False), (1, True), (2, False)]


def test_clear_empties_a_box_and_the_next_worker_can_use_it() -> None:
    boxes = BlackBoxes(1)
    boxes.entering(0)(OWNER, 1, 0, JOB, 0.0)
    boxes.clear(0)
    assert boxes.read(0) is None
    boxes.entering(0)(OWNER, 2, 0, JOB, 0.0)
    found = boxes.read(0)
    assert found is not None
    assert found.seq == 2


def test_what_a_dead_process_wrote_can_still_be_read() -> None:
    boxes = BlackBoxes(1)
    enter = boxes.entering(0)
    pid = os.fork()
    if pid == 0:
        enter(OWNER, 5, 1, JOB, 0.0)
        os._exit(0)
    os.waitpid(pid, 0)
    found = boxes.read(0)
    assert found is not None
    assert (found.seq, found.attempt) == (5, 1)


def test_a_reader_never_sees_a_mix_of_two_tasks() -> None:
    """Each task of the writer has the same number in all its fields."""
    boxes = BlackBoxes(1)
    pid = os.fork()
    if pid == 0:
        enter, leave = boxes.entering(0), boxes.leaving(0)
        n = 0
        while True:
            n = (n + 1) % 256
            enter(bytes([n]) * 16, n, n, bytes([n]) * 16, float(n))
            leave()
    seen: dict[int, None] = {}

    def look() -> bool:
        for _ in range(1000):
            found = boxes.read(0)
            if found is not None:
                n = found.seq
                seen[n] = None
                assert (found.attempt, found.start_s) == (n, n)
                assert found.owner == found.job == bytes([n]) * 16
        return len(seen) > 20

    try:
        until(look)
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)


def test_a_box_names_no_task_when_the_writing_of_the_next_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    """The C library may clear the end of a box first, and the worker may lose its CPU just then."""
    boxes = BlackBoxes(1)
    boxes.entering(0)(OWNER, 1, 0, JOB, 0.0)
    seen = []
    box = SimpleNamespace(unpack_from=blackbox._BOX.unpack_from, pack_into=lambda *_: seen.append(boxes.read(0)))
    monkeypatch.setattr(blackbox, "_BOX", box)
    boxes.entering(0)(OWNER, 2, 0, JOB, 0.0)
    assert seen == [None]


def test_an_actor_also_names_the_last_call_that_began() -> None:
    boxes = BlackBoxes(2)
    boxes.entering(1)(OWNER, 3, 0, JOB, 0.0)
    begin = boxes.calling(1)
    for caller, seq in ((JOB, 5), (JOB, 6), (OWNER, 2**40)):
        begin(caller, seq)
        found = boxes.read(1)
        assert found is not None
        assert (found.seq, found.caller, found.call) == (3, caller, seq)
    boxes.clear(1)
    boxes.entering(1)(OWNER, 4, 0, JOB, 0.0)
    found = boxes.read(1)
    assert found is not None
    assert (found.caller, found.call) == (b"", 0)


def test_a_label_names_the_function_and_whether_it_may_be_retried() -> None:
    boxes = BlackBoxes(2)
    assert boxes.label(1) == ("", False)
    label = boxes.labelling(1)
    label("räume", True)
    assert boxes.label(1) == ("räume", True)
    label("x" * 1000, False)
    assert boxes.label(1) == ("x" * (LABEL_BYTES - 2), False)
    assert boxes.label(0) == ("", False)
