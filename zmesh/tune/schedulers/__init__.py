"""Trial schedulers, which stop or pause trials early. The names and defaults are Ray Tune's.

To write your own, subclass `TrialScheduler`. Schedulers use no I/O or clock. They are pickled into `study.db`, so their
class and attribute names are a stored format.
"""

from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.tune.schedulers.async_hyperband import ASHAScheduler, AsyncHyperBandScheduler
from zmesh.tune.schedulers.hyperband import HyperBandScheduler
from zmesh.tune.schedulers.median_stopping_rule import MedianStoppingRule
from zmesh.tune.schedulers.pbt import PopulationBasedTraining
from zmesh.tune.schedulers.scheduler import FIFOScheduler, TrialScheduler

__all__ = [
    "ASHAScheduler",
    "AsyncHyperBandScheduler",
    "FIFOScheduler",
    "HyperBandScheduler",
    "MedianStoppingRule",
    "PopulationBasedTraining",
    "TrialScheduler",
    "create_scheduler",
]

_BY_NAME: dict[str, type[TrialScheduler]] = {
    "fifo": FIFOScheduler,
    "async_hyperband": AsyncHyperBandScheduler,
    "asynchyperband": AsyncHyperBandScheduler,
    "asha": AsyncHyperBandScheduler,
    "hyperband": HyperBandScheduler,
    "median_stopping_rule": MedianStoppingRule,
    "medianstopping": MedianStoppingRule,
    "pbt": PopulationBasedTraining,
}


def create_scheduler(scheduler: str, **settings: Any) -> TrialScheduler:
    """Create a scheduler by name, such as "asha". The keyword arguments are passed to its constructor."""
    cls = _BY_NAME.get(scheduler.lower())
    if cls is None:
        raise ConfigError(f"unknown scheduler {scheduler!r}; valid names are {', '.join(_BY_NAME)}")
    return cls(**settings)
