"""Compares what a pattern matches on a task's host with what it matches on the program's."""

import contextlib
import fnmatch
import glob
import itertools
import os
import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from zmesh._base import stamps

NAMES_MAX = 1000  # a host with more matches has data of its own, and is not compared
VISITED_MAX = 10_000  # how many entries of directories a search looks at
# Nearly every project has some of these, and no task looks for them.
_OF_TOOLS = (
    r"(.*/)?(__pycache__|\.git\w*|\.?venv|\.zmesh.*|\.\w+_cache|\.DS_Store|\.idea|\.vscode|\.ipynb_checkpoints"
    r"|\.python-version)(/.*)?"
)


class Listing(NamedTuple):
    """The matches of a pattern, relative to the stamped directory."""

    stamp: stamps.Stamp
    pattern: str
    has_hidden: bool  # whether wildcards match hidden names
    names: list[str]
    taken_ns: int = 0  # when a single name was looked up


def _search(directory: str, pattern: str, has_hidden: bool) -> tuple[list[str], bool]:
    """Return the matches, and whether they are complete. Unlike in `glob`, `**` follows no links."""
    parts, found, budget = pattern.split(os.sep), set[str](), VISITED_MAX
    pending = [("", 0)]  # a path, and how many parts it matches
    while pending and budget:
        path, index = pending.pop()
        if index == len(parts):
            found.add(path)
        elif glob.escape(part := parts[index]) == part:
            if os.path.lexists(os.path.join(directory, path, part)):
                pending.append((os.path.join(path, part), index + 1))
        else:
            entries = _entries(os.path.join(directory, path), budget)
            budget -= len(entries)
            if part == "**":
                pending.append((path, index + 1))
            for name, is_directory in entries:
                if name.startswith(".") and not (has_hidden or part.startswith(".")):
                    continue
                if part == "**" and is_directory:
                    pending.append((os.path.join(path, name), index))
                elif fnmatch.fnmatchcase(name, part) and (part != "**" or index + 1 == len(parts)):
                    pending.append((os.path.join(path, name), index + 1))
    return sorted(found - {""}), budget > 0


def _entries(directory: str, limit: int) -> list[tuple[str, bool]]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return [(entry.name, entry.is_dir(follow_symlinks=False)) for entry in itertools.islice(entries, limit)]
    return []


def would_show(directory: str, pattern: str, has_hidden: bool, path: str) -> bool:
    """Return whether a pattern matches a path below `directory`, or one above it that does not exist here."""

    def matches(parts: list[str], names: list[str]) -> bool:
        if not (parts and names):
            return not parts and not (names and os.path.lexists(path.rsplit(os.sep, len(names))[0]))
        is_visible = has_hidden or parts[0].startswith(".") or not names[0].startswith(".")
        if parts[0] == "**" and (matches(parts[1:], names) or (is_visible and matches(parts, names[1:]))):
            return True
        return is_visible and fnmatch.fnmatchcase(names[0], parts[0]) and matches(parts[1:], names[1:])

    inside = path.removeprefix(directory + os.sep)
    return inside != path and matches(pattern.rstrip(os.sep).split(os.sep), inside.split(os.sep))


class OtherReads:
    """Tells a listing that was made for the files which it showed from one that was made for those which it lacked.

    A listing without a pattern, such as that of `os.listdir`, does not say what the program wants. It counts as made
    for other files if one of those was read afterwards, and has another suffix than the lacking file.

    Args:
        reads: The (path, time) of each read.
    """

    def __init__(self, reads: Iterable[tuple[str, float]]) -> None:
        self._latest_ns: dict[str, dict[str, float]] = {}  # by directory and suffix
        for path, time_ns in reads:
            suffixes, suffix = self._latest_ns.setdefault(os.path.dirname(path), {}), os.path.splitext(path)[1]
            if time_ns > suffixes.get(suffix, 0) and os.path.isfile(path):
                suffixes[suffix] = time_ns

    def explain(self, directory: str, pattern: str, listed_ns: int, lacking: str) -> bool:
        """Return whether a listing was made for other files than the one that it lacked."""
        times_ns, own = self._latest_ns.get(directory, {}), os.path.splitext(lacking)[1]
        return pattern == "*" and any(ns > listed_ns for suffix, ns in times_ns.items() if suffix != own)


def take(directory: str, pattern: str, *, has_hidden: bool) -> Listing | None:
    """List the matches on this host. Return None if there are too many, or too many places to look."""
    stamp = stamps.read(directory)
    names, is_complete = _search(directory, pattern, has_hidden)
    return Listing(stamp, pattern, has_hidden, names) if is_complete and len(names) <= NAMES_MAX else None


def lacked_by(listing: Listing, directory: str, suffixes: Collection[str] = ()) -> list[str]:
    """Return the first paths below a directory of this host that another host's listing lacks.

    Args:
        suffixes: Those of which the task went on to read several files. As in `OtherReads`, it wanted no others.
    """
    if stamps.matches(listing.stamp, stamps.read(directory)):
        return []
    theirs = set(listing.names)
    ours, _ = _search(directory, listing.pattern, listing.has_hidden)
    paths = [os.path.join(directory, name) for name in ours if not (name in theirs or re.fullmatch(_OF_TOOLS, name))]
    paths = [path for path in paths if not suffixes or _holds_any(path, suffixes)]
    return [path for path in paths if not (listing.taken_ns and _is_later(path, listing.taken_ns))]


def _holds_any(path: str, suffixes: Collection[str]) -> bool:
    names, is_complete = _search(path, "**", True) if os.path.isdir(path) else ([path], True)
    return not is_complete or any(os.path.splitext(name)[1] in suffixes for name in names)


def _is_later(path: str, time_ns: int) -> bool:
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return min(status.st_mtime_ns, status.st_ctime_ns) > time_ns
    return True
