"""Helpers for the integration callbacks: selecting metrics, and reporting them with a model file."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from zmesh._runs import scratch
from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ArgumentError
from zmesh.tune.reporting import amend, report

Metrics = str | Sequence[str] | Mapping[str, str] | None


def select_metrics(metrics: Metrics, available: Mapping[str, Any]) -> dict[str, Any]:
    """Select and rename the metrics to report.

    Args:
        metrics: A name, a list of names, `{reported name: library name}`, or None for all.
        available: The library's metrics.

    Raises:
        ArgumentError: A requested metric is not available.
    """
    if not metrics:
        return dict(available)
    names = [metrics] if isinstance(metrics, str) else metrics
    wanted = dict(names) if isinstance(names, Mapping) else {name: name for name in names}
    for name in wanted.values():
        if name not in available:
            raise ArgumentError(
                f"cannot report the metric {name!r}; available metrics: {', '.join(available) or 'none yet'}"
            )
    return {reported_name: available[library_name] for reported_name, library_name in wanted.items()}


def report_with_file(metrics: dict[str, Any], filename: str, save: Callable[[str], Any] | None) -> None:
    """Report metrics. If `save` is given, call it with a path and report that file as a checkpoint."""
    if save is None:
        report(metrics)
        return
    with _saved(filename, save) as checkpoint:
        report(metrics, checkpoint=checkpoint)


def amend_with_file(filename: str, save: Callable[[str], Any]) -> None:
    """Attach a single-file checkpoint to the last report."""
    with _saved(filename, save) as checkpoint:
        amend(checkpoint)


@contextlib.contextmanager
def _saved(filename: str, save: Callable[[str], Any]) -> Iterator[Checkpoint]:
    with scratch.folder() as folder:
        save(os.path.join(folder, filename))
        yield Checkpoint.from_directory(folder)
