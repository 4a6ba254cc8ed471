"""Graphs, test clusters, and the options and keys of `runtime_env` that programs for Ray use."""

import asyncio
import os

import pytest

import zmesh
from tests.as_ray.programs import run_as_ray
from tests.until import HANGS_S, until
from zmesh._options import environments
from zmesh.cluster_utils import Cluster
from zmesh.dag import InputNode, MultiOutputNode
from zmesh.exceptions import ConfigError, RuntimeEnvError, TaskUnschedulableError
from zmesh.job_submission import JobSubmissionClient
from zmesh.runtime_env import RuntimeEnv

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def cluster():
    cluster = Cluster(initialize_head=True, connect=True, head_node_args={"num_cpus": 2}, shutdown_at_exit=False)
    yield cluster
    cluster.shutdown()


@zmesh.remote
def add(a, b):
    return a + b


@zmesh.remote
def node_id():
    return zmesh.get_runtime_context().get_node_id()


@zmesh.remote(num_cpus=0)
class Counter:
    def __init__(self, count=0):
        self.count = count

    def add(self, n):
        self.count += n
        return self.count


def test_a_graph_runs_each_node_once():
    counter = Counter.remote()
    with InputNode() as number:
        shared = counter.add.bind(number)
        nested = zmesh.remote(lambda refs: sum(zmesh.get(refs["all"]))).bind({"all": [shared, shared]})
        graph = MultiOutputNode([add.bind(shared, b=shared), nested])
    assert zmesh.get(graph.execute(3)) == [6, 6]
    assert zmesh.get(graph.execute(1)) == [8, 8]


def test_a_bound_actor_is_new_in_each_execution_and_gets_its_calls_in_order():
    counter = Counter.bind(add.bind(1, 2))
    counter.add.bind(10)
    last = counter.add.bind(100)
    assert zmesh.get([last.execute(), last.execute()]) == [113, 113]
    with pytest.raises(AttributeError, match="no method 'missing'"):
        counter.missing.bind()


def test_parts_of_the_input_are_selected():
    with InputNode() as given:
        assert zmesh.get(add.bind(given[0], given.extra).execute(1, extra=2)) == 3
        assert zmesh.get(add.bind(given["a"], given["b"]).execute({"a": 1, "b": 4})) == 5
        with pytest.raises(TypeError, match="one positional argument"):
            add.bind(given, 1).execute()


def test_a_chain_may_be_longer_than_the_stack():
    graph = 0
    for _ in range(1100):
        graph = add.bind(graph, 1)
    assert zmesh.get(graph.execute()) == 1100
    assert graph.experimental_compile().execute().get() == 1100


def test_a_compiled_graph_calls_an_actor_in_the_order_of_binding():
    counter = Counter.remote(0)
    with InputNode() as given:
        first, second = counter.add.bind(given[0]), counter.add.bind(10)
    graph = MultiOutputNode([second, first]).experimental_compile(enable_asyncio=True)

    async def run():
        return await asyncio.gather(*await graph.execute_async(100))

    assert zmesh.get(graph.execute(1)) == [11, 1]
    assert asyncio.run(run()) == [121, 111]
    assert "0 InputAttributeNode -> 1 add" in graph.visualize(format="ascii")
    graph.teardown(kill_actors=True)
    with pytest.raises(ConfigError, match="torn down"):
        graph.execute(1)
    with pytest.raises(zmesh.exceptions.ActorDiedError):
        zmesh.get(counter.add.remote(1))


def test_a_compiled_graph_serializes_a_shared_input_once():
    pickled = []

    class Seven:
        def __reduce__(self):
            pickled.append(self)
            return int, (7,)

    given = InputNode()
    calls = [add.bind(given, number) for number in range(3)]
    graph = MultiOutputNode(calls).experimental_compile()
    assert zmesh.get(graph.execute(Seven())) == zmesh.get(graph.execute(zmesh.put(7))) == [7, 8, 9]
    assert len(pickled) == 1
    with pytest.raises(zmesh.exceptions.SerializationError, match=r"args\[0\]"):
        graph.execute(number for number in ())
    nested = MultiOutputNode([*calls, add.bind([given], [0])]).experimental_compile()
    assert zmesh.get(nested.execute(Seven())) == [7, 8, 9, [7, 0]]


def test_the_results_of_a_bound_method_can_be_unpacked():
    @zmesh.remote
    class Divider:
        @zmesh.method(num_returns=2)
        def divide(self, number):
            return divmod(number, 5)

    call = Divider.remote().divide.bind(InputNode())
    quotient, remainder = call
    graph = MultiOutputNode([remainder, add.bind(quotient, 10)])
    assert zmesh.get(graph.execute(17)) == zmesh.get(graph.experimental_compile().execute(17)) == [2, 13]
    assert zmesh.get(call.execute(17)) == [3, 2]
    with pytest.raises(TypeError, match="num_returns"):
        list(Counter.remote().add.bind(1))


