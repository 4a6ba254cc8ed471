"""Decides when a worker stops taking tasks, and when it can exit because nothing needs what it owns."""

from typing import ClassVar

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.actors.server import ActorServer
from zmesh._core.effects import Effect, Exit, Interrupt, Send
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.records import Handles
from zmesh._core.roles.unresolved import Unresolved
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.thief import CLOSING, FREE, ThiefHalf
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages import Stop, WorkerFree


class WorkerExit:
    """The end of one worker.

    Attributes:
        begun: it takes no further tasks.
        job_over: the program that it works for has ended.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        *,
        thief: ThiefHalf,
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
        self.job_over = False
        self._asked = False  # to end

    def begin(self, now: float) -> None:
        """Take no further tasks, and end as soon as that can be."""
        self.begun = True
        self.look(now)

    def look(self, now: float) -> None:
        """End, if the end has begun and nothing needs what this process owns."""
        if not self.begun:
            return
        if self.job_over:
            self._unresolved.retire_actors(now)
        elif self._server.groups:
            self._actors.dismiss(now)  # what the actor that was has in its variables holds nothing any more
        if not (self._asked or self._tasks.open) and (self.job_over or self._nested.idle):
            self._asked = True
            self._effects.append(Exit())

    def stop(self, peer: PeerID, message: Stop, now: float) -> None:
        """The node wants this worker to end: if others need what it owns, say that it is still there."""
        del peer
        if message.over:
            self._job_ends(now)
        elif self._thief.state in (FREE, CLOSING) and not self._tasks.open and self._nested.idle:
            self.begin(now)  # if it is closing, its program does not respond, and others need its GPUs
        elif self._thief.state != CLOSING:
            self._effects.append(Send(self._node, WorkerFree(self._thief.epoch)))

    def _job_ends(self, now: float) -> None:
        """The program is over: an actor first does what it was asked to, but no result of a task is waited for."""
        running = self._thief.running
        again, self.job_over = self.job_over, True
        if running is None or "actor" not in running.spec.options:
            self._server.retire()
            self.begun = True
            if running is not None:
                self._effects.append(Interrupt(running.victim, running.seq, running.attempt))
            self._unresolved.drop_tasks(now)
            self.look(now)
        elif again or running.victim == running.spec.job or node_peer(running.victim[:NODE_ID_BYTES]) != self._node:
            self._server.retire()
        # Else its owner here ends as well, and retires it behind its last calls. If the owner dies, Stop comes again.

    handles: ClassVar[Handles] = {Stop: stop}
