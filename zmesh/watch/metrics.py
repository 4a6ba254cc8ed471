"""Builds the Prometheus metrics of a mesh, and formats them as text. Per-node series have a `node` label."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from zmesh._api.observer import BOUNDS_TAG
from zmesh._base.log import warn
from zmesh._wire.rows import (
    ActorInfo,
    DriverInfo,
    DurationHistogram,
    FunctionStats,
    HostInfo,
    MetricSample,
    Row,
    WorkerInfo,
    of_type,
    unpack_rows,
)
from zmesh.watch._counters import Counters
from zmesh.watch._overview import function_rows
from zmesh.watch.schema import Family

DURATIONS_S = ("0.001", "0.01", "0.1", "0.5", "1", "5", "15", "60", "300", "900", "1800", "3600", "+Inf")
DEATHS = ("exit", "signal", "oom", "timeout")  # reasons for a worker's death during a task
OUTCOMES = {"succeeded": "done", "failed": "failed", "cancelled": "cancelled", "died": "died"}


class _Families:
    """Collects metric families in the order of their first use."""

    def __init__(self) -> None:
        self.all: dict[str, Family] = {}

    def add(self, name: str, kind: str, text: str, value: float, part: str = "", /, **labels: str) -> None:
        """Add one sample."""
        family = self.all.setdefault(name, {"name": name, "kind": kind, "help": text, "samples": []})  # type: ignore[typeddict-item]
        family["samples"].append((part, labels, value))


def families(
    seen: Mapping[str, Sequence[Any]],
    members: Sequence[dict[str, Any]],
    version: str,
    python: str,
    counters: Counters | None = None,
    incomplete: Collection[str] = (),
    truncated: Collection[str] = (),
) -> list[Family]:
    """Return the metric families of a mesh.

    Args:
        seen: Maps each node ID to that node's monitoring rows, which are either Row objects or in wire form. The row
            kinds are "function", "duration", "open", "host", "worker", "actor", "job" and "metric".
        members: The members, as listed by `zmesh.status()`.
        version: The zmesh version, for `zmesh_build_info`.
        python: The Python version, for `zmesh_build_info`.
        counters: The state from previous calls, which keeps counters from decreasing.
        incomplete: The nodes on which a process did not respond.
        truncated: The nodes that have more series than they can report.
    """
    seen = {node: rows if of_type(Row, rows[:1]) else unpack_rows(rows) for node, rows in seen.items()}
    registry = _Families()
    names = {member["node"]: member["name"] or member["node"] for member in members}
    for node in truncated:
        warn(
            "metrics.too_many_series",
            f"node {names[node]} has too many metric series and leaves some out; use fewer tag values",
        )
    counters = counters or Counters()
    counters.label(_by_seconds(seen))
    user_series: list[_Series] = []
    for node, rows in seen.items():
        counters.identify(names[node], node)
        _add_task_counters(registry, names[node], rows, partial(counters.of_functions, names[node]))
        _add_task_metrics(registry, names[node], rows)
        _add_process_metrics(registry, names[node], rows)
        user_series += _user_series(
            names[node], rows, partial(counters.of_series, names[node], is_complete=node not in incomplete)
        )
    for member in members:
        registry.add(
            "zmesh_nodes",
            "gauge",
            "Members of the mesh by state.",
            1,
            state=member["state"],
            node=names[member["node"]],
        )
        _add_resource_metrics(registry, names[member["node"]], member)
    registry.add(
        "zmesh_build_info", "gauge", "The zmesh and Python versions of the exporter.", 1, version=version, python=python
    )
    _add_user_metrics(registry, user_series)
    return list(registry.all.values())


def _by_seconds(rows_by_node: Mapping[str, Sequence[Row]]) -> list[str]:
    """Return the functions of all nodes, sorted by total run time, longest first."""
    seconds: dict[str, float] = {}
    for rows in rows_by_node.values():
        for row in of_type(FunctionStats, rows):
            seconds[row.function] = seconds.get(row.function, 0.0) + row.total_s
    return sorted(seconds, key=lambda name: -seconds[name])


def _add_task_counters(
    registry: _Families, node: str, rows: Sequence[Row], labelled: Callable[..., dict[str, float]]
) -> None:
    functions: list[Any] = function_rows(of_type(FunctionStats, rows), 1.0)
    for outcome, key in OUTCOMES.items():
        for name, value in labelled(key, {row["function"]: row[key] for row in functions}).items():
            # Export these two outcomes even at zero. Prometheus cannot detect the first increase of a series that did
            # not exist before.
            if value or outcome in ("succeeded", "failed"):
                text = "Finished task runs by outcome."
                registry.add("zmesh_tasks_total", "counter", text, value, function=name, outcome=outcome, node=node)
    for name, value in labelled("seconds", {row["function"]: row["total_s"] for row in functions}).items():
        text = "Total run time of each function."
        registry.add("zmesh_task_run_seconds_total", "counter", text, value, function=name, node=node)


def _add_task_metrics(registry: _Families, node: str, rows: Sequence[Row]) -> None:
    functions = function_rows(rows, 1.0)
    for state in ("waiting", "queued", "running"):
        value = sum(function[state] for function in functions)
        registry.add("zmesh_tasks", "gauge", "Unfinished tasks by state.", value, state=state, node=node)
    work = sum(function["mean_s"] * (function["queued"] + function["waiting"]) for function in functions)
    registry.add(
        "zmesh_queued_work_seconds", "gauge", "Estimated run time of the queued tasks on one CPU.", work, node=node
    )
    for row in of_type(DurationHistogram, rows):
        total = 0
        for bound, count in zip(DURATIONS_S, row.counts, strict=True):
            total += count
            registry.add(
                "zmesh_task_duration_seconds",
                "histogram",
                "Run time of tasks.",
                total,
                "_bucket",
                le=bound,
                node=node,
            )
        seconds = sum(function["total_s"] for function in functions)
        registry.add("zmesh_task_duration_seconds", "histogram", "", seconds, "_sum", node=node)
        registry.add("zmesh_task_duration_seconds", "histogram", "", total, "_count", node=node)


def _add_process_metrics(registry: _Families, node: str, rows: Sequence[Row]) -> None:
    workers = [row for row in of_type(WorkerInfo, rows) if not row.is_internal]
    for name, text, states in (
        ("zmesh_workers", "Worker processes by state.", [row.state for row in workers]),
        ("zmesh_actors", "Actors by state.", [row.state for row in of_type(ActorInfo, rows)]),
        ("zmesh_jobs", "Connected programs.", ["running" for _ in of_type(DriverInfo, rows)]),
    ):
        for state, count in Counter(map(str.lower, states)).items():
            registry.add(name, "gauge", text, count, state=state, node=node)
    for row in of_type(HostInfo, rows):
        host = row.stats
        registry.add(
            "zmesh_memory_used_ratio", "gauge", "Fraction of the memory in use.", host["now"]["memory"], node=node
        )
        spilled = host.get("spilled", 0)
        registry.add("zmesh_store_spilled_bytes", "gauge", "Size of the objects spilled to disk.", spilled, node=node)
        for reason in DEATHS:
            text, count = "Workers that died while running a task.", host["deaths"].get(reason, 0)
            registry.add("zmesh_worker_deaths_total", "counter", text, count, reason=reason, node=node)
        for direction in ("sent", "received"):
            text = "Bytes of objects transferred between hosts."
            registry.add(
                "zmesh_transfer_bytes_total",
                "counter",
                text,
                host.get(direction, 0),
                direction=direction,
                node=node,
            )
        text = "Messages retransmitted to other hosts."
        registry.add("zmesh_link_resends_total", "counter", text, host.get("resends", 0), direction="sent", node=node)


def _add_resource_metrics(registry: _Families, node: str, member: dict[str, Any]) -> None:
    for resource, amount in member["total"].items():
        allocated = amount - member["available"].get(resource, amount)
        registry.add(
            "zmesh_resource_capacity", "gauge", "Total amount of each resource.", amount, resource=resource, node=node
        )
        registry.add(
            "zmesh_resource_booked",
            "gauge",
            "Reserved amount of each resource.",
            allocated,
            resource=resource,
            node=node,
        )
    if member["store"]:
        used, capacity = member["store"][:2]
        registry.add("zmesh_store_capacity_bytes", "gauge", "Capacity of the object store.", capacity, node=node)
        registry.add("zmesh_store_used_bytes", "gauge", "Used capacity of the object store.", used, node=node)


class _SeriesKey(NamedTuple):
    kind: str
    name: str
    tags: tuple[tuple[str, str], ...]


class _Series(NamedTuple):
    """One user-defined metric series on one node. A histogram has one value per bucket, plus its sum."""

    kind: str
    name: str
    text: str
    tags: dict[str, str]
    node: str
    parts: dict[str, float]


def _user_series(
    node: str, rows: Sequence[Row], keep_monotonic: Callable[..., dict[Any, dict[str, float]]]
) -> list[_Series]:
    """Return the user-defined series of a node."""
    series: dict[_SeriesKey, dict[str, float]] = {}
    texts: dict[str, str] = {}
    for row in of_type(MetricSample, rows):
        name = f"{row.name}_total" if row.metric_type == "counter" and not row.name.endswith("_total") else row.name
        texts[name] = texts.get(name) or row.help
        parts = series.setdefault(_SeriesKey(row.metric_type, name, tuple(sorted(row.tags.items()))), {})
        parts[row.part] = parts.get(row.part, 0.0) + row.value
    series |= keep_monotonic({key: parts for key, parts in series.items() if key.kind != "gauge"})
    return [
        _Series(kind, name, texts.get(name) or f"The {kind} {name} of a program.", dict(tags), node, parts)
        for (kind, name, tags), parts in series.items()
    ]


def _add_user_metrics(registry: _Families, user_series: Sequence[_Series]) -> None:
    """Add the user-defined metrics. If names collide, histograms take precedence, then counters, then gauges."""
    grouped: dict[tuple[str, str], list[_Series]] = {}
    for series in sorted(user_series, key=lambda series: (series.kind != "histogram", series.kind, series.name)):
        grouped.setdefault((series.kind, series.name), []).append(series)
    taken = {used for name, family in registry.all.items() for used in _names_used(family["kind"], name)}
    for (kind, requested), group in grouped.items():
        name = requested
        if name not in registry.all or registry.all[name]["kind"] != kind or not name.startswith("zmesh_"):
            while taken & _names_used(kind, name):
                name = f"{kind}_{name}"
        if name != requested:
            warn(
                "metrics.renamed", f"the {kind} {requested} is exported as {name}, because another metric uses its name"
            )
        taken |= _names_used(kind, name)
        if kind == "histogram":
            _add_histogram(registry, name, group)
            continue
        for series in group:
            registry.add(
                name, kind, series.text, series.parts[""], **_labels(kind, requested, series.tags, series.node)
            )


def _names_used(kind: str, name: str) -> set[str]:
    return {name, f"{name}_bucket", f"{name}_sum", f"{name}_count"} if kind == "histogram" else {name}


def _add_histogram(registry: _Families, name: str, group: Sequence[_Series]) -> None:
    """Add the series of a histogram. Series with different boundaries cannot be summed, so a label separates them."""
    bounds: dict[str | None, set[str]] = {}
    for series in group:
        bounds.setdefault(series.tags.get(BOUNDS_TAG), set()).update(series.parts.keys() - {"sum", "+Inf"})
    listed = {checksum: ",".join(sorted(values, key=float)) for checksum, values in bounds.items()}
    differ = len(set(listed.values())) > 1
    if differ:
        warn(
            "metrics.different_boundaries",
            f"histograms named {name} have different boundaries; the label zmesh_boundaries tells them apart",
        )
    merged: dict[tuple[tuple[str, str], ...], dict[str, float]] = {}
    for series in group:
        tags = dict(series.tags)
        checksum = tags.pop(BOUNDS_TAG, None)
        tags |= {"zmesh_boundaries": listed[checksum]} if differ else {}
        parts = merged.setdefault(tuple(_labels(series.kind, series.name, tags, series.node).items()), {})
        parts |= {part: parts.get(part, 0.0) + value for part, value in series.parts.items()}
    for pairs, parts in merged.items():
        labels, text, total = dict(pairs), group[0].text, 0.0
        for bound in sorted(parts.keys() - {"sum"}, key=float):
            total += parts[bound]
            registry.add(name, "histogram", text, total, "_bucket", **labels, le=bound)
        registry.add(name, "histogram", text, parts.get("sum", 0.0), "_sum", **labels)
        registry.add(name, "histogram", text, total, "_count", **labels)


def _labels(kind: str, name: str, tags: dict[str, str], node: str) -> dict[str, str]:
    """Return the Prometheus labels of a user-defined series: its tags, plus a label for the node.

    A label whose name is reserved or already taken gets a prefix, so that no tag is lost.
    """
    # For the metrics of zmesh's own libraries, the "node" tag holds the node's ID. Replace it with the node's name.
    if name.startswith("zmesh_"):
        return tags | {"node": node}

    def unused(label: str, prefix: str) -> str:
        return unused(prefix + label, prefix) if label in tags else label

    # Prometheus reserves these label names.
    reserved = [key for key in tags if key.startswith("__") or (key == "le" and kind == "histogram")]
    labels = {unused(key, "exported_") if key in reserved else key: value for key, value in tags.items()}
    return labels | {unused("node", "zmesh_"): node}


def exposition(some: Iterable[Family]) -> str:
    """Format metrics as text. Source: Prometheus, "Text-based format", version 0.0.4."""
    lines = []
    for family in some:
        text = family["help"].replace("\\", "\\\\").replace("\n", "\\n")
        lines += [f"# HELP {family['name']} {text}", f"# TYPE {family['name']} {family['kind']}"]
        for part, labels, value in family["samples"]:
            label_text = ",".join(f'{key}="{_escaped(label)}"' for key, label in labels.items())
            number = f"{value:.17g}" if isinstance(value, float) else str(value)
            lines.append(f"{family['name']}{part}{{{label_text}}} {number}")
    return "\n".join(lines) + "\n"


def _escaped(label: str) -> str:
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
