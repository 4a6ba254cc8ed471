"""Variables of a runtime environment that a process reads only when it starts."""

import ctypes
import os
import pathlib
import shutil
import subprocess
import sys
import time
import warnings

import pytest

import zmesh
from tests.mesh.nodes import on
from tests.until import HANGS_S
from zmesh.exceptions import ConfigError, RuntimeEnvError, WorkerDiedError

SEED = {"PYTHONHASHSEED": "7"}


@pytest.fixture
def mesh():
    with zmesh.init("local", num_cpus=1):
        yield


@pytest.fixture(scope="module")
def seeded():
    return int(subprocess.check_output([sys.executable, "-c", "print(hash('key'))"], env=os.environ | SEED))


@zmesh.remote
def call(function):
    return function()


@zmesh.remote
class Caller:
    def call(self, function):
        return function()


def in_task(function, variables, **options):
    return zmesh.get(call.options(runtime_env={"env_vars": variables}, **options).remote(function), timeout=HANGS_S)


def hashed():
    return hash("key")


def test_hash_seed_in_a_runtime_env_applies_only_to_its_task_or_actor_and_their_children(mesh, seeded):
    plain = zmesh.get(call.remote(hashed))
    assert in_task(hashed, SEED) == seeded != plain
    assert in_task(lambda: zmesh.get(call.remote(hashed)), SEED) == seeded
    assert zmesh.get(Caller.options(runtime_env={"env_vars": SEED}).remote().call.remote(hashed)) == seeded
    assert zmesh.get(call.remote(hashed)) == plain


def test_env_vars_of_init_apply_on_other_hosts(nodes, seeded):
    for _ in range(2):
        nodes.start()
    nodes.await_members(nodes.all[0], 2)
    with zmesh.init(nodes.all[0].name, runtime_env={"env_vars": SEED}):
        assert zmesh.get([call.options(**on(node)).remote(hashed) for node in nodes.all]) == [seeded] * 2


def test_env_vars_that_set_interpreter_flags_take_effect(mesh):
    def flags():
        with pytest.raises(UserWarning):
            warnings.warn("now an error", stacklevel=1)
        return sys.flags.optimize, sys.flags.utf8_mode, sys.get_int_max_str_digits()

    variables = {"PYTHONOPTIMIZE": "2", "PYTHONUTF8": "1", "PYTHONINTMAXSTRDIGITS": "999"}
    assert in_task(flags, variables | {"PYTHONWARNINGS": "error::UserWarning"}) == (2, 1, 999)


@pytest.mark.parametrize("local", [False, True])
def test_env_vars_for_the_import_path_and_time_zone_take_effect(tmp_path, local):
    (tmp_path / "plugin_on_path.py").write_text("NAME = 'found'")
    with zmesh.init("local", num_cpus=1, local=local):
        assert in_task(lambda: __import__("plugin_on_path").NAME, {"PYTHONPATH": str(tmp_path)}) == "found"
        assert in_task(lambda: time.localtime(0).tm_hour, {"TZ": "XYZ-9"}) == 9


@pytest.mark.parametrize("is_in_init", [False, True])
@pytest.mark.expects_warnings("local.start_variables")
def test_local_mode_warns_once_of_variables_that_it_cannot_apply(monkeypatch, caplog, is_in_init):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setenv("PYTHONNOUSERSITE", "1")
    variables = SEED | {"PYTHONNOUSERSITE": "1", "PYTHONPATH": "plugins", "TZ": "XYZ-9", "MODE": "test"}
    with zmesh.init(local=True, runtime_env={"env_vars": variables} if is_in_init else None):
        assert len(caplog.messages) == is_in_init
        for attempt in "12":
            assert in_task(hashed, variables | {"ATTEMPT": attempt}) == hashed()
    (message,) = caplog.messages
    assert "only subprocesses: PYTHONHASHSEED. " in message


def test_ld_library_path_and_ld_preload_in_env_vars_take_effect(mesh, tmp_path):
    def mapped():
        return pathlib.Path("/proc/self/maps").read_text()

    def load():
        ctypes.CDLL("libcopied.so")
        return mapped()

    copy = str(tmp_path / "libcopied.so")
    ctypes.CDLL("libm.so.6")
    shutil.copy(next(word for word in mapped().split() if "/libm.so" in word or "/libm-" in word), copy)
    assert copy in in_task(load, {"LD_LIBRARY_PATH": str(tmp_path)})
    assert copy in in_task(mapped, {"LD_PRELOAD": copy})


def test_a_task_with_custom_env_vars_respects_max_retries_when_its_worker_crashes(mesh):
    with pytest.raises(WorkerDiedError) as caught:
        in_task(lambda: os._exit(3), SEED, max_retries=1)
    assert (caught.value.exit_code, caught.value.attempts) == (3, 2)


def test_env_vars_that_prevent_python_from_starting_raise_an_error(mesh):
    with pytest.raises(RuntimeEnvError, match="PYTHONHASHSEED must be"):
        in_task(hashed, {"PYTHONHASHSEED": "many"})
    with pytest.raises(ConfigError, match="PYTHONPATH must total at most"):
        in_task(hashed, {"PYTHONPATH": "x" * 40_000})
