"""`TorchTrainer`, and helpers that prepare models and data loaders for distributed training.

This module imports torch only in the ranks, so the driver does not pay for the import.
"""

import contextlib
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from zmesh._base.log import warn
from zmesh._runs import key_values, scratch
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.network import COLLECTIVE_TIMEOUT_S, LOOPBACK, gloo_on, start_store_server
from zmesh._runs.settings import RunConfig
from zmesh.exceptions import ConfigError
from zmesh.train._types import TrainingFunction
from zmesh.train.context import RankInfo, TrainSession, current
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.train.datasets import DataConfig
from zmesh.train.scaling import ScalingConfig

if TYPE_CHECKING:
    import torch
    from torch.utils.data import DataLoader

BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl", "hccl")

_mesh_stores: list[object] = []  # keeps them alive for torch's threads


@dataclass
class TorchConfig:
    """Settings for the torch.distributed process group.

    Attributes:
        backend: The backend, such as "nccl" or "gloo". Default: "nccl" with GPUs, otherwise "gloo".
        timeout_s: Timeout for collective operations, in seconds.
    """

    backend: str | None = None
    timeout_s: float = COLLECTIVE_TIMEOUT_S

    def __post_init__(self) -> None:
        if self.backend is not None and self.backend.split(":")[-1] not in BACKENDS:
            raise ConfigError(f"backend must be one of {', '.join(BACKENDS)}; got {self.backend!r}")
        if self.timeout_s <= 0:
            raise ConfigError(f"timeout_s must be positive; got {self.timeout_s}")


class TorchTrainer(DataParallelTrainer):
    """Runs a PyTorch training function in several processes that form a torch.distributed process group.

    A typical function calls `prepare_data_loader` and `prepare_model`, and then `train.report` in its training loop.
    It takes the arguments of `DataParallelTrainer`, and `torch_config`.

    Args:
        torch_config: Settings for the process group.

    Example:
        >>> from zmesh.train.torch import TorchTrainer
        >>> trainer = TorchTrainer(lambda: None, scaling_config=zmesh.train.ScalingConfig(num_workers=2))
    """

    def __init__(
        self,
        train_loop_per_worker: TrainingFunction,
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

    # DistributedDataParallel imports torch._dynamo on first use, which takes as long as importing torch.
    _modules = ("torch", "torch._dynamo")
    _shares_gpus = True  # NCCL needs that for direct transfers between GPUs
    _connects_ranks = True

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
    backend = config.backend or ("nccl" if use_gpu else "gloo")
    join = partial(distributed.init_process_group, backend, timeout=timedelta(seconds=config.timeout_s))
    session, info = current(), _rank_info()
    if info.world_size > 1 and backend.endswith("gloo") and not (use_gpu or torch.cuda.is_available()):
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # otherwise each rank of Accelerate would train alone
    if "MASTER_ADDR" not in os.environ:
        with gloo_on(LOOPBACK):
            join(store=distributed.HashStore(), rank=0, world_size=1)
    elif session is None:  # torchrun provides the store
        join()
    else:
        if info.rank == 0:
            master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
            session.shared_resources.enter_context(_store_for_user_code(*master))
        store = _private_store(session, timedelta(seconds=config.timeout_s))
        join(store=store, rank=info.rank, world_size=info.world_size)


def _private_store(session: TrainSession, timeout: timedelta) -> "torch.distributed.Store":
    """Return a store that only the ranks can use: a file on one node, or else an actor."""
    from torch import distributed

    from zmesh._runs.mesh_store import MeshStore

    info = session.rank_info
    if info.local_world_size == info.world_size:
        folder = session.shared_resources.enter_context(scratch.folder()) if info.rank == 0 else None
        store = distributed.FileStore(os.path.join(session.broadcast(folder), "store"))
        store.set_timeout(timeout)
    else:
        store = MeshStore(session.broadcast(key_values.start() if info.rank == 0 else None), timeout)
        _mesh_stores.append(store)
    return store


@contextlib.contextmanager
def _store_for_user_code(address: str, port: int) -> Iterator[None]:
    """Serve a store for the training function's own clients. The process group does not use it.

    A function that starts its own `TCPStore` server on that port shares this one instead of failing to bind.
    """
    from torch import distributed

    original_init = distributed.TCPStore.__init__

    def init(store: Any, *args: Any, **kwargs: Any) -> None:
        names = "host_name", "port", "world_size", "is_master", "timeout", "wait_for_workers", "multi_tenant"
        arguments = dict(zip(names, args, strict=False)) | kwargs
        if arguments.get("port") == port and len(args) <= len(names):
            args, kwargs = (), arguments | {"multi_tenant": True}
        original_init(store, *args, **kwargs)

    _server = None  # keeps the server alive for the duration of the block
    try:
        _server = start_store_server(address, port)
    except OSError as error:
        warn("train.store_port", f"cannot serve a TCPStore at MASTER_PORT: {error}")
    distributed.TCPStore.__init__ = init
    try:
        yield
    finally:
        distributed.TCPStore.__init__ = original_init


def _rank_info() -> RankInfo:
    session = current()
    return RankInfo.from_environment() if session is None else session.rank_info


def get_devices() -> "list[torch.device]":
    """Return this rank's GPUs, or the CPU device if it has none."""
    import torch

    rank_info = _rank_info()
    if not torch.cuda.is_available():
        return [torch.device("cpu")]
    return [torch.device("cuda", number) for number in rank_info.devices or (rank_info.local_rank,)]


def get_device() -> "torch.device":
    """Return this rank's first GPU, or the CPU device if it has none."""
    return get_devices()[0]


def prepare_model(
    model: "torch.nn.Module",
    move_to_device: "bool | torch.device" = True,
    parallel_strategy: Literal["ddp", "fsdp"] | None = "ddp",
    parallel_strategy_kwargs: dict[str, Any] | None = None,
) -> "torch.nn.Module":
    """Move a model to this rank's device and wrap it for distributed training.

    Args:
        model: The model. It must be the same on every rank.
        move_to_device: Whether to move the model, or the device to move it to.
        parallel_strategy: "ddp" for DistributedDataParallel, where each rank holds the whole model; "fsdp" for
            FullyShardedDataParallel, where each holds a shard; or None. With a single rank, the model is not wrapped.
        parallel_strategy_kwargs: Keyword arguments for the wrapper class.
    """
    import torch

    if parallel_strategy not in ("ddp", "fsdp", None):
        raise ConfigError(f'parallel_strategy must be "ddp", "fsdp" or None; got {parallel_strategy!r}')
    device = move_to_device if isinstance(move_to_device, torch.device) else get_device()
    if move_to_device:
        model = model.to(device)
    if parallel_strategy is None or _rank_info().world_size == 1:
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
) -> "DataLoader[Any]":
    """Return a data loader that yields this rank's share of the batches, on this rank's device.

    The result has the attributes of the original loader. With several ranks, call `loader.sampler.set_epoch(epoch)`
    before each epoch; otherwise every epoch uses the same order.

    A custom `batch_sampler` must split the samples itself; pass `add_dist_sampler=False` with it.

    Args:
        data_loader: A loader whose dataset is the same on every rank.
        add_dist_sampler: Split the samples across the ranks. An IterableDataset must split itself.
        move_to_device: Move each batch to this rank's device.
        auto_transfer: Copy batches to the GPU asynchronously. This requires `pin_memory=True` on the loader.

    Raises:
        ConfigError: The samples must be split, but the loader has a custom `batch_sampler`, or a sampler without a
            length. Iterating raises it if the ranks' samplers draw different indices.
    """
    rank_info = _rank_info()
    loader = (
        _with_distributed_sampler(data_loader, rank_info)
        if add_dist_sampler and rank_info.world_size > 1
        else data_loader
    )
    if add_dist_sampler and rank_info.world_size == 1 and not hasattr(loader.sampler, "set_epoch"):
        with contextlib.suppress(AttributeError):  # the sampler may be a plain list
            loader.sampler.set_epoch = _ignore_epoch
    return _MovingLoader(loader, get_device(), auto_transfer) if move_to_device else loader


