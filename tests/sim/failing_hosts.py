"""A simulated mesh in which tasks fail on chosen hosts."""

from tests.sim.degraded import Degraded
from tests.sim.programs import program
from zmesh._core.records import Limits
from zmesh._wire import messages as m


class Mesh(Degraded):
    def __init__(self, seed, defects, hosts=2):
        super().__init__(seed, Limits(), hosts)
        self.defects |= defects
        self.program = self.driver("d")
        self.run(0.1)

    def statuses(self, count, code, within, **options):
        spec = self.spec(self.program, **options)
        tasks = [self.submit(self.program, spec, code) for _ in range(count)]
        self.run_until(lambda: all(task.status != m.PENDING for task in tasks), within)
        return [task.status for task in tasks]

    def problems(self):
        return [host.id for host in self.hosts.values() if host.core.status.load().get("problem")]

    def hosts_used(self):
        self.starts.clear()
        assert self.statuses(20, program("work", seconds=0.5), 10) == [m.INLINE] * 20
        return {start[-1][:8] for start in self.starts}
