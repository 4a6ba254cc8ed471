"""What zmesh 0.5.0 has stored under Python 3.11 opens here, once migrate_python has carried it over."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.releases import stored_cases
from tests.releases.history import LAST_RELEASE, ROOT, extract_release
from tests.releases.stored_fixtures import FIXTURES, run_case

pytestmark = pytest.mark.slow
MIGRATION = ROOT / "docs/operations/migrate_python"
PACKAGES = ["pyzmq", "msgpack", "cloudpickle", "numpy<2", "lz4", "click", "joblib"]


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    """An environment with the last release, and the Python of Debian 12."""
    if (python := shutil.which("python3.11", path=os.defpath)) is None:
        pytest.skip("needs Python 3.11")
    top = tmp_path_factory.mktemp("old")
    subprocess.run([python, "-m", "venv", "--without-pip", top], check=True)
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "-qp", top, *PACKAGES], check=True)
    extract_release(LAST_RELEASE, top / "lib/python3.11/site-packages")
    return top / "bin/python"


def run(folder, *command, status=0):
    variables = os.environ | {"ZMESH_NODE": "local"}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=280)
    assert done.returncode == status, done.stderr
    return done


def migrate(folder, *arguments, status=0):
    return run(folder, sys.executable, MIGRATION, *arguments, status=status).stderr


@pytest.fixture
def program(tmp_path):
    return Path(shutil.copy(Path(__file__).with_name("python_program.py"), tmp_path))


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_memo_results_are_carried_over(old_python, program, tmp_path):
    before, files = run(tmp_path, old_python, program, "memo").stdout, contents(tmp_path / "memo")
    assert len({*map(str, json.loads(before))}) == len(json.loads(before)) > 25
    for _ in range(2):
        count = len(files) - 1
        assert f"carried over {count} of {count}" in migrate(tmp_path, old_python, "memo", program, "memo")
        assert run(tmp_path, sys.executable, program, "memo").stdout == before
    assert files.items() < contents(tmp_path / "memo").items()


STALE = """
import sys, uuid, zmesh

@zmesh.remote(memo="memo")
def imports():
    import helper
    return helper.VALUE

@zmesh.remote(memo="memo")
def version(minor):
    return minor

print(zmesh.get([imports.remote(), version.remote(sys.version_info.minor)]))
"""


def test_a_result_that_may_be_wrong_now_is_reported_and_computed_again(old_python, tmp_path):
    (tmp_path / "main.py").write_text(STALE)
    (tmp_path / "helper.py").write_text("VALUE = 1")
    run(tmp_path, old_python, "main.py")
    (tmp_path / "helper.py").write_text("VALUE = 22")  # the keys of 0.5.0 miss this
    report = migrate(tmp_path, old_python, "memo", "main.py", status=1)
    assert ("__main__.imports/" in report, "__main__.version/" in report, "0 of 2" in report) == (True, True, True)
    assert run(tmp_path, sys.executable, "main.py").stdout == f"[22, {sys.version_info.minor}]\n"


@pytest.mark.parametrize("end", ["raise SystemExit(3)", "pass"])
def test_the_program_is_not_run_again_if_the_first_run_fails_or_finds_nothing(old_python, tmp_path, end):
    (tmp_path / "main.py").write_text(f"with open('runs', 'a') as file: file.write('x')\n{end}")
    assert "it must succeed" in migrate(tmp_path, old_python, "memo", "main.py", status=1)
    assert (tmp_path / "runs").read_text() == "x"


def test_stores_and_studies_are_converted_only_with_their_source(old_python, program, tmp_path):
    run(tmp_path, old_python, program, "write")
    run(tmp_path, sys.executable, program, "open_instances")
    assert "migrate_python" in run(tmp_path, sys.executable, program, "open_all", status=1).stderr
    source, files = program.read_text(), contents(tmp_path / "store")

    program.write_text(source.replace("x - offset", "x * offset"))
    report = migrate(tmp_path, old_python, "files", "store", status=1)
    assert ("/store/functions" in report, "functions.<locals>.<lambda> is not in" in report) == (True, True)
    assert "but the given Python is" in migrate(tmp_path, sys.executable, "files", "store", status=1)
    assert contents(tmp_path / "store") == files

    (tmp_path / "earlier.py").write_text(f"# It has moved.\n{source}")
    assert "carried over 2 of 2" in migrate(tmp_path, old_python, "files", ".", "--source", "earlier.py")
    run(tmp_path, sys.executable, program, "open_all")
    (originals,) = tmp_path.glob("zmesh-originals-*")
    assert {*files.values()} <= {*contents(originals).values(), *contents(tmp_path / "store").values()}
    assert "carried over 0 of 0" in migrate(tmp_path, old_python, "files", ".")


@pytest.mark.parametrize("archive", sorted(FIXTURES.glob("*.tar.xz")), ids=lambda path: path.name)
def test_the_functions_that_each_release_stored_are_converted(archive, old_python, tmp_path):
    python = archive.name.removesuffix(".tar.xz").partition("-python")[2]
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, [member for member in tar if member.name.split("/")[0] == "code"])
    if (tmp_path / "code").exists():
        interpreter = old_python if python == "3.11" else sys.executable
        migrate(tmp_path, interpreter, "files", "code", "--source", stored_cases.__file__)
        run_case("open", "code", tmp_path / "code")
