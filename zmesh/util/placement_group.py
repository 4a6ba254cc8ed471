"""Placement groups: resources for several tasks, reserved together on one node or several."""

from collections.abc import Sequence
from typing import Any

from zmesh import api, runtime_context
from zmesh.exceptions import (
    ConfigError,
    PlacementGroupUnschedulableError,
    TaskPlacementGroupRemovedError,
)
from zmesh.options.limits import is_amount, is_text
from zmesh.wire.constraints import NODE, UNIT, is_constraint

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BUNDLES_MAX = 10_000
NODE_ID_BYTES = 8  # the ID of a group begins with the ID of the node that coordinates it


class PlacementGroup:
    """A handle of a placement group; it may be passed to tasks. Any thread.

    Attributes:
        id: 16 bytes; `placement_group_table` has them as `id.hex()`.
        bundle_specs: the resources of each bundle, {name: amount}.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}])
        >>> zmesh.get(group.ready()) == group
        True
        >>> group.bundle_count
        1
    """

    def __init__(self, id: bytes, bundle_specs: list[dict[str, float]]) -> None:  # noqa: A002  # Ray's name
        self.id = id
        self.bundle_specs = bundle_specs

    @property
    def bundle_count(self) -> int:
        """The number of bundles."""
        return len(self.bundle_specs)

    def ready(self) -> Any:
        """Return an ObjectRef that is ready when all bundles are reserved. Its value is this group.

        `get` of it raises PlacementGroupUnschedulableError if the nodes of the mesh can never provide the bundles, and
        TaskPlacementGroupRemovedError if the group was removed.
        """
        return api.auto_init().groups.ready(self.id, self)

    def wait(self, timeout_seconds: float = 30) -> bool:
        """Wait until all bundles are reserved, for `timeout_seconds` at most. Return whether they are."""
        ref = self.ready()
        if not api.wait([ref], timeout=timeout_seconds)[0]:
            return False
        try:
            api.get(ref)
        except (PlacementGroupUnschedulableError, TaskPlacementGroupRemovedError):
            return False
        return True

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PlacementGroup) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __reduce__(self) -> tuple[Any, ...]:
        return PlacementGroup, (self.id, self.bundle_specs)

    def __repr__(self) -> str:
        return f"PlacementGroup({self.id.hex()}, {self.bundle_specs})"


def placement_group(
    bundles: Sequence[dict[str, float]], strategy: str = "PACK", name: str = "", lifetime: str | None = None
) -> PlacementGroup:
    """Reserve resources for several tasks together: all bundles or none. Does not wait until they are reserved.

    The group ends when `remove_placement_group` is called, when its node ends, or when the program ends, unless it is
    detached.

    Args:
        bundles: the resources of each bundle, e.g. `[{"CPU": 1, "GPU": 1}] * 4`. Each bundle is reserved on one node.
        strategy: "PACK": on as few nodes as possible; "SPREAD": on as many as possible; "STRICT_PACK": all on one
            node, else not at all; "STRICT_SPREAD": each on a node of its own, else not at all.
        name: for `get_placement_group`; no two groups of the mesh have the same.
        lifetime: "detached": the group outlives the program.

    Raises:
        ConfigError: an argument is invalid, or the name is taken.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}])
        >>> group.wait(10)
        True
        >>> zmesh.util.remove_placement_group(group)
    """
    specs = checked_bundles(bundles, strategy)
    if not is_text(name):
        raise ConfigError(f"name must be a string that can be encoded as UTF-8, not {name!r}")
    if lifetime not in (None, "detached"):
        raise ConfigError(f"lifetime must be None or 'detached', not {lifetime!r}")
    made = api.auto_init().groups.create(name, strategy, _shapes(specs), detached=lifetime == "detached")
    return PlacementGroup(made, specs)


def own_group(bundles: Sequence[dict[str, float]], strategy: str, *, is_here: bool = False) -> PlacementGroup:
    """Make a group that ends with this process at the latest. It is for libraries; see `placement_group`.

    Args:
        is_here: whether bundle 0 must be on the node of this process.
    """
    specs = checked_bundles(bundles, strategy)
    shapes = _shapes(specs)
    if is_here:
        shapes[0][f"{NODE}{runtime_context.get_runtime_context().get_node_id()}"] = 1
    return PlacementGroup(api.auto_init().groups.create("", strategy, shapes, own=True), specs)


def checked_bundles(bundles: Any, strategy: Any) -> list[dict[str, float]]:
    """Return the bundles without amounts of 0.

    Raises:
        ConfigError: they or the strategy are invalid.
    """
    if strategy not in STRATEGIES:
        raise ConfigError(f"strategy must be one of {', '.join(STRATEGIES)}, not {strategy!r}")
    if not isinstance(bundles, list | tuple) or not 0 < len(bundles) <= BUNDLES_MAX:
        raise ConfigError(f"bundles must be a list of 1 to {BUNDLES_MAX:,} dicts of resources, not {bundles!r:.200}")
    return [_bundle(index, bundle) for index, bundle in enumerate(bundles)]


