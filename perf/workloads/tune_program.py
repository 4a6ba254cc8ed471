"""Times one search with zmesh or Ray. Only the import differs, except in "values", for which Ray uses files.

`perf/benchmarks/tune.py` runs it and compares.

Arguments: the library ("zmesh" or "ray"; "optuna", "loop" or "copy" for the same work without one), what to search,
how many trials. It prints {figure: number}.
"""

import json
import multiprocessing
import os
import pathlib
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import numpy

if sys.argv[1] == "ray":
    os.environ |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_AIR_NEW_OUTPUT": "0"}
    import ray as mesh
    from ray import tune
    from ray.tune.schedulers import ASHAScheduler, PopulationBasedTraining
else:
    import zmesh as mesh
    from zmesh import tune
    from zmesh.tune.schedulers import ASHAScheduler, PopulationBasedTraining

STATE_BYTES = 10_000_000
POPULATION_STEPS = 20  # of each member


def parabola(config: dict[str, Any]) -> dict[str, float]:
    """Cost nothing."""
    return {"loss": (config["x"] - 2) ** 2}


def curve(config: dict[str, Any]) -> None:
    """Report 50 times."""
    for step in range(1, 51):
        tune.report({"loss": config["x"] + 1 / step})


def reporter(config: dict[str, Any]) -> None:
    """Measure what a report takes."""
    times = []
    for step in range(config["reports"]):
        started = time.perf_counter()
        tune.report({"loss": step, "median_us": 0.0})
        times.append(time.perf_counter() - started)
    tune.report({"loss": 0, "median_us": 1e6 * statistics.median(times)})


def grow(config: dict[str, Any]) -> None:
    """Go on from a state of 10 MB, and save it after each step, or after `every` so many."""
    checkpoint = tune.get_checkpoint()
    height, weights = 0.0, bytes(STATE_BYTES)
    if checkpoint is not None:
        with checkpoint.as_directory() as folder:
            height = float(pathlib.Path(folder, "height").read_text())
            weights = pathlib.Path(folder, "weights").read_bytes()
    for step in range(1, config.get("steps", sys.maxsize) + 1):
        height += 1 - abs(config["rate"] - 0.5)
        if step % config.get("every", 1):
            tune.report({"height": height})
            continue
        with tempfile.TemporaryDirectory() as folder:
            pathlib.Path(folder, "height").write_text(str(height))
            pathlib.Path(folder, "weights").write_bytes(weights)
            tune.report({"height": height}, checkpoint=tune.Checkpoint.from_directory(folder))


def grow_values(config: dict[str, Any]) -> None:
    """Do what `grow` does, and change the state before it is saved, as training does; it is reported as a value."""
    checkpoint = tune.get_checkpoint()
    state = {"height": 0.0, "weights": numpy.zeros(STATE_BYTES, numpy.uint8)}
    if checkpoint is not None:
        state = checkpoint.to_dict()
    for step in range(1, config.get("steps", sys.maxsize) + 1):
        state["height"] += 1 - abs(config["rate"] - 0.5)
        if step % config.get("every", 1):
            tune.report({"height": state["height"]})
            continue
        state["weights"] += 1
        tune.report({"height": state["height"]}, checkpoint=tune.Checkpoint.from_dict(state))


