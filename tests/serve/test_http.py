"""Applications in real replicas, tested through HTTP and through handles."""

import http.client
import json
import os
import pathlib
import signal
import string
import subprocess
import sys
import threading
import types
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import pytest

import zmesh
from tests.serve.http_client import fetch
from tests.until import until
from zmesh import serve
from zmesh.exceptions import ConfigError
from zmesh.serve import schema
from zmesh.serve.exceptions import BackPressureError, RayServeException, RequestCancelledError
from zmesh.serve.run import config, run_only
from zmesh.serve.schema import ApplicationStatus
from zmesh.util.state import list_actors

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("delete_applications")]
pytest.importorskip("fastapi", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=4):
        serve.start(http_options={"port": 0, "max_body_bytes": 1000})
        yield
        serve.shutdown()


@pytest.fixture
def client() -> Iterator[http.client.HTTPConnection]:
    url = urlsplit(serve.address())
    assert url.hostname
    connection = http.client.HTTPConnection(url.hostname, url.port, timeout=60)
    yield connection
    connection.close()


def test_methods_of_a_class_are_routes_of_its_fastapi_app(client: http.client.HTTPConnection) -> None:
    from tests.serve.shop import Shop

    serve.run(Shop.bind({"tea": 3}), route_prefix="/shop")
    assert fetch(client, "/shop/price/tea?count=4") == (200, 12)
    assert fetch(client, "/shop/plain/7") == (200, {"number": 7})
    assert fetch(client, "/shop/plain/seven")[0] == 422
    assert fetch(client, "/shop/where")[1]["root"] == "/shop"
    assert fetch(client, "/shop/openapi.json")[1]["paths"].keys() >= {"/price/{item}"}
    assert fetch(client, "/shop/hours") == (200, "Shop")
    assert fetch(client, "/shop/back/stock") == (200, 1)
    assert fetch(client, "/elsewhere")[0] == 404
    assert fetch(client, "/shop/plain/7", "x" * 2000)[0] == 413


