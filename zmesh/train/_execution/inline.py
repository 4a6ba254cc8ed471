"""Runs the training function in the calling process when `num_workers=0`, for debugging or under torchrun."""

import sys
from collections.abc import Callable
from typing import Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh.train._execution.worker_group import REPORT, RankReport
from zmesh.train.context import RankInfo, TrainSession, enter_session, leave_session

OnReport = Callable[[RankReport], None]


class _InlineSession(TrainSession):
    """A session that reports directly to the run. Under torchrun, it synchronizes through torch.distributed."""

    def __init__(self, on_report: OnReport, *session_args: Any) -> None:
        super().__init__(*session_args)
        self._on_report = on_report

    def collective_call(self, call: str, argument: Any) -> Any:
        if self.rank_info.world_size > 1:
            import torch.distributed

            torch.distributed.barrier()
        if call != REPORT:
            return None
        self._on_report(argument)
        return argument.checkpoint

    def broadcast(self, data: Any) -> Any:
        objects = [data]
        if self.rank_info.world_size > 1:
            import torch.distributed

            torch.distributed.broadcast_object_list(objects)
        return objects[0]


def run_inline(
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
    name: str,
    checkpoint: Checkpoint | None,
    shards: dict[str, Any],
    on_report: OnReport,
) -> Any:
    """Call the training function in this process and return its result."""
    session = _InlineSession(on_report, RankInfo.from_environment(), name, checkpoint, 1, "", shards)
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_initialized():  # only rank 0 knows the run's checkpoints
        session.checkpoint = session.broadcast(checkpoint)
    enter_session(session)
    try:
        return function(*arguments)
    finally:
        leave_session(session)
