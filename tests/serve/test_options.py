"""The effects of deployment options and of updates on real replicas."""

import asyncio
import contextlib
import hashlib
import http.client
import os
import pathlib
import random
import signal
import socket
import threading
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

import zmesh
from tests.until import until
from zmesh import serve
from zmesh._runtime.values import serialization
from zmesh.serve._controller.replica_set import HostContext, ReplicaSet
from zmesh.serve._system_actors import this_host
from zmesh.serve.config import DeploymentOptions
from zmesh.serve.exceptions import RetiredError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("delete_applications")]
pytest.importorskip("uvicorn", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=4):
        serve.start(http_options={"port": 0})
        yield
        serve.shutdown()


def test_batches_and_health_checks_run_while_synchronous_methods_use_all_threads() -> None:
    @serve.deployment(max_ongoing_requests=1, health_check_period_s=0.05)
    class Model:
        def __init__(self) -> None:
            self.checked = threading.Event()

        def check_health(self) -> None:
            self.checked.set()

        @serve.batch
        def double(self, numbers: list[int]) -> list[int]:
            return [2 * number for number in numbers]

        def __call__(self, number: int) -> Any:
            self.checked.clear()
            return self.checked.wait(5) and self.double(number)

    assert serve.run(Model.bind()).remote(4).result(timeout_s=10) == 8


def test_a_connection_that_cannot_be_transferred_reaches_all_applications() -> None:
    """Connections with TLS or pipelined requests cannot be transferred, so their requests are forwarded."""
    for name in "ab":
        serve.run(lambda request: f"<{request.scope['root_path']}>", name=name, route_prefix=f"/{name}")
    with socket.create_connection(("127.0.0.1", urlsplit(serve.address()).port or 0), timeout=30) as client:
        client.sendall(b"GET /a HTTP/1.1\r\n\r\nGET /b HTTP/1.1\r\n\r\nGET /%61 HTTP/1.0\r\n\r\n")
        responses = b"".join(iter(lambda: client.recv(4096), b""))
    assert [part[:2] for part in responses.split(b"<")[1:]] == [b"/a", b"/b", b"/a"]


@pytest.mark.parametrize("header", ["serve_multiplexed_model_id", "serve-multiplexed-model-id"])
def test_http_and_handles_find_a_model_in_the_same_replica(header: str) -> None:
    """Proxies such as nginx drop headers with underscores, so Ray accepts both spellings."""
    handle = serve.run(lambda: f"{serve.get_multiplexed_model_id()} {os.getpid()}", num_replicas=3)
    for model_id in "abcdefgh":
        with urlopen(Request(serve.address(), headers={header: model_id})) as response:
            assert response.read().decode() == handle.options(multiplexed_model_id=model_id).remote().result()


def replicas_of(app: str, deployment: str) -> list[Any]:
    listener = zmesh.get_actor(f"door-{zmesh.get_runtime_context().get_node_id()}", "serve")
    return [
        actor for _, actor in zmesh.get(listener.table.remote(-1))[1][app].deployments[deployment].replicas.values()
    ]


def test_a_late_call_to_a_stopping_replica_raises_retired_error() -> None:
    serve.run(serve.deployment(lambda: 1, name="one", graceful_shutdown_wait_loop_s=5).bind(), route_prefix=None)
    (old,) = replicas_of("default", "one")
    serve.run(serve.deployment(lambda: 2, name="one").bind(), route_prefix=None)
    until(lambda: zmesh.get(old.free_slots.remote()) == 0)
    for _ in range(100):
        with pytest.raises(RetiredError):
            zmesh.get(old.call.remote("__call__", "", "", False))


def test_a_user_config_that_reconfigure_rejects_is_rolled_back() -> None:
    @serve.deployment(user_config=1, idempotent=True)
    class Model:
        def reconfigure(self, config: int) -> None:
            self.inverse = 1 / config

        def __call__(self) -> float:
            return self.inverse

    handle = serve.run(Model.bind())
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            serve.run(Model.options(user_config=0).bind())
    zmesh.kill(replicas_of("default", "Model")[0])
    assert handle.remote().result(timeout_s=30) == 1


@serve.deployment
async def endless() -> None:
    await asyncio.Event().wait()


def running(deployment: str) -> int:
    return serve.status().applications["default"].deployments[deployment].replica_states.get("RUNNING", 0)


def test_an_update_may_turn_autoscaling_on() -> None:
    serve.run(endless.bind())
    scaling = {"max_replicas": 2, "target_ongoing_requests": 1, "upscale_delay_s": 0}
    handle = serve.run(endless.options(autoscaling_config=scaling).bind())
    calls = [handle.remote() for _ in range(2)]
    try:
        until(lambda: running("endless") == 2)
    finally:
        for call in calls:
            call.cancel()


@pytest.mark.expects_warnings("serve.waiting_for_hosts")
def test_no_host_has_more_replicas_than_it_may() -> None:
    serve.run(endless.options(num_replicas=3, max_replicas_per_node=2).bind())
    status = serve.status().applications["default"].deployments["endless"]
    assert status.replica_states == {"RUNNING": 2}
    assert status.message == "1 replica(s) need another host, because max_replicas_per_node=2"


