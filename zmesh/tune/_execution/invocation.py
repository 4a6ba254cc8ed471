"""Calls a trainable inside a trial: reports what a function yields and returns, and steps a `Trainable` class."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from types import GeneratorType
from typing import Any

from zmesh._runs import scratch
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.metrics import plain
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import TuneError
from zmesh.tune._execution.session import TrialSession, metrics_of
from zmesh.tune.reporting import TrialStopped, amend, get_checkpoint, is_decision_due, report
from zmesh.tune.trainables import DEFAULT_METRIC, Trainable


def run_function(trial: TrialSession, function: Callable[..., Any], parameters: dict[str, Any]) -> None:
    """Run a trial's function, and report the values that it yields and returns.

    If the trial has already reported, its return value is merged with the last report. A return value that is not a
    metric, such as a model, is then ignored.
    """
    returned = function(trial.request.config, **parameters)
    if isinstance(returned, GeneratorType):
        returned = _report_yielded(trial, returned)
    last_metrics = {} if trial.last is None else metrics_of(trial.last)
    if returned is None or (last_metrics and not isinstance(returned, Mapping) and not _is_number(plain(returned))):
        return
    trial.report(last_metrics | _as_metrics(returned), last=True)


def _report_yielded(trial: TrialSession, values: "GeneratorType[Any, Any, Any]") -> Any:
    """Report each value that a generator yields, and return its return value."""
    try:
        while True:
            trial.report(_as_metrics(next(values)))
    except StopIteration as end:
        return end.value
    finally:
        values.close()


def _as_metrics(value: Any) -> dict[str, Any]:
    """Convert a value that a trial has returned or yielded to a dict of metrics."""
    if isinstance(value, Mapping):
        return dict(value)
    number = plain(value)
    if not _is_number(number):
        raise TuneError(f"a trial must return or yield a number or a dict of metrics; got {value!r:.80}")
    return {DEFAULT_METRIC: number}


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


def wrap_trainable_class(cls: type[Trainable], config: CheckpointConfig, pauses: bool) -> Callable[..., None]:
    """Wrap a `Trainable` class in a function that runs its steps and saves its checkpoints.

    Args:
        cls: The class.
        config: When to save checkpoints.
        pauses: Whether the scheduler can pause trials. If so, a checkpoint is also saved before each decision.
    """
    saves_by_default = config.checkpoint_at_end is None and cls.save_checkpoint is not Trainable.save_checkpoint

    def run(values: dict[str, Any], /, **parameters: Any) -> None:
        trainable = cls(values, **parameters)
        save_on_stop = False  # whether to save a checkpoint if the trial is stopped now
        try:
            checkpoint = get_checkpoint()
            if checkpoint is not None:
                _load(trainable, checkpoint)
            while True:  # ends when `report` raises TrialStopped
                # The state may be inconsistent in the middle of a step, so it is saved then only on explicit request.
                save_on_stop = bool(config.checkpoint_at_end)
                metrics = trainable.step()
                trainable.training_iteration += 1
                frequency = config.checkpoint_frequency
                is_due = (bool(frequency) and trainable.training_iteration % frequency == 0) or (
                    pauses and is_decision_due()
                )
                # A second checkpoint for this report would replace the one that PBT may have copied from a donor.
                save_on_stop = (save_on_stop or saves_by_default) and not is_due
                with _saved(trainable) if is_due else nullcontext() as saved:
                    report(metrics, saved)
        except TrialStopped:
            if save_on_stop:
                with _saved(trainable) as saved:
                    amend(saved)
            raise
        finally:
            trainable.cleanup()

    run.__name__ = run.__qualname__ = cls.__name__
    return run


@contextmanager
def _saved(trainable: Trainable) -> Iterator[Checkpoint]:
    """Yield a temporary checkpoint of a trainable."""
    with scratch.folder() as path:
        state = trainable.save_checkpoint(path)
        state = dict(state) if isinstance(state, Mapping) else state
        checkpoint = Checkpoint.from_dict(state) if isinstance(state, dict) else Checkpoint.from_directory(path)
        checkpoint.set_metadata(
            {"training_iteration": trainable.training_iteration, "is_dict": isinstance(state, dict)}
        )
        yield checkpoint


def _load(trainable: Trainable, checkpoint: Checkpoint) -> None:
    metadata = checkpoint.get_metadata()
    trainable.load_checkpoint(checkpoint.to_dict() if metadata["is_dict"] else checkpoint.path)
    trainable.training_iteration = metadata["training_iteration"]
