"""`zmesh as-ray --check`: finds the names of Ray in source files, and looks them up in the stand-in and its table.

The files are parsed, never imported. Only zmesh's own modules are imported.
"""

import ast
import functools
import importlib
import inspect
import os
import re
import tomllib
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from zmesh.as_ray._importer import _exists
from zmesh.as_ray._table import ADVICE
from zmesh.exceptions import ConfigError

TABLE = Path(__file__).with_name("compatibility.toml")
LIMITS = """\
This check cannot see: methods and attributes of values such as datasets and handles; names and options built at
run time; whether a line is ever reached; installed libraries, notebooks, shell scripts and config files; or differences
in behaviour that have no name, which docs/start/coming-from-ray.md lists."""
_SKIPPED_DIRECTORIES = ("__pycache__", "node_modules", "site-packages")
_OPTION_SECTIONS = {  # {function: the sections of the table that list its keywords}
    "ray.remote": ("Task options", "Actor options"),
    "ray.runtime_env.RuntimeEnv": ("Runtime environments",),
    "ray.serve.deployment": ("Serve",),
    "ray.util.placement_group": ("Scheduling and placement groups",),
}
_MISSING = object()


class Finding(NamedTuple):
    """A name whose status is "absent", "different", or "unchecked" for lack of a package."""

    name: str
    status: str
    advice: str


def report(paths: Iterable[str], echo: Callable[[str], None]) -> int:
    """Print the findings in files and directories, and return the exit code. The stand-in must be enabled."""
    files = list(dict.fromkeys(file for path in paths for file in _python_files(path)))
    counts: Counter[str] = Counter()
    for file in files:
        shown = file.encode(errors="backslashreplace").decode()
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = ast.parse(Path(file).read_bytes(), shown)
        except (OSError, RecursionError, SyntaxError, ValueError) as error:
            echo(f"{shown}:{getattr(error, 'lineno', None) or 1}: unreadable: {error}")
            counts["unreadable"] += 1
            continue
        for line, finding in sorted({(line, finding) for line, finding in _findings(tree) if finding}):
            echo(f"{shown}:{line}: {finding.status}: {finding.name}: {finding.advice}")
            counts[finding.status] += 1
    summary = (
        ", ".join(f"{count} {status}" for status, count in sorted(counts.items())) or "nothing absent or different"
    )
    echo(f"\n{len(files)} Python {'file' if len(files) == 1 else 'files'}: {summary}.\n{LIMITS}")
    return int(bool(counts["absent"] or counts["unreadable"]))


def _python_files(path: str) -> Iterator[str]:
    if not os.path.exists(path):
        raise ConfigError(f"{path} does not exist")
    if not os.path.isdir(path):
        yield path
        return
    errors: list[OSError] = []
    for directory, children, names in os.walk(path, onerror=errors.append):
        is_environment = directory != path and ("pyvenv.cfg" in names or "conda-meta" in children)
        children[:] = sorted(name for name in children if name[0] != "." and name not in _SKIPPED_DIRECTORIES)
        if is_environment:
            children.clear()
        else:
            yield from (os.path.join(directory, name) for name in sorted(names) if name.endswith(".py"))
    yield from (error.filename for error in errors)  # reading them fails too, which is reported


def _findings(tree: ast.AST) -> Iterator[tuple[int, Finding | None]]:
    nodes = list(ast.walk(tree))
    bound: defaultdict[str, set[str]] = defaultdict(set)  # {variable: the names of Ray that it is imported as}
    for node in nodes:
        for line, name, variable, value in _imports_of_ray(node):
            bound[variable].add(value)
            yield line, _look_up(name)[1]
    if not bound:
        return
    shadowed = {name for node in nodes for name in _uses_of_parameters(node, bound)}
    inner = {node.value for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load)}
    for node in nodes:
        if isinstance(node, ast.Attribute | ast.Name) and isinstance(node.ctx, ast.Load) and node not in inner:
            for name in _names_of(node, bound, shadowed):
                yield node.lineno, _look_up(name)[1]
        elif isinstance(node, ast.Call):
            is_options = isinstance(node.func, ast.Attribute) and node.func.attr == "options"
            yield from _keyword_findings(node, ["ray.remote"] if is_options else _names_of(node.func, bound, shadowed))


def _imports_of_ray(node: ast.AST) -> Iterator[tuple[int, str, str, str]]:
    """Yield the line and name of what a statement imports from Ray, the variable that it binds, and that one's name."""
    if isinstance(node, ast.Import):
        prefix = ""
    elif isinstance(node, ast.ImportFrom) and not node.level:
        prefix = f"{node.module}."
    else:
        return
    for alias in node.names:
        name = (prefix + alias.name).removesuffix(".*")
        if not f"{name}.".startswith("ray."):
            continue
        if prefix or alias.asname:
            yield alias.lineno, name, alias.asname or alias.name, name
        else:
            yield alias.lineno, name, "ray", "ray"


