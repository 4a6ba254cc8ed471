"""Draining a host: what triggers it, and what happens to its tasks, actors and objects."""

import asyncio
import pathlib
import time

import pytest

import zmesh
from tests.mesh.nodes import Nodes, on
from tests.until import until
from zmesh import lifecycle
from zmesh.util.checkpoint import Store
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zmesh.remote(max_retries=0)
def until_notice(begun: str) -> float:
    context = zmesh.get_runtime_context()
    assert context.leaving_in() is None
    pathlib.Path(begun).touch()
    while (seconds := context.leaving_in()) is None:
        time.sleep(0.01)
    return seconds


@pytest.mark.slow
def test_preemption_notice_and_down_command_both_drain_a_host_and_notify_its_tasks(
    nodes: Nodes, tmp_path: pathlib.Path
) -> None:
    first, notice = nodes.start(), tmp_path / "notice"
    second = nodes.start(leave_when=f"test -e {notice}", leave_within=40.0)
    third = nodes.start()
    nodes.await_members(first, 3)
    zmesh.init(first.name)
    there = [until_notice.options(**on(node)).remote(str(tmp_path / node.name)) for node in (second, third)]
    for node in (second, third):
        until((tmp_path / node.name).exists)
    notice.touch()
    assert 0 < zmesh.get(there[0], timeout=60) <= 19.0, "half of the time is for tasks"
    until(lambda: second.name not in lifecycle.running())
    assert lifecycle.stop(third.name, within_s=30.0).lost == 0
    assert 0 < zmesh.get(there[1]) <= 14.0


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> tuple[int, str]:
        self.count += 1
        return self.count, zmesh.get_runtime_context().get_node_id()

    def __zmesh_save__(self) -> int:
        return self.count

    def __zmesh_restore__(self, count: int) -> None:
        self.count = count


class AsyncCounter(Counter):
    async def add(self) -> tuple[int, str]:  # type: ignore[override]
        return Counter.add(self)


@pytest.mark.slow
def test_actors_save_their_state_before_their_host_leaves(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    first, second = nodes.start(), nodes.start(num_cpus=4)
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    remote = zmesh.remote(
        checkpoint=Store(tmp_path / "states"), checkpoint_s=1000.0, max_restarts=1, max_task_retries=-1
    )
    there = NodeAffinitySchedulingStrategy(second.id, soft=True)
    actors = [remote(cls).options(scheduling_strategy=there).remote() for cls in (Counter, AsyncCounter)]
    for actor in actors:
        assert zmesh.get([actor.add.remote() for _ in range(3)])[-1] == (3, second.id)
    lifecycle.stop(second.name)
    assert [zmesh.get(actor.add.remote(), timeout=60) for actor in actors] == [(4, first.id)] * 2


class Gated(Counter):
    def add_when_leaving(self, begun):
        pathlib.Path(begun).touch()
        until(lambda: zmesh.get_runtime_context().leaving_in() is not None)
        time.sleep(2)  # longer than a node takes to leave if it does not wait
        return self.add()


class AsyncGated(Gated):
    async def add_when_leaving(self, begun):
        return await asyncio.to_thread(super().add_when_leaving, begun)


@pytest.mark.slow
def test_a_drain_finishes_running_actor_calls_and_moves_queued_calls_without_retries(nodes, tmp_path):
    first, second = nodes.start(), nodes.start(num_cpus=4)
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    there = NodeAffinitySchedulingStrategy(second.id, soft=True)
    remote = zmesh.remote(checkpoint=Store(tmp_path / "states"), max_restarts=1, scheduling_strategy=there)
    actors = [remote(cls).options(max_concurrency=n).remote() for cls, n in ((Gated, 1), (Gated, 2), (AsyncGated, 2))]
    mortal = zmesh.remote(Gated).options(scheduling_strategy=there).remote()
    busy = [*actors, *actors[1:], mortal]
    running = [actor.add_when_leaving.remote(str(tmp_path / f"begun{i}")) for i, actor in enumerate(busy)]
    until(lambda: len(list(tmp_path.glob("begun*"))) == len(busy))
    queued = [[actor.add.remote() for _ in range(30)] for actor in actors]
    assert lifecycle.stop(second.name).notes == []
    assert {node for _, node in zmesh.get(running, timeout=60)} == {second.id}
    assert zmesh.get(queued[0], timeout=60) == [(count, first.id) for count in range(2, 32)]
    assert [max(zmesh.get(refs, timeout=60)) for refs in queued[1:]] == [(32, first.id)] * 2


@pytest.mark.slow
def test_refs_returned_by_tasks_survive_consecutive_node_drains(nodes):
    @zmesh.remote
    def create():
        late = zmesh.remote(lambda: time.sleep(2) or bytes(200_000))
        return [zmesh.put(bytes(3)), zmesh.put(bytes(500_000)), late.remote()]

    first, second = nodes.start(), nodes.start()
    nodes.await_members(first, 2)
    zmesh.init(first.address)
    refs = zmesh.get(create.options(**on(second)).remote(), timeout=60)
    assert lifecycle.stop(second.name).lost == 0
    third = nodes.start()
    until(lambda: third.id in [row["NodeID"] for row in zmesh.nodes()])
    assert lifecycle.stop(first.name).lost == 0
    sizes = zmesh.remote(lambda refs: [*map(len, zmesh.get(refs))]).remote(refs)
    assert zmesh.get(sizes, timeout=60) == [*map(len, zmesh.get(refs, timeout=60))] == [3, 500_000, 200_000]


@pytest.mark.slow
def test_a_returned_ref_with_local_data_stays_readable_after_its_owners_node_is_drained(nodes):
    first, second = nodes.start(), nodes.start()
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    inner = zmesh.remote(lambda: bytes(200_000)).options(**on(first))
    refs = zmesh.get(zmesh.remote(lambda: [inner.remote()]).options(**on(second)).remote(), timeout=60)
    zmesh.wait(refs, timeout=60)
    assert lifecycle.stop(second.name).lost == 0
    assert zmesh.get(refs, timeout=60) == [bytes(200_000)]
