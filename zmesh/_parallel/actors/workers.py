"""The `Workers` of a pool in the mesh."""

import contextlib
import math
import weakref
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._core.pools.dispatch import Dispatcher
from zmesh._core.pools.workers import STALL_S, Hosts
from zmesh._core.records import Entry
from zmesh._parallel import local_proxies, memmaps
from zmesh._parallel.actors import script_top
from zmesh._parallel.actors.arrivals import Arrivals
from zmesh._parallel.actors.capturing import ActorCapturer
from zmesh._parallel.actors.exits import Exits, wait_at_exit
from zmesh._parallel.actors.hosts import MeshHosts
from zmesh._parallel.actors.inheritance import Inheritance
from zmesh._parallel.actors.outcomes import Outcomes
from zmesh._parallel.actors.placement import Placement, usable_cpus
from zmesh._parallel.actors.proxy import Batch, WorkerProxy
from zmesh._parallel.callables import Captured
from zmesh._parallel.calls import Call, Report, Settings, Worker
from zmesh._parallel.engine import Engine
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value
from zmesh._runtime.values.snapshots import postponed
from zmesh._wire.messages import PENDING, STORED
from zmesh.exceptions import MeshError

PROBES = 3  # how often a remote client measures the round trip to its workers; the shortest counts
# For a remote client, a batch may take this many round trips, so that its workers seldom wait for the next.
STALL_ROUND_TRIPS, STALL_MAX_S = 16, 2.0


def start_engine(settings: Settings, previous: Engine | None = None) -> Engine:
    """Return an engine whose workers are actors."""
    workers = ActorWorkers(settings)
    engine = Engine(workers, settings, settings.max_workers, previous)
    workers.serve(engine)
    return engine


