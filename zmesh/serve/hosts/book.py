"""What the hosts that serve an application tell each other, as one of them knows it: a pure machine.

Each host tells only of itself, and the latest word counts. The first host in an order that all agree on leads: it
decides how many replicas each has. After a cut each side has a leader of its own; when they meet again one is left.
"""

import functools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

from zmesh.serve.hosts.plan import ROOM_MAX, Standing, shares

SUCCESSORS = 3  # all hosts hear the first so many, and so agree at once on who leads after a death
RANKS_MAX = 4096  # cached


@dataclass(slots=True)
class Here:
    """One deployment on one host.

    Attributes:
        replicas: {name: its actor}; only those that take requests.
        room: how many replicas the host can have.
        load: unfinished requests there.
        states: {state: number of replicas}.
        message: the last error.
    """

    replicas: dict[str, Any] = field(default_factory=dict)
    room: int = ROOM_MAX
    load: int = 0
    states: dict[str, int] = field(default_factory=dict)
    message: str = ""


@dataclass(slots=True)
class Told:
    """What a host tells.

    Attributes:
        live: the application takes requests. Before that its first replicas start, on all hosts.
        replaced: there is a later version, which ends this one host by host.
        deleted: it ends everywhere.
        config: (number, options); the highest number wins.
        wanted: {deployment: replicas in all}, as decided by the leader that this host knows.
        shares: {deployment: {host: number}}, if this host leads.
        decision: the number of these shares; it grows with each change.
        obeys: (host, decision): whose shares this host has, and which. What it tells is as new as these.
        deployments: {deployment: what runs on this host}.
    """

    config: tuple[int, Any]
    live: bool = False
    replaced: bool = False
    deleted: bool = False
    wanted: dict[str, int] = field(default_factory=dict)
    shares: dict[str, dict[str, int]] = field(default_factory=dict)
    decision: int = 0
    obeys: tuple[str, int] = ("", 0)
    deployments: dict[str, Here] = field(default_factory=dict)


class Book:
    """What one host knows.

    Args:
        app: name of the application.
        me: this host.
        home: the host on which the application was started; it is preferred.
        own: what this host tells. The book changes it; what runs here is written there by its owner.

    Attributes:
        told: {host: what it told last}, of this host and those that it hears.
    """

    def __init__(self, app: str, me: str, home: str, own: Told) -> None:
        self.me = me
        self.own = own
        self.told = {me: own}
        self._app = app
        self._home = home
        self._rank = functools.lru_cache(RANKS_MAX)(self._compute_rank)

    def _compute_rank(self, host: str) -> tuple[bool, bytes]:
        return host != self._home, blake2b(f"{self._app} {host}".encode()).digest()

    def to_hear(self, members: Collection[str]) -> list[str]:
        """Return the members that this host must hear: all if it leads, else those that may lead or have replicas."""
        ranked, leader = sorted(members, key=self._rank), self.leader
        if leader == self.me:
            return ranked
        shares = self.told[leader].shares.values()
        return [
            host
            for place, host in enumerate(ranked)
            if place < SUCCESSORS or self._rank(host) <= self._rank(leader) or any(one.get(host) for one in shares)
        ]

    def first(self, members: Collection[str]) -> list[str]:
        """Return the members that are most likely to lead."""
        return sorted(members, key=self._rank)[:SUCCESSORS]

    @property
    def leader(self) -> str:
        """The host that decides."""
        return min(self.told, key=self._rank)

    def hear(self, host: str, told: Told) -> None:
        """Take in what another host tells."""
        self.told[host] = told
        self.own.live = self.own.live or told.live
        self.own.replaced = self.own.replaced or told.replaced
        self.own.deleted = self.own.deleted or told.deleted
        self.own.config = max(self.own.config, told.config, key=lambda config: config[0])
        if host == self.leader and told.wanted:
            self.own.wanted = dict(told.wanted)

    def lose(self, host: str) -> None:
        """Another host is not heard any more."""
        self.told.pop(host, None)

    def decide(self, wanted: Mapping[str, int]) -> None:
        """Share out the replicas, if this host leads.

        No host is told to give up a replica before all have obeyed the last decision: what is known of a host may be
        older than that, and a replica that others count on gone.

        Args:
            wanted: {deployment: replicas in all}.
        """
        own = self.own
        if self.leader != self.me:
            own.shares = {}
            return
        own.wanted = dict(wanted)
        hosts = sorted(self.told, key=self._rank)
        obeyed = all(told.obeys == (self.me, own.decision) for told in self.told.values())
        decided = {}
        for name, number in wanted.items():
            standings = {host: self._standing(host, name) for host in hosts}
            decided[name] = shares(number, standings)
            if not obeyed:
                before = own.shares.get(name, {})
                for host, one in standings.items():
                    decided[name][host] = max(decided[name][host], before.get(host, one.running))
        if decided != own.shares:
            own.shares = decided
            own.decision += 1

    def _standing(self, host: str, deployment: str) -> Standing:
        here = self.told[host].deployments.get(deployment)
        return Standing() if here is None else Standing(len(here.replicas), here.room)

    def share(self, deployment: str) -> int | None:
        """Return how many replicas this host should have; None: as many as it has: the leader does not know it yet."""
        return self.told[self.leader].shares.get(deployment, {}).get(self.me)

    def ranks(self, deployment: str) -> tuple[int, int]:
        """Return (replicas that the hosts before this one should have, how many of these hosts should have any)."""
        shared = self.told[self.leader].shares.get(deployment, {})
        before = [number for host, number in shared.items() if number and self._rank(host) < self._rank(self.me)]
        return sum(before), len(before)

    def obey(self) -> bool:
        """This host has given up what it should. Returns whether it had not told so yet."""
        leader = self.leader
        before, self.own.obeys = self.own.obeys, (leader, self.told[leader].decision)
        return before != self.own.obeys

    def replicas(self, deployment: str) -> dict[str, tuple[str, Any]]:
        """Return {name: (host, actor)} of all replicas that are heard of."""
        return {
            name: (host, actor)
            for host, told in self.told.items()
            if deployment in told.deployments
            for name, actor in told.deployments[deployment].replicas.items()
        }
