"""After any sequence of deployments, Serve responds as a fresh deployment of the last one does."""

import contextlib
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import urlopen

import numpy as np
import pytest

import zmesh
from tests.serve.updated_apps import (
    Accumulates,
    CallsItsModel,
    Front,
    Gated,
    Loads,
    Model,
    Process,
    Rejects,
    RejectsLater,
    Stalls,
    WarmsUp,
    WarmsUpByHttp,
)
from tests.until import until
from zmesh import serve
from zmesh.serve import schema
from zmesh.serve.exceptions import BackPressureError

pytestmark = pytest.mark.usefixtures("delete_applications")
pytest.importorskip("uvicorn", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        serve.start(http_options={"port": 0})
        yield
        serve.shutdown()


CHOICES = {
    "argument": [1, 2],
    "is_composed": [False, True],
    "prefix": ["/a", "/b", None],
    "num_replicas": [1, 2],
    "user_config": [None, None, {"a": 1}, {"a": True}, {"a": 2, "b": 3}, {"a": np.arange(3)}],
    "version": [None, "2"],
    "max_ongoing_requests": [2, 5],
    "ray_actor_options": [{}, {"runtime_env": {"env_vars": {"VARIABLE": "set"}}}],
}


def deploy(name, folder, argument, is_composed, prefix, **options):
    model = Model.options(**options).bind(str(folder), argument)
    serve.run(Front.bind(model) if is_composed else model, name=name, route_prefix=prefix and f"/{name}{prefix}")


def responses(name, prefix):
    handle = serve.get_app_handle(name)
    values = [call.result(timeout_s=60) for call in [handle.remote() for _ in range(8)]]
    if prefix:
        with urlopen(f"{serve.address()}/{name}{prefix}", timeout=60) as response:
            values.append(json.load(response))
    return {json.dumps(value, sort_keys=True) for value in values}


@pytest.mark.parametrize("seed", range(1, 9))
@pytest.mark.expects_warnings("serve.rejected_config", "serve.removed_setting")
def test_an_updated_application_responds_like_a_fresh_deployment(tmp_path, seed):
    rng = random.Random(seed)
    settings = {key: rng.choice(values) for key, values in CHOICES.items()}
    changes = files = ["weights", "only_in_replicas.py"]
    for step in range(7):
        for key in changes:
            if key in files:  # change the size, or Python would reuse bytecode from the same second
                (tmp_path / key).write_text(f"VALUE = {10**step}")
            else:
                settings[key] = rng.choice(CHOICES[key])
        deploy("updated", tmp_path, **settings)
        if step and set(files) & set(changes) and set(changes) - set(files):  # an option alone may keep the replicas
            deploy("updated", tmp_path, **settings)
        if rng.random() < 0.25:
            failure = rng.choice([{"argument": 0}, {"user_config": {"a": 9, "invalid": 1}}])
            with pytest.raises(ZeroDivisionError):
                deploy("updated", tmp_path, **settings | failure)
            changes = [*changes, failure]
        updated = responses("updated", settings["prefix"])
        deploy("fresh", tmp_path, **settings)
        assert updated == responses("fresh", settings["prefix"]), f"after changing {changes}"
        serve.delete("fresh")
        changes = rng.sample([*CHOICES, *2 * files, *3 * ["user_config", "num_replicas"]], rng.randint(1, 2))


def test_replicas_are_kept_only_if_just_an_option_changes(tmp_path, monkeypatch):
    def pid(**options):
        return serve.run(Process.options(**options).bind(tmp_path / "log")).pid.remote().result()

    (tmp_path / "log").touch()
    assert pid() != pid() == pid(user_config=1) != pid(user_config=2, version="new")
    monkeypatch.setattr("zmesh._api.internal.has_ray_semantics", lambda: True)
    assert pid() != pid(user_config=1)


def test_a_config_file_keeps_the_replicas_only_if_just_an_option_changes():
    def pid(**options):
        application = {"import_path": f"{__name__}:Process", "deployments": [{"name": "Process", **options}]}
        return serve.run_many(schema.read({"applications": [application]})[1])[0].pid.remote().result()

    assert pid() != pid() == pid(user_config=1) != pid(user_config=2, version="2")


def test_a_real_deployment_replaces_one_in_local_testing_mode():
    class Configured:
        async def reconfigure(self, value):
            self.value = value

        def __call__(self):
            return self.value

    assert serve.run(Configured, user_config=1, _local_testing_mode=True).remote().result() == 1
    assert serve.run(Configured, user_config=2).remote().result() == 2


@pytest.mark.parametrize("replicas", [1, 2])
def test_no_request_sees_a_half_applied_config(replicas):
    deployment = Process.options(num_replicas=replicas)
    serve.run(deployment.bind())
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, deployment.options(user_config=1).bind())
        while not update.done():
            assert responses("default", "/") <= {"[0, 0]", "[1, 1]"}
    assert update.result().remote().result() == [1, 1]


