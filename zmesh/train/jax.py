"""Distributed JAX training, in which `jax.devices()` lists the devices of all ranks."""

from collections.abc import Callable

from zmesh.train.context import get_addresses, get_context
from zmesh.train.data_parallel_trainer import DataParallelTrainer


class JaxTrainer(DataParallelTrainer):
    """Runs a JAX training function in several processes, after calling `jax.distributed.initialize` in each.

    See `DataParallelTrainer` for the arguments.
    """

    def _setup(self) -> Callable[[], None]:
        return _connect


def _connect() -> None:
    """Connect this rank to the others."""
    import jax

    context = get_context()
    if context.get_world_size() > 1:
        jax.distributed.initialize(get_addresses()[0], context.get_world_size(), context.get_world_rank())
