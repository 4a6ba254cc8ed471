"""Warns if a task reads a variable that the program has changed, as in `config.RATE = 5`. Workers do not see that."""

import contextlib
import functools
import gc
import re
import sys
import types
from collections import Counter
from collections.abc import Callable
from typing import Any

from zmesh._base.log import warn
from zmesh._runtime.values import change_detection, importability, main_module

MODULES_MAX = 4096
OBJECTS_MAX = 20_000  # that are searched for functions
CODES_MAX = 2048  # whose instructions are cached
ITEMS_MAX = 1000  # of one container
_LITERAL = (
    r"""(?m)^(\w+)(?::[^=\n]+)? *= *(-?\d[\w.+-]*|"[^"\\\n]*"|'[^'\\\n]*'|True|False|None|[\[{].*[\]}]) *(?:#.*)?$"""
)
_MUTATORS = {"append", "extend", "insert", "update", "setdefault", "pop", "remove", "clear", "add", "discard", "sort"}

Name = tuple[str, str]  # of a module, and of its variable


def literals_of(module: types.ModuleType) -> dict[str, str]:
    """Return the source text of each global that a module's file sets to a literal on one line."""
    return _literals(str(module.__file__), id(module.__spec__))


@functools.lru_cache(MODULES_MAX)
def _literals(path: str, _version: int) -> dict[str, str]:
    source = _read(path)
    # A remote function in the module is sent with the constants that it uses.
    return {} if re.search(r"@(\w+\.)?remote\b", source) else dict(re.findall(_LITERAL, source))


def _read(path: str) -> str:
    with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""


@functools.lru_cache(MODULES_MAX)
def _evaluate(text: str) -> Any:
    import ast

    try:
        return ast.literal_eval(text)
    except (ValueError, SyntaxError, TypeError):
        return ...


@functools.lru_cache(MODULES_MAX)
def _code_of_import(path: str, _version: int) -> types.CodeType:
    return compile(re.split(r"(?m)^if __name__ ==", _read(path))[0], path, "exec")


@functools.lru_cache(CODES_MAX)
def _instructions(code: types.CodeType) -> list[tuple[str, Any, bool]]:
    import dis

    return [(step.opname, step.argval, bool(step.starts_line)) for step in dis.get_instructions(code)]


def _has_changed(value: Any, text: str) -> bool:
    with contextlib.suppress(Exception):  # comparing runs user code
        if type(value) in (int, float, bool, type(None)) and repr(value) == text:
            return False  # this spares most programs the import of `ast`
        literal = _evaluate(text)
        is_cache = literal in ([], {})  # or a registry, which each process fills for itself
        return not (literal is ... or is_cache or value == literal)
    return True


def check(code: Any, is_missed: Callable[[Name], bool] = bool) -> None:
    """Warn of each changed variable that the functions and classes in `code` read, and do not assign themselves."""
    if main_module.is_worker():
        return
    modules = {module.__name__: module for module in change_detection.user_modules()}
    changed = {
        (name, key)
        for name, module in modules.items()
        for key, text in literals_of(module).items()
        if key in vars(module) and _has_changed(vars(module)[key], text) and not importability.is_by_value(module)
    }
    if not changed:
        return
    uses = _Uses(modules)
    uses.add(code)
    if changed := changed & uses.reads:
        uses.add_imports()
    for name, key in sorted(changed):
        if uses.writes[name, key] == 1 and name not in change_detection.edited_modules() and is_missed((name, key)):
            warn(
                "program.module_variable",
                f"{name}.{key} has been changed in this program, but workers import {name} themselves and read its "
                "original value. Pass the value as an argument, or assign it in the task or the pool's initializer",
            )


