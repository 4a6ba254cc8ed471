"""Answers queries about why a task or call has no result yet, for work that is running or queued in this worker."""

from typing import ClassVar

from zmesh._core.actors.server import ActorServer
from zmesh._core.records import WAITED, Handles
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.thief import Attachment
from zmesh._core.waiting.reasons import Reason, Reasons
from zmesh._core.waiting.transfers import transfer_text
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.waiting import RUNS, STUCK, AskWhy


class RunningReasons:
    """Explains the state of the tasks and calls in one worker."""

    def __init__(self, reasons: Reasons, tasks: OwnedTasks, thief: Attachment, server: ActorServer) -> None:
        self._reasons = reasons
        self._tasks = tasks
        self._thief = thief
        self._server = server

    def asked(self, peer: PeerID, m: AskWhy, now: float) -> None:
        """Reply to a query about an object that this worker owns, or about a task or call that it has received."""
        if m.object:
            self._reasons.asked(peer, m, now)
            return
        running, task = self._server.running, self._thief.running
        own = task if task is not None and (task.victim, task.seq) == (peer, m.seq) else running.get((peer, m.seq))
        call = own or (next(iter(running.values())) if self._server.waits(peer, m.seq) else None)
        copies = self._thief.arguments.pending(peer, m.seq) or self._server.arguments.pending(peer, m.seq)
        if call is None and copies:
            text = f"waits for the network: {transfer_text(copies, self._reasons.me)}"
            text += "; that includes its function" if self._thief.arguments.lacks_function(peer, m.seq) else ""
            self._reasons.reply(peer, m, Reason(text))
            return
        if call is None:
            self._reasons.reply(peer, m, Reason("is about to start"))
            return
        seconds = now - call.started
        what = "runs" if own is not None else f"waits for {call.spec.name}, which its actor runs first"
        what = f"{what}, for {seconds:.0f} s so far"
        children = self._tasks.parents.get((call.victim, call.seq), {}).values()
        awaited = next((child for child in children if child.waiter not in (None, WAITED)), None)

        def reply(reason: Reason, at: float) -> None:
            del at
            # If the queried call is the one running, report it as making progress (RUNS) unless it is deadlocked. This
            # process warns the user itself about whatever blocks that call, so the requester should not warn too.
            how = RUNS if own is not None and reason.how == STUCK else reason.how
            self._reasons.reply(peer, m, Reason(f"{what}, and waits: {reason.text}", how))

        if not call.may_yield():
            text = f"{what}, and waits until the reader of its stream takes an item: that program may be suspended"
            self._reasons.reply(peer, m, Reason(text, STUCK if own is None else RUNS))
        elif awaited is None:
            transfers = self._reasons.awaited_transfers()
            self._reasons.reply(peer, m, Reason(what + (transfers and f", and waits for the network: {transfers}")))
        else:
            self._reasons.explain(awaited, reply, now, tuple(m.path))

    handles: ClassVar[Handles] = {AskWhy: asked}
