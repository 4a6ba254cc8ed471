"""Runtime environments with another interpreter, and with a zip archive as the working directory."""

import functools
import http.server
import importlib.util
import os
import sys
import threading
import venv
import zipfile
from pathlib import Path

import psutil
import pytest

import zmesh
from tests.until import until
from zmesh._options import environments, zip_sources
from zmesh._runtime.worker.interpreter import _with_python
from zmesh.exceptions import ConfigError, RuntimeEnvError


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2, runtime_env={"py_executable": None, "conda": None}):
        yield


@pytest.mark.slow
def test_tasks_and_their_children_see_only_the_packages_of_their_py_executable(tmp_path):
    venv.create(tmp_path, symlinks=True)
    (next(tmp_path.glob("lib/*/site-packages")) / "only_there.py").touch()

    def look():
        return sys.prefix, [name for name in ("only_there", "pytest") if importlib.util.find_spec(name)]

    both = zmesh.remote(lambda: [look(), zmesh.get(zmesh.remote(look).remote())])
    there = both.options(runtime_env={"py_executable": f"{tmp_path}/bin/python"})
    assert zmesh.get(there.remote()) == [(str(tmp_path), ["only_there"])] * 2
    assert zmesh.get(both.remote()) == [(sys.prefix, ["pytest"])] * 2


@pytest.mark.slow
def test_py_executable_wrapper_script_runs_in_the_working_dir_and_does_not_outlive_the_actor(tmp_path):
    (tmp_path / "launch").write_text(f'SEEN="$FIRST $UV_EXTRA" {sys.executable} "$@"\nexit $?\n')
    environment = {"working_dir": tmp_path, "py_executable": "FIRST=a sh launch", "env_vars": {"UV_EXTRA": "b"}}
    actor = zmesh.remote(runtime_env=environment)(dict).remote()
    seen, pid = zmesh.get(actor.__ray_call__.remote(lambda self: (os.environ["SEEN"], os.getpid())))
    assert seen == "a b"
    zmesh.kill(actor)
    until(lambda: not psutil.pid_exists(pid))


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("/no/python", "No such file"),
        ("true", "exit code 0"),
        (
            f"{sys.executable} -c 'import subprocess, sys; subprocess.run([sys.executable, *sys.argv[1:]])'",
            "descriptors",
        ),
    ],
    ids=["missing", "not-python", "closes-descriptors"],
)
def test_a_py_executable_that_starts_no_worker_fails_the_task(command, message):
    with pytest.raises(RuntimeEnvError, match=message):
        zmesh.get(zmesh.remote(runtime_env={"py_executable": command})(lambda: 1).remote())


def test_python_is_appended_to_a_uv_run_command_that_names_no_program():
    for command in ("uv run", "/bin/uv -q run --locked", "uv run --python python3.11 --with python-dateutil"):
        assert _with_python(command) == f"{command} python"
    for command in ("uv run -p 3.11 python -u", "/opt/uv/bin/python3", "sh run"):
        assert _with_python(command) == command


def test_the_runtime_env_id_does_not_contain_uv_credentials():
    variables = dict.fromkeys(("UV_INDEX_OURS_PASSWORD", "UV_DEFAULT_INDEX", "HF_TOKEN"), "hunter2")
    assert "hunter2" not in environments.describe(None, {"py_executable": "uv run", "env_vars": variables})["id"]


def test_a_working_directory_can_be_a_zip_archive(tmp_path, monkeypatch):
    for name, member in (("flat", "data.txt"), ("nested", "project-main/data.txt")):
        with zipfile.ZipFile(tmp_path / f"{name}.zip", "w") as archive:
            archive.writestr(member, name)

    def read(source):
        return zmesh.get(
            zmesh.remote(runtime_env={"working_dir": source})(lambda: Path("data.txt").read_text()).remote()
        )

    monkeypatch.setenv("no_proxy", "*")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert read(f"http://127.0.0.1:{server.server_port}/nested.zip") == "nested"
    assert read(tmp_path / "flat.zip") == "flat"
    with pytest.raises(ConfigError, match="No such file"):
        read(f"file://{tmp_path}/missing.zip")
    monkeypatch.setattr(zip_sources, "PACKAGE_BYTES_MAX", 10)
    with pytest.raises(ConfigError, match="exceeds the limit"):
        read(tmp_path / "nested.zip")
