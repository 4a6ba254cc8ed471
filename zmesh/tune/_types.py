"""Types for the public signatures of Tune. Imported only by type checkers."""

import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal, Protocol, TypedDict

from zmesh._runs.settings import CheckpointConfig, FailureConfig, SyncConfig
from zmesh._runs.types import FileSystem, Mode, ProgressReporter, TuneCallback
from zmesh.tune._execution.resources import PlacementGroupFactory
from zmesh.tune.experiment import Trial
from zmesh.tune.schedulers import TrialScheduler
from zmesh.tune.search import Searcher
from zmesh.tune.trainables import Trainable, TrainableSpec
from zmesh.tune.tuner import ResumeConfig


class Trainer(Protocol):
    """An object such as a `TorchTrainer`."""

    def as_trainable(self) -> TrainableSpec:
        """Return the trainable that runs the trainer."""
        ...


TrainableLike = Callable[[Any], object] | type[Trainable] | Trainer | str
FixedResources = Mapping[str, float | Mapping[str, float]] | PlacementGroupFactory
ResourceRequest = FixedResources | Callable[[dict[str, Any]], FixedResources]


class _CommonOptions(TypedDict, total=False):
    metric: str | Sequence[str] | None
    mode: Mode | Sequence[Mode] | None
    search_alg: Searcher | str | None
    scheduler: TrialScheduler | str | None
    num_samples: int
    max_concurrent_trials: int | None
    time_budget_s: float | timedelta | None
    reuse_actors: bool | None
    trial_name_creator: Callable[[Trial], str] | None
    trial_dirname_creator: Callable[[Trial], str] | None
    storage_path: str | os.PathLike[str] | None
    storage_filesystem: "FileSystem | None"
    failure_config: FailureConfig
    checkpoint_config: CheckpointConfig
    stop: Mapping[str, float] | Callable[[str, dict[str, Any]], bool] | None
    callbacks: Sequence[TuneCallback]
    verbose: int
    progress_reporter: ProgressReporter | None
    sync_config: SyncConfig | None
    log_to_file: bool | str | Sequence[str]


class SearchOptions(_CommonOptions, total=False):
    """The fields of TuneConfig and RunConfig."""

    name: str | None


class ExperimentOptions(_CommonOptions, total=False):
    """The keyword arguments of `tune.run`, except `name`."""

    config: Mapping[str, Any] | None
    resources_per_trial: ResourceRequest | None
    max_failures: int
    fail_fast: bool | Literal["raise"]
    keep_checkpoints_num: int | None
    checkpoint_score_attr: str | None
    checkpoint_freq: int
    checkpoint_at_end: bool
    local_dir: str | os.PathLike[str] | None
    resume: bool | str
    resume_config: ResumeConfig | None
    raise_on_failed_trial: bool
