"""Warns, once each, about state of the program that behaves differently in workers than a serial program expects."""

import contextlib
import operator
import re
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from importlib.machinery import ModuleSpec
from typing import Any

from zmesh._base.log import Log

_GENERATORS = {
    ("numpy.random._generator", "Generator"),
    ("numpy.random.mtrand", "RandomState"),
    ("random", "Random"),
    ("torch._C", "Generator"),
}
_GLOBAL_GENERATORS = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"))
_RESEEDING = frozenset(("seed", "manual_seed", "setstate", "set_state", "bit_generator"))
_CONSTANT = r"""(?m)^(\w+)(?::[^=\n]+)? *= *(-?\d[\w.+-]*|"[^"\\\n]*"|'[^'\\\n]*'|True|False|None) *(?:#.*)?$"""
_SCALARS = (bool, int, float, str, type(None))

_log = Log("zmesh")
_warned: set[tuple[str, ...]] = set()
# For each of the user's modules, the spec with which it was last read, and the literals that its source assigns.
_constants: dict[str, tuple[ModuleSpec | None, dict[str, str]]] = {}


def _warn(key: tuple[str, ...], text: str) -> None:
    if key not in _warned:
        _warned.add(key)
        _log.warning("%s", text)


def check_generators(function: types.FunctionType, used: Mapping[str, Any]) -> None:
    """Warn if a function that is pickled by value draws from a random generator that it captures.

    Args:
        used: The globals that the function uses.
    """
    if "." in function.__qualname__.rpartition("<locals>.")[2]:
        return  # a method's generator advances with its actor or stored instance
    for name, value in _captured(function, used):
        cls = type(value)
        if (cls.__module__, cls.__name__) not in _GENERATORS or not _RESEEDING.isdisjoint(function.__code__.co_names):
            continue
        if not any(getattr(sys.modules.get(module), key, None) is value for module, key in _GLOBAL_GENERATORS):
            _warn(
                ("generator", name),
                f"{function.__qualname__} uses the random generator `{name}`, which is copied with its state, so every "
                "worker draws the same numbers. Create the generator in the function, from a seed for each call",
            )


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
        for name, cell in zip(code.co_freevars, function.__closure__, strict=True):
            with contextlib.suppress(ValueError):  # the variable is not assigned yet
                values[name] = cell.cell_contents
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


def constants_of(module: types.ModuleType) -> dict[str, str]:
    """Return the source text of each number, string or boolean that a module's file assigns to a global."""
    spec, constants = _constants.get(module.__name__, (None, None))
    if constants is None or spec is not module.__spec__:
        source = _source_of(module)
        # A remote function in the module is sent with the constants that it uses.
        constants = {} if re.search(r"@(\w+\.)?remote\b", source) else dict(re.findall(_CONSTANT, source))
        _constants[module.__name__] = module.__spec__, constants
    return constants


def check_constants(modules: Iterable[types.ModuleType]) -> None:
    """Warn about assignments such as `config.RATE = 5`, which workers miss because they import the module again."""
    for module in modules:
        constants = constants_of(module)
        for name, text in list(constants.items()):
            value = vars(module).get(name, _SCALARS)
            if type(value) not in _SCALARS or repr(value) == text:
                continue
            import ast

            try:
                literal = ast.literal_eval(text)
            except (ValueError, SyntaxError):
                literal = value
            if literal == value:
                constants[name] = repr(value)
                continue
            del constants[name]
            if not _is_rebound(module, name):
                _warn(
                    ("constant", module.__name__, name),
                    f"{module.__name__}.{name} has been changed in this program, but workers import {module.__name__} "
                    f"themselves and do not see that. Pass the value as an argument, or assign it in the task",
                )


def _is_rebound(module: types.ModuleType, name: str) -> bool:
    """Return whether a module's own code may assign a global a second time."""
    import ast

    try:
        nodes = list(ast.walk(ast.parse(_source_of(module))))
    except (ValueError, SyntaxError):
        return True
    stores = [node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    imports = [node.asname or node.name for node in nodes if isinstance(node, ast.alias)]
    is_dynamic = "*" in imports or any(isinstance(node, ast.Name) and node.id in ("globals", "exec") for node in nodes)
    return is_dynamic or (stores + imports).count(name) != 1


def _source_of(module: types.ModuleType) -> str:
    try:
        with open(str(module.__file__), encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def check_reloaded(definition: Any, reloaded: Iterable[str]) -> None:
    """Warn if a remote function or class predates the reload of its module. IPython updates only plain functions."""
    module, name = getattr(definition, "__module__", ""), getattr(definition, "__qualname__", "")
    if module in reloaded:
        try:
            current = operator.attrgetter(f"{name}.__wrapped__")(sys.modules[module])
        except (AttributeError, KeyError):
            return
        is_equal = getattr(current, "__code__", current) == getattr(definition, "__code__", definition)
        if not is_equal and not hasattr(current, "__wrapped__"):
            _warn(
                ("reloaded", module, name, str(id(current))),
                f"{module} has been reloaded, but this `{name}` is still the old one. Run `from {module} import "
                f"{name}` again, or call {module}.{name}",
            )
