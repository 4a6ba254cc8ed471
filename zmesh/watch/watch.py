"""Answers what a mesh does: for the commands, the page, and `zmesh.util.state`. It asks all members side by side."""

import contextlib
import platform
import re
import threading
from math import inf
from time import monotonic, time
from typing import Any, Self

from zmesh import cluster
from zmesh._version import __version__
from zmesh.exceptions import ConfigError, GetTimeoutError
from zmesh.observer import Observer
from zmesh.options.limits import check_whole
from zmesh.pools import shown
from zmesh.watch import first_screen as screen
from zmesh.watch.answers import Family, LogLine, NextRow, Now, TaskRow
from zmesh.watch.counters import Counters
from zmesh.watch.ids import told_apart, whole
from zmesh.watch.metrics import families
from zmesh.watch.processes import (
    actor_rows,
    debug_row,
    host_rows,
    job_rows,
    log_lines,
    operator_rows,
    pool_row,
    search_rows,
    served_rows,
    worker_rows,
)
from zmesh.watch.profiles import speedscope
from zmesh.watch.recent import RecentRuns
from zmesh.watch.tasks import STATES, task_id, task_rows
from zmesh.watch.trace import chrome_trace
from zmesh.wire.runs import RUN, is_of

MEMBERS_S = 1.0  # so long a list of members counts
ASKED_MAX = 1000  # tasks for which their owners are asked when they were submitted
OVERLAP_S = 0.5  # a run may be written down while a look is under way
LATE_S = 0.2  # a line is read so long after it was printed, on a busy host; lines of the next task are better than none
LINES_MAX, PIECES_MAX = 5000, 64  # of what was printed, in one answer, and how many of these are asked for
ROWS_MAX = 100_000  # looked through for a filter that nodes do not know
TRACE_MAX = 200_000  # runs in a trace
ACTOR_END = bytes((0, 0, 0, 1))  # the ID of an actor is that of the task which makes it, and this
SHORT_MAX = 10_000  # runs in which the program of a short ID is looked for


