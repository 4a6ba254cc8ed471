"""Object spilling: workloads larger than the store stay readable, and killed processes leak nothing."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes, on
from tests.processes import descriptors, gone
from tests.until import until
from zmesh import lifecycle
from zmesh.exceptions import ConfigError, ObjectLostError, SpillError, StoreFullError

STORE_BYTES = 64 << 20
ITEMS = 250_000  # 2 MB per array, so 100 arrays are three times the store's capacity


@pytest.fixture
def start(tmp_path: pathlib.Path) -> Iterator[Callable[..., pathlib.Path]]:
    """Return a function that starts a private node with a 64 MB store and returns its spill directory."""

    def begin(**settings: Any) -> pathlib.Path:
        directory = tmp_path / "spill"
        directory.mkdir(exist_ok=True)
        settings = {"num_cpus": 2, "object_store_memory": STORE_BYTES, "spill_directory": str(directory)} | settings
        zmesh.init("local", **settings)
        return directory

    yield begin
    zmesh.shutdown()


@zmesh.remote
def array(number: int, items: int = ITEMS) -> Any:
    return numpy.full(items, number, numpy.int64)


@zmesh.remote
def sums(refs: list[Any]) -> list[int]:
    return [int(zmesh.get(ref).sum()) for ref in refs]


@zmesh.remote
def ends(values: Any) -> tuple[int, int]:
    return int(values[0]), int(values[-1])


def put(number: int, items: int = ITEMS) -> Any:
    return zmesh.put(numpy.full(items, number, numpy.int64))


def fill(refs: list[Any]) -> None:
    """Put three times the store's capacity."""
    for number in range(100):
        refs.append(put(number))  # noqa: PERF401  # those before the error count


def store() -> dict[str, int]:
    usage: dict[str, int] = zmesh.status()["store"]
    return usage


def assert_intact(ref: Any, number: int) -> None:
    values = zmesh.get(ref)
    assert (values[0], values[-1], len(values)) == (number, number, ITEMS)


def node_descriptors() -> list[str]:
    """Return the targets of the node's file descriptors."""
    return list(descriptors(zmesh.status()["pid"]).values())


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_put_objects_totalling_three_times_the_store_capacity_are_spilled_and_restored(
    start: Any, compression: str
) -> None:
    directory = start(spill_compression=compression)
    refs = [put(number) for number in range(100)]
    assert store()["used"] <= STORE_BYTES
    assert store()["spilled"] > (100 << 20 if compression == "none" else 0)
    for number, ref in enumerate(refs):
        assert_intact(ref, number)
    assert os.listdir(directory) == []
    del ref, refs
    until(lambda: store()["spilled"] == 0)
    until(lambda: not [target for target in node_descriptors() if str(directory) in target])


@pytest.mark.slow
def test_task_results_totalling_three_times_the_store_capacity_are_spilled_and_restored(start: Any) -> None:
    start()
    refs = [array.remote(number) for number in range(100)]
    zmesh.wait(refs, num_returns=100, timeout=60)
    for number, ref in reversed(list(enumerate(refs))):
        assert_intact(ref, number)


def test_tasks_read_spilled_objects(start: Any) -> None:
    start()
    refs = [put(number) for number in range(60)]
    assert zmesh.get(sums.remote(refs)) == [number * ITEMS for number in range(60)]
    assert zmesh.get([ends.remote(ref) for ref in refs]) == [(number, number) for number in range(60)]


def test_spilling_does_not_change_arrays_in_use(start: Any) -> None:
    start()
    refs = [put(number) for number in range(5)]
    held = [zmesh.get(ref) for ref in refs]
    private = zmesh.get(refs[0])
    private[0] = -1
    more = [array.remote(100 + number) for number in range(60)]
    more += [put(200 + number) for number in range(60)]
    for values, number in zip(held, range(5), strict=True):
        assert (values == number).all()
    assert private[0] == -1
    assert (private[1:] == 0).all()
    for number, ref in enumerate(more):
        assert_intact(ref, 100 + number if number < 60 else 140 + number)