def test_an_app_defined_in_a_script_can_include_routers() -> None:
    """An app in a script is pickled, although FastAPI holds an unpicklable lock for each included router."""
    program = (
        "import zmesh; from fastapi import APIRouter, FastAPI; from zmesh import serve; zmesh.init('local')\n"
        "app, router = FastAPI(), APIRouter()\n"
        "@router.get('/')\n"
        "def root(): return 'hello'\n"
        "app.include_router(router); serve.start(http_options={'port': 0}); serve.run(app)\n"
        "import urllib.request; print(urllib.request.urlopen(serve.address()).read()); serve.shutdown()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("b'\"hello\"'\n", "")


def test_websockets_work() -> None:
    from websockets.sync.client import connect

    from tests.serve.shop import Shop

    serve.run(Shop.bind({"tea": 3}))
    with connect(serve.address().replace("http", "ws") + "/talk") as socket:
        socket.send("tea")
        assert socket.recv() == "tea: 3"


def test_deployments_call_each_other_and_pass_responses_as_arguments(client: http.client.HTTPConnection) -> None:
    from tests.serve.apps import Front, Model

    serve.run(Front.bind([Model.bind(2), Model.options(name="Other").bind(5)]))
    assert fetch(client, "/", {"number": 3}) == (200, {"result": 30})
    model = serve.get_deployment_handle("Model")
    responses = [model.remote(number) for number in range(40)]
    assert [response.result() for response in responses] == [2 * number for number in range(40)]
    assert model.remote(zmesh.put(4)).result() == 8
    assert list(model.options(stream=True).count.remote(3)) == [0, 1, 2]
    stream = model.options(stream=True).count.remote(3)
    stream.cancel()
    with pytest.raises(RequestCancelledError):
        next(stream)
    with pytest.raises(KeyError, match="user's own"):
        model.fail.remote().result()
    with pytest.raises(AttributeError, match="has no method 'paid'; its methods: count, fail, pid, times"):
        model.paid.remote().result()
    with pytest.raises(TypeError, match=r"count\(\) is a generator; call it with handle\.options\(stream=True\)"):
        model.count.remote(3).result()
    with pytest.raises(TypeError, match=r"pid\(\) returned int, which is not iterable"):
        next(model.options(stream=True).pid.remote())
    with pytest.raises(TypeError, match="a DeploymentResponse cannot be pickled; pass it as a top-level argument"):
        model.remote([model.remote(3)]).result()
    assert fetch(client, "/", [])[0] == 500


def test_one_connection_serves_several_applications(client: http.client.HTTPConnection) -> None:
    """The connection is transferred to a replica of the application that owns the path."""
    from tests.serve.apps import Versioned

    serve.run(Versioned.bind(1), name="one")
    serve.run(Versioned.bind(2), name="two", route_prefix="/two")
    serve.run(Versioned.bind(3), name="three", route_prefix="/two/three")
    versions = [fetch(client, path)[1][0] for path in ("/", "/two", "/two/three/4", "/twofold", "/two/x", "/")]
    assert versions == [1, 2, 3, 1, 2, 1]
    with pytest.raises(ConfigError, match="'two' already uses the route prefix"):
        serve.run(Versioned.bind(3), name="four", route_prefix="/two")


@pytest.mark.parametrize("attempt", range(5))  # each attempt deletes at a different point of the start
def test_a_starting_application_is_listed_and_can_be_deleted(attempt: int) -> None:
    from tests.serve.apps import NeverStarts

    with ThreadPoolExecutor() as threads:
        started = threads.submit(serve.run, NeverStarts.bind(), name="new", route_prefix=None)
        until(lambda: "new" in serve.status().applications)
        assert serve.status().applications["new"].status == ApplicationStatus.DEPLOYING
        serve.delete("new")
        with pytest.raises(RayServeException, match="'new' was deleted or replaced while it was starting"):
            started.result()
    assert "new" not in serve.status().applications


def test_a_config_file_can_rename_an_application(client: http.client.HTTPConnection) -> None:
    """The route is served without interruption, over the same connection."""

    def deploy(**prefixes: str) -> list[str]:
        applications = [
            {"name": name, "route_prefix": prefix, "import_path": "tests.serve.apps:named", "args": {"name": name}}
            for name, prefix in prefixes.items()
        ]
        return run_only(schema.read({"applications": applications})[1])

    assert deploy(old="/", other="/other") == []
    assert fetch(client, "/") == (200, "old")
    assert deploy(new="/", other="/other") == ["old"]
    assert fetch(client, "/") == (200, "new")
    assert deploy(new="/other", other="/") == []
    assert [fetch(client, path)[1] for path in ("/", "/other")] == ["other", "new"]
    assert {*serve.status().applications} == {"new", "other"}
    with pytest.raises(ConfigError, match="route prefixes must be unique"):
        deploy(new="/", other="/")


def test_a_config_file_adds_no_application_if_one_fails_to_start() -> None:
    class Broken:
        def __init__(self) -> None:
            raise ValueError("no weights")

    apps = {"good": serve.deployment(lambda request: 1).bind(), "bad": serve.deployment(Broken).bind()}
    with pytest.raises(ValueError, match="application 'bad' failed to start"):
        run_only([serve.RunTarget(app, name=name, route_prefix=f"/{name}") for name, app in apps.items()])
    assert not serve.status().applications


def test_a_changed_file_in_the_working_directory_is_served(tmp_path: pathlib.Path) -> None:
    app = serve.deployment(lambda: pathlib.Path("prompt").read_text())
    app = app.options(ray_actor_options={"runtime_env": {"working_dir": str(tmp_path)}})
    for text in ("first", "the second"):
        (tmp_path / "prompt").write_text(text)
        assert serve.run(app.bind(), route_prefix=None).remote().result() == text


def test_updates_lose_no_request_and_failing_ones_change_nothing(client: http.client.HTTPConnection) -> None:
    from tests.serve.apps import Versioned

    serve.run(Versioned.bind(0))
    seen: list[Any] = []
    stopped = threading.Event()

    def poll() -> None:
        while not stopped.is_set():
            try:
                seen.append(fetch(client, "/"))
            except OSError as error:
                seen.append((0, error))
                return

    poller = threading.Thread(target=poll)
    poller.start()
    try:
        for version in range(1, 4):
            serve.run(Versioned.bind(version))
            until(lambda version=version: seen[-1][0] != 200 or seen[-1][1][0] == version)
            assert seen[-1][0] == 200
        with pytest.raises(ValueError, match="no version -1"):
            serve.run(Versioned.bind(-1))
        handle, pids = serve.get_app_handle("default"), set()
        while len(pids) < 2:  # the connection may move to the other replica while its own is being reconfigured
            pids |= {response.result()[2] for response in [handle.remote() for _ in range(4)]}
        serve.run(Versioned.options(user_config="red").bind(3))
        until(lambda: seen[-1][1][:2] == [3, "red"])
        assert {seen[-1][1][2]} & pids, "changing only user_config keeps the replicas"
    finally:
        stopped.set()
        poller.join()
    assert {status for status, _ in seen} == {200}


def test_a_killed_replica_is_replaced_and_its_requests_are_retried() -> None:
    from tests.serve.apps import Versioned

    handle = serve.run(Versioned.bind(), route_prefix=None)
    pids = {handle.remote().result()[2] for _ in range(20)}
    responses = []
    for pid in pids:
        responses += [handle.remote() for _ in range(20)]
        os.kill(pid, signal.SIGKILL)
        responses += [handle.remote() for _ in range(20)]
    assert all(response.result()[0] == 0 for response in responses)
    until(lambda: serve.status().applications["default"].deployments["Versioned"].replica_states == {"RUNNING": 2})


def test_a_stream_stops_when_its_client_disconnects(client: http.client.HTTPConnection) -> None:
    from tests.serve.apps import EndlessStream, EventLog

    events = EventLog.remote()
    serve.run(EndlessStream.bind(events))
    client.request("GET", "/")
    assert client.getresponse().read(5) == b"step\n"
    client.close()
    until(lambda: zmesh.get(events.read.remote()) == ["closed"])


def test_clients_get_404_after_the_last_application_is_deleted(client: http.client.HTTPConnection) -> None:
    async def hello(request: Any) -> str:
        return "hello"

    serve.run(hello)
    assert fetch(client, "/") == (200, "hello")
    serve.delete("default")
    client.close()  # the replica closed the connection when it stopped
    assert fetch(client, "/", "x" * 100_000) == (404, "no application is running")
    serve.run(hello)
    assert fetch(client, "/") == (200, "hello")


def test_a_stopping_replica_calls_the_destructor_once() -> None:
    from tests.serve.apps import EventLog, WithDestructor

    events = EventLog.remote()
    serve.run(WithDestructor.bind(events), route_prefix=None)
    serve.delete("default")
    assert zmesh.get(events.read.remote()) == ["left"]


def test_requests_for_a_multiplexed_model_go_to_the_same_replica(client: http.client.HTTPConnection) -> None:
    from tests.serve.apps import Multiplexed

    handle = serve.run(Multiplexed.options(num_replicas=2).bind())
    pid_by_model = {
        model_id: handle.options(multiplexed_model_id=model_id).remote(None).result()[2]
        for model_id in string.ascii_letters
    }
    assert len(set(pid_by_model.values())) == 2
    for model_id, pid in pid_by_model.items():
        assert handle.options(multiplexed_model_id=model_id).remote(None).result()[2] == pid
    assert fetch(client, "/", serve_multiplexed_model_id="de")[0] == 200


def test_run_many_starts_applications_with_their_logging_config(
    tmp_path: pathlib.Path, client: http.client.HTTPConnection
) -> None:
    from tests.serve.apps import Logs

    logging_config = {"encoding": "JSON", "log_level": "DEBUG", "logs_dir": str(tmp_path), "enable_access_log": True}
    targets = [serve.RunTarget(Logs.bind(), name, f"/{name}", logging_config) for name in ("one", "two")]
    assert [handle.app_name for handle in serve.run_many(targets)] == ["one", "two"]
    assert fetch(client, "/two", x_request_id="7") == (200, "said")
    (file,) = tmp_path.glob("replica_two_*")
    until(lambda: len(file.read_text().splitlines()) == 2)
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(line["levelname"], line["deployment"], line["request_id"]) for line in lines] == [
        ("DEBUG", "Logs", "7"),
        ("INFO", "Logs", "7"),
    ]
    assert lines[1]["message"].startswith("GET /two 200 ")


