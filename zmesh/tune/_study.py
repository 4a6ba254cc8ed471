"""The state machine of an experiment: its trials, and what happens to them next. It uses no I/O, clock or threads.

The controller calls `next_trial` when a slot is free, and reports what happened through the `on_*` methods. Tests drive
it directly.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from zmesh._base.log import warn
from zmesh._runs.metrics import FLOAT_MAX, MISSING, keys, lookup, score
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import ConfigError, TuneError
from zmesh.tune._execution.session import Row, checkpoint_of, iteration_of, metrics_of, timestamp_of, with_checkpoint
from zmesh.tune.experiment import AUTO_RESULT_KEYS, ERROR, PAUSED, PENDING, RUNNING, TERMINATED, Trial
from zmesh.tune.schedulers import FIFOScheduler, TrialScheduler
from zmesh.tune.search._variants import draw, merged, parts
from zmesh.tune.search.searcher import Searcher, for_searcher
from zmesh.tune.stopper import Stopper

MAX_HOST_LOSSES = 5  # restarts of a trial after host failures; these do not count as trial failures
_SEEN_STUDY_ATTRIBUTE = "_zmesh_study"  # set on a stopper, to the name of the study whose results it has received

_DECISIONS_BY_PRECEDENCE = (TrialScheduler.CONTINUE, TrialScheduler.PAUSE, TrialScheduler.STOP)


class _StoredReport(NamedTuple):
    """The position of a report in a restored study. These sort in chronological order."""

    timestamp: float
    trial_number: int
    row_index: int


@dataclass(frozen=True)
class StudyConfig:
    """The configuration of a study.

    Attributes:
        searcher: Proposes configs.
        scheduler, stopper: Stop or pause trials.
        limits: {metric: value at which a trial stops itself}.
        metric, mode: The objective, or None.
        goals: The (metric, mode) of each objective if there are several. `metric` and `mode` are then None.
        infer: Use the only reported number as the metric.
        samples: The number of configs to request from the searcher, or -1 to continue until it is finished.
        total: The expected number of trials, or None if unknown.
        concurrent: The maximum number of concurrent trials, or 0 for as many as fit.
        max_failures: The number of retries of a failed trial, or -1 for no limit.
        max_losses: See `FailureConfig.max_preemption_failures`.
        fail_fast: Whether the first error ends the study.
        checkpoints: Which checkpoints to retain.
        space: What the searcher does not propose itself: constants and `sample_from` functions.
        parameters: The paths of the sampled values in a config.
        name_of, folder_of: Return a trial's name and its directory name. Default: the trainable's name and the trial
            ID.
    """

    searcher: Searcher
    scheduler: TrialScheduler = field(default_factory=FIFOScheduler)
    stopper: Stopper | None = None
    limits: dict[str, float] = field(default_factory=dict)
    metric: str | None = None
    mode: str | None = None
    goals: tuple[tuple[str, str], ...] = ()
    infer: bool = False
    samples: int = -1
    total: int | None = None
    concurrent: int = 0
    max_failures: int = 0
    max_losses: int | None = None
    fail_fast: bool = False
    checkpoints: CheckpointConfig = field(default_factory=CheckpointConfig)
    space: dict[str, Any] = field(default_factory=dict)
    parameters: tuple[tuple[Any, ...], ...] = ()
    name_of: Callable[[Trial], str] | None = None
    folder_of: Callable[[Trial], str] | None = None


class Study:
    """The state of an experiment. Schedulers receive it as their first argument.

    Args:
        rules: The study's configuration.
        name: The prefix of each trial ID.
        trainable: The name of the trainable.
    """

    def __init__(self, rules: StudyConfig, name: str, trainable: str = "") -> None:
        self.rules = rules
        self.metric = rules.metric
        self.trials: list[Trial] = []
        self.running: dict[str, Trial] = {}  # {ID: trial} for trials that have been handed out
        self.has_unplaced = False  # whether any of `running` still waits for resources; set by the controller
        self.ended_count = 0
        self.exhausted = False  # the searcher will propose no more configs
        self.closing = False  # the study is stopping its running trials, and starts no others
        self._has_failed_fast = False  # closing because of `fail_fast`
        self._name, self._trainable = name, trainable
        self._folders: dict[str, Trial] = {}  # {directory name: trial}, if `trial_dirname_creator` is set
        self._pending: deque[Trial] = deque()  # trials to retry or resume
        self._paused: deque[Trial] = deque()
        self.non_finite_report = ""  # describes a report of a NaN or infinite metric, until the controller takes it
        self.dropped: list[Trial] = []  # trials terminated without running; the controller empties the list
        self._needs_results = type(rules.scheduler) is not FIFOScheduler or rules.searcher.learns

    @property
    def goals(self) -> tuple[tuple[str, str], ...]:
        """The (metric, mode) of each objective, or () if there are none."""
        if self.metric is not None and self.rules.mode is not None:
            return ((self.metric, self.rules.mode),)
        return self.rules.goals

    def get_trials(self) -> list[Trial]:
        """Return all trials. Provided for custom schedulers."""
        return self.trials

    @property
    def is_finished(self) -> bool:
        """Whether no trial is running and none will start."""
        return not self.running and not self.has_more

    @property
    def has_more(self) -> bool:
        """Whether another trial may still start."""
        return not self.closing and (not self.exhausted or bool(self._pending or self._paused))

    @property
    def has_waiting(self) -> bool:
        """Whether trials would run if there were capacity for them."""
        return self.has_more or self.has_unplaced

    @property
    def can_batch(self) -> bool:
        """Whether trials can be assigned in batches, because no result affects which trial runs next."""
        return not (self.rules.searcher.learns or self.rules.stopper or self.rules.concurrent)

    def next_trial(self) -> Trial | None:
        """Return the next trial to run, or None if there is none now."""
        if self.closing or 0 < self.rules.concurrent <= len(self.running):
            return None
        trial = self._pending.popleft() if self._pending else self._create_trial()
        if trial is None and self._paused:
            trial = self.rules.scheduler.choose_paused(self, tuple(self._paused))
            if trial is not None:
                self._paused.remove(trial)
        if trial is not None:
            trial.status = RUNNING
            trial.start = trial.reached
            trial.begun += (trial.start,)
            self.running[trial.trial_id] = trial
        return trial

    def _create_trial(self) -> Trial | None:
        if self.exhausted or len(self.trials) == self.rules.samples:
            self.exhausted = True
            return None
        number = len(self.trials)
        trial_id = f"{self._name}_{number:05d}"
        config: Any = self.rules.searcher.suggest(trial_id)
        if config == Searcher.FINISHED:
            self.exhausted = True
        if config is None or self.exhausted:
            return None
        if self.rules.space:
            config = draw(merged(self.rules.space, config), random.Random(number))
        trial = Trial(number, trial_id, f"{self._trainable}_{trial_id}".lstrip("_"), config, self._trainable)
        trial.parameters = self.rules.parameters
        self._apply_names(trial)
        self.trials.append(trial)
        self.exhausted = len(self.trials) == self.rules.total
        self.rules.scheduler.on_trial_add(self, trial)
        return trial

    def _apply_names(self, trial: Trial) -> None:
        """Apply the user's trial name and directory name functions."""
        rules = self.rules
        if rules.name_of is not None:
            trial.name = str(rules.name_of(trial))
        if rules.folder_of is None:
            return
        trial.folder = str(rules.folder_of(trial))
        other = self._folders.setdefault(trial.folder, trial)
        if other is not trial or "/" in trial.folder or trial.folder in ("", ".", ".."):
            conflict = "" if other is trial else f", which is already used by {other.trial_id}"
            raise ConfigError(
                f"trial_dirname_creator must return a unique directory name without '/'; got {trial.folder!r}"
                f"{conflict}. Include trial.trial_id to make it unique"
            )

    def next_decision_at(self, trial: Trial) -> float:
        """Return the iteration at which a trial must wait for a decision."""
        if self.rules.stopper is not None:
            return 0
        iteration = iteration_of(trial.rows[-1]) if trial.start is None else trial.start[0]
        return self.rules.scheduler.next_report(trial, iteration)

    def on_reports(self, trial: Trial, rows: Iterable[Row]) -> str:
        """Record a trial's reports, and return CONTINUE, PAUSE or STOP.

        A trial whose report lacks the metric is stopped and then marked as failed.
        """
        decision = TrialScheduler.CONTINUE
        for row in rows:
            if trial.error is not None:
                break
            trial.add(row)
            _, _, _, metrics, checkpoint = row
            if checkpoint is not None:
                trial.keep_best(self.rules.checkpoints)
            trial.error = self._report_error(metrics)
            if trial.error is not None:
                break
            if (
                not self.non_finite_report
                and self.metric is not None
                and score(metrics.get(self.metric, 0), "max") == -inf
            ):
                self.non_finite_report = f"{trial} reported {self.metric}={metrics[self.metric]}"
            if self._needs_results or self.rules.stopper is not None:
                decision = stronger_decision(decision, self._decide(trial))
        return TrialScheduler.STOP if self.closing or trial.error is not None else decision

    def _decide(self, trial: Trial) -> str:
        """Pass a trial's latest result to the searcher, scheduler and stopper, and return their decision."""
        result = trial.result(-1)
        self.rules.searcher.on_trial_result(trial.trial_id, for_searcher(result))
        decision = self.rules.scheduler.on_trial_result(self, trial, result)
        trial.pruned = decision == TrialScheduler.STOP and not self.rules.scheduler.has_all(result)
        stopper = self.rules.stopper
        if stopper is not None:
            vars(stopper)[_SEEN_STUDY_ATTRIBUTE] = self._name
            if stopper(trial.trial_id, result):
                decision = TrialScheduler.STOP
            self.closing = self.closing or stopper.stop_all()
        return decision

    def _report_error(self, metrics: dict[str, Any]) -> TuneError | None:
        """Return the error for an invalid report, or None. Infers the metric from the first report if necessary."""
        if self.metric is None and self.rules.infer:
            numbers = [key for key, value in metrics.items() if isinstance(value, int | float) and key != "done"]
            if not numbers:
                return TuneError(f"a trial must report at least one number; got {metrics!r:.80}")
            if len(numbers) > 1:
                raise ConfigError(
                    f"trials report several metrics ({keys(metrics)}); specify the one to optimize, such as "
                    "metric='loss'"
                )
            (self.metric,) = numbers
            self.rules.scheduler.set_search_properties(self.metric, self.rules.mode)
            self.rules.searcher.on_metric_found(self.metric)
        required = [metric for metric, _ in self.rules.goals] if self.metric is None else [self.metric]
        required.append(self.rules.scheduler.time_attr)
        return next((error for metric in required if (error := _metric_error(metrics, metric)) is not None), None)

    def on_finished(self, trial: Trial) -> None:
        """Record that a trial's function returned or was stopped."""
        if trial.error is not None:
            self._finish(trial, ERROR)
        elif trial.kept and trial.reached[0] > iteration_of(trial.rows[-1]) and not self.closing:
            trial.undo_copy()  # it copied a finished trial's state, which left nothing to do
            self._retry(trial)
        else:
            self._finish(trial, TERMINATED)

    def on_stopped(self, trial: Trial) -> None:
        """Record that a trial was stopped. If another trial's failure was the reason, it remains unfinished."""
        if not self._has_failed_fast or trial.error is not None or trial.pruned:
            self.on_finished(trial)
            return
        del self.running[trial.trial_id]
        trial.status = PENDING
        self._pending.append(trial)

    def on_paused(self, trial: Trial) -> None:
        """Record that a trial was paused and will resume from its checkpoint."""
        if trial.checkpoint is None:
            text = f"{type(self.rules.scheduler).__name__} pauses trials, which requires a checkpoint"
            self.on_failed(
                trial,
                TuneError(f"{text}. Call report(..., checkpoint=...) at or before report {len(trial.rows)}"),
                final=True,
            )
            return
        del self.running[trial.trial_id]
        trial.status = PAUSED
        self._paused.append(trial)

    def drop(self, trial: Trial) -> None:
        """Terminate a paused trial."""
        self._paused.remove(trial)
        trial.pruned = True
        self._finish(trial, TERMINATED)
        self.dropped.append(trial)

    def on_failed(self, trial: Trial, error: BaseException, *, final: bool = False) -> None:
        """Record a trial's error. The trial is retried from its latest checkpoint if it has retries left."""
        trial.failures += 1
        max_failures = self.rules.max_failures
        if final or self.closing or 0 <= max_failures < trial.failures:
            trial.error = error
            self._finish(trial, ERROR)
            if self.rules.fail_fast:
                self.closing = self._has_failed_fast = True
        else:
            self._retry(trial)

    def on_host_lost(self, trial: Trial, error: BaseException) -> None:
        """Record that a trial's host left the cluster. This does not count as a trial failure."""
        trial.losses += 1
        limit = self.rules.max_losses
        if 0 <= (MAX_HOST_LOSSES if limit is None else limit) < trial.losses:
            self.on_failed(trial, error, final=limit is not None)
        else:
            self._retry(trial)

    def on_checkpoint_lost(self, trial: Trial, error: BaseException) -> None:
        """Record that a trial's checkpoint was lost with its hosts. It resumes from the latest one on disk."""
        trial.undo_copy()
        for checkpoint, index in trial.checkpoints():
            checkpoint.release()
            if checkpoint.is_shared:
                trial.rows[index] = with_checkpoint(trial.rows[index], None)
                trial.kept.remove(index)
        trial._rewind()
        self.on_host_lost(trial, error)

    def on_not_started(self, trial: Trial) -> None:
        """Record that a trial was assigned but never started."""
        self._retry(trial)

    def _retry(self, trial: Trial) -> None:
        del self.running[trial.trial_id]
        self._queue(trial)

    def _queue(self, trial: Trial) -> None:
        """Queue a trial to resume from its latest checkpoint."""
        trial.status = PENDING
        if trial.start is None:  # otherwise this attempt has not reported, and the next starts at the same point
            trial._rewind()
        del trial.rows[trial.kept[-1] + 1 if trial.kept else 0 :]  # the iterations after the checkpoint are repeated
        trial.repeats = True
        self._pending.append(trial)

    def resume(
        self,
        trials: list[Trial],
        *,
        finished: str = "skip",
        unfinished: str = "resume",
        errored: str = "skip",
        has_ended: bool = False,
    ) -> None:
        """Adopt the trials of an earlier driver. Call this before the first `next_trial`.

        Args:
            trials: The trials as they were last saved.
            finished, unfinished, errored: What to do with trials in each state: "resume" from the latest checkpoint,
                "restart" from the beginning, or "skip".
            has_ended: The study is being extended, so the results that ended it must not reach the stopper.
        """
        rules = self.rules
        self.trials = trials
        self.exhausted = rules.total is not None and len(trials) >= rules.total
        self._folders = {trial.folder: trial for trial in trials} if rules.folder_of is not None else {}
        for trial in trials:
            trial.trainable_name, trial.parameters = self._trainable, rules.parameters
            trial.keep_best(rules.checkpoints)  # the earlier driver may have exited before it applied retention
            rules.scheduler.on_trial_add(self, trial)
        reports = self._replay_to_scheduler()
        actions = [{ERROR: errored, TERMINATED: finished}.get(trial.status, unfinished) for trial in trials]
        stopped = self._replay_to_stopper([] if has_ended else reports, actions)
        for trial, action in zip(trials, actions, strict=True):
            if action == "resume" and not trial.is_finished() and (trial in stopped or self._was_ending(trial)):
                self._finish(trial, TERMINATED)
                self.dropped.append(trial)
            elif action == "skip":
                self._restore_as_ended(trial)
            else:
                self._queue_again(trial, from_start=action == "restart")
        paused = [
            trial for trial in self._pending if trial.checkpoint is not None and rules.scheduler.was_paused(trial)
        ]
        for trial in paused:
            self._pending.remove(trial)
            trial.status = PAUSED
            self._paused.append(trial)

    def _restore_as_ended(self, trial: Trial) -> None:
        """Tell the scheduler and the searcher about a trial of an earlier driver that will not run again."""
        rules = self.rules
        trial.status = ERROR if trial.error is not None else TERMINATED
        self.ended_count += 1
        if trial.rows and trial.error is None:
            rules.scheduler.on_trial_complete(self, trial, trial.last_result)
        else:
            rules.scheduler.on_trial_error(self, trial)
        rules.searcher.on_trial_restored(trial.trial_id, trial.config, trial.last_result, trial.error is not None)

    def _queue_again(self, trial: Trial, *, from_start: bool) -> None:
        """Queue a trial of an earlier driver."""
        if from_start:
            trial.kept = []
        trial._rewind()
        unresolved = next(parts(trial.config), None)
        if unresolved is not None:
            name = "/".join(map(str, unresolved[0]))
            raise ConfigError(
                f"cannot resume {trial} because its value of {name} could not be saved. Start a new experiment"
            )
        trial.error, trial.failures, trial.pruned = None, 0, False
        self._queue(trial)

    def _replay_to_scheduler(self) -> list[_StoredReport]:
        """Pass the scheduler the valid stored reports of all trials, and return them, in the order of their times."""
        trials, rules = self.trials, self.rules
        reports = sorted(
            _StoredReport(timestamp_of(row), trial.number, index)
            for trial in trials
            for index, row in enumerate(trial.rows)
            if self._report_error(metrics_of(row)) is None
        )
        if self._needs_results:
            for report in reports:
                trial = trials[report.trial_number]
                rules.scheduler.on_trial_restored(self, trial, trial.result(report.row_index))
        return reports

    def _replay_to_stopper(self, reports: list[_StoredReport], actions: list[str]) -> set[Trial]:
        """Pass the stopper those stored reports that trials will not repeat. Return the trials that it stops."""
        stopper, stopped = self.rules.stopper, set[Trial]()
        if stopper is None or getattr(stopper, _SEEN_STUDY_ATTRIBUTE, None) == self._name:
            return stopped
        vars(stopper)[_SEEN_STUDY_ATTRIBUTE] = self._name
        for _, number, index in reports:
            trial, action = self.trials[number], actions[number]
            is_retained = action == "skip" or (action == "resume" and bool(trial.kept) and index <= trial.kept[-1])
            if is_retained and stopper(trial.trial_id, trial.result(index)):
                stopped.add(trial)
        self.closing = stopper.stop_all()
        if self.closing and reports and not type(stopper).__module__.startswith("zmesh."):
            warn(
                "tune.stopped_on_resume",
                "the stopper has received the stored results again, and ends the resumed experiment at once. If its "
                "limit is meant for one run of the program, make it ignore results with an earlier timestamp",
            )
        return stopped

    def _was_ending(self, trial: Trial) -> bool:
        """Return whether a restored trial had made its last report, so that resuming it would add another."""
        if not trial.rows or self._report_error(metrics_of(trial.rows[-1])) is not None:
            return False
        if trial.pruned or checkpoint_of(trial.rows[-1]) is None:
            return trial.pruned
        result = trial.last_result
        is_at_limit = any(lookup(result, key, -inf) >= limit for key, limit in self.rules.limits.items())
        return is_at_limit or bool(metrics_of(trial.rows[-1]).get("done")) or self.rules.scheduler.has_all(result)

    def _finish(self, trial: Trial, status: str) -> None:
        self.running.pop(trial.trial_id, None)  # a paused trial is not in `running`
        trial.status = status
        trial.undo_copy()
        self.ended_count += 1
        result = trial.last_result if self._needs_results else {}
        if result and status != ERROR:
            self.rules.scheduler.on_trial_complete(self, trial, result)
        else:
            self.rules.scheduler.on_trial_error(self, trial)
        self.rules.searcher.on_trial_complete(trial.trial_id, for_searcher(result) or None, error=status == ERROR)

    def close(self) -> None:
        """Start no more trials, and stop the running ones at their next report."""
        self.closing = True

    def best(self) -> tuple[Trial, float] | None:
        """Return the trial whose last result is best, and its metric. Those that were stopped early do not count."""
        if self.metric is None or self.rules.mode is None:
            return None
        best_trial = None
        best_score = -inf
        for trial in self.trials:
            value = lookup(metrics_of(trial.rows[-1]), self.metric, None) if trial.rows else None
            if not trial.pruned and score(value, self.rules.mode) > best_score:
                best_trial, best_score = trial, score(value, self.rules.mode)
        return None if best_trial is None else (best_trial, best_score if self.rules.mode == "max" else -best_score)

    def check(self) -> None:
        """Assert the invariants. Used by tests."""
        for trial in self.trials:
            assert (trial.status == RUNNING) == (trial.trial_id in self.running)
            assert (trial.status == PENDING) == (trial in self._pending)
            assert (trial.status == PAUSED) == (trial in self._paused)
            assert (trial.status == ERROR) <= (trial.error is not None)
            iterations = [iteration_of(row) for row in trial.rows]
            assert iterations == sorted(iterations)
        assert not self.rules.concurrent or len(self.running) <= self.rules.concurrent


def _metric_error(metrics: dict[str, Any], metric: str) -> TuneError | None:
    """Return the error if a report has no valid value for `metric`, or None."""
    if metric in AUTO_RESULT_KEYS:
        return None
    value = metrics.get(metric, MISSING)
    if value is MISSING:
        value = lookup(metrics, metric, MISSING)
    if value is MISSING:
        return TuneError(f"every report must contain the metric {metric!r}; this one contains {keys(metrics)}")
    if not isinstance(value, int | float):
        return TuneError(f"the metric {metric!r} must be a number; got {value!r:.80}")
    if type(value) is int and abs(value) > FLOAT_MAX:
        return TuneError(f"the metric {metric!r} is too large for a float: it has {value.bit_length():,} bits")
    return None


def stronger_decision(first: str, second: str) -> str:
    """Return the decision that takes precedence: STOP over PAUSE over CONTINUE."""
    return max(first, second, key=_DECISIONS_BY_PRECEDENCE.index)
