"""What stands behind the private and legacy names of Ray Tune in `_table`."""

import copy
import functools
import operator
from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import isfinite
from typing import Any

import numpy as np

from zmesh._base.log import warn
from zmesh._base.ray_variants import native
from zmesh.exceptions import ConfigError
from zmesh.tune import reporting
from zmesh.tune.experiment_analysis import ExperimentAnalysis
from zmesh.tune.progress import CLIReporter
from zmesh.tune.result_grid import ResultGrid
from zmesh.tune.schedulers import TrialScheduler
from zmesh.tune.search import _variants
from zmesh.tune.search._samplers import Sampler, to_generator
from zmesh.tune.search.optuna import OptunaSearch
from zmesh.tune.tuner import TuneConfig, Tuner

TRAINING_ITERATION, TIME_TOTAL_S, TIME_THIS_ITER_S = "training_iteration", "time_total_s", "time_this_iter_s"
DONE, TRIAL_ID, DEFAULT_METRIC = "done", "trial_id", "_metric"
ENV_RUNNER_RESULTS, NUM_ENV_STEPS_SAMPLED_LIFETIME = "env_runners", "num_env_steps_sampled_lifetime"
EPISODE_LEN_MEAN, EPISODE_RETURN_MEAN = "episode_len_mean", "episode_return_mean"
EPISODE_RETURN_MAX, EPISODE_RETURN_MIN = "episode_return_max", "episode_return_min"
EVALUATION_RESULTS, LEARNER_RESULTS = "evaluation", "learners"

# Searchers format these for their errors.
UNDEFINED_METRIC_MODE = "{cls} requires a metric and a mode; got metric={metric} and mode={mode}"
UNDEFINED_SEARCH_SPACE = "{cls} requires a search space: pass it as {space}, or as the Tuner's param_space"
UNRESOLVED_SEARCH_SPACE = "the argument {par} of {cls} contains Tune's domains: pass them as the Tuner's param_space"


# Libraries import these only to test what a user has given them.


class SearchAlgorithm:
    """Ray's base class of searchers that create their own trials. zmesh has none: subclass `Searcher`."""


class Grid(Sampler):
    """Ray's sampler of grids. No domain has it in zmesh: `grid_search` returns a dict."""


class HyperBandForBOHB(TrialScheduler):
    """A scheduler that zmesh does not have."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        raise ConfigError("zmesh is standing in for Ray and has no BOHB: use ASHAScheduler with OptunaSearch")


class ProgressReporter:
    """Base class of reporters, which implement `should_report(trials, done)` and `report(trials, done)`."""


class JupyterNotebookReporter(CLIReporter):
    """Prints the table of trials as text. `overwrite` is ignored."""

    def __init__(self, *, overwrite: bool = True, **settings: Any) -> None:
        super().__init__(**settings)


class _ReplacedSearch(OptunaSearch):
    """A searcher that is named after a library, but uses Optuna's TPE and says so."""

    def __init__(
        self, space: Any, metric: Any, mode: Any, points: Any, seed: int | None, ignored: Mapping[str, Any]
    ) -> None:
        name = type(self).__name__
        if space is not None and not (isinstance(space, dict) and any(_variants.parts(space))):
            raise ConfigError(f"under zmesh, the space of {name} must consist of domains such as tune.uniform(0, 1)")
        unused = f", and ignores {', '.join(ignored)}" if ignored else ""
        warn(
            "tune.replaced_searcher",
            f"zmesh is standing in for Ray: {name} uses Optuna's TPE instead of its library{unused}. Use "
            "OptunaSearch to confirm that",
        )
        super().__init__(space, metric, mode, points, seed=seed)


class HyperOptSearch(_ReplacedSearch):
    """Searches with Optuna's implementation of TPE, so it proposes other configs than Hyperopt would."""

    def __init__(
        self,
        space: Any = None,
        metric: str | None = None,
        mode: str | None = None,
        points_to_evaluate: list[dict[str, Any]] | None = None,
        *,
        random_state_seed: int | None = None,
        **ignored: Any,
    ) -> None:
        super().__init__(space, metric, mode, points_to_evaluate, random_state_seed, ignored)


class BayesOptSearch(_ReplacedSearch):
    """Searches with Optuna's TPE instead of a Gaussian process."""

    def __init__(
        self,
        space: Any = None,
        metric: str | None = None,
        mode: str | None = None,
        points_to_evaluate: list[dict[str, Any]] | None = None,
        *,
        random_state: int = 42,
        **ignored: Any,
    ) -> None:
        super().__init__(space, metric, mode, points_to_evaluate, random_state, ignored)


