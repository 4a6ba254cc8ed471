"""The status reports injected failures of replicas, constructors and ports, and returns to healthy afterwards."""

import contextlib
import http.client
import os
import random
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.until import HANGS_S, until
from zmesh import serve
from zmesh.serve.exceptions import DeploymentUnavailableError

pytest.importorskip("uvicorn")
pytestmark = pytest.mark.slow

FAULTS = ("health", "crash", "exit in constructor", "scale up", "user_config at zero")
SEEDS = range(int(os.environ.get("STATUS_SEEDS", 2 * len(FAULTS))))  # raise STATUS_SEEDS for a longer run


def faulty_deployment(name, folder, **options):
    class Faulty:
        def __init__(self, downstream=None):
            (folder / f"{name}-{os.getpid()}.pid").touch()
            self.check_health()
            if (folder / f"{name}.exit").exists():
                os._exit(1)
            if (folder / f"{name}.constructor").exists():
                raise MemoryError("injected")

        def check_health(self):
            if (folder / f"{name}.health").exists():
                raise ConnectionError("injected")

        def reconfigure(self, config):
            if config == "bad":
                raise ValueError("injected")

        def __call__(self):
            return "ok"

    return serve.deployment(Faulty, name=name, health_check_period_s=0.2, graceful_shutdown_wait_loop_s=0, **options)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("mesh")) as nodes:
        nodes.start()
        nodes.await_members(nodes.start(), 2)
        yield nodes


@pytest.fixture
def hosts(nodes):
    zmesh.init("n0")
    serve.start(http_options={"port": 0})
    yield [node.id for node in nodes.all]
    serve.shutdown()
    zmesh.shutdown()


def get(host, path):
    address = zmesh.get(zmesh.get_actor(f"door-{host}", "serve").listen.remote())
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=HANGS_S)) as client:
        client.request("GET", path)
        response = client.getresponse()
        return response.status, response.read().decode()


def application():
    return serve.status().applications["default"]


def assert_healthy(hosts):
    until(lambda: (application().status, application().message) == ("RUNNING", ""))
    for host in hosts:
        until(lambda host=host: get(host, "/-/healthz") == (200, "success"))
        assert get(host, "/") == (200, "ok")


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.expects_warnings("serve.unhealthy_replica")
def test_the_status_reports_a_failure_and_the_recovery(hosts, tmp_path, seed):
    rng = random.Random(seed)
    fault, victim, replicas = FAULTS[seed % len(FAULTS)], ("Front", "Back")[seed % 2], rng.choice([1, 2])

    def run(**options):
        front, back = (
            faulty_deployment(name, tmp_path, **(options if name == victim else {})) for name in ("Front", "Back")
        )
        return serve.run(front.bind(back.bind()))

    if fault == "user_config at zero":
        scaling = {"min_replicas": 0, "initial_replicas": 0}
        run(autoscaling_config=scaling, user_config="good")
        run(autoscaling_config=scaling, user_config="bad")
        with pytest.raises(DeploymentUnavailableError, match="injected"):
            serve.get_deployment_handle(victim).remote().result(timeout_s=HANGS_S)
        assert get(rng.choice(hosts), "/")[0] == (503 if victim == "Front" else 200)
        run(autoscaling_config=scaling, user_config="good")
    elif fault == "scale up":
        run(num_replicas=replicas)
        (tmp_path / f"{victim}.constructor").touch()
        with pytest.raises(RuntimeError, match="injected"):
            run(num_replicas=replicas + rng.choice([1, 2]))
    else:
        run(num_replicas=replicas)
        marker = (
            tmp_path / f"{victim}.{'health' if fault == 'health' else 'constructor' if fault == 'crash' else 'exit'}"
        )
        marker.touch()
        for path in tmp_path.glob(f"{victim}-*.pid") if fault != "health" else ():
            os.kill(int(path.stem.partition("-")[2]), signal.SIGKILL)
        cause = "ActorDiedError" if marker.suffix == ".exit" else "injected"
        until(lambda: application().status == "UNHEALTHY" and cause in application().message)
        for host in hosts:
            until(lambda host=host: f"default/{victim}" in get(host, "/-/healthz")[1])
            assert get(host, "/-/healthz")[0] == (503 if victim == "Front" else 200)
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(get, rng.choice(hosts), "/")
            marker.unlink()
            assert waiting.result() == (200, "ok")
    assert_healthy(hosts)


def test_a_port_in_use_is_reported_and_opened_later(hosts, tmp_path):
    def start(port):
        serve.start(http_options={"port": port})

    with socket.create_server(("127.0.0.1", 0)) as other_program:
        on_second_host = zmesh.util.scheduling_strategies.NodeAffinitySchedulingStrategy(hosts[1])
        with pytest.raises(zmesh.exceptions.ConfigError, match="cannot listen"):
            zmesh.get(
                zmesh.remote(start).options(scheduling_strategy=on_second_host).remote(other_program.getsockname()[1])
            )
        serve.run(faulty_deployment("Front", tmp_path).bind())
        assert serve.status().proxies == {hosts[0]: "HEALTHY", hosts[1]: "UNHEALTHY"}
        assert "cannot listen" in application().message
    until(lambda: serve.status().proxies[hosts[1]] == "HEALTHY")
    assert_healthy(hosts)
