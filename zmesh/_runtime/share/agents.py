"""A node's agents: one process for each job that shares directories, which exports them or mounts them."""

import contextlib
import functools
import os
import socket
import sys
from collections.abc import Callable, Sequence
from math import inf
from time import monotonic
from typing import Any

import zmesh.exceptions
from zmesh import _system
from zmesh._core.roles.shares import Shares
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.share import protocol, settings
from zmesh._runtime.share.channel import CONTROL, Channel
from zmesh._runtime.share.control import Control
from zmesh._runtime.share.settings import Order, View
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID

FLUSH_RETRY_S = 0.002
REAP_RETRY_S = 0.1
SPARE_DELAY_S = 0.5  # so that starting the next spare agent does not slow the start of a program
SPARE_AFTER_JOB_S = 0.05  # sooner if the job has ended, so that each of a series of short commands finds one
BLOCKED_CHECK_S = 2.0  # how often all threads are examined, while workers wait for a machine that is offline
_ENDED = View(problem="the process that mounts them has ended; see the node's log")
_BOOT = "import gc, sys; gc.disable(); sys.path[:] = {path!a}; from zmesh._runtime.share.agent import main; main()"


class _Agent:
    def __init__(self, write: Callable[["_Agent", NodeID, bytes], None], directory: str, role: str) -> None:
        import subprocess

        # The agent sends the descriptors of its mount over `keeper`, which is never read. So the mount outlives the
        # agent until its workers have been killed, and no task can mistake an error for a missing file.
        (link, its_link), (self.keeper, its_keeper) = socket.socketpair(), socket.socketpair()
        path = [*sys.path, os.path.dirname(os.path.dirname(zmesh.exceptions.__file__))]
        with its_link, its_keeper:
            command = [sys.executable, "-P", "-c", _BOOT.format(path=path), str(its_keeper.fileno()), role]
            self.process = subprocess.Popen(
                command, stdin=its_link.fileno(), pass_fds=[its_keeper.fileno()], cwd=directory, start_new_session=True
            )
        self.channel = Channel(link)
        self.control = Control(lambda node, frame: write(self, node, frame))
        self.waiting_pids: list[int] = []  # the workers that wait for the export
        self.peers: set[NodeID] = set()  # the nodes with which it has exchanged frames
        self.view: View | None = None
        self.waiting: list[Callable[[View], None]] = []
        self.flush_timer = 0


def _namespaces_of(config: dict[str, Any]) -> Sequence[str]:
    """Return the namespaces in which a submitted job's program has its directories, unless this node is in them."""
    return () if config.get("files") == _system.file_view_id() else config.get("share_locally", ())


