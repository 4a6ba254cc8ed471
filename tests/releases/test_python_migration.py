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
from zmesh import stored
from zmesh.data.preprocessor import Preprocessor
from zmesh.exceptions import ConfigError

pytestmark = pytest.mark.slow
MIGRATION = ROOT / "docs/operations/migrate_python"
PACKAGES = ["pyzmq", "msgpack", "cloudpickle", "numpy", "lz4", "click", "joblib", "pyarrow", "polars", "fsspec"]


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    """An environment with the last release, and the Python of Debian 12 or that in `OLD_PYTHON`."""
    if (python := os.environ.get("OLD_PYTHON") or shutil.which("python3.11", path=os.defpath)) is None:
        pytest.skip("needs Python 3.11")
    top = tmp_path_factory.mktemp("old")
    subprocess.run([python, "-m", "venv", "--without-pip", top], check=True)
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "-qp", top, *PACKAGES], check=True)
    extract_release(LAST_RELEASE, next(top.glob("lib/python3.*/site-packages")))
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


def test_memo_results_of_the_last_release_are_carried_over_within_one_environment(program, tmp_path):
    release = extract_release(LAST_RELEASE, tmp_path / "release")
    before = run(tmp_path, "env", f"PYTHONPATH={release}", sys.executable, program, "memo").stdout
    files = contents(tmp_path / "memo")
    refusal = migrate(tmp_path, sys.executable, "memo", "--old-zmesh", "memo", program, "memo", status=2)
    assert "memo does not contain the package zmesh" in refusal
    for _ in range(2):
        report = migrate(tmp_path, sys.executable, "memo", "--old-zmesh", "release", program, "memo")
        assert f"carried over {len(files) - 1} of {len(files) - 1}" in report
        assert run(tmp_path, sys.executable, program, "memo").stdout == before
    assert files.items() < contents(tmp_path / "memo").items()
    assert len(contents(tmp_path / "memo")) == len(files) + 6  # those that reach `parsed`; the others keep their keys


MOVED = """
import zmesh

@zmesh.remote(memo="memo")
def parse(text):
    try:
        len(text)
        {inside}
    except ValueError:
        print(end="")
    {outside}

try:
    print(zmesh.get(parse.remote("x")))
except ValueError:
    print("raised")
"""


def test_a_migration_that_cannot_help_is_refused_and_a_result_is_carried_over_only_once(tmp_path):
    release = extract_release(LAST_RELEASE, tmp_path / "release")
    old = "env", f"PYTHONPATH={release}", sys.executable
    arguments = sys.executable, "memo", "--old-zmesh", "release", "main.py"
    (tmp_path / "main.py").write_text(MOVED.format(inside="int(text)", outside=""))
    assert "in the new environment" in run(tmp_path, *old, MIGRATION, *arguments, status=2).stderr
    assert "--old-zmesh" in migrate(tmp_path, sys.executable, "memo", "main.py", status=1)
    assert not (tmp_path / "memo").exists()
    assert "has found no cached result" in migrate(tmp_path, *arguments, status=1)
    assert "carried over 1 of 1" in migrate(tmp_path, *arguments)
    (tmp_path / "main.py").write_text(MOVED.format(inside="", outside="else:\n        int(text)"))
    assert run(tmp_path, *old, "main.py").stdout == "None\n", "the old key misses this edit"
    migrate(tmp_path, *arguments, status=1)
    assert run(tmp_path, sys.executable, "main.py").stdout == "raised\n"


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
    report = migrate(tmp_path, old_python, "memo", "main.py", status=1)
    assert ("it must succeed" in report, "0 of 0" in report) == (True, True)
    assert (tmp_path / "runs").read_text() == "x"


