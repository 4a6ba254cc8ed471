"""Datasets run in a mesh with hosts of two releases, whichever release the driver runs."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.releases.history import ROOT, extract_release
from tests.releases.host import CURRENT, SHARE_A_MESH, temporary_host

pytestmark = pytest.mark.slow
pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

PROGRAM = """
import datetime, sys, tempfile, zmesh
from zmesh.data.expressions import col

class Model:
    def __call__(self, batch):
        return batch

zmesh.init(sys.argv[1])
limits = zmesh.data.ExecutionResources(object_store_memory=8000)  # forces partitioning
zmesh.data.DataContext.get_current().execution_options.resource_limits = limits
folder = tempfile.mkdtemp(dir=".")
zmesh.data.range(900).map_batches(Model, concurrency=1).with_column("key", col("id") % 7).write_parquet(folder)
rows = zmesh.data.read_parquet(folder).filter(expr="id >= 0")
assert [row["id"] for row in rows.sort("key").take_all()] == sorted(range(900), key=lambda number: number % 7)
assert rows.join(zmesh.data.range(800), "inner").groupby("key", 2).count().sum("count()") == 800
assert rows.groupby("key").map_groups(dict).count() == 900

def on(node):  # from 0.3.0 on, a driver uses only the hosts of its release
    return {"resources": {{"0.2.0": node, "0.3.0": "old", "0.4.0": "old"}.get(zmesh.__version__, "new"): 0.1}}

varying = zmesh.data.range(6).map(lambda row: {"tags": {"ab"[row["id"] % 2]: 1}}, **on("new"))
assert [row["tags"].get("a") for row in varying.map(dict, **on("old")).take_all()] == [1, None] * 3
zoned = zmesh.data.from_items([{"at": datetime.datetime(2026, 1, 1, 9, tzinfo=datetime.UTC)}])
both = zoned.map_batches(dict, **on("old")).union(zoned.map_batches(dict, **on("new")))
assert [row["at"].hour for row in both.sort("at").take_all()] == [9, 9]
"""


@pytest.fixture
def host():
    with temporary_host() as host:
        yield host


@pytest.mark.parametrize("commit", SHARE_A_MESH)
def test_a_dataset_runs_during_a_rolling_upgrade(host, commit, tmp_path):
    released = extract_release(commit, tmp_path)
    host.up(released, "old", "--resources", '{"old": 1}')
    assert "this dataset needs a host with zmesh" in host.python(CURRENT, "-c", PROGRAM, "old").stderr
    host.up(CURRENT, "new", "--join", "old", "--resources", '{"new": 1}')
    for release, node in (released, "new"), (CURRENT, "old"):  # tasks prefer the driver's node
        process = host.python(release, "-c", PROGRAM, node)
        assert process.returncode == 0, process.stderr


SAVE = """
import cloudpickle, pathlib, pickle
import memo_datasets as cases
cloudpickle.register_pickle_by_value(cases)
cases.write_files()
pickles = [cloudpickle.dumps(value) for source in ("range", "parquet", "csv") for _, value in cases.values(source)]
pathlib.Path("plans").write_bytes(pickle.dumps(pickles))
"""
LOAD = "import pickle; print(len([pickle.loads(plan) for plan in pickle.load(open('plans', 'rb'))]))"


def test_the_previous_release_loads_a_dataset_that_is_passed_to_its_workers(tmp_path):
    """The modules that a plan names must therefore keep their paths."""
    pytest.importorskip("pandas")
    shutil.copy(ROOT / "tests/releases/memo_datasets.py", tmp_path)
    released = extract_release([*SHARE_A_MESH][-1], tmp_path / "release")
    for code, path in (SAVE, ""), (LOAD, str(released)):
        environment = os.environ | {"PYTHONPATH": path}
        done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()
    assert int(done.stdout) > 120