class _Uses:
    """The variables of the user's modules that some code reads and writes, directly or through what it refers to."""

    def __init__(self, modules: dict[str, types.ModuleType]) -> None:
        self._modules = modules
        self._seen: dict[int, Any] = {}
        self._todo: list[Any] = []
        self._imported: set[str] = set()
        self.reads: set[Name] = set()
        self.writes: Counter[Name] = Counter()

    def add(self, root: Any) -> None:
        self._todo.append(root)
        for value in self._todo:
            if type(value) in main_module.PLAIN or id(value) in self._seen or len(self._seen) > OBJECTS_MAX:
                continue
            self._seen[id(value)], cls = value, type(value)
            if cls is types.FunctionType:
                cells = zip(value.__code__.co_freevars, map(gc.get_referents, value.__closure__ or ()), strict=True)
                closure = {name: contents[0] for name, contents in cells if contents}
                self._todo += [closure, vars(value), value.__defaults__]
                if self._is_own(value.__globals__.get("__name__")):
                    self._add_code(value.__code__, value.__globals__, closure)
            elif issubclass(cls, type):
                is_sent = self._is_own(value.__module__) or not importability.is_bound(value)
                self._todo += [*value.__bases__, *(vars(value).values() if is_sent else ())]
            elif cls is types.ModuleType:
                self._imported.add(value.__name__)
            elif not str(cls.__module__).startswith(("zmesh._runtime", "zmesh._core", "logging")):
                self._todo += gc.get_referents(value)[:ITEMS_MAX]
        self._todo.clear()

    def add_imports(self) -> None:
        """Add what runs when a worker imports the modules that the code has reached."""
        done: set[str] = set()
        while names := self._imported.intersection(self._modules) - done:
            done |= names
            for module in map(self._modules.__getitem__, names):
                with contextlib.suppress(SyntaxError, ValueError):
                    self._add_code(_code_of_import(str(module.__file__), id(module.__spec__)), vars(module), {})
            self.add(None)

    def _is_own(self, module: Any) -> bool:
        return module == "__main__" or module in self._modules

    def _add_code(self, code: types.CodeType, namespace: dict[str, Any], local: dict[str, Any]) -> None:
        home, is_import = namespace["__name__"], code.co_name == "<module>"
        self._imported.add(home)
        top: Any = None  # the value that the last instruction has loaded
        imported: Any = None
        loaded: list[Name] = []  # the variables that the current line has read
        for operation, name, starts_line in _instructions(code):
            if operation in ("EXTENDED_ARG", "PUSH_NULL"):
                continue
            owner, top = imported if operation == "IMPORT_FROM" else top, None
            scope = namespace if operation.endswith(("_GLOBAL", "_NAME")) else {}
            if type(owner) is types.ModuleType and operation.endswith(("_ATTR", "_METHOD", "_FROM")):
                scope = vars(owner)
            loaded = [] if starts_line else loaded
            if operation == "IMPORT_NAME":
                top = imported = self._modules.get(name) or self._modules.get(
                    f"{namespace.get('__package__')}.{name}".rstrip(".")
                )
            elif "LOAD_FAST" in operation or operation == "LOAD_DEREF":
                top = local.get(name[-1] if type(name) is tuple else name)
            elif operation in ("STORE_FAST", "STORE_DEREF"):
                local[name] = owner
            elif scope and operation.startswith(("STORE", "DELETE")):
                self.writes[scope["__name__"], name] += 1
            elif scope:
                top = scope.get(name)
                loaded.append((scope["__name__"], name))
                self.reads.add(loaded[-1])
            elif operation == "STORE_SUBSCR" or (type(name) is str and name in _MUTATORS):
                self.writes.update(
                    key for key in loaded if type(getattr(sys.modules.get(key[0]), key[1], 0)) not in main_module.PLAIN
                )
            elif type(name) is types.CodeType and not is_import:
                self._add_code(name, namespace, local)
            if not (is_import and operation == "IMPORT_FROM") or type(top) is types.ModuleType:
                self._todo.append(top)
        # Assignments that name no variable may hit any.
        is_dynamic = not {"setattr", "globals", "exec"}.isdisjoint(code.co_names) or ("*",) in code.co_consts
        for module in (
            (sys.modules.get(home), *map(namespace.get, code.co_names), *local.values()) if is_dynamic else ()
        ):
            if type(module) is types.ModuleType:
                self.writes.update((module.__name__, key) for key in list(vars(module)))
