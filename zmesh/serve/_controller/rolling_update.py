"""Rolling updates, for new replicas that do not fit alongside the old ones.

Old replicas are stopped one at a time. When half of the new replicas are healthy, the new version takes over, and its
remaining replicas get the resources of the remaining old ones.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable

from zmesh._api import cluster
from zmesh.serve._controller.replica_set import CAPACITY_RETRY_S, PLACEMENT_TIMEOUT_S, ReplicaSet
from zmesh.serve.config import DeploymentOptions
from zmesh.serve.exceptions import RayServeException

POLL_INTERVAL_S = 0.5  # longer than a replica needs to get a process if its resources are free


def scarce_resources(deployments: Iterable[DeploymentOptions]) -> frozenset[str]:
    """Return the resources whose total in the mesh covers the initial replicas, but whose free amount does not.

    This may block.
    """
    needed: Counter[str] = Counter()
    for options in deployments:
        needed.update({name: amount * options.first_replicas for name, amount in options.resources.items()})
    if not needed:
        return frozenset()
    free, total = cluster.available_resources(), cluster.cluster_resources()
    return frozenset(
        name for name, amount in needed.items() if free.get(name, 0) < round(amount, 4) <= total.get(name, 0)
    )


def quorum(replica_set: ReplicaSet) -> int:
    """Return the number of running replicas that a new version needs to take over."""
    return (replica_set.share + 1) // 2


async def free_resources(
    replica_sets: Collection[ReplicaSet],
    scarce: frozenset[str],
    release_replica: Callable[[str, frozenset[str]], Awaitable[bool]],
) -> None:
    """Stop old replicas on this host while new ones are waiting for resources. Runs until it is cancelled.

    The next old replica is stopped only after the previous new one is healthy, so broken code costs one replica.

    Args:
        replica_sets: The replica sets of the new version.
        scarce: See `scarce_resources`.
        release_replica: Stops an old replica that holds any of the given resources, and returns whether there was one.

    Raises:
        RayServeException: The resources are still unavailable, although no old replica holds any.
    """
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if any(replica_set.is_initializing for replica_set in replica_sets):
            continue
        for replica_set in replica_sets:
            needed = scarce.intersection(replica_set.options.resources)
            if needed and replica_set.unplaced and len(replica_set.running) < quorum(replica_set):
                placed_before = _count_placed(replica_sets)
                released = await release_replica(replica_set.options.name, needed)
                if (
                    not await _wait_for_placement(
                        replica_sets, placed_before, PLACEMENT_TIMEOUT_S if released else CAPACITY_RETRY_S
                    )
                    and not released
                ):
                    raise RayServeException(
                        f"not enough resources for the replicas of {replica_set.options.name}, even after stopping "
                        f"the old ones; each needs {replica_set.options.resources}. "
                        "Run `zmesh status` to see the free resources"
                    )
                break


def _count_placed(replica_sets: Collection[ReplicaSet]) -> int:
    return sum(len(replica_set.replicas) - replica_set.unplaced for replica_set in replica_sets)


async def _wait_for_placement(replica_sets: Collection[ReplicaSet], placed_before: int, timeout_s: float) -> bool:
    """Wait until more replicas than before have a process, or none lacks one. Return False on timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while _count_placed(replica_sets) <= placed_before and any(
                replica_set.unplaced for replica_set in replica_sets
            ):
                await asyncio.sleep(POLL_INTERVAL_S)
            return True
    return False
