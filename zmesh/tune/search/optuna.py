"""A searcher that uses Optuna's samplers. It runs in the process that calls `fit`, in memory by default."""

import os
import warnings
from collections.abc import Callable, Sequence
from heapq import nsmallest
from math import isfinite
from typing import TYPE_CHECKING, Any

from zmesh._api.internal import has_ray_semantics
from zmesh._base.extras import missing_package
from zmesh._base.log import warn
from zmesh._runs.metrics import MISSING, flat, lookup, score
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError
from zmesh.tune._upgrade import upgrade_optuna_search
from zmesh.tune.search._variants import is_grid, parts, replaced, unflatten
from zmesh.tune.search.sample import Categorical, Domain, Float, Function, Integer, Normal
from zmesh.tune.search.searcher import Searcher

if TYPE_CHECKING:
    import optuna

Domains = dict[str, tuple[tuple[Any, ...], Domain]]  # {name: (path in its part of the config, domain)}
PLAIN = (type(None), bool, int, float, str)  # the types that Optuna accepts as categories

# TPE's cost grows with the number of trials, so the sampler sees only the BEST_MAX best and the LAST_MAX latest ones.
BEST_MAX, LAST_MAX = 50, 500
_TRIAL_ID = "zmesh_trial_id"  # a user attribute of the trials in an Optuna storage


