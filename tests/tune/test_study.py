"""The `Study` state machine with its schedulers and stoppers, driven without processes."""

from datetime import timedelta
from math import inf
from typing import Any

import pytest

from zmesh import tune
from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ConfigError, TuneError
from zmesh.tune._execution.session import Row, iteration_of
from zmesh.tune._study import MAX_HOST_LOSSES, Study, StudyConfig
from zmesh.tune.experiment import ERROR, TERMINATED, Trial
from zmesh.tune.schedulers import (
    ASHAScheduler,
    FIFOScheduler,
    HyperBandScheduler,
    MedianStoppingRule,
    PopulationBasedTraining,
    TrialScheduler,
)
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from zmesh.tune.stopper import (
    CombinedStopper,
    ExperimentPlateauStopper,
    MaximumIterationStopper,
    TimeoutStopper,
    TrialPlateauStopper,
)


def make_study(samples: int, **rules: Any) -> Study:
    searcher = BasicVariantGenerator(random_state=1)
    searcher.set_search_properties("loss", "min", {"x": tune.uniform(0, 1)}, num_samples=samples)
    settings = {"searcher": searcher, "metric": "loss", "mode": "min", "samples": samples} | rules
    scheduler = settings.get("scheduler", FIFOScheduler())
    scheduler.set_search_properties("loss", "min")
    return Study(StudyConfig(**settings), "s")


CHECKPOINT = Checkpoint("/state")


def row(iteration: int, loss: Any, checkpoint: Checkpoint | None = None) -> Row:
    return iteration, 1000.0 + iteration, float(iteration), {"loss": loss}, checkpoint


def simulate(study: Study, length: int, slots: int = 8, fails: tuple[int, ...] = (), max_reports: float = inf) -> int:
    """Run trials round-robin, with losses that converge to their x. Return the number of reports.

    Args:
        length: The number of iterations of a complete trial.
        slots: The number of concurrent trials.
        fails: The numbers of the trials that fail.
        max_reports: Return early after about this many reports.
    """
    reports = 0
    running: list[tuple[Trial, int]] = []
    while not study.is_finished and reports < max_reports:
        while len(running) < slots and (started := study.next_trial()) is not None:
            running.append((started, len(started.rows)))
        trial, done = running.pop(0)
        if trial.number in fails:
            study.on_failed(trial, ValueError())
            continue
        due = min(study.next_decision_at(trial), length)
        rows = [row(step, trial.config["x"] + 1 / step, CHECKPOINT) for step in range(done + 1, int(due) + 1)]
        reports += len(rows)
        decision = study.on_reports(trial, rows)
        if decision == TrialScheduler.CONTINUE and due < length:
            running.append((trial, int(due)))
        elif decision == TrialScheduler.PAUSE:
            study.on_paused(trial)
        else:
            study.on_finished(trial)
    study.check()
    return reports


def test_asha_prunes_most_trials_and_completes_a_good_one() -> None:
    study = make_study(2_000, scheduler=ASHAScheduler(max_t=64, grace_period=1, reduction_factor=4))
    reports = simulate(study, length=64)
    assert len(study.trials) == study.ended_count == 2_000
    assert reports < 2_000 * 64 / 10
    longest = [trial for trial in study.trials if len(trial.rows) == 64]
    assert 0 < len(longest) < 200
    assert min(trial.config["x"] for trial in longest) < 0.01


@pytest.mark.slow
def test_a_study_of_100_000_trials_finishes() -> None:
    study = make_study(100_000, scheduler=ASHAScheduler(max_t=64, grace_period=1, reduction_factor=4))
    simulate(study, length=64, slots=100)
    assert study.ended_count == 100_000


def test_hyperband_fills_brackets_and_halves_each_once_all_its_trials_have_paused() -> None:
    study = make_study(60, scheduler=HyperBandScheduler(max_t=27, reduction_factor=3))
    reports = simulate(study, length=27, fails=(3, 40))
    lengths = [len(trial.rows) for trial in study.trials if trial.status == TERMINATED]
    assert len(lengths) == 58
    assert set(lengths) == {1, 3, 9, 27}
    # The brackets have 4, 6, 12 and 27 trials. One fails in the first, and one in the last.
    assert lengths[:3] == [27] * 3
    assert sorted(lengths[3:9]) == [9] * 4 + [27] * 2
    assert sorted(lengths[21:47]) == [1] * 17 + [3] * 6 + [9] * 2 + [27]
    assert reports == sum(lengths)
    (survivor,) = [trial for trial in study.trials[22:49] if len(trial.rows) == 27]
    assert survivor.config["x"] == min(trial.config["x"] for trial in study.trials[22:49] if trial.rows)


