"""Detached actors and placement groups outlive the node that created them, and their handles keep working."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.processes import gone
from tests.until import until
from zmesh import lifecycle
from zmesh._core.tasks import unschedulable
from zmesh._runtime.session import active
from zmesh.exceptions import ActorDiedError, ActorNotFoundError
from zmesh.util import get_placement_group, placement_group_table, remove_placement_group

pytestmark = pytest.mark.slow

SAVED = """
from zmesh.util.checkpoint import Store
@zmesh.remote(checkpoint=Store(os.path.abspath("states")), lifetime="detached", max_restarts=1)
class Saved(Counter.__wrapped__):
    def __init__(self, large=(), inside=None):
        super().__init__(len(large), inside)
    def file(self):
        return open("data").read()
    def __zmesh_save__(self):
        return self.count
    def __zmesh_restore__(self, count):
        self.count = count
"""


def get(ref):
    return zmesh.get(ref, timeout=90)


def kill(nodes, node, remaining_members):
    """Kill a node, and wait until the first node has noticed."""
    os.kill(node.pid, signal.SIGKILL)
    nodes.await_members(nodes.all[0], remaining_members)


def test_failover_preserves_actor_arguments_and_files_and_a_drain_uses_no_restart(nodes, programs, tmp_path):
    client, first = nodes.start(num_cpus=0), nodes.start()
    (tmp_path / "files").mkdir()
    (tmp_path / "files/data").write_text("text")
    options = "name='kept', runtime_env={'working_dir': 'files'}"
    programs.run(first, f"{SAVED}Saved.options({options}).remote(bytes(200_000), [zmesh.put(numpy.ones(50_000))])")
    zmesh.init(client.name)
    kept = zmesh.get_actor("kept")
    assert get(kept.add.remote()) == 200_001
    second = nodes.start()
    assert lifecycle.stop(first.name).notes == []
    assert get([kept.add.remote(), kept.where.remote()]) == [200_002, second.id]
    third = nodes.start()
    kill(nodes, second, 2)
    assert zmesh.get_actor("kept") == kept
    assert get([kept.where.remote(), kept.read.remote(), kept.file.remote()]) == [third.id, 50_000.0, "text"]
    kill(nodes, third, 1)
    with pytest.raises(ActorDiedError, match="no restarts left"):
        get(kept.add.remote())
    with pytest.raises(ActorNotFoundError):
        zmesh.get_actor("kept")


def test_draining_the_creators_node_neither_resets_live_actors_nor_restarts_dead_ones(nodes, programs):
    server, laptop = nodes.start(num_cpus=2), nodes.start(num_cpus=0)
    code = """
Counter.options(name="plain", lifetime="detached").remote()
Saved.options(name="owned by the laptop", scheduling_strategy="SPREAD").remote()
zmesh.kill(Saved.options(name="killed", num_cpus=0).remote())
zmesh.wait([Saved.options(name="exited", num_cpus=0).remote().end.remote()])
"""
    programs.run(laptop, SAVED + code)
    zmesh.init(server.name)
    actors = [zmesh.get_actor(name) for name in ("plain", "owned by the laptop")]
    assert get([actor.add.remote() for actor in actors]) == [1, 1]
    lifecycle.stop(laptop.name)
    assert get([actor.add.remote() for actor in actors]) == [2, 2]
    zmesh.kill(actors[1])
    for name in "killed", "exited", "owned by the laptop":
        with pytest.raises(ActorNotFoundError):
            zmesh.get_actor(name)


def test_actors_and_groups_that_a_task_has_created_outlive_its_node(nodes, programs):
    server, creator = nodes.start(resources={"disk": 1}), nodes.start(resources={"creator": 1})
    code = """
@zmesh.remote(resources={"creator": 1}, num_cpus=0)
def create():
    assert zmesh.util.placement_group([{"CPU": 1}], name="places", lifetime="detached").wait(60)
    options = {"lifetime": "detached", "max_restarts": -1, "num_cpus": 0}
    actors = [Counter.options(name="moves", **options), Counter.options(name="stays", resources={"disk": 1}, **options)]
    return zmesh.get([actor.remote().add.remote() for actor in actors])
assert zmesh.get(create.remote()) == [1, 1]
"""
    programs.run(server, code)
    nodes.start()
    zmesh.init(server.name)
    kill(nodes, creator, 2)
    add = zmesh.remote(num_cpus=0)(lambda name: zmesh.get(zmesh.get_actor(name).add.remote()))
    assert get([add.remote("moves"), add.remote("stays")]) == [1, 2]
    assert get_placement_group("places").wait(60)


def test_a_placement_group_keeps_its_id_and_surviving_bundles_after_failover(nodes, programs):
    server, creator = nodes.start(resources={"disk": 1}), nodes.start()
    code = """
