"""Stores classes with generated methods, and tables with object columns. It prints the same under every Python."""

import collections
import contextlib
import dataclasses
import random
import sys
import typing

import zmesh
import zmesh.data
from zmesh.util.checkpoint import Store

DATACLASSES = 6


def drawn_dataclass(seed):
    draw = random.Random(seed)
    fields = [("first", int), ("shared", typing.ClassVar[int], 5)]
    for name in "abcd":
        options = draw.choice([{"default": seed}, {"default_factory": tuple}])
        options |= {flag: draw.random() < 0.6 for flag in ("init", "repr", "compare", "kw_only")}
        fields.append((name, object, dataclasses.field(**options)))
    body = {"__module__": "__main__"}
    if seed % 2:
        fields.append(("scale", dataclasses.InitVar[int], 3))
        body["__post_init__"] = lambda self, scale: object.__setattr__(self, "first", self.first * scale)
    flags = {"frozen": seed % 3 == 0, "slots": seed % 4 == 1}
    made = dataclasses.make_dataclass("Drawn", fields, namespace=body, order=True, unsafe_hash=True, **flags)
    made.__module__ = "__main__"
    return made


def named_tuples():
    class Point(typing.NamedTuple):
        x: int
        y: int = 4

    return Point(1), collections.namedtuple("Row", ["x", "class"], rename=True)(2, 3)


class Model:
    def predict(self, value):
        return 2 * value


@zmesh.remote(memo="memo")
def table(rows):
    items = [{"model": Model(), "add": None if n % 3 == 1 else lambda x, n=n: x + n} for n in range(rows)]
    return next(iter(zmesh.data.from_items(items).iter_batches(batch_size=None, batch_format="pyarrow")))


def write():
    store = Store("store")
    store.save("dataclasses", [drawn_dataclass(seed)(7) for seed in range(DATACLASSES)])
    store.save("tuples", named_tuples())
    store.save("small", zmesh.get(table.remote(300)).take([0, 1, 2]))
    store.save("large", zmesh.get(table.remote(300)).slice(290))
    show()


def described(value):
    new = type(value)(1)
    with contextlib.suppress(dataclasses.FrozenInstanceError):
        new.first = 2
    return repr(value), dataclasses.asdict(new), new == value, new < value, len({value, new, value})


def show():
    store = Store("store")
    for value in store.load("dataclasses"):
        print(described(value), zmesh.get(zmesh.remote(described).remote(value)))
    for value in store.load("tuples"):
        print(value, value._replace(x=9), type(value)(5, 6))
    for rows in store.load("small"), store.load("large"), zmesh.get(table.remote(300)):
        print([(row["model"].predict(2), row["add"] and row["add"](1)) for row in zmesh.data.from_arrow(rows).take()])


if __name__ == "__main__":
    globals()[sys.argv[1]]()
