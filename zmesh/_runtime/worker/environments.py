"""Sets up a runtime environment in a worker: its files and packages, then variables, import path and directory.

A worker has one environment as long as it lives, from before it loads the first function, so nothing is ever undone.
The host keeps files and packages in a cache, named by the digest of their contents. Workers of different nodes may use
and fill it at the same time.

    $ZMESH_CACHE_DIR, or $XDG_CACHE_HOME/zmesh, or ~/.cache/zmesh      0700, ours
        files-<digest>/     an unpacked package
        venv-<digest>/      a virtual environment
        work-<digest>-<job>/  one program's copy of a package, in which its tasks run and may create files
        <any>.making        locked while it is made, or looked for; lists the files that must exist
        <any>.lock          locked by all workers that use it; its size once it is whole, empty before
        unlocked/           the entries, if the file system has no locks
"""

import contextlib
import errno
import fcntl
import importlib.util
import io
import json
import os
import re
import site
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic, tzset
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._base.urls import redact
from zmesh._options import archives
from zmesh._options import environments as envs
from zmesh._options.requirements import CONSTRAINT
from zmesh._runtime.program import outdated_files, ray_mode
from zmesh._runtime.program.files import ProgramFiles
from zmesh.exceptions import MeshError, RuntimeEnvError

CACHE_BYTES_MAX = 10 << 30  # above this, unused entries are deleted, the longest unused first. Source: Ray's limit
RETRY_AFTER_S = 10.0  # after a failure, further tasks fail with the same error for this time; then it is tried again
LONG_S = 5.0  # a command that takes longer is reported, as tasks wait for it
TAIL_CHARS = 4000  # length of pip's output in the error
WORKING_COPIES_MAX = 32  # above this, unused copies of working directories are deleted, the oldest first

_LOCK, _MAKING, _WORK = ".lock", ".making", "work-"
_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOTSUP)
# Variables that select pip's sources or configuration, or change how common build tools compile a package.
_AFFECTS_PIP = (
    r"(PIP|CMAKE|SKBUILD|MESON|SETUPTOOLS|CARGO|XDG_CONFIG)_\w+|(C|CPP|CXX|F|LD|RUST)FLAGS|CC|CXX|FC"
    r"|HOME|NETRC|PATH|PYTHONPATH|PKG_CONFIG_PATH|CUDA_HOME|TORCH_CUDA_ARCH_LIST"
)


