"""What frameworks such as vLLM and verl ask of Ray beyond its documented API."""

import os
import zipfile

import pytest

from tests.as_ray.programs import run_as_ray

pytestmark = pytest.mark.slow


def test_they_inspect_actors_nodes_and_groups(tmp_path):
    program = """
        import json, time, ray
        from ray.util import state

        class Plain:
            def ping(self):
                return True

        ray.init(num_cpus=3)
        node, cls = ray.get_runtime_context().get_node_id(), ray.remote(Plain)
        assert cls.__ray_actor_class__ is Plain and cls.ping is Plain.ping
        assert "ping" in {name: getattr(cls, name) for name in dir(cls)}
        group = ray.util.placement_group([{"CPU": 1, "node:__internal_head__": 0.01}])
        actor = cls.options(allow_out_of_order_execution=True, enable_tensor_transport=False).remote()
        ray.get(object_refs=ray.wait(ray_waitables=[group.ready(), actor.ping.remote()], num_returns=2)[0])
        assert ray.state.total_resources_per_node()[node]["CPU"] == 3
        assert ray.state.available_resources_per_node()[node]["CPU"] <= 2
        assert ray.state.state.placement_group_table(group.id)["bundles_to_node_id"] == {0: node}
        assert state.get_placement_group(group.id.hex()).state == "CREATED"
        assert [(row.state, row.is_head_node) for row in state.list_nodes(detail=True, timeout=5)] == [("ALIVE", True)]
        (row,) = state.list_actors(filters=[("node_id", "=", node)], address=ray.get_runtime_context().gcs_address)
        assert (row.state, row["node"], row.class_name) == ("ALIVE", node, "Plain")
        assert state.list_actors(filters=[("state", "!=", "ALIVE")]) == [] and state.get_actor("00") is None
        pending = ray.remote(num_cpus=3)(time.time).remote()
        (task,) = state.list_tasks(filters=[("state", "=", "PENDING_NODE_ASSIGNMENT")])
        assert state.get_task(pending.task_id().hex()).state == task.state == "PENDING_NODE_ASSIGNMENT"
        assert state.list_workers(filters=[("is_alive", "=", True)]) and state.list_jobs()[0].status == "RUNNING"
        large = ray.put(bytes(10**6))
        assert large.hex() in ray.scripts.scripts.memory_summary()
        location = ray.experimental.get_object_locations([large, pending])[large]
        assert location["node_ids"] == [node] and location["object_size"] >= 10**6
        assert ray.state.actors(row.actor_id)["Pid"] == row.pid
        ray.kill(actor)
        while ray.experimental.state.api.get_actor(row.actor_id).state != "DEAD":
            time.sleep(0.05)
        assert ray.get(list(ray.get(ray.remote(lambda: (yield 5)).remote()))) == [5]
        ray.timeline("trace.json")
        assert isinstance(json.load(open("trace.json")), list)
    """
    run_as_ray(tmp_path, program)


def test_a_subprocess_finds_the_private_node_and_uses_a_pickled_handle(tmp_path):
    program = """
        import pickle, subprocess, sys, pytest, ray, zmesh.stored

        CHILD = "import pickle, ray, sys; ray.init(sys.argv[1]); "
        CHILD += "print(ray.get(pickle.load(sys.stdin.buffer).get.remote(1)))"

        @ray.remote(runtime_env={"env_vars": {"PYTHONPATH": "/nowhere"}})
        def ask(address):
            address = address or ray._private.worker.global_worker.gcs_client.address
            return subprocess.check_output([sys.executable, "-c", CHILD, address], input=pickled)

        address = ray.init(num_cpus=1).address_info["gcs_address"]
        pickled = pickle.dumps(ray.remote(num_cpus=0)(dict).remote({1: 7}))
        print(*map(int, ray.get([ask.remote(one) for one in (address, None, "auto")])))

        with pytest.raises(ray.exceptions.SerializationError, match="actor handle"):
            ray.get(ray.remote(memo="cache")(lambda actor: 1).remote(pickle.loads(pickled)))
        with pytest.raises(ray.exceptions.LocalProtocolError):
            zmesh.stored.dumps(ray.put(1))
    """
    assert run_as_ray(tmp_path, program).stdout == "7 7 7\n"


