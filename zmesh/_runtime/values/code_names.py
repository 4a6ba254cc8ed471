"""Finds the global names that a function's bytecode uses, including in nested functions and classes."""

import contextlib
import functools
import re
import sys
import types
from collections.abc import Collection
from typing import Any

from zmesh._base.functions import code_objects
from zmesh._base.pickling import CachedFunction

CODES_MAX = 4096

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_PANDAS = {"query", "eval"}  # pandas methods whose string argument can refer to a variable as `@name`
_VARIABLE = r"(?<!\w)@([^\W\d]\w*)"
_GLOBAL_OPERATIONS = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")


@functools.lru_cache(CODES_MAX)
def global_names(code: types.CodeType) -> tuple[str, ...]:
    """Return the names of the globals and builtins that a code object may use.

    This includes variables in pandas expressions, such as `limit` in `frame.query("a > @limit")`. Other strings are not
    searched, because `frame["price"]` would then cause an unrelated global named `price` to be sent.
    """
    import dis

    # In a class body, LOAD_NAME reads a global until the class has assigned that name, as in `rate = rate`.
    names, own = [], {"__name__"}
    for instruction in dis.get_instructions(code):
        operation, name = instruction.opname, instruction.argval
        if operation == "STORE_NAME":
            own.add(name)
        elif operation in _GLOBAL_OPERATIONS and not (operation == "LOAD_NAME" and name in own):
            names.append(name)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += global_names(constant)
        elif isinstance(constant, str) and not _PANDAS.isdisjoint(code.co_names):
            names += [name for name in re.findall(_VARIABLE, constant) if name not in code.co_varnames]
    return tuple(dict.fromkeys(names))


def assigned_names(code: types.CodeType) -> list[str]:
    """Return the globals that a code object assigns, not counting its nested functions."""
    import dis

    return [instruction.argval for instruction in dis.get_instructions(code) if instruction.opname == "STORE_GLOBAL"]


def reached_from(target: Any) -> list[types.FunctionType]:
    """Return the script's function behind a callable, and those that it may call by name, at any depth."""
    functions, pending = [], [target]
    while pending:
        value = pending.pop()
        if type(value) in (functools.partial, types.MethodType, CachedFunction):
            pending += [getattr(value, name, None) for name in ("func", "__func__", "__wrapped__")]
        elif type(value) is types.FunctionType and value not in functions:
            pending.append(vars(value).get("__wrapped__"))
            if value.__globals__.get("__name__") == "__main__":
                functions.append(value)
                pending += map(value.__globals__.get, global_names(value.__code__))
    return functions


def assigned_by(target: Any) -> set[str]:
    """Return the script's globals that a callable may assign."""
    return {name for function in reached_from(target) for name in assigned_names(function.__code__)}


def lists_subclasses(code: types.CodeType) -> bool:
    """Return whether a code object uses `__subclasses__`."""
    return _mentions(code, "__subclasses__")


def resolve_lazy_imports(namespace: dict[str, Any], names: Collection[str], code: types.CodeType | None = None) -> bool:
    """Resolve any of these globals that are lazy imports (Python 3.15). Return whether anything was resolved.

    `lazy import a.b` defers `b` even after `a` is bound, so the submodules that `code` mentions are imported too.
    """
    if _LAZY_IMPORT is None:
        return False
    lazy = [name for name in names if type(namespace.get(name)) is _LAZY_IMPORT]
    for name in lazy:
        namespace[name] = namespace[name].resolve()
    modules = {namespace[name].__name__ for name in names if isinstance(namespace.get(name), types.ModuleType)}
    if modules:
        for pending in list(vars(sys)["lazy_modules"]):
            package, *path = pending.split(".")
            if package in modules and path and (code is None or _mentions(code, path[0])):
                # A task that needs the module will raise the error.
                with contextlib.suppress(AttributeError, ImportError):
                    functools.reduce(getattr, path, sys.modules.get(package))
                    lazy.append(pending)
    return bool(lazy)


def _mentions(code: types.CodeType, name: str) -> bool:
    return any(name in inner.co_names for inner in code_objects(code))
