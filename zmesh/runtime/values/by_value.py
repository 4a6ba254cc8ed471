"""Pickles functions and classes that workers cannot import: those of a script or notebook, lambdas, local ones.

cloudpickle does most of it. This module adds: classes keep their slots, their full name and the attributes of enum
members. Functions with a cache arrive with an empty one. A class that comes back to the program that defined it is the
program's own class. Functions and classes of `__main__` have the same names in the worker (see main_module.py).

Source: the pickle protocol of reducers, https://docs.python.org/3/library/pickle.html#object.__reduce__
"""

import copyreg
import functools
import io
import operator
import pickle
import re
import struct
import sys
import types
import typing
import weakref
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

from zmesh._digest import blake2b
from zmesh.runtime.values import main_module, modules
from zmesh.runtime.values.edits import Excerpt
from zmesh.runtime.values.errors import reduce_error

_ENUM_MEMBER = frozenset(("_value_", "_name_", "__objclass__", "_sort_order_"))  # attributes that Enum sets by itself
_Cached = type(functools.cache(len))

_classes: "weakref.WeakValueDictionary[str, type[Any]]" = weakref.WeakValueDictionary()  # {ID in all processes: class}
_filled: "weakref.WeakKeyDictionary[type[Any], bytes]" = weakref.WeakKeyDictionary()  # {class: digest of its capsule}
_capsules: dict[int, "_Capsule"] = {}  # {id() of a function or class: its capsule}
_opened: dict[bytes, Any] = {}  # {digest of a capsule that arrived: the function or class in it}
_sent_modules: list[bytes] = []  # modules that are pickled by value
CAPSULES_MAX, CAPSULE_BYTES_MAX = 1024, 64 * 1024

_FIXED = (
    bool, int, float, complex, str, bytes, type(None), type, Enum, types.ModuleType, types.FunctionType, _Cached,
    types.BuiltinFunctionType, staticmethod, classmethod, property, functools.cached_property,
    types.DynamicClassAttribute, types.MemberDescriptorType, types.GetSetDescriptorType,
)  # fmt: skip

_EVERYWHERE = ("zmesh.", "cloudpickle.")  # each process has them, which takes cloudpickle long to find out
_PANDAS = {"query", "eval"}  # methods that take names of variables in a text
_VARIABLE = r"(?<!\w)@([^\W\d]\w*)"

_made: "weakref.WeakSet[type[Any]]" = weakref.WeakSet()  # classes that another process has defined


def dumps(
    value: Any,
    buffer_callback: Any = None,
    known: Mapping[str, Any] | None = None,
    excerpt: Excerpt | None = None,
    reducer: Callable[[Any], Any] | None = None,
) -> bytes:
    """Pickle a value. Functions and classes that cannot be imported are pickled by value. Any thread; runs user code.

    Args:
        known: {name: function or class of `__main__`} that the reader has already under this name.
        excerpt: is filled with the globals of the script that are pickled with the value.
        reducer: a `reducer_override` that is tried first. It must see every object, so no capsules are used.
    """
    pickler = _pickler()
    if len(modules.unimportable()) > len(_sent_modules):
        _send_modules()
    with io.BytesIO() as file:
        pickler(file, buffer_callback, {} if known is None else known, excerpt, reducer).dump(value)
        if excerpt is not None:
            excerpt.complete()
        return file.getvalue()


def _send_modules() -> None:
    """Have cloudpickle take by value what is in modules that the reader cannot import."""
    import cloudpickle

    for name in modules.unimportable()[len(_sent_modules) :]:
        _sent_modules.append(name)
        cloudpickle.register_pickle_by_value(sys.modules[name.decode()])


