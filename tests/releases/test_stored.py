"""What a release stored opens and resumes with this checkout, and what is stored today names no internal module."""

import importlib
import inspect
import pickle
import pkgutil
import re
import subprocess
import sys
import tarfile
import types

import cloudpickle
import pytest

import zmesh._runtime.values
from tests.releases.history import LAST_RELEASE, extract_release
from tests.releases.stored_cases import CASES, HOLD_BYTECODE, KILLED
from tests.releases.stored_fixtures import FIXTURES, run_case
from zmesh import stored, tune
from zmesh.util.checkpoint import Store

NEEDS = {"memo": "joblib", "rl": "gymnasium", "tune_optuna": "optuna"}
NEEDS |= {"sentinels": "joblib", "rl_replay": "gymnasium", "ragged_arrays": "polars", "tune_on_a_filesystem": "pyarrow"}
FORMAT_1 = "8ba8d941"
FAST = ("checkpoint", "searcher", "store")
PUBLIC_MODULES = {"zmesh.exceptions", "zmesh.stored", "zmesh.tune.search.optuna", "zmesh.tune.stopper"}
PUBLIC_MODULES |= {"zmesh.train", "zmesh.tune", "zmesh.tune.search", "zmesh.util.checkpoint"}


def recorded_cases():
    for archive in sorted(FIXTURES.glob("*.tar.xz")):
        commit, python = archive.name.removesuffix(".tar.xz").split("-python")
        with tarfile.open(archive) as tar:
            names = [name for name in tar.getnames() if "/" not in name]
        for name in names:
            if name not in HOLD_BYTECODE or sys.version.startswith(f"{python}."):
                yield pytest.param(archive, name, id=f"{commit}-{name}", marks=[] if name in FAST else pytest.mark.slow)


@pytest.mark.parametrize(("archive", "name"), list(recorded_cases()))
def test_what_a_release_stored_opens(archive, name, tmp_path):
    pytest.importorskip(NEEDS.get(name, "zmesh"))
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, [member for member in tar if member.name.split("/")[0] == name])
    run_case("open", name, tmp_path / name)


def test_another_pythons_bytecode_is_refused_without_a_version_marker(tmp_path):
    with tarfile.open(FIXTURES / f"{FORMAT_1}-python3.11.tar.xz") as tar:
        tar.extractall(tmp_path, [member for member in tar if member.name.startswith("code/")])
    with pytest.raises(zmesh.exceptions.ConfigError, match=r"<lambda>, from another Python.*migrate_python"):
        Store(tmp_path / "code/states").load("values")


def modules_named_in(folder):
    content = b"\n".join(file.read_bytes() for file in folder.rglob("*") if file.is_file())
    # A short string in a pickle is the opcode 0x8c, its length, and its bytes.
    strings = [match[2][: match[1][0]] for match in re.finditer(rb"\x8c(.)(zmesh\.[\w.]+)", content, re.DOTALL)]
    return {string.decode() for string in strings}


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in CASES if name not in KILLED])
def test_what_is_stored_today_names_no_internal_module_and_opens(name, tmp_path):
    pytest.importorskip(NEEDS.get(name, "zmesh"))
    run_case("write", name, tmp_path)
    assert modules_named_in(tmp_path) <= PUBLIC_MODULES
    run_case("open", name, tmp_path)


def test_every_loader_of_values_has_a_stable_name():
    """A module of runtime/values whose functions pickles call needs an entry in stored.MODULES; list others here."""
    never_stored = (
        "annotations",
        "arguments",
        "arrays",
        "code_names",
        "definitions",
        "foreign_classes",
        "host_paths",
        "importability",
        "module_inheritance",
        "module_state",
        "pool_globals",
        "scanning",
        "serialization",
        "merging",
        "sentinels",
        "shared_arrays",
        "sharing",
        "views",
        "versions",
        "updates",
        "slices",
        "snapshots",
        "spawn",
        "state",
        "tensors",
    )
    package = zmesh._runtime.values
    names = [one.name for one in pkgutil.iter_modules(package.__path__) if one.name not in never_stored]
    listed = {modules[0] for modules in stored.MODULES.values()}
    assert {f"{package.__name__}.{name}" for name in names} - listed == set()


def test_every_stable_name_leads_back_to_its_class_or_function():
    for modules in stored.MODULES.values():
        for thing in vars(importlib.import_module(modules[0])).values():
            if isinstance(thing, type | types.FunctionType) and thing.__module__ == modules[0]:
                assert stored.find(stored.stable_name(thing)) is thing


