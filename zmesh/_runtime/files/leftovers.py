"""Lists and removes the files that jobs and tasks have written in this host's copies, for `zmesh leftovers`."""

import contextlib
import glob
import os
import shutil
from collections.abc import Iterator

from zmesh._options import job_directories
from zmesh._options.archives import digest_of
from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.files.changes import AUTOMATIC, MAKING, PROJECTS, WORK, Change, Kind, changes, entries, holds_data
from zmesh._runtime.host import rundir
from zmesh._version import __version__
from zmesh.exceptions import MeshError

_OWN_ENTRIES = rf"{WORK}[0-9a-f]+\b.*|unlocked|manifest"  # all else beside a copy was written through `..`


def all_copies() -> list[str]:
    """Return the paths of the copies in this host's cache."""
    roots = [glob.escape(cache_root()), f"{glob.escape(cache_root())}/{PROJECTS}"]
    patterns = [f"{root}/{folder}{WORK}*" for root in roots for folder in ("", "unlocked/*.*/")]
    return [path for pattern in patterns for path in glob.glob(pattern) if os.path.isdir(path)]


def private_directory(key: str, name: str) -> str:
    """Return an empty copy without a record, or the one that the key has. It is in use while this process lives."""
    entry = f"{WORK}{digest_of(os.fsencode(key))}-{name[:40]}{AUTOMATIC}"
    return Cache(os.path.join(cache_root(), PROJECTS)).get(entry, os.mkdir)


def remove_copy(copy: str) -> bool:
    """Delete a copy with its files, unless it is in use. Return whether it is gone."""
    if os.path.exists(copy + MAKING):
        return Cache(os.path.dirname(copy)).remove(os.path.basename(copy), with_data=True)
    shutil.rmtree(copy, ignore_errors=True)  # the cache has no locks
    return not os.path.exists(copy)


def _strays(projects: str) -> Iterator[Change]:
    return (entry for entry in entries(projects, skipped=_OWN_ENTRIES) if entry.holds_data)


def list_leftovers() -> list[tuple[str, str, int]]:
    """Return the host name, path and size of each file that nobody has fetched."""
    projects = os.path.join(cache_root(), PROJECTS)
    found = [(projects, _strays(projects)), *((copy, changes(copy)) for copy in all_copies())]
    files = [
        (os.path.join(directory, change.name), change.metadata.size if change.kind is Kind.FILE else 0)
        for directory, listed in found
        for change in listed
        if change.holds_data
    ]
    return sorted((os.uname().nodename, path, size) for path, size in (*files, *job_directories.leftovers()))


def remove_leftovers() -> None:
    """Delete the files that `list_leftovers` returns, except those of running jobs, tasks and actors.

    Raises:
        MeshError: A node of another release may need them.
    """
    for record in rundir.list_running():
        if record["version"] != __version__:
            raise MeshError(
                f"node {record['name']!r} (pid {record['pid']}) runs zmesh {record['version']} with the same cache, so "
                "it is not known which files its programs need: stop it first"
            )
    for copy in filter(holds_data, all_copies()):
        remove_copy(copy)
    projects = os.path.join(cache_root(), PROJECTS)
    for change in list(_strays(projects)):
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(projects, change.name))
    job_directories.remove_leftovers()
