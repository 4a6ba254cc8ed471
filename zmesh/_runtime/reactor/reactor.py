"""Drives one client core under one lock. A waiting thread polls the sockets, or else a background thread does.

Three rules, each with a test that fails without it (tests/runtime/reactor/test_reactor.py):

- Lost wake-up. ZeroMQ signals an edge: a thread that uses a socket consumes the event on which another thread sleeps.
  So if a thread sleeps, the thread that used the sockets reads them to EAGAIN, feeds the core and carries out the
  effects before it releases the lock, and wakes the sleeper through a descriptor if that has got what it waits for.
  If no thread sleeps, the next one that wants to sleep reads the sockets first.
- Signals. A KeyboardInterrupt between the two frames of a message would join it to the next. So while the main thread
  holds the lock, the handler only notes the signal, and the thread raises it after releasing the lock.
- Finalizers take no lock: they append to a deque, and write that descriptor if a thread should look soon.

At most one thread sleeps on the sockets, the *leader*: one in `wait`, else the background thread. That one stays asleep
while others have polled the sockets in the last WATCH_S, so a loop of get() calls runs in one thread.
"""

import os
import signal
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
from zmesh._runtime.host.interrupts import defer_if_entering
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.reactor.spinning import Spinning
from zmesh._runtime.reactor.waiter import IDLE_S, SIGNAL_S, Waiter, poll_of
from zmesh._runtime.values import arguments as calls
from zmesh._system import allowed_cpus, clear_wakeup, close_wakeup, open_wakeup, send_wakeup
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import PeerID
from zmesh.exceptions import InternalError, MeshError, NotRunningError, RemoteProtocolError, UnknownWordError

if TYPE_CHECKING:
    from zmesh._core.roles.blocking import Blocking  # of workers alone

WATCH_S = 0.02  # when no thread has polled the sockets for this time, the background thread does
WATCH_FUTURES_S = 0.0005  # the same from the first future on, as no thread polls the sockets for that
FULL_LOOK_S = 0.005  # a thread that is busy with one socket polls the others this often: the node may send something
LOOK_S = 0.001  # a thread that submits tasks in a loop polls the sockets this often
LOOK_MAX_S, LOOK_SHARE = 0.004, 8  # or less often, up to this time, if polling takes over an eighth of its time

_NOBODY, _FOREGROUND, _BACKGROUND = 0, 1, 2


