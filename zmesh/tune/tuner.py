"""`Tuner`, its configuration, and the `minimize` and `maximize` shortcuts."""

import os
import sqlite3
import sys
import traceback
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, fields, replace
from datetime import timedelta
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, Any, Unpack

from zmesh._base.log import warn
from zmesh._base.ray_variants import has_ray_variant
from zmesh._base.urls import redact, split_query
from zmesh._base.validation import check_integer
from zmesh._memo.calls import digests_of
from zmesh._runs.metrics import flat, plain
from zmesh._runs.settings import RunConfig
from zmesh._runs.storage import Storage, is_url, plain_path
from zmesh._runs.types import FileSystem, Mode
from zmesh.exceptions import ConfigError
from zmesh.tune._execution.controller import TuneController
from zmesh.tune._execution.host_folder import MISSING_INPUT
from zmesh.tune._execution.invocation import wrap_trainable_class
from zmesh.tune._storage.backups import has_backups
from zmesh.tune._storage.credentials import storable_config, with_filesystem
from zmesh.tune._storage.reader import load_settings
from zmesh.tune._storage.schema import FILE, connect_to_read
from zmesh.tune._storage.study_db import StudyDB, archive_finished_run
from zmesh.tune._study import Study, StudyConfig
from zmesh.tune.experiment import Trial
from zmesh.tune.progress import Progress
from zmesh.tune.result_grid import ResultGrid, load_results
from zmesh.tune.schedulers import ASHAScheduler, FIFOScheduler, TrialScheduler, create_scheduler
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher, create_searcher
from zmesh.tune.search._variants import classes, merged, outline, parts
from zmesh.tune.search.sample import Domain, Function
from zmesh.tune.search.searcher import _without_limiter, parse_objectives, restore_state, stateful_searcher
from zmesh.tune.stopper import FunctionStopper, Stopper
from zmesh.tune.trainables import TrainableSpec, check_call, to_trainable_spec

if TYPE_CHECKING:
    from zmesh.tune._types import SearchOptions
    from zmesh.tune.trainables import TrainableLike


@dataclass
class TuneConfig:
    """The objective, search algorithm, scheduler and limits of an experiment.

    When the time budget runs out, the reports so far count. A trial that does not report is interrupted, and killed if
    it is still running 10 s later. Trials that reserve no resources run one per CPU by default.

    Attributes:
        metric: The reported metric to optimize. Pass a list for several objectives; see `ResultGrid.pareto`.
        mode: "min" or "max". With several objectives, either one mode for all or a list with one per metric.
        search_alg: A searcher, or its name, such as "optuna". Default: grid and random search.
        scheduler: A trial scheduler, or its name, such as "asha". By default, every trial runs to completion.
        num_samples: Number of times to sample each grid point. -1 samples until a stopping condition is met.
        max_concurrent_trials: Maximum number of concurrent trials. None runs as many as fit.
        time_budget_s: Time limit for the whole experiment, in seconds or as a timedelta.
        reuse_actors: Run several trials in one process, which is faster for short ones. They then share its variables,
            modules and threads. By default, each trial has a new process.
        trial_name_creator, trial_dirname_creator: Functions that take a `Trial`, with its `trial_id` and `config`, and
            return its name and its directory name.
    """

    metric: str | Sequence[str] | None = None
    mode: Mode | Sequence[Mode] | None = None
    search_alg: Searcher | str | None = None
    scheduler: TrialScheduler | str | None = None
    num_samples: int = 1
    max_concurrent_trials: int | None = None
    time_budget_s: float | timedelta | None = None
    reuse_actors: bool | None = None
    trial_name_creator: Callable[[Trial], str] | None = None
    trial_dirname_creator: Callable[[Trial], str] | None = None

    def __post_init__(self) -> None:
        parse_objectives(self.metric, self.mode)
        self.num_samples, self.max_concurrent_trials = plain(self.num_samples), plain(self.max_concurrent_trials)
        check_integer("num_samples", self.num_samples, special={-1: "unlimited samples"})
        check_integer("max_concurrent_trials", self.max_concurrent_trials, 0, special={None: "as many as fit"})
        if not isinstance(self.budget_s, int | float) or self.budget_s <= 0:
            raise ConfigError(
                f"time_budget_s must be a positive number of seconds or a timedelta; got {self.time_budget_s!r}"
            )
        if isinstance(self.scheduler, str):
            self.scheduler = create_scheduler(self.scheduler)
        if isinstance(self.search_alg, str):
            self.search_alg = create_searcher(self.search_alg)
        if self.search_alg is not None and not isinstance(self.search_alg, Searcher):
            raise ConfigError(
                f"search_alg must be a Searcher, such as BasicVariantGenerator(); got {self.search_alg!r}"
            )
        if self.scheduler is not None and not isinstance(self.scheduler, TrialScheduler):
            raise ConfigError(f"scheduler must be a TrialScheduler, such as ASHAScheduler(); got {self.scheduler!r}")

    @property
    def goals(self) -> tuple[tuple[str, str], ...]:
        """The (metric, mode) of each objective if there are several, otherwise ()."""
        return parse_objectives(self.metric, self.mode)

    @property
    def budget_s(self) -> float:
        """The time budget in seconds, or infinity if there is none."""
        budget = self.time_budget_s
        return inf if budget is None else budget.total_seconds() if isinstance(budget, timedelta) else budget


