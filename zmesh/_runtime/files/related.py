"""Tells which files belong together, so that versions from different places are never mixed.

A sidecar has the whole name of its main file, and more after a dash or a dot: `study.db-wal`, `reads.bam.bai`. Files
that differ only in their suffix, such as `cache.dat` and `cache.dir`, belong together if the same hosts changed them.
"""

import os
import re
from collections.abc import Hashable, Mapping


def main_files(path: str, separators: str = ".-") -> list[str]:
    """Return the paths of which a path would be a sidecar."""
    start = path.rfind(os.sep) + 2  # a name has at least one character
    return [path[: match.start()] for match in re.compile(f"[{separators}]").finditer(path, start)]


def groups(writers: Mapping[str, Hashable]) -> list[list[str]]:
    """Divide changed files into those that belong together, given who has changed each path."""
    parents = {path: path for path in writers}

    def leader(path: str) -> str:
        while parents[path] != path:
            parents[path] = parents[parents[path]]
            path = parents[path]
        return path

    by_stem: dict[tuple[str, Hashable], str] = {}
    for path, writer in writers.items():
        sibling = by_stem.setdefault((os.path.splitext(path)[0], writer), path)
        for other in (sibling, *filter(writers.__contains__, main_files(path))):
            parents[leader(path)] = leader(other)
    members: dict[str, list[str]] = {}
    for path in sorted(writers):
        members.setdefault(leader(path), []).append(path)
    return list(members.values())
