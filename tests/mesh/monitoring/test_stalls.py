"""A long wait for work that cannot progress logs a warning. A wait for running work logs nothing."""

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh._base.log import forget_warnings
from zmesh._core.waiting import stalls

LINE = "short waits for CPU 1: 1 of 1 CPUs are held by actors Holder (1)"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A driver with a very short stall check interval, on a node with one CPU."""
    monkeypatch.setattr(stalls, "CHECK_INTERVAL_S", 0.02)
    zmesh.init(num_cpus=1)
    yield
    zmesh.shutdown()


@zmesh.remote(num_cpus=1)
class Holder:
    def there(self) -> bool:
        return True


@zmesh.remote
def short(value: int = 0) -> int:
    return value


def plain(value: int) -> int:
    return value


def wait_until_warned(caplog: pytest.LogCaptureFixture, wait: Callable[[], Any]) -> None:
    """Repeat a short wait until a warning is logged."""
    deadline = time.monotonic() + 60
    while not caplog.messages:
        assert time.monotonic() < deadline
        wait()


@pytest.mark.slow
def test_stalled_get_wait_and_await_all_report_which_actors_hold_the_cpus(caplog: pytest.LogCaptureFixture) -> None:
    holder = Holder.remote()
    zmesh.get(holder.there.remote())
    refs = [short.remote(number) for number in range(3)]

    def get() -> None:
        with pytest.raises(zmesh.exceptions.GetTimeoutError):
            zmesh.get(refs, timeout=0.1)

    async def gather() -> None:
        others = [short.remote(number) for number in range(3)]  # they are cancelled with the wait
        await asyncio.wait([asyncio.ensure_future(_value(ref)) for ref in others], timeout=0.3)

    ways: list[Callable[[], Any]] = [
        get,
        lambda: zmesh.wait(refs, timeout=0.1),
        lambda: asyncio.run(gather()),
    ]
    for way in ways:
        zmesh_stalls()._reported.clear()
        forget_warnings()
        caplog.clear()
        wait_until_warned(caplog, way)
        (warning,) = caplog.messages
        assert LINE in warning
        assert "num_cpus=0" in warning
    assert LINE in zmesh.explain(refs[1])
    with pytest.raises(zmesh.exceptions.GetTimeoutError, match="held by actors Holder"):
        zmesh.get(refs, timeout=1.0)
    zmesh.kill(holder)
    assert zmesh.get(refs) == [0, 1, 2]


@pytest.mark.slow
def test_explain_names_the_actors_that_block_a_placement_group_of_the_same_job():
    holder = Holder.remote()
    zmesh.get(holder.there.remote())
    group = zmesh.util.placement_group([{"CPU": 1}])
    ready = group.ready()
    until(lambda: "held by actors Holder (1). An actor holds them" in zmesh.explain(ready))


async def _value(ref: Any) -> Any:
    return await ref


def zmesh_stalls() -> stalls.Stalls:
    from zmesh._runtime.session.session import current

    return current().core.stalls


def test_waiting_for_running_tasks_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    @zmesh.remote
    def nap() -> None:
        time.sleep(0.2)

    naps = [nap.remote() for _ in range(4)]
    zmesh.get(naps[-1])
    assert list(zmesh.map(plain, range(100))) == list(range(100))
    assert caplog.messages == []


def test_a_slow_actor_constructor_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    @zmesh.remote
    class Slow:
        def __init__(self) -> None:
            time.sleep(0.5)

        def there(self) -> bool:
            return True

    slow = [Slow.remote() for _ in range(2)]
    assert all(zmesh.get([actor.there.remote() for actor in slow]))
    assert not caplog.messages
