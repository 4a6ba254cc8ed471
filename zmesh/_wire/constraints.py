"""Constraints: pseudo-resources that a task requests in order to select its node or its runtime environment.

    node:<id>           the node with this hexadecimal ID
    label:zone          a node that has this label; label:zone=a also requires its value
    labels:<selector>   one of several values, or the absence of a label: _core/scheduling/labels.py
    env:<id>            a worker with this runtime environment; env:<id>=<JSON> if the worker must be started with
                        these environment variables
    spread              all nodes in round-robin order

A node has an effectively unlimited amount, CONSTRAINT_PLENTY, of each constraint that it satisfies.
"""

from collections.abc import Mapping

UNIT = 10_000  # resource amounts are integers, in units of 1/10,000
NODE = "node:"
LABEL = "label:"
LABEL_SELECTOR = "labels:"
# Any node can set up any runtime environment. A worker keeps the same environment for its lifetime.
ENVIRONMENT = "env:"
# Separates a runtime environment's digest from the environment variables with which its workers start.
START_VARIABLES = "="
# The environment of the worker that owns detached actors. It outlives its job, so it sees no shared directories.
OWNER_ENVIRONMENT = f"{ENVIRONMENT}DetachedActors"
SPREAD = "spread"
CONSTRAINT_PLENTY = 1 << 40


def is_constraint(name: str) -> bool:
    """Whether a name in a resource request is a constraint."""
    return name == SPREAD or name.startswith((NODE, LABEL, LABEL_SELECTOR, ENVIRONMENT))


def is_label(name: str) -> bool:
    """Whether a name in a resource request is a constraint on labels."""
    return name.startswith((LABEL, LABEL_SELECTOR))


def shares_directories(config: Mapping[str, object], job: bytes) -> bool:
    """Return whether a job shares directories. That of detached actors only inherits its creator's configuration."""
    return bool(config.get("share")) and config.get("driver") == job


def amounts_of(shape: dict[str, int]) -> dict[str, float]:
    """Convert a resource request from fixed-point amounts, and omit its constraints."""
    return {name: amount / UNIT for name, amount in shape.items() if not is_constraint(name)}


def for_other_nodes(config: Mapping[str, object]) -> dict[str, object]:
    """Return a job's configuration without the variables that only the driver's node gets, such as credentials."""
    return {key: value for key, value in config.items() if key != "inherited"}
