"""`ZMESH_LOG=debug`: logs each message that a process receives, followed by the effects that it causes.

    12.345678 program 71 < 0a1b2c3d  Done(results=[...], timings=[], kept=[])
    12.345702 program 71   > Resolved(entries=[...])

A driver, its private node and their workers write to the driver's stderr. A node started by `zmesh up` and its workers
write to the log of that node. Without the environment variable this module has no overhead, as it changes no lists or
methods.
"""

import contextlib
import os
from time import monotonic
from typing import Any

from zmesh import _system

ITEMS_MAX = 6  # maximum number of items logged per list or dict
TEXT_MAX = 400  # longer log lines are truncated to this many characters


_enabled = os.environ.get("ZMESH_LOG") == "debug"


def _stderr_of(pid: int) -> int:
    """Open a process's stderr in append mode, because several processes write to it."""
    try:
        return _system.open_stderr_of(pid)
    except OSError:  # stderr is a socket, or is closed
        return 2


_file = _stderr_of(os.getpid()) if _enabled else 2


def write_to_program(pid: int) -> None:
    """Send the trace output of this node and its forks to the driver's stderr.

    Args:
        pid: process ID of the driver, or 0 for a node started by `zmesh up`, whose stderr is its log.
    """
    global _file
    if _enabled:
        _file = _stderr_of(pid or os.getpid())


def effects(role: str) -> list[Any]:
    """Return a list for a state machine's effects. If tracing is enabled, the list logs each effect that is added."""
    return _Effects(role) if _enabled else []


def follow[Core](core: Core, role: str) -> Core:
    """Return the state machine `core`. If tracing is enabled, first patch it to log each received message."""
    if _enabled:
        # `Core` is an unbounded type variable, but every state machine has a `receive` method.
        receive = core.receive  # type: ignore[attr-defined]

        def traced_receive(peer: bytes, message: Any, now: float) -> None:
            _write(f"{role} {os.getpid()} < {peer.hex()[-8:]}  {_text(message)}")
            receive(peer, message, now)

        core.receive = traced_receive  # type: ignore[attr-defined]
    return core


class _Effects(list[Any]):
    """A list that logs each effect that is added."""

    def __init__(self, role: str) -> None:
        super().__init__()
        self._who = role

    def append(self, effect: Any) -> None:
        _write(f"{self._who} {os.getpid()}   > {_text(effect)}")
        super().append(effect)

    def extend(self, effects: Any) -> None:
        for effect in effects:
            self.append(effect)

    # Like `list.__iadd__`, this method modifies the list in place and returns it.
    def __iadd__(self, effects: Any) -> Any:  # type: ignore[misc]
        self.extend(effects)
        return self


def _write(line: str) -> None:
    """Write a line with a single system call, so that lines from different processes do not interleave."""
    text = line if len(line) <= TEXT_MAX else line[:TEXT_MAX] + "..."
    with contextlib.suppress(OSError):  # the process that reads stderr may have exited
        os.write(_file, f"{monotonic():.6f} {text}\n".encode(errors="replace"))


def _text(value: Any) -> str:
    """Summarize a message: abbreviate IDs, replace other bytes with their size, and truncate collections."""
    if isinstance(value, bytes):
        return value.hex()[-8:] if len(value) in (8, 16, 28) else f"<{len(value)} bytes>"
    import dataclasses

    if dataclasses.is_dataclass(value):
        fields = ", ".join(f"{field.name}={_text(getattr(value, field.name))}" for field in dataclasses.fields(value))
        return f"{type(value).__name__}({fields})"
    if isinstance(value, dict):
        items = [f"{_text(key)}: {_text(item)}" for key, item in list(value.items())[:ITEMS_MAX]]
        return "{" + ", ".join(items) + (", ..." if len(value) > ITEMS_MAX else "") + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_text, value[:ITEMS_MAX])) + (", ..." if len(value) > ITEMS_MAX else "") + "]"
    return repr(value) if isinstance(value, str | int | float | None) else type(value).__name__
