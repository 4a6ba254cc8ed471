"""The rate-limited queue of gossip updates (rumours) that a node has yet to forward.

The updates are ordered by urgency. Among equally urgent updates, the newest comes first.

The queue sees only each update's size and urgency.

Source: issue 159 of HashiCorp's memberlist, for sending ALIVE before SUSPECT and DEAD, and newer updates first.
"""

from enum import IntEnum
from typing import Any

from zmesh._core.members.limits import GossipLimits

# The most bytes that a News frame needs besides its updates: message code, IDs, seq and array header.
_FRAME_OVERHEAD = 64


class Urgency(IntEnum):
    """The priority of a gossip update, by what it reports. Lower values are published first."""

    ALIVE = 0  # also used when a member refutes a report that it is suspected or dead
    LEFT = 1
    DEAD = 2
    SUSPECT = 3
    OTHER = 4


class BroadcastQueue:
    """Gossip updates waiting to be published. An update replaces a queued one with the same key and urgency."""

    def __init__(self, limits: GossipLimits) -> None:
        self._limits = limits
        # One queue per urgency, each holding (size in bytes, update) by key.
        self._queues: list[dict[Any, tuple[int, Any]]] = [{} for _ in Urgency]
        self._count = 0
        self._tokens = limits.rumours_per_s
        self._refilled_s = 0.0
        self.dropped = 0

    def __len__(self) -> int:
        return self._count

    def add(self, urgency: Urgency, key: Any, rumour: Any, size: int) -> None:
        """Queue an update of `size` bytes. If the queue is full, drop the oldest of the least urgent updates."""
        queue = self._queues[urgency]
        self._count -= queue.pop(key, None) is not None
        queue[key] = (size, rumour)
        self._count += 1
        if self._count > self._limits.queue_max:
            victim = next(queue for queue in reversed(self._queues) if queue)
            del victim[next(iter(victim))]
            self._count -= 1
            self.dropped += 1

    def take(self, now: float) -> list[list[Any]]:
        """Remove and return as many updates as the token bucket allows, grouped into frames."""
        limits = self._limits
        self._tokens = min(limits.rumours_per_s, self._tokens + (now - self._refilled_s) * limits.rumours_per_s)
        self._refilled_s = now
        frames: list[list[Any]] = []
        bytes_left = 0
        for queue in self._queues:
            while queue and self._tokens >= 1.0:
                size, rumour = queue.pop(next(reversed(queue)))
                self._count -= 1
                self._tokens -= 1.0
                if not frames or size > bytes_left:
                    frames.append([])
                    bytes_left = limits.frame_bytes_max - _FRAME_OVERHEAD
                frames[-1].append(rumour)
                bytes_left -= size
        return frames

    def wait_s(self) -> float:
        """Return the seconds until the rate limit allows the next update to be published."""
        return max(self._limits.coalesce_s, (1.0 - self._tokens) / self._limits.rumours_per_s)

    def check(self) -> None:
        """Verify that the cached count matches the queues and is within the limit."""
        assert self._count == sum(map(len, self._queues)) <= self._limits.queue_max
