"""Detached actors and placement groups, with drivers that exit or are killed, on one node and on several."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.mesh.actor_classes import Minimal
from tests.mesh.nodes import ZMESH, Nodes
from tests.mesh.programs import COUNTER, Programs
from tests.until import until
from zmesh import lifecycle
from zmesh.exceptions import (
    ActorDiedError,
    ActorNotFoundError,
    ConfigError,
    SerializationError,
    TaskPlacementGroupRemovedError,
)
from zmesh.util import get_placement_group, list_named_actors, placement_group, placement_group_table
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from zmesh.util.state import list_objects


def is_idle(node: lifecycle.RunningNode, supervisors: int = 0) -> bool:
    """Return whether a node has no busy workers, drivers, objects or names. A supervisor adds an owner and a handle."""
    status = lifecycle.status(node.name)
    busy = [worker for worker in status["workers"] if worker["state"] != "idle"]
    kinds = [client["kind"] for client in status["clients"] if client["kind"] in ("driver", "owner")]
    expected = 2 * supervisors, ["owner"] * supervisors, supervisors
    return (len(busy), kinds, status["objects"]) == expected and not (status["detached"] or status["names"])


def descendants(pid: int) -> list[int]:
    """Return the PIDs of all descendants of a process."""
    pids = []
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            if int(fields[1]) == pid:
                child = int(path.parent.name)
                pids += [child, *descendants(child)]
    return pids


CREATE = 'counter = Counter.options(name="kept", lifetime="detached", max_restarts={restarts}).remote({arguments})'
ADD = 'print(zmesh.get(zmesh.get_actor("kept").add.remote(), timeout=60))'


def creation_code(arguments: str = "", restarts: int = 0) -> str:
    return CREATE.format(arguments=arguments, restarts=restarts)


def test_a_detached_actor_and_its_arguments_outlive_the_driver(node: lifecycle.RunningNode, programs: Programs) -> None:
    arguments = "numpy.full(300_000, 2.0).sum(), inside=[zmesh.put(numpy.ones(200_000))]"
    output = programs.run(node, f"{creation_code(arguments, 1)}\nprint(zmesh.get(counter.add.remote()), flush=True)")
    assert output == "600001.0"
    assert programs.run(node, ADD) == "600002.0"
    zmesh.init(node.name)
    kept = zmesh.get_actor("kept")
    assert zmesh.get([kept.add.remote(), kept.read.remote()]) == [600003.0, 200_000.0]
    (record,) = zmesh.status()["detached"]
    assert (record["name"], record["class_name"], record["state"], record["node"]) == (
        "kept",
        "Counter",
        "alive",
        node.id,
    )
    assert list_named_actors() == ["kept"]
    status_text = subprocess.run(
        [*ZMESH, "status", "--node", node.name], capture_output=True, text=True, check=True
    ).stdout
    assert "detached   1 actor(s)\n    kept  Counter  alive" in status_text
    assert all(row["size"] for row in list_objects()), "actor handles are not listed as objects"
    assert list_objects()[0]["size"] >= 1_600_000, "an owner lists its objects like any client"
    os.kill(zmesh.get(kept.pid.remote()), signal.SIGKILL)  # it restarts with its original arguments
    until(lambda add=kept.add: result_or_none(add) == 600001.0)  # type: ignore[misc]
    assert zmesh.get(kept.read.remote(), timeout=60) == 200_000.0
    zmesh.kill(kept)  # the request goes through the owner, so an immediate call may overtake it
    until(lambda add=kept.add: result_or_none(add) is None)  # type: ignore[misc]
    with pytest.raises(ActorDiedError, match="killed"):
        zmesh.get(kept.add.remote(), timeout=60)
    until(lambda: not zmesh.status()["detached"])
    with pytest.raises(ActorNotFoundError):
        zmesh.get_actor("kept")
    del kept
    zmesh.shutdown()
    until(lambda: is_idle(node, supervisors=1))


def result_or_none(method: Any) -> Any:
    """Return the result of an actor call, or None if the actor fails."""
    with contextlib.suppress(zmesh.exceptions.ActorError):
        return zmesh.get(method.remote(), timeout=60)
    return None


def test_output_of_a_detached_actor_goes_to_the_node_log(node: lifecycle.RunningNode, programs: Programs) -> None:
    assert programs.run(node, f"{creation_code()}\nprint(zmesh.get(counter.add.remote()))") == "1"
    log = pathlib.Path(os.environ["XDG_RUNTIME_DIR"], "zmesh", node.name, "detached.log")
    until(lambda: log.exists() and "count is 1" in log.read_text())
    assert "(Counter pid=" in log.read_text()


@pytest.mark.slow
def test_exit_actor_releases_the_actor_name(node: lifecycle.RunningNode, programs: Programs) -> None:
    programs.run(node, creation_code())
    code = """
