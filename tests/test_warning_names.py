"""zmesh warns only through `warn`, and users can rely on the names of its warnings.

python -m tests.test_warning_names      records new names
"""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
RECORD = Path(__file__).with_name("warning_names.txt")  # remove a name only together with its warning; never rename one
ROUTE = ROOT / "zmesh/_base/log.py"
# Names that come from another process.
FORWARDED = ("effect.name", "message.name")


def examine(source):
    """Return the names of a module's warnings, and the lines that bypass `warn` or have no literal name."""
    nodes, names, lines = list(ast.walk(ast.parse(source))), set(), []
    imports = [(node, alias.name) for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names]
    lines += [node.lineno for node, name in imports if node.module in ("warnings", "logging") and "warn" in name]
    routes = {"Warn", "fx.Warn", "log.warn"}
    routes |= {name for node, name in imports if (node.module, name) == ("zmesh._base.log", "warn")}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr in ("warn", "warning", "warn_explicit"):
            if ast.unparse(node) not in routes and re.search("log|^warnings$", ast.unparse(node.value), re.IGNORECASE):
                lines.append(node.lineno)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "Warned":
            names.update(name.value for name in node.args[1:2] if isinstance(name, ast.Constant))
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in routes:
            name = ast.unparse(node.args[0])
            if re.fullmatch(r"'[a-z_]+(\.[a-z0-9_]+)+'", name):
                names.add(name.strip("'"))
            elif name not in FORWARDED:
                lines.append(node.lineno)
    return names, lines


@functools.cache
def modules():
    sources = {path: path.read_text() for top in ("zmesh", "cli") for path in (ROOT / top).rglob("*.py")}
    return {path: examine(source) for path, source in sources.items() if path != ROUTE and "warn" in source.lower()}


def all_names():
    return {name for names, _ in modules().values() for name in names}


def test_every_warning_takes_the_route_with_a_literal_name():
    assert [f"{path.relative_to(ROOT)}:{line}" for path, (_, lines) in modules().items() for line in lines] == []


def test_the_names_are_the_recorded_ones():
    assert all_names() == set(RECORD.read_text().split()), "to record new names: python -m tests.test_warning_names"


@pytest.mark.parametrize(
    "source",
    [
        "_log.warning('a')",
        "cache(logging.getLogger().warning)",
        "warnings.warn('a')",
        "from warnings import warn",
        "Warn('some text')",
        "from zmesh._base.log import warn; warn(f'data.{kind}', 'a')",
    ],
)
def test_other_ways_to_warn_are_found(source):
    assert examine(source) == (set(), [1])


if __name__ == "__main__":
    RECORD.write_text("".join(f"{name}\n" for name in sorted(all_names() | set(RECORD.read_text().split()))))
