"""Warns once when a program meets a behaviour of release 0.3.0 that differs from 0.2.0."""

import logging
from collections.abc import Sequence

from zmesh.data._engine import task_context

TOPIC = "release change"

_log = logging.getLogger("zmesh.data")
_logged: set[str] = set()


def warn(message: str) -> None:
    """Have the program log a message, unless it already has. It may be called in a task of a dataset."""
    if task_context.is_collecting():
        task_context.warn(TOPIC, message)
    else:
        log(message)


def log(message: str) -> None:
    """Log a message in this process, unless it already has."""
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


def warn_of_padding() -> None:
    """Report that a function has looked at the columns that a union has added."""
    warn(
        "a function looks at the keys or columns of a union, which include those that only other inputs have, as null, "
        "whereas zmesh 0.2.0 omitted them; to tell the inputs apart, test for null or give each a label column"
    )
