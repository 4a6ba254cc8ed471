"""Random task graphs on hosts with slow links, and a lower bound on the time that each needs under any schedule."""

import random
from dataclasses import dataclass, field

from tests.sim.large import LargeMesh
from tests.sim.links import Links
from tests.sim.programs import program
from tests.sim.simulator import NODE, UNIT, node_id
from zmesh._core import effects as fx
from zmesh._core.records import Inputs
from zmesh._wire import messages as m

MB = 1_000_000


class LinkedMesh(LargeMesh):
    """Hosts whose objects travel over `links`, and a driver on a further host without CPUs."""

    def __init__(self, seed, hosts, cpus=2, rate=10 * MB):
        self.cpus, self.rate = cpus, rate
        super().__init__(seed, hosts + 1, cpus, loss=0.0, delay_s=0.0003)
        self.links = Links(self, dict.fromkeys(self.hosts, rate), self._fetched, self._measured)
        self.main = self.driver("d")
        self.run_until(lambda: self.main.core.welcome is not None, 1.0)
        self._specs = {}

    def _host(self, node, index, cpus, limits):
        return super()._host(node, index, cpus if index else 0, limits)

    def _carry_out(self, process, effect):
        if isinstance(effect, fx.FetchCopy):
            self.links.fetch(process.peer[:8], effect.oid, effect.nbytes, effect.producer[:8])
            return
        for oid in effect.oids if isinstance(effect, fx.DropCopies) else ():
            self.links.drop(process.peer[:8], oid)
        super()._carry_out(process, effect)

    def _fetched(self, node, effect):
        host, location = self.hosts[node], None
        if not effect.error:
            segment = host.copies[effect.oid] = next(self._segments)
            self.written[segment] = 1
            location = (segment, self.links.sizes[effect.oid], host.process.peer)
        self._on_node(host, lambda: host.core.copies.fetched(effect.oid, location, effect.error, self.now))

    def _measured(self, node, effect):
        self._on_node(self.hosts[node], lambda: self.hosts[node].core.remote_work.bandwidth_measured(effect.rate))

    def write(self, process, value):
        segment, _, producer = super().write(process, value)
        return segment, value, producer

    def put(self, nbytes):
        return self.main.core.references.put(m.STORED, self.write(self.main, nbytes), [])

    def call(self, name, seconds, nbytes=0, inputs=(), host=0):
        """Submit a task that returns `nbytes`. `host` pins it."""
        if (name, host) not in self._specs:
            shape = {"CPU": UNIT} | ({f"node:{node_id(host).hex()}": 1} if host else {})
            self._specs[name, host] = self.main.core.new_spec(self.main.peer, name, shape)
        code = program("big", seconds=seconds, value=nbytes) if nbytes else program("work", seconds=seconds)
        return self.submit(self.main, self._specs[name, host], code, Inputs(list(inputs)) if inputs else None)

    def finish(self, tasks, limit=600.0):
        start = self.now
        for task in tasks:
            self.run_until(lambda task=task: task.status != m.PENDING, start + limit - self.now)
            assert task.status in (m.INLINE, m.STORED), task.value
        return self.now - start

    def host_that_ran(self, task):
        return next(worker[:8] for _, _, seq, _, worker in reversed(self.starts) if seq == task.seq)


@dataclass(eq=False)
class Vertex:
    """A task or, if it has a `host`, an object that exists at the start. The driver's host is 0."""

    name: str
    seconds: float
    nbytes: int
    inputs: list = field(default_factory=list)
    host: int | None = None


