"""Programs that open no data file, beside the last release: `python -m perf.benchmarks.start_and_exit`. Needs root.

Each version has its own laptop and two hosts that share no disk, and the versions take turns. A program is timed with
its start and exit.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from pathlib import Path

from perf.support import delay_line
from perf.support.table import OURS, format_number, markdown, rotated
from tests.hosts.share.machines import FULL, Machines
from tests.releases.history import LAST_RELEASE, LAST_VERSION, ROOT, extract_release

PAUSE_S = 1.0  # for the processes of a program to end
PACKAGE = "mkdir lib; for n in {1..100}; do echo X = $n >lib/m$n.py; echo from . import m$n >>lib/__init__.py; done"
PROGRAMS = {
    "One task": "import zmesh\nzmesh.get(zmesh.remote(lambda: 1).remote())",
    "A pool of four": "from zmesh.util.multiprocessing import Pool\nwith Pool(4) as pool: pool.map(abs, range(99))",
    "Four tasks with 100 modules": "import lib, zmesh\nf = zmesh.remote(scheduling_strategy='SPREAD')(lambda: lib.m1.X)"
    "\nzmesh.get([f.remote() for _ in range(4)])",
}


class Version:
    """The machines of one version. `source` is its directory, or None for this checkout."""

    def __init__(self, stack: contextlib.ExitStack, source: Path | None, round_trip_ms: int) -> None:
        self._lab = lab = stack.enter_context(Machines(FULL, FULL, start=False))
        self._variables = {"PYTHONPATH": str(source)} if source else {}
        for host in 1, 2:
            lab.up(host, **self._variables)
        if round_trip_ms:
            stack.enter_context(delay_line.before(lab, 0, round_trip_ms / 2000))
        self._project = lab.project()
        lab.check(0, PACKAGE, self._project)

    def seconds(self, program: str) -> float:
        """Run a program."""
        self._lab.path(0, f"{self._project}/main.py").write_text(program)
        time.sleep(PAUSE_S)
        began_s = time.monotonic()
        self._lab.check(0, "python main.py", self._project, **self._variables)
        return time.monotonic() - began_s


def main() -> None:
    """Measure and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--round-trips", type=int, nargs="*", default=[0, 20], metavar="MS")
    given = parser.parse_args()
    rows = [["Seconds", OURS, LAST_VERSION, f"{OURS} / {LAST_VERSION}"]]
    for round_trip_ms in given.round_trips:
        with contextlib.ExitStack() as stack:
            (ROOT / "build").mkdir(exist_ok=True)  # all machines see the checkout
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=ROOT / "build")))
            folder.chmod(0o755)
            sources = {OURS: None, LAST_VERSION: extract_release(LAST_RELEASE, folder)}
            versions = {name: Version(stack, source, round_trip_ms) for name, source in sources.items()}
            for title, program in PROGRAMS.items():
                times: dict[str, list[float]] = {name: [] for name in versions}
                for number in range(given.rounds):
                    for name in rotated(versions, number):
                        times[name].append(versions[name].seconds(program))
                ours, theirs = map(statistics.median, times.values())
                label = f"{title}, {round_trip_ms or 'under 1'} ms"
                rows.append([label, format_number(ours), format_number(theirs), f"{format_number(ours / theirs)}x"])
    print(markdown(rows))


if __name__ == "__main__":
    main()
