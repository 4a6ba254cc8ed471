"""What the messages of a worker have to do with its shared directories; see docs/internals/share.md."""

from collections import deque

from zmesh._core.effects import Send
from zmesh._core.records import TaskID
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import FAILED, Consumed, Done, Work
from zmesh._wire.messages.actors import Call


def has_calls(effect: Send) -> bool:
    """Return whether a message gives work to its receiver."""
    return type(effect.message) is Work or type(effect.message) is Call


class News:
    """Tells which messages come from a sender that may have changed files, or may know that others have."""

    def __init__(self) -> None:
        self._last_calls: object = None

    def is_in(self, peer: PeerID, message: object) -> bool:
        """Return True for any message but further calls of the same submissions, and a stream's flow control."""
        if type(message) is not Work and type(message) is not Call:
            return type(message) is not Consumed
        previous, self._last_calls = self._last_calls, (peer, type(message), message.submitted)
        return previous != self._last_calls


class UnconfirmedResults:
    """Holds back each result until its task's writes are confirmed, and with it whatever follows for that peer.

    Attributes:
        held: The messages for each peer, oldest first.
    """

    def __init__(self) -> None:
        self.held: dict[PeerID, deque[Send]] = {}
        self.tickets: dict[int, tuple[TaskID, str]] = {}  # the task and its name
        self._unconfirmed: dict[TaskID, None] = {}
        self._failures: dict[TaskID, bytes] = {}

    def add(self, ticket: int, task: TaskID, name: str) -> None:
        """Note a task that has ended before its writes."""
        self.tickets[ticket] = task, name
        self._unconfirmed[task] = None

    def confirm(self, ticket: int, failure: bytes | None) -> None:
        """Handle the end of a task's writes. A failure replaces its result."""
        task, _ = self.tickets.pop(ticket)
        self._unconfirmed.pop(task, None)
        if failure is not None:
            self._failures[task] = failure

    def hold(self, effect: Send) -> bool:
        """Keep a message for `release`, unless nothing is outstanding. Return whether it was kept."""
        if is_kept := bool(self.tickets or self.held or self._failures):
            self.held.setdefault(effect.to, deque()).append(effect)
        return is_kept

    def release(self) -> list[Send]:
        """Return the messages that may be sent now."""
        ready = []
        for peer, effects in [*self.held.items()]:
            while effects and self._prepare(peer, effects[0].message):
                ready.append(effects.popleft())
            if not effects:
                del self.held[peer]
        return ready

    def _prepare(self, peer: PeerID, message: object) -> bool:
        if type(message) is not Done:
            return True
        if any((peer, seq) in self._unconfirmed for seq, *_ in message.results):
            return False
        for index, (seq, attempt, *_) in enumerate(message.results):
            if (peer, seq) in self._failures:
                message.results[index] = seq, attempt, FAILED, self._failures.pop((peer, seq))
        return True
