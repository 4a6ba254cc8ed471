"""Reads an iterable dataset in one process for all ranks, whose own copies might each yield another order."""

import time
import uuid
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import cloudpickle

from zmesh._api import functions as api
from zmesh.remote_function import remote
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

NAMESPACE = "zmesh.train"
BACKLOG_BYTES_MAX = 256 << 20  # of the items that wait for one rank
CHUNK_ITEMS, CHUNK_S = 256, 0.02  # a rank receives this many items at once, or as many as were read in this time


@dataclass
class _Epoch:
    groups: Iterator[tuple[bytes, ...]]  # one pickled item for each rank
    backlogs: dict[int, deque[list[bytes]]]  # {rank that may still read this epoch: its chunks}


class IterableReader:
    """An actor that deals out the items of an iterable. The n-th iterations of all shards share one iteration of it."""

    def __init__(self, dataset: Iterable[Any], size: int) -> None:
        self._dataset, self._size = dataset, size
        self._epochs: dict[int, _Epoch] = {}
        self._started = [0] * size  # the number of epochs, by rank
        self._backlog_bytes = [0] * size

    def ping(self) -> None:
        """Return once the actor has started."""

    def open(self, rank: int) -> int:
        """Start a rank's next epoch, and return its number."""
        number = self._started[rank]
        if number == max(self._started):
            groups = zip(*[map(cloudpickle.dumps, self._dataset)] * self._size, strict=False)
            self._epochs[number] = _Epoch(groups, {other: deque() for other in range(self._size)})
        self._started[rank] += 1
        return number

    def read(self, rank: int, number: int) -> list[bytes]:
        """Return a rank's next pickled items, or none at the end of the epoch."""
        epoch = self._epochs.get(number)
        if epoch is None or rank not in epoch.backlogs:
            raise LookupError(f"it is over {BACKLOG_BYTES_MAX >> 20} MB behind another rank, or reading has failed")
        if not epoch.backlogs[rank]:
            try:
                self._read_chunks(number, rank)
            except Exception:  # the other ranks must not take this for the end
                for other in range(self._size):
                    self.close(other, number)
                raise
        chunk = epoch.backlogs[rank].popleft()
        self._backlog_bytes[rank] -= sum(map(len, chunk))
        return chunk

    def _read_chunks(self, number: int, asking: int) -> None:
        epoch, groups, deadline = self._epochs[number], [], time.monotonic() + CHUNK_S
        for group in epoch.groups:
            groups.append(group)
            if len(groups) == CHUNK_ITEMS or time.monotonic() > deadline:
                break
        for rank, backlog in list(epoch.backlogs.items()):
            if rank != asking and self._backlog_bytes[rank] > BACKLOG_BYTES_MAX:
                self.close(rank, number)
                continue
            backlog.append([group[rank] for group in groups])
            self._backlog_bytes[rank] += sum(map(len, backlog[-1]))

    def close(self, rank: int, number: int) -> None:
        """Discard a rank's remaining items of an epoch."""
        if (epoch := self._epochs.get(number)) is not None:
            self._backlog_bytes[rank] -= sum(len(item) for chunk in epoch.backlogs.pop(rank, ()) for item in chunk)
            if not epoch.backlogs:
                del self._epochs[number]


def start_reader(dataset: Iterable[Any], size: int, node: str) -> tuple[str, Any]:
    """Start a reader on a node, and return its name and handle."""
    name, strategy = uuid.uuid4().hex, NodeAffinitySchedulingStrategy(node)
    cls: Any = remote(IterableReader).options(name=name, namespace=NAMESPACE, num_cpus=0, scheduling_strategy=strategy)
    reader = cls.remote(dataset, size)
    api.wait([reader.ping.remote()])
    return name, reader
