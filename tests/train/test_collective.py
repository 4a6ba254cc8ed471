"""zmesh.util.collective gives the results that NumPy computes, and an error if a member is lost."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest

import zmesh
from tests.mesh.nodes import nodes  # noqa: F401  # a fixture
from tests.until import until
from zmesh.util import collective
from zmesh.util.collective.types import ReduceOp

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


@zmesh.remote(num_cpus=1)
class Member:
    __preload__ = ("torch",)

    def call(self, function, *arguments):
        return function(*arguments)


@pytest.fixture
def members():
    with zmesh.init("local", num_cpus=3):
        yield [Member.remote() for _ in range(3)]


def on_all(members, function, *arguments):
    return zmesh.get([member.call.remote(function, *arguments) for member in members], timeout=120)


def compare_with_numpy(name):
    rank, size = collective.get_rank(name), collective.get_collective_group_size(name)
    rng = np.random.default_rng(0)
    forms = np.array, np.asfortranarray, torch.tensor, lambda array: torch.tensor(array.T.copy()).T
    for op, oracle in zip(ReduceOp, (np.sum, np.prod, np.min, np.max), strict=True):
        for _ in range(8):
            form, root = forms[rng.integers(4, size=size)[rank]], rng.integers(size)
            parts = rng.integers(-5, 5, (size, size, 2, 3)).astype(rng.choice(["f4", "f8", "i8"]))
            values = parts[:, 0]
            results = [form(values[rank]) for _ in range(5 + size)]
            collective.allreduce(results[0], name, op)
            collective.reduce(results[1], root, name, op)
            collective.broadcast(results[2], root, name)
            collective.reducescatter(results[3], list(map(form, parts[rank])), name, op)
            if rank != root:
                collective.recv(results[4], root, name)
            for peer in set(range(size)) - {root} if rank == root else ():
                collective.send(results[4], peer, name)
            collective.allgather(results[5:], form(values[rank]), name)
            total = oracle(values, 0)
            expected = total, total if rank == root else values[rank], values[root], oracle(parts, 0)[rank]
            np.testing.assert_equal([item.tolist() for item in results], np.array([*expected, values[root], *values]))
    collective.barrier(name)
    return rank


def test_overlapping_groups_match_numpy(members, capfd):
    collective.create_collective_group(members, 3, [2, 0, 1], "gloo", "all", 100_000)
    collective.create_collective_group(members[1:], 2, [0, 1], "GLOO", "pair")
    assert on_all(members, compare_with_numpy, "all") == [2, 0, 1]
    assert on_all(members[1:], compare_with_numpy, "pair") == [0, 1]
    assert on_all(members, collective.get_rank, "pair") == [-1, 0, 1]
    assert not any(on_all(members, torch.distributed.is_initialized))
    for name in "all", "pair":
        on_all(members, collective.destroy_collective_group, name)
    until(lambda: not zmesh.util.list_named_actors())
    no_dns = "The hostname of the client socket cannot be retrieved"  # from torch, on separate hosts
    assert [line for line in capfd.readouterr().err.splitlines() if no_dns not in line] == []


def test_a_member_keeps_its_store_when_rank_0_has_left(members):
    """torch would otherwise wait for the file while it destroys the store."""

    def join(rank):
        with mock.patch("torch.distributed.FileStore", wraps=torch.distributed.FileStore) as store:
            collective.init_collective_group(3, rank, "gloo", "left", 100_000)
        return store.call_args.args[0]

    paths = zmesh.get([member.call.remote(join, rank) for rank, member in enumerate(members)], timeout=120)
    on_all(members[:1], collective.destroy_collective_group, "left")
    assert [*map(os.path.exists, paths)] == [False, True, True]
    on_all(members[1:], collective.destroy_collective_group, "left")
    assert not any(map(os.path.exists, paths))


def test_a_group_name_can_be_reused_immediately(members):
    def cycle(rank):
        for _ in range(8):
            collective.init_collective_group(3, rank, "gloo", "reused", 100_000)
            collective.barrier("reused")
            collective.destroy_collective_group("reused")

    zmesh.get([member.call.remote(cycle, rank) for rank, member in enumerate(members)], timeout=200)


def assert_survivors_fail_and_regroup(survivors, lose_rank_zero):
    """Rank 0 is lost while rank 1 is in a barrier, and rank 2 waits for rank 1."""
    calls = [survivors[0].call.remote(collective.barrier)]
    calls.append(survivors[1].call.remote(lambda: collective.recv(np.zeros(1), 1)))
    lose_rank_zero()
    for call in calls:
        with pytest.raises(RuntimeError, match="group 'default' has failed"):
            zmesh.get(call, timeout=120)
    on_all(survivors, collective.destroy_collective_group)
    collective.create_collective_group(survivors, 2, [0, 1], "gloo")
    on_all(survivors, compare_with_numpy, "default")


def test_survivors_of_a_killed_member_fail_and_can_regroup(members):
    collective.create_collective_group(members, 3, range(3), "gloo")
    assert_survivors_fail_and_regroup(members[1:], lambda: zmesh.kill(members[0]))
    for member in members:
        zmesh.kill(member)
    until(lambda: not zmesh.util.list_named_actors())


def test_survivors_of_a_frozen_host_fail_and_can_regroup(nodes):  # noqa: F811
    first, second = nodes.start(num_cpus=2), nodes.start(resources={"far": 1})
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    remote_member = Member.options(resources={"far": 1}).remote()
    pids = [*on_all([remote_member], os.getpid), second.pid]
    local_members = [Member.remote(), Member.remote()]
    collective.create_collective_group([remote_member, *local_members], 3, range(3), "gloo")
    on_all([remote_member, *local_members], compare_with_numpy, "default")
    try:
        assert_survivors_fail_and_regroup(local_members, lambda: [os.kill(pid, signal.SIGSTOP) for pid in pids])
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)


def test_invalid_calls_raise_descriptive_errors(members):
    with pytest.raises(RuntimeError, match=r"ranks \[1\] did not join within 0.1 s"):
        collective.init_collective_group(2, 0, "gloo", gloo_timeout=100)
    with pytest.raises((RuntimeError, ValueError), match="distinct ranks"):
        on_all(members[:2], collective.init_collective_group, 2, 0, "gloo", "twice", 100_000)
    with pytest.raises(RuntimeError, match="not in the group"):
        collective.barrier()
    collective.init_collective_group(1, 0, "gloo")
    try:
        for message, call in {
            "already": lambda: collective.init_collective_group(1, 0, "gloo"),
            "distinct ranks": lambda: collective.create_collective_group(members, 3, [0, 1, 1]),
            "read-only": lambda: collective.allreduce(np.frombuffer(bytes(8))),
            "got list": lambda: collective.allreduce([1]),
            "src_rank": lambda: collective.broadcast(np.zeros(1), 1),
            "own rank": lambda: collective.send(np.zeros(1), 0),
            "must hold 1": lambda: collective.allgather([], np.zeros(1)),
        }.items():
            with pytest.raises(zmesh.exceptions.MeshError, match=message):
                call()
        collective.barrier()
    finally:
        collective.destroy_collective_group()


@pytest.mark.expects_warnings("collective.stalled")
def test_waiting_for_a_live_member_warns(members, monkeypatch, caplog):
    monkeypatch.setattr("zmesh.util.collective._group.SLOW_WARNING_S", 0.01)
    members[0].call.remote(collective.init_collective_group, 2, 1, "gloo", "late", 200_000)
    collective.init_collective_group(2, 0, "gloo", "late", 200_000)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(collective.barrier, "late")
        try:
            until(lambda: "other members of the group 'late'" in caplog.text)
        finally:
            on_all(members[:1], collective.barrier, "late")
    waiting.result()
    collective.destroy_collective_group("late")
