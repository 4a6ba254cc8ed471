"""A node's registered local clients, and its knowledge of which remote clients are alive."""

from typing import Any

from zmesh._core.effects import Effect, Prepare, ReadOutput, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Client
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import STARTING, Worker, template_of
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import PROTOCOL_MAJOR, Hello, MembersChanged, Welcome
from zmesh._wire.messages.nodes import HostLeaves
from zmesh._wire.versions import incompatible

MEMBERS_WINDOW_S = 0.05  # clients hear of members that come and go within this time in one message, as it tells of all


class Clients:
    """The clients of one node.

    Attributes:
        here: {client of this host: what it is}.
        dead_elsewhere: {client of another member that is dead, and that its node has not released: True}.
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
        self.here: dict[PeerID, Client] = {}
        self.dead_elsewhere: dict[PeerID, bool] = {}
        self._far_configs: dict[PeerID, dict[str, Any]] = {}  # {job of another host: the settings of its workers here}
        self.others_lack_files = False  # see MembersChanged
        self._node = node
        self._host = host
        self._effects = effects
        self._timers = timers
        self._resources = resources
        self._remote_nodes = remote_nodes
        self._timer = 0  # set while clients are about to hear of members
        self._leaves_s: float | None = None  # when this host leaves at the latest

    # Looking.

    def alive(self, peer: PeerID) -> bool:
        """Whether a client lives, here or, as far as is known, on another host."""
        if peer[:NODE_ID_BYTES] == self._node:
            return peer in self.here
        return peer not in self.dead_elsewhere and self._remote_nodes.alive(peer)

    def is_owner(self, peer: PeerID) -> bool:
        """Whether a client owns detached actors."""
        return peer in self.here and self.here[peer].kind == "owner"

    def pid_of(self, peer: PeerID) -> int:
        """Return the pid of a client, 0 if it is none."""
        return self.here[peer].pid if peer in self.here else 0

    def config_of(self, job: PeerID) -> dict[str, Any]:
        """Return the settings that the workers of a program take over."""
        return self.here[job].config if job in self.here else self._far_configs.get(job, {})

    # Changes.

    def set_config(self, job: PeerID, config: dict[str, Any]) -> None:
        """A program of another host has workers here."""
        self._far_configs[job] = config

    def job_ended(self, job: PeerID) -> None:
        """A program of any host has ended."""
        self._far_configs.pop(job, None)

    def greet(self, peer: PeerID, message: Hello, worker: Worker | None, now: float) -> bool:
        """Take on a process, or tell it why not; returns whether it is a client now. `worker` if it was forked here."""
        refused = self._refusal(message, worker)
        if self._remote_nodes.totals and not refused:
            self._effects.append(Send(peer, self._members()))
        if self._leaves_s is not None and not refused:
            self._effects.append(Send(peer, HostLeaves(max(0.0, self._leaves_s - now))))
        # The last message, since its program goes on with that.
        welcome = Welcome(self._node, self._host.pid, dict(self._resources.total), refused)
        self._effects.append(Send(peer, welcome))
        if refused:
            return False
        self.here[peer] = Client(message.kind, message.pid, dict(message.config))
        if message.kind == "driver" and (template := template_of(peer, message.config, ())) is not None:
            self._effects.append(Prepare(template))
        return True

    def _refusal(self, message: Hello, worker: Worker | None) -> str:
        """Say why a process cannot be a client; "" if it can."""
        if message.major != PROTOCOL_MAJOR:
            both = incompatible("this program", message.version, "the node")
            return f"{both}: install the node's version, or restart the node with `zmesh down` and `zmesh up`"
        if message.kind not in ("driver", "worker", "observer"):
            return f"{message.kind!r} is not a valid kind of client"
        if message.kind == "driver" and self._host.is_foreign(str(message.config.get("python", ""))):
            return (
                f"its workers run Python {self._host.python}, this program {message.config['python']}, and functions "
                "pickled by one may not load on the other: start a node with this Python, or the program with that one"
            )
        if (message.kind == "worker") != (worker is not None) or (worker is not None and worker.state != STARTING):
            return "this node did not start a worker with that ID"
        return ""

    def become_owner(self, worker: Worker, config: dict[str, Any]) -> None:
        """An actor owns others that are to outlive its program: its process is a program itself from now on."""
        self.here[worker.peer] = Client("owner", worker.pid, dict(config or self.config_of(worker.job)))
        worker.job = worker.victim = worker.peer
        self._effects.append(ReadOutput(worker.peer, 0))  # the program that was to show what it wrote may be gone

    def host_leaves(self, seconds: float, now: float) -> None:
        """This host leaves, in so many seconds at the latest: its processes may save what they have."""
        self._leaves_s = now + seconds
        self._effects += [Send(peer, HostLeaves(seconds)) for peer in self.here]

    # Members.

    def members_changed(self, now: float) -> None:
        """Members came or went: clients hear of it soon."""
        if not self._timer:
            self._timer = self._timers.set(now + MEMBERS_WINDOW_S, self._tell_members)

    def _tell_members(self, now: float) -> None:
        del now
        self._timer = 0
        self._effects += [Send(peer, self._members()) for peer in self.here]

    def _members(self) -> MembersChanged:
        totals = [dict(self._resources.total), *(dict(total) for total in self._remote_nodes.usable)]
        return MembersChanged(totals, self.others_lack_files)
