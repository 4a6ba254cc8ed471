"""With `init(ray_semantics=True)`, Ray's behaviour applies where zmesh differs on purpose."""

import asyncio
import os
import textwrap
import time

import pytest

import zmesh
from tests.as_ray.programs import run_as_ray
from tests.ports import free_ports
from tests.until import HANGS_S, until
from zmesh import lifecycle, train
from zmesh.exceptions import TaskCancelledError, TaskUnschedulableError, WorkerDiedError
from zmesh.util.multiprocessing import Pool
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy
from zmesh.util.state import list_objects

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def first_node():
    node = lifecycle.start("semantics", {"num_cpus": 2, "port": free_ports()})
    try:
        with zmesh.init("semantics", ray_semantics=True):
            yield node
    finally:
        lifecycle.stop("semantics")


def wait_for_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)
    return "done"


def test_a_cancelled_await_leaves_the_task_running_also_in_a_worker(tmp_path):
    def give_up(path):
        async def main():
            ref = zmesh.remote(wait_for_file).remote(path)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(ref, 0.05)
            path.touch()
            return await ref

        return asyncio.run(main())

    assert give_up(tmp_path / "driver") == "done"
    assert zmesh.get(zmesh.remote(give_up).remote(tmp_path / "worker")) == "done"


@pytest.mark.expects_warnings("connect.pending_group", "connect.pending_task")
def test_unschedulable_work_is_explained_and_waits_for_a_node(first_node, caplog):
    rare = zmesh.remote(resources={"rare": 1}, num_cpus=0)
    task = rare(lambda: "task")
    group = zmesh.util.placement_group([{"rare": 1}])
    in_group = task.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group))
    actor = rare(dict).remote(a="actor")
    refs = [task.remote(), task.remote(), in_group.remote(), actor.get.remote("a"), group.ready()]
    assert until(lambda: "until a suitable node joins" in caplog.text and "until more nodes join" in caplog.text)
    assert "rare" in caplog.text
    refs.append(task.remote())
    assert zmesh.wait(refs, timeout=1.5)[0] == []
    cancelled = task.remote()
    zmesh.cancel(cancelled)
    with pytest.raises(TaskCancelledError):
        zmesh.get(cancelled, timeout=HANGS_S)
    host, _, port = first_node.address.rpartition(":")
    lifecycle.start(
        "joiner", {"num_cpus": 1, "port": free_ports(), "resources": {"rare": 3}, "join": [(host, int(port))]}
    )
    try:
        assert zmesh.get(refs, timeout=HANGS_S)[:4] == ["task", "task", "task", "actor"]
    finally:
        zmesh.util.remove_placement_group(group)
        lifecycle.stop("joiner")


def test_a_task_that_is_bound_to_an_unsuitable_node_still_fails(first_node):
    strategy = NodeAffinitySchedulingStrategy(first_node.id, soft=False)
    with pytest.raises(TaskUnschedulableError):
        zmesh.get(zmesh.remote(num_cpus=99, scheduling_strategy=strategy)(abs).remote(1), timeout=HANGS_S)


def test_completed_is_a_ref(tmp_path):
    @zmesh.remote(max_retries=0)
    def stream(end):
        yield 1
        wait_for_file(tmp_path / "go")
        end()

    items = stream.remote(lambda: None)
    completed = items.completed()
    assert zmesh.wait([completed], timeout=0.1)[0] == []
    (tmp_path / "go").touch()
    assert zmesh.get(completed, timeout=HANGS_S) is None
    assert not items.is_finished()
    assert [zmesh.get(ref) for ref in items] == [1]
    assert items.is_finished()
    assert zmesh.get(items.completed(), timeout=HANGS_S) is None
    crashing = stream.remote(lambda: os._exit(1))
    with pytest.raises(WorkerDiedError):
        zmesh.get(crashing.completed(), timeout=HANGS_S)


def test_a_finished_training_run_resumes_from_its_last_checkpoint(tmp_path):
    def loop():
        checkpoint, runs = train.get_checkpoint(), 1
        if checkpoint is not None:
            with checkpoint.as_directory() as folder:
                runs += len(os.listdir(folder))
        state = tmp_path / "state"
        state.mkdir(exist_ok=True)
        (state / str(runs)).touch()
        train.report({"runs": runs}, checkpoint=train.Checkpoint.from_directory(state))

    config = train.RunConfig(name="run", storage_path=tmp_path)
    assert [train.DataParallelTrainer(loop, run_config=config).fit().metrics["runs"] for _ in range(2)] == [1, 2]


def test_one_rank_can_list_the_retained_checkpoints(tmp_path):
    def loop():
        from zmesh.as_ray._checkpoints import get_all_reported_checkpoints

        is_first = train.get_context().get_world_rank() == 0
        for step in range(3):
            train.report({"step": step}, checkpoint=train.Checkpoint.from_dict({"n": step}) if is_first else None)
        found = get_all_reported_checkpoints() if is_first else []
        train.report({"found": [(one.metrics["step"], one.checkpoint.to_dict()["n"]) for one in found]})

    config = train.RunConfig(storage_path=tmp_path, checkpoint_config=train.CheckpointConfig(num_to_keep=2))
    trainer = train.DataParallelTrainer(loop, scaling_config=train.ScalingConfig(num_workers=2), run_config=config)
    assert list(map(tuple, trainer.fit().metrics["found"])) == [(1, 1), (2, 2)]


