"""_parallel/latch.py: waiting is safe against Ctrl-C."""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor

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


def is_interrupted(latch, position):
    returns = itertools.count()

    def interrupt(frame, event, argument):
        if event == "c_return" and frame.f_code.co_filename != __file__ and next(returns) == position:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)
    try:
        latch.wait(0.001)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_a_wait_may_be_interrupted_after_any_builtin_call():
    position = 0
    while is_interrupted(Latch(), position):
        position += 1
    assert position > 1