def _shapes(specs: list[dict[str, float]]) -> list[dict[str, int]]:
    return [{one: max(1, round(amount * UNIT)) for one, amount in spec.items()} for spec in specs]


def _bundle(index: int, bundle: Any) -> dict[str, float]:
    """Check a bundle and return it without amounts of 0."""
    if not isinstance(bundle, dict) or not bundle:
        raise ConfigError(f'bundle {index} must be a dict such as {{"CPU": 1}}, not {bundle!r}')
    for name, amount in bundle.items():
        if not is_text(name) or not is_amount(amount):
            raise ConfigError(f"bundle {index} must map names to numbers from 0, not {name!r} to {amount!r}")
        if "@" in name or name == "bundle" or is_constraint(name):
            raise ConfigError(f"{name!r} in bundle {index} cannot be the name of a resource: zmesh uses such names")
        if name == "GPU" and amount > 1 and amount != int(amount):
            raise ConfigError(f"GPU above 1 must be a whole number, not {amount!r} as in bundle {index}")
    spec = {name: amount for name, amount in bundle.items() if amount}
    if not spec:
        raise ConfigError(f"bundle {index} holds nothing: at least one amount must be above 0")
    return spec


def remove_placement_group(placement_group: PlacementGroup) -> None:
    """Give back the resources of a group. Its tasks and actors are killed; their refs raise an error.

    The error is TaskPlacementGroupRemovedError for tasks and ActorPlacementGroupRemovedError for calls of actors. A
    second call does nothing.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}])
        >>> zmesh.util.remove_placement_group(group)
    """
    _check(placement_group)
    api.auto_init().groups.remove(placement_group.id)


def _check(group: Any) -> None:
    if not isinstance(group, PlacementGroup):
        raise ConfigError(f"a PlacementGroup is needed, as placement_group() returns it, not {group!r}")


def get_placement_group(placement_group_name: str) -> PlacementGroup:
    """Return the group with this name, whichever program of the mesh made it.

    Raises:
        ConfigError: there is no group with this name.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}], name="training")
        >>> zmesh.util.get_placement_group("training") == group
        True
    """
    if not is_text(placement_group_name) or not placement_group_name:
        raise ConfigError(f"the name of a placement group must be a string, not {placement_group_name!r}")
    found = api.auto_init().groups.find(placement_group_name)
    if found is None:
        raise ConfigError(
            f"there is no placement group named {placement_group_name!r}: it was not made yet, was removed, or ended "
            "with its program. zmesh.util.placement_group_table() lists all groups"
        )
    return PlacementGroup(*found)


def placement_group_table(placement_group: PlacementGroup | None = None) -> dict[str, Any]:
    """Return a dict that describes one group, or {ID: dict} of all groups, including the last ones that were removed.

    The keys are placement_group_id, name, strategy, state ("PENDING", "CREATED", "RESCHEDULING", "INFEASIBLE",
    "REMOVED"), why, bundles ({index: {name: amount}}) and bundles_to_node_id ({index: ID, or "" if it has no node}).

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}], name="training")
        >>> zmesh.util.placement_group_table(group)["name"]
        'training'
    """
    if placement_group is not None:
        _check(placement_group)
    session = api.auto_init()
    here = session.status()
    living = [one["node"] for one in here.get("members", ()) if one["state"] in ("alive", "suspect")] or [here["node"]]
    if placement_group is not None:
        living = [node for node in living if node == placement_group.id[:NODE_ID_BYTES].hex()]
    tables: dict[str, Any] = {}
    for node in living:
        told = here if node == here["node"] else session.status(node=node)
        tables |= told.get("placement_groups", {})
    if placement_group is None:
        return tables
    specs = dict(enumerate(placement_group.bundle_specs))
    gone = {
        "placement_group_id": placement_group.id.hex(),
        "name": "",
        "strategy": "",
        "state": "REMOVED",
        "why": "no node knows of it",
        "bundles": specs,
        "bundles_to_node_id": dict.fromkeys(specs, ""),
    }
    found: dict[str, Any] = tables.get(placement_group.id.hex(), gone)
    return found


def get_current_placement_group() -> PlacementGroup | None:
    """Return the placement group of the running task; None in a driver, and for a task without one.

    Example:
        >>> zmesh.util.get_current_placement_group() is None
        True
    """
    group = runtime_context.current_group()
    return (
        None if group is None else PlacementGroup(bytes.fromhex(group["id"]), [dict(one) for one in group["bundles"]])
    )
