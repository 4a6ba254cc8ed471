"""Keeps tasks away from hosts on which they fail.

A host on which tasks fail quickly asks for more tasks quickly, so it would otherwise take most of the queue.

Failures are handled at two levels. A *task* that has failed on a host prefers another host for its next attempt. A host
is *avoided* for a whole function once several calls in a row have failed on that host, provided that another host runs
the function without failures. Because of this condition, a function that fails everywhere does not take any host out of
use.

Neither level can block a task forever: both expire, and neither applies if it would leave no suitable host.

An ordinary exception is weaker evidence, and there is no retry to compare it with. quick_failures.py weighs those.
"""

from collections.abc import Collection
from math import inf

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.records import QUEUED, RESOLVED, Spec, Task
from zmesh._core.scheduling.labels import provides
from zmesh._core.shapes import ShapeKey, host_of, without_environment
from zmesh._core.tasks.quick_failures import FAILURES_TO_AVOID, QuickFailures, failing_host_warning
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, node_peer
from zmesh._wire.messages import Shape
from zmesh._wire.messages.nodes import HostAvoided

# A failing host is first avoided for AVOID_S seconds. The time doubles whenever the host fails again. AVOID_MAX_S
# limits the doubling.
AVOID_S, AVOID_MAX_S = 5.0, 300.0
# A function's failures are forgotten this many seconds after the latest failure. If a host is being avoided, the time
# counts from when the avoidance ends.
MEMORY_S = 60.0
# After failing on this many hosts, a task is sent only to the local host or to a host on which its function has
# succeeded.
BLIND_HOSTS_MAX = 3
TRIED_HOSTS_MAX = 5  # a task that has failed on this many hosts is assumed to be at fault itself
# A failed task normally waits RETRY_WAIT_S for a worker on another host. Before its last retry, the task waits
# LAST_WAIT_S. The last wait is extended, up to LAST_WAIT_MAX_S, if the original host appears faulty. A host appears
# faulty if the task's function keeps failing on that host while running on other hosts, or if any function keeps
# failing on that host but has succeeded elsewhere.
RETRY_WAIT_S, LAST_WAIT_S, LAST_WAIT_MAX_S = 2.0, 10.0, 600.0
CAUGHT_MAX = 4096


@dataclass(slots=True)
class Streak:
    """The consecutive failures of one function on one host."""

    tasks: int = 0
    reason: str = ""
    # Whether some tasks failed with no retries left. Such tasks cannot be tried on another host for comparison.
    has_lost_tasks: bool = False
    # Whether the function has succeeded on another host, which suggests that this host is at fault.
    is_confirmed: bool = False
    avoid_s: float = 0.0  # how long the host was avoided the last time
    is_reported: bool = False


@dataclass(slots=True)
class History:
    """The recent outcomes of a function that has failed somewhere."""

    streaks: dict[NodeID, Streak] = field(default_factory=dict)
    avoided: dict[NodeID, bool] = field(default_factory=dict)
    failed_s: dict[NodeID, float] = field(default_factory=dict)  # when the function last failed on each host
    succeeded: dict[NodeID, bool] = field(default_factory=dict)
    # Hosts that did not provide a worker in time for a task's last retry. Other retries do not wait for these hosts.
    occupied: dict[NodeID, bool] = field(default_factory=dict)
    expiry_s: float = 0.0
    errors: QuickFailures | None = None


@dataclass(slots=True)
class Retry:
    """A task that has failed at least once and is being retried."""

    task: Task
    hosts: dict[NodeID, bool] = field(default_factory=dict)  # the hosts on which the task has failed
    timer: int = 0  # set while the task waits for another host


