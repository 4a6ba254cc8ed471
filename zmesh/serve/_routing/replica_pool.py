"""Load balancing over the replicas of one deployment, with queueing, retries and hedging."""

import asyncio
import os
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from concurrent import futures
from hashlib import blake2b
from typing import Any

from zmesh import runtime_context
from zmesh._api import functions as api
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    ConfigError,
    TaskCancelledError,
)
from zmesh.serve._outages import Outage
from zmesh.serve._routing import event_loop
from zmesh.serve._routing.app_table import NO_DEPLOYMENT, DeploymentEntry
from zmesh.serve._routing.hedging import HedgingPolicy
from zmesh.serve._routing.load_reports import LoadReporter
from zmesh.serve._system_actors import this_host
from zmesh.serve.exceptions import BackPressureError, DeploymentUnavailableError, RetiredError

REPLICA_FAILURES_MAX = 2  # a request is not retried after this many replicas died with it: it may be the cause
STREAM_BACKPRESSURE = 16  # items that a replica may produce ahead of the stream's consumer


class RunningReplica:
    """A replica, as a calling process sees it."""

    def __init__(self, tag: str, host: str, actor: Any) -> None:
        self.tag = tag
        self.is_remote = host != this_host()
        self.actor = actor
        self.ongoing = 0  # requests from this process
        self._methods: dict[str, Any] = {}  # repeated calls through one object are faster

    def method(self, name: str) -> Any:
        """Return the actor's `call` method, under the name of the user's method that it will call."""
        method = self._methods.get(name)
        if method is None:
            method = self._methods[name] = self.actor.call.options(name=self.task_name(name))
        return method

    def task_name(self, method: str) -> str:
        """Return the name under which monitoring shows the calls of one of the user's methods."""
        return f"{self.actor._description.name}.{method}"


SendRequest = Callable[[RunningReplica], Any]


