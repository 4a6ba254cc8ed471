"""Values for `scheduling_strategy=`, which place a task on a node, on nodes with labels, or in a placement group."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from zmesh._base.validation import is_integer
from zmesh._options import labels as label_selectors
from zmesh._options import tasks as options
from zmesh._wire.constraints import LABEL, NODE
from zmesh.exceptions import ConfigError
from zmesh.util.placement_group import PlacementGroup


@dataclass(frozen=True)
class NodeAffinitySchedulingStrategy:
    """Run on a specific node.

    Args:
        node_id: The node's ID in hexadecimal, as in `zmesh.nodes()[0]["NodeID"]` or `zmesh.status()["node"]`.
        soft: Run on another node if this one is not in the mesh.

    Raises:
        ConfigError: `node_id` is not a non-empty string.
    """

    node_id: str
    soft: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.node_id, str) or not self.node_id:
            raise ConfigError(f"node_id must be the hexadecimal ID of a node; got {self.node_id!r}")

    def hard_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node must satisfy."""
        return () if self.soft else (f"{NODE}{self.node_id}",)

    def soft_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node should satisfy, if such a node exists."""
        return (f"{NODE}{self.node_id}",) if self.soft else ()


class In:
    """A label condition: the label has one of these values."""

    def __init__(self, *values: str) -> None:
        self.values = values

    def constraint(self, key: str) -> str:
        """Return the scheduling constraint that applies this condition to the label `key`."""
        return label_selectors.any_of(key, self.values)


class NotIn:
    """A label condition: the label is missing or has none of these values."""

    def __init__(self, *values: str) -> None:
        self.values = values

    def constraint(self, key: str) -> str:
        """Return the scheduling constraint that applies this condition to the label `key`."""
        return label_selectors.none_of(key, self.values)


class Exists:
    """A label condition: the node has the label, with any value."""

    def constraint(self, key: str) -> str:
        """Return the scheduling constraint that applies this condition to the label `key`."""
        return f"{LABEL}{key}"


class DoesNotExist:
    """A label condition: the node does not have the label."""

    def constraint(self, key: str) -> str:
        """Return the scheduling constraint that applies this condition to the label `key`."""
        return label_selectors.absent(key)


_Condition = In | NotIn | Exists | DoesNotExist | str


@dataclass(frozen=True)
class NodeLabelSchedulingStrategy:
    """Run on a node with certain labels, which are set with `zmesh up --label KEY=VALUE`.

    A condition is `In(*values)`, `NotIn(*values)`, `Exists()`, `DoesNotExist()` or a plain value. Values must not
    contain commas, and keys must not contain "=", "!" or ",".

    Args:
        hard: Conditions that the node must satisfy, as `{key: condition}`.
        soft: Further conditions that the node should satisfy, if such a node exists.

    Raises:
        ConfigError: A key or condition is invalid.
    """

    hard: Mapping[str, _Condition] = field(default_factory=dict)
    soft: Mapping[str, _Condition] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for conditions in (self.hard, self.soft):
            if not isinstance(conditions, Mapping) or not all(
                isinstance(condition, _Condition) for condition in conditions.values()
            ):
                raise ConfigError(f'hard= and soft= must be dicts such as {{"zone": In("a", "b")}}; got {conditions!r}')
            _constraints(conditions)

    def __hash__(self) -> int:
        return hash((tuple(sorted(self.hard_constraints())), tuple(sorted(self.soft_constraints()))))

    def hard_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node must satisfy."""
        return _constraints(self.hard)

    def soft_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node should satisfy, if such a node exists."""
        return _constraints(self.soft)


@dataclass(frozen=True)
class PlacementGroupSchedulingStrategy:
    """Run in a bundle of a placement group. `.options()` raises ConfigError if the task does not fit in the bundle.

    Args:
        placement_group: The group. None runs the task outside any group, even if the submitting task is in one.
        placement_group_bundle_index: The index of the bundle, or -1 for any bundle with free capacity.
        placement_group_capture_child_tasks: Also run the tasks and actors that this task submits in the group, unless
            they have their own `scheduling_strategy` or `label_selector`.

    Raises:
        ConfigError: `placement_group` is not a PlacementGroup, or has no bundle with this index.
    """

    placement_group: PlacementGroup | None
    placement_group_bundle_index: int = -1
    placement_group_capture_child_tasks: bool | None = False

    def __post_init__(self) -> None:
        group, index = self.placement_group, self.placement_group_bundle_index
        if group is not None and not isinstance(group, PlacementGroup):
            raise ConfigError(f"placement_group must be a PlacementGroup or None; got {group!r}")
        count = group.bundle_count if group is not None else 0
        if not is_integer(index, -1, max(0, count - 1)):
            raise ConfigError(
                f"placement_group_bundle_index must be between 0 and {count - 1}, or -1 for any bundle; got {index!r}"
            )

    @property
    def group(self) -> dict[str, Any] | None:
        """The group as {"id", "bundles", "capture"}, which is sent with the task, or None."""
        group = self.placement_group
        if group is None:
            return None
        capture = bool(self.placement_group_capture_child_tasks)
        return {"id": group.id.hex(), "bundles": group.bundle_specs, "capture": capture}

    def within(self, plain: dict[str, int]) -> dict[str, int]:
        """Return a task's resources under their names in the bundle.

        Raises:
            ConfigError: The task needs more than the bundle has.
        """
        group = self.placement_group
        if group is None:
            return plain
        return options.in_bundle(plain, group.id.hex(), group.bundle_specs, self.placement_group_bundle_index)

    def hard_constraints(self) -> tuple[str, ...]:
        """Return no constraints, because only the bundle's node has the bundle's resources."""
        return ()

    def soft_constraints(self) -> tuple[str, ...]:
        """Return no constraints, because the bundle determines the node."""
        return ()


def _constraints(conditions: Mapping[str, _Condition]) -> tuple[str, ...]:
    return tuple(
        (In(condition) if isinstance(condition, str) else condition).constraint(key)
        for key, condition in conditions.items()
    )
