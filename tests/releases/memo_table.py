"""Generates zmesh/_memo/released.json.gz from the git history; see docs/internals/archives.md.

python -m tests.releases.memo_table
"""

import ast
import gzip
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.releases.history import ROOT, extract_release
from zmesh._memo.released import DOCSTRING

ENGINE = ("core", "runtime", "wire")  # packages whose classes and functions a program cannot hold
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)

# Runs in the release. Prints {module:name: [(module, name of the code, defaults), ...]}, the innermost function first.
DESCRIBE = """
import importlib, json, sys, types

described = {}
for entry in json.load(sys.stdin):
    module, _, name = entry.partition(":")
    try:
        function = getattr(importlib.import_module(module), name, None)
    except ImportError:
        continue
    if isinstance(function, types.FunctionType) and function.__module__.startswith("zmesh."):
        layers = described[f"{function.__module__}:{function.__qualname__}"] = []
        while function:
            defaults = repr((function.__defaults__, function.__kwdefaults__))
            layers.insert(0, (function.__globals__["__name__"], function.__code__.co_qualname, defaults))
            (function,) = [cell.cell_contents for cell in function.__closure__ or ()] or [None]
json.dump(described, sys.stdout)
"""


def sources_of(release):
    return {
        ".".join(file.relative_to(release).with_suffix("").parts).removesuffix(".__init__"): file.read_text()
        for file in sorted(release.glob("zmesh/**/*.py"))
    }


def definitions(sources):
    """Return {name: modules that define it}."""
    found = {}
    for module, source in sources.items():
        if f"{module}.".split(".")[1].lstrip("_") not in ENGINE or module.endswith(".object_ref"):
            for node in ast.parse(source).body:
                if isinstance(node, (ast.ClassDef, *FUNCTIONS)):
                    found.setdefault(node.name, {})[module] = True
    return {name: list(modules) for name, modules in found.items()}


def excerpt(source, names):
    """Return these functions and the imports. Both the imports and the line breaks affect the bytecode."""
    lines, parts = source.splitlines(), []
    for node in ast.parse(source).body:
        if isinstance(node, (ast.Import, ast.ImportFrom, ast.If, ast.Try)) or getattr(node, "name", "") in names:
            text = "\n".join(lines[node.lineno - 1 : node.end_lineno])
            if isinstance(node, FUNCTIONS) and ast.get_docstring(node):
                text = text.replace(ast.get_source_segment(source, node.body[0]), repr(DOCSTRING), 1)
            parts.append(text)
    return "\n".join(parts)


def table(folder):
    first, second = (extract_release(commit, folder / commit) for commit in ("8ba8d941", "7d573ba2"))
    surface = json.loads(gzip.decompress((ROOT / "tests/releases/surface/8ba8d941.json.gz").read_bytes()))
    environment = os.environ | {"PYTHONPATH": str(first)}
    entries = json.dumps([*surface["names"], "zmesh.exceptions:_rebuild"]).encode()
    command = [sys.executable, "-c", DESCRIBE]
    functions = json.loads(subprocess.check_output(command, input=entries, cwd=first, env=environment))
    needed, sources = {}, sources_of(first)
    for layers in functions.values():
        for module, name, defaults in layers:
            ast.literal_eval(defaults)
            needed.setdefault(module, set()).add(name.partition(".")[0])
    return {
        "format 1": definitions(sources),
        "format 2": definitions(sources_of(second)),
        "functions": functions,
        "sources": {module: excerpt(sources[module], names) for module, names in needed.items()},
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as top:
        content = json.dumps(table(Path(top)), sort_keys=True, indent=0).encode()
    (ROOT / "zmesh/_memo/released.json.gz").write_bytes(gzip.compress(content, mtime=0))
