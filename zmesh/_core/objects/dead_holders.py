"""Dead clients whose references are still counted, as other processes may have borrowed from them.

A process may pass on a reference and die right after it. The home must count the borrower before it releases what the
dead process held, or the object would be freed too early. So each process that may have borrowed something registers
what it keeps, and answers DeathHandled. When all have answered, the node releases what the dead client held.

    clients that a dead worker served    take in its last messages         WorkerDied --> DeathHandled
    workers and actors that it used      are counted for what they keep    Detach, CallerGone --> DeathHandled
    nodes that it sent to, or that       ask their own clients             PeersDied --> DeathHandled
      watch it
    after all answers                    what it held is released          PeersGone, to nodes that watch it

If a borrower dies meanwhile, its death must be handled first, as it may have passed the references on. Dead clients
that wait only for each other are released together. No node sees a cycle that leads over other nodes, so each wait that
may close one has a time limit. If a whole node dies, each home that counts something for its clients asks all other
members. Each of these answers once it takes that node for dead, too.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import field

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.codec import decode
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import DeathHandled, Work
from zmesh._wire.messages.actors import Call, Follow
from zmesh._wire.messages.nodes import PeersDied
from zmesh.exceptions import RemoteProtocolError

CYCLE_WAIT_S = 1.0  # a dead client waits no longer than this for one that died before it
FAR_CYCLE_WAIT_S = 30.0  # ... or than this for a dead borrower on another node; longer than a live node can be silent


def lends(frame: bytes) -> bool:
    """Whether a message may pass on references. Such a message must not arrive after the news of its sender's death.

    Results, and messages about counts, may.
    """
    try:
        return type(decode(frame)) in (Call, Follow, Work)
    except RemoteProtocolError:
        return False


@dataclass(slots=True)
class DeadHolder:
    """One dead client that is still counted."""

    borrowers: dict[PeerID, int]  # {process that may have borrowed from it, or node: answers due}
    final: bool  # this node releases what it held; else its own node says when
    requesters: dict[NodeID, bool] = field(default_factory=dict)  # {node that waits for our answer: True}


class DeadHolders:
    """The dead clients that one node still counts.

    Args:
        node: its ID.
        members: the other living members.
        release: called with each client after all answers: it releases what that client held.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        members: Collection[NodeID],
        release: Callable[[PeerID], None],
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._members = members
        self._release = release
        self._dead: dict[PeerID, DeadHolder] = {}
        self._sent_to: dict[PeerID, dict[NodeID, bool]] = {}  # {own client: {node it sent something to: True}}
        # {client of a living member: {node that takes that member for dead: True}}
        self._early: dict[PeerID, dict[NodeID, bool]] = {}

    def __len__(self) -> int:
        return len(self._dead)

    def __contains__(self, peer: PeerID) -> bool:
        return peer in self._dead

    def sent_to(self, client: PeerID, node: NodeID) -> None:
        """A client of this node sends something to another node, or to a process there."""
        self._sent_to.setdefault(client, {})[node] = True

    def client_died(self, client: PeerID, borrowers: dict[PeerID, int], watchers: Iterable[NodeID] = ()) -> None:
        """A client of this node is dead. The nodes that it sent to, and those that watch it, ask their own clients."""
        spoken = self._sent_to.pop(client, {}) | dict.fromkeys(watchers, True)
        nodes = [node for node in spoken if node in self._members]
        self._effects += [Send(node_peer(node), PeersDied([client])) for node in nodes]
        before = [dead for dead, holder in self._dead.items() if holder.final and client in holder.borrowers]
        borrowers |= dict.fromkeys([*map(node_peer, nodes), *before], 1)
        if before:
            self._limit_wait(client, before, CYCLE_WAIT_S)
        self._begin(client, DeadHolder(borrowers, final=True))

    def _limit_wait(self, client: PeerID, others: list[PeerID], seconds: float) -> None:
        """Limit how long a client waits for other dead ones: they may wait for it by way of other nodes."""

        def part(_: float) -> None:
            for dead in others:
                self._confirmed(client, dead)

        def begin(now: float) -> None:
            self._timers.set(now + seconds, part)

        self._timers.set(0.0, begin)

    def far_client_died(self, client: PeerID, borrowers: dict[PeerID, int]) -> None:
        """Its node says that a client is dead, and waits until the clients of this node have handled that."""
        for dead, holder in self._dead.items():
            if client in holder.borrowers:  # its node may not have known of that death when this client died
                self._limit_wait(dead, [client], FAR_CYCLE_WAIT_S)
        self._begin(client, DeadHolder(borrowers, final=False, requesters={client[:NODE_ID_BYTES]: True}))

    def request(self, client: PeerID, node: NodeID, *, back: bool) -> None:
        """Another node takes the node of that client for dead, and waits for an answer; with `back`, not any longer."""
        holder = self._dead.get(client)
        if back:
            self._withdraw(client, node)
        elif client[:NODE_ID_BYTES] in self._members:
            self._early.setdefault(client, {})[node] = True
        elif holder is not None:
            holder.requesters[node] = True
            self._look(client, holder)
        else:
            self._answer(client, node)

    def node_died(self, node: NodeID, borrowers: dict[PeerID, dict[PeerID, int]], holders: list[PeerID]) -> None:
        """A member is dead, with all its clients.

        Args:
            borrowers: {dead client of that member: {client here that may have borrowed from it: answers due}}.
            holders: those of its clients for which references are counted here.
        """
        for dead, holder in list(self._dead.items()):
            holder.requesters.pop(node, None)
            for borrower in [one for one in holder.borrowers if one[:NODE_ID_BYTES] == node]:
                self._confirmed(dead, borrower)
        early = {client: self._early.pop(client) for client in list(self._early) if client[:NODE_ID_BYTES] == node}
        for client in list(self._early):
            self._withdraw(client, node)
        if holders:
            self._effects += [Send(node_peer(member), PeersDied(holders)) for member in self._members]
        begun = [client for client in self._dead if client[:NODE_ID_BYTES] == node]
        for client in dict.fromkeys([*borrowers, *holders, *early, *begun]):
            ours = dict(borrowers.get(client, {}))
            before = self._dead.pop(client, None)
            if before is not None:
                ours |= before.borrowers
            if client in holders:
                ours |= dict.fromkeys(map(node_peer, self._members), 1)
            self._begin(client, DeadHolder(ours, final=True, requesters=early.get(client, {})))

    def node_came_back(self, node: NodeID) -> None:
        """A member that was taken for dead is there: no other node need confirm its death."""
        found = [client for client, one in self._dead.items() if client[:NODE_ID_BYTES] == node and one.final]
        if found:
            self._effects += [Send(node_peer(member), PeersDied(found, back=True)) for member in self._members]
        for client in found:
            holder = self._dead.get(client)
            if holder is not None:
                holder.borrowers.clear()
                self._look(client, holder)

    def _withdraw(self, client: PeerID, node: NodeID) -> None:
        requesters = self._early.get(client, {})
        requesters.pop(node, None)
        if not requesters:
            self._early.pop(client, None)

    def handled(self, borrower: PeerID, client: PeerID) -> None:
        """A client of this node, or another node, has handled the death of that client."""
        holder = self._dead.get(client)
        if holder is not None and borrower in holder.borrowers:
            holder.borrowers[borrower] -= 1
            if not holder.borrowers[borrower]:
                self._confirmed(client, borrower)

    def released(self, client: PeerID) -> None:
        """The node of a dead client has released it, and so does this one. Other dead clients do not wait for it."""
        self._dead.pop(client, None)
        for node in self._early.pop(client, ()):
            self._answer(client, node)
        self._remove_borrower(client)

    def _begin(self, client: PeerID, holder: DeadHolder) -> None:
        self._dead[client] = holder
        self._look(client, holder)

    def _confirmed(self, client: PeerID, borrower: PeerID) -> None:
        holder = self._dead.get(client)
        if holder is not None:
            holder.borrowers.pop(borrower, None)
            self._look(client, holder)

    def _look(self, client: PeerID, holder: DeadHolder) -> None:
        """Answer the nodes that wait once all clients here have answered; release the client after all answers."""
        if not any(borrower[:NODE_ID_BYTES] == self._node for borrower in holder.borrowers):
            requesters, holder.requesters = holder.requesters, {}
            for node in requesters:
                self._answer(client, node)
        ended = {dead: self._dead.pop(dead) for dead in self._cycle_of(client, holder)}
        for dead, one in ended.items():
            for node in one.requesters:
                self._answer(dead, node)
            if one.final:
                self._release(dead)
        for dead in [dead for dead, one in ended.items() if one.final]:
            self._remove_borrower(dead)

    def _cycle_of(self, client: PeerID, holder: DeadHolder) -> list[PeerID]:
        """Return a client and the dead clients that it waits for, if these wait only for each other; else nothing."""
        found = {client: True}
        todo = [holder]
        while todo:
            one = todo.pop()
            if one.borrowers and not one.final:
                return []
            for borrower in one.borrowers:
                if borrower not in self._dead:
                    return []
                if borrower not in found:
                    found[borrower] = True
                    todo.append(self._dead[borrower])
        return list(found)

    def _remove_borrower(self, client: PeerID) -> None:
        for dead in [dead for dead, holder in self._dead.items() if client in holder.borrowers]:
            self._confirmed(dead, client)

    def _answer(self, client: PeerID, node: NodeID) -> None:
        self._effects.append(Send(node_peer(node), DeathHandled(client)))

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for holder in self._dead.values():
            assert holder.borrowers
            assert all(count > 0 for count in holder.borrowers.values())
            assert holder.final or holder.requesters
