"""The program's side of output: requests pending worker output from nodes, and acknowledges what it has shown.

_core/output/flow.py is the half of nodes, _core/output/writers.py knows which workers wrote something.
"""

from typing import ClassVar

from zmesh._core.effects import Effect, Send, Show
from zmesh._core.output.writers import Writers
from zmesh._core.records import Entry, Handles
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages.output import Flush, Log, Shown
from zmesh._wire.messages.tasks import Wrote


class OutputReader:
    """The output of workers, as one client reads it."""

    def __init__(self, effects: list[Effect], tickets: Tickets, writers: Writers) -> None:
        self._effects = effects
        self._tickets = tickets
        self._writers = writers

    def flush(self, node: PeerID, workers: list[PeerID]) -> Entry:
        """Ask a node for what these workers, or all of this program's, have written by now.

        Returns a ticket: when it is there, all of that was handed on to be shown.
        """
        ticket = self._tickets.ask()
        self._effects.append(Send(node, Flush(ticket.seq, workers)))
        return ticket

    def flush_written(self) -> list[Entry]:
        """Ask for the output of all workers that are known to have written something; returns tickets as above."""
        nodes: dict[PeerID, list[PeerID]] = {}
        for worker in self._writers.take():
            nodes.setdefault(node_peer(worker[:NODE_ID_BYTES]), []).append(worker)
        return [self.flush(node, workers) for node, workers in nodes.items()]

    def shown(self, effect: Show) -> None:
        """The user has this: its node may send more."""
        self._effects.append(Send(effect.node, Shown(effect.worker, effect.stream)))

    def log(self, peer: PeerID, message: Log, now: float) -> None:
        """A node hands on what a worker wrote."""
        del now
        texts = [(f"({n or 'worker'} pid={message.pid}) ", text.decode(errors="replace")) for n, text in message.texts]
        self._effects.append(Show(message.stream, texts, peer, message.worker))

    handles: ClassVar[Handles] = {
        Log: log,
        Wrote: lambda self, peer, message, now: self._writers.add(message.workers, message.versions),
    }
