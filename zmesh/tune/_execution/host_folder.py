"""The directory of a trial on a host that does not see the driver's, and the transfer of its files in both directions.

Such a host has a private directory in its cache. A trial that has run before starts there with its earlier files. What
it changes goes back at each checkpoint, when it ends, and after its process has died. Until then, `zmesh leftovers`
lists it.
"""

import contextlib
import filecmp
import json
import os
import shutil
import stat
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.own_work import own_work
from zmesh._base.plural import some
from zmesh._runs.checkpoints import Checkpoint, is_checkpoint_folder, snapshot_files
from zmesh.exceptions import GetTimeoutError, MeshError, TuneError
from zmesh.remote_function import remote
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

RESCUE_TIMEOUT_S = 300.0
SCANS_MAX = 5  # how often a directory is listed if its files vanish before they are read
MISSING_INPUT = (
    "A trial runs in its own directory, so use an absolute path for an input, or one below $TUNE_ORIG_WORKING_DIR, "
    "which is your program's directory"
)
_SCRATCH = ".work-"  # starts the names that belong to zmesh


class Version(NamedTuple):
    """The part of a file's status that tells whether it has been written. A directory has only its type."""

    mode: int
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0


Versions = dict[str, Version]  # by name in a trial's directory


class Changes(NamedTuple):
    """What has changed in a trial's directory.

    Attributes:
        written: The new and changed files, links and directories, parents first.
        contents: Those of the files.
        targets: Those of the links.
    """

    written: Versions
    contents: Checkpoint
    targets: dict[str, str]
    deleted: list[str]


def host_path(folder: str, marker: stamps.Stamp | None) -> tuple[str, bool]:
    """Return this host's path for a directory of the driver, and whether it is that very directory.

    Args:
        marker: The stamp of a file that the driver has created in or below it, or None if there are no other hosts.
    """
    if marker is None:
        return folder, True
    if not internal.is_in_snapshot(folder) and stamps.is_shared((internal.locate(marker[0]), *marker[1:])):
        return internal.locate(folder), True
    return internal.private_directory(marker[0], os.path.basename(folder)), False


