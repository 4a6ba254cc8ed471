"""Splits the indices that one of torch's random samplers draws across the ranks. Importing this imports torch."""

import copy
import itertools
import zlib
from collections.abc import Iterator
from typing import Any

import torch

from zmesh._base.log import warn


class ShardedSampler(torch.utils.data.DistributedSampler):  # type: ignore[misc]  # torch may be absent, and is Any
    """Draws the same indices on every rank, and yields this rank's share. Each epoch draws new indices.

    As in the base class, the first indices are repeated so that all shares have the same length.
    """

    def __init__(self, sampler: Any, ranks: int, rank: int) -> None:
        super().__init__(range(len(sampler)), ranks, rank, shuffle=False)
        self._sampler = copy.copy(sampler)

    def __iter__(self) -> Iterator[int]:
        self._sampler.generator = torch.Generator().manual_seed(self.epoch)
        self.epoch += 1  # a program that never calls `set_epoch` must not see only one sample of its data
        indices = itertools.cycle(list(self._sampler))
        yield from itertools.islice(indices, self.rank, self.total_size, self.num_replicas)


def check_same_indices(sampler: Any) -> None:
    """Warn if another rank has split other indices. Ranks do not wait for each other, as not all need call this."""
    if not torch.distributed.is_initialized():
        return
    store = torch.distributed.distributed_c10d._get_default_store()
    number = store.add(f"zmesh/subsets of rank {torch.distributed.get_rank()}", 1)
    checksum = str(zlib.crc32(" ".join(map(str, sampler.indices)).encode()))
    if store.compare_set(f"zmesh/subset {number}", "", checksum).decode() != checksum:
        warn(
            "train.different_indices",
            "the SubsetRandomSamplers of the ranks have different indices, and each rank gets only a share of its own. "
            "Make them equal, or pass add_dist_sampler=False if they are already split",
        )
