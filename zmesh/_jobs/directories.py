"""On a job's host, provides the directories that were sent with it."""

import contextlib
import os
import re
import shlex
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from zmesh._api import cluster, internal, job_files
from zmesh._base import stamps
from zmesh._jobs import hosts
from zmesh._jobs.record import EMPTY, IN_PLACE, SENT, Chunk, Directory, Order, Upload
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._options.variables import portable
from zmesh.exceptions import MeshError

RENEW_S = 1800.0  # well below `chunks.IN_USE_S`
RETRY_S = 10.0
POLL_INTERVAL_S = 1.0
_RULE = "A job has only the directories that it takes with it, at their absolute paths on your machine"


class Launch(NamedTuple):
    """How a job's command is started.

    Attributes:
        refusals: Returns why the job must fail, even if the command has succeeded.
    """

    command: list[str]
    directory: str
    refusals: Callable[[], list[str]] = list


class _Copy(NamedTuple):
    """A folder in this host's cache, which has the directories `sent` below it at their absolute paths."""

    path: str
    sent: list[str]
    is_mounted: bool
    why_unmounted: str

    def locate(self, path: str) -> str:
        """Return where this host has one of the submitter's paths."""
        return self.path + path if any(job_files.is_below(path, top) for top in self.sent) else path


def prepare(
    order: Order, upload: Upload, node: str, attempt: int, variables: dict[str, str], cleanup: contextlib.ExitStack
) -> Launch:
    """Copy the directories that this host lacks. Return how to start a job in them.

    Args:
        variables: Those of the command, which are updated.
        cleanup: Must be closed when the command has ended.

    Raises:
        MeshError: This host cannot get the files, or cannot fence the others.
    """
    lacking = [directory for directory in upload.directories if not _is_here(directory)]
    variables[SHARE_VARIABLE] = os.pathsep.join(upload.named)
    variables["PWD"] = upload.root
    if not lacking:
        return Launch(["/bin/sh", "-c", order.command], upload.root, _fence(upload, variables, cleanup))
    if unsent := [directory.path for directory in lacking if directory.state == IN_PLACE]:
        raise MeshError(f"its host lacks {unsent[0]}, which was not uploaded since all hosts had it. Submit it again")

    copy = _create_copy(order, upload, lacking, node, attempt)
    moved = {path: copy.locate(path) for path in copy.sent}
    moved |= {path: copy.locate(real) for path, real in upload.aliases.items()}
    if any(directory.state == EMPTY for directory in lacking):
        variables["PWD"] = copy.path + upload.root
    elif not copy.is_mounted:
        variables["PWD"] = copy.locate(upload.root)
    if copy.is_mounted and copy.sent:
        variables[SHARE_VARIABLE] = os.pathsep.join(dict.fromkeys([*upload.named, *copy.sent, variables["PWD"]]))
        command = job_files.launcher.wrap(["/bin/sh", "-c", order.command], moved, variables, cleanup)
        return Launch(command, os.sep, _fence(upload, variables, cleanup))
    if order.home == node:  # the originals are here
        moved = {}
    launch = _redirect_to_copy(order, upload, copy, moved, variables)
    if not (copy.sent and moved):
        return launch._replace(refusals=_fence(upload, variables, cleanup))
    limit = f"A job on {os.uname().nodename} can use only relative paths, because {copy.why_unmounted}"
    return launch._replace(refusals=_fence(upload, variables, cleanup, moved, limit))


def _create_copy(order: Order, upload: Upload, lacking: list[Directory], node: str, attempt: int) -> _Copy:
    manifest = _manifest_of(order, upload, node)
    sent = [directory.path for directory in lacking if directory.state == SENT]
    entries = [entry for path in sent for entry in manifest[path]]
    ability = cluster.status()["mounts"]
    _, is_mounted = internal.describe_mounts(ability)
    tops = {directory.path: directory.is_named for directory in lacking}
    path = job_files.copies.create(order.id, attempt, upload.root, tops, entries, is_mounted=is_mounted)
    job_files.keep_host_for(path)
    return _Copy(path, sent, is_mounted, "".join(ability[1:]))


