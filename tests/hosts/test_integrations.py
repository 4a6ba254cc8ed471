"""dask, joblib, scikit-learn, Pool and Executor give the local result on two hosts, each with its own /tmp."""

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

# `spread` holds each call until calls have started on both hosts, so no test can pass on one host alone.
SPREAD = """
import socket

@zmesh.remote(num_cpus=0)
class Seen:
    hosts = frozenset()
    def add(self, host):
        self.hosts |= {host}
        return len(self.hosts)

actors = []

def spreader():
    name = os.urandom(8).hex()
    actors.append(Seen.options(name=name).remote())
    def spread(value):
        while zmesh.get(zmesh.get_actor(name).add.remote(socket.gethostname())) < 2:
            time.sleep(0.05)
        return value
    return spread
"""


@pytest.fixture(scope="module")
def two():
    with Cluster(2) as cluster:
        cluster.start()
        yield cluster


def run(cluster, code):
    return cluster.ask(0, SPREAD + code, seconds=180)


def test_dask_array_results_match_numpy_across_hosts(two):
    pytest.importorskip("dask")
    code = """
import dask.array as da
from zmesh.util.dask import get
data = np.random.default_rng(0).normal(size=(600, 300))
x = da.from_array(data, chunks=(100, 300)).map_blocks(spreader(), meta=data[:0]).persist(scheduler=get)
results = da.compute(x.T @ x, x.rechunk((600, 50)).cumsum(axis=0), x[x[:, 0] > 0].std(axis=0), scheduler=get)
expected = data.T @ data, data.cumsum(axis=0), data[data[:, 0] > 0].std(axis=0)
print(json.dumps([np.allclose(*pair) for pair in zip(results, expected)]))
"""
    assert run(two, code) == [True] * 3


@pytest.mark.parametrize("method", [None, "tasks"])
def test_dask_bag_groupby_works_across_hosts(two, method):
    pytest.importorskip("dask")
    code = f"""
import dask.bag as db
from zmesh.util.dask import get
spread = spreader()
groups = db.range(300, npartitions=6).map(spread).groupby(lambda n: n % 7, shuffle={method!r})
print(json.dumps(sorted([key, sorted(rows)] for key, rows in groups.compute(scheduler=get))))
"""
    assert run(two, code) == [[key, list(range(key, 300, 7))] for key in range(7)]


@pytest.mark.parametrize("method", [None, "tasks"])
def test_dask_bag_groups_keys_that_depend_on_the_hash_seed_across_hosts(two, method):
    pytest.importorskip("dask")
    code = f"""
import dask.bag as db
from zmesh.util.dask import get
spread = spreader()
key = lambda n: frozenset([str(n % 7), *"abcdef"])
groups = db.range(300, npartitions=6).map(spread).groupby(key, shuffle={method!r})
print(json.dumps(sorted(sorted(rows) for _, rows in groups.compute(scheduler=get))))
"""
    assert run(two, code) == [list(range(key, 300, 7)) for key in range(7)]


@pytest.mark.parametrize("method", [None, "tasks"])
def test_dask_dataframe_shuffles_work_across_hosts(two, method):
    pytest.importorskip("dask")
    code = f"""
import dask, dask.dataframe as dd, pandas as pd
from zmesh.util.dask import get
dask.config.set({{"scheduler": get, "dataframe.shuffle.method": {method!r}}})
table = pd.DataFrame({{"key": [n * 37 % 101 for n in range(600)], "value": range(600)}})
def rows(frame):
    return sorted(map(tuple, frame.values.tolist()))
operations = {{
    "merge": lambda frame: frame.merge(frame, on="key"),
    "set_index": lambda frame: frame.set_index("key").reset_index(),
    "sort_values": lambda frame: frame.sort_values("key"),
    "median": lambda frame: frame.groupby("key").median().reset_index(),
    "drop_duplicates": lambda frame: frame[["key"]].drop_duplicates(),
}}
wrong = []
for name, operation in operations.items():
    frame = dd.from_pandas(table, npartitions=6).map_partitions(spreader(), meta=table[:0])
    if rows(operation(frame).compute()) != rows(operation(table)):
        wrong.append(name)
print(json.dumps(wrong))
"""
    assert run(two, code) == []


JOBLIB = """
import joblib
from zmesh.util.joblib import register
register()
joblib.parallel_config(backend="zmesh", n_jobs=2)
spread = spreader()
"""


def test_joblib_reads_arrays_and_memmaps_across_hosts(two):
    pytest.importorskip("joblib")
    code = """
np.save("/tmp/data.npy", np.arange(100_000))
sums = []
for data in (np.load("/tmp/data.npy"), np.load("/tmp/data.npy", mmap_mode="r")):
    sums.append(joblib.Parallel()(joblib.delayed(lambda x, n: int(spread(x[n::8].sum())))(data, n) for n in range(8)))
print(json.dumps(sums))
"""
    assert run(two, JOBLIB + code) == [[sum(range(first, 100_000, 8)) for first in range(8)]] * 2


def test_joblib_refuses_a_writable_memmap_on_another_host(two):
    pytest.importorskip("joblib")
    code = """
output = np.memmap("/tmp/output", "i8", "w+", shape=8)
try:
    joblib.Parallel()(joblib.delayed(lambda out, n: out.put(n, spread(n)))(output, n) for n in range(8))
except zmesh.exceptions.SerializationError as error:
    print(json.dumps(str(error)))
"""
    assert "cannot share the writable numpy.memmap of /tmp/output" in run(two, JOBLIB + code)


def test_a_scikit_learn_grid_search_across_hosts_matches_a_local_run(two):
    pytest.importorskip("sklearn")
    code = """
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import GridSearchCV
x, y = make_classification(1000, random_state=0)
def search(n_jobs, through):
    forest = RandomForestClassifier(5, random_state=0)
    scoring = lambda model, x, y: through(model.score(x, y))
    grid = GridSearchCV(forest, {"max_depth": [2, 6]}, scoring=scoring, cv=3, n_jobs=n_jobs).fit(x, y)
    return [grid.cv_results_["mean_test_score"].tolist(), grid.predict(x).tolist()]
print(json.dumps([search(2, spread), search(1, float)]))
"""
    on_the_mesh, local = run(two, JOBLIB + code)
    assert on_the_mesh == local


@pytest.mark.parametrize("pool", ["zmesh.Executor", "Pool"])
def test_process_pool_map_returns_arrays_across_hosts(two, pool):
    code = f"""
from zmesh.util.multiprocessing import Pool
spread = spreader()
def scale(number):
    return spread(np.arange(50_000) * number)
with {pool}(2) as pool:
    print(json.dumps([int(array.sum()) for array in pool.map(scale, range(12), chunksize=1)]))
"""
    assert run(two, code) == [number * sum(range(50_000)) for number in range(12)]


def test_fetching_a_thousand_remote_arrays_does_not_exhaust_file_descriptors(two):
    code = f"""
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
@zmesh.remote(scheduling_strategy=NodeAffinitySchedulingStrategy({two.node_id(1)!r}, soft=False))
def make(number):
    return np.full(25_000, number)
refs = [make.remote(number) for number in range(1000)]
zmesh.wait(refs, num_returns=1000, fetch_local=False)
print(json.dumps([int(array.mean()) for array in zmesh.get(refs)]))
"""
    code += f"descriptors = len(os.listdir('/proc/{two.pid(1)}/fd'))\nassert descriptors < 1600, descriptors"
    assert run(two, code) == list(range(1000))
