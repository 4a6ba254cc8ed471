"""Generates zmesh/data/_identity/released_code.json.gz from the git history; see docs/internals/archives.md.

python -m tests.releases.memo_plans
"""

import ast
import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.releases.history import ROOT, extract_release
from tests.releases.memo_table import sources_of
from zmesh._memo.released import DOCSTRING
from zmesh.data._identity.released_code import _REPLACED

ARCHIVE = ROOT / "zmesh/data/_identity/released_code.json.gz"
COMMITS = {"0.2.0": "7d573ba2", "0.3.0": "c5f72b68"}
# The modules whose code runs while a plan is built.
BUILDERS = r"""(?x) zmesh\.(
    _base\.(plural|ray_variants|tracebacks|validation) |
    data\.(_connectors|_types|dataset|expressions|grouped|iterator|sources) |
    data\._engine\.(aliases|arrow_numpy|batch_formats|blocks|counts|expression_parser|joins|lazy_modules|
        operations|optimizer|options|pieces|plan|report|schemas|sorting|steps|task_context) |
    data\._engine\.formats\.(bundles|csv_dialect|csv_files|csv_inference|files|inference|json_files|json_inference|
        parquet|parquet_reader|paths)
)"""

# What `released_plans.py` takes from a release, besides the functions and methods that recipes record.
ENTRIES = r"zmesh\.data\.(_connectors|_engine\.plan|dataset|sources)"
REPLAYED = """Dataset File Materialized MaterializedDataset _from_tables _node _options _plan from_torch groupby
    inference is_narrowed names walk"""
# A key may name any definition of these modules, and building a plan may call any method of an expression.
OPERATORS = r"zmesh\.data\.(expressions|_engine\.(arithmetic|kernels|lists|temporal))"

# Runs in the release. Prints the path by which it hashes each of these [module, name].
PATHS = """
import importlib, json, sys
try:
    from zmesh._memo.released import path_of
except ImportError:
    path_of = lambda definition, format_1: (definition.__module__, definition.__qualname__)
definitions = [getattr(importlib.import_module(module), name) for module, name in json.load(sys.stdin)]
json.dump([path_of(definition, format_1=False) for definition in definitions], sys.stdout)
"""


def split(source, is_builder):
    """Return the imports and statements of a module. Plans only name the functions of the other modules."""
    lines, imports, statements, paths = source.splitlines(), {}, {}, {}
    body = [one for node in ast.parse(source).body for one in (node.orelse if isinstance(node, ast.If) else [node])]
    for node in body:  # the only conditions are about TYPE_CHECKING
        first = min(one.lineno for one in [node, *getattr(node, "decorator_list", ())])
        text = "\n".join(lines[first - 1 : node.end_lineno]).lstrip()
        if isinstance(node, ast.Import):
            imports |= {one.asname or one.name.partition(".")[0]: [one.name, None] for one in node.names}
        elif isinstance(node, ast.ImportFrom):
            imports |= {one.asname or one.name: [node.module, one.name] for one in node.names}
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            head = "def {}" if isinstance(node, ast.FunctionDef) else "class {}:\n def __init__"
            stub = f"{head.format(node.name)}(*args, **kwargs): raise TypeError('{node.name} is not in the archive')"
            statements[node.name], paths[node.name] = text if is_builder else stub, None
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = getattr(node, "targets", None) or [node.target]
            statements |= {one.id: text for target in targets for one in ast.walk(target) if isinstance(one, ast.Name)}
    return {"imports": imports, "statements": statements, "paths": paths}


def optional_methods(node):
    """Return the methods that only a mention of their name can call. Python or a base class may call the others."""
    is_plain = isinstance(node, ast.ClassDef) and not node.bases
    methods = [one for one in node.body if isinstance(one, ast.FunctionDef)] if is_plain else []
    return [one for one in methods if one.name[:2] != "__" and "cached_property" not in ast.unparse(one)]


def class_variables(node):
    """Return the variables that the body of a class reads outside its methods."""
    parts = [part for one in node.body for part in getattr(one, "decorator_list", [one])]
    return [one for part in parts for one in ast.walk(part) if isinstance(one, ast.Name)]


