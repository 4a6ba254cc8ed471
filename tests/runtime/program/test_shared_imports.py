"""Workers are forked from one import of zmesh's libraries and of common packages, or the log says why not."""

import importlib.util
import subprocess
import sys

import pytest

LIBRARIES = {
    "data": "from zmesh.data._engine.execution.dependencies import PANDAS_MODULES as modules",
    "serve": "from zmesh.serve._server.replica import Replica; modules = Replica.__preload__",
    "tune": "modules = ['zmesh.tune', 'zmesh.tune._execution.slots']",
    "train": "from zmesh.train.torch import TorchTrainer; modules = TorchTrainer._modules",
    "xgboost": "from zmesh.train.xgboost import XGBoostTrainer; modules = XGBoostTrainer._modules",
    "lightgbm": "from zmesh.train.lightgbm import LightGBMTrainer; modules = LightGBMTrainer._modules",
    "pandas": "modules = ['pandas']",
    "rl": "modules = ['zmesh.rl', 'torch']",
    "sklearn": "modules = ['sklearn.ensemble']",
    "transformers": "modules = ['transformers']",
}


def run(program, **options):
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, **options)


def preload(modules, config=None, **options):
    order = {"config": config or {}, "cpus": 1, "modules": modules}
    done = run(
        f"from zmesh._runtime.program.preload import preload_modules; print(preload_modules({order}))", **options
    )
    return done.stdout.strip(), done.stderr


@pytest.mark.parametrize("name", ["data", *(pytest.param(name, marks=pytest.mark.slow) for name in [*LIBRARIES][1:])])
def test_a_library_can_be_imported_once_for_all_workers(name):
    modules = run(f"{LIBRARIES[name]}; print(*modules)", check=True).stdout.split()
    assert all(importlib.util.find_spec(name.partition(".")[0]) for name in modules)  # a missing one would be ignored
    assert preload(modules) == ("True", "")


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("file = open(__file__)", "the import opens or closes"),
        ("import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()", "starts a thread"),
    ],
)
def test_the_log_says_why_an_import_is_not_shared(tmp_path, code, reason):
    (tmp_path / "unusual.py").write_text(code)
    result, log = preload(["unusual"], cwd=tmp_path)
    assert (result, reason in log, "each worker imports unusual itself" in log) == ("False", True, True)


def test_the_log_names_a_variable_that_prevents_sharing():
    result, log = preload(["json"], {"env_vars": {"TZ": "UTC"}})
    assert (result, log) == ("False", "each worker imports json itself, because the program sets TZ for its workers\n")


def test_the_log_names_a_package_that_draws_an_id(tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "unusual.py").write_text("import uuid; ID = uuid.uuid4()")
    result, log = preload(["unusual"], cwd=packages)
    assert (result, "because unusual draws a random ID on import" in log) == ("False", True)
