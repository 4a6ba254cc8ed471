"""A typical user script. test_script.py runs it and checks the report that it prints.

Tasks receive instances of the script's own classes and functions and apply the probes in VALUES, as does the script
itself. Then tasks and actors write pickles and start processes that must resolve the script's names.
"""

import abc
import collections
import concurrent.futures
import enum
import functools
import inspect
import json
import multiprocessing
import os
import pickle
import struct
import sys
import typing
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import zmesh

T = typing.TypeVar("T")
SCALE = 3


class Slots:
    __slots__ = ("__own", "x")

    def __init__(self, x: int = 1) -> None:
        self.x = x
        self.__own = 2 * x

    def own(self) -> int:
        return self.__own


class MoreSlots(Slots):
    __slots__ = ("__weakref__", "y")


class Wrapped:
    __slots__ = ("x",)


class Default:
    """A slot with a default value."""

    def __init__(self, slot: Any) -> None:
        self.slot = slot

    def __get__(self, instance: Any, owner: Any) -> Any:
        return self.slot.__get__(instance) if instance is not None else "default"


Wrapped.x = Default(Wrapped.x)


class Named:
    __slots__ = {"x": "what it is"}  # with docstrings for help()


@dataclass(slots=True, order=True)
class Data:
    a: int = 1
    b: list[int] = field(default_factory=list)


class Box(typing.Generic[T]):  # noqa: UP046
    __slots__ = ("value",)

    def __init__(self, value: T) -> None:
        self.value = value


class Pair(typing.NamedTuple):
    first: int
    second: int = 2


class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self) -> int: ...


class Square(Shape):
    class Kind(enum.Enum):
        BIG = (1, "big")

        def __init__(self, number: int, text: str) -> None:
            self.text = text

    def area(self) -> int:
        return 4

    @functools.cached_property
    def lazy(self) -> int:
        return self.area() + 1

    @functools.lru_cache(maxsize=3)  # noqa: B019
    def twice(self, x: int) -> int:
        return 2 * x


@functools.cache
def fibonacci(n: int) -> int:
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


@functools.singledispatch
def kind(value: object) -> str:
    return "object"


@kind.register
def _(value: int) -> str:
    return "int"


class HasArea(typing.Protocol):
    def area(self) -> int: ...


class Options(typing.TypedDict):
    x: int


class MoreOptions(Options, total=False):
    y: int


UserID = typing.NewType("UserID", int)


def has_dict(value: Any) -> bool:
    return hasattr(value, "__dict__")


VALUES: dict[str, tuple[Any, Callable[[Any], Any]]] = {
    "slots": (Slots(3), lambda v: (v.x, v.own(), has_dict(v), type(v)(4).own())),
    "inherited slots": (MoreSlots(3), lambda v: (v.own(), weakref.ref(v)() is v, hasattr(v, "y"), has_dict(v))),
    "wrapped slots": (Wrapped, lambda c: (c.x, setattr(c(), "y", 1) if has_dict(c()) else "no dict")),
    "described slots": (Named, lambda c: (c.__slots__, has_dict(c()))),
    "dataclass with slots": (Data(2), lambda v: (v, v < type(v)(3), has_dict(v))),
    "generic": (Box[int](3), lambda v: (v.value, type(v)[str]("x").value, has_dict(v))),
    "named tuple": (Pair(1), lambda v: (v, v._replace(first=5))),
    "abstract": (Shape, lambda c: sorted(c.__abstractmethods__)),
    "subclass": (Square(), lambda v: (v.area(), isinstance(v, Shape), type(v).__qualname__)),
    "enum in a class": (Square.Kind.BIG, lambda v: (v, v.text, type(v)["BIG"] is v, Square.Kind.BIG is v)),
    "cached_property": (Square(), lambda v: (v.lazy, v.lazy)),
    "lru_cache on a method": (Square(), lambda v: (v.twice(2), type(v).twice.cache_parameters())),
    "cache": (fibonacci, lambda f: (f(50), f.cache_info().currsize, f.__name__, f is fibonacci)),
    "singledispatch": (kind, lambda f: (f(1), f("x"), f(True))),
    "protocol": (HasArea, lambda c: c._is_protocol),
    "typed dict": (MoreOptions, lambda c: (c(x=1), sorted(c.__optional_keys__), typing.is_typeddict(c))),
    "layout of bytes": (struct.Struct("<IH"), lambda v: v.unpack(bytes(6))),
    "new type": (UserID, lambda c: (c(3), c.__name__)),
    "counter": (collections.Counter("aab"), lambda v: v.most_common(1)),
}


def double(x: int) -> int:
    return 2 * x


def scaled(data: Data) -> Data:
    return Data(SCALE * data.a)


