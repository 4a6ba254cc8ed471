"""Trainables: the functions and classes that are tuned, with their shared parameters and resource requests."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from zmesh._api import functions as api
from zmesh._base.functions import signature_of
from zmesh._base.ray_variants import has_ray_variant
from zmesh._runs.settings import RunConfig
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError
from zmesh.tune._execution.resources import PlacementGroupFactory, Resources, normalize_resources
from zmesh.tune.reporting import get_context

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Protocol

    class Trainer(Protocol):
        """An object such as a `TorchTrainer`."""

        def as_trainable(self) -> "TrainableSpec":
            """Return the trainable that runs the trainer."""
            ...

    type TrainableLike = "Callable[[Any], object] | type[Trainable] | Trainer | str"
    FixedResources = Mapping[str, float | Mapping[str, float]] | PlacementGroupFactory
    ResourceRequest = FixedResources | Callable[[dict[str, Any]], FixedResources]

DEFAULT_METRIC = "_metric"  # the metric name for a bare number that a function returns

_registered: dict[str, Any] = {}  # {name: trainable}


@dataclass(frozen=True)
class TrainableSpec:
    """A trainable together with the settings from `with_parameters` and `with_resources`.

    Attributes:
        function: The function or `Trainable` class. It receives the config.
        parameters: {name: ref} for its extra keyword arguments.
        resources: The options of the trial's actor, such as `{"num_cpus": 2}`, or another form that `with_resources`
            accepts.
        run_config: The RunConfig to use if the Tuner is not given one.
        keys: The keys allowed in the config, or () for any.
        needs: {resource: amount} for a trial and the processes it starts, used to compute how many trials fit. If
            empty, `resources` is used.
        classes: Classes that configs may contain. Their packages are preloaded once per host.
        origin: The user's code and data, if `function` is zmesh's wrapper of them. A resumed search compares them.
    """

    function: Callable[..., Any]
    parameters: dict[str, ObjectRef[Any]] = field(default_factory=dict)
    resources: Resources = field(default_factory=lambda: {"num_cpus": 1})
    run_config: RunConfig | None = None
    keys: tuple[str, ...] = ()
    needs: dict[str, float] = field(default_factory=dict)
    classes: tuple[type, ...] = ()
    origin: Any = None

    @property
    def __name__(self) -> str:
        named = self.function.func if isinstance(self.function, partial) else self.function
        return str(getattr(named, "__name__", type(named).__name__)).strip("<>")  # "<lambda>" is a poor directory name

    def __call__(self, config: dict[str, Any]) -> Any:
        """Call the function directly, outside an experiment."""
        return self.function(config, **{name: api.get(ref) for name, ref in self.parameters.items()})


def to_trainable_spec(function: Any) -> TrainableSpec:
    """Convert a function, class, trainer or registered name to a `TrainableSpec`.

    Raises:
        ConfigError: The name is not registered, or the class is not a `Trainable`.
        TypeError: The value is not callable.
    """
    if isinstance(function, str):
        if function not in _registered:
            raise ConfigError(f"unknown trainable {function!r}. Register it with register_trainable({function!r}, f)")
        function = _registered[function]
    if hasattr(function, "as_trainable") and not isinstance(function, type):  # a trainer
        function = function.as_trainable()
    if isinstance(function, TrainableSpec):
        return function
    if isinstance(function, type) and not issubclass(function, Trainable):
        raise ConfigError(f"the class {function.__name__} must be a subclass of tune.Trainable")
    if isinstance(function, type) and hasattr(function, "default_resource_request"):
        return TrainableSpec(function, resources=function.default_resource_request)
    if not callable(function):
        raise TypeError(f"the trainable must be a function that takes a config; got {function!r}")
    return TrainableSpec(function)


def check_call(prepared: TrainableSpec) -> None:
    """Check that the function, or the class's `setup`, accepts a config and the extra parameters.

    Raises:
        TypeError: The signature does not match.
    """
    function, parameters = prepared.function, prepared.parameters
    is_class = isinstance(function, type) and issubclass(function, Trainable)
    try:
        signature = signature_of(function.setup if is_class else function)  # type: ignore[attr-defined]
    except ValueError:  # some built-in functions have no signature
        return
    try:
        signature.bind(*([None] if is_class else []), {}, **parameters)
    except TypeError as error:
        keywords = "".join(f", {name}=" for name in parameters)
        raise TypeError(
            f"{prepared.__name__} must take one argument, the trial's config, plus any from with_parameters; it "
            f"cannot be called with (config{keywords}): {error}"
        ) from None


def register_trainable(name: str, trainable: "TrainableLike") -> None:
    """Register a trainable under a name that `Tuner` and `run` accept in this process.

    Example:
        >>> zmesh.tune.register_trainable("identity", lambda config: config["x"])
        >>> zmesh.tune.minimize("identity", {"x": 3}).best.metrics["_metric"]
        3
    """
    _registered[name] = to_trainable_spec(trainable)


def with_parameters(trainable: "Callable[..., object] | TrainableLike", **parameters: object) -> TrainableSpec:
    """Pass large values to every trial as keyword arguments. They are stored once, and each trial gets its own copy.

    Example:
        >>> def train(config, data):
        ...     return {"loss": abs(config["x"] - sum(data))}
        >>> trainable = zmesh.tune.with_parameters(train, data=[1, 2, 3])
        >>> zmesh.tune.minimize(trainable, {"x": 6}).best.metrics["loss"]
        0
    """
    spec = to_trainable_spec(trainable)
    refs = {name: value if isinstance(value, ObjectRef) else api.put(value) for name, value in parameters.items()}
    return replace(spec, parameters=spec.parameters | refs)


def with_resources(trainable: "Callable[..., object] | TrainableLike", resources: "ResourceRequest") -> TrainableSpec:
    """Set the resources that each trial reserves. Without this, a trial reserves one CPU.

    Args:
        trainable: A function or `Trainable` class.
        resources: A dict such as `{"cpu": 2, "gpu": 0.5, "memory": bytes}`, which may include custom resources. Use a
            `PlacementGroupFactory` if the trial creates tasks or actors that need their own resources. Also accepts a
            function that takes the config and returns either; each trial then runs in a new process.

    Raises:
        ConfigError: An amount is not a non-negative number.

    Example:
        >>> trainable = zmesh.tune.with_resources(lambda config: config["x"], {"cpu": 2})
    """
    return replace(to_trainable_spec(trainable), resources=normalize_resources(resources))


class Trainable:
    """Base class for class-based trainables.

    Implement `step` to return the metrics of one iteration. The trial finishes when the metrics contain `done=True` or
    a stopping condition is met. To request resources, define a classmethod `default_resource_request(config)` that
    returns a value accepted by `with_resources`.

    Attributes:
        config: The trial's config.
        training_iteration: The number of completed steps.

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
        """An alias of `training_iteration`."""
        return self.training_iteration

    @property
    @has_ray_variant
    def trial_id(self) -> str | None:
        """The ID of the trial."""
        return get_context().get_trial_id()

    @property
    @has_ray_variant
    def trial_name(self) -> str | None:
        """The name of the trial."""
        return get_context().get_trial_name()

    @property
    def trial_resources(self) -> PlacementGroupFactory | None:
        """The resources reserved for the trial."""
        return get_context().get_trial_resources()

    @property
    def logdir(self) -> str | None:
        """The trial directory."""
        return get_context().get_trial_dir()

    # With `*_`, type checkers accept an override that takes any parameters after `config`, or none.
    def setup(self, config: dict[str, Any], *_: Any, **parameters: Any) -> None:
        """Initialize the trainable before the first step. `parameters` come from `with_parameters`."""

    def step(self) -> dict[str, Any]:
        """Run one training iteration and return its metrics."""
        raise NotImplementedError(f"{type(self).__name__} must implement step(), which returns a dict of metrics")

    def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any] | None:
        """Save the state by writing files to `checkpoint_dir` or by returning a dict."""
        raise NotImplementedError(f"{type(self).__name__} must implement save_checkpoint(checkpoint_dir)")

    def load_checkpoint(self, checkpoint: Any) -> None:
        """Restore the state from the directory path or the dict that `save_checkpoint` produced."""
        raise NotImplementedError(f"{type(self).__name__} must implement load_checkpoint(checkpoint)")

    def cleanup(self) -> None:
        """Release the resources acquired in `setup`. Called when the trial ends."""
