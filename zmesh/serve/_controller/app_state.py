"""One host's view of an application's replicated state. A state machine without I/O.

Each host publishes a report about itself only, and its latest report replaces the previous one. All hosts rank the
hosts in the same order. The first reachable one is the leader, and decides how many replicas each host runs. During a
network partition each side has its own leader; one of them remains when the partition heals.

A host's *share* is the number of a deployment's replicas that the leader assigns to it.
"""

import functools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any

from zmesh.serve._controller.placement import UNLIMITED, HostCapacity, shares

SUCCESSORS = 3  # every controller watches this many top-ranked hosts, to agree quickly on the next leader
RANKS_MAX = 4096  # maximum number of hosts whose rank is cached


@dataclass(slots=True)
class DeploymentReport:
    """The state of one deployment on one host.

    Attributes:
        replicas: {tag: actor} of the replicas that accept requests.
        capacity: Maximum number of replicas that the host can run.
        load: Number of running and queued requests on the host.
        states: {state: number of replicas}.
        message: The last error.
    """

    replicas: dict[str, Any] = field(default_factory=dict)
    capacity: int = UNLIMITED
    load: int = 0
    states: dict[str, int] = field(default_factory=dict)
    message: str = ""


@dataclass(slots=True)
class HostReport:
    """What one host publishes about an application.

    Attributes:
        config: (version number, options). The highest version number wins.
        live: The application accepts requests. Until then, its first replicas are starting on all hosts.
        replaced: A newer version exists, which stops this one host by host.
        deleted: The application is to stop on all hosts.
        desired: {deployment: total number of replicas}, as decided by this host's leader.
        shares: {deployment: {host: number of replicas}}, if this host is the leader.
        decision: Sequence number of `shares`, incremented with each change.
        acknowledged: (leader, decision) of the shares that this host has applied. The report is at least that recent.
        deployments: {deployment: its state on this host}.
    """

    config: tuple[int, Any]
    live: bool = False
    replaced: bool = False
    deleted: bool = False
    desired: dict[str, int] = field(default_factory=dict)
    shares: dict[str, dict[str, int]] = field(default_factory=dict)
    decision: int = 0
    acknowledged: tuple[str, int] = ("", 0)
    deployments: dict[str, DeploymentReport] = field(default_factory=dict)

    @property
    def config_number(self) -> int:
        """The version number of the options."""
        number, _ = self.config
        return number

    def summary(self) -> "HostReport":
        """Return the report without the fields that only the leader reads, which change most often."""
        return replace(
            self,
            desired=self.desired if self.shares else {},
            acknowledged=("", 0),
            deployments={name: replace(deployment, load=0) for name, deployment in self.deployments.items()},
        )


class ReportFeed:
    """The latest report of this host, and the part of it that each watcher receives.

    A host with replicas is watched by all others. They receive only its summary, and only when that changes.
    """

    def __init__(self, report: HostReport) -> None:
        self._report = replace(report)
        self._summary = report.summary()
        self._version = 0
        self._summary_version = 0  # the version in which the summary last changed

    def publish(self, report: HostReport) -> None:
        """Store a shallow copy of the report, if it has changed."""
        if report == self._report:
            return
        self._report = replace(report)
        self._version += 1
        if (summary := report.summary()) != self._summary:
            self._summary, self._summary_version = summary, self._version

    def has_update(self, version: int, *, is_leader: bool) -> bool:
        """Return whether anything that a watcher needs has changed since it received this version."""
        return version < (self._version if is_leader else self._summary_version)

    def read(self, watcher: str, config_number: int, *, is_leader: bool) -> tuple[int, HostReport]:
        """Return (version, report) for a watcher. Its size does not depend on the number of hosts without replicas.

        Args:
            config_number: Version number of the options that the watcher has. Only newer options are included.
        """
        report = self._report if is_leader else self._summary
        shares = {
            name: {host: share for host, share in by_host.items() if share or host == watcher}
            for name, by_host in report.shares.items()
        }
        config = report.config if report.config_number > config_number else (report.config_number, None)
        return self._version, replace(report, config=config, shares=shares)


