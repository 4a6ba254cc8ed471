"""`Tuner`, and the functions that make one: `minimize`, `maximize` and `run`."""

import logging
import os
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from datetime import timedelta
from enum import StrEnum
from math import inf
from typing import Any

from zmesh._urls import redact, split_query
from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import flat, plain
from zmesh.runs.settings import RunConfig
from zmesh.runs.storage import Storage, is_url, plain_path
from zmesh.tune.execution.driver import Driver
from zmesh.tune.experiment import Trial
from zmesh.tune.progress import Progress
from zmesh.tune.record.keepers import has_keepers
from zmesh.tune.record.study_file import FILE, Record, make_room
from zmesh.tune.result_grid import ResultGrid, results_in
from zmesh.tune.schedulers import ASHAScheduler, FIFOScheduler, TrialScheduler, create_scheduler
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher, create_searcher
from zmesh.tune.search.sample import Domain, Function
from zmesh.tune.search.searcher import goals_of, restore_state, with_own_state
from zmesh.tune.search.variants import classes, merged, outline, parts
from zmesh.tune.stopper import FunctionStopper, Stopper
from zmesh.tune.study import Rules, Study
from zmesh.tune.trainables import check_call, function_of, trainable_of

_log = logging.getLogger("zmesh.tune")


@dataclass
class TuneConfig:
    """How to search.

    Attributes:
        metric: the key of the reports that counts. A list names several goals: see `ResultGrid.pareto`.
        mode: "min" or "max"; for several goals a list, unless it is the same for all.
        search_alg: proposes configs; by default grid and random search. Or its name, such as "optuna".
        scheduler: ends trials early; by default all run to their end. Or its name, such as "asha".
        num_samples: how often each point of the grids is tried, with new random values; -1: until a limit.
        max_concurrent_trials: how many run at a time; None: as many as fit.
        time_budget_s: seconds, or a timedelta, for all trials together.
        reuse_actors: whether a process runs one trial after the other. None: unless they use GPUs.
        trial_name_creator, trial_dirname_creator: functions that take a trial, with its `trial_id` and `config`, and
            return its name, and the name of its folder.
    """

    metric: str | Sequence[str] | None = None
    mode: str | Sequence[str] | None = None
    search_alg: Searcher | None = None
    scheduler: TrialScheduler | None = None
    num_samples: int = 1
    max_concurrent_trials: int | None = None
    time_budget_s: float | timedelta | None = None
    reuse_actors: bool | None = None
    trial_name_creator: Callable[[Trial], str] | None = None
    trial_dirname_creator: Callable[[Trial], str] | None = None

    def __post_init__(self) -> None:
        goals_of(self.metric, self.mode)
        self.num_samples, self.max_concurrent_trials = plain(self.num_samples), plain(self.max_concurrent_trials)
        _check_count("num_samples", self.num_samples, "-1 (until a limit)", also=-1)
        if self.max_concurrent_trials is not None:
            _check_count("max_concurrent_trials", self.max_concurrent_trials, "None (as many as fit)", also=0)
        if not isinstance(self.budget_s, int | float) or self.budget_s <= 0:
            raise ConfigError(f"time_budget_s must be seconds above 0, or a timedelta, not {self.time_budget_s!r}")
        if isinstance(self.scheduler, str):
            self.scheduler = create_scheduler(self.scheduler)
        if isinstance(self.search_alg, str):
            self.search_alg = create_searcher(self.search_alg)
        if self.search_alg is not None and not isinstance(self.search_alg, Searcher):
            raise ConfigError(f"search_alg must be a Searcher, e.g. BasicVariantGenerator(), not {self.search_alg!r}")
        if self.scheduler is not None and not isinstance(self.scheduler, TrialScheduler):
            raise ConfigError(f"scheduler must be a TrialScheduler, e.g. ASHAScheduler(), not {self.scheduler!r}")

    @property
    def goals(self) -> tuple[tuple[str, str], ...]:
        """(metric, mode) of each of several goals; () if there is one, or none."""
        return goals_of(self.metric, self.mode)

    @property
    def budget_s(self) -> float:
        """The time budget in seconds."""
        budget = self.time_budget_s
        return inf if budget is None else budget.total_seconds() if isinstance(budget, timedelta) else budget


