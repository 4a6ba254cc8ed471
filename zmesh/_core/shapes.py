"""Resource shapes: the amounts that a task or actor requests, and how placement group bundles are named in them."""

from typing import Any

from zmesh._wire.constraints import ENVIRONMENT, NODE, is_constraint, is_label
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import Shape

# Bundles: "CPU@<group>:<index>" is what one bundle holds, "CPU@<group>" what all bundles of the group on a node do.
BUNDLE = "bundle"  # what each task of a group books besides, so that one without resources runs there too
GROUP_ID_BYTES = 16  # NodeID of the coordinator, then 8 by chance


def environment_of(shape: Shape) -> str:
    """Return the constraint of the runtime environment that a shape is for, "" if none."""
    return next((name for name in shape if name.startswith(ENVIRONMENT)), "")


def host_of(shape: Shape) -> NodeID:
    """Return the one node that a shape is for, b"" if none."""
    for name in shape:
        if name.startswith(NODE):
            try:
                return bytes.fromhex(name.removeprefix(NODE))
            except ValueError:
                return b""
    return b""


def add_to(target: Shape, shape: Shape, times: int = 1) -> None:
    """Add the amounts of `shape` to `target`, any number of times."""
    for name, amount in shape.items():
        target[name] = target.get(name, 0) + times * amount


def without_environment(shape: Shape) -> Shape:
    """Return what of a shape nodes have to have: all but its runtime environment, without zeros."""
    return {name: amount for name, amount in shape.items() if amount and not name.startswith(ENVIRONMENT)}


def in_group(name: str) -> bool:
    """Whether the name in a shape is of a placement group."""
    return "@" in name and not is_constraint(name)  # a label may hold one


def group_of(shape: Shape) -> bytes:
    """Return the ID of the group that a shape is for, b"" if none."""
    for name in shape:
        if in_group(name):
            try:
                group = bytes.fromhex(name.partition("@")[2].partition(":")[0])
            except ValueError:
                return b""
            return group if len(group) == GROUP_ID_BYTES else b""
    return b""


def without_labels(shape: Shape) -> Shape:
    """Return what a bundle reserves. Its constraints on labels only guide the coordinator's choice of a node."""
    return {name: amount for name, amount in shape.items() if not (amount == 1 and is_label(str(name)))}


def is_bundle(shape: Any) -> bool:
    """Whether what came over the wire may be what a bundle holds: resources, and perhaps the name of its node."""
    return (
        isinstance(shape, dict)
        and bool(shape)
        and all(
            isinstance(name, str)
            and not in_group(name)
            and (not is_constraint(name) or name.startswith(NODE))
            and type(amount) is int
            and amount > 0
            for name, amount in shape.items()
        )
    )


def outside_group(shape: Shape) -> Shape:
    """Return a shape under the names that it would have without its group."""
    bases = {name.partition("@")[0] if in_group(name) else name: amount for name, amount in shape.items()}
    return {base: amount for base, amount in bases.items() if base != BUNDLE}


def bundle_names(group: bytes, index: int, base: str) -> tuple[str, str]:
    """Return the names of a resource in one bundle, and in any of the group."""
    return f"{base}@{group.hex()}:{index}", f"{base}@{group.hex()}"


ShapeKey = tuple[tuple[str, int], ...]


def shape_key(shape: Shape) -> ShapeKey:
    """Return the shape as a key: sorted, without zeros."""
    return tuple(sorted((name, amount) for name, amount in shape.items() if amount))
