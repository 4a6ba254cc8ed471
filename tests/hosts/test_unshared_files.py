"""The libraries give the results of one host, or say what differs, when the program's host shares no files."""

import json
import subprocess
import sys

import pytest

from tests.hosts.cluster import PREAMBLE, Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

# `own` is a directory that only the program's host has, and `shared` one that both have.
SETUP = """
import pathlib, tempfile
own = pathlib.Path(tempfile.mkdtemp())
shared = pathlib.Path(tempfile.mkdtemp(dir=os.environ["XDG_CONFIG_HOME"]))

@zmesh.remote
def write_there(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)

def error_of(function):
    try:
        function()
    except Exception as error:
        return str(error)
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2, cpus=2) as cluster:
        cluster.up(1)
        yield cluster


@pytest.fixture(scope="module", params=["member", "client"])
def run(request, cluster):
    """Run a program on a host without CPUs, and return the JSON that it prints last and its standard error."""
    variables = {"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"}
    if request.param == "member":
        cluster.up(0, 1, "--num-cpus", "0")
        variables = {}

    def run(code, *, in_process=False):
        command = [sys.executable, "-c", PREAMBLE + SETUP + code]
        unfenced = {"ZMESH_PER_HOST": "/"} if "write_there" in code else {}  # or the host's own files are hidden
        on_mesh = {"ZMESH_DATA_ON_MESH": "0" if in_process else "1"}  # small files stand for large ones
        options = {"env": variables | unfenced | on_mesh, "cwd": cluster.hosts.home(0), "stdin": subprocess.DEVNULL}
        done = cluster.hosts.run(0, command, timeout=200, **options)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1]), done.stderr

    return run


def test_datasets_are_written_to_and_read_from_the_programs_host(run):
    found, _ = run("""
from zmesh import data
from zmesh.data.datasource import FileBasedDatasource

class Lines(FileBasedDatasource):
    def _read_stream(self, f, path):
        yield {"id": [int(line.split(b",")[0]) for line in f.read().splitlines()[1:]]}

rows = data.range(60_000, override_num_blocks=5).map_batches(lambda batch: batch | {"odd": batch["id"] % 2})
found = {}
for top in own, shared:
    rows.write_parquet(top / "parquet")
    rows.write_parquet(top / "hive", partition_cols=["odd"])
    rows.write_csv(top / "csv", mode="overwrite")
    rows.write_json(top / "json")
    read = {name: getattr(data, f"read_{name}")(top / name) for name in ("parquet", "csv", "json")}
    read |= {"hive": data.read_parquet(top / "hive"), "custom": data.read_datasource(Lines(top / "csv"))}
    found[str(top)] = [dataset.map_batches(lambda batch: batch).sum("id") for dataset in read.values()]
    found[str(top)] += [data.read_text(top / "json", file_extensions=["json"]).count()]
    found[str(top)] += [len(data.read_binary_files(top / "csv").take_all())]
    found[str(top)] += [path.name for path in top.rglob(".*")]
print(json.dumps(list(found.values())))
""")
    assert found == [[sum(range(60_000))] * 5 + [60_000, 5]] * 2


def test_a_dataset_reads_no_other_file_of_the_same_name_and_skips_none(run):
    found, _ = run("""
from zmesh.data._engine.formats import sent_files

def read(name):
    return [row["text"] for row in zmesh.data.read_text(own / name, on_error="skip").take_all()]

for name, there in {"same-size": "old", "other-size": "older", "copied": "new", "missing": None}.items():
    (own / name).write_text("new")
    if there:
        zmesh.get(write_there.remote(own / name, there))
small = [read(name) for name in ("same-size", "other-size", "copied", "missing")]
sent_files.SENT_BYTES_MAX = 2
large = [read("copied"), error_of(lambda: read("other-size")), error_of(lambda: read("missing"))]
os.utime(own / "same-size", (time.time() + 60,) * 2)
large.append(error_of(lambda: read("same-size")))
zmesh.data.range(1).write_parquet(own)
assert len([*own.glob("*.parquet")]) == 1
print(json.dumps([small, large]))
""")
    small, (copied, other_size, missing, older) = found
    assert small == [["new"]] * 4
    assert copied == ["new"]
    assert "is older on the host host-1" in older
    assert "has another size on the host host-1" in other_size
    assert "is missing on the host host-1" in missing


def test_a_small_plan_uses_the_programs_files_in_place(run):
    code = """
