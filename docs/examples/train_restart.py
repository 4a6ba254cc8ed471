"""Kill one of two ranks in the midst of a training, and see it go on from the last checkpoint.

Shows: `FailureConfig`, `get_checkpoint`, a callback that hears of the death. It needs numpy only. To keep it short,
both ranks do the same work; train_digits.py shows how they share it.
"""

import os
import signal
from typing import Any

import numpy as np

from zmesh import train


def train_loop(config: dict[str, Any]) -> int:
    """Fit a line through points by gradient descent; return at which step this process began."""
    context, checkpoint = train.get_context(), train.get_checkpoint()
    state = {"step": 0, "weights": np.zeros(2)} if checkpoint is None else checkpoint.to_dict()
    first = state["step"]
    x = np.linspace(-1, 1, 1000)
    y = 3 * x + 1
    for step in range(first, config["steps"]):
        if step == 70 and first == 0 and context.get_world_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)  # a host may do this at any time: out of memory, a power cut
        slope, offset = state["weights"]
        error = slope * x + offset - y
        gradient = np.array([(error * x).mean(), error.mean()])
        state = {"step": step + 1, "weights": state["weights"] - 0.5 * gradient}
        is_due = step % 20 == 19 and context.get_world_rank() == 0
        saved = train.Checkpoint.from_dict(state) if is_due else None
        train.report({"step": step, "error": np.abs(error).mean()}, checkpoint=saved)
    return first


class Witness(train.UserCallback):
    """Prints which rank has failed."""

    def after_exception(self, run_context: Any, worker_exceptions: dict[int, BaseException]) -> None:
        """Print it."""
        for rank, error in worker_exceptions.items():
            print(f"rank {rank} died: {getattr(error, 'signal_name', error)}")


def main() -> None:
    """Train and tell."""
    result = train.DataParallelTrainer(
        train_loop,
        train_loop_config={"steps": 100},
        scaling_config=train.ScalingConfig(num_workers=2),
        run_config=train.RunConfig(failure_config=train.FailureConfig(max_failures=1), callbacks=[Witness()]),
    ).fit()
    print(f"both resumed at step {result.return_value}, from the last checkpoint")
    print(f"{len(result.reports)} steps, error {result.metrics['error']:.4f}")


if __name__ == "__main__":
    main()
