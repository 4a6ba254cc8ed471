"""Filters in the format of Ray's state API, such as `[("state", "=", "FAILED")]`."""

from collections.abc import Iterable, Sequence
from typing import Any

from zmesh.exceptions import ConfigError

Filter = tuple[str, str, Any]

_RAY_KEYS = {  # {Ray's key: zmesh's key}
    "func_or_class_name": "function",
    "job_id": "job",
    "node_id": "node",
    "parent_task_id": "parent_id",
    "attempt_number": "attempt",
    "error_message": "error",
    "is_alive": "state",
    "worker_id": "pid",
}
_ENDED_STATES = ("dead", "left", "removed", "finished", "succeeded", "failed", "stopped", "cancelled")


def check_filters(
    filters: Iterable[Sequence[Any]] | None, keys: Iterable[str], *, translate: bool = True
) -> list[Filter]:
    """Validate filters, and by default translate Ray's keys to zmesh's.

    Raises:
        ConfigError: A filter is not (key, "=" or "!=", value), or its key is unknown.
    """
    known, checked = list(keys), []
    for item in filters or ():
        name, relation, value = item if not isinstance(item, str) and len(item) == 3 else ("", "", None)
        if relation not in ("=", "!="):
            raise ConfigError(
                f'a filter must be (key, "=" or "!=", value), e.g. ("state", "=", "FAILED"); got {item!r}'
            )
        key = _RAY_KEYS.get(name, name) if translate else name
        if key not in known:
            raise ConfigError(f"unknown filter key {name!r}: use one of {', '.join(known)}")
        if name == "is_alive" and str(value).lower() in ("true", "false"):
            # Keep Ray's key instead of translating it to "state". Several states count as alive, so `passes` derives
            # the boolean from the row's state.
            key = name
        checked.append((key, relation, value))
    return checked


def passes(row: Any, filters: Iterable[Filter]) -> bool:
    """Return whether a row matches all filters. Values are compared as case-insensitive strings."""
    return all(
        (str(_field(row, key)).lower() == str("" if value is None else value).lower()) == (relation == "=")
        for key, relation, value in filters
    )


def _field(row: Any, key: str) -> Any:
    if key == "is_alive" and key not in row:
        return row["state"].lower() not in _ENDED_STATES
    return row[key]
