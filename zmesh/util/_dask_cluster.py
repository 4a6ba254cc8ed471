"""Runs the scheduler and the workers of `dask.distributed` as actors."""

import asyncio
import contextlib
import logging
import os
import tempfile
from typing import Any

import dask
from distributed import Client, Nanny, Scheduler, Security, SpecCluster, Worker
from distributed.deploy.spec import ProcessInterface

from zmesh._api import cluster, internal
from zmesh._runs.network import LOOPBACK, local_address
from zmesh.actor import kill
from zmesh.exceptions import MeshError
from zmesh.remote_function import remote
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

CLOSE_TIMEOUT_S = 10.0
_CLOSING = ("closing", "closing_gracefully", "closed")
# Their HTTP servers have no authentication. They cannot be switched off, so they get no routes.
_CONFIG: dict[str, list[str]] = {"distributed.scheduler.http.routes": [], "distributed.worker.http.routes": []}


class _Worker(Worker):  # type: ignore[misc]  # distributed has no types
    """Logs nothing once it is closing, because a heartbeat that is under way then logs a traceback."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        logging.getLogger("distributed.worker").addFilter(lambda _: self.status.name not in _CLOSING)


class DaskServer:
    """The actor of a scheduler, or of a nanny, which restarts its worker process if that dies."""

    async def start(self, scheduler: str | None, config: dict[str, Any], options: dict[str, Any]) -> str:
        """Start a worker for the scheduler at an address, or else a scheduler. Return its address."""
        dask.config.update(dask.config.config, config)
        dask.config.set(_CONFIG)
        if not dask.config.get("temporary-directory", None):
            # Dask's default may also exist on the program's machine, and is then refused here. A hidden name never is.
            dask.config.set({"temporary-directory": f"{tempfile.gettempdir()}/.zmesh-dask-{os.getuid()}"})
        logging.getLogger("distributed").setLevel(logging.WARNING)
        own, *peers = (node["NodeManagerAddress"] for node in await asyncio.to_thread(cluster.nodes))
        host = local_address(own, peers)
        options |= {"host": host, "port": 0, "protocol": "tls", "dashboard_address": f"{LOOPBACK}:0"}
        if scheduler:
            self._server = await Nanny(scheduler, worker_class=_Worker, silence_logs=logging.WARNING, **options)
        else:
            self._server = await Scheduler(**options)
        return str(self._server.address)

    async def close(self) -> None:
        """Stop the server in order."""
        await self._server.close()


class _Server(ProcessInterface):  # type: ignore[misc]
    """What the cluster has of a DaskServer."""

    def __init__(self, scheduler: str | None = None, **options: Any) -> None:
        super().__init__()
        self._scheduler, self._options = scheduler, options
        self._actor: Any = None
        self.node = ""

    async def start(self) -> None:
        """Start the actor. The scheduler needs a host that the workers can reach, which a remote client is not."""
        slots = sorted((n / cpus, node) for node, cpus in internal.node_cpus().items() for n in range(int(cpus)))
        number = self._options.get("name", 0)
        strategy = NodeAffinitySchedulingStrategy(slots[number % len(slots)][1], soft=True) if slots else "SPREAD"
        factory: Any = remote(type(f"{internal.DASK_TASK}Server", (DaskServer,), {}))  # its prints get no prefix
        self._actor = factory.options(num_cpus=0, scheduling_strategy=strategy).remote()
        self.address = await self._actor.start.remote(self._scheduler, dask.config.config, self._options)
        self.node = internal.node_of_actor(self._actor)
        await super().start()

    async def close(self) -> None:
        """Stop the server and its actor."""
        if self._actor is not None:
            with contextlib.suppress(MeshError, TimeoutError):  # its host or the session has gone
                await asyncio.wait_for(self._actor.close.remote(), CLOSE_TIMEOUT_S)
            with contextlib.suppress(MeshError):
                kill(self._actor)
        self._actor = None
        await super().close()


class Cluster(SpecCluster):  # type: ignore[misc]
    """A cluster for `dask.distributed.Client` whose scheduler and workers are actors, connected by TLS.

    It ends with `close`, its `with` block, or the program. Like a pool's, its workers reserve no CPUs.

    Args:
        n_workers: Number of workers. Default: enough to give each CPU of the mesh one thread.
        threads_per_worker: Number of tasks that each worker runs at once. Default: 1.
        memory_limit: As for a `distributed.Worker`. "auto" is its threads' share of its host's memory.
        options: Passed to `distributed.SpecCluster`, such as `asynchronous`.
    """

    __module__ = "zmesh.util.dask"

    def __init__(
        self,
        n_workers: int | None = None,
        threads_per_worker: int | None = None,
        memory_limit: int | float | str | None = "auto",
        **options: Any,
    ) -> None:
        threads, security = threads_per_worker or 1, Security.temporary()
        cpus = int(sum(internal.node_cpus().values()))
        count = max(1, cpus // threads) if n_workers is None else n_workers
        worker = {"cls": _Server, "options": {"security": security, "nthreads": threads, "memory_limit": memory_limit}}
        scheduler = {"cls": _Server, "options": {"security": security, "dashboard": False}}
        super().__init__(dict.fromkeys(range(count), worker), scheduler, worker, security=security, **options)
        internal.before_exit(self._close_at_exit)

    def _close_at_exit(self) -> None:
        """Dask's own exit handlers may run only after the actors have gone."""
        if self.status.name == "running" and not self.asynchronous:
            for client in [client for client in Client._instances if client.cluster is self]:
                client.close()
            self.close()