class HostFailures:
    """Tracks one client's task failures by host, and tells the client's task queues which hosts to avoid."""

    def __init__(self, node: NodeID, effects: list[Effect], timers: Timers, victim: Victim) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._victim = victim
        self._histories: dict[str, History] = {}  # by the name of the function
        self._retries: dict[int, Retry] = {}  # by the seq of the task
        # The cached results of `_suitable`; cleared when the members' resources change.
        self._suitable_hosts: dict[ShapeKey, list[NodeID]] = {}
        self._totals: list[Shape] | None = None
        # The host and reason of recent `caught` errors, by seq.
        self._caught: BoundedDict[int, tuple[NodeID, str]] = BoundedDict(CAUGHT_MAX)
        self.successors: dict[str, tuple[NodeID, str, float]] = {}  # by function; see `retry_elsewhere`

    # The HostFilter interface.

    def excluded(self, task: Task) -> Collection[NodeID]:
        """Return the hosts to which a task must not be sent now."""
        history, retry = self._histories.get(task.spec.function_name), self._retries.get(task.seq)
        if history is None:
            return ()
        if retry is not None and retry.timer and (untried := self._untried(retry, history)):
            return [host for host in self._suitable(task.spec) if host not in untried]
        avoided = [*history.avoided, *(history.errors.avoided() if history.errors else ())]
        if avoided and any(host not in avoided for host in self._suitable(task.spec)):
            return avoided
        return ()

    def is_failing(self, spec: Spec, host: NodeID) -> bool:
        """Return whether a function's latest call on a host failed.

        If so, calls of the function are sent to that host one at a time.
        """
        history = self._histories.get(spec.function_name)
        return history is not None and (
            host in history.streaks or bool(history.errors and host in history.errors.suspects)
        )

    def _untried(self, retry: Retry, history: History) -> dict[NodeID, bool]:
        """Return the candidate hosts for a task's retry. Hosts on which the task has failed are excluded."""
        if len(retry.hosts) >= TRIED_HOSTS_MAX:
            return {}
        is_blind = len(retry.hosts) < BLIND_HOSTS_MAX
        return {
            host: True
            for host in self._suitable(retry.task.spec)
            if host not in retry.hosts and host not in history.avoided and host not in history.occupied
            if is_blind or host == self._node or host in history.succeeded
        }

    def _suitable(self, spec: Spec) -> list[NodeID]:
        """Return the hosts that have the resources for a function. The list is empty for placement group tasks."""
        if self._totals is not self._victim.totals:
            self._totals, self._suitable_hosts = self._victim.totals, {}
        hosts = self._suitable_hosts.get(spec.shape_key)
        if hosts is None:
            needs = without_environment(spec.shape)
            hosts = [host_of(total) for total in self._totals if total and provides(total, needs)]
            if self._histories:
                # Cache the result only while failures are on record. The cache is cleared when the failures expire, so
                # an item added at any other time might never be removed.
                self._suitable_hosts[spec.shape_key] = hosts
        return hosts

    def overrides_spreading(self, task: Task) -> bool:
        """Return whether a SPREAD task must skip round-robin placement to avoid being assigned to a failing host."""
        history = self._histories.get(task.spec.function_name)
        return history is not None and (
            task.seq in self._retries or bool(history.avoided or (history.errors and history.errors.avoided()))
        )

    # Outcomes.

    def not_started(self, task: Task, host: NodeID, reason: str, now: float) -> bool:
        """Record that a host could not load a task. Return whether the task should be requeued for another host."""
        is_repeated = task.seq in self._retries and host in self._retries[task.seq].hosts
        self.failed(task, host, reason, 1, now)
        retry = self._retries.get(task.seq)
        return (
            retry is not None
            and (not is_repeated or self._is_broken(host))
            and bool(self._untried(retry, self._histories[task.spec.function_name]))
        )

    def failed(
        self, task: Task, host: NodeID, reason: str, retries_left: float, now: float, *, blames_host: bool = True
    ) -> None:
        """Record a failure that the host may have caused. Call this before the task is queued again.

        Args:
            blames_host: Whether the failure counts towards avoiding the host. It is False for an actor that had already
                started, because a successful restart elsewhere does not show that this host is faulty.
        """
        spec = task.spec if task.spec.round_robin is None else task.spec.round_robin.base
        if len(self._suitable(spec)) < 2:
            return
        task.spec = spec
        history = self._history(spec, now)
        history.failed_s[host] = now
        streak, retry = history.streaks.setdefault(host, Streak()), self._take_retry(task) or Retry(task)
        streak.tasks += blames_host and host not in retry.hosts
        streak.reason = reason
        retry.hosts[host] = True
        if retries_left > 0:
            self._retries[task.seq] = retry
            self._wait_for_another_host(retry, streak, retries_left == 1, now)
        elif len(retry.hosts) == 1:
            streak.has_lost_tasks = True
        if history.avoided and not any(self._is_healthy(history, other, now) for other in self._suitable(spec)):
            for other in list(history.avoided):  # the function fails everywhere, so avoiding hosts is pointless
                self._clear_host(history, other)
        elif streak.is_confirmed or (streak.has_lost_tasks and self._runs_elsewhere(spec, history, now)):
            self._avoid(spec, history, host, now)

    def raised(self, task: Task, host: NodeID, reason: str, now: float) -> None:
        """Record an exception that is not retried, and that does not point to the host."""
        spec = task.spec if task.spec.round_robin is None else task.spec.round_robin.base
        if len(self._suitable(spec)) < 2:
            return
        history = self._history(spec, now)
        history.errors = history.errors or QuickFailures(
            spec.name,
            self._effects,
            self._timers,
            hosts=lambda: self._suitable(spec),
            running=lambda: self._running(spec.function_name),
            wake=self._victim.serve,
        )
        history.errors.failed(host, reason, now)

    def caught(self, task: Task, host: NodeID, reason: str, now: float) -> None:
        """Record an error that a task reports in its result, as a shell job does with its exit code."""
        self._caught[task.seq] = host, reason
        self.raised(task, host, reason, now)

    def retry_elsewhere(self, failed: Task, retries_left: float) -> None:
        """Treat the next task of the same function as the retry of one whose error was `caught`."""
        if failed.seq in self._caught:
            self.successors[failed.spec.function_name] = *self._caught.pop(failed.seq), retries_left

    def is_successor(self, task: Task, now: float) -> bool:
        """Apply `retry_elsewhere` to a task that is about to be queued. Return whether it is such a retry."""
        failure = self.successors.pop(task.spec.function_name, None)
        if failure is not None:
            self.failed(task, *failure, now)
        return failure is not None

    def _history(self, spec: Spec, now: float) -> History:
        if not self._histories:
            self._timers.set(now + MEMORY_S, self._forget_old)
            self._victim.host_filter = self
        history = self._histories.setdefault(spec.function_name, History())
        history.expiry_s = max(history.expiry_s, now + MEMORY_S)
        return history

    def _running(self, function: str) -> dict[NodeID, bool]:
        return {
            thief.host: True
            for thief in self._victim.thieves.values()
            if any(task.spec.function_name == function for task in thief.leased.values())
        }

    def succeeded(self, task: Task, host: NodeID, now: float) -> None:
        """Record that a task has succeeded on a host.

        This clears the function's failures on that host. It is also evidence that the hosts on which the function fails
        are faulty.
        """
        history, retry = self._histories.get(task.spec.function_name), self._take_retry(task)
        if history is None:
            return
        if history.errors is not None:
            history.errors.succeeded(host, now)
        history.succeeded[host] = True
        history.occupied.pop(host, None)
        if host in history.streaks:
            self._clear_host(history, host)
        if self._is_healthy(history, host, now):
            for other, streak in history.streaks.items():
                if not streak.is_confirmed and (streak.has_lost_tasks or (retry is not None and other in retry.hosts)):
                    streak.is_confirmed = True
                    self._avoid(task.spec, history, other, now)

    def _take_retry(self, task: Task) -> Retry | None:
        retry = self._retries.pop(task.seq, None)
        if retry is not None:
            self._timers.cancel(retry.timer)
        return retry

    @staticmethod
    def _is_healthy(history: History, host: NodeID, now: float) -> bool:
        return now - history.failed_s.get(host, -inf) >= MEMORY_S and host not in history.streaks

    def _is_broken(self, host: NodeID) -> bool:
        """Return whether any function has lately kept failing on a host, but succeeded elsewhere."""
        return any(
            host in history.streaks and history.streaks[host].is_reported for history in self._histories.values()
        )

    def _runs_elsewhere(self, spec: Spec, history: History, now: float) -> bool:
        """Return whether a host without recent failures is running the function."""
        queue = self._victim.queues.get(spec.shape_key)
        return queue is not None and any(
            any(task.spec.function_name == spec.function_name for task in thief.leased.values())
            for peer, thief in queue.thieves.items()
            if peer not in queue.blocked and self._is_healthy(history, peer[:NODE_ID_BYTES], now)
        )

    # Expiry.

    def _wait_for_another_host(self, retry: Retry, streak: Streak, is_last: bool, since: float) -> None:
        def expire(now: float) -> None:
            spec, retry.timer = retry.task.spec, 0
            history = self._histories.get(spec.function_name)
            if history is None or retry.task.state is RESOLVED:
                return
            if retry.task.state is not QUEUED:
                self._wait_again_if_requeued(retry, streak, is_last, now)
                return
            is_doomed = streak.tasks >= FAILURES_TO_AVOID and self._runs_elsewhere(spec, history, now)
            if is_last and now < since + LAST_WAIT_MAX_S and (is_doomed or all(map(self._is_broken, retry.hosts))):
                history.expiry_s = max(history.expiry_s, now + MEMORY_S)
                retry.timer = self._timers.set(now + LAST_WAIT_S, expire)
                return
            # Stop waiting for other hosts. After the long wait before a last retry, also mark those hosts as occupied.
            # Otherwise each task of a long queue would repeat the same wait.
            if is_last:
                history.occupied |= self._untried(retry, history)
            self._victim.serve(now)

        retry.timer = self._timers.set(since + (LAST_WAIT_S if is_last else RETRY_WAIT_S), expire)

    def _wait_again_if_requeued(self, retry: Retry, streak: Streak, is_last: bool, now: float) -> None:
        """Keep a task that has left the queue away from the hosts on which it has failed.

        The task can return to the queue without another failure, for example if its worker gives it back. It then gets
        a new wait, since it has not spent the first one waiting for a host.
        """

        def check(then: float) -> None:
            retry.timer = 0
            if retry.task.state is QUEUED:
                self._wait_for_another_host(retry, streak, is_last, then)
            elif retry.task.state is not RESOLVED:
                self._wait_again_if_requeued(retry, streak, is_last, then)

        retry.timer = self._timers.set(now + RETRY_WAIT_S, check)

    def _avoid(self, spec: Spec, history: History, host: NodeID, now: float) -> None:
        streak = history.streaks[host]
        if streak.tasks < FAILURES_TO_AVOID:
            return

        def try_again(then: float) -> None:
            if history.streaks.get(host) is streak:
                del history.avoided[host]
                self._victim.serve(then)

        if host not in history.avoided:
            history.avoided[host] = True
            streak.avoid_s = min(2 * streak.avoid_s or AVOID_S, AVOID_MAX_S)
            history.expiry_s = max(history.expiry_s, now + streak.avoid_s + MEMORY_S)
            self._timers.set(now + streak.avoid_s, try_again)
        elif streak.is_reported:
            return
        if streak.is_confirmed:
            report = HostAvoided(f"{spec.name} keeps failing: {streak.reason}", streak.avoid_s + MEMORY_S)
            self._effects.append(Send(node_peer(host), report))
            if not streak.is_reported:
                streak.is_reported = True
                self._effects.append(failing_host_warning(spec.name, host, streak.reason))

    def _clear_host(self, history: History, host: NodeID) -> None:
        history.avoided.pop(host, None)
        streak = history.streaks.pop(host)
        streak.tasks = 0  # retries that wait for another host check this count, and stop waiting when it is low
        if streak.is_reported:
            self._effects.append(Send(node_peer(host), HostAvoided("", 0.0)))

    def _forget_old(self, now: float) -> None:
        self._histories = {
            name: history
            for name, history in self._histories.items()
            if history.expiry_s > now or (history.errors and history.errors.suspects and self._running(name))
        }
        for retry in list(self._retries.values()):
            if retry.task.state is RESOLVED or retry.task.spec.function_name not in self._histories:
                self._take_retry(retry.task)
        if self._histories:
            self._timers.set(now + MEMORY_S, self._forget_old)
        else:
            self._victim.host_filter, self._suitable_hosts = None, {}
        self._victim.serve(now)
