"""Assigns workers to the clients that can keep them busy, and reclaims the workers afterwards.

A *demand* is the total number of workers of one resource shape that a client could use. When workers are detached from
other clients to make room for a demand, that demand gets a *claim* on the freed resources.

Demands that have a claim are served first, so small demands cannot starve a large one. Ties go to the higher priority,
then to the job with fewer workers, then to the most deeply nested task (otherwise ever more parent tasks would start
and wait for their children), and finally to the oldest demand.

This module allocates resources and reads the workers' shared-memory status records. _core/roles/node.py handles the
death of a client.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any, Protocol

from zmesh._core.effects import Effect, Send, Spawn, Warn
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Limits
from zmesh._core.scheduling.fair_shares import FairShares
from zmesh._core.scheduling.memory_monitor import MemoryMonitor
from zmesh._core.scheduling.oversubscription import Oversubscription
from zmesh._core.scheduling.preemption import Preemption
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import (
    AHEAD_S,
    ATTACHED,
    DETACHING,
    IDLE,
    SERVING,
    STARTING,
    STOPPING,
    ClientDemand,
    Kind,
    Worker,
    WorkerIndex,
    WorkerState,
    kinds_for,
    needs_own_start,
    template_of,
)
from zmesh._core.shapes import ShapeKey, add_to, shape_key
from zmesh._core.timers import Timers
from zmesh._wire.constraints import OWNER_ENVIRONMENT, is_constraint, shares_directories
from zmesh._wire.ids import NODE_ID_BYTES, TOKEN_BYTES, NodeID, PeerID, local_peer
from zmesh._wire.messages import UNIT, Attach, Demand, Detach, Shape, Stop
from zmesh._wire.messages.waiting import Infeasible

IN_USE = "resources are in use"
SEE_LOG = "see the node's log"
# Seconds until the next scheduling round after a worker has become an actor. The delay gives the actor's owner time to
# lower its request for workers, so that the node does not start a replacement that nobody needs.
NEXT_ACTOR_S = 0.002
AHEAD_MAX = 8  # maximum number of workers forked in advance while actors are being created in quick succession


class SchedulingContext(Protocol):
    """What Matchmaking needs from the higher layers of its node."""

    def job_config(self, job: PeerID) -> dict[str, Any]:
        """Return a job's configuration, which is sent to each worker that joins the job."""

    def pool_for_shape(self, shape: Shape) -> str | None:
        """Return the name of an autoscaling pool whose hosts provide the resources in `shape`.

        Return None if there is no such pool, or if another node already provides the resources.
        """

    def round_finished(self, now: float) -> None:
        """Handle the end of a scheduling round."""


