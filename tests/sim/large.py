"""A large simulated mesh: the scheduling of simulator.py, with loads spread by the real membership protocol of mesh.py.

So each node has its real partial view, and gossip is delayed, limited in rate, and lost. To keep a thousand nodes
affordable there is no trace, and tables are checked at a sample of the steps.
"""

import functools
from collections import Counter

from tests.sim.mesh import Mesh
from tests.sim.programs import program
from tests.sim.simulator import Simulation, node_id
from zmesh._core import effects as fx
from zmesh._wire import messages as m
from zmesh._wire.gossip import GOSSIP_CODEC

decode = functools.lru_cache(1024)(GOSSIP_CODEC.decode)  # all subscribers get the same frame


class Gossip(Mesh):
    """The membership protocol of a simulation's nodes, driven by the simulation's clock."""

    def __init__(self, sim, loss):
        self.sim = sim
        super().__init__(sim.seed, loss)
        self.rumours = 0  # rumours sent, counted once per subscriber
        self.frames = 0  # frames sent, counted once per subscriber

    now = property(lambda self: self.sim.now, lambda self, now: None)

    def at(self, delay, action):
        self.sim.at(delay, action)

    def _send(self, node, target, frame):
        self.rumours += len(getattr(decode(frame), "rumours", ())) or 1
        self.frames += 1
        if self.rng.random() >= self.loss:
            self._carry(node, target, frame, self.sim.delay_s)

    def _arrive(self, target, sender, frame):
        target.core.receive(sender, decode(frame), self.now)
        self.carry_out_all(target)

    def _carry_out(self, node, effect):
        assert not isinstance(effect, fx.MemberDown), f"seed {self.seed}: a living node was declared dead"
        super()._carry_out(node, effect)


class LargeMesh(Simulation):
    """Hosts that know each other from the start.

    Args:
        loss: the fraction of gossip messages that is lost. Links between nodes lose a hundredth of that.
        delay_s: the one-way latency between two hosts.
    """

    poll_s = 0.02

    def __init__(self, seed, hosts, cpus, *, loss=0.02, delay_s=0.001):
        self.loss = loss
        self._steps = 0
        super().__init__(seed, cpus, hosts=hosts)
        self.delay_s, self.cuts = delay_s, loss / 100

    def _introduce(self):
        self.gossip = Gossip(self, self.loss)
        self.gossip.full(len(self.hosts), list(self.hosts))
        totals = {node: dict(host.core.resources.total) for node, host in self.hosts.items()}
        for node, host in self.hosts.items():
            for table in (host.core.remote_nodes.totals, host.core.remote_nodes.hosts):
                table |= totals
                del table[node]
            self.gossip.by_id[node].core.loads._heard = functools.partial(self._heard, host)
            self.at(self.rng.uniform(0.0, 0.5), functools.partial(self._beat, host))

    def _beat(self, host):
        self._announce(host.id, host.core.status.load(), urgent=False)
        self.at(0.5, lambda: self._beat(host))

    def _announce(self, node, load, urgent):
        member = self.gossip.by_id[node]
        member.core.set_load(load, self.now, urgent=urgent)
        self.gossip.carry_out_all(member)

    def _heard(self, host, node, load, now):
        host.core.remote_work.load_changed(node, load, now)
        self.carry_out_all(host.process)

    def _check(self, process):
        self._steps += 1
        if self._steps % (len(self.hosts) + 1) == 0:
            process.core.check()

    def _send(self, process, to, message):
        if type(message) is not m.MembersChanged:
            super()._send(process, to, message)
            return
        self.messages += 1  # skip encoding, which is slow: it lists all members, and every worker gets one
        target = self.processes[to]
        self._carry(process, target, lambda: target.core.receive(process.peer, message, self.now))

    def _note(self, line):
        pass

    def _note_sent(self, process, to, message):
        pass

    # Starting programs and measuring them.

    def start(self, index, count, code, name="d", **options):
        """Start a program on a host that submits `count` tasks. Return its driver and the tasks."""
        driver = self.driver(name, node_id(index))
        self.run_until(lambda: driver.core.welcome is not None, 1.0)
        return driver, self.submit_many(driver, count, code, **options)

    def submit_many(self, driver, count, code, **options):
        spec = self.spec(driver, **options)
        code = program("work", seconds=code) if isinstance(code, float) else code
        return [self.submit(driver, spec, code) for _ in range(count)]

    def finish(self, tasks, limit):
        """Run until the tasks have succeeded, and return how long that took."""
        start = self.now
        for task in tasks:
            self.run_until(lambda task=task: task.status != m.PENDING, start + limit - self.now)
            assert task.status == m.INLINE, task.value
        return self.now - start

    def wait(self, seconds):
        self.run(self.now + seconds)

    def hosts_used(self):
        """Return on how many hosts tasks have started since the last call."""
        used = len({worker[:8] for *_, worker in self.starts})
        self.starts.clear()
        return used

    def running(self):
        """Return {program: how many of its tasks run now, without those that wait for others}."""
        halves = [worker.core.thief for worker in self.live_workers()]
        return Counter(half.job for half in halves if half.running is not None and not half.blocked)

    def messages_per_node(self):
        """Return the average number of messages per node so far, including gossip. Each rumour counts as one."""
        return (self.gossip.rumours + self.messages) / len(self.hosts)
