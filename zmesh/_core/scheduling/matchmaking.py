"""Which worker serves which client: gives workers to clients that can keep them busy, and takes them back.

A demand says how many workers of one shape a client could use in all. Demands are served in this order: high priority,
the job with fewer workers, the deepest task (otherwise parents would start ever more parents), the oldest demand. Small
demands do not starve a large one: while workers are detached for it, it has a claim on the resources that they free.

Knows bookings and black boxes; _core/roles/node.py knows what the death of a client means.
"""

import random
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

from zmesh._core.effects import Effect, Send, Spawn, Warn
from zmesh._core.records import Limits
from zmesh._core.scheduling.fair_shares import FairShares
from zmesh._core.scheduling.oversubscription import Oversubscription
from zmesh._core.scheduling.preemption import Preemption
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
    kinds_for,
    needs_own_start,
    template_of,
)
from zmesh._core.shapes import ShapeKey, add_to, shape_key
from zmesh._core.timers import Timers
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import TOKEN_BYTES, NodeID, PeerID, local_peer
from zmesh._wire.messages import UNIT, Attach, Detach, Shape, Stop
from zmesh._wire.messages.waiting import Infeasible

IN_USE = "resources are in use"
SEE_LOG = "see the node's log"
NEXT_ACTOR_S = 0.002  # so long after a worker became an actor its owner may say that it needs no other
AHEAD_MAX = 8  # so many are then forked before there are resources for them


