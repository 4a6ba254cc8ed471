"""Remote clients that sleep or are offline: their membership, and their work on the hosts."""

import random

import pytest

from tests.sim.groups import Group
from tests.sim.programs import program
from tests.sim.simulator import NODE, Simulation, node_id, value_of
from tests.sim.test_mesh import known_by_all, ready
from zmesh._core.effects import Send
from zmesh._core.members.limits import GossipLimits
from zmesh._core.output import flow
from zmesh._core.scheduling.absent_programs import RECLAIM_AFTER_S
from zmesh._wire import messages as m


def mesh_with_guest(seed, limit_s, **options):
    mesh = ready(seed, 4, **options)
    hosts = list(mesh.nodes)
    guest = mesh.guest(hosts[0], offline_s=limit_s)
    mesh.run(5)
    return mesh, hosts, guest


@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize("event", ["nothing", "relay dies", "host stalls", "host leaves", "host restarts"])
def test_an_absent_client_stays_a_member_and_catches_up(event, sleeps):
    mesh, hosts, guest = mesh_with_guest(1, 3600, limits=GossipLimits(tombstone_s=20))
    if event == "host stalls":  # the client hears of the suspicion, but not of its end
        mesh.pause(hosts[1], 5.5)
        mesh.until(lambda: guest.core.is_suspect(hosts[1].name), 5.5)
    mesh.block([guest], hosts)
    if sleeps:
        mesh.pause(guest, 100)
    mesh.run(10)
    if event == "relay dies":
        mesh.crash(hosts[0])
    elif event in ("host leaves", "host restarts"):
        hosts[1].core.leave(mesh.now)
        mesh.carry_out_all(hosts[1])
        mesh.run(2)
        mesh.crash(hosts[1])
        if event == "host restarts":
            mesh.add([hosts[0]], at=hosts[1])
    mesh.run(90)
    assert list(hosts[2].core.absent(mesh.now)) == [guest.name]
    assert guest.name in guest.core.absent(mesh.now)
    assert not any(host.core.detector.health for host in hosts if host.alive)
    mesh.heal()
    mesh.run(60)
    assert mesh.agree()
    assert not mesh.false_deaths()
    assert not any(node.core.absent(mesh.now) for node in mesh.living())


@pytest.mark.parametrize(("is_killed", "seconds"), [(False, 90), (True, 25)])
def test_the_mesh_waits_for_the_limit_unless_the_client_closed_its_connection(is_killed, seconds):
    mesh, hosts, guest = mesh_with_guest(2, 90)
    mesh.crash(guest)
    hosts[0].core.link_down(guest.name, is_killed, mesh.now)
    assert seconds <= mesh.until(lambda: known_by_all(mesh, guest), 200) < seconds + 6


def go_offline(sim, seconds, *, earlier_s=0.0):
    """Cut off the first host, and tell the nodes what their membership would."""
    laptop, *hosts = sim.hosts.values()
    began = sim.now
    for host in hosts:
        sim.partition(laptop, host, seconds, noticed=(False, False))

    def tell():
        for host in sim.hosts.values():
            host.core.set_absent({NODE: began - earlier_s} if sim.apart else {}, sim.now)
            sim.carry_out_all(host.process)
        if sim.apart:
            sim.at(1.0, tell)

    sim.at(3.0, tell)


@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))])
def test_tasks_of_an_absent_client_run_once_and_a_colleague_gets_the_cpus(seed, sleeps):
    sim, rng = Simulation(seed, hosts=3, guest=True), random.Random(seed)
    sim.warnings = []
    driver = sim.driver("d")
    spec = sim.spec(driver, max_retries=0)
    tasks = [sim.submit(driver, spec, program("work", value=i, seconds=rng.uniform(0, 3))) for i in range(20)]
    sim.run(rng.uniform(0, 4))
    go_offline(sim, 100)
    if sleeps:
        sim.stop(driver, 100)
    sim.run(30)
    colleague = sim.driver("e", node_id(1))
    theirs = sim.submit(colleague, sim.spec(colleague, cpus=2), program("work", value=7))
    sim.run_until(lambda: theirs.status, 1)

    def queued():
        return [host.core.links._links[NODE].last_seq for host in list(sim.hosts.values())[1:]]

    sim.run(50)
    before = queued()
    sim.run(95)
    assert queued() == before
    sim.run_until(lambda: all(task.status for task in tasks), 60)
    assert list(map(value_of, tasks)) == list(range(20))
    assert set(sim.started.values()) == {1}
    assert all("this machine is offline" in warning for warning in sim.warnings)


