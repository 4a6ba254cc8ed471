"""`num_workers=0`: the function runs in the process of `fit`, for a debugger. Under torchrun each rank calls `fit`."""

import sys
import warnings
from collections.abc import Callable
from typing import Any

from zmesh.runs.checkpoints import Checkpoint
from zmesh.train.context import Member, Place, enter, leave
from zmesh.train.execution.gang import REPORT

OnReport = Callable[[dict[str, Any], Checkpoint | None], None]


class _Alone(Member):
    """A rank that hands its reports straight on. torch.distributed connects it to the others of torchrun."""

    def __init__(self, on_report: OnReport, *facts: Any) -> None:
        super().__init__(*facts)
        self._on_report = on_report

    def meet(self, call: str, given: Any) -> Any:
        if self.place.world_size > 1:
            import torch.distributed

            torch.distributed.barrier()
        if call != REPORT:
            return None
        if self.place.rank == 1 and given[1] is not None:
            warnings.warn("under torchrun only the checkpoint of rank 0 is kept: use num_workers=", stacklevel=3)
        self._on_report(*given)
        return given[1]

    def broadcast(self, data: Any) -> Any:
        box = [data]
        if self.place.world_size > 1:
            import torch.distributed

            torch.distributed.broadcast_object_list(box)
        return box[0]


def run_alone(
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
    name: str,
    checkpoint: Checkpoint | None,
    shards: dict[str, Any],
    on_report: OnReport,
) -> Any:
    """Call the function here, and return what it returns."""
    member = _Alone(on_report, Place.here(), name, checkpoint, 1, "", shards)
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_initialized():  # only rank 0 has the record
        member.checkpoint = member.broadcast(checkpoint)
    enter(member)
    try:
        return function(*arguments)
    finally:
        leave(member)
