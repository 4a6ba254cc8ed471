"""Programs that write each stored format with one release, and open or resume it with another.

    python stored_cases.py write CASE      in an empty directory
    python stored_cases.py open CASE       in a copy of that directory

They use only the public API, so they run with any release. Fixtures refer to the classes and functions of this script
by name, and the keys of a memo folder depend on the code of its functions: add cases rather than changing those.
"""

import dataclasses
import functools
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from pathlib import Path

import numpy as np

import zmesh

CASES = {}
KILLED = ("tune_interrupted", "train_interrupted")  # writing these ends with SIGKILL
HOLD_BYTECODE = ("code", "memo", "sentinels")  # these open only with the minor version of Python that wrote them
CALLS = "calls.log"


def case(function):
    CASES[function.__name__] = function
    return function


def cli(*words, code=0):
    command = [sys.executable, "-c", "import zmesh_cli; zmesh_cli.run()", *words]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == code, done.stderr
    return done.stdout


def unchanged(writing, name, value):
    """Record a value when writing; compare it with the record when opening."""
    file, text = Path(f"{name}.expected"), json.dumps(value, sort_keys=True)
    if writing:
        file.write_text(text)
    assert file.read_text() == text


def log_call(text):
    with open(os.environ["CALLS"], "a") as file:
        print(text, file=file)


def logged_calls():
    return Path(CALLS).read_text().splitlines()


@dataclasses.dataclass
class Point:
    x: float


class HttpError(Exception):
    def __init__(self, status, *, url):
        super().__init__(f"{status} from {url}")
        self.status = status


def error_of(function):
    try:
        return zmesh.get(zmesh.remote(function).remote())
    except zmesh.exceptions.TaskError as error:
        return error


@case
def key(writing):
    from zmesh import keys

    if writing:
        keys.create("key.json")
        keys.rotate("key.json")
    unchanged(writing, "text", keys.export("key.json"))
    if not writing:
        keys.import_text(json.loads(Path("text.expected").read_text()), "imported.json")
        unchanged(writing, "text", keys.export("imported.json"))


@case
def store(writing):
    from zmesh import train, tune
    from zmesh.util.checkpoint import Store

    states = Store("states", keep=2)
    if writing:
        for step in range(3):
            states.save("a/b.c", {"weights": np.arange(1000.0), "point": Point(step)})
        states.save("read-only", np.frombuffer(bytes(range(8)), np.uint8))
        states.save("error", error_of(lambda: 1 / 0))
        settings = tune.TuneConfig(num_samples=7), train.ScalingConfig(num_workers=3), tune.uniform(1, 2)
        states.save("ours", (states, tune.Checkpoint.from_dict({"a": 1}), *settings))
    state = states.load("a/b.c")
    assert (state["weights"].tolist(), state["point"], states.steps("a/b.c")) == (list(range(1000)), Point(2), [1, 2])
    array = states.load("read-only")
    array += 1
    assert array.tolist() == list(range(1, 9))
    error = states.load("error")
    assert isinstance(error, ZeroDivisionError)
    assert isinstance(error, zmesh.exceptions.TaskError)
    assert "by zero" in str(error)
    assert "1 / 0" in error.traceback_text
    inner, checkpoint, tuning, scaling, domain = states.load("ours")
    assert isinstance(inner, Store)
    assert (checkpoint.to_dict(), tuning.num_samples, scaling.num_workers, domain.upper) == ({"a": 1}, 7, 3, 2)
    assert writing or states.save("a/b.c", 1) == 3


