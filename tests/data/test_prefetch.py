"""The thread that computes batches ahead of a loop."""

import itertools
import threading

import pytest

from tests.interrupts import is_interrupted
from tests.until import HANGS_S, until

pytest.importorskip("pyarrow", reason="in the extra `libraries`")

from zmesh.data.iterator import _prefetch

pytestmark = pytest.mark.usefixtures("two_cpus")


def start(count):
    produced, closed = [], threading.Event()

    def numbers():
        try:
            for number in itertools.count():
                produced.append(number)
                yield number
        finally:
            closed.set()

    return _prefetch(numbers(), count, threading.Event()), produced, closed


@pytest.mark.parametrize("count", [1, 3])
def test_the_thread_stays_a_bounded_distance_ahead_and_ends_with_the_loop(count):
    items, produced, closed = start(count)
    assert list(itertools.islice(items, 5)) == [0, 1, 2, 3, 4]
    until(lambda: len(produced) > 5 + count)
    items.close()
    assert closed.wait(HANGS_S)
    assert len(produced) == 5 + count + 1


@pytest.mark.parametrize("position", range(20))
def test_ctrl_c_ends_the_loop_and_the_thread(position):
    items, _, closed = start(1)
    next(items)
    assert is_interrupted(position, list, items)
    assert closed.wait(HANGS_S)
