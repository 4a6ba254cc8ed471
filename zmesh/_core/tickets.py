"""Pending requests to nodes, and what to do when each reply arrives.

Each request has a number. A *ticket* is a future for its reply: an object table entry that resolves when the reply
arrives. A request to several nodes is a *round*, which completes when each of those nodes has replied or is gone.
"""

from collections.abc import Callable, Iterable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Resolved
from zmesh._core.records import Entry, Handles
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import ERROR, INLINE, Failure, LeftCalls, StatusReply
from zmesh._wire.messages.actors import ActorShared, NameReply
from zmesh._wire.messages.monitoring import QueryReply
from zmesh._wire.messages.objects import Objects, ReplicaCount
from zmesh._wire.messages.output import Flushed
from zmesh._wire.messages.pools import PoolReply


class Tickets:
    """The requests of one client that have not received a reply yet."""

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        self._requests = 0
        self._failure: Failure | None = None  # the error for all requests once the local node is gone
        self._tickets: dict[int, Entry] = {}  # futures for the pending replies, by request number
        # For each request to several nodes: the nodes that have yet to reply, and the callback to run after the last
        # reply.
        self._rounds: dict[int, tuple[dict[PeerID, bool], Callable[[], None]]] = {}

    def number(self) -> int:
        """Return the number of a new request."""
        self._requests += 1
        return self._requests

    # Requests to one node.

    def ask(self) -> Entry:
        """Return a future for the reply to a request that the caller will send.

        The future's `seq` is the request number.
        """
        request = self.number()
        ticket = self._tickets[request] = Entry(request)
        if self._failure is not None:
            self.answered(request, ERROR, self._failure)
        return ticket

    def of(self, request: int) -> Entry:
        """Return the future of a pending request, or a failed future if the local node is gone."""
        return self._tickets[request] if self._failure is None else self.ask()

    def answered(self, request: int, status: int, value: Any) -> None:
        """Resolve a request's future with a node's reply, unless the request is no longer pending."""
        ticket = self._tickets.pop(request, None)
        if ticket is not None:
            self.resolve(ticket, status, value)

    def resolve(self, entry: Entry, status: int, value: Any) -> None:
        """Set the value or error of an object or future, and wake its waiter.

        Do not use this method for the results of this process's own tasks.
        """
        entry.status = status
        entry.value = value
        if entry.waiter is not None:
            Resolved.add(self._effects, entry)

    # Requests to several nodes.

    def await_all(self, request: int, nodes: Iterable[PeerID], then: Callable[[], None]) -> None:
        """Call `then` when each of these nodes has replied or is gone. `nodes` must not be empty."""
        self._rounds[request] = (dict.fromkeys(nodes, True), then)

    def node_answered(self, request: int, node: PeerID) -> bool:
        """Record a node's reply. Return whether the request was registered with `await_all`."""
        pending = self._rounds.get(request)
        if pending is None:
            return False
        nodes, then = pending
        nodes.pop(node, None)
        if not nodes:
            del self._rounds[request]
            then()
        return True

    # Node failures.

    def node_gone(self, node: NodeID) -> None:
        """Stop waiting for replies from a node that is gone."""
        for request, (nodes, _) in list(self._rounds.items()):
            for peer in [peer for peer in nodes if peer.startswith(node)]:
                self.node_answered(request, peer)

    def lose(self, failure: Failure) -> list[Entry]:
        """Fail all pending and later requests, because the local node is gone. Return the futures that failed."""
        self._failure = failure
        tickets, self._tickets = list(self._tickets.values()), {}
        rounds, self._rounds = list(self._rounds.values()), {}
        for _, then in rounds:
            then()
        for ticket in tickets:
            self.resolve(ticket, ERROR, failure)
        return tickets

    @property
    def idle(self) -> bool:
        """Whether no request is waiting for a reply."""
        return not self._tickets and not self._rounds

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(nodes for nodes, _ in self._rounds.values()), "a round that is over was not ended"

    handles: ClassVar[Handles] = {
        StatusReply: lambda self, _, m, now: self.answered(m.request, INLINE, m.status),
        Objects: lambda self, _, m, now: self.answered(m.request, INLINE, m.objects),
        NameReply: lambda self, _, m, now: self.answered(m.request, INLINE, m.found),
        ReplicaCount: lambda self, _, m, now: self.answered(m.request, INLINE, (m.copies, m.why)),
        QueryReply: lambda self, _, m, now: self.answered(m.request, INLINE, m),
        Flushed: lambda self, _, m, now: self.answered(m.request, INLINE, m.nodes),
        LeftCalls: lambda self, _, m, now: self.answered(m.request, INLINE, m),
        PoolReply: lambda self, _, m, now: self.answered(m.request, INLINE, m),
        ActorShared: lambda self, _, m, now: self.answered(
            m.request, ERROR if m.error else INLINE, ("ActorDiedError", m.error, {}) if m.error else None
        ),
    }
