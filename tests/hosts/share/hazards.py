"""Generated programs that meet a full disk, two disks, renamed directories, mappings, exits and warm caches.

Usage: `python hazards.py HAZARD SEEDS DISKS`, where the directories 0 and 1 in DISKS are small file systems.
"""

import atexit
import contextlib
import ctypes
import fcntl
import itertools
import mmap
import os
import random
import shutil
import socket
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
    same = os.open("array", os.O_RDWR)
    os.close(fd)  # Python's mmap would keep a descriptor, whose closing waits for the pages
    ctypes.memset(address, value, size)
    if unmaps:
        libc.munmap(ctypes.c_void_p(address), length)
    if announce == "append":
        os.write(log, b".")
    elif announce == "extend":
        os.pwrite(same, b"\0", size + (1 << 16))
    elif announce == "rename":
        os.rename("log", "done")
    else:
        os.remove("log")
    while not os.path.exists("seen"):
        time.sleep(0.01)
    if not unmaps:
        libc.munmap(ctypes.c_void_p(address), length)
    os.close(log), os.close(same)


def is_announced(size):
    try:
        return bool(os.path.getsize("log")) or (os.path.exists("array") and os.path.getsize("array") > size)
    except FileNotFoundError:
        return True


def mappings(rng, disks):
    for value in 1, 2, 3:
        Path("log").write_bytes(b""), Path("seen").unlink(missing_ok=True), Path("array").unlink(missing_ok=True)
        ways = rng.random() < 0.5, rng.choice(["append", "extend", "rename", "remove"])
        task = begin(rng, publish, size := rng.choice([5000, 700_000]), value, *ways)
        while not is_announced(size):
            time.sleep(0.001)
        found = Path("array").read_bytes().count(value)
        Path("seen").touch(), zmesh.get(task)
        assert found == size, ways


# Caches. A reader that has just seen everything sees a change as soon as the rule of the guide says so.


def snapshot():
    found = {}
    for path in [*Path("top").rglob("*"), *(Path("top", folder, name) for folder in "de" for name in NAMES)]:
        with contextlib.suppress(FileNotFoundError):
            found[str(path)] = path.stat().st_mode, path.is_file() and (path.stat().st_size, path.read_bytes())
    return found


def change(seed, syncs=False):
    rng = random.Random(seed)
    path, other = (Path("top", rng.choice("de"), name) for name in rng.sample(NAMES, 2))
    how = rng.choice(["wb", "wb", "ab", "r+b", "replace", "remove", "chmod", "swap"][: 4 if syncs else None])
    if how == "swap":
        os.rename("top/d", "top/f"), os.rename("top/e", "top/d"), os.rename("top/f", "top/e")
    elif how in ("remove", "chmod") and path.exists():
        path.unlink() if how == "remove" else path.chmod(path.stat().st_mode ^ 0o040)
    else:
        with open(path, how if "b" in how and path.exists() else "wb", 0) as file:
            file.write(rng.randbytes(rng.choice([10, 10, 10, 70_000])))
            if syncs:
                os.fsync(file.fileno())
        if how == "replace":
            path.replace(other)


@contextlib.contextmanager
def locked():
    with open("lock", "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
        fcntl.flock(file, fcntl.LOCK_UN)


def meet(address):
    """Connect to the program in a way of which zmesh knows nothing, and wait until it hangs up."""
    with socket.create_connection(address) as link:
        link.recv(1)


def read_twice(address, way):
    snapshot(), meet(address)
    time.sleep(1.0 * (way == "time"))
    with locked() if way == "lock" else contextlib.nullcontext():
        return snapshot()


def write_between(address, way, seed):
    meet(address)
    with locked() if way == "lock" else contextlib.nullcontext():
        change(seed, syncs=way == "fsync")
    meet(address)


class Rank:
    def run(self, function, *args):
        return function(*args)


def caches(rng, disks):
    shutil.rmtree("top", ignore_errors=True), os.makedirs("top/d"), os.mkdir("top/e"), Path("lock").touch()
    listener = socket.create_server(("", 0))
    address = os.environ["ADDRESS"], listener.getsockname()[1]
    tasks = [call.options(resources={host: 1}) for host in ("h1", "h2")]
    ranks = [zmesh.remote(Rank).options(resources={host: 1}).remote().run for host in ("h1", "h2")]
    pool = zmesh.Executor(2)

    def by_messages(way, seed, writer, reader):
        zmesh.get(reader.remote(snapshot)), pool.submit(snapshot).result()
        if way == "pool":
            return change(seed) or pool.submit(snapshot).result()
        if way == "program":
            return change(seed) or zmesh.get(reader.remote(snapshot))
        if way == "dependency":
            return zmesh.get(reader.remote(lambda _: snapshot(), writer.remote(change, seed)))
        if way == "child":
            return zmesh.get(writer.remote(lambda: change(seed) or zmesh.get(reader.remote(snapshot))))
        return zmesh.get(reader.remote(lambda: (snapshot(), zmesh.get(writer.remote(change, seed)), snapshot())[2]))

    def by_barrier(way, seed, writer, reader):
        writing = None if way == "time" else writer.remote(write_between, address, way, seed)
        start = writing and listener.accept()[0]
        reading, (barrier, _) = reader.remote(read_twice, address, way), listener.accept()
        end = change(seed) if writing is None else start.close() or listener.accept()[0]
        barrier.close()
        found = zmesh.get(reading)
        if writing is not None:
            end.close(), zmesh.get(writing)
        return found

    ways = ["pool", "program", "dependency", "child", "result", "actor", "actor", "fsync", "lock"] * 4 + ["time"]
    for way in rng.sample(ways, len(ways)):
        index = rng.randrange(2)
        writer = (ranks if way == "actor" else tasks)[index]
        reader = rng.choice([tasks, ranks])[rng.choice([index, 1 - index, 1 - index])]
        reader = ranks[1 - index] if reader is writer and way == "actor" else reader
        run = by_barrier if way in ("actor", "fsync", "lock", "time") else by_messages
        found, expected = run(way, rng.random(), writer, reader), snapshot()
        assert found == expected, (way, [path for path in found | expected if found.get(path) != expected.get(path)])
    pool.shutdown()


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