def _names_of(node: ast.AST, bound: dict[str, set[str]], shadowed: Container[ast.AST]) -> list[str]:
    """Return the names of Ray for which an expression may stand."""
    path = ""
    while isinstance(node, ast.Attribute):
        path, node = f".{node.attr}{path}", node.value
    if isinstance(node, ast.Call) and path and _names_of(node.func, bound, shadowed) == ["ray.get_runtime_context"]:
        return [f"ray.runtime_context.RuntimeContext{path}"]
    if not isinstance(node, ast.Name) or node in shadowed:
        return []
    return [name + path for name in bound.get(node.id, ())]


def _keyword_findings(call: ast.Call, functions: list[str]) -> Iterator[tuple[int, Finding | None]]:
    for keyword in call.keywords:
        for function in functions:
            yield keyword.lineno, _keyword(function, keyword.arg) if keyword.arg else None
        if keyword.arg == "runtime_env" and isinstance(keyword.value, ast.Dict):
            for key, item in zip(keyword.value.keys, keyword.value.values, strict=True):
                is_absent = isinstance(item, ast.Constant) and item.value is None
                if isinstance(key, ast.Constant) and not is_absent:
                    yield key.lineno, _table().get(("Runtime environments", str(key.value)))


def _uses_of_parameters(node: ast.AST, names: Container[str]) -> Iterator[ast.Name]:
    """If a node is a function, yield the uses of those of its parameters that have one of these names."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        parameters = {item.arg for item in ast.walk(node.args) if isinstance(item, ast.arg) and item.arg in names}
        if parameters:
            for part in node.body if isinstance(node.body, list) else [node.body]:
                yield from (item for item in ast.walk(part) if isinstance(item, ast.Name) and item.id in parameters)


@functools.cache
def _table() -> dict[tuple[str, str], Finding]:
    """Return what is absent or different, by ("", dotted name) or (section, keyword)."""
    rows = {}
    for section, entries in tomllib.loads(TABLE.read_text(encoding="utf-8")).items():
        for entry in entries:
            note = re.sub(r"\[([^]]+)\]\(\.\./([\w/-]+\.md[^)]*)\)", r"\1 (docs/\2)", entry.get("note", ""))
            if entry["status"] in ("absent", "different"):
                for text in entry.get("names", ()):
                    name = ("ray.exceptions." if section == "Exceptions" else "") + re.split("[(=]", text)[0]
                    rows["" if name.startswith("ray.") else section, name] = Finding(name, entry["status"], note)
    return rows


def _keyword(function: str, keyword: str) -> Finding | None:
    for section in _OPTION_SECTIONS.get(function, ()):
        if finding := _table().get((section, keyword)):
            return finding
    try:
        parameters = inspect.signature(_look_up(function)[0]).parameters
    except TypeError, ValueError:
        return None
    if keyword in parameters or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return None
    return Finding(f"{function}({keyword}=)", "absent", f"Its parameters are: {', '.join(parameters) or 'none'}.")


@functools.cache
def _look_up(name: str) -> tuple[Any, Finding | None]:
    """Return the value of a dotted name under the stand-in, or _MISSING, and what to report about the name."""
    value: Any = importlib.import_module("ray")
    path, difference = "ray", None
    for part in name.split(".")[1:]:
        try:
            if inspect.isfunction(value) and _exists(path):
                value = importlib.import_module(path)  # a module with the name of a function
            if isinstance(value, ModuleType | type):
                value = getattr(value, part, _MISSING)
            else:  # a property of an instance might connect to a mesh
                return _MISSING, _absent(name) if _is_absent_attribute(value, part) else difference
        except ImportError as error:
            return _MISSING, Finding(name, "unchecked", str(error))
        if value is _MISSING:
            return value, _absent(name)
        path = f"{path}.{part}"
        row = _table().get(("", path))
        if row and row.status == "different":
            difference = row
    return value, difference


def _is_absent_attribute(value: Any, name: str) -> bool:
    is_dynamic = isinstance(value, property) or hasattr(type(value), "__getattr__")
    return not is_dynamic and inspect.getattr_static(value, name, _MISSING) is _MISSING


def _absent(name: str) -> Finding:
    """Return the finding for an absent name, with the most specific advice."""
    rows = [row for row in _table().values() if f"{name}.".startswith(f"{row.name}.") and row.advice]
    advice = {prefix: text for prefix, text in ADVICE.items() if name.startswith(prefix)}
    advice |= {row.name: row.advice for row in rows if row.status == "absent"}
    return Finding(name, "absent", advice[max(advice, key=len)])