def shards(rng, hosts):
    """Several passes over shards, which are spread evenly or are all on a few hosts."""
    holders, nbytes = rng.choice([hosts, hosts, max(1, hosts // 3), max(1, hosts // 6)]), rng.choice([1, 4]) * MB
    data = [Vertex("", 0, nbytes, host=1 + n % holders) for n in range(hosts * rng.choice([2, 4]))]
    rng.shuffle(data)
    seconds = rng.choice([0.03, 0.1, 0.5])
    return [[Vertex("use", seconds * rng.uniform(0.9, 1.1), 0, [shard]) for shard in data] for _ in range(4)]


def chains(rng, hosts):
    nbytes, seconds, tasks = rng.choice([1, 4]) * MB, rng.choice([0.05, 0.2]), []
    for _ in range(hosts * rng.choice([2, 6])):
        inputs = []
        for step in range(rng.randrange(2, 5)):
            tasks += (inputs := [Vertex(f"step{step}", seconds * rng.uniform(0.5, 1.5), nbytes, inputs)])
    return [tasks]


def groups(rng, hosts):
    """Small groups of results that are combined, submitted group by group or after all producers."""
    width, nbytes = rng.choice([2, 3, 4]), rng.choice([1, 2]) * MB
    parts = [[Vertex("make", rng.uniform(0.1, 0.15), nbytes) for _ in range(width)] for _ in range(hosts * 6)]
    joins = [Vertex("join", 0.05, 0, group) for group in parts]
    if rng.random() < 0.5:
        return [[task for join in joins for task in (*join.inputs, join)]]
    return [[task for column in zip(*parts, strict=True) for task in column] + joins]


def statistics(rng, hosts):
    """Several statistics of two arrays: each chunk has readers of its own, and one that also reads the other's."""
    nbytes, tasks = rng.choice([2, 4]) * MB, []
    for _ in range(hosts * 8):
        pair = [Vertex("make", rng.uniform(0.1, 0.15), nbytes) for _ in range(2)]
        readers = [Vertex("use", 0.02, 0, inputs) for inputs in (pair[:1], pair[1:], pair)]
        tasks += pair + rng.sample(readers, len(readers))
    return [tasks]


def tree(rng, hosts):
    level = [Vertex("make", 0.3, MB // 2) for _ in range(hosts * rng.choice([8, 12]))]
    tasks, width = [*level], rng.choice([2, 4])
    while len(level) > 1:
        level = [Vertex("add", 0.02, MB // 2, level[n : n + width]) for n in range(0, len(level), width)]
        tasks += level
    return [tasks]


def broadcast(rng, hosts):
    """Rounds of tasks that all read one object, of the driver or of a host."""
    model, seconds = Vertex("", 0, rng.choice([2, 5]) * MB, host=rng.choice([0, 1])), rng.choice([0.2, 0.5])
    return [[Vertex("use", seconds, 0, [model]) for _ in range(4 * hosts)] for _ in range(3)]


def uploads(rng, hosts):
    """Each task reads its own object of the driver, so transfers must overlap computation."""
    nbytes = 20 * MB // (6 * hosts)
    return [[Vertex("use", rng.uniform(0.5, 0.7), 0, [Vertex("", 0, nbytes, host=0)]) for _ in range(6 * hosts)]]


def unequal(rng, hosts):
    """The long tasks have their inputs on the same few hosts, so balance matters more than locality."""
    data = [Vertex("", 0, MB // 2, host=1 + n % hosts) for n in range(8 * hosts)]
    return [
        [Vertex("use", rng.uniform(2, 3) if x.host <= hosts // 6 else rng.uniform(0.02, 0.2), 0, [x]) for x in data]
    ]


FAMILIES = (shards, chains, groups, statistics, tree, broadcast, uploads, unequal)


def lower_bound_s(rounds, hosts, cpus, rate):
    """Return the longest of: the work per CPU, the longest path, the driver's uploads, and each host's own tasks.

    A round starts when the one before has ended. A host's own tasks are those that alone read one of its objects: it
    must run them or send their inputs.
    """
    by_round = 0.0
    for tasks in rounds:
        ends = {}
        for task in tasks:
            ends[task] = task.seconds + max((ends.get(source, 0.0) for source in task.inputs), default=0.0)
        by_round += max(*ends.values(), sum(task.seconds for task in tasks) / (hosts * cpus))
    work_s = {}  # for each object that exists at the start, the work that reads it
    for task in (task for tasks in rounds for task in tasks):
        for source in task.inputs:
            if source.host is not None:
                work_s[source] = work_s.get(source, 0.0) + task.seconds
    bounds = [by_round, sum(source.nbytes for source in work_s if not source.host) / rate]
    for host in range(1, hosts + 1):
        own = [source for source in work_s if source.host == host]
        if own:
            sent_per_s = rate * max(work_s[source] / source.nbytes for source in own)
            bounds.append(sum(work_s[source] for source in own) / (cpus + sent_per_s))
    return max(bounds)


def run(family, seed, hosts, rate=10 * MB):
    """Run a random graph, and return its time divided by the lower bound, and the megabytes sent."""
    rounds, sim = family(random.Random(seed), hosts), LinkedMesh(seed, hosts, rate=rate)
    sources = {source: None for tasks in rounds for task in tasks for source in task.inputs if source.host is not None}
    refs = {x: sim.call("load", 0.01, x.nbytes, host=x.host) if x.host else sim.put(x.nbytes) for x in sources}
    sim.finish([*refs.values(), *(sim.call("warm", 0.3) for _ in range(4 * hosts))])
    assert NODE not in {worker[:8] for *_, worker in sim.starts}
    seconds = 0.0
    for tasks in rounds:
        for task in tasks:
            refs[task] = sim.call(task.name, task.seconds, task.nbytes, [refs[source] for source in task.inputs])
        seconds += sim.finish([refs[task] for task in tasks])
    sim.main.core.check()
    return seconds / lower_bound_s(rounds, hosts, sim.cpus, rate), sim.links.sent_bytes / MB
