"""Generated programs that meet a full disk, two disks, renamed directories, mappings and exits.

Usage: `python hazards.py HAZARD SEEDS DISKS`, where the directories 0 and 1 in DISKS are small file systems.
"""

import atexit
import contextlib
import ctypes
import itertools
import mmap
import os
import random
import shutil
import sys
import threading
import time
from pathlib import Path

import zmesh

NAMES = "abc"


@zmesh.remote(num_cpus=0, max_retries=0)
def call(function, *args):
    return function(*args)


def begin(rng, function, *args):
    return call.options(resources={f"h{rng.choice([1, 2])}": 1}).remote(function, *args)


def empty(directory):
    for path in Path(directory).iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


# A full disk. Each step of a program is safe if the earlier ones have succeeded, so some file always has the data.


def copy(source, target, how):
    data = Path(source).read_bytes()
    if how == "closed":
        Path(target).write_bytes(data)
    elif how == "command":
        if os.system(f"{{ head -c 1 {source}; tail -c +2 {source}; }} >{target} 2>/dev/null"):
            raise OSError("the command has failed")
    else:
        file = open(target, "wb" if how == "flushed" else "ab", 4096)  # noqa: SIM115
        file.truncate(0), file.write(data), file.flush()
        return file
    return None


def destroy(source, target, how):
    if how == "replace":
        os.replace(target, source)
    elif how == "remove":
        os.remove(source)
    elif how == "truncate":
        os.truncate(source, 0)
    else:
        with open(source, how) as file:
            file.write(b"overwritten")


def move(source, target, copying, destroying):
    left_open = copy(source, target, copying)
    try:
        destroy(source, target, destroying)
    finally:
        if left_open is not None:
            left_open.close()


def full_disk(rng, disks):
    source, target, ballast = (f"{disks}/0/{name}" for name in NAMES)
    failures = 0
    for _ in range(12):
        empty(f"{disks}/0")
        while shutil.disk_usage(f"{disks}/0").used:  # hosts close files in the background
            time.sleep(0.01)
        Path(source).write_bytes(data := rng.randbytes(rng.choice([100, 5000, 60_000])))
        free = shutil.disk_usage(source).free
        Path(ballast).write_bytes(bytes(free - (room := rng.choice([0, 0, 4096, 100 << 10]))))
        ways = (
            rng.choice(["closed", "command", "flushed", "appended"]),
            rng.choice(["replace", "remove", "truncate", "wb", "r+b"]),
        )
        try:
            zmesh.get(begin(rng, move, source, target, *ways))
            assert room >= len(data), f"{ways} has succeeded without room"
        except OSError:
            assert room < len(data), f"{ways} has failed despite room"
            failures += 1
        assert data in [path.read_bytes() for path in map(Path, (source, target)) if path.exists()], f"{ways} lost data"
    assert failures


# Two disks.


def identities(paths):
    return [os.path.samefile(*pair) for pair in itertools.combinations(paths, 2)]


def two_disks(rng, disks):
    paths = [f"{disks}/{disk}/{name}" for disk in "01" for name in NAMES]
    for _ in range(10):
        names, how = rng.sample(NAMES, 2), rng.choice(["write", "write", "link", "remove"])
        for disk in rng.choice(["01", "01", "0", "1"]):
            path, other = (Path(disks, disk, name) for name in names)
            with contextlib.suppress(OSError):
                path.write_text(disk) if how == "write" else path.hardlink_to(other) if how == "link" else path.unlink()
        existing = [f"{disks}/0", f"{disks}/1", *filter(os.path.exists, paths)]
        assert zmesh.get(begin(rng, identities, existing)) == identities(existing), existing


# Renamed directories. An operation on an open directory may fail, but must not reach another directory.


class Visitor:
    def enter(self, path):
        self.fd = os.open(path, os.O_RDONLY)

    def act(self, how):
        with contextlib.suppress(OSError):
            if how == "read":
                with open(os.open("label", os.O_RDONLY, dir_fd=self.fd)) as file:
                    return file.read()
            elif how == "create":
                os.close(os.open("mark", os.O_WRONLY | os.O_CREAT, dir_fd=self.fd))
            elif how == "mkdir":
                os.mkdir("mark", dir_fd=self.fd)
            else:
                os.remove("data", dir_fd=self.fd)
        return None