def test_replicas_and_task_workers_are_forked_from_the_same_process() -> None:
    handle = serve.run(serve.deployment(os.getppid).bind(), route_prefix=None)
    assert handle.remote().result() == zmesh.get(zmesh.remote(os.getppid).remote())


def test_any_asgi_app_runs_in_several_processes() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
            await send({"type": "http.response.body", "body": b"ok"})

    serve.run(app, num_replicas=3)
    status = serve.status()
    assert status.applications["default"].status is ApplicationStatus.RUNNING
    assert status.applications["default"].deployments["app"].replica_states == {"RUNNING": 3}
    assert [connection.name for connection in status.proxies.values()] == ["HEALTHY"]
    alive = [proxy["class_name"] for proxy in list_actors() if proxy["state"] == "ALIVE"]
    assert alive.count("ServeReplica:default:app") == 3, "the class is named as in Ray"
    url = urlsplit(serve.address())
    clients = [http.client.HTTPConnection(str(url.hostname), url.port) for _ in range(20)]
    assert [fetch(actor, "/") for actor in clients] == [(200, "ok")] * 20
    for connection in clients:
        connection.close()


def test_the_number_of_replicas_follows_the_load(client: http.client.HTTPConnection) -> None:
    from tests.serve.apps import EventLog, WaitsForEvent

    events = EventLog.remote()
    # The delay gives the first replica time to report its load on a busy machine, before it is stopped as idle.
    scaling = {"min_replicas": 0, "max_replicas": 2, "upscale_delay_s": 0, "downscale_delay_s": 3}
    serve.run(WaitsForEvent.options(autoscaling_config=scaling).bind(events))

    def replicas() -> int:
        return serve.status().applications["default"].deployments["WaitsForEvent"].replica_states.get("RUNNING", 0)

    assert replicas() == 0
    waiting = [http.client.HTTPConnection(client.host, client.port) for _ in range(4)]
    for connection in waiting:
        connection.request("GET", "/")
    until(lambda: replicas() == 2)
    events.append.remote("go on")
    assert [connection.getresponse().read() for connection in waiting] == [b"done"] * 4
    for connection in waiting:
        connection.close()
    until(lambda: replicas() == 0)
    assert fetch(client, "/") == (200, "done"), "the first request starts a replica"


