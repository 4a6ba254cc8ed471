"""A worker that runs an actor: it creates the instance, and then runs its methods until it is told to stop.

A plain actor runs in the main thread of the worker, which also reads calls and sends results. An actor that may run
several calls at once has a thread for each running call. One with `async def` methods has an event loop
(actor_loop.py). _core/actors/server.py decides which call is next.
"""

import contextlib
import contextvars
import gc
import os
import queue
import sys
import threading
import traceback
from collections import deque
from math import inf
from time import monotonic
from types import CoroutineType, FrameType
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._core.records import Entry
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.session.object_ref import ActorExit
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import task_errors
from zmesh._runtime.worker.checkpoints import Checkpoints
from zmesh._runtime.worker.exit_handlers import leave
from zmesh._wire.ids import actor_id
from zmesh._wire.messages import CANCELLED, END, ERROR

if TYPE_CHECKING:
    from selectors import DefaultSelector

    from zmesh._runtime.worker.actor_loop import ActorLoop
    from zmesh._runtime.worker.main import Worker

    Selector = DefaultSelector
else:
    Selector = _system.selector_class()  # for actor_loop.py: gevent's patches remove it

Outcome = tuple[int, Any, list[bytes], int]  # (status, value, ObjectIDs inside, bytes)

READY, CALL, TERMINATE = "__zmesh_ready__", "__zmesh_call__", "__zmesh_terminate__"
LEAVE = "__zmesh_leave__"  # a method that an actor with an event loop may have; see docs/hosts.md
SHUTDOWN = ("__zmesh_shutdown__", "__ray_shutdown__")  # names of the method that is called when an actor ends

_running: contextvars.ContextVar[Running] = contextvars.ContextVar("_running")  # in threads and event loops


def stream_ended(running: Running) -> Outcome:
    """Return the outcome of a stream that has ended."""
    return running.stopped or END, running.items, [], 0


def entered(call: Running) -> None:
    """Note which call this thread, or this task of the event loop, runs."""
    _running.set(call)


def _current_here() -> tuple[bytes, int] | None:
    """Return (caller, seq) of the call this thread, or this task of the event loop, runs."""
    running = _running.get(None)
    return None if running is None else (running.victim, running.seq)


def _method_of(instance: Any, name: str) -> Any:
    """Return a bound method, even if an attribute of the instance has the same name."""
    cls = type(instance)
    for base in cls.__mro__:
        found = base.__dict__.get(name)
        if found is not None:
            bind = getattr(type(found), "__get__", None)
            return found if bind is None else bind(found, instance, cls)
    return getattr(instance, name)


