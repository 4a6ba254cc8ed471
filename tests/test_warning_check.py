"""A test fails on the warnings that it does not declare, wherever they are given."""

import os
import re
import subprocess
import sys

import pytest

from tests.hosts.namespaces import why_not
from tests.test_suites import run_pytest
from tests.warning_recorder import DIRECTORY

HEADER = """
import os, subprocess, sys, pytest, zmesh
from zmesh._base.log import warn
expects = pytest.mark.expects_warnings
PROGRAM = [sys.executable, "-c", "from zmesh._base.log import warn; warn('a.child', 'from a child')"]
"""
TESTS = """
@pytest.fixture
def noisy():
    warn("a.setup", "before")
    yield
    warn("a.teardown", "after")

def test_undeclared(): warn("a.b", "100% wrong")
def test_silent(): pass
@expects("a.b", "a.not_given")
def test_declared(): warn("a.b", "declared")
@expects("a.b")
def test_another(): warn("a.c", "another")
@pytest.mark.parametrize("text", [pytest.param("yes", marks=expects("a.b")), "no"])
def test_parameter(text): warn("a.b", text)
def test_fixture(noisy): pass
@pytest.mark.xfail
def test_xfail(): warn("a.b", "not excused"); assert False
def test_child(): subprocess.run(PROGRAM, env=os.environ | {"PYTHONPATH": ""}, capture_output=True, check=True)
"""
ON_A_HOST = """
def test_host():
    from tests.hosts.namespaces import Hosts
    with Hosts(1) as hosts:
        hosts.run(0, PROGRAM, cwd="/").check_returncode()
"""


def check(tests, folder):
    (folder / "test_it.py").write_text(HEADER + tests)
    output = run_pytest(folder, "-p", "tests.warning_check")
    return sorted(re.findall(r"^Unexpected warning (\S+) in test_it.py::test_(\S+):", output, re.MULTILINE)), output


def test_only_undeclared_warnings_fail(tmp_path):
    unexpected, output = check(TESTS, tmp_path)
    assert unexpected == [
        ("a.b", "parameter[no]"),
        ("a.b", "undeclared"),
        ("a.b", "xfail"),
        ("a.c", "another"),
        ("a.child", "child"),
        ("a.setup", "fixture"),
        ("a.teardown", "fixture"),
    ]
    assert "6 failed, 3 passed, 1 error" in output
    assert re.search("Unexpected warning a.b .*100% wrong", output)


@pytest.mark.slow
def test_a_warning_on_a_host_with_its_own_disk_fails(tmp_path):
    if why_not():
        pytest.skip(why_not())
    unexpected, output = check(f"os.environ['PATH'] = {os.environ['PATH']!r}" + ON_A_HOST, tmp_path)
    assert unexpected == [("a.child", "host")], output


def test_the_recorder_leaves_no_module_or_import_hook(monkeypatch):
    command = [sys.executable, "-c", "import sys, zmesh._base.log; print(sorted(sys.modules), len(sys.meta_path))"]
    with_recorder = subprocess.check_output(command)
    monkeypatch.delenv(DIRECTORY)
    assert subprocess.check_output(command) == with_recorder