class ReplicaPool:
    """The replicas of one deployment, and the queue of requests that are waiting for a free slot.

    Args:
        on_empty: Called when the last replica has died or is stopping.

    Attributes:
        loop: The only event loop that may use this object.
    """

    def __init__(self, name: str, on_empty: Callable[[], None] = lambda: None) -> None:
        self.loop = asyncio.get_running_loop()
        self.name, self._on_empty = name, on_empty
        self.replicas: dict[str, RunningReplica] = {}  # {tag: replica}
        self.settings = NO_DEPLOYMENT
        self.unavailable_reason = ""  # "" while the deployment exists
        self._failure = ""  # why requests fail instead of waiting for a replica
        self.waiting: deque[tuple[asyncio.Future[RunningReplica], str]] = deque()  # (waiter, affinity key or "")
        self.hedging: defaultdict[str, HedgingPolicy] = defaultdict(HedgingPolicy)  # by method name
        # The round-robin position starts at random. User code may seed `random` identically in every process.
        self._turn = int.from_bytes(os.urandom(2))
        self._reporter = LoadReporter(lambda: len(self.waiting), self._report)

    def update(self, settings: DeploymentEntry | None, reason: str) -> None:
        """Apply an update from the listener. If `settings` is None, the deployment is gone, and `reason` says why."""
        self.unavailable_reason = reason if settings is None else ""
        self.settings = settings or NO_DEPLOYMENT
        outage = self.settings.outage
        broken = f"is unavailable: {outage}" if outage.startswith(Outage.BROKEN) else ""
        self._failure = self.unavailable_reason or broken
        self.replicas = {
            tag: self.replicas.get(tag) or RunningReplica(tag, *replica)
            for tag, replica in self.settings.replicas.items()
        }
        self._dispatch()

    async def _acquire(self, sticky: str, *, prefer_remote: bool = False) -> RunningReplica:
        """Choose a replica for a request and take one of its slots, waiting for one if necessary.

        Raises:
            BackPressureError: `max_queued_requests` requests are already queued.
            DeploymentUnavailableError: The deployment was deleted, or cannot start.
        """
        replica = None if self.waiting else self._choose(sticky, prefer_remote=prefer_remote)
        if replica is None:
            limit = self.settings.queued_max
            if 0 <= limit <= len(self.waiting):
                raise BackPressureError(
                    f"{self.name}: all {len(self.replicas)} replicas are busy and {len(self.waiting)} requests are "
                    f"queued (max_queued_requests={limit}). Retry later, or add replicas"
                )
            if self._failure:
                raise DeploymentUnavailableError(f"{self.name} {self._failure}")
            waiter: asyncio.Future[RunningReplica] = asyncio.get_running_loop().create_future()
            self.waiting.append((waiter, sticky))
            if self.settings.scaled:
                self._reporter.changed()
            try:
                return await waiter
            except asyncio.CancelledError:
                if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                    self._release(waiter.result())
                raise
        replica.ongoing += 1
        return replica

    def _release(self, replica: RunningReplica) -> None:
        """Release the slot of a finished request."""
        replica.ongoing -= 1
        if self.waiting:
            self._dispatch()

    def _drop(self, replica: RunningReplica) -> None:
        """Remove a replica that has died or is stopping, before the listener reports it."""
        if self.replicas.get(replica.tag) is replica:
            del self.replicas[replica.tag]
            if not self.replicas:
                self._on_empty()

    def _dispatch(self) -> None:
        """Give free slots to queued requests, in order of arrival."""
        while self.waiting:
            waiter, sticky = self.waiting[0]
            if not waiter.done():
                if self._failure:
                    waiter.set_exception(DeploymentUnavailableError(f"{self.name} {self._failure}"))
                    self.waiting.popleft()
                    continue
                replica = self._choose(sticky)
                if replica is None:
                    break
                replica.ongoing += 1
                waiter.set_result(replica)
            self.waiting.popleft()

    def _choose(self, sticky: str, *, prefer_remote: bool = False) -> RunningReplica | None:
        """Return the least busy replica with a free slot, preferring this host.

        For a given affinity key, every process chooses the same replica, as long as it has a free slot.
        """
        if sticky:
            return max(
                self._with_free_slot(),
                key=lambda replica: affinity_key(sticky, replica.tag.rpartition("#")[2]),
                default=None,
            )
        candidates = [*self.replicas.values()]
        # Rotate the list to break ties. Otherwise all processes that send one request at a time would pick the first.
        if len(candidates) > 1:
            self._turn += 1
            candidates = candidates[self._turn % len(candidates) :] + candidates[: self._turn % len(candidates)]
        best, limit = None, self.settings.ongoing_max
        for replica in candidates:
            if replica.ongoing < limit and (
                best is None
                or (replica.is_remote != prefer_remote, replica.ongoing)
                < (best.is_remote != prefer_remote, best.ongoing)
            ):
                best = replica
        return best

    def _with_free_slot(self) -> list[RunningReplica]:
        limit = self.settings.ongoing_max
        return [replica for replica in self.replicas.values() if replica.ongoing < limit]

    def _report(self, count: int) -> None:
        worker_id = runtime_context.get_runtime_context().get_worker_id()
        self.settings.controller.report_load.remote(self.settings.name, worker_id, count)

    def call_nowait(self, send: SendRequest, sticky: str, *, idempotent: bool | None) -> "PendingRequest | None":
        """A fast path for `call` that needs no task, which saves two event loop iterations.

        Returns:
            None, without sending anything, if no slot is free or the caller is not in a replica's event loop.
        """
        loop = event_loop.in_replica(self.loop)
        replica = None if loop is None or self.waiting else self._choose(sticky)
        if loop is None or replica is None:
            return None
        try:
            ref = send(replica)
        except Exception:  # unpicklable arguments; the caller falls back on `call`, which reports the error
            return None
        replica.ongoing += 1
        request = PendingRequest(self, replica, ref, (send, sticky, idempotent))
        loop.give(ref, request)
        return request

    async def call(
        self,
        send: SendRequest,
        sticky: str = "",
        *,
        idempotent: bool | None = None,
        prefer_remote: bool = False,
        failed: Exception | None = None,
    ) -> Any:
        """Send a request and return its result. If the replica dies, retry on another one when that is safe.

        Args:
            send: Sends the request to the given replica.
            sticky: Requests with the same key go to the same replica.
            idempotent: The request may run twice. None uses the deployment's setting.
            prefer_remote: Prefer replicas on other hosts.
            failed: The error of a previous attempt.
        """
        deaths = self._count_death(0, failed, idempotent) if isinstance(failed, ActorError) else 0
        while True:
            replica = await self._acquire(sticky, prefer_remote=prefer_remote)
            try:
                return await send(replica)
            except RetiredError:
                self._drop(replica)
            except ActorError as error:
                self._drop(replica)
                deaths = self._count_death(deaths, error, idempotent)
            finally:
                self._release(replica)

    async def hedged(self, send: SendRequest, sticky: str, method: str) -> Any:
        """Like `call`, but also send a late request to a second replica, and cancel the slower of the two.

        Raises:
            ConfigError: The deployment is not idempotent.
        """
        if not self.unavailable_reason and not self.settings.idempotent:
            raise ConfigError(
                f"{self.name}: hedge=True may run a request twice, so the deployment needs idempotent=True"
            )
        loop, hedging = asyncio.get_running_loop(), self.hedging[method]
        tried: list[RunningReplica] = []

        def send_first(replica: RunningReplica) -> Any:
            tried.append(replica)
            return send(replica)

        started_at = loop.time()
        attempts = [loop.create_task(self.call(send_first, sticky))]
        try:
            done, _ = await asyncio.wait(attempts, timeout=hedging.begin())
            if not done:
                if tried:  # otherwise the first attempt is still queued, so no replica is free
                    attempts.append(loop.create_task(self._hedge(send, tried, hedging, attempts[0])))
                done, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
            hedging.record_latency(loop.time() - started_at)
            return min(done, key=lambda attempt: attempt.exception() is not None).result()
        finally:
            for attempt in attempts:
                attempt.cancel()

    async def _hedge(
        self, send: SendRequest, tried: list[RunningReplica], hedging: HedgingPolicy, first: "asyncio.Task[Any]"
    ) -> Any:
        """Send a request to a second replica. If none is free, or it stops, return the result of the first attempt."""
        free = [candidate for candidate in self._with_free_slot() if candidate not in tried]
        if free and not first.done() and hedging.try_hedge():
            replica = min(free, key=lambda candidate: (candidate.is_remote, candidate.ongoing))
            replica.ongoing += 1
            try:
                return await send(replica)
            except RetiredError, ActorError:
                self._drop(replica)
            finally:
                self._release(replica)
        return await first

    async def stream(
        self, send: SendRequest, sticky: str = "", *, idempotent: bool | None = None
    ) -> AsyncIterator[Any]:
        """Send a streaming request and yield its items. The arguments are those of `call`."""
        deaths, has_yielded = 0, False
        while True:
            replica = await self._acquire(sticky)
            items = None
            try:
                items = send(replica)
                async for ref in items:
                    item = await ref
                    has_yielded = True
                    yield item
                return
            except RetiredError:
                self._drop(replica)
            except ActorError as error:
                self._drop(replica)
                if has_yielded:
                    raise DeploymentUnavailableError(
                        f"{self.name}: the replica died while streaming: {error}"
                    ) from error
                deaths = self._count_death(deaths, error, idempotent)
            except asyncio.CancelledError, GeneratorExit:
                if items is not None:
                    api.cancel(items)
                raise
            finally:
                self._release(replica)

    def _count_death(self, deaths: int, error: ActorError, idempotent: bool | None) -> int:
        """Return the updated number of replicas that died with a request. Raise if it must not be retried."""
        if isinstance(error, ActorDiedError) and not error.may_have_run:
            return deaths
        if idempotent is None:
            idempotent = self.settings.idempotent
        if not idempotent or deaths + 1 >= REPLICA_FAILURES_MAX:
            raise DeploymentUnavailableError(
                f"{self.name}: the replica died while handling this request, which may have run. A deployment with "
                f"idempotent=True retries such a request once. Cause: {error}"
            ) from error
        return deaths + 1


