"""Prometheus endpoints of the dashboard: the metrics text and the targets for service discovery."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zmesh.watch.schema import Family

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def text(families: "list[Family]", *, own: bool) -> bytes:
    """Format metrics for Prometheus. With `own`, also include the dashboard's `process_*` metrics."""
    from prometheus_client import CollectorRegistry, ProcessCollector
    from prometheus_client.exposition import generate_latest

    from zmesh.watch.metrics import exposition

    registry = CollectorRegistry()
    if own:
        ProcessCollector(registry=registry)
    return exposition(families).encode() + generate_latest(registry)


def targets(hosts: list[dict[str, Any]], address: str, scheme: str) -> list[dict[str, Any]]:
    """Return one target per live node, in the format of Prometheus's `http_sd_configs`.

    Every target is this dashboard, queried for one node at a time, so the nodes need no metrics port.

    Args:
        hosts: The rows of all nodes.
        address: The host and port at which the request reached this dashboard.
        scheme: The URL scheme of the request.
    """
    entries = []
    for host in hosts:
        if host["state"] == "alive":
            name = host.get("instance") or host["name"] or host["node"]
            labels = {"instance": name, "__param_node": name, "__scheme__": scheme}
            entries.append({"targets": [address], "labels": labels})
    return entries