def test_a_checkpoint_may_be_empty_but_must_exist(tmp_path):
    (tmp_path / "empty").mkdir()
    for hand_over in (train.Checkpoint.shared, lambda checkpoint: checkpoint.lent(str(tmp_path / "lent"))):
        copy = hand_over(train.Checkpoint(tmp_path / "empty"))
        assert os.listdir(copy.path) == []
        with pytest.raises(FileNotFoundError):
            hand_over(train.Checkpoint(tmp_path / "missing"))


def test_the_stand_in_only_sets_the_default(tmp_path):
    program = """
        import ray

        @ray.remote
        def stream():
            yield 1

        for settings in ({}, {"ray_semantics": False}, {"local_mode": True}):
            with ray.init(num_cpus=1, **settings):
                print(ray.get(ray.remote(lambda: type(stream.remote().completed()).__name__).remote()))
        try:
            ray.init(ray_semantics="yes")
        except ValueError as error:
            print(str(error).split()[0])
    """
    assert run_as_ray(tmp_path, program).stdout.split() == ["ObjectRef", "bool", "ObjectRef", "ray_semantics"]


MODULE = """
import ray
from ray import serve

CONFIG, MODEL = {"rate": 1}, None

@ray.remote
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count, CONFIG["rate"], MODEL

counter = Counter.remote()

@ray.remote
def work():
    return ray.get(counter.add.remote())[0], CONFIG["rate"], MODEL

@serve.deployment
def rate():
    return CONFIG["rate"]
"""


def test_remote_definitions_of_a_module_get_the_drivers_globals(tmp_path):
    (tmp_path / "library.py").write_text(MODULE)
    source = """
        import library, ray
        library.CONFIG["rate"], library.MODEL = 5, [7]
        assert [ray.get(library.work.remote()) for _ in range(2)] == [(1, 5, [7]), (2, 5, [7])]
        assert ray.get(library.counter.add.remote())[0] == 3
        assert ray.get(library.Counter.remote().add.remote()) == (1, 5, [7])
        ray.serve.start(http_options={"port": 0})
        assert ray.serve.run(library.rate.bind()).remote().result() == 5
    """
    run_as_ray(tmp_path, source)


def test_an_actor_of_a_module_may_use_globals_that_cannot_be_pickled(tmp_path):
    library = """
        import ray, threading

        lock = threading.Lock()

        @ray.remote
        class Guard:
            def is_locked(self):
                return lock.locked()
    """
    (tmp_path / "library.py").write_text(textwrap.dedent(library))
    run_as_ray(tmp_path, "import library, ray; assert ray.get(library.Guard.remote().is_locked.remote()) is False")


def test_a_generator_runs_to_its_end_without_a_reader(tmp_path):
    class Counter:
        count = 0

        def items(self):
            for self.count in range(1, 21):
                time.sleep(0.005)
                yield bytes(300_000)

        def get(self):
            return self.count

    for use in (lambda stream: None, next, lambda stream: zmesh.get(stream.completed())):
        counter = zmesh.remote(num_cpus=0)(Counter).remote()
        use(counter.items.remote())
        assert zmesh.get(counter.get.remote()) == 20
    assert until(lambda: not [one for one in list_objects() if one["size"] >= 300_000])


def test_synchronous_methods_of_a_replica_run_one_at_a_time(tmp_path):
    source = """
        import time
        from ray import serve

        @serve.deployment
        class Counter:
            count = 0

            def __call__(self):
                count = self.count
                time.sleep(0.02)
                self.count = count + 1
                return self.count

        serve.start(http_options={"port": 0})
        handle = serve.run(Counter.bind())
        assert sorted(one.result() for one in [handle.remote() for _ in range(10)]) == list(range(1, 11))
    """
    run_as_ray(tmp_path, source)


def test_ray_address_selects_the_node_and_a_job_keeps_the_stand_in(tmp_path, first_node):
    source = f"""
        import sys, time, ray
        from ray.job_submission import JobSubmissionClient
        ray.init()
        assert {zmesh.get_runtime_context().get_node_id()!r} == ray.get_runtime_context().get_node_id()
        client = JobSubmissionClient()
        environment = {{"env_vars": {{"PYTHONPATH": "."}}}}
        job = client.submit_job(entrypoint=sys.executable + " -c 'import ray; ray.put'", runtime_env=environment)
        while not client.get_job_status(job).is_terminal():
            time.sleep(0.05)
        assert client.get_job_status(job) == "SUCCEEDED", client.get_job_logs(job)
    """
    run_as_ray(tmp_path, source, env=os.environ | {"RAY_ADDRESS": "semantics"})


def test_star_imports_a_float_store_size_and_the_cause_of_an_error(tmp_path):
    source = """
        import pytest, ray
        from ray.exceptions import *
        from ray.util.scheduling_strategies import *
        ray.init("local", object_store_memory=2e8)
        with pytest.raises(RayTaskError) as caught:
            ray.get(ray.remote(lambda: 1 / 0).remote())
        assert isinstance(caught.value.as_instanceof_cause(), ZeroDivisionError)
        assert NodeAffinitySchedulingStrategy
    """
    run_as_ray(tmp_path, source)


def test_a_pool_copies_its_arguments_at_once():
    with Pool(1) as pool:
        argument, results = {}, []
        for number in range(8):
            argument["number"] = number
            results.append(pool.apply_async(lambda given: given["number"], (argument,)))
        assert [one.get() for one in results] == list(range(8))


def test_variables_are_expanded_in_env_vars():
    variables = {"PATH": "/opt/tool:${PATH}", "OTHER": "${ZMESH_NOT_SET}$HOME"}
    read = zmesh.remote(runtime_env={"env_vars": variables})(lambda: [os.environ[name] for name in variables])
    assert zmesh.get(read.remote()) == [f"/opt/tool:{os.environ['PATH']}", "$HOME"]
