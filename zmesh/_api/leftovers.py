"""Finds and removes the files that tasks wrote in copies of a directory, and that stayed on their hosts."""

import contextlib
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any

from zmesh._api.connection import require_running
from zmesh._runtime.connect import connect
from zmesh._runtime.connect.pinned_tasks import PinnedTasks
from zmesh._runtime.files import host_tasks
from zmesh._runtime.host import rundir
from zmesh._version import __version__
from zmesh.exceptions import MeshError, NotRunningError

TIMEOUT_S = 60.0

Row = tuple[str, str, int]  # (host, path, size)


def on_this_host(*, remove: bool = False) -> list[Row]:
    """Return each such file in this user's cache, after removing those that are not in use if `remove` is set."""
    if remove:
        host_tasks.remove_leftovers(running_jobs())
    return _rows(host_tasks.leftovers())


def in_mesh(*, remove: bool = False) -> tuple[list[Row], list[str]]:
    """Like `on_this_host`, for all hosts. Also return a line about each member that could not be asked.

    The session no longer sends the program's files afterwards.
    """
    members = require_running().status(brief=True)["members"]
    members = [member for member in members if member["total"] and member["state"] != "left"]
    problems: list[str] = []
    if remove:
        # Hosts may share a cache, so each must spare the programs of all.
        jobs, problems = _run(members, running_jobs)
        if not problems:
            running = sorted({job for listed in (*jobs, running_jobs()) for job in listed})
            _, problems = _run(members, host_tasks.remove_leftovers, running)
            host_tasks.remove_leftovers(running)
    found, failures = _run(members, host_tasks.leftovers)
    return sorted({row for listed in (*found, host_tasks.leftovers()) for row in _rows(listed)}), sorted(
        {*problems, *failures}
    )


def running_jobs() -> list[str]:
    """Return the IDs of the programs that will fetch files from this host.

    All nodes of a user share one cache, even if they belong to different meshes.
    """
    jobs = []
    for record in rundir.list_running():
        if record["version"] != __version__:
            raise MeshError(
                f"node {record['name']!r} (pid {record['pid']}) runs zmesh {record['version']} with the same cache, so "
                "it is not known which files its programs need: stop it first"
            )
        with contextlib.suppress(NotRunningError), contextlib.ExitStack() as stack:  # it has just stopped
            session = connect.observe(record["name"])
            stack.callback(session.shutdown)
            jobs += session.status(brief=True).get("jobs_with_files", ())
    return jobs


def _rows(listed: host_tasks.Leftovers) -> list[Row]:
    host, files = listed
    return [(host, path, size) for path, size in files]


def _run(members: Sequence[dict[str, Any]], function: Callable[..., Any], *args: Any) -> tuple[list[Any], list[str]]:
    """Run a function on each member. Return the results, and a line about each failure."""
    tasks, results, problems = PinnedTasks(require_running()), [], []
    requests = [(member, tasks.submit(bytes.fromhex(member["node"]), function, *args)) for member in members]
    deadline = monotonic() + TIMEOUT_S
    for member, request in requests:
        try:
            results.append(tasks.result(request, deadline))
        except MeshError as error:
            problems.append(f"{member['host']} was not searched, because {error}")
    return results, problems
