"""A simulated mesh for previewing the dashboard: `python -m tests.web.simulated million` serves it.

`Simulated` implements `zmesh.watch.schema.Source`. Its results depend only on the scene, a seed and the clock.
With a clock that stands still, pictures are the same from run to run.
"""

import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

LANES_MAX = 64
GIB = 1 << 30


@dataclass
class Kind:
    """A function that the mesh runs."""

    name: str
    seconds: float
    calls: int
    weight: float = 1.0  # share of the workers' time
    done: int = 0
    failed: int = 0
    error: str = "ValueError"
    says: str = "could not convert string to float: 'n/a'"
    at: str = "columns.py:31"


@dataclass
class Scene:
    """The hosts and workload of a simulated mesh."""

    hosts: int = 3
    cpus: int = 8
    kinds: list[Kind] = field(default_factory=list)
    starved: float = 0.0  # share of the cores that idle although calls wait
    copying: float = 0.0
    dead: int = 0
    jobs: int = 1


SCENES: dict[str, Callable[[], Scene]] = {
    "empty": lambda: Scene(hosts=1),
    "ten": lambda: Scene(hosts=1, cpus=4, kinds=[Kind("resize", 2.2, 10, done=4)]),
    "failures": lambda: Scene(
        kinds=[
            Kind("parse_columns", 0.42, 10_000, 5.0, done=6_120, failed=11),
            Kind("summarize", 1.3, 400, 2.0, done=96),
            Kind(
                "fetch",
                3.1,
                64,
                1.0,
                done=60,
                failed=2,
                error="TimeoutError",
                says="no answer from 10.0.0.7:5432 within 30 s",
                at="source.py:88",
            ),
        ],
        copying=0.04,
    ),
    "starved": lambda: Scene(
        kinds=[
            Kind("load", 6.0, 140, 1.0, done=21),
            Kind("transform", 0.8, 3_000, 4.0, done=1_210),
        ],
        starved=0.4,
        copying=0.02,
    ),
    "million": lambda: Scene(
        hosts=12,
        cpus=32,
        kinds=[
            Kind(
                "simulate",
                0.031,
                1_000_000,
                7.0,
                done=612_480,
                failed=3,
                error="ZeroDivisionError",
                says="float division by zero",
                at="model.py:204",
            ),
            Kind("score", 0.12, 40_000, 2.0, done=24_100),
            Kind("Buffer.append", 0.004, 600_000, 1.0, done=371_000),
            *(Kind(f"stage_{number:02}", 0.5, 300, 0.25, done=140) for number in range(12)),
        ],
        copying=0.06,
        starved=0.03,
        jobs=3,
    ),
    "hosts": lambda: Scene(
        hosts=300,
        cpus=16,
        kinds=[
            Kind("train_fold", 9.0, 40_000, 3.0, done=11_900, failed=13),
            Kind("evaluate", 2.0, 40_000, 1.0, done=11_300),
        ],
        dead=4,
        copying=0.03,
        jobs=2,
    ),
    "hostile": lambda: Scene(
        hosts=2,
        kinds=[
            Kind(
                "<img src=x onerror=alert(1)>",
                1.0,
                50,
                done=7,
                failed=3,
                error="<b>Error</b>",
                says="</script><script>document.title='owned'</script>\n\x1b[31m" + "long " * 2_000,
                at='"><i>.py:1',
            ),
            Kind("n" * 10_000, 0.5, 50, done=9),
            Kind("zwei\nZeilen\u202e und rechts", 0.5, 50, done=9),
            *(Kind(f"lambda_{number}", 0.5, 5, 0.02, done=1) for number in range(400)),
        ],
    ),
}


