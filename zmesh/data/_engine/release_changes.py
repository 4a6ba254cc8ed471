"""Warns once when a program meets a behaviour of release 0.3.0 that differs from 0.2.0."""

import logging
from collections.abc import Sequence
from contextlib import suppress

import pyarrow as pa

from zmesh._base import sparse_dicts
from zmesh.data._engine import task_context
from zmesh.data._engine.aliases import Column

TOPIC = "release change"

_log = logging.getLogger("zmesh.data")
_logged: set[str] = set()


def warn(message: str) -> None:
    """Have the driver log a message once. This may also be called in a dataset's task."""
    if task_context.is_collecting():
        task_context.warn(TOPIC, message)
    else:
        log(message)


def log(message: str) -> None:
    """Log a message in this process, unless it has been logged before."""
    if message not in _logged:
        _logged.add(message)
        _log.warning("%s", message)


def warn_of_index(names: Sequence[str]) -> None:
    """Report that these levels of a pandas index, if any, have become columns."""
    if names:
        warn(
            f"the pandas index {', '.join(map(repr, names))} becomes a column of the dataset, whereas zmesh 0.2.0 "
            "dropped it; call reset_index() on the DataFrame to keep it, or reset_index(drop=True) to drop it"
        )


def warn_of_kept_type(name: str, column: Column) -> None:
    """Report a column that a row function has returned, if 0.2.0 gave it a type with different arithmetic."""
    kind = column.type
    if pa.types.is_timestamp(kind):
        former = pa.timestamp("us", kind.tz)
    elif pa.types.is_duration(kind):
        former = pa.duration("us")
    else:
        former = pa.int64() if kind == pa.uint64() else kind
    if former != kind:
        with suppress(pa.ArrowInvalid):  # 0.2.0 kept the type too if the values needed it
            column.cast(former)
            warn(
                f"the column {name!r} is still {kind} after map or flat_map, whereas zmesh 0.2.0 made it {former}; "
                "cast it if a later step depends on that, as arithmetic on it as an integer does"
            )


sparse_dicts.warn = warn
