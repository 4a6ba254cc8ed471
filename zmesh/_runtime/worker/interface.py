"""What a worker, its actor and the actor's event loop share, so that their imports run in one direction.

The classes that implement the protocols document their members.
"""

import contextvars
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Protocol

from zmesh import _system
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.execution import Running, WorkSpec
from zmesh._runtime.monitoring.recorder import Recorder
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.output.worker_streams import WorkerOutput
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.session.session import Session
from zmesh._runtime.worker.checkpoints import Checkpoints
from zmesh._wire.messages import END

if TYPE_CHECKING:
    from selectors import DefaultSelector

    Selector = DefaultSelector
else:
    # Look up the selector class for actor_loop.py now, before gevent's monkey-patching can remove the class.
    Selector = _system.selector_class()

# (status, value, IDs of the refs in the value, size in bytes). This is a plain tuple for speed, because every task
# creates an outcome.
Outcome = tuple[int, Any, list[bytes], int]

# If an async actor defines a method with this name, the method is called when the actor's host leaves the mesh. See
# docs/operations/clusters.md.
LEAVE = "__zmesh_leave__"

# The actor call that the current thread or asyncio task is running.
current_call: contextvars.ContextVar[Running] = contextvars.ContextVar("current_call")


def stream_ended(running: Running) -> Outcome:
    """Return the final outcome of a generator task: why it stopped, and how many items it yielded."""
    return running.stopped or END, running.items, [], 0


class WorkerInterface(Protocol):
    """The worker that hosts an actor. See main.py."""

    core: WorkerCore
    reactor: Reactor
    session: Session
    sockets: ClientSockets
    output: WorkerOutput
    recorder: Recorder
    running: Running | None
    pid: int
    begin_call: Callable[[bytes, int], None]

    @property
    def interrupted(self) -> bool: ...
    def ignore_interrupts(self) -> None: ...
    def arguments(self, running: Running) -> tuple[tuple[Any, ...], dict[str, Any]]: ...
    def packed(self, running: Running, spec: WorkSpec, value: Any) -> Outcome: ...
    def stream(self, running: Running, values: Iterator[Any]) -> Outcome: ...
    def send_item(self, running: Running, value: Any) -> None: ...
    def check_files(self, started_s: float) -> None: ...
    def pause_after(self, error: BaseException, spec: WorkSpec) -> None: ...
    def failure(self, error: BaseException, spec: WorkSpec) -> Outcome: ...


class ActorInterface(Protocol):
    """The actor that an event loop serves. See actor.py."""

    name: str
    groups: list[str]
    instance: Any
    failure: tuple[int, Any] | None
    checkpoints: Checkpoints | None

    def next_call(self, now: float) -> Running | None: ...
    def call_method(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any: ...
    def save_before_leaving(self) -> None: ...
    def exit(self, error: SystemExit) -> Outcome: ...
