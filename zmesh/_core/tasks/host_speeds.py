"""An owner's measurements of which hosts compute or deliver more slowly than others.

A host is *slow* while calls keep taking longer there than recent calls of the same function elsewhere. Its workers get
a task only if the other hosts have no room for it. A host is *behind* while the results that the owner is fetching
queue up on its link. Its workers then wait, since their results would only lengthen that queue. A wrong verdict costs
at most HOLD_MAX_S or the time of a transfer that is awaited anyway.
"""

from collections import deque
from weakref import WeakKeyDictionary

from zmesh._core.records import Copy, Spec
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import PENDING

GAIN_MIN_S = 0.02  # a smaller difference is not worth the choice of another host
SLOW_RATIO, SLOW_SAMPLES = 1.4, 2  # a host is slow after this many samples in a row above this ratio to the median
SAMPLES_MAX = 12  # of each function
MEMORY_S = 60.0  # a slow host that has run nothing for this long is tried again
HOLD_MAX_S = 0.25  # how long a task waits for a faster host, which another program may be using
BEHIND_S = 0.2  # a shorter wait for a result may be the link's latency


class HostSpeeds:
    """The hosts that one owner should spare.

    Attributes:
        slow: When each slow host was last measured, and how much longer that call took than usual.
        deliveries: The results of each host that the owner is fetching, and when each was ready, oldest first.
    """

    def __init__(self) -> None:
        self.slow: dict[NodeID, tuple[float, float]] = {}
        self.deliveries: dict[NodeID, deque[tuple[Copy, float]]] = {}
        self._samples: WeakKeyDictionary[Spec, deque[tuple[NodeID, float]]] = WeakKeyDictionary()
        self._streaks: dict[NodeID, int] = {}

    def timed(self, spec: Spec, host: NodeID, mean_s: float, now: float) -> None:
        """Record the mean run time of a function's latest calls on a host."""
        samples = self._samples.setdefault(spec.base or spec, deque(maxlen=SAMPLES_MAX))
        others = sorted(seconds for other, seconds in samples if other != host)
        samples.append((host, mean_s))
        if not others:
            return
        usual_s = others[(len(others) - 1) // 2]
        if mean_s < max(SLOW_RATIO * usual_s, usual_s + GAIN_MIN_S):
            self._streaks.pop(host, None)
            self.slow.pop(host, None)
            return
        self._streaks[host] = self._streaks.get(host, 0) + 1
        if self._streaks[host] >= SLOW_SAMPLES:
            self.slow[host] = now, mean_s - usual_s

    def hold_s(self, host: NodeID, now: float) -> float:
        """Return how long a task should wait for another host rather than run on this one."""
        measured_s, excess_s = self.slow.get(host, (now, 0.0))
        if now > measured_s + MEMORY_S + excess_s:
            del self.slow[host]
            return 0.0
        return min(excess_s, HOLD_MAX_S)

    def fetching(self, host: NodeID, copy: Copy, now: float) -> None:
        """Record that the owner has begun to fetch a result."""
        self._pending(host)
        self.deliveries.setdefault(host, deque()).append((copy, now))

    def is_behind(self, host: NodeID, workers: int, now: float) -> bool:
        """Return whether more than one result for each of a host's workers is waiting for its link."""
        pending = self._pending(host)
        return len(pending) > workers and now - pending[0][1] > BEHIND_S

    def _pending(self, host: NodeID) -> deque[tuple[Copy, float]]:
        pending = self.deliveries.get(host, deque())
        while pending and not (pending[0][0].status == PENDING and pending[0][0].users):
            pending.popleft()
        if not pending:
            self.deliveries.pop(host, None)
        return pending

    def node_gone(self, host: NodeID) -> None:
        """Forget a host."""
        for table in (self.slow, self.deliveries, self._streaks):
            table.pop(host, None)