class Matchmaking:
    """Matches one node's workers with its clients' demands for workers."""

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        limits: Limits,
        *,
        host: HostCalls,
        resources: Resources,
        remote_nodes: RemoteNodes,
        memory_monitor: MemoryMonitor,
        context: SchedulingContext,
    ) -> None:
        self._host = host
        self._remote_nodes = remote_nodes
        self._memory_monitor = memory_monitor
        self._context = context
        # Resources set aside for workers that are starting or detaching for a resource request.
        self._reserved: Shape = {}
        self._node = node
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._limits = limits
        self._resources = resources
        self.workers: dict[PeerID, Worker] = {}
        self._task_workers: dict[PeerID, Worker] = {}  # all workers except actors, which may be numerous
        self._oversubscription = Oversubscription(
            timers,
            available=resources.available,
            task_workers=self._task_workers.values(),
            detach=self.recall,
            is_working=lambda worker: worker.state is ATTACHED and self.executes(worker),
        )
        self._starting, self._idle = WorkerIndex(), WorkerIndex()
        self.demands: dict[tuple[PeerID, ShapeKey], ClientDemand] = {}
        self._preemption = Preemption(
            limits, resources, self._task_workers.values(), executes=self.executes, match_at=self.match_at
        )
        self.fair_shares = FairShares(
            node, limits, self.workers.values(), self.demands.values(), executes=self.executes, match_at=self.match_at
        )
        self._closed: dict[PeerID, None] = {}  # the live clients that get no more workers; see `close`
        self._match_timer, self._match_s = 0, 0.0
        self._slots = list(range(limits.workers_max - 1, -1, -1))
        self._orders = 0
        self._epochs = 0
        self._idle_timer = 0
        self._start_failures = 0
        self._paused_until = 0.0
        # The number of idle workers that have exited during a shortage of memory or file descriptors. Each of them has
        # freed room for one new worker, which may be started despite the shortage.
        self.replacements = 0
        self.start_problem = ""  # why the most recently forked workers failed to start

    # Clients' requests for workers (demands).

    def demand(self, client: PeerID, request: Demand, now: float, *, lease: int = 0) -> None:
        """Record how many workers of a resource shape a client could use. This replaces the client's previous request.

        Args:
            lease: The sequence number of the NodeLease if the client is on another node; 0 for a local client.
        """
        shape, workers = request.shape, 0 if client in self._closed else request.workers
        key = shape_key(shape)
        demand = self.demands.get((client, key))
        if demand is None:
            self._orders += 1
            demand = self.demands[client, key] = ClientDemand(client, request.job, dict(shape), key, self._orders)
            config = self._context.job_config(demand.job)
            needs_view = demand.job[:NODE_ID_BYTES] != self._node or bool(config.get("share_locally"))
            is_owner = demand.environment == OWNER_ENVIRONMENT
            demand.shares = needs_view and not is_owner and shares_directories(config, demand.job)
        if not demand.workers:  # the client wanted no workers until now, so earlier refusals are out of date
            demand.refused = demand.no_room_sent = False
        demand.is_remote, demand.number = bool(lease), lease
        demand.workers, demand.depth, demand.priority = workers, request.depth, request.priority
        demand.tasks, demand.seconds, demand.modules = request.tasks, request.seconds, request.modules
        demand.overrides = request.overrides
        demand.stalled_s, demand.actors, demand.avoid = request.stalled_s, request.actors, request.avoid
        demand.hosts, demand.has_new_hosts = dict(request.hosts), bool(request.hosts)
        if self._node in demand.avoid:
            for worker in list(demand.attached.values()):
                self.recall(worker)
        for peer, epoch in request.returned:
            self._take_back(demand.attached.get(peer), epoch, now)
        missing = self._resources.missing(demand.needs)
        if (
            missing
            and workers
            and not lease
            and not (self._remote_nodes.can_run(demand.needs) or self._context.pool_for_shape(demand.needs))
        ):
            demand.waits_for = self._remote_nodes.explain(demand.needs, self._resources.missing)
            demand.workers = 0
            self._effects.append(Send(client, Infeasible(dict(shape), demand.waits_for)))
        self._forget_empty(demand)
        self._watch_surplus(demand, now)
        self.match(now)

    def _take_back(self, worker: Worker | None, epoch: int, now: float) -> None:
        """Free a worker that its client has returned, unless the worker is already being detached."""
        if worker is None or worker.state is not ATTACHED or worker.epoch != epoch:
            return
        if worker.gpus:  # see `free`
            self._detach(worker, None)
            return
        self._effects.append(Send(worker.peer, Detach(worker.victim, epoch, returned=True)))
        self._release_allocation(worker)
        self._make_idle(worker, now)

    def suspend(self, client: PeerID, now: float) -> None:
        """Set an unresponsive client's worker requests to zero. `resume()` restores the previous values."""
        for demand in self.own():
            if demand.client == client:
                demand.workers, demand.suspended_workers = 0, demand.workers
                demand.waits_for = "the program does not respond: it may be suspended"
                self._watch_surplus(demand, now)
        self.match(now)

    def resume(self, client: PeerID, now: float) -> None:
        """Restore the worker requests of a suspended client that responds again."""
        for demand in self.own():
            if demand.client == client:
                demand.workers, demand.suspended_workers, demand.waits_for = demand.suspended_workers, 0, ""
        self.match(now)

    def close(self, clients: Iterable[PeerID], now: float) -> None:
        """Give no more workers to the clients of a job that is ending, and cancel their leases.

        Their requests may still arrive, also from other nodes, and a worker that served one would miss its Stop.
        """
        self._closed |= dict.fromkeys(clients)
        for demand in self.demands.values():
            if demand.client in self._closed:
                demand.workers = demand.suspended_workers = 0
        self.match(now)

    def reserve(self, group: bytes, shape: Shape, grant: Callable[[float], None], now: float) -> None:
        """Call `grant` once, when the resources in `shape` are free.

        Workers are preempted to free the resources, just as if a client had requested one worker.
        """
        key = shape_key(shape)
        self._orders += 1
        self.demands[group, key] = ClientDemand(group, group, dict(shape), key, self._orders, workers=1, grant=grant)
        self.match(now)

    def _forget_empty(self, demand: ClientDemand) -> None:
        if not (demand.workers or demand.attached or demand.leased or demand.suspended_workers):
            self.demands.pop((demand.client, demand.key), None)
            if demand.surplus_timer:
                self._timers.cancel(demand.surplus_timer)
                demand.surplus_timer = 0

    def _watch_surplus(self, demand: ClientDemand, now: float) -> None:
        # Count blocked workers too, because their tasks will resume and the client will then have too many workers.
        staying = sum(worker.state is ATTACHED for worker in demand.attached.values())
        if staying > max(0, demand.workers - demand.leased) and not demand.surplus_timer:
            until = now + self._limits.surplus_s
            demand.surplus_timer = self._timers.set(until, lambda then: self._detach_surplus(demand, then))

    def _detach_surplus(self, demand: ClientDemand, now: float) -> None:
        """Detach idle workers from a client that has more workers than it requested."""
        demand.surplus_timer = 0
        for worker in list(demand.attached.values()):
            if demand.deficit >= 0:
                break
            if worker.state is ATTACHED and not self.executes(worker):
                self._detach(worker, None)
        self._watch_surplus(demand, now)

    # Workers.

    def worker_registered(self, worker: Worker, now: float) -> None:
        """Make a newly forked worker available, now that it has registered."""
        self._start_failures, self.start_problem = 0, ""
        self._make_idle(worker, now)
        self.match(now)

    def free(self, worker: Worker, epoch: int, now: float) -> None:
        """Handle a WorkerFree message, which means that the worker has detached from its client or refuses to stop."""
        detached = worker.state is DETACHING and epoch == worker.epoch
        if not detached and worker.state is not STOPPING:
            return
        # A process holds GPU memory until it exits, so its GPUs stay allocated until then.
        must_exit, successor = detached and bool(worker.gpus), worker.detached_for
        if must_exit and not (successor is not None and successor.deficit > 0 and _is_compatible(worker, successor)):
            self._leave_demand(worker)
            self.stop(worker)
        else:
            self._release_allocation(worker)
            self._make_idle(worker, now)
            if worker.is_leaking:
                worker.is_leaking = False  # it may decline
                self.stop(worker)
        self.match(now)
        # The worker was kept for its next client, but that client was assigned other GPUs. Stop the worker after all,
        # to free its GPU memory.
        if must_exit and worker.state is IDLE:
            self.stop(worker)

    def _set_state(self, worker: Worker, state: WorkerState) -> None:
        self._starting.discard(worker)
        self._idle.discard(worker)
        worker.state = state
        if state == IDLE:
            self._idle.add(worker)

    def _make_idle(self, worker: Worker, now: float) -> None:
        self._set_state(worker, IDLE)
        worker.idle_s = now
        _set_successor(worker, None)
        if not self._idle_timer:
            self._idle_timer = self._timers.set(now + self._limits.worker_idle_s, self._reap)

    def _reap(self, now: float) -> None:
        """Stop workers whose idle timeout has expired, and set the timer for the next expiry."""
        self._idle_timer = 0
        waiting = []
        for worker in list(self._idle):
            if worker.idle_s + self._limits.worker_idle_s <= now:
                self.stop(worker)
            else:
                waiting.append(worker.idle_s)
        if waiting:
            self._idle_timer = self._timers.set(min(waiting) + self._limits.worker_idle_s, self._reap)

    def stop(self, worker: Worker, *, job_ended: bool = False) -> None:
        """Ask an idle worker to exit.

        If the worker's own tasks or objects are still in use, the worker declines by replying with WorkerFree. It
        cannot decline if `job_ended` is true.
        """
        self._set_state(worker, STOPPING)
        self._effects.append(Send(worker.peer, Stop(job_ended)))

    def _release_allocation(self, worker: Worker) -> None:
        if worker.allocation is not None:
            self._resources.release(worker.allocation)
            worker.allocation = None
        worker.is_waiting = worker.is_stalled = False
        self._leave_demand(worker)

    def _leave_demand(self, worker: Worker) -> None:
        if worker.demand is not None:
            worker.demand.attached.pop(worker.peer, None)
            worker.demand.blocked.pop(worker.peer, None)
            self._forget_empty(worker.demand)
            worker.demand = None
        worker.victim = b""

    def worker_gone(self, worker: Worker, now: float, error: str = "") -> None:
        """Release the resources and slot of a dead worker. The caller reports the death and then calls `match`.

        Args:
            error: The last line of the worker's stderr output, or the reason why the worker could not be forked.
        """
        if worker.state is STARTING and not self._memory_monitor.shortage:
            self._start_failures += 1
            if self._start_failures >= self._limits.start_failures_max:
                self._paused_until = now + self._limits.start_pause_s
                self._timers.set(self._paused_until, self.match)
                if not self.start_problem:
                    text = f"{self._start_failures} workers exited before they were ready: {error or 'see the log'}"
                    self._effects.append(Warn("node.failing_workers", text))
                self.start_problem = f"workers fail to start: {error or SEE_LOG}"
        if (worker.state is STOPPING or worker.is_leaking) and self._memory_monitor.shortage:
            self.replacements += 1
        self._release_allocation(worker)
        _set_successor(worker, None)
        self._starting.discard(worker)
        self._idle.discard(worker)
        del self.workers[worker.peer]
        self._task_workers.pop(worker.peer, None)
        self._slots.append(worker.slot)
        self._slots.sort(reverse=True)

    def client_gone(self, client: PeerID) -> list[Worker]:
        """Drop a departed client's worker requests. Return its workers, which the caller must kill or detach."""
        self._closed.pop(client, None)
        for demand in [demand for demand in self.demands.values() if demand.client == client]:
            demand.workers = demand.suspended_workers = demand.leased = demand.pending = 0
            self._forget_empty(demand)
        return [worker for worker in self.workers.values() if worker.victim == client]

    def recall(self, worker: Worker) -> None:
        """Detach a worker from its client, so that the worker can serve any other client."""
        if worker.state is ATTACHED:
            self._detach(worker, None)

    def leave(self, worker: Worker) -> None:
        """Detach a worker from a client that is dead."""
        self._set_state(worker, DETACHING)
        self._effects.append(Send(worker.peer, Detach(worker.victim, worker.epoch, dead=True)))

    def blocked(self, worker: Worker, now: float) -> None:
        """Let other tasks use the resources of a worker whose task is blocked."""
        if worker.allocation is not None:
            worker.is_waiting = True
            self._resources.block(worker.allocation)
            if worker.demand is not None:
                worker.demand.blocked[worker.peer] = True
            self.match(now)

    def unblocked(self, worker: Worker, now: float) -> None:
        """Reallocate the resources of a worker whose task resumes.

        The worker counts towards its client's requested number of workers again, which may leave the client with too
        many workers.
        """
        worker.is_waiting = False
        self._rebook(worker, now)
        if worker.demand is not None:
            worker.demand.blocked.pop(worker.peer, None)
            self._watch_surplus(worker.demand, now)

    def set_stalled(self, worker: Worker, is_stalled: bool, now: float) -> None:
        """Release an attached worker's resources when the worker stalls, or reallocate them when it resumes."""
        if is_stalled != worker.is_stalled:
            worker.is_stalled = is_stalled
            if is_stalled:
                self._resources.block(worker.allocated)
                self.match(now)
            else:
                self._rebook(worker, now)

    def _rebook(self, worker: Worker, now: float) -> None:
        if worker.allocation is not None and not (worker.is_waiting or worker.is_stalled):
            self._resources.unblock(worker.allocation)
            self._oversubscription.poll(now)

    def became_actor(self, worker: Worker, shape: Shape, now: float) -> None:
        """Dedicate a worker to its actor for life. Release `shape`, the resources needed only to create the actor."""
        if worker.allocation is None:
            return
        self.set_stalled(worker, False, now)
        self._resources.reduce(worker.allocation, shape)
        self._set_state(worker, SERVING)
        self._task_workers.pop(worker.peer, None)
        _set_successor(worker, None)
        demand, worker.demand = worker.demand, None
        if demand is not None:
            demand.attached.pop(worker.peer)
            demand.blocked.pop(worker.peer, None)
            self._forget_empty(demand)
            is_burst, demand.actor_s = now - demand.actor_s < AHEAD_S, now
            if is_burst:
                self._fork_ahead(demand, now)
                self.match(now)
                return
        self._timers.set(now + NEXT_ACTOR_S, self.match)

    def _fork_ahead(self, demand: ClientDemand, now: float) -> None:
        """Fork workers in advance for upcoming actors. The workers hold no resources until they are attached."""
        kinds = kinds_for(demand)
        ready = sum(len(self._starting.of_kind(kind)) for kind in kinds)
        ready += sum(not worker.epoch for kind in kinds for worker in self._idle.of_kind(kind).values())
        while ready < min(demand.workers, AHEAD_MAX) and self._more_workers(demand, now):
            ready += 1

    # Matching.

    def match(self, now: float) -> None:
        """Run a scheduling round: assign workers to all requests that the free resources can satisfy.

        Called whenever the requests, workers or resources change.
        """
        while self._match_one(now):
            self._preemption.end_round()
        self._preemption.end_round()
        self._context.round_finished(now)
        for demand in list(self.demands.values()):
            self._forget_empty(demand)

    def match_at(self, at: float) -> None:
        """Run another scheduling round no later than the time `at`."""
        if not self._match_timer or at < self._match_s:
            self._timers.cancel(self._match_timer)
            self._match_timer, self._match_s = self._timers.set(at, self._match_due), at

    def _match_due(self, now: float) -> None:
        self._match_timer = 0
        self.match(now)

    def drain(self) -> None:
        """Detach all workers that serve remote clients. Each worker finishes its current task first."""
        for demand in [demand for demand in self.demands.values() if demand.is_remote]:
            demand.overflow = demand.workers
            for worker in list(demand.attached.values()):
                self.recall(worker)

    def _unpromised(self) -> Shape:
        free = dict(self._resources.available)
        add_to(free, self._reserved, -1)
        return free

    def claimable(self, job: PeerID, needs: Shape, now: float) -> int:
        """Return how many more workers a job from another host could get, if each needs the given resources."""
        if not needs or self._resources.missing(needs):
            return 0
        _, count = self.fair_shares.claim(job, needs, self._limits.workers_max, self._unpromised(), now)
        return count

    def spare(self, surplus: Sequence[Worker] = ()) -> Shape:
        """Return the resources to offer to other nodes.

        These are the free, unreserved resources, plus the resources of the workers listed in `surplus`.

        Return {} if nothing is spare except memory and placement constraints.
        """
        free = self._unpromised()
        for worker in surplus:
            add_to(free, worker.allocated.shape)
        free = {name: amount for name, amount in free.items() if amount > 0}
        return free if any(name != "memory" and not is_constraint(name) for name in free) else {}

    def own(self) -> list[ClientDemand]:
        """Return the worker requests of the clients on this host."""
        return [demand for demand in self.demands.values() if not demand.is_remote and demand.grant is None]

    def is_paused(self, now: float) -> bool:
        """Whether starting workers is paused, because the most recent workers failed to start."""
        return bool(self.start_problem) and now < self._paused_until

    def executes(self, worker: Worker) -> bool:
        """Return whether a worker is currently running user code."""
        return self._host.executing(worker.slot) is not None

    def _unmet_demands(self) -> list[ClientDemand]:
        """Reset what the last match has noted in each request. Return the unmet ones, in the order of service."""
        unmet = []
        for demand in self.demands.values():
            demand.overflow = demand.delayed = 0
            if demand.deficit > 0:
                unmet.append(demand)
            else:
                demand.promised = 0
        shares = self._shares() if len(unmet) > 1 else {}
        unmet.sort(key=lambda d: (not d.claiming, -d.priority, shares.get(d.job, 0), -d.depth, d.order))
        return unmet

    def _match_one(self, now: float) -> bool:
        """Serve one pending request by assigning it a worker or the resources for a bundle, and return True.

        If no request can be served yet, start or detach workers for the pending requests, and return False.
        """
        reserved = self._reserved = {}
        if not (unmet := self._unmet_demands()):
            return False
        # How many starting workers of each kind are already earmarked for a resource request.
        expected: dict[Kind, int] = {}
        for demand in unmet:
            demand.waits_for = ""
            if not demand.needs and self._zero_cpu() >= self._limits.zero_cpu_workers_max:
                demand.waits_for = f"the node runs {self._limits.zero_cpu_workers_max} tasks without resources already"
                continue
            # A node that only connects a remote program to the mesh has no workers, so it cannot even run a task that
            # needs no resources.
            is_infeasible = self._resources.missing(demand.needs) or not self._limits.workers_max
            elsewhere = demand.deficit if is_infeasible or self._node in demand.avoid else 0
            deficit = demand.deficit - elsewhere
            if capacity := self._resources.capacity_for(demand.needs, reserved, deficit):
                if demand.grant is not None:
                    demand.workers, demand.claiming = 0, False
                    demand.grant(now)
                    return True
                worker = self._idle_for(demand)
                if worker is not None:
                    self._attach(worker, demand, now)
                    return True
                incoming = self._provide(demand, capacity, expected, now)
                add_to(reserved, demand.needs, incoming)
                # Workers that cannot start here are requested from other nodes. If the request is pinned to a node,
                # count one worker fewer as missing.
                deficit -= incoming + (incoming < capacity and bool(demand.host))
            demand.overflow = deficit + elsewhere
            demand.promised = demand.deficit - demand.overflow
            if is_infeasible and not demand.is_remote and (pool := self._context.pool_for_shape(demand.needs)):
                demand.waits_for = f"no node has these resources yet; `zmesh pool list` shows what pool {pool} is doing"
            if deficit > 0 and not demand.waits_for:
                self._wait_for_capacity(demand, deficit, now)
        return False

    def _wait_for_capacity(self, demand: ClientDemand, deficit: int, now: float) -> None:
        """Preempt a worker for a request whose resources are in use, or claim the next ones that become free."""
        demand.waits_for = IN_USE
        if (not demand.is_remote or demand.host == self._node) and self._preempt_for(demand, now):
            add_to(self._reserved, demand.needs)
            demand.promised += 1
            if demand.is_remote:
                # No other node can serve this request, so do not decline any of the requested workers.
                demand.overflow = 0
        elif demand.is_remote:
            self._claim(demand, deficit, now)

    def _provide(self, demand: ClientDemand, wanted: int, expected: dict[Kind, int], now: float) -> int:
        """Fork or reassign workers for a request whose resources are free. `wanted` is the maximum number of workers.

        Return the number of workers that the request can expect.
        """
        coming = 0
        while True:
            for kind in kinds_for(demand):
                unexpected = min(wanted - coming, len(self._starting.of_kind(kind)) - expected.get(kind, 0))
                expected[kind] = expected.get(kind, 0) + unexpected
                coming += unexpected
            if coming == wanted:
                return coming
            if (parked := self._parked(demand, now)) is not None:
                self._detach(parked, demand)
                coming += 1
            elif self._slots and self._enough_starting(demand):
                # The remaining workers will be forked later, as the earlier workers finish starting.
                return min(wanted, coming + len(self._slots))
            elif not self._fork(demand, now):
                return coming

    def _enough_starting(self, demand: ClientDemand) -> bool:
        """Whether the limit on concurrently starting workers has been reached for a resource request."""
        starting = sum(len(self._starting.of_kind(kind)) for kind in kinds_for(demand))
        return starting >= self._resources.total.get("CPU", 0) // UNIT + self._limits.starting_extra

    def _claim(self, demand: ClientDemand, wanted: int, now: float) -> None:
        """Free resources for a remote client.

        This detaches unneeded workers, and the workers of jobs that exceed their fair share.
        """
        shares = self.fair_shares
        donors, count = shares.claim(demand.job, demand.needs, wanted, self._unpromised(), now, demand.priority)
        for worker in donors:
            self._detach(worker, demand)
        add_to(self._reserved, demand.needs, count)
        demand.overflow -= count
        demand.promised += count
        demand.delayed = count if count and any(map(self.executes, shares.leaving())) else 0
        demand.claiming = count > 0 or (demand.claiming and demand.promised > 0)

    def _shares(self) -> dict[PeerID, int]:
        """Return, for each job, the number of workers that are currently using resources."""
        shares: dict[PeerID, int] = {}
        for worker in self._task_workers.values():
            if worker.allocation is not None and not worker.allocation.blocked:
                shares[worker.job] = shares.get(worker.job, 0) + 1
        return shares

    def _zero_cpu(self) -> int:
        attached = (demand.attached.values() for demand in self.demands.values() if not demand.needs)
        return sum(not worker.allocated.blocked for worker in chain.from_iterable(attached))

    def _idle_for(self, demand: ClientDemand) -> Worker | None:
        """Return an idle worker for a resource request. Prefer workers of the same job, then the most recently used."""
        own, *others = (reversed(self._idle.of_kind(kind).values()) for kind in kinds_for(demand))
        # A process cannot switch GPUs, because CUDA reads the list of visible devices only once.
        if demand.hardware.has_gpus:
            gpus = self._resources.gpus_for(demand.needs)
            own = iter(sorted((w for w in own if w.gpus in ((), gpus)), key=lambda w: not w.gpus))
        return next(chain(own, *others), None)

    def _attach(self, worker: Worker, demand: ClientDemand, now: float) -> None:
        self._epochs += 1
        config = {} if worker.epoch else self._context.job_config(demand.job)
        self._set_state(worker, ATTACHED)
        _dedicate(worker, demand)
        worker.victim = demand.client
        worker.victims[demand.client] = True
        worker.epoch = self._epochs
        worker.allocation = self._resources.allocate(demand.needs)
        worker.gpus = list(worker.allocation.gpus)
        worker.attached_s = now
        worker.demand = demand
        demand.promised = max(0, demand.promised - 1)
        demand.claiming = demand.is_remote and demand.claiming and demand.promised > 0
        demand.attached[worker.peer] = worker
        match self._effects:
            case [*_, Send(worker.peer, Detach(returned=True))]:
                self._effects.pop()  # Attach implies it
        self._effects.append(
            Send(
                worker.peer,
                Attach(
                    demand.client, worker.epoch, demand.job, dict(demand.shape), list(worker.allocation.gpus), config
                ),
            )
        )

    def _more_workers(self, demand: ClientDemand, now: float) -> bool:
        """Reassign an idle worker to a resource request, or fork a new worker. Return False if neither works."""
        parked = self._parked(demand, now)
        if parked is not None:
            self._detach(parked, demand)
        return parked is not None or self._fork(demand, now)

    def _fork(self, demand: ClientDemand, now: float) -> bool:
        """Fork a worker for a resource request.

        Return False if a limit, a shortage or recent start failures prevent it.
        """
        if self.is_paused(now):
            demand.waits_for = self.start_problem
            return False
        if self.workers and (why := self._memory_monitor.shortage):
            if not self.replacements:
                demand.waits_for = why
                return False
            self.replacements -= 1
        if not self._slots:
            demand.waits_for = f"the node has {self._limits.workers_max} workers already, which is its limit"
            # Stop an idle worker, which cannot serve this request, to make room for one that can.
            if (idle := next(iter(self._idle), None)) is not None:
                self.stop(idle)
            return False
        peer = local_peer(self._node, self._rng.randbytes(TOKEN_BYTES))
        worker = self.workers[peer] = self._task_workers[peer] = Worker(peer, self._slots.pop())
        config = self._context.job_config(demand.job)
        template = template_of(demand.job, config, self._limits.preload, demand)
        if template is not None or needs_own_start(demand):
            _dedicate(worker, demand)
        self._starting.add(worker)
        self._effects.append(
            Spawn(peer, worker.slot, template, demand.environment, demand.job if demand.shares else b"")
        )
        return True

    def _parked(self, demand: ClientDemand, now: float) -> Worker | None:
        """Return an idle, compatible worker to reassign from another resource request of the same job, or None."""
        for other in self.demands.values():
            if other is not demand and other.job == demand.job:
                for worker in other.attached.values():
                    needless = other.deficit < 0 or now - worker.attached_s >= self._limits.fresh_s
                    if (
                        worker.state is ATTACHED
                        and _is_compatible(worker, demand)
                        and needless
                        and not (worker.is_waiting or self.executes(worker))
                    ):
                        return worker
        return None

    def _detach(self, worker: Worker, demand: ClientDemand | None) -> None:
        self._set_state(worker, DETACHING)
        _set_successor(worker, demand)
        # Let the worker run one task before it moves. Otherwise, if fetching a task takes longer than `fresh_s`, two
        # resource requests could keep taking the worker from each other without ever using it.
        former = worker.demand
        run_first = (
            demand is not None and former is not None and former.workers > 0 and demand.priority <= former.priority
        )
        self._effects.append(Send(worker.peer, Detach(worker.victim, worker.epoch, run_first=run_first)))

    def _preempt_for(self, demand: ClientDemand, now: float) -> bool:
        """Preempt workers to make room for a resource request. Return whether any preemption is under way."""
        if self._preemption.coming(demand):
            return True
        chosen = self._preemption.choose(demand, now)
        for worker in chosen:
            self._detach(worker, demand)
        demand.claiming = demand.claiming or bool(chosen)
        return bool(chosen)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        for worker in self.workers.values():
            allocated = worker.state in (ATTACHED, DETACHING, SERVING)
            assert allocated == (worker.allocation is not None) or (worker.state is STOPPING and worker.gpus), worker
            assert (worker.peer in self._task_workers) == (worker.state is not SERVING)
            if worker.demand is not None:
                assert worker.demand.attached[worker.peer] is worker
                assert _is_compatible(worker, worker.demand), worker
        for demand in self.demands.values():
            assert all(worker.demand is demand for worker in demand.attached.values())
            assert demand.blocked == {peer: True for peer, worker in demand.attached.items() if worker.is_waiting}
            assert all(worker.detached_for is demand for worker in demand.incoming.values())
            assert demand.leased >= demand.pending >= 0
        for index, state in ((self._starting, STARTING), (self._idle, IDLE)):
            assert sorted(w.peer for w in index) == sorted(w.peer for w in self.workers.values() if w.state == state)
        assert len(self._slots) + len(self.workers) == self._limits.workers_max


def _set_successor(worker: Worker, demand: ClientDemand | None) -> None:
    """Record the resource request that a detaching worker is meant to serve next."""
    if worker.detached_for is not None:
        del worker.detached_for.incoming[worker.peer]
    worker.detached_for = demand
    if demand is not None:
        demand.incoming[worker.peer] = worker


def _dedicate(worker: Worker, demand: ClientDemand) -> None:
    """Permanently restrict a worker to this resource request's job, runtime environment and hardware."""
    worker.job, worker.environment, worker.hardware = demand.job, demand.environment, demand.hardware


def _is_compatible(worker: Worker, demand: ClientDemand) -> bool:
    """Return whether a worker can serve a resource request: job, runtime environment and hardware must match."""
    return worker.job == demand.job and worker.environment == demand.environment and worker.hardware == demand.hardware
