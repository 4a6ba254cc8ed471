"""Rebuilds a class that is pickled by value: first an empty class, then its attributes, which may refer to it.

The script's `__init_subclass__` hooks, metaclasses and enum constructors do not run again, because the pickled
attributes already include their effects. There is thus no need for the keyword arguments of the class statement, which
Python does not record.

A process has one class object for each cloudpickle tracking ID (called `identity` here). Unpickling a class in the
process that defined it therefore returns the original class.
"""

import contextlib
import enum
import threading
import types
import typing
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from zmesh._base.functions import code_objects
from zmesh._base.user_modules import ANNOTATORS
from zmesh._runtime.values import registrations
from zmesh._runtime.values.state import CLASSES
from zmesh.exceptions import SerializationError

_ENUM_MEMBER = frozenset(("_value_", "_name_", "__objclass__", "_sort_order_"))  # attributes that Enum sets by itself
_ENUM_TABLES = frozenset(("_member_names_", "_member_map_", "_member_type_", "_value2member_map_", "__new__"))
_OWN_STORAGE = ("__dict__", "__weakref__", "_abc_impl")  # Python creates these with each class
_INSTANCE_PROTOCOL = ("__eq__", "__new__", "__setstate__", "__setattr__", "__setitem__", "__dataclass_fields__")

hooks_lock = threading.RLock()  # held while the hooks of classes are replaced
_by_identity: WeakValueDictionary[str, type[Any]] = WeakValueDictionary()
# For each received class, the names of the attributes that any sender has supplied.
_sent_attributes: WeakKeyDictionary[type[Any], set[str]] = WeakKeyDictionary()


class Recipe(typing.NamedTuple):
    """The parts of a class that are pickled.

    Attributes:
        create, arguments: `create(*arguments)` returns the empty class. See also `identity_in`.
        members: The attributes of each enum member, by member name.
    """

    create: Callable[..., type[Any]]
    arguments: tuple[Any, ...]
    attributes: dict[str, Any]
    members: dict[str, dict[str, Any]]


def identity_in(arguments: tuple[Any, ...]) -> str:
    """Return cloudpickle's tracking ID, the second to last of the arguments that create an empty class."""
    identity: str = arguments[-2]
    return identity


def identify(cls: type[Any], identity: str) -> None:
    """Make pickles with this tracking ID load as a class that this process has defined."""
    _by_identity[identity] = cls
    CLASSES.identities[cls] = identity


# Pickling a class in the sending process.


def recipe_of(cls: type[Any], arguments: tuple[Any, ...], body: dict[str, Any]) -> Recipe:
    """Return the parts of a class to pickle, adding what cloudpickle's reduction leaves out.

    Args:
        arguments: cloudpickle's arguments for the empty class. They end with (identity, None).
        body: the attributes that cloudpickle collected, sorted by name. cloudpickle omits an attribute if its value
            equals the inherited value.
    """
    identity = identity_in(arguments)
    identify(cls, identity)
    inherited = {name for base in cls.__bases__ for name in vars(base)}.difference(_OWN_STORAGE)
    attributes = {name: body.get(name, value) for name, value in vars(cls).items() if name in body or name in inherited}
    for name in ANNOTATORS:
        attributes.pop(name, None)
    if any(map(vars(cls).get, ANNOTATORS)) and "__annotations_cache__" not in attributes:
        attributes["__annotations_cache__"] = _annotations_of(cls)
    attributes.pop("__slotnames__", None)  # pickling an instance adds this cache, which is no change of the class
    if issubclass(cls, enum.Enum):
        return _recipe_of_enum(cls, attributes, identity)
    metaclass, name, bases, namespace = arguments[:4]
    if typing.is_typeddict(cls) and cls.__bases__ == bases:
        # The actual base is dict, but Python refuses that base when it creates a derived TypedDict.
        bases = (typing.TypedDict,)
    namespace = {**namespace, "__qualname__": cls.__qualname__}
    declared = vars(cls).get("__slots__")
    # Declare the class's `__slots__` again when it is rebuilt. A NamedTuple is skipped, because it defines `__slots__`
    # itself.
    if declared is not None and typing.NamedTuple not in vars(cls).get("__orig_bases__", ()):
        names = namespace["__slots__"] = (declared,) if isinstance(declared, str) else tuple(declared)
        # Slot descriptors are recreated with the class, so pickle only the attributes that have replaced them.
        attributes |= {name: vars(cls)[name] for name in names if name in vars(cls) and name[:2] != "__"}
        attributes = {
            name: value for name, value in attributes.items() if getattr(value, "__objclass__", None) is not cls
        }
    return Recipe(create_class, (metaclass, name, bases, namespace, identity, None), attributes, {})


