"""The core's cost at sizes n and 10 n, in executed lines. Growth beyond n log n is a bug.

What a built-in does in one line, such as copying a dict, is not counted.
"""

import math
import sys

import pytest

from tests.sim.groups import Group
from tests.sim.programs import program
from tests.sim.simulator import Simulation, node_id
from zmesh._core.records import Inputs
from zmesh._wire import messages as m
from zmesh._wire.messages.actors import NAME_FIND, NAME_TAKE

N = 20


class Counted(Simulation):
    """A simulation without consistency checks, which would scan every table at each step."""

    def _check(self, process):
        pass

    def finish(self, entries):
        for entry in entries:
            self.run_until(lambda entry=entry: entry.status != m.PENDING, 600.0)
            assert entry.status in (m.INLINE, m.STORED), entry.value
        return entries

    def release(self, driver, entries):
        for entry in entries:
            self.drop(driver, entry)
        self.run(self.now + 0.5)


def count_lines(action):
    lines = 0

    def trace(frame, event, argument):
        nonlocal lines
        lines += 1
        return trace

    before = sys.gettrace()
    sys.settrace(lambda frame, event, argument: trace if "zmesh/_core" in frame.f_code.co_filename else None)
    try:
        action()
    finally:
        sys.settrace(before)
    return lines


def start(hosts=3, cpus=2):
    sim = Counted(0, cpus, hosts=hosts)
    driver = sim.driver("d")
    sim.run(0.1)
    return sim, driver, sim.spec(driver)


def tasks(n):
    sim, driver, spec = start()
    return lambda: sim.release(driver, sim.finish([sim.submit(driver, spec, program("work")) for _ in range(n)]))


def chain_of_tasks(n):
    sim, driver, spec = start()

    def run():
        chain = [sim.submit(driver, spec, program("big"))]
        chain += (sim.submit(driver, spec, program("big"), Inputs([chain[-1]])) for _ in range(n))
        sim.release(driver, sim.finish(chain))

    return run


def pinned(driver, host):
    return driver.core.new_spec(driver.peer, "f", {"CPU": m.UNIT, f"node:{node_id(host).hex()}": 1})


def objects_of_another_host(n):
    sim, driver, _ = start()

    def run():
        spec = pinned(driver, 1)
        results = sim.finish([sim.submit(driver, spec, program("big")) for _ in range(n)])
        ticket = driver.core.locations.localize(results)
        sim.carry_out_all(driver)
        sim.finish([ticket])
        sim.release(driver, results)

    return run


def arguments_of_a_remote_task(n):
    sim, driver, _ = start()

    def run():
        inputs = [driver.core.references.put(m.STORED, sim.write(driver, index), []) for index in range(n)]
        task = sim.submit(driver, pinned(driver, 1), program("work"), Inputs(list(inputs)))
        sim.release(driver, [*sim.finish([task]), *inputs])

    return run


def references_in_a_result(n):
    sim, driver, _ = start()
    code = program("give", count=n, stored=True)
    return lambda: sim.release(driver, sim.finish([sim.submit(driver, pinned(driver, 1), code)]))


def actors(n):
    sim, driver, _ = start()

    def run():
        handles = [sim.create(driver, program("actor"), cpus=0.01) for _ in range(n)]
        calls = sim.finish([sim.call(driver, handle, program("work")) for handle in handles])
        sim.release(driver, calls + handles)

    return run


def calls_of_an_actor(n):
    sim, driver, _ = start()
    handle = sim.create(driver, program("actor"))
    return lambda: sim.release(driver, sim.finish([sim.call(driver, handle, program("work")) for _ in range(n)]))


def ask_names(sim, driver, kind, n):
    oids = [driver.peer + index.to_bytes(12) for index in range(n)]
    tickets = [driver.core.actors.ask_name(kind, "ns", str(index), oid, b"") for index, oid in enumerate(oids)]
    sim.carry_out_all(driver)
    sim.finish(tickets)


def names(n):
    sim, driver, _ = start()
    return lambda: [ask_names(sim, driver, kind, n) for kind in (NAME_TAKE, NAME_FIND)]


def join_among_as_many_names_as_hosts(n):
    sim, driver, _ = start(hosts=n // 4)
    ask_names(sim, driver, NAME_TAKE, n)
    return lambda: sim.node.member_up(b"newcomer", {"CPU": m.UNIT}, sim.now)


def groups(n):
    sim, driver, _ = start()

    def run():
        created = [Group(sim, driver, [0.01, 0.01]) for _ in range(n)]
        sim.finish([group.entry for group in created])
        sim.finish([group.remove() for group in created])
        sim.run(sim.now + 0.5)

    return run


def fold(n):
    sim, driver, spec = start()

    def action():
        total = sim.submit(driver, spec, program("work"))
        for _ in range(n):
            total = sim.submit(
                driver, spec, program("work"), Inputs([total, sim.submit(driver, spec, program("work"))])
            )
        sim.finish([total])

    return action


def tasks_on_as_many_hosts(n):
    sim, driver, spec = start(hosts=n // 2)
    sim._beat = lambda host: None  # heartbeats are all-to-all here; test_scale.py measures gossip traffic
    sim.run(1.1)
    return lambda: sim.finish([sim.submit(driver, spec, program("work", seconds=0.3)) for _ in range(2 * n)])


@pytest.mark.parametrize(
    "path",
    [
        tasks,
        chain_of_tasks,
        fold,
        objects_of_another_host,
        arguments_of_a_remote_task,
        references_in_a_result,
        actors,
        calls_of_an_actor,
        names,
        join_among_as_many_names_as_hosts,
        groups,
        tasks_on_as_many_hosts,
    ],
)
def test_cpu_cost_of_core_operations_grows_at_most_as_n_log_n(path):
    small, large = count_lines(path(N)), count_lines(path(10 * N))
    assert large / small <= 10 * math.log(10 * N) / math.log(N), (small, large)
