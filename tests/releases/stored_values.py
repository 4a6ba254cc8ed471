"""Stores values that name internal modules, or loads them. It runs with any release, in a directory of its own.

    python stored_values.py write|open CASE...

It prints {case: a description of the value}.
"""

import json
import pickle
import sqlite3
import sys
from pathlib import Path

import numpy as np

import zmesh
from zmesh import data, rl, tune
from zmesh.data.expressions import col
from zmesh.util.checkpoint import Store

ROWS = [{"id": number, "kind": "ab"[number % 2], "facts": {"a": number}} for number in range(-3, 4)]


def expression():
    return (col("id") // 2 + col("id") % 2 > 0) | col("id").is_in([-3])


def dataset():
    Path("a.csv").write_text("id,price\n1,2.5\n2,3.5\n3,1.5\n")
    rows = data.from_items(ROWS).filter(expr=expression()).map(lambda row: row).rename_columns({"kind": "group"})
    joined = rows.join(data.read_csv("a.csv"), "inner").drop_columns("facts")
    return joined.groupby("group").sum("price").sort("group").limit(2)


def connect():
    return sqlite3.connect(":memory:")


def preprocessor():
    from zmesh.data.preprocessors import Chain, MinMaxScaler, OrdinalEncoder

    return Chain(MinMaxScaler(["id"]), OrdinalEncoder(["kind"])).fit(data.from_items(ROWS))


def error():
    def fail():
        raise ValueError(tune.FailureConfig(3))

    try:
        return zmesh.get(zmesh.remote(fail).remote())
    except ValueError as raised:
        return raised


def limit():
    """Replaced below, so it is stored by value. 0.1.0 nests such a function's pickle in that of the value."""
    return SETTINGS.max_failures


SETTINGS, ORIGINAL_LIMIT = tune.FailureConfig(4), limit
limit = zmesh.remote(limit)


def submodules():
    """Return a function whose attribute names were also modules of zmesh, which cloudpickle then refers to."""
    return lambda settings=None: [settings.local, settings.options] if settings else zmesh.get.__name__


def module():
    algorithm = rl.PPOConfig().environment("CartPole-v1").rl_module(model_config={"fcnet_hiddens": [8]}).build()
    try:
        return algorithm.get_module()
    finally:
        algorithm.stop()


def outputs_of(module):
    observations = np.linspace(-1, 1, 80, dtype=np.float32).reshape(20, 4)
    return np.asarray(module.forward_inference({"obs": observations})["action_dist_inputs"], float).round(5).tolist()


# {case: (how to make the value, how to describe it)}
CASES = {
    "dataset": (dataset, lambda rows: rows.take_all()),
    "aggregates": (lambda: data.from_items(ROWS).groupby("kind").sum("id"), lambda rows: rows.take_all()),
    "groups": (
        lambda: data.from_items(ROWS).groupby("kind").map_groups(lambda group: {"rows": [len(group["id"])]}),
        lambda rows: rows.take_all(),
    ),
    "query": (lambda: data.read_sql("select 1 as one", connect), lambda rows: rows.take_all()),
    "expression": (expression, lambda condition: len(data.from_items(ROWS).filter(expr=condition).take_all())),
    "preprocessor": (preprocessor, lambda fitted: fitted.transform(data.from_items(ROWS)).take_all()),
    "objects": (
        lambda: next(iter(data.from_items([{"a": SETTINGS}]).iter_batches(batch_format="pyarrow"))),
        lambda table: data.from_arrow(table).take_all()[0]["a"].max_failures,
    ),
    "error": (error, lambda raised: [isinstance(raised, ValueError), raised.cause.args[0].max_failures]),
    "function": (lambda: ORIGINAL_LIMIT, lambda function: function()),
    "remote function": (lambda: limit, lambda function: zmesh.get(function.remote())),
    "submodules": (submodules, lambda function: function()),
    "module": (module, outputs_of),
}


def write(case):
    value = CASES[case][0]()
    if case == "module":  # as a program pickles it itself
        Path(case).write_bytes(pickle.dumps(value))
    else:
        Store("store").save(case.replace(" ", "_"), value)
    return value


def load(case):
    if case == "module":
        from zmesh import stored

        return stored.loads(Path(case).read_bytes())
    return Store("store").load(case.replace(" ", "_"))


if __name__ == "__main__":
    mode, *cases = sys.argv[1:]
    with zmesh.init("local", num_cpus=1):
        json.dump({case: CASES[case][1]((write if mode == "write" else load)(case)) for case in cases}, sys.stdout)
