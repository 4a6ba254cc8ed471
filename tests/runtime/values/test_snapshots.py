"""A snapshot detects every change in place that a worker would see."""

import functools
import itertools
import random
import threading
import types
from array import array
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from zmesh._runtime.values import snapshots
from zmesh._runtime.values.snapshots import Snapshot, is_constant
from zmesh.exceptions import SerializationError


class Plain:
    def __init__(self) -> None:
        self.x = 1
        self.inner = {"list": [1]}


@dataclass(slots=True)
class Slotted:
    x: int = 1


class Reduced:
    def __init__(self, x=1):
        self.x = x

    def __reduce__(self):
        return Reduced, (self.x,)

    def read(self):
        return self.x


CHANGES: dict[str, tuple[Any, Callable[[Any], Any]]] = {
    "value of a dict": ({"a": 0.1}, lambda v: v.update(a=0.5)),
    "key of a dict": ({"a": 1}, lambda v: v.update(b=v.pop("a"))),
    "list in a dict in a tuple": (({"a": [1]},), lambda v: v[0]["a"].append(2)),
    "set": ({1}, lambda v: v.add(2)),
    "deque": (deque([1]), lambda v: v.append(2)),
    "bytearray": (bytearray(b"a"), lambda v: v.extend(b"b")),
    "counter": (Counter("a"), lambda v: v.update("a")),
    "attribute": (Plain(), lambda v: setattr(v, "x", 2)),
    "list in a dict of an object": (Plain(), lambda v: v.inner["list"].append(2)),
    "slot": (Slotted(), lambda v: setattr(v, "x", 2)),
    "namespace": (types.SimpleNamespace(x=1), lambda v: setattr(v, "x", 2)),
    "array": (np.zeros(3), lambda v: v.fill(1)),
    "large array": (np.zeros(1_000_000), lambda v: v.put(999_999, 1)),
    "strided array": (np.zeros(10)[::2], lambda v: v.put(1, 1)),
    "shape of an array": (np.zeros(4), lambda v: v.resize((2, 2), refcheck=False)),
    "large list": (list(range(100_000)), lambda v: v.__setitem__(-1, 0)),
    "order of a dict": ({"a": 1, "b": 2}, lambda v: v.update(a=v.pop("a"))),
    "integer to float": ([1], lambda v: v.__setitem__(0, 1.0)),
    "integer to bool": ([1], lambda v: v.__setitem__(0, True)),
    "sign of zero": ([0.0], lambda v: v.__setitem__(0, -0.0)),
    "bound method": (Reduced().read, lambda v: setattr(v.__self__, "x", 2)),
    "built-in bound method": ({"a": 1}.get, lambda v: v.__self__.clear()),
    "partial": (functools.partial(max, [1]), lambda v: v.args[0].append(2)),
    "custom pickling": (Reduced(), lambda v: setattr(v, "x", 2)),
    "function in a list": ([lambda: 1], lambda v: v.__setitem__(0, lambda: 1)),
    "seeded generator": (random.Random(1), lambda v: v.random()),
    "member that cannot be pickled": ([1], lambda v: v.append(threading.Lock())),
    "plain array": (array("i", [1]), lambda v: v.append(2)),
    "array for an array": ({"a": np.zeros(3)}, lambda v: v.update(a=np.ones(3))),
}


@pytest.mark.parametrize("kind", CHANGES)
def test_snapshot_detects_an_in_place_change(kind: str) -> None:
    value, change = CHANGES[kind]
    snapshot = Snapshot("value", value)
    assert not is_constant(value)
    assert not snapshot.changed()
    change(value)
    assert snapshot.changed()


@pytest.mark.parametrize("value", [1, "a", (1, ("a", None)), len, types, Plain, random.random, np.random.mtrand._rand])
def test_immutable_values_and_global_random_generators_need_no_change_detection(value):
    assert is_constant(value)


def test_cyclic_values_are_supported():
    value = []
    value.append(value)
    snapshot = Snapshot("value", value)
    assert not snapshot.changed()
    value.append(1)
    assert snapshot.changed()


@pytest.fixture
def slow_clock(monkeypatch):
    """Every reading of the clock takes 0.1 s, and so does every comparison."""
    monkeypatch.setattr(snapshots, "perf_counter", functools.partial(next, itertools.count(0, 0.1)))
    monkeypatch.setattr(snapshots, "postponed", {})


@pytest.mark.parametrize("is_called_again", [False, True])
def test_a_change_after_a_postponed_comparison_raises_for_the_calls_since(slow_clock, monkeypatch, is_called_again):
    monkeypatch.setattr(snapshots.PROCESS, "next_call", itertools.count(10).__next__)
    table = np.zeros(3)
    snapshot = Snapshot("table", table)
    while len(snapshots.postponed) < 2:
        assert not snapshot.changed()
    table[0] = 1
    if is_called_again:
        with pytest.raises(SerializationError, match="`table` was changed in place"):
            any(snapshot.changed() for _ in range(20))  # the budget refills
    for _ in range(2):
        with pytest.raises(SerializationError, match="`table` was changed in place"):
            snapshots.check_result(10)
    snapshots.check_result(9)
    snapshots.check_result(11)
    assert snapshot.changed()


def test_forced_comparison_detects_changes_even_if_comparing_is_slow(slow_clock, caplog):
    table = np.zeros(3)
    snapshot = Snapshot("table", table)
    snapshot.compare_always()
    assert not any(snapshot.changed() for _ in range(100))
    table[0] = 1
    assert snapshot.changed()
    assert not caplog.messages