def test_replicas_that_find_no_room_are_reported_and_dropped_when_the_load_falls() -> None:
    scaling = {"max_replicas": 3, "target_ongoing_requests": 1, "upscale_delay_s": 0, "downscale_delay_s": 0}
    handle = serve.run(endless.options(autoscaling_config=scaling, ray_actor_options={"num_cpus": 3}).bind())
    calls = [handle.remote() for _ in range(3)]
    try:
        until(
            lambda: "are waiting for resources" in serve.status().applications["default"].deployments["endless"].message
        )
    finally:
        for call in calls:
            call.cancel()
    until(lambda: serve.status().applications["default"].deployments["endless"].replica_states == {"RUNNING": 1})


def test_ranks_have_no_gaps_when_replicas_come_and_go() -> None:
    @serve.deployment
    def ranked() -> tuple[int, int]:
        context = serve.get_replica_context()
        return context.rank, context.world_size

    def ranks() -> Any:
        calls = [replica.call.remote("__call__", "", "", False) for replica in replicas_of("default", "ranked")]
        try:
            return sorted(zmesh.get(calls))
        except zmesh.exceptions.ActorError:
            return None

    for number in (3, 2, 4):
        serve.run(ranked.options(num_replicas=number).bind())
        until(lambda: ranks() == [(rank, number) for rank in range(number)])  # noqa: B023  # called immediately
    zmesh.kill(replicas_of("default", "ranked")[1])
    until(lambda: ranks() == [(rank, 4) for rank in range(4)])
    assert all(rank.rank == rank.local_rank == rank for rank, _ in ranks())


def test_what_needs_no_cpu_starts_when_other_replicas_reserve_all_cpus() -> None:
    serve.run(lambda: 1, name="all", route_prefix=None, ray_actor_options={"num_cpus": 4})
    assert serve.run(lambda: 2).remote().result() == 2


@pytest.mark.parametrize("replicas", [1, 4])
def test_an_update_without_room_stops_old_replicas_first_and_restores_them_if_it_fails(replicas: int) -> None:
    @serve.deployment(
        num_replicas=replicas, ray_actor_options={"num_cpus": 4 / replicas}, graceful_shutdown_wait_loop_s=0.1
    )
    class Model:
        def __init__(self, number: int) -> None:
            self.inverse = 1 / number

        def __call__(self) -> float:
            return self.inverse

    handle = serve.run(Model.bind(1))
    with pytest.raises(ZeroDivisionError):
        serve.run(Model.bind(0))
    assert handle.remote().result(timeout_s=60) == 1
    until(lambda: running("Model") == replicas)
    serve.run(Model.bind(2))
    assert running("Model") == replicas
    with urlopen(serve.address()) as response:
        assert response.read() == b"0.5"


def test_ctrl_c_does_not_stop_a_version_that_has_taken_over(monkeypatch: pytest.MonkeyPatch) -> None:
    serve.run(lambda: 1)
    get, main = zmesh._api.functions.get, threading.current_thread()

    def interrupted(refs: Any, **options: Any) -> Any:
        value = get(refs, **options)
        if threading.current_thread() is main:
            monkeypatch.undo()
            if (
                serve.get_app_handle("default").remote().result(timeout_s=30) == 2
            ):  # the new version has just taken over
                raise KeyboardInterrupt
            monkeypatch.setattr(zmesh._api.functions, "get", interrupted)
        return value

    monkeypatch.setattr(zmesh._api.functions, "get", interrupted)
    with pytest.raises(KeyboardInterrupt):
        serve.run(lambda: 2)
    assert serve.status().applications["default"].status == "RUNNING"
    assert serve.get_app_handle("default").remote().result(timeout_s=30) == 2


@serve.deployment(
    placement_group_bundles=[{"CPU": 1}, {"CPU": 2}],
    ray_actor_options={"num_cpus": 1},
    graceful_shutdown_wait_loop_s=0,
    idempotent=True,
)
class Grouped:
    def __init__(self, number: int = 1) -> None:
        self.inverse = 1 / number

    def __call__(self) -> Any:
        """Return the placement groups of the replica, of a child task and of a child actor."""
        find = zmesh.util.get_current_placement_group

        class Child:
            def group(self) -> Any:
                return find()

        child = zmesh.remote(Child).remote()
        return [find(), *zmesh.get([zmesh.remote(lambda: find()).remote(), child.group.remote()])]


def groups() -> set[str]:
    return {key for key, group in zmesh.util.placement_group_table().items() if group["state"] != "REMOVED"}