try:
    zmesh.get(zmesh.get_actor("kept").end.remote(), timeout=60)
except zmesh.exceptions.ActorDiedError as error:
    print("exit_actor()" in str(error))
"""
    assert programs.run(node, code) == "True"
    assert programs.run(node, f"{creation_code('5')}\nprint(zmesh.get(counter.add.remote()))") == "6"


def test_an_error_in_the_actor_constructor_reaches_the_creator(node: lifecycle.RunningNode) -> None:
    @zmesh.remote(lifetime="detached", name="broken")
    class Broken:
        def __init__(self) -> None:
            raise KeyError("mine")

        def call(self) -> None:
            pass

    zmesh.init(node.name)
    broken = Broken.remote()
    with pytest.raises(ActorDiedError, match="KeyError: 'mine'"):
        zmesh.get(broken.call.remote(), timeout=60)
    del broken
    zmesh.shutdown()
    until(lambda: is_idle(node))


@pytest.mark.slow
def test_concurrent_drivers_create_only_one_actor(node: lifecycle.RunningNode, programs: Programs) -> None:
    code = """
print("ready", flush=True)
sys.stdin.readline()
shared = Counter.options(name="kept", lifetime="detached", get_if_exists=True).remote()
print(zmesh.get(shared.add.remote(), timeout=60), flush=True)
try:
    Counter.options(name="kept", lifetime="detached").remote()
except zmesh.exceptions.ActorAlreadyExistsError:
    print("taken")
"""
    drivers = []
    for _ in range(3):
        process = subprocess.Popen(
            [sys.executable, "-c", f"{COUNTER}\nzmesh.init({node.name!r})\n{code}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        programs.running.append(process)
        drivers.append(process)
    for process in drivers:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
    outputs = [process.communicate("\n", timeout=60)[0].split() for process in drivers]
    assert sorted(int(output[-2]) for output in outputs) == [1, 2, 3]
    assert [output[-1] for output in outputs] == ["taken"] * 3


@pytest.mark.slow
def test_tasks_and_detached_actors_can_create_detached_actors(node: lifecycle.RunningNode, programs: Programs) -> None:
    code = """
@zmesh.remote
class Maker:
    def make(self, name):
        Counter.options(name=name, lifetime="detached", num_cpus=0).remote(7)

@zmesh.remote
def task():
    maker = Maker.options(name="maker", lifetime="detached", num_cpus=0).remote()
    zmesh.get(maker.make.remote("kept"))

zmesh.get(task.remote())
"""
    programs.run(node, code)
    assert programs.run(node, ADD) == "8"
    status = lifecycle.status(node.name)
    assert len({row["owner"] for row in status["detached"]}) == 2, "one owner per creating process"
    kill_both = """
for name in ("kept", "maker"):
    zmesh.kill(zmesh.get_actor(name))
"""
    programs.run(node, kill_both)
    until(lambda: is_idle(node))


def test_detached_actor_dies_with_its_owner_process_and_can_be_recreated(
    node: lifecycle.RunningNode, programs: Programs
) -> None:
    zmesh.init(node.name)
    actor_class = zmesh.remote(Minimal).options(name="x", lifetime="detached", get_if_exists=True)
    first = actor_class.remote()
    assert zmesh.get(first.call.remote(), timeout=30) == 7
    [owner] = [client["pid"] for client in zmesh.status()["clients"] if client["kind"] == "owner"]
    os.kill(owner, signal.SIGKILL)
    until(lambda: result_or_none(first.call) is None)
    assert zmesh.get(actor_class.remote().call.remote(), timeout=30) == 7
    assert programs.run(node, 'print(zmesh.get(zmesh.get_actor("x").call.remote(), timeout=30))') == "7"


@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 300, 600, 2000, 8000])
def test_detached_actor_creation_is_atomic_if_the_creator_is_killed(
    node: lifecycle.RunningNode, programs: Programs, after: int
) -> None:
    """The creator is killed `after` lines of Python into the request. The reply arrives after about 8,000 lines."""
    code = f"""
