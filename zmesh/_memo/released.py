"""Presents zmesh's own classes and functions to the hasher as they were released, wherever they are defined today.

`released.json.gz` records their modules, and their code in format 1. See docs/internals/archives.md.
"""

import ast
import contextlib
import functools
import gzip
import importlib
import json
import sys
import types
from pathlib import Path
from typing import Any

from zmesh import stored
from zmesh._moved import current_path

DOCSTRING = "<docstring>"  # replaces each docstring in the recorded source

# {class name: {attribute: its name in format 1, or None if it did not exist and is derived from the others}}
_FORMAT_1_ATTRIBUTES: dict[str, dict[str, str | None]] = {
    "Histogram": {"_labels": None, "_bounds_tag": None},
    "TrainContext": {"_rank_info": "_place"},
}


def is_own(definition: type | types.FunctionType) -> bool:
    """Return whether a class or function is defined at the top level of one of zmesh's modules."""
    module, name = str(definition.__module__), definition.__qualname__
    if "__zmesh_path__" in vars(definition):  # it is the code of an earlier release, and knows how that has hashed it
        return True
    return module.partition(".")[0] == "zmesh" and getattr(sys.modules.get(module), name, None) is definition


@functools.cache
def path_of(definition: type | types.FunctionType, *, format_1: bool) -> tuple[str, str]:
    """Return the (module, name) by which a top-level class or function is hashed."""
    if recorded := vars(definition).get("__zmesh_path__"):
        return recorded[0], recorded[1]
    if definition.__module__ == "zmesh" and not format_1:  # it has set its public path as its module
        return "zmesh", definition.__qualname__
    return (
        (_recorded_path(definition, _table()["format 1"]) if format_1 else None)
        or _recorded_path(definition, _table()["format 2"])
        or ("zmesh", stored.stable_name(definition) or f"{definition.__module__}:{definition.__qualname__}")
    )


def _recorded_path(definition: type | types.FunctionType, modules: dict[str, list[str]]) -> tuple[str, str] | None:
    """Find a definition in {name: the modules that defined such a name}. It may have been moved or renamed since."""
    aliases = [name for name, value in vars(sys.modules[definition.__module__]).items() if value is definition]
    paths = [(module, name) for name in (definition.__qualname__, *aliases) for module in modules.get(name, ())]
    for module, name in paths:
        if current_path(module) == definition.__module__:
            return module, name
    found = {path: _look_up(*path) for path in paths}
    # A path that leads to another definition belongs to that one, whereas one that leads nowhere has been vacated.
    return next((path for expected in (definition, None) for path in paths if found[path] is expected), None)


def _look_up(module: str, name: str) -> Any:
    with contextlib.suppress(ImportError):
        return getattr(importlib.import_module(current_path(module)), name, None)
    return None


def format_1_state(cls: type, state: dict[str, Any]) -> dict[str, Any]:
    """Return the pickled state of an instance as it was in format 1."""
    for name in (path_of(base, format_1=True)[1] for base in cls.__mro__ if is_own(base)):
        if changes := _FORMAT_1_ATTRIBUTES.get(name):
            state = {old: value for key, value in state.items() if (old := changes.get(key, key))}
        elif name == "Checkpoint":  # the pickle of `from_dict` had no header
            state = state | {
                "values": {file: data.removeprefix(stored.HEADER) for file, data in state["values"].items()}
            }
    return state


@functools.cache
def format_1_function(function: types.FunctionType) -> types.FunctionType | None:
    """Return a function with the code that this one had in format 1, for hashing only. None if it did not exist."""
    module, name = path_of(function, format_1=True)
    rebuilt = None
    # The undecorated function comes first. Each further entry is a wrapper whose closure holds the previous one.
    for source_module, code_name, defaults in _table()["functions"].get(f"{module}:{name}", ()):
        closure = (types.CellType(rebuilt),) if rebuilt else None
        code = _compiled(source_module)[code_name]
        rebuilt = types.FunctionType(code, {}, closure=closure)
        positional, rebuilt.__kwdefaults__ = ast.literal_eval(defaults)
        # The compiler makes equal tuples one object, and the hash depends on that.
        rebuilt.__defaults__ = next((item for item in code.co_consts if repr(item) == repr(positional)), positional)
        rebuilt.__module__, rebuilt.__qualname__, rebuilt.__doc__ = module, name, DOCSTRING
    return rebuilt


@functools.cache
def _compiled(module: str) -> dict[str, types.CodeType]:
    """Return {qualified name: bytecode} of the recorded functions of a module."""
    codes = [compile(_table()["sources"][module], module, "exec", dont_inherit=True)]
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return {code.co_qualname: code for code in codes}


@functools.cache
def _table() -> dict[str, Any]:
    table: dict[str, Any] = json.loads(gzip.decompress(Path(__file__).with_suffix(".json.gz").read_bytes()))
    return table
