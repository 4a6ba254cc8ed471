"""Placement groups: resources for several tasks or actors, reserved atomically on one or more nodes.

`zmesh.util` always imports this module, also for a pool that needs no mesh, so the session is imported only on use.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._api import functions as api
from zmesh._options import labels
from zmesh._options.limits import is_address_resource, is_amount, is_text
from zmesh._wire.constraints import NODE, UNIT, is_constraint
from zmesh.exceptions import (
    ConfigError,
    PlacementGroupUnschedulableError,
    TaskPlacementGroupRemovedError,
)

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BUNDLES_MAX = 10_000
NODE_ID_BYTES = 8  # the ID of a group begins with the ID of the node that first coordinated it


class PlacementGroup:
    """A handle to a placement group. Thread-safe.

    It can be pickled, compared, hashed and passed to tasks. Programs in the same mesh may use each other's groups.

    Attributes:
        id: The group's ID, 16 bytes. `placement_group_table` shows it as `id.hex()`.
        bundle_specs: The resources of each bundle as `{name: amount}`, without zero amounts.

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
        """Return an ObjectRef that becomes ready when all bundles are reserved. Its value is this group.

        `get` raises PlacementGroupUnschedulableError for it after one second if the mesh's nodes can never provide the
        bundles, and TaskPlacementGroupRemovedError if the group was removed.
        """
        return api.auto_init().groups.ready(self.id, self)

    def wait(self, timeout_seconds: float = 30) -> bool:
        """Wait up to `timeout_seconds` for all bundles to be reserved, and return whether they are."""
        ref = self.ready()
        if not api.wait([ref], timeout=timeout_seconds)[0]:
            return False
        try:
            api.get(ref)
        except PlacementGroupUnschedulableError, TaskPlacementGroupRemovedError:
            return False
        return True

    def _strategy(self, bundle_index: int, captures: bool | None) -> Any:
        """Return the scheduling strategy that is equivalent to the option `placement_group=`."""
        from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        return PlacementGroupSchedulingStrategy(self, bundle_index, captures)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PlacementGroup) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __reduce__(self) -> tuple[Any, ...]:
        return PlacementGroup, (self.id, self.bundle_specs)

    def __repr__(self) -> str:
        return f"PlacementGroup({self.id.hex()}, {self.bundle_specs})"


def placement_group(
    bundles: Sequence[Mapping[str, float]],
    strategy: str = "PACK",
    name: str = "",
    lifetime: str | None = None,
    *,
    bundle_label_selector: Sequence[Mapping[str, str]] | None = None,
) -> PlacementGroup:
    """Reserve a set of resource bundles atomically: all of them or none. Does not wait for the reservation.

    The group is removed by `remove_placement_group`, or, unless it is detached, when the program ends.

    Args:
        bundles: A list of 1 to 10,000 dicts `{name: amount}`, such as `[{"CPU": 1, "GPU": 1}] * 4`. Each bundle needs
            at least one positive amount, and is reserved on a single node.
        strategy: "PACK" uses as few nodes as possible, and "SPREAD" as many as possible. "STRICT_PACK" requires all
            bundles to be on one node, and "STRICT_SPREAD" requires a different node for each.
        name: A name for `get_placement_group`. It must be unique in the mesh.
        lifetime: "detached" makes the group outlive the program and its node.
        bundle_label_selector: For each bundle, the labels that its node must have, as in the option `label_selector`.

    Raises:
        ConfigError: An argument is invalid, or the name is already in use.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}])
        >>> group.wait(10)
        True
        >>> zmesh.util.remove_placement_group(group)
    """
    specs = validate_bundles(bundles, strategy)
    if not is_text(name):
        raise ConfigError(f"name must be a string that can be encoded as UTF-8; got {name!r}")
    if lifetime not in (None, "detached"):
        raise ConfigError(f"lifetime must be None or 'detached'; got {lifetime!r}")
    selectors = bundle_label_selector or [{}] * len(specs)
    if not isinstance(selectors, list | tuple) or len(selectors) != len(specs):
        raise ConfigError(f"bundle_label_selector must be a list with one dict for each bundle; got {selectors!r:.200}")
    constraints = [dict.fromkeys(labels.constraints(selector), 1) for selector in selectors]
    shapes = [shape | constraint for shape, constraint in zip(_shapes(specs), constraints, strict=True)]
    group_id = api.auto_init().groups.create(name, strategy, shapes, detached=lifetime == "detached")
    return PlacementGroup(group_id, specs)


def create_owned_group(
    bundles: Sequence[Mapping[str, float]], strategy: str, *, is_here: bool = False
) -> PlacementGroup:
    """Create a group that is removed when this process exits, if not before. For libraries; see `placement_group`.

    Args:
        is_here: Whether bundle 0 must be on this process's node.
    """
    specs = validate_bundles(bundles, strategy)
    shapes = _shapes(specs)
    if is_here:
        from zmesh import runtime_context

        shapes[0][f"{NODE}{runtime_context.get_runtime_context().get_node_id()}"] = 1
    return PlacementGroup(api.auto_init().groups.create("", strategy, shapes, own=True), specs)


