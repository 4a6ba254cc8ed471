"""What a program can write after a plain `import zmesh`, and what it is told about simple mistakes."""

import pkgutil
import subprocess
import sys
import typing

import pytest

import zmesh
from zmesh import pools
from zmesh.exceptions import ConfigError
from zmesh.serve.handle import DeploymentHandle, DeploymentResponse, DeploymentResponseGenerator


@pytest.mark.parametrize(
    "cls",
    [
        zmesh.ActorClass,
        zmesh.ActorHandle,
        zmesh.actor.ActorMethod,
        zmesh.ObjectRefGenerator,
        DeploymentHandle,
        DeploymentResponse,
        DeploymentResponseGenerator,
    ],
)
def test_handles_and_results_can_be_subscripted(cls):
    assert typing.get_origin(cls[int]) is cls


def test_the_modules_of_util_are_imported_on_first_use():
    code = "import sys, zmesh; zmesh.util; assert 'zmesh.util.queue' not in sys.modules; zmesh.util.queue.Queue"
    subprocess.run([sys.executable, "-c", code], check=True)
    public = {one.name for one in pkgutil.iter_modules(zmesh.util.__path__) if not one.name.startswith("_")}
    assert public <= {*zmesh.util._MODULES, *vars(zmesh.util)}


def test_a_value_of_the_wrong_type_is_named():
    with pytest.raises(ConfigError, match="num_cpus must be a number"):
        zmesh.init(num_cpus="2")
    with pytest.raises(ConfigError, match="port must be"):
        zmesh.dashboard(port="x")
    with pytest.raises(ConfigError, match="max must be an integer; got '2'"):
        pools._checked({"max": "2"})


def test_results_say_that_a_dataframe_needs_pandas(monkeypatch):
    from zmesh._runs.results import table

    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="pip install pandas"):
        table([])
