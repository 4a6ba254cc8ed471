"""Rests a host on which a function's calls raise at once, while they run elsewhere. Nothing is run again.

An exception may be due to the input. A run of bad inputs also ends up on one host, namely the one with a free worker.
So a suspicion is tested: the host pauses briefly, the next inputs go elsewhere, and then the host gets one call. It is
cleared if a call succeeds there or outlasts the pause, or if a host that is known to work raises the same error.
Otherwise it rests until the others have done as many calls as it has failed, so that it takes at most its share.
"""

from collections import Counter
from collections.abc import Callable, Collection
from enum import Enum, auto

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.host_names import node_text
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, node_peer
from zmesh._wire.messages.nodes import HostAvoided

FAILURES_TO_AVOID = 3  # a host is avoided after consecutive failures of this many different tasks
PAUSE_S = 2.0
REST_MAX_S = 600.0  # the calls that run elsewhere may be waiting for queued ones
SHOWN_S = 60.0  # how long `zmesh status` shows the reason
KINDS_MAX = 64
EXCUSED_PER_ERROR = 3  # how many consecutive failures of a host are put down to the input, per such error elsewhere


class State(Enum):
    """What a host whose last call failed may run."""

    OPEN = auto()  # anything
    RESTING = auto()  # nothing
    ON_TRIAL = auto()  # one call at a time


@dataclass(slots=True)
class Suspect:
    """The consecutive failures on one host."""

    successes_before: int  # on all hosts, when the failures began
    reason: str = ""
    failures: int = 0
    allowance: int = FAILURES_TO_AVOID  # the number of failures at which it next rests
    rests: int = 0  # those during which it was idle and other hosts were not
    state: State = State.OPEN
    timer: int = 0
    is_reported: bool = False

    @property
    def kind(self) -> str:
        """The class of the last error."""
        return self.reason.partition(":")[0]


def failing_host_warning(name: str, host: NodeID, reason: str) -> Warn:
    """Return the warning that a function fails on one host only."""
    text = f"{name} keeps failing on {node_text(host)} but succeeds elsewhere"
    return Warn("connect.failing_host", f"{text}: {reason}. That node is avoided, and will be tried again later", text)


