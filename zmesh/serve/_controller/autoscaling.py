"""The autoscaling policy. A state machine without I/O: it is given request counts and the time."""

import math
from collections import deque
from typing import NamedTuple

from zmesh.serve.config import AutoscalingConfig


class _Load(NamedTuple):
    """The number of requests that one replica or caller has reported."""

    requests: int
    expiry_s: float


class _Sample(NamedTuple):
    """A sampled number of requests, which is valid until the next sample."""

    since: float
    requests: int


class Autoscaler:
    """Tracks the ongoing requests of one deployment, and computes how many replicas they need.

    Args:
        config: The limits and delays.
    """

    def __init__(self, config: AutoscalingConfig) -> None:
        self._config = config
        self._loads: dict[str, _Load] = {}  # by source
        self._higher_since: float | None = None  # since when more replicas have been needed
        self._lower_since: float | None = None  # since when fewer have been needed
        self._peak = 0  # the highest demand for replicas since the load dropped
        self._samples = deque([_Sample(-math.inf, 0)])  # only changes are recorded
        self._next_sample_at = -math.inf

    def record(self, source: str, count: int, until: float = math.inf) -> None:
        """Record the requests in a replica or in a caller's queue. The count expires at `until`, as callers may die."""
        if count:
            self._loads[source] = _Load(count, until)
        else:
            self._loads.pop(source, None)

    def forget(self, source: str) -> None:
        """Drop the count of a source that is gone."""
        self._loads.pop(source, None)

    def total(self, excluding: str) -> int:
        """Return the sum of the recorded counts, excluding one source."""
        return sum(load.requests for source, load in self._loads.items() if source != excluding)

    def desired(self, current: int, now: float) -> tuple[int, bool]:
        """Return the desired number of replicas, and whether it may change with time alone, so that polling is needed.

        Args:
            current: The number of replicas that are running or starting.
            now: The time in seconds, from a monotonic clock.
        """
        config = self._config
        self._loads = {source: load for source, load in self._loads.items() if now <= load.expiry_s}
        total = sum(load.requests for load in self._loads.values())
        ideal = max(min(total, 1), math.ceil(self._mean(total, now) / config.target_ongoing_requests))
        ideal = min(config.max_replicas, max(config.min_replicas, ideal))
        if ideal > current:
            self._lower_since = None
            if self._higher_since is None:
                self._higher_since = now
            if current and now - self._higher_since < config.upscale_delay_s:
                return current, True
            self._higher_since = None
            step = math.ceil((ideal - current) * config.upscaling_factor)
            return min(config.max_replicas, current + max(1, step)), True
        self._higher_since = None
        if ideal == current:
            self._lower_since = None
            return current, total > 0 or any(count for _, count in self._samples)
        if self._lower_since is None:
            self._lower_since, self._peak = now, 0
        self._peak = max(self._peak, ideal)
        delay = config.downscale_delay_s
        lower_bound = self._peak
        if config.downscale_to_zero_delay_s is not None:
            if current == 1:
                delay = config.downscale_to_zero_delay_s
            else:
                lower_bound = max(1, lower_bound)
        if now - self._lower_since < delay:
            return current, True
        self._lower_since = None
        step = max(1, math.floor((current - self._peak) * config.downscaling_factor))
        return max(lower_bound, current - step), True

    def _mean(self, total: int, now: float) -> float:
        """Sample the request count if a sample is due, and return its mean over the look-back period."""
        samples, period = self._samples, self._config.look_back_period_s or 0.0
        if now >= self._next_sample_at:
            self._next_sample_at = now + (self._config.metrics_interval_s or 0.0)
            if total != samples[-1].requests:
                samples.append(_Sample(now, total))
        while len(samples) > 1 and samples[1].since <= now - period:
            samples.popleft()
        if len(samples) == 1:
            return samples[0].requests
        area, end = 0.0, now
        for since, count in reversed(samples):
            area += count * (end - max(since, now - period))
            end = since
        return area / period
