"""Runs a client's state machine (core) under one lock. A waiting thread, or else a background thread, does the I/O.

The reactor follows three rules, each enforced by a test (tests/runtime/reactor/test_reactor.py):

- No lost wake-ups. ZeroMQ descriptors are edge-triggered, so a thread that uses a socket can consume the event on which
  another thread is sleeping. If there is such a sleeper, the thread that used the sockets must read them until EAGAIN,
  pass the messages to the state machine and run its effects before it releases the lock. If that satisfies the
  sleeper's wait, the thread wakes the sleeper through a descriptor. If there is no sleeper, the next thread to sleep
  reads the sockets first.
- Signals are deferred. A KeyboardInterrupt between the two frames of a message would merge that message with the next
  one. The lock is therefore a GuardedLock: no signal handler runs in a thread that holds it.
- Finalizers take no lock. They append to a deque, and wake the sleeper if the item should be handled soon.

At most one thread, the *leader*, sleeps on the sockets: a thread in `wait`, or else the background thread. Other
waiting threads are *followers*, and each sleeps on a lock of its own, its *gate*. The background thread stays inactive
if another thread has polled the sockets within the last WATCH_S, so a loop of get() calls needs no thread switches.
It takes over sooner if it finds several unfinished tasks while the program is doing other work.
"""

import enum
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any

from zmesh._core import effects as fx
from zmesh._core.records import Entry
from zmesh._core.roles.client import ClientCore
from zmesh._runtime.host.interrupts import DEFERRED, GuardedLock, has_deferred, run_deferred
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.reactor.spinning import Spinning
from zmesh._runtime.reactor.switch_interval import SLOW_POLL_S, SwitchInterval
from zmesh._runtime.reactor.waiter import IDLE_S, SIGNAL_S, Waiter, poll_of
from zmesh._system import allowed_cpus, clear_wakeup, close_wakeup, open_wakeup, send_wakeup
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import PeerID
from zmesh.exceptions import InternalError, MeshError, NotRunningError, RemoteProtocolError

if TYPE_CHECKING:
    from zmesh._core.roles.blocking import Blocking  # only workers load this module

# The background thread starts polling when no other thread has polled the sockets for this long.
WATCH_S = 0.02
# Replaces WATCH_S once the process uses futures. No thread blocks in `wait` for a future, so its result arrives only
# when the background thread polls.
WATCH_FUTURES_S = 0.0005
# A thread that exchanges messages on one socket reads only that socket. At this interval it also polls all the others,
# such as the socket to the node.
FULL_POLL_INTERVAL_S = 0.005
POLL_INTERVAL_S = 0.001  # a thread that submits tasks in a loop polls the sockets this often
# When polls take long, the interval between them grows so that polling takes at most 1/POLL_SHARE of the submitting
# thread's time. The interval never exceeds POLL_INTERVAL_MAX_S.
POLL_INTERVAL_MAX_S, POLL_SHARE = 0.004, 8


class _Leader(enum.Enum):
    """Which thread, if any, is blocked polling the sockets."""

    NOBODY = enum.auto()
    FOREGROUND = enum.auto()
    BACKGROUND = enum.auto()


# Module-level aliases, because looking up an enum member is slow and these members are read for every task.
_NOBODY, _FOREGROUND, _BACKGROUND = _Leader.NOBODY, _Leader.FOREGROUND, _Leader.BACKGROUND


