"""Distributed JAX training, in which `jax.devices()` lists the devices of all ranks."""

import contextlib
import importlib
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from zmesh._runs.network import bracketed
from zmesh.train.context import get_addresses, get_context
from zmesh.train.data_parallel_trainer import DataParallelTrainer


class JaxTrainer(DataParallelTrainer):
    """Runs a JAX training function in several processes, after calling `jax.distributed.initialize` in each.

    See `DataParallelTrainer` for the arguments.
    """

    _connects_ranks = True
    _loads_late = True  # unpickling an array would start JAX's backend, after which it cannot connect

    def _setup(self) -> Callable[[], None]:
        return _connect


def _connect() -> None:
    """Connect this rank to the others."""
    import jax

    context = get_context()
    if context.get_world_size() > 1:
        coordinator = bracketed(get_addresses()[0])
        os.environ.setdefault("JAX_COORDINATOR_BIND_ADDRESS", coordinator)  # the default is every interface
        _bind_cpu_collectives(get_addresses()[context.get_world_rank()].rpartition(":")[0])
        jax.distributed.initialize(coordinator, context.get_world_size(), context.get_world_rank())


def _bind_cpu_collectives(address: str) -> None:
    """Make JAX's gloo listen on this rank's address. JAX has no public setting for that.

    It would use the address of the host name, which may be public on a private node, or loopback in a cluster.
    """
    with contextlib.suppress(ImportError, AttributeError):  # private API; other JAX versions use their default
        native: Any = importlib.import_module("jaxlib._jax")
        native.make_gloo_tcp_collectives = partial(native.make_gloo_tcp_collectives, hostname=address)
