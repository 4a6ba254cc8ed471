"""`Watch`, the monitoring client behind the command line, the dashboard and `zmesh.util.state`.

Each query is sent to all members concurrently, and their replies are merged into the types of `zmesh.watch.schema`.
"""

import contextlib
import platform
import re
import threading
from time import monotonic, time
from typing import Any, Self

from zmesh._api import cluster
from zmesh._api.observer import Observer
from zmesh._base.urls import redact
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._version import __version__
from zmesh._wire.rows import (
    ActorInfo,
    ActorReport,
    CallSite,
    DebugSession,
    Dependents,
    DriverInfo,
    DurationHistogram,
    FailedTask,
    FailureGroup,
    FunctionStats,
    HostInfo,
    MetricSample,
    PendingGroup,
    PendingTask,
    ProcessRow,
    Row,
    StackDump,
    StackSamples,
    SubmissionTime,
    WaitReason,
    WorkerInfo,
    WorkerRuns,
    iter_runs,
    of_type,
)
from zmesh._wire.runs import matches_function
from zmesh.exceptions import ConfigError, GetTimeoutError
from zmesh.pools import shown
from zmesh.watch import _overview
from zmesh.watch._counters import Counters
from zmesh.watch._ids import display_names, expand_id, names_of, unique_names
from zmesh.watch._libraries import operator_rows, search_rows, served_rows
from zmesh.watch._logs import read_lines
from zmesh.watch._processes import actor_rows, debug_row, host_rows, job_rows, pool_row, worker_rows
from zmesh.watch._profiles import speedscope
from zmesh.watch._recent import RecentRuns
from zmesh.watch._tasks import STATES, dependents_of, task_id, task_rows
from zmesh.watch._trace import chrome_trace
from zmesh.watch.metrics import families
from zmesh.watch.schema import Family, NextRow, Now, TaskRow

MEMBERS_TTL_S = 1.0  # how long the member list is cached
SUBMISSIONS_MAX = 1000  # a query asks owners for the submission times of at most this many tasks
# Each overview query also fetches this much of the period that the previous query covered, because a run may have been
# recorded while that query was in progress.
OVERLAP_S = 0.5
DEPENDENTS_MAX = 1100  # a query for a task also finds those that have failed because of it
ROWS_MAX = 100_000  # the maximum number of rows fetched for a filter that nodes cannot apply themselves
TRACE_MAX = 200_000  # the maximum number of task runs in a timeline; also the row limit of most other queries
# An actor's ID consists of the ID of the task that created it, followed by these bytes.
ACTOR_ID_SUFFIX = bytes((0, 0, 0, 1))
SHORT_MAX = 10_000  # the maximum number of task runs searched to expand a short ID