@pytest.mark.parametrize("reports", [1, 3, 7, 20])
def test_hyperband_prunes_the_same_trials_however_often_the_study_is_resumed(reports: int) -> None:
    uninterrupted = make_study(14, scheduler=HyperBandScheduler(max_t=18))
    simulate(uninterrupted, length=18)
    trials: list[Trial] = []
    while not trials or any(trial.status != TERMINATED for trial in trials):
        study = make_study(14, scheduler=HyperBandScheduler(max_t=18))
        study.rules.searcher.resume(1, len(trials))
        study.resume(trials)
        simulate(study, length=18, max_reports=reports)
        trials = study.trials
    assert [len(trial.rows) for trial in trials] == [len(trial.rows) for trial in uninterrupted.trials]


@pytest.mark.parametrize("slots", [1, 50])
def test_hyperband_does_not_wait_for_a_bracket_that_no_trial_will_fill(slots: int) -> None:
    study = make_study(7, scheduler=HyperBandScheduler(max_t=9))
    simulate(study, length=9, slots=slots)
    assert sorted(len(trial.rows) for trial in study.trials) == [3, 3, 9, 9, 9, 9, 9]


def test_asha_compares_a_trial_with_those_that_reached_the_rung_earlier() -> None:
    study = make_study(9, scheduler=ASHAScheduler(max_t=16, grace_period=4, reduction_factor=2))
    trials = [study.next_trial() for _ in range(4)]
    decisions = []
    for trial, loss in zip(trials, [0.5, 0.7, 0.4, 0.6], strict=True):
        assert trial is not None
        assert study.next_decision_at(trial) == 4
        decisions.append(study.on_reports(trial, [row(step, loss) for step in range(1, 5)]))
    # The first trial continues. A later one continues if it is at least as good as the median of the earlier ones.
    assert decisions == ["CONTINUE", "STOP", "CONTINUE", "STOP"]
    assert trials[0] is not None
    assert study.next_decision_at(trials[0]) == 8
    assert study.on_reports(trials[0], [row(step, 0.1) for step in range(5, 17)]) == "STOP", "max_t"


def test_the_median_rule_stops_a_trial_that_is_worse_than_the_median() -> None:
    rule = MedianStoppingRule(time_attr="training_iteration", grace_period=2, min_samples_required=2)
    study = make_study(3, scheduler=rule)
    for loss, decision in ((0.1, "CONTINUE"), (0.2, "CONTINUE"), (0.9, "STOP")):
        trial = study.next_trial()
        assert trial is not None
        assert study.on_reports(trial, [row(1, loss)]) == "CONTINUE", "the grace period"
        assert study.on_reports(trial, [row(2, loss)]) == decision


def test_a_failed_trial_is_retried_from_its_checkpoint_up_to_max_failures() -> None:
    study = make_study(1, max_failures=1)
    trial = study.next_trial()
    assert trial is not None
    study.on_reports(trial, [row(1, 0.5), row(2, 0.4, Checkpoint("/two")), row(3, 0.3)])
    study.on_failed(trial, ValueError("first"))
    study.check()
    retried = study.next_trial()
    assert retried is trial
    assert list(map(iteration_of, trial.rows)) == [1, 2], "iteration 3 will be repeated"
    study.on_failed(trial, ValueError("second"))
    assert study.next_trial() is None
    assert study.is_finished
    assert trial.status == ERROR
    assert str(trial.error) == "second"


def test_the_first_host_losses_do_not_count_as_trial_failures() -> None:
    study = make_study(1)
    for _ in range(MAX_HOST_LOSSES):
        trial = study.next_trial()
        assert trial is not None
        study.on_host_lost(trial, ConnectionError())
        assert not trial.failures
    last = study.next_trial()
    assert last is not None
    study.on_host_lost(last, ConnectionError())
    assert last.status == ERROR


