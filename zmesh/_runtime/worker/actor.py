"""Runs an actor in a worker: creates the instance, and then executes method calls until the actor is stopped.

A plain actor runs in the worker's main thread. That thread also receives calls and sends results. A threaded actor uses
one thread for each running call. An actor with `async def` methods uses an event loop (actor_loop.py).
_core/actors/server.py decides which call runs next.
"""

import contextlib
import gc
import os
import queue
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic
from types import CoroutineType, FrameType
from typing import TYPE_CHECKING, Any

from zmesh._base.dataclass import dataclass
from zmesh._core.records import IS_EXIT, IS_UNLISTED, Entry
from zmesh._core.tasks.execution import Running
from zmesh._runtime.files import missing
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.session.object_ref import ActorExit
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import task_errors
from zmesh._runtime.worker.checkpoints import Checkpoints
from zmesh._runtime.worker.exit_handlers import exit_process
from zmesh._runtime.worker.interface import LEAVE, Outcome, WorkerInterface, current_call
from zmesh._wire.errors import as_started
from zmesh._wire.ids import actor_id
from zmesh._wire.messages import CANCELLED, END, ERROR
from zmesh._wire.specs import ActorPlan

if TYPE_CHECKING:
    from zmesh._runtime.worker.actor_loop import ActorLoop

# An actor's creation task carries this tuple instead of a function: (class, metadata for actor handles, checkpoint
# settings). The checkpoint settings are (store, name, interval in seconds), or None.
ActorDefinition = tuple[type[Any], Any, tuple[Any, str, float] | None]

READY, CALL, TERMINATE = "__zmesh_ready__", "__zmesh_call__", "__zmesh_terminate__"
SHUTDOWN = ("__zmesh_shutdown__", "__ray_shutdown__")  # names of the method that is called when an actor exits


@dataclass(slots=True)
class _ThreadPool:
    """The threads of one concurrency group."""

    calls: "queue.SimpleQueue[Running]"
    size: int = 0


def _current_call_id() -> tuple[bytes, int] | None:
    """Return (caller ID, sequence number) of the actor call that the current thread or asyncio task is running."""
    running = current_call.get(None)
    return None if running is None else (running.victim, running.seq)


def _method_of(instance: Any, name: str) -> Any:
    """Return a bound method, even if an attribute of the instance has the same name."""
    cls = type(instance)
    for base in cls.__mro__:
        attribute = base.__dict__.get(name)
        if attribute is not None:
            bind = getattr(type(attribute), "__get__", None)
            return attribute if bind is None else bind(attribute, instance, cls)
    return getattr(instance, name)


