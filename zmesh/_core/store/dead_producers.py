"""Frees the segments of a dead worker that hold no object: its spare segments, and results that it never reported.

Only the owners of the worker's results know which segments are in use, so each client that the worker has served lists
them. If one never replies, because it has died, all segments stay until the job ends. They also stay if a client on
another host was declared dead earlier, because it may return and read its results.
"""

from collections.abc import Iterable

from zmesh._core.effects import DropUnused, Effect
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.store import SegmentsInUse


class DeadProducers:
    """The dead workers of one node whose clients have yet to list the segments that they use."""

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        # For each worker: the clients that have not replied, and the segments that the others have listed.
        self._waiting: dict[PeerID, tuple[dict[PeerID, None], list[int]]] = {}

    def ask(self, worker: PeerID, clients: Iterable[PeerID]) -> None:
        """Record which clients were asked about a worker's segments."""
        self._waiting[worker] = dict.fromkeys(clients), []

    def listed(self, client: PeerID, message: SegmentsInUse) -> None:
        """Handle a client's reply. After the last one, free the segments that none has listed."""
        clients, used = self._waiting.get(message.worker, ({}, []))
        if client in clients:
            del clients[client]
            used += message.segments
            if not clients:
                del self._waiting[message.worker]
                self._effects.append(DropUnused([message.worker], used))

    def client_gone(self, client: PeerID) -> None:
        """Stop waiting for the replies of a dead client."""
        self._waiting = {worker: state for worker, state in self._waiting.items() if client not in state[0]}
