"""An import from the archive has the outcome that it has in the program's directory, even if that is gone."""

import json
import random
import subprocess
import sys

import pytest

NAMES = ("alpha", "beta", "gamma")
LOOK = """
import importlib, json, os, sys
top, names = sys.argv[1], json.loads(sys.argv[2])
sys.path[:0] = f"{top}/first", f"{top}/second"

def look(name):
    try:
        module = importlib.import_module(name)
    except ImportError as error:
        return error.name
    code = getattr(getattr(module, "f", None), "__code__", None)
    paths = [module.__file__, *getattr(module, "__path__", ()), code and code.co_filename]
    return getattr(module, "VALUE", None), paths
"""
PLAIN = LOOK + "print(json.dumps([*map(look, names)]))"
ARCHIVED = (
    LOOK
    + """
from zmesh._options import archives
from zmesh._runtime.files import cache, modules
from zmesh._runtime.program.code import Code

[*map(look, names)]
ours = [name for name in sys.modules if name.partition(".")[0] in names]
imported = modules.imported_files(module for name in ours if (module := sys.modules.pop(name)).__file__)
selection = modules.Selection(None, sys.path[:2], imported)
cache.unzip(archives.pack(selection.files)[1], unpacked := f"{top}-archive")
os.rename(top, f"{top}-gone")
(code := Code(lambda directory: False)).use(unpacked, selection.index.encode())
sys.path[:2] = map(code.entry_for, sys.path[:2])
print(json.dumps([*map(look, names)]))
"""
)


def grow(folder, draw, depth):
    folder.mkdir(parents=True)
    for name in NAMES:
        source = f"VALUE = {draw.random()}\ndef f(): pass\n"
        if draw.random() < 0.5:
            (folder / f"{name}.py").write_text(source)
        if depth and draw.random() < 0.5:
            grow(folder / name, draw, depth - 1)
            if draw.random() < 0.6:
                (folder / name / "__init__.py").write_text(source + "VALUE += 1")


@pytest.mark.parametrize("seed", range(12))
def test_imports_equal_those_of_python(tmp_path, seed):
    draw, top = random.Random(seed), tmp_path / "top"
    for name in "first", "second":
        grow(top / name, draw, 2)
    names = [*NAMES, *(".".join(draw.choices(NAMES, k=draw.randint(2, 3))) for _ in range(25))]
    plain, archived = (
        json.loads(subprocess.check_output([sys.executable, "-B", "-c", code, top, json.dumps(names)], timeout=60))
        for code in (PLAIN, ARCHIVED)
    )
    assert archived == plain


EDITABLE = """
import sys
from zmesh._options import archives
from zmesh._runtime.files import cache, modules
from zmesh._runtime.program.code import Code

selection = modules.Selection(None, [f"{sys.argv[1]}/source"], {}, ["secrets_*.py"])
cache.unzip(archives.pack(selection.files)[1], unpacked := f"{sys.argv[1]}/cache/archive")
(code := Code(lambda directory: False)).use(unpacked, selection.index.encode())
sys.path += [f"{sys.argv[1]}/site-packages", code.entry_for(f"{sys.argv[1]}/source")]
import library
print(library.VERSION, len(selection.files))
"""


def test_an_editable_module_that_only_tasks_import_is_current_and_excluded_ones_stay(tmp_path):
    (tmp_path / "cache").mkdir()
    for name, version in ("source/library", 2), ("site-packages/library", 1), ("source/secrets_of_mine", 0):
        (tmp_path / name).parent.mkdir(exist_ok=True), (tmp_path / f"{name}.py").write_text(f"VERSION = {version}")
    assert subprocess.check_output([sys.executable, "-B", "-c", EDITABLE, tmp_path], text=True) == "2 1\n"
