"""`Watch`, the monitoring client behind the command line, the dashboard and `zmesh.util.state`.

Each query is sent to all members concurrently, and their replies are merged into the types of `zmesh.watch.schema`.
"""

import contextlib
import platform
import re
import threading
from math import inf
from time import monotonic, time
from typing import Any, Self

from zmesh._api import cluster
from zmesh._api.observer import Observer
from zmesh._base.urls import redact
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._version import __version__
from zmesh._wire.runs import RUN, is_of
from zmesh.exceptions import ConfigError, GetTimeoutError
from zmesh.pools import shown
from zmesh.watch import _overview
from zmesh.watch._counters import Counters
from zmesh.watch._ids import expand_id, unique_names
from zmesh.watch._libraries import operator_rows, search_rows, served_rows
from zmesh.watch._logs import read_lines
from zmesh.watch._processes import actor_rows, debug_row, host_rows, job_rows, pool_row, worker_rows
from zmesh.watch._profiles import speedscope
from zmesh.watch._recent import RecentRuns
from zmesh.watch._tasks import STATES, task_id, task_rows
from zmesh.watch._trace import chrome_trace
from zmesh.watch.metrics import families
from zmesh.watch.schema import Family, NextRow, Now, TaskRow

MEMBERS_S = 1.0  # how long the member list is cached
ASKED_MAX = 1000  # tasks whose submission time is requested from their owners
OVERLAP_S = 0.5  # a run may be recorded while a query is in progress
LATE_S = 0.2  # on a busy host, output is read this late; including the next task's lines is better than losing some
ROWS_MAX = 100_000  # rows searched for a filter that nodes cannot apply themselves
TRACE_MAX = 200_000  # runs in a trace
ACTOR_END = bytes((0, 0, 0, 1))  # an actor's ID is its creation task's ID followed by this
SHORT_MAX = 10_000  # runs searched to expand a short ID


