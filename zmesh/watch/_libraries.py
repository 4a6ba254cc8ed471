"""Summarizes the metrics of zmesh.tune, zmesh.serve and zmesh.data as rows for the dashboard."""

from collections.abc import Sequence

from zmesh._wire.rows import MetricSample, Row, of_type
from zmesh.watch.schema import OperatorRow, SearchRow, ServedRow


def search_rows(rows: Sequence[Row]) -> list[SearchRow]:
    """Return the `zmesh.tune` searches, based on the metrics that their drivers report."""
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
                },
            )
            if "state" in tags:
                # zmesh.tune sets the "state" tag to one of the row's keys, such as "running".
                search[tags["state"]] = int(value)  # type: ignore[literal-required]
            else:
                search["metric"], search["mode"], search["best"] = tags["metric"], tags["mode"], value
    return sorted(searches.values(), key=lambda search: (not search["running"], search["name"]))


def served_rows(rows: Sequence[Row]) -> list[ServedRow]:
    """Return the `zmesh.serve` deployments that have replicas, based on replica and controller metrics."""
    deployments: dict[tuple[str, str], ServedRow] = {}
    for row in of_type(MetricSample, rows):
        if not row.name.startswith("zmesh_serve_"):
            continue
        name, part, tags, value = row.name, row.part, row.tags, row.value
        key = tags["application"], tags["deployment"]
        served = deployments.setdefault(
            key,
            {
                "application": tags["application"],
                "deployment": tags["deployment"],
                "replicas": 0,
                "hosts": 0,
                "answered": 0,
                "failed": 0,
                "times": [],
            },
        )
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
    return sorted(
        (served for served in deployments.values() if served["replicas"]), key=lambda served: -served["answered"]
    )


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
