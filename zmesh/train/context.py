"""What the function in a rank calls: `report`, `get_checkpoint`, `get_context`, `get_dataset_shard`.

A rank meets the others through `Member.meet`. `worker.py` and `alone.py` have the two kinds of members. Outside a run a
script is its own only rank, or one of torchrun's.
"""

import os
import threading
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zmesh.exceptions import ArgumentError, ConfigError
from zmesh.runs import scratch
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.metrics import plain
from zmesh.train.execution.gang import REPORT
from zmesh.tune import reporting


@dataclass(frozen=True)
class Place:
    """Where a rank stands among the others, under torchrun's names.

    Attributes:
        rank, world_size: among all.
        local_rank, local_world_size: among those of its host.
        node_rank: the number of its host.
        devices: its GPUs, as torch numbers them in this process.
        addresses: "host:port" for each rank, in their order; the ports were free. Empty where the ranks were not
            started by zmesh.
    """

    rank: int = 0
    world_size: int = 1
    local_rank: int = 0
    local_world_size: int = 1
    node_rank: int = 0
    devices: tuple[int, ...] = ()
    addresses: tuple[str, ...] = ()

    def variables(self) -> dict[str, str]:
        """Return the environment variables from which torch and others learn it."""
        return {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": str(self.local_rank),
            "LOCAL_WORLD_SIZE": str(self.local_world_size),
            "NODE_RANK": str(self.node_rank),
            "GROUP_RANK": str(self.node_rank),
        }

    @classmethod
    def here(cls) -> "Place":
        """Return the place that the environment variables say; without them it is the only rank."""
        defaults = {"RANK": 0, "WORLD_SIZE": 1, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1, "GROUP_RANK": 0}
        rank, size, local, local_size, node = (int(os.environ.get(name, value)) for name, value in defaults.items())
        return cls(rank, size, local, local_size, node)


class Member:
    """A rank of a run.

    Attributes:
        place: see there.
        name: of the run.
        checkpoint: from which the run goes on, later the last that was reported, with the files of all ranks.
        replicas: how many hosts have a copy of each checkpoint.
        lends: a folder for copies of checkpoints, if all ranks and the program are on this host; else "".
        shards: {name: this rank's part of a dataset}.
    """

    def __init__(
        self,
        place: Place,
        name: str,
        checkpoint: Checkpoint | None,
        replicas: int,
        lends: str,
        shards: dict[str, Any],
    ) -> None:
        self.place, self.name, self.checkpoint, self.shards = place, name, checkpoint, shards
        self.replicas, self.lends = replicas, lends

    def meet(self, call: str, given: Any) -> Any:
        """Wait until all ranks have made the same call. A report returns its checkpoint, or None."""
        raise NotImplementedError

    def broadcast(self, data: Any) -> Any:
        """Return what rank 0 gives, in all ranks."""
        raise NotImplementedError


class _Here(threading.local):
    member: Member | None = None


_here = _Here()
_latest: list[Member] = []  # for other threads that the function starts; several ranks share a process in tests only


def enter(member: Member) -> None:
    """Have the functions below speak of this rank."""
    _here.member = member
    _latest.append(member)


def leave(member: Member) -> None:
    """Undo `enter`."""
    _here.member = None
    _latest.remove(member)


def current() -> Member | None:
    """Return the rank that runs here, None outside a run."""
    return _here.member or (_latest[-1] if _latest else None)


