"""The effects of options that need real processes, and that the tests of their features leave out."""

import asyncio
import json
import logging
import os
import re
import ssl
import subprocess
import sys
import threading
import time
from unittest import mock

import pytest

import zmesh
from tests.options.effects import each_matters
from tests.until import until
from zmesh import data, keys, lifecycle, serve, train, tune
from zmesh._runtime.host import processes, rundir
from zmesh.cluster_utils import Cluster
from zmesh.dag import InputNode
from zmesh.data._engine.execution import workers
from zmesh.exceptions import ConfigError, PlacementGroupUnschedulableError
from zmesh.job_submission import JobSubmissionClient
from zmesh.serve import schema
from zmesh.util import ActorPool, state
from zmesh.util.barrier import Barrier
from zmesh.util.multiprocessing import Pool
from zmesh.util.queue import Full, Queue
from zmesh.util.scheduling_strategies import NodeLabelSchedulingStrategy
from zmesh.util.semaphore import Semaphore
from zmesh.watch.metrics import exposition

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def cluster():
    nodes = Cluster(shutdown_at_exit=False)
    try:
        nodes.add_node(num_cpus=4, num_gpus=1, resources={"one": 1})
        nodes.connect()
        yield nodes
    finally:
        nodes.shutdown()


def test_a_second_node(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "wait_for_nodes", pytest.fail)
        node = cluster.add_node(wait=False, labels={"zone": "b"}, object_store_memory=99 << 20)
    cluster.wait_for_nodes()
    assert lifecycle.status(node.name)["store"]["capacity"] == 99 << 20
    there = NodeLabelSchedulingStrategy(soft={"zone": "b"})
    where = zmesh.remote(lambda: zmesh.get_runtime_context().get_node_id()).options(scheduling_strategy=there)
    assert zmesh.get(where.remote()) == node.node_id
    each_matters(lambda **o: len(state.list_nodes(**o)), limit=1, filters=[("node", "=", node.node_id)])
    assert all(node.name in description for description, _ in lifecycle.stacks(name=node.name))
    with mock.patch.object(rundir, "find", wraps=rundir.find) as find:
        lifecycle.check_host(name=node.name)
    find.assert_any_call(node.name)
    with monkeypatch.context() as patch:
        told = []

        def stop_node(record, timeout_s, now, on_progress):
            on_progress(f"now={now}")
            return real(record, timeout_s, now=now, on_progress=on_progress)

        real = processes.stop_node
        patch.setattr(processes, "stop_node", stop_node)
        lifecycle.stop(node.name, now=True, tell=told.append)
    assert told[0].endswith("now=True")
    cluster.remove_node(node)
    cluster.wait_for_nodes()


