"""The driver's side of output forwarding: requests worker output from nodes, and acknowledges displayed output.

_core/output/flow.py is the node's side, and _core/output/writers.py tracks which workers have produced output.
"""

from typing import ClassVar

from zmesh._core.effects import Effect, Send, Show
from zmesh._core.output.lines import RECORD
from zmesh._core.output.writers import Writers
from zmesh._core.records import Entry, Handles
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages.output import Flush, Log, Shown
from zmesh._wire.messages.tasks import Wrote


class OutputReader:
    """Requests, displays and acknowledges worker output for one client."""

    def __init__(self, effects: list[Effect], tickets: Tickets, writers: Writers) -> None:
        self._effects = effects
        self._tickets = tickets
        self._writers = writers

    def flush(self, node: PeerID, workers: list[PeerID]) -> Entry:
        """Ask a node for the pending output of the given workers. An empty list selects all of the job's workers.

        Returns a future that resolves once all of that output has been passed on for display.
        """
        ticket = self._tickets.ask()
        self._effects.append(Send(node, Flush(ticket.seq, workers)))
        return ticket

    def flush_written(self) -> list[Entry]:
        """Request the pending output of all workers known to have printed. Returns one `flush` result per node."""
        nodes: dict[PeerID, list[PeerID]] = {}
        for worker in self._writers.take():
            nodes.setdefault(node_peer(worker[:NODE_ID_BYTES]), []).append(worker)
        return [self.flush(node, workers) for node, workers in nodes.items()]

    def shown(self, effect: Show) -> None:
        """Acknowledge displayed output, so that the worker's node may send more."""
        self._effects.append(Send(effect.node, Shown(effect.worker, effect.stream)))

    def log(self, peer: PeerID, message: Log, now: float) -> None:
        """Display worker output that a node has forwarded."""
        del now
        texts = [
            (name if name == RECORD else f"({name or 'worker'} pid={message.pid}) ", text.decode(errors="replace"))
            for name, text in message.texts
        ]
        self._effects.append(Show(message.stream, texts, peer, message.worker))

    handles: ClassVar[Handles] = {
        Log: log,
        Wrote: lambda self, peer, message, now: self._writers.add(message.workers, message.versions),
    }