NESTED = """
import sys, zmesh
from zmesh.util.checkpoint import Store

@zmesh.remote(memo="memo")
def inner(x):
    open("computed", "w").close()
    return x + 1

@zmesh.remote(memo="memo")
def outer(count):
    return sum(zmesh.get([inner.remote(x) for x in range(count)]))

store = Store("store")
if store.load("double", default=None) is None:
    store.save("double", lambda x: 2 * x)
print(zmesh.get(outer.remote(store.load("double")(int(sys.argv[1])))))
"""


def test_a_program_may_load_a_stored_function_and_nested_results_are_reported(old_python, tmp_path):
    (tmp_path / "main.py").write_text(NESTED)
    run(tmp_path, old_python, "main.py", "2")
    (tmp_path / "computed").unlink()
    report = migrate(tmp_path, old_python, "memo", "main.py", "2", status=1)
    assert f"4 results in {tmp_path.resolve()}/memo/__main__.inner: " in report
    assert "carried over 1 of 5" in report
    shutil.rmtree(tmp_path / "memo/__main__.outer")
    assert "carried over 4 of 4" in migrate(tmp_path, old_python, "memo", "main.py", "2")
    assert "carried over 2 of 2" in migrate(tmp_path, old_python, "memo", "main.py", "1")
    assert "carried over 1 of 1" in migrate(tmp_path, old_python, "files", "store")
    assert run(tmp_path, sys.executable, "main.py", "2").stdout == "10\n"
    assert not (tmp_path / "computed").exists()


SERIALIZE = """
import base64, pathlib
from zmesh import stored
pathlib.Path("preprocessor.txt").write_bytes(base64.b64encode(stored.cloud_dumps(lambda x: x + 1)))
"""


def test_a_serialized_preprocessor_is_refused_and_converted(old_python, tmp_path):
    (tmp_path / "main.py").write_text(SERIALIZE)  # as `serialize` does, which needs more packages
    run(tmp_path, old_python, "main.py")
    with pytest.raises(ConfigError, match="migrate_python"):
        Preprocessor.deserialize((tmp_path / "preprocessor.txt").read_text())
    assert "carried over 1 of 1" in migrate(tmp_path, old_python, "files", ".")
    assert Preprocessor.deserialize((tmp_path / "preprocessor.txt").read_text())(1) == 2


def test_a_cell_with_the_bytecode_of_another_python_is_refused(old_python, tmp_path):
    code = "import cloudpickle, difflib, inspect; cloudpickle.register_pickle_by_value(difflib); "
    code += "[print(cloudpickle.dumps(f.__code__).hex()) for f in vars(difflib).values() if inspect.isfunction(f)]"
    for line in run(tmp_path, old_python, "-c", code).stdout.split():
        with pytest.raises(ConfigError, match=r"from another Python.*migrate_python"):
            stored.load_cell(bytes.fromhex(line))


def test_generated_methods_and_object_columns_are_converted(old_python, tmp_path):
    program = shutil.copy(Path(__file__).with_name("python_classes.py"), tmp_path)
    before = run(tmp_path, old_python, program, "write").stdout
    assert "migrate_python" in run(tmp_path, sys.executable, program, "show", status=1).stderr
    migrate(tmp_path, old_python, "memo", program, "show")
    count = len(contents(tmp_path / "store"))
    assert f"carried over {count} of {count}" in migrate(tmp_path, old_python, "files", "store")
    assert run(tmp_path, sys.executable, program, "show").stdout == before
    assert "carried over 0 of 0" in migrate(tmp_path, old_python, "files", "store")


def test_stores_and_studies_are_converted_only_with_their_source(old_python, program, tmp_path):
    run(tmp_path, old_python, program, "write")
    run(tmp_path, sys.executable, program, "open_instances")
    assert "migrate_python" in run(tmp_path, sys.executable, program, "open_all", status=1).stderr
    source, files = program.read_text(), contents(tmp_path / "store")

    program.write_text(source.replace("x - offset", "x * offset"))
    report = migrate(tmp_path, old_python, "files", "store", status=1)
    assert ("/store/functions" in report, "functions.<locals>.<lambda> is not in" in report) == (True, True)
    assert "--source" in report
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
