"""Finds out which hosts share the jobs' directory, and tells the user about the others."""

import contextlib
import os
import sys
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import zmesh
from zmesh.exceptions import MeshError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

SURVEY_TIMEOUT_S = 15.0
NAMES_MAX = 10  # of the hosts in a message


class Host(NamedTuple):
    """What a survey has found on one node."""

    name: str
    is_shared: bool = False
    problem: str = ""  # why jobs cannot run there at all; it follows "where"
    changed_ns: int = 0  # when its directory was last changed, or 0 if that is empty or missing


def survey(nodes: Sequence[dict[str, Any]], directory: str, paths: Sequence[str] = ()) -> dict[str, Host]:
    """Look at a directory from each node, and return the findings by node ID. A node must have current `paths`."""

    files = [path for path in paths if os.path.isfile(os.path.join(directory, path))]
    modified_ns = {path: os.stat(os.path.join(directory, path)).st_mtime_ns for path in files}
    existing = directory
    while not os.path.lexists(existing):  # --wd may name a new directory
        existing = os.path.dirname(existing)

    # This function is pickled by value, so that nodes of earlier releases can run it.
    def look() -> tuple[str, tuple[int, int] | None, str, int]:
        stamp, ancestor, changed_ns = None, directory, 0
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            changed_ns = os.stat(directory).st_mtime_ns * any(entries)
        with contextlib.suppress(OSError):
            descriptor = os.open(existing, os.O_RDONLY)  # unlike `stat`, this refreshes the attribute cache of NFS
            stamp = os.fstat(descriptor).st_ino, os.fstat(descriptor).st_ctime_ns
            os.close(descriptor)
        while not os.path.lexists(ancestor):
            ancestor = os.path.dirname(ancestor)
        access = os.X_OK if ancestor == directory else os.X_OK | os.W_OK
        problems = [f"{path} is missing" for path in paths if not os.path.lexists(os.path.join(directory, path))]
        for path, ours_ns in modified_ns.items():
            with contextlib.suppress(OSError):
                theirs_ns = os.stat(os.path.join(directory, path)).st_mtime_ns
                rounding_ns = 0 if theirs_ns % 10**9 else 10**9  # some tools copy only whole seconds
                problems += [f"{path} is older than here"] * (theirs_ns + rounding_ns < ours_ns)
        if not (os.path.isdir(ancestor) and os.access(ancestor, access)):
            problems.append(f"the directory {directory} cannot be created or entered")
        return os.uname().nodename, stamp, problems[0] if problems else "", changed_ns

    # Hosts that were installed from one image have equal inodes and times. This changes only the directory's ctime.
    with contextlib.suppress(OSError):
        status = os.stat(existing)
        os.utime(existing, ns=(status.st_atime_ns, status.st_mtime_ns))
    _, before, _, _ = look()
    task = zmesh.remote(num_cpus=0, max_retries=0, name="zmesh map")(look)
    refs = [task.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"])).remote() for node in nodes]
    ready = zmesh.wait(refs, num_returns=len(refs), timeout=SURVEY_TIMEOUT_S)[0] if refs else []
    _, after, _, _ = look()
    hosts = {}
    for node, ref in zip(nodes, refs, strict=True):
        host = Host(node["NodeManagerHostname"], problem=f"the node did not respond within {SURVEY_TIMEOUT_S:g} s")
        try:
            if ref in ready:
                name, stamp, problem, changed_ns = zmesh.get(ref)
                host = Host(name, bool(stamp and before and after and before <= stamp <= after), problem, changed_ns)
        except MeshError as error:
            host = host._replace(problem=f"a task failed ({error})")
        hosts[node["NodeID"]] = host
    return hosts


def report_left_out(hosts: Iterable[Host], directory: str) -> None:
    """Say which hosts run no jobs, in one line for each reason."""
    reasons: dict[str, list[Host]] = {}
    for host in hosts:
        unshared = f"the directory {directory} is not shared. To run jobs there anyway, add `--wd .`"
        reasons.setdefault(host.problem or unshared, []).append(host)
    for reason, some in reasons.items():
        _say(f"leaving out {_listed(some)}, where {reason}")


def report_unshared(hosts: Sequence[Host], directory: str) -> None:
    """Warn that jobs run on hosts that do not share the directory."""
    if hosts:
        _say(
            f"the directory {directory} is not shared with {_listed(hosts)}: jobs there do not see this host's files, "
            "and the files that they write stay there. --transferfile and --return copy files, and --env variables"
        )


def report_files_left(hosts: Sequence[Host], directory: str) -> None:
    """Warn that jobs have written to the directory on hosts that do not share it."""
    if hosts:
        _say(
            f"jobs have left files in {directory} on {_listed(hosts)}, where that directory is not shared. "
            "--return copies them"
        )


def report_running_here() -> None:
    """Say that no member runs jobs."""
    _say("the jobs run on this machine instead. To use the hosts, copy the files with --transferfile and --return")


def _listed(hosts: Sequence[Host]) -> str:
    names = sorted({host.name for host in hosts})
    return ", ".join(names[:NAMES_MAX]) + (f" and {len(names) - NAMES_MAX} more" if names[NAMES_MAX:] else "")


def _say(message: str) -> None:
    print(f"zmesh: {message}", file=sys.stderr, flush=True)
