"""Short time slices are inherited and reversible, and leave priority and scheduling policy unchanged."""

import os
import threading
from collections.abc import Callable
from typing import Any

import zmesh
from zmesh._runtime.host.time_slices import SLICE_S, restore, shorten, slice_s


def in_a_thread(function: Callable[[], Any]) -> Any:
    """Run a function in a temporary thread, because scheduler settings are per thread."""
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(function()))
    thread.start()
    thread.join()
    return results[0]


def test_thread_and_its_children_get_short_time_slices_and_keep_their_priority() -> None:
    def check() -> Any:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 3)
        is_supported = slice_s() > 0  # Linux 6.12 or later
        shorten()
        wanted = SLICE_S if is_supported else 0.0
        return slice_s() == wanted, in_a_thread(slice_s) == wanted, os.getpriority(os.PRIO_PROCESS, 0)

    assert in_a_thread(check) == (True, True, 3)


def test_default_time_slice_of_a_thread_can_be_restored() -> None:
    def check() -> Any:
        shorten()
        is_supported = slice_s() > 0
        restore()
        return slice_s() > SLICE_S or not is_supported

    assert in_a_thread(check)


def test_a_thread_with_another_scheduling_policy_is_unchanged() -> None:
    def check() -> Any:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        before = slice_s()
        shorten()
        return slice_s() == before, os.sched_getscheduler(0)

    assert in_a_thread(check) == (True, os.SCHED_BATCH)


def test_driver_and_its_workers_have_the_same_kernel_time_slice() -> None:
    def check() -> Any:
        with zmesh.init(num_cpus=1):
            return zmesh.get(zmesh.remote(slice_s).remote()) == slice_s()

    assert in_a_thread(check)
