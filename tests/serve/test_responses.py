"""Responses in the edge cases of HTTP, and background tasks that run after a response."""

import asyncio
import collections
import contextlib
import http.client
import json
import types
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

import zmesh
from tests.until import until
from zmesh import serve

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("delete_applications")]
fastapi = pytest.importorskip("fastapi", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=4):
        serve.start(http_options={"port": 0})
        yield
        serve.shutdown()


def connect():
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", urlsplit(serve.address()).port, timeout=60))


def get(path, client=None, headers={}):  # noqa: B006  # the default is never mutated
    with contextlib.nullcontext(client) if client else connect() as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_the_port_responds_before_an_application_runs(tmp_path):
    class Broken:
        def __init__(self):
            (tmp_path / "starting").touch()
            until((tmp_path / "fail").exists)
            raise ValueError("no model")

    assert get("/")[0] == 404
    assert get("/-/healthz") == (200, "success")
    with ThreadPoolExecutor() as threads:
        run = threads.submit(serve.run, Broken, max_constructor_retry_count=1)
        until((tmp_path / "starting").exists)
        assert get("/") == (503, "the application is starting")
        (tmp_path / "fail").touch()
        with pytest.raises(RuntimeError, match="no model") as caught:
            run.result()
    assert isinstance(caught.value, ValueError)
    assert get("/") == get("/-/healthz") == (503, "the application failed to start")
    serve.run(lambda request: "repaired")
    assert get("/") == (200, "repaired")
    serve.delete("default")
    assert get("/")[0] == 404


def test_replicas_that_can_never_fit_into_a_private_node_are_an_error():
    large = serve.deployment(lambda: "ok", ray_actor_options={"num_cpus": 3})
    for _ in range(2):  # as a new application, and as an update
        with pytest.raises(RuntimeError, match="need 6 CPU, but this program's private node has 4"):
            serve.run(large.options(num_replicas=2).bind())
        serve.run(large.bind())
    assert get("/") == (200, "ok")


def test_a_failed_run_can_be_caught_outside_the_task_that_called_it():
    class Broken:
        def __init__(self):
            raise ValueError("no model")

    with pytest.raises(ValueError, match="no model"):
        zmesh.get(zmesh.remote(lambda: serve.run(Broken, max_constructor_retry_count=1)).remote())
    serve.delete("default")


def test_any_mapping_is_encoded_as_a_json_object():
    def handler(request):
        others = [types.MappingProxyType({"a": 1}), collections.ChainMap({"b": 2}), collections.UserList([3])]
        return (
            {"query": request.query_params, "others": others}
            if request.query_params.get("more")
            else request.query_params
        )

    serve.run(handler)
    assert json.loads(get("/?a=b")[1]) == {"a": "b"}
    assert json.loads(get("/?more=1")[1]) == {"query": {"more": "1"}, "others": [{"a": 1}, {"b": 2}, [3]]}


def test_responses_without_a_body_arrive_and_keep_the_connection():
    app = fastapi.FastAPI()
    app.get("/204")(lambda: fastapi.responses.JSONResponse(None, status_code=204))
    app.get("/304")(lambda: fastapi.Response(status_code=304, headers={"content-length": "12"}))
    app.get("/text")(lambda: fastapi.Response("dropped", status_code=304))
    app.get("/stream")(lambda: fastapi.responses.StreamingResponse(iter(["dropped"]), status_code=204))
    app.get("/200")(lambda: 1)
    serve.run(app)
    with connect() as client:
        responses = [get(path, client) for path in ("/204", "/304", "/text", "/stream", "/200")]
    assert responses == [(204, ""), (304, ""), (304, ""), (204, ""), (200, "1")]


@pytest.mark.parametrize("event", ["other application", "update", "malformed request", "time limit", "middleware"])
def test_background_tasks_finish_after_the_response(tmp_path, event):
    async def work():
        while not (tmp_path / "go").exists():
            await asyncio.sleep(0.01)
        await asyncio.sleep(1.5 if event == "time limit" else 0.2)
        (tmp_path / "done").touch()

    app = fastapi.FastAPI()

    @app.get("/")
    async def order(tasks: fastapi.BackgroundTasks):
        tasks.add_task(work)

    if event == "middleware":

        @app.middleware("http")
        async def pass_through(request, call_next):
            return await call_next(request)

    serve.run(app)
    with connect() as client, ThreadPoolExecutor() as threads:
        assert get("/", client, {"x-request-timeout-seconds": "1"} if event == "time limit" else {})[0] == 200
        if event == "other application":
            serve.run(lambda request: "other", name="other", route_prefix="/other")
            assert get("/other", client) == (200, "other")
        elif event == "update":
            threads.submit(serve.run, lambda request: "new")
            until(lambda: get("/missing", client) == (200, "new"))
        elif event == "malformed request":
            client.sock.sendall(b"nonsense\r\n\r\n")
            assert b"400" in client.sock.recv(100)
        client.close()
        (tmp_path / "go").touch()
    until((tmp_path / "done").exists)


def test_classes_that_share_an_app_serve_only_their_own_routes():
    app = fastapi.FastAPI()
    app.get("/shared")(lambda: "shared")

    @serve.deployment
    @serve.ingress(app)
    class First:
        @app.get("/first")
        @app.get("/name")
        def name(self):
            return "first"

    @serve.deployment
    @serve.ingress(app)
    class Second:
        @app.get("/name")
        def name(self):
            return "second"

    serve.run(Second.bind(), _local_testing_mode=True)
    serve.delete("default")
    serve.run(First.bind(), name="one", route_prefix="/one")
    serve.run(Second.bind(), name="two", route_prefix="/two")
    paths = ["/one/name", "/one/first", "/two/name", "/two/shared"]
    assert [json.loads(get(path)[1]) for path in paths] == ["first", "first", "second", "shared"]
    assert get("/two/first")[0] == 404


def test_an_ingress_without_a_class_takes_bound_deployments():
    @serve.deployment("model")
    def predict():
        return 42

    def build_app():
        app = fastapi.FastAPI()

        @app.get("/")
        async def root():
            return await serve.get_deployment_handle("model", "default").remote()

        return app

    serve.run(serve.deployment(serve.ingress(build_app)()).bind(predict.bind()))
    assert get("/") == (200, "42")