def test_a_replicas_placement_group_holds_its_children_and_is_removed_with_it() -> None:
    handle = serve.run(Grouped.bind())

    def group() -> str:
        own, *children = handle.remote().result(timeout_s=60)
        assert children == [own, own]
        assert own.bundle_specs == [{"CPU": 1}, {"CPU": 2}]
        until(lambda: groups() == {own.id.hex()})
        return str(own.id.hex())

    first = group()
    zmesh.kill(replicas_of("default", "Grouped")[0])
    until(lambda: first not in groups())
    second = group()
    listener = zmesh.get_actor(f"door-{zmesh.get_runtime_context().get_node_id()}", "serve")
    controller = zmesh.get(listener.lookup.remote("default", None)).controller
    os.kill(zmesh.get(controller.__zmesh_call__.remote(lambda self: os.getpid())), signal.SIGKILL)
    until(lambda: second not in groups())
    third = group()
    serve.run(Grouped.bind(2))  # the new group fits only after the old one is removed
    assert group() != third
    serve.delete("default")
    until(lambda: not groups() and zmesh.available_resources().get("CPU") == 4)


@pytest.mark.expects_warnings("serve.waiting_for_hosts")
def test_a_start_that_fails_leaves_no_placement_group() -> None:
    with pytest.raises(ZeroDivisionError):
        serve.run(Grouped.bind(0))
    with pytest.raises(zmesh.exceptions.MeshError, match="bundle 1 needs CPU 9"):
        serve.run(Grouped.options(placement_group_bundles=[{"CPU": 1}, {"CPU": 9}]).bind())
    until(lambda: not groups())


@pytest.mark.parametrize(("options", "attempts"), [({}, 3), ({"max_constructor_retry_count": 5}, 5)])
def test_a_failing_constructor_is_attempted_max_constructor_retry_count_times(
    options: Any, attempts: int, tmp_path: pathlib.Path
) -> None:
    class Broken:
        def __init__(self) -> None:
            (tmp_path / serve.get_replica_context().replica_tag).touch()
            raise KeyError("broken")

    with pytest.raises(KeyError):
        serve.run(Broken, route_prefix=None, **options)
    assert len(list(tmp_path.iterdir())) == attempts


def test_rolling_update_percentage_sets_how_many_replicas_reconfigure_at_once() -> None:
    from tests.serve.apps import EventLog

    @serve.deployment(num_replicas=4, rolling_update_percentage=0.5)
    class Model:
        async def reconfigure(self, events: Any) -> None:
            await events.append.remote("begins")
            async with asyncio.timeout(30):
                while (await events.read.remote()).count("begins") < 2:
                    await asyncio.sleep(0.01)
            await events.append.remote("ends")

    events = EventLog.remote()
    serve.run(Model.bind(), route_prefix=None)
    serve.run(Model.options(user_config=events).bind(), route_prefix=None)
    entries = zmesh.get(events.read.remote())
    assert (entries[:4], len(entries)) == (["begins", "begins", "ends", "ends"], 8)


def test_an_unusable_certificate_is_reported_before_the_port_opens(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "shop.pem"
    with pytest.raises(zmesh.exceptions.ConfigError, match=r"ssl_certfile.*shop\.pem.*No such file"):
        serve.start(http_options={"ssl_certfile": str(path)})
    path.write_text("no certificate")
    with pytest.raises(zmesh.exceptions.ConfigError, match=r"ssl_keyfile.*shop\.key.*No such file"):
        serve.start(http_options={"ssl_certfile": str(path), "ssl_keyfile": str(tmp_path / "shop.key")})
    with pytest.raises(zmesh.exceptions.ConfigError, match=r"shop\.pem.*PEM"):
        serve.start(http_options={"ssl_certfile": str(path)})


@pytest.mark.parametrize("size", [16_400, 3_000_000])
def test_a_large_request_is_retried_when_its_replica_dies(size: int, tmp_path: pathlib.Path) -> None:
    async def digest(request: Any) -> Any:
        body = await request.body()
        with contextlib.suppress(FileExistsError):
            (tmp_path / request.query_params["try"]).touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)
        return hashlib.sha256(body).hexdigest()

    serve.run(digest)
    with contextlib.closing(http.client.HTTPConnection(urlsplit(serve.address()).netloc, timeout=60)) as client:
        for attempt, headers in enumerate(({}, {"expect": "100-continue"})):
            body = random.Random(attempt).randbytes(size)
            client.request("PUT", f"/?try={attempt}", body, headers)
            assert client.getresponse().read().decode() == hashlib.sha256(body).hexdigest()
            client.auto_open = 0


def test_a_replica_dropped_while_starting_does_not_count_as_a_failure() -> None:
    """A host's share drops and rises again if another host is suspended during an update."""

    async def scenario() -> None:
        changed = asyncio.Event()
        blob = serialization.to_inline(serialization.pack((dict, (), {})))
        options = DeploymentOptions("one", max_ongoing_requests=1)
        context = HostContext("app", this_host(), None, None)
        replica_set = ReplicaSet(
            context, (blob, [], []), options, serves_http=False, changed=changed.set, successors=list
        )
        replica_set.adjust(1)
        while not replica_set.replicas:
            await asyncio.sleep(0)
        replica_set.adjust(0)
        replica_set.adjust(1)
        await changed.wait()
        assert (replica_set.error, len(replica_set.running)) == (None, 1)
        context.retiring = context.deleted = True
        await replica_set.stop()

    asyncio.run(asyncio.wait_for(scenario(), 60))
