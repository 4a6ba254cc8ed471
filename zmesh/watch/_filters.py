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


def check_filters(
    filters: Iterable[Sequence[Any]] | None, keys: Iterable[str], *, translate: bool = True
) -> list[Filter]:
    """Validate filters, and by default translate Ray's keys to zmesh's.

    Raises:
        ConfigError: A filter is not (key, "=" or "!=", value), or its key is unknown.
    """
    known, found = list(keys), []
    for one in filters or ():
        if isinstance(one, str) or len(one) != 3 or one[1] not in ("=", "!="):
            raise ConfigError(f'a filter must be (key, "=" or "!=", value), e.g. ("state", "=", "FAILED"); got {one!r}')
        key = _RAY_KEYS.get(one[0], one[0]) if translate else one[0]
        if key not in known:
            raise ConfigError(f"unknown filter key {one[0]!r}: use one of {', '.join(known)}")
        found.append((key, one[1], one[2]))
    return found


def passes(row: Any, filters: Iterable[Filter]) -> bool:
    """Return whether a row matches all filters. Values are compared as case-insensitive strings."""
    return all(
        (str(row[key]).lower() == str("" if value is None else value).lower()) == (relation == "=")
        for key, relation, value in filters
    )
