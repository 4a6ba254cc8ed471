"""Summarizes and marks the errors of tasks, without unpickling them."""

import msgpack

from zmesh._base.urls import redact
from zmesh._wire.messages import ERROR, Outcome

SUMMARY_CHARS_MAX = 200


def error_line(name: str, message: str) -> str:
    """Return the name of an exception's class and the first line of its message."""
    first = redact(message.partition("\n")[0][: 10 * SUMMARY_CHARS_MAX])
    return "".join(filter(str.isprintable, f"{name}: {first}"))[:SUMMARY_CHARS_MAX].rstrip(": ")


def as_started(failure: Outcome) -> Outcome:
    """Add `may_have_run` to the error of a call that may have started before its actor died."""
    status, value = failure
    if status != ERROR:
        return failure
    name, text, attributes = value
    return ERROR, (name, text, attributes | {"may_have_run": True})


def own_error(packed: bytes) -> str:
    """Return the `error_line` of a packed error, or "" if it came from zmesh or from another task."""
    try:
        name, message, *_ = msgpack.unpackb(packed)
        return "" if name.startswith("zmesh.") or "TaskError(" in name else error_line(name, message)
    except ValueError, TypeError, AttributeError:
        return ""
