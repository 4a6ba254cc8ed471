"""Stores data that holds bytecode, or checks it: `python python_program.py memo|write|open`. Any Python runs it."""

import contextlib
import dataclasses
import enum
import json
import statistics
import sys
import typing
import uuid
from pathlib import Path

import numpy

import zmesh
from zmesh import tune
from zmesh.util.checkpoint import Store

SCALE = {"factor": 3}


@dataclasses.dataclass
class Settings:
    rate: float = 0.5

    def doubled(self) -> float:
        return 2 * self.rate


class Kind(enum.Enum):
    FIRST = 1
    SECOND = 2


class Pair(typing.NamedTuple):
    left: int
    right: int = 0


@contextlib.contextmanager
def nothing():
    yield


def helper(values):
    with nothing():
        return statistics.mean([value * SCALE["factor"] for value in values])


@zmesh.remote(memo="memo")
def draw(*arguments, **keywords):
    return f"{helper([1, 2])} {uuid.uuid4()}"


@zmesh.remote(memo="memo", memo_version=2)
def adder(offset):
    token = uuid.uuid4().hex
    return lambda value: [value + offset, token], numpy.arange(10_000)


def parsed(text, /, **keywords):
    """nothing"""
    try:
        return int(text)
    except ValueError:
        return "nothing"


@zmesh.remote(memo="memo")
def careful(text):
    return f"{parsed(text)} {uuid.uuid4()}"


@zmesh.remote
def nested(value):
    return zmesh.get(draw.remote("nested", value))


def memo():
    values = [
        1,
        1.0,
        "a",
        {"b", 2},
        Settings(),
        Settings(1.0),
        *Kind,
        Pair(1),
        Path("a/b"),
        Path("a"),
        Settings,
        helper,
    ]
    values += [numpy.arange(3), numpy.arange(3.0), lambda x: x + 1, lambda x: x + 2, {"key": [Settings(2.0)]}]
    refs = [draw.remote(value) for value in values]
    refs += [draw.remote(draw.remote(draw.remote("chain"))), draw.remote([refs[0]]), draw.remote(zmesh.put(7))]
    refs += [nested.remote(1), draw.remote(zmesh.remote(lambda: 5).remote()), draw.remote(key=1)]
    refs += [careful.remote("1"), draw.remote(careful.remote("x")), draw.remote(parsed)]
    results = [*zmesh.get(refs), *zmesh.map(draw, range(20, 23)), *zmesh.map(careful, "23")]
    SCALE["factor"] = 4
    add, array = zmesh.get(adder.remote(10))
    print(json.dumps([*results, zmesh.get(draw.remote(1)), add(int(array[-1]))]))


def trainable(config):
    tune.report({"score": config["function"](config["x"])})


def functions(offset):
    class Model:
        def predict(self, values):
            return {value: [offset + value for _ in range(2)] for value in values}

    return Model(), lambda x: x + offset, lambda x: x - offset, [lambda: 1j for _ in "a"].pop(), lambda: lambda: ...


def write():
    store = Store("store")
    store.save("functions", (*functions(10), numpy.arange(100_000)))
    store.save("instance", Settings(2.0))
    zmesh.get(zmesh.remote(lambda: store.save("from a task", [Settings(3.0), Kind.FIRST])).remote())
    space = {"x": tune.sample_from(lambda _: 4), "function": tune.grid_search([lambda x: x * x, lambda x: -x])}
    tune.Tuner(trainable, param_space=space, run_config=tune.RunConfig(name="search", storage_path="results")).fit()


def open_instances():
    store = Store("store")
    assert (store.load("instance").doubled(), store.load("from a task")) == (4.0, [Settings(3.0), Kind.FIRST])


def open_all():
    open_instances()
    model, add, subtract, imaginary, outer, array = Store("store").load("functions")
    assert (model.predict([1]), add(1), subtract(1), imaginary(), outer()()) == ({1: [11, 11]}, 11, -9, 1j, ...)
    assert (array == numpy.arange(100_000)).all()
    results = tune.Tuner.restore("results/search", trainable).get_results()
    assert [(result.metrics["score"], result.config["function"](3)) for result in results] == [(16, 9), (-4, -3)]


if __name__ == "__main__":
    globals()[sys.argv[1]]()
