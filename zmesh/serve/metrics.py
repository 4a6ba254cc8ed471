"""Custom metrics for deployments: the classes of `zmesh.util.metrics`, with tags that identify the replica."""

from collections.abc import Mapping

from zmesh.serve.context import current
from zmesh.util import metrics

__all__ = ["Counter", "Gauge", "Histogram"]


class _ReplicaMetric(metrics.Metric):
    def _all_tags(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        replica = current.replica
        if replica is None:
            return super()._all_tags(tags)
        replica_tags = {
            "deployment": replica.deployment,
            "replica": replica.replica_tag,
            "application": replica.app_name,
        }
        return replica_tags | super()._all_tags(tags)


class Counter(_ReplicaMetric, metrics.Counter):
    """A `zmesh.util.metrics.Counter` with the tags `deployment`, `replica` and `application`.

    Example:
        >>> from zmesh import serve
        >>> serve.metrics.Counter("answers").inc()
    """


class Gauge(_ReplicaMetric, metrics.Gauge):
    """A `zmesh.util.metrics.Gauge` with the tags `deployment`, `replica` and `application`."""


class Histogram(_ReplicaMetric, metrics.Histogram):
    """A `zmesh.util.metrics.Histogram` with the tags `deployment`, `replica` and `application`."""