class Simulated:
    """Implements zmesh.watch.schema.Source for a scene."""

    def __init__(self, scene: str = "failures", clock: Callable[[], float] = time.time, seed: int = 1) -> None:
        self.scene = SCENES[scene]()
        self.clock = clock
        self.began = clock() - 754.0
        self.seed = seed
        self._runs: dict[int, list[list[Any]]] = {}  # {worker: its runs of the last minute, the last one unfinished}
        self.asked: list[str] = []

    def _place(self, host: int) -> dict[str, str]:
        return {"node": f"{host:012x}", "node_name": self._name(host)}

    def _name(self, host: int) -> str:
        return f"gpu-{host + 1:03}" if self.scene.hosts > 26 else f"node-{chr(97 + host)}"

    def _task_id(self, worker: int, number: int) -> str:
        return random.Random(f"{self.seed} {worker} {number}").randbytes(24).hex()

    def _lane(self, worker: int, now: float) -> list[list[Any]]:
        """Continue the runs of a worker until now."""
        runs = self._runs.setdefault(worker, [])
        kinds = self.scene.kinds
        rng = random.Random(f"{self.seed} {worker} {len(runs)} {runs[-1][0] if runs else 0}")
        at = runs[-1][1] if runs else now - 45 - rng.random() * 3
        idles = self.scene.starved > 0 and worker % 5 < 5 * self.scene.starved
        while kinds and at < now:
            kind = rng.choices(range(len(kinds)), [kind.weight / min(kind.seconds, 1.0) for kind in kinds])[0]
            count = max(1, int(0.1 / kinds[kind].seconds))
            length = kinds[kind].seconds * count * rng.lognormvariate(0, 0.35)
            failed = rng.random() < 0.0015 * kinds[kind].failed
            runs.append([at, at + length, kind, int(bool(failed)), count, self._task_id(worker, len(runs))])
            at += length + (rng.expovariate(0.4) if idles else 0.002 + 0.01 * rng.random())
        self._runs[worker] = runs = [run for run in runs if run[1] > now - 45]
        return runs

    def _lanes(self, now: float, since: float) -> dict[str, Any]:
        workers = self.scene.hosts * self.scene.cpus if self.scene.kinds else 0
        rows = []
        for worker in range(min(workers, LANES_MAX)):
            runs = [run for run in self._lane(worker, now) if run[1] > since and run[0] <= now]
            seen = [[start, end if end <= now else None, *rest] for start, end, *rest in runs]
            rows.append({**self._place(worker // self.scene.cpus), "pid": 4100 + worker, "runs": seen})
        return {
            "from_s": now - 30,
            "to_s": now,
            "functions": [kind.name for kind in self.scene.kinds],
            "more": max(0, workers - LANES_MAX),
            "rows": rows,
        }

    def _functions(self, now: float) -> list[dict[str, Any]]:
        cores = self.scene.hosts * self.scene.cpus
        weights = sum(kind.weight for kind in self.scene.kinds) or 1
        rows = []
        for kind in self.scene.kinds:
            share = cores * (1 - self.scene.starved) * kind.weight / weights
            done = min(kind.calls - kind.failed, kind.done + int(share / kind.seconds * (now - self.began - 754)))
            left = kind.calls - done - kind.failed
            running = min(left, max(1, round(share)))
            rest = (left - running) * kind.seconds / share + kind.seconds
            rows.append(
                {
                    "function": kind.name,
                    "done": done,
                    "running": running,
                    "queued": left - running,
                    "waiting": 0,
                    "failed": kind.failed,
                    "cancelled": 0,
                    "died": 0,
                    "mean_s": kind.seconds,
                    "longest_s": kind.seconds * 3.4,
                    "total_s": done * kind.seconds,
                    "rest_s": rest if left else 0.0,
                    "is_active": bool(left),
                }
            )
        return sorted(rows, key=lambda row: -row["total_s"])[:50]

    def _spent(self, now: float) -> dict[str, Any]:
        core_s = 60.0 * self.scene.hosts * self.scene.cpus
        weights = sum(kind.weight for kind in self.scene.kinds)
        idle = 0.03 if weights else 1.0
        busy = core_s * (1 - self.scene.starved - self.scene.copying - idle)
        kinds = sorted(self.scene.kinds, key=lambda kind: -kind.weight)
        parts: list[dict[str, Any]] = [
            {"kind": "function", "name": kind.name, "seconds": busy * kind.weight / weights} for kind in kinds
        ]
        if self.scene.copying:
            parts.append({"kind": "copy", "seconds": core_s * self.scene.copying})
        if self.scene.starved:
            why = f"{kinds[-1].calls - kinds[-1].done} calls of {kinds[-1].name} wait for slot 1, which one task holds"
            parts.append({"kind": "starved", "seconds": core_s * self.scene.starved, "why": why})
        parts.append({"kind": "idle", "seconds": core_s * idle})
        return {"span_s": 60.0, "core_s": core_s, "parts": parts}

    def now(self, cursor: str = "") -> Any:
        now = self.clock()
        functions = self._functions(now)
        total = {key: sum(row[key] for row in functions) for key in ("done", "failed", "running", "queued", "waiting")}
        cores, hosts = self.scene.hosts * self.scene.cpus, self.scene.hosts
        spent = self._spent(now)
        per_s = sum(
            part["seconds"] / 60 / kind.seconds
            for part in spent["parts"]
            if part["kind"] == "function"
            for kind in self.scene.kinds
            if kind.name == part["name"]
        )
        busy = sum(part["seconds"] for part in spent["parts"] if part["kind"] == "function") / 60
        return {
            "cursor": str(now),
            "time_s": now,
            "version": "0.1.0",
            "nodes": {"alive": hosts - self.scene.dead, "total": hosts},
            "cpus": {"busy": round(busy), "total": float(cores)},
            "memory": {"used": int((0.04 + 0.5 * busy / cores) * hosts * 64 * GIB), "total": hosts * 64 * GIB},
            "tasks": total | {"per_s": per_s},
            "rest_s": max((row["rest_s"] for row in functions), default=None),
            "queued_work_s": sum(row["queued"] * row["mean_s"] for row in functions),
            "spent": spent,
            "lanes": self._lanes(now, float(cursor) if cursor else now - 30),
            "waits": self._waits(now),
            "failures": self.failures(limit=20)["rows"],
            "functions": functions,
            "missing": [self._name(host) for host in range(self.scene.dead)],
            "silent": [],
        }

    def _waits(self, now: float) -> list[dict[str, Any]]:
        if not self.scene.starved:
            return []
        kind = min(self.scene.kinds, key=lambda kind: kind.weight)
        count = kind.calls - kind.done
        return [
            {
                "count": count,
                "function": kind.name,
                "what": "slot 1",
                "holder": kind.name,
                "why": f"{kind.name} waits for slot 1: {kind.name} (pid 4109) has held it for 41 s",
                "since_s": now - 312,
                "task_id": self._task_id(0, -1),
                "is_plain": False,
            },
            {
                "count": 3,
                "function": "publish",
                "what": "its arguments",
                "holder": kind.name,
                "why": f"publish waits for its arguments: {kind.name} has not begun",
                "since_s": now - 25,
                "task_id": self._task_id(0, -2),
                "is_plain": False,
            },
            {
                "count": 1_778,
                "function": "transform",
                "what": "CPU 1",
                "holder": "",
                "why": "transform is queued behind 24 others for CPU 1",
                "since_s": now - 60,
                "task_id": self._task_id(0, -3),
                "is_plain": True,
            },
        ]

    def _traceback(self, kind: Kind) -> str:
        file, _, line = kind.at.rpartition(":")
        return (
            "Traceback (most recent call last):\n"
            f'  File "/home/ada/{file}", line {line}, in {kind.name}\n    rows = [number(one) for one in column]\n'
            f'  File "/home/ada/{file}", line {line}, in <listcomp>\n    rows = [number(one) for one in column]\n'
            f"{kind.error}: {kind.says}"
        )

    def failures(self, *, limit: int = 100) -> dict[str, Any]:
        now = self.clock()
        rows = [
            {
                "function": kind.name,
                "error_type": kind.error,
                "at": kind.at,
                "count": kind.failed,
                "first_s": now - 600 + 9 * number,
                "last_s": now - 14 - 171 * number,
                "reason": f"{kind.error}: {kind.says}",
                "error": self._traceback(kind),
                "nodes": [f"{host:012x}" for host in range(min(kind.failed, self.scene.hosts, 3))],
                "node_names": [self._name(host) for host in range(min(kind.failed, self.scene.hosts, 3))],
                "task_id": self._task_id(1, -10 - number),
            }
            for number, kind in enumerate(self.scene.kinds)
            if kind.failed
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit)}

    def _task(self, number: int, kind: Kind, state: str, now: float) -> dict[str, Any]:
        started = None if state in ("QUEUED", "WAITING") else now - 15 - 2 * number
        ended = started + kind.seconds if started and state != "RUNNING" else None
        failed = state == "FAILED"
        host = number % self.scene.hosts
        return {
            "task_id": self._task_id(1, -10 - self.scene.kinds.index(kind)) if failed else self._task_id(2, number),
            "attempt": 1 if failed else 0,
            "name": kind.name,
            "function": kind.name,
            "state": state,
            **(self._place(host) if started else {"node": "", "node_name": ""}),
            "pid": 4100 + number if started else 0,
            "job": "5b1e90aa17c2",
            "actor_id": "",
            "parent_id": "",
            "submitted_s": now - 60,
            "started_s": started,
            "ended_s": ended,
            "waits_for": f"{kind.name} waits for slot 1" if state == "QUEUED" and self.scene.starved else "",
            "count": 1,
            "error_type": kind.error if failed else "",
            "reason": f"{kind.error}: {kind.says}" if failed else "",
            "error": self._traceback(kind) if failed else "",
            "arguments": "path: str of 31, limit: int" if failed else "",
            "made_at": f"{kind.at.rpartition(':')[0]}:12",
        }

    def tasks(
        self, *, state: str = "", function: str = "", job: str = "", node: str = "", limit: int = 100, cursor: str = ""
    ) -> dict[str, Any]:
        now = self.clock()
        counts = {row["function"]: row for row in self._functions(now)}
        rows = []
        for task_state, key in (
            ("FAILED", "failed"),
            ("RUNNING", "running"),
            ("QUEUED", "queued"),
            ("FINISHED", "done"),
        ):
            for kind in self.scene.kinds:
                many = counts.get(kind.name, {}).get(key, 0)
                rows += [self._task(len(rows) + index, kind, task_state, now) for index in range(min(many, 40))]
        rows = [row for row in rows if state in ("", row["state"]) and function in ("", row["function"])]
        rows = [row for row in rows if node in ("", row["node"], row["node_name"])]
        more = max(0, len(rows) - limit)
        return {"rows": rows[:limit], "more": more, "cursor": "", "silent": [], "time_s": now}

    def task(self, task_id: str) -> dict[str, Any]:
        rows = [row for row in self.tasks(limit=1_000)["rows"] if row["task_id"] == task_id]
        if not rows and self.scene.kinds:
            rows = [self._task(3, self.scene.kinds[0], "FINISHED", self.clock()) | {"task_id": task_id}]
        if not rows or len(task_id) != 48:
            return {}
        row = rows[0]
        attempts = [row | {"attempt": index, **self._place(index)} for index in range(row["attempt"] + 1)]
        why = [row["waits_for"]] if row["waits_for"] else []
        return row | {"time_s": self.clock(), "attempts": attempts, "why": why}

    def _history(self, host: int, now: float, level: float) -> dict[str, Any]:
        def wave(what: str, base: float, swing: float) -> list[float]:
            rng = random.Random(f"{self.seed} {host} {what} {int(now / 10)}")
            values, value = [], base
            for _ in range(60):
                value = min(1.0, max(0.0, value + (base - value) * 0.2 + swing * (rng.random() - 0.5)))
                values.append(round(value, 3))
            return values

        busy = wave("cpu", level, 0.3)
        net = [round(8e7 * load) for load in wave("net", 0.2 * level, 0.3)]
        memory, store = wave("memory", 0.2 + level / 3, 0.03), wave("store", level / 4, 0.05)
        return {"step_s": 5.0, "cpu": busy, "memory": memory, "store": store, "net": net}

    def _workers(self, host: int, now: float) -> list[dict[str, Any]]:
        if not self.scene.kinds:
            return []
        rows = []
        for number in range(self.scene.cpus):
            run = (
                self._lane(host * self.scene.cpus + number, now)[-1] if host < 8 else [now - 2, now, 0, 0, 1, "0" * 48]
            )
            rows.append(
                {
                    **self._place(host),
                    "pid": 4100 + host * self.scene.cpus + number,
                    "state": "busy",
                    "function": self.scene.kinds[run[2]].name,
                    "task_id": run[5],
                    "actor_id": "",
                    "since_s": run[0],
                    "memory": int((0.2 + (number * 7 % 5) * 0.31) * GIB),
                    "job": "5b1e90aa17c2",
                }
            )
        return rows

    def hosts(self) -> dict[str, Any]:
        now = self.clock()
        rows = []
        for host in range(self.scene.hosts):
            dead = host >= self.scene.hosts - self.scene.dead
            level = 0.0 if dead or not self.scene.kinds else 0.97 - 0.9 * (host % 7 == 5)
            rows.append(
                {
                    "node": f"{host:012x}",
                    "name": self._name(host),
                    "deaths": {},
                    "state": "dead" if dead else "alive",
                    "address": f"10.0.{host // 250}.{host % 250 + 7}:27700",
                    "link": "" if dead else "connected",
                    "labels": {"zone": "abc"[host % 3], "kind": "a100" if host % 4 else "h100"},
                    "since_s": now - 90_000 - host,
                    "idle_s": 340.0 if not level else None,
                    "problem": "",
                    "last_words": "killed by SIGKILL: out of memory" if dead else "",
                    "cpus": float(self.scene.cpus),
                    "cpus_busy": round(level * self.scene.cpus),
                    "memory": 64 * GIB,
                    "store": 19 * GIB,
                    "memory_used": int((0.2 + level / 3) * 64 * GIB),
                    "store_used": int(level / 4 * 19 * GIB),
                    "spilled": 0 if host else 3 * GIB,
                    "history": self._history(host, now, level),
                    "workers": [] if dead else self._workers(host, now),
                }
            )
        return {"rows": rows, "more": 0, "time_s": now}

    def objects(self, *, limit: int = 100) -> dict[str, Any]:
        now = self.clock()
        rows = [
            {
                "object_id": self._task_id(9, number),
                "owner": "5b1e90aa17c2",
                "owner_pid": 4001,
                **self._place(0),
                "size": int(GIB / (number + 1) ** 1.4),
                "state": "shared",
                "copies": 1 + number % 3,
                "refs": 1,
                "readers": number % 4,
                "holders": 1,
                "function": kind.name,
                "made_at": f"survey.py:{40 + number % 5}",
            }
            for number in range(24)
            for kind in self.scene.kinds[:1]
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit), "time_s": now}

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
        now = self.clock()
        first = max(int(now * 2) - tail, int(float(cursor)) if cursor else 0)
        rows = []
        for number in range(first, int(now * 2)) if self.scene.kinds else ():
            kind = self.scene.kinds[number % min(3, len(self.scene.kinds))]
            bad = number % 29 == 0
            text = (
                f"\x1b[33mwarning\x1b[0m: column {number % 41} has 3 empty cells"
                if bad
                else f"file {number % 9973:05} done"
            )
            rows.append(
                {
                    "time_s": number / 2,
                    **self._place(number % self.scene.hosts),
                    "pid": 4100 + number % 24,
                    "job": "5b1e90aa17c2",
                    "function": kind.name,
                    "stream": "stderr" if bad else "stdout",
                    "text": text,
                }
            )
        rows = [row for row in rows if grep in row["text"] and function in ("", row["function"])]
        return {
            "rows": [row for row in rows if node in ("", row["node"], row["node_name"])][-tail:],
            "cursor": str(int(now * 2)),
        }

    def actors(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        rows = [
            {
                "actor_id": self._task_id(0, number) + "00000001",
                "class_name": kind.name,
                "name": kind.name,
                "namespace": "",
                "state": "ALIVE" if number else "DEAD",
                **self._place(0),
                "pid": 4100 + number,
                "job": "",
                "restarts": number,
                "calls": 3 * number,
                "runs": f"{kind.name}.query" if number else "",
                "since_s": self.clock() - 2 if number else None,
                "why": "" if number else "it was killed with zmesh.kill()",
            }
            for number, kind in enumerate(self.scene.kinds)
        ]
        return {"rows": rows[:limit], "more": max(0, len(rows) - limit)}

    def jobs(self) -> dict[str, Any]:
        now = self.clock()
        states = [("RUNNING", None, None), ("SUCCEEDED", 0, now - 900), ("FAILED", 1, now - 4000)]
        return {
            "rows": [
                {
                    "id": f"5b1e90aa17c{number}",
                    "name": name,
                    "command": f"python {name}.py --all",
                    "state": state,
                    **self._place(0),
                    "attempt": 0,
                    "submitted_s": now - 754 - 3600 * number,
                    "exit_code": code,
                    "started_s": now - 753 - 3600 * number,
                    "ended_s": ended,
                    "why": "ValueError: no such column: 'price'" if code else "",
                    "tail": "read 3 files\nValueError: no such column: 'price'\n" if code else "",
                    "program": "",
                }
                for number, (name, (state, code, ended)) in enumerate(
                    zip(("survey", "nightly", "import"), states[: self.scene.jobs], strict=False)
                )
                if self.scene.kinds
            ],
            "pools": [
                {
                    "name": "spot",
                    "min": 0,
                    "max": 60,
                    "states": {"ordered": 2, "up": 5, "leaving": 1},
                    "said": "InsufficientInstanceCapacity: no c7i.4xlarge in this zone",
                    "why": "",
                }
            ][: self.scene.jobs - 1],
            "searches": [
                {
                    "name": f"digits-{number}",
                    "ended": 40 * number + int(now) % 40,
                    "failed": number,
                    "running": 8,
                    "planned": 200 if number else None,
                    "metric": "loss",
                    "mode": "min",
                    "best": 1 / (1 + now % 40),
                    "ended_s": None,
                }
                for number in range(self.scene.jobs - 1)
            ],
            "served": [
                {
                    "application": "shop",
                    "deployment": name,
                    "status": "HEALTHY" if name == "Front" else "UNHEALTHY",
                    "message": "" if name == "Front" else "its health check has raised OSError",
                    "replicas": 4,
                    "hosts": 2,
                    "answered": int(now) * 100,
                    "failed": 3,
                    "times": [(0.001, int(now) * 60), (0.01, int(now) * 39), (0.1, int(now))],
                }
                for name in ("Front", "Model")[: self.scene.jobs - 1]
            ],
            "operators": [
                {"name": name, "done": int(now) % 40, "running": 2, "waiting": number}
                for number, name in enumerate(("read_images", "map_batches(Model)")[: self.scene.jobs])
            ],
        }

    def timeline(self, *, last_s: float = 60.0) -> dict[str, Any]:
        now = self.clock()
        events = [
            {
                "ph": "X",
                "cat": "task",
                "name": self.scene.kinds[kind].name,
                "pid": 1,
                "tid": 4100 + worker,
                "ts": int(start * 1e6),
                "dur": int((end - start) * 1e6),
                "args": {"task_id": task_id},
            }
            for worker in range(min(LANES_MAX, self.scene.hosts * self.scene.cpus))
            for start, end, kind, _, _, task_id in self._lane(worker, now)
        ]
        return {"traceEvents": events, "displayTimeUnit": "ms"}

    def stack(self, *, node: str, pid: int) -> dict[str, Any]:
        return {"text": f'Thread 0x7f3a (most recent call first):\n  File "columns.py", line 31 in parse\n  pid {pid}'}

    def profile(self, *, function: str = "", seconds: float = 5.0) -> dict[str, Any]:
        names = ["main", "parse_columns", "convert", "strip", "read_csv", "decode", "summarize", "mean"]
        stacks = [[0, 1, 2], [0, 1, 2, 3], [0, 1, 4, 5], [0, 1, 4], [0, 6, 7], [0, 6]]
        weights = [1.9, 0.8, 1.1, 0.5, 0.5, 0.2]
        return {
            "$schema": "https://www.speedscope.app/file-format-schema.json",
            "shared": {"frames": [{"name": name, "file": "model.py", "line": 7 * at} for at, name in enumerate(names)]},
            "profiles": [
                {
                    "type": "sampled",
                    "name": function or "all workers",
                    "unit": "seconds",
                    "startValue": 0,
                    "endValue": sum(weights),
                    "samples": stacks,
                    "weights": weights,
                }
            ],
        }

    def metrics(self, *, node: str = "") -> list[Any]:
        ended = [
            ("", {"function": row["function"], "outcome": outcome, "node": "node-a"}, float(row[key]))
            for row in self._functions(self.clock())
            for outcome, key in (("succeeded", "done"), ("failed", "failed"))
        ]
        alive = self.scene.hosts - self.scene.dead
        return [
            {"name": "zmesh_tasks_total", "kind": "counter", "help": "Runs that ended.", "samples": ended},
            {
                "name": "zmesh_nodes",
                "kind": "gauge",
                "help": "Hosts.",
                "samples": [("", {"state": "alive"}, float(alive))],
            },
        ]

    def close(self) -> None:
        """Do nothing, since there is no connection to close."""


if __name__ == "__main__":
    from zmesh._dashboard import server

    scene, port = [*sys.argv[1:], *("failures", "0")[len(sys.argv) - 1 :]]
    server.serve(
        Simulated(scene),
        server.listen("127.0.0.1", int(port)),
        token="look",
        announce=lambda url: print(url, flush=True),
    )
