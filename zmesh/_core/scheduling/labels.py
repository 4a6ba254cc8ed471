"""Matches a node's labels. Tasks, offers and the totals of other nodes all use this one implementation.

A node with the label zone=a has plenty of the constraints "label:zone" and "label:zone=a". What one of these can ask
for needs no rule. A *label selector* asks for more. No node has it as a resource, so it is worked out from the labels.

    labels:zone=a,b     the label has one of these values
    labels:zone!=a,b    it has none of these, or the node lacks the label
    labels:!zone        the node lacks the label
"""

from zmesh._wire.constraints import CONSTRAINT_PLENTY, LABEL, LABEL_SELECTOR
from zmesh._wire.messages import Shape


def is_label_selector(name: str) -> bool:
    """Whether the name in a shape asks for several labels, or for none."""
    return name.startswith(LABEL_SELECTOR)


def amount_of(name: str, amounts: Shape) -> int:
    """Return how much of a resource there is; of a label selector plenty if the labels there fit, else 0."""
    if not name.startswith(LABEL_SELECTOR):
        return amounts.get(name, 0)
    return CONSTRAINT_PLENTY if _fit(name.removeprefix(LABEL_SELECTOR), amounts) else 0


def provides(total: Shape, needs: Shape) -> bool:
    """Return whether a node with these resources and labels could ever run a task with these needs."""
    return all(amount_of(name, total) >= amount for name, amount in needs.items())


def _fit(selection: str, amounts: Shape) -> bool:
    key, _, values = selection.partition("=")
    if key.startswith("!"):
        return f"{LABEL}{key[1:]}" not in amounts
    label = key.removesuffix("!")
    has = any(f"{LABEL}{label}={value}" in amounts for value in values.split(","))
    return not has if key.endswith("!") else has


def label_text(name: str) -> str:
    """Return what a constraint on labels asks for, in words: `label zone=a`; "" if it is none."""
    if name.startswith(LABEL):
        return f"label {name.removeprefix(LABEL)}"
    if not name.startswith(LABEL_SELECTOR):
        return ""
    key, _, values = name.removeprefix(LABEL_SELECTOR).partition("=")
    if key.startswith("!"):
        return f"lack of a label {key[1:]}"
    return f"label {key.removesuffix('!')} {'not ' if key.endswith('!') else ''}in ({values})"
