"""This process's connection to a mesh, which sends requests and waits for replies. Thread-safe.

The public API calls the session's components, such as `values`, `tasks` and `actors`. The logic for tasks and reference
counting is in _core/. _runtime/connect/ finds or starts the node.
"""

import os
from _thread import get_ident  # imported by name, so that gevent's monkey-patching in a task cannot replace it
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from time import monotonic
from typing import TYPE_CHECKING, Any, cast

from zmesh._base.lazy import lazy_attribute
from zmesh._base.log import Log
from zmesh._core import effects as fx
from zmesh._core.records import Actor, Entry, Task
from zmesh._core.roles.client import ClientCore
from zmesh._options.limits import DEFAULT_NAMESPACE
from zmesh._runtime.host.interrupts import DEFERRED, run_deferred
from zmesh._runtime.output.unhandled_errors import UnhandledErrorReport
from zmesh._runtime.program import ray_mode, working_directory
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.reactor.waiter import Waiter, is_awaited, listen, unlisten
from zmesh._runtime.session import active
from zmesh._runtime.session.environments import Environments
from zmesh._runtime.session.futures import Futures
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.streams import Streams
from zmesh._runtime.session.task_output import TaskOutput
from zmesh._runtime.session.tasks import Tasks
from zmesh._runtime.session.values import Values
from zmesh._runtime.session.wait_loops import rest_of
from zmesh._runtime.store.wait_for_space import retry_while_full
from zmesh._runtime.values import snapshots
from zmesh._runtime.values.errors import build_error
from zmesh._runtime.values.state import TASK
from zmesh._runtime.values.task_errors import describe_error
from zmesh._wire.ids import PeerID, home_of
from zmesh._wire.messages import ERROR, FAILED, INLINE, PENDING, STORED, CancelObject
from zmesh.exceptions import GetTimeoutError, LocalProtocolError

if TYPE_CHECKING:
    from zmesh._runtime.session.actors import Actors
    from zmesh._runtime.session.backlogs import Backlogs
    from zmesh._runtime.session.groups import Groups
    from zmesh._runtime.store.client import Store

_log = Log("zmesh.session")
_NO_THREAD = -1

# After a timeout of at least this length, `get` asks other processes why the object is not ready, and reports the
# reason in the GetTimeoutError. Shorter timeouts skip this slow query.
EXPLAIN_TIMEOUT_MIN_S = 1.0
OVERSLEPT_S = 2.0  # a wait that ends this long after its deadline was suspended


