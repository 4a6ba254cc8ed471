"""Reads from the program's source which names an import computes, and which the program can change afterwards."""

import ast
import contextlib
import functools
import linecache
import sys
from collections import defaultdict
from collections.abc import Iterable
from types import ModuleType
from typing import Any

SOURCES_MAX = 4096

_PARTS = ast.Attribute | ast.Subscript


class Source:
    """The names in one file or notebook cell. Of a dotted name, only the last part counts."""

    def __init__(self, tree: ast.Module, *, is_script: bool) -> None:
        self.assigned: defaultdict[str, set[str]] = defaultdict(set)  # `owner.x = 1`; the owner of `global x` is ""
        self.modified: set[str] = set()  # a statement such as `x[0] = 1`, `x.append(1)` or `fill(x)`, after the import
        self.passed: set[str] = set()  # used as a whole, and not just for an item or attribute
        self.called: set[str] = set()  # `x.pop()`
        self.imported: dict[str, str] = {}  # by alias
        self.origins: set[str] = set()  # `from x import y`
        self.inputs: dict[str, set[str]] = {}  # from what the import computes each variable; empty for a literal
        # For a global that a function first tests and then sets: that function's other globals, and all its names.
        self.guards: dict[str, tuple[set[str], set[str]]] = {}
        self._add_block(tree.body, is_script=is_script)
        calls = {"setattr", "exec", "patch"} & (self.passed | self.called)
        self.reflects = bool(calls or {"vars", "__dict__"} & self.modified)  # it assigns variables without naming them
        for alias, name in self.imported.items():
            self.assigned[name] |= self.assigned[alias]
            for names in (self.modified, self.passed, self.called):
                names.update([name] if alias in names else ())

    def _add_block(self, body: list[ast.stmt], *, is_script: bool) -> None:
        for statement in body:
            if isinstance(statement, ast.ClassDef):
                self._add_block(statement.body, is_script=is_script)
                continue
            if isinstance(statement, ast.AnnAssign):
                statement.annotation = ast.Constant(None)
            nodes = list(ast.walk(statement))
            aliases = {n.asname or n.name: n.name.rpartition(".")[2] for n in nodes if isinstance(n, ast.alias)}
            self.imported |= aliases
            is_later = is_script or isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef)
            self._add_uses(nodes, self.modified if is_later else self.called)
            for name in () if is_later else _names(nodes, ast.Store) | aliases.keys():
                self.inputs.setdefault(name, set()).update([aliases[name]] if name in aliases else _names(nodes))

    def _add_uses(self, nodes: list[Any], modified: set[str]) -> None:
        owners, tested, declared = set(), set[ast.AST](), set[str]()
        for node in nodes:
            if isinstance(node, ast.Global):
                declared.update(node.names)
            elif isinstance(node, ast.ImportFrom):
                self.origins.update((node.module or "").split("."))
            elif isinstance(node, ast.If):
                tested.update(ast.walk(node.test))
            elif isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
                modified |= _names([*ast.walk(call.func), *call.args]) if _names([call.func]) != {"print"} else set()
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr != "get":
                self.called |= _names([node.func.value])
            elif isinstance(node, _PARTS) and getattr(node, "attr", "") != "__dict__":
                owners.add(node.value)
                if isinstance(node, ast.Subscript) and _names([node.slice]) == {"__name__"}:
                    self.passed.add("globals")  # `sys.modules[__name__]` gives the same access
                if not isinstance(node.ctx, ast.Load):
                    modified |= _names(ast.walk(node.value))
                    self.assigned[min(_names([node.value]), default="?")] |= _names([node], type(node.ctx))
        for name in declared and declared & _names(nodes, ast.Store | ast.Del):
            self.assigned[""].add(name)
            uses = [node for node in nodes if getattr(node, "id", "") == name]
            if uses and min(uses, key=lambda node: (node.lineno, node.col_offset)) in tested:
                self.guards[name] = declared - {name}, _names(nodes)
                owners.update(uses)
        self.passed |= _names(set(nodes) - owners)


def _names(nodes: Iterable[Any], context: Any = ast.Load) -> set[str]:
    named = (node for node in nodes if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, context))
    return {node.id if isinstance(node, ast.Name) else node.attr for node in named}


@functools.lru_cache(SOURCES_MAX)
def _parse(text: str, is_script: bool) -> Source:
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        return Source(ast.parse(text), is_script=is_script)
    return _parse("", is_script)


def of_module(module: ModuleType) -> Source:
    """Return the source of a module's file."""
    return _parse("".join(linecache.getlines(vars(module).get("__file__") or "")), module.__name__ == "__main__")


def of_script() -> list[Source]:
    """Return the source of `__main__`: a file, the command line, or the cells of a notebook."""
    main = sys.modules["__main__"]
    texts = [] if "__file__" in vars(main) else [*sys.orig_argv, *vars(main).get("_ih", ())]
    return [of_module(main), *(_parse(text, True) for text in texts)]
