"""Population based training (PBT): trials that fall behind copy a better trial's state and mutate its config.

Source: Jaderberg et al., Population Based Training of Neural Networks, arXiv 1711.09846.
"""

import copy
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._base.log import warn
from zmesh._runs.metrics import flat, lookup
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError
from zmesh.tune.schedulers.scheduler import TrialScheduler
from zmesh.tune.search.sample import Domain

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class PopulationBasedTraining(TrialScheduler):
    """Evolves a population of `num_samples` trials. Trials must report checkpoints and resume from them.

    Args:
        time_attr: The result key that measures progress. Its value must increase.
        metric, mode: The metric to compare, and "min" or "max". Default: those of the Tuner.
        perturbation_interval: The time between comparisons of a trial, in units of `time_attr`.
        burn_in_period: The time before the first interval starts.
        hyperparam_mutations: Maps each parameter to a list, a domain, or a function without arguments that samples a
            value. A value from a list moves to an adjacent one. Other numbers are multiplied by a perturbation factor
            and may leave their original range. Integers are rounded.
        quantile_fraction: Trials in this bottom fraction copy from trials in the same top fraction.
        resample_probability: The probability of resampling a parameter instead of perturbing it.
        perturbation_factors: The factors by which numbers are multiplied.
        custom_explore_fn: Receives the mutated config and returns the config to use.
        synch: Whether trials wait for each other so that all are compared at the same time.
        log_config: Ignored, because every report records its config.
        require_attrs: False is ignored with a warning, because every report must contain the metric.
    """

    needs_metric = True
    pauses = True

    def __init__(
        self,
        time_attr: str = "time_total_s",
        metric: str | None = None,
        mode: Mode | None = None,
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
            raise ConfigError(
                'hyperparam_mutations or custom_explore_fn is required, such as hyperparam_mutations={"lr": '
                "tune.loguniform(1e-4, 1e-1)}"
            )
        for name, values in flat(hyperparam_mutations or {}).items():
            if not isinstance(values, list | tuple | Domain) and not callable(values):
                raise ConfigError(
                    f"{name} in hyperparam_mutations must be a list, a domain or a function; got {values!r}"
                )
        if perturbation_interval <= 0 or not 0 <= quantile_fraction <= 0.5:
            raise ConfigError(
                "perturbation_interval must be positive and quantile_fraction between 0 and 0.5; got "
                f"{perturbation_interval} and {quantile_fraction}"
            )
        if not require_attrs:
            warn(
                "tune.ignored_option",
                "require_attrs=False has no effect: a report without the metric or time_attr fails its trial",
            )
        self.metric, self.mode = metric, mode
        self.time_attr, self._interval, self._burn_in = time_attr, perturbation_interval, burn_in_period
        self._mutations, self._explore_more = hyperparam_mutations or {}, custom_explore_fn
        self._fraction, self._resample, self._factors = quantile_fraction, resample_probability, perturbation_factors
        self._compared_at: dict[str, float] = {}  # {trial ID: time of its last comparison}
        self._scores: dict[str, list[float]] = {}  # {trial ID: its score at each comparison}
        self._synch = synch
        self._ready: dict[str, None] = {}  # IDs of the trials that may resume after a synchronous comparison
        self._rng = random.Random(0)

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Sample the mutable parameters that the search space does not define."""
        if trial.number == 0:  # this object may have scheduled an earlier run
            self._scores, self._ready = {}, {}
        self._rng.seed(trial.number)  # otherwise a resumed run would repeat the values of its first trials
        missing = {key: self._draw(values) for key, values in self._mutations.items() if key not in trial.config}
        trial.config = trial.config | missing
        self._compared_at[trial.trial_id] = self._burn_in

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Compare the trial if that is due. It is paused to switch configs or to let other trials run."""
        if not self._record_if_due(trial.trial_id, result):
            return self.CONTINUE
        if self._synch:
            return self.PAUSE
        worst, best = self._quantiles(len(self._scores[trial.trial_id]))
        if trial.trial_id in worst:
            donors = [other for other in study.trials if other.trial_id in best and other.checkpoint is not None]
            if donors:
                donor = self._rng.choice(donors)
                self._copy_from_donor(trial, donor)
                return self.PAUSE
            if not any(other.checkpoint for other in study.trials):
                return self.PAUSE  # pausing fails the trial; without checkpoints PBT would silently do nothing
        return self.PAUSE if study.has_waiting else self.CONTINUE

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Return the first paused trial. With `synch`, wait until all trials are paused and then compare them."""
        if not self._synch:
            return paused[0]
        if not self._ready and not study.running:
            comparisons = min(len(self._scores[trial.trial_id]) for trial in paused)  # some are ahead after a restore
            due = [trial for trial in paused if len(self._scores[trial.trial_id]) == comparisons]
            ordered = sorted(paused, key=lambda trial: self._scores[trial.trial_id][comparisons - 1])
            count = self._quantile_size(len(ordered))
            donors = [trial for trial in ordered[len(ordered) - count :] if trial in due]
            for trial in ordered[:count]:
                if donors and trial in due:
                    self._copy_from_donor(trial, self._rng.choice(donors))
            self._ready = {trial.trial_id: None for trial in due}
        chosen = next((trial for trial in paused if trial.trial_id in self._ready), None)
        if chosen is not None:
            del self._ready[chosen.trial_id]
        return chosen

    def _copy_from_donor(self, trial: "Trial", donor: "Trial") -> None:
        """Continue a trial from the donor's state, which may be at an earlier iteration."""
        # Rank the copy just below the donor, so that other trials prefer the donor.
        *past, last = self._scores[donor.trial_id]
        self._scores[trial.trial_id] = [*past, math.nextafter(last, -math.inf)]
        self._compared_at[trial.trial_id] = self._compared_at[donor.trial_id]
        trial.copy_from(donor, self.explore(donor.config))

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Record the score without perturbing the trial."""
        self._record_if_due(trial.trial_id, result)

    def was_paused(self, trial: "Trial") -> bool:
        """Return whether the trial is waiting for a synchronous comparison."""
        if not self._synch or trial.trial_id not in self._scores:
            return False
        return bool(lookup(trial.last_result, self.time_attr) == self._compared_at[trial.trial_id])

    def _record_if_due(self, trial_id: str, result: dict[str, Any]) -> bool:
        """Record a trial's score if a comparison is due, and return whether it is."""
        now = lookup(result, self.time_attr)
        if now - self._compared_at[trial_id] < self._interval:
            return False
        self._compared_at[trial_id] = now
        self._scores.setdefault(trial_id, []).append(self.score_of(result))
        return True

    def _quantiles(self, comparison: int) -> tuple[list[str], list[str]]:
        """Return the worst and best of the trials that have reached a comparison, ranked by their scores at it.

        Ranking by latest scores would favor the trial that ran last, since it has trained longer. If most trials have
        not reached this comparison, the previous one is included. Otherwise the trials that always run first would only
        be compared with each other.
        """
        scores = {trial: past[comparison - 1] for trial, past in self._scores.items() if len(past) >= comparison}
        ordered = sorted(scores, key=lambda trial: scores[trial])
        count = self._quantile_size(len(ordered))
        worst, best = ordered[:count], ordered[len(ordered) - count :]
        if comparison > 1 and 2 * len(scores) < len(self._scores):
            previous_worst, previous_best = self._quantiles(comparison - 1)
            return worst + previous_worst, best or previous_best
        return worst, best

    def _quantile_size(self, trials: int) -> int:
        """Return the size of the top and bottom quantiles for a number of trials."""
        return min(math.ceil(trials * self._fraction), trials // 2)

    def explore(self, config: dict[str, Any]) -> dict[str, Any]:
        """Return a mutated copy of a config."""
        mutated = self._mutate(config, self._mutations)
        if self._explore_more is None:
            return mutated
        explored = self._explore_more(_deep_copy(mutated))
        if explored is None:
            raise ConfigError("custom_explore_fn must return the new config; got None")
        return explored

    def _mutate(self, config: dict[str, Any], mutations: dict[str, Any]) -> dict[str, Any]:
        mutated = dict(config)
        for key, values in mutations.items():
            old = config.get(key)
            if isinstance(values, dict):
                mutated[key] = self._mutate(old or {}, values)
            elif self._rng.random() < self._resample or old is None:
                mutated[key] = self._draw(values)
            elif isinstance(values, list | tuple):
                index = (
                    values.index(old) + self._rng.choice((-1, 1)) if old in values else self._rng.randrange(len(values))
                )
                mutated[key] = values[min(max(index, 0), len(values) - 1)]
            elif isinstance(old, int | float) and not isinstance(old, bool):
                value = old * self._rng.choice(self._factors)
                mutated[key] = round(value) if isinstance(old, int) else value
            else:
                mutated[key] = self._draw(values)
        return mutated

    def _draw(self, values: Any) -> Any:
        if isinstance(values, dict):
            return {key: self._draw(part) for key, part in values.items()}
        if isinstance(values, Domain):
            return values.draw(self._rng)
        return self._rng.choice(values) if isinstance(values, list | tuple) else values()

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Remove the trial from the population, since a copy of its state would have nothing left to do."""
        self._scores.pop(trial.trial_id, None)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Remove the trial from the population."""
        self._scores.pop(trial.trial_id, None)

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the next comparison if time is measured in iterations, otherwise the next iteration."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        return max(iteration + 1, self._compared_at[trial.trial_id] + self._interval)


def _deep_copy(value: Any) -> Any:
    """Copy a config, sharing only the values that cannot be copied."""
    if type(value) is dict:
        return {key: _deep_copy(item) for key, item in value.items()}
    try:
        return copy.deepcopy(value)
    except TypeError:  # for example, a module cannot be copied
        return value
