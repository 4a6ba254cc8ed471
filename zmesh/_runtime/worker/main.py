"""The main loop of a worker process.

The main thread runs tasks and handles messages. While a task is running, a background thread handles the messages.

_core/roles/worker.py decides which task is next, when results are sent and which unstarted tasks are returned to their
owner. This module calls the user code. If user code crashes, only this process dies. The forkserver reports the death,
and the node notifies the tasks' owners.
"""

import contextlib
import errno
import os
import pickle
import signal
import socket
import sys
import threading
from _thread import get_ident  # imported by name, so gevent's monkey-patching cannot replace it
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic, process_time
from types import FrameType
from typing import Any

from zmesh._base.files import aws
from zmesh._base.log import set_route, warn
from zmesh._base.own_work import OWN, is_own_work
from zmesh._base.tracebacks import as_refusal
from zmesh._core import effects as fx

# Unused here, but imported now so that the forkserver loads it once for all workers.
from zmesh._core.monitoring import client_reports  # noqa: F401
from zmesh._core.monitoring.process_calls import ProcessCalls
from zmesh._core.records import Entry
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.shapes import outside_group
from zmesh._core.tasks.execution import Running, WorkSpec
from zmesh._core.timers import Timers
from zmesh._runtime.files import missing
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.host import gpus, interrupts, stacks, trace
from zmesh._runtime.host.processes import describe_status
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.monitoring import actor_reports, series
from zmesh._runtime.monitoring.debugger import Debugger, as_bdb_quit, trim_bdb_frames
from zmesh._runtime.monitoring.profiler import Profiler
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.output.detached_log import DetachedLog
from zmesh._runtime.output.worker_streams import WorkerOutput

# Some of these are also imported only so that the forkserver loads them for all workers.
from zmesh._runtime.program import generators, loggers, preload, ray_mode, state, wrapped_functions  # noqa: F401
from zmesh._runtime.program.package_versions import Difference, ImportWatch
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.reactor.warning_routes import WorkerRoute
from zmesh._runtime.session import session
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session
from zmesh._runtime.share.worker import shared
from zmesh._runtime.store.client import Store
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import (
    change_detection,
    definitions,
    main_module,
    pool_globals,
    task_errors,
)
from zmesh._runtime.values.errors import TaskInterrupt
from zmesh._runtime.values.snapshots import check_result, postponed
from zmesh._runtime.values.spawn import install_main
from zmesh._runtime.values.state import TASK
from zmesh._runtime.worker import exit_handlers, host_errors, returned_paths
from zmesh._runtime.worker.actor import ActorProcess
from zmesh._runtime.worker.environments import Environment
from zmesh._runtime.worker.forkserver import WorkerStart
from zmesh._runtime.worker.held_results import HeldResults
from zmesh._runtime.worker.interface import Outcome, stream_ended
from zmesh._runtime.worker.loaded_functions import Loaded, LoadedFunctions
from zmesh._runtime.worker.package_fetch import fetch_in_child
from zmesh._runtime.worker.task_arguments import ArgumentLost, TaskArguments
from zmesh._runtime.worker.thread_tasks import ThreadTasks
from zmesh._system import CANCEL_SIGNAL
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.messages import (
    CANCELLED,
    ERROR,
    FAILED,
    INLINE,
    LOST,
    MANY,
    PENDING,
    RETRYABLE,
    UNIT,
    Attach,
    FilesRequest,
    Hello,
)
from zmesh._wire.messages.nodes import PackageVersions
from zmesh._wire.specs import program_of
from zmesh.exceptions import MeshError

# A cancellation waits for a running import or finalizer to finish. It waits at most this long, because importing a
# module may run a whole program, and a finalizer may block.
DEFER_MAX_S = 10.0
# The cancellation signal is repeated until it has interrupted the task. The interval grows, because C code may restart
# its timeout after each signal.
RESEND_MIN_S = 0.02
RESEND_BACKOFF = 1.25

AttemptID = tuple[PeerID, int, int]  # (owner, seq, attempt)