def test_keys(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    text, other = keys.export(make=True), str(tmp_path / "other")
    assert keys.path(key_file=other) == keys.create(other).path == other
    keys.import_text(text, other, force=True)
    assert keys.export(other) == text
    assert other in str(lifecycle.check_host(key_file=other))


def test_the_memory_of_a_private_node():
    def program():
        with zmesh.init("local", num_cpus=1, memory=2**30, logging_level="CRITICAL"):
            assert logging.getLogger("zmesh").level == logging.CRITICAL
            assert zmesh.cluster_resources()["memory"] == 2**30

    code = "import pickle, sys; pickle.load(sys.stdin.buffer)()"
    subprocess.run([sys.executable, "-c", code], input=zmesh.cloudpickle.dumps(program), check=True)


def test_jobs(cluster, monkeypatch):
    client, before = JobSubmissionClient(address=cluster.address), zmesh.cluster_resources()
    job = client.submit_job(
        entrypoint="sleep 600",
        metadata={"a": "b"},
        entrypoint_num_cpus=2,
        entrypoint_num_gpus=1,
        entrypoint_memory=2**28,
        entrypoint_resources={"one": 1},
        restarts=3,
    )
    reserved = {"CPU": 2, "GPU": 1, "memory": 2**28, "one": 1}
    until(lambda: {name: before[name] - zmesh.available_resources().get(name, 0) for name in reserved} == reserved)
    assert client.get_job_info(job).metadata == {"a": "b"}
    assert client._jobs.find(job).order.restarts == 3  # tests/jobs shows what this does
    client.stop_job(job)


def test_synchronization_and_the_state_api(tmp_path):
    queue, semaphore = Queue(1, actor_options={"name": "q"}), Semaphore(actor_options={"name": "s"})
    barrier = Barrier(1, actor_options={"name": "b"})
    queue.put(1), semaphore.acquire(), barrier.wait()
    assert {"q", "s", "b"} <= set(zmesh.util.list_named_actors())
    with pytest.raises(Full):
        asyncio.run(queue.put_async(2, timeout=0.01))
    assert not asyncio.run(semaphore.acquire_async(timeout=0.01))
    pool = ActorPool([queue.actor])
    pool.submit(lambda actor, value: actor.put.remote(value, None), 2)
    with pytest.raises(TimeoutError):
        pool.get_next_unordered(timeout=0.01, ignore_if_timedout=True)
    assert not pool.has_next()

    groups = [zmesh.util.placement_group([{"CPU": 0.1}], name=name) for name in "ab"]
    zmesh.wait([zmesh.remote(chr).remote("x"), zmesh.remote(abs).remote("x")], num_returns=2)
    until(lambda: len(state.list_tasks(limit=1)) == 1 < len(state.list_tasks()))
    until(lambda: len(state.list_failures(limit=1)) == 1 < len(state.list_failures()))
    actors = [zmesh.remote(num_cpus=0)(type("Idle", (), {})).remote() for _ in range(2)]
    until(lambda: len(state.list_actors(limit=1)) == 1 < len(actors) <= len(state.list_actors()))
    until(lambda: len(state.list_workers(limit=1)) == 1 < len(state.list_workers()))
    with mock.patch.object(state.Watch, "jobs", return_value={"rows": [{}, {}]}):
        each_matters(state.list_jobs, limit=1)
    assert not state.list_workers(filters=[("pid", "=", -1)])
    each_matters(lambda **o: len(state.list_placement_groups(**o)), limit=1, filters=[("name", "=", "a")])
    for group in groups:
        zmesh.util.remove_placement_group(group)
    zmesh.timeline(filename=str(tmp_path / "trace"))
    assert json.loads((tmp_path / "trace").read_text())["traceEvents"]
    with mock.patch("zmesh._api.functions.wait") as wait:
        queue.shutdown(grace_period_s=7)
    assert wait.call_args.kwargs["timeout"] == 7


def test_pools_and_maps(capsys):
    options, called = {"runtime_env": {"env_vars": {"OPTION": "set"}}}, []
    with zmesh.Executor(1, options=options) as executor:
        assert executor.submit(os.getenv, "OPTION").result() == "set"
    with Pool(1, options=options) as pool:
        assert pool.apply_async(os.getenv, kwds={"key": "OPTION"}).get() == "set"
        pool.starmap_async(pow, [(2, 3)], callback=called.append).wait()
        pool.starmap_async(pow, [(0, -1)], error_callback=called.append).wait()
        assert called[0] == [8]
        assert isinstance(called[1], ZeroDivisionError)
        shared = [[0, 1, 2, 3]] * 4  # the items of one chunk arrive as one list
        assert pool.map_async(list.pop, shared, chunksize=2).get() == [3, 2, 3, 2]
        assert list(pool.imap_unordered(list.pop, shared, chunksize=2)) == [3, 2, 3, 2]
        assert pool.starmap(list.pop, zip(shared), chunksize=2) == [3, 2, 3, 2]
        assert pool.starmap_async(list.pop, zip(shared), chunksize=2).get() == [3, 2, 3, 2]
    assert zmesh.get(list(zmesh.util.map_unordered(zmesh.remote(abs), [-1], yield_obj_refs=True))) == [1]
    list(zmesh.map(abs, range(3), progress=True))
    list(zmesh.map_unordered(abs, range(4), progress=True))
    assert {"3/3", "4/4"} <= set(capsys.readouterr().err.split())
    assert zmesh.util.metrics.Histogram("h", description="text", boundaries=[1]).info["description"] == "text"


def test_a_child_survives_a_cancellation_that_is_not_recursive():
    started, release = Queue(), Queue()

    @zmesh.remote
    def parent():
        child = zmesh.remote(lambda: release.get()).remote()
        started.put([child])
        zmesh.get(child)

    ref = parent.remote()
    (child,) = started.get()
    zmesh.cancel(ref, recursive=False)
    zmesh.wait([ref])
    release.put(7)
    assert zmesh.get(child) == 7


def test_resources_of_trials_and_ranks():
    def strategy(config):
        return {"is": zmesh.util.placement_group_table(zmesh.util.get_current_placement_group())["strategy"]}

    group = tune.PlacementGroupFactory([{"CPU": 1}], strategy="SPREAD")
    assert tune.run(strategy, resources_per_trial=group).trials[0].last_result["is"] == "SPREAD"
    with pytest.raises(PlacementGroupUnschedulableError, match="Imaginary"):
        train.DataParallelTrainer(lambda: None, scaling_config=train.ScalingConfig(accelerator_type="Imaginary")).fit()
    trainer = train.DataParallelTrainer(
        lambda: zmesh.get_runtime_context().get_assigned_resources(),
        scaling_config=train.ScalingConfig(resources_per_worker={"CPU": 2, "one": 1}),
    )
    assert trainer.fit().return_value == {"CPU": 2, "one": 1}


def test_a_population_takes_turns_if_resources_depend_on_the_config():
    def function(config):
        for step in range(1 if tune.get_checkpoint() else 0, 2):
            tune.report({"score": step, "done": step == 1}, tune.Checkpoint.from_dict({}))

    scheduler = tune.schedulers.PopulationBasedTraining(
        "training_iteration", perturbation_interval=1, custom_explore_fn=dict
    )
    first, second = tune.maximize(
        tune.with_resources(function, lambda config: {"one": 1}), {}, num_samples=2, scheduler=scheduler
    ).trials
    assert max(first.rows[0][1], second.rows[0][1]) < min(first.rows[1][1], second.rows[1][1])


def test_data(tmp_path, monkeypatch, capsys):
    class Identity:
        def __call__(self, batch):
            return batch

    for pool in (data.ActorPoolStrategy(min_size=3), data.ActorPoolStrategy(initial_size=3)):
        with mock.patch.object(zmesh.ActorClass, "remote", autospec=True, side_effect=zmesh.ActorClass.remote) as start:
            data.range(1).map_batches(Identity, compute=pool).take_all()
        assert start.call_count == 3

    def alone():
        (tmp_path / "lock").mkdir()
        time.sleep(0.2)
        (tmp_path / "lock").rmdir()
        return {}

    numbers = data.range(4, override_num_blocks=4)
    numbers.write_parquet(tmp_path / "out", arrow_parquet_args_fn=alone, concurrency=1)
    context = data.DataContext.get_current()
    monkeypatch.setattr(
        context, "execution_options", data.ExecutionOptions(resource_limits=data.ExecutionResources(cpu=1))
    )
    numbers.map(lambda row: row | alone()).take_all()
    context.execution_options, release = data.ExecutionOptions(preserve_order=False), Queue()
    order = []
    for row in numbers.map(lambda row: row if row["id"] != 1 else release.get(timeout=60) and row).iter_rows():
        order.append(row["id"])
        if row["id"] > 1:
            release.put(True)
    assert order != sorted(order)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    for is_enabled in (True, False):
        monkeypatch.setattr(context, "enable_progress_bars", is_enabled)
        capsys.readouterr()
        data.range(1).map(lambda row: time.sleep(2) or row).take_all()
        assert bool(capsys.readouterr().err) == is_enabled


@pytest.mark.expects_warnings("serve.unhealthy_replica")
def test_serve(tmp_path, monkeypatch):
    @serve.deployment(health_check_period_s=0.05, health_check_timeout_s=0.05)
    class Slow:
        async def check_health(self):
            await asyncio.sleep(0.5)

        def __call__(self):
            return os.getpid()

    try:
        serve.start(http_options={"port": 0, "location": "Disabled"})
        serve.run(Slow.bind())
        assert serve.status().applications["default"].route_prefix is None
        with pytest.raises(ConfigError, match="no HTTP port"):
            serve.address()
        until(lambda: "TimeoutError" in serve.status().applications["default"].deployments["Slow"].message)
        handle = serve.run(lambda: os.getpid(), num_replicas=2, route_prefix=None)
        pids = [{handle.options(session_id=str(number)).remote().result() for _ in range(3)} for number in range(30)]
        assert {len(seen) for seen in pids} == {1}
        assert len(set().union(*pids)) == 2
        application = {"import_path": "builtins:len", "route_prefix": None}
        http, targets = schema.read(
            {"applications": [application], "http_options": {"port": 0}, "logging_config": {"logs_dir": str(tmp_path)}}
        )
        monkeypatch.setattr(sys.modules["zmesh.serve.run"], "wait", lambda: None)
        serve.run_many(targets, blocking=True)
        assert (http, len(os.listdir(tmp_path)), serve.status().applications) == ({"port": 0}, 1, {})
    finally:
        serve.shutdown()


def test_tls(tmp_path):
    certificate, key = str(tmp_path / "certificate"), str(tmp_path / "key")
    create = "openssl req -x509 -newkey ed25519 -passout pass:dummy -subj /CN=localhost"
    subprocess.run([*create.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    options = serve.HTTPOptions(
        ssl_certfile=certificate, ssl_keyfile=key, ssl_keyfile_password="dummy", ssl_ca_certs=certificate
    )
    assert options.ssl_context().verify_mode == ssl.CERT_REQUIRED


def test_excluded_files_are_not_sent(tmp_path):
    for name in ("a.txt", "b.bin"):
        (tmp_path / name).touch()
    task = zmesh.remote(os.path.exists).options(runtime_env={"working_dir": str(tmp_path), "excludes": ["*.bin"]})
    assert zmesh.get([task.remote("a.txt"), task.remote("b.bin")]) == [True, False]


def test_drawing_a_graph(monkeypatch):
    graphviz = mock.Mock()
    monkeypatch.setitem(sys.modules, "graphviz", graphviz)
    with InputNode() as value:
        zmesh.remote(abs).bind(value).experimental_compile().visualize(filename="graph", view=True)
    graphviz.Digraph().render.assert_called_once_with("graph", view=True)


def test_limits_on_work_in_flight(monkeypatch):
    items = iter(range(200))
    next(zmesh.util.map_unordered(zmesh.remote(abs), items, backpressure_size=3))
    assert next(items) == 4

    class Slow:
        def __call__(self, batch):
            time.sleep(0.2)
            return batch

    def submit(pool, *arguments, real=workers.ActorPool.submit):
        refs = real(pool, *arguments)
        loads.append((len(pool._calls_in_flight) + len(pool._starting), max(pool._calls_in_flight.values())))
        return refs

    loads = []
    monkeypatch.setattr(workers.ActorPool, "submit", submit)
    pool = data.ActorPoolStrategy(max_size=1, max_tasks_in_flight_per_actor=1)
    data.range(8, override_num_blocks=8).materialize().map_batches(Slow, compute=pool).take_all()
    assert set(loads) == {(1, 1)}


def test_waiting_for_a_placement_group():
    first = zmesh.util.placement_group([{"one": 1}])
    assert first.wait(60)
    second = zmesh.util.placement_group([{"one": 1}])
    release = threading.Timer(20, zmesh.util.remove_placement_group, [first])  # within the default timeout
    release.start()
    assert not second.wait(timeout_seconds=0.01)
    release.cancel()
    for group in first, second:
        zmesh.util.remove_placement_group(group)


def test_repeated_observations():
    zmesh.util.metrics.Histogram("repeated", boundaries=[1]).observe(3, times=5)
    until(lambda: re.search(r"repeated_sum\S* 15", exposition(state.Watch().metrics())))


def test_spilled_objects_are_compressed():
    def program():
        with zmesh.init("local", num_cpus=1, object_store_memory=64 << 20, spill_compression="lz4"):
            refs = [zmesh.put(bytes(8 << 20)) for _ in range(20)]
            assert 0 < zmesh.status()["store"]["spilled"] < len(refs) << 20

    code = "import pickle, sys; pickle.load(sys.stdin.buffer)()"
    subprocess.run([sys.executable, "-c", code], input=zmesh.cloudpickle.dumps(program), check=True)
