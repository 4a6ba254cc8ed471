"""A simulation whose hosts and programs stay alive but stop working, and in which the seed shrinks internal limits.

Most faults last until `heal`, so a test can require progress *during* them. One host, `healthy`, never has a fault.
"""

import importlib
import random

from tests.sim.members import Members
from tests.sim.simulator import NODE, Simulation
from zmesh._core.records import Limits

# {module in zmesh._core: {limit: small values}}. No result may depend on these.
SMALL_LIMITS = {
    "actors.outgoing": {"SENT_MAX": (1, 3), "SENT_SINGLY_MAX": (1, 2)},
    "links.direct_links": {"DIRECT_LINKS_MAX": (1,)},
    "links.reliable_link": {"WINDOW_BYTES": (300, 2000), "FRAGMENT_BYTES": (90,), "ACK_FRAMES": (1, 3)},
    "roles.status": {"BACKLOG_SHAPES_MAX": (1, 2)},
    "scheduling.fair_shares": {"RANKS_MAX": (1,)},
    "scheduling.offers": {"PARKED_AT_MAX": (1, 2)},
    "tasks.outbox": {"FLUSH_RESULTS_MAX": (1, 2)},
    "tasks.thief": {"LINKS_MAX": (1, 2)},
    "tasks.waiting_shapes": {"WINDOW_MIN": (1,), "WINDOW_MAX": (1, 2)},
    "tasks.batch_size": {"BATCH_TASKS_MAX": (1, 3), "LEASED_TASKS_MAX": (2, 5)},
    "tasks.queues": {"LOOK_AHEAD_MAX": (3, 4)},
    "tasks.placement": {"LOOK_AHEAD_MAX": (1, 2), "CANDIDATES_MAX": (1,)},
}
PARTITIONS = ("one pair", "one direction")
OUTAGES = ("drain", "restart", "closed port")  # a program on such a host could not finish
CPUS = 2
SLOWDOWN = 30
CHECKED_SHARE = 0.02  # the fraction of steps that check the invariants, which takes time linear in the tasks


def shrink_limits(seed, patch):
    """Make about a third of the limits small, and return the node's."""
    rng = random.Random(f"limits {seed}")
    for module, limits in SMALL_LIMITS.items():
        for name, values in limits.items():
            if rng.random() < 0.3:
                patch.setattr(importlib.import_module(f"zmesh._core.{module}"), name, rng.choice(values))
    small = {"worker_idle_s": 0.05, "surplus_s": 0.05, "slice_s": 0.01, "zero_cpu_workers_max": 2, "starting_extra": 0}
    return Limits(**{name: value for name, value in small.items() if rng.random() < 0.3})