def numpy_generator(generator_or_seed: Any = None) -> Any:
    """Return a NumPy generator, given one or a seed."""
    return generator_or_seed if hasattr(generator_or_seed, "bytes") else np.random.default_rng(generator_or_seed)


def generate_variants(
    unresolved_spec: Any, constant_grid_search: bool = False, random_state: Any = None
) -> Iterator[tuple[dict[Any, Any], Any]]:
    """Yield ({path: sampled value}, config) for each grid point of a search space."""
    rng = to_generator(np.random if random_state is None else random_state)
    paths = [path for path, _ in _variants.parts(unresolved_spec)]
    space = _variants.sample_outside_grids(unresolved_spec, rng) if constant_grid_search else unresolved_spec
    for point in _variants.grid_points(space):
        config = _variants.draw(point, rng)
        yield {path: functools.reduce(operator.getitem, path, config) for path in paths}, config


def flatten_dict(dt: Mapping[Any, Any], delimiter: str = "/", prevent_delimiter: bool = False) -> dict[Any, Any]:
    """Return the leaves of nested dicts by their paths, such as "a/b"."""
    leaves: dict[Any, Any] = {}
    for key, value in dt.items():
        if prevent_delimiter and delimiter in str(key):
            raise ValueError(f"the key {key!r} must not contain {delimiter!r}")
        if isinstance(value, dict):
            inner = flatten_dict(value, delimiter, prevent_delimiter)
            leaves |= {f"{key}{delimiter}{path}": leaf for path, leaf in inner.items()}
        else:
            leaves[key] = value
    return leaves


def merge_dicts(d1: Mapping[Any, Any], d2: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return a copy of nested dicts, updated at every level with the values of others."""
    merged = copy.deepcopy(dict(d1))
    for key, value in d2.items():
        are_dicts = isinstance(value, dict) and isinstance(merged.get(key), dict)
        merged[key] = merge_dicts(merged[key], value) if are_dicts else value
    return merged


def unflattened_lookup(flat_key: str, lookup: Any, delimiter: str = "/", **fallback: Any) -> Any:
    """Return the value at a path such as "a/0/b" in nested dicts and lists, or the keyword argument `default`."""
    if flat_key in lookup:
        return lookup[flat_key]
    try:
        for key in flat_key.split(delimiter):
            lookup = lookup[key if isinstance(lookup, Mapping) else int(key)]
    except LookupError, TypeError, ValueError:
        if "default" in fallback:
            return fallback["default"]
        raise KeyError(flat_key) from None
    return lookup


def current_session() -> object:
    """Return a true value inside a trial, and otherwise None."""
    return reporting.current


def trainable_id(trainable: object) -> str:
    """Return the ID of the current trial, or "default" outside a trial."""
    return reporting.get_context().get_trial_id() or "default"


def trainable_name(trainable: object) -> str:
    """Return the name of the current trial, or "default" outside a trial."""
    return reporting.get_context().get_trial_name() or "default"


_tuner_init = native(Tuner.__init__)


def tuner_init(tuner: Tuner, *args: Any, _tuner_kwargs: Mapping[str, Any] | None = None, **settings: Any) -> None:
    """Initialize a Tuner. Libraries pass some settings of `TuneConfig` in `_tuner_kwargs`."""
    if _tuner_kwargs:
        settings["tune_config"] = replace(settings.get("tune_config") or TuneConfig(), **_tuner_kwargs)
    _tuner_init(tuner, *args, **settings)


def _analysis(grid: ResultGrid) -> ExperimentAnalysis:
    return ExperimentAnalysis(grid)


ANALYSIS = property(_analysis)


def get_best_trial(
    analysis: Any, metric: str | None = None, mode: Any = None, scope: Any = "last", filter_nan_and_inf: bool = True
) -> Any:
    """Return the best trial of an ExperimentAnalysis, also of a subclass that only sets `trials` of its own kind."""
    metric, mode = metric or analysis.default_metric, mode or analysis.default_mode
    if hasattr(analysis, "_grid"):
        return analysis._grid.get_best_trial(metric, mode, scope, filter_nan_and_inf)
    if len(analysis.trials) == 1:
        return analysis.trials[0]
    if metric is None or mode not in ("min", "max"):
        raise ConfigError('a metric and a mode are required: get_best_trial(metric="loss", mode="min")')
    key = mode if scope == "all" else scope
    scores = [(one.metric_analysis[metric][key], one) for one in analysis.trials if metric in one.metric_analysis]
    usable = [pair for pair in scores if isfinite(pair[0]) or not filter_nan_and_inf]
    return (min if mode == "min" else max)(usable, key=operator.itemgetter(0), default=(None, None))[1]
