"""Summarizes the errors of tasks in one line, without unpickling them."""

import msgpack

from zmesh._base.urls import redact

SUMMARY_CHARS_MAX = 200


def error_line(name: str, message: str) -> str:
    """Return the name of an exception's class and the first line of its message."""
    first = redact(message.partition("\n")[0][: 10 * SUMMARY_CHARS_MAX])
    return "".join(filter(str.isprintable, f"{name}: {first}"))[:SUMMARY_CHARS_MAX].rstrip(": ")


def own_error(packed: bytes) -> str:
    """Return the `error_line` of a packed error, or "" if it came from zmesh or from another task."""
    try:
        name, message, *_ = msgpack.unpackb(packed)
        return "" if name.startswith("zmesh.") or "TaskError(" in name else error_line(name, message)
    except ValueError, TypeError, AttributeError:
        return ""
