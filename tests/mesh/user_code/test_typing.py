"""Definitions with annotations, type aliases, type parameters and descriptors behave in workers as in the script."""

import pytest

DEFINITIONS = """
import annotationlib, contextlib, dataclasses, functools, threading, typing
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypedDict, cast, get_args
import attrs
from zmesh.util.multiprocessing import Pool
if TYPE_CHECKING:
    import pandas as pd
    from pathlib import Path

LOCK = threading.Lock()  # no case may take all globals along
CASES = []
def case(function):
    CASES.append(function)
    return function

def logged[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(*args, **kwargs)
    return wrapper

def bare[**P, R](function: Callable[P, R]):
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(*args, **kwargs)
    return wrapper

def partly(a: int, b: list[pd.DataFrame], *, c: Path | None = None) -> typing.Missing: return a
@dataclasses.dataclass
class Record:
    path: Path
    next: Record | None = None
    def name(self, other: Path) -> Path: return self.path
@dataclasses.dataclass(slots=True)
class Slotted:
    next: Slotted | Path
class Row(NamedTuple):
    path: Path
class Options(TypedDict):
    path: Path
@attrs.define
class Link:
    value: int = attrs.field(validator=attrs.validators.gt(0))
    next: Link | None = None
@dataclasses.dataclass
class Guarded:
    value: Annotated[int, LOCK]

@case
def unresolved(x: pd.DataFrame):
    hints = annotationlib.get_annotations(partly, format=annotationlib.Format.FORWARDREF)
    return partly(x, []), hints["a"], get_args(hints["b"])[0].__forward_arg__
@case
@logged
def unresolved_and_wrapped(x: Path): return x
@case
def unresolved_fields(x): return Record(x, Record(x)), Record(x).name(x), Slotted(x), Row(x), Options(path=x)
@case
def attrs_class(x): return Link(x, Link(x))
@case
def unpicklable(x: Annotated[int, LOCK]): return Guarded(x)

type Number = int | float
type Json = int | list[Json] | dict[str, Json]
type Tree[T: Number, *Ts, **P] = T | list[Tree[T, *Ts, P]]
type Frame = pd.DataFrame
type Chain = Record | None

@case
def aliases(x: Number) -> Frame: return Number, Number.__value__, Json, Chain.__value__, Frame.__name__
@case
def recursive_aliases(x: Json):
    T = Tree.__type_params__[0]
    return get_args(Json.__value__)[1] == list[Json], get_args(Tree.__value__)[0] is T, T.__bound__
@case
def local_alias(x):
    type Pair[T] = tuple[T, T]
    return Pair.__name__

class Box[T = int, **P = [int]]: pass
class Shape[*Ts = *tuple[str]]: pass
class Node[T: Node, U: (int, Record), V: Path]: pass
Old = typing.TypeVar("Old", covariant=True, bound=int, default=bool)
OldP, OldTs = typing.ParamSpec("OldP"), typing.TypeVarTuple("OldTs")

@case
@bare
def parameter_specification(x): return x
@case
def defaults(x):
    return [(repr(one), one.__default__) for one in (*Box.__type_params__, *Shape.__type_params__, Old, OldP, OldTs)]
@case
def bounds(x): return Node.__type_params__[0].__bound__ is Node, Node.__type_params__[1].__constraints__
@case
def same_variables(x): return Box.__type_params__, Node.__type_params__[0], Old, OldP, OldTs
@case
def variable_in_closure[T, N: Node, *Ts](x: T) -> T: return cast(T, x), N.__name__, Ts.__name__

class classproperty(property):
    def __get__(self, instance, cls): return self.fget(cls)
class Descriptors:
    def add(self, a, b): return a + b
    three = functools.partialmethod(add, 3)
    @classproperty
    def title(cls): return cls.__name__
@contextlib.contextmanager
def timer(unit): yield

@case
def descriptors(x): return Descriptors().three(x), Descriptors.title
@case
@timer("s")
def context_decorator(x): return x
"""

