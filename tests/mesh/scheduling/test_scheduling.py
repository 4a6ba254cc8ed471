"""Scheduling guarantees with real processes. These tests are slow; tests/sim checks the same in simulated time."""

import os
import pathlib
import re
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

import zmesh
from tests.processes import family, of_threads
from tests.until import until

pytestmark = pytest.mark.slow


@pytest.fixture
def runtime(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pathlib.Path]:
    """A separate runtime directory, which isolates the test from the user's nodes."""
    path = pathlib.Path(f"/tmp/zs-{os.getpid()}-{time.monotonic_ns() % 10**6}")
    path.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(path))
    yield path
    zmesh.shutdown()
    subprocess.run(["rm", "-rf", str(path)], check=True)


@zmesh.remote
def nap(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


def test_available_cpus_stay_non_negative_when_blocked_tasks_resume(runtime: pathlib.Path) -> None:
    zmesh.init("local", num_cpus=2)
    release = runtime / "over"

    @zmesh.remote
    def gate() -> None:
        until(lambda: len([*runtime.glob("waits-*")]) == 4)

    @zmesh.remote
    def wait_and_go_on(number: int, refs: list[zmesh.ObjectRef[None]]) -> None:
        (runtime / f"waits-{number}").touch()
        zmesh.get(refs)
        (runtime / f"goes-on-{number}").touch()
        until(release.exists)

    opens = gate.remote()
    refs = [wait_and_go_on.remote(number, [opens]) for number in range(4)]
    until(lambda: len([*runtime.glob("goes-on-*")]) == 4)  # twice as many as there are CPUs
    assert zmesh.available_resources()["CPU"] == 0
    release.touch()
    zmesh.get(refs)


@pytest.mark.parametrize("position", [0, 500, 1000])
def test_a_long_task_does_not_block_short_ones(runtime: pathlib.Path, position: int) -> None:
    """One long call and 1,000 calls of 1 ms of the same function share 2 workers. None waits for the long call."""
    zmesh.init("local", num_cpus=2)
    release = runtime / "over"

    @zmesh.remote
    def call(long: bool) -> None:
        time.sleep(0.001)
        while long and not release.exists():
            time.sleep(0.01)

    zmesh.get([call.remote(False) for _ in range(20)])
    refs = [call.remote(i == position) for i in range(1001)]
    others = [ref for ref in refs if ref is not refs[position]]
    assert len(zmesh.wait(others, num_returns=len(others), timeout=60)[0]) == len(others)
    release.touch()
    zmesh.get(refs[position])


def test_a_second_driver_is_not_starved_by_a_million_queued_tasks(runtime: pathlib.Path) -> None:
    """The delay is counted in completed 1 ms tasks, so that it does not depend on the machine's load."""
    from zmesh import lifecycle

    node = lifecycle.start("shared", {"num_cpus": 2})
    log = runtime / "log"
    log.touch()
    hog = f"""
import time, zmesh
zmesh.init("shared")
@zmesh.remote
def work():
    time.sleep(0.001)
    with open({str(log)!r}, "ab", 0) as log:
        log.write(b".")
refs = [work.remote() for _ in range(1_000_000)]
print("queued", flush=True)
zmesh.get(refs)
"""
    second = f"""
import os, zmesh
zmesh.init("shared")
@zmesh.remote
def started():
    return os.path.getsize({str(log)!r})
asked = os.path.getsize({str(log)!r})
print(zmesh.get(started.remote()) - asked)
"""
    first = subprocess.Popen([sys.executable, "-c", hog], stdout=subprocess.PIPE, text=True)
    try:
        assert first.stdout is not None
        assert first.stdout.readline() == "queued\n"
        time.sleep(0.5)
        waits = []
        for _ in range(5):
            done = subprocess.run(
                [sys.executable, "-c", second], capture_output=True, text=True, timeout=60, check=True
            )
            waits.append(int(done.stdout))
        assert min(waits) < 200, waits  # other load on the machine may have delayed the other runs
    finally:
        first.kill()
        first.communicate()
        lifecycle.stop(node.name)


def test_fifty_levels_of_nested_tasks_run_on_one_cpu(runtime: pathlib.Path) -> None:
    zmesh.init("local", num_cpus=1)

    @zmesh.remote
    def nest(n: int) -> int:
        return 0 if n == 0 else 1 + int(zmesh.get(nest.remote(n - 1)))

    assert zmesh.get(nest.remote(50), timeout=60) == 50


def test_parent_task_can_wait_for_one_child_after_another_on_a_single_cpu(runtime: pathlib.Path) -> None:
    """This would deadlock if the worker that took the released CPU stayed reserved for the driver."""
    zmesh.init("local", num_cpus=1)

    @zmesh.remote
    def child(number: int) -> int:
        return number

    @zmesh.remote
    def parent(count: int) -> int:
        return sum(zmesh.get(child.remote(number)) for number in range(count))

    assert zmesh.get(parent.remote(300), timeout=60) == sum(range(300))
    assert zmesh.get([parent.remote(50) for _ in range(6)], timeout=60) == [sum(range(50))] * 6


def test_a_thousand_blocked_parent_tasks_use_fewer_than_sixteen_processes(runtime: pathlib.Path) -> None:
    zmesh.init("local", num_cpus=2)

    @zmesh.remote
    def child() -> int:
        time.sleep(0.005)
        return 1

    @zmesh.remote
    def parent() -> int:
        return int(zmesh.get(child.remote()))

    refs = [parent.remote() for _ in range(1000)]
    peak = 0
    begun = time.monotonic()
    while zmesh.wait(refs, num_returns=len(refs), timeout=0.2)[1]:
        peak = max(peak, len(zmesh.status()["workers"]))
        assert time.monotonic() - begun < 120
    assert sum(zmesh.get(refs)) == 1000
    assert 0 < peak < 16


def _wakes(pids: list[int]) -> int:
    statuses = "".join(status for pid in pids for status in of_threads(pid, "status"))
    return sum(map(int, re.findall(r"^voluntary_ctxt_switches:\s+(\d+)", statuses, re.MULTILINE)))


def test_an_idle_mesh_rarely_wakes_up_and_its_workers_exit(runtime: pathlib.Path) -> None:
    context = zmesh.init("local", num_cpus=2)
    zmesh.get([nap.remote(0.01) for _ in range(10)])
    time.sleep(6)  # surplus workers were detached
    pids = [os.getpid(), *family(context["pid"])]
    assert len(pids) >= 4
    before = _wakes(pids)
    time.sleep(10)
    assert _wakes(pids) - before <= 20 + 2, "2 are this test's own"
    deadline = time.monotonic() + 60
    while zmesh.status()["workers"]:
        assert time.monotonic() < deadline
        time.sleep(1)
