"""What counts as the same function or argument in another run of a program."""

import datetime
import gc
import os
import random
import types
from collections import OrderedDict
from typing import Any

import numpy as np
import pytest

pytest.importorskip("joblib")

from zmesh._memo.digests import digest

pytestmark = pytest.mark.slow  # CI installs the extras for slow tests

PROGRAM = """
import functools, threading
LOCK, RATE, TABLE = threading.Lock(), 1, {"a": [2]}
unused = 1
class Base:
    def step(self): return 3
class Model(Base):
    size = 4
    @property
    def area(self): return 5
@functools.lru_cache
def cached(x): return x * 6
def helper(x, by=7): return x and f(x - by)  # they call each other
def f(x):
    "Text."
    with LOCK:
        return helper(x) + cached(x) + RATE + TABLE["a"][0] + Model().step()
given = [lambda x, y=8: x * y, Model(), Model().step]
"""


def digests(edit: tuple[str, str] = ("", "")) -> tuple[str, str]:
    """Return the digests of a function and of some arguments, after an edit of the program."""
    assert edit[0] in PROGRAM
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(PROGRAM.replace(*edit) if edit[0] else PROGRAM, space)
    return digest(space["f"], str), digest(space["given"], str)


@pytest.mark.parametrize("clause", ["except ValueError", "except* ValueError", "except"])
@pytest.mark.parametrize("outer", ["{}", "def f(x):\n {}\n return f"])
def test_moving_a_statement_out_of_a_try_block_changes_the_digest(clause, outer):
    def digest_of(body):
        space = {"__name__": "__main__"}
        exec(outer.format(f"def f(x):\n  try:\n{body}"), space)
        return digest(space["f"], str)

    inside = f"   abs(x)\n   int(x)\n  {clause}:\n   print(x)"
    assert digest_of(inside) == digest_of("   # a comment\n" + inside)
    assert digest_of(inside) != digest_of(f"   abs(x)\n  {clause}:\n   print(x)\n  else:\n   int(x)")


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ("def f(a=1, /, **others): return a", "def f(a=1, **others): return a", False),
        ("def f(): 'one'; return 'one'", "def f(): 'two'; return 'two'", False),
        ("def f(): 'one'; return 'same'", "def f(): 'two'; return 'same'", True),
    ],
)
def test_a_slash_and_a_docstring_count_where_they_change_a_result(first, second, is_equal):
    def digest_of(source):
        space = {"__name__": "__main__"}
        exec(source, space)
        return digest(space["f"], str)

    assert (digest_of(first) == digest_of(second)) == is_equal


RECORDS = {
    "model": "class Record(pydantic.BaseModel):",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass\nclass Record:",
    "dataclass": "@dataclasses.dataclass\nclass Record:",
    "dataclass with slots": "@dataclasses.dataclass(slots=True, frozen=True)\nclass Record:",
    "attrs": "@attrs.define\nclass Record:",
    "named tuple": "class Record(typing.NamedTuple):",
}
VALIDATOR = "a: int; b: int\n @pydantic.field_validator({!r})\n def check(cls, value): return -value"


@pytest.mark.parametrize(
    ("kinds", "body", "values"),
    [
        (RECORDS, "rate: int = {}", (1, 2)),
        (RECORDS, "{}: int; {}: int", ("ab", "ba")),
        (RECORDS, "rate: int\n def __call__(self): return {}", (1, 2)),
        (RECORDS, "rate: int\n predict = staticmethod(statistics.{})", ("mean", "median")),
        (["dataclass"], "rate: int\n predict = statistics.{}", ("mean", "median")),
        (RECORDS, "rate: int\n def predict(self): return {}", (1, 2)),
        (["model", "pydantic dataclass"], "rate: {} = 1", ("int", "float")),
        (["model", "pydantic dataclass"], "rate: int = pydantic.Field(gt={})", (1, 2)),
        (["model", "pydantic dataclass"], "rate: int = pydantic.Field(default_factory=lambda: {})", (1, 2)),
        (["model", "pydantic dataclass"], VALIDATOR, "ab"),
        (["model"], "_rate: int = {}", (1, 2)),
        (["model"], "class Inner(pydantic.BaseModel): rate: int = {}\n inner: list[Inner]\n", (1, 2)),
        (["dataclass"], "rate: int = dataclasses.field(default_factory=lambda: {})", (1, 2)),
        (["attrs"], "rate: int = attrs.field(factory=lambda: {})", (1, 2)),
        (["attrs"], "rate: int = attrs.field(converter={})", ("int", "float")),
    ],
)
def test_the_fields_of_a_record_count(kinds, body, values):
    for package in "attrs", "pydantic":
        pytest.importorskip(package)

    def digest_of(kind, value, is_collected=False):
        space = {"__name__": "__main__"}
        text = body.format(*value) if body.count("{}") == 2 else body.format(value)
        exec(f"import attrs, dataclasses, pydantic, statistics, typing\n{RECORDS[kind]}\n {text}", space)
        if is_collected:
            gc.collect(1)
        return digest(space["Record"], str)

    for kind in kinds:
        assert (
            digest_of(kind, values[0], is_collected=True) == digest_of(kind, values[0]) != digest_of(kind, values[1])
        ), kind


