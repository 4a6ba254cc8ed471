"""Summarizes the metrics of zmesh.tune, zmesh.serve and zmesh.data as rows for the dashboard."""

import json
from collections.abc import Sequence
from math import inf
from typing import Any

from zmesh._wire.rows import ActorReport, MetricSample, Row, of_type
from zmesh.watch.schema import OperatorRow, SearchRow, ServedRow


def search_rows(rows: Sequence[Row]) -> list[SearchRow]:
    """Return the `zmesh.tune` searches, from the metrics of their drivers and their final reports."""
    searches: dict[str, SearchRow] = {}
    for row in of_type(MetricSample, rows):
        if row.name in ("zmesh_search_trials", "zmesh_search_best"):
            tags, value = row.tags, row.value
            search = searches.setdefault(
                tags["search"],
                {
                    "name": tags["search"],
                    "ended": 0,
                    "failed": 0,
                    "running": 0,
                    "planned": None,
                    "metric": "",
                    "mode": "",
                    "best": None,
                    "ended_s": None,
                },
            )
            if "state" in tags:
                # zmesh.tune sets the "state" tag to one of the row's keys, such as "running".
                search[tags["state"]] = int(value)  # type: ignore[literal-required]
            else:
                search["metric"], search["mode"], search["best"] = tags["metric"], tags["mode"], value
    for final in sorted(_reports(rows, "search"), key=lambda final: final["ended_s"]):
        current = searches.get(final["name"])
        if current is None or not current["running"]:  # or it has been resumed
            searches[final["name"]] = {"planned": None} | final
    return sorted(searches.values(), key=lambda search: (-(search["ended_s"] or inf), search["name"]))


def _reports(rows: Sequence[Row], topic: str) -> list[Any]:
    return [json.loads(row.json) for row in of_type(ActorReport, rows) if row.topic == topic]


def served_rows(rows: Sequence[Row]) -> list[ServedRow]:
    """Return the `zmesh.serve` deployments, from the reports of their controllers and the metrics of their replicas."""
    deployments: dict[tuple[str, str], ServedRow] = {
        (health["application"], health["deployment"]): {
            "replicas": 0,
            "hosts": 0,
            "answered": 0,
            "failed": 0,
            "times": [],
        }
        | health
        for health in _reports(rows, "deployment")
    }
    for row in of_type(MetricSample, rows):
        name, part, tags, value = row.name, row.part, row.tags, row.value
        served = deployments.get((tags.get("application", ""), tags.get("deployment", "")))
        if served is None or not name.startswith("zmesh_serve_"):
            continue
        if name == "zmesh_serve_replicas":
            served["replicas"] += int(value)
            served["hosts"] += value > 0
        elif name == "zmesh_serve_requests":
            served["answered"] += int(value)
            served["failed"] += int(value) if tags["status"][0] in "5e" else 0
        elif part not in ("sum", "+Inf"):
            served["times"].append((float(part), int(value)))
    for served in deployments.values():
        served["times"].sort()
    return sorted(deployments.values(), key=lambda served: -served["answered"])


def operator_rows(rows: Sequence[Row]) -> list[OperatorRow]:
    """Return the operators of datasets, based on the metrics that their drivers report."""
    operators: dict[str, OperatorRow] = {}
    for row in of_type(MetricSample, rows):
        if row.name == "zmesh_data_tasks":
            name, state = row.tags["operator"], row.tags["state"]
            operator = operators.setdefault(name, {"name": name, "done": 0, "running": 0, "waiting": 0})
            # zmesh.data sets the "state" tag to one of the row's keys, such as "running".
            operator[state] += int(row.value)  # type: ignore[literal-required]
    return sorted(operators.values(), key=lambda operator: (not operator["running"], operator["name"]))
