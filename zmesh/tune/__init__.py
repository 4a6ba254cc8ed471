"""Hyperparameter tuning with Ray Tune's API. The simplest entry point is `tune.minimize(f, space)`.

- Run a search: `minimize`, `maximize`
- Inside a trial: `report`, `get_checkpoint`, `get_context`
- Search spaces: `uniform`, `loguniform`, `randint`, `choice`, `grid_search`, `sample_from` and others
- Full control: `Tuner`, `TuneConfig`, `RunConfig`, `FailureConfig`, `CheckpointConfig`; `schedulers`, `search`,
  `stopper`
- Results: `ResultGrid`, `Result`, `Checkpoint`
- Older Ray APIs: `run`, `run_experiments`, `register_trainable`, `CLIReporter`; `logger`, `integration`
"""

from typing import TYPE_CHECKING

from zmesh._base.lazy import lazy_exports

if TYPE_CHECKING:  # at run time names are imported on first use, because trial processes need few of them
    from zmesh._runs.checkpoints import Checkpoint
    from zmesh._runs.settings import CheckpointConfig, FailureConfig, RunConfig, SyncConfig
    from zmesh.exceptions import TuneError
    from zmesh.tune import logger, schedulers, search, stopper
    from zmesh.tune._execution.resources import PlacementGroupFactory
    from zmesh.tune.callback import Callback
    from zmesh.tune.experiment_analysis import Experiment, ExperimentAnalysis, run, run_experiments
    from zmesh.tune.progress import CLIReporter
    from zmesh.tune.reporting import TrialStopped, TuneContext, get_checkpoint, get_context, report
    from zmesh.tune.result_grid import Result, ResultGrid
    from zmesh.tune.schedulers import create_scheduler
    from zmesh.tune.search import create_searcher
    from zmesh.tune.search.sample import (
        choice,
        grid_search,
        lograndint,
        loguniform,
        qlograndint,
        qloguniform,
        qrandint,
        qrandn,
        quniform,
        randint,
        randn,
        sample_from,
        uniform,
    )
    from zmesh.tune.stopper import Stopper
    from zmesh.tune.trainables import Trainable, register_trainable, with_parameters, with_resources
    from zmesh.tune.tuner import ResumeConfig, TuneConfig, Tuner, maximize, minimize

_EXPORTS = {
    "zmesh.exceptions": ("TuneError",),
    "zmesh._runs.checkpoints": ("Checkpoint",),
    "zmesh._runs.settings": ("CheckpointConfig", "FailureConfig", "RunConfig", "SyncConfig"),
    "zmesh.tune.callback": ("Callback",),
    "zmesh.tune._execution.resources": ("PlacementGroupFactory",),
    "zmesh.tune.experiment_analysis": ("Experiment", "ExperimentAnalysis", "run", "run_experiments"),
    "zmesh.tune.progress": ("CLIReporter",),
    "zmesh.tune.reporting": ("TrialStopped", "TuneContext", "get_checkpoint", "get_context", "report"),
    "zmesh.tune.result_grid": ("Result", "ResultGrid"),
    "zmesh.tune.schedulers": ("create_scheduler",),
    "zmesh.tune.search": ("create_searcher",),
    "zmesh.tune.search.sample": (
        "choice",
        "grid_search",
        "lograndint",
        "loguniform",
        "qlograndint",
        "qloguniform",
        "qrandint",
        "qrandn",
        "quniform",
        "randint",
        "randn",
        "sample_from",
        "uniform",
    ),
    "zmesh.tune.stopper": ("Stopper",),
    "zmesh.tune.trainables": ("Trainable", "register_trainable", "with_parameters", "with_resources"),
    "zmesh.tune.tuner": ("ResumeConfig", "TuneConfig", "Tuner", "maximize", "minimize"),
}
_MODULES = ("experiment", "integration", "logger", "schedulers", "search", "stopper")

__all__ = [
    "CLIReporter",
    "Callback",
    "Checkpoint",
    "CheckpointConfig",
    "Experiment",
    "ExperimentAnalysis",
    "FailureConfig",
    "PlacementGroupFactory",
    "Result",
    "ResultGrid",
    "ResumeConfig",
    "RunConfig",
    "Stopper",
    "SyncConfig",
    "Trainable",
    "TrialStopped",
    "TuneConfig",
    "TuneContext",
    "TuneError",
    "Tuner",
    "choice",
    "create_scheduler",
    "create_searcher",
    "get_checkpoint",
    "get_context",
    "grid_search",
    "logger",
    "lograndint",
    "loguniform",
    "maximize",
    "minimize",
    "qlograndint",
    "qloguniform",
    "qrandint",
    "qrandn",
    "quniform",
    "randint",
    "randn",
    "register_trainable",
    "report",
    "run",
    "run_experiments",
    "sample_from",
    "schedulers",
    "search",
    "stopper",
    "uniform",
    "with_parameters",
    "with_resources",
]


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, __dir__ = lazy_exports(__name__, _EXPORTS, _MODULES)