lines = -1
def count(frame, event, argument):
    global lines
    if lines >= 0 or frame.f_code.co_qualname == "Actors.call":
        lines += 1
    if lines == {after}:
        os.kill(os.getpid(), 9)
    return count
data = [zmesh.put(numpy.ones(200_000))]
sys.settrace(count)
{creation_code("3, inside=data")}
sys.settrace(None)
print("made", flush=True)
os.kill(os.getpid(), 9)
"""
    process = programs.start(node, code)
    out, err = process.communicate(timeout=60)
    assert process.returncode == -9, err
    until(lambda: not [client for client in lifecycle.status(node.name)["clients"] if client["kind"] == "driver"])
    zmesh.init(node.name)
    try:
        kept = zmesh.get_actor("kept")
    except ActorNotFoundError:
        assert "made" not in out
    else:
        assert zmesh.get([kept.add.remote(), kept.read.remote()], timeout=60) == [4, 200_000.0]
        zmesh.kill(kept)
        del kept
    zmesh.shutdown()
    until(lambda: is_idle(node))


def test_zmesh_down_stops_detached_actors_and_leaves_no_process(
    node: lifecycle.RunningNode, programs: Programs
) -> None:
    programs.run(node, f"{creation_code()}\nprint(zmesh.get(counter.add.remote()))")
    processes = descendants(node.pid)
    assert len(processes) >= 2, "the forkserver and the actor"
    group = 'group = zmesh.util.placement_group([{"CPU": 1}], name="places", lifetime="detached")\ngroup.wait(60)'
    programs.run(node, f"{group}\nzmesh.util.placement_group([{{'CPU': 1}}], lifetime='detached')")
    status_text = subprocess.run(
        [*ZMESH, "status", "--node", node.name], capture_output=True, text=True, check=True
    ).stdout
    assert "2 placement group(s)\n    places  PACK  CREATED" in status_text
    actors, groups = lifecycle.stop(node.name).notes
    assert actors == "1 detached actor will stop with this node: kept"
    assert groups.startswith("2 detached placement groups will stop with this node: places, ")
    until(lambda: not [pid for pid in processes if os.path.exists(f"/proc/{pid}")])


def test_a_detached_actor_requires_a_name_and_a_valid_lifetime(private: None) -> None:
    @zmesh.remote(lifetime="detached")
    class Plain:
        def __init__(self, value: Any = None) -> None:
            pass

    with pytest.raises(ConfigError, match="requires a name"):
        Plain.remote()
    for invalid in ("for ever", 7, True):
        with pytest.raises(ConfigError, match="lifetime must be None, 'non_detached' or 'detached'"):
            Plain.options(lifetime=invalid)
    with pytest.raises(SerializationError, match=r"args\[0\]"):
        Plain.options(name="x").remote(threading.Lock())
    assert not list_named_actors()
    Plain.options(lifetime="non_detached", name="x").remote()


@pytest.fixture
def private() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


def test_local_mode_supports_detached_actors() -> None:
    zmesh.init(local=True)
    try:
        actor = zmesh.remote(Minimal).options(name="x", lifetime="detached").remote()
        assert zmesh.get(actor.call.remote()) == 7
        assert zmesh.get(zmesh.get_actor("x").call.remote()) == 7
    finally:
        zmesh.shutdown()


def test_a_restart_keeps_the_runtime_env_after_the_driver_has_exited(
    node: lifecycle.RunningNode, programs: Programs
) -> None:
    (programs.directory / "theirs.py").write_text("VALUE = 11\n")
    code = """
zmesh.shutdown()
zmesh.init(NODE, runtime_env={"py_modules": ["theirs.py"], "env_vars": {"MINE": "yes"}})

@zmesh.remote(max_restarts=1)
class There:
    def value(self):
        import theirs
        return theirs.VALUE, os.environ["MINE"], os.getpid()

there = There.options(name="there", lifetime="detached").remote()
print(zmesh.get(there.value.remote()))
"""
    programs.run(node, code.replace("NODE", repr(node.name)))
    (programs.directory / "theirs.py").unlink()
    zmesh.init(node.name)
    value = zmesh.get_actor("there").value
    before = zmesh.get(value.remote(), timeout=60)
    assert before[:2] == (11, "yes")
    os.kill(before[2], signal.SIGKILL)
    until(lambda: result_or_none(value) not in (None, before))
    assert zmesh.get(value.remote())[:2] == (11, "yes")


# Placement groups.


def test_a_detached_placement_group_outlives_its_driver_until_it_is_removed(
    node: lifecycle.RunningNode, programs: Programs
) -> None:
    code = """
