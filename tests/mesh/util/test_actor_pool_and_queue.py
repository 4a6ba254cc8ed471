"""`ActorPool` and `Queue`, as Ray programs use them."""

import asyncio
import threading
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

import zmesh
from tests.until import until
from zmesh._runtime.session.actors import Actors
from zmesh.exceptions import ConfigError, GetTimeoutError
from zmesh.util import ActorPool
from zmesh.util.queue import Empty, Full, Queue


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@zmesh.remote
class Squarer:
    def square(self, x: int) -> int:
        return x * x

    def slow(self, x: float) -> float:
        time.sleep(x)
        return x

    def fail(self, x: int) -> int:
        if x == 2:
            raise KeyError(x)
        return x


def pool(count: int = 2) -> ActorPool:
    return ActorPool([Squarer.remote() for _ in range(count)])


def test_actor_pool_map_keeps_order_and_map_unordered_returns_every_result() -> None:
    actors = pool()
    assert list(actors.map(lambda actor, x: actor.square.remote(x), range(50))) == [x * x for x in range(50)]
    values = actors.map_unordered(lambda actor, x: actor.square.remote(x), range(50))
    assert sorted(values) == [x * x for x in range(50)]
    assert not actors.has_next()
    assert actors.has_free()


def test_map_unordered_yields_in_completion_order() -> None:
    actors = pool()
    zmesh.get([actor.square.remote(1) for actor in actors._idle_actors])
    assert list(actors.map_unordered(lambda actor, x: actor.slow.remote(x), [0.4, 0.01, 0.02])) == [0.01, 0.02, 0.4]


def test_actor_pool_returns_results_one_at_a_time_until_exhausted() -> None:
    actors = pool(1)
    actors.submit(lambda actor, x: actor.square.remote(x), 3)
    actors.submit(lambda actor, x: actor.square.remote(x), 4)
    assert not actors.has_free()
    assert actors.pop_idle() is None
    assert actors.get_next() == 9
    assert actors.get_next_unordered() == 16
    for take in (actors.get_next, actors.get_next_unordered):
        with pytest.raises(StopIteration):
            take()


def test_actor_pool_map_yields_earlier_results_before_raising_the_error_of_a_failed_call() -> None:
    results = pool(1).map(lambda actor, x: actor.fail.remote(x), [1, 2, 3])
    assert next(results) == 1
    with pytest.raises(KeyError):
        next(results)


def test_actor_pool_timeout_keeps_the_call_pending_unless_timeouts_are_ignored() -> None:
    actors = pool(1)
    actors.submit(lambda actor, x: actor.slow.remote(x), 0.5)
    with pytest.raises(GetTimeoutError):
        actors.get_next(timeout=0.01)
    assert actors.get_next() == 0.5
    actors.submit(lambda actor, x: actor.slow.remote(x), 0.5)
    with pytest.raises(GetTimeoutError, match="was dropped"):
        actors.get_next(timeout=0.01, ignore_if_timedout=True)
    assert not actors.has_next()
    assert actors.has_free()


def test_an_idle_actor_can_be_popped_from_the_pool_and_pushed_back() -> None:
    actors = pool(1)
    idle_actor = actors.pop_idle()
    assert not actors.has_free()
    actors.submit(lambda actor, x: actor.square.remote(x), 5)
    assert not actors.has_next()
    actors.push(idle_actor)
    assert actors.get_next() == 25
    with pytest.raises(ConfigError, match="already"):
        actors.push(idle_actor)


def test_a_queue_is_first_in_first_out_and_bounded() -> None:
    queue = Queue(maxsize=2)
    assert queue.empty()
    queue.put("a")
    queue.put_nowait("b")
    assert (queue.qsize(), len(queue), queue.full()) == (2, 2, True)
    with pytest.raises(Full):
        queue.put_nowait("c")
    with pytest.raises(Full):
        queue.put("c", timeout=0.05)
    assert [queue.get(), queue.get_nowait()] == ["a", "b"]
    with pytest.raises(Empty):
        queue.get_nowait()
    with pytest.raises(Empty):
        queue.get(timeout=0.05)
    with pytest.raises(ConfigError, match="negative"):
        queue.get(timeout=-1)
    queue.shutdown()


