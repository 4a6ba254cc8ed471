"""Runs generated file operations on three machines, and compares each outcome with that in a local directory."""

import errno
import fcntl
import hashlib
import mmap
import os
import random
import shutil
import stat
import sys
import tempfile
import time

import zmesh

# A name is always a directory or never one: for a second, a host may still take a replaced directory for one.
DIRECTORIES = ["d", "e", "d/d"]
FILES = ["a", "b", "c", "d/a", "d/b", "e/a", "d/d/a"]
SIZES = [0, 1, 100, 4096, 5000, 131072, 131073, 700_000]


def generate(rng):
    file, other, directory = rng.choice(FILES), rng.choice(FILES), rng.choice(DIRECTORIES)
    steps = [
        (rng.choice("rwwtms"), rng.choice(SIZES), rng.choice(SIZES), rng.random()) for _ in range(rng.randrange(4))
    ]
    return rng.choice(
        [
            *[("use", file, mode, steps) for mode in ("wb", "wb", "ab", "xb", "r+b", "r+b", "w+b", "a+b", "rb")],
            *[("read", file)] * 6,
            *[("stat", path) for path in (file, file, directory)],
            *[(name, file, other) for name in ("replace", "link", "symlink")],
            *[(name, directory) for name in ("mkdir", "mkdir", "mkdir", "rmdir", "rmtree", "listdir")],
            *[(name, file) for name in ("unlink", "touch", "hold", "flock")],
            ("replace", directory, rng.choice(DIRECTORIES)),
            ("truncate", file, rng.choice(SIZES)),
            ("chmod", file, rng.choice([0o644, 0o644, 0o755, 0o400, 0o600])),
            ("save", file, other, rng.choice(SIZES)),
            ("walk", "."),
            ("release", "."),
        ]
    )


class Machine:
    def __init__(self):
        self.held = None

    def apply_all(self, top, operations):
        return [self.apply(top, *operation) for operation in operations]

    def apply(self, top, name, path, *arguments):
        path = os.path.join(top, path)
        if name in ("replace", "link", "symlink", "save"):
            arguments = [os.path.join(top, arguments[0]), *arguments[1:]]
        try:
            return getattr(self if hasattr(self, name) else os, name)(path, *arguments)
        except OSError as error:
            # If both paths are wrong, which error comes first depends on the names that the kernel knows.
            return "failed" if name in ("replace", "link", "save") else errno.errorcode[error.errno]

    def use(self, path, mode, steps):
        seen = []
        with open(path, mode, 0) as file:
            for step, offset, size, seed in steps:
                data, _ = random.Random(seed).randbytes(size), file.seek(offset)
                if step == "r" and file.readable():
                    seen.append(hashlib.md5(file.read(size)).hexdigest())
                elif step == "w" and file.writable():
                    file.write(data)
                elif step == "t" and file.writable():
                    file.truncate(size)
                elif step == "m" and mode in ("r+b", "w+b") and file.seek(0, os.SEEK_END) > offset:
                    with mmap.mmap(file.fileno(), 0) as memory:
                        memory[offset : offset + size] = data[: len(memory) - offset]
                elif step == "s":
                    seen.append(os.fstat(file.fileno()).st_size)
        return seen

    def save(self, path, target, size):
        with open(temporary := f"{path}.part", "wb") as file:
            file.write(bytes(size))
        os.chmod(temporary, 0o640), os.replace(temporary, target)

    def read(self, path):
        with open(path, "rb") as file:
            return hashlib.md5(file.read()).hexdigest()

    def stat(self, path):
        status = os.stat(path)
        return status.st_mode, stat.S_ISREG(status.st_mode) and (
            status.st_size,
            status.st_nlink,
            os.access(path, os.W_OK),
        )

    def touch(self, path):
        os.utime(path, ns=(1, 2))
        return os.stat(path).st_mtime_ns

    def listdir(self, path):
        return sorted(os.listdir(path))

    def rmtree(self, path):
        shutil.rmtree(path)

    def walk(self, top):
        paths = [os.path.relpath(f"{folder}/{name}", top) for folder, ds, fs in os.walk(top) for name in ds + fs]
        return {path: (self.apply(top, "stat", path), self.apply(top, "read", path)) for path in paths}

    def hold(self, path):
        self.release(path)
        self.held = open(path, "rb", 0)  # noqa: SIM115
        fcntl.flock(self.held, fcntl.LOCK_SH)
        return self.held.read(9)

    def release(self, path):
        """Taking a lock makes the contents current, whatever has become of the file's name."""
        file, self.held = self.held, None
        if file is None:
            return None
        with file:
            fcntl.flock(file, fcntl.LOCK_SH)
            return hashlib.md5(file.read()).hexdigest()

    def flock(self, path):
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


class PoolWorker(Machine):
    __zmesh_runs_tasks__ = True  # so it waits for its changes only at the end of a call


def compare(seed, machines, local):
    rng, oracles, history = random.Random(seed), [Machine() for _ in machines], []
    os.mkdir(shared := os.path.abspath(str(seed)))
    plan = [(rng.randrange(len(machines)), [generate(rng) for _ in range(rng.choice([1, 1, 8]))]) for _ in range(120)]
    plan += [(index, [(name, ".")]) for name in ("release", "walk") for index in range(len(machines))]
    for index, operations in plan:
        apply = machines[index].apply_all
        outcomes = zmesh.get(apply.remote(shared, operations)) if index else apply(shared, operations)
        for operation, outcome in zip(operations, outcomes, strict=True):
            history.append((index, operation))
            expected = oracles[index].apply(local, *operation)
            assert outcome == expected, "\n".join(map(str, [f"seed {seed}", *history[-12:], outcome, expected]))
        if rng.random() < 0.2:
            time.sleep(0.03)  # files become old enough for their times to be trusted
    shutil.rmtree(shared)


if __name__ == "__main__":
    kinds = [(Machine, "h1"), (PoolWorker, "h1"), (PoolWorker, "h2")]
    actors = [zmesh.remote(kind).options(resources={host: 1}).remote() for kind, host in kinds]
    for seed in range(*map(int, sys.argv[1:])):
        with tempfile.TemporaryDirectory() as directory:
            compare(seed, [Machine(), *actors], directory)
