"""The functions that a training function calls: `report`, `get_checkpoint`, `get_context` and `get_dataset_shard`.

They delegate to the current `TrainSession`, which `_execution/worker.py` and `_execution/inline.py` implement. Outside
a training run, a script acts as the only rank, or as one of torchrun's ranks.
"""

import os
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from zmesh._base.log import warn
from zmesh._runs import scratch
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.metrics import plain
from zmesh.exceptions import ArgumentError, ConfigError
from zmesh.train._execution.checkpoint_names import check_name
from zmesh.train._execution.worker_group import REPORT, RankReport
from zmesh.tune import reporting


@dataclass(frozen=True)
class RankInfo:
    """A rank's position in the run, with torchrun's names.

    Attributes:
        rank, world_size: Its global rank, and the total number of ranks.
        local_rank, local_world_size: Its rank on its host, and the number of ranks on that host.
        node_rank: The index of its host.
        devices: Its GPUs, as torch numbers them in this process.
        addresses: "host:port" for each rank in order, with ports that were free. Empty if zmesh did not start the
            ranks.
    """

    rank: int = 0
    world_size: int = 1
    local_rank: int = 0
    local_world_size: int = 1
    node_rank: int = 0
    devices: tuple[int, ...] = ()
    addresses: tuple[str, ...] = ()

    def variables(self) -> dict[str, str]:
        """Return the environment variables from which torch and other libraries read these values."""
        return {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": str(self.local_rank),
            "LOCAL_WORLD_SIZE": str(self.local_world_size),
            "NODE_RANK": str(self.node_rank),
            "GROUP_RANK": str(self.node_rank),
        }

    @classmethod
    def from_environment(cls) -> "RankInfo":
        """Read the values from the environment variables. Without them, this is the only rank."""
        defaults = {"RANK": 0, "WORLD_SIZE": 1, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1, "GROUP_RANK": 0}
        rank, size, local, local_size, node = (int(os.environ.get(name, value)) for name, value in defaults.items())
        return cls(rank, size, local, local_size, node)


class TrainSession:
    """The state of one rank, and its connection to the other ranks.

    Attributes:
        rank_info: The rank's position in the run.
        name: The name of the run.
        checkpoint: The checkpoint to resume from, and later the last reported one, with the files of all ranks.
        replicas: The number of hosts that hold a copy of each checkpoint.
        lend_dir: The directory for passing checkpoints as files if the driver and all ranks share a host, otherwise "".
        shards: This rank's shard of each dataset, by name.
        shared_resources: Resources of rank 0, such as the rendezvous store, that stay open until all ranks return.
        is_actor: Whether the rank is an actor, as opposed to the process that calls `fit`.
    """

    is_actor = False

    def __init__(
        self,
        rank_info: RankInfo,
        name: str,
        checkpoint: Checkpoint | None,
        replicas: int,
        lend_dir: str,
        shards: dict[str, Any],
    ) -> None:
        self.rank_info, self.name, self.checkpoint, self.shards = rank_info, name, checkpoint, shards
        self.replicas, self.lend_dir = replicas, lend_dir
        self.shared_resources = ExitStack()

    def collective_call(self, call: str, argument: Any) -> Any:
        """Block until all ranks have made the same call. For a report, return the merged checkpoint or None."""
        raise NotImplementedError

    def broadcast(self, data: Any) -> Any:
        """Return rank 0's `data` on every rank."""
        raise NotImplementedError


class _ThreadState(threading.local):
    session: TrainSession | None = None


_thread_state = _ThreadState()
# Threads that the training function starts use the last of these. Only in tests does a process have more than one.
_active_sessions: list[TrainSession] = []


def enter_session(session: TrainSession) -> None:
    """Make `session` the one that the functions in this module refer to."""
    _thread_state.session = session
    _active_sessions.append(session)


def leave_session(session: TrainSession) -> None:
    """Undo `enter_session`."""
    _thread_state.session = None
    _active_sessions.remove(session)


def current() -> TrainSession | None:
    """Return the session of the rank running here, or None outside a training run."""
    return _thread_state.session or (_active_sessions[-1] if _active_sessions else None)


