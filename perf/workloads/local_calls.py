"""Times calls that zmesh may observe. As a script, it times one batch of them for each line of its input."""

import copy
import os
import subprocess
import sys
import time
from collections.abc import Callable

FILES, CALLS, BATCHES = 100, 2000, 15
NESTED = {"rows": [{"id": number, "tags": ["a", "b"]} for number in range(3)]}


def _read(name: str) -> None:
    with open(name) as file:
        file.read()


def _append(name: str) -> None:
    with open(name, "a") as file:
        file.write("x")


CASES: dict[str, tuple[Callable[[str], object], str]] = {  # {title: (call, the pattern of its paths)}
    "Open and read": (_read, "old/{repeated}"),
    "Append": (_append, "log/{repeated}"),
    "Test for an existing file": (os.path.exists, "old/{repeated}"),
    "Test for a missing file": (os.path.exists, "none/{repeated}"),
    "`copy.deepcopy`": (lambda name: copy.deepcopy(NESTED), ""),
    "Open and read, each file once": (_read, "new/{batch}-{number}"),
}


def batch_s(title: str, folder: str, batch: int) -> float:
    """Return the CPU time of one batch."""
    call, pattern = CASES[title]
    names = [f"{folder}/{pattern}".format(repeated=n % FILES, number=n, batch=batch) for n in range(CALLS)]
    began_s = time.thread_time()
    for name in names:
        call(name)
    return time.thread_time() - began_s


def ratios(folder: str) -> dict[str, float]:
    """Create files in a new folder. Return the median CPU time of each case here, relative to plain Python."""
    results = {}
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # virtual CPUs differ in speed; the child inherits this
    with subprocess.Popen([sys.executable, __file__, folder], stdin=-1, stdout=-1, text=True, bufsize=1) as plain:
        assert plain.stdout is not None
        plain.stdout.readline()
        for index, title in enumerate(CASES):
            samples = []
            for batch in range(BATCHES):
                print(index, batch, file=plain.stdin)
                plain_s = float(plain.stdout.readline())
                samples.append(batch_s(title, folder, batch) / plain_s)
            results[title] = sorted(samples)[BATCHES // 2]
    return results


def _serve(folder: str) -> None:
    import shutil

    for part in ("old", "log", "new"):
        os.makedirs(f"{folder}/{part}")
    for number in range(FILES):
        _append(f"{folder}/old/{number}")
    _append(first := f"{folder}/new/first")
    for batch in range(BATCHES):
        for number in range(CALLS):
            os.link(first, f"{folder}/new/{batch}-{number}")
    print(flush=True)
    for line in sys.stdin:
        index, batch = map(int, line.split())
        print(batch_s([*CASES][index], folder, batch), flush=True)
    shutil.rmtree(folder)


if __name__ == "__main__":
    _serve(sys.argv[1])
