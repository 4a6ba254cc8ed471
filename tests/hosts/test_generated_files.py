"""Generated programs use files in the driver and in tasks, twice in a row. One plain process is the oracle.

The outcome must equal the oracle's. Only where two machines share a file may it differ, and then the driver's version
is intact and a warning names the file.

ZMESH_SEEDS sets the number of programs. With ZMESH_RELEASE=COMMIT they run on that release instead.
"""

import contextlib
import json
import os
import pathlib
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.test_files import Project
from tests.releases.history import extract_release

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PROGRAM = pathlib.Path(__file__).with_name("file_program.py")
NAMES = ["alpha.txt", "beta.db", "results/gamma.csv", "results/delta.db", "scratch/epsilon.txt", "scratch/zeta.txt"]


@pytest.fixture(scope="module")
def mesh():
    with Cluster(3) as cluster:
        hosts, env = cluster.hosts, {}
        if commit := os.environ.get("ZMESH_RELEASE"):
            env["PYTHONPATH"] = str(extract_release(commit, pathlib.Path(hosts.config_home, "release")))
        for host in 1, 2:
            options = ["--host", hosts.address(host), "--num-cpus", "1", "--resources", f'{{"h{host}": 1}}']
            options += ["--join", hosts.address(1)] * (host - 1)
            hosts.run(host, [ZMESH, "up", *options], env=env, cwd="/").check_returncode()
        yield cluster, env | {"ZMESH_NODE": f"{hosts.address(1)}:27700"}


def generate(rng):
    """Return steps as (host or 0 for the driver, whether the function is new, action, name)."""
    is_shared = rng.random() < 0.6
    owners = {
        name: rng.choice([(0, 1), (0, 1), (1, 2), (0, 1, 2)] if is_shared else [(0,), (1,), (2,)]) for name in NAMES
    }
    names, steps = rng.sample(NAMES, rng.randint(2, 4)), []
    for name in rng.choices(names, k=rng.randint(4, 12)):
        actions = (
            ["insert", "hold", "select"]
            if name.endswith(".db")
            else ["create"] * 2 + ["append", "echo", "rename", "delete"]
        )
        steps.append((rng.choice(owners[name]), rng.random() < 0.25, rng.choice(actions), name))
    if rng.random() < 0.5:
        steps.insert(0, (0, False, "mkdir", "scratch/"))
    if rng.random() < 0.5:
        steps.insert(rng.randint(0, len(steps)) if is_shared else len(steps), (0, False, "clean", "scratch/"))
    return steps, is_shared


def contents(directory):
    """Return the lines or rows of each visible file."""
    found = {}
    with tempfile.TemporaryDirectory() as top:  # opening a database changes its files
        copy = shutil.copytree(directory, pathlib.Path(top, "copy"), ignore=shutil.ignore_patterns(".*", "*.py"))
        for path in list(copy.rglob("*")):
            name = str(path.relative_to(copy))
            if path.suffix == ".db":
                with contextlib.closing(sqlite3.connect(path)) as db:
                    assert db.execute("pragma integrity_check").fetchall() == [("ok",)], f"{name} is corrupt"
                    has_table = db.execute("select * from sqlite_master").fetchall()
                    found[name] = [row for (row,) in db.execute("select * from rows")] if has_table else []
            elif path.suffix in (".txt", ".csv"):
                found[name] = path.read_text().split()
    return found


def stem(name):
    return re.match("[a-z]*", os.path.basename(name))[0]


@pytest.mark.expects_warnings(
    *(
        f"files.{name}"
        for name in (
            "conflict",
            "several_versions",
            "not_deleted",
            "not_sent",
            "read_too_early",
            "edited",
            "deleted_only_here",
            "equal_updates",
        )
    )
)
@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "45"))))
def test_the_outcome_is_that_of_one_host_or_the_conflict_is_named(mesh, tmp_path, seed):
    cluster, env = mesh
    plan, is_shared = generate(random.Random(seed))
    project = Project(cluster, {".gitignore": "results/", "main.py": PROGRAM.read_text(), "alpha.txt": "user\n"})
    for run in 1, 2:
        steps = [(*step, f"{'task' if step[0] else 'user'}-{run}-{index}") for index, step in enumerate(plan)]
        print(*steps, sep="\n")
        command, oracle = [sys.executable, "main.py", json.dumps(steps)], tmp_path / str(run)
        before = contents(shutil.copytree(project.here, oracle))
        subprocess.run([*command, "--plain"], cwd=oracle, check=True, timeout=120)
        done = cluster.hosts.run(0, command, env=env, cwd=project.path)
        print(done.stderr)
        assert done.returncode == 0
        expected, actual = contents(oracle), contents(project.here)
        for name in sorted(expected.keys() | actual.keys()):
            if expected.get(name) == actual.get(name):
                continue
            own = [step for step in steps if stem(step[3]) == stem(name) or (step[2] == "clean" and "scratch" in name)]
            if ".host-" in name:
                assert {1, 2} <= {step[0] for step in own}, f"{name} doubles a result"
            else:
                assert name in expected or own[-1][2] != "clean", f"{name} is revived"
                kept = {line for other, lines in actual.items() if stem(other) == stem(name) for line in lines}
                of_user = {line for line in expected.get(name, ()) if "user" in line or line in before.get(name, ())}
                if not any(step[2] == "rename" for step in own):  # otherwise the program may overwrite them itself
                    assert of_user <= kept, f"{name} has lost the user's data"
            assert is_shared, f"{name} differs, although only one machine uses it"
            assert stem(name) in done.stderr, f"{name} differs silently"
        if not (is_shared or "ZMESH_RELEASE" in os.environ):
            assert "[zmesh.files." not in done.stderr