def report(
    metrics: Mapping[str, Any], checkpoint: Checkpoint | None = None, checkpoint_dir_name: str | None = None
) -> None:
    """Report metrics and, optionally, a checkpoint. Blocks until every rank has reported.

    Every rank must call this function the same number of times. The result records the metrics of rank 0, and the
    checkpoint files of all ranks are merged into one checkpoint. Outside a training run, this calls `tune.report`,
    which does nothing outside a trial.

    The lowest rank wins if file names, or the dicts of `Checkpoint.from_dict`, collide. Ranks other than 0 may report
    an empty directory. On a single host, a checkpoint may be larger than the object store.

    If one rank returns while another waits here, `fit` raises an error that names both. If a rank is more than 10 s
    late, a message on stderr shows which line of your code it is running.

    Args:
        metrics: Metric names and values. Single-element arrays and tensors are converted to numbers.
        checkpoint: The state to save, such as `Checkpoint.from_directory(path)`. You can modify or delete the directory
            as soon as `report` returns.
        checkpoint_dir_name: A name for the checkpoint in the run's directory, where it is a symbolic link. Ignored with
            a warning in remote storage and under Tune.

    Raises:
        FileNotFoundError: The checkpoint directory does not exist, or that of rank 0 is empty.

    Example:
        >>> zmesh.train.report({"loss": 0.5})
    """
    if not isinstance(metrics, Mapping):
        raise ArgumentError(f"report() requires a dict of metrics; got {metrics!r}")
    if checkpoint is not None and not isinstance(checkpoint, Checkpoint):
        raise ArgumentError(
            f"checkpoint must be a Checkpoint, such as Checkpoint.from_directory(path); got {checkpoint!r}"
        )
    if checkpoint_dir_name is not None:
        check_name(checkpoint_dir_name)
    session = current()
    if session is None:
        if checkpoint_dir_name is not None:
            warn("train.ignored_option", "checkpoint_dir_name has no effect outside a trainer")
        reporting.report(dict(metrics), checkpoint)
        return
    if checkpoint is not None and session.rank_info.rank and _is_empty(checkpoint.location):
        checkpoint = None  # commonly, every rank passes a directory but only rank 0 writes to it
    if checkpoint is not None:
        if session.lend_dir and not checkpoint.is_shared:
            checkpoint = checkpoint.lent(session.lend_dir)
        else:
            checkpoint = checkpoint.shared(session.replicas)
    rank_report = RankReport(plain(dict(metrics)), checkpoint, checkpoint_dir_name)
    session.checkpoint = session.collective_call(REPORT, rank_report) or session.checkpoint


def _is_empty(path: str | None) -> bool:
    return path is not None and os.path.isdir(path) and not os.listdir(path)


def report_with_file(metrics: dict[str, Any], filename: str, save: Callable[[str], Any] | None) -> None:
    """Report metrics. If `save` is given, rank 0 calls it with a path and reports that file as a checkpoint."""
    with scratch.folder() as folder:
        checkpoint = None
        if save is not None and get_context().get_world_rank() == 0:
            save(os.path.join(folder, filename))
            checkpoint = Checkpoint.from_directory(folder)
        report(metrics, checkpoint)


def get_checkpoint() -> Checkpoint | None:
    """Return the last reported checkpoint, or the one that the run resumes from, or None.

    Example:
        >>> zmesh.train.get_checkpoint() is None
        True
    """
    session = current()
    return reporting.get_checkpoint() if session is None else session.checkpoint


def get_dataset_shard(dataset_name: str = "train") -> Any:
    """Return this rank's shard of a dataset that was passed to the trainer as `datasets={name: dataset}`.

    The type depends on the dataset: a `DataIterator` for a `zmesh.data.Dataset`, a slice for a list, array or table,
    and otherwise an iterable.

    Raises:
        ConfigError: The trainer has no dataset with this name.
    """
    session = current()
    shards = {} if session is None else session.shards
    if dataset_name not in shards:
        names = ", ".join(map(repr, shards)) or "none"
        raise ConfigError(f"unknown dataset {dataset_name!r}; the trainer's datasets are: {names}")
    return shards[dataset_name]


class TrainContext:
    """A rank's position in the training run. Outside a run, it describes a single rank or torchrun's ranks."""

    def __init__(self, place: RankInfo, name: str | None) -> None:
        self._rank_info, self._name = place, name

    def get_world_rank(self) -> int:
        """Return this worker's global rank, starting at 0."""
        return self._rank_info.rank

    def get_world_size(self) -> int:
        """Return the total number of ranks."""
        return self._rank_info.world_size

    def get_local_rank(self) -> int:
        """Return this worker's rank among the workers on its host."""
        return self._rank_info.local_rank

    def get_local_world_size(self) -> int:
        """Return the number of ranks on this host."""
        return self._rank_info.local_world_size

    def get_node_rank(self) -> int:
        """Return the index of this host, starting at 0."""
        return self._rank_info.node_rank

    def get_experiment_name(self) -> str | None:
        """Return the name of the run, or None outside a run."""
        return self._name


def get_addresses() -> tuple[str, ...]:
    """Return a "host:port" address for each rank, through which the ranks can connect.

    Raises:
        ConfigError: The ranks were started by another launcher, such as torchrun.
    """
    rank_info = RankInfo.from_environment() if (session := current()) is None else session.rank_info
    if len(rank_info.addresses) != rank_info.world_size:
        raise ConfigError(
            f"cannot connect {rank_info.world_size} ranks that another launcher started. Set num_workers so that the "
            "trainer starts them"
        )
    return rank_info.addresses


def get_context() -> TrainContext:
    """Return the context of this rank.

    Example:
        >>> zmesh.train.get_context().get_world_size()
        1
    """
    session = current()
    return (
        TrainContext(RankInfo.from_environment(), None)
        if session is None
        else TrainContext(session.rank_info, session.name)
    )
