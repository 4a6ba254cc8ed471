"""Repeats on this host what a job has changed in a temporary directory on another. No other job's file is lost."""

import os
import sys
from collections.abc import Mapping
from typing import Any

from .jobs import files
from .jobs.task import FileCopy, parts


def apply(
    number: int, changes: Mapping[str, tuple[str, Any]], inputs: Mapping[str, FileCopy], redirected: Mapping[str, bool]
) -> None:
    """Apply the changes of a job.

    Args:
        number: The job's number.
        changes: What `other_hosts.run` reported. Deletions come last, so an error never leaves a moved file in neither
            place.
        inputs: The copies that the job was given.
        redirected: The targets of the job's `>` and `>>`, and whether it appended to them.
    """
    for path, (kind, value) in changes.items():
        is_as_sent = path in inputs and files.is_unchanged(path, inputs[path])
        with files.errors_with_path(path):
            if kind == "directory":
                os.makedirs(path, exist_ok=True)
            elif kind == "mode":
                os.chmod(path, value)
            elif kind == "deleted":
                if is_as_sent:
                    os.unlink(path)
            elif kind == "link":
                if is_as_sent:
                    os.unlink(path)
                if not (os.path.islink(path) and os.readlink(path) == value):
                    os.symlink(value, _free_name(path, number))
            elif path in redirected and path not in inputs:
                with open(path, "ab" if redirected[path] else "wb") as file:
                    file.writelines(parts(value.data))
                if value.mode & 0o111:
                    os.chmod(path, value.mode)
            elif is_as_sent:
                files.write(os.path.realpath(path), value)
            elif not _has_content(path, value):
                files.write(_free_name(path, number), value)


def _has_content(path: str, copy: FileCopy) -> bool:
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return all(file.read(len(part)) == part for part in parts(copy.data)) and not file.read(1)


def _free_name(path: str, number: int) -> str:
    name = path
    while os.path.lexists(name):
        name += f".job-{number}"
    if name != path:
        print(f"zmesh: job {number} did not see this host's {path}, so its version is saved as {name}", file=sys.stderr)
    return name