class ActorWorkers:
    """The actors of one pool. See `Workers` in calls.py for the methods."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        local_proxies.check(settings.initializer, settings.initargs)
        self._destination = by_value.Pool()
        script = script_top.of_program() if settings.repeats_script else None
        self._destination.has_script = settings.has_script or script is not None
        self._destination.has_own_locks = not settings.is_like_loky
        initial = []
        if settings.initializer is not None:
            values = api.auto_init().values
            with by_value.for_pool(self._destination, is_initializer=True), memmaps.inheriting():
                initial.append(values.put((settings.initializer, settings.initargs), what="(initializer, initargs)"))
        self.inheritance = Inheritance(self._destination, initial, settings, script)
        self._capturer = ActorCapturer(self._destination)
        self._placement = Placement(settings.options)
        self._proxies: dict[Worker, WorkerProxy] = {}
        hosts = MeshHosts(self._proxies)
        self.hosts: Hosts = hosts
        self.places_workers = self._placement.is_automatic
        self._outcomes = Outcomes(settings, hosts.health)
        self._arrivals: Arrivals[WorkerProxy] | None = None
        self._due: list[WorkerProxy] = []  # workers to examine without waiting
        self._reports: list[Report] = []
        self._expects_pool = True  # False once the wait for a first host has failed
        self._is_watched = False  # whether `_backlogs` is being called
        self._probes_left = PROBES
        self._round_trips_s: list[float] = []

    def serve(self, engine: Engine) -> None:
        """Complete the construction. The engine owns this object, whose actors exit when both are deleted."""
        self._engine = weakref.ref(engine)
        self._exits = Exits(engine.end_idle_workers, self._settings)
        if self._settings.max_workers is None:
            engine.dispatcher.follow_mesh(internal.node_cpus())

    # In the threads that submit calls.

    def capture(self, function: Callable[..., Any]) -> Captured:
        """See `Workers`."""
        self.inheritance.record()
        self._placement.prepare_for(function, self._settings.initializer)
        captured = self._capturer.capture(function)
        if not captured.is_checked:
            local_proxies.check(function)
            captured.is_checked = True
        return captured

    def on_submit(self, call: Call) -> None:
        """See `Workers`."""
        local_proxies.check(call.args, call.kwargs)
        if (session := get_current()) is not None:
            session.core.actors.outgoing.submitted += 1
            if not self._is_watched:
                self._watch()

    def wake(self) -> None:
        """See `Workers`."""
        if (arrivals := self._arrivals) is not None:
            arrivals.wake()

    def kill(self) -> None:
        """See `Workers`."""
        self._outcomes.is_killed = True
        for proxy in self._busy():
            proxy.kill()

    def interrupt(self, *, is_starting_awaited: bool = True) -> bool:
        """See `Workers`."""
        running = sorted(self._busy(), key=lambda proxy: not proxy.is_up)  # the others must be waited for
        if not is_starting_awaited:
            for proxy in running:
                if proxy.accepts_interrupts:
                    proxy.interrupt()
                else:
                    proxy.kill()
            return bool(running)
        refs = [ref for proxy in running if (ref := proxy.interrupt()) is not None]
        with contextlib.suppress(MeshError):  # a host has died
            api.get(refs)
        return bool(refs)

    def end(self, worker: Worker) -> None:
        """See `Workers`."""
        proxy = self._proxies.pop(worker)
        if not self._outcomes.is_killed:
            self._exits.begin(proxy)
        proxy.release()

    def close(self) -> None:
        """See `Workers`."""
        self._capturer.clear()
        self.inheritance.clear()

    def join(self) -> None:
        """See `Workers`."""
        self._exits.wait()

    def _busy(self) -> list[WorkerProxy]:
        return [proxy for proxy in list(self._proxies.values()) if proxy.batch is not None]

    # The size of the mesh.

    def prepare(self, dispatcher: Dispatcher[Call]) -> None:
        """See `Workers`."""
        engine = self._engine()
        assert engine is not None
        with engine.lock:
            self._follow_mesh(dispatcher)
            will_start_workers = dispatcher.will_start_workers()
        if will_start_workers:
            with contextlib.suppress(Exception):  # there is no usable session, which the calls will report
                self._join_session(api.auto_init())
                if self.places_workers:
                    self._expects_pool = self._expects_pool and internal.wait_for_cpus(self._has_calls)
                    dispatcher.usable_cpus = usable_cpus()
            with engine.lock:
                self._follow_mesh(dispatcher)
        if self._round_trips_s:
            dispatcher.stall_s = min(max(STALL_S, STALL_ROUND_TRIPS * min(self._round_trips_s)), STALL_MAX_S)

    def _follow_mesh(self, dispatcher: Dispatcher[Call]) -> None:
        if (session := get_current()) is not None and (cpus := session.backlogs.node_cpus()) is not dispatcher.cpus:
            dispatcher.follow_mesh(cpus)

    def _join_session(self, session: Any) -> None:
        """Wait in this session from now on. The calls of an earlier one fail."""
        if self._arrivals is None or self._arrivals.session is not session:
            self._due += self._busy()
            self._arrivals = Arrivals(session)
            self._is_watched = False
            wait_at_exit()
        if not self._is_watched:
            self._watch()

    def _has_calls(self) -> bool:
        engine = self._engine()
        assert engine is not None
        with engine.lock:
            return not all(call.is_cancelled() for call in engine.dispatcher.queue)

    def _watch(self) -> None:
        """Have `_backlogs` called until the pool has no calls."""
        self._is_watched = True
        internal.watch_backlog(self._backlogs)

    def _backlogs(self) -> list[internal.Backlog] | None:
        """Have workers started on hosts that have joined, and return the calls that more hosts would run."""
        engine = self._engine()
        if engine is None:
            return None
        dispatcher, needs, held_back = engine.dispatcher, self._placement.needs, self._settings.held_back
        with engine.lock:
            if dispatcher.is_finished:
                self._is_watched = False
                return None
            waiting = dispatcher.calls_expected()
        self.wake()
        is_large_enough = sum(dispatcher.cpus.values()) >= (self._settings.max_workers or math.inf) * needs.get(
            "CPU", 0
        )
        if not waiting or not needs or is_large_enough:
            return []
        return [internal.Backlog(needs, waiting + (held_back or 0), dispatcher.done, has_more=held_back is None)]

    # Sending.

    def send(self, worker: Worker) -> None:
        """See `Workers`."""
        try:
            proxy = self._proxies.get(worker) or self._start(worker)
        except Exception as error:
            for call in worker.calls:
                self._refuse(call, error)
            self._reports.append(Report(worker, [], 0))
            return
        batch = proxy.batch = Batch(is_timed=proxy.has_loaded(worker.calls[0].function))
        if self._outcomes.is_killed:
            proxy.kill()
        with by_value.for_pool(self._destination):
            self._send_calls(proxy, batch, worker.calls)
        if batch.unresolved:
            self._watch_entries([batch.unresolved[-1][0]._entry], proxy)
        else:
            self._due.append(proxy)

    def _start(self, worker: Worker) -> WorkerProxy:
        self._join_session(api.auto_init())
        actor = self._placement.start(self.inheritance.arguments, worker.node if worker.is_pinned else "")
        is_interruptible = self._settings.is_interruptible or self._settings.awaits_workers
        proxy = self._proxies[worker] = WorkerProxy(worker, actor, is_interruptible=is_interruptible)
        worker.is_started = True
        return proxy

    def _send_calls(self, proxy: WorkerProxy, batch: Batch, calls: list[Call]) -> None:
        has_missed = None in postponed.values()  # then each call is checked
        if len(calls) > 1 and not has_missed and (refs := proxy.send_all(calls)):
            batch.unresolved = list(zip(refs, calls, strict=True))
            return
        for call in calls:
            try:
                if has_missed and call.function.variables is not None:
                    call.function.variables.check_missed()
                batch.unresolved.append((proxy.send(call), call))
            except BaseException as error:  # a value cannot be pickled, and user code may raise anything
                batch.has_failed = True
                batch.is_alive &= not proxy.is_of_ended_session
                self._refuse(call, error)

    def _refuse(self, call: Call, error: BaseException) -> None:
        self._settings.refusals.add_if_of_mesh(error)
        call.future.set_exception(error)

    def withdraw(self, worker: Worker) -> None:
        """See `Workers`."""
        proxy = self._proxies.get(worker)
        if proxy is None or (batch := proxy.batch) is None:
            return
        pending = [ref for ref, _ in batch.unresolved if ref._entry.status == PENDING]
        with contextlib.suppress(MeshError):  # zmesh was shut down, which `_advance` reports
            for ref in reversed(pending[1:]):  # the first is running, and others may start in the meantime
                batch.withdrawn.add(id(ref))
                internal.withdraw_call(ref)
        self._due.append(proxy)

    # Receiving.

    def wait(self, deadline: float) -> list[Report]:
        """See `Workers`."""
        due, self._due = self._due, []
        if self._arrivals is not None:
            try:
                due += self._arrivals.wait(monotonic() if due or self._reports else deadline)
            except MeshError:  # zmesh was shut down, which `_advance` reports
                due += self._busy()
        for proxy in dict.fromkeys(due):
            if proxy.batch is not None:
                self._advance(proxy, proxy.batch)
        reports, self._reports = self._reports, []
        return reports

    def _watch_entries(self, entries: list[Entry], proxy: WorkerProxy) -> None:
        assert self._arrivals is not None
        self._arrivals.watch(entries, proxy)

    def _advance(self, proxy: WorkerProxy, batch: Batch) -> None:
        """Resolve the calls of a batch that are ready, and report on it."""
        try:
            is_over = self._resolve_ready(proxy, batch) and not self._is_probing(proxy, batch)
        except MeshError as error:  # zmesh was shut down, most likely
            for _, call in batch.unresolved:
                call.future.set_exception(error)
            batch.is_alive, is_over = False, True
        returned, batch.returned = batch.returned, []
        if not is_over:
            if returned:
                self._reports.append(Report(proxy.worker, returned, None))
            return
        proxy.batch = None
        if batch.has_failed:
            proxy.failed()
        else:
            proxy.succeeded()
        if not batch.is_alive:
            del self._proxies[proxy.worker]
        elif proxy.is_leaking and self._settings.replaces_leaking:
            proxy.worker.retire()
        network_s = min(self._round_trips_s, default=0.0) if batch.is_timed else None
        self._reports.append(Report(proxy.worker, returned, batch.count, batch.is_alive, network_s, batch.broken))

    def _resolve_ready(self, proxy: WorkerProxy, batch: Batch) -> bool:
        """Resolve the calls whose values are on this host, and wait for the others. Return whether none are left."""
        if not batch.unresolved:
            return True
        batch.unresolved[0][0]._session.reactor.check_usable()
        if batch.transfer is not None and batch.transfer.status == PENDING:
            return False
        ready: list[tuple[ObjectRef[Any], Call]] = []
        pending: list[tuple[ObjectRef[Any], Call]] = []
        for pair in batch.unresolved:
            (pending if pair[0]._entry.status == PENDING else ready).append(pair)
        if ready and self._fetch([ref for ref, _ in ready], proxy, batch):
            return False
        batch.unresolved = pending
        if ready:
            self._outcomes.resolve(proxy, batch, ready)
        if pending:
            self._watch_entries([ref._entry for ref, _ in pending], proxy)
        return not pending

    def _fetch(self, refs: list[ObjectRef[Any]], proxy: WorkerProxy, batch: Batch) -> bool:
        """Start copying results to this host, so that no worker waits for another's. Return whether any are missing."""
        stored = [ref for ref in refs if ref._entry.status == STORED and id(ref) not in batch.fetched]
        if not stored:
            return False
        batch.fetched.update(map(id, stored))
        session = stored[0]._session
        with session.reactor.turn(poll=False):
            batch.transfer = session.core.locations.localize([ref._entry for ref in stored])
        if batch.transfer is not None:
            self._watch_entries([batch.transfer], proxy)
        return batch.transfer is not None

    def _is_probing(self, proxy: WorkerProxy, batch: Batch) -> bool:
        """On a remote client, measure the round trip to a worker whose batch is over. Return whether that goes on."""
        if proxy.probe is not None:
            ref, sent_s = proxy.probe
            ref._session.reactor.check_usable()
            if ref._entry.status == PENDING:
                return True
            proxy.probe = None
            with contextlib.suppress(MeshError):  # it has died
                api.get(ref)
                self._round_trips_s.append(monotonic() - sent_s)
            return False
        engine, session = self._engine(), get_current()
        if self._probes_left <= 0 or not batch.is_alive or not batch.count or session is None:
            return False
        if not session.information.get("relay") or engine is None or not engine.dispatcher.queue:
            return False
        self._probes_left -= 1
        batch.is_timed = False
        self._watch_entries([proxy.send_probe()._entry], proxy)
        return True
