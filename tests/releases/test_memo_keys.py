"""Results that 0.5.0 has cached are found, whichever class or function of zmesh their key depends on."""

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.history import ROOT, extract_release
from zmesh import rl, serve

pytest.importorskip("joblib")

RELEASE = "16dc45a2"
SLOW_TO_IMPORT = re.compile(r"torch|lightning|transformers|keras|tensorflow|boost|gbm|jax|sb3|dask")
SOURCES = ("range", "items", "parquet", "csv", "json", "other")


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release(RELEASE, tmp_path_factory.mktemp("release"))


def entries_of(surface):
    """Return the arguments of memo_program.py for the names in a compressed record of a surface."""
    names = json.loads(gzip.decompress(surface))["names"]
    return [name for name in names if re.fullmatch(r"[\w.]+:\w+", name) and not SLOW_TO_IMPORT.search(name)]


def run(folder, release, program, *arguments, runner=()):
    """Run a program beside this file with a release, or with this checkout if that is "". Return what it prints."""
    command = [sys.executable, *runner, shutil.copy(Path(__file__).with_name(program), folder), *arguments]
    environment = os.environ | {"PYTHONPATH": str(release)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def assert_found(before, after):
    recomputed = ", ".join(case for case, result in before.items() if after.get(case) != result)
    assert not recomputed, recomputed


def assert_found_except_json(source, before, after):
    """Up to 0.5.0, `read_json` has turned dates into timestamps, so those results must not be found."""
    cases = before.keys() - {"chain", "hashed in the worker"}
    of_json = {case for case in cases if case.startswith("json") or source == "json"}
    assert not {case for case in of_json if before[case] == after[case]}
    assert_found({case: before[case] for case in before.keys() - of_json}, after)


@pytest.mark.slow
def test_the_results_of_0_5_0_are_found(release, tmp_path):
    pytest.importorskip("optuna")
    entries = entries_of((ROOT / "tests/releases/surface.json.gz").read_bytes())
    before = run(tmp_path, release, "memo_program.py", *entries)
    assert len(before) > 1000
    assert_found(before, run(tmp_path, "", "memo_program.py", *entries))


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_the_results_of_0_5_0_for_datasets_are_found(release, source, tmp_path):
    for package in ("pandas", "polars", "openpyxl"):
        pytest.importorskip(package)
    before = run(tmp_path, release, "memo_datasets.py", source)
    after = run(tmp_path, "", "memo_datasets.py", source)
    assert len(before) > 40
    assert_found_except_json(source, before, after)
    assert len(set(after.values())) == len(after), "different datasets have shared a result"


@pytest.mark.slow
def test_the_definitions_of_the_data_engine_are_hashed_as_in_0_5_0(release, tmp_path):
    """A dataset without a recipe is hashed by its plan, which can hold any of them."""
    pytest.importorskip("polars")
    before = run(tmp_path, release, "memo_definitions.py")
    after = run(tmp_path, "", "memo_definitions.py", *before)
    assert len(after) > 700
    assert_found(after, before)


@pytest.mark.slow
def test_moving_and_renaming_internal_code_changes_no_key(tmp_path):
    package = shutil.copytree(ROOT / "zmesh", tmp_path / "changed/zmesh", ignore=shutil.ignore_patterns("__pycache__"))
    moved = "zmesh._memo.folder", "zmesh._runs.settings"
    for path in (package.parent / module.replace(".", "/") for module in moved):
        path.with_suffix(".py").rename(f"{path}_moved.py")
    for file in package.rglob("*.py"):
        text = re.sub(rf"({'|'.join(moved)})\b", r"\1_moved", file.read_text())
        file.write_text(re.sub(r"\bFolder\b", "Renamed", text))
    tables = (package / "_moved.py").read_text()
    for table, rows in {
        "_MOVED_SINCE_0_5": {module: f"{module}_moved" for module in moved},
        "RENAMED": {"zmesh._memo.folder_moved:Folder": "zmesh._memo.folder_moved:Renamed"},
    }.items():
        tables = re.sub(rf"(?m)^{table}\b.*? = ", rf"\g<0>{rows} | ", tables)
    (package / "_moved.py").write_text(tables)
    assert_found(run(tmp_path, "", "memo_program.py"), run(tmp_path, package.parent, "memo_program.py"))


def test_values_that_differ_only_in_an_attribute_with_a_default_share_no_result():
    from zmesh._memo.digests import digest

    configs = [rl.PPOConfig().set(**{name: 64}) for name in ("train_batch_size", "train_batch_size_per_learner")]
    for first, second in configs, [serve.deployment(len), serve.deployment(len, version="2")]:
        assert digest(first, repr) != digest(second, repr)