@pytest.mark.parametrize(
    "source",
    [
        "class V: __version__ = X",
        "class Meta(type):\n def method(cls): return X\nclass V(metaclass=Meta): pass",
        "def V(): return V.rate\nV.rate = X",
        "def helper(): pass\nhelper.rate = X\ndef V(): return helper.rate",
        "@functools.singledispatch\ndef V(x): pass\nV.register(int, lambda x: X)",
        "@functools.singledispatch\ndef f(x): pass\nV = functools.wraps(f)((lambda rate: lambda x: rate * f(x))(X))",
        "class V:\n @functools.singledispatchmethod\n def method(self, x): return X",
        "class V:\n @functools.cache\n def __call__(self): return X",
        "class V: __call__ = functools.partialmethod(print, X)",
        "@dataclasses.dataclass\nclass V: size: int = dataclasses.field(metadata={'unit': X})",
        "V = types.MappingProxyType({'rate': X})",
        "V = {X: 0}.keys()",
        "V = {0: X}.values()",
        "import collections\nV = collections.OrderedDict(rate=X).items()",
        "V = memoryview(bytes([X]))",
        "import struct\nV = struct.Struct('Xi')",
        "V = compile('X + rate', 'formula', 'eval')",
        "import string, threading\nV = string.Template('X'); V.locks = [threading.Lock()]",
        "V = np.ma.array([1, 2, 3], mask=np.arange(3) == X)",
        "V = np.ma.array([X, 0], mask=[False, True])",
        "class Length(np.ndarray): pass\nV = np.ones(2).view(Length); V.unit, V.itself = X, V",
    ],
)
def test_an_edit_counts_wherever_python_keeps_it(source):
    def digest_of(value):
        space = {"__name__": "__main__"}
        exec("import dataclasses, functools, types, numpy as np\n" + source.replace("X", value), space)
        return digest(eval("lambda: V", space), str)

    assert digest_of("1") == digest_of("1") != digest_of("2")


@pytest.mark.parametrize("holder", [dict, types.SimpleNamespace])
def test_an_argument_may_hold_what_only_cloudpickle_can_send(holder):
    def digest_of(rate=1, inside=1, behind=1):
        return digest(holder(rate=rate, views=[types.MappingProxyType({0: inside}), behind]), str)

    assert digest_of() == digest_of()
    assert len({digest_of(), digest_of(rate=2), digest_of(inside=2), digest_of(behind=2)}) == 4


def test_such_an_argument_keeps_the_state_of_its_base_class():
    space = {"__name__": "__main__"}
    exec("class Tags(set): pass", space)
    first, other = space["Tags"]({1}), space["Tags"]({2})
    first.views = other.views = [types.MappingProxyType({})]
    assert digest(first, str) != digest(other, str)


def test_calling_a_function_with_singledispatch_changes_no_digest():
    def digest_of(default, is_called=False):
        space = {"__name__": "__main__"}
        exec(f"import functools\n@functools.singledispatch\ndef kind(x): return {default}", space)
        if is_called:
            space["kind"](1)
        return digest(eval("lambda: kind", space), str)

    assert digest_of(1) == digest_of(1, is_called=True) != digest_of(2)


def test_a_view_of_pointers_counts_by_its_type():
    first, other = (memoryview(bytes([number] * 8)).cast("P") for number in (1, 2))
    digests = [digest(eval("lambda: view", {"__name__": "__main__", "view": view}), str) for view in (first, other)]
    assert digests[0] == digests[1]


