"""The node process: a single-threaded loop that assigns workers to jobs, keeps shared objects and watches processes.

It never runs user code and never unpickles anything, and no local task passes through it. All its decisions are made in
_core/roles/node.py; this file handles sockets, pipes, pidfds and signals.
"""

import contextlib
import os
import queue
import random
import signal
import threading
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._core import effects as fx
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Executing, Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.scheduling.memory_monitor import MemoryMonitor
from zmesh._core.timers import Timers
from zmesh._runtime.autoscaling.commands import Commands
from zmesh._runtime.autoscaling.pool_commands import run_for_pool
from zmesh._runtime.autoscaling.termination_notice import TerminationNotice
from zmesh._runtime.host import addresses, capacity, conda, descriptors, machine, packages, trace
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.host.processes import JOIN_BUSY_S, JOIN_TIMEOUT_S, WallClock, open_pidfd
from zmesh._runtime.host.rundir import RunDir, state_directory
from zmesh._runtime.node.history import History
from zmesh._runtime.node.job_logs import JobLogs
from zmesh._runtime.node.log import log_line
from zmesh._runtime.node.memory import MemoryGauge
from zmesh._runtime.node.recordings import Recordings
from zmesh._runtime.node.stack_reader import StackReader
from zmesh._runtime.node.table_sizes import table_sizes
from zmesh._runtime.node.worker_processes import WorkerProcesses
from zmesh._runtime.store.server import SegmentServer
from zmesh._runtime.store.spill_files import SpillDisk
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.forkserver import ForkServer
from zmesh._version import __version__
from zmesh._wire.codec import checked, encode
from zmesh._wire.gossip import GUEST_ADDRESS, LEFT
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import Trim
from zmesh._wire.messages.store import Unmap
from zmesh.exceptions import ConfigError, NotRunningError, RemoteProtocolError

if TYPE_CHECKING:
    from zmesh._runtime.monitoring.dashboard import DashboardProcess
    from zmesh._runtime.node.mesh import Mesh

# The default time limit for a graceful shutdown. The last END_S of it are reserved for announcing the departure and
# exiting. In the first half of the remaining time, the node finishes other hosts' tasks. In the second half, members
# copy the objects that are stored only on this node.
LEAVE_S = 62.0
GOODBYE_S = 1.1  # how long a leaving node keeps running, so that it can announce its departure three times
FIRST_GOODBYE_S = 0.35  # long enough to send the first of these announcements
END_S = GOODBYE_S + 0.9
# After a remote client has exited, its workers on other hosts have this long to drop their refs.
WORKERS_END_S = 0.5
DELIVERY_S = 0.1  # how long a leaving node pauses so that messages in flight can arrive
# The longest that a remote client's node runs on to pass on its program's last messages, and announce its departure.
GUEST_GOODBYE_S = 0.03
TRIM_INTERVAL_S = 0.1  # the node asks drivers and workers to free their cached segments at most this often
DIRECTORY_CHECK_INTERVAL_S = 2.0
RESOLVE_INTERVAL_S = 2.0
ACCEPT_RETRY_S = 1.0  # the pause after the store has failed to accept a connection
# If the event loop stalls for longer than this, the failure detector is told, so that it does not blame other members
# for the heartbeats missed during the stall.
LAG_S = 0.25
POLL_INTERVAL_S = 0.01  # while work never runs out, descriptors are polled at this interval


