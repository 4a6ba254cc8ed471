"""Shuts a worker down. The worker stops taking tasks, and exits once its own tasks and objects are no longer needed.

It also waits until its results have been received. Unsent messages end with the process, and the node's notice of the
exit takes another route than the results, so it could overtake them. A finished task would then fail, or run again.
"""

from collections import Counter
from typing import ClassVar

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.actors.server import ActorServer
from zmesh._core.effects import Effect, Exit, Interrupt, Send
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.records import Handles
from zmesh._core.roles.unresolved import Unresolved
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.thief import CLOSING, FREE, Attachment
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages import Stop, Unsteal, Unstolen, WorkerFree

# Only its exit frees a worker's GPUs, so it waits no longer than this for a suspended or offline program.
GPU_WAIT_S = 10.0


class WorkerExit:
    """The shutdown state of one worker.

    Args:
        unconfirmed: The live processes that have been sent results, and are not known to have received them.

    Attributes:
        begun: Whether the shutdown has begun, so that the worker takes no further tasks.
        job_ended: Whether the worker's job has ended.
        has_gpus: Whether the worker has been given GPUs.
        awaited: The number of outstanding receipts of each process.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        *,
        unconfirmed: dict[PeerID, None],
        thief: Attachment,
        server: ActorServer,
        tasks: OwnedTasks,
        nested: NestedReferences,
        actors: ActorCalls,
        unresolved: Unresolved,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._unconfirmed = unconfirmed
        self._thief = thief
        self._server = server
        self._tasks = tasks
        self._nested = nested
        self._actors = actors
        self._unresolved = unresolved
        self.begun = False
        self.job_ended = False
        self.has_gpus = False
        self.awaited: Counter[PeerID] = Counter()
        self._exit_requested = False  # the Exit effect has been emitted

    def begin(self, now: float) -> None:
        """Stop taking tasks, and exit as soon as possible."""
        self._close(now)
        self.poll(now)

    def _close(self, now: float) -> None:
        if self.begun:
            return
        self.begun = True
        self.ask_for_receipts()
        if self.awaited and self.has_gpus:
            self._timers.set(now + GPU_WAIT_S, self._give_up)

    def ask_for_receipts(self) -> None:
        """Send the buffered results, and ask each process that may lack a result to reply."""
        self._thief.flush()
        self._server.flush()
        self._skip_ended()
        self._effects += [Send(peer, Unsteal(0)) for peer in self._unconfirmed]
        self.awaited.update(self._unconfirmed.keys())
        self._unconfirmed.clear()

    def _skip_ended(self) -> None:
        """Once the job has ended, do not wait for its driver or for an actor's owner. They need no results."""
        if self.job_ended:
            self.forget(self._thief.job)
            if self._server.groups:
                self.forget(self._thief.victim)

    def _give_up(self, now: float) -> None:
        self.awaited.clear()
        self.poll(now)

    def forget(self, peer: PeerID) -> None:
        """Do not wait for a process, because it is dead or needs no results."""
        self._unconfirmed.pop(peer, None)
        self.awaited.pop(peer, None)

    def _unstolen(self, peer: PeerID, message: Unstolen, now: float) -> None:
        del now
        if message.epoch:
            self._thief.unstolen(peer, message)
        else:
            self.awaited -= Counter([peer])

    def poll(self, now: float) -> None:
        """Exit if shutdown has begun, the results have arrived, and this worker's tasks and objects are not needed."""
        if not self.begun:
            return
        self._skip_ended()
        if self.job_ended:
            self._unresolved.retire_actors(now)
        elif self._server.groups:
            # This worker's actor has exited, so the handles left in its variables should not keep other actors alive.
            self._actors.dismiss(now)
        if not (self._exit_requested or self.awaited or self._tasks.open) and (self.job_ended or self._nested.idle):
            self._exit_requested = True
            self._effects.append(Exit())

    def stop(self, peer: PeerID, message: Stop, now: float) -> None:
        """Handle the node's request to exit. A worker that is still needed declines by replying with WorkerFree."""
        del peer
        if message.over:
            self._job_ends(now)
        elif self._thief.state in (FREE, CLOSING) and not self._tasks.open and self._nested.idle:
            # In the state CLOSING, the worker's client has not confirmed that it will send no more tasks. Exit anyway:
            # the node sends Stop in that state only if the client is unresponsive and other tasks need this worker's
            # GPUs.
            self.begin(now)
        elif self._thief.state is not CLOSING:
            self._effects.append(Send(self._node, WorkerFree(self._thief.epoch)))

    def _job_ends(self, now: float) -> None:
        """Handle the end of the job: an actor first finishes its pending calls, but a task is interrupted."""
        running = self._thief.running
        again, self.job_ended = self.job_ended, True
        if running is None or "actor" not in running.spec.options:
            self._server.retire()
            self._close(now)
            if running is not None:
                self._effects.append(Interrupt(running.victim, running.seq, running.attempt))
            self._unresolved.drop_tasks(now)
            self.poll(now)
        elif again or running.victim == running.spec.job or node_peer(running.victim[:NODE_ID_BYTES]) != self._node:
            self._server.retire()
        # Otherwise the actor's owner is a local worker that is also exiting. The owner will send its last calls and
        # then stop the actor. If the owner dies first, the node sends Stop again.

    handles: ClassVar[Handles] = {Stop: stop, Unstolen: _unstolen}
