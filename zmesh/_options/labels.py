"""Translates `label_selector=` and `fallback_strategy=` into constraints in a task's resource shape.

_core/scheduling/labels.py decides which nodes satisfy these constraints.
"""

import re
from collections.abc import Mapping
from typing import Any

from zmesh._options.limits import is_text
from zmesh._wire.constraints import LABEL, LABEL_SELECTOR, NODE
from zmesh.exceptions import ConfigError

_LIST = r"in\((.*)\)"
_FORMS = '"a", "!a", "in(a,b)" or "!in(a,b)"'


def any_of(key: str, values: tuple[str, ...]) -> str:
    """Return the constraint that selects nodes whose label has one of these values.

    Raises:
        ConfigError: There are no values, or one is invalid.
    """
    _check(key, values)
    return f"{LABEL}{key}={values[0]}" if len(values) == 1 else f"{LABEL_SELECTOR}{key}={','.join(values)}"


def none_of(key: str, values: tuple[str, ...]) -> str:
    """Return the constraint that selects nodes whose label is missing or has none of these values.

    Raises:
        ConfigError: There are no values, or one is invalid.
    """
    _check(key, values)
    return f"{LABEL_SELECTOR}{key}!={','.join(values)}"


def absent(key: str) -> str:
    """Return the constraint that selects nodes without the label.

    Raises:
        ConfigError: The key is invalid.
    """
    _check(key, ("any",))
    return f"{LABEL_SELECTOR}!{key}"


def _check(key: str, values: tuple[str, ...]) -> None:
    if not is_text(key) or not key or any(sign in key for sign in "=!,"):
        raise ConfigError(f"a label key must be a non-empty string without '=', '!' or ','; got {key!r}")
    if not values or not all(is_text(one) and one and "," not in one for one in values):
        raise ConfigError(f"the values for label {key!r} must be one or more strings without commas; got {values!r}")


def constraints(selector: Any) -> tuple[str, ...]:
    """Return the constraints for a `label_selector`.

    Raises:
        ConfigError: The selector is invalid.
    """
    given = {} if selector is None else selector
    if not isinstance(given, Mapping) or not all(is_text(one) for pair in given.items() for one in pair):
        raise ConfigError(f'label_selector must be a dict such as {{"zone": "a"}}; got {selector!r}')
    return tuple(_constraint(key, text) for key, text in given.items())


def fallbacks(strategy: Any) -> list[tuple[str, ...]]:
    """Return the constraints for each selector of a `fallback_strategy`, in order of preference.

    Raises:
        ConfigError: The strategy is invalid.
    """
    if strategy is None:
        return []
    if not isinstance(strategy, list | tuple) or not all(
        isinstance(one, Mapping) and set(one) == {"label_selector"} for one in strategy
    ):
        raise ConfigError(
            f'fallback_strategy must be a list such as [{{"label_selector": {{"zone": "a"}}}}]; got {strategy!r}'
        )
    return [constraints(one["label_selector"]) for one in strategy]


def _constraint(key: str, text: str) -> str:
    bare = text.removeprefix("!")
    listed = re.fullmatch(_LIST, bare)
    values = tuple(one.strip() for one in (listed[1].split(",") if listed else [bare]))
    if any(not one or sign in one for one in values for sign in "!(),"):
        raise ConfigError(f"label_selector must map a label to {_FORMS}; got {key!r}: {text!r}")
    # Ray gives every node this label. It is translated rather than added to the nodes' labels, so that it does not
    # appear among the labels that the user has set.
    if key == "ray.io/node-id":
        if bare != text or len(values) > 1:
            raise ConfigError(f"the label {key!r} can only select a single node; got {text!r}")
        return f"{NODE}{values[0]}"
    return any_of(key, values) if bare == text else none_of(key, values)
