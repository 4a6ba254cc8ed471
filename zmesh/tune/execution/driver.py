"""Does what a study says: gives trials to slots, and tells it what came of them. It runs in the caller of `fit`."""

import logging
import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Any

from zmesh import api, cluster
from zmesh.actor import kill
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    ObjectLostError,
    PlacementGroupUnschedulableError,
    TaskUnschedulableError,
)
from zmesh.object_ref import ObjectRef
from zmesh.remote_function import remote
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.interrupt import HeldBack
from zmesh.runs.spares import drop
from zmesh.tune.callback import Callback
from zmesh.tune.execution import resources
from zmesh.tune.execution.slots import FAILED, STOPPED, Slot, mark_of
from zmesh.tune.experiment import ERROR, PENDING, TERMINATED, Trial
from zmesh.tune.logger import LoggerCallback
from zmesh.tune.progress import Progress
from zmesh.tune.record.study_file import Record
from zmesh.tune.reporting import IDLE, PAUSED, SPENT, Given, Row
from zmesh.tune.schedulers import TrialScheduler
from zmesh.tune.search.searcher import state_of, with_own_state
from zmesh.tune.study import Study, stronger
from zmesh.tune.trainables import Prepared
from zmesh.util.placement_group import PlacementGroup, remove_placement_group

WAIT_S = 0.5  # the longest sleep: then it looks for new hosts, and at the clock
GRACE_S = 10.0  # when the search ends, a trial that does not report has so long until its process is killed
STOP_S = 5.0  # after Ctrl-C or an error of the search, `finally` blocks of trials have so long
FALSE_STARTS_MAX = 5  # processes that may die before they can run a trial
SAVE_S = 1.0  # reports of running trials are written this often
BUNCH_MAX = 256  # trials that a slot gets at once, if they are short and no decision falls between them
BUNCH_S = 0.02  # ... and if they take no longer than this together; a trial that ends is written within this time
STARTING_MAX = 2  # if each trial has its own resources: processes that start or wait for theirs

_NO_ROOM = TaskUnschedulableError, PlacementGroupUnschedulableError

_log = logging.getLogger("zmesh.tune")


@dataclass(eq=False)
class Place:
    """A slot as the driver sees it.

    Attributes:
        actor: its handle.
        group: the placement group in which it is, if there is one.
        where: facts about its process; None until it has started.
        trials: {ID: trial} that it was given and that have not ended, in order.
        begun_from: their checkpoints, which stay as long as a trial may read them.
        size: how many it gets next.
        worked_s: how long those took that have ended. On a busy machine it is far less than the wait for them.
        told: the decision about the running trial. It may report once more before it hears of it.
    """

    actor: Any
    group: PlacementGroup | None = None
    where: dict[str, Any] | None = None
    trials: dict[str, Trial] = field(default_factory=dict)
    begun_from: list[Checkpoint | None] = field(default_factory=list)
    size: int = 1
    worked_s: float = 0.0
    told: str = TrialScheduler.CONTINUE

    def end(self) -> None:
        """Kill the process, and give back what it has booked."""
        kill(self.actor)
        if self.group is not None:
            remove_placement_group(self.group)


