"""Lets a pool's calls swap their workers, so that each runs on the host that stores its inputs.

Calls leave the queue in order, each with a free worker, because they may wait for each other. Those that have left it
then swap their workers. A call waits for a worker of its *home* for at most as long as the transfer would take, by the
estimate that tasks use (_core/tasks/transfer_times.py).
"""

from zmesh._core.pools.workers import Call, Inputs, Worker


class Assignment[C: Call]:
    """A call that has left the queue, and the free worker that it gets unless a nearer one turns up."""

    def __init__(self, call: C, inputs: Inputs, worker: Worker[C], now: float) -> None:
        self.call, self.inputs, self.worker = call, inputs, worker
        self._began_s = now
        worker.calls = [call]

    @property
    def is_home(self) -> bool:
        """Whether no worker would be nearer to the inputs."""
        return self.inputs.home in ("", self.worker.host)

    def swap(self, worker: Worker[C]) -> Worker[C]:
        """Take a worker that has no call, and return the former one."""
        former, self.worker = self.worker, worker
        former.calls, worker.calls = [], [self.call]
        return former

    def swap_with(self, other: "Assignment[C]") -> None:
        """Exchange workers with another call."""
        self.worker, other.worker = other.worker, self.worker
        self.worker.calls, other.worker.calls = [self.call], [other.call]

    def deadline(self) -> float:
        """Return the time at which the call has waited for as long as a worker of its home would save."""
        if self.call.is_cancelled():
            return self._began_s
        saved_s = self.inputs.delay_s(self.worker.host) - self.inputs.delay_s(self.inputs.home)
        return self._began_s + min(self.inputs.wait_max_s, saved_s)
