"""Old module paths and names open in stored pickles, and nowhere else."""

import importlib
import importlib.util

import pytest

from tests.releases.history import extract_release
from tests.releases.test_memo_keys import run
from zmesh import _moved, stored

EVERY_RELEASE = ("expression", "objects", "error", "function", "remote function", "submodules", "module")
DATASETS = ("aggregates", "groups", "query")


def load_global(module, name):
    return stored.loads(f"c{module}\n{name}\n.".encode())


@pytest.mark.parametrize("path", ["zmesh.api", "zmesh.runtime", "zmesh.rl.learners"])
def test_an_old_path_cannot_be_imported(path):
    assert path in _moved.MOVED
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(path)


@pytest.mark.slow
def test_every_row_leads_to_something_that_exists():
    pytest.importorskip("polars")
    pytest.importorskip("gymnasium")
    assert [old for old in _moved.MOVED if importlib.util.find_spec(_moved.current_path(old)) is None] == []
    assert all(callable(load_global(*old.split(":"))) for old in [*_moved.RENAMED, *_moved.MERGED])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "cases"),
    [
        ("8ba8d941", EVERY_RELEASE),
        ("7d573ba2", (*EVERY_RELEASE, *DATASETS)),
        ("c5f72b68", (*EVERY_RELEASE, *DATASETS, "dataset")),
        ("0682cdef", (*EVERY_RELEASE, *DATASETS, "dataset", "preprocessor")),
        ("16dc45a2", (*EVERY_RELEASE, *DATASETS, "dataset", "preprocessor")),
    ],
)
def test_values_that_name_internal_modules_open(commit, cases, tmp_path):
    for package in ("gymnasium", "pandas", "polars"):
        pytest.importorskip(package)
    written = run(tmp_path, extract_release(commit, tmp_path / "release"), "stored_values.py", "write", *cases)
    assert run(tmp_path, "", "stored_values.py", "open", *cases) == written