@functools.cache
def _pickler() -> Any:
    """Return cloudpickle's pickler with more reducers. Its import takes 20 ms, and few processes need it."""
    import cloudpickle

    reduce = cloudpickle.Pickler.reducer_override
    table = cloudpickle.Pickler.dispatch_table

    def reduce_code(code: types.CodeType) -> Any:
        """Keep the file name. cloudpickle 3.1.3 drops it, and tracebacks would show no source lines."""
        make, fields, *rest = table[types.CodeType](code)
        return (make, tuple(code.co_filename if field == "<dynamic-code>" else field for field in fields), *rest)

    def reducer_override(self: Any, value: Any) -> Any:
        if self.reducer is not None and (reduced := self.reducer(value)) is not NotImplemented:
            return reduced
        cls = type(value)
        if cls is not types.FunctionType and cls is not _Cached and not issubclass(cls, type):
            return reduce_error(value)
        name = getattr(value, "__qualname__", "")
        if self.known.get(name) is value or _is_everywhere(value, name):
            return NotImplemented  # pickle refers to it by name
        if self.excerpt is None and self.reducer is None and not (self.shares and cls is types.FunctionType):
            capsule = _wrapped(value, name)
            if capsule is not None:
                return _open, capsule
        reduced = _reduce_cached(value) if cls is _Cached else reduce(self, value)
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        of_module = modules.reduce_wrapped(value, self.excerpt)
        if of_module is not None:
            return of_module
        if issubclass(cls, type):
            reduced = _reduce_class(value, *reduced)
            if self.excerpt is not None:
                self.excerpt.classes.append(value)
        else:
            if cls is types.FunctionType:
                used = reduced[2][1]["__globals__"]
                space = value.__globals__
                used |= {name: space[name] for name in _queried(value.__code__) if name in space}
                if self.excerpt is not None:
                    self.excerpt.refers(value, used)
            self.shares = self.shares or not _is_bound(value)
            if "." in name:
                return reduced  # a method needs no name in `__main__`
        if value.__module__ == "__main__" and _is_bound(value):
            if self.excerpt is not None:
                self.excerpt.defined[name] = value
            make, given, state, _, _, setter = reduced
            return make, given, (setter, state), None, None, _define
        return reduced

    def start(self: Any, file: Any, buffer_callback: Any, known: Any, excerpt: Any, reducer: Any) -> None:
        # A plain dict, as pickle looks up each object, which takes 8 us in the ChainMap of cloudpickle.
        self.dispatch_table = copyreg.dispatch_table | reducers
        tempfile = sys.modules.get("tempfile")
        if tempfile is not None:
            self.dispatch_table[tempfile._TemporaryFileWrapper] = _reduce_temporary
        self.known, self.excerpt, self.reducer = known, excerpt, reducer
        self.shares = False  # after a lambda: the functions it calls must have its globals, so they are no capsules
        cloudpickle.Pickler.__init__(self, file, 5, buffer_callback=buffer_callback)

    reducers = {cls: how for cls, how in table.items() if copyreg.dispatch_table.get(cls) is not how}
    reducers |= {
        types.CodeType: reduce_code,
        functools.cached_property: lambda lazy: (_make_lazy, (lazy.func, lazy.attrname)),
        typing.NewType: lambda new: (typing.NewType, (new.__name__, new.__supertype__), vars(new)),
        struct.Struct: lambda layout: (struct.Struct, (layout.format,)),
        weakref.WeakKeyDictionary: lambda weak: (weakref.WeakKeyDictionary, (dict(weak),)),
        weakref.WeakValueDictionary: lambda weak: (weakref.WeakValueDictionary, (dict(weak),)),
    }
    return type("Pickler", (cloudpickle.Pickler,), {"__init__": start, "reducer_override": reducer_override})


def _is_everywhere(thing: Any, name: str) -> bool:
    """Return whether a function or class has this name in a module that each process has."""
    module = str(thing.__module__)
    return module.startswith(_EVERYWHERE) and getattr(sys.modules.get(module), name, None) is thing


# Classes.


def _reduce_class(cls: type[Any], make: Any, given: tuple[Any, ...], state: Any, _: Any, __: Any, setter: Any) -> Any:
    """Return how to pickle a class: as cloudpickle does, with the parts that it leaves out.

    Args:
        make, given, state, setter: what cloudpickle returns. `given` ends with (ID of the class, None). Before these,
            unless the class is an enum, stands a dict of attributes that the class needs when it is made.
    """
    *facts, identity, more = given
    body, slots = state
    members: dict[str, Any] = {}
    if typing.is_typeddict(cls) and cls.__bases__ == facts[2]:
        facts[2] = (typing.TypedDict,)  # dict, which Python 3.11 refuses for one that has a TypedDict as its base
    if issubclass(cls, Enum):
        members = {one.name: {k: v for k, v in vars(one).items() if k not in _ENUM_MEMBER} for one in cls}
    else:
        facts[-1] = {**facts[-1], "__qualname__": cls.__qualname__}
        declared = vars(cls).get("__slots__")
        if declared is not None and typing.NamedTuple not in vars(cls).get("__orig_bases__", ()):  # it makes its own
            names = (declared,) if isinstance(declared, str) else tuple(declared)
            facts[-1]["__slots__"] = names
            # Making the class also makes its slots. A descriptor that has replaced one since must be pickled.
            body |= {name: vars(cls)[name] for name in names if name in vars(cls) and name[:2] != "__"}
            body = {name: value for name, value in body.items() if getattr(value, "__objclass__", None) is not cls}
    _classes[identity] = cls
    return _make_class, (make, (*facts, identity, more)), (setter, (body, slots), members), None, None, _fill_class


