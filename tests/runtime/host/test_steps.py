"""Work on a range of memory that is divided among threads."""

import threading
import time

import pytest

from zmesh._runtime.host import steps


def test_an_error_in_another_thread_is_raised_after_all_work_has_stopped(monkeypatch):
    monkeypatch.setattr(steps._system, "allowed_cpus", lambda: [0, 1, 2])
    main, running, together = threading.get_ident(), [], threading.Barrier(3)
    first = threading.Lock()

    def work(start, nbytes):
        running.append(start)
        try:
            if start < 3 * steps.STEP_BYTES:
                together.wait()
            if threading.get_ident() != main:
                if first.acquire(blocking=False):
                    raise OSError("no pages")
                time.sleep(0.1)
        finally:
            running.remove(start)

    with pytest.raises(OSError, match="no pages"):
        steps.in_steps(work, 3 * steps.THREAD_BYTES)
    assert not running