def needed_by_instances(attributes: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the attributes without which an instance cannot be unpickled or hashed, in groups; see `prepare`."""
    guard = {"__hash__": refuse_hash} if attributes.get("__hash__") else {}
    groups = guard, _with_used(attributes, ("__hash__",)), _with_used(attributes, _INSTANCE_PROTOCOL)
    return [group for group in groups if group]


def _with_used(attributes: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Return some attributes, and those that their code names."""
    needed = [name for name in names if name in attributes]
    for name in needed:
        value = attributes[name]
        function = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
        if type(function) is types.FunctionType:
            used = (other for code in code_objects(function.__code__) for other in code.co_names)
            needed += [other for other in dict.fromkeys(used) if other in attributes and other not in needed]
    return {name: attributes[name] for name in needed}


def _annotations_of(cls: Any) -> dict[str, Any]:
    """Evaluate the annotations of a class, which Python defers, without changing the class."""
    import annotationlib

    try:
        return dict(cls.__annotate__(annotationlib.Format.VALUE))
    except Exception:  # such as a name that only type checkers import
        return annotationlib.call_annotate_function(cls.__annotate__, annotationlib.Format.STRING)


def _recipe_of_enum(cls: Any, attributes: dict[str, Any], identity: str) -> Recipe:
    members = cls.__members__
    seeds = {name: (member._value_, _data_of(member)) for name, member in members.items()}
    # Pickle the enum's value-to-member table with member names in place of the members. Unpickling a member looks up
    # its value in that same table, which would not exist yet.
    lookup = [(value, member._name_) for value, member in cls._value2member_map_.items() if member._name_ in members]
    boundary = {"boundary": cls._boundary_} if issubclass(cls, enum.Flag) else {}
    arguments = type(cls), cls.__name__, cls.__bases__, cls.__qualname__, boundary, seeds, lookup, identity, None
    return Recipe(
        create_enum,
        arguments,
        {name: value for name, value in attributes.items() if name not in members and name not in _ENUM_TABLES},
        _members_of(cls),
    )


def _members_of(cls: Any) -> dict[str, dict[str, Any]]:
    members = cls.__members__.items()
    return {name: {k: v for k, v in vars(member).items() if k not in _ENUM_MEMBER} for name, member in members}


def _data_of(member: Any) -> tuple[type[Any], tuple[Any, ...]]:
    """Return the built-in type on which an enum member is based, and the arguments that recreate its data."""
    kind = member._member_type_
    if kind.__new__ is object.__new__:
        return object, ()
    if hasattr(kind, "__getnewargs__"):
        return kind, kind.__getnewargs__(member)
    if kind.__reduce__ is not object.__reduce__:  # such as a date or a Decimal
        return kind, kind.__reduce__(member)[1]
    return kind, member._value_ if type(member._value_) is tuple else (member._value_,)


# Rebuilding a class in the receiving process.


def make_class(create: Callable[..., type[Any]], arguments: tuple[Any, ...]) -> type[Any]:
    """Return the class with this cloudpickle tracking ID. If the ID is unknown, create an empty class."""
    identity = identity_in(arguments)
    cls = _by_identity.get(identity)
    if cls is None:
        from cloudpickle.cloudpickle import _lookup_class_or_track

        # Register the tracking ID with cloudpickle too, so that the class keeps its ID when it is pickled again.
        cls = _by_identity[identity] = _lookup_class_or_track(identity, create(*arguments))
        CLASSES.identities[cls] = identity
        CLASSES.received[cls] = frozenset(vars(cls))
    return cls


def create_class(metaclass: Any, name: str, bases: tuple[Any, ...], namespace: dict[str, Any], *_: Any) -> type[Any]:
    """Create an empty class. Only the hooks of importable base classes and metaclasses run."""
    importable = _importable(metaclass)

    def create(name: str, resolved: tuple[type[Any], ...], body: dict[str, Any]) -> Any:
        prepared = importable.__prepare__(name, resolved)
        prepared.update(body | namespace)
        with _without_hooks(resolved):
            cls = importable.__new__(metaclass, name, resolved, prepared)
        importable.__init__(cls, name, resolved, prepared)
        return cls

    try:
        if importable is metaclass:
            # The metaclass is importable, so use the normal class creation protocol, in which a base such as NamedTuple
            # may choose another metaclass.
            with _without_hooks(types.resolve_bases(bases)):
                return types.new_class(name, bases, {"metaclass": metaclass}, lambda body: body.update(namespace))
        return types.new_class(name, bases, {"metaclass": create})
    except Exception as error:
        raise SerializationError(
            f"class {name} cannot be rebuilt in another process ({type(error).__name__}: {error}). Its base class or "
            "metaclass needs the class keywords or the class body: move the class into a module that workers can import"
        ) from error


def _importable(metaclass: type[Any]) -> Any:
    """Return the first class in a metaclass's MRO that is not pickled by value."""
    return next(
        ancestor for ancestor in metaclass.__mro__ if ancestor not in CLASSES.identities and issubclass(ancestor, type)
    )


@contextlib.contextmanager
def _without_hooks(bases: tuple[type[Any], ...]) -> Iterator[None]:
    """Temporarily remove `__init_subclass__` from the ancestors that are pickled by value."""
    ancestors = {ancestor for base in bases for ancestor in base.__mro__ if ancestor in CLASSES.identities}
    with hooks_lock:
        hooks = {
            ancestor: vars(ancestor)["__init_subclass__"]
            for ancestor in ancestors
            if "__init_subclass__" in vars(ancestor)
        }
        for ancestor in hooks:
            type.__delattr__(ancestor, "__init_subclass__")
        try:
            yield
        finally:
            for ancestor, hook in hooks.items():
                type.__setattr__(ancestor, "__init_subclass__", hook)


def create_enum(
    metaclass: Any,
    name: str,
    bases: tuple[Any, ...],
    qualname: str,
    keywords: dict[str, Any],
    seeds: dict[str, tuple[Any, tuple[type[Any], tuple[Any, ...]]]],
    lookup: list[tuple[Any, str]],
    *_: Any,
) -> type[Any]:
    """Create an enum with its members and aliases, without calling its own `__new__` and `__init__`."""
    listed = list(seeds.values())

    def new_member(cls: type[Any], index: int) -> Any:
        value, (kind, data) = listed[index]
        member: Any = kind.__new__(cls, *data)
        member._value_ = value
        return member

    importable = _importable(metaclass)
    body = importable.__prepare__(name, bases)
    body["__qualname__"] = qualname
    if seeds:
        body["__new__"], body["__init__"] = new_member, lambda *_: None
    for index, member in enumerate(seeds):
        body[member] = index
    with _without_hooks(bases):
        cls: Any = importable.__new__(metaclass, name, bases, body, **keywords)
    if seeds:
        del cls.__init__, cls.__new_member__
    cls._value2member_map_.update((value, cls._member_map_[member]) for value, member in lookup)
    return typing.cast("type[Any]", cls)


def prepare(cls: type[Any], attributes: dict[str, Any]) -> None:
    """Give a new class some attributes before the others are unpickled, since those may lead to its instances."""
    if is_received(cls) and cls not in _sent_attributes:
        for name, value in attributes.items():
            _importable(type(cls)).__setattr__(cls, name, value)


def refuse_hash(instance: Any) -> int:
    """Stand for a `__hash__` that is being unpickled. With the default one, a set would not find its items later."""
    raise SerializationError(
        f"`__hash__` of {type(instance).__qualname__} uses a variable that has its instances as keys, "
        "so it cannot be rebuilt in another process: move the class into a module that workers can import"
    )


def is_received(cls: Any) -> bool:
    """Return whether this is a class that another process has defined."""
    return isinstance(cls, type) and cls in CLASSES.received


def attributes_of(cls: type[Any]) -> dict[str, Any]:
    """Return the attributes of a received class, in the form that `set_attributes` accepts."""
    attributes = {name: value for name, value in vars(cls).items() if name not in _OWN_STORAGE}
    return flatten(attributes, _members_of(cls)) if isinstance(cls, enum.EnumType) else attributes


def flatten(attributes: dict[str, Any], members: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Add the attributes of an enum's members to those of the class, under dotted names."""
    return attributes | {f"{member}.{name}": value for member, own in members.items() for name, value in own.items()}


def note_sent(cls: type[Any], names: Iterable[str]) -> None:
    """Record which attributes of a class came from a pickle, as opposed to being added by code in this process."""
    _sent_attributes.setdefault(cls, set()).update(names)


def set_attributes(cls: type[Any], attributes: dict[str, Any], keep: Container[str] = (), *, replace: bool) -> None:
    """Set the attributes of a received class, and remove those that the sender has deleted.

    Args:
        keep: attributes that are left as they are.
        replace: also remove the attributes that code in this process has added.
    """
    current, metaclass, is_changed = vars(cls), _importable(type(cls)), False
    for name in current.keys() - attributes.keys() - CLASSES.received[cls]:
        if name not in keep and (replace or name in _sent_attributes.get(cls, ())):
            metaclass.__delattr__(cls, name)
    for name, value in attributes.items():
        if "." in name and isinstance(cls, enum.EnumType):
            member, _, attribute = name.partition(".")
            vars(cls.__members__[member])[attribute] = value
        elif name not in keep and (name not in current or current[name] is not value):
            metaclass.__setattr__(cls, name, value)
            is_changed = True
    if is_changed:
        registrations.refresh_models(cls)
