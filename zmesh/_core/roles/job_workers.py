"""Kills a node's worker processes when needed, and stops them when their job ends."""

from collections.abc import Callable
from typing import Any

from zmesh._core.effects import DropUnused, Effect, KillProcess, ReadOutput, Send, Warn
from zmesh._core.exit_limits import END_S, TASKS_END_S
from zmesh._core.host_calls import HostCalls
from zmesh._core.roles.clients import Clients
from zmesh._core.roles.left_calls import NodeLeftCalls
from zmesh._core.roles.waiting_files import WaitingFiles
from zmesh._core.scheduling.leaks import Leaks
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.memory_monitor import IDLE_BYTES_MIN, Inspect, MemoryMonitor
from zmesh._core.scheduling.shortage_notices import ShortageNotices
from zmesh._core.scheduling.workers import IDLE, SERVING, Worker
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages import (
    KILL_JOB_ENDED,
    Ack,
    AskLeftCalls,
    Blocked,
    EndJob,
    JobFiles,
    Kill,
    LeftCalls,
    Stop,
    Unblocked,
    Warned,
    WorkerFree,
)
from zmesh._wire.messages.actors import Leaking


class JobWorkers:
    """Handles the state changes of a node's workers, and stops them on request, on low memory or at job exit."""

    def __init__(
        self,
        host: HostCalls,
        effects: list[Effect],
        timers: Timers,
        *,
        clients: Clients,
        matchmaking: Matchmaking,
        memory_monitor: MemoryMonitor,
        notices: ShortageNotices,
    ) -> None:
        self._host = host
        self._effects = effects
        self._timers = timers
        self._clients = clients
        self._matchmaking = matchmaking
        self._memory_monitor = memory_monitor
        self._notices = notices
        self._leaks = Leaks()
        # The exited workers of each live job. Their shared-memory segments may still hold objects.
        self._ended: dict[PeerID, list[PeerID]] = {}
        self._ending: dict[PeerID, int] = {}  # EndJob request ID of each job that is waiting for its workers to exit
        self._left_calls = NodeLeftCalls(effects)
        self.files = WaitingFiles(host, timers)
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            WorkerFree: self._free,
            Blocked: self._blocked,
            Unblocked: self._unblocked,
            Kill: self._kill,
            AskLeftCalls: self._ask_left_calls,
            LeftCalls: lambda peer, message, now: self._left_calls.answered(peer, message),
            EndJob: self._end_job,
            JobFiles: self._job_files,
            Warned: self._warned,
        }

    # Messages from workers and clients.

    def _free(self, peer: PeerID, message: WorkerFree, now: float) -> None:
        worker = self._matchmaking.workers.get(peer)
        if worker is not None:
            self._matchmaking.free(worker, message.epoch, now)
            job_ended = worker.job in self._ending or (worker.job and not self._clients.alive(worker.job))
            if worker.state is IDLE and job_ended:  # the worker may have been detaching when its job ended
                # The objects that the worker has shared outlive it, because the node keeps them.
                self._matchmaking.stop(worker, job_ended=True)

    def _job_files(self, peer: PeerID, message: JobFiles, now: float) -> None:
        if (worker := self._matchmaking.workers.get(peer)) is not None:
            self.files.command_started(worker, message.path, now)

    def _warned(self, peer: PeerID, message: Warned, now: float) -> None:
        del peer, now
        if message.driver != node_peer(message.driver[:NODE_ID_BYTES]):
            self._effects.append(Send(message.driver, message))

    def _blocked(self, peer: PeerID, message: Blocked, now: float) -> None:
        del message
        worker = self._matchmaking.workers.get(peer)
        if worker is not None:
            self._matchmaking.blocked(worker, now)

    def _unblocked(self, peer: PeerID, message: Unblocked, now: float) -> None:
        del message
        worker = self._matchmaking.workers.get(peer)
        if worker is not None:
            self._matchmaking.unblocked(worker, now)

    def _kill(self, peer: PeerID, message: Kill, now: float) -> None:
        """Kill a worker if it is still running the task attempt specified in the message.

        Otherwise do nothing: the client is about to receive the task's result or a report of the worker's death.
        """
        del now
        worker = self._matchmaking.workers.get(message.worker)
        box = self._host.executing(worker.slot) if worker is not None else None
        if worker is None or box is None or (box.owner, box.seq, box.attempt) != (peer, message.seq, message.attempt):
            return
        # Do not kill a worker that now owns detached actors. Such a worker must outlive its original client.
        if worker.victim != peer:
            return
        if message.is_exit:
            self._kill_after_writes(worker, message.reason)
        else:
            worker.reason = message.reason
            self._effects.append(KillProcess(worker.peer))

    def _kill_after_writes(self, worker: Worker, reason: str) -> None:
        """Kill a worker that has run out of time to exit. One that is writing shared files gets more."""

        def kill() -> None:
            if self._matchmaking.workers.get(worker.peer) is worker:
                worker.reason = reason
                self._effects.append(KillProcess(worker.peer))

        self._host.drain_writes(worker.job, worker.pid, kill)

    # Events from the runtime.

    def started(self, peer: PeerID, pid: int) -> None:
        """Record the pid of a newly forked worker. The worker registers later by sending a Hello message."""
        worker = self._matchmaking.workers.get(peer)
        if worker is not None:
            worker.pid = pid

    def short_of_files(self, why: str, now: float) -> None:
        """Pause or resume starting workers when a shortage of file descriptors begins or ends.

        `why` describes the shortage, and is empty if the shortage has ended.
        """
        before = self._memory_monitor.limit_files(why)
        if why and not before:
            self._effects.append(Warn("node.open_files", f"no more workers are started, as {why}"))
        elif before and not why:
            self._matchmaking.match(now)

    def memory(self, used: float, inspect: Inspect, now: float) -> None:
        """Record the fraction of the host's memory in use, and stop or kill workers if usage is too high."""
        if self._memory_monitor.sample(used):
            self._matchmaking.match(now)
        self._notices.check(self._memory_monitor.shortage, now)
        self._replace_leaking(used, inspect)
        if used < min(self._memory_monitor.steady_at, self._memory_monitor.kill_at):
            self._matchmaking.replacements = 0
            return
        matchmaking = self._matchmaking
        # Spare an idle worker that owns tasks or actors, because killing the worker would lose them.
        owners = dict.fromkeys([demand.client for demand in matchmaking.demands.values()], True)
        owners |= {worker.victim: True for worker in matchmaking.workers.values()}
        workers = [
            candidate
            for candidate in matchmaking.workers.values()
            if matchmaking.executes(candidate) or candidate.peer not in owners
        ]
        victim = self._memory_monitor.victim(workers, self._host.executing, inspect, now)
        if victim is not None:
            self._effects.append(KillProcess(victim))
        others_wait = any(demand.deficit > 0 for demand in matchmaking.demands.values())
        for worker in workers:
            is_idle = worker.state is IDLE and worker.job and not worker.reason
            if is_idle and (victim is not None or others_wait or _holds_memory(worker, inspect)):
                matchmaking.stop(worker)

    def _replace_leaking(self, used: float, inspect: Inspect) -> None:
        """When memory runs low, have the workers that keep growing exit after their current call."""
        workers, steady_at = self._matchmaking.workers, self._memory_monitor.steady_at
        samples = {}
        if used >= steady_at / 2:
            for worker in workers.values():
                if worker.pid and not worker.is_leaking and (box := self._host.black_box(worker.slot)) is not None:
                    samples[worker.peer] = (box.owner, box.seq, box.call), inspect(worker.pid, worker.slot)[0]
        for worker in (workers[peer] for peer in self._leaks.sample(samples) if used >= steady_at):
            worker.is_leaking = True
            if worker.hosts_actor:
                self._effects.append(Send(worker.victim, Leaking(worker.peer)))
            else:
                self._matchmaking.recall(worker)

    # Job shutdown.

    def _ask_left_calls(self, peer: PeerID, message: AskLeftCalls, now: float) -> None:
        """Ask a job's workers, except those that run a task which the driver is about to drop: it may hold the GIL."""
        del now
        workers = []
        for worker in self._workers_of(peer):
            box = self._host.executing(worker.slot)
            if box is None or box.owner != peer or box.call or worker.state is SERVING:  # a call may precede that state
                workers.append(worker.peer)
        self._left_calls.ask(peer, message, workers)

    def _end_job(self, peer: PeerID, message: EndJob, now: float) -> None:
        """Stop the workers of a job that is shutting down.

        The driver waits for an Ack message, which is sent once the workers have exited.
        """
        self._ending[peer] = message.request
        workers = self._workers_of(peer)
        if self._clients.alive(peer):
            self._matchmaking.close([peer, *(worker.peer for worker in workers if worker.state is not SERVING)], now)
        self._effects += [Send(worker.peer, Stop(over=True)) for worker in workers]
        self._timers.set(now + TASKS_END_S, lambda then: self._kill_late(peer, actors=False))
        self._timers.set(now + END_S, lambda then: self._kill_late(peer, actors=True))
        self._ack_if_done(peer)

    def _kill_late(self, job: PeerID, *, actors: bool) -> None:
        """Kill the workers that are still running tasks after their job's shutdown grace period.

        If `actors` is true, kill all of the job's remaining workers, including its actors.
        """
        if job in self._ending:
            late = [worker for worker in self._workers_of(job) if actors or self._runs_task(worker)]
            for worker in late:
                if actors:
                    self._kill_after_writes(worker, KILL_JOB_ENDED)
                else:
                    self._kill_for_end(worker)

    def _kill_for_end(self, worker: Worker) -> None:
        worker.reason = KILL_JOB_ENDED
        self._effects.append(KillProcess(worker.peer))

    def _runs_task(self, worker: Worker) -> bool:
        return worker.state is not SERVING and self._host.executing(worker.slot) is not None

    def _workers_of(self, job: PeerID) -> list[Worker]:
        """Return the workers that have run tasks or actors for a job."""
        return [worker for worker in self._matchmaking.workers.values() if worker.job == job and worker.epoch]

    def _ack_if_done(self, job: PeerID) -> None:
        """Acknowledge a driver's EndJob request if all of the job's workers have exited."""
        if job in self._ending and not self._workers_of(job):
            self._effects.append(Send(job, Ack(self._ending.pop(job))))

    def is_ending(self, job: PeerID) -> bool:
        """Whether a job is shutting down and waiting for its workers to exit."""
        return job in self._ending

    def worker_ended(self, worker: Worker) -> None:
        """Handle a worker's exit. The shared-memory segments that hold its results are kept while its job is alive."""
        is_alive = bool(worker.job) and self._clients.alive(worker.job)
        self.files.worker_ended(worker)
        self._left_calls.worker_ended(worker.peer)
        if is_alive:
            ended = self._ended.setdefault(worker.job, [])
            ended[:] = [*filter(self._host.has_segments, ended), worker.peer]
        else:
            self._effects.append(DropUnused([worker.peer]))
        self._ack_if_done(worker.job)

    def job_ended(self, job: PeerID) -> None:
        """Stop the workers of a finished local or remote job, and free the workers' unshared objects."""
        self._clients.job_ended(job)
        self._ending.pop(job, None)
        self._left_calls.job_ended(job)
        ended = self._ended.pop(job, [])
        if ended:
            self._effects.append(DropUnused(ended))
        for worker in list(self._matchmaking.workers.values()):
            if worker.job != job:
                continue
            self._effects.append(ReadOutput(worker.peer, 0))
            box = self._host.executing(worker.slot)
            if worker.state is IDLE:
                self._matchmaking.stop(worker, job_ended=True)
            elif box is not None and box.job == job:
                self._kill_for_end(worker)


def _holds_memory(worker: Worker, inspect: Inspect) -> bool:
    """Return whether an idle worker uses enough memory to be worth stopping."""
    nbytes, _, _ = inspect(worker.pid, worker.slot)
    return nbytes > IDLE_BYTES_MIN
