"""This checkout finds what older releases cached, once migrate_memo.py has run the program under 0.5.0."""

import functools
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.history import ROOT, extract_release
from tests.releases.host import Host
from tests.releases.test_memo_keys import RELEASE, SOURCES, assert_found, assert_found_except_json, entries_of, run

pytestmark = pytest.mark.slow
for package in ("joblib", "openpyxl", "optuna", "pandas", "polars"):
    pytest.importorskip(package)

SCRIPT = ROOT / "docs/operations/migrate_memo.py"
OLDER = {"0.1.0": "8ba8d941", "0.2.0": "7d573ba2", "0.3.0": "c5f72b68", "0.4.0": "0682cdef"}
CALLS_OF_A_BRANCH = 9  # of memo_chains.py, besides the first, which all branches share


@pytest.fixture(scope="module")
def source_of(tmp_path_factory):
    return functools.cache(lambda commit: extract_release(commit, tmp_path_factory.mktemp(commit)))


@pytest.mark.parametrize("version", OLDER)
def test_results_for_the_classes_and_functions_of_zmesh_are_carried_over(version, source_of, tmp_path):
    record = f"{RELEASE}:tests/releases/surface/{OLDER[version]}.json.gz"
    release = source_of(OLDER[version])
    entries = entries_of(subprocess.check_output(["git", "show", record], cwd=ROOT))
    before = run(tmp_path, release, "memo_program.py", *entries)
    assert len(before) > 1000
    if version == "0.1.0":  # it could not pickle this, so its key ignored the settings and must not match
        del before["zmesh.tune.search.optuna:OptunaSearch() as global"]
    run(tmp_path, source_of(RELEASE), "memo_program.py", *entries, runner=[SCRIPT])
    assert_found(before, run(tmp_path, "", "memo_program.py", *entries))


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0"])
@pytest.mark.parametrize("source", SOURCES)
def test_results_for_datasets_are_carried_over(version, source, source_of, tmp_path):
    before = run(tmp_path, source_of(OLDER[version]), "memo_datasets.py", source)
    assert len(before) > 40
    run(tmp_path, source_of(RELEASE), "memo_datasets.py", source, runner=[SCRIPT])
    after = run(tmp_path, "", "memo_datasets.py", source)
    assert_found_except_json(source, before, after)
    assert len(set(after.values())) == len(after), "different datasets have shared a result"


class Chains:
    """Runs memo_chains.py in one folder."""

    def __init__(self, folder, source_of):
        self.host, self._source_of = Host(str(folder)), source_of
        self._program = shutil.copy(Path(__file__).with_name("memo_chains.py"), folder)
        self._cache = folder / "memo"

    def run(self, commit, *branches):
        done = self.host.python(commit and self._source_of(commit), self._program, "local", "0", *branches)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def migrate(self, *branches, address="local", exit_code=0, as_module=False):
        """Return the results, and the number that the script reports."""
        program = ["-m", "memo_chains"] if as_module else [self._program]
        done = self.host.python(self._source_of(RELEASE), SCRIPT, *program, address, str(exit_code), *branches)
        assert done.returncode == exit_code, done.stderr
        return json.loads(done.stdout), int(re.search(r"carried over (\d+) results?\n\Z", done.stderr)[1])

    def files(self):
        return {path: path.read_bytes() for path in self._cache.glob("*/*/*")}


@pytest.fixture
def chains(tmp_path, source_of):
    return Chains(tmp_path, source_of)


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_chains_are_carried_over_in_several_runs_and_only_once(version, chains):
    before, files = chains.run(OLDER[version], "a", "b"), chains.files()
    assert len(files) == 1 + 2 * CALLS_OF_A_BRANCH
    first, copies = chains.migrate("a", exit_code=3)
    assert copies == 1 + CALLS_OF_A_BRANCH
    second, copies = chains.migrate("b", as_module=True)
    assert copies == CALLS_OF_A_BRANCH
    assert first | second == before
    migrated = chains.files()
    assert files.items() < migrated.items()
    assert len(migrated) == 2 * len(files)
    assert chains.migrate("a", "b") == (before, 0)
    assert chains.run("", "a", "b") == before
    assert chains.files() == migrated


def test_what_0_5_0_has_derived_from_an_old_result_is_carried_over(chains):
    before = chains.run(OLDER["0.3.0"], "a")
    before |= chains.run(RELEASE, "b")
    chains.migrate("a", "b")
    assert chains.run("", "a", "b") == before


def test_results_that_the_migration_computes_are_found(chains):
    chains.run(OLDER["0.3.0"], "a")
    results, _ = chains.migrate("a", "new")
    assert chains.run("", "a", "new") == results


def test_a_result_that_has_been_computed_again_is_kept_and_gets_no_old_successors(chains):
    old = chains.run(OLDER["0.3.0"], "a", "b")
    new = chains.run("", "a")
    assert not {*old.values()} & {*new.values()}
    chains.migrate("a", "b")
    after = chains.run("", "a", "b")
    assert_found(new, after)
    assert after["b map"] == old["b map"]
    assert after["b second"] != old["b second"]


def test_a_damaged_result_is_not_copied_and_a_damaged_copy_is_replaced(chains):
    before, files = chains.run(OLDER["0.3.0"], "a"), chains.files()
    chains.migrate("a")
    for path in chains.files().keys() - files.keys():
        path.write_bytes(path.read_bytes()[:-1])
    (damaged,) = (path for path, content in files.items() if before["a map"].encode() in content)
    damaged.write_bytes(files[damaged][:-1])
    results, copies = chains.migrate("a")
    assert copies == CALLS_OF_A_BRANCH
    assert [case for case in before if results[case] != before[case]] == ["a map"]
    assert chains.run("", "a") == results


def test_the_workers_of_a_running_mesh_carry_results_over(tmp_path_factory, source_of):
    chains, release = Chains(tmp_path_factory.mktemp("m"), source_of), source_of(RELEASE)
    before = chains.run(OLDER["0.3.0"], "a")
    try:
        address = chains.host.up(release, "default", "--num-cpus", "0")
        chains.host.up(release, "other", "--join", address, "--num-cpus", "2")
        assert chains.migrate("a", address="auto") == (before, 1 + CALLS_OF_A_BRANCH)
    finally:
        assert chains.host.zmesh(release, "down", "--all", "--now").returncode == 0
    assert chains.run("", "a") == before


def test_another_version_is_refused_before_the_program_runs(tmp_path):
    (tmp_path / "program.py").write_text("print('ran')")
    done = subprocess.run([sys.executable, SCRIPT, "program.py"], cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "")
    assert "needs zmesh 0.5.0" in done.stderr