def test_a_report_without_the_metric_fails_its_trial_and_names_the_keys() -> None:
    study = make_study(2)
    first, second = study.next_trial(), study.next_trial()
    assert first is not None
    assert second is not None
    assert study.on_reports(first, [(1, 0.0, 0.0, {"acc": 1, "epoch": 2}, None)]) == "STOP"
    study.on_finished(first)
    assert isinstance(first.error, TuneError)
    assert "'loss'" in str(first.error)
    assert "'acc', 'epoch'" in str(first.error)
    study.on_reports(second, [row(1, "low")])
    study.on_finished(second)
    assert "must be a number" in str(second.error)
    study.check()


def test_a_report_without_time_attr_fails_its_trial() -> None:
    study = make_study(1, scheduler=ASHAScheduler(time_attr="epoch", metric="loss", mode="min"))
    trial = study.next_trial()
    assert trial is not None
    assert study.on_reports(trial, [row(1, 0.5)]) == "STOP"
    assert "'epoch'" in str(trial.error)


def test_the_metric_is_inferred_if_only_one_number_is_reported() -> None:
    study = make_study(1, metric=None, infer=True)
    trial = study.next_trial()
    assert trial is not None
    study.on_reports(trial, [(1, 0.0, 0.0, {"error": 3.0, "note": "x"}, None)])
    assert study.metric == "error"
    other = make_study(1, metric=None, infer=True)
    trial = other.next_trial()
    assert trial is not None
    with pytest.raises(ConfigError, match="metric='loss'"):
        other.on_reports(trial, [(1, 0.0, 0.0, {"a": 3.0, "b": 1}, None)])


def test_a_non_finite_metric_is_never_the_best() -> None:
    study = make_study(3)
    for loss in (float("nan"), 0.5, float("-inf")):
        trial = study.next_trial()
        assert trial is not None
        study.on_reports(trial, [row(1, loss)])
        study.on_finished(trial)
    best = study.best()
    assert best is not None
    assert best[1] == 0.5


def test_pausing_a_trial_without_a_checkpoint_fails_it() -> None:
    study = make_study(2)
    first, second = study.next_trial(), study.next_trial()
    assert first is not None
    assert second is not None
    study.on_reports(first, [row(1, 0.5, Checkpoint("/one"))])
    study.on_paused(first)
    study.on_paused(second)
    study.check()
    assert study.next_trial() is first
    assert second.status == ERROR
    assert "checkpoint" in str(second.error)


def test_pbt_without_checkpoints_fails_even_if_no_trial_is_waiting() -> None:
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=2, hyperparam_mutations={"x": [1, 2]}
    )
    study = make_study(2, scheduler=population)
    first, second, third = study.next_trial(), study.next_trial(), study.next_trial()
    assert first is not None
    assert second is not None
    assert third is None
    assert study.on_reports(first, [row(2, 1)]) == "CONTINUE"
    assert study.on_reports(second, [row(2, 2)]) == "PAUSE"
    study.on_paused(second)
    assert "checkpoint" in str(second.error)


def test_stoppers_stop_trials_and_the_whole_study() -> None:
    class StopAfterThreeResults(tune.Stopper):
        seen = 0

        def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
            self.seen += 1
            return False

        def stop_all(self) -> bool:
            return self.seen >= 3

    study = make_study(9, stopper=CombinedStopper(MaximumIterationStopper(2), StopAfterThreeResults()))
    first, second = study.next_trial(), study.next_trial()
    assert first is not None
    assert second is not None
    assert study.next_decision_at(first) == 0, "each report needs a decision"
    assert study.on_reports(first, [row(1, 1)]) == "CONTINUE"
    assert study.on_reports(first, [row(2, 1)]) == "STOP"
    study.on_finished(first)
    assert study.on_reports(second, [row(1, 1)]) == "STOP"
    study.on_finished(second)
    assert study.is_finished
    assert study.next_trial() is None


def test_plateau_stoppers_detect_a_plateau() -> None:
    stopper = TrialPlateauStopper("loss", std=0.01, num_results=3, grace_period=3)
    losses = [1.0, 0.5, 0.3, 0.3, 0.3]
    decisions = [
        stopper("t", {"loss": loss, "training_iteration": iteration}) for iteration, loss in enumerate(losses, 1)
    ]
    assert decisions == [False, False, False, False, True]
    stopper = ExperimentPlateauStopper("loss", std=0.01, top=2, patience=2)
    decisions = [stopper("t", {"loss": loss}) for loss in (1.0, 0.5, 0.5, 0.7, 0.4)]
    assert decisions == [False, False, False, True, False]