def _ignore_epoch(epoch: int) -> None:
    """Do nothing. A single rank's sampler reshuffles by itself, for example after an elastic run has shrunk."""


def _with_distributed_sampler(loader: "DataLoader[Any]", rank_info: RankInfo) -> "DataLoader[Any]":
    """Return a copy of the loader with a DistributedSampler, or the loader itself if it needs none."""
    from torch.utils import data

    batch_sampler = loader.batch_sampler  # also set if the loader was given a batch_size
    sampler = getattr(batch_sampler, "sampler", loader.sampler)
    is_distributed = any(isinstance(candidate, data.DistributedSampler) for candidate in (sampler, batch_sampler))
    if is_distributed or isinstance(loader.dataset, data.IterableDataset):
        return loader
    names = "num_workers collate_fn pin_memory timeout worker_init_fn multiprocessing_context generator prefetch_factor"
    settings = {name: getattr(loader, name) for name in (*names.split(), "persistent_workers", "batch_size")}
    if type(batch_sampler) is data.BatchSampler:
        settings |= {"batch_size": batch_sampler.batch_size, "drop_last": batch_sampler.drop_last}
    elif batch_sampler is not None:
        raise ConfigError(
            f"cannot split a loader with a {type(batch_sampler).__name__} as batch_sampler across ranks. Make it yield "
            "the same number of distinct batches on each rank, and pass add_dist_sampler=False"
        )
    is_permutation = type(sampler) is data.RandomSampler and not sampler.replacement
    if (is_permutation or type(sampler) is data.SequentialSampler) and len(sampler) == len(loader.dataset):
        sharded = data.DistributedSampler(loader.dataset, rank_info.world_size, rank_info.rank, is_permutation)
    else:
        from zmesh.train._samplers import ShardedSampler

        sharded = ShardedSampler(sampler, rank_info.world_size, rank_info.rank)
    return data.DataLoader(loader.dataset, sampler=sharded, **settings)


class _MovingLoader:
    """Wraps a DataLoader and moves its batches to a device."""

    def __init__(self, loader: "DataLoader[Any]", device: "torch.device", non_blocking: bool) -> None:
        self._loader, self._device, self._non_blocking = loader, device, non_blocking

    def __iter__(self) -> Iterator[Any]:
        return (_to_device(batch, self._device, self._non_blocking) for batch in self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def _to_device(batch: Any, device: "torch.device", non_blocking: bool) -> Any:
    """Return a batch with all its tensors on a device."""
    if hasattr(batch, "to"):
        return batch.to(device, non_blocking=non_blocking)
    if isinstance(batch, Mapping):
        return {name: _to_device(part, device, non_blocking) for name, part in batch.items()}
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(_to_device(part, device, non_blocking) for part in batch))
    if isinstance(batch, list | tuple):
        return type(batch)(_to_device(part, device, non_blocking) for part in batch)
    return batch


def enable_reproducibility(seed: int = 0) -> None:
    """Seed the Python, NumPy and torch generators of this process, and restrict torch to deterministic algorithms."""
    import torch

    random.seed(seed)
    torch.manual_seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed)
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # required by cuBLAS in deterministic mode
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False