def test_pickles_of_both_formats_open_after_a_module_has_moved(monkeypatch):
    old, new = pickle.dumps(tune.FailureConfig(3), 5), stored.dumps(tune.FailureConfig(3))
    monkeypatch.setitem(sys.modules, "zmesh.moved", sys.modules["zmesh._runs.settings"])
    monkeypatch.setitem(sys.modules, "zmesh._runs.settings", None)
    monkeypatch.setitem(stored.MODULES, "run-settings", ("zmesh._runs.settings", "zmesh.moved"))
    with pytest.raises(ModuleNotFoundError):
        pickle.loads(old)
    assert stored.loads(old) == stored.loads(new) == pickle.loads(new) == tune.FailureConfig(3)


def test_a_name_from_a_newer_release_is_reported():
    with pytest.raises(AttributeError, match=r"needs tuner:Future.*upgrade zmesh"):
        stored.find("tuner:Future")


READ_FUNCTION = """
import sys, pytest
from zmesh import data, stored
from zmesh.exceptions import ConfigError
from zmesh.util.checkpoint import Store

store = Store(sys.argv[1])
store.save("table", data.from_items([{"f": lambda x: x + 1}]).take_batch(batch_format="pyarrow"))
table = store.load("table")
assert data.from_arrow(table).take_all()[0]["f"](1) == 2
stored._PYTHON = "3.99"
with pytest.raises(ConfigError, match="3.99 cannot run: convert it with migrate_python"):
    data.from_arrow(table).take_all()
"""


@pytest.mark.slow
def test_a_stored_object_column_names_the_python_of_its_bytecode(tmp_path):
    pytest.importorskip("polars")
    subprocess.run([sys.executable, "-c", READ_FUNCTION, tmp_path / "table"], check=True)


@pytest.mark.parametrize("module", ["argparse", "asyncio.base_events", "contextlib", "typing"])
def test_a_cell_without_a_marker_opens_under_the_python_that_wrote_it(module):
    codes = [compile(inspect.getsource(importlib.import_module(module)), module, "exec")]
    assert stored.load_cell(cloudpickle.dumps(codes)) == codes


STORE_ROWS = """
import sys, zmesh
from zmesh import data
from zmesh.util.checkpoint import Store

cells = data.from_items([{"facts": {"page": "a"}}, {"facts": {"coupon": "X"}}], override_num_blocks=1).take_all()
rows = data.range(1).union(data.from_items([{"id": 1, "b": 5}])).take_all()
assert type(cells[0]["facts"]) is not dict and type(rows[0]) is not dict
Store(sys.argv[1]).save("rows", cells + rows)
"""


@pytest.mark.slow
def test_the_dict_subclasses_in_rows_of_0_5_0_open_as_plain_dicts(tmp_path):
    pytest.importorskip("polars")
    release = extract_release(LAST_RELEASE, tmp_path / "release")
    subprocess.run([sys.executable, "-c", STORE_ROWS, tmp_path / "store"], cwd=release, check=True)
    rows = Store(tmp_path / "store").load("rows")
    assert rows == [{"facts": {"page": "a"}}, {"facts": {"coupon": "X"}}, {"id": 0, "b": None}, {"id": 1, "b": 5}]
    assert type(rows[0]["facts"]) is type(rows[2]) is dict


STORE_DELTA = """
import sys, deltalake, pyarrow
from zmesh import data
from zmesh.util.checkpoint import Store

table = sys.argv[1] + "/table"
deltalake.write_deltalake(table, pyarrow.table({"id": [1, 2]}), configuration={"delta.enableDeletionVectors": "true"})
Store(sys.argv[1] + "/store").save("rows", data.read_delta(table))
deltalake.write_deltalake(table, pyarrow.table({"id": [3]}), mode="append")
"""
SUM_STORED = """
import sys
from zmesh.util.checkpoint import Store

assert Store(sys.argv[1] + "/store").load("rows").sum("id") == 3
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["c5f72b68", "0682cdef", LAST_RELEASE])
def test_a_stored_dataset_keeps_its_version_of_a_table_that_needs_the_engine_of_deltalake(commit, tmp_path):
    pytest.importorskip("deltalake")
    release = extract_release(commit, tmp_path / "release")
    subprocess.run([sys.executable, "-c", STORE_DELTA, tmp_path], cwd=release, check=True)
    assert any(b"_scan_delta" in file.read_bytes() for file in (tmp_path / "store").rglob("*") if file.is_file())
    subprocess.run([sys.executable, "-c", SUM_STORED, tmp_path], check=True)
