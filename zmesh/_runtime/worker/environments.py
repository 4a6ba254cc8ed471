"""Sets up a runtime environment in a worker: its files and packages, then variables, import path and directory.

A worker has one environment as long as it lives, from before it loads the first function, so nothing is ever undone.
The host keeps files and packages in a cache, named by the digest of their contents. Workers of different nodes may use
and fill it at the same time.

    $ZMESH_CACHE_DIR, or $XDG_CACHE_HOME/zmesh, or ~/.cache/zmesh      0700, ours
        files-<digest>/     an unpacked package
        venv-<digest>/      a virtual environment
        <either>.making     locked while it is made, or looked for
        <either>.lock       locked by all workers that use it; its size once it is whole, empty before
"""

import contextlib
import fcntl
import importlib.util
import io
import json
import os
import site
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from time import monotonic, tzset
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._base.urls import redact
from zmesh._options import archives
from zmesh._options import environments as envs
from zmesh._options.requirements import CONSTRAINT
from zmesh._runtime.program import ray_mode
from zmesh._runtime.program.files import ProgramFiles
from zmesh.exceptions import MeshError, RuntimeEnvError

CACHE_BYTES_MAX = 10 << 30  # above this, unused entries are deleted, the longest unused first. Source: Ray's limit
RETRY_AFTER_S = 10.0  # after a failure, further tasks fail with the same error for this time; then it is tried again
LONG_S = 5.0  # a command that takes longer is reported, as tasks wait for it
TAIL_CHARS = 4000  # length of pip's output in the error

_LOCK, _MAKING = ".lock", ".making"


