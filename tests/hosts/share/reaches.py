"""Generated uses of the user's unshared files, with the same use on the laptop as the oracle; see test_fence.py.

`main.py SEED COUNT LIMIT` tries COUNT uses. Each must have the local outcome, or fail with a line which, once pasted,
gives it that outcome. On a host with limits it may also fail with the words LIMIT.
"""

import contextlib
import ctypes
import glob
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import zmesh


def shell(script):
    return lambda path: subprocess.run(["sh", "-c", script, "sh", path], capture_output=True, text=True).stdout


def write(path):
    os.makedirs(f"{path}/new", exist_ok=True)
    Path(path, "new/out").write_text("written")


def read_in_c(path):
    fd = ctypes.CDLL(None).open(f"{path}/a.txt".encode(), os.O_RDONLY)
    return os.read(fd, 99) if fd >= 0 else None


def from_inside(path):
    before = os.getcwd()
    try:
        os.chdir(path)
        return sorted(os.listdir())
    finally:
        os.chdir(before)


USES = {
    "read": lambda path: Path(path, "a.txt").read_text(),
    "exists": lambda path: os.path.exists(f"{path}/a.txt"),
    "absent": lambda path: os.path.exists(f"{path}/absent"),
    "size": lambda path: os.path.getsize(f"{path}/sub/b.txt"),
    "is directory": lambda path: os.path.isdir(f"{path}/sub"),
    "glob": lambda path: sorted(map(os.path.basename, glob.glob(f"{path}/*.txt"))),
    "walk": lambda path: sorted(name for _, _, names in os.walk(path) for name in names),
    "write": write,
    "append": shell('echo more >>"$1/a.txt"'),
    "remove": lambda path: Path(path, "a.txt").unlink(missing_ok=True),
    "remove tree": lambda path: shutil.rmtree(f"{path}/sub", ignore_errors=True),
    "read in C": read_in_c,
    "from inside": from_inside,
    "find": shell('find "$1" -type f | wc -l'),
    "cat": shell('cat "$1"/*.txt'),
    "copy": shell('echo x >"$1/copied"'),
    "move": shell('echo x >made; mv made "$1/moved"; rm -f made'),
    "link": shell('ln -s "$1" /tmp/link$$; cat /tmp/link$$/a.txt; rm /tmp/link$$'),
}
# Each place is created after the program has connected if it ends with "late", and never if it ends with "new".
PLACES = ["~/files", "~/files/deep/er", "~/both", "~/late", "~/new", "../beside", "/mnt/data/set", "/mnt/both"]
PLACES += ["/tmp/old", "mkdtemp", "inside"]


def attempt(use, path):
    try:
        return USES[use](os.path.expanduser(path))
    except OSError as error:
        return type(error)


def reset(place):
    path = os.path.abspath(os.path.expanduser(place))
    for entry in Path(path).glob("*"):
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    if not place.endswith("new"):
        os.makedirs(f"{path}/sub")
        Path(path, "a.txt").write_text("a\n"), Path(path, "sub/b.txt").write_text("bb\n")


def contents(place):
    top = Path(place).expanduser()
    return {str(path.relative_to(top)): path.is_file() and path.read_text() for path in top.rglob("*")}


def outcome(place, use, spelling, host):
    """Return the error of the task, or None if it has had the local outcome."""
    is_temporary = place == "mkdtemp"
    place = tempfile.mkdtemp() if is_temporary else place
    path = os.path.abspath(os.path.expanduser(place))
    path = {"as given": place, "absolute": path, "relative": os.path.relpath(path)}[spelling]
    try:
        reset(place)
        remote = zmesh.remote(attempt).options(resources={f"h{host}": 1}, num_cpus=0)
        try:
            found = zmesh.get(remote.remote(use, path)), contents(place)
        except OSError as error:
            return str(error)
        reset(place)
        expected = attempt(use, path), contents(place)
        assert found == expected, (place, use, spelling, host, found, expected)
    finally:
        if is_temporary or (place.endswith(("new", "late")) and sys.argv[1] != "pasted"):
            shutil.rmtree(os.path.expanduser(place), ignore_errors=True)


def explore(seed, count, limit):
    rng, pasted = random.Random(seed), {}
    for number in range(count):
        spelling = rng.choice(["as given", "absolute", "relative"])
        case = PLACES[number % len(PLACES)], rng.choice([*USES]), spelling, rng.choice([1, 2])
        error = outcome(*case) or ""
        if lines := re.findall(r"^    ((?:mkdir -p|export ZMESH_SHARE=).*)$", error, re.MULTILINE):
            pasted.setdefault("; ".join(dict.fromkeys(lines)), []).append(case)
        else:
            assert not error or (limit and limit in error), (case, error)
    assert pasted, "nothing has met the fence"
    for line, cases in pasted.items():
        for place in "~/new", "~/late":
            shutil.rmtree(os.path.expanduser(place), ignore_errors=True)
        subprocess.run(["sh", "-ec", f'{line}; python main.py pasted "$0" "$1"', repr(cases), limit], check=True)
    for place in "~/new", "~/late":
        shutil.rmtree(os.path.expanduser(place), ignore_errors=True)


if __name__ == "__main__":
    for place in PLACES:
        with contextlib.suppress(FileExistsError):
            if not place.endswith(("new", "late", "mkdtemp")):
                reset(place)
    zmesh.init()
    if sys.argv[1] == "pasted":
        for case in eval(sys.argv[2]):
            error = outcome(*case)
            assert error is None or (sys.argv[3] and sys.argv[3] in error), (case, error)
    else:
        explore(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