class ActorProcess:
    """Manages this process's actor, from the call to `__init__` until the actor exits.

    Args:
        worker: The worker that hosts the actor.
        creation: The actor's creation task.
        plan: The actor options that the worker needs.
    """

    def __init__(self, worker: WorkerInterface, creation: Running, plan: ActorPlan) -> None:
        self._worker = worker
        self._core = worker.core
        self._reactor = worker.reactor
        self.creation = self._running = creation
        self._plan = plan
        self.name: str = creation.spec.name
        self.id = actor_id(creation.victim, creation.seq)
        self.registered_name: str = plan["name"]
        self.groups: list[str] = [name for name in plan["places"] if name]
        self.restarts = creation.attempt + plan.get("earlier_attempts", 0)
        self.instance: Any = None
        self.description: Any = None  # the metadata that this actor's handles carry
        self._next: Running | None = None
        # None until the actor starts to exit. It is then set to the (ERROR, error) pair with which all remaining calls
        # fail.
        self.failure: tuple[int, Any] | None = None
        self.loop: ActorLoop | None = None
        self._pools_lock = threading.Lock()
        self._pools: dict[str, _ThreadPool] = {}  # by concurrency group
        # Finished calls whose results have not been sent yet, as (call, outcome, end time).
        self._finished: deque[tuple[Running, Outcome, float]] = deque()
        self._reporting = threading.Lock()  # held by the thread that is reporting finished calls
        self.serving = False
        self.checkpoints: Checkpoints | None = None

    def current(self) -> Running | None:
        """Return the call that this thread is running. Outside a call, return the actor's creation task."""
        running = current_call.get(None)
        return running if running is not None else self.in_main_thread

    @property
    def in_main_thread(self) -> Running:
        """The call that the main thread is running. Between calls, this is the actor's creation task."""
        return self._running

    def file_check(self) -> Callable[[float], None] | None:
        """See `internal.file_check`. It is for work that the actor does outside its calls."""
        return self._worker.check_files if shared.is_mounted else None

    # Lifecycle.

    def run_until_exit(self, definition: ActorDefinition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Outcome:
        """Create the instance and run calls until the actor exits. Return the outcome of the creation task."""
        init_failure = self.construct(definition, args, kwargs)
        if init_failure is not None:
            return init_failure
        del args, kwargs
        if self.loop is not None:
            self.loop.serve()
        elif self._plan["places"] == {"": 1}:
            self._serve_sequentially()
        else:
            self._serve_in_threads()
        outcome = self.shut_down()
        gc.collect()
        return outcome

    def construct(self, definition: ActorDefinition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Outcome | None:
        """Create the instance and start accepting calls. If `__init__` fails, return the creation task's outcome."""
        cls, self.description, checkpoint_plan = definition
        if self._plan["async"]:
            self.loop = self._new_loop()
        started_s = monotonic()
        if not hasattr(cls, "__zmesh_runs_tasks__"):
            shared.become_actor()
        try:
            with contextlib.nullcontext() if self.loop is None else self.loop.constructing():
                self.instance = cls(*args, **kwargs)
            self._worker.check_files(started_s)
            if checkpoint_plan is not None:
                self.checkpoints = self._new_checkpoints(*checkpoint_plan)
                self.checkpoints.restore(is_restart=self.restarts > 0)
            if checkpoint_plan is not None or (self.loop is not None and hasattr(self.instance, LEAVE)):
                self._core.last_state.can_save()
        except ActorExit:
            return self._init_failed("it called exit_actor() in __init__")
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and self._worker.interrupted:
                raise  # the creation task is being cancelled
            missing.add_note(error)
            self._worker.pause_after(error, self.creation.spec)
            task_error: Any = task_errors.unpack_error(
                task_errors.pack_error(error, f"{self.name}.__init__", os.getpid())
            )
            text = getattr(task_error, "traceback_text", None) or str(task_error.__cause__ or task_error)
            return self._init_failed(f"its __init__ raised {type(error).__name__}: {error}\n{text}")
        limits: dict[str, int] = self._plan["places"]
        self._worker.ignore_interrupts()
        self._worker.recorder.became_actor(self.creation)
        with self._reactor.turn() as now:
            self._worker.sockets.listen()
            is_concurrent = self.loop is not None or limits != {"": 1}
            self._core.serve(limits, self._plan["lent"], calls.NONE, now, _current_call_id if is_concurrent else None)
            self._core.last_state.set_drain(self._plan.get("drain", ""))
        self.serving = True
        if is_concurrent:
            self._worker.output.current_call = lambda: current_call.get(self.creation)
        return None

    def _new_checkpoints(self, store: Any, name: str, interval_s: float) -> Checkpoints:
        is_sequential = self.loop is None and self._plan["places"] == {"": 1}
        key = name or f"actor {self.id.hex()}"
        return Checkpoints(self.instance, store, key, interval_s, is_persistent=bool(name), is_sequential=is_sequential)

    def _new_loop(self) -> "ActorLoop":
        from zmesh._runtime.worker.actor_loop import ActorLoop  # slow to import, and few actors need asyncio

        return ActorLoop(self, self._worker)

    def shut_down(self) -> Outcome:
        """Notify all callers that the actor has exited. Return the outcome of the creation task."""
        shared.resume()
        if self.checkpoints is not None:
            self.checkpoints.finish()
        self._call_shutdown()
        with self._reactor.turn() as now:
            self._core.actor_ended(self.failure or self._died_error("it has ended"), now)
        self.instance = None
        return END, self.creation.items, [], 0

    def _call_shutdown(self) -> None:
        """Call the instance's shutdown method, if any. Errors are printed, because no caller can receive them."""
        name = next((name for name in SHUTDOWN if hasattr(type(self.instance), name)), None)
        if name is None:
            return
        try:
            result = _method_of(self.instance, name)()
            if isinstance(result, CoroutineType) and self.loop is not None:
                self.loop.complete(result)
        except ActorExit:
            pass
        except Exception:
            traceback.print_exc()

    def _init_failed(self, reason: str) -> Outcome:
        status, (name, text, attributes) = self._died_error(reason)
        return status, (name, text, attributes | {"actor_init_failed": True}), [], len(text)

    def _died_error(self, reason: str) -> tuple[int, Any]:
        attributes = {"actor_id": self.id.hex(), "class_name": self.name, "pid": os.getpid()}
        return ERROR, ("ActorDiedError", f"actor {self.name} ({self.id.hex()}) is dead: {reason}", attributes)

    def next_call(self, now: float) -> Running | None:
        """Return the next call to run, or None. Requires the reactor's lock.

        The call is recorded in shared memory. If this process dies, the record tells the node that the call had
        started.
        """
        call = self._core.next_call(now)
        if call is not None:
            self._worker.begin_call(call.victim, call.seq)
        return call

    def _take(self) -> bool:
        """Move the next runnable call into `_next`, and return whether the main thread should wake up.

        This method is called with the reactor's lock held, by the thread that has just polled the sockets.
        """
        if self._next is None and self.failure is None:
            self._next = self.next_call(monotonic())
        core = self._core
        return self._next is not None or self.failure is not None or core.server.can_exit or core.last_state.due

    def _serve_sequentially(self) -> None:
        """Run calls one at a time in this thread. This is the fast path."""
        reactor, core = self._reactor, self._core
        idle = Waiter(1, idle=True)
        me = threading.get_ident()
        while self.failure is None:
            call = self._next
            if call is None:
                self._await_call(idle)
                if self._next is None:
                    break  # the actor is stopping, for example because no handle to it remains
                continue
            self._running = call
            outcome = self.run(call)
            self._running = self.creation
            with reactor.lock.raw:
                reactor.lock.holder = me
                now = monotonic()
                # Release the shared memory of the call's arguments before sending the result. Otherwise the result
                # message would list them as still in use, and releasing them would take another message.
                if reactor.unpinned:
                    reactor.drop_finalized()
                core.call_finished(call, *outcome, now)
                self._next = self.next_call(now) if self.failure is None else None
                if core.effects:
                    reactor.send_out(now)
                reactor.lock.holder = 0
            if self.checkpoints is not None:
                self.checkpoints.call_finished()
                if core.last_state.due:
                    self.save_before_leaving()

    def _await_call(self, idle: Waiter) -> None:
        """Wait until a call arrives or the actor must exit, saving checkpoints as they become due."""
        idle.satisfied = False
        idle.condition = self._take
        while True:
            due = inf if self.checkpoints is None else self.checkpoints.due
            woken = self._reactor.wait(idle, None if due == inf else due)
            if self._core.last_state.due:
                self.save_before_leaving()
                idle.satisfied = False
            elif woken or self.checkpoints is None:
                break
            else:
                self.checkpoints.save()

    def save_before_leaving(self) -> None:
        """Save a checkpoint before this host leaves the mesh, and then notify the node, which waits for the save."""
        with self._reactor.lock:
            self._core.last_state.begin()
        if self.checkpoints is not None:
            self.checkpoints.host_leaves()
        with self._reactor.turn():
            self._core.last_state.saved()

    def _serve_in_threads(self) -> None:
        """Dispatch calls to threads until the actor exits."""
        idle = Waiter(1, idle=True)
        while self.failure is None:
            self._await_call(idle)
            with self._reactor.lock:
                call, self._next = self._next, None
                is_retired = call is None and self._core.server.can_exit
            if call is not None:
                self._dispatch(call)
            elif is_retired:
                break

    # Running a single actor call.

    def run(self, call: Running) -> Outcome:
        """Run one call to completion in this thread."""
        worker, spec = self._worker, call.spec
        session, depth = worker.session, call.depth + 1
        if depth != session.depth:
            session.enter(depth, session.group)
        try:
            args, kwargs = worker.arguments(call)
            value = self.call_method(spec.options["method"], args, kwargs)
            del args, kwargs
            if spec.num_returns == -1:
                outcome: Outcome = worker.stream(call, value)
            else:
                outcome = worker.packed(call, spec, value)
        except SystemExit as error:
            outcome = self.exit(error)
        except BaseException as error:
            interrupted = call.cancelled and isinstance(error, KeyboardInterrupt)
            outcome = (CANCELLED, None, [], 0) if interrupted else worker.failure(error, spec)
        if os.getpid() != worker.pid:
            os._exit(0)  # user code has forked, and the child must not continue as this actor
        worker.output.end(call)
        return outcome

    def call_method(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a method of the instance, or one of the built-in methods that every actor has."""
        if method == READY:
            return True
        if method == CALL:
            return args[0](self.instance, *args[1:], **kwargs)
        if method == TERMINATE:
            raise ActorExit
        return _method_of(self.instance, method)(*args, **kwargs)

    def exit(self, error: SystemExit) -> Outcome:
        """Make the actor exit because a call raised SystemExit. Return that call's outcome."""
        if error.code:
            self.crash(error.code)
        reason = "it called exit_actor()" if isinstance(error, ActorExit) else f"it called sys.exit({error})"
        status, (name, text, attributes) = self._died_error(reason)
        attributes[IS_EXIT] = True
        self.failure = status, (name, text, attributes)
        status, failure = as_started((status, (name, text, attributes | {IS_UNLISTED: True})))  # unlike queued calls
        return status, failure, [], 0

    def crash(self, code: Any) -> None:
        """Exit the process as `sys.exit(code)` would. May be called from any thread.

        The actor is restarted if `max_restarts` allows.
        """
        if not isinstance(code, int):
            print(code, file=sys.stderr)
        exit_process(code if isinstance(code, int) else 1)

    def own_handle(self) -> Entry:
        """Create a handle to this actor, and return its entry in this process's object table.

        Blocks until the owner's node has added the handle to the actor's reference count.
        """
        session, nested = self._worker.session, self._core.nested
        # Ask the owner's node first, because it counts the handles. However, that node learns of the actor only when
        # the owner first passes a handle to another process. If the node does not know the actor, ask the owner itself.
        for request in (nested.claim_by_id, self._core.actors.ask_own_handle):
            with self._reactor.lock:
                entry, ticket = request(self.id)
            session.wait([ticket], 1, None)
            if ticket.status != ERROR:
                return entry
            with self._reactor.turn():
                nested.unclaim(entry)
        # All handles were gone, so the actor is about to exit. Calls through the returned handle will fail.
        return session.values.borrow(self.id)

    # Running the calls of a threaded actor.

    def _dispatch(self, call: Running) -> None:
        """Queue a call in its concurrency group's thread pool. Add a thread if no thread is idle. Thread-safe."""
        name = call.spec.options.get("concurrency_group", "")
        with self._pools_lock:
            pool = self._pools.get(name)
            if pool is None:
                pool = self._pools[name] = _ThreadPool(queue.SimpleQueue())
            needs_thread = self._lacks_thread(name)
            pool.size += needs_thread
        if needs_thread:
            title = f"zmesh-{name or self.name}"
            threading.Thread(target=self._run_thread, args=(pool.calls, name), name=title, daemon=True).start()
        pool.calls.put(call)

    def _run_thread(self, waiting: "queue.SimpleQueue[Running]", group: str) -> None:
        call: Running | None = None
        while True:
            if call is None:
                call = waiting.get()
            current_call.set(call)
            # Restart the clock, so that waiting for a thread or a lock is not counted as the method's run time.
            call.started = monotonic()
            self._finished.append((call, self.run(call), monotonic()))
            call = self._report_and_take(group)

    def _report_and_take(self, group: str) -> Running | None:
        """Report finished calls unless another thread is doing so, and return this thread's next call, if any.

        This technique is known as flat combining: one thread reports the results of all threads, because waiting for
        the lock would cost a thread switch per call. No result can be missed. Each thread appends its result to
        `_finished` before trying to acquire the `_reporting` lock, and the lock's holder checks `_finished` again after
        releasing the lock.
        """
        own_call = None
        while self._finished and self._reporting.acquire(blocking=False):
            try:
                next_calls = self._report() if own_call is None else [own_call, *self._report()]
            finally:
                self._reporting.release()
            own_call = None
            if (
                next_calls
                and next_calls[-1].spec.options.get("concurrency_group", "") == group
                and not self._lacks_thread(group)
            ):
                own_call = next_calls.pop()
            for call in next_calls:
                self._dispatch(call)
        return own_call

    def _lacks_thread(self, group: str) -> bool:
        return self._pools[group].size < self._core.server.groups[group].busy

    def _report(self) -> list[Running]:
        """Send the results of finished calls, and return the calls that can start now."""
        reactor, core = self._reactor, self._core
        next_calls: list[Running] = []
        with reactor.lock.raw:
            reactor.lock.holder = threading.get_ident()
            now, soonest_s, hold = monotonic(), core.timers.soonest_s, True
            while self._finished:
                call, outcome, ended_s = self._finished.popleft()
                core.call_finished(call, *outcome, ended_s)
                successor = None
                if self.failure is None:
                    # The main thread may already have taken a call from the queue and stored it in `_next`. That call
                    # arrived earlier than the queued ones, so it must run first.
                    successor, self._next = self._next or self.next_call(now), None
                if successor is not None:
                    next_calls.append(successor)
                hold = hold and successor is not None and core.server.hold_results(successor, core.timers, now)
            if not hold:
                core.server.flush()
            if core.effects or core.timers.soonest_s != soonest_s or not next_calls:
                reactor.send_out(now)
            reactor.lock.holder = 0
        if self.failure is not None or core.last_state.due:
            reactor.nudge()
        return next_calls

    def interrupt(self, caller: bytes, seq: int) -> bool:
        """Handle a request to interrupt a running actor call. Requires the reactor's lock.

        An async call is cancelled in its event loop. Return False if the worker must instead interrupt the main thread
        with a signal. A signal is needed during `__init__`, and for a single-threaded actor that is retired, which
        means that no handle to it remains and it is due to exit.
        """
        is_retired = self._core.server.retired
        if self.loop is not None and self.serving:
            self.loop.cancel(caller, seq, again=not is_retired)
            return True
        # Calls in threads cannot be interrupted, so make the actor exit instead.
        if is_retired and self.serving and self._plan["places"] != {"": 1}:
            self.failure = self._died_error("its program was interrupted with Ctrl-C")
            self._reactor.nudge()
            return True
        return self.serving and not is_retired

    def in_call(self, caller: bytes, seq: int) -> bool:
        """Return whether the main thread is executing user code for the given call. Main thread only."""
        running = self._running
        if running is self.creation or (running.victim, running.seq) != (caller, seq):
            return False
        entry_points = (ActorProcess.call_method.__code__, type(self._worker).stream.__code__)
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code not in entry_points:
            frame = frame.f_back
        return frame is not None
