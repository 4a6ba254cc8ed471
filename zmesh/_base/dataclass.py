"""A replacement for `dataclass(slots=True)` that takes a tenth of the time at import.

The standard decorator builds a Field for each attribute and compiles `__init__`, `__repr__` and `__eq__` for each
class. zmesh has 200 small classes, of which a program uses few, and this took a third of the time from `zmesh.init()`
to the first result. Here a class gets only its slots at import. Its `__init__` is compiled after a few instances have
been created, its Fields are built on first access, and all classes share the other methods.

The `dataclasses` module is not imported until a class is inspected, because it imports `inspect`, `ast` and `dis`.

Only the features that zmesh uses are supported. tests/dataclass_check.py rejects a class that uses any other.
"""

import functools
import operator
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

_MISSING: Any = object()
FEW = 10  # instances created before `__init__` is compiled; compiling costs about as much as creating these
COMPILE_BATCH = 8  # classes compiled together; compiling all at once permanently cost the process 2 MB

# {class: {field: its default, a _Field, or _MISSING}}, with those of its bases
_fields: dict[type[Any], dict[str, Any]] = {}
_unfinished: dict[type[Any], None] = {}  # {class: None}, the classes whose `__init__` is not compiled yet


class _Field:
    """The options of a field. The arguments are those of `dataclasses.field`."""

    __slots__ = ("default", "default_factory", "init", "repr")

    def __init__(
        self,
        *,
        default: Any = _MISSING,
        default_factory: Any = _MISSING,
        init: bool = True,
        repr: bool = True,  # noqa: A002
    ) -> None:
        self.default, self.default_factory, self.init, self.repr = default, default_factory, init, repr

    def to_standard(self) -> Any:
        import dataclasses

        options = {name: getattr(self, name) for name in self.__slots__}
        return dataclasses.field(**{name: value for name, value in options.items() if value is not _MISSING})


if TYPE_CHECKING:
    from dataclasses import dataclass as dataclass  # the classes behave the same
    from dataclasses import field as field
    from dataclasses import replace as replace
else:
    field = _Field

    def replace(instance: Any, /, **changes: Any) -> Any:
        """Call `dataclasses.replace`, which is imported on first use."""
        import dataclasses

        return dataclasses.replace(instance, **changes)

    def dataclass(*, slots: bool, eq: bool = True, frozen: bool = False, weakref_slot: bool = False) -> Any:
        """Return a decorator that makes a class a dataclass, as `dataclasses.dataclass` does."""
        if not slots:
            raise TypeError("slots=False is not supported; use dataclasses.dataclass")

        def decorate(cls: type[Any]) -> type[Any]:
            scope = dict(cls.__dict__)
            types = cls.__annotations__
            own = {name: scope.pop(name, _MISSING) for name in types}
            inherited = {name: value for base in cls.__mro__[-2:0:-1] for name, value in _fields.get(base, {}).items()}
            new = tuple([name for name in own if name not in inherited] if inherited else own)
            fields = inherited | own

            left = FEW

            def first_init(self: Any, *args: Any, **kwargs: Any) -> None:
                nonlocal left
                left -= 1
                if left < 0 or not _fill(self, made, args, kwargs):
                    _finish(made)
                    made.__init__(self, *args, **kwargs)

            scope.pop("__dict__", None)
            scope.pop("__weakref__", None)
            scope |= {
                "__slots__": (*new, "__weakref__") if weakref_slot else new,
                "__match_args__": tuple([name for name, value in fields.items() if getattr(value, "init", True)]),
                "__qualname__": cls.__qualname__,
                "__init__": first_init,
                "__repr__": scope.get("__repr__", _repr),
                "__dataclass_fields__": _Description(types, own),
                "__dataclass_params__": _PARAMETERS,
            }
            if eq:
                scope |= {"__eq__": _eq, "__hash__": _hash if frozen else None}
            if frozen:
                scope |= {"__setattr__": _raise_frozen, "__delattr__": _raise_frozen}
                scope |= {"__getstate__": _values, "__setstate__": _set_values}
            made = type(cls)(cls.__name__, cls.__bases__, scope)
            _fields[made] = fields
            _unfinished[made] = None
            return made

        return decorate


class _Parameters:
    """A descriptor for `__dataclass_params__`, which the standard decorator reads from the bases of a class."""

    def __get__(self, instance: object, cls: type[Any]) -> Any:
        return _plain_parameters()


@functools.cache
def _plain_parameters() -> Any:
    import dataclasses

    plain: Any = dataclasses.make_dataclass("Plain", (), init=False, repr=False, eq=False)
    return plain.__dataclass_params__


_PARAMETERS = _Parameters()


class _Description:
    """A descriptor that computes `__dataclass_fields__` on first access.

    Args:
        types: The class's own annotations, as {name: annotation}.
        values: Maps each name to its default, or to a _Field.
    """

    def __init__(self, types: dict[str, Any], values: dict[str, Any]) -> None:
        self._types, self._values = types, values

    def __get__(self, instance: object, cls: type[Any]) -> dict[str, Any]:
        """Build the Fields with the standard decorator, and cache them on the class."""
        import dataclasses

        owner: Any = next(one for one in cls.__mro__ if one.__dict__.get("__dataclass_fields__") is self)
        given = {name: value for name, value in self._values.items() if value is not _MISSING}
        given |= {name: value.to_standard() for name, value in given.items() if type(value) is _Field}
        scope = {"__annotations__": self._types, "__module__": owner.__module__, "__doc__": owner.__name__, **given}
        twin: Any = type(owner.__name__, owner.__bases__, scope)
        fields: dict[str, Any] = dataclasses.dataclass(init=False, repr=False, eq=False)(twin).__dataclass_fields__
        owner.__dataclass_fields__ = fields
        return fields