class OptunaSearch(Searcher):
    """Proposes configs with an Optuna sampler, which learns from finished trials. Requires `pip install optuna`.

    With a `GridSampler`, the search finishes when the grid is exhausted.

    Args:
        space: A dict of Tune's domains or of Optuna distributions, or a define-by-run function that takes an Optuna
            trial, calls its `suggest_*` methods, and returns a dict of constants or None. Default: the Tuner's space.
        metric, mode: The metric to optimize, and "min" or "max". Pass lists for several objectives. Default: those of
            the Tuner.
        points_to_evaluate: Full or partial configs to try first. Nested parameters can also be named "a/b".
        sampler: An Optuna sampler. Default: TPE with `constant_liar`, which takes running trials into account.
        study_name, storage: Create or continue the study with this name in an Optuna storage. By default, the study is
            in memory, which is much faster. Optuna can read the experiment's `study.db` either way.
        seed: The seed of the default sampler.
        evaluated_rewards: The known metric, or list of metrics, of each entry in `points_to_evaluate`. If given, those
            points are not run again.

    Attributes:
        study: The `optuna.Study`, for Optuna's plots and parameter importances.
    """

    _evaluated: Sequence[tuple[dict[str, Any], float]] = ()  # points that were added before the study was created

    def __init__(
        self,
        space: "dict[str, Any] | Callable[[optuna.Trial], dict[str, Any] | None] | None" = None,
        metric: str | Sequence[str] | None = None,
        mode: Mode | Sequence[Mode] | None = None,
        points_to_evaluate: list[dict[str, Any]] | None = None,
        sampler: "optuna.samplers.BaseSampler | None" = None,
        study_name: str | None = None,
        storage: "str | optuna.storages.BaseStorage | None" = None,
        seed: int | None = None,
        evaluated_rewards: list[Any] | None = None,
    ) -> None:
        super().__init__(metric, mode)
        try:
            import optuna  # noqa: F401
        except ImportError:
            raise missing_package("OptunaSearch", "Optuna", error=ImportError) from None
        if sampler is not None and seed is not None:
            raise ConfigError("seed applies only to the default sampler. Pass the seed to your sampler instead")
        if not all(isinstance(point, dict) for point in points_to_evaluate or ()):
            raise ConfigError(
                f'points_to_evaluate must be a list of dicts, such as [{{"x": 1}}]; got {points_to_evaluate!r}'
            )
        if evaluated_rewards is not None and len(evaluated_rewards) != len(points_to_evaluate or ()):
            raise ConfigError("evaluated_rewards must have one value for each entry in points_to_evaluate")
        self._given: Any = space  # the argument as the user passed it
        self._space: Any = space  # {name: Optuna distribution}, or a define-by-run function
        self._template: dict[str, Any] = {}  # the space of Tune's domains into which sampled values are inserted
        self._domains: Domains = {}
        self._inner: dict[tuple[str, Any], Domains] = {}  # {(name of a choice, index): domains in that value}
        self._distributions: dict[str, Any] = {}  # {name: Optuna distribution}, including those of `_inner`
        self._points, self._rewards = points_to_evaluate or [], evaluated_rewards
        self._next: list[dict[str, Any]] = []  # the points to evaluate that have not been proposed yet
        self._trials: dict[str, Any] = {}  # {trial ID: Optuna trial} for the running trials
        self._sampler, self._seed = sampler, seed
        # The arguments of `optuna.create_study` that say where the study is stored.
        self._place: dict[str, Any] = {"study_name": study_name, "storage": storage, "load_if_exists": True}
        self._memory: Any = None  # the storage returned by `_memory()`, if it is in use
        self._keys: list[str] = []  # the metric of each objective
        self._goes_on = False  # whether the next search continues the study that `restore` has loaded
        self._is_exhausted = False  # the sampler has nothing left to propose
        self._own_distributions: dict[str, Any] = {}  # {name: distribution} that `space` has defined so far
        # {trial ID, or its numeric suffix: Optuna's trial number} for the trials that an earlier driver left unfinished
        self._unfinished: dict[str, int] = {}
        # {trial ID: parameters that its config lacks, because `space` returned other values under their names}
        self._shadowed: dict[str, dict[str, Any]] = {}
        self.study: Any = None
        if isinstance(space, dict) and any(parts(space)):
            self._adopt_space(space)

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= upgrade_optuna_search(state)

    @property
    def _optuna(self) -> Any:
        """The `optuna` module. As an attribute, it would break wrappers that save this searcher with plain pickle."""
        import optuna

        return optuna

    def _adopt_space(self, space: dict[str, Any]) -> None:
        """Use a search space that consists of Tune's domains."""
        self._template, self._distributions = space, {}
        self._domains = self._collect_domains(space)
        self._space = {name: self._distributions[name] for name in self._domains}

    def _ensure_study(self) -> None:
        """Create the study if another searcher uses this one directly."""
        if self.study is None:
            if self._space is None:
                raise ConfigError("OptunaSearch needs a search space: pass space=, or give the searcher to a Tuner")
            self.set_search_properties(None, None, {})

    def add_evaluated_point(
        self,
        parameters: dict[str, Any],
        value: float,
        error: bool = False,
        pruned: bool = False,
        intermediate_values: list[float] | None = None,
    ) -> None:
        """Tell the sampler the metric of a config that was evaluated elsewhere, unless it failed or was pruned."""
        if error or pruned:
            return
        if self.study is None:
            self._evaluated = [*self._evaluated, (parameters, value)]
        else:
            self._add_completed_trial(self._to_parameters(parameters), [value])

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Adopt the Tuner's objectives and search space, and create the study. See `Searcher`."""
        self._metric, self._mode = self._metric or metric, self._mode or mode
        self.goals = self.goals or spec.get("goals", ())
        if not self.goals and ((self._metric is None and not spec.get("infers_metric")) or self._mode is None):
            raise ConfigError('OptunaSearch needs a metric and a mode: TuneConfig(metric="loss", mode="min")')
        if self._given is None:
            self._adopt_space(config)
        elif any(not isinstance(part, Function) for _, part in parts(config)):
            return False
        self._open_study()
        return True

    def _collect_domains(self, tree: Any, prefix: str = "") -> Domains:
        """Return the domains in part of the search space, and record the domains nested in choices."""
        domains: Domains = {}
        for path, part in parts(tree):
            if isinstance(part, Function):
                continue
            if is_grid(part):
                raise ConfigError("OptunaSearch does not support grid_search. Use choice, or sampler=GridSampler(...)")
            name = prefix + "/".join(map(str, path))
            domains[name] = path, part
            self._distributions[name] = self._distribution(name, part)
            if isinstance(part, Categorical):
                for index, value in enumerate(part.categories):
                    self._inner[name, index] = self._collect_domains(value, f"{name}/{index}/")
        return domains

    def restore(self, checkpoint_path: str | os.PathLike[str]) -> None:
        """Load the state written by `save`, and continue its study."""
        super().restore(checkpoint_path)
        self._trials, self._unfinished, self._shadowed, self._goes_on = {}, {}, {}, True

    def _open_study(self) -> None:
        """Create the Optuna study, or continue a restored one, and add the points that the user has supplied."""
        self._is_exhausted, self._trials = False, {}
        self._unfinished, self._shadowed = {}, {}
        self._own_distributions = dict(self._given) if isinstance(self._given, dict) else {}
        goals = self.goals or ((str(self._metric), str(self._mode)),)
        directions = [f"{mode}imize" for _, mode in goals]
        if self._goes_on:
            self._goes_on = False
            self._check_directions(directions)
            return
        optuna = self._optuna
        verbosity = optuna.logging.get_verbosity()
        optuna.logging.set_verbosity(optuna.logging.WARNING)  # Optuna logs each new study
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", optuna.exceptions.ExperimentalWarning)
                sampler = self._sampler or optuna.samplers.TPESampler(seed=self._seed, constant_liar=True)
            self._keys = [metric for metric, _ in goals]
            storage_options = self._place
            if self._sampler is None and storage_options["storage"] is None and len(goals) == 1:
                self._memory = _memory(1 if directions == ["minimize"] else -1)
                storage_options = storage_options | {"storage": self._memory}
            self.study = optuna.create_study(sampler=sampler, directions=directions, **storage_options)
        finally:
            optuna.logging.set_verbosity(verbosity)
        self._check_directions(directions)
        if self.study.get_trials(deepcopy=False):  # the same seed would repeat the configs of the stored trials
            sampler.reseed_rng()
        for parameters, value in self._evaluated:
            self._add_completed_trial(self._to_parameters(parameters), [value])
        points = [self._to_parameters(point) for point in self._points]
        if self._rewards is None:
            self._next = points
            return
        for point, reward in zip(points, self._rewards, strict=True):
            self._add_completed_trial(point, list(reward) if isinstance(reward, list | tuple) else [reward])

    def _check_directions(self, expected: list[str]) -> None:
        """Raise ConfigError if the study has other directions: Optuna silently keeps those of an existing one."""
        actual = [direction.name.lower() for direction in self.study.directions]
        if actual != expected:
            raise ConfigError(
                f"the Optuna study {self.study.study_name!r} was created to {', '.join(actual)}, but this search would "
                f"{', '.join(expected)}. Use the same mode, or another study_name"
            )

    def _to_parameters(self, point: dict[str, Any]) -> dict[str, Any]:
        """Convert a user-supplied config to Optuna's parameter names and values."""
        if not self._domains:
            return point
        known = {*self._domains, *self._template}
        if unknown := [name for name in point if name not in known]:
            raise ConfigError(
                f"points_to_evaluate has the unknown parameter {unknown[0]!r}; the search space defines "
                f"{', '.join(self._domains)}"
            )
        parameters: dict[str, Any] = {}
        for name, (path, domain) in self._domains.items():
            value = lookup(point, name, _value_at(point, path))
            if value is MISSING:
                continue
            encoded = self._encode(name, domain, value)
            if encoded is None:
                raise ConfigError(f"points_to_evaluate has {value!r} for {name!r}, which is not one of its choices")
            parameters |= encoded
        return parameters

    def on_metric_found(self, metric: str) -> None:
        """Use the inferred metric as the objective."""
        self._keys = [metric]

    def _objective_values(self, result: dict[str, Any]) -> list[float] | None:
        """Return the objective values of a result, or None if any is missing or not finite."""
        values = [lookup(result, key, None) for key in self._keys]
        return [float(value) for value in values] if all(isfinite(score(value, "max")) for value in values) else None

    def _add_completed_trial(self, parameters: dict[str, Any], values: list[float]) -> None:
        """Add a completed trial that this study did not propose."""
        if isinstance(self._space, dict):
            distributions = {
                name: distribution
                for name, distribution in (self._space | self._distributions).items()
                if name in parameters
            }
        else:
            replay = self._optuna.trial.FixedTrial(parameters)
            try:
                self._space(replay)
                parameters, distributions = replay.params, replay.distributions
                self._optuna.trial.create_trial(
                    params=parameters, distributions=distributions, values=values
                )  # only to validate
            except Exception as error:  # raised by the user's function, or by the validation
                warn(
                    "tune.unusable_result",
                    f"OptunaSearch cannot use a result, because its config does not fit the space: {error}",
                )
                return
        self.study.add_trial(
            self._optuna.trial.create_trial(params=parameters, distributions=distributions, values=values)
        )

    def _distribution(self, name: str, domain: Domain) -> Any:
        distributions = self._optuna.distributions
        if isinstance(domain, Float) and not isinstance(domain, Normal):
            step = None if domain.log else domain.q
            return distributions.FloatDistribution(domain.lower, domain.upper, log=domain.log, step=step)
        if isinstance(domain, Integer):
            low, high = domain.rounded(domain.lower), domain.rounded(domain.upper)
            return distributions.IntDistribution(low, high, log=domain.log, step=1 if domain.log else domain.q)
        if isinstance(domain, Categorical):
            values = domain.categories if _has_plain_categories(domain) else range(len(domain.categories))
            return distributions.CategoricalDistribution(values)
        raise ConfigError(
            f"Optuna cannot sample {name!r} from a {type(domain).__name__} domain. Use uniform or loguniform"
        )

    def suggest(self, trial_id: str) -> Any:
        """Return a config with the values that Optuna proposes, or FINISHED."""
        self._ensure_study()
        if self._is_exhausted or self._is_rest_of_grid_running():
            return self.FINISHED
        if self._memory is None:
            return self._suggest(trial_id)
        self._memory.is_short = True
        try:
            return self._suggest(trial_id)
        finally:
            self._memory.is_short = False

    def _is_rest_of_grid_running(self) -> bool:
        """Return whether a GridSampler could only repeat the points of this search's unfinished trials."""
        sampler = self.study.sampler
        if self._next or not isinstance(sampler, self._optuna.samplers.GridSampler):
            return False
        numbers = {trial.number for trial in self._trials.values()} | set(self._unfinished.values())
        trials = self.study.get_trials(deepcopy=False)
        running = {trial.system_attrs.get("grid_id") for trial in trials if trial.number in numbers}
        return bool(running) and running.issuperset(sampler._get_unvisited_grid_ids(self.study))

    def _suggest(self, trial_id: str) -> Any:
        if self._next:
            self.study.enqueue_trial(self._next.pop(0))
        if callable(self._space):
            trial = self._ask(trial_id, None)
            constants = self._space(trial) or {}
            self._own_distributions |= trial.distributions
            shadowed = {name: value for name, value in trial.params.items() if constants.get(name, value) is not value}
            if shadowed:
                self._shadowed[trial_id] = shadowed
            return _to_config(trial.params | constants)
        trial = self._ask(trial_id, self._space)
        parameters, config = trial.params, self._template  # read once, because `trial.params` makes a copy
        if not self._domains:
            return _to_config(parameters)
        for name, (path, domain) in self._domains.items():
            config = replaced(config, path, self._decode(trial, name, domain, parameters[name]))
        return config

    def _ask(self, trial_id: str, distributions: dict[str, Any] | None) -> Any:
        trial = self._trials[trial_id] = self.study.ask(distributions)
        if self._place["storage"] is not None:
            trial.set_user_attr(_TRIAL_ID, trial_id)
        return trial

    def _decode(self, trial: Any, name: str, domain: Domain, sampled: Any) -> Any:
        """Convert an Optuna parameter to a config value. Optuna also samples the domains nested in a choice."""
        if isinstance(domain, Float | Integer) and domain.log and domain.q not in (None, 1):
            return domain.rounded(sampled)
        if not isinstance(domain, Categorical) or _has_plain_categories(domain):
            return sampled
        value = domain.categories[sampled]
        for nested_name, (path, part) in self._inner[name, sampled].items():
            distribution = self._distributions[nested_name]
            kind = type(distribution).__name__.removesuffix("Distribution").lower()
            proposed = getattr(trial, f"suggest_{kind}")(nested_name, **vars(distribution))
            value = replaced(value, path, self._decode(trial, nested_name, part, proposed))
        return value

    def _encode(self, name: str, domain: Domain, value: Any) -> dict[str, Any] | None:
        """Invert `_decode`: return the Optuna parameters for a value, or None if it is not a valid choice."""
        if not isinstance(domain, Categorical) or _has_plain_categories(domain):
            return {name: value}
        for index, category in enumerate(domain.categories):
            parameters: dict[str, Any] = {name: index}
            for path, part in parts(category):
                nested_value = _value_at(value, path)
                nested_name = f"{name}/{index}/" + "/".join(map(str, path))
                if nested_value is MISSING or (
                    isinstance(part, Float | Integer) and not part.lower <= nested_value <= part.upper
                ):
                    break
                nested_parameters = {} if isinstance(part, Function) else self._encode(nested_name, part, nested_value)
                if nested_parameters is None:
                    break
                parameters |= nested_parameters
                category = replaced(category, path, nested_value)
            else:
                if _are_equal(category, value):
                    return parameters
        return None

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Record an intermediate value in a user-supplied storage. Optuna supports this for one objective only."""
        if self._place["storage"] is None or len(self._keys) != 1 or trial_id not in self._trials:
            return
        if (values := self._objective_values(result)) is not None:
            with warnings.catch_warnings(action="ignore"):  # Optuna warns if a retried trial repeats a step
                self._trials[trial_id].report(values[0], result["training_iteration"])

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Pass the final value to Optuna. A trial without a finite value is marked as failed."""
        trial = self._trials.pop(trial_id, None)
        if trial is None:  # an earlier driver started this trial
            self.on_trial_restored(trial_id, result["config"] if result else {}, result or {}, error)
        else:
            self._tell(trial.number, None if error else self._objective_values(result or {}))

    def _tell(self, number: int, values: list[float] | None) -> None:
        states = self._optuna.trial.TrialState
        try:
            if values is None:
                self.study.tell(number, state=states.FAIL)
            elif self._memory is not None:  # avoids `tell`, which spends most of its time deep-copying the trial
                self._memory.set_trial_state_values(number, states.COMPLETE, values)
            else:
                self.study.tell(number, values)
        except RuntimeError as error:
            # An exhausted sampler calls `Study.stop`, which raises unless it is called from within `Study.optimize`.
            if "Study.stop" not in str(error):
                raise
            self._is_exhausted = True

    def resume(self, seed: int | None, done: int) -> None:
        """Continue a restored experiment. Reseeds the sampler, which would otherwise repeat its first configs."""
        if self._place["storage"] is not None:
            running = self.study.get_trials(deepcopy=False, states=[self._optuna.trial.TrialState.RUNNING])
            numbers = {trial.user_attrs.get(_TRIAL_ID, ""): trial.number for trial in running}
            saved = {f"{number:05d}" for number in range(done)}  # later trials were lost, and will not finish
            self._unfinished = {key: number for key, number in numbers.items() if key.rpartition("_")[2] in saved}
        elif isinstance(self._sampler, self._optuna.samplers.GridSampler):
            # This sampler counts a point as visited only if it has proposed it, so replay its proposals.
            for number in range(done):
                self._suggest("")
                self._unfinished[f"{number:05d}"] = self._trials.pop("").number
            return
        del self._next[:done]
        self.study.sampler.reseed_rng()

    def on_trial_restored(self, trial_id: str, config: dict[str, Any], result: dict[str, Any], error: bool) -> None:
        """Add a finished trial of a restored experiment to the study."""
        values = self._objective_values(result)
        for key in (trial_id, trial_id.rpartition("_")[2]):
            if key in self._unfinished:
                self._tell(self._unfinished.pop(key), None if error else values)
                return
        if error or values is None or self._place["storage"] is not None:  # the user's storage already has the trial
            return
        parameters: dict[str, Any] = {}
        for name, (path, domain) in self._domains.items():
            parameters |= self._encode(name, domain, _value_at(config, path)) or {}
        if not self._domains and isinstance(self._space, dict):
            parameters = {name: value for name, value in (config | flat(config)).items() if name in self._space}
        if callable(self._space):
            parameters = config | flat(config) | self._shadowed.get(trial_id, {})
        self._add_completed_trial(parameters, values)


