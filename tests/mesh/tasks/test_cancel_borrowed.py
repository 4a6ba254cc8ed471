"""`cancel` works on a ref that another process created, on one host and across hosts."""

import asyncio
import contextlib
import time

import pytest

import zmesh
from tests.mesh.nodes import nodes_in, on
from tests.until import HANGS_S, until
from zmesh.exceptions import TaskCancelledError


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("hosts")) as nodes:
        for _ in range(2):
            nodes.start()
        nodes.await_members(nodes.all[0], 2)
        with zmesh.init(nodes.all[0].name):
            yield nodes.all


@pytest.fixture(params=["same host", "other host"])
def there(request, hosts):
    return on(hosts[request.param == "other host"], num_cpus=0)


@zmesh.remote(num_cpus=0)
def sleep(began, stubborn=False):
    while True:
        with contextlib.suppress(KeyboardInterrupt if stubborn else ()):
            began.touch()
            time.sleep(600)


@zmesh.remote
class Sleeper:
    async def sleep(self, began):
        began.touch()
        await asyncio.sleep(600)

    async def ping(self):
        return "alive"


@zmesh.remote
def call(function):
    return [function()]


def assert_cancelled(ref):
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=HANGS_S)


@pytest.mark.parametrize("force", [False, True])
def test_the_driver_cancels_a_task_submitted_by_a_task(there, force, tmp_path):
    began = tmp_path / "began"
    [ref] = zmesh.get(call.options(**there).remote(lambda: sleep.remote(began, stubborn=force)))
    until(began.exists)
    zmesh.cancel(ref, force=force)
    assert_cancelled(ref)


def test_a_task_cancels_a_task_submitted_by_the_driver(there, tmp_path):
    running = sleep.remote(tmp_path / "began", stubborn=True)
    waiting = sleep.options(num_returns=2).remote(running)[1]
    until((tmp_path / "began").exists)
    for ref in (waiting, running):
        zmesh.get(call.options(**there).remote(lambda ref=ref: zmesh.cancel(ref, force=True)))
        assert_cancelled(ref)


def test_force_cancelling_a_borrowed_actor_call_leaves_the_actor_alive(there, tmp_path):
    actor = Sleeper.remote()
    ref = actor.sleep.remote(tmp_path / "began")
    until((tmp_path / "began").exists)
    zmesh.get(call.options(**there).remote(lambda: zmesh.cancel(ref, force=True)))
    assert_cancelled(ref)
    assert zmesh.get(actor.ping.remote()) == "alive"


def test_cancelling_a_borrowed_ref_that_is_already_ready_keeps_its_value(there):
    refs = zmesh.get(call.options(**there).remote(lambda: zmesh.put(1)))
    zmesh.cancel(refs[0])
    assert zmesh.get(refs) == [1]