def test_freed_objects_release_disk_and_memory(start: Any) -> None:
    start(spill_bytes_max=100 << 20)
    for round_ in range(4):
        refs = [put(round_) for _ in range(60)]
        assert_intact(refs[0], round_)
        assert_intact(refs[-1], round_)
        del refs
    until(lambda: store()["spilled"] == 0)


def test_a_driver_can_keep_more_arrays_than_fit_in_the_object_store(start: Any) -> None:
    """The arrays then count as the driver's own memory, and tasks can still return values."""
    start()
    kept = zmesh.get([put(number) for number in range(60)])
    kept += zmesh.get([array.remote(60 + number) for number in range(20)])
    kept[0][0] = 0
    assert [(values[0], values[-1]) for values in kept] == [(number, number) for number in range(80)]
    assert store()["used"] <= STORE_BYTES + 2 * 8 * ITEMS


def test_put_fails_when_the_spill_quota_is_exhausted(start: Any) -> None:
    start(spill_bytes_max=10 << 20)
    refs: list[Any] = []
    with pytest.raises(SpillError, match="spill_bytes_max"):
        fill(refs)
    assert 28 <= len(refs) < 40
    with pytest.raises(SpillError, match="spill_bytes_max"):
        zmesh.get(array.remote(1, 3_000_000))
    for number, ref in enumerate(refs):
        assert_intact(ref, number)
    del refs, ref
    assert_intact(put(7), 7)


def test_the_error_for_a_value_larger_than_the_store_advises_splitting_it(start):
    start(spill_bytes_max=0)
    with pytest.raises(StoreFullError, match="Split the value"):
        zmesh.put(numpy.zeros(1 << 26))


def test_a_full_store_raises_if_spilling_is_disabled(start: Any) -> None:
    start(spill_bytes_max=0)
    with pytest.raises(StoreFullError, match="Delete refs and arrays") as caught:
        refs = [put(number) for number in range(100)]  # noqa: F841  # they fill it
    assert not isinstance(caught.value, SpillError)


@pytest.fixture
def small_disk(tmp_path: pathlib.Path) -> Iterator[str]:
    """A file system of 4 MiB."""
    directory = tmp_path / "small"
    directory.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", str(directory)], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip("this user may not mount a file system")
    yield str(directory)
    zmesh.shutdown()
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def test_put_fails_when_the_spill_disk_is_full(start: Any, small_disk: str) -> None:
    start(spill_directory=small_disk)
    refs: list[Any] = []
    with pytest.raises(SpillError, match="bytes are free"):
        fill(refs)
    for number, ref in enumerate(refs):
        assert_intact(ref, number)
    del refs, ref
    assert_intact(put(7), 7)


def test_a_corrupt_spill_file_loses_only_one_object(start: Any) -> None:
    directory = start(spill_compression="lz4")
    refs = [put(number) for number in range(60)]
    pid = zmesh.status()["pid"]
    spill_fds = [fd for fd, path in descriptors(pid).items() if path.startswith(str(directory))]
    with open(f"/proc/{pid}/fd/{spill_fds[0]}", "r+b") as file:
        file.write(b"\xff" * 50)
    lost = []
    for number, ref in enumerate(refs):
        try:
            assert_intact(ref, number)
        except ObjectLostError:
            lost.append(number)
    assert len(lost) == 1
    with pytest.raises(ObjectLostError, match="spill file"):
        zmesh.get(refs[lost[0]])


@pytest.mark.parametrize("setting", [{"spill_compression": "zip"}, {"spill_bytes_max": -1}, {"spill_directory": "/no"}])
def test_an_invalid_spill_setting_is_rejected(start: Any, setting: Any) -> None:
    if os.geteuid() == 0 and "spill_directory" in setting:
        setting = {"spill_directory": "/proc/no"}
    with pytest.raises(ConfigError, match=next(iter(setting))):
        start(**setting)


