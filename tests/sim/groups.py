"""Helpers for placement group scenarios: creation, removal, task submission and accounting checks."""

from typing import Any

from tests.sim.simulator import Process, Simulation
from zmesh._core.records import Entry, Spec, Task
from zmesh._core.shapes import BUNDLE
from zmesh._wire import messages as m


class Group:
    """A placement group, as seen by the program that created it."""

    def __init__(
        self, sim: Simulation, driver: Process, cpus: list[float], strategy: str = "PACK", name: str = ""
    ) -> None:
        self.sim = sim
        self.driver = driver
        self.id = driver.peer[:8] + sim.rng.randbytes(8)
        self.bundles = [{"CPU": int(amount * m.UNIT)} for amount in cpus]
        self.made: Entry = driver.core.groups.create(self.id, driver.peer, name, strategy, self.bundles)
        self.entry = self.ready(driver)
        self._specs: dict[Any, Spec] = {}

    def ready(self, process: Process) -> Entry:
        """Return an entry that resolves once the group is placed."""
        entry: Entry = process.core.references.put(m.PENDING, None, [])
        process.core.groups.await_ready(self.id, entry, b"\x01", self.sim.now)
        self.sim.carry_out_all(process)
        return entry

    def remove(self, process: Process | None = None) -> Entry:
        """Request the group's removal."""
        process = process or self.driver
        ticket: Entry = process.core.groups.remove(self.id)
        self.sim.carry_out_all(process)
        return ticket

    def submit(
        self, args: bytes, index: int = -1, *, cpus: float = 1, driver: Process | None = None, **options: Any
    ) -> Task:
        """Submit a task that runs in one bundle, or, for -1, in any."""
        driver = driver or self.driver
        place = self.id.hex() if index < 0 else f"{self.id.hex()}:{index}"
        key = (driver.peer, place, cpus, *options.items())
        if key not in self._specs:
            shape = {f"CPU@{place}": int(cpus * m.UNIT)} if cpus else {}
            self._specs[key] = driver.core.new_spec(driver.peer, "f", shape | {f"{BUNDLE}@{place}": 1}, **options)
        return self.sim.submit(driver, self._specs[key], args)

    @property
    def table(self) -> dict[str, Any]:
        """The coordinator's description of the group."""
        description: dict[str, Any] = self.sim.hosts[self.id[:8]].core.groups.coordinator.describe()[self.id.hex()]
        return description

    @property
    def nodes(self) -> list[bytes]:
        """The node of each bundle, or b"" for a bundle that is not placed."""
        return [bytes.fromhex(node) for node in self.table["bundles_to_node_id"].values()]


def balance(sim: Simulation) -> None:
    """Check that no CPU is allocated twice: the free, reserved and workers' amounts add up to the total."""
    for host in sim.hosts.values():
        if not host.process.alive:
            continue
        resources = host.core.resources
        allocations = [w.allocation for w in host.core.matchmaking.workers.values() if w.allocation is not None]
        allocated = [allocation for allocation in allocations if not allocation.blocked]
        plain = sum(allocation.shape.get("CPU", 0) for allocation in allocated if allocation.bundle is None)
        free = resources.available["CPU"] + resources.held.get("CPU", 0) + plain
        assert free == resources.total["CPU"], f"seed {sim.seed}: {free} of {resources.total}\n{sim.tail()}"
        assert resources.held.get("CPU", 0) <= resources.total["CPU"], f"seed {sim.seed}\n{sim.tail()}"
        for bundle in resources.bundles.values():
            inside = sum(b.shape.get(bundle.names("CPU")[0], 0) for b in allocated if b.bundle is bundle)
            if bundle.open:
                assert resources.available[bundle.names("CPU")[0]] + inside == bundle.held.shape["CPU"], sim.tail()


def idle(sim: Simulation) -> bool:
    """Whether all living hosts have everything free."""
    living = [host for host in sim.hosts.values() if host.process.alive]
    return all(host.core.resources.available == host.core.resources.total for host in living)