class _NoLocksError(Exception):
    """The file system does not support `flock`."""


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
                try:
                    self._used[name] = self._use(name, path, make)
                except _NoLocksError:
                    return self._get_without_locks(name, make)
        except OSError as error:
            if isinstance(error, MeshError):
                raise
            advice = "Free some space there" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "Correct that"
            raise RuntimeEnvError(
                f"the host {socket.gethostname()} cannot write {name} to {self._root}: {error}. {advice}, "
                "or set ZMESH_CACHE_DIR to another directory before the node starts"
            ) from error
        return path

    def _get_without_locks(self, name: str, make: Callable[[str], None]) -> str:
        """Build an entry under a unique name, and publish it as a symbolic link. The first process to do so wins.

        Nothing is evicted, because there is no way to tell whether an entry is in use.
        """
        link = os.path.join(self._root, "unlocked", name)
        if os.path.islink(link) and not _is_complete(f"{link}/{name}", f"{link}/manifest"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(link)
        if not os.path.islink(link):
            folder = f"{link}.{os.urandom(8).hex()}"
            os.makedirs(folder, 0o700)
            try:
                make(f"{folder}/{name}")
                _write_manifest(f"{folder}/{name}", f"{folder}/manifest")
                with contextlib.suppress(FileExistsError):
                    os.symlink(folder, link)
            finally:
                if os.path.realpath(link) != os.path.realpath(folder):
                    _delete(folder)
        return os.path.join(os.readlink(link), name)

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
            except BaseException as error:
                os.close(fd)
                if isinstance(error, OSError) and error.errno in _NO_LOCKS:
                    raise _NoLocksError from error
                raise
            os.close(fd)

    def _use(self, name: str, path: str, make: Callable[[str], None]) -> int:
        """Make an entry if it does not exist, and return its lock.

        It is made in its final place, as a virtual environment cannot be moved. It is valid when its lock file contains
        its size. If a process was killed while it made an entry, the next one deletes the rest and starts again. The
        same happens if some of its files have been deleted.
        """
        # Two locks, as a process that makes an entry must not wait for all those that use it.
        making = self._lock(name + _MAKING, fcntl.LOCK_EX)
        try:
            fd = self._lock(name + _LOCK, fcntl.LOCK_SH)
            whole = os.fstat(fd).st_size > 0
            try:
                if os.fstat(making).st_size:
                    whole = whole and _is_complete(path, path + _MAKING)
                else:  # zmesh 0.2 writes no manifest; its entries are rebuilt unless its workers use them
                    whole = whole and os.path.isdir(path) and _is_shared(fd)
                if whole:
                    os.utime(fd)
                    return fd
                os.truncate(fd, 0)
                _delete(path)
                self._make_room()
                make(path)
                _write_manifest(path, path + _MAKING)
                sizes = (info.st_size for info in map(os.lstat, _files(path)) if info.st_nlink == 1)
                os.write(fd, str(max(1, sum(sizes))).encode())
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
        old_copies = [name for _, _, name in sorted(found) if name.startswith(_WORK)][:-WORKING_COPIES_MAX]
        for _, size, name in sorted(found):
            # What has no size is being made, or its maker was killed.
            if (not size or left > self._bytes_max or name in old_copies) and self._remove(name):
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


def _files(path: str) -> Iterator[str]:
    for here, _, names in os.walk(path):
        for name in names:
            yield os.path.join(here, name)


def _write_manifest(entry: str, manifest: str) -> None:
    """List the files without which an entry is damaged. Tasks may delete those of their own working copy."""
    files = () if os.path.basename(entry).startswith(_WORK) else _files(entry)
    with open(manifest, "w", encoding="utf-8") as file:
        json.dump([path.removeprefix(entry) for path in files if not path.endswith(".pyc")], file)


def _is_complete(entry: str, manifest: str) -> bool:
    try:
        with open(manifest, encoding="utf-8") as file:
            return os.path.isdir(entry) and all(os.path.lexists(entry + name) for name in json.load(file))
    except (FileNotFoundError, ValueError):
        return False


def _is_shared(fd: int) -> bool:
    """Return whether another process also holds the shared lock of this descriptor."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        fcntl.flock(fd, fcntl.LOCK_SH)
    return False


def _copy_tree(source: str, target: str) -> None:
    """Copy a directory of read-only files, as hard links if possible."""
    import shutil  # as in _delete

    def copy(original: str, path: str) -> None:
        if not os.access(original, os.W_OK):  # root could change the original through a link
            with contextlib.suppress(OSError):
                os.link(original, path)
                return
        shutil.copy2(original, path)

    for folder, _, names in os.walk(source):  # copytree would hide the errno of a full disk
        os.mkdir(target + folder.removeprefix(source), 0o700)
        for path in (os.path.join(folder, name) for name in names):
            copy(path, target + path.removeprefix(source))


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
        self._job_id = b""
        self._job: dict[str, Any] = {}  # where our program was when it began
        self._place: dict[str, Any] = {}  # where we are
        self._first: list[str] = []  # directories that the environment has put first on the import path
        self.start_error = ""  # why this process could not be started with the variables of its environment
        self.variables: dict[str, str] = {}
        self.here: dict[str, Any] = {}  # as users see it, with the paths of this host

    def join(self, config: dict[str, Any], job_id: bytes = b"") -> None:
        """Become a process of a job, as `job_config` told of it."""
        self._job = self._place = config
        self._job_id = job_id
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
        sys.path[:] = ray_mode.stand_in_first(list(dict.fromkeys([*self._first, *sys.path])))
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
        if "working_dir" in described:
            packages[0] = self._working_copy(packages[0])
        here: dict[str, Any] = {"env_vars": dict(variables)} if variables else {}
        if "py_executable" in described:
            here["py_executable"] = described["py_executable"]
            if "working_dir" in described:
                self.launch_directory(*described["working_dir"])  # keeps it in the cache: the interpreter may be in it
        installed: list[str] = []
        if "pip" in described:
            lines, contents = described["pip"]
            venv = self._cache.get(*virtual_environment(lines, contents, variables))
            installed = [site_packages(venv)]
            variables.setdefault("PATH", os.path.join(venv, "bin") + os.pathsep + os.environ.get("PATH", os.defpath))
            here["pip"] = lines
            sys.executable = os.path.join(venv, "bin", "python")  # for the subprocesses of tasks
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

    def enter_program(self, package: Sequence[Any], fingerprint: Sequence[Any] | None) -> None:
        """Have the directory of the program here, if this host lacks it or has other files in it; waits for the bytes.

        Args:
            package: (digest, ObjectID, directory); a later one holds what was changed since.
            fingerprint: of its files. Programs of zmesh 0.2 send none.
        """
        digest, oid, root = package
        if self._program != digest and self.program.lacks(root):
            try:
                self.program.put_in_place(root, self._working_copy(self._unpacked(digest, oid)))
            except RuntimeEnvError as error:  # what the task needs may be here all the same
                print(f"zmesh: continuing without the files next to the script: {error}", file=sys.stderr)
        elif self._program != digest and self.program.elsewhere and fingerprint is not None:
            self._replace_outdated(digest, oid, root, outdated_files.Fingerprint(*fingerprint))
        self._program = digest

    def _replace_outdated(self, digest: str, oid: bytes, root: str, fingerprint: outdated_files.Fingerprint) -> None:
        doubtful = outdated_files.doubtful_files(root, fingerprint)
        if not (doubtful or self.program.uses_copy):
            return
        try:
            package = self._unpacked(digest, oid)
        except RuntimeEnvError:
            if self.program.uses_copy or os.stat(root).st_ino != fingerprint.inode:
                raise
            return  # a shared directory must work without the cache
        differing = outdated_files.differing_files(root, package, doubtful)

        def make(path: str) -> None:
            _copy_tree(package, path)
            outdated_files.link_other_entries(root, path)
            for name in differing[:1]:
                found = f"{os.path.join(root, name)} on {socket.gethostname()} differs from the program's file"
                print(f"zmesh: {found}, so tasks there run in a copy of the program's files, {path}", file=sys.stderr)

        if differing or self.program.uses_copy:  # the copy of an earlier package must not stay in use
            self.program.put_in_place(root, self._cache.get(f"{_WORK}{digest}-{self._job_id.hex()}-linked", make))

    def launch_directory(self, digest: str, oid: bytes) -> str:
        """Return the copy of a package in which a `py_executable` runs. Programs share what it installs there."""
        package = self._unpacked(digest, oid)
        return self._cache.get(f"{_WORK}{digest}-launcher", lambda path: _copy_tree(package, path))

    def _working_copy(self, package: str) -> str:
        """Return this program's copy of an unpacked package, so that other programs do not see what its tasks write."""
        name = f"{_WORK}{os.path.basename(package).removeprefix('files-')}-{self._job_id.hex()}"
        return self._cache.get(name, lambda path: _copy_tree(package, path))

    def _unpacked(self, digest: str, oid: bytes) -> str:
        def unpack(path: str) -> None:
            data = self._fetch(oid)
            if archives.digest_of(data) != digest:
                raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
            unzip(data, path)

        return self._cache.get(f"files-{digest}", unpack)


def _set_variables(variables: dict[str, str]) -> None:
    os.environ.update(ray_mode.keep_stand_in(variables))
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
    sys.path[:] = ray_mode.stand_in_first([*first, *(path for path in before if path not in first)])
    importlib.invalidate_caches()
    return first


# Packages that pip installs.


def virtual_environment(
    lines: list[str], contents: str, variables: Mapping[str, str] = {}
) -> tuple[str, Callable[[str], None]]:
    """Return the name under which requirements are kept, and what installs them.

    What this interpreter can import counts as installed: so it is part of the name. So are those of `variables` that
    are known to affect pip, or that the requirements refer to.
    """
    stand_in = ["as-ray"] if ray_mode.is_standing_in() else []  # pip then considers Ray installed
    settings = sorted(
        (name, value)
        for name, value in variables.items()
        if re.fullmatch(_AFFECTS_PIP, name) or any(f"${{{name}}}" in line for line in lines)
    )
    key = json.dumps([lines, contents, settings, sys.version, sys.prefix, sys.base_prefix, *stand_in])
    digest = blake2b(key.encode(), digest_size=16).hexdigest()
    return f"venv-{digest}", lambda path: install(lines, path, variables)


def site_packages(venv: str) -> str:
    """Return where a virtual environment of this Python keeps its packages."""
    import sysconfig  # as in _delete

    return sysconfig.get_path("purelib", "venv", {"base": venv})


def install(lines: list[str], venv: str, variables: Mapping[str, str] = {}) -> None:
    """Make a virtual environment that sees the packages of this one, and have pip install requirements into it.

    Both run in the directory of the job, with -P: a file `venv.py` or `pip.py` there is not what is meant, and in a
    directory that others may write it could be any user's.

    Raises:
        RuntimeEnvError: it cannot; the text has the last of what pip wrote.
    """
    has_pip = importlib.util.find_spec("pip") is not None  # else the new one gets its own, which takes seconds
    make = [sys.executable, "-P", "-m", "venv", "--system-site-packages", *(["--without-pip"] if has_pip else []), venv]
    os.makedirs(venv, 0o700, exist_ok=True)  # the requirements in it may contain credentials
    _run(make, "create a virtual environment", {})
    # "System" is the interpreter's own directory: if that is itself a virtual environment, pip must see it, too.
    seen = [path for path in site.getsitepackages() if os.path.isdir(path)]
    with open(os.path.join(site_packages(venv), "zmesh_seen.pth"), "w", encoding="utf-8") as file:
        # Unlike a plain path, addsitedir also reads the .pth files there, such as those of editable installations.
        file.writelines(f"import site, sys; {path!a} in sys.path or site.addsitedir({path!a})\n" for path in seen)
    wanted = os.path.join(venv, "requirements.txt")
    with open(os.path.join(venv, "constraints.txt"), "w", encoding="utf-8") as file:
        file.writelines(f"{line.removeprefix(CONSTRAINT)}\n" for line in lines if line.startswith(CONSTRAINT))
    lines = [line for line in lines if not line.startswith(CONSTRAINT)]
    with open(wanted, "w", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in ("-c constraints.txt", *lines))
    python = os.path.join(venv, "bin", "python")
    pip = [sys.executable, "-P", "-m", "pip", "--python", python] if has_pip else [python, "-P", "-m", "pip"]
    destination = ["--no-user", "--target=", "--root=/", f"--prefix={venv}"]  # whatever pip's configuration says
    _run(
        [*pip, "install", "--disable-pip-version-check", "--no-input", *destination, "-r", wanted],
        redact(f"install {', '.join(lines)}"),
        {**variables, "PIP_DRY_RUN": "0"},
    )


def _run(command: list[str], what: str, variables: Mapping[str, str]) -> None:
    with subprocess.Popen(
        command,
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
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
            f"Its output:\n{redact(wrote[-2 * TAIL_CHARS :])[-TAIL_CHARS:]}"
        )
