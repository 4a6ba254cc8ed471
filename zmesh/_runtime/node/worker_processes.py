"""Forks a node's workers, reads their output and reaps them. _core/scheduling/ decides how many workers to run."""

import contextlib
import errno
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._core import effects as fx
from zmesh._core.output.lines import RECORD, Text
from zmesh._core.roles.node import NodeCore
from zmesh._core.scheduling.workers import STARTING
from zmesh._core.timers import Timers
from zmesh._options.environments import start_variables
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.host import descriptors
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.host.processes import describe_status
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.node.log import log_line
from zmesh._runtime.node.memory import MemoryGauge
from zmesh._runtime.node.recordings import Recordings
from zmesh._runtime.output.pipes import Outputs
from zmesh._runtime.share.agents import Agents
from zmesh._runtime.share.settings import View
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.forkserver import Ended, ForkServer, Started
from zmesh._runtime.worker.templates import Templates
from zmesh._wire.ids import PeerID, task_id

MEMORY_CHECK_INTERVAL_S = 0.5
IDLE_MEMORY_CHECK_INTERVAL_S = 2.0  # time between memory checks while no task is running
# Descriptors that the node opens once a worker has started: its message connection and its object store channel.
DESCRIPTORS_PER_WORKER = 2
_PROCESS_LIMIT = "the limit on processes and threads is reached; see `ulimit -u` and the cgroup's pids.max"