class QuickFailures:
    """The outcomes of one function's calls, by host. Tasks, pools and Tune each decide how to skip a host.

    Args:
        name: What the user calls the function.
        hosts: Returns the hosts that could run it.
        running: Returns the hosts that are running it now.
        wake: Called with the time when a host may get more calls than before.
    """

    def __init__(
        self,
        name: str,
        effects: list[Effect],
        timers: Timers,
        *,
        hosts: Callable[[], Collection[NodeID]],
        running: Callable[[], Collection[NodeID]],
        wake: Callable[[float], None] = lambda now: None,
    ) -> None:
        self._name = name
        self._effects = effects
        self._timers = timers
        self._hosts = hosts
        self._running = running
        self._wake = wake
        self.suspects: dict[NodeID, Suspect] = {}
        self._successes = 0
        self._working: dict[NodeID, bool] = {}  # the hosts on which a call has succeeded
        # For each kind of error, how often working hosts raised it.
        self._witnesses: BoundedDict[str, Counter[NodeID]] = BoundedDict(KINDS_MAX)
        self._excused: dict[NodeID, Counter[str]] = {}  # the uncounted errors of each host since its last success

    def avoided(self) -> list[NodeID]:
        """Return the hosts that should get no call now. It never includes all of them."""
        resting = [
            host
            for host, suspect in self.suspects.items()
            if suspect.state is State.RESTING or (suspect.state is State.ON_TRIAL and host in self._running())
        ]
        return resting if resting and self._has_alternative() else []

    def failed(self, host: NodeID, reason: str, now: float) -> None:
        """Record an error. The reason begins with its class, followed by a colon if there are details."""
        kind = reason.partition(":")[0]
        if host in self._working:
            self._add_witness(kind, host, now)
        witnessed = sum(count for other, count in self._witnesses.get(kind, Counter()).items() if other != host)
        excused = self._excused.setdefault(host, Counter())
        is_reported = host in self.suspects and self.suspects[host].is_reported
        if excused[kind] < EXCUSED_PER_ERROR * witnessed and not is_reported:
            excused[kind] += 1
            return
        suspect = self.suspects.setdefault(host, Suspect(self._successes))
        suspect.failures, suspect.reason = suspect.failures + 1, reason
        if not self._has_alternative():
            self._timers.set(now, self._wake)
        elif suspect.failures >= suspect.allowance and suspect.state is not State.RESTING:
            successes = self._successes
            self._enter(suspect, State.RESTING, now, lambda then: self._review(host, now, successes, then))
            if suspect.rests >= 2 and successes - suspect.successes_before >= FAILURES_TO_AVOID:
                self._report(host, suspect)

    def succeeded(self, host: NodeID, now: float, count: int = 1) -> None:
        """Record that calls have returned."""
        self._successes += count
        self._working[host] = True
        self._excused.pop(host, None)
        if (suspect := self.suspects.get(host)) is not None:
            self._clear(host, now)
            if not suspect.is_reported:  # otherwise the host has been repaired
                self._add_witness(suspect.kind, host, now)

    def _has_alternative(self) -> bool:
        return any(map(self._is_trusted, self._hosts()))

    def _is_trusted(self, host: NodeID) -> bool:
        return host not in self.suspects or self.suspects[host].failures < FAILURES_TO_AVOID

    def _add_witness(self, kind: str, host: NodeID, now: float) -> None:
        witnesses = self._witnesses.setdefault(kind, Counter())
        witnesses[host] += 1
        for other, suspect in list(self.suspects.items()):
            if other != host and suspect.kind == kind and not suspect.is_reported:
                witnesses[other] += suspect.failures
                self._clear(other, now)

    def _enter(self, suspect: Suspect, state: State, now: float, then: Callable[[float], None]) -> None:
        self._timers.cancel(suspect.timer)
        suspect.state, suspect.timer = state, self._timers.set(now + PAUSE_S, then)

    def _review(self, host: NodeID, since_s: float, successes_before: int, now: float) -> None:
        suspect, running = self.suspects[host], self._running()
        runs_elsewhere = any(map(self._is_trusted, running))
        share = (self._successes - suspect.successes_before) / max(1, sum(other != host for other in self._working))
        is_early = share < suspect.failures or now < since_s + PAUSE_S * 2 ** min(suspect.rests - 1, 7)
        if host in running or not (runs_elsewhere or self._successes > successes_before):
            suspect.allowance = 2 * suspect.failures  # the pause has shown nothing against the host
            self._open(suspect, now)
        elif suspect.rests and runs_elsewhere and is_early and now < since_s + REST_MAX_S:
            self._enter(suspect, State.RESTING, now, lambda then: self._review(host, since_s, successes_before, then))
        else:
            suspect.rests += 1
            self._enter(suspect, State.ON_TRIAL, now, lambda then: self._open(suspect, then))
            self._wake(now)

    def _open(self, suspect: Suspect, now: float) -> None:
        suspect.state, suspect.timer = State.OPEN, 0
        self._wake(now)

    def _report(self, host: NodeID, suspect: Suspect) -> None:
        report = HostAvoided(f"{self._name} keeps failing: {suspect.reason}", SHOWN_S)
        self._effects.append(Send(node_peer(host), report))
        if not suspect.is_reported:
            suspect.is_reported = True
            self._effects.append(failing_host_warning(self._name, host, suspect.reason))

    def _clear(self, host: NodeID, now: float) -> None:
        suspect = self.suspects.pop(host)
        self._timers.cancel(suspect.timer)
        if suspect.state is not State.OPEN:
            self._timers.set(now, self._wake)
        if suspect.is_reported:
            self._effects.append(Send(node_peer(host), HostAvoided("", 0.0)))