def test_the_status_reports_a_constructor_error_when_scaling_up_from_zero() -> None:
    from tests.serve.apps import Versioned

    waiting = serve.run(Versioned.options(autoscaling_config={"min_replicas": 0}).bind(-1), route_prefix=None).remote()
    until(lambda: "no version -1" in serve.status().applications["default"].deployments["Versioned"].message)
    waiting.cancel()


@pytest.mark.parametrize("calls", [1, pytest.param(5, marks=pytest.mark.expects_warnings("serve.blocked_loop"))])
def test_blocking_the_event_loop_warns_only_if_a_method_keeps_doing_so(calls) -> None:
    program = (
        "import zmesh; from zmesh import serve; from tests.serve.apps import ReadsRef; zmesh.init('local')\n"
        "handle = serve.run(ReadsRef.bind([zmesh.put(7)]), route_prefix=None)\n"
        f"print(handle.remote().result()); [handle.compute.remote().result() for _ in range({calls})]; serve.shutdown()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "7\n"
    assert ("ReadsRef blocked the event loop for" in done.stderr) == (calls > 1)
    assert "zmesh.get()" not in done.stderr


def test_cancelled_and_rejected_requests_raise_their_own_errors() -> None:
    from tests.serve.apps import ReadsRef

    handle = serve.run(ReadsRef.bind([zmesh.put(7)]), route_prefix=None)
    assert handle.remote().result() == 7
    waiting = [handle.remote(True) for _ in range(2)]
    with pytest.raises(BackPressureError):
        [handle.remote(True) for _ in range(2)][-1].result()
    for response in waiting:
        response.cancel()
        with pytest.raises(RequestCancelledError):
            response.result()


def test_invalid_options_and_arguments_raise_config_error() -> None:
    from tests.serve.apps import Model, Versioned

    with pytest.raises(ConfigError, match="num_replicas must be a positive integer; got 0"):
        Model.options(num_replicas=0)
    with pytest.raises(ConfigError, match="has no option 'replicas'; valid options: name, num_replicas"):
        Model.options(replicas=2)
    with pytest.raises(ConfigError, match="is a deployment and cannot be called"):
        Model(2)
    with pytest.raises(ConfigError, match="must start with '/'"):
        serve.run(Versioned.bind(), route_prefix="shop")
    serve.delete("shop")  # an unknown name is ignored, as in Ray


def test_connections_outlive_their_replica() -> None:
    """Each client keeps its connection while replicas are killed, and idempotent requests are retried."""
    from tests.serve.apps import Versioned

    serve.run(Versioned.bind(7))
    url = urlsplit(serve.address())
    clients = [http.client.HTTPConnection(str(url.hostname), url.port, timeout=60) for _ in range(6)]
    for client in clients:
        client.connect()
        client.auto_open = 0  # fail instead of reconnecting
    killed: set[int] = set()
    while len(killed) < 4:
        responses = [fetch(client, "/") for client in clients]
        assert {status for status, _ in responses} == {200}
        for client in clients:
            client.request("GET", "/")
        pid = next(pid for _, (_, _, pid) in responses)
        os.kill(pid, signal.SIGKILL)
        killed.add(pid)
        assert {client.getresponse().read()[:2] for client in clients} == {b"[7"}
    for client in clients:
        client.close()


def test_a_queued_request_moves_to_a_replica_with_a_free_slot() -> None:
    """Both connections go to the same replica, which runs one request at a time."""
    from tests.serve.apps import EventLog, Rendezvous

    serve.run(Rendezvous.bind(EventLog.remote()))
    url = urlsplit(serve.address())
    clients: dict[int, http.client.HTTPConnection] = {}
    while True:
        connection = http.client.HTTPConnection(str(url.hostname), url.port, timeout=60)
        pid = fetch(connection, "/")[1]
        if pid in clients:
            break
        clients[pid] = connection
    both = [connection, clients.pop(pid)]
    for client in both:
        client.request("GET", "/meet")
    assert len({client.getresponse().read() for client in both}) == 2
    for client in [*both, *clients.values()]:
        client.close()


def test_serving_continues_after_the_listener_and_the_controller_are_killed(client: http.client.HTTPConnection) -> None:
    """Replicas return the listening socket to a restarted listener. A restarted controller starts new replicas."""
    from tests.serve.apps import Versioned

    def kill(actor: Any) -> None:
        os.kill(zmesh.get(actor.__zmesh_call__.remote(lambda self: os.getpid())), signal.SIGKILL)

    serve.run(Versioned.bind(5))
    address = serve.address()
    assert fetch(client, "/")[1][0] == 5
    client.auto_open = 0
    listener = zmesh.get_actor(f"door-{zmesh.get_runtime_context().get_node_id()}", "serve")
    kill(listener)
    assert fetch(client, "/")[1][0] == 5
    until(lambda: "default" in serve.status().applications)
    assert serve.address() == address
    serve.run(Versioned.bind(6))
    assert fetch(client, "/")[1][0] == 6
    kill(zmesh.get(listener.lookup.remote("default", None)).controller)
    assert fetch(client, "/")[1][0] == 6


def test_a_request_that_may_have_run_is_not_repeated() -> None:
    from tests.serve.apps import Crashing

    serve.run(Crashing.bind())
    url = urlsplit(serve.address())
    client = http.client.HTTPConnection(str(url.hostname), url.port, timeout=60)
    assert fetch(client, "/", {"die": True}) == (
        502,
        "the replica died while handling this request, which may have run",
    )
    assert fetch(client, "/", {"die": False})[0] == 200
    assert fetch(client, "/?die=1")[0] == 502, "a request that has killed two replicas is not retried again"
    client.close()


def test_handle_calls_made_by_a_get_request_are_retried(
    tmp_path: pathlib.Path, client: http.client.HTTPConnection
) -> None:
    from tests.serve.apps import Delegating, DiesOnce

    serve.run(Delegating.bind(DiesOnce.bind(str(tmp_path / "died"))))
    assert fetch(client, "/") == (200, "alive")


def test_a_program_exits_cleanly_without_calling_shutdown() -> None:
    """It does not wait for the long polls of Serve's actors, and leaves no files behind."""
    program = (
        "import zmesh; from zmesh import serve; zmesh.init('local'); serve.start(http_options={'port': 0})\n"
        "from zmesh._runtime.connect import shutdown; shutdown.ACTORS_END_S = 1e6\n"
        "async def hello(request=None): return 'hello'\n"
        "assert serve.run(hello).remote().result() == 'hello'\n"
        "print(zmesh._api.functions.auto_init().information['run_dir'])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=300)
    assert done.stderr == ""
    until(lambda: not os.path.exists(done.stdout.strip()))


def test_requests_fail_with_the_cause_when_the_node_dies() -> None:
    """This covers running requests, queued requests and later ones."""
    program = (
        "import asyncio, os, zmesh; from zmesh import serve; zmesh.init('local')\n"
        "def forever(): return asyncio.sleep(1e6)\n"
        "handle = serve.run(forever, route_prefix=None, max_ongoing_requests=1)\n"
        "responses = [handle.remote() for _ in range(2)]\n"
        "os.kill(zmesh._api.functions.auto_init().information['pid'], 9)\n"
        "print(*[str(call._task.exception(60)) for call in [*responses, handle.remote()]], sep='\\n')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=300)
    lines = done.stdout.splitlines()
    assert len(lines) == 3
    assert all("the node of this program died" in line for line in lines), lines


def test_return_values_are_encoded_as_by_fastapi_and_pandas(client: http.client.HTTPConnection) -> None:
    pandas = pytest.importorskip("pandas", reason="needs pandas")

    def handler(request: Any) -> Any:
        import numpy as np
        import pydantic

        user = pydantic.create_model("User", user_id=(int, pydantic.Field(alias="userId")))
        scores, frame = pandas.Series({"cat": 0.5}), pandas.DataFrame({"a": [1]})
        others = {np.int64(1): b"x"}, types.SimpleNamespace(a=1), len(request.headers["x-request-id"])
        return user(userId=3), scores, frame, *others

    serve.run(handler)
    assert fetch(client, "/") == (200, [{"userId": 3}, {"cat": 0.5}, [{"a": 1}], {"1": "x"}, {"a": 1}, 32])


def test_an_asgi_app_can_be_built_by_a_factory_function_or_method(client: http.client.HTTPConnection) -> None:
    from starlette.responses import PlainTextResponse

    @serve.ingress()
    class Built:
        def __serve_build_asgi_app__(self) -> Any:
            return PlainTextResponse("method")

    serve.run(serve.deployment(Built).bind())
    assert fetch(client, "/") == (200, "method")
    ingress_class = serve.ingress(lambda: PlainTextResponse("function"))()
    serve.run(serve.deployment(ingress_class).bind(), name="made", route_prefix="/made")
    assert fetch(client, "/made") == (200, "function")


def test_a_version_waiting_for_resources_is_aborted_by_the_next_run() -> None:
    holder = zmesh.remote(num_cpus=1)(type("Holder", (), {})).remote()
    zmesh.get(holder.__ray_ready__.remote())
    with ThreadPoolExecutor() as threads:
        pending = threads.submit(serve.run, lambda request: 1, num_replicas=4, ray_actor_options={"num_cpus": 1})
        until(lambda: not zmesh.available_resources().get("CPU"))
        assert serve.run(lambda request: 2, ray_actor_options={"num_cpus": 1}).remote(None).result() == 2
        with pytest.raises(RayServeException, match="or replaced"):
            pending.result()
    zmesh.kill(holder)
    until(lambda: zmesh.available_resources().get("CPU") == 3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": ""}, "non-empty"),
        ({"token": "new"}, "is already open with a different"),
        ({"port": 99999}, "at most"),
        (80, "a dict"),
    ],
)
def test_start_rejects_http_options_that_are_invalid_or_cannot_take_effect(options: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        serve.start(http_options=options)
    assert config()["http_options"] == {"port": 0, "max_body_bytes": 1000}


def test_connections_wait_while_the_only_replica_makes_room_for_the_next(client: http.client.HTTPConnection) -> None:
    def run(version: int) -> None:
        serve.run(lambda: version, ray_actor_options={"num_cpus": 4})

    run(1)
    assert fetch(client, "/") == (200, 1)
    run(2)
    assert fetch(client, "/") == (200, 2)


def test_a_request_cannot_forge_log_lines(client, tmp_path):
    logging = {"enable_access_log": True, "logs_dir": str(tmp_path)}
    serve.run(serve.deployment(lambda request: 1 / 0).bind(), logging_config=logging)
    assert fetch(client, "/a%0Aforged%1B%E2%80%A8", x_request_id="id\x85\x9b")[0] == 500
    (log,) = tmp_path.iterdir()
    until(lambda: "GET /a" in log.read_text())
    assert log.read_text().count(r"/a\nforged\x1b\u2028") == 2
    assert log.read_text().replace("\n", "").isprintable()


def test_json_nested_too_deeply_gives_400(client):
    async def parse(request):
        await request.json()
        raise RecursionError("in the handler")

    serve.run(serve.deployment(parse).bind())
    client.request("POST", "/", "[" * 1000)
    with client.getresponse() as response:
        assert (response.status, b"not valid JSON" in response.read()) == (400, True)
    assert fetch(client, "/", [])[0] == 500


def test_applications_from_one_module_are_imported_with_their_own_env_vars(client, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "by_variable.py").write_text(
        "import os\nfrom zmesh import serve\nAT_IMPORT = os.environ['MODEL']\n"
        "@serve.deployment(ray_actor_options={'runtime_env': {'env_vars': {'SIZE': 'own'}}})\n"
        "class Model:\n"
        "    def __call__(self, request): return [AT_IMPORT, os.environ['MODEL'], os.environ['SIZE']]\n"
        "app = Model.bind()\n"
    )
    applications = [
        {
            "name": name,
            "route_prefix": f"/{name}",
            "import_path": "by_variable:app",
            "runtime_env": {"working_dir": str(tmp_path), "env_vars": {"MODEL": name, "SIZE": "default"}},
        }
        for name in "ab"
    ]
    run_only(schema.read({"applications": applications})[1])
    assert [fetch(client, f"/{name}")[1] for name in "ab"] == [["a", "a", "own"], ["b", "b", "own"]]
    assert "MODEL" not in os.environ