def search(what: str, trials: int, storage: str) -> dict[str, float]:
    """Run one search and return its figures."""
    space: dict[str, Any] = {"x": tune.uniform(-10, 10)}
    settings: dict[str, Any] = {"metric": "loss", "mode": "min", "num_samples": trials, "reuse_actors": True}
    run: dict[str, Any] = {"storage_path": storage, "verbose": 0}
    function: Any = parabola
    if what == "fresh" and mesh.__name__ == "ray":
        settings |= {"reuse_actors": False, "num_samples": min(trials, 10)}
    elif what in ("optuna", "late"):
        import importlib

        searcher = importlib.import_module(f"{mesh.__name__}.tune.search.optuna").OptunaSearch(seed=1)
        settings |= {"search_alg": searcher, "max_concurrent_trials": 2}
        function = parabola if what == "optuna" else lambda config: parabola(config) | {"at": time.time()}
    elif what == "asha":
        function, space = curve, {"x": tune.uniform(0, 1)}
        settings |= {"scheduler": ASHAScheduler(max_t=50)}
    elif what in ("report", "decided"):
        function, space, settings["num_samples"] = reporter, {"reports": trials}, 1
        run["stop"] = (lambda trial_id, result: False) if what == "decided" else None
    elif what.startswith(("population", "values")):
        is_ray = mesh.__name__ == "ray"
        function = grow if is_ray or what.startswith("population") else grow_values
        space = {"rate": tune.uniform(0, 1), "every": 5 if what.endswith("5") else 1}
        mutations = {"rate": tune.uniform(0, 1)}
        population = PopulationBasedTraining(
            "training_iteration", perturbation_interval=5, hyperparam_mutations=mutations
        )
        settings |= {"metric": "height", "mode": "max", "scheduler": population}
        kept = None if is_ray else 4 if what == "population" else 1  # Ray removes what trials want to go on from
        run |= {
            "stop": {"training_iteration": POPULATION_STEPS},
            "checkpoint_config": tune.CheckpointConfig(num_to_keep=kept),
        }
    started, moved = time.perf_counter(), bytes_moved()
    tuner = tune.Tuner(
        function, param_space=space, tune_config=tune.TuneConfig(**settings), run_config=tune.RunConfig(**run)
    )
    results = tuner.fit()
    seconds, moved = time.perf_counter() - started, bytes_moved() - moved
    assert len(results) == settings["num_samples"], results
    assert not results.num_errors, results.errors[0]
    figures = {"seconds": seconds, "files": float(sum(len(files) for _, _, files in os.walk(storage)))}
    figures["megabytes"] = sum(file.stat().st_size for file in pathlib.Path(storage).rglob("*") if file.is_file()) / 1e6
    figures |= {"trial_ms": 1e3 * seconds / len(results), "driver_megabytes": moved / 1e6}
    if what in ("report", "decided"):
        figures["median_us"] = results[0].metrics["median_us"]
    if what == "late" and trials > 2:
        gaps, tenth = numpy.diff(sorted(one.metrics["at"] for one in results)), max(2, trials // 10)
        figures["growth"] = float(gaps[-tenth // 2 :].mean() / gaps[tenth // 2 : tenth].mean())
    return figures


def bytes_moved() -> int:
    """Return how many bytes this process has read and written."""
    return sum(int(line.split()[1]) for line in pathlib.Path("/proc/self/io").read_text().splitlines()[:2])


def noted(config: dict[str, Any]) -> None:
    """Take 0.2 s, and note when it begins and ends."""
    with open(config["log"], "a", buffering=1) as log:
        print("begins", config["number"], time.time(), file=log)
        time.sleep(0.2)
        print("ends", config["number"], time.time(), file=log)


def restore(trials: int, storage: str) -> dict[str, float]:
    """Kill a search when half of its trials have begun, and go on with it."""
    log = pathlib.Path(storage, "log")
    log.touch()
    space = {"number": tune.grid_search(list(range(trials))), "log": str(log)}

    def begin() -> None:
        mesh.init(address="local", num_cpus=2)
        tune.Tuner(noted, param_space=space, run_config=tune.RunConfig("run", storage, verbose=0)).fit()

    first = multiprocessing.get_context("fork").Process(target=begin)
    first.start()
    while log.read_text().count("begins") < trials // 2 and first.is_alive():
        time.sleep(0.01)
    time.sleep(random.SystemRandom().uniform(0, 0.2))
    first.kill()
    killed = time.time()
    first.join()
    mesh.init(address="local", num_cpus=2)
    started = time.time()
    assert tune.Tuner.restore(f"{storage}/run", noted).fit().num_terminated == trials
    notes = [(word, number, float(at)) for word, number, at in map(str.split, log.read_text().splitlines())]
    ended = {number for word, number, at in notes if word == "ends" and at < killed}
    begun = {number: at for word, number, at in notes if word == "begins" and at > started}
    return {"seconds": min(begun.values()) - started, "again": len(ended & begun.keys())}


def optuna_alone(trials: int) -> dict[str, float]:
    """Let Optuna optimize the same function in this process."""
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=1))
    started = time.perf_counter()
    study.optimize(lambda trial: parabola({"x": trial.suggest_float("x", -10, 10)})["loss"], n_trials=trials)
    return {"seconds": time.perf_counter() - started}


def copy_only(room: bytearray, metrics: dict[str, Any], checkpoint: Any) -> None:
    """Do the least that `report` must, as the function may change its state afterwards: copy it once, to memory."""
    if checkpoint.has_values:
        memoryview(room)[:] = checkpoint._values["values.0"]
        return
    with open(os.path.join(checkpoint.path, "weights"), "rb") as file:
        file.readinto(room)


def loop_alone(what: str, trials: int, *, copies: bool) -> dict[str, float]:
    """Do the steps of the population in two processes, without a search: reports do nothing, or only copy."""
    if copies:
        tune.report = partial(copy_only, bytearray(STATE_BYTES))  # type: ignore[assignment]
    function = grow if what == "population" else grow_values
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        list(pool.map(function, 2 * [{"rate": 0.5, "steps": 1}]))
        started = time.perf_counter()
        list(pool.map(function, 2 * [{"rate": 0.5, "steps": POPULATION_STEPS * trials // 2}]))
        return {"seconds": time.perf_counter() - started}


def main() -> None:
    """Warm up, search, print."""
    library, what, trials = sys.argv[1], sys.argv[2], int(sys.argv[3])
    random.seed(1)
    if library in ("optuna", "loop", "copy"):
        figures = optuna_alone(trials) if library == "optuna" else loop_alone(what, trials, copies=library == "copy")
        print(json.dumps(figures))
        return
    if what == "restore":
        with tempfile.TemporaryDirectory() as storage:
            print(json.dumps(restore(trials, storage)))
        return
    quiet = {"include_dashboard": False, "log_to_driver": False, "logging_level": "ERROR"} if library == "ray" else {}
    mesh.init(address="local", num_cpus=2, **quiet)
    with tempfile.TemporaryDirectory() as warm, tempfile.TemporaryDirectory() as storage:
        search(what, 2, warm)
        print(json.dumps(search(what, trials, storage)))
    mesh.shutdown()


if __name__ == "__main__":
    main()