def test_nodes_are_added_and_removed(cluster):
    node = cluster.add_node(resources={"special": 1})
    assert zmesh.get(node_id.options(resources={"special": 1}).remote(), timeout=HANGS_S) == node.node_id
    cluster.remove_node(node)
    cluster.wait_for_nodes(HANGS_S)
    assert [one["NodeID"] for one in zmesh.nodes() if one["Alive"]] == [cluster.head_node.node_id]


def test_an_address_selects_a_node(cluster):
    here = {f"node:{zmesh.util.get_node_ip_address()}": 0.01}
    assert zmesh.get(node_id.options(resources=here).remote()) == cluster.head_node.node_id
    assert zmesh.get(Counter.options(resources=here).remote().add.remote(1)) == 1
    group = zmesh.util.placement_group([{"CPU": 1} | here])
    for resources in ({}, here):
        ref = node_id.options(placement_group=group, resources=resources).remote()
        assert zmesh.get(ref, timeout=HANGS_S) == cluster.head_node.node_id
    zmesh.util.remove_placement_group(group)
    with pytest.raises(TaskUnschedulableError, match=r"no node has the resource 'node:192\.0\.2\.1'"):
        node_id.options(resources={"node:192.0.2.1": 0.01}).remote()
    assert not here.keys() & zmesh.cluster_resources().keys()


def test_the_older_options_select_a_placement_group():
    group = zmesh.util.placement_group([{"CPU": 1}])
    options = {"placement_group": group, "placement_group_bundle_index": 0, "enable_task_events": False}
    current = zmesh.remote(**options)(zmesh.util.get_current_placement_group)
    assert zmesh.get(current.remote()) == group
    assert zmesh.get(current.options(placement_group=None).remote()) is None
    actor = Counter.options(**options).remote()
    assert zmesh.get(actor.__ray_call__.remote(lambda _: zmesh.util.get_current_placement_group())) == group
    zmesh.util.remove_placement_group(group)


@pytest.mark.expects_warnings("runtime_env.ignored_option")
def test_the_setup_hook_runs_once_in_each_worker_before_its_tasks():
    def hook():
        os.environ["CALLS"] = os.environ.get("CALLS", "") + os.environ["MARK"]

    calls = zmesh.remote(lambda: os.environ["CALLS"])
    environment = RuntimeEnv(worker_process_setup_hook=hook, env_vars={"MARK": "x"}, config={"eager_install": True})
    assert [zmesh.get(calls.options(runtime_env=environment).remote()) for _ in range(3)] == ["x"] * 3
    with pytest.raises(RuntimeEnvError, match=r"worker_process_setup_hook failed.*no_such_module"):
        zmesh.get(calls.options(runtime_env={"worker_process_setup_hook": "no_such_module.setup"}).remote())


def test_excluded_files_are_not_sent(tmp_path):
    tree = tmp_path / "tree"
    for name in ("a.txt", "big.bin", "keep.bin", "data/rows", "sub/data/rows", "sub/other.bin"):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).touch()
    (tree / "link").symlink_to("big.bin")
    (tree / ".gitignore").write_text("!big.bin\n.gitignore\n")
    program = """
        import glob, ray

        ray.init(num_cpus=1, runtime_env={"working_dir": "tree", "excludes": ["*.bin", "!keep.bin", "/data/"]})
        print(*sorted(ray.get(ray.remote(lambda: glob.glob("**", recursive=True)).remote())))
    """
    assert run_as_ray(tmp_path, program).stdout.split() == ["a.txt", "keep.bin", "sub", "sub/data", "sub/data/rows"]


def test_excluded_files_are_not_sent_with_a_job(tmp_path):
    for name in ("a.txt", "big.bin"):
        (tmp_path / name).touch()
    client = JobSubmissionClient()
    job = client.submit_job(entrypoint="ls", runtime_env={"working_dir": str(tmp_path), "excludes": ["*.bin"]})
    assert until(lambda: client.get_job_status(job).is_terminal())
    assert client.get_job_logs(job) == "a.txt\n"


def test_what_rays_cloudpickle_has_pickled_stays_alive(tmp_path):
    program = """
        import gc, ray
        from ray import cloudpickle

        def read(pickled):
            actor, small, large = cloudpickle.loads(pickled)
            return ray.get(actor.get.remote("a")), ray.get(small), len(ray.get(large))

        ray.init(num_cpus=1)
        pickled = cloudpickle.dumps([ray.remote(dict).remote(a=1), ray.remote(abs).remote(-2), ray.put(bytes(10**6))])
        gc.collect()
        for _ in range(2):
            print(*ray.get(ray.remote(read).remote(pickled)), *read(pickled))
    """
    assert run_as_ray(tmp_path, program).stdout.split() == ["1", "2", "1000000"] * 4


def test_uv_names_packages_as_pip_does():
    assert environments.check({"uv": ["a"]}) == environments.check({"uv": {"packages": ["a"]}}) == {"pip": ["a"]}
    with pytest.raises(ConfigError, match="both pip and uv"):
        RuntimeEnv(uv=["a"], pip=["b"])


def test_a_ref_becomes_an_asyncio_future():
    async def main():
        return await add.remote(1, 2).as_future()

    assert asyncio.run(main()) == 3