@pytest.mark.parametrize("deployment", [Rejects, RejectsLater], ids=["def", "async def"])
def test_no_request_sees_part_of_a_rejected_config(deployment):
    handle = serve.run(deployment.bind())
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, deployment.options(user_config=0).bind())
        while not update.done():
            assert handle.remote().result() == [2, 0.5]
    assert isinstance(update.exception(), ZeroDivisionError)


@pytest.mark.parametrize(
    ("accepted", "rejected"),
    [(None, {"a": "invalid"}), ({"a": 1}, {"a": 2, "b": "invalid"}), ({"a": 1}, {"a": "fatal"})],
    ids=["first config", "added key", "failed restore"],
)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="one replica"),
        pytest.param({"num_replicas": 2}, id="two replicas", marks=pytest.mark.slow),
        pytest.param({"ray_actor_options": {"num_cpus": 2}}, id="no spare CPU", marks=pytest.mark.slow),
    ],
)
@pytest.mark.expects_warnings("serve.rejected_config")
def test_no_request_sees_a_rejected_config_that_cannot_be_undone(accepted, rejected, options):
    serve.run(Process.bind(), name="other", route_prefix="/other")  # it accepts some requests, and transfers them
    handle = serve.run(Accumulates.options(user_config=accepted, **options).bind())
    address = serve.address()

    def post():
        with urlopen(address, b"body", timeout=60) as response:
            return json.load(response)

    def repeat(request):
        while not update.done():
            assert request() == (accepted or {})
        assert request() == (accepted or {})

    streaming = handle.options(stream=True).stream
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, Accumulates.options(user_config=rejected, **options).bind())
        list(
            threads.map(repeat, [post, lambda: handle.remote().result(timeout_s=60), lambda: next(streaming.remote())])
        )
    assert isinstance(update.exception(), ZeroDivisionError)


@pytest.mark.expects_warnings("serve.rejected_config")
def test_a_rollback_does_not_wait_for_a_deployment_that_calls_the_retired_replica():
    def run(value):
        model = Accumulates.options(user_config={"a": value}).bind()
        return serve.run(Front.bind(model, CallsItsModel.options(user_config=value).bind(model)))

    handle = run(1)
    with pytest.raises(ZeroDivisionError):
        run("fatal")
    assert handle.remote().result(timeout_s=60) == {"front": [1, {"a": 1}]}


@pytest.mark.slow
@pytest.mark.expects_warnings("serve.long_requests")
def test_an_endless_request_does_not_prevent_reconfiguring():
    stream = serve.run(Process.bind()).options(stream=True).endless.remote()
    next(stream)
    assert serve.run(Process.options(user_config=1).bind()).remote().result() == [1, 1]
    stream.cancel()


@pytest.mark.parametrize(("route", "replicas"), [("handle", 1), ("handle", 2), ("stream", 1)])
def test_reconfigure_calls_its_own_deployment(route, replicas):
    deployment = WarmsUp.options(num_replicas=replicas)
    serve.run(deployment.bind())
    handle = serve.run(deployment.options(user_config=route).bind())
    assert handle.last_reply.remote().result() == "warm"


def test_an_async_reconfigure_sends_http_requests_to_its_own_deployment():
    serve.run(WarmsUpByHttp.bind())
    assert serve.run(WarmsUpByHttp.options(user_config=serve.address()).bind()).remote().result() == "cold, then warm"


@pytest.mark.parametrize("outcome", ["working", "broken"])
def test_a_rollback_keeps_an_unchanged_replica_until_its_replacement_runs(tmp_path, outcome):
    handle = serve.run(Gated.bind(tmp_path.as_uri()))
    (tmp_path / "closed").touch()
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, Gated.options(user_config={"a": 2, "invalid": 1}).bind(tmp_path.as_uri()))
        try:
            while not (update.done() or (tmp_path / "waiting").exists()):
                time.sleep(0.01)
            assert handle.remote().result(timeout_s=30) == {"rank": 0, "a": 1}
        finally:
            (tmp_path / "closed").rename(tmp_path / outcome)
    assert isinstance(update.exception(), ZeroDivisionError)
    assert handle.remote().result(timeout_s=30) == {"rank": 0, "a": 1}


