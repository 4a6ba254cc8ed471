"""What a pool's dispatcher knows about its calls, workers and hosts."""

from collections.abc import Sequence
from typing import Any, Protocol

BATCH_MAX = 256  # maximum number of calls sent to a worker at once
STALL_S = 0.05  # if a batch takes longer, its unstarted calls are withdrawn and the next batch is smaller
FILL = 0.8  # a batch grows until it is expected to take this share of its limit


class Call(Protocol):
    """A call in a pool's queue."""

    @property
    def is_divisible(self) -> bool:
        """Whether it has several items, and may give back those that it has no time for."""

    def cut(self) -> Any:
        """Prepare the call for sending. Return a call for the items that it has no room for, or None."""

    def calls_expected(self) -> int:
        """Return about how many calls the map of this call still needs, or 1."""

    def is_cancelled(self) -> bool:
        """Return whether the call will not run."""

    def has_failed(self) -> bool:
        """Return whether the call is part of a chunk that has failed."""


class Inputs(Protocol):
    """The large arguments of a call that are stored in the mesh.

    Attributes:
        home: The node that can have all of them soonest, or "" if it is unknown.
        wait_max_s: The longest that the call may wait for a worker of that node.
    """

    home: str
    wait_max_s: float

    def delay_s(self, node: str) -> float:
        """Return the estimated time until a node would have them."""

    def record_transfers(self, node: str) -> None:
        """Let later estimates count their transfer to a node."""


class Hosts:
    """What a dispatcher asks about the hosts of its workers. This class gives the answers for a single machine."""

    def is_suspect(self, node: str) -> bool:
        """Return whether the last call on a node failed, so that it should get no batches."""
        return False

    def avoided(self) -> Sequence[str]:
        """Return the nodes that should get no call now."""
        return ()

    def inputs_of(self, call: Any) -> Inputs | None:
        """Return the inputs that should decide where the next call runs, if it has any."""
        return None


class Worker[C: Call]:
    """One worker of a pool. Its process starts when it gets its first call.

    Args:
        calls_max: Number of calls after which the worker is replaced, or None for no limit.
        node: The node that was chosen for the worker, or "".
        rank: How many workers per CPU that node had before.

    Attributes:
        host: The node on which the worker runs or, until it has replied, the chosen one.
        is_pinned: Whether the worker must start on the chosen node.
        calls: Its current batch. A worker with a call is busy, even if the call has not been sent.
        batch_size: The number of calls to send at once; 0 if the worker is to be replaced.
    """

    def __init__(self, calls_max: int | None, node: str = "", rank: float = 0.0) -> None:
        self.node = self.host = node
        self.rank = rank
        self.is_pinned = self.is_started = self.has_replied = False
        self.calls: list[C] = []
        self.sent_s = 0.0
        self.batch_size = 1
        self._calls_left = calls_max

    def retire(self) -> None:
        """Have the worker replaced after its current batch."""
        self._calls_left = self.batch_size = 0

    def record_batch(self, count: int, seconds: float, stall_s: float) -> None:
        """Adjust the batch size, given how many calls of the last batch have run, and how long that took."""
        self.has_replied = True
        if seconds > stall_s:
            self.batch_size = max(1, count // 2)
        else:
            fitting = int(count * FILL * stall_s / max(seconds, 1e-6))
            self.batch_size = max(self.batch_size, min(4 * count, fitting, BATCH_MAX))
        if self._calls_left is not None:
            self._calls_left = max(0, self._calls_left - count)
            self.batch_size = min(self.batch_size, self._calls_left)
