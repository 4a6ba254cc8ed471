"""Finds out which hosts share the jobs' directory, and tells the user about the others."""

import contextlib
import itertools
import os
import pathlib
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import zmesh
from zmesh._api import shares
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._options.archives import SCRIPT_SUFFIXES
from zmesh.exceptions import MeshError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

COMPARED_MAX = 50_000  # how many files of a host's own copy of the directory are compared
WATCHED_MAX = 5000  # how many of them are checked for what jobs have written
SURVEY_TIMEOUT_S = 15.0
NAMES_MAX = 10  # of the hosts in a message


class Host(NamedTuple):
    """What a survey has found on one node."""

    name: str
    is_shared: bool = False
    problem: str = ""  # why jobs cannot run there at all; it follows "where"
    changed_ns: int = 0  # when a file in its directory last changed; 1 if none counts, 0 if it is empty or missing
    files: Mapping[str, tuple[int, int]] = {}  # the size and modification time of those surveyed paths that it has

    def problem_with(self, path: str, ours: os.stat_result, *, must_be_equal: bool = False) -> str:
        """Return why the host's file or directory cannot stand in for this host's, or ""."""
        if path not in self.files:
            return f"{path} is missing"
        if must_be_equal and self.files[path] != (ours.st_size, ours.st_mtime_ns):
            return f"{path} has another size or modification time than here"
        _, theirs_ns = self.files[path]
        rounding_ns = 0 if theirs_ns % 10**9 else 10**9  # some tools copy only whole seconds
        is_older = stat.S_ISREG(ours.st_mode) and theirs_ns + rounding_ns < ours.st_mtime_ns
        return f"{path} is older than here" if is_older else ""


def _watched_files(directory: str, sent: frozenset[str], live: Collection[str]) -> Iterator[str]:
    for folder, folders, files in os.walk(directory):
        yield from (os.path.join(folder, name) for name in files if name[0] != "." and name not in sent)
        visible = (name for name in folders if not name.startswith((".", "__pycache__")))
        folders[:] = [name for name in visible if os.path.join(folder, name) not in live]


class _Survey(NamedTuple):
    """What each node is asked by `survey`."""

    directory: str
    before: stamps.Stamp  # of the directory, or of its nearest ancestor that exists
    paths: Sequence[str]
    sent: frozenset[str]
    is_live: bool
    live: Collection[str]  # the shared directories


def _look(asked: _Survey) -> tuple[Any, ...]:
    directory, is_live = asked.directory, asked.is_live
    here = shares.locate(directory) if is_live else directory
    ancestor, changed_ns, files = here, 0, {}
    with contextlib.suppress(OSError), os.scandir(here) as entries:
        changed_ns = int(is_live or any(entries))
    own = stamps.read(asked.before[0])
    if not is_live and own != asked.before:
        for path in itertools.islice(_watched_files(directory, asked.sent, asked.live), WATCHED_MAX):
            with contextlib.suppress(OSError):
                changed_ns = max(changed_ns, os.lstat(path).st_ctime_ns)
    while not os.path.lexists(ancestor):
        ancestor = os.path.dirname(ancestor)
    access = os.X_OK if ancestor == here else os.X_OK | os.W_OK
    is_usable = os.path.isdir(ancestor) and os.access(ancestor, access)
    problem = "" if is_usable else f"the directory {directory} cannot be created or entered"
    for path in asked.paths:
        with contextlib.suppress(OSError):
            status = os.stat(os.path.join(here, path))
            files[path] = status.st_size, status.st_mtime_ns
    return os.uname().nodename, own, problem, changed_ns, files


def survey(
    nodes: Sequence[dict[str, Any]], directory: str, paths: Sequence[str] = (), sent: frozenset[str] = frozenset()
) -> dict[str, Host]:
    """Look at a directory, and at these paths in it, from each node. Return the findings by node ID.

    Files with the names in `sent` do not count as changes.
    """
    existing = directory
    while not os.path.lexists(existing):  # --wd may name a new directory
        existing = os.path.dirname(existing)
    is_live, before = shares.is_shared(directory), stamps.stamp(existing)
    asked = _Survey(directory, before, paths, sent, is_live, shares.directories())
    task = zmesh.remote(num_cpus=0, max_retries=0, name="zmesh map")(_look)
    refs = [pinned(task, node["NodeID"]).remote(asked) for node in nodes]
    ready = zmesh.wait(refs, num_returns=len(refs), timeout=SURVEY_TIMEOUT_S)[0] if refs else []
    after = stamps.read(existing)
    hosts = {}
    for node, ref in zip(nodes, refs, strict=True):
        host = Host(node["NodeManagerHostname"], problem=f"the node did not respond within {SURVEY_TIMEOUT_S:g} s")
        try:
            if ref in ready:
                name, theirs, problem, changed_ns, files = zmesh.get(ref)
                is_shared = is_live or (stamps.matches(before, theirs) and stamps.matches(theirs, after))
                host = Host(name, is_shared, problem, changed_ns, files)
        except MeshError as error:
            host = host._replace(problem=f"a task failed ({error})")
        hosts[node["NodeID"]] = host
    return hosts


