"""One process's membership in a group. It uses its own torch.distributed backend, not the default process group."""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent import futures
from datetime import timedelta
from pathlib import Path
from typing import Any

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._runs import network, scratch
from zmesh.exceptions import ActorError, LocalProtocolError
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util._liveness import ACTOR_OPTIONS
from zmesh.util.collective._rendezvous import Rendezvous
from zmesh.util.collective.types import Backend
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

# How long an operation may continue after a member has died. It can still succeed if that member had done its part.
FAILURE_GRACE_S = 3.0
JOIN_RETRY_S = 0.05  # the pause between attempts to join while the previous rendezvous actor exits
NCCL_POLL_S = 0.0002
OPERATION_TIMEOUT = timedelta(seconds=network.COLLECTIVE_TIMEOUT_S)
TOKEN_BYTES = 8
SLOW_WARNING_S = 300.0  # warn about an operation that takes longer


class Group:
    """Joins a group, and waits up to `timeout_s` for its other members. See `Rendezvous` for `scope`."""

    def __init__(self, name: str, size: int, rank: int, backend: Backend, timeout_s: float, scope: bytes = b"") -> None:
        scope = scope or get_runtime_context().namespace.encode()
        self.name, self.size, self.rank, self.backend = name, size, rank, backend
        self._timeout_s, self._token = timeout_s, os.urandom(TOKEN_BYTES)
        self._resources = contextlib.ExitStack()
        self._error = ""
        self._transport: Any = None
        self._actor: Any = None
        try:
            self._join(scope)
            self._connect()
        except BaseException as error:
            self.leave(f"rank {rank} could not connect: {error!r}")
            raise

    def _join(self, scope: bytes) -> None:
        """Register with the rendezvous actor."""
        # The affinity is soft, because the node of a remote client runs no actors.
        this_node = NodeAffinitySchedulingStrategy(get_runtime_context().get_node_id(), soft=True)
        factory: Any = remote(Rendezvous).options(
            name=f"collective:{self.name}", get_if_exists=True, lifetime="detached", scheduling_strategy=this_node
        )
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                self._actor = factory.options(**ACTOR_OPTIONS).remote()
                connection = self._actor.stay.remote(self._token)
                connection.future()  # marks its error as handled
                api.get(
                    self._actor.join.remote(self._token, scope, [connection], self.rank, self.size, str(self.backend))
                )
                break
            except ActorError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(JOIN_RETRY_S)
        self._failure: futures.Future[str] = self._actor.failure.remote(self._token).future()

    def _exchange(self, step: str, value: Any) -> list[Any]:
        """Contribute a value to a step of the setup, and return the values of all ranks."""
        values: list[Any] | str = api.get(self._actor.exchange.remote(self._token, step, value, self._timeout_s))
        if isinstance(values, str):
            raise self._fail(values)
        return values

    def _connect(self) -> None:
        """Connect as the ranks of Train do: through a private file and loopback on one node, otherwise over TCP."""
        from torch import distributed

        nearest, *others = cluster.nodes()  # this process's node, unless that is a remote client's
        timeout = timedelta(seconds=self._timeout_s)
        store: Any = None
        if len(set(self._exchange("node", get_runtime_context().get_node_id()))) == 1:
            address = network.LOOPBACK
            store = distributed.FileStore(self._store_path())
        else:
            peers = [node["NodeManagerAddress"] for node in (*others, nearest) if node["Alive"]]
            address = network.local_address(nearest["NodeManagerAddress"], peers)
            if not network.is_loopback(address):
                network.require_trusted([nearest["NodeID"]], "a collective group on several hosts")
            store = None if self.rank else network.start_store_server(address, 0)
            host, port = self._exchange("store", None if self.rank else (address, store.port))[0]
            if self.rank:
                if problem := network.first_unreachable([(host, port)]):
                    raise self._fail(f"rank {self.rank} cannot connect to {problem}. Allow ephemeral TCP ports")
                store = distributed.TCPStore(host, port, timeout=timeout)
        store.set_timeout(OPERATION_TIMEOUT)
        if self.backend is Backend.NCCL:
            self._transport = distributed.ProcessGroupNCCL(store, self.rank, self.size)
        else:
            with network.gloo_on(address):
                self._transport = self._call_in_thread(
                    lambda: distributed.ProcessGroupGloo(store, self.rank, self.size, OPERATION_TIMEOUT),
                    self._timeout_s,
                )
        self._exchange("connected", None)  # rank 0 must keep the store until now

    def _store_path(self) -> str:
        """Return this rank's own link to the file that rank 0 has created for the store.

        The destructor of a FileStore opens its path, and retries until its timeout if rank 0 removes the directory
        just then.
        """
        folder = self._resources.enter_context(scratch.folder())
        path = Path(folder, "store")
        if not self.rank:
            path.touch()
        shared = Path(self._exchange("store", None if self.rank else folder)[0], "store")
        try:
            if self.rank:
                path.hardlink_to(shared)
        except OSError:  # the ranks have different file systems for temporary files
            return str(shared)
        return str(path)

    def run(self, operation: str, *arguments: Any) -> None:
        """Call a method of the torch backend, and wait for its completion."""
        if reason := self._error or self._failure_reason():
            raise self._fail(reason)
        transport = self._transport
        try:
            if self.backend is Backend.GLOO:
                # The thread holds a reference to the backend, so that `leave` does not run the backend's destructor,
                # which would block until the operation has finished.
                self._call_in_thread(lambda: getattr(transport, operation)(*arguments).wait())
            else:
                work = getattr(transport, operation)(*arguments)  # on the caller's CUDA stream
                while not work.is_completed():
                    if futures.wait([self._failure], NCCL_POLL_S).done:
                        transport.abort()
                        raise self._fail(self._failure_reason())
                work.wait()
        except BaseException as error:
            if not self._error and isinstance(error, RuntimeError):
                futures.wait(
                    [self._failure], FAILURE_GRACE_S
                )  # a broken connection is usually noticed before its cause
                raise self._fail(
                    self._failure_reason() or f"{operation} raised on rank {self.rank}: {error}"
                ) from error
            self._fail(f"{operation} raised on rank {self.rank}: {error!r}")
            raise

    def _call_in_thread(self, function: Callable[[], Any], timeout_s: float | None = None) -> Any:
        """Call a function in a thread, and abandon it if the group fails. gloo does not notice a lost host."""
        result: futures.Future[Any] = futures.Future()

        def call() -> None:
            try:
                result.set_result(function())
            except Exception as error:
                result.set_exception(error)

        threading.Thread(target=call, name="collective", daemon=True).start()
        if (
            timeout_s is None
            and not futures.wait([result, self._failure], SLOW_WARNING_S, futures.FIRST_COMPLETED).done
        ):
            warn(
                "collective.stalled",
                f"rank {self.rank} has waited {SLOW_WARNING_S:g} s for the other members of the group {self.name!r}",
            )
        futures.wait([result, self._failure], timeout_s, futures.FIRST_COMPLETED)
        if not futures.wait([result], FAILURE_GRACE_S).done:
            raise self._fail(self._failure_reason() or f"rank {self.rank} could not connect to the others in time")
        return result.result()

    def _failure_reason(self) -> str:
        """Return why the rendezvous considers the group failed, or ""."""
        if not self._failure.done():
            return ""
        error = self._failure.exception()
        return self._failure.result() if error is None else f"the host of a member has died: {error}"

    def _fail(self, reason: str) -> LocalProtocolError:
        """Make the group unusable for all members, and return the error to raise."""
        self._error = self._error or reason
        self.leave(self._error)
        return LocalProtocolError(f"the collective group {self.name!r} has failed: {self._error}")

    def leave(self, failure: str = "") -> None:
        """Close this member's connections."""
        actor, self._actor = self._actor, None
        if actor is not None:
            with contextlib.suppress(ActorError):
                api.get(actor.leave.remote(self._token, failure))
        self._transport = None
        self._resources.close()