class Cache:
    """A directory of things named after what they are made of. Any process of this user may use it at the same time.

    Args:
        bytes_max: what is not in use is removed while there is more than this.
    """

    def __init__(self, root: str, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._root = root
        self._bytes_max = bytes_max
        self._used: dict[str, int] = {}  # {name: descriptor that holds its lock, as long as this process lives}

    def get(self, name: str, make: Callable[[str], None]) -> str:
        """Return the path of an entry. `make(path)` fills it if it does not exist. It is kept while this process lives.

        Waits while another process makes it. Errors of `make` are raised.

        Raises:
            RuntimeEnvError: the cache cannot be used, e.g. because the disk is full.
        """
        path = os.path.join(self._root, name)
        try:
            if name not in self._used:
                self._open_root()
                self._used[name] = self._use(name, path, make)
        except OSError as error:
            if isinstance(error, MeshError):
                raise
            raise RuntimeEnvError(
                f"the host {socket.gethostname()} cannot write {name} to {self._root}: {error}. Free some space "
                "there, or set ZMESH_CACHE_DIR to another directory before the node starts"
            ) from error
        return path

    def _open_root(self) -> None:
        os.makedirs(self._root, mode=0o700, exist_ok=True)
        found = os.lstat(self._root)
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
            raise RuntimeEnvError(
                f"{self._root} must be a directory that belongs to you and that no other user can write to: run "
                "chmod 700 on it, or set ZMESH_CACHE_DIR to another directory"
            )

    def _lock(self, file: str, how: int) -> int:
        """Return a descriptor that holds a lock. Only a process with an exclusive lock may delete its file."""
        path = os.path.join(self._root, file)
        while True:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                fcntl.flock(fd, how)
                with contextlib.suppress(FileNotFoundError):
                    if os.path.samestat(os.fstat(fd), os.stat(path)):
                        return fd
            except BaseException:
                os.close(fd)
                raise
            os.close(fd)

    def _use(self, name: str, path: str, make: Callable[[str], None]) -> int:
        """Make an entry if it does not exist, and return its lock.

        It is made in its final place, as a virtual environment cannot be moved. It is valid when its lock file contains
        its size. If a process was killed while it made an entry, the next one deletes the rest and starts again.
        """
        # Two locks, as a process that makes an entry must not wait for all those that use it.
        making = self._lock(name + _MAKING, fcntl.LOCK_EX)
        try:
            fd = self._lock(name + _LOCK, fcntl.LOCK_SH)
            whole = os.fstat(fd).st_size > 0
            try:
                if whole:
                    os.utime(fd)
                    return fd
                _delete(path)
                self._make_room()
                make(path)
                os.write(fd, str(max(1, sum(found.st_size for found in _files(path)))).encode())
            except BaseException:  # also a cancellation, which may come anywhere
                if not whole:
                    os.truncate(fd, 0)
                    _delete(path)
                os.close(fd)
                raise
            return fd
        finally:
            os.close(making)

    def _make_room(self) -> None:
        """Delete unused entries, the longest unused first, until the cache is small enough."""
        found = []
        for entry in os.scandir(self._root):
            if entry.name.endswith(_LOCK):
                with contextlib.suppress(OSError, ValueError), open(entry.path) as file:
                    found.append((entry.stat().st_mtime, int(file.read() or 0), entry.name.removesuffix(_LOCK)))
        left = sum(size for _, size, _ in found)
        for _, size, name in sorted(found):
            # What has no size is being made, or its maker was killed.
            if (not size or left > self._bytes_max) and self._remove(name):
                left -= size

    def _remove(self, name: str) -> bool:
        """Delete an entry, unless a process makes or uses it. Return whether it was deleted."""
        with contextlib.ExitStack() as locks:
            for end in (_MAKING, _LOCK):
                try:
                    fd = self._lock(name + end, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except OSError:
                    return False
                locks.callback(os.close, fd)
            os.truncate(fd, 0)  # first of all: if we are killed now, it does not count
            _delete(os.path.join(self._root, name))
            for end in (_LOCK, _MAKING):
                os.unlink(os.path.join(self._root, name + end))
        return True


def _delete(path: str) -> None:
    import shutil  # few workers need it, and each program would wait for it

    shutil.rmtree(path, ignore_errors=True)


def _files(path: str) -> Iterator[os.stat_result]:
    for here, _, names in os.walk(path):
        for name in names:
            yield os.lstat(os.path.join(here, name))


def cache_root() -> str:
    """Return the directory of the cache."""
    named = os.environ.get("ZMESH_CACHE_DIR")
    base = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.path.expanduser("~"), ".cache")
    if not named and base.startswith("~"):  # the user has no home directory
        return f"/var/tmp/zmesh-cache-{os.getuid()}"
    return os.path.abspath(named or os.path.join(base, "zmesh"))


class Environment:
    """The environment of one worker. Main thread only.

    Args:
        fetch: returns the bytes of a package by its ObjectID; waits for them.
    """

    def __init__(self, fetch: Callable[[bytes], bytes]) -> None:
        self._fetch = fetch
        self._cache = Cache(cache_root())
        self.program = ProgramFiles()
        self._entered = ""  # ID of the environment this process has taken on
        self._program = ""  # digest of the program's directory as it was told last
        self._failed: tuple[float, str] = (0.0, "")  # until when, and why
        self._job: dict[str, Any] = {}  # where our program was when it began
        self._place: dict[str, Any] = {}  # where we are
        self._first: list[str] = []  # directories that the environment has put first on the import path
        self.start_error = ""  # why this process could not be started with the variables of its environment
        self.variables: dict[str, str] = {}
        self.here: dict[str, Any] = {}  # as users see it, with the paths of this host

    def join(self, config: dict[str, Any]) -> None:
        """Become a process of a job, as `job_config` told of it."""
        self._job = self._place = config
        self._follow()

    def follow(self, place: dict[str, Any] | None) -> None:
        """Be where the program was when it registered a function: None for where it began."""
        place = place or self._job
        if place != self._place:
            self._place = place
            self._follow()

    def _follow(self) -> None:
        self.program.take_over(self._place)
        _set_variables(self.variables)
        sys.path[:] = list(dict.fromkeys([*self._first, *sys.path]))
        self.return_home()

    def return_home(self) -> None:
        """Work in the directory where tasks begin: the last one may have left it."""
        if "working_dir" in self.here:
            os.chdir(self.here["working_dir"])
        elif self._place:
            self.program.return_home()

    def enter(self, described: dict[str, Any]) -> None:
        """Set up an environment, unless this process has done so. Waits for files, for pip and for other workers.

        Raises:
            RuntimeEnvError: it cannot be set up; the text ends with pip's output.
        """
        if self._entered:
            assert self._entered == described["id"], "a worker serves one environment for life"
            return
        if self.start_error:
            raise RuntimeEnvError(self.start_error)
        until, why = self._failed
        if monotonic() < until:
            raise RuntimeEnvError(why)
        try:
            self._enter(described)
        except RuntimeEnvError as error:
            self._failed = (monotonic() + RETRY_AFTER_S, str(error))
            raise
        self._entered = described["id"]

    def _enter(self, described: dict[str, Any]) -> None:
        """Make all there is to make, and only then change this process."""
        variables = dict(described.get("env_vars", {}))
        packages = [self._unpacked(digest, oid) for digest, oid in envs.packages_of(described)]
        here: dict[str, Any] = {"env_vars": dict(variables)} if variables else {}
        installed: list[str] = []
        if "pip" in described:
            lines, contents = described["pip"]
            venv = self._cache.get(*virtual_environment(lines, contents))
            installed = [site_packages(venv)]
            variables.setdefault("PATH", os.path.join(venv, "bin") + os.pathsep + os.environ.get("PATH", os.defpath))
            here["pip"] = lines
        if "working_dir" in described:
            os.chdir(packages[0])
            here["working_dir"] = packages[0]
        if "py_modules" in described:
            here["py_modules"] = packages["working_dir" in described :]
        _set_variables(variables)
        self._first = extend_path([*packages, *envs.python_path(variables)], installed)
        self.variables, self.here = variables, here
        if "worker_process_setup_hook" in described:
            try:
                envs.load_hook(described["worker_process_setup_hook"])()
            except Exception as error:
                raise RuntimeEnvError(f"runtime_env: worker_process_setup_hook failed: {error!r}") from error

    def enter_program(self, package: Sequence[Any]) -> None:
        """Have the directory of the program here, if this host lacks it; waits for the bytes.

        Args:
            package: (digest, ObjectID, directory); a later one holds what was changed since.
        """
        digest, oid, root = package
        if self._program != digest and self.program.lacks(root):
            try:
                self.program.put_in_place(root, self._unpacked(digest, oid))
            except RuntimeEnvError as error:  # what the task needs may be here all the same
                print(f"zmesh: continuing without the files next to the script: {error}", file=sys.stderr)
        self._program = digest

    def _unpacked(self, digest: str, oid: bytes) -> str:
        def unpack(path: str) -> None:
            data = self._fetch(oid)
            if archives.digest_of(data) != digest:
                raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
            unzip(data, path)

        return self._cache.get(f"files-{digest}", unpack)


def _set_variables(variables: dict[str, str]) -> None:
    os.environ.update(variables)
    tzset()
    if "TMPDIR" in variables and "tempfile" in sys.modules:
        sys.modules["tempfile"].__dict__["tempdir"] = None  # it caches the directory


def unzip(data: bytes, path: str) -> None:
    """Unpack a package into a new directory.

    Its files cannot be written: they lie under the digest of what they were, and others use them.
    """
    import zipfile  # as in _delete

    os.mkdir(path, 0o700)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for info in archive.infolist():
            made = archive.extract(info, path)
            os.chmod(made, info.external_attr >> 16 & 0o777)


def extend_path(directories: list[str], installed: list[str]) -> list[str]:
    """Put directories first on the import path, then those of installed packages, with what their .pth files name.

    Returns them all.
    """
    before = list(sys.path)
    for path in installed:
        site.addsitedir(path)
    added = [path for path in sys.path if path not in before]
    first = [*directories, *added]
    sys.path[:] = [*first, *(path for path in before if path not in first)]
    importlib.invalidate_caches()
    return first


# Packages that pip installs.


def virtual_environment(lines: list[str], contents: str) -> tuple[str, Callable[[str], None]]:
    """Return the name under which requirements are kept, and what installs them.

    What this interpreter can import counts as installed: so it is part of the name.
    """
    stand_in = ["as-ray"] if ray_mode.is_standing_in() else []  # pip then considers Ray installed
    key = json.dumps([lines, contents, sys.version, sys.prefix, sys.base_prefix, *stand_in])
    digest = blake2b(key.encode(), digest_size=16).hexdigest()
    return f"venv-{digest}", lambda path: install(lines, path)


def site_packages(venv: str) -> str:
    """Return where a virtual environment of this Python keeps its packages."""
    return os.path.join(venv, "lib", f"python{sys.version_info[0]}.{sys.version_info[1]}", "site-packages")


def install(lines: list[str], venv: str) -> None:
    """Make a virtual environment that sees the packages of this one, and have pip install requirements into it.

    Both run in the directory of the job, with -P: a file `venv.py` or `pip.py` there is not what is meant, and in a
    directory that others may write it could be any user's.

    Raises:
        RuntimeEnvError: it cannot; the text has the last of what pip wrote.
    """
    has_pip = importlib.util.find_spec("pip") is not None  # else the new one gets its own, which takes seconds
    make = [sys.executable, "-P", "-m", "venv", "--system-site-packages", *(["--without-pip"] if has_pip else []), venv]
    _run(make, "create a virtual environment")
    # "System" is the interpreter's own directory: if that is itself a virtual environment, pip must see it, too.
    seen = [path for path in site.getsitepackages() if os.path.isdir(path)]
    with open(os.path.join(site_packages(venv), "zmesh_seen.pth"), "w", encoding="utf-8") as file:
        file.write("".join(f"{path}\n" for path in seen))
    wanted = os.path.join(venv, "requirements.txt")
    with open(os.path.join(venv, "constraints.txt"), "w", encoding="utf-8") as file:
        file.writelines(f"{line.removeprefix(CONSTRAINT)}\n" for line in lines if line.startswith(CONSTRAINT))
    lines = [line for line in lines if not line.startswith(CONSTRAINT)]
    with open(wanted, "w", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in ("-c constraints.txt", *lines))
    python = os.path.join(venv, "bin", "python")
    pip = [sys.executable, "-P", "-m", "pip", "--python", python] if has_pip else [python, "-P", "-m", "pip"]
    _run(
        [*pip, "install", "--disable-pip-version-check", "--no-input", "-r", wanted],
        redact(f"install {', '.join(lines)}"),
    )


def _run(command: list[str], what: str) -> None:
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        try:
            wrote, _ = process.communicate(timeout=LONG_S)
        except subprocess.TimeoutExpired:
            print(
                f"zmesh worker: tasks wait for their runtime_env, because it takes a while to {what}", file=sys.stderr
            )
            wrote, _ = process.communicate()
    if process.returncode:
        raise RuntimeEnvError(
            f"runtime_env: could not {what}: `{' '.join(command)}` exited with code {process.returncode}. "
            f"Its output:\n{wrote[-TAIL_CHARS:]}"
        )
