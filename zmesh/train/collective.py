"""Collective calls for coordinating ranks. They go through the driver, so use torch.distributed for gradients."""

from zmesh.train._execution.worker_group import BARRIER
from zmesh.train.context import current


def barrier() -> None:
    """Block until every rank has called this function.

    Example:
        >>> zmesh.train.collective.barrier()
    """
    session = current()
    if session is not None:
        session.collective_call(BARRIER, None)


def broadcast_from_rank_zero[T](data: T) -> T:
    """Return rank 0's `data` on every rank. Every rank must call this function.

    Example:
        >>> zmesh.train.collective.broadcast_from_rank_zero("a")
        'a'
    """
    session = current()
    return data if session is None else session.broadcast(data)