@dataclass
class ResumeConfig:
    """What to do with finished, unfinished and failed trials when an experiment is restored.

    Attributes:
        finished, unfinished, errored: "resume" continues from the latest checkpoint, "restart" starts from the
            beginning, and "skip" leaves the trials unchanged. `ResumeType` members are also accepted.
    """

    class ResumeType(StrEnum):
        """What to do with a restored trial."""

        RESUME = "resume"
        RESTART = "restart"
        SKIP = "skip"

    finished: ResumeType | str = "skip"
    unfinished: ResumeType | str = "resume"
    errored: ResumeType | str = "skip"

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value not in tuple(self.ResumeType):
                raise ConfigError(f'{name} must be "resume", "restart" or "skip"; got {value!r}')


class Tuner:
    """Searches for good hyperparameters by running a trainable with many configs in parallel.

    Args:
        trainable: A function that takes a config and either calls `tune.report` or returns its result. Also accepts a
            `Trainable` class, a registered name, or a trainer such as `TorchTrainer`. For a trainer, put the parameters
            of its function under `train_loop_config` in the search space.
        param_space: The search space: a config in which the values to tune are domains such as `tune.uniform(0, 1)`.
        tune_config: The objective, search algorithm and scheduler.
        run_config: The name, storage location, stopping rules and failure handling.

    Raises:
        ConfigError: A setting is invalid or conflicts with another.
        TypeError: The trainable does not accept a config.

    Example:
        >>> def train(config):
        ...     return {"loss": (config["x"] - 2) ** 2}
        >>> space = {"x": zmesh.tune.grid_search([1, 2, 3])}
        >>> results = zmesh.tune.Tuner(train, param_space=space).fit()
        >>> results.get_best_result(metric="loss", mode="min").config
        {'x': 2}
    """

    @has_ray_variant
    def __init__(
        self,
        trainable: "TrainableLike",
        *,
        param_space: Mapping[str, Any] | None = None,
        tune_config: TuneConfig | None = None,
        run_config: RunConfig | None = None,
        _infers_metric: bool = False,
        _resumes: ResumeConfig | None = None,
    ) -> None:
        spec = to_trainable_spec(trainable)
        check_call(spec)
        _check_param_space(param_space, spec)
        for name, setting, cls in (("tune_config", tune_config, TuneConfig), ("run_config", run_config, RunConfig)):
            if not isinstance(setting, cls | None):
                raise ConfigError(f"{name} must be a {cls.__name__}; got {setting!r}")
        self._space = dict(param_space or {})
        self._config = tune_config or TuneConfig()
        self._run = run_config or spec.run_config or RunConfig()
        if isinstance(spec.function, type):
            pauses = isinstance(self._config.scheduler, TrialScheduler) and self._config.scheduler.pauses
            wrapped = wrap_trainable_class(spec.function, self._run.checkpoint_config, pauses)
            spec = replace(spec, function=wrapped, origin=spec.function)
        else:
            self._run.checkpoint_config.check_for_function()
        self._trainable = replace(spec, classes=tuple(dict.fromkeys(classes(self._space))))
        for callback in self._run.callbacks:
            if not hasattr(callback, "on_trial_result"):
                raise ConfigError(f"callbacks must be instances of tune.Callback; got {callback!r}")
        self._called = repr(trainable) if isinstance(trainable, str) else spec.__name__
        if _resumes is None:  # a restored experiment may only be read, and `fit` checks its directory
            self._run.check_storage()
        self._infers = _infers_metric  # use the only reported number as the metric
        self._folder: str | None = None  # the directory that `restore` found
        self._storage: Storage | None = None  # its remote storage, if any
        self._ran_in: tuple[str, Storage | None] | None = None  # (directory, storage) of the last `fit`
        self._resumes = _resumes
        self._is_used = False
        self._rules = self._study_config()

    def _study_config(self) -> StudyConfig:
        """Check that the settings are consistent, and return the study's configuration."""
        config, run = self._config, self._run
        searcher = config.search_alg or BasicVariantGenerator()
        scheduler = config.scheduler or FIFOScheduler()
        assert not isinstance(searcher, str)  # TuneConfig has resolved the names
        assert not isinstance(scheduler, str)
        metric, mode, goals = self._agree_on_objectives(scheduler, searcher)
        self._configure_searcher(searcher, metric, mode, goals)
        samples, total = config.num_samples, None if config.num_samples == -1 else config.num_samples
        inner = _without_limiter(searcher)
        if isinstance(inner, BasicVariantGenerator):  # it applies `num_samples` itself, once per grid point
            samples, total = -1, inner.total
        return StudyConfig(
            searcher=searcher,
            scheduler=scheduler,
            stopper=self._stopper(),
            limits=flat(run.stop) if isinstance(run.stop, dict) else {},
            metric=metric,
            mode=mode,
            goals=goals,
            infer=self._infers,
            samples=samples,
            total=total,
            concurrent=_concurrency_limit(config.max_concurrent_trials, searcher),
            max_failures=run.failure_config.max_failures,
            max_losses=run.failure_config.max_preemption_failures,
            fail_fast=bool(run.failure_config.fail_fast),
            checkpoints=run.checkpoint_config,
            space={} if isinstance(searcher, BasicVariantGenerator) else self._space,
            parameters=tuple(path for path, _ in parts(self._space)),
            name_of=config.trial_name_creator,
            folder_of=config.trial_dirname_creator,
        )

    def _agree_on_objectives(self, scheduler: TrialScheduler, searcher: Searcher) -> tuple[str | None, str | None, Any]:
        """Return the metric and mode, or the several goals, that all settings share, and tell the scheduler."""
        config = self._config
        goals = config.goals or searcher.goals
        if config.goals and searcher.goals and config.goals != searcher.goals:
            raise ConfigError(
                f"TuneConfig and the searcher have different objectives: {config.goals} and {searcher.goals}. Specify "
                "them only in TuneConfig"
            )
        metric = None if goals else _common_setting("metric", config.metric, scheduler, searcher)
        mode = None if goals else _common_setting("mode", config.mode, scheduler, searcher)
        parse_objectives(metric, mode)  # validates a mode that came from the scheduler or the searcher
        scheduler.set_search_properties(metric, mode)
        if scheduler.needs_metric and not ((scheduler.metric or self._infers) and scheduler.mode):
            name = type(scheduler).__name__
            raise ConfigError(
                f"{name} supports only one metric. Select it with {name}(metric={goals[0][0]!r}, mode={goals[0][1]!r})"
                if goals
                else f'{name} needs a metric and a mode: TuneConfig(metric="loss", mode="min")'
            )
        return metric, mode, goals

    def _configure_searcher(self, searcher: Searcher, metric: Any, mode: Any, goals: Any) -> None:
        """Give a searcher the objectives and the search space. One that has its own space accepts only constants."""
        config = self._config
        search_properties: dict[str, Any] = {
            "num_samples": config.num_samples,
            "goals": goals,
            "infers_metric": self._infers,
        }
        search_properties["time_budget_s"] = None if config.time_budget_s is None else config.budget_s
        uses_space = searcher.set_search_properties(metric, mode, self._space, **search_properties)
        if not uses_space:
            unknown = ["/".join(map(str, path)) for path, part in parts(self._space) if not isinstance(part, Function)]
            if unknown:
                raise ConfigError(
                    f"{type(searcher).__name__} has its own search space, so param_space may contain only constants; "
                    f"got domains for {', '.join(unknown)}"
                )

    def _stopper(self) -> Stopper | None:
        stop = self._run.stop
        if isinstance(stop, dict):
            for key, value in flat(stop).items():
                if not isinstance(value, int | float):
                    raise ConfigError(f"stop[{key!r}] must be a number; got {value!r}")
            return None
        if stop is None or isinstance(stop, Stopper):
            return stop
        if not callable(stop):
            raise ConfigError(f"stop must be a dict, a function (trial_id, result) -> bool or a Stopper; got {stop!r}")
        return FunctionStopper(stop)

    def fit(self) -> ResultGrid:
        """Run the experiment and return its results.

        Failed trials do not raise an exception by default. See `ResultGrid.errors`.

        A trial that has not reported must return a number, a dict or None. `sys.exit(0)` finishes a trial successfully.
        If `fail_fast` stops the experiment, `restore` resumes the trials that were running.

        Raises:
            ConfigError: Another program is running an experiment with this name, or an interrupted experiment with this
                name has other code, data or a different search space.
            TaskUnschedulableError: No host has the resources for a trial.
            PlacementGroupUnschedulableError: The cluster cannot fit the ranks of a trainer.
            OSError: At the end, checkpoints could not be written or uploaded.
            TaskError: A trial failed and `fail_fast` is "raise".
            SerializationError: The trainable cannot be pickled. The message names the object that prevents it.
        """
        if self._is_used:
            self._rules = self._study_config()
        self._is_used = True
        rules, run = self._rules, self._run
        name = self._trainable.__name__
        folder = self._folder or run.folder(name)
        storage = self._storage or run.storage(folder)
        self._ran_in = folder, storage
        is_new = self._resumes is None and archive_finished_run(folder, storage)
        db = StudyDB(folder, storage, is_shared=True, is_new=is_new)
        try:
            study = self._open_study(db, name)
            db.save_checkpoint_config(asdict(run.checkpoint_config))
            callbacks: list[Any] = list(run.callbacks)
            samples, total = self._config.num_samples, rules.total
            for callback in callbacks:
                callback.setup(stop=run.stop, num_samples=samples, total_num_samples=total, folder=folder)
            db.increment_version()
            TuneController(
                self._trainable,
                study,
                stop=rules.limits,
                budget_s=self._config.budget_s,
                reuse=bool(self._config.reuse_actors),
                log_files=run.log_files,
                sends_files=not run.sync_config or bool(run.sync_config.settings.get("sync_artifacts", True)),
                db=db,
                callbacks=callbacks,
                progress=Progress(os.path.basename(folder), run.verbose, total, run.progress_reporter),
            ).run()
            db.set_metadata(ended=True)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                location = redact(db.location) if redact(db.location) != db.location else folder
                instructions = (
                    f"run the program again with name={run.name!r}"
                    if run.name
                    else f"call Tuner.restore({location!r}, {self._called}).fit()"
                )
                warn("tune.interrupted", f"the experiment was interrupted. To resume it, {instructions}")
            db.close(failure=error)
            raise
        db.close()
        self._report_failures(study, folder)
        return ResultGrid(
            study.trials, study.goals, db.location, db.folder, rules.metric, rules.mode, run.checkpoint_config
        )

    def _open_study(self, db: StudyDB, name: str) -> Study:
        """Create the study, restoring its state from the database if the experiment has run before."""
        metadata = db.metadata()
        prefix = metadata.get("prefix") or uuid.uuid4().hex[:8]
        study = Study(self._rules, prefix, name)
        if "prefix" in metadata:
            self._check_same_experiment(db, name, metadata)
            if metadata["digests"] is None and self._resumes is None:  # later runs are compared with this one
                db.set_metadata(digests=self._digests())
            self._resume_study(db, study, metadata)
        else:
            self._save_new_experiment(db, name, prefix)
        return study

    def _describe_space(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the search space's domains and flattened values, in forms that compare across programs."""
        domains = {"/".join(map(str, path)): outline(part) for path, part in parts(self._space)}
        return domains, {key: outline(value) for key, value in flat(self._space).items()}

    def _report_failures(self, study: Study, folder: str) -> None:
        """Raise the first error of the trials, or warn of it, as the run's settings say."""
        run = self._run
        errors = [trial.error for trial in study.trials if trial.error is not None]
        if errors and run.failure_config.fail_fast == "raise":
            raise errors[0]
        if errors and run.verbose:
            count = len(study.trials)
            is_explained = MISSING_INPUT in "".join(traceback.format_exception(errors[0]))
            warn(
                "tune.failed_trials",
                f"{len(errors)} of {count} trials failed, the first with {errors[0]!r}; see results.errors"
                + (f". {MISSING_INPUT}" if is_explained else ""),
                key=folder,
            )

    def _check_same_experiment(self, db: StudyDB, name: str, metadata: dict[str, Any]) -> None:
        """Raise ConfigError if resuming would mix the results of different experiments.

        `restore` vouches for the code and data, but not for the search space.
        """
        domains, values = self._describe_space()
        if metadata["trainable"] != name:
            raise ConfigError(
                f"the experiment in {db.folder} was run with the trainable {metadata['trainable']}, not {name}. "
                "Pass the same trainable or choose a different name"
            )
        if changed := _differing(metadata["drawn"], domains) or _differing(metadata["values"] or values, values):
            raise ConfigError(
                f"the experiment in {db.folder} has a search space that differs in {changed}. Pass the same "
                "space or choose a different name"
            )
        earlier = metadata["digests"] if self._resumes is None else None
        if earlier and (changed := _differing(earlier, self._digests())):
            raise ConfigError(
                f"the unfinished experiment in {db.folder} differs from this one in {changed}, so their results would "
                "be mixed. Choose a different name to start afresh. If the difference does not matter, call "
                f"Tuner.restore({db.folder!r}, {self._called}).fit()"
            )

    def _digests(self) -> dict[str, str]:
        """Return a digest of each thing on which the results of trials depend."""
        spec = self._trainable
        values = {"its code or the variables that it uses": spec.origin or spec.function}
        values |= {f"the parameter {name}": ref for name, ref in spec.parameters.items()}
        return digests_of(values | {f"the value of {key}": value for key, value in flat(self._space).items()})

    def _resume_study(self, db: StudyDB, study: Study, metadata: dict[str, Any]) -> None:
        """Load the stored trials into the study, and restore the searcher's state."""
        searcher = self._rules.searcher
        trials = db.load()
        for trial in trials:
            trial.config = merged(self._space, trial.config)  # refs and actor handles are not stored
            trial.former = [(until, merged(self._space, config)) for until, config in trial.former]
        db.restore_searcher_space(searcher)
        searcher.resume(metadata["seed"], len(trials))
        stateful = stateful_searcher(searcher)
        if stateful is not None and "searcher" in metadata:
            restore_state(stateful, metadata["searcher"])
        unfinished = [trial for trial in trials if not trial.is_finished()]
        resume_config = self._resumes or ResumeConfig()
        study.resume(
            trials,
            finished=resume_config.finished,
            unfinished=resume_config.unfinished,
            errored=resume_config.errored,
            has_ended=bool(metadata.get("ended")),
        )
        for trial in unfinished:
            if trial.is_finished():  # `resume` has skipped or terminated it
                db.persist_checkpoints(trial, last=True)
        if self._run.verbose:
            print(f"resuming the experiment in {db.folder}; {study.ended_count} trials have finished", file=sys.stderr)

    def _save_new_experiment(self, db: StudyDB, name: str, prefix: str) -> None:
        """Store what a later program needs to recognize this experiment and to restore it."""
        domains, values = self._describe_space()
        db.set_metadata(
            prefix=prefix,
            drawn=domains,
            values=values,
            trainable=name,
            digests=self._digests() if self._run.name else None,  # only `restore` finds an unnamed one
            seed=getattr(_without_limiter(self._rules.searcher), "seed", None),
        )
        db.save_search_space(self._space)
        for space in (self._space, None):  # if the space holds refs or actors, omit it; `restore` accepts it again
            try:
                db.set_metadata(settings=(space, self._config, storable_config(self._run, db.folder)))
                return
            except Exception as error:  # pickling a user's object can raise anything
                cause = error
        warn(
            "tune.not_restorable",
            f"Tuner.restore() will not work for this experiment because its settings cannot be pickled: {cause}",
        )

    @classmethod
    def can_restore(cls, path: str | os.PathLike[str], storage_filesystem: "FileSystem | None" = None) -> bool:
        """Return whether an experiment exists at a path, URL or name, including as a backup on another host."""
        return _find_experiment(path, storage_filesystem) is not None

    @classmethod
    def restore(
        cls,
        path: str | os.PathLike[str],
        trainable: "TrainableLike",
        resume_unfinished: bool = True,
        resume_errored: bool = False,
        restart_errored: bool = False,
        param_space: Mapping[str, Any] | None = None,
        storage_filesystem: "FileSystem | None" = None,
        num_samples: int | None = None,
    ) -> "Tuner":
        """Restore an experiment whose program has exited. Call `fit` on the returned Tuner to resume it.

        Args:
            path: The experiment's directory or URL (`ResultGrid.experiment_path`), or its name.
            trainable: The same trainable as in the original run. Its code and data are not compared.
            resume_unfinished: Resume unfinished trials from their latest checkpoints.
            resume_errored: Resume failed trials from their latest checkpoints.
            restart_errored: Restart failed trials from the beginning.
            param_space: The original search space. Required only if it could not be pickled.
            storage_filesystem: See `RunConfig`.
            num_samples: A new total for `TuneConfig.num_samples`, including the existing trials. Use it to extend a
                finished experiment.

        Raises:
            ConfigError: There is no experiment at `path`.
        """
        location = _find_experiment(path, storage_filesystem)
        if location is None:
            raise ConfigError(
                f"no experiment found in {redact(os.fspath(path))}. Pass the directory that contains its study.db"
            )
        folder, storage = location
        settings = _stored_settings(folder, storage)
        if settings is None:
            raise ConfigError(
                f"cannot restore the experiment in {folder} because its settings could not be pickled. Run it again "
                "with the same name instead"
            )
        space, tune_config, run_config = settings
        if storage is None:
            run_config = with_filesystem(run_config, folder)
        if num_samples is not None:
            tune_config = replace(tune_config, num_samples=num_samples)
        if space is None and param_space is None:
            raise ConfigError(
                f"param_space is required because the search space of the experiment in {folder} could not be pickled"
            )
        tuner = cls(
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
        tuner._folder, tuner._storage = tuner._ran_in = folder, storage
        return tuner

    def get_results(self) -> ResultGrid:
        """Return the results so far, for example after Ctrl-C or `restore`.

        Raises:
            ConfigError: The Tuner has not been run or restored.
        """
        if self._ran_in is None:
            raise ConfigError(
                "there are no results yet. Call fit(), or use Tuner.restore() to load an earlier experiment"
            )
        return load_results(*self._ran_in, self._run.checkpoint_config)


def _stored_settings(folder: str, storage: Storage | None) -> Any:
    def read_only() -> Any:  # the experiment cannot be resumed, but its results can be read
        with closing(connect_to_read(folder)) as connection:
            return load_settings(connection)

    if StudyDB.exists_in(folder) and not os.access(folder, os.W_OK):
        return read_only()
    try:
        db = StudyDB(folder, storage, is_shared=not StudyDB.exists_in(folder))
    except ConfigError as error:
        if storage is None and isinstance(error.__cause__, sqlite3.OperationalError):  # for example, the disk is full
            with suppress(sqlite3.Error):
                return read_only()
        raise
    try:
        return db.settings()
    finally:
        db.close(forget=False)


def _find_experiment(path: str | os.PathLike[str], filesystem: Any) -> tuple[str, Storage | None] | None:
    """Return an experiment's local directory, which may not exist yet, and its remote storage. None if not found."""
    if filesystem is not None or is_url(path):
        storage = Storage(os.fspath(path), filesystem)
        name = split_query(storage.url)[0].rpartition("/")[2]
        return (RunConfig(name=name).folder(""), storage) if storage.read(FILE) else None
    folders = [plain_path(path)]
    if os.path.basename(path) == path:
        folders.append(RunConfig(name=os.fspath(path)).folder(""))
    return next(((folder, None) for folder in folders if StudyDB.exists_in(folder) or has_backups(folder)), None)


def _differing(earlier: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Return a list of the keys whose values differ, or ""."""
    return ", ".join(sorted(key for key in {*earlier, *now} if earlier.get(key) != now.get(key)))


def _check_param_space(param_space: Any, spec: TrainableSpec) -> None:
    if not isinstance(param_space, Mapping | None):
        raise ConfigError(f'param_space must be a dict, such as {{"x": tune.uniform(0, 1)}}; got {param_space!r}')
    unknown = [name for name in param_space or () if spec.keys and name not in spec.keys]
    if unknown:
        raise ConfigError(
            f"param_space for a {spec.__name__} accepts only {' and '.join(spec.keys)}; got {unknown[0]!r}. "
            f'Use {{"{spec.keys[0]}": {{"{unknown[0]}": ...}}}}'
        )
    algorithm = getattr(param_space, "algo_class", spec.function)  # configs of zmesh.rl are for one algorithm
    if isinstance(spec.function, type) and spec.function is not algorithm:
        raise ConfigError(
            f"param_space is a {type(param_space).__name__}, so the trainable must be {algorithm.__name__!r}; got "
            f"{spec.__name__!r}"
        )


def _common_setting(setting: str, given: Any, scheduler: TrialScheduler, searcher: Searcher) -> str | None:
    """Return the metric or mode from whichever component specifies it. Raise ConfigError if they disagree."""
    sources = {
        "TuneConfig": given,
        "the scheduler": getattr(scheduler, setting),
        "the searcher": getattr(searcher, setting),
    }
    values = {source: value for source, value in sources.items() if value is not None}
    if len(set(values.values())) > 1:
        conflict = ", ".join(f"{source} has {value!r}" for source, value in values.items())
        raise ConfigError(f"conflicting values for {setting}: {conflict}. Specify it only in TuneConfig")
    return next(iter(values.values()), None)


def _concurrency_limit(limit: int | None, searcher: Searcher) -> int:
    """Return the maximum number of concurrent trials, or 0 for as many as fit."""
    searcher_limit = searcher.max_concurrent if isinstance(searcher, BasicVariantGenerator | ConcurrencyLimiter) else 0
    if limit and searcher_limit and limit != searcher_limit:
        raise ConfigError(
            f"max_concurrent_trials={limit} conflicts with the searcher's max_concurrent={searcher_limit}. "
            "Specify only one"
        )
    return limit or searcher_limit


def minimize(trainable: "TrainableLike", space: Mapping[str, Any], **settings: "Unpack[SearchOptions]") -> ResultGrid:
    """Search for the parameters that minimize the value that a function returns or reports.

    Args:
        trainable: A function that takes a config and returns a number or a dict, or calls `tune.report`.
        space: The search space: a config in which the values to tune are domains such as `tune.uniform(0, 1)`.
        settings: Any field of `TuneConfig` or `RunConfig`, such as `metric`, `num_samples`, `time_budget_s` or `name`.
            `metric` is optional if trials report only one number. For several objectives, pass a list of metrics and
            optionally a list as `mode`. `num_samples` defaults to 100, or to 1 if the space has no random domains. By
            default, ASHA stops poor trials early if they report more than once.

    Example:
        >>> results = zmesh.tune.minimize(lambda config: (config["x"] - 2) ** 2, {"x": zmesh.tune.grid_search([1, 2])})
        >>> results.best.config
        {'x': 2}
    """
    return _search("min", trainable, space, settings)


def maximize(trainable: "TrainableLike", space: Mapping[str, Any], **settings: "Unpack[SearchOptions]") -> ResultGrid:
    """Search for the parameters that maximize the value that a function returns or reports. See `minimize`.

    Example:
        >>> results = zmesh.tune.maximize(lambda config: config["x"], {"x": zmesh.tune.grid_search([1, 2])})
        >>> results.best.config
        {'x': 2}
    """
    return _search("max", trainable, space, settings)


def _search(mode: str, trainable: Any, space: Mapping[str, Any], settings: Mapping[str, Any]) -> ResultGrid:
    if not isinstance(space, Mapping):
        raise ConfigError(f'space must be a dict, such as {{"x": tune.uniform(0, 1)}}; got {space!r}')
    is_random = any(isinstance(part, Domain) and not isinstance(part, Function) for _, part in parts(space))
    if isinstance(settings.get("mode"), str):
        raise ConfigError(f"{mode}imize() already sets the mode. Pass mode= only as a list, with a list of metrics")
    has_several_metrics = not isinstance(settings.get("metric"), str | None)
    scheduler = None if has_several_metrics else ASHAScheduler(max_t=2**32)  # in effect, no limit for good trials
    defaults = {"mode": mode, "num_samples": 100 if is_random else 1, "scheduler": scheduler}
    tune_config, run_config = split_settings({**defaults, **settings})
    spec = to_trainable_spec(trainable)
    return Tuner(
        trainable,
        param_space=space,
        tune_config=TuneConfig(**tune_config),
        run_config=replace(spec.run_config or RunConfig(), **run_config),  # a trainer has its own RunConfig
        _infers_metric=not has_several_metrics,
    ).fit()


def split_settings(settings: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split keyword arguments into those for TuneConfig and those for RunConfig.

    Raises:
        TypeError: An argument belongs to neither.
    """
    tune_names, run_names = ({field.name for field in fields(cls)} for cls in (TuneConfig, RunConfig))
    known = tune_names | run_names
    unknown = [name for name in settings if name not in known]
    if unknown:
        raise TypeError(f"unknown setting {unknown[0]!r}; valid settings are {', '.join(sorted(known))}")
    tune_settings = {name: value for name, value in settings.items() if name in tune_names}
    run_settings = {name: value for name, value in settings.items() if name in run_names}
    return tune_settings, run_settings
