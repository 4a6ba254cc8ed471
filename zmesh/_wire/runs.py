"""The 64-byte record of one run of a task, used both in a worker's shared-memory run log and in `QueryReply` messages.

    owner (16 bytes), seq, start time, end time, seconds in user code, count, position of its error, function, attempt,
    outcome, whether it is an ordinary task, its share of CPU time

Times are in seconds on the host's monotonic clock. `count` is greater than 1 if several short runs of one function were
merged into one record. `seq` is then the sequence number of the first run. `function` is the index of the function's
name in the run log's name table.
"""

import re
import struct
from collections.abc import Callable
from enum import IntEnum

RUN = struct.Struct("=16sQdddIIHHBBH")
RUN_BYTES = RUN.size
ENDED_AT = struct.Struct("=d")  # the end time of a run
ENDED_OFFSET, FUNCTION_OFFSET, OUTCOME_OFFSET = 32, 56, 60
PROGRAM_DIGITS = slice(16, 22)  # the part of a hexadecimal ID that its short form keeps


class RunOutcome(IntEnum):
    """How a run ended. A decoded record contains it as a plain integer."""

    FINISHED = 0
    FAILED = 1
    CANCELLED = 2
    DIED = 3
    RUNS = 4  # still running: such a run has no end time, and is never stored in a worker's run log


# Plain integers, because workers record every task; see the aliases of Status in schema.py.
FINISHED, FAILED, CANCELLED, DIED, RUNS = map(int, RunOutcome)

# The limit on the length of a function's name; it leaves a few bytes unused in the run log's name field.
NAME_BYTES_MAX = 112
REASON_CHARS_MAX = 400


def cpu_permille(cpu_s: float, busy_s: float) -> int:
    """Return a run's share of CPU time, as its record stores it."""
    return max(0, min(round(1000 * cpu_s / max(busy_s, 1e-6)), 0xFFFF))


def error_parts(text: str) -> tuple[str, str, str, str, str]:
    """Split a recorded, NUL-separated error string into (class, file:line, reason, arguments, traceback)."""
    kind, location, reason, arguments, traceback = (text.split("\0", 4) + 5 * [""])[:5]
    return kind, location, reason, arguments, traceback


def reason_of(message: str) -> str:
    """Return the line of an error's message that lists show."""
    line = message.strip().partition("\n")[0].replace("\0", " ")
    return line if len(line) <= REASON_CHARS_MAX else f"{line[: REASON_CHARS_MAX - 1]}…"


def matches_function(name: str, function: str) -> bool:
    """Return whether a task's name matches the filter `function`.

    A function name matches that function, a class name matches all methods of the class, and "" matches every name.
    """
    return not function or name == function or name.startswith(f"{function}.")


def short_name(name: str) -> str:
    """Return a function's name for messages and records, with the middle elided if it is too long."""
    data = name.encode()
    if len(data) <= NAME_BYTES_MAX:
        return name
    third = NAME_BYTES_MAX // 3
    return f"{data[:third].decode(errors='ignore')}…{data[3 - 2 * third :].decode(errors='ignore')}"


def short_id(text: str) -> str:
    """Return the short form of the hexadecimal ID of a task, an object, an actor or a job; see watch/_ids.py."""
    return f"{text[PROGRAM_DIGITS]}-{int(text[32:48], 16):x}" if len(text) > 32 else text[PROGRAM_DIGITS]


def name_objects(text: str, function_of: Callable[[bytes], str], *, shortens_all: bool = True) -> str:
    """Replace each object ID in a message by its short form and the function that made it, as in `5bc2ef-1a of load`.

    Args:
        function_of: Returns the function's name, or "" if it is unknown.
        shortens_all: If false, the IDs of other objects are left for a later call.
    """

    def named(match: re.Match[str]) -> str:
        if function := function_of(bytes.fromhex(match[0])):
            return f"{short_id(match[0])} of {function}"
        return short_id(match[0]) if shortens_all else match[0]

    return re.sub(r"\b[0-9a-f]{56}\b", named, text)
