"""Lists the variables of the modules that a replica imports itself, and finds those that cannot depend on its host."""

import ast
import contextlib
import inspect
import operator
import sys
import types
from collections import Counter
from collections.abc import Iterator
from typing import Any

from zmesh._api import internal
from zmesh.serve._importer import is_user_source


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


def _assignments(module: str) -> dict[str, ast.expr]:
    """Return the source of each target, such as "LIMIT" or "app.state.model", that a module's import only assigns once.

    A target that the import also indexes for an assignment, or whose method it calls, is left out.
    """
    try:
        body = ast.parse(inspect.getsource(sys.modules[module])).body
    except KeyError, OSError, SyntaxError, TypeError, ValueError:
        return {}
    changes: Counter[str] = Counter()
    for statement in body:
        is_definition = isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        if not is_definition:
            for node in ast.walk(statement):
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