@pytest.mark.slow
def test_a_rollback_replaces_a_replica_even_if_both_do_not_fit(tmp_path):
    deployment = Gated.options(ray_actor_options={"num_cpus": 2})
    handle = serve.run(deployment.bind(tmp_path.as_uri()))
    with pytest.raises(ZeroDivisionError):
        serve.run(deployment.options(user_config={"a": 2, "invalid": 1}).bind(tmp_path.as_uri()))
    assert handle.remote().result(timeout_s=30) == {"rank": 0, "a": 1}


def test_deploying_again_reloads_the_files(tmp_path):
    from starlette.applications import Starlette
    from starlette.responses import PlainTextResponse
    from starlette.routing import Route

    path = str(tmp_path / "weights")

    @contextlib.asynccontextmanager
    async def lifespan(app):
        with open(path) as file:
            weights = file.read()
        yield {"weights": weights}

    app = Starlette(routes=[Route("/", lambda request: PlainTextResponse(request.state.weights))], lifespan=lifespan)
    deployment = serve.deployment(app)
    for weights in b"old", b"newer":
        (tmp_path / "weights").write_bytes(weights)
        serve.run(deployment.options(num_replicas=2).bind())
        for _ in range(8):
            with urlopen(f"{serve.address()}/", timeout=60) as response:
                assert response.read() == weights


def test_user_configs_that_differ_only_in_order_or_types_are_applied():
    @serve.deployment
    class Rules:
        def reconfigure(self, config):
            self.config = config

        def __call__(self):
            return repr(self.config)

    for period, config in enumerate([{"a": [1], "b": 2}, {"b": 2, "a": [1]}, {"b": 2, "a": [True]}], 10):
        handle = serve.run(Rules.options(user_config=config, health_check_period_s=period).bind())
        assert handle.remote().result() == repr(config)


@pytest.mark.expects_warnings("serve.rejected_requests")
def test_requests_are_rejected_if_reconfigure_pauses_them_too_long(tmp_path):
    handle, marker = serve.run(Stalls.bind()), tmp_path / "reconfiguring"
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, Stalls.options(user_config=str(marker)).bind())
        until(marker.exists)
        try:
            with pytest.raises(BackPressureError, match="reconfigure"):
                handle.remote().result()
            with pytest.raises(HTTPError, match="503") as caught:
                urlopen(serve.address(), timeout=60)
            caught.value.close()
        finally:
            marker.unlink()
    assert update.result().remote().result() == "new"


@pytest.mark.expects_warnings("serve.removed_setting")
def test_an_unexpected_replacement_of_replicas_is_logged_once(caplog):
    def warnings(**options):
        caplog.clear()
        serve.run(Process.options(**options).bind(), name="explained")
        return " ".join(record.message for record in caplog.records if record.levelname == "WARNING")

    assert not warnings()
    assert not warnings() + warnings(user_config={"a": 1, "b": 2})
    assert "one of its keys, was removed" in warnings(user_config={"a": 1})
    assert not warnings(user_config={"a": 1}, version="2")


def test_requests_continue_while_an_async_reconfigure_loads(tmp_path):
    serve.run(Loads.bind())
    marker = tmp_path / "loading"
    with ThreadPoolExecutor() as threads:
        update = threads.submit(serve.run, Loads.options(user_config=str(marker)).bind())
        until(marker.exists)
        try:
            assert responses("default", "/") == {'["old"]'}
        finally:
            marker.unlink()
    assert update.result().remote().result() == ["new"]


def test_serving_does_not_change_the_global_random_state():
    before = random.getstate()
    serve.run(Process.bind()).remote().result()
    assert random.getstate() == before


@pytest.mark.parametrize("fails", [False, True])
def test_the_lifespan_runs_in_a_replica_without_a_route(fails, tmp_path):
    from starlette.applications import Starlette

    log = tmp_path / "log"

    @contextlib.asynccontextmanager
    async def lifespan(app):
        log.write_text("started")
        assert not fails
        yield
        log.write_text("stopped")

    @serve.deployment(graceful_shutdown_wait_loop_s=0.1)
    @serve.ingress(Starlette(lifespan=lifespan))
    class Reader:
        def read(self):
            return log.read_text()

    assert serve.run(Reader.bind(), name="unrouted", route_prefix=None).read.remote().result() == "started"
    serve.delete("unrouted")
    until(lambda: log.read_text() == ("started" if fails else "stopped"))