group = zmesh.util.placement_group([{"CPU": 1}], name="g", lifetime="detached")
assert group.wait(60)
zmesh.util.placement_group([{"CPU": 1}], name="gone")
print(group.id.hex())
"""
    group_id = programs.run(node, code)
    until(lambda: lifecycle.status(node.name)["resources"]["available"]["CPU"] == 1)
    zmesh.init(node.name)
    group = get_placement_group("g")
    assert group.id.hex() == group_id
    assert placement_group_table(group)["state"] == "CREATED"
    with pytest.raises(ConfigError, match="named 'gone'"):
        get_placement_group("gone")
    with pytest.raises(ConfigError, match="named 'g' already"):
        placement_group([{"CPU": 1}], name="g", lifetime="detached")
    in_group = PlacementGroupSchedulingStrategy(group, 0)
    assert zmesh.get(zmesh.remote(lambda: 7).options(scheduling_strategy=in_group).remote(), timeout=60) == 7
    remove = 'zmesh.util.remove_placement_group(zmesh.util.get_placement_group("g"))'
    programs.run(node, remove)
    with pytest.raises(TaskPlacementGroupRemovedError):
        zmesh.get(group.ready(), timeout=60)
    assert placement_group([{"CPU": 1}] * 2, name="g").wait(60), "its name and its CPU are free"
    zmesh.shutdown()
    until(lambda: is_idle(node, supervisors=1))


def test_an_actor_exits_when_its_placement_group_is_removed(node: lifecycle.RunningNode, programs: Programs) -> None:
    code = """
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy
group = zmesh.util.placement_group([{"CPU": 1}], name="g", lifetime="detached")
inside = PlacementGroupSchedulingStrategy(group)
Counter.options(name="kept", lifetime="detached", scheduling_strategy=inside).remote()
"""
    programs.run(node, code)
    zmesh.init(node.name)
    kept = zmesh.get_actor("kept")
    assert zmesh.get(kept.add.remote(), timeout=60) == 1
    zmesh.util.remove_placement_group(get_placement_group("g"))
    until(lambda: not list_named_actors())
    with pytest.raises(zmesh.exceptions.MeshError):
        zmesh.get(kept.add.remote(), timeout=60)
    del kept
    zmesh.shutdown()
    until(lambda: is_idle(node, supervisors=1))


# Three nodes.


@pytest.fixture
def three(nodes: Nodes) -> list[lifecycle.RunningNode]:
    for index in range(3):
        nodes.start(resources={"disk": 1.0} if index == 2 else {})
    for host in nodes.all:
        nodes.await_members(host, 3)
    return nodes.all


@pytest.mark.slow
def test_a_detached_actor_runs_on_the_drivers_node_by_default(
    three: list[lifecycle.RunningNode], programs: Programs
) -> None:
    code = f"""
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
Counter.options(name="here", lifetime="detached").remote()
there = NodeAffinitySchedulingStrategy({three[2].id!r})
Counter.options(name="there", lifetime="detached", scheduling_strategy=there).remote()
Counter.options(name="must", lifetime="detached", resources={{"disk": 1}}).remote()
group = zmesh.util.placement_group([{{"CPU": 1}}], name="g", lifetime="detached")
"""
    programs.run(three[1], code)
    zmesh.init(three[0].name)
    actors = [zmesh.get_actor(name) for name in ("here", "there", "must")]
    where = zmesh.get([actor.where.remote() for actor in actors], timeout=60)
    assert where == [three[1].id, three[2].id, three[2].id], "the last actor needs a resource that only that node has"
    assert list_named_actors() == ["here", "must", "there"]
    assert get_placement_group("g").wait(60)
    with pytest.raises(ConfigError, match="named 'g' already"):
        placement_group([{"CPU": 1}], name="g")
    zmesh.util.remove_placement_group(get_placement_group("g"))
    assert placement_group([{"CPU": 1}], name="g").wait(60)
    while actors:
        zmesh.kill(actors.pop())
    zmesh.shutdown()
    until(lambda: all(is_idle(host, supervisors=1) for host in three))


@pytest.mark.slow
def test_a_detached_actor_survives_the_death_of_other_nodes_but_not_its_own(
    three: list[lifecycle.RunningNode], programs: Programs
) -> None:
    code = f"""
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
Counter.options(name="here", lifetime="detached", num_cpus=0).remote(1)
there = NodeAffinitySchedulingStrategy({three[2].id!r}, soft=True)
Counter.options(name="moves", lifetime="detached", num_cpus=0, scheduling_strategy=there, max_restarts=1,
    max_task_retries=-1).remote(5)