class Watch:
    """Looks at one mesh. Any thread; a call waits 1.5 s for a process that is busy, and names it then.

    Args:
        node: the name of a node of this host, or HOST:PORT of a member elsewhere; None: the mesh of this program.

    Raises:
        NotRunningError: there is no such node.

    Example:
        >>> from zmesh.watch.watch import Watch
        >>> Watch().now()["tasks"]["failed"]
        0
    """

    def __init__(self, node: str | None = None) -> None:
        self._observer = Observer(node)
        self._lock, self._looking = threading.Lock(), threading.Lock()
        self._recent = RecentRuns()
        self._counters = Counters()
        self._scraping: dict[str, threading.Lock] = {}  # {node: held while its metrics are read}
        self._members: list[dict[str, Any]] = []
        self._members_s = -MEMBERS_S

    def close(self) -> None:
        """Disconnect."""
        self._observer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # Members.

    def members(self) -> list[dict[str, Any]]:
        """Return a dict for each member, as in `zmesh.status()`; one for a private node.

        Members that share a name have their address as name.
        """
        with self._lock:
            if monotonic() - self._members_s >= MEMBERS_S:
                told = self._observer.status()
                store = told.get("store")
                alone = {
                    "node": told["node"], "name": "", "state": "alive", "address": "", "link": "", "labels": {},
                    "store": [store["used"], store["capacity"]] if store else [], "version": __version__,
                    "workers": len(told.get("workers", ())),
                }  # fmt: skip
                self._members = _told_apart(told.get("members") or [alone | told["resources"]])
                self._members_s = monotonic()
            return self._members

    def names(self) -> dict[str, str]:
        """Return {NodeID: name} of the members."""
        return {one["node"]: one["name"] for one in self.members()}

    def _living(self) -> list[str]:
        return [one["node"] for one in self.members() if one["state"] in ("alive", "suspect", "leaving")]

    def _at(self, node: str) -> list[str]:
        """Return the members to ask: all, or the one with this name or ID."""
        if not node:
            return self._living()
        found = [one["node"] for one in self.members() if node in (one["node"], one["name"])]
        if not found:
            known = ", ".join(one["name"] or one["node"] for one in self.members())
            raise ConfigError(f"no node {node!r} is in this mesh: it has {known}")
        return found

    def _whole(self, text: str) -> str:
        """Return a whole ID in place of a short one."""

        def programs() -> list[str]:
            seen = self._observer.look(self._living(), ["job", "runs", "worker"], limit=SHORT_MAX)
            runs = [run[0].hex() for row in seen.rows if row[0] == "runs" for run in RUN.iter_unpack(row[5])]
            return [*runs, *(peer.hex() for row in seen.rows for peer in row[1][2:])]  # workers submit tasks, too

        return whole(text, programs)

    def _sentences(self, silent: list[str]) -> list[str]:
        """Return what did not answer, with names in place of IDs."""
        names = self.names()
        for node, name in names.items():
            silent = [text.replace(node, name or node) for text in silent]
        return silent

    # Answers; zmesh/watch/answers.py says how they look.

    def now(self, cursor: str = "") -> Now:
        """Return the first screen. With the cursor of the last answer, lanes hold only what is new since."""
        asked = _time_of(cursor)
        what = ["function", "failure", "runs", "open", "host", "debug"]
        with self._looking:  # one after the other, as each run is asked for once
            now = time()
            oldest = now - screen.SPENT_S
            since = max(oldest, self._recent.since - OVERLAP_S)
            seen = self._observer.look(self._living(), what, since=since, limit=screen.RUNS_MAX)
            runs = self._recent.add([row for row in seen.rows if row[0] == "runs"], oldest, now)
        rows = [*(row for row in seen.rows if row[0] != "runs"), *runs]
        return screen.first_screen(
            rows, self._sentences(seen.silent), self.members(), version=__version__, now=now,
            since=max(asked, now - screen.LANES_S),
        )  # fmt: skip

    def tasks(
        self, *, state: str = "", function: str = "", job: str = "", node: str = "", limit: int = 100, cursor: str = ""
    ) -> dict[str, Any]:
        """Return {"rows": [TaskRow], "more", "cursor", "silent"}: failures, then what runs or waits, then the newest.

        Args:
            state: one of STATES, in any case; "": all.
            cursor: of an earlier answer: only what has ended since, and what is not over.
        """
        check_whole("limit", limit, 1)
        state = check_state(state)
        filters: dict[str, Any] = {"state": state} if state else {}
        if function:
            filters["function"] = function
        if job:
            job = self._whole(job)
            filters["job"] = _id_of(job, "a job", 16)
        now = time()
        rows, more, silent = self._rows(self._at(node), filters, _time_of(cursor), limit)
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
            origins = self._observer.look(self._living(), ["origin", "call"], filters=asked, limit=ASKED_MAX * 2)
            rows = task_rows([*seen.rows, *origins.rows], self.names())
        return rows, seen.more, self._sentences(seen.silent)

    def task(self, task_id: str) -> dict[str, Any]:
        """Return a TaskRow, "attempts" ([TaskRow]), "why" ([sentence]) and "next" ([NextRow]); {} if it is unknown.

        Args:
            task_id: 48 digits, as `ref.task_id()`; also a short ID, and the ID of one of its results.

        Raises:
            GetTimeoutError: it is not found, and some process that may know it did not answer.
        """
        wanted = _id_of(self._whole(task_id)[:48], "a task", 24)
        rows, _, silent = self._rows(self._living(), {"task": wanted}, 0.0, 100)
        if not rows:
            if silent:
                raise GetTimeoutError(f"task {task_id} was not found, but {silent[0]}")
            return {}
        rows.sort(key=lambda one: (one["attempt"], one["ended_s"] is None))
        over = rows[-1]["state"] in ("FINISHED", "FAILED", "CANCELLED")
        why, then = ([], []) if over else self._reasons(wanted + bytes(4))
        for text in [text for text in why if screen.BEHIND in text]:
            why += self._holders(text.partition(" is queued behind ")[0])
        return {**rows[-1], "attempts": rows, "why": why, "next": then, "silent": silent}

    def why(self, what: str) -> dict[str, Any]:
        """Return {"id", "kind", "state", "why": [a sentence a link]} of a task, an actor, a group or a reference.

        Args:
            what: its ID, or the short one of a task or an actor.

        Returns:
            {} if nothing has that ID.
        """
        what = self._whole(what).lower()
        if len(what) not in (32, 48, 56) or what.strip("0123456789abcdef"):
            raise ConfigError(f"{what!r} is no ID: `zmesh tasks` and `zmesh actors` list IDs")
        for told in self.groups():
            if told["placement_group_id"] == what:
                why = told["why"] or f"it is {told['state']}"
                return {
                    "id": told["placement_group_id"],
                    "kind": "placement group",
                    "state": told["state"],
                    "why": [why],
                }
        for actor in self.actors(limit=10_000)["rows"]:
            if actor["actor_id"][:48] == what[:48]:  # of the task that makes it, too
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
        runs = f"it runs {actor['runs']}" if actor["runs"] else "it waits for calls"
        return [f"actor {actor['class_name']} lives", runs, f"{actor['calls']} calls have no result yet"]

    def _reasons(self, oid: bytes) -> tuple[list[str], list[NextRow]]:
        """Return what an object waits for, a sentence a link, and what waits for it."""
        home = [node for node in self._living() if node == oid[:8].hex()] or self._living()
        seen = self._observer.look(home, ["why"], filters={"object": oid})
        told = next((row[1] for row in seen.rows if row[0] == "why"), "")
        silent = "its owner did not answer, as it has ended, is stopped or very busy"
        then = [
            NextRow(function=row[1], count=row[2], task_id=task_id(*row[3])) for row in seen.rows if row[0] == "next"
        ]
        return [*self._sentences(seen.silent), *self._with_pids(told).split(": ")] if told else [silent], then

    def _with_pids(self, text: str) -> str:
        """Name workers as `zmesh workers` lists them: a process knows others by their IDs only."""
        if " worker " in text:
            names = self.names()
            for _, (node, pid, worker, _), *_ in self._observer.look(self._living(), ["worker"], limit=TRACE_MAX).rows:
                place = f"pid {pid} of {names.get(node.hex()) or node.hex()}"
                text = text.replace(f"worker {worker.hex()[-8:]}", place)
        return text

    def _holders(self, function: str) -> list[str]:
        """Return a sentence about the call of a function that runs longest."""
        rows = self._rows(self._living(), {"function": function, "state": "RUNNING"}, 0.0, 100)[0]
        runs = [(one["started_s"], one) for one in rows if one["started_s"] and one["state"] == "RUNNING"]
        if not runs:
            return []
        since, one = min(runs, key=lambda run: run[0])
        at = f"pid {one['pid']} of {one['node_name'] or one['node']}"
        return [f"{function} {one['task_id']} has run for {max(0.0, time() - since):.0f} s, {at}"]

    def groups(self) -> list[dict[str, Any]]:
        """Return a dict for each placement group, as `placement_group_table`."""
        found: dict[str, dict[str, Any]] = {}
        for node in self._living():
            with contextlib.suppress(GetTimeoutError):
                found |= self._observer.status(node, 2.0)["placement_groups"]
        return list(found.values())

    def actors(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """Return {"rows": [ActorRow], "more", "silent"}: those that are not alive first.

        Args:
            function: name of the class.
        """
        check_whole("limit", limit, 1)
        job = self._whole(job)
        seen = self._observer.look(self._living(), ["actor", "worker", "task"], limit=TRACE_MAX)
        rows = [
            one
            for one in actor_rows(seen.rows, self.names())
            if one["state"].startswith(state.upper())
            and function in ("", one["class_name"])
            and job in ("", one["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._sentences(seen.silent)}

    def workers(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """Return {"rows": [WorkerRow], "more", "silent"}: those that run something first."""
        check_whole("limit", limit, 1)
        job = self._whole(job)
        seen = self._observer.look(self._living(), ["worker"], limit=TRACE_MAX)
        rows = [
            one
            for one in worker_rows(seen.rows, self.names())
            if state.lower() in ("", one["state"]) and function in ("", one["function"]) and job in ("", one["job"])
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "silent": self._sentences(seen.silent)}

    def failures(self, *, limit: int = 100) -> dict[str, Any]:
        """Return {"rows": [FailureRow], "more", "silent"}, the newest first."""
        check_whole("limit", limit, 1)
        seen = self._observer.look(self._living(), ["failure"], limit=limit)
        rows = screen.failure_rows(seen.rows, self.names())
        return {"rows": rows, "more": seen.more, "silent": self._sentences(seen.silent)}

    def logs(
        self, *, job: str = "", task: str = "", actor: str = "", function: str = "", node: str = "", grep: str = "",
        since_s: float | None = None, tail: int = 200, cursor: str = "",
    ) -> dict[str, Any]:  # fmt: skip
        """Return {"rows": [LogLine], "cursor", "silent"}: the last lines that tasks have printed, the newest last.

        Args:
            task: its ID: what its worker printed while it ran.
            grep: a regular expression that a line must match somewhere.
            since_s: seconds since 1970.
            tail: how many lines.
            cursor: of an earlier answer: only what was printed since.
        """
        check_whole("tail", tail, 1)
        try:
            pattern = re.compile(grep)
        except re.error as error:
            raise ConfigError(f"{grep!r} is no regular expression: {error}") from None
        filters: dict[str, Any] = {"function": function} if function else {}
        if job:
            filters["job"] = _id_of(self._whole(job), "a job", 16)
        since, until = max(_time_of(cursor), since_s or 0.0), inf
        nodes = self._at(node)
        if task or actor:
            row = self._runner(task, actor)
            if not row["pid"]:
                return {"rows": [], "cursor": cursor, "silent": []}  # it has not run yet
            nodes, filters["pid"] = [row["node"]], row["pid"]
            since, until = max(since, row["started_s"] or 0.0), (row["ended_s"] or inf) + LATE_S
            if row["function"]:
                filters["function"] = row["function"]
        rows, silent = self._lines(nodes, filters, since, until, pattern, tail)
        last = rows[-1]["time_s"] if rows else _time_of(cursor)
        return {"rows": rows, "cursor": repr(last), "silent": silent}

    def _runner(self, task: str, actor: str) -> dict[str, Any]:
        """Return where and when a task or an actor runs; "pid" is 0 if it has not run."""
        if task:
            found = self.task(task)
            if found:
                return found
            raise ConfigError(f"no task {task!r} is known, or it was too long ago: `zmesh tasks` lists them")
        asked = {"actor": _id_of(self._whole(actor)[:48], "an actor", 24) + ACTOR_END}
        seen = self._observer.look(self._living(), ["runs"], filters=asked, limit=1)
        for row in seen.rows:
            node, pid, *_ = row[1]
            name = next(iter(row[4].values())).rpartition(".")[0]  # what it prints has the name of its class
            return {"node": node.hex(), "pid": pid, "function": name, "started_s": None, "ended_s": None}
        raise ConfigError(f"no actor {actor!r} has run here: `zmesh actors` lists them")

    def _lines(
        self, nodes: list[str], filters: dict[str, Any], since: float, until: float, pattern: re.Pattern[str], tail: int
    ) -> tuple[list[LogLine], list[str]]:
        """Read backwards, a piece of each node at a time, until there are enough lines."""
        names, found, silent = self.names(), [], []
        for node in nodes:
            lines: list[LogLine] = []
            before = 0.0 if until == inf else until
            for _ in range(PIECES_MAX):
                asked = filters | ({"before": before} if before else {})
                seen = self._observer.look([node], ["line"], filters=asked, since=since, limit=LINES_MAX)
                silent += seen.silent
                told = [row for row in seen.rows if row[0] == "line"]
                for row in told:
                    lines += [line for line in log_lines(row, names) if pattern.search(line["text"])]
                if not seen.more or not told or len(lines) >= tail:
                    break
                before = told[-1][2]
            found += lines[:tail]
        found.reverse()  # as lines of the same time are in their order then
        found.sort(key=lambda line: line["time_s"])
        return found[-tail:], self._sentences(silent)

    def objects(self, *, limit: int = 100) -> dict[str, Any]:
        """Return {"rows": as `zmesh.util.state.list_objects`, "more"}."""
        check_whole("limit", limit, 1)
        rows = self._observer.objects()
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit)}

    def hosts(self) -> dict[str, Any]:
        """Return {"rows": [HostRow], "more", "silent"}."""
        seen = self._observer.look(self._living(), ["host", "worker"], limit=TRACE_MAX)
        rows = host_rows(seen.rows, self.members(), time())
        return {"rows": rows, "more": 0, "silent": self._sentences(seen.silent)}

    def jobs(self) -> dict[str, Any]:
        """Return {"rows", "pools", "searches", "served", "operators", "silent"}.

        They are lists of JobRow, PoolRow, SearchRow, ServedRow and OperatorRow.
        """
        seen = self._observer.look(self._living(), ["job", "told", "metric"], limit=TRACE_MAX)
        return {
            "rows": job_rows(seen.rows, self.names()),
            "pools": [pool_row(shown(pool)) for pool in self._observer.pools()],
            "searches": search_rows(seen.rows),
            "served": served_rows(seen.rows),
            "operators": operator_rows(seen.rows),
            "silent": self._sentences(seen.silent),
        }

    def metrics(self, *, node: str = "") -> list[Family]:
        """Return all metrics of the mesh, or of one node; `zmesh.watch.metrics.exposition` makes text of them.

        Counters never fall from one call to the next on the same Watch.
        """
        what = ["function", "duration", "open", "host", "worker", "actor", "job", "metric"]
        asked = self._at(node)
        with contextlib.ExitStack() as locks:
            for one in sorted(asked):  # an older answer must not be counted after a newer one
                locks.enter_context(self._scraping.setdefault(one, threading.Lock()))
            seen = self._observer.look_at_each(asked, what, limit=TRACE_MAX)
            rows = {one: told.rows for one, told in seen.items()}
            incomplete = [one for one, told in seen.items() if told.silent]
            everyone = self.members()
            members = [one for one in everyone if not node or one["node"] in asked]
            with self._lock:
                known = {one["node"] for one in everyone}
                self._scraping = {one: lock for one, lock in self._scraping.copy().items() if one in known}
                self._counters.keep_only(known)
                return families(rows, members, __version__, platform.python_version(), self._counters, incomplete)

    def stacks(self, *, task: str = "", node: str = "", pid: int = 0) -> dict[str, Any]:
        """Return {"rows": [{"node", "node_name", "pid", "what", "stacks"}], "silent"}: Python stacks of processes.

        Args:
            task: only of the process that runs it.
            node: only of this member, by name or ID.
            pid: only of this process.
        """
        if task:
            row = self._runner(task, "")
            if not row["pid"]:
                raise ConfigError(f"task {task!r} has not run yet: `zmesh why {task}` says what it waits for")
            node, pid = row["node"], row["pid"]
        names = self.names()
        seen = self._observer.look(self._at(node), ["text"], filters={"pid": pid}, limit=TRACE_MAX)
        rows = [
            {"node": host.hex(), "node_name": names.get(host.hex(), ""), "pid": of, "what": what, "stacks": text}
            for _, host, of, what, text in seen.rows
        ]
        return {"rows": rows, "silent": self._sentences(seen.silent)}

    def stack(self, *, node: str, pid: int) -> dict[str, Any]:
        """Return {"text": the Python stacks of that process}."""
        return {"text": "\n".join(one["stacks"] for one in self.stacks(node=node, pid=pid)["rows"])}

    def profile(self, *, function: str = "", seconds: float = 5.0) -> dict[str, Any]:
        """Look at the stacks of busy workers for so long, 60 s at most; return them as a file of speedscope.

        Args:
            function: only while it runs.
        """
        filters: dict[str, Any] = {"seconds": min(60.0, max(0.1, float(seconds)))}
        if function:
            filters["function"] = function
        seen = self._observer.look(self._living(), ["profile"], filters=filters, limit=TRACE_MAX)
        return speedscope((row[2] for row in seen.rows), function or "all functions")

    # Debuggers. Not for the page, which changes nothing.

    def debuggers(self) -> list[dict[str, Any]]:
        """Return a dict for each task that waits in `breakpoint()`, the first to wait first."""
        seen = self._observer.look(self._living(), ["debug"], limit=TRACE_MAX)
        return sorted((debug_row(row, self.names()) | {"seen": 0} for row in seen.rows), key=lambda one: one["since_s"])

    def debug(self, one: dict[str, Any], line: str | None = None) -> dict[str, Any]:
        """Type a line into a debugger, and return its dict with "output", "seen" and "state"; {} if its task has ended.

        Args:
            one: as `debuggers` or the last call returned it.
        """
        filters = {"worker": bytes.fromhex(one["worker"]), "number": one["number"], "seen": one["seen"]}
        if line is not None:
            filters["input"] = line
        seen = self._observer.look([one["node"]], ["debug"], filters=filters, limit=TRACE_MAX)
        rows = [debug_row(row, self.names()) for row in seen.rows]
        return next((row for row in rows if (row["worker"], row["number"]) == (one["worker"], one["number"])), {})

    def timeline(self, *, last_s: float = 60.0) -> dict[str, Any]:
        """Return a Chrome trace of the last seconds."""
        now = time()
        seen = self._observer.look(self._living(), ["runs"], since=max(0.0, now - last_s), limit=TRACE_MAX)
        return chrome_trace(task_rows(seen.rows, self.names()), self.names(), now=now)


def check_state(state: str) -> str:
    """Return a state as it is written here. Takes any case, and Ray's names.

    Raises:
        ConfigError: there is no such state.
    """
    found = _RAYS.get(state.upper(), state.upper())
    if found and found not in STATES:
        raise ConfigError(f"{state!r} is no state of a task: use one of {', '.join(STATES)}")
    return found


_RAYS = {
    "PENDING_ARGS_AVAIL": "WAITING", "PENDING_NODE_ASSIGNMENT": "QUEUED", "PENDING_OBJ_STORE_MEM_AVAIL": "QUEUED",
    "PENDING_ARGS_FETCH": "QUEUED", "SUBMITTED_TO_WORKER": "QUEUED", "PENDING_ACTOR_TASK_ARGS_FETCH": "QUEUED",
    "PENDING_ACTOR_TASK_ORDERING_OR_CONCURRENCY": "QUEUED", "RUNNING_IN_RAY_GET": "RUNNING",
    "RUNNING_IN_RAY_WAIT": "RUNNING", "GETTING_AND_PINNING_ARGS": "RUNNING",
}  # fmt: skip


def _time_of(cursor: str) -> float:
    try:
        return max(0.0, float(cursor or 0.0))
    except ValueError:
        raise ConfigError(f"{cursor!r} is no cursor: take it from an earlier answer") from None


def _id_of(text: str, what: str, nbytes: int) -> bytes:
    try:
        found = bytes.fromhex(text)
    except ValueError:
        found = b""
    if len(found) != nbytes:
        raise ConfigError(
            f"{text!r} is no ID of {what}: that has {2 * nbytes} digits, or is as short as in `zmesh tasks`"
        )
    return found


def _told_apart(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return members with other names where several have the same; those that have left do not count."""
    there = [one for one in members if one["state"] != "left"]
    names = told_apart([(one["name"], cluster.host_of(one["address"]), one["address"]) for one in there])
    called = dict(zip([one["node"] for one in there], names, strict=True))
    return [one | {"name": called.get(one["node"], one["name"])} for one in members]
