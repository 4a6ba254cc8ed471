"""Summarizes the metrics of zmesh.tune, zmesh.serve and zmesh.data as rows for the dashboard."""

from collections.abc import Sequence
from typing import Any

from zmesh.watch.schema import OperatorRow, SearchRow, ServedRow


def search_rows(rows: Sequence[Any]) -> list[SearchRow]:
    """Return the `zmesh.tune` searches, based on the metrics that their programs report."""
    found: dict[str, SearchRow] = {}
    for row in rows:
        if row[0] == "metric" and row[2] in ("zmesh_search_trials", "zmesh_search_best"):
            tags, value = row[5], row[6]
            one = found.setdefault(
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
                },
            )
            if "state" in tags:
                one[tags["state"]] = int(value)  # type: ignore[literal-required]  # zmesh.tune defines the keys
            else:
                one["metric"], one["mode"], one["best"] = tags["metric"], tags["mode"], value
    return sorted(found.values(), key=lambda one: (not one["running"], one["name"]))


def served_rows(rows: Sequence[Any]) -> list[ServedRow]:
    """Return the `zmesh.serve` deployments that have replicas, based on replica and controller metrics."""
    found: dict[tuple[str, str], ServedRow] = {}
    for row in rows:
        if row[0] != "metric" or not row[2].startswith("zmesh_serve_"):
            continue
        _, _, name, _, part, tags, value, _ = row
        key = tags["application"], tags["deployment"]
        one = found.setdefault(
            key,
            {
                "application": key[0],
                "deployment": key[1],
                "replicas": 0,
                "hosts": 0,
                "answered": 0,
                "failed": 0,
                "times": [],
            },
        )
        if name == "zmesh_serve_replicas":
            one["replicas"] += int(value)
            one["hosts"] += value > 0
        elif name == "zmesh_serve_requests":
            one["answered"] += int(value)
            one["failed"] += int(value) if tags["status"][0] in "5e" else 0
        elif part not in ("sum", "+Inf"):
            one["times"].append((float(part), int(value)))
    for one in found.values():
        one["times"].sort()
    return sorted((one for one in found.values() if one["replicas"]), key=lambda one: -one["answered"])


def operator_rows(rows: Sequence[Any]) -> list[OperatorRow]:
    """Return the operators of datasets, based on the metrics that their programs report."""
    found: dict[str, OperatorRow] = {}
    for row in rows:
        if row[0] == "metric" and row[2] == "zmesh_data_tasks":
            name, state = row[5]["operator"], row[5]["state"]
            one = found.setdefault(name, {"name": name, "done": 0, "running": 0, "waiting": 0})
            one[state] += int(row[6])  # type: ignore[literal-required]  # zmesh.data defines the keys
    return sorted(found.values(), key=lambda one: (not one["running"], one["name"]))