def test_timeout_stopper_stops_the_experiment_once_expired() -> None:
    assert not TimeoutStopper(3600).stop_all()
    assert TimeoutStopper(timedelta(0)).stop_all()


class Counting(Searcher):
    """Proposes 1, 2, 3, ... and records which trials have finished."""

    def __init__(self) -> None:
        super().__init__("loss", "min")
        self.count = 0
        self.ended: list[str] = []

    def suggest(self, trial_id: str) -> Any:
        self.count += 1
        return {"x": self.count}

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        assert error or result is not None
        self.ended.append(trial_id)


@pytest.mark.parametrize("batch", [False, True])
def test_concurrency_limiter_limits_the_running_trials(batch: bool) -> None:
    searcher = Counting()
    study = make_study(3, searcher=ConcurrencyLimiter(searcher, 2, batch=batch), space={"size": 5})
    first, second = study.next_trial(), study.next_trial()
    assert first is not None
    assert second is not None
    assert first.config == {"size": 5, "x": 1}
    assert study.next_trial() is None
    assert not study.is_finished
    study.on_reports(first, [row(1, 0.5)])
    study.on_finished(first)
    third = study.next_trial()
    assert (third is None) == batch
    study.on_reports(second, [row(1, 0.5)])
    study.on_finished(second)
    third = third or study.next_trial()
    assert third is not None
    study.on_failed(third, ValueError())
    assert study.next_trial() is None
    assert study.is_finished
    assert len(searcher.ended) == 3


def test_only_the_best_checkpoints_and_the_latest_are_kept() -> None:
    retention = tune.CheckpointConfig(num_to_keep=1, checkpoint_score_attribute="loss", checkpoint_score_order="min")
    study = make_study(1, checkpoints=retention)
    trial = study.next_trial()
    assert trial is not None
    study.on_reports(trial, [row(step, loss, Checkpoint(f"/{step}")) for step, loss in enumerate([3, 1, 2, 4], 1)])
    assert [iteration_of(trial.rows[index]) for _, index in trial.checkpoints()] == [2, 4]


def test_a_study_resumes_even_if_a_stored_report_lacks_the_metric() -> None:
    study = make_study(1, scheduler=ASHAScheduler())
    trial = study.next_trial()
    assert trial is not None
    study.on_reports(trial, [(1, 0.0, 0.0, {"acc": 1}, None)])
    study.on_finished(trial)
    resumed = make_study(1, scheduler=ASHAScheduler())
    resumed.resume([trial], errored="resume")
    assert resumed.next_trial() is trial
    assert not trial.rows
    resumed.check()


def test_a_study_resumes_the_trials_of_an_earlier_driver() -> None:
    earlier = make_study(3)
    finished, running = earlier.next_trial(), earlier.next_trial()
    assert finished is not None
    assert running is not None
    earlier.on_reports(finished, [row(1, 0.5)])
    earlier.on_finished(finished)
    earlier.on_reports(running, [row(1, 0.5, Checkpoint("/one")), row(2, 0.4)])
    study = make_study(3, scheduler=ASHAScheduler())
    study.resume(earlier.trials)
    study.check()
    assert finished.status == TERMINATED
    assert study.next_trial() is running
    assert list(map(iteration_of, running.rows)) == [1]
    smaller = make_study(1, total=1)
    smaller.resume(earlier.trials, unfinished="skip")
    assert smaller.is_finished


def test_pbt_copies_the_checkpoint_of_a_better_trial_and_mutates_its_config() -> None:
    mutations = {"x": tune.uniform(0, 1), "kind": ["a", "b", "c"]}
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=2, hyperparam_mutations=mutations, resample_probability=0
    )
    study = make_study(4, scheduler=population)
    trials = [study.next_trial() for _ in range(4)]
    assert study.next_trial() is None
    decisions = []
    for trial, loss in zip(trials, [1, 2, 3, 4], strict=True):
        assert trial is not None
        assert study.next_decision_at(trial) == 2
        decisions.append(study.on_reports(trial, [row(1, 9), row(2, loss, Checkpoint(f"/{loss}"))]))
    assert decisions == ["CONTINUE", "PAUSE", "PAUSE", "PAUSE"], "each trial after the first was the worst so far"
    best, *_, worst = trials
    assert best is not None
    assert worst is not None
    assert worst.checkpoint is best.checkpoint
    assert worst.config["x"] / best.config["x"] in (pytest.approx(1.2), pytest.approx(0.8))
    positions = {kind: "abc".index(kind) for kind in "abc"}
    assert abs(positions[worst.config["kind"]] - positions[best.config["kind"]]) <= 1
    study.on_paused(worst)
    study.check()
    assert study.next_trial() is worst