def pinned(function: Any, node: str) -> Any:
    """Return a copy of a remote function that is scheduled only on the given node."""
    return function.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node))


def require_files(
    nodes: Sequence[dict[str, Any]], directory: str, paths: Sequence[str], *, must_be_equal: bool = False
) -> dict[str, Host]:
    """Survey nodes, which have a problem unless their copies of these paths are current, or else equal to ours."""
    ours, found = _statuses(directory, paths), survey(nodes, directory, paths)
    for node, host in found.items():
        problems = (host.problem_with(path, status, must_be_equal=must_be_equal) for path, status in ours.items())
        found[node] = host._replace(problem=host.problem or next(filter(None, problems), ""))
    return found


def current_paths(nodes: Sequence[dict[str, Any]], directory: str) -> dict[str, frozenset[str]]:
    """Compare the nodes' own copies of a directory with this host's.

    Returns:
        For each node, the files that have been compared and are current there, and the directories of only such
        files. A script may import any other, so it is current only if all are.
    """
    ours = _statuses(directory, itertools.islice(_visible_files(directory), COMPARED_MAX))
    scripts = {path for path in ours if path.endswith(SCRIPT_SUFFIXES)}
    compared = _with_parents(ours) if len(ours) < COMPARED_MAX else frozenset(ours)
    current = {}
    for node, host in survey(nodes, directory, list(ours)).items():
        outdated = {
            path
            for path, status in ours.items()
            if host.problem_with(path, status) or host.files[path][0] != status.st_size
        }
        current[node] = compared - _with_parents(outdated | scripts if outdated & scripts else outdated)
    return current


def _with_parents(paths: Iterable[str]) -> frozenset[str]:
    return frozenset(str(one) for path in map(pathlib.PurePath, paths) for one in (path, *path.parents))


def _visible_files(directory: str) -> Iterator[str]:
    for folder, folders, names in os.walk(directory):
        yield from (os.path.relpath(os.path.join(folder, name), directory) for name in names)
        folders[:] = [name for name in folders if not name.startswith((".", "__pycache__"))]


def _statuses(directory: str, paths: Iterable[str]) -> dict[str, os.stat_result]:
    statuses = {}
    for path in paths:
        with contextlib.suppress(OSError):
            statuses[path] = os.stat(os.path.join(directory, path))
    return statuses


def report_left_out(hosts: Iterable[Host], directory: str) -> None:
    """Say which hosts run no jobs, in one line for each reason."""
    reasons: dict[str, list[Host]] = {}
    for host in hosts:
        unshared = f"the directory {directory} is not shared. Add `--share .`, or to run jobs there anyway, `--wd .`"
        reasons.setdefault(host.problem or unshared, []).append(host)
    for reason, some in reasons.items():
        warn("map.host_left_out", f"leaving out {_listed(some)}, where {reason}")


def report_unshared(hosts: Sequence[Host], directory: str) -> None:
    """Warn that jobs run on hosts that do not share the directory."""
    if hosts:
        warn(
            "map.unshared_directory",
            f"the directory {directory} is not shared with {_listed(hosts)}: jobs there do not see this host's files. "
            "`--share .` lets them, and --transferfile copies them",
        )


def report_files_left(hosts: Sequence[Host], directory: str) -> None:
    """Warn that jobs have written to the directory on hosts that do not share it."""
    if hosts:
        warn(
            "map.files_left",
            f"jobs have left files in {directory} on {_listed(hosts)}, where that directory is not shared. "
            "With `--share .` they write here, and --return copies them",
        )


def report_running_here() -> None:
    """Say that no member runs jobs."""
    warn(
        "map.running_here",
        "the jobs run on this machine instead. To use the hosts, add `--share .`, or copy the files with "
        "--transferfile and --return",
    )


def _listed(hosts: Sequence[Host]) -> str:
    names = sorted({host.name for host in hosts})
    return ", ".join(names[:NAMES_MAX]) + (f" and {len(names) - NAMES_MAX} more" if names[NAMES_MAX:] else "")
