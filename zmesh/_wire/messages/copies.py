"""Reports about the copies of a program's files in which tasks run; see docs/internals/files.md."""

from enum import IntEnum

from zmesh._wire.schema import Count, message


class CopyEvent(IntEnum):
    """What a worker reports. Messages contain it as a plain integer."""

    OPENED = 0  # `path` is the copy, if any, and `detail` the program's directory, or empty for a `working_dir`
    WRITTEN = 1  # `path` is the copy, and `detail` one name that differs from what was sent
    WRITTEN_OUTSIDE = 2  # `path` was written below `detail`, a directory of the host's own
    CLOSED = 3  # the worker is exiting, and has reported all that it found
    WRITTEN_ELSEWHERE = 7  # `path` is a file outside the program's directory, and `detail` a JSON list of stamps
    LISTED = 8  # `path` is a directory as the program would name it, and `detail` a Listing as JSON
    WRITTEN_BY_DETACHED = 9  # like WRITTEN, to the driver that created a detached actor
    READ = 10  # `path` is the copy, and `detail` names that tasks have read as sent or not found, separated by NUL
    APPENDED = 11  # likewise, names that they have opened for appending
    CONTENTS = 12  # precedes 2 and 7 for a `path`: `detail` is its size, time and digest as JSON
    ACCESSED = 13  # like READ, which follows each task, but found later from access times
    WROTE = 14  # like READ, names that a task has opened for writing
    REREAD = 15  # like READ, names of files that tasks have written
    JOB_STARTED = 16  # only to the node: `path` is the copy in which this worker runs a submitted command
    MARKER_WANTED = 17  # `path` is the URL of an empty S3 object that the driver is to create for a moment
    SUFFIXES_READ = 18  # precedes 8 for a `path`: `detail` is those of the files read there afterwards, as JSON


@message(150)
class CopyReport:
    """Worker to its node and driver: the worker runs tasks in a copy of the driver's files, found a write, or exits.

    It is sent only to the `driver` in the job's configuration.
    """

    event: Count
    host: str
    path: bytes
    detail: bytes
