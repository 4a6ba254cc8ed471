"""Compares the variables of the user's modules between the driver and a replica, which imports them itself.

A replica keeps its own values, because they may depend on its host. The driver only sends a summary of each variable,
and the replica warns about a difference in one that the module's source sets to a literal, or in a settings object.
"""

import ast
import contextlib
import dataclasses
import inspect
import logging
import operator
import sys
import types
import zlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

from zmesh._api import internal
from zmesh.serve._importer import is_user_source

SUMMARY_DEPTH_MAX = 3  # of nested containers
SUMMARY_ITEMS_MAX = 100  # a larger container is summarized by its length
SUMMARY_TEXT_MAX = 10_000  # characters of a string that count

_log = logging.getLogger("zmesh.serve")

Summaries = tuple[tuple[str, str, int], ...]  # (module, variable, checksum of its summary)


def importable_modules() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and variables of each module that a replica can import without running the program again."""
    for name, module in sys.modules.copy().items():
        if type(module) is types.ModuleType and name == vars(module).get("__name__") != "__main__":
            is_running = getattr(vars(module).get("__spec__"), "_initializing", False)
            if not is_running and not internal.is_pickled_by_value(module):
                yield name, vars(module).copy()


def user_modules() -> list[tuple[str, dict[str, Any]]]:
    """Return those of the `importable_modules` that are the user's own."""
    return [(module, values) for module, values in importable_modules() if is_user_source(module)]


def summarize_variables() -> Summaries:
    """Summarize the public variables of the user's modules, other than modules, classes and functions."""
    return tuple(
        (module, name, _checksum(value))
        for module, values in user_modules()
        for name, value in values.items()
        if not name.startswith("_") and not issubclass(type(value), type | types.ModuleType | types.FunctionType)
    )


def warn_of_changes(summaries: Summaries, *, has_runtime_env: bool) -> None:
    """In a replica, warn about the variables of loaded modules that the driver seems to have changed.

    Args:
        has_runtime_env: If so, settings objects may differ on purpose.
    """
    changed = []
    for module, name, checksum in summaries:
        values = getattr(sys.modules.get(module), "__dict__", {})
        if name not in values or _checksum(values[name]) == checksum:
            continue
        is_settings = _is_settings(values[name]) and _has_literal_arguments(_assignments(module).get(name))
        if (is_settings and not has_runtime_env) or name in literal_targets(module):
            changed.append(f"{module}.{name}")
    if changed:
        _log.warning(
            "replicas import modules themselves, and do not see the deploying program's value of %s. If they need "
            "that value, set it in the module, or pass it to .bind() or in user_config",
            ", ".join(changed),
        )


def _assignments(module: str) -> dict[str, ast.expr]:
    """Return the source of each target, such as "LIMIT" or "app.state.model", that a module's import only assigns once.

    A target that the import also indexes for an assignment, or whose method it calls, is left out.
    """
    try:
        body = ast.parse(inspect.getsource(sys.modules[module])).body
    except (KeyError, OSError, SyntaxError, TypeError, ValueError):
        return {}
    changes: Counter[str] = Counter()
    for statement in body:
        is_definition = isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        for node in () if is_definition else ast.walk(statement):
            match node:
                case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
                    changes[ast.unparse(node)] += 1
                case ast.Subscript(ctx=ast.Store(), value=owner) | ast.Call(func=ast.Attribute(value=owner)):
                    changes[ast.unparse(owner).partition("[")[0]] += 1
    sources: dict[str, ast.expr] = {}
    for statement in body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
            source = sources.get(ast.unparse(statement.value), statement.value)
            assigned = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            sources |= {name: source for name in map(ast.unparse, assigned) if changes[name] == 1}
    return sources


def literal_targets(module: str) -> set[str]:
    """Return the targets that a module sets to a literal, and that still have that value after its import."""
    targets = set()
    for name, source in _assignments(module).items():
        with contextlib.suppress(Exception):  # it is no literal, or the value cannot be compared
            if operator.attrgetter(name)(sys.modules[module]) == ast.literal_eval(source):
                targets.add(name)
    return targets


def _has_literal_arguments(source: ast.expr | None) -> bool:
    return isinstance(source, ast.Call) and all(
        _is_literal(argument) for argument in (*source.args, *(keyword.value for keyword in source.keywords))
    )


def _is_literal(node: ast.expr) -> bool:
    try:
        ast.literal_eval(node)
    except (TypeError, ValueError):
        return False
    return True


def _is_settings(value: Any) -> bool:
    """Return whether a value is a dataclass instance, a pydantic model or a SimpleNamespace."""
    kind = type(value)
    return kind is types.SimpleNamespace or dataclasses.is_dataclass(kind) or hasattr(kind, "__pydantic_fields__")


def _checksum(value: Any) -> int:
    return zlib.crc32(_summary(value, SUMMARY_DEPTH_MAX).encode(errors="backslashreplace"))


def _summary(value: Any, depth: int) -> str:
    """Describe a value at a bounded cost. Of objects other than plain data and settings, only the type counts."""
    kind = type(value)
    if kind in (str, bytes):
        return repr(value[:SUMMARY_TEXT_MAX])
    if kind in (int, float, bool, type(None)):
        return hex(value) if kind is int else repr(value)
    if depth and _is_settings(value):
        return _summary(getattr(value, "__dict__", None), depth)
    if not depth or kind not in (dict, list, tuple, set, frozenset):
        return kind.__name__
    if len(value) > SUMMARY_ITEMS_MAX:
        return f"{len(value)} items"
    if kind is dict:
        items = [f"{_summary(key, depth - 1)}:{_summary(item, depth - 1)}" for key, item in value.copy().items()]
    else:
        items = [_summary(item, depth - 1) for item in list(value)]
    return f"[{','.join(items if kind in (list, tuple) else sorted(items))}]"
