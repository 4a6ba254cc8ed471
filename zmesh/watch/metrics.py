"""All metrics of a mesh, in the names and the text that Prometheus reads. Each has the name of its node."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from zmesh.watch.answers import Family
from zmesh.watch.counters import Counters
from zmesh.watch.first_screen import function_rows

DURATIONS_S = ("0.001", "0.01", "0.1", "0.5", "1", "5", "15", "60", "300", "900", "1800", "3600", "+Inf")
DEATHS = ("exit", "signal", "oom", "timeout")  # why workers end in the midst of a task
OUTCOMES = {"succeeded": "done", "failed": "failed", "cancelled": "cancelled", "died": "died"}


class _Families:
    """Families in the order in which they were first named."""

    def __init__(self) -> None:
        self.all: dict[str, Family] = {}

    def add(self, name: str, kind: str, text: str, value: float, part: str = "", /, **labels: str) -> None:
        """Add one number."""
        family = self.all.setdefault(name, {"name": name, "kind": kind, "help": text, "samples": []})  # type: ignore[typeddict-item]
        family["samples"].append((part, labels, value))


def families(
    seen: Mapping[str, Sequence[Any]],
    members: Sequence[dict[str, Any]],
    version: str,
    python: str,
    counters: Counters | None = None,
    incomplete: Collection[str] = (),
) -> list[Family]:
    """Return the metrics.

    Args:
        seen: {NodeID: its rows of the kinds function, duration, open, host, worker, actor, job and metric}.
        members: as `zmesh.status()` lists them.
        counters: those of the previous calls, which the new values do not fall below.
        incomplete: the nodes on which a process did not answer.
    """
    found = _Families()
    names = {one["node"]: one["name"] or one["node"] for one in members}
    counters = counters or Counters()
    counters.label(_by_seconds(seen))
    for node, rows in seen.items():
        _task_counters(found, names[node], rows, partial(counters.of_functions, node))
        _tasks(found, names[node], rows)
        _processes(found, names[node], rows)
        _own(found, names[node], rows, partial(counters.of_series, node, is_complete=node not in incomplete))
    for member in members:
        found.add(
            "zmesh_nodes",
            "gauge",
            "Members of the mesh by state.",
            1,
            state=member["state"],
            node=names[member["node"]],
        )
        _resources(found, names[member["node"]], member)
    found.add("zmesh_build_info", "gauge", "The version that answers.", 1, version=version, python=python)
    return list(found.all.values())


def _by_seconds(seen: Mapping[str, Sequence[Any]]) -> list[str]:
    """Return the functions of all nodes, those that have run longest first."""
    seconds: dict[str, float] = {}
    for rows in seen.values():
        for row in rows:
            if row[0] == "function":
                seconds[row[1]] = seconds.get(row[1], 0.0) + row[6]
    return sorted(seconds, key=lambda name: -seconds[name])


def _task_counters(found: _Families, node: str, rows: Sequence[Any], labelled: Callable[..., dict[str, float]]) -> None:
    functions: list[Any] = function_rows([row for row in rows if row[0] == "function"], 1.0)
    for outcome, key in OUTCOMES.items():
        for name, value in labelled(key, {one["function"]: one[key] for one in functions}).items():
            if value or outcome in ("succeeded", "failed"):  # from 0 on, so that an alert sees the first
                text = "Runs of tasks that ended."
                found.add("zmesh_tasks_total", "counter", text, value, function=name, outcome=outcome, node=node)
    for name, value in labelled("seconds", {one["function"]: one["total_s"] for one in functions}).items():
        text = "Time that functions have run."
        found.add("zmesh_task_run_seconds_total", "counter", text, value, function=name, node=node)


def _tasks(found: _Families, node: str, rows: Sequence[Any]) -> None:
    functions = function_rows(rows, 1.0)
    for state in ("waiting", "queued", "running"):
        value = sum(one[state] for one in functions)
        found.add("zmesh_tasks", "gauge", "Tasks without a result.", value, state=state, node=node)
    work = sum(one["mean_s"] * (one["queued"] + one["waiting"]) for one in functions)
    found.add("zmesh_queued_work_seconds", "gauge", "How long what is queued will run on one CPU.", work, node=node)
    for row in rows:
        if row[0] == "duration":
            total = 0
            for bound, count in zip(DURATIONS_S, row[1], strict=True):
                total += count
                found.add(
                    "zmesh_task_duration_seconds",
                    "histogram",
                    "How long tasks run.",
                    total,
                    "_bucket",
                    le=bound,
                    node=node,
                )
            seconds = sum(one["total_s"] for one in functions)
            found.add("zmesh_task_duration_seconds", "histogram", "", seconds, "_sum", node=node)
            found.add("zmesh_task_duration_seconds", "histogram", "", total, "_count", node=node)


def _processes(found: _Families, node: str, rows: Sequence[Any]) -> None:
    for kind, name, at, text in (
        ("worker", "zmesh_workers", 2, "Worker processes by state."),
        ("actor", "zmesh_actors", 4, "Actors by state."),
        ("job", "zmesh_jobs", None, "Programs that are connected."),
    ):
        states: dict[str, int] = {}
        for row in rows:
            if row[0] == kind:
                state = "running" if at is None else str(row[at]).lower()
                states[state] = states.get(state, 0) + 1
        for state, count in states.items():
            found.add(name, "gauge", text, count, state=state, node=node)
    for row in rows:
        if row[0] == "host":
            host = row[2]
            found.add(
                "zmesh_memory_used_ratio", "gauge", "Share of the memory in use.", host["now"]["memory"], node=node
            )
            spilled = host.get("spilled", 0)
            found.add("zmesh_store_spilled_bytes", "gauge", "Bytes of objects on disk.", spilled, node=node)
            for reason in DEATHS:
                text, count = "Workers that ended in the midst of a task.", host["deaths"].get(reason, 0)
                found.add("zmesh_worker_deaths_total", "counter", text, count, reason=reason, node=node)
            for direction in ("sent", "received"):
                text = "Bytes of objects that went between hosts."
                found.add(
                    "zmesh_transfer_bytes_total",
                    "counter",
                    text,
                    host.get(direction, 0),
                    direction=direction,
                    node=node,
                )
            text = "How often a message to another host was sent again."
            found.add("zmesh_link_resends_total", "counter", text, host.get("resends", 0), direction="sent", node=node)


def _resources(found: _Families, node: str, member: dict[str, Any]) -> None:
    for resource, amount in member["total"].items():
        booked = amount - member["available"].get(resource, amount)
        found.add("zmesh_resource_capacity", "gauge", "What there is to book.", amount, resource=resource, node=node)
        found.add("zmesh_resource_booked", "gauge", "What is booked.", booked, resource=resource, node=node)
    if member["store"]:
        used, capacity = member["store"][:2]
        found.add("zmesh_store_capacity_bytes", "gauge", "Shared memory for objects.", capacity, node=node)
        found.add("zmesh_store_used_bytes", "gauge", "Shared memory that is used.", used, node=node)


def _own(found: _Families, node: str, rows: Sequence[Any], steady: Callable[..., dict[Any, dict[str, float]]]) -> None:
    """Add what users count. A histogram has a number for each part."""
    series: dict[Any, dict[str, float]] = {}
    texts: dict[str, str] = {}
    for row in rows:
        if row[0] == "metric":
            _, kind, name, text, part, tags, value, _ = row
            full = f"{name}_total" if kind == "counter" and not name.endswith("_total") else name
            texts[full] = texts.get(full) or text
            parts = series.setdefault((kind, full, tuple(sorted(tags.items()))), {})
            parts[part] = parts.get(part, 0.0) + value
    series |= steady({key: parts for key, parts in series.items() if key[0] != "gauge"})
    for (kind, name, tags), parts in series.items():
        labels, text = _labels(kind, name, dict(tags), node), texts.get(name) or f"The {kind} {name} of a program."
        if name in found.all and found.all[name]["kind"] != kind:  # a family has one type
            name = f"{kind}_{name}"
        if kind != "histogram":
            found.add(name, kind, text, parts[""], **labels)
            continue
        total = 0.0
        for bound in sorted((part for part in parts if part != "sum"), key=float):
            total += parts[bound]
            found.add(name, kind, text, total, "_bucket", **labels, le=bound)
        found.add(name, kind, text, parts.get("sum", 0.0), "_sum", **labels)
        found.add(name, kind, text, total, "_count", **labels)


def _labels(kind: str, name: str, tags: dict[str, str], node: str) -> dict[str, str]:
    """Return the tags of a user's series together with its node, without losing any."""
    if name.startswith("zmesh_"):  # the libraries tag theirs with the ID of the node
        return tags | {"node": node}

    def unused(label: str, prefix: str) -> str:
        return unused(prefix + label, prefix) if label in tags else label

    reserved = [key for key in tags if key.startswith("__") or (key == "le" and kind == "histogram")]  # by Prometheus
    labels = {unused(key, "exported_") if key in reserved else key: value for key, value in tags.items()}
    return labels | {unused("node", "zmesh_"): node}


def exposition(some: Iterable[Family]) -> str:
    """Return metrics as text. Source: Prometheus, "Text-based format", version 0.0.4."""
    lines = []
    for family in some:
        text = family["help"].replace("\\", "\\\\").replace("\n", "\\n")
        lines += [f"# HELP {family['name']} {text}", f"# TYPE {family['name']} {family['kind']}"]
        for part, labels, value in family["samples"]:
            told = ",".join(f'{key}="{_escaped(label)}"' for key, label in labels.items())
            number = f"{value:.17g}" if isinstance(value, float) else str(value)
            lines.append(f"{family['name']}{part}{{{told}}} {number}")
    return "\n".join(lines) + "\n"


def _escaped(label: str) -> str:
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
