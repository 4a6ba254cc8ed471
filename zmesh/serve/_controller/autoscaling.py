"""The autoscaling policy. A state machine without I/O: it is given request counts and the time."""

import math
from collections import deque
from typing import NamedTuple

from zmesh.serve.config import AutoscalingConfig


class _Reading(NamedTuple):
    """A sampled number of requests, which holds until the next reading."""

    since: float
    requests: int


class Autoscaler:
    """Tracks the ongoing requests of one deployment, and computes how many replicas they need.

    Args:
        config: The limits and delays.
    """

    def __init__(self, config: AutoscalingConfig) -> None:
        self._config = config
        self._counts: dict[str, tuple[int, float]] = {}  # {source: (requests, expiry time)}
        self._higher_since: float | None = None
        self._lower_since: float | None = None
        self._peak = 0  # the highest demand for replicas since the load dropped
        self._readings = deque([_Reading(-math.inf, 0)])  # only changes are recorded
        self._next_reading = -math.inf

    def record(self, source: str, count: int, until: float = math.inf) -> None:
        """Record the requests in a replica or in a caller's queue. The count expires at `until`, as callers may die."""
        if count:
            self._counts[source] = count, until
        else:
            self._counts.pop(source, None)

    def forget(self, source: str) -> None:
        """Drop the count of a source that is gone."""
        self._counts.pop(source, None)

    def total(self, excluding: str) -> int:
        """Return the sum of the recorded counts, excluding one source."""
        return sum(count for source, (count, _) in self._counts.items() if source != excluding)

    def desired(self, present: int, now: float) -> tuple[int, bool]:
        """Return the desired number of replicas, and whether to ask again soon.

        Args:
            present: The number of replicas that are running or starting.
            now: The time in seconds, from a monotonic clock.
        """
        config = self._config
        self._counts = {source: (count, until) for source, (count, until) in self._counts.items() if now <= until}
        total = sum(count for count, _ in self._counts.values())
        ideal = max(min(total, 1), math.ceil(self._mean(total, now) / config.target_ongoing_requests))
        ideal = min(config.max_replicas, max(config.min_replicas, ideal))
        if ideal > present:
            self._lower_since = None
            if self._higher_since is None:
                self._higher_since = now
            if present and now - self._higher_since < config.upscale_delay_s:
                return present, True
            self._higher_since = None
            step = math.ceil((ideal - present) * config.upscaling_factor)
            return min(config.max_replicas, present + max(1, step)), True
        self._higher_since = None
        if ideal == present:
            self._lower_since = None
            return present, total > 0 or any(count for _, count in self._readings)
        if self._lower_since is None:
            self._lower_since, self._peak = now, 0
        self._peak = max(self._peak, ideal)
        delay = config.downscale_delay_s
        least = self._peak
        if config.downscale_to_zero_delay_s is not None:
            if present == 1:
                delay = config.downscale_to_zero_delay_s
            else:
                least = max(1, least)
        if now - self._lower_since < delay:
            return present, True
        self._lower_since = None
        step = max(1, math.floor((present - self._peak) * config.downscaling_factor))
        return max(least, present - step), True

    def _mean(self, total: int, now: float) -> float:
        """Sample the request count if a sample is due, and return its mean over the look-back period."""
        readings, period = self._readings, self._config.look_back_period_s or 0.0
        if now >= self._next_reading:
            self._next_reading = now + (self._config.metrics_interval_s or 0.0)
            if total != readings[-1].requests:
                readings.append(_Reading(now, total))
        while len(readings) > 1 and readings[1].since <= now - period:
            readings.popleft()
        if len(readings) == 1:
            return readings[0].requests
        area, end = 0.0, now
        for since, count in reversed(readings):
            area += count * (end - max(since, now - period))
            end = since
        return area / period
