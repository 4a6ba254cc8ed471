"""_parallel/latch.py: waiting is safe against Ctrl-C."""

from concurrent.futures import ThreadPoolExecutor

from tests.interrupts import is_interrupted
from tests.until import HANGS_S, until
from zmesh._parallel.latch import Latch


def test_all_waiters_wake_up():
    latch = Latch()
    assert not latch.wait(-1)
    with ThreadPoolExecutor(3) as threads:
        waits = [threads.submit(latch.wait, 2 * HANGS_S) for _ in range(3)]
        until(lambda: len(latch._waiters) == 3)
        latch.set()
        assert all(wait.result(HANGS_S) for wait in waits)


def test_a_wait_may_be_interrupted_after_any_builtin_call():
    position = 0
    while is_interrupted(position, Latch().wait, 0.001):
        position += 1
    assert position > 1
