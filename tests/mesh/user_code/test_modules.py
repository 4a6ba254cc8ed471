"""Functions and classes of modules behave in workers as in the driver, however the module was loaded."""

import json
import pathlib
import subprocess
import sys
from typing import Any

import pytest

LIBRARY = """
import threading
import zmesh

zmesh.init(num_cpus=1)
lock = threading.Lock()
connection = None
rate = 1


@zmesh.remote
def use():
    global connection
    with lock:
        connection = connection or "there"
        return connection and HANDLERS["lock"] is lock and connection


HANDLERS = {"lock": lock, "use": use}
weights = [1]


@zmesh.remote
class User:
    guard = threading.Lock()
    name = "nobody"

    def use(self):
        with self.guard:
            return use.function(), self.name


@zmesh.remote
def rates():
    return rate, sum(weights)
"""

PLUGIN = """
class Point:
    def __init__(self, x):
        self.x = x


def moved(point):
    return Point(point.x + 1)
"""

SCRIPT = """
import importlib.util, json, os, sys
import library, zmesh

library.User.__wrapped__.name = "ann"
report = {"state": zmesh.get([library.use.remote(), library.User.remote().use.remote()]), "rates": []}
for library.rate in (1, 5, 1):
    library.weights.append(1)
    report["rates"].append(zmesh.get(library.rates.remote()))

spec = importlib.util.spec_from_file_location("plugin", os.path.join("plugins", "plugin.py"))
plugin = sys.modules["plugin"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(plugin)
sys.modules["ray"] = zmesh
report["alias"] = zmesh.get(zmesh.put(zmesh.exceptions.TaskError)) is zmesh.exceptions.TaskError
point = zmesh.get(zmesh.remote(plugin.moved).remote(plugin.Point(1)))
x_from_closure = zmesh.get(zmesh.remote(lambda: plugin.moved(point).x).remote())
report["plugin"] = [type(point) is plugin.Point, point.x, x_from_closure]
print(json.dumps(report))
"""


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Run the script and return its JSON report."""
    folder: pathlib.Path = tmp_path_factory.mktemp("modules")
    (folder / "plugins").mkdir()
    for name, text in {"library": LIBRARY, "plugins/plugin": PLUGIN, "script": SCRIPT}.items():
        (folder / f"{name}.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=folder, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_what_cannot_be_pickled_comes_from_the_workers_import(report: Any) -> None:
    assert report["state"] == ["there", ["there", "ann"]]


def test_tasks_see_module_variables_set_by_the_driver(report: Any) -> None:
    assert report["rates"] == [[1, 2], [5, 3], [1, 4]]


def test_a_module_that_cannot_be_imported_is_pickled_by_value(report: Any) -> None:
    assert report["plugin"] == [True, 2, 3]


def test_an_aliased_module_is_pickled_by_its_real_name(report: Any) -> None:
    """`sys.modules["ray"] = zmesh` runs programs for Ray unchanged."""
    assert report["alias"]