@zmesh.remote
def run_probe(name: str, value: Any) -> str:
    return repr(VALUES[name][1](value))


@zmesh.remote
def spread(method: str, function: Callable[[int], int] = double) -> Any:
    """Start a process pool inside a task, as existing code often does."""
    context = multiprocessing.get_context(method)
    with concurrent.futures.ProcessPoolExecutor(1, mp_context=context) as pool:
        return [*pool.map(function, range(3)), *pool.map(double, range(3)), *pool.map(scaled, [Data(1)])]


@zmesh.remote
def source() -> list[int]:
    return [len(inspect.getsource(definition)) for definition in (double, Data)]


@zmesh.remote
class Trainer:
    def __init__(self) -> None:
        self.state = [Data(5), Pair(1), Square.Kind.BIG, double, fibonacci]

    def save(self, path: str) -> None:
        with open(path, "wb") as file:
            pickle.dump(self.state, file)

    def has(self, function: Any) -> bool:
        return function is self.state[3] is double

    def load(self, path: str) -> bool:
        with open(path, "rb") as file:
            return bool(pickle.load(file) == self.state)


class Settings:
    factor = 1

    def scaled(self) -> int:
        return self.factor * SCALE


@zmesh.remote
def change() -> Settings:
    Settings.factor = 100
    return Settings()


@zmesh.remote
def factor_of(settings: Any) -> int:
    return int(type(settings).factor)


@zmesh.remote
def back_again(value: Any) -> Any:
    return value


notes = ["first"]


def last_note() -> str:
    return notes[-1]


@zmesh.remote
def call(function: Callable[[], Any]) -> Any:
    return function()


def word() -> str:
    return "old"


@zmesh.remote
def words() -> tuple[str, int]:
    return word(), SCALE


@zmesh.remote
class Speaking:
    def words(self) -> tuple[str, int]:
        return word(), SCALE


PARAMETERS = {"volume": 1}


@zmesh.remote
def price() -> tuple[int, int]:
    return PARAMETERS["volume"], Settings.factor


opened: Any = None


def open_once() -> None:
    global opened
    opened = abs


def sweep() -> list[Any]:
    """Mutate variables in place, then check that an unchanged function is not registered again."""
    step = {"size": 1}

    @zmesh.remote
    def taken() -> int:
        return step["size"]

    results: list[Any] = [zmesh.get(price.remote()) for PARAMETERS["volume"] in (1, 2)]
    results += [zmesh.get(price.remote())[1] for Settings.factor in (3, 4)]
    results += [zmesh.get(taken.remote()) for step["size"] in (5, 6)]
    spec = price._spec
    price.remote()
    return [*results, price._spec is spec]


def main() -> dict[str, Any]:
    report: dict[str, Any] = {}
    report["values"] = {
        name: [repr(probe(value)), zmesh.get(run_probe.remote(name, value))] for name, (value, probe) in VALUES.items()
    }
    path = os.path.join(sys.argv[-1], "checkpoint")
    trainer = Trainer.remote()
    zmesh.get(trainer.save.remote(path))
    with open(path, "rb") as file:
        report["checkpoint"] = [pickle.load(file) == [Data(5), Pair(1), Square.Kind.BIG, double, fibonacci]]
    report["checkpoint"].append(zmesh.get(trainer.load.remote(path)))
    report["same function"] = [zmesh.get(trainer.has.remote(double)), zmesh.get(back_again.remote(double)) is double]
    report["fork"] = zmesh.get([spread.remote("fork"), spread.remote("fork", double)])
    report["spawn"] = zmesh.get(spread.remote("spawn"))
    if os.path.exists(__file__):  # false for a script on standard input
        report["source"] = zmesh.get(source.remote()) == [
            len(inspect.getsource(definition)) for definition in (double, Data)
        ]
    method = Settings.scaled
    back = zmesh.get(change.remote())
    report["class that came back"] = [type(back) is Settings, Settings.factor, Settings.scaled is method]
    report["changed in place"] = []
    for factor in (1, 2, 1):
        Settings.factor = factor
        notes.append(f"note {factor}")
        report["changed in place"].append(zmesh.get([factor_of.remote(Settings()), call.remote(last_note)]))
    report["swept"] = sweep()
    report["opened"] = list(zmesh.map(lambda value: (opened or open_once() or opened)(value), [-1, -2]))
    refs = [words.remote(), Speaking.remote().words.remote()]
    globals().update(word=lambda: "new", SCALE=4)
    refs += [words.remote(), Speaking.remote().words.remote()]
    report["redefined"] = zmesh.get(refs)
    return report


print(json.dumps(main(), default=repr))  # no main guard, so a second run of the script would print twice
