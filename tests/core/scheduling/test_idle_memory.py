"""Memory held by idle workers, and shortages of file descriptors."""

from types import SimpleNamespace

from zmesh._core.scheduling.memory_monitor import IDLE_BYTES_MIN, KILL_PAUSE_S, MemoryMonitor


def test_idle_workers_are_killed_largest_first_and_small_ones_are_spared():
    sizes = [100_000_000, 300_000_000, IDLE_BYTES_MIN]
    workers = [SimpleNamespace(peer=b"%d" % slot, slot=slot, pid=1, epoch=1, job=b"j", reason="") for slot in range(3)]
    monitor = MemoryMonitor()
    monitor.sample(0.99)
    victims = [
        monitor.victim(workers, lambda slot: None, lambda pid, slot: (sizes[slot], "", True), pauses * KILL_PAUSE_S)
        for pauses in (0, 0.5, 1, 2)
    ]
    assert victims == [b"1", None, b"0", None]
    assert workers[1].detail == "was killed by its node because it held 300 MB without running a task"


def test_file_descriptor_shortage_is_still_reported_after_memory_pressure_ends():
    monitor = MemoryMonitor()
    monitor.sample(0.9)
    assert monitor.limit_files("too many files") == ""
    assert (monitor.sample(0.1), monitor.shortage) == (False, "too many files")
    assert (monitor.limit_files(""), monitor.shortage) == ("too many files", "")
