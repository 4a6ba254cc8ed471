"""Runs the array, bag and dataframe tests that ship in dask's wheel, with zmesh as the scheduler.

    python -m tests.upstream.dask_suite [--minutes N] [--output DIR] [module ...]

Tests that fail are run again with dask's process scheduler. Many assume that tasks share the memory of the caller, so
only a failure that this scheduler does not share is zmesh's; the exit status is 1 if there is one. DIR gets the outcome
of each test as it ends, and a second run with the same DIR resumes. The order is random but fixed, with one case of
each test function before any second case, so that a run with a time limit is a broad sample.

The module is also the pytest plugin of those runs.
"""

import argparse
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import dask
import pytest

SUITES = ["bag", "array", "dataframe"]
TEST_TIMEOUT_S = 120
PLUGIN = "tests.upstream.dask_suite"


def pytest_addoption(parser):
    parser.addoption("--scheduler", choices=["zmesh", "processes"])
    parser.addoption("--outcomes", type=Path)
    parser.addoption("--deadline", type=float)


def read_outcomes(path):
    """Return {test ID: [outcome, message]}."""
    return dict(map(json.loads, path.read_text().splitlines())) if path.exists() else {}


def broadest_first(items):
    cases, ranks = Counter(), {}
    for item in random.Random(0).sample(items, len(items)):
        function = item.nodeid.partition("[")[0]
        cases[function] += 1
        ranks[item] = cases[function]
    return sorted(ranks, key=ranks.get)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    path = config.getoption("outcomes")
    print(f"\n{len(items)} tests collected")
    if config.getoption("scheduler") == "zmesh":
        wanted = broadest_first(items)
    else:
        ours = read_outcomes(path.with_stem("zmesh"))
        wanted = [item for item in items if ours.get(item.nodeid, [""])[0] == "failed"]
    done = read_outcomes(path)
    items[:] = [item for item in wanted if item.nodeid not in done]


@pytest.fixture(scope="session", autouse=True)
def scheduler(request):
    """Use the scheduler by default, and where dask's `assert_eq` would use the synchronous one."""
    import dask.array.utils
    import dask.bag.utils
    import dask.dataframe.utils

    import zmesh
    from zmesh.util.dask import get

    chosen = get if request.config.getoption("scheduler") == "zmesh" else "processes"
    for function in (dask.array.utils.assert_eq, dask.bag.utils.assert_eq, dask.dataframe.utils.assert_eq):
        function.__defaults__ = tuple(chosen if value == "sync" else value for value in function.__defaults__)
    with zmesh.init("local", num_cpus=2), dask.config.set(scheduler=chosen, num_workers=2):
        yield


@pytest.fixture(autouse=True)
def time_limit():
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"no result in {TEST_TIMEOUT_S} s"))
    signal.alarm(TEST_TIMEOUT_S)
    yield
    signal.alarm(0)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.when == "call" or not report.passed:
        message = call.excinfo.exconly()[:300] if call.excinfo else ""
        with item.config.getoption("outcomes").open("a") as file:
            print(json.dumps([item.nodeid, [report.outcome, message]]), file=file)
    if time.time() > item.config.getoption("deadline"):
        item.session.shouldfail = "the time is up"
    return report


def run(scheduler, modules, output, minutes):
    root = Path(dask.__file__).parent
    outcomes = output / f"{scheduler}.jsonl"
    command = [sys.executable, "-m", "pytest", "-p", PLUGIN, "-p", "no:cacheprovider", "-q", "--tb=no", "-rE"]
    command += ["--disable-warnings", "--continue-on-collection-errors", "-c", os.devnull, f"--rootdir={root}"]
    command += ["-m", "not network and not gpu", f"--scheduler={scheduler}", f"--outcomes={outcomes}"]
    command += [f"--deadline={time.time() + 60 * minutes}", *(str(root / module) for module in modules)]
    status = subprocess.run(command, cwd=output, env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])})
    if status.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
        sys.exit(f"pytest ended with status {status.returncode}")
    return read_outcomes(outcomes)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("modules", nargs="*", default=SUITES, help="paths inside the dask package")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, metavar="N", help="start no test with zmesh after this time"
    )
    parser.add_argument("--output", type=Path, metavar="DIR")
    options = parser.parse_args()
    output = (options.output or Path(tempfile.mkdtemp())).resolve()
    output.mkdir(parents=True, exist_ok=True)
    ours = run("zmesh", options.modules, output, options.minutes)
    failed = [test for test, (outcome, _) in ours.items() if outcome == "failed"]
    modules = sorted({test.partition("::")[0] for test in failed})
    theirs = run("processes", modules, output, math.inf) if failed else {}
    only_ours = [test for test in failed if theirs.get(test, [""])[0] != "failed"]
    print(dict(Counter(outcome for outcome, _ in ours.values())), f"in {output}")
    print(f"{len(only_ours)} of {len(failed)} failures are not shared by dask's process scheduler")
    for test in only_ours:
        print(test, ours[test][1])
    return 1 if only_ours else 0


if __name__ == "__main__":
    sys.exit(main())
