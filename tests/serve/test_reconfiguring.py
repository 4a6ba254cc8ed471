"""Requests continue while an async `reconfigure` loads, and never see half of its changes."""

import asyncio
import threading
import weakref

import pytest

from zmesh.serve._server import reconfiguring
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.exceptions import BackPressureError


class Base:
    def __init__(self):
        self.a = self.b = self.calls = 0
        self.table = {"a": 0}
        self.entered, self.gate = threading.Event(), threading.Event()

    def _wait(self):
        self.entered.set()
        assert self.gate.wait(60)

    async def _load(self, value):
        await asyncio.to_thread(self._wait)
        return value

    @property
    def _first(self):
        return max(self.a, self.table["a"])

    async def __call__(self):
        self.calls += 1
        first = self._first
        await asyncio.sleep(0.01)
        return first, self.b


class AssignsLast(Base):
    async def reconfigure(self, value):
        self.a = self.b = await self._load(value)


class ReadsTheModel(Base):
    async def reconfigure(self, value):
        self.a = self.b = await self._load(value + self.table["a"])


class LoadsInAThread(Base):
    async def reconfigure(self, value):
        await asyncio.to_thread(self._wait)
        await asyncio.sleep(0)
        self.a = self.b = value


class AssignsTwice(Base):
    async def reconfigure(self, value):
        await asyncio.sleep(0.02)
        self.a = value
        self.b = await self._load(value)


class Synchronous(Base):
    def reconfigure(self, value):
        self.table["a"] = value
        self._wait()
        self.b = value


class Server:
    def __init__(self, cls):
        self.servable, self.limiter = UserCallable(cls, (), {}), ConcurrencyLimiter(4)
        self.object = self.servable.object

    async def request(self):
        async with self.limiter:
            return await self.object()

    def reconfigure(self, wait_s=60, limit_s=60):
        return asyncio.create_task(reconfiguring.Reconfigurer(self.servable, self.limiter).apply(1, wait_s, limit_s))

    async def loading(self):
        assert await asyncio.to_thread(self.object.entered.wait, 60)


@pytest.fixture(autouse=True)
def _warn_of_any_pause(monkeypatch):
    monkeypatch.setattr(reconfiguring, "SLOW_PAUSE_S", 0)


@pytest.mark.parametrize("cls", [AssignsLast, ReadsTheModel, LoadsInAThread])
def test_the_old_model_serves_while_the_new_one_loads(cls, caplog):
    async def main():
        server = Server(cls)
        update = server.reconfigure()
        await server.loading()
        try:
            assert await asyncio.wait_for(server.request(), 30) == (0, 0)
        finally:
            server.object.gate.set()
        while not update.done():
            assert await server.request() in [(0, 0), (1, 1)]
        await update
        assert await server.request() == (1, 1)

    asyncio.run(main())
    assert not caplog.text


@pytest.mark.parametrize("cls", [AssignsTwice, Synchronous])
@pytest.mark.expects_warnings("serve.paused_requests")
def test_requests_wait_while_a_config_is_half_applied(cls, caplog):
    async def main():
        server = Server(cls)
        running = asyncio.create_task(server.request())
        update = server.reconfigure()
        await server.loading()
        waiting = asyncio.create_task(server.request())
        await asyncio.wait([waiting], timeout=0.05)
        server.object.gate.set()
        assert await asyncio.gather(running, waiting, update) == [(0, 0), (1, 1), None]
        assert server.limiter.free == 4

    asyncio.run(main())
    assert caplog.text.count("requests were paused") == 1


@pytest.mark.expects_warnings("serve.long_requests", "serve.rejected_requests")
def test_a_long_pause_rejects_requests_and_an_endless_request_is_not_awaited(caplog):
    async def main():
        server = Server(Synchronous)
        assert server.limiter.try_acquire()
        update = server.reconfigure(wait_s=0.01, limit_s=0.05)
        await server.loading()
        with pytest.raises(BackPressureError):
            await server.request()
        server.object.gate.set()
        await update

    asyncio.run(main())
    assert caplog.text.count("1 long requests") == 1


@pytest.mark.expects_warnings("serve.long_requests")
def test_an_open_stream_does_not_make_other_requests_wait():
    async def main():
        server = Server(AssignsLast)
        server.object.gate.set()
        assert server.limiter.try_acquire()
        update = server.reconfigure(wait_s=0.3)
        await asyncio.sleep(0)
        while not update.done():
            assert not server.limiter.is_paused or server.limiter.running > 1
            await asyncio.sleep(0.001)
        assert await server.request() == (1, 1)

    asyncio.run(main())


@pytest.mark.expects_warnings("serve.paused_requests")
def test_a_reconfigure_with_many_awaits_finishes_despite_slow_requests():
    class Polls(Base):
        async def reconfigure(self, value):
            for _ in range(200):
                await asyncio.sleep(0.001)
            self.a = self.b = value

    async def main():
        server = Server(Polls)
        update = server.reconfigure(wait_s=1)
        while not update.done():
            assert await server.request() in [(0, 0), (1, 1)]

    asyncio.run(main())


def test_timeouts_and_errors_reach_reconfigure_and_end_the_pause():
    class TimesOut(Base):
        async def reconfigure(self, value):
            async with asyncio.timeout(0.05):
                while True:
                    await asyncio.sleep(0.001)

    async def main():
        server = Server(TimesOut)
        update = server.reconfigure()
        while not update.done():
            await server.request()
        assert isinstance(update.exception(), TimeoutError)
        assert server.limiter.free == 4

    asyncio.run(main())


def test_an_assignment_is_noticed_in_a_slot_and_at_the_address_of_the_old_object():
    class Model:
        pass

    class Served:
        __slots__ = ("model",)

    served = Served()
    served.model = Model()
    before = reconfiguring._attributes_of(served)
    assert reconfiguring._attributes_of(served) == before
    served.model = None
    served.model = Model()
    assert reconfiguring._attributes_of(served) != before


def test_reconfigure_can_free_the_old_model():
    class Frees(Base):
        def __init__(self):
            self.a = Base()

        async def reconfigure(self, value):
            old, self.a = weakref.ref(self.a), None
            assert old() is None

    async def main():
        await Server(Frees).reconfigure()

    asyncio.run(main())
