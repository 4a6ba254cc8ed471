"""Helpers for resource shapes, the {resource name: amount} dicts that tasks and actors request."""

from typing import Any

from zmesh._wire.constraints import ENVIRONMENT, NODE, is_constraint, is_label
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import UNIT, Shape

# "CPU@<group>:<index>" names the CPUs of one bundle, and "CPU@<group>" names the CPUs of all the group's bundles on a
# node. BUNDLE is a pseudo-resource that every task of a placement group requests. It ensures that even a task that
# needs no resources is placed in a bundle.
BUNDLE = "bundle"
GROUP_ID_BYTES = 16  # the NodeID of the coordinator, followed by 8 random bytes


def environment_of(shape: Shape) -> str:
    """Return a resource shape's runtime environment constraint, or "" if it has none."""
    return next((name for name in shape if name.startswith(ENVIRONMENT)), "")


def host_of(shape: Shape) -> NodeID:
    """Return the node to which a resource shape is pinned, or b"" if there is none."""
    for name in shape:
        if name.startswith(NODE):
            try:
                return bytes.fromhex(name.removeprefix(NODE))
            except ValueError:
                return b""
    return b""


def add_to(target: Shape, shape: Shape, times: int = 1) -> None:
    """Add the resource amounts in `shape`, multiplied by `times`, to `target`."""
    for name, amount in shape.items():
        target[name] = target.get(name, 0) + times * amount


def without_environment(shape: Shape) -> Shape:
    """Return the resources that a node must provide: the nonzero amounts, without the runtime environment."""
    return {name: amount for name, amount in shape.items() if amount and not name.startswith(ENVIRONMENT)}


def in_group(name: str) -> bool:
    """Whether a resource name belongs to a placement group."""
    return "@" in name and not is_constraint(name)  # a label may contain "@" too


def group_of(shape: Shape) -> bytes:
    """Return the ID of the placement group that a resource shape targets, or b"" if there is none."""
    for name in shape:
        if in_group(name):
            try:
                _, _, bundle = name.partition("@")
                group_hex, _, _ = bundle.partition(":")
                group = bytes.fromhex(group_hex)
            except ValueError:
                return b""
            return group if len(group) == GROUP_ID_BYTES else b""
    return b""


def without_labels(shape: Shape) -> Shape:
    """Return the resources that a bundle reserves. Label constraints are omitted, since they only guide placement."""
    return {name: amount for name, amount in shape.items() if not (amount == 1 and is_label(str(name)))}


def is_bundle(shape: Any) -> bool:
    """Whether a received value is a valid bundle: positive resource amounts, and optionally a node constraint."""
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
    """Return a resource shape without its placement group: "CPU@<group>:0" becomes "CPU"."""
    bases = {name.partition("@")[0] if in_group(name) else name: amount for name, amount in shape.items()}
    return {base: amount for base, amount in bases.items() if base != BUNDLE}


def bundle_names(group: bytes, index: int, base: str) -> tuple[str, str]:
    """Return a resource's name in one bundle, and its wildcard name for any bundle of the group."""
    return f"{base}@{group.hex()}:{index}", f"{base}@{group.hex()}"


ShapeKey = tuple[tuple[str, int], ...]


def shape_key(shape: Shape) -> ShapeKey:
    """Return a resource shape as a hashable key, sorted and without zero amounts."""
    return tuple(sorted((name, amount) for name, amount in shape.items() if amount))


def amount_text(name: str, amount: int) -> str:
    """Format a resource amount for a message to the user, as in `CPU 0.5`."""
    return f"memory {amount / UNIT / 1e9:.4g} GB" if name == "memory" else f"{name} {amount / UNIT:g}"