class Matchmaking:
    """Workers and demands of one node.

    Args:
        fits, book, release, missing: of the node's Resources.
        executing: whether the worker in a slot runs user code now.
        config_of: the settings of a job, for a worker that joins it.
        elsewhere: whether another member could ever give a shape.
        explain: says why none can, from what this node lacks.
        pool_for: names the pool that could start a host for a shape that no member has; "" if there is none.
        matched: called after each round of matching.
        short: why only the first worker may be started, or "".
    """

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        limits: Limits,
        *,
        resources: Resources,
        executing: Callable[[int], Any],
        config_of: Callable[[PeerID], dict[str, Any]],
        elsewhere: Callable[[Shape], bool] = lambda shape: False,
        explain: Callable[[Shape, str], str] = lambda shape, missing: missing,
        pool_for: Callable[[Shape], str] = lambda shape: "",
        matched: Callable[[float], None] = lambda now: None,
        short: Callable[[], str] = lambda: "",
    ) -> None:
        self._elsewhere = elsewhere
        self._explain = explain
        self._pool_for = pool_for
        self._matched = matched
        self._short = short
        self._reserved: Shape = {}  # for workers on their way to a demand
        self._node = node
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._limits = limits
        self._resources = resources
        self._executing = executing
        self._config_of = config_of
        self._oversubscription = Oversubscription(
            timers,
            available=resources.available,
            takers=lambda: self._takers.values(),
            detach=self.recall,
            works=lambda worker: worker.state == ATTACHED and self.executes(worker),
        )
        self.workers: dict[PeerID, Worker] = {}
        self._takers: dict[PeerID, Worker] = {}  # those that take tasks: all but the actors, of which there may be many
        self._starting, self._idle = WorkerIndex(), WorkerIndex()
        self.demands: dict[tuple[PeerID, ShapeKey], ClientDemand] = {}
        self._preemption = Preemption(
            limits, resources, self._takers.values(), executes=self.executes, match_at=self.match_at
        )
        self.fair_shares = FairShares(
            node, limits, self.workers.values(), self.demands.values(), executes=self.executes, match_at=self.match_at
        )
        self._match_timer, self._match_s = 0, 0.0
        self._slots = list(range(limits.workers_max - 1, -1, -1))
        self._orders = 0
        self._epochs = 0
        self._idle_timer = 0
        self._start_failures = 0
        self._paused_until = 0.0
        self.replacements = 0  # idle workers that have exited during a shortage; as many may be started despite it
        self.start_problem = ""  # why the latest workers could not start

    # Demands.

    def demand(
        self,
        client: PeerID,
        job: PeerID,
        shape: Shape,
        workers: int,
        depth: int,
        priority: int,
        now: float,
        *,
        lease: int = 0,
        modules: Sequence[str] = (),
        work: tuple[int, float] = (0, 0.0),
        stall: tuple[float, int] = (0.0, 0),
        avoid: Sequence[NodeID] = (),
    ) -> None:
        """Take what a client could use; the latest demand counts.

        Args:
            lease: the number of the lease of a far client.
            work: (tasks, seconds) that are queued there.
            stall: (`stalled_s`, `actors`) of the Demand message.
            avoid: nodes that must not serve it.
        """
        key = shape_key(shape)
        found = self.demands.get((client, key))
        if found is None:
            self._orders += 1
            found = self.demands[client, key] = ClientDemand(client, job, dict(shape), key, self._orders, born_s=now)
        if not found.workers:  # what was said of it before is of another time
            found.refused = found.no_room_told = False
        found.far, found.number = bool(lease), lease
        found.workers, found.depth, found.priority, found.modules = workers, depth, priority, modules
        found.tasks, found.seconds = work
        found.stalled_s, found.actors = stall
        found.avoid = avoid
        for worker in list(found.attached.values()) if self._node in avoid else ():
            self.recall(worker)
        missing = self._resources.missing(found.needs)
        if missing and workers and not lease and not (self._elsewhere(found.needs) or self._pool_for(found.needs)):
            found.waits_for = self._explain(found.needs, missing)
            found.workers = 0
            self._effects.append(Send(client, Infeasible(dict(shape), found.waits_for)))
        self._forget_empty(found)
        self._watch_surplus(found, now)
        self.match(now)

    def suspend(self, client: PeerID, now: float) -> None:
        """Treat the demands of a client as zero, because it does not respond."""
        for demand in self.own():
            if demand.client == client:
                demand.workers, demand.suspended_workers = 0, demand.workers
                demand.waits_for = "the program does not respond: it may be suspended"
                self._watch_surplus(demand, now)
        self.match(now)

    def resume(self, client: PeerID, now: float) -> None:
        """Undo `suspend`."""
        for demand in self.own():
            if demand.client == client:
                demand.workers, demand.suspended_workers, demand.waits_for = demand.suspended_workers, 0, ""
        self.match(now)

    def reserve(self, group: bytes, shape: Shape, grant: Callable[[float], None], now: float) -> None:
        """Call `grant` once when a shape is free, for which workers make way as for a demand of one worker."""
        key = shape_key(shape)
        self._orders += 1
        self.demands[group, key] = ClientDemand(
            group, group, dict(shape), key, self._orders, workers=1, born_s=now, grant=grant
        )
        self.match(now)

    def _forget_empty(self, demand: ClientDemand) -> None:
        if not (demand.workers or demand.attached or demand.lent or demand.suspended_workers):
            self.demands.pop((demand.client, demand.key), None)
            if demand.surplus_timer:
                self._timers.cancel(demand.surplus_timer)
                demand.surplus_timer = 0

    def _watch_surplus(self, demand: ClientDemand, now: float) -> None:
        staying = sum(worker.state == ATTACHED for worker in demand.attached.values())  # blocked ones too: they go on
        if staying > max(0, demand.workers - demand.lent) and not demand.surplus_timer:
            until = now + self._limits.surplus_s
            demand.surplus_timer = self._timers.set(until, lambda then: self._take_surplus(demand, then))

    def _take_surplus(self, demand: ClientDemand, now: float) -> None:
        """Detach parked workers a client has had no use for."""
        demand.surplus_timer = 0
        for worker in list(demand.attached.values()):
            if demand.lacks >= 0:
                break
            if worker.state == ATTACHED and not self.executes(worker):
                self._detach(worker, None)
        self._watch_surplus(demand, now)

    # Workers.

    def said_hello(self, worker: Worker, now: float) -> None:
        """A forked worker is ready."""
        self._start_failures, self.start_problem = 0, ""
        self._make_idle(worker, now)
        self.match(now)

    def free(self, worker: Worker, epoch: int, now: float) -> None:
        """A worker left its victim, or refuses to stop."""
        detached = worker.state == DETACHING and epoch == worker.epoch
        if not detached and worker.state != STOPPING:
            return
        # A process holds GPU memory until it exits, so its GPUs stay booked until then.
        must_exit, successor = detached and bool(worker.gpus), worker.detached_for
        if must_exit and not (successor is not None and successor.lacks > 0 and _alike(worker, successor)):
            self._leave_demand(worker)
            self.stop(worker)
        else:
            self._unbook(worker)
            self._make_idle(worker, now)
        self.match(now)
        if must_exit and worker.state == IDLE:  # the successor was given other GPUs
            self.stop(worker)

    def _set_state(self, worker: Worker, state: str) -> None:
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
        """Stop workers that were idle for long; look again when the next one will have been."""
        self._idle_timer = 0
        waiting = []
        for worker in list(self._idle):
            if worker.idle_s + self._limits.worker_idle_s <= now:
                self.stop(worker)
            else:
                waiting.append(worker.idle_s)
        if waiting:
            self._idle_timer = self._timers.set(min(waiting) + self._limits.worker_idle_s, self._reap)

    def stop(self, worker: Worker, *, over: bool = False) -> None:
        """Ask an idle worker to end; one that owns something answers WorkerFree, unless its program is over."""
        self._set_state(worker, STOPPING)
        self._effects.append(Send(worker.peer, Stop(over)))

    def _unbook(self, worker: Worker) -> None:
        if worker.booking is not None:
            self._resources.release(worker.booking)
            worker.booking = None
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
        """A worker ended: its bookings and its slot are free. The caller matches again when all is told.

        Args:
            error: the last line of its stderr, or why it could not be forked.
        """
        if worker.state == STARTING and not self._short():
            self._start_failures += 1
            if self._start_failures >= self._limits.start_failures_max:
                self._paused_until = now + self._limits.start_pause_s
                self._timers.set(self._paused_until, self.match)
                if not self.start_problem:
                    text = f"{self._start_failures} workers exited before they were ready: {error or 'see the log'}"
                    self._effects.append(Warn(text))
                self.start_problem = f"workers fail to start: {error or SEE_LOG}"
        if worker.state == STOPPING and self._short():
            self.replacements += 1
        self._unbook(worker)
        _set_successor(worker, None)
        self._starting.discard(worker)
        self._idle.discard(worker)
        del self.workers[worker.peer]
        self._takers.pop(worker.peer, None)
        self._slots.append(worker.slot)
        self._slots.sort(reverse=True)

    def client_gone(self, client: PeerID) -> list[Worker]:
        """Forget a client's demands; returns the workers attached to it, for the caller to kill or detach."""
        for demand in [demand for demand in self.demands.values() if demand.client == client]:
            demand.workers = demand.suspended_workers = demand.lent = demand.pending = 0
            self._forget_empty(demand)
        return [worker for worker in self.workers.values() if worker.victim == client]

    def recall(self, worker: Worker) -> None:
        """Detach a worker from its client, for any demand."""
        if worker.state == ATTACHED:
            self._detach(worker, None)

    def leave(self, worker: Worker) -> None:
        """Detach a worker from a client that is dead."""
        self._set_state(worker, DETACHING)
        self._effects.append(Send(worker.peer, Detach(worker.victim, worker.epoch, dead=True)))

    def blocked(self, worker: Worker, now: float) -> None:
        """The worker's task waits: what it has booked may be used meanwhile."""
        if worker.booking is not None:
            worker.is_waiting = True
            self._resources.block(worker.booking)
            if worker.demand is not None:
                worker.demand.blocked[worker.peer] = True
            self.match(now)

    def unblocked(self, worker: Worker, now: float) -> None:
        """The worker's task goes on. Its client may have too many workers now, as this one did not count."""
        worker.is_waiting = False
        self._rebook(worker, now)
        if worker.demand is not None:
            worker.demand.blocked.pop(worker.peer, None)
            self._watch_surplus(worker.demand, now)

    def set_stalled(self, worker: Worker, is_stalled: bool, now: float) -> None:
        """Lend the resources of an attached worker that cannot proceed, or take them back."""
        if is_stalled != worker.is_stalled:
            worker.is_stalled = is_stalled
            if is_stalled:
                self._resources.block(worker.booking)
                self.match(now)
            else:
                self._rebook(worker, now)

    def _rebook(self, worker: Worker, now: float) -> None:
        if worker.booking is not None and not (worker.is_waiting or worker.is_stalled):
            self._resources.unblock(worker.booking)
            self._oversubscription.look(now)

    def became_actor(self, worker: Worker, shape: Shape, now: float) -> None:
        """The worker's task is an actor: it never comes back, and does not need `shape` of what it has booked."""
        if worker.booking is None:
            return
        self.set_stalled(worker, False, now)
        self._resources.reduce(worker.booking, shape)
        self._set_state(worker, SERVING)
        self._takers.pop(worker.peer, None)
        _set_successor(worker, None)
        demand, worker.demand = worker.demand, None
        if demand is not None:
            demand.attached.pop(worker.peer)
            demand.blocked.pop(worker.peer, None)
            self._forget_empty(demand)
            one_of_many, demand.actor_s = now - demand.actor_s < AHEAD_S, now
            if one_of_many:
                self._fork_ahead(demand, now)
                self.match(now)
                return
        self._timers.set(now + NEXT_ACTOR_S, self.match)

    def _fork_ahead(self, demand: ClientDemand, now: float) -> None:
        """Have workers ready for the next actors while these are made; they book nothing before they are attached."""
        kinds = kinds_for(demand)
        ready = sum(len(self._starting.of_kind(kind)) for kind in kinds)
        ready += sum(not worker.epoch for kind in kinds for worker in self._idle.of_kind(kind).values())
        while ready < min(demand.workers, AHEAD_MAX) and self._more_workers(demand, now):
            ready += 1

    # Matching.

    def match(self, now: float) -> None:
        """Serve what can be served; called after every change."""
        while self._match_one(now):
            self._preemption.end_round()
        self._preemption.end_round()
        self._matched(now)
        for demand in list(self.demands.values()):
            self._forget_empty(demand)

    def match_at(self, at: float) -> None:
        """Match again at that time, or earlier."""
        if not self._match_timer or at < self._match_s:
            self._timers.cancel(self._match_timer)
            self._match_timer, self._match_s = self._timers.set(at, self._match_due), at

    def _match_due(self, now: float) -> None:
        self._match_timer = 0
        self.match(now)

    def drain(self) -> None:
        """Have every worker that serves another host come back as soon as its task is over."""
        for demand in [demand for demand in self.demands.values() if demand.far]:
            demand.overflow = demand.workers
            for worker in list(demand.attached.values()):
                self.recall(worker)

    def _unpromised(self) -> Shape:
        free = dict(self._resources.available)
        add_to(free, self._reserved, -1)
        return free

    def claimable(self, job: PeerID, needs: Shape, now: float) -> int:
        """Return how many further workers of a shape a program of another host would get if it asked."""
        if not needs or self._resources.missing(needs):
            return 0
        return self.fair_shares.claim(job, needs, self._limits.workers_max, self._unpromised(), now)[1]

    def spare(self, surplus: Sequence[Worker] = ()) -> Shape:
        """Return what is free and not promised, or booked by `surplus`; {} if that is of no use to others."""
        free = self._unpromised()
        for worker in surplus:
            add_to(free, worker.booking.shape)
        free = {name: amount for name, amount in free.items() if amount > 0}
        return free if any(name != "memory" and not is_constraint(name) for name in free) else {}

    def own(self) -> list[ClientDemand]:
        """Return the demands of this host's clients."""
        return [demand for demand in self.demands.values() if not demand.far and demand.grant is None]

    def is_paused(self, now: float) -> bool:
        """Whether no worker is started for the moment, because the latest ones have failed."""
        return bool(self.start_problem) and now < self._paused_until

    def executes(self, worker: Worker) -> bool:
        """Whether user code runs in a worker now."""
        return self._executing(worker.slot) is not None

    def _match_one(self, now: float) -> bool:
        """Attach one worker, if any demand allows it; else start or detach workers so that it may, soon."""
        reserved = self._reserved = {}
        unmet = []
        for demand in self.demands.values():
            demand.overflow = demand.delayed = 0
            if demand.lacks > 0:
                unmet.append(demand)
            else:
                demand.promised = 0
        if not unmet:
            return False
        shares = self._shares() if len(unmet) > 1 else {}
        unmet.sort(key=lambda d: (not d.claiming, -d.priority, shares.get(d.job, 0), -d.depth, d.order))
        expected: dict[Kind, int] = {}  # starting workers that demands count on
        for demand in unmet:
            demand.waits_for = ""
            if not demand.needs and self._zero_cpu() >= self._limits.zero_cpu_workers_max:
                demand.waits_for = f"the node runs {self._limits.zero_cpu_workers_max} tasks without resources already"
                continue
            # A guest has no workers, not even for a task that needs no resources.
            is_unfit = self._resources.missing(demand.needs) or not self._limits.workers_max
            elsewhere = demand.lacks if is_unfit or self._node in demand.avoid else 0
            lacks = demand.lacks - elsewhere
            if room := self._resources.room_for(demand.needs, reserved, lacks):
                if demand.grant is not None:
                    demand.workers, demand.claiming = 0, False
                    demand.grant(now)
                    return True
                worker = self._idle_for(demand)
                if worker is not None:
                    self._attach(worker, demand, now)
                    return True
                coming = self._provide(demand, room, expected, now)
                add_to(reserved, demand.needs, coming)
                # Other nodes are asked for a worker that cannot start here, unless none of them may provide it.
                lacks -= coming + (coming < room and bool(demand.host))
            demand.overflow = lacks + elsewhere
            demand.promised = demand.lacks - demand.overflow
            if is_unfit and not demand.far and (pool := self._pool_for(demand.needs)):
                demand.waits_for = f"no node has these resources: pool {pool} can start a host for it"
            if lacks > 0 and not demand.waits_for:
                demand.waits_for = IN_USE
                if (not demand.far or demand.host == self._node) and self._make_room(demand, now):
                    add_to(reserved, demand.needs)
                    demand.promised += 1
                    if demand.far:
                        demand.overflow = 0  # it is for this node alone: no use in handing it back
                elif demand.far:
                    self._claim(demand, lacks, now)
        return False

    def _provide(self, demand: ClientDemand, wanted: int, expected: dict[Kind, int], now: float) -> int:
        """Have workers on their way for a demand with free resources, and return how many are."""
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
                return min(wanted, coming + len(self._slots))  # the others are forked as these become ready
            elif not self._fork(demand, now):
                return coming

    def _enough_starting(self, demand: ClientDemand) -> bool:
        """Whether as many workers that could serve a demand are starting as may start at once."""
        starting = sum(len(self._starting.of_kind(kind)) for kind in kinds_for(demand))
        return starting >= self._resources.total.get("CPU", 0) // UNIT + self._limits.starting_extra

    def _claim(self, demand: ClientDemand, wanted: int, now: float) -> None:
        """Detach surplus workers, and workers of programs above their fair share, for a demand of another host."""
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
        """Workers by job that use resources now."""
        shares: dict[PeerID, int] = {}
        for worker in self._takers.values():
            if worker.booking is not None and not worker.booking.blocked:
                shares[worker.job] = shares.get(worker.job, 0) + 1
        return shares

    def _zero_cpu(self) -> int:
        attached = (demand.attached.values() for demand in self.demands.values() if not demand.needs)
        return sum(not worker.booking.blocked for worker in chain.from_iterable(attached))

    def _idle_for(self, demand: ClientDemand) -> Worker | None:
        """Return an idle worker that may serve a demand: one of its job first, the last to become idle."""
        own, *others = (reversed(self._idle.of_kind(kind).values()) for kind in kinds_for(demand))
        if demand.hardware[1]:  # CUDA reads the list of devices only once in a process
            gpus = self._resources.gpus_for(demand.needs)
            own = iter(sorted((w for w in own if w.gpus in ((), gpus)), key=lambda w: not w.gpus))
        return next(chain(own, *others), None)

    def _attach(self, worker: Worker, demand: ClientDemand, now: float) -> None:
        self._epochs += 1
        config = {} if worker.epoch else self._config_of(demand.job)
        self._set_state(worker, ATTACHED)
        _dedicate(worker, demand)
        worker.victim = demand.client
        worker.victims[demand.client] = True
        worker.epoch = self._epochs
        worker.booking = self._resources.book(demand.needs)
        worker.gpus = list(worker.booking.gpus)
        worker.attached_s = now
        worker.demand = demand
        demand.promised = max(0, demand.promised - 1)
        demand.claiming = demand.far and demand.claiming and demand.promised > 0
        demand.attached[worker.peer] = worker
        self._effects.append(
            Send(
                worker.peer,
                Attach(demand.client, worker.epoch, demand.job, dict(demand.shape), list(worker.booking.gpus), config),
            )
        )

    def _more_workers(self, demand: ClientDemand, now: float) -> bool:
        """Get one more worker on its way for a demand with free resources; False if none can be had."""
        parked = self._parked(demand, now)
        if parked is not None:
            self._detach(parked, demand)
        return parked is not None or self._fork(demand, now)

    def _fork(self, demand: ClientDemand, now: float) -> bool:
        """Start a worker for a demand; False if none may be started."""
        if self.is_paused(now):
            demand.waits_for = self.start_problem
            return False
        if self.workers and (why := self._short()):
            if not self.replacements:
                demand.waits_for = why
                return False
            self.replacements -= 1
        if not self._slots:
            demand.waits_for = f"the node has {self._limits.workers_max} workers already, which is its limit"
            if (idle := next(iter(self._idle), None)) is not None:  # of another job: its place is worth more
                self.stop(idle)
            return False
        peer = local_peer(self._node, self._rng.randbytes(TOKEN_BYTES))
        worker = self.workers[peer] = self._takers[peer] = Worker(peer, self._slots.pop())
        config = self._config_of(demand.job)
        template = None if demand.environment else template_of(demand.job, config, self._limits.preload, demand)
        if template is not None or needs_own_start(demand):
            _dedicate(worker, demand)
        self._starting.add(worker)
        self._effects.append(Spawn(peer, worker.slot, template, demand.environment))
        return True

    def _parked(self, demand: ClientDemand, now: float) -> Worker | None:
        """Return a worker of the same job that waits for work somewhere else, where it is not needed."""
        for other in self.demands.values():
            for worker in other.attached.values() if other is not demand and other.job == demand.job else ():
                needless = other.lacks < 0 or now - worker.attached_s >= self._limits.fresh_s
                if worker.state == ATTACHED and _alike(worker, demand) and needless and not self.executes(worker):
                    return worker
        return None

    def _detach(self, worker: Worker, demand: ClientDemand | None) -> None:
        self._set_state(worker, DETACHING)
        _set_successor(worker, demand)
        self._effects.append(Send(worker.peer, Detach(worker.victim, worker.epoch)))

    def _make_room(self, demand: ClientDemand, now: float) -> bool:
        """Detach workers so that the demand will fit; returns whether some are on their way for it."""
        if self._preemption.coming(demand):
            return True
        chosen = self._preemption.choose(demand, now)
        for worker in chosen:
            self._detach(worker, demand)
        demand.claiming = demand.claiming or bool(chosen)
        return bool(chosen)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for worker in self.workers.values():
            booked = worker.state in (ATTACHED, DETACHING, SERVING)
            assert booked == (worker.booking is not None) or (worker.state == STOPPING and worker.gpus), worker
            assert (worker.peer in self._takers) == (worker.state != SERVING)
            if worker.demand is not None:
                assert worker.demand.attached[worker.peer] is worker
                assert _alike(worker, worker.demand), worker
        for demand in self.demands.values():
            assert all(worker.demand is demand for worker in demand.attached.values())
            assert demand.blocked == {peer: True for peer, one in demand.attached.items() if one.is_waiting}
            assert all(worker.detached_for is demand for worker in demand.incoming.values())
            assert demand.lent >= demand.pending >= 0
        for index, state in ((self._starting, STARTING), (self._idle, IDLE)):
            assert sorted(w.peer for w in index) == sorted(w.peer for w in self.workers.values() if w.state == state)
        assert len(self._slots) + len(self.workers) == self._limits.workers_max


def _set_successor(worker: Worker, demand: ClientDemand | None) -> None:
    """Note for which demand a worker is detached."""
    if worker.detached_for is not None:
        del worker.detached_for.incoming[worker.peer]
    worker.detached_for = demand
    if demand is not None:
        demand.incoming[worker.peer] = worker


def _dedicate(worker: Worker, demand: ClientDemand) -> None:
    """Restrict a worker to demands like this one for the rest of its life."""
    worker.job, worker.environment, worker.hardware = demand.job, demand.environment, demand.hardware


def _alike(worker: Worker, demand: ClientDemand) -> bool:
    """Whether a used worker may serve a demand: it has the same job, environment and hardware."""
    return worker.job == demand.job and worker.environment == demand.environment and worker.hardware == demand.hardware
