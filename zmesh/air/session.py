"""The functions of `ray.air.session`, for use in a training function or trial."""

from zmesh.train.context import get_checkpoint, get_context, get_dataset_shard, report

__all__ = [
    "get_checkpoint",
    "get_dataset_shard",
    "get_local_rank",
    "get_world_rank",
    "get_world_size",
    "report",
]


def get_world_size() -> int:
    """Return the total number of ranks."""
    return get_context().get_world_size()


def get_world_rank() -> int:
    """Return this worker's global rank, starting at 0."""
    return get_context().get_world_rank()


def get_local_rank() -> int:
    """Return this worker's rank among the workers on its host."""
    return get_context().get_local_rank()
