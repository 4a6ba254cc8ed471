"""How an actor finds and runs its methods: attributes of the same name, `__init__`, groups and the shutdown hook."""

import asyncio
import threading

import pytest

import zmesh
from tests.until import HANGS_S, until
from zmesh.exceptions import ActorDiedError, TaskCancelledError


@pytest.fixture(scope="module", params=["processes", "local"])
def any_mesh(request):
    with zmesh.init("local", num_cpus=2, local=request.param == "local"):
        yield request.param


# Local mode runs all concurrency groups in one thread.
with_processes = pytest.mark.parametrize("any_mesh", ["processes"], indirect=True)


def get(refs):
    return zmesh.get(refs, timeout=HANGS_S)


def test_instance_attribute_does_not_shadow_an_actor_method_of_the_same_name(any_mesh):
    class Base:
        def predict(self):
            return "method"

    @zmesh.remote
    class Till(Base):
        def __init__(self):
            self.total = self.static = self.named = 3
            self.predict = lambda: "attribute"

        def total(self):
            return self.total

        @staticmethod
        def static():
            return "static"

        @classmethod
        def named(cls):
            return cls.__name__

    till = Till.remote()
    methods = [till.total, till.predict, till.static, till.named]
    assert get([method.remote() for method in methods]) == [3, "method", "static", "Till"]


class Closing:
    def __init__(self, path):
        self.path = path

    def exit(self):
        zmesh.actor.exit_actor()

    def __ray_shutdown__(self):
        with self.path.open("a") as file:
            file.write("closed")
        raise ValueError("this is only printed")


class AsyncClosing(Closing):
    async def __ray_shutdown__(self):
        await asyncio.sleep(0.01)
        super().__ray_shutdown__()


@pytest.mark.parametrize("end", ["last handle", "exit_actor", "terminate"])
@pytest.mark.parametrize("cls", [Closing, AsyncClosing])
def test_the_shutdown_method_is_called_when_an_actor_ends(any_mesh, cls, end, tmp_path):
    path = tmp_path / "log"
    actor = zmesh.remote(cls).remote(path)
    get(actor.__ray_ready__.remote())
    if end == "last handle":
        del actor
    else:
        zmesh.wait([(actor.exit if end == "exit_actor" else actor.__ray_terminate__).remote()])
    until(lambda: get(zmesh.remote(abs).remote(1)) and path.exists() and path.read_text())
    assert path.read_text() == "closed"


def test_the_constructor_of_an_async_actor_can_use_its_event_loop_and_call_asyncio_run(any_mesh):
    async def running_loop():
        return asyncio.get_running_loop()

    @zmesh.remote
    class Actor:
        def __init__(self):
            self.loops = [asyncio.get_running_loop(), asyncio.get_event_loop().run_until_complete(running_loop())]
            self.other = asyncio.run(running_loop())
            self.task = asyncio.create_task(running_loop())

        async def check(self):
            loop = asyncio.get_running_loop()
            return [seen_loop is loop for seen_loop in (*self.loops, await self.task, self.other)]

    assert get(Actor.remote().check.remote()) == [True, True, True, False]
    with pytest.raises(RuntimeError, match="no running event loop"):
        asyncio.get_running_loop()


@zmesh.remote(concurrency_groups={"health": 1, "io": 2})
class Grouped:
    def __init__(self):
        self.event = asyncio.Event()

    async def block(self, began, go):
        began.touch()
        until(go.exists)

    async def block_in_get(self, began, refs):
        began.touch()
        zmesh.get(refs)

    async def where(self):
        return threading.get_ident(), id(asyncio.get_running_loop())

    async def wait(self, began):
        began.touch()
        return await self.event.wait()

    async def set(self):
        self.event.set()

    async def sleep(self):
        await asyncio.sleep(HANGS_S)

    async def count(self, limit):
        for number in range(limit):
            yield await zmesh.remote(abs).remote(number)

    async def exit(self):
        zmesh.actor.exit_actor()


def in_group(method, group):
    return method.options(concurrency_group=group) if group else method


@pytest.mark.parametrize(("blocked", "other"), [("", "health"), ("io", "health"), ("io", "")])
@pytest.mark.parametrize("in_get", [False, True])
@with_processes
@pytest.mark.expects_warnings("actors.blocked_loop")
def test_a_blocked_concurrency_group_does_not_block_other_groups(any_mesh, blocked, other, in_get, tmp_path):
    actor, began, go = Grouped.remote(), tmp_path / "began", tmp_path / "go"
    if in_get:
        ref = in_group(actor.block_in_get, blocked).remote(began, [zmesh.remote(until).remote(go.exists)])
    else:
        ref = in_group(actor.block, blocked).remote(began, go)
    until(began.exists)
    assert len(set(get([in_group(actor.where, other).remote() for _ in range(20)]))) == 1
    go.touch()
    get(ref)


@with_processes
def test_each_concurrency_group_has_one_thread_and_one_event_loop(any_mesh):
    actor = Grouped.remote()
    contexts = get([in_group(actor.where, group).remote() for group in ("", "health", "io") * 200])
    assert len(set(contexts)) == len({thread for thread, _ in contexts}) == len({loop for _, loop in contexts}) == 3


@pytest.mark.parametrize(("waits", "sets"), [("", "io"), ("io", ""), ("io", "health")])
@with_processes
def test_an_event_set_in_another_concurrency_group_wakes_its_waiter(any_mesh, waits, sets, tmp_path):
    actor = Grouped.remote()
    ref = in_group(actor.wait, waits).remote(tmp_path / "began")
    until((tmp_path / "began").exists)
    get(in_group(actor.where, waits).remote())  # runs after `wait` has started
    assert get([ref, in_group(actor.set, sets).remote()]) == [True, None]


@with_processes
def test_concurrency_groups_support_streaming_and_cancellation_and_actor_exit(any_mesh, tmp_path):
    actor = Grouped.remote()
    assert get(list(in_group(actor.count, "io").remote(3))) == [0, 1, 2]
    ref = in_group(actor.wait, "health").remote(tmp_path / "began")
    until((tmp_path / "began").exists)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        get(ref)
    for ref in (in_group(actor.exit, "health").remote(), actor.sleep.remote()):
        with pytest.raises(ActorDiedError, match="exit_actor"):
            get(ref)