class OneHost(Simulation):
    gpus = 1

    def __init__(self):
        super().__init__(0, hosts=2, guest=True)
        self.warnings = []
        self.owner, self.colleague = self.driver("d"), self.driver("e", node_id(1))

    def actor(self, shape):
        core = self.owner.core
        spec = core.new_spec(core.me, "A", shape, num_returns=-1, max_retries=0, options={"max_calls": 1, "places": 1})
        actor = core.submission.new_actor(spec, program("actor", lends=False), None, 0, name="A", ordered=True)
        core.submission.start_actor(actor, self.now)
        return actor

    def compete(self, shape):
        spec = self.colleague.core.new_spec(self.colleague.peer, "g", shape)
        return self.submit(self.colleague, spec, program("work"))


@pytest.mark.parametrize(
    ("resource", "earlier_s", "is_wanted", "is_given", "survives"),
    [
        ("CPU", 0, True, True, True),
        ("GPU", 0, True, False, True),
        ("GPU", RECLAIM_AFTER_S, False, False, True),
        ("GPU", RECLAIM_AFTER_S, True, True, False),
    ],
)
def test_an_actor_yields_its_resources_only_once_it_is_idle(resource, earlier_s, is_wanted, is_given, survives):
    sim, shape = OneHost(), {resource: m.UNIT * (2 if resource == "CPU" else 1)}
    actor = sim.actor(shape)
    running = sim.call(sim.owner, actor, program("work", seconds=30, value=1))
    sim.run(2)
    go_offline(sim, 60, earlier_s=earlier_s)
    theirs = [sim.compete(shape)] if is_wanted else []
    sim.run(29)
    assert not any(task.status for task in theirs)
    sim.run(55)
    assert any(task.status for task in theirs) == is_given
    sim.run(70)
    later = sim.call(sim.owner, actor, program("work"))
    sim.run(72)
    assert running.status == m.INLINE
    assert later.status == m.INLINE if survives else "machine was offline" in later.value[1]
    assert (sim.hosts[node_id(1)].core.resources.free(resource) == 0) == survives


@pytest.mark.parametrize("work", ["thread", "task"])
def test_an_actor_without_calls_keeps_its_gpu_until_other_work_ends(work):
    sim, shape = OneHost(), {"GPU": m.UNIT}
    sim.actor(shape)
    sim.run(1)
    (worker,) = sim.hosts[node_id(1)].core.matchmaking.workers
    if work == "thread":
        sim.processes[worker].core._cpu_s = lambda: 0.1 * min(sim.now, 40) + 0.001 * sim.now
    else:
        sim.submit(sim.owner, sim.spec(sim.owner), program("work", seconds=40))
    sim.run(2)
    go_offline(sim, 90, earlier_s=RECLAIM_AFTER_S)
    theirs = sim.compete(shape)
    sim.run(45)
    assert not theirs.status
    sim.run_until(lambda: theirs.status, 20)


def test_an_unused_placement_group_is_taken_for_a_colleague_and_placed_again():
    sim = OneHost()
    group = Group(sim, sim.owner, [2])
    sim.run(2)
    go_offline(sim, 40, earlier_s=RECLAIM_AFTER_S - 20)
    theirs = sim.compete({"CPU": m.UNIT})
    sim.run(20)
    assert not theirs.status
    sim.run_until(lambda: theirs.status, 10)
    sim.run(50)
    assert any("this machine was offline" in text for text in sim.warnings)
    later = group.submit(program("work"))
    sim.run_until(lambda: later.status == m.INLINE, 20)


def test_output_for_an_absent_client_never_waits_and_takes_limited_memory():
    sim = OneHost()
    sim.submit(sim.owner, sim.spec(sim.owner), program("hang"))
    sim.run(2)
    go_offline(sim, 40)
    sim.run(10)
    host, line = sim.hosts[node_id(1)], b"x" * (flow.OFFLINE_BYTES_MAX // 8)
    (worker,) = host.core.matchmaking.workers
    assert not any(host.core.outputs.wrote(worker, 1, [("f", line)]) for _ in range(20))
    sent = [text for effect in host.effects if isinstance(effect, Send) for _, text in effect.message.texts]
    assert sent == [*[line] * 8, flow.OMITTED]
