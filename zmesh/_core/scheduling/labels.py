"""Matches label constraints against a node's labels.

The same code serves tasks, resource offers and the feasibility checks for other nodes.

A node with the label zone=a has a very large amount of the pseudo-resources "label:zone" and "label:zone=a", so a
request for a label is matched like any other resource request. Other conditions are expressed by a *label selector*. A
selector is not a resource of any node. Instead, it is evaluated against the node's labels:

    labels:zone=a,b     the label has one of these values
    labels:zone!=a,b    it has none of these, or the node lacks the label
    labels:!zone        the node lacks the label
"""

from zmesh._wire.constraints import CONSTRAINT_PLENTY, LABEL, LABEL_SELECTOR
from zmesh._wire.messages import Shape


def is_label_selector(name: str) -> bool:
    """Whether a name in a resource request is a label selector."""
    return name.startswith(LABEL_SELECTOR)


def amount_of(name: str, amounts: Shape) -> int:
    """Return how much of a resource `amounts` contains.

    A label selector counts as a very large amount (CONSTRAINT_PLENTY) if it matches the labels in `amounts`, and as 0
    otherwise.
    """
    if not name.startswith(LABEL_SELECTOR):
        return amounts.get(name, 0)
    return CONSTRAINT_PLENTY if _selector_matches(name.removeprefix(LABEL_SELECTOR), amounts) else 0


def provides(total: Shape, needs: Shape) -> bool:
    """Return whether a node with these resources and labels could ever run a task with these needs."""
    return all(amount_of(name, total) >= amount for name, amount in needs.items())


def _selector_matches(selector: str, amounts: Shape) -> bool:
    key, _, values = selector.partition("=")
    if key.startswith("!"):
        return f"{LABEL}{key[1:]}" not in amounts
    label = key.removesuffix("!")
    has = any(f"{LABEL}{label}={value}" in amounts for value in values.split(","))
    return not has if key.endswith("!") else has


def label_text(name: str) -> str:
    """Format a label constraint for users, as in `label zone=a`. Return "" for any other name."""
    if name.startswith(LABEL):
        return f"label {name.removeprefix(LABEL)}"
    if not name.startswith(LABEL_SELECTOR):
        return ""
    key, _, values = name.removeprefix(LABEL_SELECTOR).partition("=")
    if key.startswith("!"):
        return f"lack of a label {key[1:]}"
    return f"label {key.removesuffix('!')} {'not ' if key.endswith('!') else ''}in ({values})"
