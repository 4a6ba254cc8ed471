"""Parameter search on the mesh: `tune.minimize(f, space)`. Names and semantics are those of Ray Tune.

begin       minimize, maximize
in a trial  report, get_checkpoint, get_context
spaces      uniform, loguniform, randint, choice, grid_search, sample_from and others
control     Tuner, TuneConfig, RunConfig, FailureConfig, CheckpointConfig; schedulers, search, stopper
results     ResultGrid, Result, Checkpoint
for Ray     run, run_experiments, register_trainable, CLIReporter; logger, integration
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # at run time each name is imported when it is first used: the processes of trials need few of them
    from zmesh.exceptions import TuneError
    from zmesh.runs.checkpoints import Checkpoint
    from zmesh.runs.settings import CheckpointConfig, FailureConfig, RunConfig, SyncConfig
    from zmesh.tune import logger, schedulers, search, stopper
    from zmesh.tune.callback import Callback
    from zmesh.tune.execution.resources import PlacementGroupFactory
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

_HOME = {  # {module: the names that live there}
    "zmesh.exceptions": ("TuneError",),
    "zmesh.runs.checkpoints": ("Checkpoint",),
    "zmesh.runs.settings": ("CheckpointConfig", "FailureConfig", "RunConfig", "SyncConfig"),
    "zmesh.tune.callback": ("Callback",),
    "zmesh.tune.execution.resources": ("PlacementGroupFactory",),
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


def _find(name: str) -> Any:
    """Import a name when it is first used."""
    if name in _MODULES:
        return importlib.import_module(f"zmesh.tune.{name}")
    home = next((module for module, names in _HOME.items() if name in names), None)
    if home is None:
        raise AttributeError(f"module 'zmesh.tune' has no attribute {name!r}")
    value = getattr(importlib.import_module(home), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__ = _find
