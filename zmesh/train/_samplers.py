"""Splits the indices that a sampler draws across the ranks. Importing this imports torch."""

import contextlib
import copy
import itertools
import random
import zlib
from collections.abc import Iterator, Sized
from typing import Any

import numpy as np
import torch

from zmesh.exceptions import ConfigError

_REMEDY = "pass add_dist_sampler=False if they are already split"


class ShardedSampler(torch.utils.data.DistributedSampler):  # type: ignore[misc]  # torch may be absent, and is Any
    """Draws the same indices on every rank, and yields this rank's share. Each epoch draws new indices.

    As in the base class, the first indices are repeated so that all shares have the same length.
    """

    def __init__(self, sampler: Any, ranks: int, rank: int) -> None:
        if not isinstance(sampler, Sized):
            raise ConfigError(f"cannot split the indices of a sampler without a length. Add __len__, or {_REMEDY}")
        super().__init__(range(len(sampler)), ranks, rank, shuffle=False)
        self._sampler: Any = copy.copy(sampler)
        self._number = _store().add(f"zmesh/samplers of rank {rank}", 1) if torch.distributed.is_initialized() else 0

    def __iter__(self) -> Iterator[int]:
        if isinstance(getattr(self._sampler, "generator", False), torch.Generator | None):
            self._sampler.generator = torch.Generator().manual_seed(self.epoch)
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(self.epoch)
        with _seeded(self.epoch):
            indices = list(self._sampler)
        if self._number:
            self._check_first_draw(indices)
        self.epoch += 1  # a program that never calls `set_epoch` must not see only one sample of its data
        yield from itertools.islice(itertools.cycle(indices), self.rank, self.total_size, self.num_replicas)

    def _check_first_draw(self, indices: list[Any]) -> None:
        """Raise if another rank has drawn other indices. Ranks do not wait for each other, as not all need draw."""
        checksum = str(zlib.crc32(" ".join(map(str, indices)).encode()))
        if _store().compare_set(f"zmesh/sampler {self._number} {self.epoch}", "", checksum).decode() != checksum:
            raise ConfigError(
                f"the ranks' samplers ({type(self._sampler).__name__}) draw different indices, so each rank would get "
                f"only a share of its own. Give them the same indices and seed, or {_REMEDY}"
            )
        self._number = 0


def _store() -> Any:
    return torch.distributed.distributed_c10d._get_default_store()


@contextlib.contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Seed the global generators, and restore them afterwards."""
    python_state, numpy_state = random.getstate(), np.random.get_state()
    random.seed(seed)
    np.random.seed(seed)
    try:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
