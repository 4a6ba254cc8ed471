"""The session of local mode, `init(local=True)`, in which the driver's own thread runs all tasks."""

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from time import monotonic, sleep
from typing import Any

from zmesh._base.log import warn
from zmesh._core import effects as fx
from zmesh._core.records import Entry, Spec, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.shapes import add_to
from zmesh._core.timers import Timers
from zmesh._options.limits import STREAMING, own_namespace
from zmesh._runtime.connect.shutdown import end_work
from zmesh._runtime.host import interrupts
from zmesh._runtime.host.processes import describe_status
from zmesh._runtime.local.environments import LocalEnvironments
from zmesh._runtime.local.mesh import NODE, LocalClient, LocalLinks, LocalMesh
from zmesh._runtime.local.worker import LocalWorker, Program
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.session.actors import Actors
from zmesh._runtime.session.detached import Detached
from zmesh._runtime.session.futures import Futures, settle
from zmesh._runtime.session.groups import Groups
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session, set_current, unset_current
from zmesh._runtime.session.settings import Settings
from zmesh._runtime.session.streams import Streams
from zmesh._runtime.session.tasks import Tasks
from zmesh._runtime.session.values import Values
from zmesh._runtime.store.client import Store
from zmesh._runtime.worker.forkserver import WorkerStart
from zmesh._wire.ids import local_peer
from zmesh._wire.messages import Hello
from zmesh.exceptions import LocalProtocolError, TaskError

# How often a blocked driver checks for work while waiting for a timeout to expire or for another thread to act.
POLL_INTERVAL_S = 0.001
STUCK_S = 2.0  # a wait that can never finish raises an error after this time
AHEAD_MAX = 100  # a generator task pauses after this many unread items, because it may be infinite


class LocalReactor(Reactor):
    """The reactor of local mode, which runs pending tasks in whichever thread calls zmesh."""

    sockets: LocalLinks
    _pumped_by = 0  # the thread that must run the pending tasks

    def send_out(self, now: float) -> None:
        """Send pending messages by calling `pump`."""
        self.pump(now)

    def pump(self, now: float, *, everything: bool = True, single_frame: bool = False, some: bool = False) -> None:
        """See Reactor.pump. Pending tasks run as soon as this thread has released the lock."""
        super().pump(now)
        self.deferred, self._pumped_by = True, self.lock.holder

    def run_deferred(self) -> None:
        """See Reactor.run_deferred. Also run the pending tasks."""
        super().run_deferred()
        if self._pumped_by == threading.get_ident():
            self._pumped_by = 0
            self.sockets.mesh.run()

    def wait(
        self,
        waiter: Waiter,
        deadline: float | None,
        *,
        in_task: bool = False,
        prepare: Callable[[], None] | None = None,
    ) -> bool:
        """Run pending tasks until the waiter is satisfied. See Reactor.wait."""
        if prepare is not None:
            with self.lock:
                prepare()
        mesh = self.sockets.mesh
        if not mesh.entered:
            # Before waiting, also run the work that this wait does not depend on, such as an actor's shutdown. No other
            # thread would run it.
            mesh.run()
        progress_s = monotonic()
        while True:
            self.check_usable()
            mesh.run_until_idle()
            if waiter.condition is not None and not waiter.satisfied:
                with self.lock:
                    waiter.satisfied = waiter.condition()
            if waiter.satisfied:
                return True
            if mesh.step():
                progress_s = monotonic()
            elif not mesh.may_wait or (deadline is not None and monotonic() >= deadline):
                return False
            elif deadline is None and monotonic() - progress_s >= STUCK_S and mesh.is_stuck():
                names = ", ".join(dict.fromkeys(task.spec.name for task in self.core.unresolved.all()))
                text = "this would wait forever: in init(local=True) tasks run in this thread, and none can continue"
                raise LocalProtocolError(f"{text}. Unfinished tasks: {names or 'none'}")
            else:
                sleep(POLL_INTERVAL_S)


class LocalSession(Session):
    """The `Session` of local mode, which the driver and its tasks share.

    Args:
        cpus: the number of CPUs that the node reports.
    """

    reactor: LocalReactor
    environments: LocalEnvironments
    tasks: "LocalTasks"
    values: "LocalValues"

    def __init__(self, namespace: str | None, cpus: float) -> None:
        me = local_peer(NODE, b"program\0")
        self.mesh = LocalMesh(self._new_worker, cpus)
        core = ClientCore(me, [], Timers(), describe_status)
        links = LocalLinks(me, self.mesh)
        handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.Warn: lambda effect: warn(effect.name, effect.text, key=effect.key),
            fx.UnhandledError: lambda effect: self.unseen.note(effect),
        }
        reactor = LocalReactor(core, links, handlers, None)
        information = {"node": NODE.hex(), "pid": os.getpid(), "local": True}
        namespace = namespace or own_namespace()
        store = Store("", me, lazy=True)
        super().__init__(core, reactor, lambda: store, me, information, namespace=namespace)
        self.values = LocalValues(self)
        self.tasks = LocalTasks(self)
        self.environments = LocalEnvironments(self, {}, remote_workers=False)
        self.groups = LocalGroups(self)
        self.actors = Actors(self, namespace, LocalDetached)
        self.futures = LocalFutures(self)
        self.streams = LocalStreams(self)
        interrupts.wrap_handlers()
        self.mesh.join(me, LocalClient(links, reactor))
        core.effects.append(fx.Send(core.node, Hello("driver", os.getpid(), {"namespace": namespace})))
        self.mesh.run_until_idle()
        set_current(self)

    def _new_worker(self, start: WorkerStart, links: LocalLinks) -> LocalWorker:
        return LocalWorker(Program(self, self.environments, self.tasks.loaded, self.values.failed), start, links)

    @property
    def worker(self) -> LocalWorker | None:
        """The worker whose user code is currently running, or None."""
        return self.mesh.entered[-1] if self.mesh.entered else None

    def in_actor(self) -> Any:
        """Return the actor whose code is currently running, or None."""
        return None if self.worker is None else self.worker.actor

    def in_task_thread(self) -> None:
        """Do nothing: in local mode, `LocalMesh.step` releases the CPUs of blocked tasks."""

    def own_handle(self) -> Entry:
        """Return the object table entry for a new handle to the actor whose code is currently running."""
        oid = self.in_actor().id
        actor = self.core.actors.known.get(oid)
        if actor is None or actor.own is None:
            return self.values.borrow(oid)
        actor.own.refs += 1
        return actor.own

    def drive[T](self, future: "Future[T]") -> "Future[T]":
        """Run pending tasks so that a future can complete, and return the future.

        If the driver has a running event loop, that loop keeps polling for runnable tasks until the future is done.
        """
        loop = None if self.mesh.entered else asyncio._get_running_loop()

        def poll() -> None:
            self.mesh.run()
            if loop is not None and not future.done():
                loop.call_later(POLL_INTERVAL_S, poll)

        poll()
        return future

    def shutdown(self) -> None:
        """End the mesh, without waiting for tasks that cannot continue."""
        self.mesh.stop_waiting()
        try:
            end_work(self, ())
            self.mesh.run()
        finally:
            self.close()
            self.environments.leave()
            unset_current(self)