def _redirect_to_copy(
    order: Order, upload: Upload, copy: _Copy, moved: dict[str, str], variables: dict[str, str]
) -> Launch:
    """Replace the paths in a job's command and variables, on a host that cannot mount the copy in their place."""
    directory = variables["PWD"]
    for name in portable(order.environment).keys() & variables.keys():
        variables[name] = _with_paths_of_copy(variables[name], moved, separators=":")
    # The cache is a hidden directory, which is shared only by name.
    in_place = [path for path in upload.named if copy.locate(path) == path]
    variables |= {SHARE_VARIABLE: os.pathsep.join([copy.path, *in_place]), "PWD": directory}
    return Launch(["/bin/sh", "-c", _with_paths_of_copy(order.command, moved)], directory)


def _fence(
    upload: Upload,
    variables: dict[str, str],
    cleanup: contextlib.ExitStack,
    unreachable: Collection[str] = (),
    limit: str = _RULE,
) -> Callable[[], list[str]]:
    paths = [directory.path for directory in upload.directories if directory.state != EMPTY]
    present = [path for path in (*paths, *upload.aliases) if path not in unreachable]
    return job_files.fencing.enter(upload.fence, present, [*unreachable], limit, variables, cleanup)


def _manifest_of(order: Order, upload: Upload, node: str) -> job_files.manifest.Manifest:
    """Return the entries of each directory that was sent."""
    if upload.manifest is not None:
        return hosts.gather_manifest(node, upload.manifest)
    if upload.is_packaged:
        return {upload.root: job_files.copies.entries_of_package(order.package or b"", upload.root)}
    return {}


def _is_here(directory: Directory) -> bool:
    """Return whether this host has the very directory. Its stamp alone may match on a clone of the submitter."""
    if not directory.stamp:
        return False
    inode, changed_ns = directory.stamp
    stamp, had_it = (directory.path, inode, changed_ns), os.uname().nodename in directory.hosts
    if had_it and directory.state == IN_PLACE:  # it may have been replaced since, as by a new checkout
        return os.path.isdir(directory.path)
    if had_it or job_files.is_on_network(directory.path):
        return stamps.is_shared(stamp)
    return stamps.is_unchanged(stamp)


def _with_paths_of_copy(text: str, moved: dict[str, str], separators: str = "") -> str:
    """Redirect the absolute paths in a command line or a variable, on a host that cannot mount the copy at them.

    Args:
        separators: Further characters that separate paths.
    """
    # The quoting of any other path would depend on that of each word.
    paths = sorted((path for path, here in moved.items() if shlex.quote(here) == here), key=len, reverse=True)
    if not paths:
        return text
    pattern = rf"""(?<![^\s'"=<>({separators}])({"|".join(map(re.escape, paths))})(?![^\s'"/;&|){separators}])"""
    return re.sub(pattern, lambda match: moved[match[1]], text)


def keep_contents(node: str, manifests: Callable[[], Collection[Chunk]]) -> None:
    """Forever keep the files of some jobs on this host, so that they are replicated like their records."""
    due_s: dict[Chunk, float] = {}
    evict_s = 0.0
    while True:
        time.sleep(POLL_INTERVAL_S)
        due_s = {manifest: due_s.get(manifest, 0.0) for manifest in manifests()}
        for manifest in [manifest for manifest in due_s if due_s[manifest] <= time.monotonic()]:
            due_s[manifest] = time.monotonic() + RETRY_S
            with contextlib.suppress(MeshError, OSError):  # a job that needs them reports it
                hosts.gather_manifest(node, manifest)
                due_s[manifest] = time.monotonic() + RENEW_S
        if evict_s <= time.monotonic():
            evict_s = time.monotonic() + RENEW_S
            with contextlib.suppress(MeshError, OSError):
                job_files.chunks.evict()
