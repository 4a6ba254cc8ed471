"""Constraints: names in the shape of a task, beside those of resources, that stand for a place or an environment.

    node:<id>         that node; <id> in hexadecimal
    label:zone        a node with that label; label:zone=a with that value of it
    labels:<which>    several labels, or none: _core/scheduling/labels.py
    env:<id>          a worker that serves that runtime environment; env:<id>=<JSON> if it must be started
                      with these environment variables
    spread            one node after the other

Each node has plenty of the constraints that it fulfils.
"""

UNIT = 10_000  # the amounts in a shape are in units of 1/10,000
NODE = "node:"
LABEL = "label:"
LABEL_SELECTOR = "labels:"
ENVIRONMENT = "env:"  # any node can make any, and a worker serves one for life
START_VARIABLES = "="  # in the constraint of an environment, between its digest and these variables
SPREAD = "spread"
CONSTRAINT_PLENTY = 1 << 40


def is_constraint(name: str) -> bool:
    """Whether a name in a shape is a constraint."""
    return name == SPREAD or name.startswith((NODE, LABEL, LABEL_SELECTOR, ENVIRONMENT))


def is_label(name: str) -> bool:
    """Whether a name in a shape is a constraint on labels."""
    return name.startswith((LABEL, LABEL_SELECTOR))