@dataclass
class ResumeConfig:
    """Which trials go on when a search does, of those that had finished, had not, and had failed.

    Attributes:
        finished, unfinished, errored: "resume": from their last checkpoint; "restart": from the beginning; "skip": they
            stay as they are. Or a member of ResumeType.
    """

    class ResumeType(StrEnum):
        """What becomes of a trial."""

        RESUME = "resume"
        RESTART = "restart"
        SKIP = "skip"

    finished: ResumeType | str = "skip"
    unfinished: ResumeType | str = "resume"
    errored: ResumeType | str = "skip"

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value not in tuple(self.ResumeType):
                raise ConfigError(f'{name} must be "resume", "restart" or "skip", not {value!r}')


def _check_count(name: str, value: Any, otherwise: str, also: int = 1) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or (value < 1 and value != also):
        raise ConfigError(f"{name} must be a whole number from 1, or {otherwise}, not {value!r}")


class Tuner:
    """Finds good parameters for a function by calling it with many configs in parallel.

    Args:
        trainable: a function that takes a config, and calls `tune.report` or returns its result. Or a trainer, such as
            a TorchTrainer: then `train_loop_config` in the space is for its function.
        param_space: the config, with `tune.uniform` and the like where values are to be found.
        tune_config: how to search.
        run_config: names, limits, what happens after errors.

    Raises:
        ConfigError: a setting is invalid, or does not go with another.
        TypeError: the trainable does not take a config.

    Example:
        >>> def train(config):
        ...     return {"loss": (config["x"] - 2) ** 2}
        >>> space = {"x": zmesh.tune.grid_search([1, 2, 3])}
        >>> results = zmesh.tune.Tuner(train, param_space=space).fit()
        >>> results.get_best_result(metric="loss", mode="min").config
        {'x': 2}
    """

    def __init__(
        self,
        trainable: Any,
        *,
        param_space: Mapping[str, Any] | None = None,
        tune_config: TuneConfig | None = None,
        run_config: RunConfig | None = None,
        _infers_metric: bool = False,
        _resumes: ResumeConfig | None = None,
    ) -> None:
        prepared = trainable_of(trainable)
        check_call(prepared)
        if not isinstance(param_space, Mapping | None):
            raise ConfigError(f'param_space must be a dict, e.g. {{"x": tune.uniform(0, 1)}}, not {param_space!r}')
        unknown = [name for name in param_space or () if prepared.keys and name not in prepared.keys]
        if unknown:
            raise ConfigError(
                f"param_space of a {prepared.__name__} may have {' and '.join(prepared.keys)}, not {unknown[0]!r}: "
                f'{{"{prepared.keys[0]}": {{"{unknown[0]}": ...}}}}'
            )
        made_for = getattr(param_space, "algo_class", prepared.function)  # configs of zmesh.rl are for one algorithm
        if isinstance(prepared.function, type) and prepared.function is not made_for:
            raise ConfigError(
                f"param_space is a {type(param_space).__name__}: try {made_for.__name__!r}, not {prepared.__name__!r}"
            )
        for name, given, cls in (("tune_config", tune_config, TuneConfig), ("run_config", run_config, RunConfig)):
            if not isinstance(given, cls | None):
                raise ConfigError(f"{name} must be a {cls.__name__}(...), not {given!r}")
        self._space = dict(param_space or {})
        self._config = tune_config or TuneConfig()
        self._run = run_config or prepared.run_config or RunConfig()
        if isinstance(prepared.function, type):
            pauses = self._config.scheduler is not None and self._config.scheduler.pauses
            made = function_of(prepared.function, self._run.checkpoint_config, pauses)
            prepared = replace(prepared, function=made)
        else:
            self._run.checkpoint_config.check_for_function()
        self._trainable = replace(prepared, classes=tuple(dict.fromkeys(classes(self._space))))
        for callback in self._run.callbacks:
            if not hasattr(callback, "on_trial_result"):
                raise ConfigError(f"callbacks must be objects of a subclass of tune.Callback, not {callback!r}")
        self._called = repr(trainable) if isinstance(trainable, str) else prepared.__name__
        self._run.check_storage()
        self._infers = _infers_metric  # take the only metric that trials report
        self._folder: str | None = None  # of the search that `restore` found
        self._storage: Storage | None = None  # where it is, if that is a URL
        self._ran_in: tuple[str, Storage | None] | None = None  # both, of the search of the last `fit`
        self._resumes = _resumes
        self._is_used = False
        self._rules = self._make_rules()

    def _make_rules(self) -> Rules:
        """Check what depends on each other, and return what the study goes by."""
        config, run = self._config, self._run
        searcher = config.search_alg or BasicVariantGenerator()
        scheduler = config.scheduler or FIFOScheduler()
        goals = config.goals or searcher.goals
        if goals and config.goals and searcher.goals and config.goals != searcher.goals:
            raise ConfigError(
                f"the goals are named twice, name them in TuneConfig only: {config.goals}, {searcher.goals}"
            )
        metric = None if goals else _agreed("metric", config.metric, scheduler, searcher)
        mode = None if goals else _agreed("mode", config.mode, scheduler, searcher)
        goals_of(metric, mode)  # the scheduler or the searcher may have named a mode that there is not
        scheduler.set_search_properties(metric, mode)
        if scheduler.needs_metric and not ((scheduler.metric or self._infers) and scheduler.mode):
            name = type(scheduler).__name__
            raise ConfigError(
                f"{name} compares one metric: {name}(metric={goals[0][0]!r}, mode={goals[0][1]!r})"
                if goals
                else f'{name} needs a metric and a mode: TuneConfig(metric="loss", mode="min")'
            )
        facts = {"num_samples": config.num_samples, "goals": goals, "infers_metric": self._infers}
        took = searcher.set_search_properties(metric, mode, self._space, **facts)
        if not took:
            unknown = ["/".join(map(str, path)) for path, part in parts(self._space) if not isinstance(part, Function)]
            if unknown:
                raise ConfigError(
                    f"{type(searcher).__name__} has a search space of its own, so param_space may hold constants only, "
                    f"not {', '.join(unknown)}"
                )
        samples, total = config.num_samples, None if config.num_samples == -1 else config.num_samples
        if isinstance(searcher, BasicVariantGenerator):  # it counts by itself, as grids have more points
            samples, total = -1, searcher.total
        return Rules(
            searcher=searcher,
            scheduler=scheduler,
            stopper=self._stopper(metric, mode),
            metric=metric,
            mode=mode,
            goals=goals,
            infer=self._infers,
            samples=samples,
            total=total,
            concurrent=_concurrent(config.max_concurrent_trials, searcher),
            max_failures=run.failure_config.max_failures,
            fail_fast=bool(run.failure_config.fail_fast),
            checkpoints=run.checkpoint_config,
            space={} if isinstance(searcher, BasicVariantGenerator) else self._space,
            parameters=tuple(path for path, _ in parts(self._space)),
            name_of=config.trial_name_creator,
            folder_of=config.trial_dirname_creator,
        )

    def _stopper(self, metric: str | None, mode: str | None) -> Stopper | None:
        stop = self._run.stop
        if isinstance(stop, dict):
            for key, value in flat(stop).items():
                if not isinstance(value, int | float):
                    raise ConfigError(f"stop={{{key!r}: ...}} needs a number, not {value!r}")
                if key == metric and mode == "min":
                    _log.warning("stop={%r: %s} ends a trial as soon as %s is at least %s", key, value, key, value)
            return None
        if stop is None or isinstance(stop, Stopper):
            return stop
        if not callable(stop):
            raise ConfigError(f"stop must be a dict, a function (trial_id, result) -> bool or a Stopper, not {stop!r}")
        return FunctionStopper(stop)

    def fit(self) -> ResultGrid:
        """Run the search, and return what came of it.

        Trials that fail do not raise: see `errors` of the result.

        Raises:
            ConfigError: another program runs a search of this name now, or one that was interrupted had another space.
            TaskUnschedulableError: no host has the resources of a trial.
            PlacementGroupUnschedulableError: the mesh has no room for the ranks of a trainer.
            TaskError: a trial failed, and `fail_fast` is "raise".
            SerializationError: the trainable cannot be pickled; the text names what prevents it.
        """
        if self._is_used:
            self._rules = self._make_rules()
        self._is_used = True
        rules, run = self._rules, self._run
        name = self._trainable.__name__
        folder = self._folder or run.folder(name)
        storage = self._storage or run.storage(folder)
        self._ran_in = folder, storage
        is_new = self._resumes is None and make_room(folder, storage)
        record = Record(folder, storage, is_shared=True, is_new=is_new)
        try:
            study = self._study(record, name)
            record.note_checkpoints(asdict(run.checkpoint_config))
            callbacks = list(run.callbacks)
            samples, total = self._config.num_samples, rules.total
            for callback in callbacks:
                callback.setup(stop=run.stop, num_samples=samples, total_num_samples=total, folder=folder)
            record.begin()
            Driver(
                self._trainable,
                study,
                stop=flat(run.stop) if isinstance(run.stop, dict) else {},
                budget_s=self._config.budget_s,
                reuse=self._config.reuse_actors,
                log_files=run.log_files,
                record=record,
                callbacks=callbacks,
                progress=Progress(os.path.basename(folder), run.verbose, total, run.progress_reporter),
            ).run()
            record.note(ended=True)
        except KeyboardInterrupt:
            how = (
                f"start the program again with name={run.name!r}"
                if run.name
                else f"see Tuner.restore({folder!r}, {self._called})"
            )
            _log.warning("the search was interrupted; to go on, %s", how)
            raise
        finally:
            record.close()
        errors = [trial.error for trial in study.trials if trial.error is not None]
        if errors and run.failure_config.fail_fast == "raise":
            raise errors[0]
        if errors and run.verbose:
            count = len(study.trials)
            _log.warning(
                "%d of %d trials failed, the first with %r; results.errors has all", len(errors), count, errors[0]
            )
        place = record.place, record.folder
        return ResultGrid(study.trials, study.goals, *place, rules.metric, rules.mode, run.checkpoint_config)

    def _study(self, record: Record, name: str) -> Study:
        """Return the study: a new one, or that of the record, so that it goes on."""
        facts = record.facts()
        drawn = {"/".join(map(str, path)): outline(part) for path, part in parts(self._space)}
        prefix = facts.get("prefix") or uuid.uuid4().hex[:8]
        study = Study(self._rules, prefix, name)
        searcher = self._rules.searcher
        if "prefix" in facts:
            if facts["trainable"] != name:
                raise ConfigError(
                    f"the search in {record.folder} is of {facts['trainable']}, not of {name}: "
                    "give that, or choose another name"
                )
            before = facts.get("drawn", drawn)
            changed = ", ".join(sorted(key for key in before | drawn if before.get(key) != drawn.get(key)))
            if changed:
                raise ConfigError(
                    f"the search in {record.folder} has another space, which differs in {changed}: "
                    "give the same, or choose another name"
                )
            trials = record.load()
            for trial in trials:
                trial.config = merged(self._space, trial.config)  # refs and actors are not in the record
            searcher.resume(facts["seed"], len(trials))
            own = with_own_state(searcher)
            if own is not None and "searcher" in facts:
                restore_state(own, facts["searcher"])
            unfinished = [trial for trial in trials if not trial.is_finished()]
            study.resume(trials, **vars(self._resumes or ResumeConfig()))
            for trial in unfinished:
                if trial.is_finished():  # it is not to go on
                    record.keep_checkpoints(trial, last=True)
            _log.warning("going on with the search in %s: %d trials have ended", record.folder, study.ended_count)
            return study
        record.note(prefix=prefix, drawn=drawn, trainable=name, seed=getattr(searcher, "seed", None))
        record.note_space(self._space)
        for space in (self._space, None):  # `restore` can be given a space that holds refs or actors
            try:
                record.note(settings=(space, self._config, self._run))
                return study
            except Exception as error:  # whatever the objects of the program raise when they are pickled
                cause = error
        _log.warning("Tuner.restore() will not work for this search, as its settings cannot be pickled: %s", cause)
        return study

    @classmethod
    def can_restore(cls, path: str | os.PathLike[str], storage_filesystem: Any = None) -> bool:
        """Return whether a folder, a URL, or another host under this name holds a search."""
        return _find(path, storage_filesystem) is not None

    @classmethod
    def restore(
        cls,
        path: str | os.PathLike[str],
        trainable: Any,
        resume_unfinished: bool = True,
        resume_errored: bool = False,
        restart_errored: bool = False,
        param_space: Mapping[str, Any] | None = None,
        storage_filesystem: Any = None,
        num_samples: int | None = None,
    ) -> "Tuner":
        """Return a Tuner that goes on with a search whose program has ended; then call `fit`.

        Args:
            path: its folder or URL, `experiment_path` of a ResultGrid; or its name.
            trainable: the same function as before.
            resume_unfinished: whether trials that had not ended go on, from their last checkpoint.
            resume_errored, restart_errored: whether trials that failed do, from there or from the beginning.
            param_space: the space, if it holds what cannot be pickled; by default that of the search.
            storage_filesystem: as in RunConfig.
            num_samples: as in TuneConfig, with the trials that there are, so that a search that has ended gets more.

        Raises:
            ConfigError: the folder holds no search.
        """
        found = _find(path, storage_filesystem)
        if found is None:
            raise ConfigError(f"there is no search in {redact(os.fspath(path))}: give the folder that has its study.db")
        folder, storage = found
        record = Record(folder, storage, is_shared=not Record.is_in(folder))
        try:
            settings = record.settings()
        finally:
            record.close(forget=False)
        if settings is None:
            raise ConfigError(f"the settings of the search in {folder} could not be pickled: run it again by its name")
        space, tune_config, run_config = settings
        if num_samples is not None:
            tune_config = replace(tune_config, num_samples=num_samples)
        if space is None and param_space is None:
            raise ConfigError(f"give param_space=, too: that of the search in {folder} could not be pickled")
        made = cls(
            trainable,
            param_space=space if param_space is None else param_space,
            tune_config=tune_config,
            run_config=run_config,
            _infers_metric=tune_config.metric is None and tune_config.mode is not None,
            _resumes=ResumeConfig(
                unfinished="resume" if resume_unfinished else "skip",
                errored="restart" if restart_errored else "resume" if resume_errored else "skip",
            ),
        )
        made._folder, made._storage = made._ran_in = folder, storage
        return made

    def get_results(self) -> ResultGrid:
        """Return what has come of the search until now: after Ctrl-C, or of a search that was restored.

        Raises:
            ConfigError: there is no search yet.
        """
        if self._ran_in is None:
            raise ConfigError("there are no results yet: call fit(), or Tuner.restore() for those of another program")
        return results_in(*self._ran_in, self._run.checkpoint_config)