class PendingRequest(asyncio.Future[Any]):
    """The future of a request sent by `ReplicaPool.call_nowait`. The calling replica's event loop completes it.

    Args:
        replica: The replica whose slot the request holds.
        ref: The ref of the actor call.
        retry_args: The arguments (send, sticky, idempotent) of `ReplicaPool.call`, for a retry.
    """

    __slots__ = ("_pool", "_ref", "_replica", "_retry", "_retry_args")

    def __init__(
        self, pool: ReplicaPool, replica: RunningReplica, ref: Any, retry_args: tuple[Any, str, bool | None]
    ) -> None:
        super().__init__()
        self._pool, self._replica, self._ref = pool, replica, ref
        self._retry_args: Any = retry_args
        self._retry: asyncio.Task[Any] | None = None

    def _release_slot(self) -> None:
        """Release the slot, the arguments and the ref."""
        self._ref = self._retry_args = None
        self._pool._release(self._replica)

    def set_result(self, result: Any) -> None:
        """Complete the request with the replica's result."""
        self._release_slot()
        super().set_result(result)

    def set_exception(self, exception: Any) -> None:
        """Fail the request, or retry it on another replica if this one has died or is stopping."""
        if isinstance(exception, RetiredError | ActorError):
            send, sticky, idempotent = self._retry_args
            self._pool._drop(self._replica)
            self._retry = self.get_loop().create_task(
                self._pool.call(send, sticky, idempotent=idempotent, failed=exception)
            )
            self._retry.add_done_callback(self._on_retry_done)
        else:
            self._fail(exception)
        self._release_slot()

    def _on_retry_done(self, retry: "asyncio.Task[Any]") -> None:
        """Complete this future with the outcome of its retry."""
        if retry.cancelled():
            super().cancel()
        elif (error := retry.exception()) is not None:
            self._fail(error)
        elif not self.done():
            super().set_result(retry.result())

    def _fail(self, error: BaseException) -> None:
        if not self.done():
            super().set_exception(error)
            self.exception()  # so that asyncio does not log it if nobody awaits the response

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the request, also in its replica."""
        if self._retry is not None:
            self._retry.cancel()
        elif self._ref is not None:
            api.cancel(self._ref)
            self._release_slot()
        return super().cancel(msg)


def affinity_key(model: str, replica: str) -> bytes:
    """Return the rendezvous hash by which all processes choose a replica for a model. `replica` is its tag's suffix."""
    return blake2b(f"{model} {replica}".encode()).digest()


def is_cancellation(error: BaseException) -> bool:
    """Return whether an exception means that a request was cancelled."""
    return isinstance(error, asyncio.CancelledError | futures.CancelledError | TaskCancelledError)