class Degraded(Members, Simulation):
    poll_s = 0.05

    def __init__(self, seed, limits, hosts=None):
        self.choices = random.Random(f"faults {seed}")
        self.defects = {}  # {host: what is wrong with it}
        self.suspended = []
        self.blocked = set()  # (from, to) of hosts without a connection
        self.history = []
        Members.__init__(self, CPUS)
        hosts = hosts or self.choices.randint(2, 4)
        Simulation.__init__(self, seed, CPUS, hosts=hosts, limits=limits, direct_links=self.choices.random() < 0.7)
        self.warnings = []
        self.healthy = self.choices.choice(list(self.hosts))
        self.program_hosts = [NODE]  # they are never stopped

    # Faults.

    def inject(self, fault):
        """Start a fault, if the mesh has something that it can affect."""
        spared = (self.healthy, *self.defects, *(self.program_hosts if fault in OUTAGES else ()))
        hosts = [host for host in self.hosts.values() if host.id not in spared]
        if fault == "suspended worker":
            if workers := self.ready_workers():
                self.stop(self.choices.choice(workers), self.choices.uniform(1, 20))
                self.history.append(fault)
        elif fault in PARTITIONS:
            self._cut(fault)
        elif hosts:
            self.damage(self.choices.choice(hosts), fault)

    def damage(self, host, fault):
        self.defects[host.id] = fault
        self.history.append(f"{fault} on {host.process.name}")
        if fault == "memory":
            self._set_memory(host, 0.85)
        elif fault == "passing memory":
            self._set_memory(host, 0.95)
            self.at(self.choices.uniform(0.1, 5), lambda: self._set_memory(host, 0.2))
        elif fault == "closed port":  # it still gossips and connects to others, but accepts no connections
            self.blocked |= {(other, host.id) for other in self.hosts if other != host.id}
        elif fault in ("drain", "restart"):
            (self.leave if fault == "drain" else self.kill_host)(host)
            self.at(self.choices.uniform(0.5, 10), self.join)

    def _cut(self, fault):
        """Block one pair of hosts. A third one, which stays, reaches both, so gossip keeps them alive."""
        hosts = [host for host in self.hosts if self.defects.get(host) not in OUTAGES]
        if len(hosts) < 3 or self.blocked:
            return
        first, second, third = self.choices.sample(hosts, 3)
        self.program_hosts = [*self.program_hosts, third]
        self.blocked = {(first, second)} if fault == "one direction" else {(first, second), (second, first)}
        self.history.append(f"{fault} from {self.hosts[first].process.name} to {self.hosts[second].process.name}")

    def suspend(self, process):
        self.history.append(f"{process.name} is suspended")
        self.suspended.append(process)
        process.stopped_until = 1e9

    def heal(self):
        for host in self.hosts.values():
            self._set_memory(host, 0.2)
        self.defects.clear()
        for source, target in self.blocked:
            self.hosts[source].core.detours.forget(target)
        self.blocked = set()
        for process in self.suspended:
            process.stopped_until, process.wake = 0.0, -1.0
            self._resume(process)
        self.suspended.clear()

    def _set_memory(self, host, used):
        self._on_node(host, lambda: host.core.job_workers.memory(used, lambda pid, slot: (1, "f", True), self.now))

    # The effects of the faults.

    def _execute(self, process, running, code, closings):
        defect = self.defects.get(process.peer[:8])
        if defect == "crashes":
            code = {"kind": "die", "times": 1 << 30}
        elif defect == "raises" and code["kind"] != "actor":
            code = {"kind": "retry", "times": 1 << 30}
        elif defect == "cannot load":
            self.started[running.victim, running.seq] -= 1
            process.core.thief.report_failure("ModuleNotFoundError: absent", started=False)
            code = {"kind": "raise"}
        elif defect == "slow":
            code = code | {"seconds": SLOWDOWN * code.get("seconds", 0.001)}
        super()._execute(process, running, code, closings)

    def _spawn(self, effect):
        host = self.hosts[effect.peer[:8]]
        if self.defects.get(host.id) != "cannot fork":
            super()._spawn(effect)
            return

        def refuse():
            host.core.worker_ended(effect.peer, 11 << 8, self.now, "no more processes", "")

        self.at(0.001, lambda: self._on_node(host, refuse))

    def _post(self, process, effect):
        """Handle a blocked connection as the runtime does: direct links fall back to the nodes, which use a relay."""
        source, target = process.peer[:8], effect.node if len(effect.node) == 8 else self._dialler(effect.node)
        if (source, target) not in self.blocked:
            super()._post(process, effect)
        elif not self._is_node(process) or len(effect.node) != 8:
            self._unsent(process, effect)
        else:
            relay = process.core.detours.relay_for(target, self.now)
            if relay and self.hosts[relay].process.alive and not {(source, relay), (relay, target)} & self.blocked:
                super()._post(process, effect)

    def _post_over_direct_link(self, process, effect):
        if not any(self.dialled.get(effect.node) is driver for driver in self.suspended):
            super()._post_over_direct_link(process, effect)

    def _check(self, process):
        if self.rng.random() < CHECKED_SHARE:
            super()._check(process)