def test_the_mask_of_an_argument_counts():
    first, same, other = (np.ma.array([1, 2], mask=mask) for mask in ([0, 1], [0, 1], [1, 0]))
    assert digest(first, str) == digest(same, str) != digest(other, str)


def test_a_mapped_array_counts_by_its_values_wherever_its_file_is(tmp_path):
    def digest_of(name, values):
        np.save(tmp_path / name, values)
        return digest(np.load(tmp_path / name, mmap_mode="r"), str)

    assert digest_of("first.npy", [1, 2]) == digest_of("moved.npy", [1, 2]) != digest_of("first.npy", [1, 3])


WRAPPINGS = [
    "[INNER, lock]",
    "dict(a=INNER, b=lock)",
    "(lock, INNER)",
    "{1: INNER, 2: 0}",
    "collections.defaultdict(list, {None: INNER, 'b': 0})",
    "collections.Counter({None: 1, INNER if callable(INNER) else closure(INNER, 0): 2})",
    "collections.defaultdict(int, {None: 1, closure(INNER, 0): 2})",
    "collections.deque([INNER, lock])",
    "functools.cache(closure(INNER, lock))",
    "functools.partial(print, INNER)",
    "functools.partial(print, INNER, lock)",
    "types.SimpleNamespace(a=INNER, b=lock)",
    "Holder(INNER, lock)",
    "Holder(INNER, lock).method",
    "closure(INNER, lock)",
    "closure(INNER, None)",
    "lambda inner=INNER, lock=lock: inner",
    "lambda: (INNER, root)",
    "type('Class', (Holder,), dict(__module__='__main__', a=INNER, b=lock))",
]
HOLDERS = """
import collections, functools, threading, types
lock = threading.Lock()
class Holder:
    first: object
    def __init__(self, first, second): self.first, self.second, self.itself = first, second, self
    def method(self): pass
def closure(first, second): return lambda: (first, second)
"""


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "60"))))
def test_a_helper_counts_however_it_is_held_beside_what_cannot_be_hashed(seed):
    generator = random.Random(seed)
    wrappings = generator.choices(WRAPPINGS, k=generator.randint(1, 4))

    def digest_of(result):
        space = {"__name__": "__main__"}
        lines = [HOLDERS, f"def v0(): return {result}"]
        for index, wrapping in enumerate(wrappings):
            lines.append(f"v{index + 1} = " + wrapping.replace("INNER", f"v{index}"))
        exec("\n".join([*lines, f"def root(): return v{len(wrappings)}"]), space)
        return digest(space["root"], str)

    assert digest_of(1) == digest_of(1) != digest_of(2), wrappings


def test_a_function_and_an_argument_count_with_all_of_the_program_to_which_they_refer() -> None:
    function, given = digests()
    for old, new in (("return 3", "return 0"), ("size = 4", "size = 0"), ("return 5", "return 0")):
        now = digests((old, new))
        assert now[0] != function, old
        assert now[1] != given, old
    for old, new in (("RATE, TABLE = threading.Lock(), 1", "RATE, TABLE = threading.Lock(), 0"), ("[2]", "[0]")):
        assert digests((old, new))[0] != function, old
    for old, new in (("x * 6", "x * 0"), ("by=7", "by=0"), ("x - by", "x + by")):
        assert digests((old, new))[0] != function, old
    assert digests(("y=8", "y=0"))[1] != given
    for old, new in (("unused = 1", "unused = 0"), ('"Text."', '"Words."'), ("  # they call each other", "\n")):
        assert digests((old, new)) == (function, given), old


def test_values_that_differ_have_other_digests() -> None:
    hour = datetime.datetime(2020, 10, 25, 2)
    pairs: tuple[tuple[Any, Any], ...] = (
        (OrderedDict(a=1, b=2), OrderedDict(b=2, a=1)),
        (hour, hour.replace(fold=1)),  # an hour later, where clocks are put back
        ({1, 2}, {1, 3}),
        (types.SimpleNamespace(a=1), types.SimpleNamespace(a=1.0)),
    )
    for one, other in pairs:
        assert digest(one, str) != digest(other, str)


@pytest.mark.parametrize("source", ["random import random", "random import gauss", "numpy.random import rand"])
def test_the_state_of_a_global_generator_does_not_count(source: str) -> None:
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(f"from {source} as draw\ndef f(): return draw()", space)
    for value in (space["f"], [space["draw"]]):
        before = digest(value, str)
        space["draw"].__self__.seed()
        assert digest(value, str) == before