class Driver:
    """The loop of a search.

    Args:
        trainable: what is tuned.
        study: its state.
        stop: {metric: value at which a trial ends}.
        budget_s: seconds for all trials together, from the first on.
        reuse: whether a process runs one trial after the other; None: unless trials use GPUs.
        log_files: of each trial, for stdout and stderr; () if there are none.
        record: where all is noted; each trial works in a folder of its own beside it.
    """

    def __init__(
        self,
        trainable: Prepared,
        study: Study,
        *,
        stop: dict[str, float],
        budget_s: float,
        reuse: bool | None,
        log_files: tuple[str, ...],
        record: Record,
        callbacks: list[Callback],
        progress: Progress,
    ) -> None:
        self._study, self._trainable = study, trainable
        self._budget_s, self._total, self._record = budget_s, study.rules.total, record
        self._callbacks, self._progress = callbacks, progress
        # {resource: amount} of a trial; {}: each has its own
        self._needs = trainable.needs or resources.amounts(trainable.resources)
        self._varies = callable(trainable.resources)
        self._reuse = not self._varies and (not self._needs.get("GPU") if reuse is None else reuse)
        self._is_free = study.is_free and self._reuse  # until a trial waits, or a process dies
        self._slot, self._more = remote(_slot_for(trainable)), trainable.resources
        if isinstance(self._more, dict):  # only once, as each copy of the class is pickled anew
            self._slot, self._more = self._slot.options(**self._more), {}
        me = socket.gethostname(), os.getpid()
        renews = self._reuse and not reuse  # as if each trial had a new process
        stays = os.environ.get("RAY_CHDIR_TO_TRIAL_DIR") == "0"
        keeps = study.rules.checkpoints
        self._arguments = trainable.parameters, stop, me, record.folder, log_files, keeps, stays, renews
        self._calls: dict[ObjectRef[Any], Place] = {}  # {what the slot is doing: slot}
        self._idle: list[Place] = []
        self._looked_at = -inf  # when it last asked how many slots fit, by time.monotonic()
        self._fits = 1
        self._addresses: dict[str, str] = {}  # {node: its IP address}
        self._deadline = inf
        self._ends_at = inf  # when what still runs is killed
        self._unsaved: dict[str, Trial] = {}  # {ID: trial} with news that are not in the record
        self._recorded: dict[str, Any] = {}  # {ID: checkpoints in the record}, which stay until it has others
        self._saved_at = -inf  # by time.monotonic()
        self._is_urgent = False  # some of these have begun or ended, and are written soon
        self._finished: list[Trial] = []  # trials that have ended, and whose checkpoints are to be written
        self._dropped: list[str] = []  # copies of checkpoints that nobody needs, and that are still there
        self._searcher = with_own_state(study.rules.searcher)
        self._searcher_at = -inf  # when it may be saved again, by time.monotonic()
        self._round = 0
        self._false_starts = 0
        self._has_warned = False  # of a metric that is not finite

    def run(self) -> None:
        """Run until the study is over.

        Raises:
            TaskUnschedulableError: no host has the resources of a trial.
            PlacementGroupUnschedulableError: the mesh has no room for the ranks of a trainer.
            ActorDiedError: no process can begin to run trials.
        """
        ctrl_c = HeldBack()
        with ctrl_c.holding():
            self._run(ctrl_c)
        self._progress.show(self._study, last=True)
        self._tell("on_experiment_end")

    def _run(self, ctrl_c: HeldBack) -> None:
        try:
            while not self._study.over:
                ctrl_c.release()
                self._round += 1
                self._tell("on_step_begin", iteration=self._round)
                self._add_slots()
                self._give()
                self._end_dropped()
                self._write_checkpoints()
                if self._unsaved and time.monotonic() - self._saved_at > (BUNCH_S if self._is_urgent else SAVE_S):
                    self._save()
                self._progress.show(self._study)
                self._hear()
                self._keep_time()
                self._record.tend()
                self._tell("on_step_end", iteration=self._round)
        except BaseException:
            self._progress.leave()
            self._stop()
            raise
        finally:
            self._finished += [trial for trial in self._study.trials if trial.kept and not trial.is_finished()]
            self._write_checkpoints()
            self._searcher_at = -inf
            self._save()
            self._study.close()
            for place in {*self._calls.values(), *self._idle}:
                place.end()

    def _stop(self) -> None:
        """End the trials that run, so that their `finally` blocks do; another Ctrl-C ends the wait."""
        stops = [place.actor.stop.remote() for place in self._calls.values() if place.where is not None]
        if stops:
            with suppress(KeyboardInterrupt):
                api.wait(stops, num_returns=len(stops), timeout=STOP_S)

    def _add_slots(self) -> None:
        """Start as many processes as fit, and as there are trials for."""
        if self._varies:
            self._add_slots_for_trials()
            return
        now = time.monotonic()
        if now - self._looked_at > WAIT_S:
            self._looked_at, self._fits = now, self._count_fits()
        most = min(self._fits, self._left(), self._study.rules.concurrent or self._fits)
        while self._study.has_more and len(self._calls) + len(self._idle) < most:
            self._start(self._more)

    def _add_slots_for_trials(self) -> None:
        """Start a process for each next trial, until some wait for their resources."""
        while sum(place.where is None for place in self._calls.values()) < STARTING_MAX:
            trial = self._study.take()
            if trial is None:
                return
            try:
                needs = resources.resources_of(self._trainable.resources(trial.config))  # type: ignore[operator]
                self._start(needs).trials = {trial.trial_id: trial}
            except Exception as error:  # user code
                self._refuse(trial, error)

    def _refuse(self, trial: Trial, error: Exception) -> None:
        """End a trial for which there can be no process."""
        self._study.failed(trial, error, final=True)
        self._tell_end(trial)
        self._record.save([trial], self._study.goals)

    def _start(self, needs: resources.Resources) -> Place:
        place = Place(*resources.start(self._slot, needs, (*self._arguments, self._replicas)))
        self._calls[place.actor.where.remote()] = place
        return place

    @property
    def _replicas(self) -> int:
        """How many hosts have a copy of each checkpoint."""
        return min(2, self._record.hosts)

    def _left(self) -> float:
        """Return how many trials have not ended."""
        return inf if self._total is None else max(1, self._total - self._study.ended_count)

    def _count_fits(self) -> int:
        there = self._look()
        needs = [(name, amount) for name, amount in self._needs.items() if amount]
        if not needs:  # any number would fit, and each is a process
            return self._study.rules.concurrent or max(1, int(sum(one.get("CPU", 0) for one in there)))
        return max(1, int(min(sum(one.get(name, 0) for one in there) / amount for name, amount in needs)))

    def _look(self) -> list[dict[str, float]]:
        """Return what each node has, and note where it is."""
        nodes = cluster.nodes()
        self._addresses = {one["NodeID"]: one["NodeManagerAddress"] for one in nodes}
        return [one["Resources"] for one in nodes]

    def _give(self) -> None:
        """Give trials to slots that have none."""
        waiting = self._idle
        self._idle = []
        for place in waiting:
            size = place.size if self._is_free else 1
            if size > 1 and self._total is not None:  # the last ones are shared out
                size = min(size, ceil(self._left() / (2 * len(waiting) + 2 * len(self._calls))))
            trials: list[Trial] = []
            while len(trials) < size and (trial := self._study.take()) is not None:
                trials.append(trial)
            if not trials and self._study.has_more:
                self._idle.append(place)
                continue
            if not trials:
                place.end()  # tasks of the last trials can use its CPU
                continue
            self._begin(place, trials)

    def _begin(self, place: Place, trials: list[Trial]) -> None:
        for trial in trials:
            trial.where = place.where or {}
            trial.local_path = os.path.join(self._record.folder, trial.folder)
            self._tell("on_trial_start", trial)
            if trial.checkpoint is not None:
                self._tell("on_trial_restore", trial)
        place.trials = {trial.trial_id: trial for trial in trials}
        place.begun_from = [trial.checkpoint for trial in trials]
        self._unsaved |= place.trials
        self._is_urgent = True
        place.worked_s = 0.0
        if self._deadline == inf:
            self._deadline = time.monotonic() + self._budget_s
        is_here = self._replicas == 1 and (place.where or {}).get("hostname") == socket.gethostname()
        given = [tuple(self._given(trial, is_here=is_here)) for trial in trials]
        self._calls[place.actor.begin.remote(given, self._deadline - time.monotonic())] = place

    def _given(self, trial: Trial, *, is_here: bool) -> Given:
        until = self._study.until(trial)
        checkpoint = trial.checkpoint
        if checkpoint is not None and not (checkpoint.is_lent and is_here):
            checkpoint = checkpoint.shared(self._replicas)
        return Given(trial.trial_id, trial.name, trial.config, trial.local_path, until, *trial.reached, checkpoint)

    def _hear(self) -> None:
        """Wait for slots, and tell the study what they say."""
        if not self._calls:
            time.sleep(0.01)  # a searcher wants to wait, though nothing runs
            return
        refs = list(self._calls)
        ready, _ = api.wait(refs, num_returns=1, timeout=0.0 if self._is_urgent else WAIT_S)
        if not ready and self._is_urgent:
            self._save()  # while the slots work
        for ref in ready:
            self._answered(self._calls[ref], ref)
            del self._calls[ref]

    def _answered(self, place: Place, ref: ObjectRef[Any]) -> None:
        try:
            answer = api.get(ref)
        except Exception as error:  # a report that cannot be pickled also costs its process
            place.end()
            if place.where is None and not isinstance(error, ActorError):
                if not (self._varies and isinstance(error, _NO_ROOM)):
                    raise  # no host can run trials
                for trial in place.trials.values():
                    self._refuse(trial, error)
                return
            self._died(place, error)
            return
        if place.where is not None:
            self._heard(place, *answer)
            return
        node, facts = answer
        if node not in self._addresses:
            self._look()
        place.where = facts | {"node_ip": self._addresses.get(node, "")}
        if place.trials:
            self._begin(place, list(place.trials.values()))
        else:
            self._idle.append(place)

    def _heard(self, place: Place, events: list[tuple[str, list[Row], str | None]], state: str) -> None:
        study = self._study
        decision, current = TrialScheduler.CONTINUE, None
        for trial_id, rows, end in events:
            trial = place.trials[trial_id]
            for row in rows:
                if row[4] is not None:
                    row[4].own(self._dropped.append)
            news = self._told(trial, rows) if self._callbacks else rows
            decision, current = stronger(place.told, study.reported(trial, news)), trial
            if end is not None:
                del place.trials[trial_id]
                place.worked_s += trial.rows[-1][2] if trial.rows else BUNCH_S
                self._ended(place, trial, end)
                self._is_urgent = True
                decision, current = TrialScheduler.CONTINUE, None
            if trial.is_finished() and trial.kept:
                self._finished.append(trial)
                continue
            self._record.keep_checkpoints(trial, last=trial.is_finished())
            self._unsaved[trial_id] = trial
        if study.odd and not self._has_warned:
            self._has_warned = True
            self._progress.hide()
            _log.warning("%s: such values count as the worst", study.odd)
        if state in (IDLE, SPENT):
            self._free(place, is_spent=state == SPENT)
            return
        answer: tuple[Any, ...] = ()
        if current is not None and (state == PAUSED or decision != TrialScheduler.CONTINUE):
            self._is_free = False
            place.told = decision
            goes_on = decision == TrialScheduler.CONTINUE
            answer = current.trial_id, study.until(current) if goes_on else None
        self._calls[place.actor.advance.remote(*answer)] = place

    def _told(self, trial: Trial, rows: list[Row]) -> Iterator[Row]:
        """Yield reports. Callbacks hear of each before the next one is taken, so they see the trial as it was then."""
        for row in rows:
            is_amended = bool(trial.rows) and trial.rows[-1][:2] == row[:2]
            yield row
            if not is_amended:
                self._tell("on_trial_result", trial, result=trial.last_result)
            if row[4] is not None:
                self._tell("on_trial_save", trial)
                self._tell("on_checkpoint", trial, checkpoint=row[4])

    def _write_checkpoints(self) -> None:
        """Write those of trials that have ended, and remove others. The slots have work now, as this may take long."""
        for trial in self._finished:
            self._record.keep_checkpoints(trial, last=True)
            self._unsaved[trial.trial_id] = trial
            self._is_urgent = True
        self._finished.clear()
        while self._dropped:
            drop(self._dropped.pop())

    def _save(self) -> None:
        self._record.save(self._unsaved.values(), self._study.goals)
        self._save_searcher()
        self._recorded |= {one: trial.checkpoints() for one, trial in self._unsaved.items() if trial.kept}
        self._unsaved.clear()
        self._is_urgent = False
        self._saved_at = time.monotonic()

    def _save_searcher(self) -> None:
        """Note what a searcher of the program knows, in a tenth of the time at most."""
        began = time.monotonic()
        if self._searcher is None or began < self._searcher_at:
            return
        try:
            self._record.note(searcher=state_of(self._searcher))
        except Exception as error:  # user code
            self._searcher = None
            _log.warning("if the search is interrupted, its searcher will begin anew: save() has raised %r", error)
        self._searcher_at = began + 10 * (time.monotonic() - began)

    def _end_dropped(self) -> None:
        """See to trials that ended while they were paused."""
        for trial in self._study.dropped:
            self._tell_end(trial)
        self._finished += self._study.dropped
        self._study.dropped.clear()

    def _ended(self, place: Place, trial: Trial, end: str) -> None:
        study = self._study
        if end == FAILED:
            try:
                api.get(place.actor.error.remote(trial.trial_id))
            except Exception as error:  # an error of zmesh comes as itself
                is_too_large = isinstance(error, PlacementGroupUnschedulableError) and bool(self._trainable.needs)
                if is_too_large and "scaling_config" not in trial.config:  # so are all others
                    raise
                if isinstance(error, ObjectLostError) and trial.checkpoint is not None and trial.checkpoint.is_shared:
                    study.lost_checkpoint(trial, error)
                else:
                    study.failed(trial, trial.error or error)
        elif place.told == TrialScheduler.PAUSE and end == STOPPED:
            study.paused(trial)
        elif end == STOPPED:
            study.stopped(trial)
        else:
            study.ended(trial)
        place.told = TrialScheduler.CONTINUE
        self._tell_end(trial)

    def _tell_end(self, trial: Trial) -> None:
        if trial.status == ERROR:
            self._tell("on_trial_error", trial)
        elif trial.status == TERMINATED:
            self._tell("on_trial_complete", trial)
        elif trial.status == PENDING and trial.failures:
            self._tell("on_trial_recover", trial)

    def _free(self, place: Place, *, is_spent: bool) -> None:
        """The slot has nothing left to do."""
        for trial in place.trials.values():  # they have not begun
            self._study.untouched(trial)
        place.trials = {}
        if is_spent or not self._reuse:
            place.end()
            return
        if place.worked_s < BUNCH_S:
            place.size = min(2 * place.size, BUNCH_MAX)
        elif place.size > 1:
            place.size //= 2
        self._idle.append(place)

    def _died(self, place: Place, error: Exception) -> None:
        """A process has died. If it does not say which of its trials ran, each is tried by itself."""
        trials = list(place.trials.values())
        if place.where is None:
            self._false_starts += not self._study.closing
            if getattr(error, "actor_init_failed", False) or self._false_starts > FALSE_STARTS_MAX:
                raise error
            for trial in trials:
                self._study.untouched(trial)
            return
        ran = trials[0] if len(trials) == 1 else place.trials.get(mark_of(self._record.folder, place.where))
        self._is_free = self._is_free and ran is not None
        place.trials = {}
        for trial in trials:
            if self._study.closing:
                self._study.stopped(trial)
            elif trial is not ran:
                self._study.untouched(trial)
            elif isinstance(error, ActorDiedError) and error.exit_code is None and error.signal_name is None:
                self._study.lost(trial, error)
            else:
                self._study.failed(trial, error)
            self._tell_end(trial)
        self._finished += [trial for trial in trials if trial.kept and trial.is_finished()]
        self._record.save(trials, self._study.goals)

    def _keep_time(self) -> None:
        """End trials when the time of the search is over, or it is to end for another reason."""
        now = time.monotonic()
        stopper = self._study.rules.stopper
        if now >= self._deadline or (stopper is not None and stopper.stop_all()):
            self._study.close()
        if self._study.closing and self._ends_at == inf:
            self._ends_at = now + (0 if self._study.rules.fail_fast else GRACE_S)
        if now >= self._ends_at:
            for place in self._calls.values():
                kill(place.actor)  # `_hear` sees to the rest

    def _tell(self, name: str, trial: Trial | None = None, **facts: Any) -> None:
        if trial is not None:
            facts |= {"iteration": self._round, "trial": trial}
        for callback in tuple(self._callbacks):
            if not isinstance(callback, LoggerCallback):  # these write to files
                self._progress.hide()
            try:
                getattr(callback, name)(trials=self._study.trials, **facts)
            except Exception as error:
                if not isinstance(callback, LoggerCallback):
                    raise
                self._callbacks.remove(callback)  # what it writes is not worth the search
                _log.warning("%s is switched off, as it failed: %r", type(callback).__name__, error)


def _slot_for(trainable: Prepared) -> type[Slot]:
    """Return the class of the actors: with the function in the class, a test's patches and lists are shared with it."""

    class TrialSlot(Slot):
        __preload__ = (Slot.__module__, *trainable.classes)  # each host imports it once, for all workers
        function = staticmethod(trainable.function)

    TrialSlot.__name__ = TrialSlot.__qualname__ = trainable.__name__  # stands before each line that a trial prints
    return TrialSlot
