"""Population based training: trials that fall behind go on with the state of a better one, and a changed config.

No I/O, no clock. Source: Jaderberg et al., Population Based Training of Neural Networks, arXiv 1711.09846.
"""

import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import flat, lookup
from zmesh.tune.schedulers.scheduler import TrialScheduler
from zmesh.tune.search.sample import Domain

if TYPE_CHECKING:
    from zmesh.tune.experiment import Trial
    from zmesh.tune.study import Study


class PopulationBasedTraining(TrialScheduler):
    """Each `num_samples` trial is a member of the population. Trials must report checkpoints, and go on from them.

    Args:
        time_attr: what counts as time, a key of the results that grows.
        metric, mode: what is compared; "min" or "max". By default those of the Tuner.
        perturbation_interval: time between two comparisons of a trial.
        burn_in_period: time before the first one.
        hyperparam_mutations: {parameter: a list, a domain, or a function without arguments that draws}. A value of a
            list moves to a neighbour; numbers are multiplied by a factor, and may leave their range.
        quantile_fraction: the worst such part of the trials copies from the best such part.
        resample_probability: how often a parameter is drawn anew instead.
        perturbation_factors: the factors.
        custom_explore_fn: changes the config after that, and returns it.
        synch: whether trials wait for each other, so that all are compared at the same time.
        log_config, require_attrs: have no effect: each report has the config of its time, and needs the metric.
    """

    needs_metric = True
    pauses = True

    def __init__(
        self,
        time_attr: str = "time_total_s",
        metric: str | None = None,
        mode: str | None = None,
        perturbation_interval: float = 60.0,
        burn_in_period: float = 0.0,
        hyperparam_mutations: dict[str, Any] | None = None,
        quantile_fraction: float = 0.25,
        resample_probability: float = 0.25,
        perturbation_factors: tuple[float, float] = (1.2, 0.8),
        custom_explore_fn: Callable[[dict[str, Any]], dict[str, Any]] | None = None,
        synch: bool = False,
        log_config: bool = True,
        require_attrs: bool = True,
    ) -> None:
        if not hyperparam_mutations and custom_explore_fn is None:
            raise ConfigError('say what may change: hyperparam_mutations={"lr": tune.loguniform(1e-4, 1e-1)}')
        for name, values in flat(hyperparam_mutations or {}).items():
            if not isinstance(values, list | tuple | Domain) and not callable(values):
                raise ConfigError(f"{name} may change to a list, a domain or what a function draws, not {values!r}")
        if perturbation_interval <= 0 or not 0 <= quantile_fraction <= 0.5:
            raise ConfigError(
                f"perturbation_interval must be above 0 and quantile_fraction from 0 to 0.5, not "
                f"{perturbation_interval} and {quantile_fraction}"
            )
        self.metric, self.mode = metric, mode
        self.time_attr, self._interval, self._burn_in = time_attr, perturbation_interval, burn_in_period
        self._mutations, self._explore_more = hyperparam_mutations or {}, custom_explore_fn
        self._fraction, self._resample, self._factors = quantile_fraction, resample_probability, perturbation_factors
        self._compared_at: dict[str, float] = {}  # {trial: time of its last comparison}
        self._scores: dict[str, list[float]] = {}  # {trial: its score at each comparison}
        self._synch = synch
        self._ready: dict[str, None] = {}  # {trial: None} of those that go on after a comparison of all
        self._rng = random.Random(0)

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Draw parameters that the search space lacks."""
        missing = {key: self._draw(values) for key, values in self._mutations.items() if key not in trial.config}
        trial.config = trial.config | missing
        self._compared_at[trial.trial_id] = self._burn_in

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Compare the trial if it is time to; PAUSE means that it goes on with another config, or lets others run."""
        if not self._note(trial.trial_id, result):
            return self.CONTINUE
        if self._synch:
            return self.PAUSE
        worst, best = self._quantiles(len(self._scores[trial.trial_id]))
        if trial.trial_id in worst:
            donors = [one for one in study.trials if one.trial_id in best and one.checkpoint is not None]
            if donors:
                donor = self._rng.choice(donors)
                self._copy(trial, donor)
                return self.PAUSE
            if not any(one.checkpoint for one in study.trials):
                return self.PAUSE  # which is an error without a checkpoint: else nobody would ever copy
        return self.PAUSE if study.has_waiting else self.CONTINUE

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Return the first; with `synch`, once all trials are here and have been compared."""
        if not self._synch:
            return paused[0]
        if not self._ready and not study.running:
            least = min(len(self._scores[trial.trial_id]) for trial in paused)  # after a restore some are ahead
            due = [trial for trial in paused if len(self._scores[trial.trial_id]) == least]
            ordered = sorted(due, key=lambda trial: self._scores[trial.trial_id][-1])
            count = self._count(len(ordered))
            for trial in ordered[:count]:
                donor = self._rng.choice(ordered[len(ordered) - count :])
                self._copy(trial, donor)
            self._ready = {trial.trial_id: None for trial in due}
        chosen = next((trial for trial in paused if trial.trial_id in self._ready), None)
        if chosen is not None:
            del self._ready[chosen.trial_id]
        return chosen

    def _copy(self, trial: "Trial", donor: "Trial") -> None:
        """Have a trial go on as the donor, which may not have got as far."""
        # Of the two, others copy the one that has proved its state.
        *past, last = self._scores[donor.trial_id]
        self._scores[trial.trial_id] = [*past, math.nextafter(last, -math.inf)]
        self._compared_at[trial.trial_id] = self._compared_at[donor.trial_id]
        trial.copy_from(donor, self.explore(donor.config))

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Note its score, and change nothing."""
        self._note(trial.trial_id, result)

    def _note(self, trial_id: str, result: dict[str, Any]) -> bool:
        """Note the score of a trial if it is time to, and return whether it is."""
        now = lookup(result, self.time_attr)
        if now - self._compared_at[trial_id] < self._interval:
            return False
        self._compared_at[trial_id] = now
        self._scores.setdefault(trial_id, []).append(self.score_of(result))
        return True

    def _quantiles(self, comparison: int) -> tuple[list[str], list[str]]:
        """Return the worst and the best trials of those that got as far, by their scores then.

        By their latest scores, the trial that has just had its turn would look good, as it has trained longer. If most
        have not got as far, the comparison before counts, too: else trials that always come first would be compared
        with each other only.
        """
        scores = {trial: past[comparison - 1] for trial, past in self._scores.items() if len(past) >= comparison}
        ordered = sorted(scores, key=lambda trial: scores[trial])
        count = self._count(len(ordered))
        worst, best = ordered[:count], ordered[len(ordered) - count :]
        if comparison > 1 and 2 * len(scores) < len(self._scores):
            before = self._quantiles(comparison - 1)
            return worst + before[0], best or before[1]
        return worst, best

    def _count(self, trials: int) -> int:
        """Return how many of some trials copy, and from how many."""
        return min(math.ceil(trials * self._fraction), trials // 2)

    def explore(self, config: dict[str, Any]) -> dict[str, Any]:
        """Return a changed copy of a config."""
        changed = self._mutate(config, self._mutations)
        return changed if self._explore_more is None else self._explore_more(changed)

    def _mutate(self, config: dict[str, Any], mutations: dict[str, Any]) -> dict[str, Any]:
        changed = dict(config)
        for key, values in mutations.items():
            old = config.get(key)
            if isinstance(values, dict):
                changed[key] = self._mutate(old or {}, values)
            elif self._rng.random() < self._resample or old is None:
                changed[key] = self._draw(values)
            elif isinstance(values, list | tuple):
                place = values.index(old) + self._rng.choice((-1, 1)) if old in values else 0
                changed[key] = values[min(max(place, 0), len(values) - 1)]
            elif isinstance(old, int | float) and not isinstance(old, bool):
                changed[key] = type(old)(old * self._rng.choice(self._factors))
            else:
                changed[key] = self._draw(values)
        return changed

    def _draw(self, values: Any) -> Any:
        if isinstance(values, dict):
            return {key: self._draw(part) for key, part in values.items()}
        if isinstance(values, Domain):
            return values.draw(self._rng)
        return self._rng.choice(values) if isinstance(values, list | tuple) else values()

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Forget it: with its state there is nothing left to do."""
        self._scores.pop(trial.trial_id, None)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Forget it."""
        self._scores.pop(trial.trial_id, None)

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """The next comparison, if time is counted in reports."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        return max(iteration + 1, self._compared_at[trial.trial_id] + self._interval)