def test_copying_an_earlier_checkpoint_rewinds_the_iteration_count() -> None:
    study = make_study(2)
    trials = [trial for _ in range(2) if (trial := study.next_trial()) is not None]
    for trial, steps in zip(trials, (3, 1), strict=True):
        study.on_reports(trial, [row(step, step, Checkpoint(f"/{trial.number}")) for step in range(1, steps + 1)])
        study.on_paused(trial)
    ahead, behind = trials
    old, new = ahead.config, {"x": "new"}
    ahead.copy_from(behind, new)
    assert study.next_trial() is ahead
    assert ahead.last_result["training_iteration"] == 3, "its reports remain until it makes new ones"
    study.on_reports(ahead, [row(2, 0)])
    reports = [ahead.result(index) for index in range(len(ahead.rows))]
    assert [(report["training_iteration"], report["config"]) for report in reports] == [(1, old), (2, new)]
    assert [report["iterations_since_restore"] for report in reports] == [1, 1]


def test_a_trial_that_finishes_before_using_a_copied_checkpoint_keeps_its_own() -> None:
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=1, hyperparam_mutations={"x": tune.uniform(0, 1)}
    )
    study = make_study(4, scheduler=population)
    trials = [trial for _ in range(4) if (trial := study.next_trial()) is not None]
    before = [trial.config for trial in trials]
    for trial in trials:
        study.on_reports(trial, [row(1, trial.number, Checkpoint(f"/{trial.number}"))])
    assert trials[3].config != before[3]
    for trial in trials:
        study.on_finished(trial)  # as if a stop condition had been met
    assert [trial.config for trial in trials] == before
    assert [trial.checkpoint.path for trial in trials if trial.checkpoint] == ["/0", "/1", "/2", "/3"]


def test_pbt_never_copies_from_a_finished_trial() -> None:
    """With a finished trial's state, the function would return at once and skip its remaining iterations."""
    population = PopulationBasedTraining("training_iteration", perturbation_interval=1, hyperparam_mutations={"x": [1]})
    study = make_study(2, scheduler=population)
    best, worst = [trial for _ in range(2) if (trial := study.next_trial()) is not None]
    assert study.next_trial() is None
    study.on_reports(best, [row(1, 0, Checkpoint("/best"))])
    study.on_finished(best)
    assert study.on_reports(worst, [row(1, 1, Checkpoint("/worst"))]) == "CONTINUE"
    assert worst.checkpoint is not None
    assert worst.checkpoint.path == "/worst"


def test_pbt_compares_the_trial_that_always_runs_first_with_the_whole_population() -> None:
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=1, hyperparam_mutations={"x": [1]}, quantile_fraction=0.2
    )
    study = make_study(6, scheduler=population)
    for _ in range(7):
        trial = study.next_trial()
        assert trial is not None
        before = trial.checkpoint
        study.on_reports(trial, [row(len(trial.rows) + 1, -trial.number, Checkpoint(f"/{trial.number}"))])
        study.on_paused(trial)
    assert trial.number == 0
    assert before is not None
    assert (before.path, trial.checkpoint.path if trial.checkpoint else "") == ("/0", "/5")


def test_pbt_runs_trials_round_robin_if_they_outnumber_the_slots() -> None:
    population = PopulationBasedTraining("training_iteration", perturbation_interval=1, hyperparam_mutations={"x": [1]})
    study = make_study(3, scheduler=population)
    order = []
    for _ in range(6):
        trial = study.next_trial()
        assert trial is not None
        order.append(trial.number)
        step = len(trial.rows) + 1
        assert study.on_reports(trial, [row(step, 1, Checkpoint("/c"))]) == "PAUSE"
        study.on_paused(trial)
    assert order == [0, 1, 2, 0, 1, 2]