def _make_class(make: Callable[..., type[Any]], given: tuple[Any, ...]) -> type[Any]:
    """Return the class with this ID. If it is unknown, make it without methods, as these may refer to the class."""
    identity = given[-2]
    cls = _classes.get(identity)
    if cls is None:
        cls = _classes[identity] = make(*given)
        _made.add(cls)
    return cls


def _fill_class(cls: type[Any], state: tuple[Any, Any, dict[str, dict[str, Any]]]) -> None:
    """Set the attributes of a class that another process has defined. The definer may have newer ones already."""
    if cls in _made:
        _filled.pop(cls, None)
        setter, attributes, members = state
        setter(cls, attributes)
        for name, own in members.items():
            vars(cls[name]).update(own)  # members of an enum


# Capsules: pickling a class of the script takes 0.2 ms, and its instances often travel in great numbers. So the class
# is pickled once.


class _Capsule:
    """A function or class of the script that is pickled once for many values, as long as it does not change.

    Attributes:
        content: (digest, bytes, name); None if changes could not be noticed, so that it is pickled with each value.
    """

    __slots__ = ("_bodies", "_excerpt", "content", "thing")

    def __init__(self, thing: Any) -> None:
        self.thing = thing  # kept alive, so that no other object gets its id()
        self.content: tuple[bytes, bytes, str] | None = None
        excerpt = Excerpt()
        blob = dumps(thing, None, None, excerpt)
        classes = [one for one in excerpt.defined.values() if isinstance(one, type)]
        self._bodies = [(cls, tuple(vars(cls).values())) for cls in classes]
        held = [item for cls in classes for item in vars(cls).items()]
        # A value with ObjectRefs must be pickled each time, to count them.
        small = len(blob) <= CAPSULE_BYTES_MAX and b"_borrow" not in blob
        if small and all(map(_is_fixed, (*held, *excerpt.used.items()))):
            self._excerpt = excerpt
            self.content = blake2b(blob, digest_size=16).digest(), blob, thing.__qualname__

    def outdated(self) -> bool:
        """Return whether the function or class has changed since it was pickled."""
        if self.content is None:
            return False
        if self._excerpt.outdated():
            return True
        for cls, body in self._bodies:
            now = vars(cls).values()
            if len(now) != len(body) or not all(map(operator.is_, now, body)):
                return True
        return False


def _is_fixed(item: tuple[str, Any]) -> bool:
    """Return whether an attribute cannot change in place, or is one that Python itself sets."""
    name, value = item
    return (name[0] == name[-1] == "_") or name == "_abc_impl" or isinstance(value, _FIXED)


def _wrapped(thing: Any, name: str) -> tuple[bytes, bytes, str] | None:
    """Return the content of the capsule of a function or class of the script; None if it has none."""
    capsule = _capsules.get(id(thing))
    if capsule is None or capsule.outdated():
        is_method = "." in name and not isinstance(thing, type)
        if thing.__module__ != "__main__" or is_method or not _is_bound(thing):
            return None
        if len(_capsules) >= CAPSULES_MAX:
            _capsules.clear()
        capsule = _capsules[id(thing)] = _Capsule(thing)
    return capsule.content


def _open(digest: bytes, blob: bytes, name: str) -> Any:
    """Return the function or class in a capsule. Each capsule is unpickled once. Equal functions are made once."""
    thing: Any = _opened.get(digest)
    if thing is None or (thing in _made and _filled.get(thing) != digest):
        if len(_opened) >= CAPSULES_MAX:
            _opened.clear()
        here = vars(sys.modules["__main__"]).get(name)
        thing = pickle.loads(blob)
        if type(thing) in (types.FunctionType, _Cached) and _alike(here, thing, set()):
            thing = here
            main_module.define(name, here)
        _opened[digest] = thing
        if thing in _made:
            _filled[thing] = digest
    elif thing.__module__ == "__main__":
        main_module.define(thing.__qualname__, thing)
    return thing


