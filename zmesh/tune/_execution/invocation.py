"""Calls a trainable inside a trial: reports what a function yields and returns, and steps a `Trainable` class."""

from collections.abc import Callable, Iterator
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
        returned = _drain(trial, returned)
    before = {} if trial.last is None else metrics_of(trial.last)
    if returned is None or (before and not isinstance(returned, dict) and not _is_number(plain(returned))):
        return
    trial.report(before | _named(returned), last=True)


def _drain(trial: TrialSession, values: "GeneratorType[Any, Any, Any]") -> Any:
    """Report each value that a generator yields, and return its return value."""
    try:
        while True:
            trial.report(_named(next(values)))
    except StopIteration as end:
        return end.value
    finally:
        values.close()


def _named(value: Any) -> dict[str, Any]:
    if isinstance(value, dict):
        return value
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
    saves_last = config.checkpoint_at_end is None and cls.save_checkpoint is not Trainable.save_checkpoint

    def run(values: dict[str, Any], **parameters: Any) -> None:
        one = cls(values, **parameters)
        is_wanted = False  # a checkpoint, if the trial ends now
        try:
            checkpoint = get_checkpoint()
            if checkpoint is not None:
                _load(one, checkpoint)
            while True:  # until `report` ends it
                is_wanted = bool(config.checkpoint_at_end)  # a state from the middle of a step may be inconsistent
                metrics = one.step()
                one.training_iteration += 1
                often = config.checkpoint_frequency
                is_due = (bool(often) and one.training_iteration % often == 0) or (pauses and is_decision_due())
                is_wanted = (is_wanted or saves_last) and not is_due  # a second one would undo what PBT has copied
                with _saved(one) if is_due else nullcontext() as made:
                    report(metrics, made)
        except TrialStopped:
            if is_wanted:
                with _saved(one) as made:
                    amend(made)
            raise
        finally:
            one.cleanup()

    run.__name__ = run.__qualname__ = cls.__name__
    return run


@contextmanager
def _saved(one: Trainable) -> Iterator[Checkpoint]:
    """Yield a temporary checkpoint of a trainable."""
    with scratch.folder() as path:
        state = one.save_checkpoint(path)
        made = Checkpoint.from_dict(state) if isinstance(state, dict) else Checkpoint.from_directory(path)
        made.set_metadata({"training_iteration": one.training_iteration, "is_dict": isinstance(state, dict)})
        yield made


def _load(one: Trainable, checkpoint: Checkpoint) -> None:
    facts = checkpoint.get_metadata()
    one.load_checkpoint(checkpoint.to_dict() if facts["is_dict"] else checkpoint.path)
    one.training_iteration = facts["training_iteration"]
