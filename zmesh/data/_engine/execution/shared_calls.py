"""Lets idle workers take over calls of a slow user function from the task that has their rows.

Only the calls move. The task still reads its piece, forms the batches, handles errors and builds the blocks, so its
output does not depend on who has helped. It offers chunks of its next calls as tasks of the lowest priority, and takes
each back unless a worker has it. It therefore never waits for a worker to become free.

Calls move only while they leave the function's variables unchanged. From the first chunk that changes them, the task
makes all calls itself, including later ones that were already made. If it has made that chunk ahead of its turn, it
first undoes the change. Continuing the stream of a global generator that was seeded on loading is such a change too.
If a change cannot be undone, or other steps may have seen it out of turn, the task raises `OutOfTurnError`.
"""

import bisect
import functools
import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from time import perf_counter
from typing import Any, cast

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine.base.allocators import size_of
from zmesh.data._engine.base.task_context import TaskContext, record_warning
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.execution.chunks import SAMPLE_S, Chunk, Report, StepMemory
from zmesh.data._engine.execution.outcomes import Outcome, OutOfTurnError, compacted, make_calls
from zmesh.data._engine.execution.read_ahead import BARRIER, Window
from zmesh.data._engine.execution.recorded_calls import RecordedCalls
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import ActorError, GetTimeoutError, SerializationError

# A call is worth moving if it takes longer than this, plus the time for its input and output at this rate.
CALL_MIN_S, BYTES_PER_S = 0.0005, 10e6
HALF_LIFE_S = 1.0  # of a sample's weight, in the run time of later calls
OFFERS_FIRST = 32  # the most chunks on offer at first. It doubles whenever workers have taken all
OFFERS_MAX = 2  # for each CPU
UNREAD_MAX = 1024  # further chunks that have finished, and wait for an earlier one
WINDOW_CHUNKS = 32  # a step reads ahead until it has this many chunks for each CPU
RECHECK_S = 0.25  # how soon a waiting task notices a chunk that is on offer again, because its helper has died
# A waiting task lends its CPU only once its helpers are this late. Their calls may wait for tasks that need it.
LEND_AFTER_S = 5.0

_local = threading.local()


class _Calls:
    """The calls of consecutive runs, numbered from 0."""

    def __init__(self, runs: list[GroupRun]) -> None:
        self.runs = runs
        *self._starts, self.count = itertools.accumulate((run.count for run in runs), initial=0)

    @functools.cached_property
    def input_bytes(self) -> float:
        """The mean size of a call's input."""
        return sum(size_of(run.table) for run in self.runs) / max(1, self.count)

    def slice(self, start: int, stop: int) -> list[GroupRun]:
        """Return the inputs of a range of calls."""
        indices = range(bisect.bisect_right(self._starts, start) - 1, bisect.bisect_left(self._starts, stop))
        return [self.runs[i].slice(max(0, start - self._starts[i]), stop - self._starts[i]) for i in indices]


@dataclass(slots=True, eq=False)
class _Offer:
    start: int
    stop: int
    ref: Any = None  # while a helper has it, or may take it
    outcomes: list[Outcome] | None = None
    nbytes: int = 0  # of the outcomes
    is_final: bool = False  # its calls have changed the variables in this process, so they cannot be repeated