class LocalValues(Values):
    """`Values` for local mode, which keeps every value on the heap instead of in shared memory."""

    inline_bytes_max = sys.maxsize
    _failed: tuple[Any, Any] = (None, None)  # the last failed task's pickled exception and traceback

    def failed(self, error: Any, trace: Any) -> None:
        """Record a failed task's pickled exception and traceback."""
        self._failed = error, trace

    def read(self, entry: Entry) -> Any:
        """Like `Values.read`, but the latest task exception keeps its original traceback for post-mortem debugging."""
        try:
            return super().read(entry)
        except TaskError as error:
            value, trace = self._failed
            if value != entry.value:
                raise
            self._failed = (None, None)
            raise error.with_traceback(trace) from error.__cause__

    def put(self, value: Any, replicas: int = 1, what: str = "value of put()") -> ObjectRef[Any]:
        """See Values.put. Makes no replicas, as there are no other hosts."""
        return super().put(value, what=what)


class LocalTasks(Tasks):
    """`Tasks` for local mode. Functions are not pickled, so a test's mocks and patches also apply inside tasks."""

    _session: LocalSession

    def __init__(self, session: LocalSession) -> None:
        super().__init__(session)
        self.loaded: dict[bytes, tuple[Any, Any]] = {}  # each function and the exception classes to retry, by digest

    def register(
        self,
        function: Any,
        name: str,
        shape: dict[str, int],
        num_returns: int,
        settings: Settings,
        key: Any,
        previous: Any = None,
        cache: Any = None,
    ) -> tuple[Spec, None]:
        """Register a function without pickling it, so no globals are captured."""
        session = self._session
        if num_returns == STREAMING and "actor" not in settings.options:
            settings.options.setdefault("backpressure", AHEAD_MAX)
        with session.mesh.lock, self._reactor.lock:
            digest = len(self.loaded).to_bytes(16, "big")
            self.loaded[digest] = function, settings.retry_classes
            for candidate in (shape, *settings.fallbacks):
                session.mesh.node.resources.grow(candidate)
            spec = self._core.new_spec(
                session.job, name, shape, num_returns=num_returns, digest=digest, **settings.of_spec()
            )
        return spec, None


class LocalDetached(Detached):
    """`Detached` for local mode. The driver owns detached actors itself, because they cannot outlive its process."""

    def create(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        called: tuple[str, str],
        description: bytes,
        *,
        ordered: bool,
        here: bool,
    ) -> tuple[Entry, bytes, bool]:
        """Like `Detached.create`. The actor stays alive after its last handle is deleted."""
        del here
        actors = self._session.actors
        handle = actors.prepare(spec, args, kwargs, name=spec.name, ordered=ordered)
        entry, known, is_new = actors.start_named(handle, called, description)
        if is_new:
            self._session.core.actors.keep(handle)
        return entry, known, is_new


class LocalGroups(Groups):
    """Placement groups in local mode."""

    _session: LocalSession

    def create(self, name: str, strategy: str, bundles: list[dict[str, int]], **lifetime: bool) -> bytes:
        """See Groups.create. Adds the resources of the group to the node first."""
        total: dict[str, int] = {}
        for bundle in bundles:
            add_to(total, bundle)
        self._session.mesh.node.resources.grow(total)
        return super().create(name, strategy, bundles, **lifetime)


class LocalFutures(Futures):
    """`Futures` for local mode. Futures are completed by the thread that runs the tasks."""

    _session: LocalSession

    def of(self, ref: ObjectRef[Any], *, read: bool = True) -> "Future[Any]":
        """Like `Futures.of`, but also run pending tasks so that the future can complete."""
        return self._session.drive(super().of(ref, read=read))

    def settle_later(self, future: "Future[Any]", action: Callable[[], Any]) -> None:
        """Schedule a future to be completed after the lock is released."""
        self._session.mesh.later.append(lambda: settle(future, action))


class LocalStreams(Streams):
    """Reads the results of generator tasks in local mode."""

    _session: LocalSession

    def item_future(self, task: Task, index: int) -> "Future[Entry | None]":
        """Like `Streams.item_future`, but also run pending tasks so that the future can complete."""
        return self._session.drive(super().item_future(task, index))