group = zmesh.util.placement_group([{"CPU": 1, "disk": 1}, {"CPU": 1}], name="places", lifetime="detached")
assert group.wait(60)
Counter.options(name="inside", lifetime="detached", placement_group=group, placement_group_bundle_index=0).remote()
"""
    programs.run(creator, code)
    zmesh.init(server.name)
    group, inside = get_placement_group("places"), zmesh.get_actor("inside")
    assert get([group.ready(), inside.add.remote()]) == [group, 1]
    spare = nodes.start()
    kill(nodes, creator, 2)
    where = zmesh.remote(lambda: zmesh.get_runtime_context().get_node_id())
    assert get(where.options(placement_group=group, placement_group_bundle_index=1).remote()) == spare.id
    assert get(inside.add.remote()) == 2
    assert get_placement_group("places") == group
    assert placement_group_table(group)["bundles_to_node_id"] == {0: server.id, 1: spare.id}
    remove_placement_group(group)
    until(lambda: zmesh.available_resources().get("CPU") == 2)


def test_actor_handles_work_again_after_the_calling_node_was_wrongly_declared_dead(nodes, programs):
    server, laptop = nodes.start(), nodes.start(num_cpus=0)
    code = "for n in 0, 1: Counter.options(name=str(n), lifetime='detached', max_restarts=n).remote()"
    programs.run(server, code)
    zmesh.init(laptop.name)
    actors = [zmesh.get_actor(name) for name in "01"]
    assert get([actor.add.remote() for actor in actors]) == [1, 1]
    os.kill(laptop.pid, signal.SIGSTOP)
    try:
        nodes.await_members(server, 1)
    finally:
        os.kill(laptop.pid, signal.SIGCONT)
    get([actor.where.options(max_task_retries=-1).remote() for actor in actors])
    assert get([actor.add.remote() for actor in actors]) == [2, 2]


def test_a_detached_actor_survives_the_death_of_its_supervisor_or_owner_process(nodes, programs):
    first, _ = nodes.start(), nodes.start(num_cpus=0)
    programs.run(first, f"{SAVED}Saved.options(name='kept', max_task_retries=-1).remote()")
    zmesh.init(first.name)
    kept, supervisor = zmesh.get_actor("kept"), zmesh.get_actor(f"supervisor on {first.id}", "_supervisors")
    pid = get(kept.pid.remote())
    os.kill(get(supervisor.__zmesh_call__.remote(lambda self: os.getpid())), signal.SIGKILL)
    until(lambda: get(supervisor.__zmesh_call__.remote(lambda self: len(self._instances))))
    assert get(kept.pid.remote()) == pid
    status = zmesh.status()
    [owner] = [row["owner"] for row in status["detached"] if row["name"] == "kept"]
    os.kill(next(client["pid"] for client in status["clients"] if client["peer"] == owner), signal.SIGKILL)
    until(lambda: get(kept.pid.remote()) != pid)


@pytest.mark.expects_warnings("connect.pending_group")
def test_an_actor_and_its_placement_group_wait_for_the_only_suitable_host(nodes, programs):
    client, first = nodes.start(num_cpus=0), nodes.start()
    code = """
group = zmesh.util.placement_group([{"CPU": 1}], name="places", lifetime="detached")
Saved.options(name="kept", placement_group=group).remote()
"""
    programs.run(first, SAVED + code)
    zmesh.init(client.name)
    kept = zmesh.get_actor("kept")
    assert get(kept.add.remote()) == 1
    lifecycle.stop(first.name)
    call = kept.add.remote()
    until(lambda: placement_group_table(get_placement_group("places"))["state"] == "INFEASIBLE")
    nodes.start()
    assert get(call) == 2
    assert get(zmesh.remote(lambda handle: zmesh.get(handle.add.remote())).options(num_cpus=0).remote(kept)) == 3


@pytest.mark.expects_warnings("connect.offline")
def test_actor_handles_work_after_a_remote_client_was_suspended_and_considered_dead(nodes, programs, monkeypatch):
    monkeypatch.setenv("ZMESH_OFFLINE_LIMIT", "0")
    server = nodes.start()
    code = "for n in 0, 1: Counter.options(name=str(n), lifetime='detached', max_restarts=n).remote()"
    programs.run(server, code)
    zmesh.init(server.address)
    actors, guest = [zmesh.get_actor(name) for name in "01"], zmesh.status()["pid"]
    assert get([actor.add.remote() for actor in actors]) == [1, 1]
    own = zmesh.remote(dict).remote()  # it is killed when the server considers the client dead
    pid = get(own.__zmesh_call__.remote(lambda self: os.getpid()))
    os.kill(guest, signal.SIGSTOP)
    try:
        until(lambda: gone(pid))
    finally:
        os.kill(guest, signal.SIGCONT)
    get([actor.where.options(max_task_retries=-1).remote() for actor in actors])
    assert get([actor.add.remote() for actor in actors]) == [2, 2]


def test_refs_nested_in_a_constructor_argument_survive_the_death_of_the_actors_host(nodes, programs):
    laptop, first = nodes.start(num_cpus=0), nodes.start()
    programs.run(laptop, f"{SAVED}Saved.options(name='kept').remote((), zmesh.put([zmesh.put(numpy.ones(50_000))]))")
    zmesh.init(laptop.name)
    kept = zmesh.get_actor("kept")
    assert get(kept.read.remote()) == 50_000.0
    kill(nodes, first, 1)
    nodes.start()
    assert get(kept.read.options(max_task_retries=-1).remote()) == 50_000.0


@pytest.mark.expects_warnings("connect.pending_task")
def test_a_detached_actor_created_during_a_drain_runs_on_a_host_that_joins_later(nodes, programs, tmp_path):
    laptop, leaving = nodes.start(num_cpus=0), nodes.start(num_cpus=2)
    zmesh.init(laptop.name)
    busy = tmp_path / "busy"

    @zmesh.remote(max_retries=0)  # fails if the creation outlasts the drain
    def block():
        busy.touch()
        while busy.exists():
            time.sleep(0.05)

    running = block.remote()
    until(busy.exists)
    with ThreadPoolExecutor() as pool:
        notices = []
        pool.submit(lifecycle.stop, leaving.name, tell=notices.append)
        until(lambda: notices)
        try:
            programs.run(laptop, "Counter.options(name='kept', lifetime='detached').remote()")
        finally:
            busy.unlink()
    get(running)
    spare = nodes.start()
    assert get(zmesh.get_actor("kept").where.remote()) == spare.id


def test_the_only_survivor_of_three_hosts_restarts_an_actor_and_its_placement_group(nodes, programs):
    survivor, other, creator = nodes.start(), nodes.start(num_cpus=0), nodes.start()
    nodes.await_members(creator, 3)
    code = """
