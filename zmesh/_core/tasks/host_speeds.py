"""An owner's measurements of which hosts compute or deliver more slowly than others.

A host is *slow* for a function while its calls take longer there than elsewhere, by more than chance explains. Its
workers get such a call only if the other hosts have no room for it. A host is *behind* while the results that the owner
is fetching queue up on its link. Its workers then wait, since their results would only lengthen that queue. A wrong
verdict costs at most HOLD_MAX_S or the time of a transfer that is awaited anyway.
"""

from collections import deque
from itertools import islice
from math import exp, log, sqrt
from weakref import WeakKeyDictionary

from zmesh._base.dataclass import dataclass
from zmesh._core.records import Copy, Siblings, Spec
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import PENDING

GAIN_MIN_S = 0.02  # a smaller difference is not worth the choice of another host
SLOW_RATIO = 1.3  # nor is a smaller ratio
STANDARD_ERRORS = 4  # by how many a host's mean must differ
SAMPLES_MIN, SAMPLES_MAX = 2, 16  # of a host; the weight of older ones decays
DEVIATIONS_MIN, HOSTS_COMPARED_MAX = 4, 12
MEMORY_S = 60.0  # a slow host that has run nothing for this long is tried again
HOLD_MAX_S = 0.25  # how long a task waits for a faster host, which another program may be using
BEHIND_S = 0.2  # a shorter wait for a result may be the link's latency


@dataclass(slots=True)
class _Mean:
    value: float = 0.0
    count: int = 0

    def add(self, sample: float, count_max: int) -> None:
        self.count = min(self.count + 1, count_max)
        self.value += (sample - self.value) / self.count


class _Times:
    """The logarithms of one function's run times.

    Attributes:
        slow: When each slow host was last measured, and how much longer a call takes there.
    """

    def __init__(self) -> None:
        self.slow: dict[NodeID, tuple[float, float]] = {}
        self._means: dict[NodeID, _Mean] = {}  # the most recently measured host last
        self._variance = _Mean()  # between the calls on one host

    def add(self, host: NodeID, seconds: float, now: float) -> None:
        sample, own = log(max(seconds, 1e-6)), self._means.pop(host, None) or _Mean()
        others = sorted(mean.value for mean in islice(reversed(self._means.values()), HOSTS_COMPARED_MAX))
        usual = others[(len(others) - 1) // 2] if others else sample
        if self.slow.pop(host, None) and sample < usual + log(SLOW_RATIO):
            own = _Mean()  # it has recovered
        if own.count:
            self._variance.add((sample - own.value) ** 2, 4 * SAMPLES_MAX)
        own.add(sample, SAMPLES_MAX)
        self._means[host] = own
        margin = max(log(SLOW_RATIO), STANDARD_ERRORS * sqrt(self._variance.value / own.count))
        is_known = own.count >= SAMPLES_MIN and self._variance.count >= DEVIATIONS_MIN
        if is_known and own.value > usual + margin and (excess_s := exp(own.value) - exp(usual)) > GAIN_MIN_S:
            self.slow[host] = now, excess_s

    def forget(self, host: NodeID) -> None:
        self.slow.pop(host, None)
        self._means.pop(host, None)


class HostSpeeds:
    """The hosts that one owner should spare.

    Attributes:
        has_found_slow: Whether any host has been slow.
        deliveries: The results of each host that the owner is fetching, and when each was ready, oldest first.
    """

    def __init__(self) -> None:
        self.has_found_slow = False
        self.deliveries: dict[NodeID, deque[tuple[Copy, float]]] = {}
        self._times: WeakKeyDictionary[Spec | Siblings, _Times] = WeakKeyDictionary()

    def timed(self, spec: Spec, host: NodeID, mean_s: float, now: float) -> None:
        """Record the mean run time of a function's latest calls on a host."""
        if (times := self._times.get(function := spec.siblings or spec)) is None:
            times = self._times[function] = _Times()
        times.add(host, mean_s, now)
        self.has_found_slow = self.has_found_slow or bool(times.slow)

    def slow_hosts(self, spec: Spec, now: float) -> dict[NodeID, float]:
        """Return how long a call of a function should wait for another host, rather than run on each slow one."""
        times = self._times.get(spec.siblings or spec)
        slow = {} if times is None else times.slow
        return {host: min(excess_s, HOLD_MAX_S) for host, (at_s, excess_s) in slow.items() if now < at_s + MEMORY_S}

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
        self.deliveries.pop(host, None)
        for times in self._times.values():
            times.forget(host)
