"""Keeps a dead client's references counted until the processes that borrowed from it have registered theirs.

A process may pass on a reference and die immediately afterwards. The object's *home*, the node of its owner, must count
the borrower before it releases what the dead process held, or the object would be freed too early. So each process that
may have borrowed something registers what it keeps, and answers DeathHandled. When all have answered, the node releases
what the dead client held.

The node notifies each kind of possible borrower as follows:

- The clients that a dead worker served get WorkerDied, and first process the worker's last messages.
- The workers and actors that the dead client used get Detach or CallerGone, and register the references that they keep.
- Other nodes get PeersDied if the dead client sent them messages, or if they asked to be told of its death. They ask
  their own clients in turn.

After all replies have arrived, the nodes that asked to be told of the death get PeersGone.

If a borrower dies meanwhile, the borrower's death must be handled first, because the borrower may have passed the
references on. Dead clients that wait only for each other are released together. No node can see a cycle that spans
other nodes, so each wait that could complete such a cycle has a timeout. If a whole node dies, each home node that
counts references for that node's clients asks all other members for confirmation. Each member replies once it has also
declared that node dead.
"""

from collections.abc import Callable, Collection, Iterable

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.codec import decode
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import DeathHandled, Work
from zmesh._wire.messages.actors import Call, Follow
from zmesh._wire.messages.nodes import PeersDied
from zmesh.exceptions import RemoteProtocolError

# The longest that a dead client's references are kept because it may have borrowed from a client that died earlier, and
# whose death is still being handled.
CYCLE_WAIT_S = 1.0
# Used instead of CYCLE_WAIT_S if the other dead client was on another node. It is longer than a live node can be
# unresponsive without being declared dead.
REMOTE_CYCLE_WAIT_S = 30.0


def lends(frame: bytes) -> bool:
    """Whether a message may pass on references. Such a message must not arrive after the news of its sender's death.

    Results and reference count updates may safely arrive later.
    """
    try:
        return type(decode(frame)) in (Call, Follow, Work)
    except RemoteProtocolError:
        return False


@dataclass(slots=True)
class DeadHolder:
    """A dead client whose references have not been released yet."""

    # The number of replies outstanding from each possible borrower, or from the borrower's node.
    borrowers: dict[PeerID, int]
    final: bool  # whether this node, rather than the client's node, decides when to release the references
    requesters: dict[NodeID, bool] = field(default_factory=dict)  # nodes that wait for our DeathHandled reply