class Watch:
    """A client that queries the state of one mesh.

    Methods can be called from any thread. A query waits up to 1.5 s for a busy process, and then reports that process
    in the result's "silent" list. Where a method takes `limit`, "more" is the number of rows that were omitted.

    Args:
        node: The name of a node on this host, or the HOST:PORT of a remote member. None selects this program's mesh.

    Raises:
        NotRunningError: The node is not running.

    Example:
        >>> from zmesh.watch.watch import Watch
        >>> Watch().now()["tasks"]["failed"]
        0
    """

    def __init__(self, node: str | None = None) -> None:
        self._observer = Observer(node)
        self._lock, self._overview_lock = threading.Lock(), threading.Lock()
        self._recent = RecentRuns()
        self._counters = Counters()
        self._scraping: dict[str, threading.Lock] = {}  # per-node locks, held while that node's metrics are read
        self._members: list[dict[str, Any]] = []
        self._accepted_names: dict[str, tuple[str, ...]] = {}  # by node ID
        self._members_s = -MEMBERS_TTL_S
        self._hosts_seen: dict[str, str] = {}  # their names, by node ID

    def close(self) -> None:
        """Disconnect from the mesh."""
        self._observer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # Members.

    def members(self) -> list[dict[str, Any]]:
        """Return one dict per member, as in `zmesh.status()`. A node that is private to one driver lists only itself.

        A member with the default name, or with the same name as another, has its host's name or its address instead.
        The key `instance` has its name in the labels of metrics, which is never a host name.
        """
        with self._lock:
            if monotonic() - self._members_s >= MEMBERS_TTL_S:
                reply = self._observer.status()
                store = reply.get("store")
                private_node = {
                    "node": reply["node"],
                    "name": "",
                    "host": "",
                    "state": "alive",
                    "address": "",
                    "link": "",
                    "labels": {},
                    "store": [store["used"], store["capacity"]] if store else [],
                    "version": __version__,
                    "workers": len(reply.get("workers", ())),
                }
                members = reply.get("members") or [private_node | reply["resources"]]
                self._accepted_names = {one["node"]: names_of(*_identity(one)) for one in members}
                self._members = _with_unique_names(members)
                self._members_s = monotonic()
                for one in self._members:
                    if one["total"]:
                        self._hosts_seen.setdefault(one["node"], one["name"])
            return self._members

    def names(self) -> dict[str, str]:
        """Return the names of the members, by node ID."""
        return {member["node"]: member["name"] for member in self.members()}

    def _live_nodes(self) -> list[str]:
        return [member["node"] for member in self.members() if member["state"] in ("alive", "suspect", "leaving")]

    def _select_nodes(self, node: str) -> list[str]:
        """Return the IDs of the members to query. `node` is a member's name or ID, or "" for all live members."""
        if not node:
            return self._live_nodes()
        members = self.members()
        matching = [one["node"] for one in members if node in (one["node"], one["name"], one["instance"])]
        matching = matching or [node_id for node_id, names in self._accepted_names.items() if node in names]
        if not matching:
            known = ", ".join(member["name"] or member["node"] for member in self.members())
            raise ConfigError(f"no node {node!r} is in this mesh; its nodes are: {known}")
        return matching

    def _expand_id(self, text: str) -> str:
        """Expand a short ID to a full one."""

        def programs() -> list[str]:
            result = self._observer.query(
                self._live_nodes(), _kinds(DriverInfo, WorkerRuns, WorkerInfo, FailedTask), limit=SHORT_MAX
            )
            peers = [run.owner for row in of_type(WorkerRuns, result.rows) for run in iter_runs(row.data)]
            peers += [row.task[0] for row in of_type(FailedTask, result.rows)]
            for row in of_type(ProcessRow, result.rows):
                # A task's short ID names the process that submitted it, which may be a worker as well as a driver.
                peers += [row.process.peer, row.process.job]
            return [peer.hex() for peer in peers]

        return expand_id(text, programs)

    def _with_names(self, silent: list[str]) -> list[str]:
        """Replace node IDs with node names in messages about unresponsive processes."""
        names = self.names()
        for node, name in names.items():
            silent = [
                re.sub(rf"\S+ \(node {node}\)", f"node {node}", text).replace(node, name or node) for text in silent
            ]
        return silent

    # Queries. zmesh/watch/schema.py defines their results.

    def now(self, cursor: str = "") -> Now:
        """Return the overview.

        If the cursor of an earlier result is passed, the worker timelines contain only runs newer than that result.
        """
        cursor_s = _parse_cursor(cursor)
        what = _kinds(FunctionStats, FailureGroup, WorkerRuns, PendingGroup, HostInfo, DebugSession)
        # Allow only one query at a time, because each fetches just the runs that earlier queries have not cached.
        with self._overview_lock:
            now = time()
            oldest = now - _overview.SPENT_S
            since = max(oldest, self._recent.since - OVERLAP_S)
            result = self._observer.query(self._live_nodes(), what, since=since, limit=_overview.RUNS_MAX)
            runs = self._recent.add(of_type(WorkerRuns, result.rows), oldest, now)
        rows = [*(row for row in result.rows if not isinstance(row, WorkerRuns)), *runs]
        return _overview.overview(
            rows,
            self._with_names(result.silent),
            self.members(),
            version=__version__,
            now=now,
            since=max(cursor_s, now - _overview.LANES_S),
            missing=self._missing(),
        )

    def _missing(self) -> list[str]:
        """Return the names of the hosts whose nodes have ended, as far as this object or the mesh remembers them."""
        living = set(self._live_nodes())
        return [*dict.fromkeys(name for node, name in self._hosts_seen.copy().items() if node not in living)]

    def tasks(
        self, *, state: str = "", function: str = "", job: str = "", node: str = "", limit: int = 100, cursor: str = ""
    ) -> dict[str, Any]:
        """List tasks: the longest running first, then failed and waiting ones, then the most recent.

        Args:
            state: Only tasks in this state. The state's name is case-insensitive, and "" selects all states.
            function: Only tasks of this function, method or class.
            job: Only tasks of the job with this ID.
            node: Query only the member with this name or ID.
            limit: The maximum number of rows.
            cursor: The cursor of an earlier result. Omits tasks that had finished by then.

        Returns:
            A dict with the keys "rows" (a list of TaskRow), "more", "cursor", "silent" and "missing".
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        state = check_state(state)
        filters: dict[str, Any] = {"state": state} if state else {}
        if function:
            filters["function"] = function
        if job:
            job = self._expand_id(job)
            filters["job"] = _parse_id(job, "a job", 16)
        now = time()
        rows, more, silent = self._rows(self._select_nodes(node), filters, _parse_cursor(cursor), limit)
        rows = [
            row
            for row in rows
            if state in ("", row["state"]) and matches_function(row["function"], function) and job in ("", row["job"])
        ]
        more += max(0, len(rows) - limit)
        return {
            "rows": rows[:limit],
            "more": more,
            "cursor": f"{now:.6f}",
            "silent": silent,
            "missing": self._missing(),
        }

    def _rows(
        self, nodes: list[str], filters: dict[str, Any], since: float, limit: int
    ) -> tuple[list[TaskRow], int, list[str]]:
        what = _kinds(WorkerRuns, PendingTask, FailedTask, WorkerInfo, DebugSession)
        result = self._observer.query(nodes, what, filters=filters, since=since, limit=limit)
        rows = task_rows(result.rows, self.names())
        unknown = [row["task_id"] for row in rows[:SUBMISSIONS_MAX] if row["submitted_s"] is None or not row["made_at"]]
        if unknown:
            by_id = {"tasks": b"".join(map(bytes.fromhex, dict.fromkeys(unknown)))}
            submissions = self._observer.query(
                self._live_nodes(), _kinds(SubmissionTime, CallSite), filters=by_id, limit=SUBMISSIONS_MAX * 2
            )
            rows = task_rows([*result.rows, *submissions.rows], self.names())
        return rows, result.more, self._with_names(result.silent)

    def task(self, task_id: str) -> dict[str, Any]:
        """Return the details of one task.

        Args:
            task_id: The 48-digit ID from `ref.task_id()`, a short ID, or the ID of one of the task's results.

        Returns:
            A TaskRow plus "attempts" ([TaskRow]), "why" ([str]) and "next" ([NextRow]), or {} if the task is unknown.

        Raises:
            GetTimeoutError: The task was not found, and a process that may know about the task did not respond.
        """
        wanted = _parse_id(self._expand_id(task_id)[:48], "a task", 24)
        rows, _, silent = self._rows(self._live_nodes(), {"task": wanted}, 0.0, DEPENDENTS_MAX)
        rows = [row for row in rows if row["task_id"] == wanted.hex()]
        if not rows:
            if silent:
                raise GetTimeoutError(f"task {task_id} was not found, but {silent[0]}")
            return {}
        rows.sort(key=lambda row: (row["attempt"], row["ended_s"] is None))
        has_ended = rows[-1]["state"] in ("FINISHED", "FAILED", "CANCELLED")
        why, dependents = ([], []) if has_ended else self._reasons(wanted + bytes(4))
        if rows[-1]["state"] == "RUNNING" and rows[-1]["waits_for"]:  # it is paused in the debugger
            why = [rows[-1]["waits_for"]]
        if rows[-1]["state"] == "FAILED":
            failed = self._observer.query(
                self._live_nodes(), _kinds(FailedTask), filters={"task": wanted}, limit=DEPENDENTS_MAX
            )
            dependents = dependents_of(wanted.hex(), failed.rows)
        for text in [text for text in why if _overview.BEHIND in text]:
            why += self._holders(text.partition(" is queued behind ")[0].rpartition(": ")[2])
        return {**rows[-1], "attempts": rows, "why": why, "next": dependents, "silent": silent}

    def why(self, what: str) -> dict[str, Any]:
        """Explain what a task, actor, placement group or object reference is waiting for.

        Args:
            what: The ID to look up. A task or an actor can also be given by its short ID.

        Returns:
            A dict with the keys "id", "kind", "state" and "why", or {} if the ID is unknown. "why" is a list of
            sentences.
        """
        what = self._expand_id(what).lower()
        if len(what) not in (32, 48, 56) or what.strip("0123456789abcdef"):
            raise ConfigError(f"{what!r} is not a valid ID: `zmesh tasks` and `zmesh actors` list IDs")
        for group in self.groups():
            if group["placement_group_id"] == what:
                why = group["why"] or f"it is {group['state']}"
                return {
                    "id": group["placement_group_id"],
                    "kind": "placement group",
                    "state": group["state"],
                    "why": [why],
                }
        for actor in self.actors(limit=10_000)["rows"]:
            # Compare only the first 48 digits, so that the ID of the task that created the actor matches too.
            if actor["actor_id"][:48] == what[:48]:
                return {
                    "id": actor["actor_id"],
                    "kind": "actor",
                    "state": actor["state"],
                    "why": self._why_actor(actor),
                }
        task = self.task(what) if len(what) > 32 else {}
        if not task:
            return {}
        state = task["state"]
        why = task["why"] or [f"{task['name']} is {state}"]
        if state == "FAILED":
            why.append(task["error"].rstrip())
        return {"id": task["task_id"], "kind": "task", "state": state, "why": why}

    def _why_actor(self, actor: dict[str, Any]) -> list[str]:
        if actor["state"] in ("PENDING_CREATION", "RESTARTING"):
            reasons, _ = self._reasons(bytes.fromhex(actor["actor_id"]))
            return reasons
        if actor["state"] == "DEAD":
            return [actor["why"] or f"{actor['class_name']} is dead"]
        runs = f"it is running {actor['runs']}" if actor["runs"] else "it is waiting for calls"
        return [f"actor {actor['class_name']} is alive", runs, f"{actor['calls']} calls have no result yet"]

    def _reasons(self, oid: bytes) -> tuple[list[str], list[NextRow]]:
        """Return the chain of reasons why an object is pending, and the tasks that are waiting for it."""
        home = [node for node in self._live_nodes() if node == oid[:8].hex()] or self._live_nodes()
        result = self._observer.query(home, _kinds(WaitReason), filters={"object": oid})
        reason = next((redact(row.reason) for row in of_type(WaitReason, result.rows)), "")
        silent = "its owner did not respond: it has exited, is suspended or is very busy"
        dependents = [
            NextRow(function=row.function, count=row.count, task_id=task_id(*row.task))
            for row in of_type(Dependents, result.rows)
        ]
        if not reason:
            return [silent], dependents
        return [*self._with_names(result.silent), self._with_pids(reason)], dependents

    def _with_pids(self, text: str) -> str:
        """Replace worker IDs with PIDs and node names, as `zmesh workers` shows them."""
        if " worker " in text:
            names = self.names()
            result = self._observer.query(self._live_nodes(), _kinds(WorkerInfo), limit=TRACE_MAX)
            for row in of_type(WorkerInfo, result.rows):
                node, pid, worker, _ = row.process
                location = f"pid {pid} of {names.get(node.hex()) or node.hex()}"
                text = text.replace(f"worker {worker.hex()[-8:]}", location)
        return text

    def _holders(self, function: str) -> list[str]:
        """Describe the longest-running call of a function, if there is one."""
        rows, _, _ = self._rows(self._live_nodes(), {"function": function, "state": "RUNNING"}, 0.0, 100)
        running = [row for row in rows if row["started_s"] and row["state"] == "RUNNING"]
        if not running:
            return []
        oldest = min(running, key=lambda row: row["started_s"] or 0.0)
        since = oldest["started_s"] or 0.0
        location = f"pid {oldest['pid']} of {oldest['node_name'] or oldest['node']}"
        return [f"{function} {oldest['task_id']} has run for {max(0.0, time() - since):.0f} s, {location}"]

    def groups(self) -> list[dict[str, Any]]:
        """Return one dict per placement group, in the format of `placement_group_table`."""
        groups: dict[str, dict[str, Any]] = {}
        for node in self._live_nodes():
            with contextlib.suppress(GetTimeoutError):
                groups |= self._observer.status(node, 2.0)["placement_groups"]
        return list(groups.values())

    def actors(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """List actors, starting with those that are not alive.

        Args:
            state: Only actors whose state starts with this case-insensitive string.
            function: Only actors of the class with this name.
            job: Only actors of the job with this ID.
            limit: The maximum number of rows.

        Returns:
            A dict with the keys "rows" (a list of ActorRow), "more" and "silent".
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        job = self._expand_id(job)
        result = self._observer.query(self._live_nodes(), _kinds(ActorInfo, WorkerInfo, PendingTask), limit=TRACE_MAX)
        rows = [
            actor
            for actor in actor_rows(result.rows, self.names())
            if actor["state"].startswith(state.upper())
            and function in ("", actor["class_name"])
            and job in ("", actor["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._with_names(result.silent)}

    def workers(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """List workers, starting with those that are busy.

        Returns a dict with the keys "rows" (a list of WorkerRow), "more" and "silent".
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        job = self._expand_id(job)
        result = self._observer.query(self._live_nodes(), _kinds(WorkerInfo, DebugSession), limit=TRACE_MAX)
        rows = [
            worker
            for worker in worker_rows(result.rows, self.names())
            if state.lower() in ("", worker["state"])
            and function in ("", worker["function"])
            and job in ("", worker["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._with_names(result.silent)}

    def failures(self, *, limit: int = 100) -> dict[str, Any]:
        """List failures, newest first.

        Returns a dict with the keys "rows" (a list of FailureRow), "more", "silent" and "missing".
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        result = self._observer.query(self._live_nodes(), _kinds(FailureGroup), limit=limit)
        rows = _overview.failure_rows(result.rows, self.names())
        return {
            "rows": rows,
            "more": result.more,
            "silent": self._with_names(result.silent),
            "missing": self._missing(),
        }

    def logs(
        self,
        *,
        job: str = "",
        task: str = "",
        actor: str = "",
        function: str = "",
        node: str = "",
        grep: str = "",
        since_s: float | None = None,
        tail: int = 200,
        cursor: str = "",
    ) -> dict[str, Any]:
        """Return the most recent output of tasks, oldest line first.

        Args:
            job: Only output of the job with this ID.
            task: Only output of the task or actor call with this ID.
            actor: Only output of the actor with this ID.
            function: Only output of this function.
            node: Only output from the member with this name or ID.
            grep: Only lines that contain a match of this regular expression.
            since_s: Only output after this Unix timestamp.
            tail: The maximum number of lines.
            cursor: The cursor of an earlier result. Only newer output is returned.

        Returns:
            A dict with the keys "rows" (a list of LogLine), "cursor" and "silent".
        """
        tail = as_integer("tail", tail, maximum=INT32_MAX)
        try:
            pattern = re.compile(grep)
        except (re.error, OverflowError, RecursionError) as error:
            raise ConfigError(f"{grep!r} is not a valid regular expression: {error}") from None
        filters: dict[str, Any] = {"function": function} if function else {}
        if job:
            filters["job"] = _parse_id(self._expand_id(job), "a job", 16)
        since, nodes = max(_parse_cursor(cursor), since_s or 0.0), self._select_nodes(node)
        if task:
            filters["task"] = bytes.fromhex(self._known_task(task)["task_id"])
        elif actor:
            filters["task"] = self._creation_of(actor)
        rows, silent = read_lines(self._observer, self.names(), nodes, filters, since, pattern, tail)
        last = rows[-1]["time_s"] if rows else _parse_cursor(cursor)
        return {"rows": rows, "cursor": repr(last), "silent": self._with_names(silent)}

    def _known_task(self, task: str) -> dict[str, Any]:
        if details := self.task(task):
            return details
        raise ConfigError(f"task {task!r} is unknown, or its record has expired: `zmesh tasks` lists the known tasks")

    def _creation_of(self, actor: str) -> bytes:
        """Return the ID of an actor's creation task."""
        creation = _parse_id(self._expand_id(actor)[:48], "an actor", 24)
        filters = {"actor": creation + ACTOR_ID_SUFFIX}
        if self._observer.query(self._live_nodes(), _kinds(WorkerRuns), filters=filters, limit=1).rows:
            return creation
        if self.task(creation.hex()):
            return creation
        if any(row["actor_id"] == filters["actor"].hex() for row in self.actors(limit=ROWS_MAX)["rows"]):
            return creation
        raise ConfigError(f"no actor {actor!r} has run in this mesh: `zmesh actors` lists the actors")

    def objects(self, *, limit: int = 100) -> dict[str, Any]:
        """List objects.

        Returns a dict with the keys "rows" and "more". The rows are in the format of `zmesh.util.state.list_objects`.
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        rows = self._observer.objects()
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit)}

    def hosts(self) -> dict[str, Any]:
        """List the hosts. Returns a dict with the keys "rows" (a list of HostRow), "more" and "silent"."""
        result = self._observer.query(self._live_nodes(), _kinds(HostInfo, WorkerInfo), limit=TRACE_MAX)
        rows = host_rows(result.rows, [member for member in self.members() if member["total"]], time())
        return {"rows": rows, "more": 0, "silent": self._with_names(result.silent)}

    def jobs(self) -> dict[str, Any]:
        """List jobs, autoscaling pools, Tune searches, Serve deployments and dataset operators.

        Returns a dict of lists, with the keys "rows" (JobRow), "pools" (PoolRow), "searches" (SearchRow), "served"
        (ServedRow), "operators" (OperatorRow) and "silent".
        """
        result = self._observer.query(
            self._live_nodes(), _kinds(DriverInfo, ActorReport, MetricSample), limit=TRACE_MAX
        )
        return {
            "rows": job_rows(result.rows, self.names()),
            "pools": [pool_row(shown(pool)) for pool in self._observer.pools()],
            "searches": search_rows(result.rows),
            "served": served_rows(result.rows),
            "operators": operator_rows(result.rows),
            "silent": self._with_names(result.silent),
        }

    def metrics(self, *, node: str = "") -> list[Family]:
        """Return all metrics of the mesh, or of one node. `zmesh.watch.metrics.exposition` formats them as text.

        Counters never decrease between calls on the same Watch, except that some built-in ones start from zero when
        their node is restarted.
        """
        what = _kinds(
            FunctionStats, DurationHistogram, PendingGroup, HostInfo, WorkerInfo, ActorInfo, DriverInfo, MetricSample
        )
        selected = self._select_nodes(node)
        with contextlib.ExitStack() as locks:
            # Allow one scrape per node at a time, so that an older reply is never counted after a newer one.
            for node_id in sorted(selected):
                locks.enter_context(self._scraping.setdefault(node_id, threading.Lock()))
            results = self._observer.query_each(selected, what, limit=TRACE_MAX)
            rows = {node_id: result.rows for node_id, result in results.items()}
            incomplete = [node_id for node_id, result in results.items() if result.silent]
            all_members = [member | {"name": member["instance"]} for member in self.members()]
            members = [member for member in all_members if not node or member["node"] in selected]
            with self._lock:
                known = {member["node"] for member in all_members}
                self._scraping = {node_id: lock for node_id, lock in self._scraping.copy().items() if node_id in known}
                self._counters.keep_only({member["name"] or member["node"] for member in all_members})
                truncated = [node_id for node_id, result in results.items() if result.more]
                python = platform.python_version()
                return families(rows, members, __version__, python, self._counters, incomplete, truncated)

    def stacks(self, *, task: str = "", node: str = "", pid: int = 0) -> dict[str, Any]:
        """Return the Python stacks of processes.

        Args:
            task: Only the process that runs the task with this ID.
            node: Only processes of the member with this name or ID.
            pid: Only the process with this PID.

        Returns:
            A dict with the keys "rows" and "silent". Each row is a dict with the keys "node", "node_name", "pid",
            "what" and "stacks".
        """
        if task:
            row = self._known_task(task)
            if not row["pid"]:
                raise ConfigError(f"task {task!r} has not run yet: `zmesh why {task}` shows what it is waiting for")
            node, pid = row["node"], row["pid"]
        names = self.names()
        result = self._observer.query(
            self._select_nodes(node), _kinds(StackDump), filters={"pid": pid}, limit=TRACE_MAX
        )
        rows = [
            {
                "node": dump.node.hex(),
                "node_name": names.get(dump.node.hex(), ""),
                "pid": dump.pid,
                "what": dump.description,
                "stacks": dump.stacks,
            }
            for dump in of_type(StackDump, result.rows)
        ]
        return {"rows": rows, "silent": self._with_names(result.silent)}

    def stack(self, *, node: str, pid: int) -> dict[str, Any]:
        """Return a dict that contains the Python stacks of the given process under the key "text"."""
        return {"text": "\n".join(row["stacks"] for row in self.stacks(node=node, pid=pid)["rows"])}

    def profile(self, *, function: str = "", seconds: float = 5.0) -> dict[str, Any]:
        """Sample the stacks of busy workers, and return a speedscope profile.

        Args:
            function: Sample workers only while they run this function.
            seconds: How long to sample, limited to between 0.1 and 60.
        """
        filters: dict[str, Any] = {"seconds": min(60.0, max(0.1, float(seconds)))}
        if function:
            filters["function"] = function
        result = self._observer.query(self._live_nodes(), _kinds(StackSamples), filters=filters, limit=TRACE_MAX)
        return speedscope((row.counts for row in of_type(StackSamples, result.rows)), function or "all functions")

    # Debuggers. The dashboard is read-only and does not expose these.

    def debuggers(self) -> list[dict[str, Any]]:
        """Return one dict per task that is paused in a debugger, longest-paused first."""
        result = self._observer.query(self._live_nodes(), _kinds(DebugSession), limit=TRACE_MAX)
        sessions = sorted(of_type(DebugSession, result.rows), key=lambda session: session.since)
        return [debug_row(session, self.names()) | {"seen": 0} for session in sessions]

    def debug(self, one: dict[str, Any], line: str | None = None) -> dict[str, Any]:
        """Send a line to a debugger, and read its output.

        Args:
            one: The debugger's dict, as returned by `debuggers` or by the previous call.
            line: The input, or None to read the output without sending anything.

        Returns:
            The debugger's dict with the current "output", "seen" and "state", or {} if its task has finished.
        """
        filters = {"worker": bytes.fromhex(one["worker"]), "number": one["number"], "seen": one["seen"]}
        if line is not None:
            filters["input"] = line
        result = self._observer.query([one["node"]], _kinds(DebugSession), filters=filters, limit=TRACE_MAX)
        rows = [debug_row(row, self.names()) for row in of_type(DebugSession, result.rows)]
        return next((row for row in rows if (row["worker"], row["number"]) == (one["worker"], one["number"])), {})

    def timeline(self, *, last_s: float = 60.0) -> dict[str, Any]:
        """Return a Chrome trace of the last `last_s` seconds."""
        now = time()
        result = self._observer.query(
            self._live_nodes(), _kinds(WorkerRuns), since=max(0.0, now - last_s), limit=TRACE_MAX
        )
        return chrome_trace(task_rows(result.rows, self.names()), self.names(), now=now)


def check_state(state: str) -> str:
    """Normalize a task state. Accepts any letter case, and Ray's state names.

    Raises:
        ConfigError: The state is unknown.
    """
    normalized = _RAY_STATES.get(state.upper(), state.upper())
    if normalized and normalized not in STATES:
        raise ConfigError(f"{state!r} is not a valid task state: use one of {', '.join(STATES)}")
    return normalized


_RAY_STATES = {
    "PENDING_ARGS_AVAIL": "WAITING",
    "PENDING_NODE_ASSIGNMENT": "QUEUED",
    "PENDING_OBJ_STORE_MEM_AVAIL": "QUEUED",
    "PENDING_ARGS_FETCH": "QUEUED",
    "SUBMITTED_TO_WORKER": "QUEUED",
    "PENDING_ACTOR_TASK_ARGS_FETCH": "QUEUED",
    "PENDING_ACTOR_TASK_ORDERING_OR_CONCURRENCY": "QUEUED",
    "RUNNING_IN_RAY_GET": "RUNNING",
    "RUNNING_IN_RAY_WAIT": "RUNNING",
    "GETTING_AND_PINNING_ARGS": "RUNNING",
}


def _kinds(*classes: type[Row]) -> list[str]:
    return [cls.KIND for cls in classes]


def _parse_cursor(cursor: str) -> float:
    try:
        return max(0.0, float(cursor or 0.0))
    except ValueError:
        raise ConfigError(f"{cursor!r} is not a valid cursor: use the cursor of an earlier result") from None


def _parse_id(text: str, what: str, nbytes: int) -> bytes:
    try:
        parsed = bytes.fromhex(text)
    except ValueError:
        parsed = b""
    if len(parsed) != nbytes:
        raise ConfigError(
            f"{text!r} is not a valid ID of {what}: use all {2 * nbytes} digits, or the short form shown by `zmesh "
            "tasks`"
        )
    return parsed


def _identity(member: dict[str, Any]) -> tuple[str, str, str]:
    return member["name"], member["host"], member["address"]


def _with_unique_names(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the members with unique names. Members that have left are not considered."""
    present = [member for member in members if member["state"] != "left"]
    names = display_names(list(map(_identity, present)))
    instances = unique_names([(one["name"], cluster.host_of(one["address"]), one["address"]) for one in present])
    by_node = {
        member["node"]: {"name": name, "instance": instance}
        for member, name, instance in zip(present, names, instances, strict=True)
    }
    return [member | by_node.get(member["node"], {"instance": member["name"]}) for member in members]