def test_queue_batch_operations_are_atomic() -> None:
    queue = Queue(maxsize=4)
    queue.put_nowait_batch([1, 2, 3])
    with pytest.raises(Full):
        queue.put_nowait_batch([4, 5])
    assert queue.get_nowait_batch(2) == [1, 2]
    with pytest.raises(Empty):
        queue.get_nowait_batch(2)
    assert queue.get() == 3
    queue.shutdown(force=True)


def test_blocked_queue_get_receives_the_next_item() -> None:
    queue = Queue()
    values: list[Any] = []
    thread = threading.Thread(target=lambda: values.append(queue.get(timeout=60)))
    thread.start()
    queue.put("late")
    thread.join(timeout=60)
    assert values == ["late"]


def test_tasks_share_a_queue() -> None:
    @zmesh.remote
    def produce(queue: Queue, start: int) -> None:
        for number in range(start, start + 20):
            queue.put(number)

    queue = Queue(maxsize=5)
    done = [produce.remote(queue, start) for start in (0, 100)]
    values = [queue.get(timeout=60) for _ in range(40)]
    zmesh.get(done)
    assert sorted(values) == [*range(20), *range(100, 120)]
    assert [number for number in values if number < 20] == list(range(20))


def test_coroutines_use_a_queue() -> None:
    queue = Queue(maxsize=1)

    async def both() -> Any:
        getting = asyncio.create_task(queue.get_async(timeout=60))
        await queue.put_async("item")
        first = await getting
        with pytest.raises(Empty):
            await queue.get_async(block=False)
        await queue.put_async(1)
        with pytest.raises(Full):
            await queue.put_async(2, block=False)
        return first

    assert asyncio.run(both()) == "item"


def test_listing_named_actors_reports_an_unresponsive_node() -> None:
    class Mesh:
        """Two nodes, of which the remote one does not respond."""

        core = mock.Mock()

        def status(self, timeout: float = 10.0, node: str = "") -> dict[str, Any]:
            if node:
                raise GetTimeoutError(f"the node did not respond within {timeout:g} s")
            members = [{"node": node, "name": node, "state": "alive", "address": f"{node}:27700"} for node in "ab"]
            return {"node": "a", "names": [], "members": members}

    mesh: Any = Mesh()
    with pytest.raises(GetTimeoutError, match=r"node b \(b, b:27700\) did not respond with its actors"):
        Actors(mesh, "default").names()


@zmesh.remote
class Divider:
    def after(self, path):
        until(path.exists)

    @zmesh.method(num_returns=2)
    def divide(self, value):
        return divmod(10, value)


def divide(actor, value):
    return actor.divide.remote(value)


def test_a_pool_supports_methods_with_multiple_returns():
    pool = ActorPool([Divider.remote(), Divider.remote()])
    assert list(pool.map(divide, [3, 4, 5])) == [[3, 1], [2, 2], [2, 0]]
    assert sorted(pool.map_unordered(divide, [3, 4, 5])) == [[2, 0], [2, 2], [3, 1]]


def test_actor_pool_map_discards_earlier_submissions_in_any_state(tmp_path):
    pool = ActorPool([Divider.remote(), Divider.remote()])
    failed = Divider.remote().divide.remote(0)
    zmesh.wait(failed)
    pool.submit(lambda actor, refs: refs, failed)
    for _ in range(2):
        pool.submit(lambda actor, path: actor.after.remote(path), tmp_path / "go")
    results = pool.map(divide, [3, 4])
    (tmp_path / "go").touch()
    assert list(results) == [[3, 1], [2, 2]]


def test_failed_submit_keeps_the_actor_in_the_pool_and_mapping_over_an_empty_pool_raises():
    pool = ActorPool([Divider.remote()])
    with pytest.raises(AttributeError):
        pool.submit(lambda actor, value: actor.missing.remote(value), 1)
    assert pool.pop_idle() is not None
    with pytest.raises(ConfigError, match="no actors"):
        list(pool.map(divide, [1]))