def scan(directory: str) -> Versions:
    """List a trial's directory, without its checkpoints, of which the driver decides."""
    versions: Versions = {}

    def fail(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise error

    for folder, subfolders, files in os.walk(directory, onerror=fail):
        if folder == directory:
            subfolders[:] = [name for name in subfolders if not is_checkpoint_folder(name)]
            files[:] = [name for name in files if not name.startswith(_SCRATCH)]
        for path in (os.path.join(folder, name) for name in (*subfolders, *files)):
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(path)
                if stat.S_ISDIR(status.st_mode):
                    versions[os.path.relpath(path, directory)] = Version(stat.S_IFDIR)
                elif stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                    times_ns = status.st_mtime_ns, status.st_ctime_ns
                    versions[os.path.relpath(path, directory)] = Version(status.st_mode, status.st_size, *times_ns)
    return versions


def changes_since(directory: str, known: Versions) -> Changes | None:
    """Put what has changed in a directory into the object store, and update `known`. None if there are no files."""
    for _ in range(SCANS_MAX - 1):
        with contextlib.suppress(FileNotFoundError):
            return _changes_since(directory, known)
    return _changes_since(directory, known)


def _changes_since(directory: str, known: Versions) -> Changes | None:
    current = scan(directory)
    if not (current or known):
        return None
    written = {name: version for name, version in current.items() if known.get(name) != version}
    files = [name for name, version in written.items() if stat.S_ISREG(version.mode)]
    links = [name for name, version in written.items() if stat.S_ISLNK(version.mode)]
    targets = {name: os.readlink(os.path.join(directory, name)) for name in links}
    for name, target in targets.items():  # the directory has another path elsewhere
        if f"{target}/".startswith(f"{directory}/"):
            targets[name] = os.path.relpath(target, os.path.dirname(os.path.join(directory, name)))
    changes = Changes(written, snapshot_files(directory, files), targets, sorted(known.keys() - current.keys()))
    known.clear()
    known.update(current)
    return changes


def apply(changes: Changes, directory: str, *, sent: Versions | None = None, host: str = "") -> dict[str, str]:
    """Make changes in a directory. No file is replaced until all have arrived.

    Args:
        sent: If others write there too, the versions of which `host` has a copy. They are updated.

    Returns:
        The new names of the files that others have changed too. Theirs stay, and these get the host's name.
    """
    os.makedirs(directory, exist_ok=True)
    current = {} if sent is None else scan(directory)
    contested = {name for name, version in current.items() if sent is not None and sent.get(name) != version}
    renamed = {}
    with tempfile.TemporaryDirectory(prefix=_SCRATCH, dir=os.path.dirname(directory)) as staging:
        changes.contents.to_directory(staging)
        for name in changes.deleted:
            if name not in contested:
                _remove(os.path.join(directory, name), is_recursive=sent is None)
        for name, version in changes.written.items():
            source, path = os.path.join(staging, name), os.path.join(directory, name)
            if stat.S_ISDIR(version.mode):
                if os.path.islink(path) or not os.path.isdir(path):
                    _remove(path, is_recursive=False)
                    os.makedirs(path)
                continue
            if stat.S_ISLNK(version.mode):
                os.makedirs(os.path.dirname(source), exist_ok=True)
                os.symlink(changes.targets[name], source)
            else:
                os.chmod(source, stat.S_IMODE(version.mode) | stat.S_IRUSR)
                os.utime(source, ns=(version.mtime_ns, version.mtime_ns))
            if name in contested:
                if _is_equal(source, path):
                    continue  # a rank here may still have it open
                path = _with_host(path, host)
                renamed[name] = os.path.relpath(path, directory)
            elif os.path.isdir(path):
                _remove(path, is_recursive=True)
            os.makedirs(os.path.dirname(path), exist_ok=True)
            os.replace(source, path)
    if sent is not None:
        copied = changes.written.keys() - renamed.keys()
        sent.update((name, version) for name, version in scan(directory).items() if name in copied)
    return renamed


def _remove(path: str, *, is_recursive: bool) -> None:
    if os.path.islink(path) or os.path.isfile(path):
        os.unlink(path)
    elif is_recursive and os.path.isdir(path):
        shutil.rmtree(path)


def _is_equal(first: str, second: str) -> bool:
    if os.path.islink(first) or os.path.islink(second):
        return os.path.islink(first) and os.path.islink(second) and os.readlink(first) == os.readlink(second)
    return filecmp.cmp(first, second, shallow=False)


def _with_host(path: str, host: str) -> str:
    stem, suffix = os.path.splitext(path)
    while os.path.lexists(path):
        stem = f"{stem}.{host}"
        path = stem + suffix
    return path


def _record_of(directory: str) -> str:
    return os.path.join(os.path.dirname(directory), _SCRATCH + os.path.basename(directory))


def receive(changes: Changes | None, directory: str) -> Versions:
    """Give a trial its earlier files, and return their versions here. Those are also recorded for a rescue."""
    if changes is None:
        return {}
    with open(_record_of(directory), "w", encoding="ascii") as record:  # while it is empty, the trial has not started
        apply(changes, directory)
        versions = {name: version for name, version in scan(directory).items() if name in changes.written}
        json.dump(versions, record)  # without what an earlier attempt has left here, which the driver lacks
    return versions


@own_work
def discard(directories: list[str]) -> None:
    """Delete private directories whose files the driver has."""
    for directory in directories:
        # All at once, or a rescue could take the missing files for deleted ones.
        removed = f"{_record_of(directory)}-{os.urandom(4).hex()}"
        with contextlib.suppress(FileNotFoundError):
            os.rename(directory, removed)
            os.unlink(_record_of(directory))
        shutil.rmtree(removed, ignore_errors=True)


@own_work
def unreturned(directory: str, returned: Versions) -> Changes | None:
    """Return the changes in a private directory since `receive`, apart from those that the driver has."""
    try:
        with open(_record_of(directory), encoding="ascii") as record:
            known = {name: Version(*fields) for name, fields in json.load(record).items()}
    except FileNotFoundError:
        known = {}
    except ValueError:
        return None
    return changes_since(directory, known | returned) if os.path.isdir(directory) else None


@dataclass
class PrivateDirectory:
    """A trial's directory on another host, as the owner of the original sees it.

    Attributes:
        node, host: The ID and name of that host.
        there, here: The paths of the two directories.
        sent: See `apply`.
        returned: The versions there of the files that have come back. A deleted one has a version that matches none.
    """

    node: str
    host: str
    there: str
    here: str
    sent: Versions | None = None
    returned: Versions = field(default_factory=dict)

    def take(self, changes: Changes | None) -> None:
        """Make the host's changes here.

        Raises:
            TuneError: Others have changed one of the files too. All have arrived nevertheless; see `apply`.
        """
        if changes is None:
            return
        renamed = apply(changes, self.here, sent=self.sent, host=self.host)
        self.returned |= dict.fromkeys(changes.deleted, Version(0)) | changes.written
        if renamed:
            raise TuneError(
                f"ranks on several hosts have written different contents to {some([*renamed])} in the trial's "
                f"directory. Those of {self.host} are now {some([*renamed.values()])}. Let only rank 0 write them, or "
                "use a storage_path in a shared directory"
            )

    def rescue(self) -> None:
        """Fetch the remaining files after the trial's processes there have ended, and delete the private directory.

        Raises:
            OSError: They cannot be fetched.
            TuneError: See `take`.
        """
        try:
            self.take(run_on(self.node, RESCUE_TIMEOUT_S, unreturned, self.there, self.returned))
        except TuneError:
            self._discard()
            raise
        except (OSError, MeshError) as error:
            raise OSError(f"cannot fetch the trial's latest files from {self.host}:{self.there}: {error}") from error
        self._discard()

    def _discard(self) -> None:
        with contextlib.suppress(OSError, MeshError):  # only copies are left
            run_on(self.node, RESCUE_TIMEOUT_S, discard, [self.there])


def run_on[T](node: str, timeout_s: float, function: Callable[..., T], *arguments: Any) -> T:
    """Run a function once on the host of a trial whose processes have ended, and return its result."""
    on_node = NodeAffinitySchedulingStrategy(node, soft=False)
    ref = remote(function).options(num_cpus=0, max_retries=0, scheduling_strategy=on_node).remote(*arguments)
    try:
        return api.get(ref, timeout=timeout_s)
    except GetTimeoutError:
        api.cancel(ref)
        raise


def explain_missing_input(error: BaseException) -> None:
    """Add a note to the error of code that ran in a trial's directory, if a relative path may have caused it."""
    if isinstance(error, FileNotFoundError) and not str(error.filename).startswith(os.sep):
        error.add_note(MISSING_INPUT)
