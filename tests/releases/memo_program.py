"""Calls cached functions with the public classes and functions of zmesh, and with instances. It runs with any release.

    python memo_program.py ENTRY...      in a directory; an entry is `module:name`

It prints {case: result}. Each result is random, so an equal one in a later run has come from the cache.
"""

import contextlib
import importlib
import json
import random
import sys
import types
import uuid

import zmesh
from zmesh import rl, serve, train, tune
from zmesh.util.checkpoint import Store

SAMPLE_ARGUMENTS = (), ("a",), (1,), (1, 2), (["a"],), ("a", "b")
# Their instances start processes, are valid in one run only, or hold the time.
LIVE = ("Pool", "Executor", "Queue", "Client", "Cluster", "Watch", "Mesh", "Lock", "Event", "Semaphore", "Barrier")
LIVE += ("tqdm", "ObjectRef", "Reporter", "Actor", "Handle", "Response", "Iterator")
# memo_datasets.py has these.
DATASETS = ("zmesh.data.dataset", "zmesh.data.grouped")
MISSING = object()


def instance_of(cls):
    if not any(word in cls.__name__ for word in LIVE) and not cls.__module__.startswith(DATASETS):
        for arguments in SAMPLE_ARGUMENTS:
            with contextlib.suppress(Exception):
                return cls(*arguments)
    return None


def values(entries):
    found = {}
    for entry in entries:
        module, _, name = entry.partition(":")
        value = getattr(importlib.import_module(module), name)
        is_own = isinstance(value, type | types.FunctionType) and value.__module__.startswith("zmesh")
        if is_own:
            found[entry] = value
        if is_own and isinstance(value, type) and (instance := instance_of(value)) is not None:
            found[f"{entry}()"] = instance

    class Mine(Store):
        pass

    return found | {
        "sentinel": MISSING,
        "subclass": Mine("states"),
        "bound method": Store("states").load,
        "class method": tune.Checkpoint.from_directory,
        "checkpoint of a dict": tune.Checkpoint.from_dict({"a": 1}),
        "repeated": [zmesh.put, zmesh.wait, zmesh.put, Store("a"), Store("b"), {Store, zmesh.get}],
        "settings": train.RunConfig(failure_config=train.FailureConfig(2), storage_path="results"),
        "model": rl.DefaultModelConfig(fcnet_activation="tanh"),
        "batch": rl.PPOConfig().training(train_batch_size=64).copy(),
        "batch per learner": rl.PPOConfig().training(train_batch_size_per_learner=64),
        "deployment": serve.deployment(len).options(num_replicas=2),
        "scheduler": tune.schedulers.HyperBandScheduler(max_t=243),
        "search space": {"a": tune.uniform(0, 1), "b": tune.choice([1, 2]), "c": tune.qloguniform(1, 8, 1)},
    }


@zmesh.remote(memo="memo")
def call(*values):
    return uuid.uuid4().hex


def uses(value):
    """Return {place: an argument that holds the value there}."""
    return {
        "argument": value,
        "closure": lambda: value,
        "global": eval("lambda: value", {"__name__": "__main__", "value": value}),
    }


def main(entries):
    results = {}
    for name, value in values(entries).items():
        for place, argument in uses(value).items():
            with contextlib.suppress(zmesh.exceptions.MeshError):  # it cannot be pickled
                results[f"{name} as {place}"] = zmesh.get(call.remote(name, argument))
    first = call.remote(Store("states"))
    pending = zmesh.remote(lambda: zmesh.get).remote()
    results["chain"] = zmesh.get(call.remote(call.remote([first])))
    results["hashed in the worker"] = zmesh.get(call.remote(first, pending))
    results["map"] = list(zmesh.map(call, [Store("x"), zmesh.put]))
    random.seed(1)
    results["seeded"] = zmesh.get(call.remote(call.remote(random.random, zmesh.get), call.remote(random.random)))
    results["seeded, with a sentinel"] = zmesh.get(call.remote(call.remote(random.random, MISSING)))
    return results


if __name__ == "__main__":
    with zmesh.init("local", num_cpus=1):
        json.dump(main(sys.argv[1:]), sys.stdout)