class Sharer:
    """Measures the calls of one step in one task, and offers them to helpers while they are slow.

    Attributes:
        recorded: The calls that a rehearsal has made ahead of their turn.
        partial_batch: The step's input rows that wait for a batch to fill.
        wants_input: Helpers could take over calls for further input.
        local_calls: A number that grows whenever this has made calls ahead of their turn in this process.
    """

    def __init__(
        self,
        steps: Sequence[Any],
        index: int,
        task: TaskContext,
        helpers: Callable[[], Any],
        memory: StepMemory,
    ) -> None:
        self.memory, memory.undo = memory, None
        self._steps, self._index, self._task, self._helpers = steps, index, replace(task, recorded=None), helpers
        self.recorded, self.partial_batch = RecordedCalls(steps[index]), list[Any]()
        if stored := (task.recorded or {}).get(index):
            self.recorded.load(*stored)
        self.wants_input = self._is_replaying = self._is_finishing = False
        self._call_s = self._output_bytes = 0.0  # the latest estimates for one call
        self._recent_s = self._recent_calls = 0.0
        self._offers_max = 0
        self._is_off, self._needs_sample = task.calls_max == 1, False
        self._has_run_chunk = False
        self._output_tables = self.local_calls = 0
        self._first_reordered: int | None = None  # calls of the steps from this one on have overtaken later steps'
        # The current sample. The first call is left out, because it may load a model that helpers would load again.
        self._calls, self._sample_bytes, self._began_s, self._paused_s = -1, 0, 0.0, 0.0
        self._due_s = 0.0
        self._progressed_s = 0.0  # when a chunk was last offered or finished

    @property
    def call_s(self) -> float:
        """The latest estimate of a call's duration."""
        return self._call_s

    @property
    def window_calls(self) -> int:
        """How many calls keep all workers busy for a while."""
        return WINDOW_CHUNKS * self._workers() * self._chunk_calls()

    def outputs(self, tables: Iterable[Any]) -> Iterator[Any]:
        """Pass on the step's output. The time that later steps take does not count."""
        for table in tables:
            self._sample_bytes += 0 if self._is_replaying else size_of(table)
            self._output_tables += table is not BARRIER
            left_s = perf_counter()
            yield table
            self._skip(perf_counter() - left_s)

    def _skip(self, seconds: float) -> None:
        self._began_s += seconds
        self._paused_s += seconds
        self._due_s += seconds

    def with_outcomes(self, runs: Iterator[GroupRun]) -> Iterator[tuple[GroupRun, Iterator[Outcome | None]]]:
        """Yield each run with the outcomes of its calls. For None, the caller makes that call before it goes on."""
        for first in runs:
            calls = _Calls([] if first is BARRIER else [first])
            recorded = self.recorded.take(first) if calls.count else []
            self._is_replaying = bool(recorded)
            self._first_reordered = 0 if recorded else self._first_reordered
            if not calls.count or recorded or not self._check_demand(calls):
                others = self._each(_Calls(calls.slice(len(recorded), calls.count)) if recorded else calls)
                yield first, itertools.chain((None if one.is_abandoned else one for one in recorded), others)
            else:
                window = self._read_ahead(first, runs)
                outcomes = self._each(_Calls(window.runs))
                for run in window:
                    yield run, itertools.islice(outcomes, run.count)
                next(outcomes, None)  # it ends the sample
            if not self.recorded.entries:
                self.check_order()
                self._first_reordered = None

    def _read_ahead(self, first: GroupRun, runs: Iterator[GroupRun]) -> Window:
        earlier = sharers_of(self._steps[: self._index]).values()
        tables = sum(sharer._output_tables for sharer in earlier)
        window = Window(first, runs, self.window_calls, self._task.block_bytes, self._kept)
        if sum(sharer._output_tables for sharer in earlier) > tables:
            self._first_reordered = 0
            self.check_order()  # a later step may change the variable back
        return window

    def check_order(self) -> None:
        """Fail if two steps whose calls this has reordered share a variable that has changed."""
        if (first := self._first_reordered) is None:
            return
        sharers = {index: sharer for index, sharer in sharers_of(self._steps).items() if index >= first}
        changes = {index: sharer.memory.state.changes() for index, sharer in sharers.items() if len(sharers) > 1}
        for earlier, later in itertools.combinations(changes, 2):
            if earlier <= self._index <= later and changes[earlier] & changes[later]:
                raise OutOfTurnError

    def call_ahead(self, runs: list[GroupRun], first: int, is_full: Callable[[], bool]) -> Iterator[Outcome]:
        """Yield the outcomes of the calls from number `first` on, up to a fatal error or a change of state.

        Args:
            is_full: Returns whether to stop. The chunks on offer are still finished, so that no call is made in vain.
        """
        all_calls, step, own, was_off = _Calls(runs), self._steps[self._index], None, self._is_off
        calls, self._first_reordered = _Calls(all_calls.slice(first, all_calls.count)), 0
        for number, outcome in enumerate(self._each(calls)):
            if outcome is not None:
                own = None
            elif is_full() or self._is_off != was_off:
                break
            else:
                own = own or make_calls(step, calls.slice(number, calls.count), self._task)
                outcome = next(own)
                self.local_calls += 1
                self._sample_bytes += outcome.nbytes
            yield outcome
            if self._is_fatal(outcome):
                break
            self._is_finishing = is_full()
        self._is_finishing, self._paused_s = False, perf_counter()
        if calls.count:
            self._check_demand(calls)

    def _is_fatal(self, outcome: Outcome) -> bool:
        return outcome.error is not None and not self._steps[self._index].skips

    def _check_demand(self, calls: _Calls) -> bool:
        self.wants_input = self._may_offer(calls) and self._may_read_ahead()
        return self.wants_input

    def _may_read_ahead(self) -> bool:
        """Reading ahead changes the order of the calls of different steps, which matters if they share variables."""
        self._is_off = self.memory.state.has_changed(quickly=True)
        if self._is_off or self._needs_trial:
            return False
        sharers = sharers_of(self._steps)
        earlier = [sharer for index, sharer in sharers.items() if index < self._index]
        later = [sharer for index, sharer in sharers.items() if index > self._index]
        return not (earlier and any(map(Sharer.may_have_state, later)) and any(map(Sharer.may_have_state, earlier)))

    def may_have_state(self) -> bool:
        """Return whether the function's variables have changed, or any step has drawn from a seeded generator."""
        return self.memory.has_drawn() or self.memory.state.has_changed(quickly=True)

    @property
    def _needs_trial(self) -> bool:
        """Whether a chunk must first run here, to tell this step's draws from those of other steps and of a loader."""
        return not self._has_run_chunk and internal.is_any_seeded()

    def _kept(self, run: GroupRun) -> GroupRun:
        """Copy the output of an earlier function, which may reuse its arrays."""
        if not any(self._steps[index].shares_batches for index in range(self._index)):
            return run
        return GroupRun(blocks.copy(run.table, size_of(run.table)), run.places)

    def _workers(self) -> int:
        return int(self._helpers().capacity() or sum(internal.node_cpus().values()))

    def _chunk_calls(self) -> int:
        return max(1, int((SAMPLE_S + self.memory.extra_s) / max(self._call_s, 1e-6)))

    def _is_stateless(self) -> bool:
        """Return whether calls have left all variables unchanged. One that is newly watched needs another sample."""
        self._is_off = self.memory.state.has_changed()
        self._needs_sample = self._needs_sample or self.memory.state.extend()
        return not (self._is_off or self._needs_sample)

    def _each(self, calls: _Calls) -> Iterator[Outcome | None]:
        self._skip(perf_counter() - self._paused_s)
        count, done = calls.count, 0
        while done < count:
            # A helper's first call may take as long as the first in this process did.
            saved_s = (count - done - 1) * self._call_s
            is_worthwhile = saved_s > max(self.memory.extra_s, (self.memory.first_call_s or 0.0) - self._call_s)
            if (is_worthwhile or self._needs_trial) and self._may_offer(calls) and self._is_stateless():
                for outcome in self._share(calls, done):
                    done += 1
                    yield None if outcome.is_abandoned else outcome
                self._begin_sample()
                continue
            first = done
            for done in range(first + 1, count + 1):  # noqa: B007
                yield None
                if perf_counter() > self._due_s:
                    break
            self._count(done - first)
        self._paused_s = perf_counter()

    def _count(self, calls: int) -> None:
        self._calls += calls
        if (now := perf_counter()) > self._due_s:
            self._needs_sample = False
            if self._calls:
                self._estimate(now - self._began_s, self._calls)
                self._output_bytes = self._sample_bytes / self._calls or self._output_bytes
            elif self.memory.first_call_s is None:
                self.memory.first_call_s = now - self._began_s
                self.memory.end_first_call()
            self._begin_sample()

    def _estimate(self, seconds: float, calls: int) -> None:
        """Follow a rise at once, and a fall only with the mean, because slow calls may be scattered among fast ones."""
        weight = 0.5 ** (seconds / HALF_LIFE_S)
        self._recent_s, self._recent_calls = weight * self._recent_s + seconds, weight * self._recent_calls + calls
        self._call_s = max(seconds / calls, self._recent_s / self._recent_calls)

    def _begin_sample(self) -> None:
        self._calls, self._sample_bytes, self._began_s = 0, 0, perf_counter()
        self._due_s = self._began_s + SAMPLE_S

    def _may_offer(self, calls: _Calls) -> bool:
        return self._wants_help(calls) and self._helpers().capacity() != 0

    def _wants_help(self, calls: _Calls) -> bool:
        return not (self._is_off or self._is_finishing) and self._is_slow(calls)

    def _is_slow(self, calls: _Calls) -> bool:
        if self._call_s < CALL_MIN_S or self._output_bytes > self._task.block_bytes:
            return False
        nbytes = calls.input_bytes + self._output_bytes
        return self._call_s >= CALL_MIN_S + nbytes / BYTES_PER_S

    def _share(self, calls: _Calls, first: int) -> Iterator[Outcome]:
        """Yield the outcomes from call `first` on, until the end or until the calls are no longer slow."""
        count, offered, offers = calls.count, first, deque[_Offer]()
        self._offers_max = self._offers_max or min(OFFERS_FIRST, 2 * self._workers())
        # A later step gets the rows of a whole table at once, but batches one by one.
        if self._first_reordered is None and (self._steps[self._index].shares_batches or len(calls.runs) > 1):
            self._first_reordered = self._index
        try:
            while True:
                capacity = self._helpers().capacity()
                while offered < count and self._has_room(offers, capacity) and self._wants_help(calls):
                    offers.append(self._offer(offered, count))
                    offered = offers[-1].stop
                if not self._needs_trial:
                    self._submit(calls, offers, capacity)
                if not offers:
                    return
                if (outcomes := offers[0].outcomes) is not None:
                    offers.popleft()
                    yield from outcomes
                    continue
                by_ref = {offer.ref: offer for offer in offers if offer.ref is not None}
                if offers[0].ref is None and (self._is_off or self._needs_trial):
                    report = self._run_here(calls, offers, done := offers[0])
                elif ready := self._wait([*by_ref], 0):
                    report = self._receive(calls, offers, done := by_ref[ready[0]])
                elif own := self._take_back(offers):
                    report = self._run_here(calls, offers, done := own)
                elif offered < count and self._offers_max < OFFERS_MAX * self._workers():
                    self._offers_max *= 2
                    continue
                else:
                    self._wait([*by_ref], RECHECK_S)
                    continue
                self._record(done, report)
                if report.has_changed_state:
                    self._is_off = True
                    _withdraw(offer for offer in offers if offer.start >= done.start and not offer.is_final)
                if done.outcomes is not None:
                    self._offer_remainder(offers, done)
        finally:
            _withdraw(offers)

    def _take_back(self, offers: deque[_Offer]) -> _Offer | None:
        """Return the first offer that no helper has, unless its calls would exceed the limit on concurrency."""
        for offer in itertools.islice(offers, 1 if self.memory.state.has_iterator else None):
            if offer.ref is not None:
                if self._helpers().take_back(offer.ref):
                    return offer
            elif offer.outcomes is None and not (self._task.calls_max or self._is_off):
                return offer
        return None

    def _wait(self, refs: list[Any], timeout: float) -> list[Any]:
        is_late = timeout and perf_counter() > self._progressed_s + 2 * self._call_s + LEND_AFTER_S
        with nullcontext() if is_late else internal.keeping_cpu():
            return api.wait(refs, timeout=timeout, fetch_local=False)[0] if refs else []

    def _has_room(self, offers: deque[_Offer], capacity: int | None) -> bool:
        """Return whether to offer another chunk. The output of unread ones is outside the execution's memory budget."""
        chunk_bytes = self._output_bytes * self._chunk_calls()
        unfinished = sum(offer.outcomes is None for offer in offers)
        nbytes = unfinished * chunk_bytes + sum(offer.nbytes for offer in offers)
        fits = len(offers) < 2 or nbytes < self._task.max_bytes
        # More actors may be lent at any time. Each is kept busy, and so is this one.
        offers_max = max(self._offers_max, (capacity or 0) + 1)
        return capacity != 0 and fits and unfinished < offers_max and len(offers) - unfinished < UNREAD_MAX

    def _offer_remainder(self, offers: deque[_Offer], done: _Offer) -> None:
        """Offer the calls that a chunk has not made because it overran. None follow an error that ends the task."""
        assert done.outcomes is not None
        start, stop = done.start + len(done.outcomes), done.stop
        if start < stop and not self._is_fatal(done.outcomes[-1]):
            position, done.stop = offers.index(done), start
            while start < stop:
                position += 1
                offers.insert(position, offer := self._offer(start, stop))
                start = offer.stop

    def _chunk(self, calls: _Calls, offer: _Offer) -> Chunk:
        return Chunk(self._index, calls.slice(offer.start, offer.stop), self._task)

    def _offer(self, start: int, stop: int) -> _Offer:
        return _Offer(start, min(stop, start + self._chunk_calls()))

    def _submit(self, calls: _Calls, offers: deque[_Offer], capacity: int | None) -> None:
        """Make further offers available to helpers, as many as may run at once."""
        waiting = [offer for offer in offers if offer.ref is None and offer.outcomes is None and not self._is_off]
        in_flight = sum(offer.ref is not None for offer in offers)
        if capacity is not None:
            waiting = waiting[1:][: max(0, capacity - in_flight)]  # actors give nothing back, so one is left over
        elif self._task.calls_max:
            del waiting[self._task.calls_max - in_flight :]
        for offer in waiting:
            chunk = self._chunk(calls, offer)
            inputs = [*map(compacted, chunk.inputs)]
            offer.ref, _ = self._helpers().submit(chunk._replace(inputs=inputs), self._task)
            self._progressed_s = perf_counter()

    def _run_here(self, calls: _Calls, offers: deque[_Offer], offer: _Offer, part: _Offer | None = None) -> Report:
        """Make the calls of an offer, or of a part of it."""
        if any(other.is_final and other.start > offer.start for other in offers):
            raise OutOfTurnError
        undo = None if offer is offers[0] else self.memory.state.prepare_undo()
        report = self._chunk(calls, part or offer).run(self._steps, self.memory, is_helper=False)
        self.local_calls += 1
        offer.is_final = report.has_changed_state and not (undo and undo())
        return report

    def _receive(self, calls: _Calls, offers: deque[_Offer], offer: _Offer) -> Report:
        try:
            report = _fetch(offer.ref)
        except ActorError:
            return self._run_here(calls, offers, offer)
        except SerializationError:  # the function returns something that can be converted, but not pickled
            self._is_off = True
            return self._run_here(calls, offers, offer)
        # Unless calls seed the generators again, a helper's first call must end where loading has ended here.
        if report.loaded not in (None, self.memory.loaded) and internal.seeded_states() == self.memory.loaded:
            return report._replace(has_changed_state=True)
        if report.has_changed_state or report.failure in (None, internal.node_info().id):
            return report
        # Another host may lack a file or package, so a call that has failed there is repeated here.
        index = offer.start + len(report.outcomes) - 1
        repeated = self._run_here(calls, offers, offer, _Offer(index, index + 1))
        report.outcomes[-1:], report.warnings[:] = repeated.outcomes, report.warnings + repeated.warnings
        return report._replace(has_changed_state=repeated.has_changed_state)

    def _record(self, offer: _Offer, report: Report) -> None:
        offer.ref, offer.outcomes, self._progressed_s = None, report.outcomes, perf_counter()
        offer.nbytes, self._has_run_chunk = report.nbytes, True
        if report.outcomes[-1].error is None and report.failure is None:  # a failure may be quick
            self._estimate(report.seconds, len(report.outcomes))
            self._output_bytes = report.nbytes / len(report.outcomes)
        if report.outcomes[-1].is_abandoned or report.outcomes[-1].remainder:
            self._output_bytes = self._task.max_bytes + 1
        for warning in report.warnings:
            record_warning(*warning)


