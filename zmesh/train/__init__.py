"""Distributed training on one host or many, with Ray Train's API.

- Run training: `torch.TorchTrainer`, `DataParallelTrainer`; `ScalingConfig`, `RunConfig`, `FailureConfig`,
  `CheckpointConfig`
- Data: `DataConfig`, `get_dataset_shard`
- Inside the function: `report`, `get_checkpoint`, `get_context`, `get_preemption_info`, `collective`;
  `torch.prepare_model` and others
- Results: `Result`, `Checkpoint`; `TrainingFailedError`, `WorkerGroupError`
"""

from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import CheckpointConfig, FailureConfig, RunConfig, SyncConfig
from zmesh.exceptions import TrainingFailedError, WorkerGroupError
from zmesh.train import collective
from zmesh.train import torch as torch  # not in __all__: `import *` would hide the package of this name
from zmesh.train._execution.run import Result
from zmesh.train._preemption import PreemptionInfo, get_preemption_info
from zmesh.train.callback import UserCallback
from zmesh.train.context import TrainContext, get_checkpoint, get_context, get_dataset_shard, report
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.train.datasets import DataConfig
from zmesh.train.scaling import ScalingConfig

__all__ = [
    "Checkpoint",
    "CheckpointConfig",
    "DataConfig",
    "DataParallelTrainer",
    "FailureConfig",
    "PreemptionInfo",
    "Result",
    "RunConfig",
    "ScalingConfig",
    "SyncConfig",
    "TrainContext",
    "TrainingFailedError",
    "UserCallback",
    "WorkerGroupError",
    "collective",
    "get_checkpoint",
    "get_context",
    "get_dataset_shard",
    "get_preemption_info",
    "report",
]
