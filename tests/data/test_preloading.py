"""A host imports a heavy package once for all workers of a program's datasets and pools."""

import mmap
import platform
import subprocess
import sys

import pytest

from zmesh._runtime.program.preload import HEAVY_MODULES

pytest.importorskip("polars")
pytestmark = pytest.mark.slow

PROGRAM = """
import os, sys
sys.path.append(sys.argv[1])
import zmesh
from library.on_demand import importer

def describe(batch):
    return {"importer": [importer() for _ in "1"], "worker": [os.getpid()], "listed": ["tabnanny" in sys.modules]}

class Base:
    def __call__(self, batch):
        return describe(batch)

class Model(Base):
    pass

zmesh.init(num_cpus=2, preload=["tabnanny"])
source = zmesh.data.range(8, override_num_blocks=8).map_batches(dict).materialize()  # leaves idle workers
rows = [row for work in (Model, Model, describe) for row in source.map_batches(work, concurrency=2).take_all()]
importers, workers = ({row[name] for row in rows} for name in ("importer", "worker"))
print(len(importers), importers.isdisjoint(workers), all(row["listed"] for row in rows))
"""


RETAINING = """
import resource, sys
sys.path.append(sys.argv[1])
import library, zmesh

def model(batch):
    for _ in range(3):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        activations = [bytearray(12 << 20) for _ in library.__name__[:3]]
        del activations
    return {"faults": [resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before]}

zmesh.init(num_cpus=1)
print(zmesh.data.range(1).map_batches(model).sum("faults"))
"""


@pytest.fixture
def packages(tmp_path, monkeypatch):
    monkeypatch.delenv("TEST_SEPARATE_HOSTS", raising=False)  # only this host has the package
    package = tmp_path / "site-packages" / "library"
    package.mkdir(parents=True)
    parts = [f"part{number}" for number in range(HEAVY_MODULES)]
    for part in parts:
        (package / f"{part}.py").touch()
    (package / "__init__.py").write_text(f"from . import {', '.join(parts)}")
    (package / "on_demand.py").write_text("import os\nPID = os.getpid()\ndef importer(): return PID")
    return package.parent


def test_actors_tasks_and_later_executions_share_one_import(packages):
    assert subprocess.check_output([sys.executable, "-c", PROGRAM, packages], text=True) == "1 True True\n"


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have other rules")
def test_a_model_reuses_the_memory_of_its_activations(packages):
    pages = (12 << 20) // mmap.PAGESIZE  # of one of them
    assert int(subprocess.check_output([sys.executable, "-c", RETAINING, packages])) < pages


POOLS = """
import os, sys
sys.path.append(sys.argv[1])
import zmesh
from library.on_demand import importer
from zmesh.util.multiprocessing import Pool

def describe(_):
    return importer(), os.getpid()

zmesh.init(num_cpus=2)
rows = []
for make in (Pool, Pool, zmesh.Executor):
    with make(2) as pool:
        rows += pool.map(describe, range(4))
importers, workers = map(set, zip(*rows))
print(len(importers), importers.isdisjoint(workers))
"""


def test_the_workers_of_pools_share_one_import(packages):
    assert subprocess.check_output([sys.executable, "-c", POOLS, packages], text=True) == "1 True\n"
