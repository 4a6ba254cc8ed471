"""Published packages give their serial results with zmesh's pools, on hosts that share nothing.

Needs root and the packages of requirements.txt: `.ci/run pool-libraries`.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.hosts.cluster import Cluster

pytestmark = pytest.mark.slow

EQUAL = (
    *("adaptive", "dask", "deap_onemax", "deap_regression", "dynesty", "emcee", "lmfit", "mne", "nautilus"),
    *("nevergrad", "pipefunc", "pymoo", "scipy", "xarray"),
)


@pytest.fixture(scope="module")
def run():
    """Run a program in a new directory of a host without a node. Two other hosts run its tasks."""

    def run(name, mode):
        project = Path(cluster.hosts.home(0), f"{name}-{mode}")
        project.mkdir()
        shutil.copy(Path(__file__).with_name("programs.py"), project)
        variables = {"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"}
        command = [sys.executable, "programs.py", name, mode]
        return cluster.hosts.run(0, command, timeout=240, env=variables, cwd=project)

    with Cluster(3) as cluster:
        cluster.up(1)
        cluster.up(2, 1)
        cluster.await_members(1, 2)
        yield run


def result_of(done):
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("name", [*EQUAL, "pipefunc_folder", "xarray_zarr"])
def test_the_result_equals_the_serial_one(run, name):
    serial, mesh = run(name, "serial"), run(name, "mesh")
    assert result_of(mesh) == result_of(serial)
    assert mesh.stderr.count("Warning") <= serial.stderr.count("Warning"), mesh.stderr
    assert "zmesh:" not in mesh.stderr


def test_a_writable_memmap_is_refused(run):
    result_of(run("mne_clusters", "serial"))
    done = run("mne_clusters", "mesh")
    assert done.returncode == 1
    assert "cannot share the writable numpy.memmap" in done.stderr


def test_a_manager_on_another_host_is_explained(run):
    done = run("pipefunc_manager", "mesh")
    assert done.returncode == 1
    assert "serves only its own host" in done.stderr