def test_threads_can_put_and_get_concurrently(start: Any) -> None:
    start()
    failed: list[BaseException] = []

    def work(first: int) -> None:
        try:
            refs = [put(first + number) for number in range(25)]
            for number, ref in enumerate(refs):
                assert_intact(ref, first + number)
        except BaseException as error:
            failed.append(error)
            raise

    threads = [threading.Thread(target=work, args=(100 * index,)) for index in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not failed


# Two hosts, and guests.


@pytest.mark.slow
def test_objects_spilled_on_another_host_are_readable(nodes: Nodes) -> None:
    a, b = nodes.start(store_bytes=STORE_BYTES), nodes.start(store_bytes=STORE_BYTES)
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    refs = [array.options(**on(b)).remote(number) for number in range(60)]
    zmesh.wait(refs, num_returns=60, timeout=60)
    assert lifecycle.status(b.name)["store"]["spilled"] > 40 << 20
    for number, ref in enumerate(refs):
        assert_intact(ref, number)
    for number, ref in enumerate(refs):
        assert_intact(ref, number)
    assert zmesh.get(sums.options(**on(b)).remote(refs)) == [number * ITEMS for number in range(60)]


@pytest.mark.slow
def test_another_host_can_read_objects_totalling_three_times_the_store_capacity(nodes: Nodes) -> None:
    """Recently served objects must not fill the store and cause later ones to be reported as lost."""
    a, b = nodes.start(store_bytes=STORE_BYTES // 4), nodes.start(store_bytes=STORE_BYTES // 4)
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    refs = [put(number, ITEMS // 2) for number in range(50)]
    remote_ends = ends.options(**on(b))
    assert zmesh.get([remote_ends.remote(ref) for ref in refs]) == [(number, number) for number in range(50)]
    assert zmesh.get([ends.remote(ref) for ref in refs]) == [(number, number) for number in range(50)]


@zmesh.remote
def sum_of_ends(*values: Any) -> int:
    return sum(int(argument[0]) + int(argument[-1]) for argument in values)


@zmesh.remote
def sum_after_a_wait(refs: list[Any]) -> int:
    return sum(sum(zmesh.get(ends.options(num_cpus=0).remote(ref))) for ref in refs)


@pytest.mark.slow
def test_tasks_with_several_arguments_do_not_deadlock_when_both_object_stores_are_full(nodes: Nodes) -> None:
    """Tasks that each hold only some of their arguments must not deadlock."""
    a, _ = (nodes.start(store_bytes=STORE_BYTES // 4, num_cpus=2) for _ in range(2))
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    refs = [array.options(scheduling_strategy="SPREAD").remote(number, ITEMS // 2) for number in range(60)]
    parts = [refs[first::6] for first in range(6)]
    expected = [2 * sum(range(first, 60, 6)) for first in range(6)]
    assert zmesh.get([sum_after_a_wait.remote(part) for part in parts]) == expected
    for _ in range(3):
        threes = [refs[number : number + 3] for number in range(0, 60, 3)]
        expected = [6 * number + 6 for number in range(0, 60, 3)]
        assert zmesh.get([sum_of_ends.remote(*three) for three in threes]) == expected


@pytest.mark.slow
def test_a_remote_client_puts_more_than_the_store_capacity(nodes: Nodes) -> None:
    nodes.start(store_bytes=STORE_BYTES)
    zmesh.init(nodes.all[0].address)
    refs = [put(number) for number in range(60)]
    assert zmesh.get([ends.remote(ref) for ref in refs]) == [(number, number) for number in range(60)]


# Process and host failures.

PROGRAM = """
import sys, numpy, zmesh
zmesh.init({address!r}, **{settings!r})
print(zmesh.status()["pid"], flush=True)
refs = []
while True:
    refs.append(zmesh.put(numpy.full({items}, len(refs), numpy.int64)))
    if len(refs) == 60:
        print("spilling", flush=True)
    del refs[:-80]
"""


@contextlib.contextmanager
def running_program(address: str, settings: dict[str, Any]) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Run a program that spills; yields it and the pid of its node."""
    text = PROGRAM.format(address=address, settings=settings, items=ITEMS)
    with subprocess.Popen([sys.executable, "-c", text], stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout is not None
            node = int(program.stdout.readline())
            assert program.stdout.readline() == "spilling\n"
            yield program, node
        finally:
            program.kill()


@pytest.mark.parametrize("victim", ["node", "driver"])
def test_a_kill_during_spilling_leaves_no_files(tmp_path: pathlib.Path, victim: str) -> None:
    settings = {"num_cpus": 1, "object_store_memory": STORE_BYTES, "spill_directory": str(tmp_path)}
    with running_program("local", settings) as (program, node):
        os.kill(node if victim == "node" else program.pid, signal.SIGKILL)
        until(lambda: gone(node))
    assert os.listdir(tmp_path) == []


@zmesh.remote(max_retries=20)
def total(ref: Any, number: int) -> Any:
    return numpy.full(ITEMS, int(ref[0]) + number, numpy.int64)


@pytest.mark.slow
def test_values_are_not_lost_when_workers_are_killed_during_spilling(start: Any) -> None:
    """Their segments and mappings are released, and each result either survives or is reconstructed."""
    start(num_cpus=3)
    first = [array.options(max_retries=20).remote(number) for number in range(60)]
    second = [total.remote(ref, number) for number, ref in enumerate(first)]
    deadline = time.monotonic() + 60
    for _ in range(6):
        running = [worker["pid"] for worker in zmesh.status()["workers"] if worker["executing"]]
        for pid in running[:1]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        zmesh.wait(second, num_returns=len(second), timeout=0.2)
        assert time.monotonic() < deadline
    for number, (first_ref, second_ref) in enumerate(zip(first, second, strict=True)):
        assert_intact(first_ref, number)
        assert_intact(second_ref, 2 * number)


def test_a_suspended_process_does_not_block_spilling(start: Any) -> None:
    start()
    refs = [put(number) for number in range(10)]
    pid, _ = zmesh.get(map_objects.remote(refs))
    os.kill(pid, signal.SIGSTOP)
    try:
        refs += [put(10 + number) for number in range(50)]
        for number, ref in enumerate(refs):
            assert_intact(ref, number)
    finally:
        os.kill(pid, signal.SIGCONT)


@zmesh.remote
def map_objects(refs: list[Any]) -> tuple[int, int]:
    """Map all the objects and return. The worker keeps the mappings for a while."""
    return os.getpid(), sum(int(zmesh.get(ref)[0]) for ref in refs)


@pytest.mark.slow
def test_a_host_failure_loses_only_that_hosts_objects(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    directory = tmp_path / "spill"
    directory.mkdir()
    settings = {"store_bytes": STORE_BYTES, "spill_directory": str(directory)}
    a, b = nodes.start(**settings), nodes.start(**settings)
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    theirs = [array.options(**on(b)).remote(number) for number in range(50)]
    ours = [put(number) for number in range(50)]
    zmesh.wait(theirs, num_returns=50, timeout=60)
    assert_intact(theirs[0], 0)
    os.kill(b.pid, signal.SIGKILL)
    with pytest.raises(ObjectLostError):
        zmesh.get(theirs[1:], timeout=60)
    for number, ref in enumerate(ours):
        assert_intact(ref, number)
    assert os.listdir(directory) == []


@pytest.mark.slow
def test_objects_of_a_dead_driver_are_freed_from_memory_and_disk(nodes: Nodes) -> None:
    node = nodes.start(store_bytes=STORE_BYTES)
    with running_program(node.name, {}):
        pass  # leaving the block kills it
    until(lambda: lifecycle.status(node.name)["store"]["spilled"] == 0)
    until(lambda: lifecycle.status(node.name)["store"]["used"] == 0)
    zmesh.init(node.name)
    refs = [put(number) for number in range(60)]
    assert_intact(refs[0], 0)


def test_a_value_that_nearly_fills_the_store_fits():
    with zmesh.init("local", num_cpus=1, object_store_memory=20_000_000):
        for size in (17_000_000, 19_990_000):
            assert len(zmesh.get(zmesh.put(bytes(size)))) == size
            assert len(zmesh.get(zmesh.remote(lambda size: bytes(size)).remote(size))) == size


@pytest.mark.slow
def test_two_hosts_read_each_others_spilled_objects_at_once(nodes):
    hosts = [nodes.start(store_bytes=16 << 20) for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)
    refs = [array.options(**on(hosts[number % 2])).remote(number) for number in range(80)]
    firsts = zmesh.remote(lambda *arrays: [argument[0] for argument in arrays])
    assert zmesh.get([firsts.options(**on(host)).remote(*refs) for host in hosts], timeout=120) == [list(range(80))] * 2
