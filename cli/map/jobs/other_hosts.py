"""Prepares a job's directory and environment on a node other than the origin, or declines the job.

This module is pickled by value, so that nodes of earlier releases run it too. It may use only those parts of zmesh that
all releases of a mesh have, and it exchanges only plain dicts with `placement.py`.
"""

import contextlib
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

import zmesh
from zmesh import _system

if TYPE_CHECKING:
    from .task import FileCopy, JobEnvironment, Task, WorkerReport

    Work = Callable[[JobEnvironment, Sequence[Task]], Iterator[WorkerReport]]

# A worker restricts these variables to the resources of its task. Commands get the node's own values instead.
_RESTRICTED = (b"CUDA_VISIBLE_DEVICES", b"HIP_VISIBLE_DEVICES", b"ROCR_VISIBLE_DEVICES", b"OMP_NUM_THREADS")


class Request(TypedDict, total=False):
    """What a job needs of its host. Paths are absolute, or begin with `~`."""

    must_run: bool  # report the reason to decline as a warning, and run the job
    shared: dict[str, tuple[int, int] | None]  # decline unless these directories are the origin's; see `identity_of`
    paths: dict[str, tuple[int, int] | None]  # decline unless these exist, with this (size, modification time) if given
    needs_path: bool  # decline if the working directory cannot be created
    in_place: bool  # use the path of the working directory, creating it if necessary
    may_use_own: bool  # a directory at that path that is not shared may be used, if it has files
    inputs: "dict[str, FileCopy]"  # the files to put in a temporary directory
    folders: list[str]  # the directories to create in it


def run(work: "Work", job_env: "JobEnvironment", tasks: "Sequence[Task]", request: Request) -> "Iterator[WorkerReport]":
    """Run the first of the jobs with `work`, or report why this host cannot. Without jobs, only check the request.

    Before the job's outcome, this may yield dicts with "node", "host" and one of these keys:

    - "declined": The reason, to follow the host's name. The job has not started, and nothing follows.
    - "warning": The same reason, if the job runs nevertheless.
    - "own": The job ran in a directory that is not shared.
    - "changes": What the job changed in its temporary directory; see `_changes`.
    """
    if job_env.on_origin:
        yield from work(job_env, tasks)
        return
    here = {"node": zmesh.get_runtime_context().get_node_id(), "host": os.uname().nodename}
    if reason := _reason_to_decline(job_env.directory, request):
        yield here | {"warning" if request.get("must_run") else "declined": reason}
        if not request.get("must_run"):
            return
    if not tasks:
        return
    if len(tasks) > 1:
        yield len(tasks) - 1
    if "shell_here" not in vars(job_env):
        _prepare_shell(job_env)
    inputs = request.get("inputs")
    has_own = request.get("may_use_own") and _has_files(job_env.directory)
    if _is_shared(job_env.directory, job_env.identity):
        yield from work(job_env, tasks[:1])
    elif request.get("in_place") or (has_own and (not inputs or any(map(os.path.exists, inputs)))):
        for report in work(job_env, tasks[:1]):
            if (
                isinstance(report, list)
                and report
                and "may_use_own" in request
                and (inputs or _has_files(job_env.directory))
            ):
                yield here | {"own": True}
            yield report
    else:
        yield from _in_temporary_directory(work, job_env, tasks[0], request, here)


def identity_of(directory: str) -> tuple[int, int] | None:
    """Return what another host compares to find out whether it shares a directory, or None if that is missing."""
    # Hosts that were installed from one image have the same inode numbers. This call changes only the ctime.
    with contextlib.suppress(OSError):
        os.chown(directory, -1, -1)
    return _inode_and_ctime(directory)


def _inode_and_ctime(directory: str) -> tuple[int, int] | None:
    try:
        descriptor = os.open(directory, os.O_RDONLY)  # unlike `stat`, this refreshes the attribute cache of NFS
    except OSError:
        return None
    stat = os.fstat(descriptor)
    os.close(descriptor)
    return stat.st_ino, stat.st_ctime_ns


def _is_shared(directory: str, identity: tuple[int, int] | None) -> bool:
    here = _inode_and_ctime(os.path.expanduser(directory))
    return identity is not None and here is not None and here[0] == identity[0] and here[1] >= identity[1]


def _has_files(directory: str) -> bool:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return any(entries)
    return False


