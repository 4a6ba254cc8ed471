"""When a wait spins before it sleeps, and how often the runnable threads are counted."""

from zmesh._runtime.reactor.spinning import COUNT_INTERVAL_S, SHORT_WAIT_S, Spinning
from zmesh._system import running_threads


class Machine:
    """A machine with two CPUs and a given number of runnable threads."""

    def __init__(self, running: int) -> None:
        self.running = running
        self.counted = 0
        self.spinning = Spinning(2, 2, self.count)
        self.spinning.waited(0.0)
        self.spinning.waited(0.0)

    def count(self) -> int:
        self.counted += 1
        return self.running


def test_busy_waiting_is_used_only_if_the_previous_two_waits_were_short() -> None:
    spinning = Spinning(2, 2, lambda: 2)
    assert spinning.seconds(0.0) == 0.0
    for share, expected_s in (0.9, 0.0), (0.1, SHORT_WAIT_S), (1, 0.0), (0.1, 0.0), (0.9, SHORT_WAIT_S):
        spinning.waited(share * SHORT_WAIT_S)
        assert spinning.seconds(1.0) == expected_s


def test_busy_waiting_is_disabled_while_the_machine_is_overloaded() -> None:
    machine = Machine(running=0)
    counts = [4, 3, 4, 4, 5, 3]  # 4: two others, this one, and a thread of ZeroMQ
    spins = []
    for now, machine.running in enumerate(counts):
        spins.append(machine.spinning.seconds(now) > 0)
    assert spins == [True, True, True, False, False, True]


def test_system_load_is_sampled_periodically_and_only_before_busy_waiting() -> None:
    machine = Machine(running=2)
    for trip in range(100):
        machine.spinning.seconds(1.0 + trip * COUNT_INTERVAL_S / 99.5)
    assert machine.counted == 1
    machine.spinning.waited(SHORT_WAIT_S)
    machine.spinning.seconds(9.0)
    assert machine.counted == 1


def test_busy_waiting_is_disabled_on_a_single_cpu() -> None:
    spinning = Spinning(8, 1, lambda: 1)
    spinning.waited(0.0)
    spinning.waited(0.0)
    assert spinning.seconds(1.0) == 0.0


def test_count_of_running_threads_is_at_least_one() -> None:
    assert running_threads() >= 1