class Reactor:
    """Connects a ClientCore with its sockets. Any thread may call it, unless a method says otherwise.

    Args:
        handlers: {effect class: the function that carries it out}, beyond the effects that the reactor handles itself.
        node_pidfd: a pidfd of the node, readable when it has died; None if there is none.
        obituary: returns the error text for a node that has died.
        blocking: in a worker, told when its task waits.
        look: called with the time whenever the background thread leads; returns when to call it again.
    """

    def __init__(
        self,
        core: ClientCore,
        sockets: ClientSockets,
        handlers: dict[type[Any], Callable[[Any], None]],
        node_pidfd: int | None,
        obituary: Callable[[], str] = str,
        *,
        blocking: "Blocking | None" = None,
        look: Callable[[float], float | None] = lambda now: None,
    ) -> None:
        self.core = core
        self._blocking = blocking
        self._task_waits = 0  # waits of the running task: with greenlets, one thread can have several
        self.sockets = sockets
        self.lock = threading.Lock()
        self.holder = 0  # ident of the thread inside the lock
        self.dropped: deque[Entry] = deque()  # entries that lost a reference, from finalizers
        self.unpinned: deque[Callable[[], None]] = deque()  # what to do for deleted views, from finalizers
        self._nudged_for_drop = False  # the sleeping thread was woken, and no thread has polled since
        self.last_pump = 0.0
        self.look_s = LOOK_S
        self._watch_s = WATCH_S
        self._last_full = 0.0  # when all sockets were polled last
        self.pumps = 0  # number of calls of `pump`, for tests
        # (number, frame, handler, thread) noted while that thread held the lock
        self.signalled: tuple[int, Any, Callable[[int, Any], None], int] | None = None
        self._broken: MeshError | None = None
        self._node_pidfd, self._obituary = node_pidfd, obituary
        self._leader = _NOBODY
        self._leading: Waiter | None = None  # of the foreground leader
        self._until = inf  # when that leader wakes by itself
        self._followers: deque[Waiter] = deque()
        self._front_wake = self._back_wake = -1  # before `start`
        self._front_poll, self._back_poll = poll_of(), poll_of()
        self._registered: list[int] = []
        self._loop_poll: Any = None  # `_front_poll` with the descriptor of an event loop; see `rest`
        self._back_gate = threading.Lock()
        self._back_gate.acquire()
        self._back_parked = False
        self.spinning = Spinning(os.cpu_count() or 1, len(allowed_cpus()))  # of foreground leaders
        self._closed = self._disowned = False
        self.look = look
        self.handlers: dict[type[Any], Callable[[Any], None]] = {  # DirectSockets add theirs
            fx.Send: self._send,
            fx.SendByNode: lambda effect: sockets.send_by_node(effect.to, encode(effect.message)),
            fx.Resolved: self._resolved,
            fx.Connect: lambda effect: sockets.connect(effect.peer),
            fx.Disconnect: lambda effect: sockets.disconnect(effect.peer),
            **handlers,
        }
        self._previous_handler: Callable[[int, Any], Any] | None = None
        self._main_ident = 0

    def start(self, *, handle_sigint: bool) -> None:
        """Start the background thread. In the main thread, also wrap the handler of SIGINT."""
        self._front_wake, self._back_wake = open_wakeup(), open_wakeup()
        self._thread = threading.Thread(target=self._background, name="zmesh", daemon=True)
        self._thread.start()
        if handle_sigint and threading.current_thread() is threading.main_thread():
            previous = signal.getsignal(signal.SIGINT)
            if callable(previous):
                self._previous_handler = previous
                self._main_ident = threading.get_ident()
                signal.signal(signal.SIGINT, self._on_signal)

    def watch_closely(self) -> None:
        """There are futures, for which no thread waits: the background thread polls the sockets soon."""
        self._watch_s = WATCH_FUTURES_S

    @property
    def has_sleeper(self) -> bool:
        """Whether a thread sleeps on the sockets."""
        return self._leader != _NOBODY

    # Entering.

    @contextmanager
    def turn(self) -> Iterator[float]:
        """Give the core an input, `with reactor.turn() as now: ...`, and carry out the effects.

        Calls on the fast path, such as `submit`, do the same without this context manager.

        Raises:
            MeshError: the reactor was closed, or belongs to the process this one was forked from.
        """
        if self._closed or self._disowned:  # before the lock: it may have been held at the fork
            self.check_usable()
        try:
            with self.lock:
                self.holder = threading.get_ident()
                try:
                    yield monotonic()
                    self.pump(monotonic())
                finally:
                    self.holder = 0
        finally:
            if self.signalled is not None:
                self.raise_signal()

    def send_out(self, now: float) -> None:
        """Carry out effects without polling the sockets, unless another thread sleeps on them. Under the lock."""
        if self._leader == _NOBODY and self._broken is None and now - self._last_full < FULL_LOOK_S:
            try:
                self._carry_out()
            except Exception as error:
                self._break(error)
            self.last_pump = now
        else:
            self.pump(now, everything=False)

    def pump(self, now: float, *, everything: bool = True, one: bool = False, some: bool = False) -> None:
        """Read the sockets, feed the core and carry out its effects, until nothing is left. Under the lock.

        Args:
            everything: read all sockets. Else only those on which this process has sent, or that a poll found readable:
                the others still wake the thread that sleeps on them.
            one: read one frame of each, which is mostly the only one. The rest is read before a thread sleeps.
            some: read some frames of each, unless a thread sleeps on the rest. Before a thread sleeps this is repeated
                until no socket is touched. Reading one socket to its end might never end if its writer is fast.
        """
        self.pumps += 1
        self._nudged_for_drop = False
        if everything or now - self._last_full >= FULL_LOOK_S:
            everything = True
            self._last_full = now
        core, effects = self.core, self.core.effects
        if self._leader == _BACKGROUND and self.holder != self._thread.ident:
            self._leader = _NOBODY
            send_wakeup(self._back_wake, 1)
        some = (some or (one and everything)) and not (self._leading is not None and self._leading.sleeping)
        try:
            while True:
                if self.dropped or self.unpinned:
                    self.drop_noted()
                if core.timers.soonest_s <= now:
                    core.timers.tick(now)
                if effects:
                    self._carry_out()
                if some:
                    self.sockets.take_some(self.deliver, of_all=everything)
                    self._carry_out()
                    break
                if everything:
                    self.sockets.drain(self.deliver)
                elif one:
                    self.sockets.take_seen(self.deliver)
                else:
                    self.sockets.drain_touched(self.deliver)
                # Each socket said EAGAIN. Only sending could consume a new event.
                if not effects and not self.dropped and not self.unpinned:
                    break
        except Exception as error:  # a bug of zmesh: threads that wait must get an error instead of waiting for ever
            self._break(error)
        self.last_pump = monotonic()  # not `now`: a long poll must not make the next one due at once
        leading = self._leading
        if leading is not None and leading.sleeping:
            concerned = leading.condition is not None and leading.condition()
            if concerned or self.sockets.changed or core.timers.soonest_s < self._until:
                send_wakeup(self._front_wake, 1)
        for follower in self._followers:
            if follower.sleeping and follower.condition is not None and follower.condition():
                self._wake(follower)

    def pump_between_calls(self, now: float) -> None:
        """Poll the sockets in a loop of submissions, and decide when to do so again. Under the lock."""
        self.pump(now)
        self.look_s = min(max(LOOK_S, LOOK_SHARE * (self.last_pump - now)), LOOK_MAX_S)

    def deliver(self, peer: PeerID, frame: bytes) -> None:
        """Feed the core with a frame. Under the lock."""
        try:
            message = decode(frame)
        except UnknownWordError:  # of a later release, which must do without a reply
            return
        except RemoteProtocolError as error:
            self.core.effects.append(fx.Warn(str(error)))
            return
        self.core.receive(peer, message, monotonic())

    def _carry_out(self) -> None:
        effects, handlers = self.core.effects, self.handlers
        for effect in effects:
            handlers[type(effect)](effect)
        effects.clear()

    def _send(self, effect: fx.Send) -> None:
        self.sockets.send(effect.to, encode(effect.message))

    def _resolved(self, effect: fx.Resolved) -> None:
        for entry in effect.entries:
            waiter, entry.waiter = entry.waiter, None
            if waiter is None:
                continue
            for one in waiter if isinstance(waiter, list) else (waiter,):
                one.resolved(entry)
                if one.satisfied and one.sleeping:
                    self._wake(one)

    def _wake(self, waiter: Waiter) -> None:
        """Wake a thread that sleeps in `wait`, unless it is this one."""
        if waiter is self._leading:
            send_wakeup(self._front_wake, 1)
        elif waiter.gate is not None:
            waiter.sleeping = False
            waiter.gate.release()

    def drop_noted(self) -> None:
        """Drop the references and views that finalizers have noted. Under the lock."""
        drop = self.core.references.drop
        dropped = self.dropped
        while dropped:
            drop(dropped.popleft())
        while self.unpinned:
            self.unpinned.popleft()()

    def _break(self, error: Exception) -> None:
        if self._broken is None:
            self._broken = InternalError(f"this is a bug in zmesh; please report it with the traceback: {error!r}")
            self._broken.__cause__ = error
            self.core.effects.clear()
            self.core.node_lost(str(self._broken), monotonic())
            for effect in self.core.effects:
                if isinstance(effect, fx.Resolved):
                    self._resolved(effect)
            self.core.effects.clear()

    def nudge(self) -> None:
        """Wake the thread that sleeps on the sockets. Takes no lock, so finalizers and signal handlers may call it."""
        if self._closed or self._broken is not None:
            return
        if self._leader == _FOREGROUND:
            send_wakeup(self._front_wake, 1)
        elif self._leader == _BACKGROUND:
            send_wakeup(self._back_wake, 1)

    def nudge_for_drop(self) -> None:
        """Do the same after appending to `dropped`, once for all references that are freed together."""
        if self._leader != _NOBODY and self.dropped and not self._nudged_for_drop:
            self._nudged_for_drop = True
            self.nudge()

    def check_usable(self) -> None:
        """Check that this reactor works.

        Raises:
            NotRunningError: it was closed.
            MeshError: it has failed, or this process was forked from the one that made it.
        """
        if self._broken is not None:
            raise self._broken
        if self._closed:
            raise NotRunningError(
                "zmesh was shut down, so refs and handles from before are invalid: call zmesh.init() and submit the "
                "tasks again"
            )

    def disown(self) -> None:
        """Make this reactor unusable in a forked child: its sockets and threads belong to the parent."""
        where = "this ObjectRef or handle belongs to the parent of this forked process"
        self._broken = MeshError(f"{where}: call zmesh.init() and submit the work again")
        self._disowned = True

    # Signals.

    def _on_signal(self, number: int, frame: Any) -> None:
        previous = self._previous_handler
        assert previous is not None, "this handler is in its place"
        if self.holder == self._main_ident:
            self.note_signal(number, frame, previous)
        elif not (calls.put_off(number, frame) or defer_if_entering(number, frame)):
            previous(number, frame)

    def note_signal(self, number: int, frame: Any, handler: Callable[[int, Any], None]) -> None:
        """Note a signal that came while this thread held the lock, to call `handler` after releasing it."""
        self.signalled = (number, frame, handler, threading.get_ident())

    def raise_signal(self) -> None:
        """Call the handler of a signal that came while this thread held the lock. Called after releasing the lock."""
        noted = self.signalled
        if noted is not None and threading.get_ident() == noted[3]:
            self.signalled = None
            number, frame, handler, _ = noted
            handler(number, frame)

    def _is_signalled(self) -> bool:
        """Return whether a signal was noted for this thread."""
        return self.signalled is not None and threading.get_ident() == self.signalled[3]

    # Waiting.

    def wait_until(self, waiter: Waiter, condition: Callable[[], bool], *, in_task: bool = False) -> None:
        """Drive the sockets until `condition` is true. It is called under the lock after each poll."""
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
        """Drive the sockets until the waiter is satisfied; False if the deadline (monotonic seconds) came first.

        Args:
            prepare: called first, under the lock, to register the waiter.
            in_task: this thread runs a task, whose CPU is lent while it waits.
        """
        me = threading.get_ident()
        begun = slept = left = False
        try:
            while True:
                with self.lock:
                    self.holder = me
                    waiter.sleeping = False
                    if self._closed:  # by another thread during this wait
                        break
                    now = monotonic()
                    if prepare is not None:
                        prepare()
                        prepare = None
                        if waiter.satisfied and not self.core.effects:
                            left = True
                            self.holder = 0
                            break
                    if in_task and self._blocking is not None and not begun:
                        self._blocking.begin(now)
                        self._task_waits += 1
                        begun = True
                    if slept or self.core.effects or self.dropped or self.unpinned:
                        self.pump(now, everything=False, one=True)  # further frames wake this thread at once
                    now = self._look_for(waiter, now, deadline)
                    if waiter.satisfied or self._is_signalled() or (deadline is not None and now >= deadline):
                        if begun:
                            self._resume_task(timed_out=not waiter.satisfied)
                        self._leave(waiter)
                        self.holder = 0
                        left = True
                        break
                    lead = self._lead(waiter)
                    until = min(now + (IDLE_S if waiter.idle else SIGNAL_S), inf if deadline is None else deadline)
                    if lead:
                        self._until = until = min(self.core.timers.soonest_s, until)
                    slept = True
                    self.holder = 0
                self.raise_signal()  # one that came since the check above would not wake this thread
                if lead:
                    self._sleep(self._front_poll, self._front_wake, until)
                else:
                    waiter.gate.acquire(timeout=max(0.0, until - monotonic()))
        finally:
            if not left:  # an exception of a signal handler
                with self.lock:
                    self.holder = me
                    if begun:
                        self._resume_task()
                    self._leave(waiter)
                    self.holder = 0
        if self.signalled is not None:
            self.raise_signal()
        if self._closed and not waiter.satisfied:
            self.check_usable()
        return waiter.satisfied

    def rest(self, waiter: Waiter, fd: int, deadline: float) -> bool:
        """Sleep once for an event loop, unless the condition of its waiter holds. Return whether `fd` may be readable.

        Args:
            fd: of the loop, always the same. The gate of the waiter makes it readable when it is released.
        """
        me = threading.get_ident()
        with self.lock:
            self.holder = me
            waiter.satisfied = False
            if self.dropped or self.unpinned:
                self.drop_noted()
            self._look_for(waiter, monotonic(), deadline)
            poll = None
            if not waiter.satisfied and self._lead(waiter):
                if self._loop_poll is None:
                    self._loop_poll = poll_of(*self._registered, self._front_wake, fd)
                poll = self._loop_poll
                self._until = deadline = min(deadline, self.core.timers.soonest_s)
            self.holder = 0
        found = {fd: 0}
        try:
            if self.signalled is not None:
                self.raise_signal()
            elif poll is not None:
                found = self._sleep(poll, self._front_wake, deadline, fd)
            elif not waiter.satisfied:
                poll_of(fd).poll(max(0.0, deadline - monotonic()) * 1000)
        finally:
            with self.lock:
                self.holder = me
                self._leave(waiter)
                if len(found) != 1 or fd not in found:
                    self.pump(monotonic(), everything=False, one=True)
                    waiter.condition()  # type: ignore[misc]  # an event loop has one
                self.holder = 0
        return fd in found

    def _look_for(self, waiter: Waiter, now: float, deadline: float | None) -> float:
        """Read the sockets until the waiter is satisfied or nothing is left to do; return the time then."""
        while True:
            if waiter.condition is not None and not waiter.satisfied and waiter.condition():
                waiter.satisfied = True
            if waiter.satisfied or not (self.core.effects or self.core.timers.soonest_s <= now or self.sockets.touched):
                return now  # a timer that is due has work that was put off until the next poll
            if self._broken is not None or self._is_signalled() or (deadline is not None and now >= deadline):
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
        """Become the leader and return True, or become a follower, which sleeps on its gate."""
        waiter.sleeping = True
        if self._leading is None or self._leading is waiter:
            if self._leader == _BACKGROUND:
                send_wakeup(self._back_wake, 1)
            self._leader = _FOREGROUND
            self._leading = waiter
            if self.sockets.changed:
                self._register()
            return True
        if waiter.gate is None:
            waiter.gate = threading.Lock()
            waiter.gate.acquire()
        if waiter not in self._followers:
            self._followers.append(waiter)
        return False

    def _leave(self, waiter: Waiter) -> None:
        """Stop waiting. If no thread leads now, wake the next follower, or else the background thread."""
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

    def _sleep(self, poll: Any, wake: int, until: float | None, loop_fd: int = -1) -> dict[int, int]:
        """Sleep on the sockets, and return {descriptor that is readable: its events}. Outside the lock."""
        begun = monotonic()
        found: Any = ()
        in_front = wake == self._front_wake
        if in_front and (spin_s := self.spinning.seconds(begun)):
            while not (found := poll.poll(0)) and monotonic() < begun + spin_s:
                os.sched_yield()
        # `poll` rounds up to whole milliseconds, so the loop does not spin before a deadline.
        ready = dict(found or poll.poll(None if until is None else max(0.0, (until - monotonic()) * 1000)))
        if in_front:  # how soon clients of an event loop come says nothing of how soon the mesh answers
            self._last_full = self.last_pump = now = monotonic()
            self.spinning.waited(inf if loop_fd in ready else now - begun)
        for fd in ready:
            if fd == wake:
                clear_wakeup(wake)
            elif fd == self._node_pidfd:
                self._node_died()
            elif fd != loop_fd:
                self.sockets.ready(fd)
        return ready

    def _register(self) -> None:
        """Make poll objects for the current sockets. Under the lock."""
        self._registered = self.sockets.descriptors()
        if self._node_pidfd is not None:
            self._registered.append(self._node_pidfd)
        self._front_poll = poll_of(*self._registered, self._front_wake)
        self._back_poll = poll_of(*self._registered, self._back_wake, native=True)
        self._loop_poll = None

    def _node_died(self) -> None:
        with self.lock:
            self.holder = threading.get_ident()
            if self._node_pidfd is not None:
                self._node_pidfd = None
                self._register()
                self.core.node_lost(self._obituary(), monotonic())
                self.pump(monotonic())
            self.holder = 0

    # The background thread.

    def _background(self) -> None:
        me = threading.get_ident()
        while not self._closed:
            if monotonic() - self.last_pump < self._watch_s:
                self._back_gate.acquire(timeout=self._watch_s)
                continue
            with self.lock:
                self.holder = me
                park = self._leader == _FOREGROUND
                until = None
                if park:
                    self._back_parked = True
                else:
                    again = self.look(monotonic())
                    self._leader = _BACKGROUND
                    self.pump(monotonic())
                    if self.sockets.changed:
                        self._register()
                    due = [time for time in (again, self.core.timers.next_deadline()) if time is not None]
                    until = min(due, default=None)
                self.holder = 0
            if park:
                self._back_gate.acquire()
                continue
            ready = self._sleep(self._back_poll, self._back_wake, until)
            if self.unpinned and self._watch_s == WATCH_S and ready.keys() == {self._back_wake}:
                sleep(FULL_LOOK_S)  # a list of arrays may be being deleted: free them in one message
            with self.lock:
                self.holder = me
                if self._leader == _BACKGROUND:
                    self._leader = _NOBODY
                    self.pump(monotonic(), everything=False)
                    self.last_pump = 0.0  # no other thread has polled, so this one may lead again at once
                self.holder = 0

    def close(self, linger_ms: int) -> None:
        """Stop the background thread and close the sockets. Call it once, from another thread. Waits 6 s at most."""
        started = self._front_wake >= 0
        with self.lock:
            self.holder = threading.get_ident()
            self._closed = True
            self.core.effects.clear()
            if started:
                send_wakeup(self._back_wake, 1)
                send_wakeup(self._front_wake, 1)
            if self._back_parked:
                self._back_parked = False
                self._back_gate.release()
            self.holder = 0
        if started:
            self._thread.join(timeout=5)
        until = monotonic() + 1.0
        while self._leader == _FOREGROUND and monotonic() < until:  # waiting threads leave one after the other
            sleep(0.001)
        self.sockets.close(linger_ms)
        in_main = threading.current_thread() is threading.main_thread()
        if self._previous_handler is not None and in_main and signal.getsignal(signal.SIGINT) == self._on_signal:
            signal.signal(signal.SIGINT, self._previous_handler)
        if started:
            close_wakeup(self._front_wake)
            close_wakeup(self._back_wake)
