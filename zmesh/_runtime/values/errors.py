"""Pickles and rebuilds exceptions, including those whose `__init__` has a custom signature."""

import contextlib
import copyreg
import types
from typing import Any

from zmesh import exceptions
from zmesh._base.shortening import NOTE, shortener

HEAP_TYPE = 1 << 9  # the flag in `type.__flags__` that marks a class created at run time, as by a class statement
DEPTH_MAX = 4  # how many levels of nested containers are searched for exceptions
_C_DESCRIPTORS = (types.MemberDescriptorType, types.GetSetDescriptorType)
_CONTAINERS = {dict, frozenset, list, set, tuple}


def build_error(failure: Any) -> exceptions.MeshError:
    """Build the exception for an object whose status is ERROR.

    `failure` is a tuple of a class name in zmesh.exceptions, the message and the exception's attributes.
    """
    name, text, attributes = failure
    cls = getattr(exceptions, name, exceptions.MeshError)
    if cls is exceptions.TaskCancelledError and "function" in attributes:  # the task had already started
        cls, attributes = exceptions.TaskInterruptedError, attributes | {"cause": cls(text)}
    error = exceptions.bare(cls)
    error.args = (text,)
    error.__dict__.update(attributes)
    return error


def reduce_error(error: Any) -> Any:
    """Return a reduce tuple for an exception that default pickling could not restore; otherwise NotImplemented.

    Pickle calls the class with `error.args`. However, `args` holds what was passed to `Exception.__init__`, often a
    message, and may not match the signature of the subclass. An exception with a custom `__init__` is therefore rebuilt
    without a call to `__init__`.
    """
    cls = type(error)
    if not _has_custom_constructor(cls):
        # Built-in exceptions normally need no help. However, tblib, which dask imports, registers reducers that drop
        # some of their attributes. Bypass such a reducer by calling the exception's own `__reduce_ex__`.
        changed = cls in copyreg.dispatch_table and cls.__module__ == "builtins" and issubclass(cls, BaseException)
        return error.__reduce_ex__(5) if changed else NotImplemented
    # Set the attributes after creating the exception, because an attribute may refer to the exception itself.
    return bare, (cls, arguments(error)), attributes_of(error), None, None, restore


def _has_custom_constructor(cls: type[Any]) -> bool:
    """Return whether this is an exception class whose custom constructor may break default unpickling."""
    if not issubclass(cls, BaseException):
        return False
    solid = solid_base(cls)
    own = cls.__init__ is not solid.__init__ or cls.__new__ is not solid.__new__
    return own and cls.__reduce__ is solid.__reduce__ and cls.__reduce_ex__ is object.__reduce_ex__


def holds_errors(value: Any) -> bool:
    """Return whether a value is an exception with a custom constructor, or holds one in built-in containers."""
    layer = [value]
    for _ in range(DEPTH_MAX):
        kinds = set(map(type, layer))
        for kind in kinds:
            if issubclass(kind, BaseException) and _has_custom_constructor(kind):
                return True
        if kinds.isdisjoint(_CONTAINERS):
            return False
        outer, layer = layer, []
        for item in outer:
            if type(item) in _CONTAINERS:
                layer += item.values() if type(item) is dict else item
    return False


def arguments(error: BaseException) -> tuple[Any, ...]:
    """Return the arguments that the built-in base class needs to make the error."""
    return (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else error.args


def bare(cls: type[BaseException], args: tuple[Any, ...]) -> Any:
    """Create an exception without calling a user-defined `__init__` or `__new__`."""
    return solid_base(cls).__new__(cls, *args)


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return all attributes of an exception, by name."""
    attributes = {}
    for base in type(error).__mro__:
        for name, field in vars(base).items():
            # Slots of the class, and attributes that the interpreter stores in C, such as args and errno.
            if type(field) in _C_DESCRIPTORS and name[:2] != "__":
                value = getattr(error, name, None)
                if value is not None:
                    attributes[name] = value
    return attributes | error.__dict__


def restore(error: BaseException, attributes: dict[str, Any]) -> None:
    """Set the attributes that `attributes_of` returned."""
    for name, value in attributes.items():
        # Ignore read-only attributes, which `__new__` has already set.
        with contextlib.suppress(AttributeError, TypeError):
            # Bypass the class's own `__setattr__`, which raises if it is a frozen dataclass.
            object.__setattr__(error, name, value)


class Shortened(BaseException):
    """Unpickles as a copy of an exception whose large arguments and attributes are cut to a given size."""

    def __reduce__(self) -> Any:
        error, size = self.args
        cut = shortener(Shortened)
        args = tuple(cut(value, size) for value in arguments(error))
        attributes = {name: cut(value, size) for name, value in attributes_of(error).items()}
        attributes["__notes__"] = [*attributes.get("__notes__", ()), NOTE]
        return bare, (type(error), args), attributes, None, None, restore


def solid_base(cls: type[BaseException]) -> Any:
    """Return the first base class that is written in C, which determines the layout of instances."""
    while cls.__flags__ & HEAP_TYPE:
        # `__base__` is never None here, because BaseException ends the loop.
        cls = cls.__base__  # type: ignore[assignment]
    return cls


class TaskInterrupt(KeyboardInterrupt):
    """Raised in user code when its task is cancelled."""


def text_of(error: BaseException) -> str:
    """Return an exception's message. Thread-safe; runs user code; raises only TaskInterrupt."""
    try:
        return str(error)
    except TaskInterrupt:
        raise
    except BaseException as str_error:  # the `__str__` of the class may raise anything
        return f"<no text: its __str__ raised {type(str_error).__name__}>"


def clip(text: str, bytes_max: int) -> str:
    """Shorten text to at most `bytes_max` bytes of UTF-8 by cutting out the middle. Surrogates are escaped."""
    if len(text) > 2 * bytes_max:
        text = text[:bytes_max] + text[-bytes_max:]
    data = text.encode("utf-8", "backslashreplace")
    if len(data) > bytes_max:
        half = (bytes_max - 16) // 2
        data = data[:half] + b"\n... cut ...\n" + data[-half:]
    return data.decode("utf-8", "ignore")
