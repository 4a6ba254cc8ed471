"""Integration with the Transformers `Trainer`, with Ray's names. Requires transformers.

The `Trainer` discovers its ranks from the environment, as it does under torchrun.
"""

import glob
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from torch import distributed
from torch.utils.data import DataLoader, Dataset, IterableDataset
from transformers import TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from zmesh._base.files.local import files_below
from zmesh._runs.checkpoints import Checkpoint
from zmesh.train import collective
from zmesh.train.context import current, get_context, report


class RayTrainReportCallback(TrainerCallback):  # type: ignore[misc]  # transformers has no types
    """Reports the logged metrics and the checkpoint files whenever the `Trainer` saves.

    The files are stored in the checkpoint's `checkpoint` subdirectory.

    Example:
        >>> trainer.add_callback(RayTrainReportCallback())
    """

    CHECKPOINT_NAME = "checkpoint"

    _earlier: frozenset[tuple[str, int]] = frozenset()  # (path, modification time) of the files of earlier runs

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Record the checkpoint files that exist already. Another host may write the new version of one."""
        folders = glob.glob(os.path.join(glob.escape(args.output_dir), f"{PREFIX_CHECKPOINT_DIR}-*"))
        self._earlier = frozenset(version for folder in folders for version in _versions(folder).values())

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Report the metrics and the checkpoint. Called on every rank."""
        metrics: dict[str, Any] = {}
        for log in state.log_history:
            metrics |= log
        source = os.path.join(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
        with tempfile.TemporaryDirectory() as folder:
            names = self._files_to_report(source)
            for name in names:
                target = os.path.join(folder, self.CHECKPOINT_NAME, name)
                os.makedirs(os.path.dirname(target), exist_ok=True)
                shutil.copy2(os.path.join(source, name), target)
            report(metrics, Checkpoint.from_directory(folder) if names else None)

    def _files_to_report(self, folder: str) -> set[str]:
        """Return the names of the files that this run has saved, and that no lower rank sees."""
        session, rank = current(), get_context().get_world_rank()
        if not (session and session.is_actor and distributed.is_initialized()):
            return set() if rank else set(files_below(folder))
        collective.barrier()  # other ranks may still be writing
        names = {name for name, version in _versions(folder).items() if version not in self._earlier}
        by_rank: list[Any] = [None] * distributed.get_world_size()
        distributed.all_gather_object(by_rank, names)
        return names.difference(*by_rank[:rank])


def _versions(folder: str) -> dict[str, tuple[str, int]]:
    """Return {name: (path, modification time)} for the files below a directory, which may be missing."""
    paths = {name: os.path.join(folder, name) for name in files_below(folder)} if os.path.isdir(folder) else {}
    return {name: (path, os.stat(path).st_mtime_ns) for name, path in paths.items()}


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
        if isinstance(dataset, str) and isinstance(trainer.eval_dataset, Mapping):
            eval_dataset = trainer.eval_dataset[dataset]
        return (
            original_eval_loader(dataset)
            if _has_samples(eval_dataset)
            else DataLoader(_Batches(eval_dataset), batch_size=None)
        )

    trainer.get_train_dataloader, trainer.get_eval_dataloader = get_train_dataloader, get_eval_dataloader
    return trainer


def _has_samples(dataset: Any) -> bool:
    return dataset is None or isinstance(dataset, Dataset | str) or hasattr(dataset, "__getitem__")