def fields_of(cls: type[Any]) -> list[tuple[str, Any, bool]]:
    """Return (name, annotation, whether it has a default) for each field, without building Field objects."""
    types: dict[str, Any] = {}
    for base in cls.__mro__[::-1]:
        types |= getattr(base, "__annotations__", {})
    return [(name, types[name], _default(value) is not _MISSING) for name, value in _fields[cls].items()]


def defaults_of(cls: type[Any]) -> dict[str, Any]:
    """Return {name: default} for a class whose fields all have defaults, without building Field objects."""
    return {name: _default(value) for name, value in _fields[cls].items()}


def _default(value: Any) -> Any:
    """Return the default of a field, new if it has a factory, or _MISSING."""
    if type(value) is not _Field:
        return value
    return value.default if value.default_factory is _MISSING else value.default_factory()


def _fill(self: Any, cls: type[Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Initialize an instance as `__init__` would. Return False on bad arguments, which `__init__` then reports."""
    names: tuple[str, ...] = cls.__match_args__  # its parameters
    given = dict(zip(names, args, strict=False))
    if len(args) > len(names) or not given.keys().isdisjoint(kwargs):
        return False
    given |= kwargs
    for name in names:
        value = given.pop(name) if name in given else _default(_fields[cls][name])
        if value is _MISSING:
            return False
        object.__setattr__(self, name, value)
    if given:
        return False
    if hasattr(cls, "__post_init__"):
        self.__post_init__()
    return True


def finish_all() -> None:
    """Compile `__init__` for all classes now, at 20 us each, so that forks of this process share the result."""
    classes = list(_unfinished)
    for first in range(0, len(classes), COMPILE_BATCH):
        _finish(*classes[first : first + COMPILE_BATCH])


def _finish(*classes: type[Any]) -> None:
    """Give classes the `__init__` that the standard decorator gives one with the same fields."""
    scope: dict[str, Any] = {"_MISSING": _MISSING, "_set": object.__setattr__}
    lines = []
    for number, cls in enumerate(classes):
        given, body = [], ["pass"]
        is_frozen = cls.__setattr__ is _raise_frozen
        for name, value in _fields[cls].items():
            default, source = f"_{name}_{number}", name
            if type(value) is _Field:
                if not value.init:
                    continue
                if value.default_factory is not _MISSING:
                    scope[default] = value.default_factory
                    source = f"{default}() if {name} is _MISSING else {name}"
                    given.append(f"{name}=_MISSING")
                value = value.default
            if value is not _MISSING:
                scope[default] = value
                given.append(f"{name}={default}")
            elif source == name:
                given.append(name)
            body.append(f"_set(self, {name!r}, {source})" if is_frozen else f"self.{name} = {source}")
        if hasattr(cls, "__post_init__"):
            body.append("self.__post_init__()")
        lines.append(f"def _init_{number}({', '.join(['self', *given])}): {'; '.join(body)}")
    exec("\n".join(lines), scope)
    for number, cls in enumerate(classes):
        init = cls.__init__ = scope[f"_init_{number}"]
        init.__name__, init.__qualname__, init.__module__ = "__init__", f"{cls.__qualname__}.__init__", cls.__module__
        _unfinished.pop(cls, None)


def _repr(self: Any) -> str:
    import dataclasses

    fields = [f"{one.name}={getattr(self, one.name)!r}" for one in dataclasses.fields(self) if one.repr]
    return f"{type(self).__qualname__}({', '.join(fields)})"


def _eq(self: Any, other: Any) -> Any:
    if type(other) is not type(self):
        return NotImplemented
    getter = _getter(self.__class__)
    return getter(self) == getter(other)


def _values(self: Any) -> tuple[Any, ...]:
    return _getter(self.__class__)(self)


@functools.cache
def _names(cls: type[Any]) -> tuple[str, ...]:
    """Return the names of the fields; in zmesh all of them count in comparisons."""
    known = _fields.get(cls)  # a subclass may be the standard decorator's
    if known is not None:
        return tuple(known)
    import dataclasses

    return tuple(one.name for one in dataclasses.fields(cls))


def _hash(self: Any) -> int:
    return hash(_getter(self.__class__)(self))  # each call of an actor comes here


@functools.cache
def _getter(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    names = _names(cls)
    if len(names) > 1:  # for one name, `attrgetter` does not return a tuple
        return operator.attrgetter(*names)
    return lambda self: tuple([getattr(self, name) for name in names])


def _raise_frozen(self: Any, name: str, *value: Any) -> None:
    import dataclasses

    raise dataclasses.FrozenInstanceError(f"cannot change {name!r} of a {type(self).__name__}")


def _set_values(self: Any, values: tuple[Any, ...]) -> None:
    for name, value in zip(_names(self.__class__), values, strict=True):
        object.__setattr__(self, name, value)
