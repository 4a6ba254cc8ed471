"""Finds the code of the program's modules that a function imports in its body.

They are read, not imported: a function often imports a module late because the program's own machine cannot.
"""

import contextlib
import dis
import functools
import importlib.util
import sys
import types
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from zmesh._base.functions import code_objects
from zmesh._base.user_modules import is_python_or_zmesh, is_user_file
from zmesh._memo.keys import file_stamp

_MODULES_MAX = 256  # whose instructions are kept

_loaded_sources: dict[str, bytes] = {}  # by path: what the file held when its module was about to be imported


def imported_code(function: types.FunctionType, stamps: dict[str, Any], *, as_loaded: bool) -> dict[str, Any]:
    """Return {module: its instructions} for those that a function imports, and those that they import in turn.

    Args:
        stamps: Receives the `file_stamp` of each of their files.
        as_loaded: Ignore later edits of a module that this process has imported, since it would not run them.
    """
    found: dict[str, Any] = {}
    pending = list(_imported_names(function.__code__, function.__globals__.get("__package__")))
    specs: dict[str, ModuleSpec | None] = {}
    while pending:
        name = pending.pop()
        if name in found or (spec := _find(name, specs)) is None or not isinstance(spec.loader, SourceFileLoader):
            continue
        path = spec.loader.path
        if not is_user_file(path):
            continue
        stamps[path] = file_stamp(path)
        with open(path, "rb") as file:
            source = file.read()
        if as_loaded:
            source = _loaded_sources[path] = _loaded_sources.get(path, source) if name in sys.modules else source
        found[name], imported = _read_module(source, path, spec.parent)
        pending += imported
    return found


@functools.lru_cache(_MODULES_MAX)
def _read_module(source: bytes, path: str, package: str | None) -> tuple[Any, tuple[str, ...]]:
    """Return the instructions of a module, and the names of those that it imports."""
    try:
        code = compile(source, path, "exec", dont_inherit=True, optimize=0)
    except SyntaxError, ValueError:  # the function will raise that, unless it avoids the import
        return source, ()
    return _without_lines(code), tuple(_imported_names(code, package))


def _without_lines(code: types.CodeType) -> Any:
    """Return the instructions of a module, except the one by which a class stores its line."""
    parts: list[Any] = []
    instructions = list(dis.get_instructions(code))
    for instruction, following in zip(instructions, [*instructions[1:], None], strict=True):
        if isinstance(instruction.argval, types.CodeType):
            parts.append(_without_lines(instruction.argval))
        elif instruction.opname != "NOP" and (following is None or following.argval != "__firstlineno__"):
            parts.append((instruction.opname, instruction.argval))
    counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    return parts, code.co_exceptiontable, code.co_varnames, counts, code.co_flags


def _imported_names(code: types.CodeType, package: str | None) -> Iterator[str]:
    """Yield the names of the modules that code may import, with their packages, also in the functions inside it."""
    for name, anchor, members in (found for inner in code_objects(code) for found in _imports(inner, package)):
        with contextlib.suppress(ImportError):  # a relative import outside a package
            name = importlib.util.resolve_name(name, anchor).rstrip(".")
            yield from (f"{name}.{member}" for member in members)
            while name:
                yield name
                name = name.rpartition(".")[0]


def _imports(code: types.CodeType, package: str | None) -> Iterator[tuple[str, str | None, tuple[str, ...]]]:
    """Yield (name, its package, members) for each import statement, and each `import_module` of a literal."""
    instructions = [one for one in dis.get_instructions(code) if one.opname not in ("EXTENDED_ARG", "PUSH_NULL")]
    for first, second, third in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if third.opname == "IMPORT_NAME":
            yield "." * first.argval + third.argval, package, second.argval or ()
        elif first.argval in ("import_module", "__import__") and _is_text(second):
            yield second.argval, third.argval if _is_text(third) else package, ()


def _is_text(instruction: dis.Instruction) -> bool:
    return instruction.opname == "LOAD_CONST" and type(instruction.argval) is str


def _find(name: str, specs: dict[str, ModuleSpec | None]) -> ModuleSpec | None:
    """Return the spec of a module without importing its packages, or None. `specs` caches the answers."""
    if name not in specs:
        package, _, last = name.rpartition(".")
        if package:
            parent = _find(package, specs)
            folders = parent and parent.submodule_search_locations
            specs[name] = spec = PathFinder.find_spec(last, list(folders)) if folders else None
            if spec is not None:
                spec.name = name
        elif is_python_or_zmesh(name) or name == "__main__":
            specs[name] = None
        else:
            module = sys.modules.get(name)
            specs[name] = importlib.util.find_spec(name) if module is None else getattr(module, "__spec__", None)
    return specs[name]
