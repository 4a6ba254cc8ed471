"""Decides which queued calls are sent to an actor, and when. The queue is in the actor's record.

A serial actor has a limited number of calls in flight: the first few are sent immediately, and later calls are batched
while the first calls run. A concurrent actor receives all calls, since an earlier call may wait for a later one. Calls
submitted in one iteration of an event loop are sent together at the end of that iteration.
"""

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, QUEUED, WAITING, Actor, MethodCall
from zmesh._core.tasks.batch import BATCH_BYTES_MAX, BATCH_TASKS_MAX, Batch
from zmesh._core.timers import Timers
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.actors import Call

SENT_MAX = 512  # the limit on calls in flight to a serial actor: enough for one batch running and one waiting
SENT_SINGLY_MAX = 16  # calls are sent immediately until this many are in flight; further calls wait for results
SINGLY_PER_S = 8000  # above this rate, calls to a concurrent actor are batched until the next timer tick


class OutgoingCalls:
    """The calls of one client that wait to be sent."""

    def __init__(self, effects: list[Effect], timers: Timers, references: References) -> None:
        self._effects = effects
        self._timers = timers
        self._references = references
        # How often each actor's worker has rejected a call because its arguments were lost. Every Call message carries
        # this count, so that the actor can ignore calls that were sent before the rejection. The count is kept by
        # worker, because the actor's record may be dropped and created again.
        self._losses: dict[PeerID, int] = {}
        self.in_round: list[Actor] = []  # the actors called in this iteration of the event loop
        self._round_timer = 0
        self.submitted = 0  # see Call; a pool counts its calls when the program makes them, not when it sends them

    def push(self, call: MethodCall, now: float, *, front: bool) -> None:
        """Queue a call whose arguments are ready, or that must be resent."""
        actor = call.actor
        call.state = QUEUED
        if not actor.is_pooled or call.inputs is not None:
            self.submitted += 1
        if front:
            if not actor.queue or actor.queue[0] is not call:
                actor.queue.appendleft(call)
        elif not actor.ordered:
            actor.queue.append(call)
            if not actor.is_deferring and self._defer_for_batch(actor, now):
                return
        if not actor.is_deferring:
            self.send(actor)

    def _defer_for_batch(self, actor: Actor, now: float) -> bool:
        """Return whether to delay a call until the next timer tick, so that a burst of calls is sent as one batch.

        The delay never depends on an earlier call finishing.
        """
        # `actor.burst` is a leaky bucket: each call adds 1, and it drains at SINGLY_PER_S per second.
        drained = (now - actor.burst_s) * SINGLY_PER_S
        actor.burst, actor.burst_s = max(0.0, min(actor.burst, 2 * SENT_SINGLY_MAX) - drained) + 1, now
        if actor.burst <= SENT_SINGLY_MAX or len(actor.queue) >= BATCH_TASKS_MAX:
            return False
        if not actor.gathering:
            actor.gathering = True
            self._timers.set(now, lambda _: self._send_gathered(actor))
        return True

    def defer(self, actor: Actor, now: float) -> None:
        """Defer an actor's calls until this event loop iteration ends, or until the next timer tick."""
        if not actor.is_deferring:
            actor.is_deferring = True
            if not self.in_round:
                self._round_timer = self._timers.set(now, lambda _: self.end_round())
            self.in_round.append(actor)

    def end_round(self) -> None:
        """Send the deferred calls."""
        self._timers.cancel(self._round_timer)
        for actor in self.in_round:
            actor.is_deferring = False
            self.send(actor)
        self.in_round.clear()

    def _send_gathered(self, actor: Actor) -> None:
        actor.gathering = False
        self.send(actor)

    def send(self, actor: Actor, sent_max: int = SENT_SINGLY_MAX) -> None:
        """Send queued calls in order. A call that waits for its arguments blocks those behind it."""
        if not actor.peer or actor.paused:
            return
        queue, sent = actor.queue, actor.sent
        while queue and (room := sent_max - len(sent) if actor.ordered else BATCH_TASKS_MAX) > 0:
            batch = Batch()
            while queue:
                call = queue[0]
                if call.state is WAITING:
                    break
                queue.popleft()
                if call.state is not QUEUED:
                    continue  # the call was cancelled or has failed while it was queued
                call.state = LEASED
                call.thief = actor
                sent[call.seq] = call
                batch.add(call, actor.specs, self._references)
                if queue and (len(batch.tasks) in (room, BATCH_TASKS_MAX) or batch.size >= BATCH_BYTES_MAX):
                    break
            if not batch.tasks:
                return
            losses = self._losses.get(actor.peer, 0)
            self._effects.append(Send(actor.peer, Call(batch.specs, batch.tasks, losses, self.submitted)))

    def forget(self, call: MethodCall) -> None:
        """Stop tracking a call that was resolved locally. If it is still queued, `send` skips it."""
        call.actor.sent.pop(call.seq, None)

    def call_rejected(self, actor: Actor, call: MethodCall) -> list[MethodCall]:
        """Mark a call as unsent, because the actor could not start it.

        For a serial actor, also requeue and return the calls that were sent after the rejected call.
        """
        behind: list[MethodCall] = []
        if actor.ordered:
            self._losses[actor.peer] = self._losses.get(actor.peer, 0) + 1
            sent = list(actor.sent.values())
            behind = sent[sent.index(call) + 1 :]
            actor.queue.extendleft(reversed([call, *behind]))
        for returned in (call, *behind):
            del actor.sent[returned.seq]
            returned.thief = None
            returned.state = QUEUED
        call.state = WAITING  # the call blocks the queue until its arguments are recovered or have failed
        return behind

    @staticmethod
    def pause(actor: Actor, running: list[int]) -> list[MethodCall]:
        """Stop sending calls to the actor's process. Requeue and return the sent calls that are not in `running`."""
        actor.paused, started = True, dict.fromkeys(running)
        unstarted = [actor.sent.pop(seq) for seq in list(actor.sent) if seq not in started]
        for call in unstarted:
            call.thief, call.state = None, QUEUED
        actor.queue.extendleft(reversed(unstarted))
        return unstarted

    def worker_gone(self, peer: PeerID) -> None:
        """Discard the state kept for an actor's worker that has exited."""
        self._losses.pop(peer, None)

    @staticmethod
    def waits_for(call: MethodCall) -> str:
        """Return a message for the user that explains why a call has not been sent yet."""
        actor = call.actor
        if actor.paused or actor.homeless:
            return f"{call.spec.name} waits for its actor to move to another host"
        if not actor.peer:
            return f"{call.spec.name} waits for its actor to be created{'' if actor.version < 1 else ' again'}"
        return f"{call.spec.name} is queued behind {len(actor.sent)} calls of the same actor"
