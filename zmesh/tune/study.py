"""All trials of a search, and what happens to them next. No I/O, no clock, no threads: a test plays it by itself.

The driver of the search asks `take` for a trial when a slot is free, and tells `reported`, `ended`, `failed` and
`lost` what came of it.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from zmesh.exceptions import ConfigError, TuneError
from zmesh.runs.metrics import FLOAT_MAX, MISSING, keys, lookup, score
from zmesh.runs.settings import CheckpointConfig
from zmesh.tune.experiment import ERROR, OWN_KEYS, PAUSED, PENDING, RUNNING, TERMINATED, Trial
from zmesh.tune.reporting import Row
from zmesh.tune.schedulers import FIFOScheduler, TrialScheduler
from zmesh.tune.search.searcher import Searcher
from zmesh.tune.search.variants import draw, merged, parts
from zmesh.tune.stopper import Stopper

LOST_MAX = 5  # how often a trial is begun anew because its host has left; this is not counted as a failure of the trial


@dataclass(frozen=True)
class Rules:
    """What a study goes by.

    Attributes:
        searcher, scheduler, stopper: the first proposes configs, the others end trials.
        metric, mode: what is compared; None if nothing is. `infer` takes the only metric there is.
        goals: (metric, mode) of each, if there are several; `metric` and `mode` are None then.
        samples: how many configs to ask the searcher for; -1: until it has finished.
        total: how many there will be; None: unknown.
        concurrent: how many trials may run at a time; 0: as many as fit.
        max_failures: how often a failed trial is tried again; -1: without end.
        fail_fast: whether the first error ends the study.
        checkpoints: which of them are kept.
        space: what the searcher does not propose itself: constants, and functions of `sample_from`.
        parameters: paths of what is drawn in it.
        name_of, folder_of: make the name of a trial, and that of its folder; None: its ID behind that of the trainable.
    """

    searcher: Searcher
    scheduler: TrialScheduler = field(default_factory=FIFOScheduler)
    stopper: Stopper | None = None
    metric: str | None = None
    mode: str | None = None
    goals: tuple[tuple[str, str], ...] = ()
    infer: bool = False
    samples: int = -1
    total: int | None = None
    concurrent: int = 0
    max_failures: int = 0
    fail_fast: bool = False
    checkpoints: CheckpointConfig = field(default_factory=CheckpointConfig)
    space: dict[str, Any] = field(default_factory=dict)
    parameters: tuple[tuple[Any, ...], ...] = ()
    name_of: Callable[[Trial], str] | None = None
    folder_of: Callable[[Trial], str] | None = None


class Study:
    """The state of a search.

    Args:
        rules: what it goes by.
        name: the first part of each trial's ID.
        trainable: the name of what is tuned.
    """

    def __init__(self, rules: Rules, name: str, trainable: str = "") -> None:
        self.rules = rules
        self.metric = rules.metric
        self.trials: list[Trial] = []
        self.running: dict[str, Trial] = {}  # {ID: trial}, all that have been taken and not come back
        self.ended_count = 0
        self.exhausted = False  # no new config will come
        self.closing = False  # all trials are to end
        self._has_failed_fast = False  # ... because one has failed
        self._name, self._trainable = name, trainable
        self._folders: dict[str, Trial] = {}  # {name of a folder: its trial}, if users choose these names
        self._again: deque[Trial] = deque()  # that go on after a failure
        self._waiting: deque[Trial] = deque()  # that go on when all others had their turn
        self.odd = ""  # which trial was the first to report NaN or inf as metric
        self.dropped: list[Trial] = []  # trials that ended while they waited; the driver takes them away
        self._is_told = type(rules.scheduler) is not FIFOScheduler or rules.searcher.learns

    @property
    def goals(self) -> tuple[tuple[str, str], ...]:
        """What is compared: (metric, mode) of each goal, () if nothing is."""
        if self.metric is not None and self.rules.mode is not None:
            return ((self.metric, self.rules.mode),)
        return self.rules.goals

    def get_trials(self) -> list[Trial]:
        """Return all trials, for schedulers of users."""
        return self.trials

    @property
    def over(self) -> bool:
        """Whether nothing runs, and nothing will."""
        return not self.running and not self.has_more

    @property
    def has_more(self) -> bool:
        """Whether a trial may begin later on."""
        return not self.closing and self.has_waiting

    @property
    def has_waiting(self) -> bool:
        """Whether trials would run if there was room for them."""
        return not self.exhausted or bool(self._again or self._waiting)

    @property
    def is_free(self) -> bool:
        """Whether trials may be given out ahead, as no result changes what comes next."""
        return not (self.rules.searcher.learns or self.rules.stopper or self.rules.concurrent)

    def take(self) -> Trial | None:
        """Return the next trial to run, or None if there is none now."""
        if self.closing or 0 < self.rules.concurrent <= len(self.running):
            return None
        trial = self._again.popleft() if self._again else self._new()
        if trial is None and self._waiting:
            trial = self.rules.scheduler.choose_paused(self, tuple(self._waiting))
            if trial is not None:
                self._waiting.remove(trial)
        if trial is not None:
            trial.status = RUNNING
            trial.start = trial.reached
            trial.begun += (trial.start,)
            self.running[trial.trial_id] = trial
        return trial

    def _new(self) -> Trial | None:
        if self.exhausted or len(self.trials) == self.rules.samples:
            self.exhausted = True
            return None
        number = len(self.trials)
        trial_id = f"{self._name}_{number:05d}"
        config = self.rules.searcher.suggest(trial_id)
        if config == Searcher.FINISHED:
            self.exhausted = True
        if config is None or self.exhausted:
            return None
        if self.rules.space:
            config = draw(merged(self.rules.space, config), random.Random(number))
        trial = Trial(number, trial_id, f"{self._trainable}_{trial_id}".lstrip("_"), config, self._trainable)
        trial.parameters = self.rules.parameters
        self._call(trial)
        self.trials.append(trial)
        self.exhausted = len(self.trials) == self.rules.total
        self.rules.scheduler.on_trial_add(self, trial)
        return trial

    def _call(self, trial: Trial) -> None:
        """Give a trial the names that the user wants."""
        rules = self.rules
        if rules.name_of is not None:
            trial.name = str(rules.name_of(trial))
        if rules.folder_of is None:
            return
        trial.folder = str(rules.folder_of(trial))
        other = self._folders.setdefault(trial.folder, trial)
        if other is not trial or "/" in trial.folder or trial.folder in ("", ".", ".."):
            taken = "" if other is trial else f", which {other.trial_id} has"
            raise ConfigError(
                f"trial_dirname_creator must name a folder of its own for each trial, without /: it returned "
                f"{trial.folder!r}{taken}. trial.trial_id makes it unique"
            )

    def until(self, trial: Trial) -> float:
        """Return the number of the report at which a trial has to wait for a decision."""
        if self.rules.stopper is not None:
            return 0
        return self.rules.scheduler.next_report(trial, trial.rows[-1][0] if trial.start is None else trial.start[0])

    def reported(self, trial: Trial, rows: Iterable[Row]) -> str:
        """Note reports of a trial, and return CONTINUE, PAUSE or STOP.

        A trial whose report lacks the metric fails when it ends, which is now.
        """
        decision = TrialScheduler.CONTINUE
        for row in rows:
            if trial.error is not None:
                break
            trial.add(row)
            if row[4] is not None:
                trial.keep_best(self.rules.checkpoints)
            trial.error = self._mistake(row[3])
            if trial.error is not None:
                break
            if not self.odd and self.metric is not None and score(row[3].get(self.metric, 0), "max") == -inf:
                self.odd = f"{trial} has reported {self.metric}={row[3][self.metric]}"
            if self._is_told or self.rules.stopper is not None:
                decision = stronger(decision, self._decide(trial))
        return TrialScheduler.STOP if self.closing or trial.error is not None else decision

    def _decide(self, trial: Trial) -> str:
        result = trial.result(-1)
        self.rules.searcher.on_trial_result(trial.trial_id, result)
        decision = self.rules.scheduler.on_trial_result(self, trial, result)
        trial.pruned = decision == TrialScheduler.STOP and not self.rules.scheduler.has_all(result)
        stopper = self.rules.stopper
        if stopper is not None:
            if stopper(trial.trial_id, result):
                decision = TrialScheduler.STOP
            self.closing = self.closing or stopper.stop_all()
        return decision

    def _mistake(self, metrics: dict[str, Any]) -> TuneError | None:
        """Return what is wrong with a report, None if nothing is."""
        if self.metric is None and self.rules.infer:
            numbers = [key for key, value in metrics.items() if isinstance(value, int | float) and key != "done"]
            if not numbers:
                return TuneError(f"a trial must report a number, not {metrics!r:.80}")
            if len(numbers) > 1:
                raise ConfigError(f"say which metric counts, e.g. metric='loss': the trials report {keys(metrics)}")
            (self.metric,) = numbers
            self.rules.scheduler.set_search_properties(self.metric, self.rules.mode)
            self.rules.searcher.on_metric_found(self.metric)
        needed = [metric for metric, _ in self.rules.goals] if self.metric is None else [self.metric]
        needed.append(self.rules.scheduler.time_attr)
        return next((lack for metric in needed if (lack := _lack(metrics, metric)) is not None), None)

    def ended(self, trial: Trial) -> None:
        """Note that the function of a trial has returned, or was stopped."""
        if trial.error is not None:
            self._finish(trial, ERROR)
        elif trial.kept and trial.reached[0] > trial.rows[-1][0] and not self.closing:
            trial.undo_copy()  # with the state of a trial that is through, there was nothing left to do
            self._repeat(trial)
        else:
            self._finish(trial, TERMINATED)

    def stopped(self, trial: Trial) -> None:
        """Note that a trial was made to end. If the error of another was the reason, it is not finished."""
        if not self._has_failed_fast or trial.error is not None or trial.pruned:
            self.ended(trial)
            return
        del self.running[trial.trial_id]
        trial.status = PENDING
        self._again.append(trial)

    def paused(self, trial: Trial) -> None:
        """Note that a trial was stopped to go on later, from its checkpoint."""
        if trial.checkpoint is None:
            text = f"{type(self.rules.scheduler).__name__} pauses trials: report(..., checkpoint=) is needed by it"
            self.failed(trial, TuneError(f"{text}, at report {len(trial.rows)} of this one or before"), final=True)
            return
        del self.running[trial.trial_id]
        trial.status = PAUSED
        self._waiting.append(trial)

    def drop(self, trial: Trial) -> None:
        """End a trial that is paused."""
        self._waiting.remove(trial)
        trial.pruned = True
        self._finish(trial, TERMINATED)
        self.dropped.append(trial)

    def failed(self, trial: Trial, error: BaseException, *, final: bool = False) -> None:
        """Note an error of a trial: it is tried again from its last checkpoint, or ends."""
        trial.failures += 1
        tries = self.rules.max_failures
        if final or self.closing or 0 <= tries < trial.failures:
            trial.error = error
            self._finish(trial, ERROR)
            if self.rules.fail_fast:
                self.closing = self._has_failed_fast = True
        else:
            self._repeat(trial)

    def lost(self, trial: Trial, error: BaseException) -> None:
        """Note that the host of a trial has left: this is not the fault of the trial."""
        trial.losses += 1
        if trial.losses > LOST_MAX:
            self.failed(trial, error)
        else:
            self._repeat(trial)

    def lost_checkpoint(self, trial: Trial, error: BaseException) -> None:
        """Note that the hosts have left that had the checkpoint of a trial: it goes on from the last one on disk."""
        trial.undo_copy()
        for checkpoint, at in trial.checkpoints():
            checkpoint.release()
            if checkpoint.is_shared:
                trial.rows[at] = (*trial.rows[at][:4], None)
                trial.kept.remove(at)
        trial.checkpoint, trial.start = trial.rows[trial.kept[-1]][4] if trial.kept else None, None
        self.lost(trial, error)

    def untouched(self, trial: Trial) -> None:
        """Note that a trial was given out, but has not begun."""
        self._repeat(trial)

    def _repeat(self, trial: Trial) -> None:
        del self.running[trial.trial_id]
        self._queue(trial)

    def _queue(self, trial: Trial) -> None:
        """Have a trial go on from its last checkpoint."""
        trial.status = PENDING
        del trial.rows[trial.kept[-1] + 1 if trial.kept else 0 :]  # it reports the rest again
        trial.repeats = True
        self._again.append(trial)

    def resume(
        self, trials: list[Trial], *, finished: str = "skip", unfinished: str = "resume", errored: str = "skip"
    ) -> None:
        """Take over the trials of an earlier program, before the first `take`.

        Args:
            trials: as they were when it ended.
            finished, unfinished, errored: what becomes of these. "resume": they go on from their last checkpoint;
                "restart": from the beginning; "skip": they stay as they are.
        """
        rules = self.rules
        self.trials = trials
        self.exhausted = rules.total is not None and len(trials) >= rules.total
        self._folders = {trial.folder: trial for trial in trials} if rules.folder_of is not None else {}
        for trial in trials:
            trial.trainable_name, trial.parameters = self._trainable, rules.parameters
            trial.keep_best(rules.checkpoints)  # the earlier program may not have removed the others yet
            rules.scheduler.on_trial_add(self, trial)
        rows = [(trial.number, at, row) for trial in trials for at, row in enumerate(trial.rows)]
        reports = [(row[1], number, at) for number, at, row in rows if self._mistake(row[3]) is None]
        for _, number, at in sorted(reports) if self._is_told else ():
            rules.scheduler.on_trial_restored(self, trials[number], trials[number].result(at))
        for trial in trials:
            how = {ERROR: errored, TERMINATED: finished}.get(trial.status, unfinished)
            if how != "skip":
                if how == "restart":
                    trial.rows, trial.kept, trial.checkpoint, trial.former = [], [], None, []
                lost = next(parts(trial.config), None)
                if lost is not None:
                    name = "/".join(map(str, lost[0]))
                    raise ConfigError(f"{trial} cannot go on, as its value of {name} could not be saved: run it anew")
                trial.error, trial.failures = None, 0
                self._queue(trial)
                continue
            trial.status = ERROR if trial.error is not None else TERMINATED
            self.ended_count += 1
            if trial.rows and trial.error is None:
                rules.scheduler.on_trial_complete(self, trial, trial.last_result)
            rules.searcher.on_trial_restored(trial.trial_id, trial.config, trial.last_result, trial.error is not None)
        for trial in [one for one in self._again if one.checkpoint is not None and rules.scheduler.was_paused(one)]:
            self._again.remove(trial)
            trial.status = PAUSED
            self._waiting.append(trial)

    def _finish(self, trial: Trial, status: str) -> None:
        self.running.pop(trial.trial_id, None)  # a trial that was paused did not run
        trial.status = status
        trial.undo_copy()
        self.ended_count += 1
        result = trial.last_result if self._is_told else {}
        if result and status != ERROR:
            self.rules.scheduler.on_trial_complete(self, trial, result)
        else:
            self.rules.scheduler.on_trial_error(self, trial)
        self.rules.searcher.on_trial_complete(trial.trial_id, result or None, error=status == ERROR)

    def close(self) -> None:
        """Let no other trial begin, and end those that run at their next report."""
        self.closing = True

    def best(self) -> tuple[Trial, float] | None:
        """Return the trial whose last result is best, and its metric."""
        if self.metric is None or self.rules.mode is None:
            return None
        found = None
        top = -inf
        for trial in self.trials:
            value = lookup(trial.rows[-1][3], self.metric, None) if trial.rows else None
            if score(value, self.rules.mode) > top:
                found, top = trial, score(value, self.rules.mode)
        return None if found is None else (found, top if self.rules.mode == "max" else -top)

    def check(self) -> None:
        """Verify the tables."""
        for trial in self.trials:
            assert (trial.status == RUNNING) == (trial.trial_id in self.running)
            assert (trial.status == PENDING) == (trial in self._again)
            assert (trial.status == PAUSED) == (trial in self._waiting)
            assert (trial.status == ERROR) <= (trial.error is not None)
            assert [row[0] for row in trial.rows] == sorted(row[0] for row in trial.rows)
        assert not self.rules.concurrent or len(self.running) <= self.rules.concurrent


def _lack(metrics: dict[str, Any], metric: str) -> TuneError | None:
    """Return what is wrong with a report for this metric, None if nothing is."""
    if metric in OWN_KEYS:
        return None
    value = metrics.get(metric, MISSING)
    if value is MISSING:
        value = lookup(metrics, metric, MISSING)
    if value is MISSING:
        return TuneError(f"each report needs the metric {metric!r}; this one has {keys(metrics)}")
    if not isinstance(value, int | float):
        return TuneError(f"the metric {metric!r} must be a number, not {value!r:.80}")
    if type(value) is int and abs(value) > FLOAT_MAX:
        return TuneError(f"the metric {metric!r} is too large for a float: it has {value.bit_length():,} bits")
    return None


def stronger(one: str, other: str) -> str:
    """Return what counts if two decisions were made about a trial."""
    return max(one, other, key=_STRENGTH.index)


_STRENGTH = (TrialScheduler.CONTINUE, TrialScheduler.PAUSE, TrialScheduler.STOP)
