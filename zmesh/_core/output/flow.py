"""Passes what workers print to their program, as fast as the user reads it.

One Log of each stream is under way. The node reads on when the program has shown it. So a slow reader slows the writer,
and memory holds no more than one Log. _runtime/output/pipes.py has the pipes.
"""

from collections.abc import Callable
from typing import Any

from zmesh._core.effects import Effect, FlushOutput, ReadOutput, Send
from zmesh._core.output.lines import Text
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._wire.ids import NodeID, PeerID, node_peer
from zmesh._wire.messages.output import Flush, Flushed, Log, Shown


class OutputFlow:
    """The output of one node's workers.

    Args:
        alive: whether a client lives, here or elsewhere.
        watchers: the members that have anything of a client of this node.
    """

    def __init__(
        self,
        effects: list[Effect],
        matchmaking: Matchmaking,
        *,
        alive: Callable[[PeerID], bool],
        watchers: Callable[[PeerID], list[NodeID]],
    ) -> None:
        self._effects = effects
        self._matchmaking = matchmaking
        self._alive = alive
        self._watchers = watchers
        self.of_clients: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            Shown: lambda peer, m, now: effects.append(ReadOutput(m.worker, m.stream)),
            Flush: self._flush,
        }

    def wrote(self, peer: PeerID, stream: int, texts: list[Text]) -> bool:
        """A worker wrote to stream 1 or 2; returns whether its program will say when that was shown.

        Without a program the output is lost.
        """
        worker = self._matchmaking.workers.get(peer)
        if worker is None or not worker.job or not self._alive(worker.job):
            return False
        self._effects.append(Send(worker.job, Log(peer, worker.pid, stream, texts)))
        return True

    def _flush(self, peer: PeerID, message: Flush, now: float) -> None:
        del now
        asked = dict.fromkeys(message.workers)
        workers = self._matchmaking.workers.values()
        found = [one.peer for one in workers if one.job == peer and (not asked or one.peer in asked)]
        nodes = [] if asked else [node_peer(node) for node in self._watchers(peer)]
        self._effects.append(FlushOutput(found, Send(peer, Flushed(message.request, nodes))))
