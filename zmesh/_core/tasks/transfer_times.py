"""An owner's estimate of when a task's inputs would arrive on a host.

Each host has one link, with a bandwidth that its node measures and a queue in each direction. The owner knows where its
objects were produced and where it has sent their readers, so it needs no reports about single objects. The estimates
only guide placement: a wrong one costs time, never a result.
"""

from collections.abc import Sequence
from math import inf

from zmesh._core.records import Entry, KnownCopies, Task
from zmesh._core.store.copies import UNUSED_S
from zmesh._wire.ids import NODE_ID_BYTES, NodeID
from zmesh._wire.messages import STORED

DEFAULT_RATE = 125e6  # bytes per second until a node has reported a measurement: gigabit Ethernet
# The first large transfer measures the links. Until the result arrives, or for at most TRIAL_S, they count as slow, so
# that a wrong default moves only one object.
TRIAL_BYTES, TRIAL_S, TRIAL_SLOWDOWN = 1 << 20, 1.0, 25
SETUP_S = 0.0004  # the time for requesting an object, apart from its bytes
SMALL_BYTES_MIN, SMALL_BYTES_DEFAULT = 4 * 1024, 16 * 1024


def stored_inputs(task: Task) -> list[Entry]:
    """Return the stored objects that a task may read: its arguments, and the refs inside them or its function."""
    inputs = task.inputs
    if inputs is None:
        return []
    return [*{entry: None for entry in (*inputs.deps, *inputs.held) if entry.status == STORED}]


def copies_of(entry: Entry) -> KnownCopies | None:
    """Return what is known about the copies of an object on other hosts."""
    return entry.share.copies if entry.share is not None else None


def holders(entry: Entry, now: float) -> dict[NodeID, float]:
    """Return the hosts that have a complete copy of an object, the most recently used last."""
    copies = copies_of(entry)
    if copies is None:
        return {}
    while copies.used and next(iter(copies.used.values())) < now - UNUSED_S:
        del copies.used[next(iter(copies.used))]
    return copies.used


def is_on(entry: Entry, host: NodeID, now: float) -> bool:
    """Return whether a host is known to have an object."""
    _, _, producer = entry.value
    return bool(producer.startswith(host)) or host in holders(entry, now)


