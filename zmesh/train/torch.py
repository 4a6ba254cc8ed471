"""`TorchTrainer`, and what its function calls to use the GPU of its rank, and to share the work with the others.

torch is imported in the ranks, and in the program only if that does so.
"""

import contextlib
import logging
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.settings import RunConfig
from zmesh.train.context import Place, current
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.train.datasets import DataConfig
from zmesh.train.scaling import ScalingConfig

if TYPE_CHECKING:
    import torch
    from torch.utils.data import DataLoader

BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl", "hccl")

_log = logging.getLogger("zmesh.train")


@dataclass
class TorchConfig:
    """How the ranks are connected.

    Attributes:
        backend: "nccl" or "gloo"; by default nccl with GPUs, else gloo.
        timeout_s: how long a collective operation may take, in seconds.
    """

    backend: str | None = None
    timeout_s: float = 1800

    def __post_init__(self) -> None:
        if self.backend is not None and self.backend.split(":")[-1] not in BACKENDS:
            raise ConfigError(f"backend must be one of {', '.join(BACKENDS)}, not {self.backend!r}")
        if self.timeout_s <= 0:
            raise ConfigError(f"timeout_s must be above 0, not {self.timeout_s}")


class TorchTrainer(DataParallelTrainer):
    """Runs a training function of PyTorch in several processes, whose torch.distributed is connected.

    Args:
        train_loop_per_worker, train_loop_config, scaling_config, run_config, datasets, dataset_config,
            resume_from_checkpoint: see `DataParallelTrainer`.
        torch_config: how the ranks are connected.

    Example:
        A function takes four steps: `prepare_data_loader`, `prepare_model`, the loop, `train.report`.

        >>> from zmesh.train.torch import TorchTrainer
        >>> trainer = TorchTrainer(lambda: None, scaling_config=zmesh.train.ScalingConfig(num_workers=2))
    """

    def __init__(
        self,
        train_loop_per_worker: Callable[..., Any],
        *,
        train_loop_config: dict[str, Any] | None = None,
        torch_config: TorchConfig | None = None,
        scaling_config: ScalingConfig | None = None,
        run_config: RunConfig | None = None,
        datasets: Mapping[str, Any] | None = None,
        dataset_config: DataConfig | None = None,
        resume_from_checkpoint: Checkpoint | None = None,
    ) -> None:
        super().__init__(
            train_loop_per_worker,
            train_loop_config=train_loop_config,
            scaling_config=scaling_config,
            run_config=run_config,
            datasets=datasets,
            dataset_config=dataset_config,
            resume_from_checkpoint=resume_from_checkpoint,
        )
        self._torch_config = torch_config or TorchConfig()

    # DistributedDataParallel imports the second when it is first used, which takes as long as torch itself.
    _modules = ("torch", "torch._dynamo")
    _shares_gpus = True  # NCCL needs that for direct transfers between GPUs

    def _setup(self) -> Callable[[], None]:
        return partial(_connect, self._torch_config, self._scaling.use_gpu)


def _connect(config: TorchConfig, use_gpu: bool) -> None:
    """Connect this rank to the others."""
    import torch
    from torch import distributed

    if distributed.is_initialized():
        return
    if torch.cuda.is_available():
        torch.cuda.set_device(get_device())
    alone = {} if "MASTER_ADDR" in os.environ else {"store": distributed.HashStore(), "rank": 0, "world_size": 1}
    backend = config.backend or ("nccl" if use_gpu else "gloo")
    distributed.init_process_group(backend, timeout=timedelta(seconds=config.timeout_s), **alone)


def _place() -> Place:
    member = current()
    return Place.here() if member is None else member.place


def get_devices() -> "list[torch.device]":
    """Return the GPUs of this rank, or the CPU if it has none."""
    import torch

    place = _place()
    if not torch.cuda.is_available():
        return [torch.device("cpu")]
    return [torch.device("cuda", number) for number in place.devices or (place.local_rank,)]


def get_device() -> "torch.device":
    """Return the GPU of this rank, or the CPU if it has none."""
    return get_devices()[0]


def prepare_model(
    model: "torch.nn.Module",
    move_to_device: "bool | torch.device" = True,
    parallel_strategy: str | None = "ddp",
    parallel_strategy_kwargs: dict[str, Any] | None = None,
) -> "torch.nn.Module":
    """Move a model to the device of this rank, and have all ranks train it together.

    Args:
        model: the same in all ranks.
        move_to_device: whether, or to which.
        parallel_strategy: "ddp" (DistributedDataParallel: each rank has the whole model), "fsdp"
            (FullyShardedDataParallel: each has a part of it), or None. With a single rank there is nothing to do.
        parallel_strategy_kwargs: for those classes.
    """
    import torch

    if parallel_strategy not in ("ddp", "fsdp", None):
        raise ConfigError(f'parallel_strategy must be "ddp", "fsdp" or None, not {parallel_strategy!r}')
    device = move_to_device if isinstance(move_to_device, torch.device) else get_device()
    if move_to_device:
        model = model.to(device)
    if parallel_strategy is None or _place().world_size == 1:
        return model
    settings = dict(parallel_strategy_kwargs or {})
    if parallel_strategy == "fsdp":
        from torch.distributed.fsdp import FullyShardedDataParallel

        return FullyShardedDataParallel(model, **settings)
    if device.type != "cpu":
        settings = {"device_ids": [device], "output_device": device} | settings
    return torch.nn.parallel.DistributedDataParallel(model, **settings)


