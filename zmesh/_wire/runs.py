"""The 64-byte record of one run of a task, used both in a worker's shared-memory run log and in `QueryReply` messages.

    owner (16 bytes), seq, start time, end time, seconds in user code, count, position of its error, function, attempt,
    outcome, whether it is an ordinary task, 2 spare bytes

Times are in seconds on the host's monotonic clock. `count` is greater than 1 if several short runs of one function were
merged into one record. `seq` is then the sequence number of the first run. `function` is the index of the function's
name in the run log's name table.
"""

import struct
from enum import IntEnum

RUN = struct.Struct("=16sQdddIIHHBBH")
RUN_BYTES = RUN.size
ENDED_AT = struct.Struct("=d")  # the end time of a run
ENDED_OFFSET, FUNCTION_OFFSET, OUTCOME_OFFSET = 32, 56, 60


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


def error_parts(text: str) -> tuple[str, str, str, str]:
    """Split a recorded, NUL-separated error string into (class, file:line, arguments, traceback)."""
    kind, location, arguments, traceback = (text.split("\0", 3) + 4 * [""])[:4]
    return kind, location, arguments, traceback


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
