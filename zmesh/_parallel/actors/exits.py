"""Lets an Executor's workers end in order: `shutdown` and the program's exit wait for their threads and files."""

import contextlib
import weakref
from collections.abc import Callable
from typing import Any

from zmesh._api import functions as api
from zmesh._base.tracebacks import ended_by_ctrl_c
from zmesh._parallel.actors.proxy import WorkerProxy
from zmesh._parallel.calls import Settings
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values.main_module import is_worker
from zmesh._wire.messages import PENDING
from zmesh.exceptions import MeshError

_all: "weakref.WeakSet[Exits]" = weakref.WeakSet()


class Exits:
    """The workers of one executor that are ending. Its methods are called under the engine's lock, except `wait`.

    Args:
        end_idle: A method of the engine that calls `begin` for its idle workers.
    """

    def __init__(self, end_idle: Callable[[], None], settings: Settings) -> None:
        self.end_idle = weakref.WeakMethod(end_idle)
        self.settings = settings
        self._ending: list[ObjectRef[Any]] = []
        _all.add(self)

    def begin(self, worker: WorkerProxy) -> None:
        """Have a worker end, which gets no further calls."""
        with contextlib.suppress(MeshError):  # zmesh was shut down, or this is a forked child
            if (ref := worker.finish()) is not None:
                self._ending = [*(other for other in self._ending if other._entry.status == PENDING), ref]

    def wait(self) -> None:
        """Wait until the workers have ended."""
        for ref in self._ending:
            with contextlib.suppress(MeshError):  # it has died
                api.get(ref)


def wait_at_exit() -> None:
    """Have the program wait for the workers of all executors before its session ends."""
    session = get_current()
    if session is not None and not is_worker() and _end_all not in session.ending:
        session.ending.append(_end_all)


def _end_all() -> None:
    if ended_by_ctrl_c():
        return
    awaited = [exits for exits in _all if exits.settings.awaits_workers]
    for exits in awaited:
        if (end_idle := exits.end_idle()) is not None:
            end_idle()
    for exits in awaited:
        exits.wait()
