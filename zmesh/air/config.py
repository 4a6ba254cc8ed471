"""The configuration classes of `zmesh.train`, as exported by `ray.air.config`."""

from zmesh._runs.settings import CheckpointConfig, FailureConfig, RunConfig
from zmesh.train.scaling import ScalingConfig

__all__ = ["CheckpointConfig", "FailureConfig", "RunConfig", "ScalingConfig"]
