"""What a trial needs, and the actor that has it: CPUs, GPUs, or a placement group for the trial and its tasks."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.util.placement_group import PlacementGroup, placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

NAMES = {"cpu": "num_cpus", "num_cpus": "num_cpus", "gpu": "num_gpus", "num_gpus": "num_gpus", "memory": "memory"}


class PlacementGroupFactory:
    """Resources for a trial and the tasks and actors that it makes, reserved together.

    Args:
        bundles: `[{"CPU": 1}, {"CPU": 2}]`: the first is of the trial itself and may be empty, the others are of its
            tasks and actors, which run there without saying so.
        strategy: "PACK", "SPREAD", "STRICT_PACK" or "STRICT_SPREAD", as for `zmesh.util.placement_group`.

    Example:
        >>> resources = zmesh.tune.PlacementGroupFactory([{"CPU": 1}, {"CPU": 1}])
        >>> trainable = zmesh.tune.with_resources(lambda config: config["x"], resources)
    """

    def __init__(self, bundles: Sequence[Mapping[str, float]], strategy: str = "PACK") -> None:
        if isinstance(bundles, Mapping) or not bundles or not any(any(one.values()) for one in bundles):
            raise ConfigError(f'bundles must be a list such as [{{"CPU": 1}}, {{"CPU": 1}}], not {bundles!r}')
        self.bundles = [dict(one) for one in bundles]
        self.strategy = strategy

    @property
    def required_resources(self) -> dict[str, float]:
        """The sum of all bundles."""
        names = dict.fromkeys(name for one in self.bundles for name in one)
        return {name: sum(one.get(name, 0) for one in self.bundles) for name in names}

    @property
    def head_cpus(self) -> float:
        """The CPUs of the first bundle."""
        return self.bundles[0].get("CPU", 0)


Resources = dict[str, Any] | PlacementGroupFactory | Callable[[dict[str, Any]], Any]


def resources_of(given: Any) -> Resources:
    """Return resources as a user may give them: a dict as options of an actor, all else as it is.

    Raises:
        ConfigError: they are none, or an amount is no number of at least 0.
    """
    if isinstance(given, PlacementGroupFactory) or callable(given):
        return given  # type: ignore[no-any-return]
    if not isinstance(given, Mapping):
        raise ConfigError(f'resources must be a dict such as {{"cpu": 2, "gpu": 1}}, not {given!r}')
    options: dict[str, Any] = {"num_cpus": 0}
    custom: dict[str, float] = dict(given.get("custom_resources") or given.get("custom") or {})
    for name, amount in given.items():
        if name in ("custom", "custom_resources"):
            continue
        if isinstance(amount, bool) or not isinstance(amount, int | float) or amount < 0:
            raise ConfigError(f"{name} must be a number of at least 0, not {amount!r}")
        if name.lower().removeprefix("num_") in ("cpus", "gpus") and name.lower() not in NAMES:
            raise ConfigError(f"the resources have {name!r}: did you mean {name[-4:-1].lower()!r}?")
        if name.lower() in NAMES:
            options[NAMES[name.lower()]] = amount
        else:
            custom[name] = amount
    if custom:
        options["resources"] = custom
    return options


def amounts(resources: Resources) -> dict[str, float]:
    """Return {resource: amount} of all that a trial books; {} if that depends on its config."""
    if isinstance(resources, PlacementGroupFactory):
        return resources.required_resources
    if not isinstance(resources, dict):
        return {}
    names = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}
    booked: dict[str, float] = {names[key]: amount for key, amount in resources.items() if key in names}
    booked.update(resources.get("resources", {}))
    return booked


def start(actor: Any, resources: Resources, arguments: tuple[Any, ...]) -> tuple[Any, PlacementGroup | None]:
    """Return an actor that has these resources, and the placement group in which it is, if there is one.

    Args:
        actor: the class, as `zmesh.remote` returns it.
        resources: beyond those that the class has.
        arguments: of its `__init__`.

    Raises:
        ConfigError: the resources depend on a config.
    """
    if callable(resources):
        raise ConfigError(f"a function of the config must return resources, not {resources!r}")
    if isinstance(resources, dict):
        return (actor.options(**resources) if resources else actor).remote(*arguments), None
    group = placement_group([one for one in resources.bundles if any(one.values())], resources.strategy)
    own = resources.bundles[0]
    place = PlacementGroupSchedulingStrategy(group, 0 if any(own.values()) else -1, True)
    options = resources_of(own)
    assert isinstance(options, dict)
    return actor.options(**options, scheduling_strategy=place).remote(*arguments), group
