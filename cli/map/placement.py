"""Keeps jobs away from hosts that lack their files, and says so.

Each job carries a `Request`, which its host may decline. That host is then left out of the run, and jobs are pinned to
the remaining ones. Hosts are not left out if --on names them, or if none would remain. Jobs there get a temporary
directory with copies of the files that they name, unless the host has its own files at that path.
"""

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import zmesh
from zmesh.exceptions import MeshError

from . import changes
from .jobs.files import copy_of
from .jobs.other_hosts import Request, identity_of
from .jobs.task import FileRange, JobEnvironment, Outcome, Task
from .references import Finder, References
from .settings import Settings

COPIED_BYTES_MAX = 64 << 20  # of the files that are copied for one job
CHECK_TIMEOUT_S = 10.0  # a host that takes longer to check a request still declines its first job
NAMES_MAX = 10  # of the hosts in a message


class _Sent(NamedTuple):
    request: Request
    references: References


class Placement:
    """Decides which hosts take part in a run, and what each job asks of its host.

    Args:
        nodes: Returns the live nodes that could run jobs.
        check: Asks a node whether it would accept a request, and returns the generator of its reports.
    """

    def __init__(
        self,
        job_env: JobEnvironment,
        settings: Settings,
        nodes: Callable[[], list[dict[str, Any]]],
        check: Callable[[str, Request], Any],
    ) -> None:
        self._job_env, self._nodes, self._check = job_env, nodes, check
        self._may_leave_out = not settings.on
        # With file transfers, or a --wd that does not exist here, the user has chosen a directory on each host.
        self._is_manual = bool(settings.transferfile or settings.returned or settings.trc) or job_env.identity is None
        self._finder = Finder(job_env.directory)
        self._origin_runs_jobs = self._may_leave_out and any(node["NodeID"] == job_env.node for node in nodes())
        self._identity_of = functools.cache(identity_of)
        self._declined: set[str] = set()
        self._sent: dict[int, _Sent] = {}  # by job slot
        self._turns: list[str] = []  # the ID of each remaining node, once per CPU
        self._has_lost_node = False
        self._said: set[str] = set()
        self.remaining: list[dict[str, Any]] = []  # the nodes to which jobs are pinned; empty if none is left out

    def request(self, task: Task, node: str | None) -> Request:
        """Return the request for a job that goes to this node, or to any node."""
        references = self._finder.in_command(task.command)
        in_place = self._is_manual or references.names_directory
        must_run = node in self._declined or (node is None and bool(self._declined))
        request = Request(must_run=must_run, in_place=in_place, needs_path=in_place and not must_run, paths={})
        if isinstance(task.given, FileRange):
            request["paths"][task.given.path] = task.given.file_size, task.given.changed
        if not self._is_manual:
            request["may_use_own"] = not self._origin_runs_jobs
            request["paths"] = dict.fromkeys(references.absolute) | request["paths"]
            request["shared"] = {path: self._identity_of(os.path.expanduser(path)) for path in references.written}
            if must_run:
                request |= self._copies(references)
            elif references.relative or references.redirected or (in_place and self._finder.stems):
                request["shared"] = {self._job_env.directory: self._job_env.identity} | request["shared"]
        self._sent[task.slot] = _Sent(request, references)
        return request

    def _copies(self, references: References) -> Request:
        inputs, space = {}, COPIED_BYTES_MAX
        folders = [path for path in references.relative if os.path.isdir(path)]
        for path in references.relative:
            with contextlib.suppress(OSError):  # another job may have deleted it
                if os.path.isfile(path) and (size := os.path.getsize(path)) <= space:
                    inputs[path], space = copy_of(path), space - size
        return Request(inputs=inputs, folders=folders)

    def on_declined(self, report: dict[str, Any], slot: int) -> None:
        """Leave out a host that has declined a job, and all others that would."""
        if report["node"] in self._declined:
            return
        others = {node["NodeID"] for node in self._nodes()} - self._declined - {report["node"], self._job_env.node}
        checks = [self._check(node, self._sent[slot].request) for node in others]
        reports = [report]
        for check in zmesh.wait(checks, num_returns=len(checks), timeout=CHECK_TIMEOUT_S)[0] if checks else ():
            with contextlib.suppress(MeshError):
                reports += map(zmesh.get, check)
        self._decline(reports)

    def _decline(self, reports: Sequence[dict[str, Any]]) -> None:
        self._declined |= {report["node"] for report in reports}
        self._update()
        for reason in dict.fromkeys(report["declined"] for report in reports) if self.remaining else ():
            hosts = _listed([report["host"] for report in reports if report["declined"] == reason])
            self._say(f"leaving out {hosts}, where {reason}. To use a host anyway, name it with --on")

    def on_warning(self, report: dict[str, Any]) -> None:
        """Say, once per host, that jobs run there although it lacks something."""
        host = report["host"]
        message = f"jobs run on {host}, although {report['warning']} there. --transferfile and --return copy files"
        self._say(message, topic=report["node"])

    def _update(self) -> None:
        if self._may_leave_out and self._declined:
            self.remaining = [node for node in self._nodes() if node["NodeID"] not in self._declined]
            shares = {node["NodeID"]: max(1, int(node["Resources"].get("CPU", 0))) for node in self.remaining}
            turns = sorted(((turn + 0.5) / cpus, node) for node, cpus in shares.items() for turn in range(cpus))
            self._turns = [node for _, node in turns]

    def node_for(self, slot: int) -> str | None:
        """Return the node of a job slot, or None if no node is left out. Nodes get slots by their number of CPUs."""
        return self._turns[(slot - 1) % len(self._turns)] if self._turns else None

    def exclude_dead_nodes(self) -> bool:
        """Stop pinning jobs to dead nodes. Return whether any has died."""
        before = set(self._turns)
        self._update()
        self._has_lost_node |= not before.issubset(self._turns)
        return self._has_lost_node

    def on_finished(self, report: dict[str, Any], number: int, slot: int, outcome: Outcome) -> bool:
        """Handle a job that ran outside the shared directory. Return False if it must run again on another host."""
        directory, host = self._job_env.directory, report["host"]
        request, references = self._sent[slot]
        if "own" in report:
            self._say(
                f"{host} does not share the directory {directory}: jobs there read that host's own files, and what "
                "they write stays there. --transferfile and --return copy files"
            )
            return True
        if self._origin_runs_jobs and isinstance(outcome.err, bytes):
            missed = self._finder.in_message(os.fsdecode(outcome.err))
            if missed and os.path.normpath(os.path.join(directory, missed)) not in report["changes"]:
                if report["node"] not in self._declined:
                    self._decline([report | {"declined": f"the directory {directory} is not shared"}])
                print(f"zmesh: rerunning job {number}: {missed} is missing on {host}", file=sys.stderr)
                return False
        inputs = request.get("inputs", {})
        if self._finder.stems:
            self._say(
                f"{host} does not share the directory {directory}: jobs on such hosts see only the files that their "
                f"commands name, up to {COPIED_BYTES_MAX >> 20} MiB, and the files that they write are copied here",
                topic="temporary",
            )
        for path in references.relative:
            if path not in inputs and os.path.isfile(path):
                self._say(f"job {number} ran on {host} without {path}: send it with --transferfile", topic=path)
        changes.apply(number, report["changes"], inputs, references.redirected)
        return True

    def _say(self, message: str, topic: str = "") -> None:
        if (topic or message) not in self._said:
            self._said.add(topic or message)
            print(f"zmesh: {message}", file=sys.stderr, flush=True)


def _listed(hosts: Sequence[str]) -> str:
    names = sorted(set(hosts))
    return ", ".join(names[:NAMES_MAX]) + (f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else "")