class WorkerProcesses:
    """Manages the worker processes of one node. Event loop thread only.

    Args:
        forks: the forkserver.
        boxes: the workers' shared-memory status records.
        gauge: measures memory use.
        preload: modules to import in every worker.
        libraries: the libraries that the forkserver has imported.
        recordings: stores what the workers ran and printed.
    """

    def __init__(
        self,
        core: NodeCore,
        effects: list[fx.Effect],
        timers: Timers,
        poller: Poller,
        forks: ForkServer,
        boxes: BlackBoxes,
        gauge: MemoryGauge,
        preload: Sequence[str],
        libraries: Sequence[str],
        recordings: Recordings,
        run_dir: RunDir,
    ) -> None:
        self._run_dir = run_dir
        self._core = core
        self._timers = timers
        self._boxes = boxes
        self._gauge = gauge
        self._memory_timer = 0
        self.recordings = recordings
        self._slots: dict[PeerID, int] = {}
        self._oom_kills = _system.oom_kills()
        self._outputs = Outputs(poller, timers, self._running, self._on_output, effects)
        self._templates = Templates(forks, timers, poller, self._on_reports, libraries, core.clients.alive)
        self._templates.prepare_for_all(preload)
        self.agents = Agents(
            core.node,
            poller,
            timers,
            run_directory=run_dir.path,
            cache_root=cache_root(),
            config_of=core.job_config,
            shares=core.shares,
            kill_workers=self._kill_mount_users,
        )
        self._mount_users: dict[PeerID, PeerID] = {}  # the job of each worker that uses a mount
        poller.add(forks.fileno(), self._on_reports)
        self.handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.Spawn: self._spawn,
            fx.Prepare: lambda effect: self._templates.prepare(effect.template),
            fx.KillProcess: lambda effect: self._templates.kill(effect.peer),
            fx.ReadOutput: self._outputs.resume_reading,
            fx.FlushOutput: self._outputs.flush,
        }

    def __contains__(self, peer: PeerID) -> bool:
        return peer in self._slots

    def __iter__(self) -> Iterator[PeerID]:
        return iter(self._slots)

    def is_output_blocked(self, peer: PeerID) -> bool:
        """Return whether a worker is blocked on printing, because its driver's output is not being read."""
        return self._outputs.is_blocked(peer)

    def job_ended(self, job: PeerID) -> None:
        """Record that a driver on this host has exited, so that the fork servers dedicated to its job can stop."""
        self._templates.job_ended(job)

    # Starting.

    def _spawn(self, effect: fx.Spawn) -> None:
        if not self._memory_timer:
            self._memory_timer = self._timers.set(monotonic() + MEMORY_CHECK_INTERVAL_S, self._check_memory)
        self._slots[effect.peer] = effect.slot
        try:
            self._boxes.clear(effect.slot)
            # The first worker may start even if file descriptors are scarce.
            if self._check_descriptors() and len(self._slots) > 1:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        except OSError as error:
            self._not_started(effect.peer, error)
            return
        if job := effect.shares_of:
            if effect.template is not None:
                self._templates.warm_up(effect.template)
            self.agents.mount(job, self._core.job_config(job), lambda view: self._spawn_with(effect, view))
        else:
            self._spawn_with(effect, None)

    def _spawn_with(self, effect: fx.Spawn, view: View | None) -> None:
        if view is not None and view.status_file:
            self._mount_users[effect.peer] = effect.shares_of
        try:
            self._templates.spawn(effect, lambda forks: self._fork(forks, effect, view))
        except OSError as error:
            self._not_started(effect.peer, error)

    def _kill_mount_users(self, job: PeerID) -> None:
        for peer in [peer for peer, its_job in self._mount_users.items() if its_job == job]:
            worker = self._core.matchmaking.workers.get(peer)
            if worker is not None and worker.pid:
                worker.detail = worker.detail or "was killed because its host has lost the shared directories"
                with contextlib.suppress(OSError):  # the fork server would be too late
                    os.kill(worker.pid, signal.SIGKILL)
            self._templates.kill(peer)

    def _fork(self, forks: ForkServer, effect: fx.Spawn, view: View | None) -> None:
        try:
            pipes = forks.spawn(effect.peer, effect.slot, start_variables(effect.environment), view)
        except OSError as error:
            self._not_started(effect.peer, error)
        else:
            self._outputs.open(effect.peer, *pipes)

    def _not_started(self, peer: PeerID, error: OSError) -> None:
        self._templates.not_started(peer)
        self._on_exit(Ended(peer, 0, (error.errno or 1) << 8))

    # Output and exits.

    def _running(self, peer: PeerID) -> tuple[str, bytes]:
        """Return the name of the function that a worker is running or ran last, and the ID of that task or call."""
        box, task = self._boxes.read(self._slots[peer]), b""
        if box is not None:
            task = task_id(box.caller, box.call) if box.call else task_id(box.owner, box.seq)
        return self._boxes.label(self._slots[peer]).function, task

    def _on_output(self, peer: PeerID, stream: int, texts: list[Text], tasks: list[bytes]) -> bool:
        """Store lines that a worker has printed, and send them to its driver."""
        worker = self._core.matchmaking.workers.get(peer)
        # Records have not passed the program's filters yet.
        lines = [(name, text, task) for (name, text), task in zip(texts, tasks, strict=True) if name != RECORD]
        if worker is not None and worker.job and lines:
            self.recordings.printed(worker, stream, lines, monotonic())
        return self._core.outputs.wrote(peer, stream, texts)

    def _on_reports(self, fd: int) -> None:
        for report in self._templates.reports(fd):
            if isinstance(report, Started):
                self._core.job_workers.started(report.peer, report.pid)
            else:
                self._on_exit(report)

    def _on_exit(self, report: Ended) -> None:
        tail = self._outputs.close(report.peer)
        self.agents.catch_up(self._mount_users.pop(report.peer, b""))
        self._run_dir.remove_socket(report.peer)
        if not report.pid and not self._core.memory_monitor.shortage:
            tail = _PROCESS_LIMIT if report.status >> 8 == errno.EAGAIN else os.strerror(report.status >> 8)
            log_line(f"zmesh node: no worker could be started: {tail}")
        kills = _system.oom_kills()
        reason = "oom" if report.status == signal.SIGKILL and kills > self._oom_kills else ""
        self._oom_kills = kills
        self._record_exit(report, reason, tail)
        self._core.worker_ended(report.peer, report.status, monotonic(), tail, reason)
        # Clearing the worker's status record fails if a file size limit (`ulimit -f`) prevented its creation.
        with contextlib.suppress(OSError):
            self._boxes.clear(self._slots.pop(report.peer))

    def _record_exit(self, report: Ended, reason: str, tail: str) -> None:
        worker = self._core.matchmaking.workers.get(report.peer)
        if worker is not None and report.pid:
            worker.pid = report.pid
            code, _, description = describe_status(report.status)
            cause = worker.reason or reason or ("signal" if code is None else "exit")
            self.recordings.ended(worker, cause, worker.detail or description, tail, monotonic(), report.cpu_s)

    # Memory and file descriptor checks. They repeat while the node has workers or is short of either resource.

    def _check_memory(self, now: float) -> None:
        self._check_descriptors()
        pids = [worker.pid for worker in self._core.matchmaking.workers.values() if worker.pid]
        anonymous = sum(map(_system.anonymous_bytes, pids)) if self._gauge.limit_bytes else 0
        self._core.job_workers.memory(self._gauge.read(anonymous), self._usage, now)
        workers = self._core.matchmaking.workers.values()
        is_busy = any(map(self._core.matchmaking.executes, workers))
        wait_s = MEMORY_CHECK_INTERVAL_S if is_busy else IDLE_MEMORY_CHECK_INTERVAL_S
        is_needed = self._slots or self._core.memory_monitor.shortage
        self._memory_timer = self._timers.set(now + wait_s, self._check_memory) if is_needed else 0

    def _usage(self, pid: int, slot: int) -> tuple[int, str, bool]:
        label = self._boxes.label(slot)
        return _system.anonymous_bytes(pid), label.function, label.is_retryable

    def _check_descriptors(self) -> str:
        """Tell the scheduler whether descriptors are scarce. Return an error message if so, and "" otherwise."""
        starting = sum(worker.state == STARTING for worker in self._core.matchmaking.workers.values())
        shortage = descriptors.shortage(starting * DESCRIPTORS_PER_WORKER)
        self._core.job_workers.short_of_files(shortage, monotonic())
        return shortage
