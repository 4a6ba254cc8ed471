"""One host of two raises at once, in every way to submit work that carries on after an error."""

import os
import socket
import subprocess
import threading
import time
import traceback

import pytest

import zmesh
from tests.mesh.nodes import ZMESH, nodes_in

pytestmark = [pytest.mark.slow, pytest.mark.expects_warnings("connect.failing_host", "data.skipped_rows")]

COUNT = 40


@pytest.fixture(scope="module", autouse=True)
def broken(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("two")) as nodes:
        nodes.start(resources={"device": 1})
        yield nodes.start(resources={"device": 1}).id


@pytest.fixture
def call(broken, tmp_path):
    def call(item):
        is_broken = zmesh.get_runtime_context().get_node_id() == broken
        with open(tmp_path / "calls", "a") as calls:
            print(item, "failed" if is_broken else "returned", file=calls)
        if is_broken:
            raise RuntimeError("no device")
        time.sleep(0.5)
        return item

    with zmesh.init("n0"):
        yield call


def tasks(call, folder):
    remote = zmesh.remote(call)
    refs = [remote.remote(item) for item in range(COUNT)]
    zmesh.wait(refs, num_returns=COUNT)
    with pytest.raises(RuntimeError) as raised:
        zmesh.get(refs)
    assert f"On the host {socket.gethostname()}:" in "".join(traceback.format_exception(raised.value))


def executor(call, folder):
    with zmesh.Executor() as pool:
        for item in range(COUNT):
            pool.submit(call, item)


def executor_that_starts_late_on_the_working_host(call, folder):
    def initialize():
        if zmesh.get_runtime_context().get_node_id() == working:
            time.sleep(12)

    working = zmesh.get_runtime_context().get_node_id()
    with zmesh.Executor(initializer=initialize) as pool:
        for item in range(COUNT):
            pool.submit(call, item)


def tune(call, folder, count=COUNT, retries=0, resources=None):
    from zmesh import tune

    config = tune.RunConfig(storage_path=str(folder), verbose=0, failure_config=tune.FailureConfig(retries))
    space = {"item": tune.grid_search(list(range(count)))}
    trainable = tune.with_resources(lambda config: {"result": call(config["item"])}, resources or {"cpu": 1})
    return tune.Tuner(trainable, param_space=space, run_config=config).fit()


def tune_with_varying_resources(call, folder, *args, **kwargs):
    return tune(call, folder, *args, **kwargs, resources=lambda config: {"cpu": 1})


def data(call, folder):
    import zmesh.data

    rows = zmesh.data.range(COUNT, override_num_blocks=COUNT)
    rows.map(lambda row: {"result": call(row["id"])}, on_error="skip").take_all()


def data_in_actors(call, folder):
    import zmesh.data

    class Model:
        def __call__(self, row):
            return {"result": call(row["id"])}

    rows = zmesh.data.range(COUNT, override_num_blocks=COUNT)
    rows.map(Model, concurrency=2, resources={"device": 1}, on_error="skip").take_all()


@pytest.mark.parametrize(
    "interface",
    [
        executor,
        executor_that_starts_late_on_the_working_host,
        tasks,
        tune,
        tune_with_varying_resources,
        data,
        data_in_actors,
    ],
)
def test_a_broken_host_takes_at_most_its_share_and_no_call_runs_twice(interface, call, broken, tmp_path, caplog):
    interface(call, tmp_path)
    items, outcomes = zip(*map(str.split, (tmp_path / "calls").read_text().splitlines()), strict=True)
    assert sorted(map(int, items)) == list(range(COUNT))
    assert 0 < outcomes.count("failed") <= COUNT / 2
    assert f"(node {broken}) but succeeds elsewhere" in caplog.text


def test_the_death_of_a_pools_worker_names_its_host(call):
    with zmesh.Executor(1) as pool:
        assert f" on {socket.gethostname()} " in str(pool.submit(os._exit, 1).exception())


def test_the_retries_of_map_and_tune_go_to_another_host(call, tmp_path):
    assert list(zmesh.map(zmesh.remote(retry_exceptions=True, max_retries=1)(call), range(12))) == list(range(12))
    assert not tune(call, tmp_path, 12, retries=1).errors
    assert not tune_with_varying_resources(call, tmp_path, 6, retries=1).errors
    assert "failed" in (tmp_path / "calls").read_text()


def test_map_retries_a_bad_item_no_more_often_than_it_is_told_to(call, tmp_path):
    @zmesh.remote(retry_exceptions=[ZeroDivisionError], max_retries=2)
    def invert(item):
        with open(tmp_path / str(item), "a") as attempts:
            attempts.write(".")
        return 1 / item

    with pytest.raises(ZeroDivisionError):
        list(zmesh.map(invert, [1, 2, 0, 3], chunksize=4))
    assert [(tmp_path / name).read_text() for name in "120"] == [".", ".", "..."]


@pytest.mark.parametrize(("named", "attempts"), [(LookupError, "..."), (OSError, ".")])
def test_map_matches_an_error_that_cannot_be_pickled(named, attempts, call, tmp_path):
    class UnpicklableError(KeyError):
        def __reduce__(self):
            return int, ("not a number",)

    @zmesh.remote(retry_exceptions=[named], max_retries=2)
    def fail(name, mark):
        with open(tmp_path / name, "a") as file:
            file.write(mark)
        raise UnpicklableError(threading.Lock(), zmesh.put(0))

    with pytest.raises(zmesh.exceptions.TaskError) as raised:
        list(zmesh.map(fail, ["attempts"], ["."]))
    assert raised.value.cause is None
    assert (tmp_path / "attempts").read_text() == attempts


@pytest.mark.parametrize("options", [[], ["--on", "n0,n1"]], ids=["any node", "pinned"])
@pytest.mark.parametrize(("attempts", "failures_max"), [(1, 10), (2, 0)])
def test_shell_jobs_and_their_retries_avoid_a_broken_host(attempts, failures_max, options, tmp_path):
    job = "if [ $(printenv ZMESH_NODE) = n1 ]; then touch failed; exit 127; fi; sleep 0.5; : {}"
    command = [*ZMESH, "map", "--retries", str(attempts), *options, job, ":::", *map(str, range(24))]
    assert subprocess.call(command, cwd=tmp_path, env=os.environ | {"ZMESH_NODE": "n0"}) <= failures_max
    assert (tmp_path / "failed").exists()