class Reach:
    """Finds what replaying a recipe may use. Any mention of a name counts as a use, which errs on the safe side.

    Attributes:
        variables: The (module, name) of the globals that are used.
        attributes: The names of the attributes that are used, of whichever object.
    """

    def __init__(self, modules):
        today = "".join(file.read_text() for file in ROOT.glob("zmesh/data/*.py"))
        self.variables, self._modules = set(), modules
        self.attributes = {*REPLAYED.split(), *re.findall(r"@recipes\.recorded\s+def (\w+)", today)}
        self._waiting = []  # (attribute, what to do once it is used)
        for module, record in modules.items():
            if re.fullmatch(OPERATORS, module):
                for name in record["statements"]:
                    self._use(module, name)
            elif re.fullmatch(ENTRIES, module):
                self._open(module)
        while due := [entry for entry in self._waiting if entry[0] in self.attributes]:
            self._waiting = [entry for entry in self._waiting if entry[0] not in self.attributes]
            for _, action in due:
                action()

    def _open(self, module):
        names = [*self._modules[module]["statements"], *self._modules[module]["imports"]]
        self._waiting += [(name, partial(self._use, module, name)) for name in names]

    def _use(self, module, name):
        if module not in self._modules or (module, name) in self.variables:
            return
        self.variables.add((module, name))
        record = self._modules[module]
        if name in record["imports"] and name not in _REPLACED:
            source, original = record["imports"][name]
            if (imported := f"{source}.{original}" if original else source) in self._modules:
                self._open(imported)
            else:
                self._use(source, original)
        elif name in record["statements"]:
            (node,) = ast.parse(record["statements"][name]).body
            for method in optional_methods(node):
                if re.fullmatch(OPERATORS, module):
                    self.attributes.add(method.name)
                self._waiting.append((method.name, partial(self._read, module, method)))
                node.body.remove(method)
            if isinstance(node, ast.ClassDef):  # its body may refer to a method as a variable
                self.attributes |= {one.id for one in class_variables(node)}
            self._read(module, node)

    def _read(self, module, node):
        for part in ast.walk(node):
            if isinstance(part, ast.Name):
                self._use(module, part.id)
            elif isinstance(part, ast.Attribute | ast.Constant):
                self.attributes.add(part.attr if isinstance(part, ast.Attribute) else part.value)


def shortened(text, needed):
    """Return a statement without unneeded methods. Docstrings are replaced, except in closures, which are hashed."""
    lines, (node,) = text.split("\n"), ast.parse(text).body
    members = node.body if isinstance(node, ast.ClassDef) else []
    for one in reversed([node, *members]):
        if one in optional_methods(node) and one.name not in needed:
            del lines[min(part.lineno for part in [one, *one.decorator_list]) - 1 : one.end_lineno]
        elif isinstance(one, ast.FunctionDef | ast.ClassDef) and ast.get_docstring(one):
            first = one.body[0]
            lines[first.lineno - 1 : first.end_lineno] = [" " * first.col_offset + repr(DOCSTRING)]
    return "\n".join(lines).rstrip()


def modules_of(release):
    modules = {
        name: split(source, re.fullmatch(BUILDERS, name))
        for name, source in sources_of(release).items()
        if name.startswith("zmesh.data._engine.") or re.fullmatch(BUILDERS, name)
    }
    reach = Reach(modules)
    for module, record in modules.items():
        kept = [name for name in record["statements"] if (module, name) in reach.variables]
        record["statements"] = {name: shortened(record["statements"][name], reach.attributes) for name in kept}
        record["paths"] = {name: None for name in kept if name in record["paths"]}
    names = [(module, name) for module, record in modules.items() for name in record["paths"]]
    command, environment = [sys.executable, "-c", PATHS], os.environ | {"PYTHONPATH": str(release)}
    output = subprocess.check_output(command, input=json.dumps(names).encode(), cwd=release, env=environment)
    for (module, name), path in zip(names, json.loads(output), strict=True):
        modules[module]["paths"][name] = path
    return modules


def archive(folder):
    return {release: modules_of(extract_release(commit, folder / commit)) for release, commit in COMMITS.items()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as top:
        content = json.dumps(archive(Path(top)), sort_keys=True, indent=0).encode()
    ARCHIVE.write_bytes(gzip.compress(content, mtime=0))