group = zmesh.util.placement_group([{"CPU": 1}], name="places", lifetime="detached")
assert group.wait(60)
inside = Counter.options(name="inside", lifetime="detached", max_restarts=1, placement_group=group).remote()
zmesh.get(inside.add.remote())
"""
    programs.run(creator, code)
    os.kill(other.pid, signal.SIGKILL)
    kill(nodes, creator, 1)
    zmesh.init(survivor.name)
    inside = zmesh.get_actor("inside")
    assert get(inside.where.remote()) == survivor.id
    remove_placement_group(get_placement_group("places"))
    until(lambda: not zmesh.util.list_named_actors())
    with pytest.raises(ActorNotFoundError):
        zmesh.get_actor("inside")


def test_an_actor_created_with_a_pending_argument_outlives_the_creating_node(nodes, programs):
    server, laptop = nodes.start(num_cpus=2), nodes.start(num_cpus=0)
    code = """
slowly = zmesh.remote(lambda seconds: time.sleep(seconds) or 5)
zmesh.get(slowly.remote(0))
zmesh.get(Counter.options(name="kept", lifetime="detached", max_restarts=1).remote(slowly.remote(0.5)).add.remote())
"""
    programs.run(laptop, code)
    lifecycle.stop(laptop.name)
    zmesh.init(server.name)
    assert get(zmesh.get_actor("kept").add.remote()) == 7


@pytest.mark.parametrize("in_group", [False, True])
@pytest.mark.expects_warnings("connect.pending_group", "connect.pending_task")
def test_calls_wait_only_a_limited_time_for_the_only_suitable_host_but_the_actor_returns_with_it(
    nodes, programs, monkeypatch, in_group
):
    monkeypatch.setattr(unschedulable, "RETURN_WAIT_S", 2.0)
    client, server = nodes.start(num_cpus=0), nodes.start()
    group = "zmesh.util.placement_group([{'CPU': 1}], name='group', lifetime='detached')"
    options = f"name='kept', num_cpus=1, placement_group={group}" if in_group else "name='kept', num_cpus=1"
    programs.run(server, f"{SAVED}zmesh.get(Saved.options({options}).remote().add.remote())")
    zmesh.init(client.name)
    kept = zmesh.get_actor("kept")
    assert get(kept.add.remote()) == 2
    lifecycle.stop(server.name)
    with pytest.raises(ActorDiedError, match="only when a suitable node joins"):
        get(kept.add.remote())
    nodes.start()
    until(lambda: any("CPU" in total for total in active.require().core.victim.totals))  # this lags behind the status
    assert get(kept.add.remote()) == 3


def test_the_loss_of_the_hidden_owner_is_not_reported_to_the_program(nodes, programs):
    client, server = nodes.start(num_cpus=0), nodes.start()
    code = f"""
import time
from zmesh import lifecycle
zmesh.get(Counter.options(name="kept", lifetime="detached", num_cpus=1).remote().add.remote())
(owner,) = zmesh._runtime.session.active.require().actors.detached._owners.values()
lifecycle.stop({server.name!r})
while owner.actor.failure is None:
    time.sleep(0.05)
"""
    program = programs.start(client, code)
    _, errors = program.communicate(timeout=90)
    assert (program.returncode, "never read" in errors) == (0, False), errors
