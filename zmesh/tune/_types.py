"""The types of the keyword arguments that Tune's entry points accept. Imported only by type checkers."""

import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, TypedDict

from zmesh._runs.settings import CheckpointConfig, FailureConfig, SyncConfig
from zmesh._runs.types import FileSystem, Mode, ProgressReporter, TuneCallback
from zmesh.tune.experiment import Trial
from zmesh.tune.schedulers import TrialScheduler
from zmesh.tune.search import Searcher


class CommonOptions(TypedDict, total=False):
    """The fields of TuneConfig and RunConfig, except `name`."""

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


class SearchOptions(CommonOptions, total=False):
    """The fields of TuneConfig and RunConfig."""

    name: str | None
