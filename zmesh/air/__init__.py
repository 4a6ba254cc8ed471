"""Aliases for programs that import from `ray.air`. New programs should use `zmesh.tune` and `zmesh.train`."""

from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.results import Result
from zmesh.air import config, session
from zmesh.air.config import CheckpointConfig, FailureConfig, RunConfig, ScalingConfig

__all__ = [
    "Checkpoint",
    "CheckpointConfig",
    "FailureConfig",
    "Result",
    "RunConfig",
    "ScalingConfig",
    "config",
    "session",
]