def _find(path: str | os.PathLike[str], filesystem: Any) -> tuple[str, Storage | None] | None:
    """Return the folder of a search, which may not be there yet, and its storage if that is a URL."""
    if filesystem is not None or is_url(path):
        storage = Storage(os.fspath(path), filesystem)
        name = split_query(storage.url)[0].rpartition("/")[2]
        return (RunConfig(name=name).folder(""), storage) if storage.read(FILE) else None
    folders = [plain_path(path)]
    if os.path.basename(path) == path:
        folders.append(RunConfig(name=os.fspath(path)).folder(""))
    return next(((folder, None) for folder in folders if Record.is_in(folder) or has_keepers(folder)), None)


def _agreed(what: str, given: Any, scheduler: TrialScheduler, searcher: Searcher) -> str | None:
    """Return the metric or mode, wherever it is named."""
    named = {"TuneConfig": given, "the scheduler": getattr(scheduler, what), "the searcher": getattr(searcher, what)}
    values = {place: value for place, value in named.items() if value is not None}
    if len(set(values.values())) > 1:
        says = ", ".join(f"{place} says {value!r}" for place, value in values.items())
        raise ConfigError(f"the {what} is named twice, name it in TuneConfig only: {says}")
    return next(iter(values.values()), None)


def _concurrent(given: int | None, searcher: Searcher) -> int:
    """Return how many trials may run at a time; 0: as many as fit."""
    own = searcher.max_concurrent if isinstance(searcher, BasicVariantGenerator | ConcurrencyLimiter) else 0
    if given and own and given != own:
        raise ConfigError(f"max_concurrent_trials={given}, but the searcher says {own}: name it in one place")
    return given or own


