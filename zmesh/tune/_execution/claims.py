"""Decides whether a trial would read back another trial's version of a file. It uses no I/O or clock.

A rank announces each access before it makes it, and waits for the controller. A trial that has lost a file is therefore
stopped before it uses it, and nothing that it has reported or written until then is wrong.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Any

MAX_PLACES = 100_000  # those that were written longest ago are forgotten

Place = tuple[str, str]  # (the disk, the path on it)

# An access is a plain tuple that begins with one of these.
WRITE = "write"  # (place, the checksum of the new contents, or None, whether it may go on after a FLUSH)
READ = "read"  # (place,)
REPORT = "report"  # (the place of a directory, those of its new files); the only access that is announced afterwards
FLUSH = "flush"  # (); the trial's writes have ended

Access = tuple[Any, ...]


@dataclass(slots=True, eq=False)
class _Version:
    """What a trial last wrote at a place.

    Attributes:
        is_open: Whether it may still be writing. Of two writes that overlap, either may win.
        is_lost: Whether the place may have another trial's contents.
    """

    checksum: int | None
    is_open: bool = True
    is_lost: bool = False


class Claims:
    """The files that running trials have written.

    Args:
        running: The IDs of the running trials, which the caller keeps current.
    """

    def __init__(self, running: Container[str]) -> None:
        self._running = running
        self._versions: dict[Place, dict[str, _Version]] = {}  # by place and trial ID
        self._open: dict[str, list[_Version]] = {}  # by trial ID

    def apply(self, trial_id: str, accesses: Iterable[Access]) -> str:
        """Record a trial's accesses. Return the path of a file that it must not use, or ""."""
        for kind, *details in accesses:
            lost = ""
            if kind == WRITE:
                self._write(trial_id, *details)
            elif kind == READ:
                lost = self._read(trial_id, *details)
            elif kind == REPORT:
                lost = self._report(trial_id, *details)
            else:
                for version in self._open.pop(trial_id, ()):
                    version.is_open = False
            if lost:
                self._open.pop(trial_id, None)
                for versions in self._versions.values():
                    versions.pop(trial_id, None)
                return lost
        return ""

    def _write(self, trial_id: str, place: Place, checksum: int | None = None, is_async: bool = False) -> None:
        own = _Version(checksum)
        others = {
            other_id: version
            for other_id, version in self._versions.pop(place, {}).items()
            if other_id != trial_id and other_id in self._running
        }
        for version in others.values():
            if checksum is None or checksum != version.checksum:
                version.is_lost = True
                own.is_lost |= version.is_open
        self._versions[place] = others | {trial_id: own}
        if not is_async:
            self._open.setdefault(trial_id, []).append(own)
        if len(self._versions) > MAX_PLACES:
            del self._versions[next(iter(self._versions))]

    def _read(self, trial_id: str, place: Place) -> str:
        if (own := self._versions.get(place, {}).get(trial_id)) is None:
            return ""
        own.is_open = False
        return place[1] if own.is_lost else ""

    def _report(self, trial_id: str, directory: Place, files: list[Place]) -> str:
        """Check a checkpoint. For files that nobody has announced, such as a command's, the directory stands in."""
        if all(place in self._versions for place in files):
            return next(filter(None, (self._read(trial_id, place) for place in files)), "")
        own = self._versions.get(directory, {}).get(trial_id)
        is_announced = own is not None and own in self._open.get(trial_id, ())
        lost = next(filter(None, (self._read(trial_id, place) for place in (directory, *files))), "")
        if not (lost or is_announced):  # then it may write there at any time
            self._write(trial_id, directory, is_async=True)
            return directory[1] if self._versions[directory][trial_id].is_lost else ""
        return lost
