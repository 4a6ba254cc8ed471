"""A snapshot detects every change in place that a worker would see."""

import contextlib
import functools
import pickle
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
from zmesh._runtime.values.change_detection import CapturedGlobals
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


ITEMS = [str, float, lambda n: "x" * 400, lambda n: None, Reduced, lambda n: [0.0], lambda n: {"n": "a"}]
REPLACEMENTS = [1, 1.0, True, 0.0, -0.0, "0", b"0", np.str_("0"), None, [0.0], Reduced(0)]


def what_a_worker_sees(items):
    """Return the pickle of each item, and which mutable items are the same object."""
    first = {}
    return [
        (pickle.dumps(item), isinstance(item, list | dict | Reduced) and first.setdefault(id(item), index))
        for index, item in enumerate(items)
    ]


@pytest.mark.parametrize("seed", range(100))
def test_every_change_of_a_long_container_is_found(seed):
    rng = random.Random(seed)
    usual, rare = rng.choice([str, rng.choice(ITEMS)]), rng.choice([str, rng.choice(ITEMS)])
    items = [(rare if n > 100 and rng.random() < 0.1 else usual)(n) for n in range(rng.choice([999, 2000]))]
    table = rng.choice([items, dict(enumerate(items))])
    snapshot = Snapshot("table", table)
    for _ in range(5):
        assert not snapshot.differs()
        before, index = what_a_worker_sees(items), rng.choice([0, rng.randrange(len(items))])
        table[index] = items[index] = rng.choice([rng.choice(REPLACEMENTS), rng.choice(items)])
        assert snapshot.differs() or what_a_worker_sees(items) == before
        snapshot = Snapshot("table", table)


def test_the_global_generator_is_compared_by_identity_behind_another_of_its_class():
    own = random.Random(1)
    snapshot = Snapshot("generators", [own, random._inst])
    random.random()
    assert not snapshot.differs()
    own.random()
    assert snapshot.differs()


@pytest.mark.parametrize("dtype", ["str", "category", "string[pyarrow]", "object"])
@pytest.mark.parametrize("rows", [slice(None), slice(5, -7), [8, 1, 1]])
def test_a_dataframe_has_changed_only_after_an_assignment(dtype, rows):
    pytest.importorskip("pyarrow")
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"name": pandas.Series(["a", None, "b"] * 1001, dtype=dtype), "n": 1}).iloc[rows].copy()
    snapshot = Snapshot("frame", frame)
    assert not any(snapshot.differs() for _ in range(3))
    frame.iloc[0, 0] = "a" if frame.iloc[0, 0] == "b" else "b"
    assert snapshot.differs()


def test_a_change_beyond_the_exact_part_is_found(monkeypatch):
    monkeypatch.setattr(snapshots, "EXACT_BYTES_MAX", 1000)
    table = np.zeros(1000)
    snapshot = Snapshot("table", table)
    assert not snapshot.changed()
    table[-1] = 1
    assert snapshot.changed()


class Program:
    """Submits calls that use some arrays, on a clock that advances only by its own work and by comparisons."""

    CALL_S = 0.001

    def __init__(self, monkeypatch, count, comparison_s):
        self.now = self.comparing_s = 0.0
        self.received = []  # for each call, the version of the arrays that it got
        self.versions = []  # and the one that it should have got
        self.version = self._pickled_version = 0
        self.arrays = [np.zeros(3) for _ in range(count)]
        scan = snapshots.scan

        def slow_scan(*arguments):
            self.now += comparison_s
            self.comparing_s += comparison_s
            scan(*arguments)

        monkeypatch.setattr(snapshots, "scan", slow_scan)
        monkeypatch.setattr(snapshots, "perf_counter", lambda: self.now)
        monkeypatch.setattr(snapshots, "_budget", snapshots._Budget())
        monkeypatch.setattr(snapshots, "postponed", {})
        monkeypatch.setattr(snapshots._calls, "next_number", lambda: len(self.received))
        self._captured = None
        self._capture()

    def _capture(self):
        self._captured, self._pickled_version = CapturedGlobals(self._captured), self.version
        for number, value in enumerate(self.arrays):
            self._captured.add_value(f"array_{number}", value)
        self._captured.complete()

    def change(self, number=0):
        self.version += 1
        self.arrays[number][0] = self.version

    def submit(self):
        self.now += self.CALL_S
        if self._captured.outdated():
            self._capture()
        self.received.append(self._pickled_version)
        self.versions.append(self.version)
        return len(self.received) - 1

    def read(self, call):
        snapshots.check_result(call)
        assert self.received[call] == self.versions[call]


@pytest.mark.parametrize(("count", "comparison_s"), [(1, 0.01), (8, 0.01), (200, 0.0002)])
@pytest.mark.parametrize("calls", [300, 10_000])
@pytest.mark.parametrize("in_flight", [1000, 10_000])
def test_comparisons_take_a_bounded_share_from_the_first_call(monkeypatch, count, comparison_s, calls, in_flight):
    program = Program(monkeypatch, count, comparison_s)
    program.submit()
    program.change()
    program.read(0)
    for _ in range(calls):
        if (oldest := program.submit() - in_flight) >= 0:
            program.read(oldest)
    program.read(calls)
    forced_s = (6 + 2 * calls / in_flight) * count * comparison_s
    allowed_s = snapshots.BUDGET_MIN_S + calls * (snapshots.CHEAP_S + snapshots.BUDGET_SHARE * 2 * program.CALL_S)
    assert program.comparing_s < forced_s + allowed_s


def test_changes_between_rounds_are_always_sent_and_cost_little(monkeypatch):
    program = Program(monkeypatch, 1, 0.01)
    for _ in range(10):
        for call in [program.submit() for _ in range(1000)]:
            program.read(call)
        program.change()
    assert program.comparing_s < program.now / 3


@pytest.mark.parametrize("seed", range(50))
def test_no_result_from_an_old_value_is_read(monkeypatch, seed):
    rng, program = random.Random(seed), Program(monkeypatch, 3, 0.1)
    program.submit()
    for action in rng.choices(["submit", "read", "change"], [30, rng.choice([1, 10]), 1], k=300):
        with contextlib.suppress(SerializationError):
            if action == "submit":
                program.submit()
            elif action == "read":
                program.read(rng.randrange(len(program.received)))
            else:
                program.change(rng.randrange(3))


def test_a_call_that_may_depend_on_an_old_value_raises_once(monkeypatch):
    program = Program(monkeypatch, 1, 1.0)
    first, _, _ = program.submit(), program.submit(), program.submit()
    program.change()
    stale = program.submit()
    program.read(first)
    dependent = program.submit()
    for call in dependent, stale, stale:
        with pytest.raises(SerializationError, match="`array_0` was changed in place"):
            program.read(call)
    program.read(program.submit())


def test_a_variable_that_changes_within_a_round_is_compared_before_every_call(monkeypatch):
    program = Program(monkeypatch, 1, 0.01)
    for calls in 3, 500, 500:
        for _ in range(calls):
            program.submit()
        program.change()
    assert program.received == program.versions
