"""Tracks the clients (such as drivers and workers) registered with a node, and which remote clients are alive."""

from typing import Any

from zmesh._core.effects import Effect, Prepare, ReadOutput, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.host_names import host_name, shared_names
from zmesh._core.records import Client, ClientKind
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import STARTING, Worker, template_of
from zmesh._core.timers import Timers
from zmesh._version import __version__
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import Hello, MembersChanged, Welcome
from zmesh._wire.messages.nodes import HostLeaves
from zmesh._wire.versions import refusal

# Membership changes within this interval are reported in a single message, because each message lists all members.
MEMBERS_WINDOW_S = 0.05


class Clients:
    """The registry of the client processes that one node knows.

    Attributes:
        local: The registered local clients.
        dead_elsewhere: The set of remote clients that are dead, but whose node has not yet sent PeersGone.
    """

    def __init__(
        self,
        node: NodeID,
        host: HostCalls,
        effects: list[Effect],
        timers: Timers,
        resources: Resources,
        remote_nodes: RemoteNodes,
    ) -> None:
        self.local: dict[PeerID, Client] = {}
        self.dead_elsewhere: dict[PeerID, bool] = {}
        self._remote_configs: dict[PeerID, dict[str, Any]] = {}  # worker configuration of each remote job
        self.others_lack_files = False  # whether some member may be unable to read this host's files
        self._node = node
        self._host = host
        self._effects = effects
        self._timers = timers
        self._resources = resources
        self._remote_nodes = remote_nodes
        self._timer = 0  # the timer that sends the next MembersChanged message, or 0
        self._leaves_s: float | None = None  # the deadline of this host's graceful shutdown, if it has begun

    # Queries.

    def alive(self, peer: PeerID) -> bool:
        """Return whether a client is alive.

        A remote client is presumed to be alive, and its node is asked to report the client's death.
        """
        if peer[:NODE_ID_BYTES] == self._node:
            return peer in self.local
        return peer not in self.dead_elsewhere and self._remote_nodes.alive(peer)

    def is_owner(self, peer: PeerID) -> bool:
        """Whether a client owns detached actors."""
        return peer in self.local and self.local[peer].kind is ClientKind.OWNER

    def pid_of(self, peer: PeerID) -> int:
        """Return the pid of a local client, or 0 if it is unknown."""
        return self.local[peer].pid if peer in self.local else 0

    def config_of(self, job: PeerID) -> dict[str, Any]:
        """Return the configuration that a job's workers inherit."""
        return self.local[job].config if job in self.local else self._remote_configs.get(job, {})

    # Changes.

    def set_config(self, job: PeerID, config: dict[str, Any]) -> None:
        """Store the configuration of a remote job that has workers here."""
        self._remote_configs[job] = config

    def job_ended(self, job: PeerID) -> None:
        """Drop the stored configuration of a job that has ended."""
        self._remote_configs.pop(job, None)
        self._host.stop_share(job)

    def greet(self, peer: PeerID, message: Hello, worker: Worker | None, now: float) -> bool:
        """Reply to a client's registration request (Hello), and return whether the client was accepted.

        `worker` is the client's Worker record if this node forked the process, and None otherwise.
        """
        refused = self._refusal(message, worker)
        if self._remote_nodes.totals and not refused:
            self._effects.append(Send(peer, self._members()))
        if self._leaves_s is not None and not refused:
            self._effects.append(Send(peer, HostLeaves(max(0.0, self._leaves_s - now))))
        # Send Welcome last, because the client proceeds as soon as it receives that message.
        welcome = Welcome(self._node, self._host.pid, dict(self._resources.total), refused)
        self._effects.append(Send(peer, welcome))
        if refused:
            return False
        self.local[peer] = Client(
            ClientKind(message.kind), message.pid, dict(message.config), job=worker.job if worker else b""
        )
        if message.kind == ClientKind.DRIVER and (template := template_of(peer, message.config, ())) is not None:
            self._effects.append(Prepare(template))
        return True

    def _refusal(self, message: Hello, worker: Worker | None) -> str:
        """Return why a process cannot become a client, or "" if it can."""
        if message.version != __version__:
            return refusal("this program", message.version, "the node")
        if message.kind not in (ClientKind.DRIVER, ClientKind.WORKER, ClientKind.OBSERVER):
            return f"{message.kind!r} is not a valid kind of client"
        if message.kind == ClientKind.DRIVER and self._host.is_foreign(str(message.config.get("python", ""))):
            return (
                f"its workers run Python {self._host.python}, this program {message.config['python']}, and functions "
                "pickled by one may not load on the other: start a node with this Python, or the program with that one"
            )
        if (message.kind == ClientKind.WORKER) != (worker is not None) or (
            worker is not None and worker.state is not STARTING
        ):
            return "this node did not start a worker with that ID"
        return ""

    def become_owner(self, worker: Worker, config: dict[str, Any]) -> None:
        """Move a worker into a new job of its own, so that its detached actors outlive the job that created them."""
        self.local[worker.peer] = Client(ClientKind.OWNER, worker.pid, dict(config or self.config_of(worker.job)))
        worker.job = worker.victim = worker.peer
        # Stop waiting for the original driver to print this worker's output, because that driver may exit.
        self._effects.append(ReadOutput(worker.peer, 0))

    def host_leaves(self, seconds: float, now: float) -> None:
        """Notify local clients that this host will leave within the given time, so that they can save their state."""
        self._leaves_s = now + seconds
        self._effects += [Send(peer, HostLeaves(seconds)) for peer in self.local]

    # Membership changes.

    def members_changed(self, now: float) -> None:
        """Schedule a MembersChanged message to all local clients."""
        if not self._timer:
            self._timer = self._timers.set(now + MEMBERS_WINDOW_S, self._send_members)

    def _send_members(self, now: float) -> None:
        del now
        self._timer = 0
        self._effects += [Send(peer, self._members()) for peer in self.local]

    def _members(self) -> MembersChanged:
        totals = [dict(self._resources.total), *map(dict, self._remote_nodes.usable)]
        hosts = [(node, name) for node in (self._node, *self._remote_nodes.totals) if (name := host_name(node))]
        shared = shared_names()
        addresses = [(node, shared[node]) for node, _ in hosts if node in shared]
        return MembersChanged(totals, self.others_lack_files, hosts, addresses)