class Worker:
    """The main loop of a worker process.

    The forkserver constructs one instance before it forks, so that all workers of a node share the instance's memory.
    Each worker then calls `begin` to set its own ID.

    Args:
        node: PeerID of the node.
    """

    actor_class = ActorProcess
    has_terminal = False  # whether tasks can use the driver's terminal

    def __init__(self, node: PeerID, run_dir: RunDir, sockets: ClientSockets) -> None:
        # The classes and functions from the driver's script that are currently active. They were pickled with the last
        # task's function.
        self._definitions: definitions.Definitions | None = None
        self._in_user_code: AttemptID | None = None  # the running task attempt; set only while it can be interrupted
        self._interrupt: AttemptID | None = None  # the task attempt whose cancellation has been requested
        self._must_raise = False  # whether the signal handler has yet to raise the exception for `_interrupt`
        self._defer_until = 0.0  # until this time, a cancellation waits for an import or a finalizer to finish
        self._exiting = False
        self._held: HeldResults | None = None  # only if shared directories are mounted
        self._imports: ImportWatch | None = None  # only if the mesh has several hosts
        self._checks_host = False  # whether `_check_host` has anything to check
        self.gpus = gpus.Allocation(ray_mode.has_semantics)
        self._gpu_indexes: list[int] | None = None  # as in the last Attach message
        self.running: Running | None = None
        self.actor: ActorProcess | None = None
        self._thread_tasks: ThreadTasks | None = None
        self._labelled_spec: WorkSpec | None = None  # the function whose name is in this worker's status record
        self._entered_spec: WorkSpec | None = None  # the function whose runtime environment is currently set up
        self._changes = change_detection.changes()  # detects when user code changes the directory or import path
        core = WorkerCore(node, trace.effects("worker"), Timers(), describe_status, self._attached, process_time)
        self.core = trace.follow(core, "worker")
        self.output = WorkerOutput(self.core.writers)
        self.debugger = Debugger()
        self.directory = run_dir.path
        self._detached_log = DetachedLog(run_dir.path)
        self.sockets = sockets
        self.store = Store(run_dir.segments_socket(), lazy=True)

        def show(effect: fx.Show) -> None:
            """Log the output of the detached actors that this worker owns."""
            self._detached_log.show(effect)
            self.core.output.shown(effect)

        handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.Recycle: lambda effect: self.session.recycle(effect),
            fx.UnmapSegments: lambda effect: self.store.unmap(effect.segments),
            fx.Interrupt: self._interrupt_task,
            fx.Exit: self._exit,
            fx.FenceFiles: lambda effect: shared.fence_files(effect.version, effect.files),
            fx.Show: show,
            fx.Warn: lambda effect: warn(effect.name, effect.text, key=effect.key),
            # A worker that owns detached actors is its own job. It has no driver to print unhandled task errors, and
            # may exit before its output is read, so it logs them to a file.
            fx.UnhandledError: lambda effect: (
                self._detached_log if self.session.job == self.core.me else self.session.unseen
            ).note(effect),
        }
        self.reactor = Reactor(
            self.core, self.sockets, handlers, None, blocking=self.core.blocking, on_background=self._check_stalled
        )
        self.session: Session = WorkerSession(self)
        self._functions = LoadedFunctions(self.core, self.reactor, self.session.values, lambda spec: self._load(spec))
        self._arguments = TaskArguments(self.core, self.reactor, self.store, self.session.values)
        self.environment = Environment(self._fetch_package, lambda *asked: self.session.environments.ask_driver(*asked))
        aws.request_marker = lambda location: self._tell_driver("marker", os.fsencode(location))
        aws.is_driver_running = self._is_driver_running

    def begin(self, start: WorkerStart) -> None:
        """Assign a worker ID and a shared-memory status record to this instance. Called in the worker process."""
        self.pid = os.getpid()
        self._enter = start.boxes.start_writer(start.slot)
        self._leave = start.boxes.finish_writer(start.slot)
        self._label = start.boxes.label_writer(start.slot)
        self.begin_call = start.boxes.call_writer(start.slot)
        self.recorder = start.boxes.recorders.writer(start.slot)
        self.core.record_with(self.recorder.record)
        # In local mode (the only case with a terminal), the worker runs in the driver's process, which must not get
        # these process-wide hooks.
        if not self.has_terminal:
            series.use(self.recorder.series)
            self.debugger.install(start.peer, lambda: self._thread_task() or self.current())
            profiler = Profiler(start.peer, self.reactor, self._profiled)
            self.core.monitoring.set_process_calls(
                ProcessCalls(
                    actor_reports=actor_reports.rows,
                    debug=self.debugger.handle_query,
                    profile=profiler.start,
                    unrecorded_cpu_s=self.recorder.unrecorded_cpu_s,
                    thread_task=self._thread_task,
                )
            )
        self.core.rename(start.peer)
        self.store.begin(start.peer)

    def run(self, start: WorkerStart) -> None:
        """Connect to the node and run tasks until the node stops this worker. Called in the new process."""
        generators.reseed()
        shared.open(start.helper, [os.path.dirname(self.directory), cache_root()], self.reactor.handlers)
        if shared.is_mounted:
            self.reactor.on_message = shared.received
            self._held = HeldResults(self.reactor, os.getpid())
        stacks.start_thread()
        self.begin(start)
        self.sockets.open(start.peer)
        self._main_thread = get_ident()
        signal.signal(CANCEL_SIGNAL, self._on_interrupt)
        signal.signal(signal.SIGINT, _ignore)
        interrupts.wrap_future_handlers()
        os.register_at_fork(after_in_child=_restore_sigint)
        self.output.open()
        session.set_current(self.session)
        self.session.in_task_thread()
        self.reactor.start()
        with self.reactor.lock:
            self.core.effects.append(fx.Send(self.core.node, Hello("worker", self.pid)))
            self.reactor.pump(monotonic())
        self.work()
        if self._held is not None:
            with self.reactor.lock:
                self._held.drain()
        exit_handlers.finish()
        # Closing the session waits for the last messages to be sent. Skip that if the job has ended, because no process
        # needs them any more, unless they are warnings.
        if self.core.sent_warnings or not self.core.shutdown.job_ended:
            self.session.close(linger_ms=1000)
        self.output.linger()
        exit_handlers.exit_natively()

    def current(self) -> Running | None:
        """Return the task or actor call that the current thread is running."""
        return self.running if self.actor is None else self.actor.current()

    def shown_as_task(self, is_success: Callable[[BaseException], bool]) -> ThreadTasks:
        """See `internal.shown_as_task`."""
        assert self.actor is not None
        if self._thread_tasks is None:
            self._thread_tasks = ThreadTasks(self, self.actor.creation)
        self._thread_tasks.is_success = is_success
        return self._thread_tasks

    def _thread_task(self) -> Running | None:
        return None if self._thread_tasks is None else self._thread_tasks.running

    def _profiled(self) -> Running | None:
        """Return the task or call to which the profiler attributes this process's samples."""
        return self.running if self.actor is None else self._thread_task() or self.actor.in_main_thread

    def ignore_interrupts(self) -> None:
        """Ignore interrupts of the creation task from now on, because the actor's `__init__` has returned."""
        self._in_user_code = None

    @property
    def interrupted(self) -> bool:
        """Whether cancellation of the running task has been requested."""
        return self._interrupt is not None and self._interrupt == self._in_user_code

    # The main loop.

    def work(self) -> None:
        """Run tasks one at a time until the node stops this worker."""
        reactor, core = self.reactor, self.core
        idle = Waiter(1, idle=True)
        me = threading.get_ident()
        running: Running | None = None

        def take() -> bool:
            """Fetch the next task, and return whether the main thread should wake up. Requires the reactor's lock."""
            nonlocal running
            if running is None:
                running = core.next(monotonic())
            return running is not None or self._exiting or (core.shutdown.begun and bool(self.session.ending))

        while not self._exiting:
            if running is None:
                if core.shutdown.begun:
                    self.session.end_calls()
                idle.satisfied = False
                reactor.wait_until(idle, take)
                continue
            # Reset the start time, because on a busy host this process is often descheduled while it sends the previous
            # result. Counting that delay would make short tasks look too slow to be batched.
            running.started = monotonic()
            outcome = self._run(running)
            now = monotonic()
            with reactor.lock.raw:
                reactor.lock.holder = me
                # Unpin the shared memory of garbage-collected arguments first. Otherwise the result message would list
                # them as still in use, and releasing them would take an extra Unpin message.
                if reactor.unpinned:
                    reactor.drop_finalized()
                core.finished(*outcome, now)
                running = core.next(now)
                if core.effects:
                    reactor.send_out(now)
                reactor.lock.holder = 0

    def _check_stalled(self, now: float) -> float | None:
        due = [self.core.thief.stalled(now), self.core.server.stalled(now)]
        return min((time for time in due if time is not None), default=None)

    # Running a single task.

    def _run(self, running: Running) -> Outcome:
        """Run one task and return its outcome."""
        spec = running.spec
        self.running = running
        session, depth, group = self.session, running.depth + 1, spec.options.get("group")
        if group is not None and not group["capture"]:
            group = None
        # Skip the call in the usual case that the previous task had the same depth and placement group.
        if depth != session.depth or group is not session.group:
            session.enter(depth, group)
        if spec is not self._labelled_spec:
            self.output.switch(spec.name)
            self._labelled_spec = spec
            self._label(spec.name, not spec.options.get("once"), OWN in spec.options)
        self.output.restore()
        self._enter(running.victim, running.seq, running.attempt, spec.job, running.started)
        try:
            try:
                self._in_user_code = key = (running.victim, running.seq, running.attempt)
                if self._interrupt == key:
                    raise KeyboardInterrupt
                try:
                    return self._call(running, spec)
                except Exception as error:
                    # The error's `__str__` is user code, so serialize the error while the task can still be cancelled.
                    return self.failure(error, spec)
            except KeyboardInterrupt:
                self._in_user_code = None
                if self._interrupt == (running.victim, running.seq, running.attempt):
                    shared.dismiss_errors(is_over=True)
                    return CANCELLED, None, [], 0
                raise
        except BaseException as error:
            self._in_user_code = None
            return self.failure(error, spec)
        finally:
            self._in_user_code = self._interrupt = None
            if os.getpid() != self.pid:
                os._exit(0)  # user code has forked, and the child must not continue as this worker
            self.output.end(running)
            self._leave()
            self.running = None

    def _call(self, running: Running, spec: WorkSpec) -> Outcome:
        try:
            if shared.must_begin:
                shared.begin_task()
            if TASK.undo:
                definitions.undo()
            if spec is not self._entered_spec or self._changes.expired:
                self._enter_environment(spec)  # do this first: unpickling the function may import runtime_env modules
            loaded = self._functions.of(spec)
            function = loaded.function
            if loaded.definitions is not self._definitions:
                self._definitions = loaded.definitions
                definitions.run_with(loaded.definitions)
            plan = spec.options.get("actor")
            if plan is not None:
                definitions.forget_tasks()
            TASK.is_loading_call = True
            args, kwargs = self._arguments.read(running, loaded.refs)
            TASK.is_loading_call = False
        except ArgumentLost as lost:
            # Report the lost argument to the task's owner, which may find another copy or reconstruct the object. This
            # does not use up one of the task's retries.
            return LOST, [(lost.key, lost.segment, lost.producer)], [], 64
        except Exception as error:
            return self.failure(error, spec, started=False)
        if plan is not None:
            definitions.run_with(None)
            self.actor = self.actor_class(self, running, plan)
            return self.actor.run_until_exit(function, args, kwargs)
        if spec.num_returns == -1:
            return self.stream(running, function(*args, **kwargs))
        value = function(*args, **kwargs)
        del args, kwargs
        return self.packed(running, spec, value)

    def packed(self, running: Running, spec: WorkSpec, value: Any) -> Outcome:
        """Serialize a task's return value, and return (status, data, IDs of nested refs, size in bytes)."""
        if self._checks_host:
            self._check_host()
        if postponed:  # the value may hold refs of calls that this task has made
            check_result(None)
        if self._held is None:
            if shared.is_mounted:  # it has been guarded since
                shared.finish_task(running.started)
            return self._pack(running, spec, value)
        has_next = self.core.thief.has_queued or any(group.queue for group in self.core.server.groups.values())
        if not has_next or spec.num_returns != 1 or spec.options.get("retry"):
            ended_s = monotonic()
            shared.finish_task(running.started)
            running.started += monotonic() - ended_s  # if the wait counted, the owner would never send a next task
            return self._pack(running, spec, value)
        status, _, refs, _ = outcome = self._pack(running, spec, value)
        if status == INLINE and not refs:  # an error can replace such a result
            self._held.finish(running)
        else:
            shared.finish_task(running.started)
        return outcome

    def _pack(self, running: Running, spec: WorkSpec, value: Any) -> Outcome:
        if spec.num_returns == 1:
            plain = calls.pack_plain_value(value)
            if plain is not None and not shared.view.moved:
                return INLINE, plain, [], len(plain)
            known = pool_globals.known_to_caller()
            status, packed, nested_refs, size = self._pack_value(running, value, f"result of {spec.name}", known)
            oids = self._hold_refs(running, nested_refs)
            # The value may contain the last ref to an object, so delete the value only after calling `_hold_refs`.
            del value
            return status, packed, oids, size
        return self._pack_many(running, spec, value)

    def _pack_value(
        self, running: Running, value: Any, what: str, known: Mapping[str, Any] | None = None
    ) -> tuple[int, Any, list[Entry], int]:
        """See `Values.pack`. A caller that is a task keeps this host's paths, since it cannot use the program's."""
        environment, edit = self.environment, None
        if shared.view.moved and running.victim == environment.driver and not environment.files.is_detached:
            edit = returned_paths.restore
        return self.session.values.pack(value, what, known=known, edit=edit)

    def _load(self, spec: WorkSpec) -> Loaded:
        blob = spec.blob if type(spec.blob) is bytes else self._arguments.fetch_function(*spec.blob)

        def read() -> tuple[Any, Any]:
            function, retry = pickle.loads(blob)
            main_module.adopt(function[0] if type(function) is tuple else function, definitions.define)
            return function, retry

        # Unpickling replaces the active classes and globals of the driver's script, so the next task must activate its
        # own again.
        self._definitions = None
        ((function, retry), refs), defined = definitions.load(
            lambda: self.session.values.with_refs(read), is_private=True
        )
        if self.interrupted:
            raise KeyboardInterrupt
        return Loaded(function, retry, defined, refs)

    def _enter_environment(self, spec: WorkSpec) -> None:
        """Set up a task's directory, import path and runtime_env, unless the previous task left them in place."""
        entered = self._entered_spec
        if entered is not None and entered.options == spec.options and not self._changes.expired:
            self._entered_spec = spec
            return
        self._entered_spec = None
        config, description = spec.options.get("place"), spec.options.get("env")
        self.environment.follow(config)
        with self.session.keeping_cpu():
            self.environment.enter_program(spec.options)
        self._checks_host |= self.environment.files.has_snapshot
        if description is not None:
            # Select the GPUs first, because a setup hook may initialize the GPU driver.
            self.gpus.restore(description.get("env_vars", {}))
            self.environment.enter(description)
        self.gpus.restore(self.environment.variables)
        if versions := spec.options.get("versions"):
            requirements, _ = (description or {}).get("pip", ((), ""))
            self._watch_imports(versions[0], versions[1], requirements)
        self.session.environments.inherit(config, program_of(spec.options) or None, description, self.environment.here)
        if self._changes.expired:
            self.environment.restore_directory()
        self._entered_spec, self._changes = spec, change_detection.changes()

    def _watch_imports(self, driver: PeerID, of_program: bytes, requirements: Sequence[str]) -> None:
        """Tell the driver about distributions that differ from its own, unless it has chosen another interpreter."""

        def report(differences: list[Difference]) -> None:
            with self.reactor.turn():
                self.core.effects.append(fx.Send(driver, PackageVersions(socket.gethostname(), differences)))

        is_current = self._imports is not None and self._imports.is_for(of_program)
        if not (is_current or self.environment.program.has_own_interpreter):
            self._imports = ImportWatch(of_program, cache_root(), requirements, report)
            self._checks_host = True

    def _check_host(self) -> None:
        """Report the packages that tasks have used, and that may differ from the program's.

        Raises:
            OSError: They have used a file of which their snapshot lacks the current version.
        """
        if self._imports is not None:
            self._imports.check()
        if self.environment.files.has_snapshot and (problem := self.environment.files.problem()):
            self._entered_spec = None  # the next task gets a new snapshot
            raise as_refusal(OSError(errno.ESTALE, problem))

    def _fetch_package(self, oid: bytes) -> bytes:
        installs_packages = self.running is not None and "pip" in self.running.spec.options.get("env", ())
        if installs_packages and "numpy" not in sys.modules:
            return fetch_in_child(self.directory, oid)
        ref: ObjectRef[bytes] = ObjectRef(self.session.values.borrow(oid), self.session)
        with self.session.keeping_cpu():
            data: bytes = self.session.get([ref._entry], None)[0]
        return data

    def _is_driver_running(self) -> bool:
        from zmesh._runtime.monitoring import collector

        # Only detached actors outlive their driver. The question still makes the others wait while it is offline.
        return collector.is_running(self.session, self.environment.driver) or not self.environment.files.is_detached

    def _tell_driver(self, kind: str, data: bytes) -> None:
        with contextlib.suppress(MeshError), self.reactor.turn(poll=False):  # the node may have died
            self.core.effects.append(fx.Send(self.environment.driver, FilesRequest(0, kind, data)))

    def arguments(self, running: Running) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Deserialize the arguments of an actor call.

        Raises:
            ObjectLostError: the value of an argument is lost.
        """
        try:
            if shared.must_begin:
                with self.reactor.lock:
                    calls_s = [call.started for call in self.core.server.running.values()]
                shared.begin_task(min(calls_s, default=running.started))
            return self._arguments.read(running)
        except ArgumentLost as lost:
            raise lost.error from None
        finally:
            # If the caller has died, this actor takes over the refs in the call's arguments, but only once they have
            # been unpickled. Either this thread or the thread that handles the death must do so. This thread sets
            # `unpacked` before reading `waiting`, and the other thread sets `waiting` before reading `unpacked`, so at
            # least one of them sees the other's write.
            running.unpacked = True
            if self.core.dead_callers.waiting:
                with self.reactor.turn():
                    self.core.dead_callers.count()

    def _hold_refs(self, running: Running, nested_refs: list[Entry]) -> list[bytes]:
        """Keep the refs inside a result alive until the task's owner holds its own references. Return the refs' IDs."""
        if not nested_refs:
            return []
        with self.reactor.lock:
            self.core.give(running, nested_refs)
        return [self.core.references.oid(entry) for entry in nested_refs]

    def _pack_many(self, running: Running, spec: WorkSpec, value: Any) -> Outcome:
        count = spec.num_returns
        if count == 0:
            return INLINE, calls.NONE, [], 8
        values = calls.split_results(value, count, spec.name)
        if isinstance(values, Exception):
            return self.failure(values, spec)
        results = []
        total = 0
        for index, item in enumerate(values):
            status, packed, nested_refs, size = self._pack_value(running, item, f"result {index} of {spec.name}")
            results.append((status, packed, self._hold_refs(running, nested_refs)))
            total += size
        return MANY, results, [], total

    def stream(self, running: Running, values: Iterator[Any]) -> Outcome:
        """Run a generator task: send each item as it is yielded, and pause while the consumer is too far behind."""
        values = items_of(running, values)
        waiter = Waiter(1)
        in_task = threading.current_thread() is threading.main_thread()
        for value in values:
            self.send_item(running, value)
            if not running.may_yield():
                waiter.satisfied = False
                self.reactor.wait_until(waiter, running.may_yield, in_task=in_task)
            del value
            if running.stopped is not None:
                if hasattr(values, "close"):
                    values.close()  # raises GeneratorExit at the generator's current `yield`
                break
        self.check_files(running.started)
        return stream_ended(running)

    def check_files(self, started_s: float) -> None:
        """At the end of a generator or constructor, raise if it has used a file that is not the program's."""
        if self._checks_host:
            self._check_host()
        shared.finish_task(started_s)

    def send_item(self, running: Running, value: Any) -> None:
        """Serialize an item that a generator task has yielded, and send it to the task's owner."""
        if self._checks_host:
            self._check_host()
        if shared.is_mounted:
            shared.finish_task(running.started, is_over=False)
        status, packed, nested_refs, _ = self._pack_value(running, value, f"item of {running.spec.name}")
        oids = self._hold_refs(running, nested_refs)
        with self.reactor.turn(poll=False) as now:
            self.core.item(running, status, packed, oids, now)

    def failure(self, error: BaseException, spec: WorkSpec, *, started: bool = True) -> Outcome:
        """Serialize an exception raised by user code, and return it as the task's result.

        Args:
            started: False if the exception was raised while the task was being loaded.
        """
        if isinstance(error, ImportError) and self.environment.program.elsewhere:
            error.add_note(
                f"The task ran on the host {socket.gethostname()}, not on the program's own. Install the module there, "
                'or let zmesh send it: zmesh.init(runtime_env={"py_modules": [...], "pip": [...]}), '
                'or in a uv project runtime_env={"uv": "uv.lock"}'
            )
        try:
            self._check_host()
        except (OSError, MeshError) as cause:
            with contextlib.suppress(AttributeError):  # its attributes are frozen
                as_refusal(error).add_note(str(cause))
        missing.add_note(error)
        state.explain(error)
        error = as_bdb_quit(error)
        if type(error).__name__ == "BdbQuit":  # compare the class name, to avoid importing bdb
            trim_bdb_frames(error)
            if not (self.has_terminal or error.args):
                error.args = ("the debugger was quit, or had no terminal: then use breakpoint() and `zmesh debug`",)
        elif started:
            self.pause_after(error, spec)
        blob = task_errors.pack_error(error, spec.name, self.pid)
        if is_own_work(error) and OWN not in spec.options:
            self.recorder.ignored_errors.add(blob)
        status = RETRYABLE if spec.options.get("retry") and self._functions.retries(spec, error) else FAILED
        is_task = self.running is not None and self.actor is None
        if is_task and (not started or status == RETRYABLE or host_errors.points_to_host(error)):
            reason = host_errors.summary(error)
            with self.reactor.turn():
                self.core.thief.report_failure(reason, started=started)
        # Drop the traceback, which keeps the task's variables alive. Assigning `__traceback__` would fail if the
        # exception is a frozen dataclass.
        BaseException.with_traceback(error, None)
        return status, blob, [], len(blob)

    def pause_after(self, error: BaseException, spec: WorkSpec) -> None:
        """Wait in the debugger after an exception of the user's code, if the program has asked for that."""
        if isinstance(error, Exception) and not (self.has_terminal or OWN in spec.options or is_own_work(error)):
            self.debugger.after_failure(error)

    def record_as_failed(self, error: BaseException | str) -> None:
        """Let monitoring show the running task as failed, although it has caught the error and will return."""
        if self.running is None or self.actor is not None:
            return
        failure: tuple[int, Any]
        if isinstance(error, str):
            failure = ERROR, ("TaskError", f"TaskError: {error}", {})
        else:
            self.pause_after(error, self.running.spec)
            failure = FAILED, task_errors.pack_error(error, self.running.spec.name, self.pid)

        def record_once(running: Running, status: int, value: Any, now: float) -> None:
            self.core.record_with(self.recorder.record)
            if status != CANCELLED:
                status, value = failure
            self.recorder.record(running, status, value, now)

        self.core.record_with(record_once)

    # Handlers for the actions that the worker's state machine requests.

    def _exit(self, effect: fx.Exit) -> None:
        del effect
        self._exiting = True
        self.reactor.nudge()

    def _interrupt_task(self, effect: fx.Interrupt) -> None:
        if self.actor is not None and self.actor.interrupt(effect.owner, effect.seq):
            return
        self._interrupt = (effect.owner, effect.seq, effect.attempt)
        self._defer_until = monotonic() + DEFER_MAX_S
        self._must_raise = True
        # This method must not release the GIL. If one message contains two interrupts, both signals are then sent
        # before the main thread can run. Python calls the handler once for both, so the task gets only one
        # KeyboardInterrupt.
        self._send_signal(RESEND_MIN_S)

    def _send_signal(self, resend_after_s: float) -> None:
        """Signal the main thread, now and again later, until the task has been interrupted or has ended.

        One signal is not enough. If it arrives after the main thread has released the GIL for a blocking system call,
        but before that call begins, Python runs the handler only when the call returns.
        """

        def resend(now: float) -> None:
            if self._must_raise and (self.interrupted or self.actor is not None):
                self._send_signal(resend_after_s * RESEND_BACKOFF)

        self.core.timers.set(monotonic() + resend_after_s, resend)
        signal.pthread_kill(self._main_thread, CANCEL_SIGNAL)

    def _on_interrupt(self, number: int, frame: FrameType | None) -> None:
        """Raise KeyboardInterrupt in the task being cancelled, but never in another task or the worker's own code."""
        if self._interrupt is None or not self._must_raise:
            return
        owner, seq, _ = self._interrupt
        if self._in_user_code != self._interrupt and (self.actor is None or not self.actor.in_call(owner, seq)):
            return
        if interrupts.is_guarded():
            interrupts.defer(number, lambda: self._on_interrupt(number, sys._getframe()))
            return
        is_finalizing = _is_finalizing(frame)
        if (is_finalizing or _is_importing(frame)) and monotonic() < self._defer_until:
            return  # the signal will be repeated
        if not interrupts.defer_if_entering(number):
            self._must_raise = is_finalizing
            raise TaskInterrupt

    def _attached(self, message: Attach) -> None:
        """Start working for a job: apply its working directory and import path, and select the assigned GPUs."""
        config = message.config
        self.session.join(message.job, config.get("namespace"))
        if config:
            self._entered_spec = None
            if not self.has_terminal:
                set_route(WorkerRoute(self.reactor, self.core.send_warning, lambda: self.session.job, config))
                loggers.send = self.output.send_record if config.get("driver") == message.job else None
            self.environment.join(config, message.job)
            if self.environment.program.elsewhere and config.get("driver") == message.job:
                self.core.effects.append(fx.Send(message.job, FilesRequest(0, "joined", b"")))
            self.session.environments.job_config = config
        self.recorder.set_job(message.job)
        self.debugger.set_job(message.job)
        cpus = max(1, outside_group(message.shape).get("CPU", 0) // UNIT)
        threads = {} if "ZMESH_KEEP_THREADS" in os.environ else {"OMP_NUM_THREADS": str(cpus)}
        # Write only what differs. After any write, the next task sets up its environment again, which includes the GPU
        # variables, and pickles the remote functions that it calls again.
        if message.gpus != self._gpu_indexes:
            self._gpu_indexes = message.gpus
            self.gpus.take(message.gpus)
        for name, value in {**threads, **self.environment.variables}.items():
            if name not in gpus.VARIABLES and os.environ.get(name) != value:
                os.environ[name] = value


def _ignore(number: int, frame: FrameType | None) -> None:
    """Ignore a signal. Unlike SIG_IGN, this handler is not inherited by the programs that a task starts."""


def _restore_sigint() -> None:
    """Restore Python's normal SIGINT handling in a child process that a task has forked."""
    if signal.getsignal(signal.SIGINT) is _ignore:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _is_finalizing(frame: FrameType | None) -> bool:
    """Return whether a finalizer is running. Python would ignore an exception that is raised in it."""
    while frame is not None:
        name, module = frame.f_code.co_name, frame.f_globals.get("__name__")
        if name == "__del__" or (module in ("weakref", "_weakrefset") and name in ("__call__", "remove", "_remove")):
            return True
        frame = frame.f_back
    return False


def _is_importing(frame: FrameType | None) -> bool:
    """Return whether an import is running. An interrupted import could leave the module broken for later tasks."""
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False


class WorkerSession(Session):
    """A worker's connection to the mesh. The zmesh API uses this session inside tasks and actors."""

    def __init__(self, worker: Worker) -> None:
        information = {"node": worker.core.node[:NODE_ID_BYTES].hex(), "pid": 0, "run_dir": worker.directory}
        super().__init__(worker.core, worker.reactor, lambda: worker.store, b"", information)
        _ = self.store, self.actors, self.groups  # create them before the fork, so that workers share their modules
        self.worker = worker

    def get(self, entries: list[Entry], timeout: float | None, *, read_only: bool = False) -> list[Any]:
        """Like `Session.get`, but warn if the call would block an async actor's event loop."""
        actor = self.worker.actor
        if actor is not None and actor.loop is not None and any(entry.status == PENDING for entry in entries):
            with actor.loop.waiting():
                return super().get(entries, timeout, read_only=read_only)
        return super().get(entries, timeout, read_only=read_only)

    def in_actor(self) -> "ActorProcess | None":
        """Return the actor that this process hosts, or None."""
        return self.worker.actor

    def own_handle(self) -> Entry:
        """Create a handle to this process's actor, and return its entry in the object table."""
        assert self.worker.actor is not None
        return self.worker.actor.own_handle()

    def future_here(self, ref: ObjectRef[Any]) -> Any:
        """Return an asyncio future for a ref if called in the actor's event loop, otherwise None."""
        loop = self.worker.actor.loop if self.worker.actor is not None else None
        return None if loop is None else loop.future(ref)

    def caller(self) -> bytes:
        """Return the ID of the process that made the current actor call, or b"" outside an actor."""
        running = self.worker.current() if self.worker.actor is not None else None
        return b"" if running is None else running.victim


def items_of(running: Running, values: Any) -> Iterator[Any]:
    """Return a synchronous iterator over the generator or async generator that a streaming task has returned.

    Raises:
        TypeError: The task's return value is not an iterator.
    """
    if hasattr(values, "__aiter__"):
        return _from_async(values)
    if not hasattr(values, "__next__"):
        raise TypeError(
            f'{running.spec.name} has num_returns="streaming", so it must return a generator, '
            f"not {type(values).__name__}"
        )
    # `values` is untyped, but the check above shows that it is an iterator.
    return values  # type: ignore[no-any-return]


def _from_async(values: Any) -> Iterator[Any]:
    """Yield the items of an async generator."""
    import asyncio

    loop = asyncio.new_event_loop()
    try:
        while True:
            try:
                yield loop.run_until_complete(values.__anext__())
            except StopAsyncIteration:
                return
    finally:
        loop.run_until_complete(values.aclose())
        loop.close()


def make_worker(node: PeerID, run_dir: RunDir) -> Worker:
    """Construct the Worker that all workers of a node inherit. Called once, in the forkserver."""
    install_main()
    wrapped_functions.wrap(wrapped_functions.IN_WORKER)
    return Worker(node, run_dir, ClientSockets(node, run_dir.socket_of))
