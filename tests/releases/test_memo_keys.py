"""Results that a release has cached are found, whichever class or function of zmesh their key depends on."""

import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases import memo_plans
from tests.releases.history import ROOT, extract_release
from zmesh import rl, serve
from zmesh._memo.keys import split_digests

pytest.importorskip("joblib")

RELEASES = ("8ba8d941", "7d573ba2", "c5f72b68", "0682cdef")
SLOW_TO_IMPORT = re.compile(r"torch|lightning|transformers|keras|tensorflow|boost|gbm|jax|sb3|dask")


def run_program(folder, release, commit):
    """Run memo_program.py with the names that the release `commit` documents, if it is given."""
    names = []
    if commit:
        names = json.loads(gzip.decompress((ROOT / f"tests/releases/surface/{commit}.json.gz").read_bytes()))["names"]
    entries = [name for name in names if re.fullmatch(r"[\w.]+:\w+", name) and not SLOW_TO_IMPORT.search(name)]
    command = [sys.executable, shutil.copy(Path(__file__).with_name("memo_program.py"), folder), *entries]
    environment = os.environ | {"PYTHONPATH": str(release)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def assert_found(before, after):
    recomputed = ", ".join(case for case, result in before.items() if after.get(case) != result)
    assert not recomputed, recomputed


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES)
def test_the_results_of_a_release_are_found(commit, tmp_path):
    pytest.importorskip("optuna")
    before = run_program(tmp_path, extract_release(commit, tmp_path / "release"), commit)
    assert len(before) > 1000
    if commit == "8ba8d941":  # it could not pickle this, so its key ignored the settings and must not match
        del before["zmesh.tune.search.optuna:OptunaSearch() as global"]
    assert_found(before, run_program(tmp_path, "", commit))


def run_datasets(folder, release, source):
    command = [sys.executable, shutil.copy(Path(__file__).with_name("memo_datasets.py"), folder), source]
    environment = os.environ | {"PYTHONPATH": str(release)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES[1:])
@pytest.mark.parametrize("source", ["range", "items", "parquet", "csv", "json", "other"])
def test_the_results_of_a_release_for_datasets_are_found(commit, source, tmp_path):
    for package in ("pandas", "polars", "openpyxl"):
        pytest.importorskip(package)
    before = run_datasets(tmp_path, extract_release(commit, tmp_path / "release"), source)
    after = run_datasets(tmp_path, "", source)
    assert len(before) > 40
    assert_found(before, after)
    assert len(set(after.values())) == len(after), "different datasets have shared a result"


@pytest.mark.parametrize(
    ("path", "checksum"),
    [("_memo/released.json.gz", "9bcce2a5b171e70a"), ("data/_identity/released_code.json.gz", "2e0eeb8c3b1527d1")],
)
def test_the_archives_take_no_further_release(path, checksum):
    assert hashlib.sha256(gzip.decompress((ROOT / "zmesh" / path).read_bytes())).hexdigest()[:16] == checksum


@pytest.mark.slow
def test_the_archive_of_released_code_is_that_of_the_history(tmp_path):
    pytest.importorskip("polars")
    assert json.loads(gzip.decompress(memo_plans.ARCHIVE.read_bytes())) == memo_plans.archive(tmp_path)


@pytest.mark.slow
def test_a_folder_that_every_release_has_used_gives_the_results_of_the_last(tmp_path):
    for commit in RELEASES:
        before = run_program(tmp_path, extract_release(commit, tmp_path / commit), None)
    assert_found(before, run_program(tmp_path, "", None))


@pytest.mark.slow
def test_moving_and_renaming_internal_code_changes_no_key(tmp_path):
    package = shutil.copytree(ROOT / "zmesh", tmp_path / "changed/zmesh", ignore=shutil.ignore_patterns("__pycache__"))
    moved = "_memo.folder", "_runs.settings"
    for path in (package / module.replace(".", "/") for module in moved):
        path.with_suffix(".py").rename(f"{path}_moved.py")
    for file in package.rglob("*.py"):
        text = re.sub(rf"zmesh\.({'|'.join(moved)})\b", r"zmesh.\1_moved", file.read_text())
        if "\nclass Folder:" in text:
            text = text.replace("\nclass Folder:", "\nclass Renamed:") + "\nFolder = Renamed\n"
        file.write_text(text)
    assert_found(run_program(tmp_path, "", None), run_program(tmp_path, package.parent, None))


def test_values_that_differ_only_in_an_added_attribute_share_no_result():
    from zmesh._memo.digests import digest

    configs = [rl.PPOConfig().set(**{name: 64}) for name in ("train_batch_size", "train_batch_size_per_learner")]
    for pair in configs, [serve.deployment(len), serve.deployment(len, version="2")]:
        first, second = (split_digests(digest(value, repr)) for value in pair)
        assert first[0] not in second
        assert second[0] not in first