def _reason_to_decline(directory: str, request: Request) -> str:
    for path, identity in request.get("shared", {}).items():
        if not _is_shared(path, identity):
            return f"the directory {path} is not shared"
    for path, expected in request.get("paths", {}).items():
        try:
            stat = os.stat(os.path.expanduser(path))
        except OSError:
            return f"{path} is missing"
        if expected is not None and tuple(expected) != (stat.st_size, stat.st_mtime_ns):
            return f"{path} is a different file"
    if request.get("needs_path"):
        try:
            os.makedirs(directory, exist_ok=True)
        except OSError as error:
            return f"the directory {directory} cannot be created ({error.strerror})"
    return ""


def _prepare_shell(job_env: "JobEnvironment") -> None:
    """Create `job_env.shell_here`, which combines the variables of this process with those that the job carries."""
    node = _system.initial_environment(zmesh.status()["pid"])
    # A variable that names a path of the origin, such as JAVA_HOME, does not replace this host's value.
    foreign = {
        name
        for name, value in job_env.environment.items()
        if name in node and value.startswith(b"/") and not any(map(os.path.exists, value.split(b":")))
    }
    job_env.carried |= job_env.carried_by_default - foreign
    values = {name: node.get(name) for name in _RESTRICTED}
    path, programs = os.environb.get(b"PATH", os.fsencode(os.defpath)), os.fsencode(os.path.dirname(sys.executable))
    if job_env.finds_own_python and programs not in path.split(b":"):  # a node that ssh started has a bare PATH
        values[b"PATH"] = programs + b":" + path
    original = {name: os.environb.get(name) for name in values}
    try:
        _assign(values)
        _ = job_env.shell_here
    finally:
        _assign(original)


def _assign(variables: dict[bytes, bytes | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environb.pop(name, None)
        else:
            os.environb[name] = value


def _in_temporary_directory(
    work: "Work", job_env: "JobEnvironment", task: "Task", request: Request, here: dict[str, str]
) -> "Iterator[WorkerReport]":
    """Run a job in a directory of its own, below a root that stands for the origin's `/`, so that `..` works too."""
    # All jobs of a worker use the same path, because `Shell` caches environments, which include $PWD.
    root = vars(job_env).get("root")
    if root is None or os.path.lexists(root):
        root = vars(job_env)["root"] = os.path.join(job_env.scratch, f"zmesh-map-{os.urandom(8).hex()}")
    directory, inputs = job_env.directory, request.get("inputs", {})
    files = {root + path: copy for path, copy in inputs.items()}
    os.mkdir(root, 0o700)
    try:
        for folder in (directory, *request.get("folders", ()), *map(os.path.dirname, inputs)):
            os.makedirs(root + folder, exist_ok=True)
        folders = {folder for folder, _, _ in os.walk(root)}
        job_env.directory = root + directory
        for report in work(job_env, [task._replace(files=files, made=(root,))]):
            if isinstance(report, list) and report:
                (outcome,) = report
                changes = _changes(root, folders, files, dict(outcome.files))
                yield here | {"changes": {path.removeprefix(root): change for path, change in changes.items()}}
                yield [outcome._replace(files={})]
            else:
                yield report
    finally:
        job_env.directory = directory
        for folder, names, _ in os.walk(root):  # the job may have made directories read-only
            for name in names:
                if not os.path.islink(path := os.path.join(folder, name)):
                    with contextlib.suppress(OSError):
                        os.chmod(path, 0o700)
        shutil.rmtree(root, ignore_errors=True)  # a background process may still be writing


def _changes(
    root: str, folders: set[str], inputs: "dict[str, FileCopy]", written: "dict[str, FileCopy | None]"
) -> dict[str, tuple[str, Any]]:
    """Return {path: (kind, value)}. The kinds are "directory", "link", "file", "mode" and "deleted"."""
    changes: dict[str, tuple[str, Any]] = {}
    for folder, subfolders, names in os.walk(root):
        if folder not in folders:
            changes[folder] = "directory", None
        for path in (os.path.join(folder, name) for name in (*subfolders, *names)):
            if os.path.islink(path):
                changes[path] = "link", os.readlink(path).removeprefix(root)
            elif written.get(path) is not None:
                changes[path] = "file", written[path]
            elif path in inputs and (mode := os.stat(path).st_mode & 0o777) != inputs[path].mode:
                changes[path] = "mode", mode
    return changes | {path: ("deleted", None) for path in inputs if not os.path.lexists(path)}
