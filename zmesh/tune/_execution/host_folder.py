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
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh._base.plural import some
from zmesh._runs.checkpoints import Checkpoint, is_checkpoint_folder, snapshot_files
from zmesh.exceptions import GetTimeoutError, MeshError
from zmesh.remote_function import remote
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

RESCUE_TIMEOUT_S = 300.0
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


def apply(changes: Changes, directory: str, *, sent: Versions | None = None, host: str = "") -> None:
    """Make changes in a directory. No file is replaced until all have arrived.

    Args:
        sent: If others write there too, the versions with which `host` has started. A file that they have changed since
            stays, and this one gets the host's name.
    """
    os.makedirs(directory, exist_ok=True)
    current = {} if sent is None else scan(directory)
    contested = {name for name, version in current.items() if sent is not None and sent.get(name) != version}
    renamed = []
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
                os.symlink(changes.targets[name], source := os.path.join(staging, _SCRATCH))
            else:
                os.chmod(source, stat.S_IMODE(version.mode) | stat.S_IRUSR)
                os.utime(source, ns=(version.mtime_ns, version.mtime_ns))
            if name in contested and not _is_equal(source, path):
                path = _with_host(path, host)
                renamed.append(os.path.relpath(path, directory))
            elif os.path.isdir(path):
                _remove(path, is_recursive=True)
            os.makedirs(os.path.dirname(path), exist_ok=True)
            os.replace(source, path)
    if renamed:
        warn(
            "tune.contested_files",
            f"ranks on several hosts have written different files with one name in {directory}. Those of {host} are "
            f"now {some(renamed)}. Let only rank 0 write them, or use a storage_path in a shared directory",
        )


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
    """Give a trial its earlier files, and return their versions here. Those are also recorded for `rescue`."""
    if changes is None:
        return {}
    with open(_record_of(directory), "w", encoding="ascii") as record:  # while it is empty, the trial has not started
        apply(changes, directory)
        json.dump(versions := scan(directory), record)
    return versions


@own_work
def discard(directories: list[str]) -> None:
    """Delete private directories whose files the driver has."""
    for directory in directories:
        # All at once, or `rescue` could take the missing files for deleted ones.
        removed = f"{_record_of(directory)}-{os.urandom(4).hex()}"
        with contextlib.suppress(FileNotFoundError):
            os.rename(directory, removed)
            os.unlink(_record_of(directory))
        shutil.rmtree(removed, ignore_errors=True)


@own_work
def _all_changes(directory: str) -> Changes | None:
    try:
        with open(_record_of(directory), encoding="ascii") as record:
            known = {name: Version(*fields) for name, fields in json.load(record).items()}
    except FileNotFoundError:
        known = {}
    except ValueError:
        return None
    return changes_since(directory, known) if os.path.isdir(directory) else None


def rescue(node: str, host: str, directories: Mapping[str, str], sent: Versions | None = None) -> None:
    """Fetch the files of trials whose process has ended, and delete them on its host. If that fails, warn.

    Args:
        directories: The path of each here, by its path there.
        sent: See `apply`.
    """
    on_node = NodeAffinitySchedulingStrategy(node, soft=False)

    def run_there(function: Callable[[Any], Any], argument: Any) -> Any:
        ref = remote(function).options(num_cpus=0, max_retries=0, scheduling_strategy=on_node).remote(argument)
        try:
            return api.get(ref, timeout=RESCUE_TIMEOUT_S)
        except GetTimeoutError:
            api.cancel(ref)
            raise

    for there, here in directories.items():
        try:
            if (changes := run_there(_all_changes, there)) is not None:
                apply(changes, here, sent=sent, host=host)
            run_there(discard, [there])
        except (OSError, MeshError) as error:
            warn("tune.files_left_on_host", f"the latest files of a trial stay in {host}:{there}: {error}")


def explain_missing_input(error: BaseException) -> None:
    """Add a note to the error of code that ran in a trial's directory, if a relative path may have caused it."""
    if isinstance(error, FileNotFoundError) and not str(error.filename).startswith(os.sep):
        error.add_note(MISSING_INPUT)
