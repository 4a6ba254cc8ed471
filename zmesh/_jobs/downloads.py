"""Downloads what a finished job has changed in its copy."""

import contextlib
import functools
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

from zmesh._api import job_files
from zmesh._api.job_files import Change, Kind
from zmesh._base.plural import plural, some
from zmesh._jobs import hosts
from zmesh._jobs.manager import ensure_manager
from zmesh._jobs.record import IN_PLACE, Record, Upload
from zmesh._replication.peers import START_TIMEOUT_S
from zmesh.exceptions import MeshError


class Fetched(NamedTuple):
    """The outcome of a download.

    Attributes:
        directory: Where the files are now.
        obstacles: Why that is a new folder, if it is.
        written, deleted: The paths that the job has written and deleted.
    """

    attempt: int
    directory: str
    obstacles: Sequence[str]
    written: Sequence[str]
    deleted: Sequence[str]


def all_managers(node: str = "") -> tuple[dict[str, Any], dict[str, str]]:
    """Return the managers that respond and the names of all live hosts, or only those of one. Both are by node ID."""
    names = {one: member["host"] for one, member in hosts.live_members().items() if node in ("", one)}
    return hosts.connect(names, functools.partial(ensure_manager, timeout_s=START_TIMEOUT_S)), names


def fetch(
    job_id: str, upload: Upload | None, progress: hosts.Progress, node: str = "", attempt: int | None = None
) -> Fetched | None:
    """Download the changes of a job's newest attempt that is left, and remove its copy.

    They go into the directories that were sent. If this machine lacks the job's own, they go into the current one, and
    the copy stays for its owner. If any would replace something that the job has not seen, all go into a new folder.

    Args:
        upload: That of the job's order, if that still exists.
        node, attempt: Where and which attempt has just ended, if only that is wanted.

    Returns:
        None if no live host has a copy.

    Raises:
        MeshError: The download has failed. The files stay on their host.
    """
    managers, names = all_managers(node)
    if (newest := _newest_copy(managers, job_id, node, attempt)) is None:
        return None
    source, outcome = newest
    outcome = outcome._replace(tops=_trusted(outcome.tops, upload))
    location = f"the job's files stay in {names[source]}:{outcome.copy}"
    if unreadable := [change.name for change in outcome.changes if change.kind is Kind.UNREADABLE]:
        raise MeshError(f"{location}, because {some(unreadable)} cannot be read")

    root = outcome.root if os.path.isdir(outcome.root) else os.getcwd()
    try:
        with contextlib.ExitStack() as cleanup:
            download = job_files.Download(outcome, root, cleanup)
            _download_files(managers[source], outcome, download, progress)
            with download.alone():
                if obstacles := list(download.obstacles()):
                    directory = download.set_aside(quote(job_id, safe=""))
                else:
                    download.apply()
                    directory = root
    except OSError as error:
        raise MeshError(f"{location}: {getattr(error, 'cause', None) or error}") from None
    if root == outcome.root:
        hosts.ask({source: managers[source]}, job_files.copies.remove, job_id, outcome.attempt)
    written = [os.path.join(outcome.base, change.name) for change in outcome.changes if change.holds_data]
    deleted = [os.path.join(outcome.base, one.name) for one in outcome.changes if one.kind is Kind.DELETED and one.sent]
    return Fetched(outcome.attempt, directory, obstacles, written, deleted)


def _download_files(
    manager: Any, outcome: job_files.copies.Outcome, download: job_files.Download, progress: hosts.Progress
) -> None:
    """Pass the contents of the changed files to a download."""

    def start(batch: list[tuple[Change, int, int]]) -> Any:
        parts = [(change.name, change.metadata, offset, length) for change, offset, length in batch]
        return manager.call.remote(job_files.copies.read, outcome.copy, parts)

    files = [change for change in outcome.changes if change.kind is Kind.FILE]
    with progress(f"downloading {plural(len(files), 'file')}", sum(one.metadata.size for one in files)) as step:
        for batch, contents in hosts.in_batches(_parts(files), lambda part: part[2], start):
            for (change, _, length), data in zip(batch, contents, strict=True):
                download.append(change, data)
                step(length)


def _newest_copy(
    managers: dict[str, Any], job_id: str, node: str, attempt: int | None
) -> tuple[str, job_files.copies.Outcome] | None:
    """Return the node and outcome of the newest attempt that is left. See `fetch`."""
    outcomes, errors = hosts.ask(managers, job_files.copies.find, job_id, timeout_s=None)
    found = [(one, outcome) for one, outcome in outcomes.items() if outcome and attempt in (None, outcome.attempt)]
    if not found and node and node not in outcomes:
        raise MeshError(f"the job's files stay on its host, which does not respond: {errors.get(node, 'it is down')}")
    return max(found, key=lambda pair: pair[1].attempt, default=None)


def _trusted(tops: Iterable[str], upload: Upload | None) -> dict[str, bool]:
    """Return those directories that a download may change, and whether each was named. A job can edit its own list."""
    sent = {directory.path: directory.is_named for directory in upload.directories} if upload else {}
    return {top: sent.get(top, False) for top in tops if top in sent or (not upload and job_files.is_project(top))}


def _parts(files: Sequence[Change]) -> Iterator[tuple[Change, int, int]]:
    """Yield (file, offset, length). An empty file has one part too."""
    for change in files:
        for offset in range(0, max(1, change.metadata.size), hosts.BATCH_BYTES):
            yield change, offset, min(hosts.BATCH_BYTES, change.metadata.size - offset)


def remove(job_id: str) -> list[str]:
    """Delete the copies of all attempts of a job. Return the names of the running hosts that may still have one."""
    managers, names = all_managers()
    is_gone, _ = hosts.ask(managers, job_files.copies.remove, job_id)
    return [name for node, name in names.items() if not is_gone.get(node)]


def may_have_files(record: Record) -> bool:
    """Return whether a job has run in a copy."""
    directories = record.order.upload.directories if record.order.upload else ()
    return any(one.state != IN_PLACE for one in directories) and bool(record.started_s or record.earlier)
