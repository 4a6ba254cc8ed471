"""Lets libraries keep calls away from a broken host, by the rules for tasks. See _core/tasks/host_failures.py."""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.tasks.quick_failures import QuickFailures
from zmesh._runtime.session.session import get_current
from zmesh._wire.errors import error_line
from zmesh.exceptions import MeshError, TaskError

UNKNOWN_HOST = "00"  # stands for the host of a worker that is starting, which may be a working one
STARTING_S = 30.0  # for this long, such a worker counts as running a call. It may never get its resources


def _summary(error: BaseException | str) -> str:
    if isinstance(error, str):
        return error
    error = error.cause if isinstance(error, TaskError) and error.cause is not None else error
    try:
        return error_line(type(error).__name__, str(error))
    except Exception:  # `__str__` is user code
        return type(error).__name__


def report_caught(error: BaseException | str) -> None:
    """In a task, say that its work has failed although it will return normally."""
    session: Any = get_current()
    if hasattr(session, "worker"):
        session.worker.record_as_failed(error)
    if session is not None and hasattr(session.core, "thief") and len(session.core.victim.totals) > 1:
        reason = _summary(error)
        with session.reactor.turn():
            if not session.core.server.groups:
                session.core.thief.report_failure(reason, started=True, is_caught=True)


def retry_elsewhere(failed: Any, retries_left: float) -> None:
    """Make the next call of a function avoid the host of one that has called `report_caught`.

    Args:
        failed: The ObjectRef or generator of that call.
        retries_left: Including the next call.
    """
    task = failed._task if hasattr(failed, "_task") else failed._entry
    with failed._session.reactor.turn():
        failed._session.core.host_failures.retry_elsewhere(task, retries_left)


class HostHealth:
    """Decides which hosts get no calls from a library that chooses hosts itself. Thread-safe.

    Args:
        name: What fails, as the subject of a sentence.
        hosts, running: Return the IDs of the nodes that have workers, and of those that run calls now. Any thread may
            call them, and they must not take locks.
    """

    def __init__(self, name: str, hosts: Callable[[], Iterable[str]], running: Callable[[], Iterable[str]]) -> None:
        self._name, self._hosts, self._running = name, hosts, running
        self._reactor: Any = None
        self._errors: QuickFailures | None = None  # created by the first error, so that other runs pay nothing

    def failed(self, node: str, error: BaseException | str) -> None:
        """Record that a call has failed."""
        session = get_current()
        if session is None or not node or len(session.core.victim.totals) < 2:
            return
        reason, core = _summary(error), session.core
        with contextlib.suppress(MeshError), session.reactor.turn(poll=False) as now:
            if self._errors is None or self._reactor is not session.reactor:
                self._reactor = session.reactor
                self._errors = QuickFailures(
                    self._name, core.effects, core.timers, hosts=_as_ids(self._hosts), running=_as_ids(self._running)
                )
            self._errors.failed(bytes.fromhex(node), reason, now)

    def succeeded(self, node: str, count: int = 1) -> None:
        """Record that calls have returned."""
        if self._errors is not None and node and count:
            with contextlib.suppress(MeshError), self._reactor.turn(poll=False) as now:
                self._errors.succeeded(bytes.fromhex(node), now, count)

    def is_suspect(self, node: str) -> bool:
        """Return whether the last call on a node failed, so that it should get no batches."""
        return self._errors is not None and bytes.fromhex(node) in self._errors.suspects

    def avoided(self) -> list[str]:
        """Return the nodes that should get no call now."""
        if self._errors is not None and self._errors.suspects:
            with self._reactor.lock:
                return [node.hex() for node in self._errors.avoided()]
        return []


def _as_ids(nodes: Callable[[], Iterable[str]]) -> Callable[[], list[bytes]]:
    return lambda: [bytes.fromhex(node) for node in nodes() if node]
