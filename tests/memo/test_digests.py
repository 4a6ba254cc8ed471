"""What counts as the same function or argument in another run of a program."""

import datetime
import types
from collections import OrderedDict
from typing import Any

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
