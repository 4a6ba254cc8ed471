"""How a run of a task is written down: 64 bytes, in the memory of its worker's recorder and in `Seen` alike.

    owner (16), seq, start, end, seconds in user code, count, place of its error, function, attempt, outcome, spare

Times are monotonic seconds of the host. `count` is above 1 for short runs of one function that were merged into one;
`seq` is then that of the first. `function` is the number of its name in the recorder's table.
"""

import struct

RUN = struct.Struct("=16sQdddIIHHBBH")
RUN_BYTES = RUN.size
ENDED_AT = struct.Struct("=d")  # the time of its end
ENDED_OFFSET, FUNCTION_OFFSET, OUTCOME_OFFSET = 32, 56, 60

# Outcomes. RUNS: not over; such a run has no end, and no recorder holds it.
FINISHED, FAILED, CANCELLED, DIED, RUNS = 0, 1, 2, 3, 4

NAME_BYTES_MAX = 112  # of a function; a recorder has room for a little more


def error_parts(text: str) -> tuple[str, str, str, str]:
    """Return (class, file:line, arguments, traceback) of an error as recorders note it, with zeros between."""
    kind, where, given, traceback = (text.split("\0", 3) + 4 * [""])[:4]
    return kind, where, given, traceback


def is_of(name: str, function: str) -> bool:
    """Return whether a function is the one asked for, or a method of the class asked for; "" asks for all."""
    return not function or name == function or name.startswith(f"{function}.")


def short_name(name: str) -> str:
    """Return what a function is called in messages and records: of a long name the beginning and the end."""
    data = name.encode()
    if len(data) <= NAME_BYTES_MAX:
        return name
    third = NAME_BYTES_MAX // 3
    return f"{data[:third].decode(errors='ignore')}…{data[3 - 2 * third :].decode(errors='ignore')}"
