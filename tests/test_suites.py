"""The options with which CI selects tests lose none, and notice skips."""

import re
import subprocess
import sys

import pytest

from tests.separate import scope
from tests.suites import LIBRARIES, ROOT, SAMPLES, SUITES, suite_of

SKIPS = {
    "test_file.py": "import pytest\npytest.importorskip('no_such_package')\ndef test(): pass",
    "test_package.py": "import pytest\ndef test():\n    pytest.importorskip('no_such_package')",
    "test_marked.py": "import pytest\n@pytest.mark.skipif(True, reason='no browser')\ndef test(): pass",
    "test_expected.py": "import pytest\n@pytest.mark.xfail\ndef test(): assert False",
}


def run_pytest(folder, *options):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.suites", "--continue-on-collection-errors", *options]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    ("allowed", "failing"),
    [("any", []), ("missing-packages", ["test_marked"]), ("none", ["test_file", "test_marked", "test_package"])],
)
def test_an_unexpected_skip_fails(allowed, failing, tmp_path):
    for name, text in SKIPS.items():
        (tmp_path / name).write_text(text)
    output = run_pytest(tmp_path, f"--allowed-skips={allowed}")
    assert sorted(re.findall(r"^(?:FAILED|ERROR) (\w+)", output, re.MULTILINE)) == failing
    assert "1 xfailed" in output


def test_only_tests_that_have_passed_are_left_out_of_later_stages(tmp_path):
    (tmp_path / "test_it.py").write_text("def test_a(): pass\ndef test_b(): assert False")
    assert "1 failed, 1 passed" in run_pytest(tmp_path, "--passed=log")
    assert "1 failed, 1 deselected" in run_pytest(tmp_path, "--passed=log")


@pytest.mark.parametrize(("markers", "summary"), [("not slow", "1 passed, 1 deselected"), ("", "2 passed")])
def test_naming_a_sample_does_not_select_the_slow_tests_of_a_suite(markers, summary, tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/it.py").write_text("import pytest\ndef test_a(): pass\n@pytest.mark.slow\ndef test_b(): pass")
    assert summary in run_pytest(tmp_path, "tests/it.py", "--suite=runtime", "--suite=smoke", "-m", markers)


def test_suites_and_samples_name_files_and_tests_that_exist():
    listed = SUITES | SAMPLES | scope.ONE_HOST | scope.NOT_AS_CLIENT | {"": (*scope.AREAS, *scope.SIDE_CHANNELS)}
    listed |= scope.EXPECTED_FAILURES | scope.EXPECTED_WARNINGS
    for prefix in (prefix for prefixes in listed.values() for prefix in prefixes):
        path, _, test = prefix.partition("::")
        assert (ROOT / path).exists() or list(ROOT.glob(f"{path}*")), prefix
        owner, is_method, _ = test.partition("::")  # methods are inherited from CPython's own tests
        name = f".{owner.removeprefix('Test')}" if is_method else f"def {test.partition('[')[0]}"
        is_borrowed = path.endswith("test_joblib_upstream.py")  # its tests are defined by joblib
        assert not test or is_borrowed or name in (ROOT / path).read_text(), prefix


def test_ci_names_tests_of_every_library():
    named = [prefix for prefix in SAMPLES["libraries-sample"] if "::" in prefix]
    assert {suite_of(prefix) for prefix in named} >= set(LIBRARIES)
