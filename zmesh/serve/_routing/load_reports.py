"""Reports request counts: ongoing requests to the controller, and completed ones to monitoring. Silent when idle."""

import asyncio
import functools
import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from itertools import chain, groupby

from zmesh._base.escaping import escape_unprintable
from zmesh.util import metrics

_log = logging.getLogger("zmesh.serve")
REPORT_INTERVAL_S = 0.1
FLUSH_INTERVAL_S = 1.0
LATENCY_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)


class LoadReporter:
    """Reports a count periodically while it is not zero. Use it only from the event loop.

    Args:
        count: Returns the current count.
        report: Receives the count, at most every 0.1 s. The final report is 0.
    """

    def __init__(self, count: Callable[[], int], report: Callable[[int], object]) -> None:
        self._count = count
        self._report = report
        self._last_count = 0
        self._timer: asyncio.Handle | None = None

    def changed(self) -> None:
        """Start reporting, unless a report is already scheduled."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_soon(self._send_report)

    def _send_report(self) -> None:
        self._timer = None
        count = self._count()
        if count or self._last_count:
            self._last_count = count
            self._report(count)
            self._timer = asyncio.get_running_loop().call_later(REPORT_INTERVAL_S, self._send_report)


class RequestMetrics:
    """The request metrics and the access log of a replica. Use it only from the event loop.

    Samples are buffered and flushed once a second, because recording each one would cost a tenth of a request.
    """

    def __init__(self, app: str, deployment: str, *, log: bool = False) -> None:
        keys = ("application", "deployment")
        self._tags = dict(zip(keys, (app, deployment), strict=True))
        self._requests = metrics.Counter("zmesh_serve_requests", "Number of completed requests.", (*keys, "status"))
        self._latency = metrics.Histogram(
            "zmesh_serve_request_seconds", "Request latency in seconds.", LATENCY_BUCKETS_S, keys
        )
        self._pending: defaultdict[int | str, list[float]] = defaultdict(list)  # {status: latencies}
        self._log = log  # write an access log
        self._timer: asyncio.TimerHandle | None = None

    def record(self, method: str, path: str, status: int | str, seconds: float) -> None:
        """Record a completed request.

        Args:
            method: The HTTP method, or "CALL" for a handle call, whose `path` is the name of the method.
            status: The HTTP status, or "ok" or "error" for a handle call.
        """
        self._pending[status].append(seconds)
        if self._log:
            _log.info("%s %s %s %.1fms", method, escape_unprintable(path), status, 1000 * seconds)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FLUSH_INTERVAL_S, self._flush)

    def _flush(self) -> None:
        latencies_by_status, self._pending, self._timer = self._pending, defaultdict(list), None
        for status, seconds in latencies_by_status.items():
            self._requests.inc(len(seconds), self._tags | {"status": str(status)})
        for _, bucket in groupby(
            sorted(chain(*latencies_by_status.values())), functools.partial(bisect_left, LATENCY_BUCKETS_S)
        ):
            latencies = list(bucket)
            self._latency.observe(sum(latencies) / len(latencies), self._tags, times=len(latencies))
