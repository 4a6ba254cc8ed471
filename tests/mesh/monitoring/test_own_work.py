"""After a run of each library, monitoring shows the user's work under the user's names, and none of zmesh's own."""

import os
import time

import pytest

import zmesh
from tests.until import until
from zmesh.util.multiprocessing import Pool
from zmesh.util.queue import Queue
from zmesh.util.semaphore import Semaphore
from zmesh.watch.watch import Watch


@pytest.fixture
def watch():
    with zmesh.init("local", num_cpus=2, log_to_driver=False):
        yield Watch()


def check(watch, outcomes, classes):
    """Compare all views with {function: (done, failed)}, and with the classes of the actors."""

    def counted():
        rows = watch.now()["functions"]
        keys = "done", "failed", "died", "running", "queued", "waiting"
        return {row["function"]: (row["done"], row["failed"]) for row in rows if any(row[key] for key in keys)}

    until(lambda: counted().keys() == outcomes.keys())
    assert counted() == outcomes
    assert {row["function"] for row in watch.tasks()["rows"] if row["state"] != "CANCELLED"} == outcomes.keys()
    assert {event["name"] for event in watch.timeline()["traceEvents"] if event["ph"] == "X"} <= {*outcomes, *classes}
    assert {row["function"] for row in watch.failures()["rows"]} == {name for name in outcomes if outcomes[name][1]}
    assert {row["class_name"] for row in watch.actors()["rows"]} <= classes
    assert {row["function"] for row in watch.workers()["rows"] if row["state"] == "serving"} <= classes


def test_each_trial_is_one_task_with_its_own_output(watch, tmp_path):
    from zmesh import tune

    def objective(config):
        os.write(1, b"trial %d\n" % config["x"])
        for _ in range(5):
            tune.report({"loss": 1 / config["x"]})

    tune.Tuner(
        objective,
        param_space={"x": tune.grid_search([0, 1, 2, 3])},
        tune_config=tune.TuneConfig(reuse_actors=True),
        run_config=tune.RunConfig(storage_path=str(tmp_path), stop={"training_iteration": 3}, verbose=0),
    ).fit()
    check(watch, {"objective": (3, 1)}, {"objective"})
    outputs = {
        "".join(line["text"] for line in watch.logs(task=row["task_id"])["rows"]): row["reason"]
        for row in watch.tasks()["rows"]
        if row["state"] != "CANCELLED"
    }
    assert outputs == {"trial 0": "ZeroDivisionError: division by zero", "trial 1": "", "trial 2": "", "trial 3": ""}


def test_a_training_loop_is_one_task_on_each_rank(watch, tmp_path):
    from zmesh import train

    def loop():
        train.report({"epoch": 1})
        if train.get_context().get_world_rank():
            return
        time.sleep(1.2)  # longer than a heartbeat
        inside = Watch()
        (me,) = inside.tasks(state="RUNNING")["rows"]
        assert (me["function"], me["pid"], inside.now()["tasks"]["queued"]) == ("loop", os.getpid(), 0)
        assert inside.why(me["task_id"])["why"][0].startswith("loop runs, for ")

    run = train.RunConfig(storage_path=str(tmp_path), verbose=0)
    train.DataParallelTrainer(loop, scaling_config=train.ScalingConfig(num_workers=2), run_config=run).fit()
    check(watch, {"loop": (2, 0)}, {"loop"})


def test_a_trial_can_be_profiled_and_debugged(watch, tmp_path, monkeypatch):
    from concurrent.futures import ThreadPoolExecutor

    from zmesh import tune

    monkeypatch.setenv("ZMESH_POST_MORTEM", "1")

    def objective(config):
        while not (tmp_path / "end").exists():
            sum(range(100_000))
        raise KeyError("price")

    tuner = tune.Tuner(objective, run_config=tune.RunConfig(storage_path=str(tmp_path), verbose=0))
    with ThreadPoolExecutor() as threads:
        results = threads.submit(tuner.fit)
        try:
            until(lambda: "objective" in str(watch.profile(function="objective", seconds=0.3)["shared"]["frames"]))
        finally:
            (tmp_path / "end").touch()
            until(watch.debuggers)
            rows = watch.tasks()["rows"]
            watch.debug(watch.debuggers()[0], "c\n")
        assert ["objective is paused in the debugger" in row["waits_for"] for row in rows] == [True]
        assert results.result().num_errors == 1
    check(watch, {"objective": (0, 1)}, {"objective"})


@pytest.mark.slow
def test_a_deployment_shows_its_constructor_and_methods(watch):
    from zmesh import serve

    @serve.deployment(name="Shop")
    class Shop:
        def price(self):
            return 1

        def items(self):
            yield 1

    handle = serve.run(Shop.bind(), name="app", route_prefix=None)
    assert (handle.price.remote().result(), list(handle.options(stream=True).items.remote())) == (1, [1])
    name = "ServeReplica:app:Shop"
    check(watch, {f"{name}.{method}": (1, 0) for method in ("__init__", "price", "items")}, {name})
    assert sum(worker["state"] == "serving" and not worker["internal"] for worker in zmesh.status()["workers"]) == 1
    serve.shutdown()
    assert watch.failures()["rows"] == []


@pytest.mark.slow
def test_a_dataset_shows_its_functions_and_the_error_that_the_program_gets(watch, tmp_path):
    from zmesh import data

    def double(batch):
        return batch

    class Model:
        def __call__(self, batch):
            return batch

    numbers = data.range(10, override_num_blocks=1).map_batches(double).materialize()
    zmesh.get(numbers.map_batches(Model, concurrency=1).to_pandas_refs())
    (tmp_path / "bad.csv").write_text("a,b\n1,2\n3,4,5\n")
    with pytest.raises(ValueError, match="line 3") as caught:
        data.read_csv(tmp_path / "bad.csv").take_all()
    outcomes = {"map_batches(double)": (1, 0), "map_batches(Model)": (1, 0), "to_pandas_refs": (1, 0), "read": (0, 1)}
    check(watch, outcomes, {"map_batches(Model)"})
    assert str(caught.value)[:300] in watch.failures()["rows"][0]["reason"]


@pytest.mark.slow
def test_environments_show_their_steps(watch):
    from zmesh.rl.vector.vec import VecEnv

    envs = VecEnv("CartPole-v1", 2, num_workers=1)
    envs.reset(seed=1)
    envs.step(envs.action_space.sample())
    envs.close()
    check(watch, {"EnvShard.reset": (1, 0), "EnvShard.step": (1, 0)}, {"EnvShard"})


def test_a_pool_shows_its_calls_and_queues_and_semaphores_show_nothing(watch):
    queue = Queue()
    queue.put(-1)
    with Semaphore(1), Pool(1, initializer=print, initargs=["ready"]) as pool:
        assert pool.apply(abs, [queue.get()]) == 1
        check(watch, {"pool:abs": (1, 0)}, {"pool:Worker"})
