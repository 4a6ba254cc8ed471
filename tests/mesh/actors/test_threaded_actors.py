"""An actor with threads sends the results of short calls together."""

import threading

import zmesh


def test_a_result_does_not_wait_for_a_later_call_that_blocks():
    @zmesh.remote(max_concurrency=2, concurrency_groups={"control": 1})
    class Gate:
        def __init__(self):
            self.opened = threading.Event()

        def enter(self, wait):
            return not wait or self.opened.wait(120)

        @zmesh.method(concurrency_group="control")
        def open(self):
            self.opened.set()

    with zmesh.init("local", num_cpus=1):
        gate = Gate.remote()
        for _ in range(20):  # the actor learns that the method is short
            zmesh.get([gate.enter.remote(False) for _ in range(500)])
        refs = [gate.enter.remote(number >= 500) for number in range(505)]
        assert all(zmesh.get(refs[:500], timeout=60))
        gate.open.remote()
        assert all(zmesh.get(refs, timeout=60))


def test_full_concurrency_is_available_while_results_are_being_sent():
    """Calls that meet at a barrier hang if one of them waits for a thread."""

    @zmesh.remote(max_concurrency=8, concurrency_groups={"other": 4})
    class Meeting:
        def __init__(self):
            self.barrier = threading.Barrier(8)

        def meet(self, number):
            self.barrier.wait(60)
            return number

        @zmesh.method(concurrency_group="other")
        def echo(self, number):
            return number

    with zmesh.init("local", num_cpus=1):
        meeting = Meeting.remote()
        refs = [method.remote(number) for number in range(4000) for method in (meeting.meet, meeting.echo)]
        assert zmesh.get(refs, timeout=120) == [number // 2 for number in range(8000)]
