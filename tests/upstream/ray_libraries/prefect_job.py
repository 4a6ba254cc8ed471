"""prefect-ray: a flow with `map`, a dependent task and `as_completed`. The serial path is one thread."""

import os

os.environ |= {"DO_NOT_TRACK": "1", "PREFECT_SERVER_ANALYTICS_ENABLED": "false"}
os.environ |= {"PREFECT_API_URL": "http://127.0.0.1:4200/api"}  # in the job's own network namespace

import socket
import subprocess
import time

from job import PARALLEL, finish, size, start_ray
from prefect import flow, task
from prefect.futures import as_completed
from prefect.task_runners import ThreadPoolTaskRunner
from prefect_ray import RayTaskRunner


@task
def square(value):
    return value * value


@task
def total(values):
    return sum(values)


@flow(task_runner=RayTaskRunner() if PARALLEL else ThreadPoolTaskRunner(max_workers=1))
def squares(count):
    futures = square.map(range(count))
    return [total.submit(futures).result(), sorted(future.result() for future in as_completed(futures))]


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", 4200)) == 0


server = subprocess.Popen(["prefect", "server", "start", "--host", "127.0.0.1", "--no-services", "--no-ui"])
start_ray()
while not is_listening():
    assert server.poll() is None
    time.sleep(0.1)
finish(squares(size(6, 200)))