class DeadHolders:
    """The dead clients whose references one node has not released yet.

    Args:
        node: This node's ID.
        members: the other living members.
        release: Releases a dead client's references. Called once all possible borrowers have replied.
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
        self._sent_to: dict[PeerID, dict[NodeID, bool]] = {}  # the nodes to which each local client has sent messages
        # Requests to confirm a client's death that arrived while this node still considered the client's node alive.
        # Maps each such client to the requesting nodes.
        self._early: dict[PeerID, dict[NodeID, bool]] = {}

    def __len__(self) -> int:
        return len(self._dead)

    def __contains__(self, peer: PeerID) -> bool:
        return peer in self._dead

    def sent_to(self, client: PeerID, node: NodeID) -> None:
        """Record that a local client has sent a message to another node or to one of that node's processes."""
        self._sent_to.setdefault(client, {})[node] = True

    def client_died(self, client: PeerID, borrowers: dict[PeerID, int], watchers: Iterable[NodeID] = ()) -> None:
        """Start handling the death of a local client.

        Every node that the client contacted, or that watches the client, is told to check for local processes that
        borrowed the client's references.
        """
        contacted = self._sent_to.pop(client, {}) | dict.fromkeys(watchers, True)
        nodes = [node for node in contacted if node in self._members]
        self._effects += [Send(node_peer(node), PeersDied([client])) for node in nodes]
        before = [dead for dead, holder in self._dead.items() if holder.final and client in holder.borrowers]
        borrowers |= dict.fromkeys([*map(node_peer, nodes), *before], 1)
        if before:
            self._limit_wait(client, before, CYCLE_WAIT_S)
        self._begin(client, DeadHolder(borrowers, final=True))

    def _limit_wait(self, client: PeerID, others: list[PeerID], seconds: float) -> None:
        """Limit how long a dead client waits for other dead clients, since such waits may form a cycle across nodes."""

        def stop_waiting(_: float) -> None:
            for dead in others:
                self._confirmed(client, dead)

        def begin(now: float) -> None:
            self._timers.set(now + seconds, stop_waiting)

        self._timers.set(0.0, begin)

    def remote_client_died(self, client: PeerID, borrowers: dict[PeerID, int]) -> None:
        """Handle the death of another node's client. Reply to that node once all local `borrowers` have confirmed."""
        for dead, holder in self._dead.items():
            # `dead` is waiting for `client`, one of its borrowers. The node of `client` may not have known that `dead`
            # had died, and may now make `client` wait for `dead`. Limit the wait, so that the two cannot deadlock.
            if client in holder.borrowers:
                self._limit_wait(dead, [client], REMOTE_CYCLE_WAIT_S)
        self._begin(client, DeadHolder(borrowers, final=False, requesters={client[:NODE_ID_BYTES]: True}))

    def request(self, client: PeerID, node: NodeID, *, back: bool) -> None:
        """Handle a request from `node` to confirm the death of a client whose whole node has died.

        The reply, DeathHandled, is sent once this node also considers the client's node dead and all local borrowers
        have confirmed. If `back` is true, the request is cancelled instead, because the client's node has reappeared.
        """
        holder = self._dead.get(client)
        if back:
            self._withdraw(client, node)
        elif client[:NODE_ID_BYTES] in self._members:
            self._early.setdefault(client, {})[node] = True
        elif holder is not None:
            holder.requesters[node] = True
            self._advance(client, holder)
        else:
            self._reply(client, node)

    def node_died(
        self,
        node: NodeID,
        borrowers: dict[PeerID, dict[PeerID, int]],
        holders: list[PeerID],
        unasked: Collection[NodeID] = (),
    ) -> None:
        """Handle the death of another node and all of its clients.

        Args:
            borrowers: For each dead client, its possible local borrowers and the number of replies due from each.
            holders: The dead clients that hold references to objects owned on this node.
            unasked: Members whose confirmation is not needed.
        """
        members = [member for member in self._members if member not in unasked] if holders else []
        for dead, holder in list(self._dead.items()):
            holder.requesters.pop(node, None)
            for borrower in [peer for peer in holder.borrowers if peer[:NODE_ID_BYTES] == node]:
                self._confirmed(dead, borrower)
        early = {client: self._early.pop(client) for client in list(self._early) if client[:NODE_ID_BYTES] == node}
        for client in list(self._early):
            self._withdraw(client, node)
        if holders:
            self._effects += [Send(node_peer(member), PeersDied(holders)) for member in members]
        begun = [client for client in self._dead if client[:NODE_ID_BYTES] == node]
        for client in dict.fromkeys([*borrowers, *holders, *early, *begun]):
            ours = dict(borrowers.get(client, {}))
            before = self._dead.pop(client, None)
            if before is not None:
                ours |= before.borrowers
            if client in holders:
                ours |= dict.fromkeys(map(node_peer, members), 1)
            self._begin(client, DeadHolder(ours, final=True, requesters=early.get(client, {})))

    def node_came_back(self, node: NodeID) -> None:
        """Stop waiting for other nodes to confirm the death of a member that has reappeared."""
        clients = [client for client, record in self._dead.items() if client[:NODE_ID_BYTES] == node and record.final]
        if clients:
            self._effects += [Send(node_peer(member), PeersDied(clients, back=True)) for member in self._members]
        for client in clients:
            holder = self._dead.get(client)
            if holder is not None:
                holder.borrowers.clear()
                self._advance(client, holder)

    def _withdraw(self, client: PeerID, node: NodeID) -> None:
        requesters = self._early.get(client, {})
        requesters.pop(node, None)
        if not requesters:
            self._early.pop(client, None)

    def handled(self, borrower: PeerID, client: PeerID) -> None:
        """Record that `borrower`, a local client or another node, has handled the death of `client`."""
        holder = self._dead.get(client)
        if holder is not None and borrower in holder.borrowers:
            holder.borrowers[borrower] -= 1
            if not holder.borrowers[borrower]:
                self._confirmed(client, borrower)

    def released(self, client: PeerID) -> None:
        """Forget a dead client and stop waiting for it, because the client's node has released its references."""
        self._dead.pop(client, None)
        for node in self._early.pop(client, ()):
            self._reply(client, node)
        self._remove_borrower(client)

    def _begin(self, client: PeerID, holder: DeadHolder) -> None:
        self._dead[client] = holder
        self._advance(client, holder)

    def _confirmed(self, client: PeerID, borrower: PeerID) -> None:
        holder = self._dead.get(client)
        if holder is not None:
            holder.borrowers.pop(borrower, None)
            self._advance(client, holder)

    def _advance(self, client: PeerID, holder: DeadHolder) -> None:
        """Reply to waiting nodes once all local borrowers have confirmed a client's death.

        Once the remote borrowers have confirmed it too, release the client's references.
        """
        if not any(borrower[:NODE_ID_BYTES] == self._node for borrower in holder.borrowers):
            requesters, holder.requesters = holder.requesters, {}
            for node in requesters:
                self._reply(client, node)
        ended = {dead: self._dead.pop(dead) for dead in self._cycle_of(client, holder)}
        for dead, record in ended.items():
            for node in record.requesters:
                self._reply(dead, node)
            if record.final:
                self._release(dead)
        for dead in [dead for dead, record in ended.items() if record.final]:
            self._remove_borrower(dead)

    def _cycle_of(self, client: PeerID, holder: DeadHolder) -> list[PeerID]:
        """Return the dead clients whose references can now be released together.

        These are `client` and all the borrowers that it waits for, directly or indirectly. The list is empty if any of
        them still waits for a live process, or has a wait that another node must resolve.
        """
        visited = {client: True}
        todo = [holder]
        while todo:
            current = todo.pop()
            if current.borrowers and not current.final:
                return []
            for borrower in current.borrowers:
                if borrower not in self._dead:
                    return []
                if borrower not in visited:
                    visited[borrower] = True
                    todo.append(self._dead[borrower])
        return list(visited)

    def _remove_borrower(self, client: PeerID) -> None:
        for dead in [dead for dead, holder in self._dead.items() if client in holder.borrowers]:
            self._confirmed(dead, client)

    def _reply(self, client: PeerID, node: NodeID) -> None:
        self._effects.append(Send(node_peer(node), DeathHandled(client)))

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for holder in self._dead.values():
            assert holder.borrowers
            assert all(count > 0 for count in holder.borrowers.values())
            assert holder.final or holder.requesters