def report(metrics: dict[str, Any], checkpoint: Checkpoint | None = None) -> None:
    """Tell how the training is doing. Every rank must call it equally often: it waits for all.

    The metrics of rank 0 count. The files that the ranks give as checkpoints become one checkpoint. Outside a run it is
    `tune.report`, which does nothing outside a search.

    Args:
        metrics: names and numbers. Arrays and tensors of one number are taken as numbers.
        checkpoint: the state, e.g. `Checkpoint.from_directory(path)`. The directory may be changed or deleted as soon
            as `report` returns.

    Raises:
        FileNotFoundError: the directory of the checkpoint is missing, or that of rank 0 is empty.

    Example:
        >>> zmesh.train.report({"loss": 0.5})
    """
    if not isinstance(metrics, dict):
        raise ArgumentError(f"report() takes a dict of metrics, not {metrics!r}")
    if checkpoint is not None and not isinstance(checkpoint, Checkpoint):
        raise ArgumentError(f"checkpoint must be a Checkpoint, as Checkpoint.from_directory(path), not {checkpoint!r}")
    member = current()
    if member is None:
        reporting.report(metrics, checkpoint)
        return
    if checkpoint is not None and member.place.rank and _is_empty(checkpoint.location):
        checkpoint = None  # all ranks name a directory, and only the first writes
    if checkpoint is not None:
        if checkpoint.has_values and member.place.rank == 1:
            warnings.warn("of the dicts that ranks report only the first is kept: give shards as files", stacklevel=2)
        if member.lends and not checkpoint.is_shared:
            checkpoint = checkpoint.lent(member.lends)
        else:
            checkpoint = checkpoint.shared(member.replicas)
    member.checkpoint = member.meet(REPORT, (plain(metrics), checkpoint)) or member.checkpoint


def _is_empty(path: str | None) -> bool:
    return path is not None and os.path.isdir(path) and not os.listdir(path)


def report_with_file(metrics: dict[str, Any], filename: str, save: Callable[[str], Any] | None) -> None:
    """Report, with a checkpoint of one file if `save` writes it to a path. Only the file of rank 0 is written."""
    with scratch.folder() as folder:
        checkpoint = None
        if save is not None and get_context().get_world_rank() == 0:
            save(os.path.join(folder, filename))
            checkpoint = Checkpoint.from_directory(folder)
        report(metrics, checkpoint)


def get_checkpoint() -> Checkpoint | None:
    """Return the last checkpoint: that which was reported, or from which the run goes on; None if there is none.

    Example:
        >>> zmesh.train.get_checkpoint() is None
        True
    """
    member = current()
    return reporting.get_checkpoint() if member is None else member.checkpoint


def get_dataset_shard(dataset_name: str = "train") -> Any:
    """Return this rank's part of a dataset that the trainer was given as `datasets={name: dataset}`.

    Raises:
        ConfigError: it was given none of this name.
    """
    member = current()
    shards = {} if member is None else member.shards
    if dataset_name not in shards:
        names = ", ".join(map(repr, shards)) or "none"
        raise ConfigError(f"there is no dataset {dataset_name!r}: datasets= of the trainer has {names}")
    return shards[dataset_name]


class TrainContext:
    """Where this rank stands among the others. Outside a run there is one rank, or there are those of torchrun."""

    def __init__(self, place: Place, name: str | None) -> None:
        self._place, self._name = place, name

    def get_world_rank(self) -> int:
        """Return the number of this rank among all, from 0."""
        return self._place.rank

    def get_world_size(self) -> int:
        """Return how many ranks there are."""
        return self._place.world_size

    def get_local_rank(self) -> int:
        """Return the number of this rank among those of its host."""
        return self._place.local_rank

    def get_local_world_size(self) -> int:
        """Return how many ranks its host has."""
        return self._place.local_world_size

    def get_node_rank(self) -> int:
        """Return the number of its host."""
        return self._place.node_rank

    def get_experiment_name(self) -> str | None:
        """Return the name of the run, None outside one."""
        return self._name


def get_addresses() -> tuple[str, ...]:
    """Return "host:port" for each rank, by which they may connect.

    Raises:
        ConfigError: the ranks were started by something else, such as torchrun.
    """
    place = Place.here() if (member := current()) is None else member.place
    if len(place.addresses) != place.world_size:
        raise ConfigError(f"{place.world_size} ranks cannot connect here: have the trainer start them by num_workers=")
    return place.addresses


def get_context() -> TrainContext:
    """Return the context of this rank.

    Example:
        >>> zmesh.train.get_context().get_world_size()
        1
    """
    member = current()
    return TrainContext(Place.here(), None) if member is None else TrainContext(member.place, member.name)