def renamed_directories(rng, disks):
    visitor, labels = zmesh.remote(Visitor).options(resources={"h1": 1}).remote(), itertools.count()

    def make(path):
        os.mkdir(path), Path(path, "label").write_text(str(next(labels))), Path(path, "data").touch()

    for _ in range(10):
        shutil.rmtree("top", ignore_errors=True), os.mkdir("top")
        for name in NAMES:
            make(f"top/{name}")
        zmesh.get(visitor.enter.remote("top/a"))
        entered = Path("top/a/label").read_text()
        for _ in range(rng.randrange(3)):
            old, new = (f"top/{name}" for name in rng.sample(NAMES, 2))
            shutil.rmtree(new), os.rename(old, new), make(old)
        assert zmesh.get(visitor.act.remote(rng.choice(["read", "create", "mkdir", "remove"]))) in (None, entered)
        for path in Path("top").iterdir():
            assert (path / "label").read_text() == entered or sorted(os.listdir(path)) == ["data", "label"], path
            assert sorted(zmesh.get(begin(rng, os.listdir, path))) == sorted(os.listdir(path))


# Mappings. Whatever announces a file comes after its contents.


def publish(size, value, unmaps, announce):
    libc = ctypes.CDLL(None)
    libc.mmap.restype, length = ctypes.c_void_p, ctypes.c_size_t(size)
    log = os.open("log", os.O_WRONLY | os.O_APPEND)
    os.ftruncate(fd := os.open("array", os.O_RDWR | os.O_CREAT), size)
    address = libc.mmap(None, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(0))
    os.close(fd)  # Python's mmap would keep a descriptor, whose closing waits for the pages
    ctypes.memset(address, value, size)
    if unmaps:
        libc.munmap(ctypes.c_void_p(address), length)
    if announce == "append":
        os.write(log, b".")
    elif announce == "rename":
        os.rename("log", "done")
    else:
        os.remove("log")
    while not os.path.exists("seen"):
        time.sleep(0.01)
    if not unmaps:
        libc.munmap(ctypes.c_void_p(address), length)
    os.close(log)


def is_announced():
    try:
        return bool(os.path.getsize("log"))
    except FileNotFoundError:
        return True


def mappings(rng, disks):
    for value in 1, 2, 3:
        Path("log").write_bytes(b""), Path("seen").unlink(missing_ok=True), Path("array").unlink(missing_ok=True)
        ways = rng.random() < 0.5, rng.choice(["append", "rename", "remove"])
        task = begin(rng, publish, size := rng.choice([5000, 700_000]), value, *ways)
        while not is_announced():
            time.sleep(0.001)
        found = Path("array").read_bytes().count(value)
        Path("seen").touch(), zmesh.get(task)
        assert found == size, ways


# Exits.


class Saver:
    def prepare(self, how, path, size):
        def save():
            Path(path).write_bytes(random.Random(size).randbytes(size))

        if how == "atexit":
            atexit.register(save)
        elif how == "thread":
            threading.Thread(target=save).start()
        elif how == "buffer":
            sys.unclosed = open(path, "wb", size + 1)  # noqa: SIM115
            sys.unclosed.write(random.Random(size).randbytes(size))
        else:
            self.save = save

    def __ray_shutdown__(self):
        getattr(self, "save", int)()


def exits(rng, disks):
    size = rng.choice([1_000_000, 1_500_000])
    ways = rng.sample(["atexit", "thread", "buffer", "shutdown"], 3)
    savers = [zmesh.remote(Saver).options(resources={f"h{rng.choice([1, 2])}": 1}).remote() for _ in ways]
    zmesh.get([saver.prepare.remote(how, how, size) for how, saver in zip(ways, savers, strict=True)])
    zmesh.shutdown()
    for how in ways:
        assert Path(how).read_bytes() == random.Random(size).randbytes(size), how
        os.remove(how)


if __name__ == "__main__":
    hazard, seeds, disks = sys.argv[1:]
    for seed in range(int(seeds)):
        print("seed", seed)
        globals()[hazard](random.Random(seed), disks)