class TransferTimes:
    """The bandwidths of the hosts, and the transfers that one owner's tasks have started.

    Attributes:
        small_bytes: Up to this size, a value travels faster inside a message than through the object store.
    """

    def __init__(self) -> None:
        self._rates: dict[NodeID, float] = {}
        self._usual_rate = 0.0  # assumed for hosts that have measured nothing
        self._trial_until_s: float | None = None
        self._sending_until: dict[NodeID, float] = {}
        self._receiving_until: dict[NodeID, float] = {}
        self.small_bytes = SMALL_BYTES_DEFAULT

    def measured(self, host: NodeID, rate: float, now: float) -> None:
        """Record a host's bandwidth, in bytes per second, and revise when the transfers under way will end."""
        tables = (self._sending_until, self._receiving_until)
        backlogs = [
            {node: (until - now) * self.rate(node) for node, until in one.items() if until > now} for one in tables
        ]
        self._rates[host] = rate
        senders, receivers = backlogs
        if len(senders) == 1 and host in receivers:  # the sender's link is at least as fast, but only receivers measure
            self._rates |= {sender: max(rate, self.rate(sender)) for sender in senders if sender in self._rates}
        self._usual_rate = max(self._rates.values())
        self.small_bytes = max(SMALL_BYTES_MIN, int(self._usual_rate * SETUP_S))
        self._sending_until, self._receiving_until = (
            {node: now + nbytes / self.rate(node) for node, nbytes in backlog.items()} for backlog in backlogs
        )

    def node_gone(self, host: NodeID) -> None:
        """Forget a host."""
        for table in (self._rates, self._sending_until, self._receiving_until):
            table.pop(host, None)

    def all_arrived(self) -> None:
        """Record that no task awaits a transfer. Those of compressible data end long before their estimates."""
        self._sending_until, self._receiving_until = {}, {}

    def rate(self, host: NodeID) -> float:
        """Return a host's bandwidth, in bytes per second."""
        return self._rates.get(host) or self._usual_rate or DEFAULT_RATE

    def delay_s(self, inputs: Sequence[Entry], host: NodeID, now: float) -> float:
        """Return how long it would take until a host has these objects."""
        is_on_trial = not self._usual_rate and now < (self._trial_until_s or 0.0)
        return max(0.0, self._plan(inputs, host, now, {}) - now) * (TRIAL_SLOWDOWN if is_on_trial else 1)

    def is_missing(self, task: Task, host: NodeID, now: float) -> bool:
        """Return whether sending a task to a host would start the transfer of an argument."""
        return any(_arrival_s(entry, host, now) == inf for entry in _arguments(task))

    def _plan(self, inputs: Sequence[Entry], host: NodeID, now: float, sending: dict[NodeID, float]) -> float:
        """Return when the objects would have arrived. Put when each source would be done into `sending`."""
        arrival_s, incoming = now, 0
        for entry in inputs:
            due_s = _arrival_s(entry, host, now)
            if now < due_s < inf:  # that estimate may be older than the latest measurement
                source_s = self._sending_until.get(entry.value[2][:NODE_ID_BYTES], now)
                due_s = min(due_s, max(source_s, self._receiving_until.get(host, now)))
            elif due_s == inf:
                _, nbytes, producer = entry.value
                source, copies = producer[:NODE_ID_BYTES], copies_of(entry)
                incoming += nbytes
                seconds = SETUP_S + nbytes / self.rate(source)
                if copies is not None and (copies.used or copies.arriving):
                    due_s = now + seconds  # an earlier receiver passes the object on, which costs its source nothing
                else:
                    start_s = sending.get(source) or max(now, self._sending_until.get(source, now))
                    due_s = sending[source] = start_s + seconds
            arrival_s = max(arrival_s, due_s)
        if incoming:
            arrival_s = max(arrival_s, max(now, self._receiving_until.get(host, now)) + incoming / self.rate(host))
        return arrival_s

    def started(self, task: Task, host: NodeID, now: float) -> bool:
        """Record that a task was sent to a host. Return whether it has an argument that was produced elsewhere."""
        if task.inputs is None:
            return False
        arguments = [entry for entry in _arguments(task) if not entry.value[2].startswith(host)]
        self.requested(arguments, host, now)
        return bool(arguments)

    def requested(self, objects: Sequence[Entry], host: NodeID, now: float) -> None:
        """Record that a host is about to fetch those of these objects that it lacks."""
        missing = [entry for entry in objects if _arrival_s(entry, host, now) == inf]
        arrival_s = now
        if missing:
            sending: dict[NodeID, float] = {}
            arrival_s, nbytes = self._plan(missing, host, now, sending), sum(entry.value[1] for entry in missing)
            self._sending_until |= sending
            start_s = max(now, self._receiving_until.get(host, now))
            self._receiving_until[host] = start_s + nbytes / self.rate(host)
            if self._trial_until_s is None and nbytes >= TRIAL_BYTES:
                self._trial_until_s = now + TRIAL_S
        for entry in missing:
            _need_copies(entry).arriving[host] = arrival_s

    @staticmethod
    def finished(task: Task, host: NodeID, now: float) -> None:
        """Record that a task has run on a host, which therefore has the task's arguments."""
        for entry in _arguments(task):
            if (copies := copies_of(entry)) is not None and not entry.value[2].startswith(host):
                if copies.used.pop(host, None) is None:
                    copies.waited_s = 0.0
                copies.arriving.pop(host, None)
                copies.used[host] = now
        # The task may or may not have read a nested ref. Such an object stays "arriving", so it attracts no tasks.
        if task.inputs is not None:
            for entry in task.inputs.held:
                if entry.status == STORED and not is_on(entry, host, now):
                    _need_copies(entry).arriving[host] = now

    @staticmethod
    def waited(inputs: Sequence[Entry], seconds: float) -> None:
        """Record that workers were idle for this long because they lacked these objects."""
        _need_copies(max(inputs, key=lambda entry: entry.value[1])).waited_s += seconds

    @staticmethod
    def waited_s(inputs: Sequence[Entry]) -> float:
        """Return how long workers have been idle for lack of these objects, since they were last copied."""
        return sum(copies.waited_s for entry in inputs if (copies := copies_of(entry)) is not None)


def _arguments(task: Task) -> list[Entry]:
    """Return the stored objects that a worker fetches before it starts a task."""
    if task.inputs is None:
        return []
    entries = [entry for entry in task.inputs.deps if entry.status == STORED]
    if type(task.args) is not bytes:
        entries += [entry for entry in task.inputs.held if entry.status == STORED and entry.value == task.args[:3]]
    return [*dict.fromkeys(entries)]


def _arrival_s(entry: Entry, host: NodeID, now: float) -> float:
    """Return when an object is on a host, or inf if it is not on its way there."""
    if is_on(entry, host, now):
        return now
    copies = copies_of(entry)
    due_s = copies.arriving.get(host, inf) if copies is not None else inf
    return due_s if due_s > now - UNUSED_S else inf


def _need_copies(entry: Entry) -> KnownCopies:
    share = entry.need_share()
    if share.copies is None:
        share.copies = KnownCopies()
    return share.copies
