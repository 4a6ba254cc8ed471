"""Notifies the ranks that a host is draining, and delays its shutdown so that they can save a checkpoint."""

import time
from dataclasses import dataclass
from typing import Any

from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.train._execution.worker import _ActorSession
from zmesh.train._execution.worker_group import PREEMPTION
from zmesh.train.context import current
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

START_TIMEOUT_S = 10.0  # a node that has just begun to drain does not start the actor


@dataclass(frozen=True)
class PreemptionInfo:
    """The hosts of a training run that are about to leave.

    Attributes:
        deadline_ms: When the first of them stops its ranks, in milliseconds since the Unix epoch.
        preempted_node_to_ranks: The world ranks on each of them, by node ID.
    """

    deadline_ms: int | None
    preempted_node_to_ranks: dict[str, list[int]]

    @property
    def preempted_node_ids(self) -> list[str]:
        """The IDs of their nodes, sorted."""
        return sorted(self.preempted_node_to_ranks)

    @property
    def preempted_ranks(self) -> list[int]:
        """The ranks on all of them, sorted."""
        return sorted(rank for ranks in self.preempted_node_to_ranks.values() for rank in ranks)


@own_work
class DrainDelay:
    """Delays the shutdown of a draining node until its deadline. That takes an async actor, which a rank is not."""

    async def ping(self) -> None:
        """Return once the actor has started."""

    async def __zmesh_leave__(self) -> None:
        import asyncio

        await asyncio.sleep(get_runtime_context().leaving_in() or 0)


def get_preemption_info() -> PreemptionInfo | None:
    """Return which hosts of this run are draining, or None. Blocks until every rank has called this function.

    All ranks get the same answer. From the first call on, a draining host keeps its ranks until its deadline or the end
    of the run, so that they can report a checkpoint.

    Example:
        >>> zmesh.train.get_preemption_info() is None
        True
    """
    session = current()
    if not isinstance(session, _ActorSession):
        return None
    context = get_runtime_context()
    node, seconds_left = context.get_node_id(), context.leaving_in()
    if session.drain_delay is None and session.rank_info.local_rank == 0 and seconds_left is None:
        on_this_node = NodeAffinitySchedulingStrategy(node, soft=False)
        actor: Any = remote(DrainDelay).options(num_cpus=0, scheduling_strategy=on_this_node).remote()
        session.drain_delay = actor
        api.wait([actor.ping.remote()], timeout=START_TIMEOUT_S)
    notices = session.collective_call(PREEMPTION, None if seconds_left is None else (node, time.time() + seconds_left))
    ranks: dict[str, list[int]] = {}
    for rank, notice in enumerate(notices):
        if notice:
            ranks.setdefault(notice[0], []).append(rank)
    return PreemptionInfo(int(1000 * min(notice[1] for notice in notices if notice)), ranks) if ranks else None