def prepare_data_loader(
    data_loader: "DataLoader[Any]",
    add_dist_sampler: bool = True,
    move_to_device: bool = True,
    auto_transfer: bool = True,
) -> Any:
    """Return a loader that gives this rank its part of the batches, on its device.

    It has the attributes of the loader: call `loader.sampler.set_epoch(epoch)` before each epoch, or with several
    ranks all epochs have the same order.

    Args:
        data_loader: over a dataset that is the same in all ranks.
        add_dist_sampler: whether the ranks share the samples. An IterableDataset has to do that itself.
        move_to_device: whether batches are moved.
        auto_transfer: whether the loop goes on while a batch is copied to the GPU; the loader needs `pin_memory=True`.

    Raises:
        ConfigError: the samples are to be shared, and the `batch_sampler` is not torch's BatchSampler.
    """
    place = _place()
    loader = _shared_out(data_loader, place) if add_dist_sampler and place.world_size > 1 else data_loader
    if add_dist_sampler and place.world_size == 1 and not hasattr(loader.sampler, "set_epoch"):
        with contextlib.suppress(AttributeError):  # it is a list
            loader.sampler.set_epoch = _ignore_epoch
    return _MovingLoader(loader, get_device(), auto_transfer) if move_to_device else loader


def _ignore_epoch(epoch: int) -> None:
    """Do nothing: the sampler of a single rank draws another order by itself, as after a run has shrunk."""


def _shared_out(loader: "DataLoader[Any]", place: Place) -> "DataLoader[Any]":
    """Return a loader like this one with a DistributedSampler, or this one if it has its part already."""
    from torch.utils import data

    batches = loader.batch_sampler  # a batch_size has made one, too
    sampler = getattr(batches, "sampler", loader.sampler)
    is_shared = any(isinstance(one, data.DistributedSampler) for one in (sampler, batches))
    if is_shared or isinstance(loader.dataset, data.IterableDataset):
        return loader
    names = "num_workers collate_fn pin_memory timeout worker_init_fn multiprocessing_context generator prefetch_factor"
    settings = {name: getattr(loader, name) for name in (*names.split(), "persistent_workers", "batch_size")}
    if type(batches) is data.BatchSampler:
        settings |= {"batch_size": batches.batch_size, "drop_last": batches.drop_last}
    elif batches is not None:
        raise ConfigError(
            f"a loader with a {type(batches).__name__} as batch_sampler cannot be shared out: let it give each rank "
            "equally many batches of its own, and pass add_dist_sampler=False"
        )
    if place.rank == 0 and not isinstance(sampler, data.SequentialSampler | data.RandomSampler):
        _log.warning(
            "the %s of a loader is replaced: the ranks draw from the whole dataset. add_dist_sampler=False keeps it",
            type(sampler).__name__,
        )
    shuffle = not isinstance(sampler, data.SequentialSampler)
    shared: Any = data.DistributedSampler(loader.dataset, place.world_size, place.rank, shuffle)
    return data.DataLoader(loader.dataset, sampler=shared, **settings)


class _MovingLoader:
    """A DataLoader whose batches are on a device."""

    def __init__(self, loader: "DataLoader[Any]", device: "torch.device", goes_on: bool) -> None:
        self._loader, self._device, self._goes_on = loader, device, goes_on

    def __iter__(self) -> Iterator[Any]:
        return (_moved(batch, self._device, self._goes_on) for batch in self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def _moved(batch: Any, device: "torch.device", goes_on: bool) -> Any:
    """Return a batch with all its tensors on a device."""
    if hasattr(batch, "to"):
        return batch.to(device, non_blocking=goes_on)
    if isinstance(batch, Mapping):
        return {name: _moved(part, device, goes_on) for name, part in batch.items()}
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(_moved(part, device, goes_on) for part in batch))
    if isinstance(batch, list | tuple):
        return type(batch)(_moved(part, device, goes_on) for part in batch)
    return batch


def enable_reproducibility(seed: int = 0) -> None:
    """Seed all generators of this process, and have torch use deterministic algorithms only."""
    import torch

    random.seed(seed)
    torch.manual_seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed)
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # else matrices on a GPU are an error from now on
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False
