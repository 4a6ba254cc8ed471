"""Frees the resources of jobs that are alive but not progressing, such as a driver suspended with Ctrl-Z.

The node probes any client that wants workers but has been silent. Until the client replies, its requests for workers
count as zero, so its workers on all hosts become surplus and are detached. A worker cannot finish detaching without the
client's reply, so the worker is then marked as *stalled*. Like a blocked worker, a stalled worker lets other tasks use
its resources. Unlike a blocked worker, it still counts towards the client's request, because a replacement would stall
too. A worker is also marked as stalled if its own process is suspended, or if it cannot print because nobody reads the
driver's output, or if it waits for tasks or shared files from a machine that is offline.
"""

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.host_names import node_text
from zmesh._core.scheduling.absent_programs import AbsentPrograms
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.workers import DETACHING, Worker
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.messages import Stop, Unsteal
from zmesh._wire.messages.waiting import Notice

CHECK_INTERVAL_S = 1.0
# A client is probed after it has been silent for PROBE_AFTER_CHECKS consecutive intervals of CHECK_INTERVAL_S. The
# client is treated as suspended after SUSPEND_AFTER_CHECKS such intervals.
PROBE_AFTER_CHECKS, SUSPEND_AFTER_CHECKS = 2, 4
SUSPENSION_CHECK_S = 5.0  # interval at which the operating system is asked whether a worker process is suspended


@dataclass(slots=True)
class WatchedWorker:
    """Whether a worker was stuck or suspended when the node last examined it."""

    epoch: int
    examined_s: float
    was_stuck: bool = False
    is_suspended: bool = False


class StalledPrograms:
    """Periodically looks for unresponsive clients and stuck workers, as long as any client wants workers."""

    def __init__(
        self, host: HostCalls, effects: list[Effect], timers: Timers, matchmaking: Matchmaking, absent: AbsentPrograms
    ) -> None:
        self._absent = absent
        self._host = host
        self._effects = effects
        self._timers = timers
        self._matchmaking = matchmaking
        self._timer = 0
        # For each client that wants workers, the number of CHECK_INTERVAL_S intervals since its last message.
        self._silent_checks: dict[PeerID, int] = {}
        self._workers: dict[PeerID, WatchedWorker] = {}

    def watch(self, now: float) -> None:
        """Schedule the next check for unresponsive clients and stuck workers, if any client has requested workers."""
        if not self._timer and self._matchmaking.demands:
            self._timer = self._timers.set(now + CHECK_INTERVAL_S, self._check)

    def heard_from(self, client: PeerID, now: float) -> None:
        """Record that a client is responsive, and restore its worker requests if they were suspended."""
        if self._silent_checks.pop(client, 0) >= SUSPEND_AFTER_CHECKS:
            self._matchmaking.resume(client, now)

    def _check(self, now: float) -> None:
        self._check_clients(now)
        workers = [worker for demand in self._matchmaking.demands.values() for worker in demand.attached.values()]
        self._workers = {worker.peer: self._check_worker(worker, now) for worker in workers}
        self._timer = 0
        self.watch(now)

    def _check_clients(self, now: float) -> None:
        wanting = [demand.client for demand in self._matchmaking.own() if demand.workers or demand.suspended_workers]
        self._silent_checks = {client: self._silent_checks.get(client, 0) + 1 for client in wanting}
        for client, checks in self._silent_checks.items():
            if checks == PROBE_AFTER_CHECKS:
                # Probe the client with an Unsteal message, which has no effect except for the reply, Unstolen.
                self._effects.append(Send(client, Unsteal(0)))
            elif checks == SUSPEND_AFTER_CHECKS:
                self._matchmaking.suspend(client, now)

    def _check_worker(self, worker: Worker, now: float) -> WatchedWorker:
        watched = self._workers.get(worker.peer)
        if watched is None or watched.epoch != worker.epoch:
            watched = WatchedWorker(worker.epoch, now)
        if now - watched.examined_s >= SUSPENSION_CHECK_S:
            was_suspended, watched.examined_s = watched.is_suspended, now
            watched.is_suspended = self._host.is_stopped(worker.pid)
            if watched.is_suspended and not was_suspended:
                self._effects.append(Send(worker.job, Notice(f"worker {suspended_text(worker.peer, worker.pid)}")))
        if self._matchmaking.executes(worker):
            is_stuck = self._host.is_output_blocked(worker.peer) or self._absent.is_paused(worker)
        else:
            is_stuck = worker.state is DETACHING
            if is_stuck and watched.was_stuck and worker.gpus and not worker.is_stalled:
                self._effects.append(Send(worker.peer, Stop()))  # the worker's GPU memory is freed only when it exits
            is_stuck = is_stuck or worker.victim in self._absent
        self._matchmaking.set_stalled(worker, watched.is_suspended or (is_stuck and watched.was_stuck), now)
        watched.was_stuck = is_stuck
        return watched


def suspended_text(peer: PeerID, pid: int) -> str:
    """Return a message that tells the user that a process is suspended, and explains how to resume it."""
    return f"process {pid} on {node_text(peer[:NODE_ID_BYTES])} is suspended: resume it with `kill -CONT {pid}`"
