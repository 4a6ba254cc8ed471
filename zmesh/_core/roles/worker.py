"""The state machine of a worker.

A worker is a client that also runs tasks or hosts an actor. It runs tasks for one client at a time.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._base.bounded import BoundedDict
from zmesh._core.actors.dead_callers import DeadCallers
from zmesh._core.actors.last_state import LastState
from zmesh._core.actors.server import ActorServer
from zmesh._core.effects import Effect, Send
from zmesh._core.records import Entry, ExitStatus, Task, TaskID
from zmesh._core.roles.blocking import Blocking
from zmesh._core.roles.client import ClientCore, Input, routes
from zmesh._core.roles.left_calls import WorkerLeftCalls
from zmesh._core.roles.worker_exit import WorkerExit
from zmesh._core.tasks.execution import Running
from zmesh._core.tasks.thief import Attachment
from zmesh._core.timers import Timers
from zmesh._core.waiting.running import RunningReasons
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import INLINE, MANY, Attach, Cancel, Consumed, Detach, Outcome, Pulled, Shape, Warned
from zmesh._wire.messages.actors import CallerGone
from zmesh._wire.messages.links import OfferDirectLink
from zmesh._wire.messages.nodes import HostLeaves
from zmesh._wire.messages.tasks import Key, Wrote
from zmesh._wire.messages.waiting import AskIdle, Idle

SENT_WARNINGS_MAX = 4096
IDLE_CPUS_MAX = 0.02  # an actor that uses more between calls is working in a thread or an asyncio task


def _host_leaves(core: "WorkerCore", peer: PeerID, message: HostLeaves, now: float) -> None:
    core._host_leaves(peer, message, now)
    core.last_state.host_leaves(peer)


class WorkerCore(ClientCore):
    """A client that also runs tasks.

    Args:
        attached: Called with each Attach message before any task arrives. It applies the resources and configuration
            given in the message.
        cpu_s: Returns the CPU time that this process has used.
    """

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        describe_status: Callable[[int], ExitStatus],
        attached: Callable[[Attach], None],
        cpu_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        super().__init__(me, effects, timers, describe_status, parent=self._parent)
        self._attached = attached
        self._cpu_s = cpu_s
        self._cpu_sample = 0.0, 0.0  # (time, CPU time) at the last AskIdle
        # (driver, name, key), oldest first.
        self.sent_warnings: BoundedDict[tuple[PeerID, str, str], None] = BoundedDict(SENT_WARNINGS_MAX)
        self._calls: dict[str | bytes, int] = {}  # how often each function with `max_calls` has run here
        self._record: Callable[[Running, int, Any, float], None] = lambda running, status, value, now: None
        self._current: TaskID | None = None  # (owner, seq) of the running task or actor call
        # Used instead of `_current` in a concurrent actor. Returns the actor call that the current thread is running.
        self._current_here: Callable[[], TaskID | None] | None = None
        self._unconfirmed: dict[PeerID, None] = {}  # see WorkerExit
        self.thief = Attachment(
            self.node,
            effects,
            keeps=self._keeps,
            watched=lambda: self.borrowed.watched,
            pulls=self.pulls,
            unconfirmed=self._unconfirmed,
        )
        self.server = ActorServer(self.node, effects, keeps=self._keeps, pulls=self.pulls)
        self.last_state = LastState(self.server, effects)
        self.dead_callers = DeadCallers(self.server, self.borrowed)
        self.monitoring.set_running_calls(lambda: list(self.server.running.values()))
        self.blocking = Blocking(timers, self.thief, self.server, self.victim)
        self.running_reasons = RunningReasons(self.reasons, self.tasks, self.thief, self.server)
        self.left_calls = WorkerLeftCalls(effects, self.unresolved)
        self.shutdown = WorkerExit(
            self.node,
            effects,
            timers,
            unconfirmed=self._unconfirmed,
            thief=self.thief,
            server=self.server,
            tasks=self.tasks,
            nested=self.nested,
            actors=self.actors,
            unresolved=self.unresolved,
        )

    def record_with(self, record: Callable[[Running, int, Any, float], None]) -> None:
        """Set the callback for finished tasks and calls. It receives (running, status, value, now)."""
        self._record = record

    def _parent(self) -> TaskID | None:
        """Return (owner, seq) of this thread's running task or call, which becomes the parent of new submissions."""
        return self._current if self._current_here is None else self._current_here()

    def _keeps(self, victim: PeerID) -> list[Key]:
        """Return the keys of the objects, borrowed from the client `victim`, that this worker still uses.

        This is called just before results are sent to that client, and the keys are sent with them, in Done.kept. It
        also tells the client which workers have printed output, so that the client can show that output before it
        returns the results to user code.
        """
        if not (self.thief.victim_dead and victim == self.thief.victim):
            self._unconfirmed[victim] = None
        if self.writers.wrote or self.writers.number:
            wrote = self.writers.news_for(victim)
            if wrote:
                self.effects.append(Send(victim, Wrote(list(wrote), list(wrote.values()))))
        return [] if self.borrowed.nothing else self.borrowed.keys_for(victim)

    def actor_task_resolved(self, task: Task) -> None:
        """See ClientCore.actor_task_resolved."""
        ClientCore.actor_task_resolved(self, task)
        if task.waiter is None:  # only for speed
            self.left_calls.resolved(task)

    def send_warning(self, message: Warned) -> None:
        """Send a warning to the driver: through the node, and ahead of the results of the running calls.

        The node can always reach the driver, but the result may overtake that copy, and the program may then exit.
        """
        identity = message.driver, message.name, message.key
        if identity in self.sent_warnings:  # actors that call each other would pass it on forever
            return
        self.sent_warnings[identity] = None
        callers = [call.victim for call in (self.thief.running, *self.server.running.values()) if call is not None]
        self.effects.extend(Send(peer, message) for peer in dict.fromkeys([self.node, *callers]))

    # Methods called from the worker's main thread.

    def next(self, now: float) -> Running | None:
        """Return the task to run now, or None if there is none yet."""
        if self.shutdown.begun:
            self.shutdown.poll(now)  # a background thread may have dropped the last reference that delays the exit
            return None
        running = self.thief.next(now)
        if running is not None:
            self._current = (running.victim, running.seq)
        return running

    def finished(self, status: int, value: Any, inside: list[bytes], size: int, now: float) -> None:
        """Handle the end of the running task; see Attachment.finished."""
        running = self.thief.running
        assert running is not None
        self._current = None
        if self.blocking.polling_timer:
            self.blocking.end()
        # Do not record an actor's creation task here, because `serve` has already recorded it.
        if not self.server.groups:
            self._record(running, status, value, now)
        self.thief.finished(status, value, inside, size, now)
        if not self.borrowed.nothing:
            # Send the result now, so that the owner learns promptly which of the task's arguments are still in use.
            self.thief.flush()
        if self.victim.queues:
            self.victim.demand.release_idle(now)
        calls_max = running.spec.options.get("max_calls", 0)
        if calls_max:
            # A function has a new spec for each set of options, and a new digest for each value of its globals.
            function = running.spec.options.get("function", running.spec.digest)
            calls = self._calls[function] = self._calls.get(function, 0) + 1
            if calls >= calls_max:
                self.thief.block()
                self.shutdown.begin(now)

    def item(self, running: Running, status: int, value: Any, inside: list[bytes], now: float) -> None:
        """Send an item that a streaming task or call has yielded."""
        if running is self.thief.running:
            self.thief.item(status, value, inside, now)
        else:
            self.server.item(running, status, value, inside, now)
            if self.server.failure is not None:
                self._unsend(running, [inside])

    def give(self, running: Running, entries: list[Entry]) -> None:
        """Record that a result of this task or call contains these references; see NestedReferences.give."""
        # The references would be held until the client acknowledged the result. A dead client never does, so they would
        # leak.
        if running is not self.thief.running or not self.thief.victim_dead:
            self.nested.give(running.victim, running.seq, entries)

    # Methods called from an actor's threads.

    def serve(
        self,
        limits: dict[str, int],
        lent: Shape,
        ready: bytes,
        now: float,
        current_here: Callable[[], TaskID | None] | None = None,
    ) -> None:
        """Start serving calls, now that the running task has constructed an actor.

        Args:
            lent: Resources that were needed only to construct the actor, and are now released.
            current_here: For a concurrent actor, returns (caller, seq) of the call that the current thread is running.
        """
        self._current, self._current_here = None, current_here
        running = self.thief.running
        assert running is not None
        self._record(running, INLINE, None, now)
        self.blocking.end()
        self.server.open(limits)
        self._unconfirmed.clear()  # an actor is not told if the owners of its earlier tasks die
        self.thief.item(INLINE, ready, [], now)
        self.thief.release_creation_resources(lent)

    def next_call(self, now: float) -> Running | None:
        """Return a call to start now, or None if there is none yet."""
        running = self.server.next(now)
        if running is not None:
            self._current = (running.victim, running.seq)
        return running

    def call_finished(
        self, running: Running, status: int, value: Any, inside: list[bytes], size: int, now: float
    ) -> None:
        """Handle a finished call; see ActorServer.finished."""
        self._current = None
        self._record(running, status, value, now)
        self.server.finished(running, status, value, inside, size, now)
        if self.last_state.leaver:
            self.last_state.call_finished()
        if self.dead_callers.waiting:
            self.dead_callers.count()
        if self.server.failure is not None:
            self._unsend(running, [nested for _, _, nested in value] if status == MANY else [inside])
        if not self.borrowed.nothing:
            # Send the result now, so that the caller learns promptly which of the call's arguments are still in use.
            self.server.flush()

    def _unsend(self, running: Running, nested_refs: list[list[bytes]]) -> None:
        """Release the references in a result that will not be sent, because the actor's exit has failed the call."""
        for _ in filter(None, nested_refs):
            self.nested.take_back(running.victim, running.seq)

    def actor_ended(self, failure: Outcome, now: float) -> None:
        """Shut down the actor, and cancel the children of its running calls; see ActorServer.end.

        Further submissions from the threads of those calls fail immediately. Otherwise this process might never exit.
        """
        _, error = failure
        self.submission.refuse(error)
        for call in self.server.running:
            self.tasks.cancel_children(call, now)
        self.server.end(failure, now)
        self.victim.serve(now)

    # Handlers for messages from other processes.

    def receive(self, peer: PeerID, message: Any, now: float) -> None:
        """Dispatch one message; see ClientCore.receive."""
        ClientCore.receive(self, peer, message, now)  # faster than super()
        if self.shutdown.begun:
            self.shutdown.poll(now)

    def _attach(self, peer: PeerID, message: Attach, now: float) -> None:
        del peer, now
        self._attached(message)
        self.shutdown.has_gpus |= bool(message.gpus)
        self.thief.attach(message)

    def _detach(self, peer: PeerID, message: Detach, now: float) -> None:
        del peer
        if message.dead:
            self.shutdown.forget(message.victim)
            self.nested.victim_died(message.victim)
            self.borrowed.count_from_dead(message.victim, of_task=message.victim == self.thief.victim)
        self.thief.detach(message, now)

    def _pulled(self, peer: PeerID, message: Pulled, now: float) -> None:
        del peer
        self.pulls.pulled(message.objects)
        self.thief.pulled(now)
        self.server.pulled(now)

    def _cancel(self, peer: PeerID, message: Cancel, now: float) -> None:
        runs = self.server.cancel(peer, message, now) or self.thief.cancel(peer, message, now)
        if runs and message.recursive:
            self.tasks.cancel_children((peer, message.seq), now)

    def _consumed(self, peer: PeerID, message: Consumed, now: float) -> None:
        del now
        running = self.thief.running
        if self.server.taken(peer, message.seq, message.count):
            return
        if running is not None and running.victim == peer and running.seq == message.seq:
            running.consumed(message.count)

    def _caller_gone(self, peer: PeerID, message: CallerGone, now: float) -> None:
        del peer, now
        self.server.caller_gone(message.peer)
        self.shutdown.forget(message.peer)
        if message.peer == self.thief.victim:
            self.thief.victim_dead = True
            self.server.retire()  # the actor's owner has exited, but this process is still running
        self.nested.victim_died(message.peer)
        self.dead_callers.add(message.peer)

    def _ask_idle(self, peer: PeerID, message: AskIdle, now: float) -> None:
        (asked_s, before_s), used_s = self._cpu_sample, self._cpu_s()
        self._cpu_sample = now, used_s
        self.effects.append(Send(peer, Idle(self.server.idle and used_s - before_s <= IDLE_CPUS_MAX * (now - asked_s))))

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        super().check()
        self.thief.check()
        self.server.check()

    _routes: ClassVar[dict[type[Any], tuple[str, Input]]] = (
        ClientCore._routes
        | routes(
            shutdown=WorkerExit.handles,
            left_calls=WorkerLeftCalls.handles,
            running_reasons=RunningReasons.handles,
            server=ActorServer.handles,
            thief=Attachment.handles,
        )
        | {
            HostLeaves: ("", _host_leaves),
            Warned: ("", lambda self, peer, message, now: self.send_warning(message)),
            Attach: ("", _attach),
            AskIdle: ("", _ask_idle),
            Detach: ("", _detach),
            Pulled: ("", _pulled),
            Cancel: ("", _cancel),
            Consumed: ("", _consumed),
            CallerGone: ("", _caller_gone),
            # Ignore offers of a direct link to another node. They are meant for drivers. A worker receives them only if
            # it owns detached actors, and then it makes too few calls to need such a link.
            OfferDirectLink: ("", lambda self, peer, message, now: None),
        }
    )