class Session:
    """The session of a driver or worker.

    Args:
        core: this process's state machine.
        reactor: drives the state machine and its sockets.
        open_store: returns the client of this host's shared memory. Called on first use.
        job: the PeerID of the job's driver, which may be this process.
        information: what `zmesh.init()` returns: "node", "pid" and more.
        began: the driver's initial directory, arguments and environment, as returned by `job_config`. None in a worker.
        remote_workers: whether workers on other hosts may run tasks of this job.
        log_to_driver: whether to print the output of tasks in the driver.
    """

    def __init__(
        self,
        core: ClientCore,
        reactor: Reactor,
        open_store: Callable[[], "Store"],
        job: PeerID,
        information: dict[str, Any],
        *,
        namespace: str = DEFAULT_NAMESPACE,
        began: Mapping[str, Any] | None = None,
        remote_workers: bool = False,
        log_to_driver: bool = False,
    ) -> None:
        self.core = core
        self.reactor = reactor
        self._open_store, self._namespace = open_store, namespace
        self.job = job
        self.information = information
        self.depth = 0  # the nesting level of the tasks that this process submits; see `enter`
        self.group: Any = None  # the placement group that tasks submitted by this process inherit, if any; see `enter`
        self.dropped: deque[Entry] = reactor.dropped
        self.nudge, self.nudge_for_drop = reactor.nudge, reactor.nudge_for_drop
        self.closed = False  # true after `close`, and also in a forked child, which must not use its parent's session
        # Exit hooks that stop remote calls which would never finish by themselves. See `end_calls`.
        self.ending: list[Callable[[], None]] = []
        self._task_thread = 0  # ident of a worker's main thread
        # The `Stalls.waits` record of each thread whose last wait timed out, by thread ID. The thread's next wait
        # reuses the record, so that stall detection treats a loop of short waits as one long wait.
        self._timed_out_waits: dict[int, list[float]] = {}
        self.unseen = UnhandledErrorReport(lambda text: _log.error("%s", text))
        self.has_ray_semantics = core.unschedulable.stays_pending = core.groups.stays_pending = ray_mode.has_semantics
        counter = core.references.seqs  # its repr is the only way to read it without advancing it
        self._next_call = lambda: int(repr(counter).removeprefix("count(").removesuffix(")"))
        self.values: Values = Values(self)
        self.environments: Environments = Environments(self, began or {}, remote_workers=remote_workers)
        self.tasks: Tasks = Tasks(self)
        self.futures: Futures = Futures(self)
        self.streams: Streams = Streams(self)
        self.output = TaskOutput(self, wanted=log_to_driver)
        core.actors.relocate = core.groups.relocate = self._relocate
        core.actors.on_overdue = self._check_overdue

    # Components that many programs never use, and whose imports would delay the first task.

    @lazy_attribute
    def store(self) -> "Store":
        """The shared memory of this host."""
        self.check_open()
        store: Store = vars(self).setdefault("store", self._open_store())
        if self.closed:  # by another thread, which may not have seen the store
            store.close()
        return store

    @lazy_attribute
    def actors(self) -> "Actors":
        """Creates, finds and calls actors."""
        from zmesh._runtime.session.actors import Actors

        return Actors(self, self._namespace)

    @lazy_attribute
    def groups(self) -> "Groups":
        """Creates and removes placement groups."""
        from zmesh._runtime.session.groups import Groups

        return Groups(self)

    @lazy_attribute
    def backlogs(self) -> "Backlogs":
        """Reports the work that libraries have not submitted yet."""
        from zmesh._runtime.session.backlogs import Backlogs

        backlogs: Backlogs = vars(self).setdefault("backlogs", Backlogs(self))
        return backlogs

    @property
    def _has_store(self) -> bool:
        return "store" in vars(self)

    def _relocate(self, lost: Actor | bytes) -> None:
        self.actors.detached.relocate(lost)

    def _check_overdue(self, actor: Actor) -> None:
        if not self.has_ray_semantics():
            self.actors.detached.check_overdue(actor)

    def end_calls(self) -> None:
        """Run the hooks that stop never-ending remote calls, which would otherwise keep this process from exiting."""
        while self.ending:
            self.ending.pop()()

    # Requests.

    def check_open(self) -> None:
        """Check that the session is still usable.

        This does not take the lock, which a forked child may have inherited in its locked state.

        Raises:
            MeshError: the session was shut down, or was inherited through a fork.
        """
        if self.closed:
            self.reactor.check_usable()

    def redeem(self, ticket: Entry | None, timeout: float | None = None) -> Any:
        """Wait for a node's reply to a request, and return it."""
        if ticket is None:
            return None
        began_s = monotonic()
        self.wait([ticket], 1, timeout)
        while ticket.status == PENDING and timeout and self.was_away(began_s, began_s + timeout):
            began_s = monotonic()
            self.wait([ticket], 1, timeout)
        if ticket.status == PENDING:
            raise GetTimeoutError(f"the node did not respond within {timeout or 0:g} s")
        if ticket.status == ERROR:
            raise build_error(ticket.value)
        return ticket.value

    def was_away(self, began_s: float, deadline: float) -> bool:
        """Return whether this machine was offline or asleep during a wait that has just timed out."""
        return not self.lost and (self.core.online_s > began_s or monotonic() > max(began_s, deadline) + OVERSLEPT_S)

    def promote(self, entries: list[Entry]) -> None:
        """Register objects with the node, so that their refs may be sent to other processes.

        Blocks until the node replies.
        """
        if not entries:
            return
        with self.reactor.lock:
            ticket = self.core.nested.promote(entries)
        self.redeem(ticket)

    def object_id(self, entry: Entry) -> bytes:
        """Return the ObjectID of an object table entry."""
        return self.core.references.oid(entry)

    # Waiting.

    def get(self, entries: list[Entry], timeout: float | None, *, read_only: bool = False) -> list[Any]:
        """Wait for the objects and return their values. If any of them fails, raise the earliest error.

        Raises:
            GetTimeoutError: some objects were not ready in time. The message explains why the first of them is pending.
        """
        # A timeout of 0 sets no deadline for transfers: objects that are already ready on other hosts are still copied
        # to this host, however long that takes.
        deadline = monotonic() + timeout if timeout else None
        if working_directory.has_unchecked_calls:
            working_directory.end_burst()
        pending = [entry for entry in entries if entry.status == PENDING]
        if len(pending) == 1 and len(entries) == 1 and timeout is None:
            self._wait_one(pending[0])
        else:
            self._wait_all(entries, pending, timeout)
        if self.core.writers.unseen and not self._task_thread:
            self.output.flush_finished(deadline)
        value = self.values.read_only if read_only else self.values.read
        if len(entries) > 1 or timeout is not None:
            self._raise_if_cut_short(entries, pending, timeout, value)
        if len(self.core.victim.totals) > 1 or deadline is not None:
            self.values.localize(entries, deadline, reads_ahead=len(entries) == 1)
        try:
            if len(entries) == 1:
                return [value(entries[0])]
            if not self._task_thread:
                return [value(entry) for entry in entries]
            return retry_while_full(lambda: [value(entry) for entry in entries])
        except Exception:
            self._mark_retrieved(entries)
            raise
        finally:
            if DEFERRED:  # a handler raised during unpickling, and its exception must not arrive after `get` returns
                run_deferred()

    def _wait_and_fetch(self, entries: list[Entry], pending: list[Entry], timeout: float | None) -> None:
        """Wait for the pending objects, and meanwhile copy those that are ready from other hosts."""
        references, wanted = self.core.references, set(entries)
        try:
            with self.reactor.lock:
                references.being_read[id(wanted)] = wanted
                for entry in entries:
                    if entry.status == STORED:
                        references.prefetch(entry)
            self.wait(pending, len(pending), timeout, first_error=True)
        finally:
            with self.reactor.lock:
                references.being_read.pop(id(wanted), None)

    def _mark_retrieved(self, entries: list[Entry]) -> None:
        """Keep these objects' errors from being reported as unhandled, because `get` is about to raise one of them."""
        for entry in entries:
            self.core.tasks.unhandled.mark_retrieved(entry)

    def _timeout_error(self, late: list[Entry], count: int, timeout: float | None) -> GetTimeoutError:
        """Return the error for a wait that timed out."""
        text = "the result was" if count == 1 else f"{len(late)} of {count} results were"
        text += f" not ready after timeout={timeout} s"
        if late:
            ask = timeout is not None and timeout >= EXPLAIN_TIMEOUT_MIN_S
            more = "" if ask else "; zmesh.explain(ref) may say more"
            text += f". Reason{' for the first' * (len(late) > 1)}: {self.waits_for(late[0], ask=ask)}{more}"
        return GetTimeoutError(text)

    def _wait_all(self, entries: list[Entry], pending: list[Entry], timeout: float | None) -> None:
        """Wait until all objects are ready, one has failed, or the time is up."""
        if pending and len(entries) > 1 and len(self.core.victim.totals) > 1:
            self._wait_and_fetch(entries, pending, timeout)
        elif pending:
            self.wait(pending, len(pending), timeout, first_error=True)
        elif self.core.timers.next_deadline() is not None and monotonic() - self.reactor.last_pump > 0.1:
            self.reactor.nudge()

    def _raise_if_cut_short(
        self, entries: list[Entry], pending: list[Entry], timeout: float | None, read: Callable[[Entry], Any]
    ) -> None:
        """Raise the error or the timeout that has ended a wait, if any."""
        for entry in pending:
            if entry.status in (FAILED, ERROR):
                self._mark_retrieved(entries)
                read(entry)
        late = [entry for entry in pending if entry.status == PENDING]
        if late:
            raise self._timeout_error(late, len(entries), timeout)

    def _wait_one(self, entry: Entry) -> None:
        """Wait for one object without a timeout. This is the fast path for the most common case."""
        reactor = self.reactor
        reactor.check_usable()
        waiter = Waiter(1)

        def register() -> None:
            if entry.status == PENDING:
                listen(entry, waiter)
                if entry.share is not None:
                    self.core.fetch(entry)
            else:
                waiter.satisfied = True

        try:
            self.wait_for(waiter, None, register)
        except BaseException:
            self._unlisten([entry], waiter)
            raise

    def wait(self, entries: list[Entry], needed: int, timeout: float | None, *, first_error: bool = False) -> None:
        """Wait until `needed` of the objects have a value or an error, or until the timeout expires."""
        deadline = None if timeout is None else monotonic() + timeout
        reactor, core = self.reactor, self.core
        reactor.check_usable()
        waiter = Waiter(needed, first_error=first_error)
        listening: list[Entry] = []

        def register() -> None:
            for entry in entries:
                if entry.status == PENDING:
                    listen(entry, waiter)
                    listening.append(entry)
                    if entry.share is not None:
                        core.fetch(entry)
                else:
                    waiter.resolved(entry)

        try:
            self.wait_for(waiter, deadline, register)
        finally:
            if needed - waiter.remaining < len(entries):  # some objects are still pending
                self._unlisten(listening, waiter)

    def _unlisten(self, entries: list[Entry], waiter: Waiter) -> None:
        with self.reactor.lock:
            for entry in entries:
                if entry.status == PENDING:
                    unlisten(entry, waiter)

    def wait_for(self, waiter: Waiter, deadline: float | None, prepare: Callable[[], None] | None = None) -> bool:
        """Like `Reactor.wait`. The wait counts for the detection of stalls."""
        stalls, thread = self.core.stalls, get_ident()
        wait_times = stalls.waits[waiter] = self._timed_out_waits.pop(thread, [])
        try:
            if not stalls.watching:
                with self.reactor.lock:
                    stalls.watch(monotonic())
            satisfied = self.reactor.wait(waiter, deadline, in_task=thread == self._task_thread, prepare=prepare)
            if not satisfied:
                self._timed_out_waits[thread] = wait_times
            return satisfied
        finally:
            stalls.waits.pop(waiter, None)
            self.output.end_line()

    def completed(self, entries: list[Entry], timeout: float | None) -> Iterator[Entry]:
        """Yield object table entries as their objects become ready. The cost is linear in the number of objects."""
        deadline = None if timeout is None else monotonic() + timeout
        reactor = self.reactor
        reactor.check_usable()
        waiter = Waiter(1)
        with reactor.lock:
            for entry in entries:
                if entry.status == PENDING:
                    listen(entry, waiter)
                    self.core.fetch(entry)
                else:
                    waiter.ready.append(entry)
        left = len(entries)
        while left:
            while waiter.ready:
                left -= 1
                yield waiter.ready.popleft()
            if not left:
                return
            with reactor.lock:
                waiter.remaining = 0 if waiter.ready else 1
                waiter.satisfied = bool(waiter.ready)
            # Keep the `yield` outside this `try`. Otherwise, closing the generator would run the `except` clause, which
            # takes the reactor's lock. That could deadlock, because the garbage collector may close the generator in a
            # thread that already holds the lock.
            try:
                if not self.wait_for(waiter, deadline):
                    late = [entry for entry in entries if entry.status == PENDING]
                    raise self._timeout_error(late, len(entries), timeout)
            except BaseException:
                self._unlisten(entries, waiter)
                raise

    def rest(self, waited_for: Any, rest: list[Any]) -> list[Any]:
        """Wrap the pending refs of a `wait`, so that waiting for them again is cheap. See wait_loops.py."""
        return rest_of(self, waited_for, rest)

    # Cancellation and inspection.

    def cancel(self, entry: Entry, *, force: bool, recursive: bool) -> None:
        """Cancel the task that produces an object, unless the task has finished.

        If another process owns the object, the request is forwarded to that process.
        """
        task = self.core.tasks.producer_of(entry)
        if task is not None:
            with self.reactor.turn() as now:
                self.core.unresolved.cancel(task, now, force=force, recursive=recursive)
        elif entry.status == PENDING and entry.share is not None and (oid := entry.share.oid) is not None:
            with self.reactor.turn():
                self.core.effects.append(fx.Send(home_of(oid), CancelObject(oid, force, recursive)))

    def withdraw(self, entry: Entry) -> None:
        """Cancel an actor call of this process unless it has started; see OwnedTasks.withdraw."""
        call = self.core.tasks.producer_of(entry)
        if call is not None:
            with self.reactor.turn() as now:
                self.core.tasks.withdraw(call, now)

    def abandon(self, entry: Entry) -> None:
        """After an `await` was cancelled, cancel a call of one of zmesh's own actors. Those of the user go on."""
        task = self.core.tasks.producer_of(entry)
        if task is not None and task.spec.options.get("internal") and not (self.closed or task.cancelled):
            with self.reactor.turn() as now:
                if not (is_awaited(entry) or self.core.tasks.is_passed_on(entry)):
                    self.core.unresolved.cancel(task, now)

    def status(
        self, timeout: float | None = 10.0, node: str = "", *, brief: bool = False, packages: bool = False
    ) -> dict[str, Any]:
        """Return the status of the local node, or of the node with hex ID `node`.

        If `brief` is true, the node sends the shorter report of `NodeStatus.brief`. `packages` adds the node's
        distributions.
        """
        self.reactor.check_usable()
        with self.reactor.lock:
            ticket = self.core.ask_status(bytes.fromhex(node) if node else None, brief=brief, packages=packages)
        reply: dict[str, Any] = self.redeem(ticket, timeout)
        return reply

    def describe(self, entry: Entry) -> str:
        """Return a short description of an object: its task, if known, and its state."""
        task = entry if isinstance(entry, Task) else self.core.tasks.producer_of(entry)
        name = f"{task.spec.name}, " if task is not None else ""
        if entry.status == PENDING:
            return f"{name}unfinished"
        if entry.status in (FAILED, ERROR):
            class_name, *_ = describe_error(entry.value) if entry.status == FAILED else entry.value
            return f"{name}failed with {class_name}"
        return f"{name}ready"

    def waits_for(self, entry: Entry, *, ask: bool = True) -> str:
        """Return one line that says why an object has no value yet.

        Args:
            ask: also ask other processes, and wait up to 1 s for their replies.
        """
        self.reactor.check_usable()
        if entry.status in (FAILED, ERROR):
            return "it has failed: get() raises the error"
        if entry.status != PENDING:
            with self.reactor.lock:
                return self.core.reasons.of_ready(entry) or "it is ready: get() returns its value"
        if not ask:
            with self.reactor.lock:
                return self.core.reasons.of(entry)
        tickets = self.core.tickets
        with self.reactor.lock:
            ticket = tickets.ask()
            self.core.reasons.explain(
                entry, lambda reason, _: tickets.answered(ticket.seq, INLINE, reason.text), monotonic()
            )
        reply: str = self.redeem(ticket)
        return reply

    # Methods for workers.

    def join(self, job: PeerID, namespace: str | None) -> None:
        """Join a job. If a namespace is given, it becomes the default for actor names."""
        self.job = job
        if namespace is not None:
            self.actors.set_namespace(namespace)

    def enter(self, depth: int, group: Any) -> None:
        """Set the context of the task or actor call that is about to run.

        Args:
            depth: the nesting level of the tasks that this task or call submits.
            group: the placement group that its child tasks inherit, or None. See zmesh/_options/tasks.py.
        """
        self.depth, self.group = depth, group
        TASK.depth = depth

    def in_task_thread(self) -> None:
        """Mark the calling thread as the one that runs tasks. While this thread blocks, the worker releases its CPU."""
        self._task_thread = get_ident()

    @contextmanager
    def keeping_cpu(self) -> Iterator[None]:
        """Let the thread that runs tasks wait without releasing its CPU, for something that needs no task.

        Otherwise the node would start further workers, and could give the CPU of one actor to another for life.
        """
        task_thread, self._task_thread = self._task_thread, _NO_THREAD
        try:
            yield
        finally:
            self._task_thread = task_thread

    def in_actor(self) -> Any:
        """Return the actor that runs in this process; None in a driver."""
        return None

    def own_handle(self) -> Entry:
        """Return the object table entry for a handle of the actor that runs in this process."""
        raise LocalProtocolError("no actor runs in this process")

    def future_here(self, ref: ObjectRef[Any]) -> Any:
        """Return an asyncio future for a ref if the caller runs in an actor's event loop, otherwise None."""
        del ref
        return None

    def caller(self) -> bytes:
        """If this thread is running an actor method, return the caller's PeerID. Otherwise return b""."""
        return b""

    # Releasing resources.

    def recycle(self, effect: fx.Recycle) -> None:
        """Let the store reuse these shared-memory segments, or free all unused ones if none are given.

        The caller must hold the lock.
        """
        if not self._has_store:
            return
        for segment in effect.segments:
            self.store.recycle(segment)
        if not effect.segments:
            self.values.trim()
            self.store.trim()

    def unmap(self, effect: fx.UnmapSegments) -> None:
        """Drop this process's cached mappings of these segments. The caller must hold the lock."""
        if self._has_store:
            self.store.unmap(effect.segments)

    @property
    def lost(self) -> bool:
        """Whether this process has lost its node, for example because the node died."""
        return self.core.lost is not None

    def disown(self) -> None:
        """Abandon the session in a forked child, because the session belongs to the parent."""
        self.closed = True
        self.reactor.disown()

    def shutdown(self) -> None:
        """Leave the mesh."""
        self.close()

    def close(self, linger_ms: int = 500) -> None:
        """Close the session, which invalidates its refs."""
        if self.closed:
            return
        self.closed = True
        self.futures.close()
        self.reactor.close(linger_ms)
        if self._has_store:
            self.store.close()


inherited: Session | None = None  # the parent's abandoned session, in a forked child that has not connected yet


def _forget() -> None:
    """In a forked child: drop the session of the parent, so that the child connects by itself if it uses zmesh."""
    global inherited
    parent = get_current()
    if parent is not None:
        parent.disown()
        active.session, inherited = None, parent


os.register_at_fork(after_in_child=_forget)


def current() -> Session:
    """Return the session of this process.

    Raises:
        NotRunningError: this process is not connected.
    """
    return cast(Session, active.require())


def set_current(session: Session | None) -> None:
    """Set the session of this process."""
    global inherited
    active.session, inherited = session, None
    snapshots.begin_session(int if session is None else session._next_call)


def unset_current(session: Session) -> None:
    """Clear the current session if it is `session`. A read-only monitoring session is never current."""
    if active.session is session:
        set_current(None)


def get_current() -> Session | None:
    """Return the session of this process, or None."""
    return cast("Session | None", active.session)