class Node:
    """A node's event loop, with its sockets, object store and worker processes. Event loop thread only.

    Args:
        settings: the options of zmesh.init or `zmesh up`; see _runtime/host/capacity.py for the defaults.
        run_dir: the node's run directory, already locked.
        forks: the forkserver, started before any socket or thread.
        boxes: the workers' shared-memory status records, mapped before the forkserver was forked.
        driver: process ID of the driver that a private node serves, or 0 if the node is not private.
    """

    def __init__(
        self,
        node_id: NodeID,
        settings: dict[str, Any],
        run_dir: RunDir,
        forks: ForkServer,
        boxes: BlackBoxes,
        driver: int,
    ) -> None:
        # Imported here, after the forkserver was forked: workers must not inherit a ZeroMQ context.
        from zmesh._runtime.network.local_sockets import NodeSocket

        # The connections to other hosts; a private node has none, unless it connects a remote client.
        self._mesh: Mesh | None = None
        self.node_id = node_id
        self._me = node_peer(self.node_id)
        self.record = {"pid": os.getpid(), "node": self.node_id.hex(), "private": bool(driver), "version": __version__}
        self.record |= {"path": run_dir.path, "name": os.path.basename(run_dir.path)}
        self.record["warning"] = descriptors.warning()
        self._run_dir = run_dir
        self._forks = forks
        self._boxes = boxes
        self._timers = Timers()
        self._effects: list[fx.Effect] = trace.effects("node")
        total = capacity.total_resources(settings)
        self._python = "" if settings.get("guest") and settings.get("any_python") else machine.python_minor()
        # Close segment descriptors in a background thread, because closing the last descriptor of a large segment is
        # slow and would block the event loop.
        self._closing: queue.SimpleQueue[int] = queue.SimpleQueue()
        threading.Thread(target=_close_all, args=(self._closing,), name="zmesh-close", daemon=True).start()
        self._segments = self._create_store(settings)
        self._store_timer, self._store_due = 0, 0.0
        self._trimmed_s = 0.0
        self._ticked_s = monotonic()
        core = NodeCore(
            self.node_id,
            total,
            random.Random(self.node_id),
            self._effects,
            self._timers,
            Limits(workers_max=boxes.slots if total else 0, preload=settings.get("preload") or ()),
            self._host_calls(settings),
            memory_monitor=MemoryMonitor(*capacity.memory_shares(settings)),
        )
        self.core = trace.follow(core, "node")
        self._socket = NodeSocket(run_dir.socket_of(node_peer(self.node_id)))
        self._watch = Poller()
        self._stacks = StackReader(self.node_id, run_dir, self._watch)
        self._pidfds: dict[PeerID, int] = {}  # pidfds of drivers only; the fork server reaps workers
        self._workers = WorkerProcesses(
            self.core,
            self._effects,
            self._timers,
            self._watch,
            forks,
            boxes,
            MemoryGauge(capacity.memory_limit(settings)),
            settings.get("preload") or (),
            settings["libraries"],
            self._create_recordings(settings),
            run_dir,
        )
        self._running = True
        self._handlers = self._effect_handlers()
        if not driver or settings.get("guest"):
            self._start_mesh(settings)
        self._watch_all(driver)
        self._dashboard = _dashboard(settings, self.record, self._watch, self._timers)
        self._commands = Commands(self._watch, self._timers)
        self._notice = settings.get("leave_when")
        self._leave_s = settings.get("leave_within") or LEAVE_S
        self._stop_reasons: list[str] = []  # reasons for a shutdown that the node has initiated itself
        self._directory_timer = self._timers.set(monotonic() + DIRECTORY_CHECK_INTERVAL_S, self._check_directory)

    def _host_calls(self, settings: dict[str, Any]) -> HostCalls:
        return HostCalls(
            pid=os.getpid(),
            python=self._python,
            black_box=self._black_box,
            label=lambda slot: self._boxes.label(slot).function,
            is_own_work=lambda slot: self._boxes.label(slot).is_own_work,
            reserve=self._segments.reserve,
            release=self._segments.release,
            segment_state=self._segments.accounting.state,
            has_segments=lambda peer: bool(self._segments.segments_of(peer)),
            has_job_files=_has_job_files,
            address=lambda: self._mesh.address if self._mesh is not None and not self._mesh.guest else None,
            announce=self._announce,
            members=lambda: self._mesh.describe(monotonic()) if self._mesh is not None else [],
            packages=packages.versions,
            conda_packages=conda.package_names,
            clock=WallClock(),
            guests=lambda: self._mesh.guests() if self._mesh is not None else {},
            offline=lambda: self._mesh.offline_clients(monotonic()) if self._mesh is not None else [],
            stacks=lambda pid, then: self._stacks.read(pid, then),
            is_stopped=_system.is_stopped,
            is_output_blocked=lambda worker: self._workers.is_output_blocked(worker),
            recorded=lambda *args: self._workers.recordings.query(*args),
            keep=lambda rows, now: self._workers.recordings.keep(rows, now),
            relay=lambda: self._mesh.relay if self._mesh is not None else b"",
            share_ability=settings.get("share_ability", ()),
            share_frame=lambda *args: self._workers.agents.deliver(*args),
            drain_writes=lambda *args: self._workers.agents.drain(*args),
            name_writes=lambda *args: self._workers.agents.name_writes(*args),
            waits_for_share=lambda job, pid: self._workers.agents.is_waiting(job, pid),
            share_peer_gone=lambda node: self._workers.agents.peer_gone(node),
            stop_share=lambda job: self._workers.agents.stop(job),
            tables=lambda: table_sizes(self, ("zmesh._core.", "zmesh._runtime.")),
        )

    def _watch_all(self, driver: int) -> None:
        """Watch sockets, pipes and signals. A private node also watches the driver that started it."""
        self._watch.add(self._socket.fileno(), self._socket.ready)
        for disk in self._segments.disk_filenos():
            self._watch.add(disk, lambda fd: self._segments.disk_done())
        self._watch_segments()
        self._wake_read, wake_write = _system.nonblocking_pipe()
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        self._watch.add(self._wake_read, self._on_wake)
        if driver:
            fd = open_pidfd(driver)
            if fd is None:
                raise ConfigError(f"the program that started this private node (process {driver}) has exited")
            self._watch.add(fd, self._on_driver_exit)

    def _create_store(self, settings: dict[str, Any]) -> SegmentServer:
        spill = capacity.spill_settings(settings)
        gauge = MemoryGauge()
        steady_at, _ = capacity.memory_shares(settings)
        return SegmentServer(
            self._run_dir.segments_socket(),
            capacity.store_bytes(settings),
            close=self._closing.put,
            disk=SpillDisk(spill.directory, spill.compression) if spill.bytes_max else None,
            disk_bytes_max=spill.bytes_max,
            unmap=self._unmap,
            has_memory=lambda: gauge.read(0) < steady_at,
            node=self.node_id,
        )

    def _create_recordings(self, settings: dict[str, Any]) -> Recordings:
        """Create the data source for monitoring queries. A private node measures its load only when queried."""
        gauge, accounting = MemoryGauge(capacity.memory_limit(settings)), self._segments.accounting
        history = History(
            self._timers,
            lambda: gauge.read(0),
            lambda: accounting.used_bytes / max(1, accounting.capacity_bytes),
            self.core.network_waits.sample,
        )
        if not settings["driver"]:
            history.start()
        logs = JobLogs(capacity.spill_settings(settings).directory)
        return Recordings(
            self.node_id,
            self._boxes,
            lambda: list(self.core.matchmaking.workers.values()),
            logs,
            history,
            lambda: {
                peer: client.pid
                for peer, client in self.core.clients.local.items()
                if client.kind in ("driver", "owner")
            },
            self._traffic,
        )

    def _traffic(self) -> dict[str, Any]:
        """Return the counts of bytes sent, received and spilled, and of retransmissions, and the waits for data."""
        counters = {"spilled": self._segments.accounting.disk_bytes, "resends": self.core.links.resends}
        if self._mesh is None:
            return counters
        return {**counters, **self._mesh.copies.traffic, "network_waits": self.core.network_waits.report()}

    def _effect_handlers(self) -> dict[type[Any], Callable[[Any], None]]:
        return {
            fx.Send: self._send,
            fx.DropSegments: lambda effect: self._segments.drop(effect.segments),
            fx.DropUnused: self._drop_unused,
            fx.Warn: lambda effect: log_line(f"zmesh node: {effect.text}"),
            # If the node is already draining, ignore a request to leave. A second `_stop` would cut the graceful
            # shutdown short.
            fx.LeaveNow: lambda effect: None if self.core.remote_work.draining else self._stop(),
            fx.RunCommand: lambda effect: run_for_pool(effect, self._commands, self.core.pools, log_line),
            **self._workers.handlers,
        }

    def _start_mesh(self, settings: dict[str, Any]) -> None:
        """Open the sockets to other hosts, and start joining a mesh or create a new one."""
        if settings.get("exports"):  # first, so that the agent starts during the imports
            self._workers.agents.start_spare()
        from zmesh._runtime.network.keyring import Keyring, keyring_path
        from zmesh._runtime.node.mesh import Mesh

        if settings.get("guest"):
            settings = settings | dict(zip(("host", "port"), GUEST_ADDRESS, strict=True))
        else:
            names, settings = settings.get("join") or [], addresses.resolve(settings)
            self._resolve_seeds_later(names, settings)
        if settings.get("alone"):
            self._warn_alone()
        path = keyring_path("default", settings.get("key_file"))
        # The key must already exist when joining, because a new key would not match the mesh's. The key must also exist
        # if a key file is named, because a typo in the path would otherwise start a separate mesh.
        must_exist = settings.get("join") or settings.get("key_file")
        keyring = Keyring.load(path) if must_exist else Keyring.load_or_create(path)
        self._workers.agents.secrets.append(path)
        with contextlib.suppress(ConfigError):  # the keys of all meshes
            self._workers.agents.secrets.append(os.path.dirname(os.path.dirname(keyring_path())))
        self._mesh = Mesh(
            settings,
            keyring,
            self.core,
            self._effects,
            self._timers,
            random.Random(os.urandom(16)),
            self._segments,
            self._socket.relay,
            self._receive_remote,
        )
        self._handlers |= self._mesh.handlers
        host, port = self._mesh.address
        self.record |= {"host": host, "port": port, "keyring": path}
        if not settings.get("guest"):
            self._workers.agents.host = host
            self.record["state_directory"] = state_directory(str(self.record["name"]), path)
        self._mesh.start(monotonic())
        if not (settings.get("guest") or machine.is_loopback(host)):
            self._workers.agents.start_spare()

    def _warn_alone(self) -> None:
        warning = "--join names only this host, so this node starts a new mesh"
        self.record["warning"] = f"{warning}. {descriptors.warning()}".removesuffix(". ")

    def _resolve_seeds_later(self, names: list[fx.Address], settings: dict[str, Any]) -> None:
        """Resolve the `--join` names periodically until a member responds.

        Their addresses can change, because Kubernetes adds a pod to DNS only after the pod has started.
        """

        def resolve(now: float) -> None:
            if self._mesh is None or self._mesh.joined is not None:
                return
            seeds = addresses.seeds(names, settings["host"], settings["port"])
            self._mesh.replace_seeds(seeds)
            if not seeds:
                self._warn_alone()
            self._resolve_seeds_later(names, settings)

        self._timers.set(monotonic() + RESOLVE_INTERVAL_S, resolve)

    def _announce(self, load: dict[str, Any], now: float, urgent: bool) -> None:
        if self._mesh is not None:
            self._mesh.announce(load, now, urgent)

    def _receive_remote(self, source: PeerID, frame: bytes) -> None:
        """Handle a message that a peer on another host has sent to this node."""
        try:
            message = checked(frame)
        except RemoteProtocolError as error:
            log_line(f"zmesh node: {source.hex()}: {error}")
            return
        self.core.receive(source, message, monotonic())

    def _forward(self, source: PeerID, to: PeerID, frame: bytes) -> None:
        """Forward a message for a local driver or worker that has no direct connection to the receiver."""
        if self._is_client(source) and len(to) == PEER_ID_BYTES:
            self.core.forward(source, to, frame, monotonic())

    def _is_client(self, peer: PeerID) -> bool:
        """Whether a PeerID can belong to another process of this host."""
        ours = len(peer) == PEER_ID_BYTES and peer[:NODE_ID_BYTES] == self.node_id
        return ours and peer != self._me

    def _send(self, effect: fx.Send) -> None:
        frame = encode(effect.message)
        if effect.to[:NODE_ID_BYTES] == self.node_id:
            self._socket.send(effect.to, frame)
        else:
            self.core.forward(self._me, effect.to, frame, monotonic())

    def _on_signal(self, number: int, frame: Any) -> None:
        del number, frame
        self._running = False

    def _on_wake(self, fd: int) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(fd, 512)

    def _on_driver_exit(self, fd: int) -> None:
        # Stop polling the pidfd. It stays readable, so the event loop would spin while a remote client's node announces
        # its departure.
        self._watch.remove(fd)
        self._stop()

    def _stop(self) -> None:
        self._running = False

    # The loop.

    def run(self) -> None:
        """Serve until asked to stop, or until the driver of a private node has exited."""
        if self._dashboard is not None:
            self._dashboard.start(monotonic())
        if self._notice:
            TerminationNotice(self._notice, self._commands, self._timers, self._stop, log_line).poll(monotonic())
        while self._running and not self._fatal_error:
            is_busy = self._work()
            if self._running and not self._fatal_error:
                self._poll(may_sleep=not is_busy)
        fatal_error = self._fatal_error
        if not fatal_error:
            self._leave()
            fatal_error = self._fatal_error
        self._close()
        if fatal_error:  # exit without removing the run directory, so that the log remains, as after a crash
            raise SystemExit(f"zmesh node: {fatal_error}, so this node is stopping")
        self._run_dir.remove()

    @property
    def _fatal_error(self) -> str:
        """The reason why this node cannot continue, or "" if there is no fatal error."""
        if self._forks.died:
            return "the process that starts workers was killed"
        return self._mesh.give_up_reason if self._mesh is not None else ""

    def _leave(self) -> None:
        """Finish other hosts' tasks, copy objects that exist only here to other hosts, and leave the mesh."""
        self._timers.cancel(self._directory_timer)
        notes = self._stop_reasons + self.core.status.ending(is_last=not self.core.remote_nodes.hosts)
        pools = self.core.pools
        if self._mesh is not None and self._mesh.guest:
            self._leave_as_guest(self._mesh)
            return
        if self._mesh is None or not (self.core.remote_nodes.totals or pools.abandoned()):
            if notes:
                self._run_dir.write_leave_report({"notes": notes})
            return
        self._running = True
        phase_s = max(0.0, (self._run_dir.leave_within() or self._leave_s) - END_S) / 2
        activity = f"it finishes tasks of other hosts, for up to {phase_s:g} s"
        if pools.abandoned():
            activity = f"it stops the hosts of its pools, for up to {2 * phase_s:g} s"
        self._run_dir.write_leave_report({"doing": activity})
        self.core.leave(phase_s, monotonic())
        deadline, directory, replicas = monotonic() + phase_s, self.core.directory, self.core.replicas
        self._serve_until(lambda: self.core.remote_work.drained and not pools.stopping(), phase_s)
        self._finish_returned_tasks(deadline)
        pools.hurry(monotonic())
        if self.core.remote_nodes.totals:
            activity = f"other hosts copy the objects that only it stores, for up to {phase_s:g} s"
            self._run_dir.write_leave_report({"doing": activity})
        directory.push_inline_values()
        # The small values were sent above, before the migration of stored objects starts here. Messages to a member
        # arrive in order, so its reply to a migration request also confirms that the small values have arrived.
        replicas.leave(self._held_objects())
        self.core.evacuation.leave()
        self._serve_until(lambda: self.core.evacuation.done and replicas.complete and not pools.stopping(), phase_s)
        copied, lost = replicas.count_copied()
        leave_report = self.core.evacuation.report(lost)
        leave_report.moved += copied
        if busy := self.core.remote_work.busy_actors:
            actors, their = ("actor", "its") if busy == 1 else ("actors", "their")
            leave_report.notes.append(f"{busy} {actors} did not finish {their} calls or save {their} state in time")
        if hosts := pools.abandoned():
            leave_report.notes.append(f"no node is left that could stop these hosts of pools: {', '.join(hosts)}")
        for note in leave_report.notes:
            log_line(f"zmesh node: {note}")
        self._run_dir.write_leave_report(
            {"moved": leave_report.moved, "lost": leave_report.lost, "notes": notes + leave_report.notes}
        )
        self._say_goodbye(self._mesh)

    def _say_goodbye(self, mesh: "Mesh") -> None:
        """Announce that this node has left. After another signal, announce it only once."""
        mesh.leave(monotonic())
        first_s = monotonic() + FIRST_GOODBYE_S
        self._serve_until(lambda: False, GOODBYE_S)
        while monotonic() < first_s and not self._forks.died:  # or the others would take it for a silent member
            self._running = True
            self._serve_until(lambda: False, first_s - monotonic())

    def _held_objects(self) -> list[bytes]:
        """Return the local objects that are referenced by other hosts. Handles of live actors are excluded."""
        actors = self.core.actors.directory
        described = {oid: actors.describe(oid) for oid in self.core.directory.held_elsewhere()}
        return [oid for oid, (state, _) in described.items() if state == "dead"]

    def _finish_returned_tasks(self, deadline: float) -> None:
        """Wait for the pending tasks that local workers have submitted, if other hosts hold their ObjectRefs."""
        directory, workers = self.core.directory, self.core.matchmaking.workers
        while self._running and not self._forks.died and monotonic() < deadline:
            # Pause first: a host that has just received a result may not yet have registered the ObjectRefs inside that
            # result.
            self._serve_until(lambda: False, DELIVERY_S)
            if not any(directory.is_pending(oid) and oid[:PEER_ID_BYTES] in workers for oid in self._held_objects()):
                return

    def _leave_as_guest(self, mesh: "Mesh") -> None:
        """Leave the mesh as a remote client's node. Objects that are still referenced move to other hosts first."""
        self._running, held = True, self.core.directory.held_elsewhere
        self._serve_until(lambda: mesh.connected, GOODBYE_S)
        self._serve_until(lambda: not held(), WORKERS_END_S)
        if held():
            self.core.directory.push_inline_values()
            self.core.replicas.leave(held())
            self._serve_until(lambda: False, DELIVERY_S)
            self._serve_until(lambda: self.core.replicas.complete, (LEAVE_S - END_S) / 2)
        mesh.leave(monotonic())
        self._serve_until(lambda: mesh.membership.me.state == LEFT and not self.core.clients.local, GUEST_GOODBYE_S)

    def _serve_until(self, condition: Callable[[], bool], seconds: float) -> None:
        deadline = monotonic() + seconds
        wake = self._timers.set(deadline, lambda now: None)
        while True:
            is_busy = self._work()
            if condition() or monotonic() >= deadline or not self._running or self._forks.died:
                break
            self._poll(may_sleep=not is_busy)
        self._timers.cancel(wake)

    def join(self, give_up_s: float | None) -> None:
        """Run the event loop until this node has joined the mesh.

        Args:
            give_up_s: how long to keep trying. The default is JOIN_TIMEOUT_S, which is extended if a member is
                connected but busy.

        Raises:
            ConfigError: the mesh refused this node, or no member responded in time.
            NotRunningError: this is a remote client's node, and no member responded in time.
        """
        mesh = self._mesh
        if mesh is None:
            return
        started = monotonic()
        self._serve_until(lambda: mesh.joined is not None or mesh.is_rejected, give_up_s or JOIN_TIMEOUT_S)
        if mesh.joined is None and mesh.seed_is_connected and not give_up_s:
            self._serve_until(lambda: mesh.joined is not None or mesh.is_rejected, JOIN_BUSY_S)
        if mesh.refused or not mesh.joined:
            self._run_dir.remove()  # a leftover run directory would make it look as if this node had been killed
        if mesh.refused:
            raise ConfigError(f"the mesh refused this node: {mesh.refused}")
        if not mesh.joined:
            reason = mesh.why_not_joined(monotonic() - started)
            raise NotRunningError(reason) if mesh.guest else ConfigError(reason)
        self.record["relay"] = mesh.relay.hex()

    def _work(self) -> bool:
        """Run due timers, handle the messages that have arrived, and carry out effects. Return whether work is left.

        It returns after a short time in any case, because only a poll shows that another host has sent something, or
        that a worker has started or exited.
        """
        mesh, deadline, more = self._mesh, monotonic() + POLL_INTERVAL_S, False
        while True:
            self._tick()
            if mesh is not None:
                mesh.drain(monotonic())
            if more or self._socket.is_touched:
                self._socket.drain(self._receive_local, self._forward)
            self._run_effects()
            self._check_store()
            if mesh is not None and mesh.changed:
                self._watch.replace(mesh.descriptors(), mesh.ready)
            more = self._socket.is_touched or bool(self._effects) or (mesh is not None and mesh.is_touched)
            if not more or self._ticked_s > deadline:
                return more

    def _tick(self) -> None:
        now = monotonic()
        late_s = now - max(self._timers.soonest_s, self._ticked_s)
        self._ticked_s = now
        if self._mesh is not None and late_s > LAG_S:
            self._mesh.lagged(late_s)
        self._timers.tick(now)
        self._run_effects()

    def _poll(self, *, may_sleep: bool) -> None:
        """Handle the descriptors that are ready. With `may_sleep`, wait for one until the next deadline."""
        deadline = self._timers.next_deadline() if may_sleep else 0.0
        self._watch.dispatch(self._watch.wait(None if deadline is None else max(0.0, deadline - monotonic())))

    def _receive_local(self, peer: PeerID, frame: bytes) -> None:
        if not self._is_client(peer):
            return
        try:
            message = checked(frame)
        except RemoteProtocolError as error:
            self.core.expel(peer, str(error), monotonic())
            self._run_effects()
            return
        self.core.receive(peer, message, monotonic())
        if peer not in self._workers and peer not in self._pidfds:
            self._watch_client(peer)
        self._run_effects()

    def _watch_client(self, peer: PeerID) -> None:
        """Open a pidfd for a newly connected client, to detect when its process exits."""
        pid = self.core.clients.pid_of(peer)
        try:
            fd = open_pidfd(pid) if pid else None
        except OSError as error:
            # Reject the client: without a pidfd, its exit would go unnoticed and its resources would never be released.
            self.core.expel(peer, f"its process cannot be watched ({error.strerror}): raise `ulimit -n`", monotonic())
            return
        if fd is not None:
            self._pidfds[peer] = fd
            self._watch.add(fd, lambda _: self._on_client_exit(peer))

    def _run_effects(self) -> None:
        while self._effects:
            effects, self._effects[:] = self._effects[:], []
            for effect in effects:
                self._handlers[type(effect)](effect)

    def _black_box(self, slot: int) -> Executing | None:
        box = self._boxes.read(slot)
        if box is None:
            return None
        return Executing(box.owner, box.seq, box.attempt, box.job, box.finished, box.start_s, box.caller, box.call)

    def _check_directory(self, now: float) -> None:
        if self._run_dir.is_discoverable():
            self._directory_timer = self._timers.set(now + DIRECTORY_CHECK_INTERVAL_S, self._check_directory)
            return
        text = f"its directory {self._run_dir.path} was deleted, so programs cannot find this node, and it is stopping"
        self._stop_reasons.append(f"{text}. If logout deletes it, run `loginctl enable-linger` once")
        log_line(f"zmesh node: {self._stop_reasons[0]}")
        self._stop()

    def _on_client_exit(self, peer: PeerID) -> None:
        self._unwatch_client(peer)
        self.core.client_ended(peer, monotonic())

    def _unwatch_client(self, peer: PeerID) -> None:
        """Stop watching a driver that has exited or disconnected. Its process may live on and connect again."""
        self._workers.job_ended(peer)
        self._run_dir.remove_socket(peer)
        fd = self._pidfds.pop(peer, None)
        if fd is not None:
            self._watch.remove(fd)
            os.close(fd)

    def _drop_unused(self, effect: fx.DropUnused) -> None:
        in_use = dict.fromkeys([*self.core.segments_in_use(), *effect.used])
        for producer in effect.producers:
            self._unwatch_client(producer)
            self._segments.drop_unused_of(producer, in_use)

    # Shared memory.

    def _watch_segments(self) -> None:
        for fd in self._segments.filenos():
            if fd not in self._watch:
                self._watch.add(fd, self._on_segments)

    def _on_segments(self, fd: int) -> None:
        self._segments.handle(fd)
        if self._segments.listens(fd) and self._segments.accept_error:
            log_line(f"zmesh node: a process is waiting to connect to the store: {self._segments.accept_error}")
            self._watch.remove(fd)
            self._timers.set(monotonic() + ACCEPT_RETRY_S, lambda now: self._watch_segments())
        elif self._segments.listens(fd):
            self._watch_segments()
        elif not self._segments.serves(fd):
            self._watch.remove(fd)

    def _check_store(self) -> None:
        """Ask processes to free memory if an allocation is waiting for space, and schedule the store's next timer."""
        segments, accounting = self._segments, self._segments.accounting
        self.core.status.store_changed(accounting.used_bytes, accounting.capacity_bytes, accounting.disk_bytes)
        if accounting.wants_trim and monotonic() - self._trimmed_s >= TRIM_INTERVAL_S:
            accounting.trimmed()
            self._trimmed_s = monotonic()
            if self._mesh is not None:
                self._mesh.copies.trim()
            for peer in (*self._pidfds, *self._workers):
                self._socket.send(peer, encode(Trim()))
            self._run_effects()
        due = segments.due()
        if due is not None and (not self._store_timer or due < self._store_due):
            self._timers.cancel(self._store_timer)
            self._store_timer, self._store_due = self._timers.set(due, self._poll_store), due

    def _poll_store(self, now: float) -> None:
        del now
        self._store_timer = 0
        self._segments.poll()

    def _unmap(self, peer: PeerID, segments: list[int]) -> None:
        """Ask a process, or this node's object transfer thread, to unmap segments."""
        if peer != self._me:
            self._socket.send(peer, encode(Unmap(segments)))
        elif self._mesh is not None:
            self._mesh.copies.unmap(segments)

    def _close(self) -> None:
        self._commands.close()
        if self._dashboard is not None:
            self._dashboard.stop()
        self._forks.close()
        if self._mesh is not None:
            self._mesh.close()
        self._socket.close()
        self._segments.close()


def _dashboard(
    settings: dict[str, Any], record: dict[str, Any], poller: Poller, timers: Timers
) -> "DashboardProcess | None":
    """Create the dashboard if `zmesh up --dashboard` was given, and add its address to `record`."""
    if settings.get("dashboard") is None:
        return None
    from zmesh._runtime.monitoring.dashboard import DashboardProcess

    process = DashboardProcess(record["name"], settings["dashboard"], poller, timers, log_line)
    record["dashboard"] = process.address
    return process


def _has_job_files(copy: bytes) -> bool:
    """Return whether a submitted command has left files that have yet to be fetched."""
    from zmesh._runtime.files.jobs import copies  # most nodes never ask

    return copies.awaits_fetch(os.fsdecode(copy))


def _close_all(descriptors: "queue.SimpleQueue[int]") -> None:
    while True:
        os.close(descriptors.get())
