"""zmesh/_base/dataclass.py: its classes do what those of the standard decorator do."""

import copy
import dataclasses
import inspect
import subprocess
import sys
import weakref
from typing import Any, ClassVar

import pytest

from tests import dataclass_check
from zmesh._base.dataclass import FEW, dataclass, field, finish_all


def finished(**how: Any) -> Any:
    """Return the decorator for classes of which many objects were made."""

    def decorate(cls: type[Any]) -> type[Any]:
        made: type[Any] = dataclass(**how)(cls)
        finish_all()
        return made

    return decorate


DECORATORS = [dataclass, finished, dataclasses.dataclass]


def make(decorator: Any) -> type[Any]:
    options = dataclasses.field if decorator is dataclasses.dataclass else field

    @decorator(slots=True)
    class Point:
        x: int
        y: int = 2
        tags: list[str] = options(default_factory=list)
        length: int = options(init=False)

        def __post_init__(self) -> None:
            self.length = self.x + self.y

    return Point


@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_class_behaves_as_a_dataclass(decorator: Any) -> None:
    cls = make(decorator)
    point = cls(1, tags=["a"])
    assert repr(point) == "make.<locals>.Point(x=1, y=2, tags=['a'], length=3)"
    assert point == cls(1, 2, ["a"]) != cls(1)
    assert point != (1, 2, ["a"], 3)
    assert cls(1).tags is not cls(1).tags
    assert dataclasses.replace(point, x=5).length == 7
    assert [one.name for one in dataclasses.fields(point)] == ["x", "y", "tags", "length"]
    assert not hasattr(point, "__dict__")
    match point:
        case cls(x, y):
            assert (x, y) == (1, 2)
    with pytest.raises(TypeError, match="unhashable"):
        hash(point)
    with pytest.raises(TypeError, match="unexpected keyword argument 'z'"):
        cls(1, z=1)


def test_without_eq_an_object_equals_itself_and_is_a_key() -> None:
    @dataclass(slots=True, eq=False, weakref_slot=True)
    class Node:
        name: str

    node = Node("a")
    assert node != Node("a")
    assert {node: 1}[node] == 1
    assert weakref.ref(node)() is node


def test_an_init_is_compiled_once_some_objects_were_made() -> None:
    cls: Any = make(dataclass)
    before = cls.__init__
    for _ in range(FEW):
        cls(1)
    assert cls.__init__ is before
    cls(1)
    compiled = cls.__init__
    assert list(inspect.signature(compiled).parameters) == ["self", "x", "y", "tags"]
    cls(2)
    assert cls.__init__ is compiled


@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_frozen_object_is_a_key_that_nobody_changes(decorator: Any) -> None:
    @decorator(slots=True, frozen=True)
    class Key:
        name: str
        version: int = 1

    key = Key("a")
    assert {key: 1}[Key("a", 1)] == 1
    with pytest.raises(dataclasses.FrozenInstanceError):
        key.name = "b"
    with pytest.raises(dataclasses.FrozenInstanceError):
        del key.name
    assert copy.copy(key) == key
    assert dataclasses.replace(key, version=2) == Key("a", 2) != key


@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_class_may_stand_on_another(decorator: Any) -> None:
    @decorator(slots=True)
    class Place:
        host: str

    @decorator(slots=True)
    class Slot(Place):
        number: int = 0

    assert repr(Slot("a", 2)).endswith("Slot(host='a', number=2)")
    assert [one.name for one in dataclasses.fields(Place)] == ["host"]
    assert Slot.__slots__ == ("number",)


@pytest.mark.parametrize(
    ("annotation", "scope"),
    [
        (ClassVar[int], {"x": 1}),
        ("ClassVar[int]", {"x": 1}),
        (dataclasses.InitVar[int], {}),
        (dataclasses.KW_ONLY, {}),
        (int, {"x": field(init=False, default=1)}),
        (list, {"x": field(init=False, default_factory=list)}),
        (int, {"x": dataclasses.field(compare=False)}),
        (int, {"x": dataclasses.field(kw_only=True)}),
        (list, {"x": []}),
        (int, {"__init__": lambda self: None}),
        (int, {"__eq__": lambda self, other: True}),
    ],
)
def test_unsupported_features_raise(annotation, scope):
    with pytest.raises(TypeError, match=r"Point: .* not supported"):
        dataclass_check.check(type("Point", (), {"__annotations__": {"x": annotation}, **scope}))


def test_no_class_uses_an_unsupported_feature():
    assert int(subprocess.check_output([sys.executable, "-P", dataclass_check.__file__])) > 200


@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_class_keeps_its_own_repr(decorator):
    @decorator(slots=True)
    class Key:
        secret: str

        def __repr__(self):
            return "Key(...)"

    assert repr(Key("hidden")) == "Key(...)"