class Agents:
    """Starts and stops the agents of one node, and passes on their frames. Event loop thread only.

    Args:
        run_directory, cache_root: Those of the node.
        config_of: Returns the configuration of a job.
        kill_workers: Kills the workers that use a job's mount, at once.
    """

    def __init__(
        self,
        node: NodeID,
        poller: Poller,
        timers: Timers,
        *,
        run_directory: str,
        cache_root: str,
        config_of: Callable[[PeerID], dict[str, Any]],
        shares: Shares,
        kill_workers: Callable[[PeerID], None],
    ) -> None:
        self._node = node
        self._poller = poller
        self._timers = timers
        self._run_directory = run_directory
        self.secrets = [run_directory]  # the paths that are never exported
        self.host = ""  # see `Order`
        self._cache_root = cache_root
        self._config_of = config_of
        self._shares = shares
        self._send = shares.send
        self._kill_workers = kill_workers
        self._agents: dict[PeerID, _Agent] = {}
        self._spare: _Agent | None = None
        self._blocked: set[int] = set()  # the workers that were waiting in the kernel at this time:
        self._blocked_s = -inf

    def start_spare(self) -> None:
        """Start an agent for the next job, because Python takes longer to start than all else that a mount needs."""
        if self._spare is None:
            with contextlib.suppress(OSError):  # the job tries again
                self._spare = _Agent(self._write, self._run_directory, "mounter" if self.host else "exporter")

    def _take_spare(self) -> _Agent | None:
        spare, self._spare = self._spare, None
        if self.host:  # a remote client's node has only one program
            self._timers.set(monotonic() + SPARE_DELAY_S, lambda now: self.start_spare())
        if spare is not None and spare.process.poll() is not None:
            spare.keeper.close()
            spare.channel.link.close()
            return None
        return spare

    def mount(self, job: PeerID, config: dict[str, Any], then: Callable[[View], None]) -> None:
        """Call `then` as soon as workers can see a job's directories, or cannot."""

        def retry(view: View) -> None:
            if view is _ENDED:
                self._mount(job, self._config_of(job), then)
            else:
                then(view)

        self._mount(job, config, retry)

    def _mount(self, job: PeerID, config: dict[str, Any], then: Callable[[View], None]) -> None:
        if settings.of_job(config, job) is None:  # the job has ended
            then(_ENDED)
            return
        if job[:NODE_ID_BYTES] == self._node or config.get("files") == _system.file_view_id():
            if job[:NODE_ID_BYTES] != self._node:
                self._send(job, job[:NODE_ID_BYTES], protocol.encode([["direct", 0]]))
            then(View(namespaces=_namespaces_of(config)))
            return
        try:
            agent = self._agent(job)
        except OSError as error:
            then(View(problem=f"a process cannot be started: {error}"))
            return
        if agent.view is not None:
            then(agent.view)
            return
        if not agent.waiting:
            agent.control.notify("order", *self._order(job, config))
            agent.peers.add(job[:NODE_ID_BYTES])
            self._send(job, job[:NODE_ID_BYTES], b"\x90")  # no messages: the export starts meanwhile
        agent.waiting.append(then)

    def deliver(self, job: PeerID, node: NodeID, frame: bytes) -> None:
        """Handle a frame from another node. Without workers here, the agent only serves this host's cache."""
        if not frame and job not in self._agents:
            return
        try:
            agent = self._agent(job)
        except OSError:
            self._send(job, node, b"")
            return
        agent.peers.add(node)
        self._write(agent, node, frame)

    def drain(self, job: PeerID, pid: int, then: Callable[[], None]) -> None:
        """Call `then` when a worker that is to be killed at exit has had its time to finish writing."""
        agent = self._agents.get(job)
        if agent is None or agent.view is None or not agent.view.status_file:
            then()
        else:
            agent.control.ask("drain", pid, then=lambda _: then())

    def name_writes(self, job: PeerID, hosts: list[NodeID], then: Callable[[list[str]], None]) -> None:
        """Call `then` with the files that some hosts are writing for a job of this node."""
        if job in self._agents and job[:NODE_ID_BYTES] == self._node:
            self._agents[job].control.ask("writes", *map(bytes.hex, hosts), then=lambda paths: then(paths or []))
        else:
            then([])

    def is_waiting(self, job: PeerID, pid: int) -> bool:
        """Return whether a worker has been waiting for the export for a while, or in the kernel for one that has."""
        if job not in self._agents or not self._agents[job].waiting_pids:
            return False
        if monotonic() > self._blocked_s + BLOCKED_CHECK_S:
            from zmesh._system import mounts

            self._blocked, self._blocked_s = mounts.blocked_marks(), monotonic()
        return pid in self._agents[job].waiting_pids or pid in self._blocked

    def catch_up(self, job: PeerID) -> None:
        """Handle what a job's agent has sent so far. A worker's exit must not overtake the reports about it."""
        if job in self._agents:
            self._read(job, self._agents[job])

    def peer_gone(self, node: NodeID) -> None:
        """Handle the end of the link to a node."""
        for agent in self._agents.values():
            if node in agent.peers:
                agent.peers.remove(node)
                self._write(agent, node, b"")

    def stop(self, job: PeerID) -> None:
        """Stop a job's agent, if it has one, and the workers that depend on it."""
        agent = self._agents.pop(job, None)
        if agent is None:
            return
        self._kill_workers(job)
        agent.keeper.close()
        with contextlib.suppress(OSError):
            agent.channel.link.shutdown(socket.SHUT_WR)
        for node in agent.peers:
            self._send(job, node, b"")
        self._timers.set(0.0, lambda now: self._publish(agent, _ENDED))  # the core may be the caller
        self._timers.set(0.0, lambda now: agent.control.close())
        if self.host:
            self._timers.set(monotonic() + SPARE_AFTER_JOB_S, lambda now: self.start_spare())

    def _agent(self, job: PeerID) -> _Agent:
        if job not in self._agents:
            agent = self._agents[job] = self._take_spare() or _Agent(self._write, self._run_directory, "")
            self._poller.add(agent.channel.link.fileno(), lambda fd: self._read(job, agent))
            is_export = job[:NODE_ID_BYTES] == self._node
            agent.control.notify("order", *self._order(job, self._config_of(job) if is_export else {}))
        return self._agents[job]

    def _order(self, job: PeerID, config: dict[str, Any]) -> Order:
        paths = {os.fsdecode(path): owner for path, owner in config.get("owners", {}).items()}
        origin = job[:NODE_ID_BYTES]
        return Order(
            origin.hex() * (origin != self._node),
            settings.of_job(config, job),
            paths,
            self._run_directory,
            self._cache_root,
            self.secrets,
            self._node.hex(),
            self.host,
            _namespaces_of(config) if origin == self._node else (),
        )

    def _write(self, agent: _Agent, node: NodeID, frame: bytes) -> None:
        agent.channel.send(node, frame)
        self._flush_later(agent)

    def _flush_later(self, agent: _Agent) -> None:
        def flush(now: float) -> None:
            agent.flush_timer = 0
            agent.channel.flush()
            self._flush_later(agent)

        if agent.channel.unsent and not agent.flush_timer:
            agent.flush_timer = self._timers.set(monotonic() + FLUSH_RETRY_S, flush)

    def _read(self, job: PeerID, agent: _Agent) -> None:
        if agent.channel.is_closed:
            return
        for node, frame in agent.channel.receive():
            if self._agents.get(job) is not agent:
                continue
            if node == CONTROL:
                agent.control.receive(frame, functools.partial(self._handle, job, agent))
            elif self._send(job, node, frame):
                agent.peers.add(node)
            elif frame:
                self._write(agent, node, b"")
        if agent.channel.is_closed:
            if self._agents.get(job) is agent:
                self.stop(job)
            self._poller.remove(agent.channel.link.fileno())
            agent.channel.link.close()
            self._reap(agent)

    def _handle(self, job: PeerID, agent: _Agent, name: str, number: int, arguments: list[Any]) -> None:
        if name == "view":
            self._publish(agent, View(*arguments))
        elif name == "waiting":
            (agent.waiting_pids,) = arguments
        elif name == "changes_input":
            self._shares.changes_input(job, *arguments)
        elif name == "writes_lost":
            self._shares.writes_lost(job, *arguments)
        elif name == "explain_death":
            self._shares.explain_death(job, *arguments)
        agent.control.reply(number)

    def _reap(self, agent: _Agent) -> None:
        if agent.process.poll() is None:
            self._timers.set(monotonic() + REAP_RETRY_S, lambda now: self._reap(agent))

    @staticmethod
    def _publish(agent: _Agent, view: View) -> None:
        agent.view = view
        while agent.waiting:
            agent.waiting.pop(0)(view)
