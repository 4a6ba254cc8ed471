"""Reports about the copies of a program's files in which tasks run; see docs/internals/files.md."""

from enum import IntEnum

from zmesh._wire.schema import Count, message


class CopyEvent(IntEnum):
    """What a worker reports. Messages contain it as a plain integer, and a driver ignores values that it lacks."""

    OPENED = 0  # `path` is the copy, if any, and `detail` the program's directory, or empty for a `working_dir`
    WRITTEN = 1  # `path` is the copy, and `detail` one name that differs from what was sent
    WRITTEN_OUTSIDE = 2  # `path` was written below `detail`, a directory of the host's own
    CLOSED = 3  # the worker is exiting, and has reported all that it found
    UNSEARCHED = 4  # `detail` is a directory of the host's own in which writes may go unnoticed
    INCOMPLETE = 5  # `path` is the copy, and `detail` names the directories and patterns whose files it lacks


@message(150)
class CopyReport:
    """Worker to its node and driver: the worker runs tasks in a copy of the driver's files, found a write, or exits.

    It is sent only if `driver` in the job's configuration is the job's ID. Drivers older than 0.4 do not set that.
    """

    event: Count
    host: str
    path: bytes
    detail: bytes
