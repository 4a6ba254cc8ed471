"""The functions that a trial calls: `report`, `get_checkpoint` and `get_context`.

They delegate to the `TrialSession` of the trial that is running in this process, if there is one.
"""

import os
import threading
from typing import TYPE_CHECKING, Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ConfigError
from zmesh.runtime_context import get_runtime_context
from zmesh.tune._execution.resources import PlacementGroupFactory
from zmesh.util.placement_group import get_current_placement_group

if TYPE_CHECKING:
    from zmesh.tune._execution.session import TrialSession


class TrialStopped(BaseException):  # not caught by `except Exception`
    """Raised by `report` to stop a trial. `finally` blocks run as usual. Do not catch it."""


current: "TrialSession | None" = None  # the trial that runs in this process
thread = threading.local()  # `is_rank` is true in a thread that runs a training function


def set_session(trial: "TrialSession | None") -> None:
    """Set the trial that `report` and the other functions refer to, or None."""
    global current
    current = trial


def report(metrics: dict[str, Any], checkpoint: Checkpoint | None = None) -> None:
    """Report a trial's metrics and, optionally, a checkpoint.

    This function can be called from any of the trial's threads. Outside a trial it does nothing, so the same code also
    runs as a plain script.

    Lists, arrays and tensors are copied, so you can modify them afterwards. If the function returns a value after
    reporting, it is added to the last report. Reports from other processes, such as the trial's tasks, are ignored. A
    trial fails if the metric to optimize is missing, is not a number or is too large for a float, or if the scheduler's
    `time_attr` is missing.

    `except Exception` does not catch `TrialStopped`. If a trial catches it and keeps reporting, its process is killed.

    Args:
        metrics: Metric names and values. Single-element arrays and tensors are converted to numbers.
        checkpoint: The trial's state, such as `Checkpoint.from_directory(path)`. You can modify or delete the directory
            as soon as `report` returns.

    Raises:
        TrialStopped: The trial must stop. `finally` blocks run, but the code after this call does not.
        FileNotFoundError: The checkpoint directory is empty or does not exist.
        ConfigError: Called from a training function, which must use `train.report`.

    Example:
        >>> zmesh.tune.report({"loss": 0.5})
    """
    if current is not None:
        current.report(metrics, checkpoint)
    elif getattr(thread, "is_rank", False):
        raise ConfigError(
            "tune.report() cannot be called from a training function. Call train.report() on every rank instead"
        )


def amend(checkpoint: Checkpoint) -> None:
    """Attach a checkpoint to the last report. This also works in a trial that is stopping."""
    if current is not None:
        current.amend(checkpoint)


def is_decision_due() -> bool:
    """Return whether the next report will wait for a decision from the scheduler."""
    return current is not None and current.iteration + 1 >= current.until


def get_checkpoint() -> Checkpoint | None:
    """Return the checkpoint that this trial should resume from, or None if it starts from the beginning.

    Example:
        >>> zmesh.tune.get_checkpoint() is None
        True
    """
    if current is None:
        return None
    current.has_asked = True
    return current.checkpoint


class TuneContext:
    """Information about the running trial. Outside a trial, every method returns None."""

    def get_trial_id(self) -> str | None:
        """Return the trial's ID."""
        return None if current is None else current.request.trial_id

    def get_trial_name(self) -> str | None:
        """Return the trial's name."""
        return None if current is None else current.request.name

    def get_experiment_name(self) -> str | None:
        """Return the name of the experiment."""
        return None if current is None else os.path.basename(os.path.dirname(current.request.directory))

    def get_trial_dir(self) -> str | None:
        """Return the trial directory, which is the trial's working directory. It is then kept even if empty."""
        return None if current is None else current.own_directory()

    def get_trial_resources(self) -> PlacementGroupFactory | None:
        """Return the resources reserved for the trial and its tasks, or None if there are none."""
        if current is None:
            return None
        group = get_current_placement_group()
        bundles = [get_runtime_context().get_assigned_resources()] if group is None else group.bundle_specs
        return PlacementGroupFactory(bundles) if any(bundles) else None


def get_context() -> TuneContext:
    """Return the context of the running trial.

    Example:
        >>> zmesh.tune.get_context().get_trial_id() is None
        True
    """
    return TuneContext()
