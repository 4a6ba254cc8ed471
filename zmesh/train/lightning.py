"""PyTorch Lightning integration, with Ray's names. Requires lightning or pytorch_lightning.

Lightning can also discover its ranks from the environment, as under torchrun, if the Trainer's `devices` and
`num_nodes` match the number of ranks. With `RayLightningEnvironment`, they do not have to.
"""

import importlib
import os
import tempfile
from typing import Any

import torch

from zmesh._runs.checkpoints import Checkpoint
from zmesh.train.context import get_context, report
from zmesh.train.torch import get_device
from zmesh.tune.integration.pytorch_lightning import package

environments: Any = importlib.import_module(f"{package.__name__}.plugins.environments")


class RayLightningEnvironment(environments.LightningEnvironment):  # type: ignore[misc]
    """Provides the rank and world size to Lightning: `Trainer(plugins=[RayLightningEnvironment()])`."""

    def world_size(self) -> int:
        """Return the total number of ranks."""
        return get_context().get_world_size()

    def global_rank(self) -> int:
        """Return this worker's global rank."""
        return get_context().get_world_rank()

    def local_rank(self) -> int:
        """Return this worker's rank among the workers on its host."""
        return get_context().get_local_rank()

    def node_rank(self) -> int:
        """Return the index of this host."""
        return get_context().get_node_rank()

    def set_world_size(self, size: int) -> None:
        """Do nothing, because the zmesh trainer sets the world size."""

    def set_global_rank(self, rank: int) -> None:
        """Do nothing, because the zmesh trainer sets the rank."""

    def teardown(self) -> None:
        """Do nothing, because the rank's process exits after the training function."""


class _RankDeviceMixin:
    """A mixin that makes a strategy use the rank's device."""

    @property
    def root_device(self) -> torch.device:
        return get_device()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        context = get_context()
        return {"num_replicas": context.get_world_size(), "rank": context.get_world_rank()}


class RayDDPStrategy(_RankDeviceMixin, package.strategies.DDPStrategy):  # type: ignore[misc]
    """DDP, in which each rank holds the whole model: `Trainer(strategy=RayDDPStrategy())`."""


class RayFSDPStrategy(_RankDeviceMixin, package.strategies.FSDPStrategy):  # type: ignore[misc]
    """FSDP, in which each rank holds a shard of the model: `Trainer(strategy=RayFSDPStrategy())`."""


class RayTrainReportCallback(package.Callback):  # type: ignore[misc]
    """Reports the logged metrics, `epoch`, `step` and a `checkpoint.ckpt` file after each epoch."""

    CHECKPOINT_NAME = "checkpoint.ckpt"

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Report the metrics and the checkpoint. Called on every rank."""
        metrics = {name: value.item() for name, value in trainer.callback_metrics.items()}
        metrics |= {"epoch": trainer.current_epoch, "step": trainer.global_step}
        with tempfile.TemporaryDirectory() as folder:
            trainer.save_checkpoint(os.path.join(folder, self.CHECKPOINT_NAME), weights_only=False)
            is_rank_zero = get_context().get_world_rank() == 0  # with FSDP, other ranks write files too
            checkpoint = Checkpoint.from_directory(folder) if is_rank_zero or os.listdir(folder) else None
            report(metrics, checkpoint)


def prepare_trainer(trainer: Any) -> Any:
    """Check that a Lightning Trainer uses a strategy from this module, and return it.

    Raises:
        RuntimeError: The Trainer uses another strategy, which would start its own processes.
    """
    if not isinstance(trainer.strategy, _RankDeviceMixin):
        raise RuntimeError(
            "the Trainer's strategy must be RayDDPStrategy() or RayFSDPStrategy(); got "
            f"{type(trainer.strategy).__name__}"
        )
    return trainer
