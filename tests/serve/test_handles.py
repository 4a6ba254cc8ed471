"""Handle calls, mostly from one replica to another."""

import asyncio
import dataclasses
import os
import pathlib
import signal
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh import serve
from zmesh.exceptions import SerializationError
from zmesh.serve.exceptions import DeploymentUnavailableError, RequestCancelledError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("delete_applications")]


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=4):
        yield
        serve.shutdown()


class Back:
    async def __call__(self, value: Any = None) -> Any:
        if isinstance(value, Exception):
            raise value
        return value

    async def die(self, marker: pathlib.Path) -> str:
        if not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return "alive"

    async def stay(self, started: pathlib.Path) -> None:
        started.touch()
        await asyncio.Event().wait()


class Front:
    def __init__(self, back: Any) -> None:
        self.back = back

    async def __call__(self, scenario: Any, method: str, *args: Any) -> Any:
        await self.back.remote()
        handle = self.back.options(method_name=method)
        await handle._pool()  # cache the pool, as a first request would, to enable the fast path
        return await scenario(handle, *args)


def in_a_replica(scenario: Any, *args: Any, method: str = "__call__", **options: Any) -> Any:
    """Run `scenario(handle, *args)` in a replica and return its result. The handle's deployment has one slot."""
    back = serve.deployment(max_ongoing_requests=1, **options)(Back).bind()
    return serve.run(serve.deployment(Front).bind(back), route_prefix=None).remote(scenario, method, *args).result(60)


def test_a_call_with_a_free_slot_creates_no_task_and_further_calls_queue() -> None:
    async def scenario(handle: Any) -> Any:
        before = asyncio.all_tasks()
        first = handle.remote(1)
        tasks = len(asyncio.all_tasks() - before)
        return tasks, await asyncio.gather(first, handle.remote(2), handle.remote(first))

    assert in_a_replica(scenario) == (0, [1, 2, 1])


def test_errors_are_raised_by_the_response_and_release_the_slot() -> None:
    async def scenario(handle: Any) -> Any:
        for value, kind in ((KeyError("own"), KeyError), (threading.Lock(), SerializationError)):
            response = handle.remote(value)
            with pytest.raises(kind):
                await response
        return await handle.remote(bytes(1_000_000)) == bytes(1_000_000), await handle.remote(3)

    assert in_a_replica(scenario) == (True, 3)


def test_cancelling_a_call_releases_its_slot_in_caller_and_callee(tmp_path: pathlib.Path) -> None:
    async def scenario(handle: Any, started: pathlib.Path) -> Any:
        response = handle.remote(started)
        while not started.exists():
            await asyncio.sleep(0.01)
        response.cancel()
        with pytest.raises(RequestCancelledError):
            await response
        return await handle.options(method_name="__call__").remote(1)

    assert in_a_replica(scenario, tmp_path / "begun", method="stay") == 1


@pytest.mark.parametrize("idempotent", [True, False])
def test_a_call_whose_replica_dies_is_retried_only_if_idempotent(idempotent: bool, tmp_path: pathlib.Path) -> None:
    async def scenario(handle: Any, marker: pathlib.Path) -> Any:
        try:
            return await handle.remote(marker)
        except DeploymentUnavailableError:
            return "may have run"

    result = in_a_replica(scenario, tmp_path / "once", method="die", idempotent=idempotent)
    assert result == ("alive" if idempotent else "may have run")


def test_a_hedged_call_gets_the_second_replicas_result_if_the_first_hangs(tmp_path: pathlib.Path) -> None:
    @serve.deployment(num_replicas=2, idempotent=True)
    class HangsOnce:
        async def __call__(self, marker: pathlib.Path | None = None) -> str:
            if marker is not None:
                try:
                    marker.touch(exist_ok=False)
                except FileExistsError:
                    return "second"
                try:
                    await asyncio.Event().wait()
                finally:
                    marker.unlink()
            return "first"

    handle = serve.run(HangsOnce.bind(), route_prefix=None).options(hedge=True)
    for _ in range(20):
        handle.remote().result(60)
    assert handle.remote(tmp_path / "once").result(60) == "second"
    until(lambda: not (tmp_path / "once").exists())


