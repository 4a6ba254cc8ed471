"""Generates zmesh/data/_identity/released_code.json.gz from the git history; see released_code.py beside it.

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
from pathlib import Path

from tests.releases.history import ROOT, extract_release
from tests.releases.memo_table import sources_of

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


def modules_of(release):
    modules = {
        name: split(source, re.fullmatch(BUILDERS, name))
        for name, source in sources_of(release).items()
        if name.startswith("zmesh.data._engine.") or re.fullmatch(BUILDERS, name)
    }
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
