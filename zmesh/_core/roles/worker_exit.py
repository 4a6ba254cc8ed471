"""Shuts a worker down. The worker stops taking tasks, and exits once its own tasks and objects are no longer needed."""

from typing import ClassVar

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.actors.server import ActorServer
from zmesh._core.effects import Effect, Exit, Interrupt, Send
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.records import Handles
from zmesh._core.roles.unresolved import Unresolved
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.thief import CLOSING, FREE, Attachment
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages import Stop, WorkerFree


class WorkerExit:
    """The shutdown state of one worker.

    Attributes:
        begun: Whether the shutdown has begun, so that the worker takes no further tasks.
        job_ended: Whether the worker's job has ended.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        *,
        thief: Attachment,
        server: ActorServer,
        tasks: OwnedTasks,
        nested: NestedReferences,
        actors: ActorCalls,
        unresolved: Unresolved,
    ) -> None:
        self._node = node
        self._effects = effects
        self._thief = thief
        self._server = server
        self._tasks = tasks
        self._nested = nested
        self._actors = actors
        self._unresolved = unresolved
        self.begun = False
        self.job_ended = False
        self._exit_requested = False  # the Exit effect has been emitted

    def begin(self, now: float) -> None:
        """Stop taking tasks, and exit as soon as possible."""
        self.begun = True
        self.poll(now)

    def poll(self, now: float) -> None:
        """Exit if shutdown has begun and the tasks and objects that this worker owns are no longer needed."""
        if not self.begun:
            return
        if self.job_ended:
            self._unresolved.retire_actors(now)
        elif self._server.groups:
            # This worker's actor has exited, so the handles left in its variables should not keep other actors alive.
            self._actors.dismiss(now)
        if not (self._exit_requested or self._tasks.open) and (self.job_ended or self._nested.idle):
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
            self.begun = True
            if running is not None:
                self._effects.append(Interrupt(running.victim, running.seq, running.attempt))
            self._unresolved.drop_tasks(now)
            self.poll(now)
        elif again or running.victim == running.spec.job or node_peer(running.victim[:NODE_ID_BYTES]) != self._node:
            self._server.retire()
        # Otherwise the actor's owner is a local worker that is also exiting. The owner will send its last calls and
        # then stop the actor. If the owner dies first, the node sends Stop again.

    handles: ClassVar[Handles] = {Stop: stop}
