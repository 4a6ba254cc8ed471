"""The ranks of concurrent trials read the program's files, and do not overwrite each other's."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import os, pathlib, subprocess, zmesh
from zmesh import train, tune
from zmesh.util.barrier import Barrier

zmesh.init("local", num_cpus=2)
barrier = Barrier(2)

def loop(config):
    name = config["name"]
    inputs = [path.read_text() for path in pathlib.Path().rglob("*.csv")] + [open("../above.txt").read()]
    os.makedirs("out", exist_ok=True)
    subprocess.run(f"printf {name} > out/weights", shell=True)  # as compiled code writes, without an audit event
    if os.path.exists("best.txt"):
        os.replace("best.txt", "previous.txt")
    for path in "best.txt", "last.txt", f"data/{name}.txt":
        pathlib.Path(path).write_text(name)
    assert len([*pathlib.Path("images").rglob("*.png")]) == 2001
    pathlib.Path(f"fresh-{name}").unlink(missing_ok=True)
    with open(f"fresh-{name}", "a") as fresh:
        fresh.write(name)
    if not os.path.exists("log.txt"):
        pathlib.Path("log.txt").write_text("#")
    with open("log.txt", "a") as log:
        log.write(name)
    barrier.wait()
    metrics = {"inputs": inputs, "best": open("last.txt").read(), "path": os.path.abspath("best.txt")}
    train.report(metrics, train.Checkpoint.from_directory("out"))

space = {"train_loop_config": {"name": tune.grid_search(["a", "b"])}}
config = tune.RunConfig(storage_path="results", verbose=0)
for result in tune.Tuner(train.DataParallelTrainer(loop), param_space=space, run_config=config).fit():
    paths = f"{result.checkpoint.path}/weights", result.metrics["path"]
    print(*result.metrics["inputs"], result.metrics["best"], *(open(path).read() for path in paths))
"""


def test_trials_write_to_the_same_relative_paths_in_two_runs(tmp_path, monkeypatch):
    monkeypatch.delenv("TEST_SEPARATE_HOSTS", raising=False)  # the trials must share a directory
    project = tmp_path / "project"
    (project / "data").mkdir(parents=True)
    (project / "data" / "rows.csv").write_text("rows")
    (tmp_path / "above.txt").write_text("above")
    (project / "images" / "cats").mkdir(parents=True)
    for number in range(2001):
        (project / "images" / "cats" / f"{number}.png").touch()
    for _ in range(2):
        output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=project, text=True)
        assert output.splitlines() == ["rows above a a a", "rows above b b b"]
    files = {path.name: path.read_text() for path in (project / "data").iterdir()}
    assert files == {"rows.csv": "rows", "a.txt": "a", "b.txt": "b"}
    assert sorted((project / "log.txt").read_text()) == list("#aabb")
    assert (project / "fresh-a").read_text() == "a"
    assert not [path for path in project.rglob("*") if path.is_symlink()]


@pytest.mark.parametrize("walk", ["sum(len(files) for _, _, files in os.walk('.'))", "len([*Path().rglob('*.txt')])"])
def test_a_walk_finds_the_files_of_trees_that_are_linked_as_a_whole(tmp_path, walk):
    for name in ".hidden/a.txt", *(f"large/part/{n}.txt" for n in range(2001)):
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).touch()
    script = "import os; from pathlib import Path; from zmesh.train._execution.trial_files import View; "
    script += f"View('{tmp_path}/results/trial').enter(); print({walk})"
    assert int(subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path / "project")) == 2002
