"""The effects of Serve's options that the tests of its features leave out."""

import asyncio
import http.client
import json
import logging
import os
import time
from contextlib import closing

import pytest

import zmesh
from tests.options.effects import each_matters
from tests.processes import gone
from tests.until import until
from zmesh import serve
from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve.config import AutoscalingConfig
from zmesh.serve.exceptions import DeploymentUnavailableError


@pytest.fixture
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield
        serve.shutdown()


def connect():
    return closing(http.client.HTTPConnection(serve.address().split("/")[2], timeout=60))


def test_scaling_steps():
    def steps(config):
        scaler = Autoscaler(config)
        scaler.record("replica", 20)
        return scaler.desired(2, 0), scaler.desired(20, 1)

    each_matters(
        lambda **o: steps(AutoscalingConfig(max_replicas=20, upscale_delay_s=0, downscale_delay_s=0, **o)),
        upscaling_factor=0.5,
        downscaling_factor=0.5,
        target_ongoing_requests=4,
        min_replicas=12,
    )


def test_batches():
    def sizes(delay_s=0, **options):
        @serve.batch(max_batch_size=2, **options)
        async def size(items):
            return [len(items)] * len(items)

        async def late():
            await asyncio.sleep(delay_s)
            return await size(2)

        async def both():
            return await asyncio.gather(size(2), late())

        return asyncio.run(both())

    assert sizes(0.2, batch_wait_timeout_s=60) == [2, 2]
    assert sizes(batch_wait_timeout_s=60, batch_size_fn=sum) == [1, 1]


@pytest.mark.slow
def test_http_and_logging(mesh, tmp_path):
    async def application(request):
        logging.getLogger("zmesh.serve").debug("called")
        await asyncio.sleep(int(request.query_params["sleep"]))
        return request.scope["root_path"]

    serve.start({"port": 0, "root_path": "/proxy", "request_timeout_s": 3, "keep_alive_timeout_s": 2})
    logs = {"logs_dir": str(tmp_path), "encoding": "JSON", "additional_log_standard_attrs": ["funcName"]}
    serve.run(application, logging_config=logs | {"log_level": "DEBUG"})
    with connect() as client:
        client.request("GET", "/?sleep=0")
        assert client.getresponse().read() == b"/proxy"
        assert client.sock.recv(1) == b""  # by default, the client would time out first
    with connect() as client:
        client.request("GET", "/?sleep=100")
        assert client.getresponse().status == 408
    (log,) = tmp_path.iterdir()
    assert "application" in [json.loads(line)["funcName"] for line in log.read_text().splitlines()]


@pytest.mark.slow
def test_backpressure(mesh, tmp_path):
    @serve.deployment(
        max_ongoing_requests=1, max_queued_requests=0, backpressure_config={"status_code": 429, "retry_after_s": 7}
    )
    async def blocked(request):
        (tmp_path / "started").touch()
        await asyncio.sleep(100)

    serve.start({"port": 0})
    serve.run(blocked.bind())
    with connect() as first, connect() as second:
        first.request("GET", "/")
        until((tmp_path / "started").exists)
        second.request("GET", "/")
        response = second.getresponse()
        assert (response.status, response.headers["retry-after"]) == (429, "7")


@pytest.mark.slow
def test_the_start_and_end_of_replicas(mesh, tmp_path):
    @serve.deployment
    async def sleeper(seconds):
        (tmp_path / str(seconds)).touch()
        await asyncio.sleep(seconds)
        return serve.get_replica_context().world_size, os.getpid()

    serve.start({"port": 0})
    scaling = {"initial_replicas": 2, "max_replicas": 3}
    handle = serve.run(sleeper.options(autoscaling_config=scaling, graceful_shutdown_timeout_s=0.1).bind())
    assert handle.remote(0).result()[0] == 2
    response = handle.remote(18)  # the default timeout would let it finish
    until((tmp_path / "18").exists)
    serve.delete("default")
    with pytest.raises(DeploymentUnavailableError):
        response.result()

    lingering = sleeper.options(graceful_shutdown_wait_loop_s=6).bind()
    _, pid = serve.run(lingering).remote(0).result()
    began = time.monotonic()
    serve.run(lingering)
    until(lambda: gone(pid))
    assert time.monotonic() - began >= 6
