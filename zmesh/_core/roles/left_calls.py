"""Tells a driver that is exiting which actor calls its workers have made without waiting for them.

The driver asks in rounds, and stops its actors when none are left. One call may start another in a worker that has
replied already, so a round counts only if no such call has ended since the previous one.
"""

from collections import Counter
from typing import ClassVar

from zmesh._base.own_work import OWN
from zmesh._core.effects import Effect, Send
from zmesh._core.records import Handles, MethodCall, Task
from zmesh._core.roles.unresolved import Unresolved
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import AskLeftCalls, LeftCalls


def _is_left(task: Task) -> bool:
    """Return whether this is a call of the user's for which nothing has waited. A stream may never end."""
    if type(task) is not MethodCall or task.spec.num_returns < 0 or OWN in task.spec.options:
        return False
    return all(entry.waiter is None for entry in (task, *(task.outputs or ())))


class WorkerLeftCalls:
    """Answers for one worker."""

    def __init__(self, effects: list[Effect], unresolved: Unresolved) -> None:
        self._effects = effects
        self._unresolved = unresolved
        self._has_ended = False

    def resolved(self, task: Task) -> None:
        """Note the end of a call."""
        self._has_ended = self._has_ended or _is_left(task)

    def _ask(self, peer: PeerID, message: AskLeftCalls, now: float) -> None:
        del now
        names = Counter(call.spec.name for call in filter(_is_left, self._unresolved.calls()))
        self._effects.append(Send(peer, LeftCalls(message.request, dict(names), self._has_ended)))
        self._has_ended = False

    handles: ClassVar[Handles] = {AskLeftCalls: _ask}


class NodeLeftCalls:
    """Adds up the answers of one node's workers."""

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        # For each job: its reply so far, and the workers that have yet to answer.
        self._rounds: dict[PeerID, tuple[LeftCalls, dict[PeerID, bool]]] = {}

    def ask(self, job: PeerID, message: AskLeftCalls, workers: list[PeerID]) -> None:
        """Begin a round."""
        self._rounds[job] = LeftCalls(message.request, {}, has_ended=False), dict.fromkeys(workers, True)
        self._effects += [Send(worker, message) for worker in workers]
        self._reply_if_done(job)

    def answered(self, worker: PeerID, message: LeftCalls) -> None:
        """Add a worker's answer."""
        for job, (reply, awaited) in list(self._rounds.items()):
            if awaited.pop(worker, False):
                reply.names = dict(Counter(reply.names) + Counter(message.names))
                reply.has_ended |= message.has_ended
                self._reply_if_done(job)

    def worker_ended(self, worker: PeerID) -> None:
        """Stop waiting for a worker. Its last calls may have started others."""
        self.answered(worker, LeftCalls(0, {}, has_ended=True))

    def job_ended(self, job: PeerID) -> None:
        """Drop a job's round."""
        self._rounds.pop(job, None)

    def _reply_if_done(self, job: PeerID) -> None:
        reply, awaited = self._rounds[job]
        if not awaited:
            del self._rounds[job]
            self._effects.append(Send(job, reply))