def test_synchronous_pbt_waits_for_all_trials_and_earlier_reports_keep_their_config() -> None:
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=1, hyperparam_mutations={"x": tune.uniform(0, 1)}, synch=True
    )
    study = make_study(4, scheduler=population)
    trials = [trial for _ in range(4) if (trial := study.next_trial()) is not None]
    before = [trial.config for trial in trials]
    for trial in trials:
        assert study.next_trial() is None, "no trial resumes until all are paused"
        assert study.on_reports(trial, [row(1, trial.number, Checkpoint(f"/{trial.number}"))]) == "PAUSE"
        study.on_paused(trial)
    resumed = [trial for _ in range(4) if (trial := study.next_trial()) is not None]
    assert resumed == trials
    assert study.next_trial() is None
    assert [trial.checkpoint.path for trial in trials if trial.checkpoint] == ["/0", "/1", "/2", "/0"]
    worst = trials[3]
    study.on_reports(worst, [row(2, 0)])
    assert [worst.result(index)["config"] for index in (0, 1)] == [before[3], worst.config]
    assert worst.config != before[3]


def test_custom_trial_names_are_applied_and_duplicate_directories_are_rejected() -> None:
    study = make_study(2, name_of=lambda trial: f"t-{trial.number}", folder_of=lambda trial: f"{trial.config['x'] < 2}")
    trial = study.next_trial()
    assert trial is not None
    assert (str(trial), trial.folder) == ("t-0", "True")
    with pytest.raises(ConfigError, match="already used by s_00000"):
        study.next_trial()


def test_synchronous_pbt_holds_back_trials_that_are_ahead_after_a_restore() -> None:
    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=1, hyperparam_mutations={"x": tune.uniform(0, 1)}, synch=True
    )
    study = make_study(2, scheduler=population)
    ahead, behind = (Trial(number, f"s_{number}", "t", {"x": 0.5}) for number in range(2))
    ahead.add(row(1, 0.9, CHECKPOINT))
    ahead.add(row(2, 0.5, CHECKPOINT))
    study.resume([ahead, behind])
    assert study.next_trial() is behind
    study.on_reports(behind, [row(1, 1.0, CHECKPOINT)])
    study.on_paused(behind)
    assert [study.next_trial(), study.next_trial()] == [behind, None]
    assert behind.reached[0] == 1, "it must not copy a trial that has trained longer"


def test_a_trial_that_copies_a_final_checkpoint_reverts_to_its_own() -> None:
    population = PopulationBasedTraining("training_iteration", perturbation_interval=1, hyperparam_mutations={"x": [1]})
    study = make_study(2, scheduler=population)
    best, worst = [trial for _ in range(2) if (trial := study.next_trial()) is not None]
    config, own = worst.config, Checkpoint("/worst")
    study.on_reports(best, [row(step, 0, Checkpoint("/best")) for step in (1, 2, 3)])
    assert study.on_reports(worst, [row(1, 1, own)]) == "PAUSE"
    study.on_paused(worst)
    assert study.next_trial() is worst
    assert worst.reached[0] == 3
    study.on_finished(worst)  # the function returns without reporting, as the donor's state is final
    assert study.next_trial() is worst
    assert (worst.checkpoint, worst.config, worst.reached[0]) == (own, config, 1)
    study.check()


@pytest.mark.parametrize(("limit", "starts"), [(0, 1), (7, 8), (-1, 20)])
def test_max_preemption_failures_limits_host_losses(limit, starts):
    study = make_study(1, max_failures=3, max_losses=limit)
    for _ in range(20):
        if trial := study.next_trial():
            study.on_host_lost(trial, ConnectionError())
    assert study.trials[0].losses == starts


def test_a_small_hyperband_search_gets_no_warning(caplog):
    simulate(make_study(5, total=5, scheduler=HyperBandScheduler(max_t=4, reduction_factor=2)), 1)
    assert not caplog.text


@pytest.mark.parametrize(("limit", "count"), [(2, 1), (100, 0)])
@pytest.mark.expects_warnings("tune.stopped_on_resume")
def test_a_stopper_that_ends_a_resumed_study_immediately_causes_a_warning(limit, count, caplog):
    class Budget(tune.Stopper):
        calls = 0

        def __call__(self, trial_id, result):
            self.calls += 1

        def stop_all(self):
            return self.calls >= limit

    earlier = make_study(3)
    simulate(earlier, 1)
    make_study(6, stopper=Budget()).resume(earlier.trials)
    assert caplog.text.count("ends the resumed experiment") == count
