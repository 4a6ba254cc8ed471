"""Which calls count as changing the variables of their function."""

import functools
import pickle
import random
import re
import sys
import threading
import types

import numpy as np
import pytest

from zmesh._runtime.values.function_state import FunctionState

CHANGING = [
    "count = 0\ndef f():\n global count\n count += 1",
    "def f():\n global first\n first = 5",
    "seen = set()\ndef add(): seen.add(1)\ndef f(): add()",
    "seen = set(range(100_000))\ndef f(): seen.add(-1)",
    "def f(seen={}): seen[1] = None",
    "def f(): f.calls = 1",
    "def outer():\n n = 0\n def f():\n  nonlocal n\n  n += 1\n return f\nf = outer()",
    "rng = np.random.default_rng(0)\nf = lambda: rng.random()",
    "f = random.Random(0).random",
    "counts = np.zeros(10)\ndef f(): counts[3] += 1",
    "last = None\ndef f():\n global last\n last = np.zeros(100_000)",
    "f = functools.partial(lambda big, seen: seen.append(1), np.zeros(100_000), [])",
    "class A:\n n = 0\n @classmethod\n def add(cls): cls.n += 1\ndef f(): A.add()",
    "class A:\n def __init__(self): self.lock, self.n = threading.Lock(), 0\n def f(self): self.n += 1\nf = A().f",
    "seen = []\nclass A:\n def __call__(self): seen.append(1)\nclass B(A): pass\nf = B()",
    "state = {'model': threading.Lock(), 'n': 0}\ndef f(): state['n'] += 1",
    "def f(): helpers.count += 1",
    "def f(): helpers.add()",
    "def f():\n import own_helpers\n own_helpers.count += 1",
    "def f():\n from own_helpers import add\n add()",
    "counts = np.zeros(1_000_000)\ndef f(): counts[-3] += 1",
    "counts = dict.fromkeys(range(100_000), 0)\ndef f(): counts[3] += 1",
    "bins = [[0] * 1000 for _ in range(100)]\ndef f(): bins[99][3] += 1",
    "locks = [threading.Lock()] * 100\ndef f(): locks.pop()",
]
UNCHANGED = [
    "table = {i: str(i) for i in range(100_000)}\ndef f(): return table[3]",
    "def f(): return np.random.default_rng(3).random() + random.random()",
    "def f():\n seen = set()\n seen.add(1)",
    "client = None\ndef f():\n global client\n client = client or threading.Lock()",
    "class Net:\n def __init__(self): self.w, self.n = np.ones(100_000), 3\n"
    "models = {}\ndef f(): models.setdefault('a', Net())",
    "load = functools.cache(lambda: [1])\ndef f(): return load()",
    *(f"g = functools.lru_cache({size})(lambda x: [x])\ndef f(): g(random.random())" for size in (None, 1, 9)),
    "def f(): return helpers.count",
    "table = np.zeros(5_000_000)\ndef f(): return table[3]",
    "a = [threading.Lock()]\na.append(a)\ndef f(): return a, f",
]


@pytest.fixture
def namespace(source, monkeypatch, tmp_path):
    helpers = types.ModuleType("own_helpers")
    helpers.__file__ = str(tmp_path / "own_helpers.py")
    exec("count = 0\ndef add():\n global count\n count += 1", vars(helpers))
    monkeypatch.setitem(sys.modules, helpers.__name__, helpers)
    modules = {module.__name__: module for module in (functools, random, threading)}
    exec(source, namespace := {"__name__": "__main__", "np": np, "helpers": helpers, **modules})
    return namespace


@pytest.mark.parametrize("source", CHANGING + UNCHANGED)
def test_a_change_of_the_variables_is_detected(source, namespace):
    state = FunctionState(namespace["f"])
    state.extend()
    assert not state.has_changed()
    for _ in range(2):
        namespace["f"]()
        assert state.has_changed() == (source in CHANGING)
        state.extend()


@pytest.mark.parametrize("source", CHANGING)
def test_a_change_is_undone_unless_it_is_in_a_compiled_method_or_a_large_nested_collection(source, namespace):
    state = FunctionState(namespace["f"])
    state.extend()
    undo = state.prepare_undo()
    namespace["f"]()
    is_lasting = re.search(r"Random\(|(bins|locks) =", source)
    assert undo() == (not is_lasting) == (not state.has_changed())


