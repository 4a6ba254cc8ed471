"""Membership changes in the fault simulator: hosts that join, and hosts that leave as with `zmesh down`.

`Members` is a mixin of Faulty (faults.py). A joining node learns of all others at once, from its seed. They learn of it
at different times, the seed first. A leaving node behaves as in _runtime/node/main.py: it stops accepting work,
evacuates its objects, announces its departure, and exits.
"""

from collections.abc import Callable
from typing import Any

from tests.sim.simulator import NODE, Host
from zmesh._core.records import Limits

DRAIN_S = 30.0
EVACUATE_S = 30.0
GOODBYE_S = 1.1
NEWS_S = 0.5  # gossip reaches all members within this time
POLL_INTERVAL_S = 0.005


class Members:
    """Mixed into Faulty."""

    hosts: dict[bytes, Host]
    processes: dict[bytes, Any]
    rng: Any
    now: float
    at: Callable[[float, Callable[[], None]], None]
    kill_host: Callable[..., None]
    carry_out_all: Callable[[Any], None]
    _beat: Callable[[Host], None]
    _host: Callable[..., Host]
    _note: Callable[[str], None]

    def __init__(self, cpus: int) -> None:
        self._cpus = cpus
        self._buried: dict[tuple[bytes, bytes], bool] = {}  # {(observer, dead node): True}, once the observer knows
        self.leaving: dict[bytes, bool] = {}
        self.newcomer: Host | None = None

    # Joining.

    def join(self) -> None:
        """Add a host, with the first live host as its seed."""
        seeds = [host for host in self.hosts.values() if host.process.alive and host.id not in self.leaving]
        if not seeds:
            return
        index = len(self.hosts)
        host = self._host(NODE[:7] + bytes([NODE[7] + index]), index, self._cpus, Limits())
        others = list(self.hosts.values())
        self.hosts[host.id] = self.newcomer = host
        self.processes[host.process.peer] = host.process
        self._note(f"{host.process.name} joins")
        self.carry_out_all(host.process)
        self._meets(seeds[0], host)
        self.at(self.rng.uniform(0.001, 0.02), lambda: self._meets(host, *others))
        for other in others:
            if other is not seeds[0]:
                self.at(self.rng.uniform(0.001, NEWS_S), lambda other=other: self._meets(other, host))
        self._beat(host)

    def _meets(self, observer: Host, *others: Host) -> None:
        """Introduce members to a node, except those that it already knows to be dead."""
        if not observer.process.alive:
            return
        for other in others:
            if (observer.id, other.id) in self._buried:
                continue
            observer.core.member_up(other.id, dict(other.core.resources.total), self.now)
            if not other.process.alive:
                self.at(1.0, lambda other=other: self._declare_dead(observer, other))
        self.carry_out_all(observer.process)

    def _declare_dead(self, other: Host, dead: Host) -> None:
        self._buried[other.id, dead.id] = True
        if other.process.alive:
            why = "it left" if dead.id in self.leaving else "simulated"
            other.core.member_down(dead.id, why, self.now)
            self.carry_out_all(other.process)

    # Leaving.

    def leave(self, host: Host) -> None:
        """Shut a host down gracefully."""
        if not host.process.alive or host.id in self.leaving:
            return
        self._note(f"{host.process.name} leaves")
        self.leaving[host.id] = True
        core = host.core
        if not core.remote_nodes.totals:
            self.kill_host(host)
            return
        core.leave(DRAIN_S, self.now)
        self.carry_out_all(host.process)

        def gone() -> None:
            self._note(f"{host.process.name} says that it has left")
            for other in self.hosts.values():
                if other is not host:
                    self.at(self.rng.uniform(0.001, 0.1), lambda other=other: self._declare_dead(other, host))
            self.at(GOODBYE_S, lambda: self.kill_host(host))

        def evacuate() -> None:
            core.evacuation.leave()
            self.carry_out_all(host.process)
            self._once(host, lambda: core.evacuation.done, self.now + EVACUATE_S, gone)

        self._once(host, lambda: core.remote_work.drained, self.now + DRAIN_S, evacuate)

    def _once(self, host: Host, condition: Callable[[], bool], end: float, then: Callable[[], None]) -> None:
        """Call `then` once the condition holds or the deadline `end` has passed, unless the host has died."""
        if host.process.alive:
            if condition() or self.now >= end:
                then()
            else:
                self.at(POLL_INTERVAL_S, lambda: self._once(host, condition, end, then))