CHECK = """
zmesh.init("local", num_cpus=2)
with Pool(1) as pool:
    ways = {
        "task": lambda function: zmesh.get(zmesh.remote(function).remote(1)),
        "pool": lambda function: pool.apply(function, [1]),
        "memo": lambda function: zmesh.get(zmesh.remote(memo="memo")(function).remote(1)),
    }
    failures = []
    for function in CASES:
        for _ in range(2):
            try:
                got = ways[WAY](function)
            except Exception as error:
                got = error
            if got != function(1):
                failures.append(f"{function.__name__}: {got!r:.400} instead of {function(1)!r}")
assert not failures, "\\n".join(failures)
"""


@pytest.mark.parametrize("way", ["task", "pool", "memo"])
def test_a_call_has_the_result_of_the_direct_call(run, way):
    run(f"{DEFINITIONS}WAY = {way!r}{CHECK}")


@pytest.mark.parametrize("dumps", ["pickling.cloud_dumps", "stored.cloud_dumps", "stored.dump_cell"])
def test_the_pickles_of_libraries_accept_the_same_names(run, dumps):
    run(f"""
        import dataclasses, pickle
        from zmesh import stored
        from zmesh._base import pickling
        type Number = int | float
        @dataclasses.dataclass
        class Sink[T, **P]:
            table: Table
            def write(self, rows: Number, *args: P.args, context: Context = None) -> T:
                return self.table + rows
        def scale(value: Missing | Number): return 2 * value
        sink, function = pickle.loads({dumps}((Sink(1), scale)))
        assert (sink.write(2), function(2)) == (3, 4)
    """)


def test_memo_keys_depend_on_the_values_of_aliases_and_bounds(run, tmp_path):
    script = """
    from typing import Literal, get_args
    type Mode[T] = Literal[{mode!r}] | list[Mode[T]]
    @zmesh.remote(memo="memo")
    def describe[T: {bound}]():
        with open("calls", "a") as file:
            file.write("x")
        return get_args(get_args(Mode.__value__)[0]), T.__bound__
    zmesh.init("local", num_cpus=1)
    assert zmesh.get(describe.remote()) == (({mode!r},), {bound})
    """
    for mode, bound in [("a", "int"), ("b", "int"), ("b", "str"), ("a", "int")]:
        run(script.format(mode=mode, bound=bound))
    assert (tmp_path / "calls").read_text() == "xxx"


@pytest.mark.slow
def test_the_libraries_accept_names_that_only_type_checkers_import(run):
    pytest.importorskip("pandas")
    pytest.importorskip("polars")
    run("""
        import os
        from zmesh import data, serve, train, tune

        def objective(config: Config) -> Result:
            return {"score": config["x"]}

        def loop(config: Config) -> None:
            train.report({"score": 2})

        def double(row: Row) -> Row:
            return {"id": 2 * row["id"]}

        @serve.deployment
        class Model:
            def __init__(self, factor: Factor):
                self.factor = factor
            def scale(self, value: Value) -> Value:
                return self.factor * value

        @zmesh.remote
        class Actor:
            def __init__(self, value: Value = 5):
                self.value = value
            def read(self, *, unit: Unit = 1) -> Value:
                return self.value * unit

        def draw(config: Config) -> int:
            return 1

        zmesh.init("local", num_cpus=2)
        tuner = tune.Tuner(
            objective, param_space={"x": tune.sample_from(draw)}, run_config=tune.RunConfig(storage_path=os.getcwd())
        )
        assert tuner.fit()[0].metrics["score"] == 1
        trainer = train.DataParallelTrainer(loop, run_config=train.RunConfig(storage_path=os.getcwd()))
        assert trainer.fit().metrics["score"] == 2
        assert data.range(3).map(double).sum("id") == 6
        assert serve.run(Model.bind(2), route_prefix=None).scale.remote(2).result() == 4
        assert zmesh.get(Actor.remote().read.remote(unit=1)) == 5
    """)


def test_the_placeholder_of_fastapi_keeps_its_identity(run):
    pytest.importorskip("fastapi")
    run("""
        import fastapi.params
        is_unset = zmesh.remote(lambda query: query.example is fastapi.params._Unset)
        assert zmesh.get(is_unset.remote(fastapi.Query()))
    """)
