"""Constraints: pseudo-resources in a task's shape, which restrict its node or select its runtime environment.

    node:<id>           the node with this hexadecimal ID
    label:zone          a node that has this label; label:zone=a also requires its value
    labels:<selector>   one of several values, or the absence of a label: _core/scheduling/labels.py
    env:<id>            a worker with this runtime environment; env:<id>=<JSON> if the worker must be started with
                        these environment variables
    spread              all nodes in round-robin order

A node has an effectively unlimited amount, CONSTRAINT_PLENTY, of each constraint that it satisfies.
"""

UNIT = 10_000  # the amounts in a shape are in units of 1/10,000
NODE = "node:"
LABEL = "label:"
LABEL_SELECTOR = "labels:"
ENVIRONMENT = "env:"  # any node can set up any environment; a worker keeps the same one for its lifetime
START_VARIABLES = "="  # separates an environment's digest from the variables with which its workers start
SPREAD = "spread"
CONSTRAINT_PLENTY = 1 << 40


def is_constraint(name: str) -> bool:
    """Whether a name in a shape is a constraint."""
    return name == SPREAD or name.startswith((NODE, LABEL, LABEL_SELECTOR, ENVIRONMENT))


def is_label(name: str) -> bool:
    """Whether a name in a shape is a constraint on labels."""
    return name.startswith((LABEL, LABEL_SELECTOR))
