"""Errors of tasks reach every kind of caller, and can be caught by their class."""

import asyncio
import contextlib
import dataclasses
import time

import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import TaskCancelledError, TaskError


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


@zmesh.remote
def first(values):
    return next(iter(values))


async def awaited(ref):
    return await ref


def test_stop_iteration_in_a_task_becomes_a_runtime_error_for_every_caller():
    ref = first.remote([])
    callers = [
        lambda: list(map(zmesh.get, [first.remote([1]), ref])),
        lambda: asyncio.run(awaited(ref)),
        lambda: ref.future().result(),
        lambda: zmesh.get(first.remote(ref)),
    ]
    for caller in callers:
        with pytest.raises(RuntimeError, match="first raised StopIteration"):
            caller()


def test_executor_propagates_stop_iteration_like_process_pool_executor():
    with zmesh.Executor(1) as executor, pytest.raises(StopIteration):
        executor.submit(next, iter(())).result()


@dataclasses.dataclass(frozen=True)
class RefusedError(Exception):
    code: int


def refuse(code):
    raise RefusedError(code)


@zmesh.remote(num_cpus=0)
class Gate:
    def refuse(self, code):
        refuse(code)


def test_a_frozen_dataclass_exception_keeps_its_class():
    with zmesh.Executor(1) as executor:
        callers = [
            lambda: zmesh.get(zmesh.remote(refuse).remote(403)),
            lambda: zmesh.get(Gate.remote().refuse.remote(403)),
            lambda: list(zmesh.map(refuse, [403])),
            lambda: executor.submit(refuse, 403).result(),
        ]
        for caller in callers:
            with pytest.raises(RefusedError) as caught:
                caller()
            assert caught.value.code == 403
    with pytest.raises(RefusedError), contextlib.contextmanager(lambda: (yield))():
        callers[0]()


@zmesh.remote(num_cpus=0, max_concurrency=1)
class Sleeper:
    async def sleep(self, began):
        began.touch()
        await asyncio.sleep(600)


@zmesh.remote
def sleep(began):
    began.touch()
    time.sleep(600)


@pytest.mark.parametrize("kind", ["task", "call"])
def test_a_cancellation_is_a_task_error_only_if_the_task_had_started(kind, tmp_path):
    function = sleep.options(num_cpus=2) if kind == "task" else Sleeper.remote().sleep
    running = function.remote(tmp_path / "began")
    until((tmp_path / "began").exists)
    queued = function.remote(tmp_path / "never")
    for ref in (queued, running):
        zmesh.cancel(ref)
        with pytest.raises(TaskCancelledError) as caught:
            zmesh.get(ref)
        assert isinstance(caught.value, TaskError) == (ref is running)
    assert isinstance(caught.value.cause, TaskCancelledError)


def test_task_error_class_can_be_instantiated_with_a_new_message():
    with pytest.raises(ValueError, match="invalid literal") as caught:
        zmesh.get(zmesh.remote(lambda: int("x")).remote())
    assert str(type(caught.value)("with context")) == "with context"
