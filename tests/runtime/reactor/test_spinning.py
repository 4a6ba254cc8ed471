"""When a wait polls before it sleeps, and how often the processes are counted for that."""

from zmesh._runtime.reactor.spinning import COUNT_S, SHORT_WAIT_S, SPIN_MAX_S, SPIN_S, Spinning
from zmesh._system import running_threads


class Machine:
    """A machine of two CPUs on which so many processes want to run."""

    def __init__(self, running: int) -> None:
        self.running = running
        self.counted = 0
        self.spinning = Spinning(2, 2, self.count)
        self.spinning.waited(0.0)

    def count(self) -> int:
        self.counted += 1
        return self.running


def test_a_wait_polls_after_a_short_one_only() -> None:
    spinning = Spinning(2, 2, lambda: 2)
    assert spinning.seconds(0.0) == 0.0
    spinning.waited(SPIN_S / 4)
    assert spinning.seconds(1.0) == SPIN_S
    spinning.waited(SHORT_WAIT_S * 0.9)
    assert spinning.seconds(2.0) == SPIN_MAX_S
    spinning.waited(SHORT_WAIT_S)
    assert spinning.seconds(3.0) == 0.0


def test_no_wait_polls_while_more_processes_want_to_run_than_there_are_cpus() -> None:
    machine = Machine(running=4)  # two others, this one, and a thread of ZeroMQ
    assert machine.spinning.seconds(1.0) == 0.0
    machine.running = 3
    assert machine.spinning.seconds(1.0 + COUNT_S) == SPIN_S


def test_processes_are_counted_once_in_a_while_and_only_if_a_wait_would_poll() -> None:
    machine = Machine(running=2)
    for trip in range(100):
        machine.spinning.seconds(1.0 + trip * COUNT_S / 99.5)
    assert machine.counted == 1
    machine.spinning.waited(SHORT_WAIT_S)
    machine.spinning.seconds(9.0)
    assert machine.counted == 1


def test_with_one_cpu_no_wait_polls() -> None:
    spinning = Spinning(8, 1, lambda: 1)
    spinning.waited(0.0)
    assert spinning.seconds(1.0) == 0.0


def test_the_kernel_counts_at_least_this_process() -> None:
    assert running_threads() >= 1
