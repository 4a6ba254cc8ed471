"""A replica that retires fails no request, however late its callers hear from it, or of it."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.serve.updated_apps import Accumulates
from tests.until import until
from zmesh import serve
from zmesh._runtime.session.session import current
from zmesh._wire.messages import Unsteal, WorkerDied
from zmesh.serve._routing.router import Router
from zmesh.serve.exceptions import DeploymentUnavailableError

pytestmark = [pytest.mark.expects_warnings("serve.rejected_config"), pytest.mark.usefixtures("delete_applications")]
pytest.importorskip("uvicorn", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        serve.start(http_options={"port": 0})
        yield
        serve.shutdown()


class SlowLink:
    """Holds back the messages to this process that `is_slow` selects."""

    def __init__(self, monkeypatch, is_slow):
        self.session, self.held, self._is_slow = current(), [], is_slow
        self._receive = self.session.core.receive
        monkeypatch.setattr(self.session.core, "receive", self._arrived)

    def _arrived(self, peer, message, now):
        if self._is_slow(peer, message):
            self.held.append((peer, message))
        else:
            self._receive(peer, message, now)

    def release(self):
        with self.session.reactor.turn():
            self._is_slow = lambda peer, message: False
            for peer, message in self.held:
                self._receive(peer, message, time.monotonic())


def replica():
    """Return this process's record of the only replica that it has called."""
    (actor,) = [actor for actor in list(current().core.actors.serving.values()) if "Accumulates" in actor.name]
    return actor


def retire_replica():
    with pytest.raises(ZeroDivisionError):
        serve.run(Accumulates.options(user_config={"a": "invalid"}).bind())


def test_a_response_is_not_overtaken_by_the_exit_of_its_replica(monkeypatch):
    handle = serve.run(Accumulates.bind())
    handle.remote().result()
    actor = replica()
    worker = actor.peer
    link = SlowLink(monkeypatch, lambda peer, message: peer == worker)
    response = handle.remote()
    until(lambda: link.held)
    with ThreadPoolExecutor() as threads:
        update = threads.submit(retire_replica)
        until(lambda: actor.failure or (worker, Unsteal(0)) in link.held)
        time.sleep(0.5)  # a replica that does not wait for the reply exits now
        link.release()
        update.result()
    assert response.result(timeout_s=60) == {}


def test_a_request_to_a_replica_that_has_exited_goes_to_another(monkeypatch):
    handle = serve.run(Accumulates.bind())
    handle.remote().result()
    actor = replica()
    link = SlowLink(monkeypatch, lambda peer, message: type(message) is WorkerDied and message.worker == actor.peer)
    with monkeypatch.context() as stale:
        stale.setattr(Router, "_apply_table", lambda router, table: None)
        retire_replica()
        until(lambda: link.held)
        response = handle.remote()
        until(lambda: actor.sent)
        link.release()
        until(lambda: actor.failure)
    serve.run(Accumulates.options(max_queued_requests=100).bind())  # sends a new table
    assert response.result(timeout_s=60) == {}


def test_a_request_that_outlasts_its_retiring_replica_is_not_repeated(tmp_path):
    @serve.deployment(graceful_shutdown_timeout_s=0.2, graceful_shutdown_wait_loop_s=0.1)
    class Pays:
        def __init__(self, wait_s):
            self.wait_s = wait_s

        async def __call__(self):
            with open(tmp_path / "payments", "a") as file:
                file.write("x")
            await asyncio.sleep(self.wait_s)

    response = serve.run(Pays.bind(600)).remote()
    until((tmp_path / "payments").exists)
    serve.run(Pays.bind(0))
    with pytest.raises(DeploymentUnavailableError, match="may have run"):
        response.result(timeout_s=60)
    assert (tmp_path / "payments").read_text() == "x"