class Watch:
    """A client that queries the state of one mesh.

    Methods can be called from any thread. A query waits up to 1.5 s for a busy process, and then reports it in the
    result's "silent" list. Where a method takes `limit`, "more" is the number of rows that were omitted.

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
        self._scraping: dict[str, threading.Lock] = {}  # {node: held while its metrics are read}
        self._members: list[dict[str, Any]] = []
        self._members_s = -MEMBERS_S

    def close(self) -> None:
        """Disconnect from the mesh."""
        self._observer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # Members.

    def members(self) -> list[dict[str, Any]]:
        """Return one dict per member, as in `zmesh.status()`. A private node is its own only member.

        Members that share a name are named by their address instead.
        """
        with self._lock:
            if monotonic() - self._members_s >= MEMBERS_S:
                reply = self._observer.status()
                store = reply.get("store")
                alone = {
                    "node": reply["node"],
                    "name": "",
                    "state": "alive",
                    "address": "",
                    "link": "",
                    "labels": {},
                    "store": [store["used"], store["capacity"]] if store else [],
                    "version": __version__,
                    "workers": len(reply.get("workers", ())),
                }
                self._members = _with_unique_names(reply.get("members") or [alone | reply["resources"]])
                self._members_s = monotonic()
            return self._members

    def names(self) -> dict[str, str]:
        """Return {NodeID: name} of the members."""
        return {one["node"]: one["name"] for one in self.members()}

    def _live_nodes(self) -> list[str]:
        return [one["node"] for one in self.members() if one["state"] in ("alive", "suspect", "leaving")]

    def _select_nodes(self, node: str) -> list[str]:
        """Return the IDs of the members to query: the one with this name or ID, or all live ones."""
        if not node:
            return self._live_nodes()
        found = [one["node"] for one in self.members() if node in (one["node"], one["name"])]
        if not found:
            known = ", ".join(one["name"] or one["node"] for one in self.members())
            raise ConfigError(f"no node {node!r} is in this mesh; its nodes are: {known}")
        return found

    def _expand_id(self, text: str) -> str:
        """Expand a short ID to a full one."""

        def programs() -> list[str]:
            seen = self._observer.look(self._live_nodes(), ["job", "runs", "worker"], limit=SHORT_MAX)
            runs = [run[0].hex() for row in seen.rows if row[0] == "runs" for run in RUN.iter_unpack(row[5])]
            return [*runs, *(peer.hex() for row in seen.rows for peer in row[1][2:])]  # workers submit tasks, too

        return expand_id(text, programs)

    def _with_names(self, silent: list[str]) -> list[str]:
        """Replace node IDs with node names in messages about unresponsive processes."""
        names = self.names()
        for node, name in names.items():
            silent = [text.replace(node, name or node) for text in silent]
        return silent

    # Queries. zmesh/watch/schema.py defines their results.

    def now(self, cursor: str = "") -> Now:
        """Return the overview. Given the previous result's cursor, the lanes contain only newer runs."""
        asked = _parse_cursor(cursor)
        what = ["function", "failure", "runs", "open", "host", "debug"]
        with self._overview_lock:  # serialized, because each run is fetched only once
            now = time()
            oldest = now - _overview.SPENT_S
            since = max(oldest, self._recent.since - OVERLAP_S)
            seen = self._observer.look(self._live_nodes(), what, since=since, limit=_overview.RUNS_MAX)
            runs = self._recent.add([row for row in seen.rows if row[0] == "runs"], oldest, now)
        rows = [*(row for row in seen.rows if row[0] != "runs"), *runs]
        return _overview.overview(
            rows,
            self._with_names(seen.silent),
            self.members(),
            version=__version__,
            now=now,
            since=max(asked, now - _overview.LANES_S),
        )

    def tasks(
        self, *, state: str = "", function: str = "", job: str = "", node: str = "", limit: int = 100, cursor: str = ""
    ) -> dict[str, Any]:
        """List tasks: failed ones first, then running and waiting ones, then the most recent.

        Args:
            state: Only tasks in this state, which is case-insensitive. "" selects all.
            function: Only tasks of this function, method or class.
            job: Only tasks of the program with this ID.
            node: Query only the member with this name or ID.
            limit: The maximum number of rows.
            cursor: The cursor of an earlier result. Omits tasks that had finished by then.

        Returns:
            {"rows": [TaskRow], "more", "cursor", "silent"}.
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
            one
            for one in rows
            if state in ("", one["state"]) and is_of(one["function"], function) and job in ("", one["job"])
        ]
        more += max(0, len(rows) - limit)
        return {"rows": rows[:limit], "more": more, "cursor": f"{now:.6f}", "silent": silent}

    def _rows(
        self, nodes: list[str], filters: dict[str, Any], since: float, limit: int
    ) -> tuple[list[TaskRow], int, list[str]]:
        what = ["runs", "task", "worker"]
        seen = self._observer.look(nodes, what, filters=filters, since=since, limit=limit)
        rows = task_rows(seen.rows, self.names())
        unknown = [one["task_id"] for one in rows[:ASKED_MAX] if one["submitted_s"] is None or not one["made_at"]]
        if unknown:
            asked = {"tasks": b"".join(map(bytes.fromhex, dict.fromkeys(unknown)))}
            origins = self._observer.look(self._live_nodes(), ["origin", "call"], filters=asked, limit=ASKED_MAX * 2)
            rows = task_rows([*seen.rows, *origins.rows], self.names())
        return rows, seen.more, self._with_names(seen.silent)

    def task(self, task_id: str) -> dict[str, Any]:
        """Return the details of one task.

        Args:
            task_id: The 48-digit ID from `ref.task_id()`, a short ID, or the ID of one of the task's results.

        Returns:
            A TaskRow plus "attempts" ([TaskRow]), "why" ([str]) and "next" ([NextRow]), or {} if the task is unknown.

        Raises:
            GetTimeoutError: The task was not found, and a process that may know it did not respond.
        """
        wanted = _parse_id(self._expand_id(task_id)[:48], "a task", 24)
        rows, _, silent = self._rows(self._live_nodes(), {"task": wanted}, 0.0, 100)
        if not rows:
            if silent:
                raise GetTimeoutError(f"task {task_id} was not found, but {silent[0]}")
            return {}
        rows.sort(key=lambda one: (one["attempt"], one["ended_s"] is None))
        over = rows[-1]["state"] in ("FINISHED", "FAILED", "CANCELLED")
        why, then = ([], []) if over else self._reasons(wanted + bytes(4))
        for text in [text for text in why if _overview.BEHIND in text]:
            why += self._holders(text.partition(" is queued behind ")[0])
        return {**rows[-1], "attempts": rows, "why": why, "next": then, "silent": silent}

    def why(self, what: str) -> dict[str, Any]:
        """Explain what a task, actor, placement group or object reference is waiting for.

        Args:
            what: Its ID, or the short ID of a task or an actor.

        Returns:
            {"id", "kind", "state", "why"}, where "why" has one sentence per step in the chain of causes, or {} if
                nothing has that ID.
        """
        what = self._expand_id(what).lower()
        if len(what) not in (32, 48, 56) or what.strip("0123456789abcdef"):
            raise ConfigError(f"{what!r} is not a valid ID: `zmesh tasks` and `zmesh actors` list IDs")
        for reply in self.groups():
            if reply["placement_group_id"] == what:
                why = reply["why"] or f"it is {reply['state']}"
                return {
                    "id": reply["placement_group_id"],
                    "kind": "placement group",
                    "state": reply["state"],
                    "why": [why],
                }
        for actor in self.actors(limit=10_000)["rows"]:
            if actor["actor_id"][:48] == what[:48]:  # also matches its creation task
                return {
                    "id": actor["actor_id"],
                    "kind": "actor",
                    "state": actor["state"],
                    "why": self._why_actor(actor),
                }
        found = self.task(what) if len(what) > 32 else {}
        if not found:
            return {}
        state = found["state"]
        why = found["why"] or [f"{found['name']} is {state}"]
        if state == "FAILED":
            why.append(found["error"].rstrip())
        return {"id": found["task_id"], "kind": "task", "state": state, "why": why}

    def _why_actor(self, actor: dict[str, Any]) -> list[str]:
        if actor["state"] in ("PENDING_CREATION", "RESTARTING"):
            return self._reasons(bytes.fromhex(actor["actor_id"]))[0]
        if actor["state"] == "DEAD":
            return [actor["why"] or f"{actor['class_name']} is dead"]
        runs = f"it is running {actor['runs']}" if actor["runs"] else "it is waiting for calls"
        return [f"actor {actor['class_name']} is alive", runs, f"{actor['calls']} calls have no result yet"]

    def _reasons(self, oid: bytes) -> tuple[list[str], list[NextRow]]:
        """Return the chain of reasons why an object is pending, and the tasks that are waiting for it."""
        home = [node for node in self._live_nodes() if node == oid[:8].hex()] or self._live_nodes()
        seen = self._observer.look(home, ["why"], filters={"object": oid})
        reply = next((redact(row[1]) for row in seen.rows if row[0] == "why"), "")
        silent = "its owner did not respond: it has exited, is suspended or is very busy"
        then = [
            NextRow(function=row[1], count=row[2], task_id=task_id(*row[3])) for row in seen.rows if row[0] == "next"
        ]
        return [*self._with_names(seen.silent), *self._with_pids(reply).split(": ")] if reply else [silent], then

    def _with_pids(self, text: str) -> str:
        """Replace worker IDs with PIDs and node names, as `zmesh workers` shows them."""
        if " worker " in text:
            names = self.names()
            for _, (node, pid, worker, _), *_ in self._observer.look(
                self._live_nodes(), ["worker"], limit=TRACE_MAX
            ).rows:
                place = f"pid {pid} of {names.get(node.hex()) or node.hex()}"
                text = text.replace(f"worker {worker.hex()[-8:]}", place)
        return text

    def _holders(self, function: str) -> list[str]:
        """Describe the longest-running call of a function, if there is one."""
        rows = self._rows(self._live_nodes(), {"function": function, "state": "RUNNING"}, 0.0, 100)[0]
        runs = [(one["started_s"], one) for one in rows if one["started_s"] and one["state"] == "RUNNING"]
        if not runs:
            return []
        since, one = min(runs, key=lambda run: run[0])
        at = f"pid {one['pid']} of {one['node_name'] or one['node']}"
        return [f"{function} {one['task_id']} has run for {max(0.0, time() - since):.0f} s, {at}"]

    def groups(self) -> list[dict[str, Any]]:
        """Return one dict per placement group, in the format of `placement_group_table`."""
        found: dict[str, dict[str, Any]] = {}
        for node in self._live_nodes():
            with contextlib.suppress(GetTimeoutError):
                found |= self._observer.status(node, 2.0)["placement_groups"]
        return list(found.values())

    def actors(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """List actors, those that are not alive first.

        Args:
            state: Only actors whose state starts with this case-insensitive string.
            function: Only actors of the class with this name.
            job: Only actors of the program with this ID.
            limit: The maximum number of rows.

        Returns:
            {"rows": [ActorRow], "more", "silent"}.
        """
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        job = self._expand_id(job)
        seen = self._observer.look(self._live_nodes(), ["actor", "worker", "task"], limit=TRACE_MAX)
        rows = [
            one
            for one in actor_rows(seen.rows, self.names())
            if one["state"].startswith(state.upper())
            and function in ("", one["class_name"])
            and job in ("", one["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._with_names(seen.silent)}

    def workers(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """Return {"rows": [WorkerRow], "more", "silent"}, busy workers first."""
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        job = self._expand_id(job)
        seen = self._observer.look(self._live_nodes(), ["worker"], limit=TRACE_MAX)
        rows = [
            one
            for one in worker_rows(seen.rows, self.names())
            if state.lower() in ("", one["state"]) and function in ("", one["function"]) and job in ("", one["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._with_names(seen.silent)}

    def failures(self, *, limit: int = 100) -> dict[str, Any]:
        """Return {"rows": [FailureRow], "more", "silent"}, newest first."""
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        seen = self._observer.look(self._live_nodes(), ["failure"], limit=limit)
        rows = _overview.failure_rows(seen.rows, self.names())
        return {"rows": rows, "more": seen.more, "silent": self._with_names(seen.silent)}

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
            job: Only output of the program with this ID.
            task: Only what the worker printed while it ran the task with this ID.
            actor: Only output of the actor with this ID.
            function: Only output of this function.
            node: Only output from the member with this name or ID.
            grep: Only lines that contain a match of this regular expression.
            since_s: Only output after this Unix timestamp.
            tail: The maximum number of lines.
            cursor: The cursor of an earlier result. Only newer output is returned.

        Returns:
            {"rows": [LogLine], "cursor", "silent"}.
        """
        tail = as_integer("tail", tail, maximum=INT32_MAX)
        try:
            pattern = re.compile(grep)
        except (re.error, OverflowError, RecursionError) as error:
            raise ConfigError(f"{grep!r} is not a valid regular expression: {error}") from None
        filters: dict[str, Any] = {"function": function} if function else {}
        if job:
            filters["job"] = _parse_id(self._expand_id(job), "a job", 16)
        since, until = max(_parse_cursor(cursor), since_s or 0.0), inf
        nodes = self._select_nodes(node)
        if task or actor:
            row = self._runner(task, actor)
            if not row["pid"]:
                return {"rows": [], "cursor": cursor, "silent": []}  # it has not run yet
            nodes, filters["pid"] = [row["node"]], row["pid"]
            since, until = max(since, row["started_s"] or 0.0), (row["ended_s"] or inf) + LATE_S
            if row["function"]:
                filters["function"] = row["function"]
        rows, silent = read_lines(self._observer, self.names(), nodes, filters, since, until, pattern, tail)
        last = rows[-1]["time_s"] if rows else _parse_cursor(cursor)
        return {"rows": rows, "cursor": repr(last), "silent": self._with_names(silent)}

    def _runner(self, task: str, actor: str) -> dict[str, Any]:
        """Return where and when a task or an actor runs; "pid" is 0 if it has not run."""
        if task:
            found = self.task(task)
            if found:
                return found
            raise ConfigError(
                f"task {task!r} is unknown, or its record has expired: `zmesh tasks` lists the known tasks"
            )
        asked = {"actor": _parse_id(self._expand_id(actor)[:48], "an actor", 24) + ACTOR_END}
        seen = self._observer.look(self._live_nodes(), ["runs"], filters=asked, limit=1)
        for row in seen.rows:
            node, pid, *_ = row[1]
            name = next(iter(row[4].values())).rpartition(".")[0]  # its output is tagged with its class name
            return {"node": node.hex(), "pid": pid, "function": name, "started_s": None, "ended_s": None}
        raise ConfigError(f"no actor {actor!r} has run in this mesh: `zmesh actors` lists the actors")

    def objects(self, *, limit: int = 100) -> dict[str, Any]:
        """Return {"rows": as `zmesh.util.state.list_objects`, "more"}."""
        limit = as_integer("limit", limit, maximum=INT32_MAX)
        rows = self._observer.objects()
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit)}

    def hosts(self) -> dict[str, Any]:
        """Return {"rows": [HostRow], "more", "silent"}."""
        seen = self._observer.look(self._live_nodes(), ["host", "worker"], limit=TRACE_MAX)
        rows = host_rows(seen.rows, self.members(), time())
        return {"rows": rows, "more": 0, "silent": self._with_names(seen.silent)}

    def jobs(self) -> dict[str, Any]:
        """Return {"rows", "pools", "searches", "served", "operators", "silent"}.

        The first five are lists of JobRow, PoolRow, SearchRow, ServedRow and OperatorRow.
        """
        seen = self._observer.look(self._live_nodes(), ["job", "told", "metric"], limit=TRACE_MAX)
        return {
            "rows": job_rows(seen.rows, self.names()),
            "pools": [pool_row(shown(pool)) for pool in self._observer.pools()],
            "searches": search_rows(seen.rows),
            "served": served_rows(seen.rows),
            "operators": operator_rows(seen.rows),
            "silent": self._with_names(seen.silent),
        }

    def metrics(self, *, node: str = "") -> list[Family]:
        """Return all metrics of the mesh, or of one node. `zmesh.watch.metrics.exposition` formats them as text.

        Counters never decrease between calls on the same Watch, except that some built-in ones start from zero when
        their node is restarted.
        """
        what = ["function", "duration", "open", "host", "worker", "actor", "job", "metric"]
        asked = self._select_nodes(node)
        with contextlib.ExitStack() as locks:
            for one in sorted(asked):  # an older reply must not be counted after a newer one
                locks.enter_context(self._scraping.setdefault(one, threading.Lock()))
            seen = self._observer.look_at_each(asked, what, limit=TRACE_MAX)
            rows = {one: reply.rows for one, reply in seen.items()}
            incomplete = [one for one, reply in seen.items() if reply.silent]
            everyone = self.members()
            members = [one for one in everyone if not node or one["node"] in asked]
            with self._lock:
                known = {one["node"] for one in everyone}
                self._scraping = {one: lock for one, lock in self._scraping.copy().items() if one in known}
                self._counters.keep_only({one["name"] or one["node"] for one in everyone})
                truncated = [one for one, reply in seen.items() if reply.more]
                python = platform.python_version()
                return families(rows, members, __version__, python, self._counters, incomplete, truncated)

    def stacks(self, *, task: str = "", node: str = "", pid: int = 0) -> dict[str, Any]:
        """Return the Python stacks of processes.

        Args:
            task: Only the process that runs the task with this ID.
            node: Only processes of the member with this name or ID.
            pid: Only the process with this PID.

        Returns:
            {"rows": [{"node", "node_name", "pid", "what", "stacks"}], "silent"}.
        """
        if task:
            row = self._runner(task, "")
            if not row["pid"]:
                raise ConfigError(f"task {task!r} has not run yet: `zmesh why {task}` shows what it is waiting for")
            node, pid = row["node"], row["pid"]
        names = self.names()
        seen = self._observer.look(self._select_nodes(node), ["text"], filters={"pid": pid}, limit=TRACE_MAX)
        rows = [
            {"node": host.hex(), "node_name": names.get(host.hex(), ""), "pid": of, "what": what, "stacks": text}
            for _, host, of, what, text in seen.rows
        ]
        return {"rows": rows, "silent": self._with_names(seen.silent)}

    def stack(self, *, node: str, pid: int) -> dict[str, Any]:
        """Return {"text": the Python stacks of that process}."""
        return {"text": "\n".join(one["stacks"] for one in self.stacks(node=node, pid=pid)["rows"])}

    def profile(self, *, function: str = "", seconds: float = 5.0) -> dict[str, Any]:
        """Sample the stacks of busy workers, and return a speedscope profile.

        Args:
            function: Sample workers only while they run this function.
            seconds: How long to sample, limited to between 0.1 and 60.
        """
        filters: dict[str, Any] = {"seconds": min(60.0, max(0.1, float(seconds)))}
        if function:
            filters["function"] = function
        seen = self._observer.look(self._live_nodes(), ["profile"], filters=filters, limit=TRACE_MAX)
        return speedscope((row[2] for row in seen.rows), function or "all functions")

    # Debuggers. The dashboard is read-only and does not expose these.

    def debuggers(self) -> list[dict[str, Any]]:
        """Return one dict per task that is paused in `breakpoint()`, longest-paused first."""
        seen = self._observer.look(self._live_nodes(), ["debug"], limit=TRACE_MAX)
        return sorted((debug_row(row, self.names()) | {"seen": 0} for row in seen.rows), key=lambda one: one["since_s"])

    def debug(self, one: dict[str, Any], line: str | None = None) -> dict[str, Any]:
        """Send a line to a debugger, and read its output.

        Args:
            one: The debugger's dict, as returned by `debuggers` or by the previous call.
            line: The input, or None to only read.

        Returns:
            The debugger's dict with the current "output", "seen" and "state", or {} if its task has finished.
        """
        filters = {"worker": bytes.fromhex(one["worker"]), "number": one["number"], "seen": one["seen"]}
        if line is not None:
            filters["input"] = line
        seen = self._observer.look([one["node"]], ["debug"], filters=filters, limit=TRACE_MAX)
        rows = [debug_row(row, self.names()) for row in seen.rows]
        return next((row for row in rows if (row["worker"], row["number"]) == (one["worker"], one["number"])), {})

    def timeline(self, *, last_s: float = 60.0) -> dict[str, Any]:
        """Return a Chrome trace of the last `last_s` seconds."""
        now = time()
        seen = self._observer.look(self._live_nodes(), ["runs"], since=max(0.0, now - last_s), limit=TRACE_MAX)
        return chrome_trace(task_rows(seen.rows, self.names()), self.names(), now=now)


