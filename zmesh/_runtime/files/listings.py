"""Compares what a pattern matches on a task's host with what it matches on the program's."""

import glob
import itertools
import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from zmesh._base import stamps

NAMES_MAX = 1000  # a host with more matches has data of its own, and is not compared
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


def _matches(directory: str, pattern: str, has_hidden: bool) -> Iterator[str]:
    return glob.iglob(pattern, root_dir=directory, recursive=True, include_hidden=has_hidden)


def take(directory: str, pattern: str, *, has_hidden: bool) -> Listing | None:
    """List the matches on this host. Return None if there are too many."""
    stamp = stamps.read(directory)
    names = list(itertools.islice(_matches(directory, pattern, has_hidden), NAMES_MAX + 1))
    return Listing(stamp, pattern, has_hidden, names) if len(names) <= NAMES_MAX else None


def lacked_by(listing: Listing, directory: str) -> list[str]:
    """Return the first paths below a directory of this host that another host's listing lacks."""
    if stamps.matches(listing.stamp, stamps.read(directory)):
        return []
    theirs = set(listing.names)
    ours = itertools.islice(_matches(directory, listing.pattern, listing.has_hidden), 10 * NAMES_MAX)
    return [os.path.join(directory, name) for name in ours if not (name in theirs or re.fullmatch(_OF_TOOLS, name))]