from zmesh.data._engine.formats import sent_files

(own / "here.csv").write_text("n\\n1\\n")
zmesh.get(write_there.remote(own / "here.csv", "n\\n2\\n"))
sent_files.capture_source = None
rows = zmesh.data.read_csv(own / "here.csv")
rows.write_parquet(own / "small")
print(json.dumps([zmesh.data.read_parquet(own / "small").sum("n"), len(os.listdir(own / "small")), rows.stats()[-15:]]))
"""
    assert run(code, in_process=True)[0] == [1, 1, "calling process"]


def test_a_dataset_that_runs_on_another_host_reads_the_programs_files(run):
    found, _ = run("""
from zmesh.data._engine.formats import sent_files

sent_files.MTIME_RESOLUTION_S = 0
total = zmesh.remote(num_cpus=0.1)(lambda dataset: dataset.sum("id"))
found = []
for name in "csv", "json", "parquet":
    getattr(zmesh.data.range(100), f"write_{name}")(own / name)
    zmesh.get(write_there.remote(own / "other", ""))
    for path in (own / name).iterdir():
        zmesh.get(write_there.remote(path, "id\\n1\\n"))
    dataset = getattr(zmesh.data, f"read_{name}")(own / name)
    (split,) = dataset.streaming_split(1)
    found += [zmesh.get(total.remote(dataset)), sum(row["id"] for row in split.iter_rows())]

@zmesh.remote(num_cpus=0.1)
class Holder:
    def __init__(self, dataset):
        self.dataset = dataset
    def total(self):
        return self.dataset.sum("id")

for top in own, shared:
    (top / "a.csv").write_text("id\\n1\\n")
    dataset = zmesh.data.read_csv(top / "a.csv")
    holder = Holder.remote(dataset)
    found += [zmesh.get(holder.total.remote())]
    (top / "a.csv").write_text("id\\n2\\n30\\n")
    found += [zmesh.get(total.remote(dataset))]
found += [zmesh.get(holder.total.remote())]
count = len(sent_files._stored)
print(json.dumps([*found, dataset.sum("id"), len(sent_files._stored) - count]))
""")
    assert found == [4950] * 6 + [1, 32, 1, 32, 32, 32, 0]


def test_trials_run_where_the_experiment_directory_cannot_be_created(run):
    found, errors = run("""
from zmesh import tune

def trial(config):
    pathlib.Path("notes.txt").write_text("")
    tune.report({"x": config["x"]}, checkpoint=tune.Checkpoint.from_dict(config))

zmesh.get(write_there.remote(own / "results", "a file is in the way"))
found = []
for top in own, shared:
    run = tune.RunConfig(name="search", storage_path=top / "results")
    results = tune.Tuner(trial, param_space={"x": tune.grid_search([0, 1, 2, 3])}, run_config=run).fit()
    found.append([[result.checkpoint.to_dict()["x"] for result in results], len(list(top.rglob("notes.txt")))])
print(json.dumps(found))
""")
    assert found == [[[0, 1, 2, 3], 4]] * 2
    assert "notes.txt" not in errors


def test_an_old_database_does_not_make_the_experiment_directory_pass_for_shared(run):
    found, _ = run("""
from zmesh import tune

zmesh.get(write_there.remote(own / "other", ""))
zmesh.get(write_there.remote(own / "search" / "study.db", ""))
trial = lambda config: {"x": pathlib.Path("notes.txt").write_text("")}
tune.Tuner(trial, run_config=tune.RunConfig(name="search", storage_path=own)).fit()
print(json.dumps(len(list(own.rglob("notes.txt")))))
""")
    assert found == 1


@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_trial_that_kills_its_process_in_a_batch_fails_without_another_attempt(run):
    (failed, attempts), _ = run("""