"""
    programs.run(three[1], code)
    zmesh.init(three[0].name)
    here, moves = zmesh.get_actor("here"), zmesh.get_actor("moves")
    assert zmesh.get([here.add.remote(), moves.where.remote()], timeout=60) == [2, three[2].id]
    os.kill(three[2].pid, signal.SIGKILL)
    assert zmesh.get(here.add.remote(), timeout=60) == 3
    assert zmesh.get(moves.add.remote(), timeout=60) == 6, "restarted"
    os.kill(three[1].pid, signal.SIGKILL)
    with pytest.raises(ActorDiedError, match="gone"):
        zmesh.get(here.add.remote(), timeout=60)
    until(lambda: "here" not in list_named_actors())


REMOTE_ARGUMENT = """
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
there = NodeAffinitySchedulingStrategy({there!r}, soft=False)
@zmesh.remote(scheduling_strategy=there)
def far(nbytes):
    return numpy.ones(nbytes // 8)
@zmesh.remote
class Total:
    def __init__(self, values):
        self.total = float(values.sum())
    def add(self):
        return self.total
    def pid(self):
        return os.getpid()
ref = far.remote({nbytes})
zmesh.wait([ref], fetch_local=False)
"""


@pytest.mark.slow
def test_a_restart_works_after_the_node_that_stored_an_argument_has_died(nodes: Nodes, programs: Programs) -> None:
    home, other = nodes.start(num_cpus=2), nodes.start()
    nodes.await_members(home, 2)
    create = "Total.options(name='kept', lifetime='detached', max_restarts=-1, max_task_retries=-1).remote(ref)"
    programs.run(home, REMOTE_ARGUMENT.format(there=other.id, nbytes=8_000_000) + create)
    os.kill(other.pid, signal.SIGKILL)
    nodes.await_members(home, 1)
    zmesh.init(home.name)
    kept = zmesh.get_actor("kept")
    assert zmesh.get(kept.add.remote(), timeout=60) == 1_000_000.0
    os.kill(zmesh.get(kept.pid.remote()), signal.SIGKILL)
    assert zmesh.get(kept.add.remote(), timeout=60) == 1_000_000.0, "restarted from the local copy"


@pytest.mark.slow
def test_creation_fails_immediately_if_an_argument_does_not_fit_in_the_store(nodes: Nodes, programs: Programs) -> None:
    home, other = nodes.start(num_cpus=2, store_bytes=1 << 24, spill_bytes_max=0), nodes.start()
    nodes.await_members(home, 2)
    create = """
try:
    Total.options(name="kept", lifetime="detached").remote(ref)
except zmesh.exceptions.StoreFullError as error:
    print(error)
"""
    output = programs.run(home, REMOTE_ARGUMENT.format(there=other.id, nbytes=40_000_000) + create)
    assert "the detached actor 'kept' cannot be created: " in output


@pytest.mark.slow
def test_a_detached_actor_outlives_the_remote_client_that_created_it(
    three: list[lifecycle.RunningNode], programs: Programs
) -> None:
    code = f"""
zmesh.shutdown()
zmesh.init({three[2].address!r})
kept = Counter.options(name="kept", lifetime="detached").remote(3, inside=[zmesh.put(numpy.ones(200_000))])
print(zmesh.get(kept.add.remote()))
"""
    assert programs.run(three[0], code) == "4"
    zmesh.init(three[0].name)
    kept = zmesh.get_actor("kept")
    assert zmesh.get([kept.where.remote(), kept.add.remote()], timeout=60) == [three[2].id, 5]
    assert zmesh.get(kept.read.remote(), timeout=60) == 200_000.0
    zmesh.kill(kept)
    del kept
    zmesh.shutdown()
    until(lambda: all(is_idle(host) for host in three))
