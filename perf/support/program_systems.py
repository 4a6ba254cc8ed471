"""Starts zmesh, Ray or Dask for program_suite.py, behind the names of Ray."""

import contextlib
import importlib
import logging
import uuid
from collections.abc import Callable, Iterator
from typing import Any

from perf.support.clusters import CLUSTERS

WORKERS = 2  # in all
OPT_IN = "Opt-in:"  # starts the title of a row in which only zmesh leaves its defaults
STORE_BYTES = 4_000_000_000


class DaskFunction:
    """A function that a Dask client submits. Requests for CPUs and memory become worker resources."""

    def __init__(self, client: Any, function: Callable[..., Any], **options: Any) -> None:
        self._client, self._function, self._options = client, function, options

    def options(self, name: str = "", **resources: float) -> "DaskFunction":
        """Return a copy with these options."""
        key = f"{name}-{uuid.uuid4().hex}" if name else None
        return DaskFunction(self._client, self._function, key=key, resources=resources or None)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit a call."""
        return self._client.submit(self._function, *args, pure=False, **self._options, **kwargs)


class Dask:
    """The futures interface of Dask."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.get = client.gather

    def remote(self, function: Callable[..., Any]) -> DaskFunction:
        """Wrap a function."""
        return DaskFunction(self._client, function)

    def put(self, value: Any) -> Any:
        """Send a value to a worker."""
        return self._client.scatter([value], hash=False)[0]

    def wait(self, futures: list[Any]) -> tuple[list[Any], list[Any]]:
        """Wait for at least one future."""
        import distributed

        done, pending = distributed.wait(futures, return_when="FIRST_COMPLETED")
        return list(done), list(pending)


@contextlib.contextmanager
def start(system: str, hosts: int) -> Iterator[Any]:
    """Start WORKERS workers, divided among nodes that talk over TCP. Those of Dask always do."""
    if system == "dask":
        from distributed import Client

        options = {"resources": {"num_cpus": 1, "memory": 1e9}, "dashboard_address": None, "host": "127.0.0.1"}
        with Client(n_workers=WORKERS, threads_per_worker=1, silence_logs=logging.CRITICAL, **options) as client:
            yield Dask(client)
        return
    api = importlib.import_module(system)
    importlib.import_module(f"{system}.dag")
    if hosts > 1:
        cluster = CLUSTERS[system](hosts, WORKERS // hosts, STORE_BYTES)
    else:
        quiet = {"include_dashboard": False, "logging_level": "ERROR"} if system == "ray" else {}
        cluster = api.init("local", num_cpus=WORKERS, object_store_memory=STORE_BYTES, **quiet)
    with cluster:
        yield api