def minimize(trainable: Any, space: Mapping[str, Any], **settings: Any) -> ResultGrid:
    """Find the parameters for which a function returns or reports the least.

    Args:
        trainable: a function that takes a config. It returns a number, or a dict, or calls `tune.report`.
        space: the config, with `tune.uniform` and the like where values are to be found.
        settings: all of TuneConfig and RunConfig, such as `metric`, `num_samples`, `time_budget_s` and `name`. If the
            trials report one number only, `metric` is not needed; a list of them is several goals, and `mode` may be
            a list, too. By default `num_samples` is 100, or 1 if nothing is drawn; and trials that report more than
            once are compared by ASHA.

    Example:
        >>> results = zmesh.tune.minimize(lambda config: (config["x"] - 2) ** 2, {"x": zmesh.tune.grid_search([1, 2])})
        >>> results.best.config
        {'x': 2}
    """
    return _search("min", trainable, space, settings)


def maximize(trainable: Any, space: Mapping[str, Any], **settings: Any) -> ResultGrid:
    """Find the parameters for which a function returns or reports the most; see `minimize`.

    Example:
        >>> results = zmesh.tune.maximize(lambda config: config["x"], {"x": zmesh.tune.grid_search([1, 2])})
        >>> results.best.config
        {'x': 2}
    """
    return _search("max", trainable, space, settings)