from zmesh import tune
from zmesh.tune._execution import controller

controller.BATCH_TARGET_S = 1000  # batches grow however busy the machine is

def trial(config):
    if config["x"] == 100:
        with open(shared / "attempts", "a") as file:
            file.write("x")
        os.kill(os.getpid(), signal.SIGKILL)
    return config

space = {"x": tune.grid_search(list(range(400)))}
results = tune.Tuner(trial, param_space=space, tune_config=tune.TuneConfig(reuse_actors=True)).fit()
print(json.dumps([[result.config["x"] for result in results if result.error], (shared / "attempts").read_text()]))
""")
    assert (failed, attempts) == ([100], "x")


def test_a_store_raises_on_a_host_that_does_not_share_it(run):
    (own, error, steps), _ = run("""
from zmesh.util.checkpoint import Store

@zmesh.remote
def save(store):
    return [store.save("state", step) for step in range(2)]

error = error_of(lambda: zmesh.get(save.remote(Store(own / "states"))))
print(json.dumps([str(own), error, zmesh.get(save.remote(Store(shared / "states")))]))
""")
    assert f"{own}/states on the host host-1 is not the directory of that name on host-0" in error
    assert steps == [0, 1]


def test_a_checkpoint_directory_that_a_host_lacks_is_explained(run):
    (errors, value), _ = run("""
from zmesh.tune import Checkpoint

checkpoint = Checkpoint(Checkpoint.from_dict({"x": 1}).to_directory(own))
uses = [Checkpoint.to_dict, Checkpoint.to_directory, Checkpoint.get_metadata]
uses += [lambda checkpoint: checkpoint.as_directory().__enter__()]
call = zmesh.remote(lambda use, checkpoint: use(checkpoint))
errors = [error_of(lambda: zmesh.get(call.remote(use, checkpoint))) for use in uses]
print(json.dumps([errors, zmesh.get(call.remote(uses[0], checkpoint.shared()))]))
""")
    assert all("does not exist on the host host-1" in error and "checkpoint.shared()" in error for error in errors), (
        errors
    )
    assert value == {"x": 1}


@pytest.mark.parametrize(("host", "remedy"), [("127.0.0.1", "set `host`"), ("0.0.0.0", "use that address")])
@pytest.mark.expects_warnings("serve.local_address")
def test_a_remote_client_is_told_where_serve_listens(run, cluster, host, remedy):
    is_client, errors = run(f"""
from zmesh import serve

serve.start(http_options={{"host": {host!r}, "token": "secret"}})
serve.address(), serve.address()
serve.shutdown()
print(json.dumps("ZMESH_NODE" in os.environ))
""")
    warning = f"works only on the host {cluster.hosts.address(1)}, where Serve runs. To connect from here, {remedy}"
    assert errors.count(warning) == is_client


def test_a_manager_proxy_that_fails_on_another_host_gets_a_note(run):
    found, _ = run("""
import multiprocessing.managers, traceback
from zmesh.util.multiprocessing import Pool

def text_of(function):
    try:
        function()
    except Exception as error:
        return "".join(traceback.format_exception(error))

found = []
for address in None, ("127.0.0.1", 0):
    with multiprocessing.managers.SyncManager(address) as manager:
        queue = manager.Queue()
        there = {"num_cpus": 0.1}  # or a worker may start on the program's own node
        with Pool(1, options=there) as plain:
            found.append(text_of(lambda: plain.map_async(id, [queue])))
            found.append(text_of(lambda: plain.apply_async(lambda: queue.put(1))))
            found.append(text_of(lambda: Pool(1, id, (queue,), options=there)))
            found.append(text_of(lambda: zmesh.get(zmesh.remote(lambda: queue.put(1)).remote())))
print(json.dumps(found))
""")
    for text in found:
        assert "serves only its own host" in text
        assert "zmesh.util.multiprocessing" in text