@pytest.mark.parametrize(
    ("semantics", "of_node", "expected"),
    [(True, "", [1, 2, 1, 2, 0]), (True, "true", [2, 2, 1, 2, 2]), (False, "1", [1, 1, 1, 0, 0])],
)
def test_they_can_keep_all_gpus_visible(tmp_path, semantics, of_node, expected):
    noset = "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES"
    program = f"""
        import os, ray

        def hook():
            os.environ["IN_HOOK"] = os.environ["CUDA_VISIBLE_DEVICES"]

        def count(num_gpus, **variables):
            look = lambda: (os.environ["CUDA_VISIBLE_DEVICES"], os.environ["IN_HOOK"], ray.get_gpu_ids())
            task = ray.remote(num_gpus=num_gpus, runtime_env=dict(env_vars=variables, worker_process_setup_hook=hook))
            visible, in_hook, reserved = ray.get(task(look).remote())
            assert visible == in_hook and len(reserved) == num_gpus and set(reserved) <= set([4, 6])
            return len(visible.replace(",", ""))

        ray.init(num_cpus=1, num_gpus=2, ray_semantics={semantics})
        with_gpu = [count(1), count(1, {noset}="1"), count(1, {noset}="0")]
        print([*with_gpu, count(0), count(0, RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO="1")])
    """
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "4,6", noset: of_node}
    assert run_as_ray(tmp_path, program, env=env).stdout == f"{expected}\n"


def test_a_ray_in_the_runtime_environment_stays_hidden(tmp_path):
    with zipfile.ZipFile(tmp_path / "ray-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("ray/__init__.py", "__version__ = '1'")
        wheel.writestr("ray-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: ray\nVersion: 1\n")
        wheel.writestr("ray-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("ray-1.dist-info/RECORD", "")
    program = """
        import importlib.metadata, os, ray

        def versions():
            return importlib.import_module("ray").__version__, importlib.metadata.version("ray")

        wheel = os.path.abspath("ray-1-py3-none-any.whl")
        ray.init(num_cpus=1)
        for environment in ({"pip": ["--no-index", wheel]}, {"env_vars": {"PYTHONPATH": wheel}}):
            for step in "12":
                os.environ["STEP"] = step  # the worker takes over the program's import path again
                assert ray.get(ray.remote(runtime_env=environment)(versions).remote()) == versions()
    """
    run_as_ray(tmp_path, program)


def test_failed_tasks_have_rays_error_types_and_states(tmp_path):
    program = """
        import os, time, ray
        from ray.util import state

        ray.init(num_cpus=2)
        task = lambda name, function: ray.remote(name=name, max_retries=0)(function)
        ray.wait([task("raises", lambda: 1 / 0).remote(), task("exits", lambda: os._exit(1)).remote()], num_returns=2)
        sleeping = task("sleeps", lambda: time.sleep(1000)).remote()
        waiting = task("waits", lambda value: value).remote(sleeping)

        def names(key, value):
            while not (rows := state.list_tasks(filters=[(key, "=", value), ("name", "!=", "waits")])):
                time.sleep(0.05)
            return {row.name for row in rows}

        assert names("error_type", "TASK_EXECUTION_EXCEPTION") == names("error_type", "ZeroDivisionError") == {"raises"}
        assert names("error_type", "WORKER_DIED") == {"exits"} and names("state", "RUNNING") == {"sleeps"}
        assert state.summarize_tasks()["cluster"]["summary"]["waits"]["state_counts"] == {"PENDING_ARGS_AVAIL": 1}
        ray.cancel(sleeping)
        assert names("error_type", "TASK_CANCELLED") == names("state", "CANCELLED") == {"sleeps"}
        assert names("state", "FAILED") == {"raises", "exits", "sleeps"}
    """
    run_as_ray(tmp_path, program)


def test_tasks_are_not_attributed_to_a_later_actor_in_their_worker(tmp_path):
    program = """
        import os, ray
        from ray.util import state

        ray.init(num_cpus=1)
        pid = ray.get(ray.remote(name="task")(lambda: os.getpid()).remote())
        actor = ray.remote(type("Actor", (), {"pid": lambda self: os.getpid()})).remote()
        assert ray.get(actor.pid.remote()) == pid
        types = {row.name: row.type for row in state.list_tasks()}
        assert (types["task"], types["Actor.pid"]) == ("NORMAL_TASK", "ACTOR_TASK")
    """
    run_as_ray(tmp_path, program)