def validate_bundles(bundles: Any, strategy: Any) -> list[dict[str, float]]:
    """Validate bundles and a strategy, and return the bundles without zero amounts.

    Raises:
        ConfigError: The bundles or the strategy are invalid.
    """
    if strategy not in STRATEGIES:
        raise ConfigError(f"strategy must be one of {', '.join(STRATEGIES)}; got {strategy!r}")
    if not isinstance(bundles, list | tuple) or not 0 < len(bundles) <= BUNDLES_MAX:
        raise ConfigError(f"bundles must be a list of 1 to {BUNDLES_MAX:,} dicts of resources; got {bundles!r:.200}")
    return [_validate_bundle(index, bundle) for index, bundle in enumerate(bundles)]


def _shapes(specs: list[dict[str, float]]) -> list[dict[str, int]]:
    from zmesh._api.cluster import resolve_addresses

    return resolve_addresses([{name: max(1, round(amount * UNIT)) for name, amount in spec.items()} for spec in specs])


def _validate_bundle(index: int, bundle: Any) -> dict[str, float]:
    """Validate a bundle and return it without zero amounts."""
    if not isinstance(bundle, Mapping) or not bundle:
        raise ConfigError(f'bundle {index} must be a dict such as {{"CPU": 1}}; got {bundle!r}')
    for name, amount in bundle.items():
        if not is_text(name) or not is_amount(amount):
            raise ConfigError(f"bundle {index} must map names to non-negative numbers; got {name!r}: {amount!r}")
        if "@" in name or name == "bundle" or (is_constraint(name) and not is_address_resource(name)):
            raise ConfigError(f"{name!r} in bundle {index} is a reserved resource name; choose another")
        if name == "GPU" and amount > 1 and amount != int(amount):
            raise ConfigError(f"GPU must be an integer if it is greater than 1; got {amount!r} in bundle {index}")
    spec = {name: amount for name, amount in bundle.items() if amount}
    if not spec:
        raise ConfigError(f"bundle {index} is empty: at least one amount must be positive")
    return spec


def remove_placement_group(placement_group: PlacementGroup) -> None:
    """Release a group's resources and kill its tasks and actors. A second call does nothing.

    The refs of those tasks raise TaskPlacementGroupRemovedError, and those of actor calls raise
    ActorPlacementGroupRemovedError.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}])
        >>> zmesh.util.remove_placement_group(group)
    """
    _check_group(placement_group)
    api.auto_init().groups.remove(placement_group.id)


def _check_group(group: Any) -> None:
    if not isinstance(group, PlacementGroup):
        raise ConfigError(f"expected a PlacementGroup, as returned by placement_group(); got {group!r}")


def get_placement_group(placement_group_name: str) -> PlacementGroup:
    """Return the group with this name, whichever program in the mesh created it.

    Raises:
        ConfigError: No group has this name.

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}], name="training")
        >>> zmesh.util.get_placement_group("training") == group
        True
    """
    if not is_text(placement_group_name) or not placement_group_name:
        raise ConfigError(f"a placement group name must be a non-empty string; got {placement_group_name!r}")
    id_and_bundles = api.auto_init().groups.find(placement_group_name)
    if id_and_bundles is None:
        raise ConfigError(
            f"there is no placement group named {placement_group_name!r}: it has not been created yet, has been "
            "removed, or ended with its program. zmesh.util.placement_group_table() lists all groups"
        )
    return PlacementGroup(*id_and_bundles)


def placement_group_table(placement_group: PlacementGroup | None = None) -> dict[str, Any]:
    """Return a dict that describes one group or, without an argument, `{ID: dict}` for all groups.

    The full table includes the last 100 removed groups of each node. Each dict has the keys `placement_group_id`,
    `name`, `strategy`, `state` ("PENDING", "CREATED", "RESCHEDULING", "INFEASIBLE" or "REMOVED"), `why`, `bundles`
    (`{index: {name: amount}}`) and `bundles_to_node_id` (`{index: node ID}`, with "" for a bundle that has no node).

    Example:
        >>> group = zmesh.util.placement_group([{"CPU": 1}], name="training")
        >>> zmesh.util.placement_group_table(group)["name"]
        'training'
    """
    if placement_group is not None:
        _check_group(placement_group)
    session = api.auto_init()
    coordinator = "" if placement_group is None else session.groups.coordinator(placement_group.id).hex()
    local_status = session.status()
    alive = [
        member["node"] for member in local_status.get("members", ()) if member["state"] in ("alive", "suspect")
    ] or [local_status["node"]]
    if placement_group is not None:
        alive = [node for node in alive if node == coordinator]
    tables: dict[str, Any] = {}
    for node in alive:
        status = local_status if node == local_status["node"] else session.status(node=node)
        for group, row in status.get("placement_groups", {}).items():
            if group not in tables or row["state"] != "REMOVED":  # a former coordinator may list it too
                tables[group] = row
    if placement_group is None:
        return tables
    specs = dict(enumerate(placement_group.bundle_specs))
    unknown_group = {
        "placement_group_id": placement_group.id.hex(),
        "name": "",
        "strategy": "",
        "state": "REMOVED",
        "why": "no node knows of it",
        "bundles": specs,
        "bundles_to_node_id": dict.fromkeys(specs, ""),
    }
    table: dict[str, Any] = tables.get(placement_group.id.hex(), unknown_group)
    return table


def get_current_placement_group() -> PlacementGroup | None:
    """Return the current task's placement group, or None in a driver or in a task without one.

    Example:
        >>> zmesh.util.get_current_placement_group() is None
        True
    """
    from zmesh import runtime_context

    group = runtime_context.current_group()
    return (
        None
        if group is None
        else PlacementGroup(bytes.fromhex(group["id"]), [dict(bundle) for bundle in group["bundles"]])
    )