@case
def code(writing):
    """Functions and classes that are stored by value."""
    from zmesh.util.checkpoint import Store

    class Local:
        __slots__ = ("size",)

        def __init__(self, size):
            self.size = size

        def doubled(self):
            return Point(2 * self.size)

    def fail():
        raise HttpError(404, url="page")

    states = Store("states")
    if writing:
        offset = 10
        states.save("values", (lambda x: x + offset, Local(4), functools.cache(lambda x: -x)))
        states.save("unwrapped", urllib.parse.urlsplit.__wrapped__)
        states.save("errors", (error_of(fail), HttpError(500, url="other")))
        return
    add, local, negate = states.load("values")
    assert (add(1), local.doubled(), negate(3)) == (11, Point(8), -3)
    assert states.load("unwrapped")("a://b/c").path == "/c"
    raised, plain = states.load("errors")
    assert isinstance(raised, zmesh.exceptions.TaskError)
    assert (type(raised.cause).__name__, raised.status, str(raised)) == ("HttpError", 404, "404 from page")
    assert (type(plain), plain.status) == (HttpError, 500)


@case
def memo(writing):
    @zmesh.remote(memo="memo")
    def load(size, how=None):
        log_call("load")
        return np.arange(size), Point(size)

    @zmesh.remote(memo="memo", memo_version=2)
    def total(*parts):
        log_call("total")
        return sum(int(array.sum()) + point.x for array, point in parts)

    parts = [load.remote(3), load.remote(4, {"a": {1, 2}}), load.remote(5, Point(1))]
    assert zmesh.get(total.remote(*parts)) == 31
    assert [point.x for _, point in zmesh.map(load, range(6, 9))] == [6, 7, 8]
    assert len(logged_calls()) == (7 if writing else 0)


@case
def actor(writing):
    from zmesh.util.checkpoint import Store

    @zmesh.remote(checkpoint=Store("states"), checkpoint_s=30)
    class Counter:
        point = Point(0)

        def add(self):
            self.point = Point(self.point.x + 1)
            return self.point.x

        def __zmesh_save__(self):
            return self.point

        def __zmesh_restore__(self, point):
            self.point = point

    counter = Counter.options(name="counter").remote()
    assert zmesh.get([counter.add.remote() for _ in range(3)])[-1] == (3 if writing else 6)


@case
def checkpoint(writing):
    from zmesh import tune

    if writing:
        values = {"large": np.ones(10_000), "point": Point(1), "settings": tune.FailureConfig(max_failures=2)}
        tune.Checkpoint.from_dict(values).to_directory("checkpoint")
    values = tune.Checkpoint.from_directory("checkpoint").to_dict()
    assert (values["large"].sum(), values["point"], values["settings"].max_failures) == (10_000, Point(1), 2)


def epochs(config, library="tune"):
    """Report four epochs. With HANG set, the fourth never ends."""
    library = getattr(zmesh, library)
    found = library.get_checkpoint()
    if config["x"] == 13:
        raise ValueError("thirteen")
    for epoch in range(found.to_dict()["epoch"] + 1 if found else 0, 4):
        if epoch == 3 and os.environ.get("HANG"):
            log_call("hanging")
            time.sleep(600)
        log_call(f"epoch {epoch}")
        state = library.Checkpoint.from_dict({"epoch": epoch})
        library.report({"loss": config["x"] / (epoch + 1), "epoch": epoch}, checkpoint=state)


def kill_when_hanging(count):
    """Kill this program once `count` trials or ranks hang."""

    def watch():
        while logged_calls().count("hanging") < count:
            time.sleep(0.5)
        time.sleep(13)  # the checkpoint of a running trial is saved every ten seconds
        os.kill(os.getpid(), signal.SIGKILL)

    os.environ["HANG"] = "1"
    threading.Thread(target=watch, daemon=True).start()


def tuner(name, space, **settings):
    from zmesh import tune

    stop = tune.stopper.MaximumIterationStopper(9)
    run = tune.RunConfig(name=name, storage_path=os.path.abspath("results"), stop=stop, verbose=0)
    config = tune.TuneConfig(metric="loss", mode="min", **settings)
    return tune.Tuner(epochs, param_space=space, tune_config=config, run_config=run)


