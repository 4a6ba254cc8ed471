"""Calls whose results are kept: what counts as the same call, and what happens to results."""

import json
import os
import pathlib
import random
import signal
import subprocess
import sys
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import ConfigError

pytestmark = pytest.mark.slow  # joblib is in the extra `memo`
pytest.importorskip("joblib")

ZMESH = pathlib.Path(sys.executable).with_name("zmesh")
PROGRAM = """
import functools, os, sys, zmesh

def ran(what):
    os.write(os.open("runs", os.O_WRONLY | os.O_CREAT | os.O_APPEND), f"{what}\\n".encode())
"""


def run(folder: pathlib.Path, code: str, *words: str, seed: str = "0") -> str:
    """Run a program in a folder, and return what it prints."""
    (folder / "program.py").write_text(PROGRAM + code)
    done = subprocess.run(
        [sys.executable, "program.py", *words],
        cwd=folder,
        env=os.environ | {"PYTHONHASHSEED": seed},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def runs(folder: pathlib.Path) -> list[str]:
    """Return what ran since the last call of this function."""
    file = folder / "runs"
    found = file.read_text().split() if file.exists() else []
    file.write_text("")
    return sorted(found)


CALLS = """
class Point:
    def __init__(self, x):
        self.x = x

@zmesh.remote(memo=True)
def point(x, tags=frozenset("abc")):
    ran("point")
    return Point(x)

@zmesh.remote(memo=True)
def moved(point, by=1):
    ran("moved")
    return Point(point.x + by)

@zmesh.remote
def plain(x):
    return x

@zmesh.remote(memo=True)
def total(points, data):
    ran("total")
    return sum(one.x for one in zmesh.get(points)) + sum(data)

zmesh.init(memo="kept", num_cpus=1)
points = [moved.remote(point.remote(n), by=n) for n in range(3)]
last = total.remote(points, zmesh.put([1, 2]))
late = moved.remote(plain.remote(Point(40)), 2)
mixed = total.remote([late, *points], data={3, 4, 5})
assert isinstance(zmesh.get(points[1]), Point)
print(zmesh.get([last, mixed]), list(zmesh.map(point, [0, 1]))[1].x)
"""


def test_a_program_that_runs_again_makes_only_what_has_changed(tmp_path: pathlib.Path) -> None:
    first = run(tmp_path, CALLS)
    assert runs(tmp_path) == ["moved"] * 4 + ["point"] * 3 + ["total"] * 2
    assert run(tmp_path, CALLS, seed="1") == first
    assert runs(tmp_path) == []
    assert run(tmp_path, CALLS.replace('    ran("moved")', '\n    ran("moved")  # here')) == first
    assert runs(tmp_path) == []
    run(tmp_path, CALLS.replace("point.x + by", "point.x - by"))
    assert runs(tmp_path) == ["moved"] * 4 + ["total"] * 2


def test_only_what_is_asked_for_is_read_and_what_is_gone_is_made_again(tmp_path: pathlib.Path) -> None:
    """The first step of a chain may be damaged: nobody reads it if the last one is there."""
    chain = """
@zmesh.remote(memo="kept")
def step(before):
    ran("step")
    return before + 1
ref = 0
for _ in range(5):
    ref = step.remote(ref)
print(zmesh.get(ref))
"""
    assert run(tmp_path, chain) == "5\n"
    assert len(runs(tmp_path)) == 5
    files = {file.stat().st_mtime_ns: file for file in tmp_path.glob("kept/*/*/*")}
    first, *_, last = (files[when] for when in sorted(files))
    first.write_bytes(b"")
    assert run(tmp_path, chain) == "5\n"
    assert runs(tmp_path) == []
    last.write_bytes(b"")
    assert run(tmp_path, chain) == "5\n"
    assert len(runs(tmp_path)) == 1


def test_results_behind_a_url_are_found_listed_and_removed(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("fsspec")
    url = f"local://{tmp_path}/kept"  # fsspec's name for plain files: each other storage takes the same way
    program = CALLS.replace('memo="kept"', f"memo={url!r}")
    assert run(tmp_path, program) == run(tmp_path, program)
    assert runs(tmp_path) == ["moved"] * 4 + ["point"] * 3 + ["total"] * 2

    def memo(*words: str) -> str:
        done = subprocess.run([ZMESH, "memo", *words], capture_output=True, text=True, timeout=60, check=True)
        return done.stdout

    rows = json.loads(memo("list", url, "--json"))
    assert {row["function"]: row["results"] for row in rows} == {
        "__main__.moved": 4,
        "__main__.point": 3,
        "__main__.total": 2,
    }
    assert memo("trim", url, "--max", "1G").startswith("removed 0 ")
    assert memo("clear", url).startswith("removed 9 ")
    assert json.loads(memo("list", url, "--json")) == []


def test_an_error_is_not_kept_and_bad_options_are_refused(tmp_path: pathlib.Path) -> None:
    log = tmp_path / "log"

    def fails(x: Any) -> int:
        with log.open("a") as file:
            file.write("x")
        return 1 // (log.stat().st_size - 1)

    with zmesh.testing.mesh():
        flaky = zmesh.remote(memo=tmp_path / "kept")(fails)
        with pytest.raises(ZeroDivisionError):
            zmesh.get(flaky.remote(1))
        assert zmesh.get([flaky.remote(1), flaky.remote(x=1)]) == [1, 1]
        assert zmesh.get(flaky.options(memo_version=2).remote(1)) == 0
        assert log.read_text() == "xxx"
        for options in ({"memo": 3}, {"memo": tmp_path, "num_returns": 2}, {"memo": tmp_path, "memo_version": 1.5}):
            with pytest.raises(ConfigError, match="memo"):
                zmesh.remote(**options)(fails)  # type: ignore[call-overload]
        with pytest.raises(ConfigError, match="cannot write"):
            zmesh.remote(memo=log)(fails).remote(1)


GRAPH = """
@zmesh.remote(memo="kept")
def step(number, *before):
    ran(number)
    return number + sum(before) % 1000

zmesh.init(num_cpus=2)
layer = []
for number in range(1000):
    above = layer[-10:]
    layer.append(step.remote(number, *above[:2]))
print(sum(zmesh.get(layer)))
"""


def test_a_graph_of_1000_steps_that_is_killed_ten_times_runs_each_step_about_once(tmp_path: pathlib.Path) -> None:
    rng = random.Random(7)
    log = tmp_path / "runs"
    log.touch()
    (tmp_path / "program.py").write_text(PROGRAM + GRAPH)
    for _ in range(10):
        until_size = log.stat().st_size + rng.randrange(1, 100)
        program = subprocess.Popen([sys.executable, "program.py"], cwd=tmp_path)
        until(lambda: log.stat().st_size >= until_size or program.poll() is not None)  # noqa: B023  # called at once
        program.send_signal(signal.SIGKILL)
        program.wait()
    total = run(tmp_path, GRAPH)
    steps = runs(tmp_path)
    assert len(set(steps)) == 1000
    assert len(steps) < 1100, "each death costs the steps that ran just then"
    assert run(tmp_path, GRAPH) == total
    assert runs(tmp_path) == []
    print(len(steps), "runs of 1000 steps")


@pytest.mark.parametrize("is_captured", [False, True])
def test_refs_of_different_local_sessions_share_no_result(tmp_path, is_captured):
    code = f"""
import zmesh

@zmesh.remote(memo={str(tmp_path)!r})
def read(*args):
    return {"zmesh.get(ref)" if is_captured else "args[0]"}

for value in 1, 2:
    with zmesh.init(local=True):
        ref = zmesh.put(value)
        print(zmesh.get(read.remote({"" if is_captured else "ref"})))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["1", "2"], done.stderr
