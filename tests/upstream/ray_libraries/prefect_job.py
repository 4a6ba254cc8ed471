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
def factorize(number):
    return number, [divisor for divisor in range(2, number) if number % divisor == 0]


@task
def twin_primes(factorized):
    primes = {number for number, divisors in factorized if not divisors}
    return [[prime, prime + 2] for prime in sorted(primes) if prime + 2 in primes]


@flow(task_runner=RayTaskRunner() if PARALLEL else ThreadPoolTaskRunner(max_workers=1))
def survey(numbers):
    futures = factorize.map(numbers)
    twins = twin_primes.submit(futures).result()
    return {"twins": twins, "divisors": dict(future.result() for future in as_completed(futures))}


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", 4200)) == 0


server = subprocess.Popen(["prefect", "server", "start", "--host", "127.0.0.1", "--no-services", "--no-ui"])
start_ray()
while not is_listening():
    assert server.poll() is None
    time.sleep(0.1)
finish(survey(list(range(100, size(106, 300)))))