def check_state(state: str) -> str:
    """Normalize a task state. Accepts any letter case, and Ray's state names.

    Raises:
        ConfigError: The state is unknown.
    """
    found = _RAY_STATES.get(state.upper(), state.upper())
    if found and found not in STATES:
        raise ConfigError(f"{state!r} is not a valid task state: use one of {', '.join(STATES)}")
    return found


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


def _parse_cursor(cursor: str) -> float:
    try:
        return max(0.0, float(cursor or 0.0))
    except ValueError:
        raise ConfigError(f"{cursor!r} is not a valid cursor: use the cursor of an earlier result") from None


def _parse_id(text: str, what: str, nbytes: int) -> bytes:
    try:
        found = bytes.fromhex(text)
    except ValueError:
        found = b""
    if len(found) != nbytes:
        raise ConfigError(
            f"{text!r} is not a valid ID of {what}: use all {2 * nbytes} digits, or the short form shown by `zmesh "
            "tasks`"
        )
    return found


def _with_unique_names(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the members, renaming those that share a name. Members that have left are not considered."""
    there = [one for one in members if one["state"] != "left"]
    names = unique_names([(one["name"], cluster.host_of(one["address"]), one["address"]) for one in there])
    called = dict(zip([one["node"] for one in there], names, strict=True))
    return [one | {"name": called.get(one["node"], one["name"])} for one in members]
