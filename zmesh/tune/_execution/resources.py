"""Trial resources (CPUs, GPUs or a placement group), and creation of the actor that holds them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zmesh._runs.types import PlacementStrategy
from zmesh.exceptions import ConfigError
from zmesh.util.placement_group import PlacementGroup, placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

# {lowercase resource name that users may write: actor option}
OPTION_NAMES = {
    "cpu": "num_cpus",
    "num_cpus": "num_cpus",
    "gpu": "num_gpus",
    "num_gpus": "num_gpus",
    "memory": "memory",
}


class PlacementGroupFactory:
    """Resources reserved together for a trial and for the tasks and actors that it creates.

    Args:
        bundles: Resource bundles, such as `[{"CPU": 1}, {"CPU": 2}]`. The first is for the trial itself and may be
            empty. The trial's tasks and actors are automatically scheduled in the others.
        strategy: "PACK", "SPREAD", "STRICT_PACK" or "STRICT_SPREAD". See `zmesh.util.placement_group`.

    Example:
        >>> resources = zmesh.tune.PlacementGroupFactory([{"CPU": 1}, {"CPU": 1}])
        >>> trainable = zmesh.tune.with_resources(lambda config: config["x"], resources)
    """

    def __init__(self, bundles: Sequence[Mapping[str, float]], strategy: PlacementStrategy = "PACK") -> None:
        if isinstance(bundles, Mapping) or not bundles or not any(any(bundle.values()) for bundle in bundles):
            raise ConfigError(f'bundles must be a list such as [{{"CPU": 1}}, {{"CPU": 1}}]; got {bundles!r}')
        self.bundles = [dict(bundle) for bundle in bundles]
        self.strategy = strategy

    @property
    def required_resources(self) -> dict[str, float]:
        """The total resources of all bundles."""
        names = dict.fromkeys(name for bundle in self.bundles for name in bundle)
        return {name: float(sum(bundle.get(name, 0) for bundle in self.bundles)) for name in names}

    @property
    def head_cpus(self) -> float:
        """The number of CPUs in the first bundle."""
        return self.bundles[0].get("CPU", 0)


Resources = dict[str, Any] | PlacementGroupFactory | Callable[[dict[str, Any]], Any]


def normalize_resources(request: Any) -> Resources:
    """Convert a resource dict to actor options. Return placement group factories and functions unchanged.

    Raises:
        ConfigError: The value has an unsupported type, or an amount is not a non-negative number.
    """
    if isinstance(request, PlacementGroupFactory) or callable(request):
        return request  # type: ignore[no-any-return]
    if not isinstance(request, Mapping):
        raise ConfigError(f'resources must be a dict such as {{"cpu": 2, "gpu": 1}}; got {request!r}')
    options: dict[str, Any] = {"num_cpus": 0}
    custom: dict[str, float] = dict(request.get("custom_resources") or request.get("custom") or {})
    for name, amount in request.items():
        if name in ("custom", "custom_resources"):
            continue
        if isinstance(amount, bool) or not isinstance(amount, int | float) or amount < 0:
            raise ConfigError(f"{name} must be a non-negative number; got {amount!r}")
        if name.lower().removeprefix("num_") in ("cpus", "gpus") and name.lower() not in OPTION_NAMES:
            raise ConfigError(f"invalid resource name {name!r}; did you mean {name[-4:-1].lower()!r}?")
        if name.lower() in OPTION_NAMES:
            options[OPTION_NAMES[name.lower()]] = amount
        else:
            custom[name] = amount
    if custom:
        options["resources"] = custom
    return options


def amounts(resources: Resources) -> dict[str, float]:
    """Return {resource: amount} for everything a trial reserves, or {} if that depends on its config."""
    if isinstance(resources, PlacementGroupFactory):
        return resources.required_resources
    if not isinstance(resources, dict):
        return {}
    names = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}
    reserved: dict[str, float] = {names[key]: amount for key, amount in resources.items() if key in names}
    reserved.update(resources.get("resources", {}))
    return reserved


def start(actor: Any, resources: Resources, arguments: tuple[Any, ...]) -> tuple[Any, PlacementGroup | None]:
    """Create an actor with the given resources. Return its handle and its placement group, if it has one.

    Args:
        actor: The actor class, as returned by `zmesh.remote`.
        resources: Resources in addition to those already set on the class.
        arguments: The constructor arguments.

    Raises:
        ConfigError: `resources` is still a function of the config.
    """
    if callable(resources):
        raise ConfigError(f"the resources function must return a dict or a PlacementGroupFactory; got {resources!r}")
    if isinstance(resources, dict):
        return (actor.options(**resources) if resources else actor).remote(*arguments), None
    group = placement_group([bundle for bundle in resources.bundles if any(bundle.values())], resources.strategy)
    head_bundle = resources.bundles[0]
    strategy = PlacementGroupSchedulingStrategy(group, 0 if any(head_bundle.values()) else -1, True)
    options = normalize_resources(head_bundle)
    assert isinstance(options, dict)
    return actor.options(**options, scheduling_strategy=strategy).remote(*arguments), group
