"""Warns, once each, about state of the program that behaves differently in workers than a serial program expects."""

import contextlib
import os
import pickle
import sys
import types
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh._base.functions import closure_of
from zmesh._base.generators import is_private_generator
from zmesh._base.log import warn

WATCHED_MAX = 16

# In a worker: (generator, checksum of its state on arrival, text, key) until a call draws from it.
watched: deque[tuple[Any, int, str, str]] = deque(maxlen=WATCHED_MAX)
_calls = 0  # since the last one arrived

_RESEEDING = frozenset(("seed", "manual_seed", "setstate", "set_state", "bit_generator"))


def shared_generators(function: types.FunctionType, used: Mapping[str, Any]) -> dict[str, Any]:
    """Return the random generators that a function captures, by name. `used` holds the globals that it uses."""
    return {name: value for name, value in _captured(function, used) if is_private_generator(value)}


def unseeded_generators(
    users: Mapping[types.FunctionType, Mapping[str, Any]], renewed: set[str]
) -> Iterator[tuple[Any, str, str]]:
    """Yield the generators that no function of one pickle reseeds, each with the text and key of its warning.

    Args:
        users: The `shared_generators` of each function.
        renewed: The globals that these functions assign, or that a pool's initializer uses.
    """
    renewed = renewed.union(*(users[user] for user in users if not _RESEEDING.isdisjoint(user.__code__.co_names)))
    for function, generators in users.items():
        if "." in function.__qualname__.rpartition("<locals>.")[2]:
            continue  # a method's generator advances with its actor or stored instance
        for name, generator in generators.items():
            if renewed.isdisjoint((name, name.partition(".")[0])):
                text = (
                    f"several calls have drawn the same numbers from the random generator `{name}`, which is copied "
                    "with its state. Create the generator in the function, from a seed for each call"
                )
                yield generator, text, str(id(generator))


def watch_generators(generators: list[tuple[Any, str, str]]) -> None:
    """Remember the states in which these `unseeded_generators` have arrived."""
    global _calls
    watched.extend({key: (one, _checksum(one), text, key) for one, text, key in generators}.values())  # once each
    _calls = 0


def report_draws() -> None:
    """After a call, report the generators that have advanced. The driver warns if two copies of one state have."""
    global _calls
    _calls += 1
    if _calls.bit_count() == 1:  # so that an unused generator costs nothing
        for entry in watched.copy():
            generator, before, text, key = entry
            if _checksum(generator) != before:
                with contextlib.suppress(ValueError):  # another thread was first
                    watched.remove(entry)
                    warn("program.random_generator", text, key=f"{key}.{before} {os.urandom(8).hex()}")


def _checksum(generator: Any) -> int:
    is_torch = type(generator).__module__ == "torch._C"  # its pickle contains a memory address
    return zlib.crc32(pickle.dumps(generator.get_state().tolist() if is_torch else generator))


def _captured(function: types.FunctionType, used: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the values that a function captures, by name. For a script's function, also look inside them.

    Defaults, and the closure of a function that a factory has returned, are how each task gets a generator of its own.
    """
    yield from used.items()
    if function.__module__ != "__main__":
        return
    code, values = function.__code__, dict(used)
    enclosing = code.co_qualname.rpartition(".<locals>.")[0]
    if function.__closure__ and any(frame.f_code.co_qualname == enclosing for frame, _ in _stack()):
        values |= closure_of(function)
    for name, value in values.items():
        cls = type(value)
        yield name, value.__self__ if cls in (types.MethodType, types.BuiltinMethodType) else value
        if cls.__module__ == "__main__" and cls.__dictoffset__ and _RESEEDING.isdisjoint(names := _reached(code, cls)):
            yield from ((f"{name}.{key}", vars(value)[key]) for key in sorted(names & vars(value).keys()))


def _stack() -> Iterator[tuple[types.FrameType, int]]:
    import traceback

    return traceback.walk_stack(sys._getframe())


def _reached(code: types.CodeType, cls: type) -> set[str]:
    """Return the names that some code uses, and that the methods of a class which it calls use."""
    names: set[str] = set()
    todo = [*code.co_names, "__call__"]
    while todo:
        if (name := todo.pop()) not in names:
            names.add(name)
            method = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
            todo += method.__code__.co_names if type(method) is types.FunctionType else ()
    return names
