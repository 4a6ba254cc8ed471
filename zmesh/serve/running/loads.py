"""Tells a keeper how many requests there are, and monitoring how many there were, while there are any."""

import asyncio
import functools
import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from itertools import chain, groupby

from zmesh.util import metrics

_log = logging.getLogger("zmesh.serve")
TOLD_EVERY_S = 0.1
COUNTED_EVERY_S = 1.0
BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)


class Teller:
    """Calls `tell` with a count after it has changed. Event loop only.

    Args:
        count: returns the number now.
        tell: gets it, every 0.1 s at most; the last time with 0.
    """

    def __init__(self, count: Callable[[], int], tell: Callable[[int], object]) -> None:
        self._count = count
        self._tell = tell
        self._told = 0
        self._timer: asyncio.Handle | None = None

    def changed(self) -> None:
        """The count has changed."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_soon(self._now)

    def _now(self) -> None:
        self._timer = None
        count = self._count()
        if count or self._told:
            self._told = count
            self._tell(count)
            self._timer = asyncio.get_running_loop().call_later(TOLD_EVERY_S, self._now)


class Counts:
    """Counts the requests of a replica for monitoring. Event loop only.

    They are added up here and written down once a second: to write each down would cost a tenth of a request.
    """

    def __init__(self, app: str, deployment: str, *, log: bool = False) -> None:
        keys = ("application", "deployment")
        self._tags = dict(zip(keys, (app, deployment), strict=True))
        self._requests = metrics.Counter("zmesh_serve_requests", "Requests that were answered.", (*keys, "status"))
        self._times = metrics.Histogram("zmesh_serve_request_seconds", "How long requests took.", BOUNDS_S, keys)
        self._noted: defaultdict[int | str, list[float]] = defaultdict(list)  # {status: seconds of each}, unwritten
        self._log = log  # write a line for each
        self._timer: asyncio.TimerHandle | None = None

    def note(self, method: str, path: str, status: int | str, seconds: float) -> None:
        """A request was answered.

        Args:
            method: of HTTP; "CALL" for a call of a handle, whose `path` is the name of the method.
            status: of HTTP; "ok" or "error" for a call of a handle.
        """
        self._noted[status].append(seconds)
        if self._log:
            _log.info("%s %s %s %.1fms", method, path, status, 1000 * seconds)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(COUNTED_EVERY_S, self._write)

    def _write(self) -> None:
        noted, self._noted, self._timer = self._noted, defaultdict(list), None
        for status, seconds in noted.items():
            self._requests.inc(len(seconds), self._tags | {"status": str(status)})
        for _, some in groupby(sorted(chain(*noted.values())), functools.partial(bisect_left, BOUNDS_S)):
            times = list(some)
            self._times.observe(sum(times) / len(times), self._tags, times=len(times))