def _search(mode: str, trainable: Any, space: Mapping[str, Any], settings: dict[str, Any]) -> ResultGrid:
    if not isinstance(space, Mapping):
        raise ConfigError(f'the space must be a dict, e.g. {{"x": tune.uniform(0, 1)}}, not {space!r}')
    is_drawn = any(isinstance(part, Domain) and not isinstance(part, Function) for _, part in parts(space))
    if isinstance(settings.get("mode"), str):
        raise ConfigError(f"{mode}imize looks for the {mode}imum: mode= is for a list of metrics")
    several = not isinstance(settings.get("metric"), str | None)
    scheduler = None if several else ASHAScheduler(max_t=2**32)  # good trials run to their own end
    defaults = {"mode": mode, "num_samples": 100 if is_drawn else 1, "scheduler": scheduler}
    tune_config, run_config = split(defaults | settings)
    prepared = trainable_of(trainable)
    return Tuner(
        trainable,
        param_space=space,
        tune_config=TuneConfig(**tune_config),
        run_config=replace(prepared.run_config or RunConfig(), **run_config),  # a trainer brings its own
        _infers_metric=not several,
    ).fit()


def split(settings: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings that are of TuneConfig, and those of RunConfig.

    Raises:
        TypeError: one is of neither.
    """
    known = [{one.name for one in fields(cls)} for cls in (TuneConfig, RunConfig)]
    unknown = [name for name in settings if name not in known[0] | known[1]]
    if unknown:
        raise TypeError(f"there is no setting {unknown[0]!r}; there are {', '.join(sorted(known[0] | known[1]))}")
    first, second = ({name: value for name, value in settings.items() if name in names} for names in known)
    return first, second
