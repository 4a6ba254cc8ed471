"""Integration with the Transformers `Trainer`, with Ray's names. Requires transformers.

The `Trainer` discovers its ranks from the environment, as it does under torchrun.
"""

import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, Dataset, IterableDataset
from transformers import TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from zmesh._runs.checkpoints import Checkpoint
from zmesh.train.context import get_context, report


class RayTrainReportCallback(TrainerCallback):  # type: ignore[misc]  # transformers has no types
    """Reports the logged metrics and the checkpoint files whenever the `Trainer` saves.

    The files are stored in the checkpoint's `checkpoint` subdirectory.

    Example:
        >>> trainer.add_callback(RayTrainReportCallback())
    """

    CHECKPOINT_NAME = "checkpoint"

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Report the metrics and the checkpoint. Called on every rank."""
        metrics: dict[str, Any] = {}
        for log in state.log_history:
            metrics |= log
        with tempfile.TemporaryDirectory() as folder:
            checkpoint = None
            if get_context().get_world_rank() == 0:
                source = get_last_checkpoint(args.output_dir)
                shutil.copytree(source, os.path.join(folder, self.CHECKPOINT_NAME))
                checkpoint = Checkpoint.from_directory(folder)
            report(metrics, checkpoint)


class _Batches(IterableDataset):  # type: ignore[misc]  # torch has no types here
    """Wraps an iterable of batches as a torch dataset."""

    def __init__(self, batches: Iterable[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches)


def prepare_trainer(trainer: Any) -> Any:
    """Let a `Trainer` use iterables of batches, such as `get_dataset_shard("train").iter_torch_batches()`.

    Each rank consumes all of its own batches. Torch datasets are unaffected, and the `Trainer` splits them as usual.
    """
    original_train_loader, original_eval_loader = trainer.get_train_dataloader, trainer.get_eval_dataloader

    def get_train_dataloader() -> Any:
        dataset = trainer.train_dataset
        return original_train_loader() if _has_samples(dataset) else DataLoader(_Batches(dataset), batch_size=None)

    def get_eval_dataloader(dataset: Any = None) -> Any:
        eval_dataset = trainer.eval_dataset if dataset is None else dataset
        return (
            original_eval_loader(dataset)
            if _has_samples(eval_dataset)
            else DataLoader(_Batches(eval_dataset), batch_size=None)
        )

    trainer.get_train_dataloader, trainer.get_eval_dataloader = get_train_dataloader, get_eval_dataloader
    return trainer


def _has_samples(dataset: Any) -> bool:
    return dataset is None or isinstance(dataset, Dataset | str) or hasattr(dataset, "__getitem__")