def _alike(one: Any, other: Any, seen: set[tuple[int, int]]) -> bool:
    """Return whether two functions, or values to which they refer, are equal. Pairs in `seen` count as equal."""
    if one is other or (id(one), id(other)) in seen:
        return True
    seen.add((id(one), id(other)))
    if type(one) is not type(other):
        return False
    if isinstance(one, _Cached):
        return _alike(one.__wrapped__, other.__wrapped__, seen)
    if isinstance(one, types.FunctionType):
        if one.__code__ != other.__code__ or one.__closure__ or other.__closure__:
            return False
        theirs, ours = other.__globals__, one.__globals__
        parts = [(one.__defaults__, other.__defaults__), (one.__kwdefaults__, other.__kwdefaults__)]
        parts.append((vars(one), vars(other)))
        parts += [(ours.get(name), theirs.get(name)) for name in _names(one.__code__)]
        return all(_alike(*part, seen) for part in parts)
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(_alike(one[key], other[key], seen) for key in one)
    return isinstance(one, bool | int | float | complex | str | bytes | tuple) and bool(one == other)


def _names(code: types.CodeType) -> set[str]:
    """Return all names that code looks up, also in functions inside it."""
    inner = [_names(constant) for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return set(code.co_names).union(_queried(code), *inner)


def _queried(code: types.CodeType) -> list[str]:
    """Return the globals that code names only in texts for pandas, such as `limit` in `frame.query("a > @limit")`.

    Other texts are not searched: `frame["price"]` would send a global `price` that is not needed.
    """
    texts = [text for text in code.co_consts if isinstance(text, str)] if _PANDAS & set(code.co_names) else []
    names = [name for text in texts for name in re.findall(_VARIABLE, text) if name not in code.co_varnames]
    return names + [name for inner in code.co_consts if isinstance(inner, types.CodeType) for name in _queried(inner)]


# Temporary files. A copy of one, as pickle would make it, removes the file when it goes.


def _reduce_temporary(wrapper: Any) -> Any:
    """Return how to open a NamedTemporaryFile again, where it is."""
    wrapper.flush()
    mode = "r+b" if "b" in wrapper.file.mode else "r+"
    return _open_temporary, (wrapper.name, mode, getattr(wrapper.file, "encoding", None), wrapper.tell())


def _open_temporary(name: str, mode: str, encoding: str | None, place: int) -> Any:
    import tempfile

    file = open(name, mode, encoding=encoding)  # noqa: SIM115  # its wrapper closes it
    file.seek(place)
    return tempfile._TemporaryFileWrapper(file, name, delete=False)


# Functions with a cache.


def _make_lazy(function: Any, name: str | None) -> Any:
    """Make a new cached_property. Before Python 3.12 it has a lock, which cannot be pickled."""
    lazy = functools.cached_property(function)
    lazy.attrname = name
    return lazy


def _reduce_cached(cached: Any) -> Any:
    """Return how to pickle a function with functools.cache or lru_cache: with an empty cache."""
    if cached.__module__ != "__main__" and _is_bound(cached):
        return NotImplemented
    limits = cached.cache_parameters()
    own = {name: value for name, value in vars(cached).items() if name not in ("__wrapped__", "cache_parameters")}
    return _make_cached, (cached.__wrapped__, limits["maxsize"], limits["typed"]), own, None, None, _fill_cached


def _make_cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _fill_cached(cached: Any, own: dict[str, Any]) -> None:
    vars(cached).update(own)


# Names.


def _is_bound(thing: Any) -> bool:
    """Return whether the name of a function or class refers to it in its module."""
    try:
        return operator.attrgetter(thing.__qualname__)(sys.modules.get(thing.__module__)) is thing
    except AttributeError:
        return False


def _define(thing: Any, state: tuple[Any, Any]) -> None:
    """Set the state of a function or class, and in a worker define its name in `__main__`."""
    setter, state = state
    setter(thing, state)
    main_module.complete(thing)
    main_module.define(thing.__qualname__, thing)
