"""Gives the futures of a pool's calls the outcomes of their actor calls."""

from typing import Any

from zmesh._api import functions as api
from zmesh._api.failing_hosts import HostHealth
from zmesh._parallel.actors.proxy import Batch, WorkerProxy
from zmesh._parallel.actors.worker import WorkerExit
from zmesh._parallel.calls import Call, Settings, broken_pool, with_traceback
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ActorError, RemoteTraceback, TaskCancelledError, TaskError


class Outcomes:
    """Resolves the futures of one pool, and tells the health of its hosts and its refusals about the errors."""

    def __init__(self, settings: Settings, health: HostHealth) -> None:
        self._settings, self._refusals, self._health = settings, settings.refusals, health
        self.is_killed = False

    def resolve(self, proxy: WorkerProxy, batch: Batch, ready: list[tuple[ObjectRef[Any], Call]]) -> None:
        """Resolve calls whose refs are ready. Those that did not run go to `batch.returned`. Empties the list."""
        try:
            results = api.get([ref for ref, _ in ready])
        except BaseException:  # find out which calls have failed
            results = None
        if results is None:
            batch.has_failed = True
            while ready:
                self._resolve_one(proxy, batch, *ready.pop(0))
            return
        self._health.succeeded(proxy.locate(), len(ready))
        batch.count += len(ready)
        while ready:
            ready.pop(0)[1].future.set_result(results.pop(0))

    def _resolve_one(self, proxy: WorkerProxy, batch: Batch, ref: ObjectRef[Any], call: Call) -> None:
        try:
            result = api.get(ref)
        except BaseException as error:  # to unpickle the result runs user code
            failure = self._failure(proxy, batch, ref, error)
            if failure is None:
                batch.returned.append(call)
                return
            call.future.set_exception(failure)
        else:
            self._health.succeeded(proxy.locate())
            call.future.set_result(result)
        batch.count += 1

    def _failure(
        self, proxy: WorkerProxy, batch: Batch, ref: ObjectRef[Any], error: BaseException
    ) -> BaseException | None:
        """Return the error for a call's future, or None if the call did not run and can be sent again."""
        if isinstance(error, TaskError) or isinstance(error.__cause__, RemoteTraceback):  # the call raised it
            self._health.failed(proxy.locate(), error)
            original = _original(error)
            self._refusals.add_if_refused(original)
            return original
        if isinstance(error, TaskCancelledError) and id(ref) in batch.withdrawn:  # else an argument was cancelled
            return None
        if isinstance(error, ActorError):
            batch.is_alive = False
            return self._death(proxy, batch, error)
        self._refusals.add_if_of_mesh(error)
        return error

    def _death(self, proxy: WorkerProxy, batch: Batch, error: ActorError) -> BaseException | None:
        has_started, may_have_run = proxy.worker.has_replied, getattr(error, "may_have_run", True)
        # The first call of a worker fails in any case: it may be the initializer that kills each of them.
        if has_started and not may_have_run and not self.is_killed:
            return None
        self._health.failed(proxy.worker.host, error)
        if getattr(error, "actor_init_failed", False):
            batch.broken = failure = broken_pool(f"the initializer failed: {error}", error)
            self._settings.broken = str(failure)
        else:
            failure = broken_pool(str(error), error)
        if not (has_started or may_have_run or self._settings.initializer is not None or self.is_killed):
            self._refusals.add(failure)
        return failure


def _original(error: BaseException) -> BaseException:
    """Return the exception that the call raised, with the worker's traceback as its cause."""
    cause = error.cause if isinstance(error, TaskError) else error
    if cause is None:  # it could not be pickled
        return error
    if isinstance(cause, WorkerExit):
        cause = SystemExit(*cause.args)
    return with_traceback(cause, error.__cause__)