class AppState:
    """The reports that one host has received, and the decisions that follow from them.

    Args:
        app: Name of the application.
        me: ID of this host.
        origin: The host from which the application was deployed. It ranks first.
        own: This host's report. The controller fills in `deployments`, and this class maintains the rest.

    Attributes:
        reports: {host: its latest report}, for this host and the hosts that it watches.
    """

    def __init__(self, app: str, me: str, origin: str, own: HostReport) -> None:
        self.me = me
        self.own = own
        self.reports = {me: own}
        self._app = app
        self._origin = origin
        self._rank = functools.lru_cache(RANKS_MAX)(self._compute_rank)

    def _compute_rank(self, host: str) -> tuple[bool, bytes]:
        return host != self._origin, blake2b(f"{self._app} {host}".encode()).digest()

    def hosts_to_watch(self, members: Collection[str]) -> list[str]:
        """Return the members to watch: all if this host leads, otherwise likely leaders and hosts with replicas."""
        ranked, leader = sorted(members, key=self._rank), self.leader
        if leader == self.me:
            return ranked
        shares = self.reports[leader].shares.values()
        return [
            host
            for position, host in enumerate(ranked)
            if position < SUCCESSORS
            or self._rank(host) <= self._rank(leader)
            or any(by_host.get(host) for by_host in shares)
        ]

    def hosts_needed(self, members: Collection[str], replicas: int) -> list[str]:
        """Return the members that need a controller even if they do not serve HTTP.

        These are the top-ranked hosts: enough to succeed the leader, and to give each of `replicas` replicas a host of
        its own. Hosts that are full are included, but do not count.
        """
        needed, missing = [], max(SUCCESSORS, replicas)
        for host in sorted(members, key=self._rank):
            needed.append(host)
            report = self.reports.get(host)
            if report is None or all(deployment.capacity for deployment in report.deployments.values()):
                missing -= 1
            if not missing:
                break
        return needed

    def likely_leaders(self, members: Collection[str]) -> list[str]:
        """Return the members that are most likely to be the leader."""
        return sorted(members, key=self._rank)[:SUCCESSORS]

    @property
    def leader(self) -> str:
        """The highest-ranked host that has reported."""
        return min(self.reports, key=self._rank)

    def merge_report(self, host: str, report: HostReport) -> None:
        """Store another host's report, and merge its application-wide fields into this host's."""
        self.reports[host] = report
        self.own.live = self.own.live or report.live
        self.own.replaced = self.own.replaced or report.replaced
        self.own.deleted = self.own.deleted or report.deleted
        if report.config_number > self.own.config_number:
            self.own.config = report.config
        if host == self.leader and report.desired:
            self.own.desired = dict(report.desired)

    def remove_host(self, host: str) -> None:
        """Drop the report of a host that has become unreachable."""
        self.reports.pop(host, None)

    def decide(self, desired: Mapping[str, int]) -> None:
        """Distribute the replicas over the hosts, if this host is the leader.

        No share is reduced until all hosts have acknowledged the previous decision. Otherwise a stale report could
        count a replica that has already stopped, and too few would remain.

        Args:
            desired: {deployment: total number of replicas}.
        """
        own = self.own
        if self.leader != self.me:
            own.shares = {}
            return
        own.desired = dict(desired)
        hosts = sorted(self.reports, key=self._rank)
        all_acknowledged = all(report.acknowledged == (self.me, own.decision) for report in self.reports.values())
        decided = {}
        for name, total in desired.items():
            capacities = {host: self._capacity(host, name) for host in hosts}
            decided[name] = shares(total, capacities)
            if not all_acknowledged:
                previous = own.shares.get(name, {})
                for host, capacity in capacities.items():
                    decided[name][host] = max(decided[name][host], previous.get(host, capacity.running))
        if decided != own.shares:
            own.shares = decided
            own.decision += 1

    def _capacity(self, host: str, deployment: str) -> HostCapacity:
        report = self.reports[host].deployments.get(deployment)
        return HostCapacity() if report is None else HostCapacity(len(report.replicas), report.capacity)

    def share(self, deployment: str) -> int | None:
        """Return the number of replicas that this host should run, or None if the leader has not decided yet."""
        return self.reports[self.leader].shares.get(deployment, {}).get(self.me)

    def ranks(self, deployment: str) -> tuple[int, int]:
        """Return the number of replicas assigned to higher-ranked hosts, and how many of those hosts have any."""
        by_host = self.reports[self.leader].shares.get(deployment, {})
        higher_shares = [share for host, share in by_host.items() if share and self._rank(host) < self._rank(self.me)]
        return sum(higher_shares), len(higher_shares)

    def acknowledge(self) -> bool:
        """Record that this host has applied the leader's decision. Return whether that changes its report."""
        leader = self.leader
        previous, self.own.acknowledged = self.own.acknowledged, (leader, self.reports[leader].decision)
        return previous != self.own.acknowledged

    def replicas(self, deployment: str) -> dict[str, tuple[str, Any]]:
        """Return {tag: (host, actor)} for all known replicas of a deployment."""
        return {
            tag: (host, actor)
            for host, report in self.reports.items()
            if deployment in report.deployments
            for tag, actor in report.deployments[deployment].replicas.items()
        }
