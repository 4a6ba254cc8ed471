"""Forwards worker output to the driver, with flow control.

At most one Log message per stream is in flight: the node resumes reading the worker's pipe only when the driver has
displayed that message. A slow driver therefore slows the worker, and at most one Log is buffered. The pipes are in
_runtime/output/pipes.py.

A driver whose machine is offline slows no worker. Its output waits in the link, up to a limit.
"""

from collections.abc import Callable, Collection
from typing import Any

from zmesh._core.effects import Effect, FlushOutput, ReadOutput, Send
from zmesh._core.output.lines import Text
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.output import Flush, Flushed, Log, Shown

OFFLINE_BYTES_MAX = 32 << 20  # of output that one host keeps for one offline program
MESSAGE_BYTES = 256  # the memory that a queued message takes besides its text
OMITTED = b"[zmesh: further output is omitted, because this machine was offline. `zmesh logs` shows its end]\n"


class OutputFlow:
    """Forwards the output of one node's workers to their drivers.

    Args:
        alive: returns whether a local or remote client is alive.
        watchers: returns the other nodes that track a given local client. Those nodes may have workers that belong to
            the client's job.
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
        self._queued_bytes: dict[NodeID, int] = {}  # for each offline node
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            Shown: lambda peer, m, now: effects.append(ReadOutput(m.worker, m.stream)),
            Flush: self._flush,
        }

    def wrote(self, peer: PeerID, stream: int, texts: list[Text]) -> bool:
        """Forward a worker's stdout (1) or stderr (2). Returns whether the driver will acknowledge the output.

        The output is discarded if the worker has no live driver.
        """
        worker = self._matchmaking.workers.get(peer)
        if worker is None or not worker.job or not self._alive(worker.job):
            return False
        node = worker.job[:NODE_ID_BYTES]
        if self._queued_bytes.get(node, 0) < OFFLINE_BYTES_MAX:
            self._effects.append(Send(worker.job, Log(peer, worker.pid, stream, texts)))
            if node in self._queued_bytes:
                self._queued_bytes[node] += MESSAGE_BYTES + sum(len(name) + len(text) for name, text in texts)
                if self._queued_bytes[node] >= OFFLINE_BYTES_MAX:
                    self._effects.append(Send(worker.job, Log(peer, worker.pid, 2, [("", OMITTED)])))
        return node not in self._queued_bytes

    def set_offline(self, nodes: Collection[NodeID]) -> None:
        """Stop waiting for acknowledgements from the drivers of these nodes."""
        for node in nodes:
            if node not in self._queued_bytes:
                workers = self._matchmaking.workers.values()
                self._effects += [ReadOutput(worker.peer, 0) for worker in workers if worker.job.startswith(node)]
        self._queued_bytes = {node: self._queued_bytes.get(node, 0) for node in nodes}

    def _flush(self, peer: PeerID, message: Flush, now: float) -> None:
        del now
        requested = dict.fromkeys(message.workers)
        workers = self._matchmaking.workers.values()
        peers = [
            worker.peer for worker in workers if worker.job == peer and (not requested or worker.peer in requested)
        ]
        nodes = [] if requested else [node_peer(node) for node in self._watchers(peer)]
        self._effects.append(FlushOutput(peers, Send(peer, Flushed(message.request, nodes))))
