"""Finds the files that tasks wrote in copies of a directory, and that stayed on their hosts."""

from time import monotonic

from zmesh._api.cluster import host_name
from zmesh._api.connection import require_running
from zmesh._runtime.connect.pinned_tasks import PinnedTasks, is_old
from zmesh._runtime.files import host_tasks
from zmesh.exceptions import MeshError

TIMEOUT_S = 60.0


def on_this_host() -> list[tuple[str, str, int]]:
    """Return the (host, path, size) of each such file in this user's cache."""
    host, files = host_tasks.leftovers()
    return [(host, path, size) for path, size in files]


def in_mesh() -> tuple[list[tuple[str, str, int]], list[str]]:
    """Return the (host, path, size) of each such file, and a line about each member that could not be searched.

    The session no longer sends the program's files afterwards.
    """
    session = require_running()
    tasks, requests = PinnedTasks(session), []
    for member in session.status(brief=True)["members"]:
        if member["total"] and member["state"] != "left":
            function = host_tasks.leftovers_on_old_host() if is_old(member) else host_tasks.leftovers
            requests.append((host_name(member), tasks.submit(bytes.fromhex(member["node"]), function)))
    rows, problems = set(on_this_host()), []
    deadline = monotonic() + TIMEOUT_S
    for address, request in requests:
        try:
            host, files = tasks.result(request, deadline)
        except MeshError as error:
            problems.append(f"{address} was not searched, because {error}")
        else:
            rows.update((host, path, size) for path, size in files)
    return sorted(rows), problems