class Reactor:
    """Connects a ClientCore with its sockets. Any thread may call it, unless a method says otherwise.

    Args:
        handlers: Maps effect classes to the functions that execute them. These extend the reactor's own handlers.
        node_pidfd: A pidfd that becomes readable when the node dies, or None.
        describe_node_death: Returns the error message for a node that has died.
        blocking: Is notified when the running task starts and stops waiting. Used only in workers.
        on_background: Called before each poll by the background thread. It takes the current time, and returns the time
            at which it should next be called.
    """

    def __init__(
        self,
        core: ClientCore,
        sockets: ClientSockets,
        handlers: dict[type[Any], Callable[[Any], None]],
        node_pidfd: int | None,
        describe_node_death: Callable[[], str] = str,
        *,
        blocking: "Blocking | None" = None,
        on_background: Callable[[float], float | None] = lambda now: None,
    ) -> None:
        self.core = core
        self._blocking = blocking
        # Number of waits in progress in the running task; with greenlets, one thread can have several.
        self._task_waits = 0
        self.sockets = sockets
        self.lock = GuardedLock()
        self.deferred: object = DEFERRED  # true if `run_deferred` may have work to do
        self.dropped: deque[Entry] = deque()  # objects for which a ref was deleted; finalizers append them
        # Callbacks that finalizers have queued to run under the lock. Most release the object behind a deleted array.
        self.unpinned: deque[Callable[[], None]] = deque()
        self._nudged_for_drop = False  # the polling thread has already been woken to process `dropped`
        self.last_pump = 0.0
        self.poll_interval_s = POLL_INTERVAL_S
        self._watch_s = WATCH_S
        self._last_full = 0.0  # when all sockets were polled last
        self.pumps = 0  # number of calls of `pump`, for tests
        self._error: MeshError | None = None
        self._node_pidfd, self._describe_node_death = node_pidfd, describe_node_death
        self._leader = _NOBODY
        self._leading: Waiter | None = None  # the waiter of the foreground thread that is polling the sockets
        self._until = inf  # the monotonic time at which the foreground thread's current poll times out
        self._followers: deque[Waiter] = deque()
        # The `_front_wake` descriptor wakes the foreground thread that polls the sockets. The `_back_wake` descriptor
        # wakes the background thread. Both are -1 until `start` is called.
        self._front_wake = self._back_wake = -1
        self._front_poll, self._back_poll = poll_of(), poll_of()
        self._front_poll_thread = 0  # the thread that created `_front_poll`, or 0 if that is outdated
        self._registered: list[int] = []
        self._loop_poll: Any = None  # like `_front_poll`, but also watches an event loop; see `sleep_for_event_loop`
        self._back_gate = threading.Lock()
        self._back_gate.acquire()
        self._back_parked = False
        # Decides how long a waiting thread busy-polls before it blocks. The background thread does not use it.
        self.spinning = Spinning(os.cpu_count() or 1, len(allowed_cpus()))
        self._switch_interval = SwitchInterval()
        self._closed = self._disowned = False
        self.on_background = on_background
        self.on_message: Callable[[PeerID, object], None] | None = None  # called before the state machine gets each
        self.handlers: dict[type[Any], Callable[[Any], None]] = {  # DirectSockets adds its own handlers later
            fx.Send: self._send,
            fx.SendByNode: lambda effect: sockets.send_by_node(effect.to, encode(effect.message)),
            fx.Resolved: self._resolved,
            fx.Connect: lambda effect: sockets.connect(effect.peer),
            fx.Disconnect: lambda effect: sockets.disconnect(effect.peer),
            **handlers,
        }

    def start(self) -> None:
        """Start the background thread."""
        self._front_wake, self._back_wake = open_wakeup(), open_wakeup()
        self._thread = threading.Thread(target=self._background, name="zmesh", daemon=True)
        self._thread.start()

    def watch_closely(self) -> None:
        """Make the background thread start polling sooner, because no other thread polls on behalf of a future."""
        self._watch_s = WATCH_FUTURES_S

    @property
    def has_sleeper(self) -> bool:
        """Whether a thread is blocked polling the sockets."""
        return self._leader != _NOBODY

    # Driving the state machine.

    @contextmanager
    def turn(self, *, poll: bool = True) -> Iterator[float]:
        """Hold the lock while the caller updates the state machine, then execute the resulting effects.

        Use it as `with reactor.turn() as now: ...`.

        Calls on the fast path, such as `submit`, do the same without this context manager.

        Args:
            poll: also read all sockets. Otherwise they are read only when that is due; see `send_out`.

        Raises:
            MeshError: the reactor was closed, or belongs to the parent of this forked process.
        """
        if self._closed or self._disowned:  # check before locking: in a forked child, the lock may be held forever
            self.check_usable()
        with self.lock:
            yield monotonic()
            (self.pump if poll else self.send_out)(monotonic())
        if self.deferred:
            self.run_deferred()

    def send_out(self, now: float) -> None:
        """Execute effects, and read the sockets only if another thread is blocked polling them. Requires the lock."""
        if self._leader == _NOBODY and self._error is None and now - self._last_full < FULL_POLL_INTERVAL_S:
            try:
                self._run_effects()
            except Exception as error:
                self._fail(error)
            self.last_pump = now
        else:
            self.pump(now, everything=False)

    def pump(self, now: float, *, everything: bool = True, single_frame: bool = False, some: bool = False) -> None:
        """Pass received messages to the state machine and execute its effects until none are left. Requires the lock.

        Args:
            everything: read all sockets. Otherwise read only the sockets that were used for sending or that a poll
                found readable. The other sockets will still wake a sleeping thread.
            single_frame: read one frame per socket, which usually empties the socket. Any remaining frames are read
                before a thread sleeps.
            some: read a limited number of frames per socket, because a fast sender may keep a socket from ever becoming
                empty. Ignored while a foreground thread is blocked polling. Before a thread blocks, it repeats the call
                until the sockets are drained.
        """
        self.pumps += 1
        self._nudged_for_drop = False
        if everything or now - self._last_full >= FULL_POLL_INTERVAL_S:
            everything = True
            self._last_full = now
        core, effects = self.core, self.core.effects
        if self._leader == _BACKGROUND and self.lock.holder != self._thread.ident:
            self._leader = _NOBODY
            send_wakeup(self._back_wake, 1)
        some = (some or (single_frame and everything)) and not (self._leading is not None and self._leading.sleeping)
        try:
            while True:
                if self.dropped or self.unpinned:
                    self.drop_finalized()
                if core.timers.soonest_s <= now:
                    core.timers.tick(now)
                if effects:
                    self._run_effects()
                if some:
                    self.sockets.take_some(self.deliver, of_all=everything)
                    self._run_effects()
                    break
                if everything:
                    self.sockets.drain(self.deliver)
                elif single_frame:
                    self.sockets.take_seen(self.deliver)
                else:
                    self.sockets.drain_touched(self.deliver)
                # Stop if there is nothing to send. The sockets have just been read, so no message is left unnoticed. A
                # send would require another pass, because it can consume ZeroMQ's edge-triggered event for a new
                # message.
                if not effects and not self.dropped and not self.unpinned:
                    break
                self._adapt_switch_interval(now, monotonic())  # a slow poll may always find new messages
        except Exception as error:  # a bug in zmesh: waiting threads must get an error rather than hang
            self._fail(error)
        # Record when the poll ended, not when it began. Otherwise a long poll would make the next one due immediately.
        self.last_pump = monotonic()
        self._adapt_switch_interval(now, self.last_pump)
        leading = self._leading
        if leading is not None and leading.sleeping:
            is_satisfied = leading.condition is not None and leading.condition()
            if is_satisfied or self.sockets.changed or core.timers.soonest_s < self._until:
                send_wakeup(self._front_wake, 1)
        for follower in self._followers:
            if follower.sleeping and follower.condition is not None and follower.condition():
                self._wake(follower)

    def _adapt_switch_interval(self, poll_started: float, now: float) -> None:
        is_slow = now - poll_started > SLOW_POLL_S and self.core.tasks.open and not self._closed
        # The main thread does not compete for the GIL if the only other one is the background thread.
        if is_slow and (threading.get_ident() != threading.main_thread().ident or threading.active_count() > 2):
            self._switch_interval.shorten(now)
        elif now >= self._switch_interval.restore_at:
            self._switch_interval.restore()

    def pump_between_calls(self, now: float) -> None:
        """Poll the sockets between two task submissions, and adapt `poll_interval_s`. Requires the lock."""
        self.pump(now)
        self.poll_interval_s = min(max(POLL_INTERVAL_S, POLL_SHARE * (self.last_pump - now)), POLL_INTERVAL_MAX_S)

    def deliver(self, peer: PeerID, frame: bytes) -> None:
        """Pass a received frame to the state machine. Requires the lock."""
        try:
            message = decode(frame)
        except RemoteProtocolError as error:
            self.core.effects.append(fx.Warn("connect.invalid_message", str(error)))
            return
        if self.on_message is not None:
            self.on_message(peer, message)
        self.core.receive(peer, message, monotonic())

    def _run_effects(self) -> None:
        effects, handlers = self.core.effects, self.handlers
        for effect in effects:
            handlers[type(effect)](effect)
        effects.clear()

    def _send(self, effect: fx.Send) -> None:
        self.sockets.send(effect.to, encode(effect.message))

    def _resolved(self, effect: fx.Resolved) -> None:
        for entry in effect.entries:
            waiters, entry.waiter = entry.waiter, None
            if waiters is None:
                continue
            for waiter in waiters if isinstance(waiters, list) else (waiters,):
                waiter.resolved(entry)
                if waiter.satisfied and waiter.sleeping:
                    self._wake(waiter)

    def _wake(self, waiter: Waiter) -> None:
        """Wake the thread that is blocked in `wait` on this waiter."""
        if waiter is self._leading:
            send_wakeup(self._front_wake, 1)
        elif waiter.gate is not None:
            waiter.sleeping = False
            waiter.gate.release()

    def drop_finalized(self) -> None:
        """Release the references and views that finalizers have queued. Requires the lock."""
        self._nudged_for_drop = False
        drop = self.core.references.drop
        dropped = self.dropped
        while dropped:
            drop(dropped.popleft())
        while self.unpinned:
            self.unpinned.popleft()()

    def _fail(self, error: Exception) -> None:
        if self._error is None:
            self._error = InternalError(f"this is a bug in zmesh; please report it with the traceback: {error!r}")
            self._error.__cause__ = error
            self.core.effects.clear()
            self.core.node_lost(str(self._error), monotonic())
            for effect in self.core.effects:
                if isinstance(effect, fx.Resolved):
                    self._resolved(effect)
            self.core.effects.clear()

    def nudge(self) -> None:
        """Wake the thread that is polling the sockets. Takes no lock, so finalizers and signal handlers may call it."""
        if self._closed or self._error is not None:
            return
        if self._leader == _FOREGROUND:
            send_wakeup(self._front_wake, 1)
        elif self._leader == _BACKGROUND:
            send_wakeup(self._back_wake, 1)

    def nudge_for_drop(self) -> None:
        """Wake the polling thread for `dropped` and `unpinned`. What is freed together causes only one wake-up."""
        if self._leader != _NOBODY and (self.dropped or self.unpinned) and not self._nudged_for_drop:
            self._nudged_for_drop = True
            self.nudge()

    def check_usable(self) -> None:
        """Raise an error if this reactor can no longer be used.

        Raises:
            NotRunningError: the reactor was closed.
            MeshError: the reactor has failed, or belongs to the parent of this forked process.
        """
        if self._error is not None:
            raise self._error
        if self._closed:
            raise NotRunningError(
                "zmesh was shut down, so refs and handles from before are invalid: call zmesh.init() and submit the "
                "tasks again"
            )

    def disown(self) -> None:
        """Make this reactor unusable in a forked child: its sockets and threads belong to the parent."""
        where = "this ObjectRef or handle belongs to the parent of this forked process"
        self._error = MeshError(f"{where}: call zmesh.init() and submit the work again")
        self._disowned = True
        self._switch_interval.restore()

    def run_deferred(self) -> None:
        """Do the work that had to wait for the release of the lock. Call it if `deferred` is true."""
        run_deferred()

    # Waiting.

    def wait_until(self, waiter: Waiter, condition: Callable[[], bool], *, in_task: bool = False) -> None:
        """Process messages until `condition()` is true. The condition is evaluated under the lock after each poll."""
        waiter.condition = condition
        self.wait(waiter, None, in_task=in_task)

    def wait(
        self,
        waiter: Waiter,
        deadline: float | None,
        *,
        in_task: bool = False,
        prepare: Callable[[], None] | None = None,
    ) -> bool:
        """Process messages until the waiter is satisfied. Return False if the monotonic `deadline` passes first.

        Args:
            prepare: called first, under the lock, to register the waiter.
            in_task: whether this thread is running a task. If so, other tasks may use the task's CPU during the wait.
        """
        me, lock = threading.get_ident(), self.lock
        task_blocked = slept = has_left = False
        try:
            while True:
                with lock.raw:
                    lock.holder = me
                    waiter.sleeping = False
                    if self._closed:  # another thread closed the reactor during this wait
                        lock.holder = 0
                        break
                    now = monotonic()
                    if prepare is not None:
                        prepare()
                        prepare = None
                        if waiter.satisfied and not self.core.effects:
                            has_left = True
                            lock.holder = 0
                            break
                    if in_task and self._blocking is not None and not task_blocked:
                        self._blocking.begin(now)
                        self._task_waits += 1
                        task_blocked = True
                    if slept or self.core.effects or self.dropped or self.unpinned:
                        # Reading one frame per socket is enough here, because the rest are read before this thread
                        # blocks.
                        self.pump(now, everything=False, single_frame=True)
                    now = self._pump_until_idle(waiter, now, deadline)
                    if waiter.satisfied or (deadline is not None and now >= deadline):
                        if task_blocked:
                            self._resume_task(timed_out=not waiter.satisfied)
                        self._leave(waiter)
                        lock.holder = 0
                        has_left = True
                        break
                    is_leader = self._lead(waiter)
                    until = min(now + (IDLE_S if waiter.idle else SIGNAL_S), inf if deadline is None else deadline)
                    if is_leader:
                        self._until = until = min(self.core.timers.soonest_s, until)
                    slept = True
                    lock.holder = 0
                if DEFERRED and has_deferred():  # such a signal would not interrupt the sleep
                    run_deferred()
                    until = 0.0  # the signal may have ended `_pump_until_idle` before the sockets were drained
                if not is_leader:
                    waiter.gate.acquire(timeout=max(0.0, until - monotonic()))
                    continue
                events = self._poll(self._front_poll, until)
                if task_blocked or len(events) != 1 or not self._take_one(waiter, events[0][0], me):
                    self._mark_ready(dict(events), self._front_wake)
                elif self._leading is not waiter:
                    has_left = True
                    break
        finally:
            if not has_left:  # a signal handler raised, or the reactor was closed
                with self.lock:
                    if task_blocked:
                        self._resume_task()
                    self._leave(waiter)
        if DEFERRED:
            run_deferred()
        if self._closed and not waiter.satisfied:
            self.check_usable()
        return waiter.satisfied

    def _take_one(self, waiter: Waiter, fd: int, me: int) -> bool:
        """Handle one message from a readable socket, and end the wait if that satisfies it. The lock must not be held.

        This is the fast path of a round trip. If it returns False, it has done nothing, and `pump` must read `fd`.
        """
        lock = self.lock
        with lock.raw:
            lock.holder = me
            waiter.sleeping = is_taken = False
            if not (self._closed or self._followers):
                try:
                    is_taken = self.sockets.take_one(fd, self.deliver)
                    if self.core.effects:
                        self._run_effects()
                except Exception as error:
                    self._fail(error)
            is_idle = is_taken and not (self.dropped or self.unpinned) and self.core.timers.soonest_s > self.last_pump
            if is_idle and (waiter.satisfied or (waiter.condition is not None and waiter.condition())):
                waiter.satisfied = True
                self._leave(waiter)
            lock.holder = 0
        return is_taken

    def sleep_for_event_loop(self, waiter: Waiter, fd: int, deadline: float) -> bool:
        """Block on behalf of an event loop until the sockets or `fd` have input, or the deadline passes.

        Does not block if the waiter's condition already holds. Returns whether `fd` may be readable.

        Args:
            fd: the loop's descriptor, which must be the same in every call. `waiter.gate.release()` makes it readable.
        """
        me, lock = threading.get_ident(), self.lock
        with lock.raw:
            lock.holder = me
            waiter.satisfied = False
            if self.dropped or self.unpinned:
                self.drop_finalized()
            self._pump_until_idle(waiter, monotonic(), deadline)
            poll = None
            if not waiter.satisfied and self._lead(waiter):
                if self._loop_poll is None:
                    self._loop_poll = poll_of(*self._registered, self._front_wake, fd)
                poll = self._loop_poll
                self._until = deadline = min(deadline, self.core.timers.soonest_s)
            lock.holder = 0
        ready = {fd: 0}
        try:
            if DEFERRED and has_deferred():
                run_deferred()
            elif poll is not None:
                ready = dict(self._poll(poll, deadline))
                # If the event loop's own I/O ended the wait, its duration says nothing about how soon zmesh messages
                # arrive. Report an infinite wait in that case, which disables busy-polling for the next waits.
                if fd in ready:
                    self.spinning.waited(inf)
                self._mark_ready(ready, self._front_wake, fd)
            elif not waiter.satisfied:
                poll_of(fd).poll(max(0.0, deadline - monotonic()) * 1000)
        finally:
            with lock.raw:
                lock.holder = me
                self._leave(waiter)
                if len(ready) != 1 or fd not in ready:
                    self.pump(monotonic(), everything=False, single_frame=True)
                    waiter.condition()  # type: ignore[misc]  # an event loop's waiter always has a condition
                lock.holder = 0
        return fd in ready

    def _pump_until_idle(self, waiter: Waiter, now: float, deadline: float | None) -> float:
        """Read the sockets until the waiter is satisfied or nothing is left to do. Return the current time."""
        while True:
            if waiter.condition is not None and not waiter.satisfied and waiter.condition():
                waiter.satisfied = True
            if waiter.satisfied or not (self.core.effects or self.core.timers.soonest_s <= now or self.sockets.touched):
                # A due timer keeps the loop going, because the state machine sets timers that are due immediately in
                # order to defer work to the next poll.
                return now
            if self._error is not None or (DEFERRED and has_deferred()) or (deadline is not None and now >= deadline):
                return now
            self.pump(now, everything=False, some=True)
            now = monotonic()

    def _resume_task(self, *, timed_out: bool = False) -> None:
        assert self._blocking is not None
        self._task_waits -= 1
        if not self._task_waits and timed_out:
            self._blocking.timed_out(monotonic())
        elif not self._task_waits:
            self._blocking.end()
        if self.core.effects:
            self.pump(monotonic(), everything=False)

    def _lead(self, waiter: Waiter) -> bool:
        """Try to become the thread that polls the sockets. On failure, queue as a follower and return False."""
        waiter.sleeping = True
        if self._leading is None or self._leading is waiter:
            if self._leader == _BACKGROUND:
                send_wakeup(self._back_wake, 1)
            self._leader = _FOREGROUND
            self._leading = waiter
            if self.sockets.changed:
                self._register()
            # gevent's poll object belongs to the event loop of the thread that creates it, and works only there.
            if self._front_poll_thread != self.lock.holder:
                self._front_poll = poll_of(*self._registered, self._front_wake)
                self._front_poll_thread = self.lock.holder
            return True
        if waiter.gate is None:
            waiter.gate = threading.Lock()
            waiter.gate.acquire()
        if waiter not in self._followers:
            self._followers.append(waiter)
        return False

    def _leave(self, waiter: Waiter) -> None:
        """Stop waiting. If no thread polls the sockets now, wake the next waiting thread or the background thread."""
        waiter.sleeping = False
        if self._leading is waiter:
            self._leading = None
            self._leader = _NOBODY
        elif waiter in self._followers:
            self._followers.remove(waiter)
        if self._leading is None:
            while self._followers:
                follower = self._followers.popleft()
                if follower.sleeping:
                    follower.sleeping = False
                    follower.gate.release()
                    return
            if self._back_parked:
                self._back_parked = False
                self._back_gate.release()

    def _poll(self, poll: Any, until: float) -> list[tuple[int, int]]:
        """Wait for events in a foreground thread, busy-polling first if that may help. The lock must not be held."""
        started_s = monotonic()
        events: list[tuple[int, int]] = []
        if spin_s := self.spinning.seconds(started_s):
            while not (events := poll.poll(0)) and monotonic() < started_s + spin_s:
                os.sched_yield()
        # `poll` rounds up to whole milliseconds, so the loop does not spin before a deadline.
        events = events or poll.poll(max(0.0, (until - monotonic()) * 1000))
        self._last_full = self.last_pump = now = monotonic()
        self.spinning.waited(now - started_s)
        return events

    def _mark_ready(self, ready: dict[int, int], wake: int, loop_fd: int = -1) -> None:
        for fd in ready:
            if fd == wake:
                clear_wakeup(wake)
            elif fd == self._node_pidfd:
                self._node_died()
            elif fd != loop_fd:
                self.sockets.ready(fd)

    def _register(self) -> None:
        """Create poll objects for the current sockets. Requires the lock."""
        self._registered = self.sockets.descriptors()
        if self._node_pidfd is not None:
            self._registered.append(self._node_pidfd)
        self._front_poll_thread = 0
        self._back_poll = poll_of(*self._registered, self._back_wake, native=True)
        self._loop_poll = None

    def _node_died(self) -> None:
        with self.lock:
            if self._node_pidfd is not None:
                self._node_pidfd = None
                self._register()
                self.core.node_lost(self._describe_node_death(), monotonic())
                self.pump(monotonic())

    # The background thread.

    def _background(self) -> None:
        pause_s = WATCH_S
        while not self._closed:
            unpolled_s = monotonic() - self.last_pump
            is_unattended = self._leader == _NOBODY and not self.lock.holder and unpolled_s > 2 * self.poll_interval_s
            is_needed = is_unattended and self.core.tasks.open > 1  # a loop of get() calls has only one
            if unpolled_s < self._watch_s and not is_needed:
                self._back_gate.acquire(timeout=min(pause_s, self._watch_s))
                pause_s = min(2 * pause_s, WATCH_S)
                continue
            with self.lock:
                park = self._leader == _FOREGROUND
                until = None
                if park:
                    self._back_parked = True
                else:
                    if is_needed:  # the program does other work between its calls, and will probably do so again
                        pause_s = POLL_INTERVAL_S
                    next_call_s = self.on_background(monotonic())
                    self._leader = _BACKGROUND
                    self.pump(monotonic())
                    if self.sockets.changed:
                        self._register()
                    times = next_call_s, self.core.timers.next_deadline(), self._switch_interval.restore_at
                    until = min((time for time in times if time is not None and time != inf), default=None)
            if park:
                self._back_gate.acquire()
                continue
            ready = dict(self._back_poll.poll(None if until is None else max(0.0, (until - monotonic()) * 1000)))
            self._mark_ready(ready, self._back_wake)
            if self.unpinned and self._watch_s == WATCH_S and ready.keys() == {self._back_wake}:
                # This thread was woken only because an array in shared memory was deleted. Another thread may be
                # deleting many such arrays, so wait briefly and release them all with one message.
                sleep(FULL_POLL_INTERVAL_S)
            with self.lock:
                if self._leader == _BACKGROUND:
                    self._leader = _NOBODY
                    self.pump(monotonic(), everything=False)
                    self.last_pump = 0.0  # no other thread has polled, so the background thread may poll again at once

    def close(self, linger_ms: int) -> None:
        """Stop the background thread and close the sockets, waiting at most 6 seconds.

        Call this only once, and not from the background thread.
        """
        started = self._front_wake >= 0
        with self.lock:
            self._closed = True
            self._switch_interval.restore()
            self.core.effects.clear()
            if started:
                send_wakeup(self._back_wake, 1)
                send_wakeup(self._front_wake, 1)
            if self._back_parked:
                self._back_parked = False
                self._back_gate.release()
        if started:
            self._thread.join(timeout=5)
        until = monotonic() + 1.0
        while self._leader == _FOREGROUND and monotonic() < until:  # let blocked threads return from `wait` first
            sleep(0.001)
        self.sockets.close(linger_ms)
        if started:
            close_wakeup(self._front_wake)
            close_wakeup(self._back_wake)
