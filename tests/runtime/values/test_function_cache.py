"""A function is pickled once for all its options, and again after any change."""

import pickle
import random
import subprocess
import sys

import numpy as np
import pytest

from tests.until import HANGS_S
from zmesh._runtime.session.function_cache import FunctionCache

SCRIPT = """
rate, items, table = 0, [], np.zeros(10_000)
def helper(offset=0):
    return offset + getattr(unused, "extra", 0)
def unused():
    pass
def task():
    return rate, list(items), table.sum(), helper()
"""
CHANGES = [
    "unused.extra = {n}",
    "vars(unused).clear()",
    "rate = {n}",
    "items.append({n})",
    "table[{n}] = 1",
    "helper.__defaults__ = ({n},)",
    "def helper(offset=1): return offset + {n}",
    "task.__code__ = (lambda: ({n}, rate, list(items), table.sum(), helper())).__code__",
]


@pytest.mark.parametrize("seed", range(3))
def test_cached_pickle_behaves_like_the_current_function(seed):
    rng, cache, space = random.Random(seed), FunctionCache(), {"np": np, "__name__": "script"}
    exec(SCRIPT, space)
    for number in range(40):
        exec(rng.choice(CHANGES).format(n=number), space)
        for retried in rng.sample([(), (KeyError,)], 2):
            pickled = cache.pickle(space["task"], retried, "task", None)
            function, classes = pickle.loads(pickled.blob)
            assert (function(), classes) == (space["task"](), retried)
            assert cache.pickle(space["task"], retried, "other", None) is pickled


DATACLASS = """
import dataclasses, os, zmesh
from zmesh._runtime.values import by_value

@dataclasses.dataclass
class Point:
    x: int | None
    tags: list[str] = dataclasses.field(default_factory=list)
    def scaled(self):
        return self.x * SCALE + self.offset

zmesh.init("local", num_cpus=1)
task = zmesh.remote(lambda point: (point, repr(point), point.scaled(), os.environ["STEP"]))
for SCALE, Point.offset, step in (1, 0, "a"), (2, 0, ""), (2, 5, ""), (2, 5, "b"):
    if step:
        os.environ["STEP"] = step
    assert zmesh.get(task.options(name=f"{SCALE}").remote(Point(3))) == task.function(Point(3))
    assert by_value._capsule_of(Point, "Point").content is by_value._capsule_of(Point, "Point").content is not None
"""


def test_a_dataclass_is_pickled_once_until_it_changes():
    subprocess.run([sys.executable, "-c", DATACLASS], check=True, timeout=HANGS_S)