class ActorProcess:
    """The actor of this process, from `__init__` to its end.

    Args:
        worker: the process.
        creation: the task that is this actor.
        plan: {"places": {group: calls at once}, "async": bool, "lent": resources that it needs only to start}.
    """

    def __init__(self, worker: "Worker", creation: Running, plan: dict[str, Any]) -> None:
        self._worker = worker
        self._core = worker.core
        self._reactor = worker.reactor
        self.creation = self._running = creation
        self._plan = plan
        self.name: str = creation.spec.name
        self.id = actor_id(creation.victim, creation.seq)
        self.called: str = plan["name"]
        self.groups: list[str] = [name for name in plan["places"] if name]
        self.restarts = creation.attempt + plan.get("earlier_attempts", 0)
        self.instance: Any = None
        self.description: Any = None  # what handles know of it
        self._next: Running | None = None
        self.failure: Any = None  # what calls get once the actor has ended
        self.loop: ActorLoop | None = None
        self._threads_lock = threading.Lock()
        self._threads: dict[str, list[Any]] = {}  # {group: [its queue, number of threads]}
        self._finished: deque[tuple[Running, Outcome, float]] = deque()  # (call, outcome, when), not yet reported
        self._reporting = threading.Lock()  # held by the thread that reports them
        self.serving = False
        self.checkpoints: Checkpoints | None = None

    def current(self) -> Running | None:
        """Return the call this thread runs; the creation task if none."""
        running = _running.get(None)
        return running if running is not None else self.in_main_thread

    @property
    def in_main_thread(self) -> Running:
        """What the main thread runs: a call, or between two the creation task."""
        return self._running

    # From birth to end.

    def live(self, made_of: tuple[type[Any], Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Outcome:
        """Make the instance and run calls until the actor ends. Return the outcome of the creation task.

        Args:
            made_of: (class, Description for handles, where its state is saved: (store, name, seconds), or None).
        """
        failed = self.make(made_of, args, kwargs)
        if failed is not None:
            return failed
        del args, kwargs
        if self.loop is not None:
            self.loop.serve()
        elif self._plan["places"] == {"": 1}:
            self._serve_alone()
        else:
            self._serve_many()
        outcome = self.end()
        gc.collect()
        return outcome

    def make(
        self, made_of: tuple[type[Any], Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Outcome | None:
        """Make the instance and accept calls. Return None, or the outcome of the creation task if `__init__` failed."""
        cls, self.description, saved = made_of
        if self._plan["async"]:
            self.loop = self._new_loop()
        try:
            with contextlib.nullcontext() if self.loop is None else self.loop.constructing():
                self.instance = cls(*args, **kwargs)
            if saved is not None:
                self.checkpoints = self._checkpoints(*saved)
                self.checkpoints.restore(is_restart=self.restarts > 0)
            if saved is not None or (self.loop is not None and hasattr(self.instance, LEAVE)):
                self._core.last_state.can_save()
        except ActorExit:
            return self._init_failed("it called exit_actor() in __init__")
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and self._worker.interrupted:
                raise  # it is to be cancelled
            told: Any = task_errors.unpack_error(task_errors.pack_error(error, f"{self.name}.__init__", os.getpid()))
            text = getattr(told, "traceback_text", None) or str(told.__cause__ or told)
            return self._init_failed(f"its __init__ raised {type(error).__name__}: {error}\n{text}")
        places: dict[str, int] = self._plan["places"]
        self._worker.out_of_task()
        self._worker.recorder.became_actor(self.creation)
        with self._reactor.turn() as now:
            self._worker.sockets.listen()
            several = self.loop is not None or places != {"": 1}
            self._core.serve(places, self._plan["lent"], calls.NONE, now, _current_here if several else None)
            self._core.last_state.set_drain(self._plan.get("drain", ""))
        self.serving = True
        return None

    def _checkpoints(self, store: Any, name: str, every_s: float) -> Checkpoints:
        alone = self.loop is None and self._plan["places"] == {"": 1}
        called = name or f"actor {self.id.hex()}"
        return Checkpoints(self.instance, store, called, every_s, lasts=bool(name), quiet=alone)

    def _new_loop(self) -> "ActorLoop":
        from zmesh._runtime.worker.actor_loop import ActorLoop  # asyncio takes 25 ms, and few actors need it

        return ActorLoop(self, self._worker)

    def end(self) -> Outcome:
        """Tell all callers that the actor has ended. Return the outcome of the creation task."""
        if self.checkpoints is not None:
            self.checkpoints.end()
        self._call_shutdown()
        with self._reactor.turn() as now:
            self._core.actor_ended(self.failure or self._died("it has ended"), now)
        self.instance = None
        return END, self.creation.items, [], 0

    def _call_shutdown(self) -> None:
        """Call the shutdown method of the instance, if it has one. An error is printed, as no caller waits for it."""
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

    def _init_failed(self, why: str) -> Outcome:
        status, (name, text, attributes) = self._died(why)
        return status, (name, text, attributes | {"actor_init_failed": True}), [], len(text)

    def _died(self, why: str) -> tuple[int, Any]:
        told = {"actor_id": self.id.hex(), "class_name": self.name, "pid": os.getpid()}
        return ERROR, ("ActorDiedError", f"actor {self.name} ({self.id.hex()}) is dead: {why}", told)

    def next_call(self, now: float) -> Running | None:
        """Return a call to start now, or None. From here on it counts as begun if this process dies. Under the lock."""
        call = self._core.next_call(now)
        if call is not None:
            self._worker.begin_call(call.victim, call.seq)
        return call

    def _take(self) -> bool:
        """Take the next call, if there is one. Any thread calls this under the lock after it has polled the sockets."""
        if self._next is None and self.failure is None:
            self._next = self.next_call(monotonic())
        core = self._core
        return self._next is not None or self.failure is not None or core.server.over or core.last_state.due

    def _serve_alone(self) -> None:
        """Run one call after the other in this thread. This is the fast path."""
        reactor, core = self._reactor, self._core
        idle = Waiter(1, idle=True)
        me = threading.get_ident()
        while self.failure is None:
            call = self._next
            if call is None:
                self._await_call(idle)
                if self._next is None:
                    break  # retired
                continue
            self._running = call
            outcome = self.run(call)
            self._running = self.creation
            with reactor.lock:
                reactor.holder = me
                now = monotonic()
                if reactor.unpinned:  # as after a task
                    reactor.drop_noted()
                core.call_finished(call, *outcome, now)
                self._next = self.next_call(now) if self.failure is None else None
                if core.effects:
                    reactor.send_out(now)
                reactor.holder = 0
            if self.checkpoints is not None:
                self.checkpoints.called()
                if core.last_state.due:
                    self.save_before_leaving()

    def _await_call(self, idle: Waiter) -> None:
        """Wait for a call or for the end. Meanwhile the state is saved whenever that is due."""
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
        """Save the state of the actor, for which the node waits, as this host leaves the mesh."""
        with self._reactor.lock:
            self._core.last_state.begin()
        if self.checkpoints is not None:
            self.checkpoints.host_leaves()
        with self._reactor.turn():
            self._core.last_state.saved()

    def _serve_many(self) -> None:
        """Hand calls to threads."""
        idle = Waiter(1, idle=True)
        while self.failure is None:
            self._await_call(idle)
            with self._reactor.lock:
                call, self._next = self._next, None
                over = call is None and self._core.server.over
            if call is not None:
                self._hand_over(call)
            elif over:
                break

    # One call.

    def run(self, call: Running) -> Outcome:
        """Run one call to its end, in this thread."""
        worker, spec = self._worker, call.spec
        session, depth = worker.session, call.depth + 1
        if depth != session.depth:
            session.enter(depth, session.group)
        try:
            args, kwargs = worker.arguments(call)
            value = self.value_of(spec.options["method"], args, kwargs)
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
            os._exit(0)  # user code has forked, and this is the child
        if worker.output.unfinished:
            worker.output.finish_lines()
        return outcome

    def value_of(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a method; raises what it raises."""
        if method == READY:
            return True
        if method == CALL:
            return args[0](self.instance, *args[1:], **kwargs)
        if method == TERMINATE:
            raise ActorExit
        return _method_of(self.instance, method)(*args, **kwargs)

    def exit(self, error: SystemExit) -> Outcome:
        """End the actor, as this call asked for it."""
        if error.code:
            self.crash(error.code)
        how = "it called exit_actor()" if isinstance(error, ActorExit) else f"it called sys.exit({error})"
        self.failure = status, (name, text, told) = self._died(how)
        return status, (name, text, told | {"may_have_run": True}), [], 0  # unlike the calls behind this one

    def crash(self, code: Any) -> None:
        """End the process as `sys.exit(code)` does in a program. An actor with restarts begins anew. Any thread."""
        if not isinstance(code, int):
            print(code, file=sys.stderr)
        leave(code if isinstance(code, int) else 1)

    def own_handle(self) -> Entry:
        """Return the entry for a new handle of this actor. Asks the home node to count it, and waits."""
        session, nested = self._worker.session, self._core.nested
        for ask in (nested.claim_found, self._core.actors.ask_own_handle):  # its home may not have heard of it
            with self._reactor.lock:
                entry, ticket = ask(self.id)
            session.wait([ticket], 1, None)
            if ticket.status != ERROR:
                return entry
            with self._reactor.turn():
                nested.unclaim(entry)
        return session.values.borrow(self.id)  # all handles are gone; calls with this one will raise an error

    def about_to_wait(self) -> None:
        """Note that user code waits for objects in this thread."""
        if self.loop is not None:
            self.loop.about_to_wait()

    # Threads.

    def _hand_over(self, call: Running) -> None:
        """Give a call to a thread of its group. A thread is started if all others are busy. Any thread."""
        name = call.spec.options.get("group", "")
        with self._threads_lock:
            group = self._threads.get(name)
            if group is None:
                group = self._threads[name] = [queue.SimpleQueue(), 0]
            more = self._lacks_thread(name)
            group[1] += more
        if more:
            title = f"zmesh-{name or self.name}"
            threading.Thread(target=self._work, args=(group[0], name), name=title, daemon=True).start()
        group[0].put(call)

    def _work(self, waiting: "queue.SimpleQueue[Running]", group: str) -> None:
        call: Running | None = None
        while True:
            if call is None:
                call = waiting.get()
            entered(call)
            call.started = monotonic()  # waits for a thread or for the lock must not make a short method seem long
            self._finished.append((call, self.run(call), monotonic()))
            call = self._go_on(group)

    def _go_on(self, group: str) -> Running | None:
        """Report finished calls unless another thread does, and return a call of the group for this thread.

        This is flat combining. Threads that queued for the lock instead would switch at every call.
        """
        own = None
        while self._finished and self._reporting.acquire(blocking=False):
            try:
                following = self._report() if own is None else [own, *self._report()]
            finally:
                self._reporting.release()
            own = None
            if following and following[-1].spec.options.get("group", "") == group and not self._lacks_thread(group):
                own = following.pop()
            for call in following:
                self._hand_over(call)
        return own

    def _lacks_thread(self, group: str) -> bool:
        return bool(self._threads[group][1] < self._core.server.groups[group].busy)

    def _report(self) -> list[Running]:
        """Send the results of finished calls, and return the calls that start in their places."""
        reactor, core = self._reactor, self._core
        following: list[Running] = []
        with reactor.lock:
            reactor.holder = threading.get_ident()
            now, soonest_s, hold = monotonic(), core.timers.soonest_s, True
            while self._finished:
                call, outcome, ended_s = self._finished.popleft()
                core.call_finished(call, *outcome, ended_s)
                one = None
                if self.failure is None:
                    one, self._next = self._next or self.next_call(now), None  # the main thread may have taken one
                if one is not None:
                    following.append(one)
                hold = hold and one is not None and core.server.hold_results(one, core.timers, now)
            if not hold:
                core.server.flush()
            if core.effects or core.timers.soonest_s != soonest_s or not following:
                reactor.send_out(now)
            reactor.holder = 0
        if self.failure is not None or core.last_state.due:
            reactor.nudge()
        return following

    def interrupt(self, caller: bytes, seq: int) -> bool:
        """Cancel a call that runs in the event loop. Under the lock.

        Returns:
            False if the caller must interrupt the main thread instead: while the actor is made, and in its last call.
        """
        over = self._core.server.retired
        if self.loop is not None and self.serving:
            self.loop.cancel(caller, seq, again=not over)
            return True
        if over and self.serving and self._plan["places"] != {"": 1}:  # threads cannot be interrupted: it ends
            self.failure = self._died("its program was interrupted with Ctrl-C")
            self._reactor.nudge()
            return True
        return self.serving and not over

    def in_call(self, caller: bytes, seq: int) -> bool:
        """Return whether the main thread, which asks, runs user code for this call."""
        running = self._running
        if running is self.creation or (running.victim, running.seq) != (caller, seq):
            return False
        calls_it = (ActorProcess.value_of.__code__, type(self._worker).stream.__code__)
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code not in calls_it:
            frame = frame.f_back
        return frame is not None
