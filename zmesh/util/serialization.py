"""Custom serializers, and a tool that finds what cannot be pickled. It follows Ray's API."""

import copyreg
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, TextIO

from zmesh._runtime.values import serialization
from zmesh.exceptions import SerializationError

__all__ = ["Failure", "deregister_serializer", "inspect_serializability", "register_serializer"]


class Failure(NamedTuple):
    """A part of a value that cannot be pickled.

    Attributes:
        name: The path to the part, such as `model.lock`.
        reason: Why it cannot be pickled.
    """

    name: str
    reason: str


def register_serializer(
    cls: type[Any], *, serializer: Callable[[Any], Any], deserializer: Callable[[Any], Any]
) -> None:
    """Pickle instances of `cls` with `serializer`, and unpickle them with `deserializer`.

    This applies to everything that this process pickles, but not to other processes: a task that returns such instances
    must register the serializer too.

    Args:
        cls: The class. Its subclasses are not affected.
        serializer: Converts an instance to a picklable value.
        deserializer: Converts that value back to an instance. It is included in each pickle.

    Example:
        >>> import threading
        >>> zmesh.util.register_serializer(
        ...     type(threading.Lock()), serializer=lambda lock: None, deserializer=lambda nothing: threading.Lock()
        ... )
        >>> zmesh.get(zmesh.put(threading.Lock())).locked()
        False
        >>> zmesh.util.deregister_serializer(type(threading.Lock()))
    """
    copyreg.pickle(cls, lambda value: (deserializer, (serializer(value),)))


def deregister_serializer(cls: type[Any]) -> None:
    """Remove the serializer registered for `cls`, if there is one.

    Example:
        >>> zmesh.util.deregister_serializer(complex)
    """
    copyreg.dispatch_table.pop(cls, None)


def inspect_serializability(
    base_obj: Any, name: str | None = None, depth: int = 3, print_file: TextIO | None = None
) -> tuple[bool, set[Failure]]:
    """Check whether an object can be passed to tasks, and print the part of it that cannot be pickled.

    Args:
        base_obj: A value, function or class.
        name: The name to use for it in the output.
        depth: Ignored; the whole object is searched.
        print_file: The file to print to. Default: stdout.

    Returns:
        A tuple of whether the object can be pickled, and the set of parts that cannot. Each part is a named tuple of
        `name`, such as "model.lock", and `reason`.

    Example:
        >>> import threading
        >>> zmesh.util.inspect_serializability(threading.Lock(), "lock")[0]
        lock cannot be pickled: lock: cannot pickle '_thread.lock' object...
        False
    """
    del depth
    display_name = name or str(getattr(base_obj, "__qualname__", "") or type(base_obj).__qualname__)
    stream = print_file or sys.stdout
    try:
        serialization.pack(base_obj, display_name)
    except SerializationError as error:
        print(f"{display_name} cannot be pickled: {error}", file=stream)
        return False, {Failure(error.path, str(error).removeprefix(f"{error.path}: "))}
    print(f"{display_name} can be pickled", file=stream)
    return True, set()