def _fetch(ref: Any) -> Report:
    with suppress(GetTimeoutError), internal.keeping_cpu():
        return cast(Report, api.get(ref, timeout=LEND_AFTER_S))
    return cast(Report, api.get(ref))  # it may have to be recomputed, on this CPU


def _withdraw(offers: Iterable[_Offer]) -> None:
    """Cancel these offers, and discard their outcomes."""
    for offer in offers:
        if offer.ref is not None:
            api.cancel(offer.ref)
        offer.ref = offer.outcomes = None


@contextmanager
def sharing_calls(
    steps: Sequence[Any], task: TaskContext, create_helpers: Callable[[], Any], memories: dict[int, StepMemory]
) -> Iterator[None]:
    """Within this block, the user functions of the steps that have a memory may get help."""
    helpers, outer = functools.cache(create_helpers), getattr(_local, "sharers", {})
    _local.sharers = {id(steps[index]): Sharer(steps, index, task, helpers, memories[index]) for index in memories}
    try:
        yield
    except Exception:
        for sharer in sharers_of(steps).values():  # a call out of turn may have failed only because of that
            sharer.check_order()
        raise
    finally:
        _local.sharers = outer


def sharer_of(step: Any) -> Sharer | None:
    """Return the sharer of a step that this thread is running, if its calls may move."""
    sharer: Sharer | None = getattr(_local, "sharers", {}).get(id(step))
    return sharer


def sharers_of(steps: Sequence[Any]) -> dict[int, Sharer]:
    """Return the sharers of those steps that have one, by index."""
    return {index: sharer for index, step in enumerate(steps) if (sharer := sharer_of(step))}


def store_recorded(steps: Sequence[Any]) -> dict[int, tuple[Any, int, bool]]:
    """Return `TaskResult.recorded`."""
    sharers = {index: sharer for index, sharer in sharers_of(steps).items() if sharer.recorded.entries}
    for sharer in sharers.values():
        sharer.check_order()
    return {index: stored for index, sharer in sharers.items() if (stored := sharer.recorded.store())}


def with_outcomes(step: Any, runs: Iterable[GroupRun]) -> Iterator[tuple[GroupRun, Iterator[Outcome | None]]]:
    """Like `Sharer.with_outcomes`, also for a step whose calls cannot move."""
    if (sharer := sharer_of(step)) is not None:
        return sharer.with_outcomes(iter(runs))
    return ((run, itertools.repeat(None, run.count)) for run in runs)