def summary(results):
    rows = [[one.config["x"], repr(one.error), (one.metrics or {}).get("loss")] for one in results]
    return sorted(rows), results.get_best_result().checkpoint.to_dict()


@case
def tune_finished(writing):
    from zmesh import tune
    from zmesh.tune import schedulers, search

    space = {"x": tune.grid_search([1, 13]), "rate": tune.loguniform(0.01, 1), "kind": tune.choice(["a", "b"])}
    mutations = {"rate": tune.uniform(0.01, 1)}
    searches = {
        "asha": {"scheduler": schedulers.ASHAScheduler(max_t=9, grace_period=5)},
        "hyperband": {"scheduler": schedulers.HyperBandScheduler(max_t=81)},
        "median": {"scheduler": schedulers.MedianStoppingRule(), "search_alg": search.BasicVariantGenerator()},
        "pbt": {
            "scheduler": schedulers.PopulationBasedTraining(perturbation_interval=9, hyperparam_mutations=mutations)
        },
    }
    for name, settings in searches.items():
        folder = os.path.abspath(f"results/{name}")
        results = tuner(name, space, **settings).fit() if writing else tune.Tuner.restore(folder, epochs).get_results()
        unchanged(writing, name, summary(results))
        assert isinstance(results.errors[0], ValueError)
        assert writing or len(tune.Tuner.restore(folder, epochs, num_samples=2).fit()) == 4


@case
def tune_optuna(writing):
    from zmesh import tune
    from zmesh.tune.search.optuna import OptunaSearch

    folder = os.path.abspath("results/optuna")
    if writing:
        searcher = tune.search.ConcurrencyLimiter(OptunaSearch(seed=1), 1)
        tuner("optuna", {"x": tune.uniform(1, 2)}, search_alg=searcher, num_samples=2).fit()
    unchanged(writing, "optuna", summary(tune.Tuner.restore(folder, epochs).get_results()))
    assert writing or len(tune.Tuner.restore(folder, epochs, num_samples=3).fit()) == 3


@case
def searcher(writing):
    from zmesh import tune

    class Mine(tune.search.Searcher):
        def suggest(self, trial_id):
            return {"x": self.domain.upper}

    saved = Mine()
    if writing:
        saved.domain = tune.uniform(0, 5)
        saved.save("searcher.pickle")
    else:
        saved.restore("searcher.pickle")
    assert saved.suggest("trial") == {"x": 5}


@case
def tune_interrupted(writing):
    from zmesh import tune

    if writing:
        kill_when_hanging(2)
    zmesh.init(num_cpus=2)
    if writing:
        tuner("search", {"x": tune.grid_search([1, 2])}).fit()
    results = tune.Tuner.restore(os.path.abspath("results/search"), epochs).fit()
    assert [one.metrics["epoch"] for one in results] == [3, 3]
    assert logged_calls() == ["epoch 3", "epoch 3"]


def trainer():
    from zmesh import train

    return train.DataParallelTrainer(
        lambda config: epochs(config, "train"),
        train_loop_config={"x": 1},
        scaling_config=train.ScalingConfig(num_workers=2),
        run_config=train.RunConfig(name="run", storage_path=os.path.abspath("results")),
    )


@case
def train_finished(writing):
    from zmesh import train

    zmesh.init(num_cpus=2)
    result = trainer().fit() if writing else train.Result.from_path("results/run")
    assert (result.metrics["loss"], len(result.best_checkpoints), result.checkpoint.to_dict()) == (
        0.25,
        4,
        {"epoch": 3},
    )


@case
def train_interrupted(writing):
    if writing:
        kill_when_hanging(2)
    zmesh.init(num_cpus=2)
    assert [one["epoch"] for one in trainer().fit().reports] == [0, 1, 2, 3]
    assert logged_calls() == ["epoch 3", "epoch 3"]