def test_an_application_in_a_dataclass_becomes_a_handle() -> None:
    @dataclasses.dataclass(frozen=True)
    class Parts:
        back: Any

    class Consumer:
        def __init__(self, parts: Parts) -> None:
            self.back = parts.back

        async def __call__(self) -> Any:
            return await self.back.remote(5)._to_object_ref()

    handle = serve.run(serve.deployment(Consumer).bind(Parts(serve.deployment(Back).bind())), route_prefix=None)
    assert zmesh.get(handle.remote().result()) == 5


def test_cancelling_a_call_does_not_cancel_a_response_passed_as_its_argument() -> None:
    class Gate:
        def __init__(self) -> None:
            self.is_open = asyncio.Event()

        async def wait(self, value: int) -> int:
            await self.is_open.wait()
            return value

        async def open(self) -> None:
            self.is_open.set()

    handle = serve.run(serve.deployment(Gate).bind(), route_prefix=None)
    first = handle.wait.remote(1)
    second = handle.wait.remote(first)
    with pytest.raises(TimeoutError, match="no response within"):
        second.result(0.05)
    second.cancel()
    handle.open.remote().result()
    assert zmesh.get(first._to_object_ref_sync()) == 1
    with pytest.raises(TypeError, match=r"use handle\.open\.remote"):
        handle.open()


@pytest.mark.parametrize("change", ["update", "rename", "delete"])
def test_a_running_request_keeps_calling_the_deployments_of_its_own_version(
    tmp_path: pathlib.Path, change: str
) -> None:
    class Twice:
        def __init__(self, model: Any) -> None:
            self.model = model

        async def __call__(self) -> list[int]:
            first = await self.model.remote()
            (tmp_path / "begun").touch()
            while not (tmp_path / "changed").exists():
                await asyncio.sleep(0.01)
            return [first, await self.model.remote()]

    def run(version: int, name: str) -> Any:
        model = serve.deployment(lambda: version).options(name=name).bind()
        return serve.run(serve.deployment(Twice).bind(model), route_prefix=None)

    handle = run(1, "model")
    response = handle.remote()
    until((tmp_path / "begun").exists)
    if change == "delete":
        serve.delete("default", _blocking=False)
        with pytest.raises(DeploymentUnavailableError):
            until(lambda: serve.handle.DeploymentHandle("model", "default").remote().result() is None)
    else:
        run(2, "model" if change == "update" else "other")
    (tmp_path / "changed").touch()
    assert response.result() == [1, 1]
    assert change == "delete" or handle.remote().result() == [2, 2]


def test_requests_that_come_one_by_one_go_to_all_replicas() -> None:
    """Otherwise the requests of several processes would all queue at the same replica."""
    handle = serve.run(lambda: os.getpid(), num_replicas=3, route_prefix=None)
    assert len({handle.remote().result() for _ in range(3)}) == 3


def test_a_constructor_can_call_the_deployments_of_its_own_version() -> None:
    class Warm:
        async def __init__(self, model: Any) -> None:  # type: ignore[misc]  # Ray allows an async constructor
            self.seen = await model.remote()

        async def __call__(self) -> Any:
            return self.seen

    for version in (1, 2):
        model = serve.deployment(lambda version=version: version).bind()
        assert serve.run(serve.deployment(Warm).bind(model), route_prefix=None).remote().result() == version


def test_a_synchronous_constructor_can_block_on_responses_and_use_the_event_loop() -> None:
    class Warm:
        def __init__(self, model: Any) -> None:
            self.model = model
            self.seen = model.remote(model.remote(1)).result()
            self.later = model.remote(10)
            self.task = asyncio.get_running_loop().create_task(self.ask(20))

        async def ask(self, number: int) -> Any:
            return await self.model.remote(number)

        async def __call__(self) -> Any:
            with pytest.raises(RuntimeError, match="would block the event loop"):
                self.later.result()
            return [self.seen, await self.later, await self.task, await self.ask(30), await self.ask(40)]

    for step in (1, 2):
        model = serve.deployment(lambda number, step=step: number + step).bind()
        result = serve.run(serve.deployment(Warm).bind(model), route_prefix=None).remote().result()
        assert result == [1 + 2 * step, 10 + step, 20 + step, 30 + step, 40 + step]


def test_mutating_an_argument_after_remote_does_not_change_the_request():
    handle = serve.run(serve.deployment(Back).bind(), route_prefix=None)
    request, responses = {}, []
    for number in range(20):
        request["number"] = number
        responses.append(handle.remote(value=request))
    assert [response.result()["number"] for response in responses] == list(range(20))