def _to_config(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return Optuna's parameters as a config. In Ray, a name such as "a/b" stands for nested dicts."""
    return unflatten(parameters) if has_ray_semantics() else parameters


def _memory(sign: int) -> Any:
    """Return an in-memory storage that exposes only the best and latest trials while `is_short` is true.

    Args:
        sign: 1 to minimize, or -1 to maximize.
    """
    from optuna.storages import InMemoryStorage
    from optuna.trial import TrialState

    class Memory(InMemoryStorage):
        def __init__(self) -> None:
            super().__init__()
            self.is_short = False
            self._best: list[Any] = []
            self._looked_at = 0  # the number of trials when `_best` was last computed

        def __reduce__(self) -> tuple[Any, ...]:
            return _memory, (sign,), self.__getstate__()  # this makes the name `_memory` part of a stored format

        def get_all_trials(self, study_id: int, deepcopy: bool = True, states: Any = None) -> list[Any]:
            trials: list[Any] = super().get_all_trials(study_id, deepcopy, states)
            includes_completed = states is None or TrialState.COMPLETE in states
            if not self.is_short or not includes_completed or len(trials) <= BEST_MAX + LAST_MAX:
                return trials
            if len(trials) >= self._looked_at + BEST_MAX:
                self._looked_at = len(trials)
                completed = (trial for trial in trials[:-LAST_MAX] if trial.state == TrialState.COMPLETE)
                self._best = nsmallest(BEST_MAX, completed, key=lambda trial: sign * trial.values[0])
            return [*self._best, *trials[-LAST_MAX:]]

    return Memory()


def _has_plain_categories(domain: Categorical) -> bool:
    """Return whether Optuna accepts the categories directly. Otherwise it is given their indices."""
    return all(isinstance(value, PLAIN) for value in domain.categories)


def _are_equal(first: Any, second: Any) -> bool:
    """Return whether two values are equal, even if they contain arrays."""
    try:
        return bool(first == second)
    except ValueError:  # comparing arrays gives an array, which has no truth value
        return repr(first) == repr(second)


def _value_at(tree: Any, path: tuple[Any, ...]) -> Any:
    """Return the value at a path in nested dicts, lists and tuples, or MISSING if there is none."""
    for key in path:
        try:
            tree = tree[key]
        except LookupError, TypeError:
            return MISSING
    return tree
