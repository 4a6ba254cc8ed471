"""What is tuned: a function, the data that all its trials share, and the resources that each trial needs."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from types import GeneratorType
from typing import Any

from zmesh import api
from zmesh.exceptions import ConfigError, TuneError
from zmesh.object_ref import ObjectRef
from zmesh.runs import scratch
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.metrics import plain
from zmesh.runs.settings import CheckpointConfig, RunConfig
from zmesh.tune.execution.resources import PlacementGroupFactory, Resources, resources_of
from zmesh.tune.reporting import (
    Running,
    TrialStopped,
    amend,
    get_checkpoint,
    get_context,
    is_decision_due,
    report,
)

RETURNED = "_metric"  # the name of a number that a function returns

_registered: dict[str, Any] = {}  # {name: trainable}


@dataclass(frozen=True)
class Prepared:
    """A function with what `with_parameters` and `with_resources` gave it.

    Attributes:
        function: takes the config.
        parameters: {name: ref of a keyword argument}.
        resources: options of the actor that runs a trial, such as `{"num_cpus": 2}`; or see `with_resources`.
        run_config: that of the search, unless the Tuner gets one.
        keys: the names that its config may have; (): all.
        needs: {resource: amount} of a trial with the processes that it starts, so that as many run as fit; {}: those
            that `resources` has.
        classes: those that configs may hold; the packages that define them are imported once on each host.
    """

    function: Callable[..., Any]
    parameters: dict[str, ObjectRef[Any]] = field(default_factory=dict)
    resources: Resources = field(default_factory=lambda: {"num_cpus": 1})
    run_config: RunConfig | None = None
    keys: tuple[str, ...] = ()
    needs: dict[str, float] = field(default_factory=dict)
    classes: tuple[type, ...] = ()

    @property
    def __name__(self) -> str:
        named = self.function.func if isinstance(self.function, partial) else self.function
        return str(getattr(named, "__name__", type(named).__name__)).strip("<>")  # of "<lambda>", as folders have it

    def __call__(self, config: dict[str, Any]) -> Any:
        """Call the function here, outside any search."""
        return self.function(config, **{name: api.get(ref) for name, ref in self.parameters.items()})


def trainable_of(function: Any) -> Prepared:
    """Return what is tuned.

    Raises:
        TypeError: it cannot be called with a config.
    """
    if isinstance(function, str):
        if function not in _registered:
            raise ConfigError(f"there is no trainable {function!r}: register_trainable({function!r}, f) makes one")
        function = _registered[function]
    if hasattr(function, "as_trainable") and not isinstance(function, type):  # a trainer
        function = function.as_trainable()
    if isinstance(function, Prepared):
        return function
    if isinstance(function, type) and not issubclass(function, Trainable):
        raise ConfigError(f"{function.__name__} is a class: let it be a subclass of tune.Trainable")
    if isinstance(function, type) and hasattr(function, "default_resource_request"):
        return Prepared(function, resources=function.default_resource_request)
    if not callable(function):
        raise TypeError(f"a trainable is a function that takes a config, not {function!r}")
    return Prepared(function)


def check_call(prepared: Prepared) -> None:
    """Find out whether trials can call the function, or the `setup` of the class.

    Raises:
        TypeError: they cannot.
    """
    function, given = prepared.function, prepared.parameters
    is_class = isinstance(function, type) and issubclass(function, Trainable)
    try:
        signature = inspect.signature(function.setup if is_class else function)  # type: ignore[attr-defined]
    except ValueError:  # of some built-in functions nothing is known
        return
    try:
        signature.bind(*([None] if is_class else []), {}, **given)
    except TypeError as error:
        known = "".join(f", {name}=" for name in given)
        raise TypeError(
            f"{prepared.__name__} must take one argument, the config of the trial, and those of with_parameters: "
            f"it cannot be called with (config{known}): {error}"
        ) from None


def register_trainable(name: str, trainable: Any) -> None:
    """Give a trainable a name, by which `Tuner` and `run` of this process know it.

    Example:
        >>> zmesh.tune.register_trainable("identity", lambda config: config["x"])
        >>> zmesh.tune.minimize("identity", {"x": 3}).best.metrics["_metric"]
        3
    """
    _registered[name] = trainable_of(trainable)


def with_parameters(trainable: Any, **parameters: Any) -> Prepared:
    """Give all trials the same large values, as keyword arguments. They are stored once; each trial may change its own.

    Example:
        >>> def train(config, data):
        ...     return {"loss": abs(config["x"] - sum(data))}
        >>> trainable = zmesh.tune.with_parameters(train, data=[1, 2, 3])
        >>> zmesh.tune.minimize(trainable, {"x": 6}).best.metrics["loss"]
        0
    """
    made = trainable_of(trainable)
    refs = {name: value if isinstance(value, ObjectRef) else api.put(value) for name, value in parameters.items()}
    return replace(made, parameters=made.parameters | refs)


def with_resources(trainable: Any, resources: Any) -> Prepared:
    """Say what each trial needs; by default one CPU.

    Args:
        trainable: a function.
        resources: `{"cpu": 2, "gpu": 0.5, "memory": bytes}`, and names of custom resources. Or a PlacementGroupFactory,
            if the trial makes tasks or actors that need resources of their own. Or a function that takes the config and
            returns one of these: then each trial has a process of its own.

    Raises:
        ConfigError: an amount is no number of at least 0.

    Example:
        >>> trainable = zmesh.tune.with_resources(lambda config: config["x"], {"cpu": 2})
    """
    return replace(trainable_of(trainable), resources=resources_of(resources))


def call(trial: Running, function: Callable[..., Any], parameters: dict[str, Any]) -> None:
    """Run the function of a trial, and report what it yields and returns.

    After other reports, what it returns is added to the last of them, and may also be something else, such as a model.
    """
    returned = function(trial.given.config, **parameters)
    if isinstance(returned, GeneratorType):
        returned = _drain(trial, returned)
    before = {} if trial.last is None else trial.last[3]
    if returned is None or (before and not isinstance(returned, dict) and not _is_number(plain(returned))):
        return
    trial.report(before | _named(returned), last=True)


def _drain(trial: Running, values: "GeneratorType[Any, Any, Any]") -> Any:
    """Report what a generator yields, and return what it returns."""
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
        raise TuneError(f"a trial returns or yields a number, or a dict of metrics, not {value!r:.80}")
    return {RETURNED: number}


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


class Trainable:
    """Subclass it. `step` returns the metrics of a step; a trial ends when these have `done=True`, or by a limit.

    A classmethod `default_resource_request(config)` may return what a trial needs, as `with_resources` takes it.

    Attributes:
        config: that of the trial.
        training_iteration: how many steps have ended.

    Example:
        >>> class Counter(zmesh.tune.Trainable):
        ...     def setup(self, config):
        ...         self.count = config["start"]
        ...     def step(self):
        ...         self.count += 1
        ...         return {"count": self.count, "done": self.count == 5}
        >>> zmesh.tune.maximize(Counter, {"start": 2}, metric="count").best.metrics["count"]
        5
    """

    def __init__(self, config: dict[str, Any] | None = None, **parameters: Any) -> None:
        self.config = config or {}
        self.training_iteration = 0
        self.setup(self.config, **parameters)

    @property
    def iteration(self) -> int:
        """The same as `training_iteration`."""
        return self.training_iteration

    @property
    def trial_id(self) -> str | None:
        """The ID of the trial."""
        return get_context().get_trial_id()

    @property
    def trial_name(self) -> str | None:
        """The name of the trial."""
        return get_context().get_trial_name()

    @property
    def trial_resources(self) -> PlacementGroupFactory | None:
        """What is reserved for the trial."""
        return get_context().get_trial_resources()

    @property
    def logdir(self) -> str | None:
        """The path of the folder of the trial."""
        return get_context().get_trial_dir()

    def setup(self, config: dict[str, Any], **parameters: Any) -> None:
        """Prepare the first step. `parameters` are those of `with_parameters`."""

    def step(self) -> dict[str, Any]:
        """Do a step and return its metrics."""
        raise NotImplementedError(f"{type(self).__name__} needs a method step(), which returns metrics")

    def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any] | None:
        """Write the state into a directory, or return it as a dict."""
        raise NotImplementedError(f"{type(self).__name__} needs a method save_checkpoint(checkpoint_dir)")

    def load_checkpoint(self, checkpoint: Any) -> None:
        """Take over a state: the path of the directory, or the dict."""
        raise NotImplementedError(f"{type(self).__name__} needs a method load_checkpoint(checkpoint)")

    def cleanup(self) -> None:
        """Free what `setup` took; called at the end of the trial."""


def function_of(cls: type[Trainable], config: CheckpointConfig, pauses: bool) -> Callable[..., None]:
    """Return a function that runs the steps of a class, and saves its state as often as the config says.

    Args:
        cls: the class.
        config: how often that is.
        pauses: whether trials may have to go on later: then the state is saved when that is decided, too.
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
                is_wanted = bool(config.checkpoint_at_end)  # amid a step, the state may be of no use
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
    """Give a checkpoint of an object for the time of a block."""
    with scratch.folder() as path:
        state = one.save_checkpoint(path)
        made = Checkpoint.from_dict(state) if isinstance(state, dict) else Checkpoint.from_directory(path)
        made.set_metadata({"training_iteration": one.training_iteration, "is_dict": isinstance(state, dict)})
        yield made


def _load(one: Trainable, checkpoint: Checkpoint) -> None:
    facts = checkpoint.get_metadata()
    one.load_checkpoint(checkpoint.to_dict() if facts["is_dict"] else checkpoint.path)
    one.training_iteration = facts["training_iteration"]