@case
def rl(writing):
    from zmesh import rl

    path = os.path.abspath("ppo")
    if writing:
        algorithm = rl.PPOConfig().environment("CartPole-v1").rl_module(model_config={"fcnet_hiddens": [8]}).build()
        algorithm.train()
        algorithm.save_to_path(path)
        algorithm.stop()
    observations = np.linspace(-1, 1, 80, dtype=np.float32).reshape(20, 4)
    outputs = rl.RLModule.from_checkpoint(path).forward_inference({"obs": observations})
    unchanged(writing, "outputs", np.asarray(outputs["action_dist_inputs"], float).round(3).tolist())
    algorithm = rl.Algorithm.from_checkpoint(path)
    assert algorithm.iteration == 1
    assert writing or algorithm.train()["training_iteration"] == 2
    algorithm.stop()


@case
def jobs(writing):
    cli("up", "--num-cpus", "1")
    try:
        if writing:
            Path("id").write_text(cli("job", "submit", "--name", "first", "--", "echo hello; exit 3").strip())
        job = Path("id").read_text()
        cli("job", "wait", job, code=3)
        assert "first" in cli("job", "list")
        assert cli("job", "logs", job) == "hello\n"
        time.sleep(2 * writing)  # until the last state is saved
    finally:
        cli("down", "--now")


UNSET, DELETED = object(), object()


@case
def sentinels(writing):
    from zmesh.util.checkpoint import Store

    @zmesh.remote(memo="memo")
    def wrap(value):
        log_call("wrap")
        return (value,)

    assert zmesh.get([wrap.remote(DELETED), wrap.remote(UNSET)]) == [(DELETED,), (UNSET,)]
    assert len(logged_calls()) == (2 if writing else 0)
    if writing:
        Store("states").save("cells", [UNSET, DELETED])
    assert Store("states").load("cells") == [UNSET, DELETED]


@case
def tune_on_a_filesystem(writing):
    """The search also has metrics that JSON cannot hold."""
    from pyarrow import fs

    from zmesh import tune

    Path("volume").mkdir(exist_ok=True)
    volume = fs.SubTreeFileSystem(os.path.abspath("volume"), fs.LocalFileSystem())
    metrics = {"size": (4, 5), "recall": {7: 0.25}, "center": Point(3), "curve": np.float32([1, 2])}
    if writing:
        run = tune.RunConfig(name="search", storage_path="runs", storage_filesystem=volume, verbose=0)
        tune.Tuner(lambda config: metrics, run_config=run).fit()
    [result] = tune.Tuner.restore("runs/search", epochs, storage_filesystem=volume).get_results()
    assert repr({name: result.metrics[name] for name in metrics}) == repr(metrics)


@case
def ragged_arrays(writing):
    import zmesh.data

    vectors = [np.ones(size, np.float32) for size in (1, 3, 2)]
    if writing:
        zmesh.data.from_items([{"id": at, "vector": vectors[at]} for at in range(3)]).write_parquet("table")
    rows = zmesh.data.read_parquet("table").sort("id").take_all()
    assert repr([row["vector"] for row in rows]) == repr(vectors)


@case
def rl_replay(writing):
    from zmesh import rl

    if writing:
        trained = rl.train("CartPole-v1", algo="DQN", steps=600, seed=0, model_config={"fcnet_hiddens": [8]})
        trained.save_to_path(os.path.abspath("dqn"))
        trained.stop()
    algorithm = rl.Algorithm.from_checkpoint(os.path.abspath("dqn"))
    with tempfile.TemporaryDirectory() as folder:
        algorithm.save_to_path(folder)
        arrays = [array for file in Path(folder).glob("*.npz") for array in dict(np.load(file)).values()]
    algorithm.stop()
    assert max(array.size for array in arrays) >= 600 * 4, "the replay buffer is missing"


if __name__ == "__main__":
    mode, name = sys.argv[1:]
    Path(CALLS).write_text("")
    os.environ["CALLS"] = os.path.abspath(CALLS)
    CASES[name](mode == "write")