@pytest.mark.parametrize(
    "source",
    [
        "held = {'seen': set()}\ndef f(): held['seen'].add(random.randbytes(70_000))",
        "held = {}\ndef f(): held.setdefault('lock', threading.Lock()); held['n'] = held.get('n', 0) + 1",
        "@functools.cache\ndef rng(): return random.Random(0)\ndef f(): rng().random()",
        "@functools.lru_cache\ndef seen(name): return {}\ndef f(): seen('a')[random.random()] = 1",
    ],
)
def test_what_the_first_call_creates_is_watched(source, namespace):
    state = FunctionState(namespace["f"])
    namespace["f"]()
    assert not state.has_changed()
    assert state.extend()
    namespace["f"]()
    assert state.has_changed()


@pytest.mark.parametrize("source", ["keys = []\nf = functools.cache(lambda key: keys.append(key))"])
def test_the_variables_of_a_cached_function_are_watched_after_loading(namespace):
    state = FunctionState(namespace["f"])
    namespace["f"]("model")
    state.watch_cached_functions()
    namespace["f"]("model")
    assert not state.has_changed()
    namespace["f"]("other")
    assert state.has_changed()


@pytest.mark.parametrize("source", ["own = other = 0\ndef f():\n global own\n own += 1"])
def test_undoing_leaves_the_other_variables_of_a_module(namespace):
    undo = FunctionState(namespace["f"]).prepare_undo()
    namespace["f"]()
    namespace["other"] = 5
    assert undo()
    assert (namespace["own"], namespace["other"]) == (0, 5)


@pytest.mark.parametrize(
    ("module", "create", "call"),
    [
        ("pandas", "m.DataFrame({'a': [1, 2], 'b': ['x', 'y']}).set_index('b')", "value.loc['x'], value[value.a > 1]"),
        ("pandas", "m.Series(['x', 'y'], m.to_datetime([1, 2]), 'category')", "value.iloc[0], value.str.upper()"),
        ("pandas", "m.DataFrame({'b': [*map(str, range(100_000))]})", "value.iloc[5]"),
        ("polars", "m.DataFrame({'b': ['x', 'y']})", "value.filter(b='x')"),
        ("pyarrow", "m.table({'b': ['x', 'y']})", "value['b'][0]"),
        ("pathlib", "m.Path('a/b')", "str(value), value.parent, hash(value)"),
        ("re", "m.compile('a')", "value.match('a')"),
        ("scipy.sparse", "m.csr_matrix(np.eye(3))", "value @ np.ones(3)"),
        ("sklearn.linear_model", "m.Ridge().fit([[0], [1]], [0, 1])", "value.predict([[2]])"),
        ("sklearn.ensemble", "m.RandomForestClassifier(2).fit([[0], [1]], [0, 1])", "value.predict([[2]])"),
        ("torch", "m.nn.Linear(2, 2)", "value(m.ones(2))"),
    ],
)
def test_reading_the_object_of_a_library_is_no_change(module, create, call):
    namespace = {"__name__": "__main__", "np": np, "m": pytest.importorskip(module)}
    namespace["value"] = pickle.loads(pickle.dumps(eval(create, namespace)))
    state = FunctionState(function := eval(f"lambda: ({call})", namespace))
    for _ in range(3):
        function()
        state.extend()
        assert not state.has_changed()


def test_a_module_is_watched_once_a_call_has_imported_it(monkeypatch, tmp_path):
    def count():
        import late_counter

        late_counter.calls += 1

    (tmp_path / "late_counter.py").write_text("calls = 0")
    monkeypatch.syspath_prepend(tmp_path)
    state = FunctionState(count)
    count()
    assert (state.extend(), state.extend(), state.has_changed()) == (True, False, False)
    count()
    del sys.modules["late_counter"]
    assert state.has_changed()


def test_a_mapped_array_is_not_read(tmp_path):
    class Unreadable(np.memmap):
        def __reduce_ex__(self, protocol):
            pytest.fail("the array was pickled")

    arrays = {"x": Unreadable(tmp_path / "x", "u1", "w+", shape=1 << 20)}
    assert not FunctionState(lambda: arrays).has_changed()
