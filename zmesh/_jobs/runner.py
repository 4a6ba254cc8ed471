"""The actor that runs one job's command in its own process group. Everything it starts exits with the actor."""

import contextlib
import io
import os
import select
import signal
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator

from zmesh import _system
from zmesh._api import cluster, job_files
from zmesh._api import functions as api
from zmesh._api.internal import node_variables, with_local_stand_in
from zmesh._base.own_work import own_work
from zmesh._jobs import directories, streams
from zmesh._jobs import environment as job_environment
from zmesh._jobs.log_directory import recreate
from zmesh._jobs.record import Order
from zmesh._options.job_directories import hold, suffix_for
from zmesh._options.limits import JOB_FENCE_VARIABLE, JOB_NAMESPACES_VARIABLE
from zmesh._options.variables import GPUS, credentials, portable
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.runtime_context import get_runtime_context

TERMINATE_GRACE_S = 10.0  # the time between SIGTERM and SIGKILL


class NoStore:
    """A checkpoint store that stores nothing. Only actors with a store are notified before their host leaves."""

    def save(self, name: str, state: None) -> None:
        """Do nothing."""

    def load(self, name: str, default: object = None) -> object:
        """Return the default."""
        return default

    def delete(self, name: str) -> None:
        """Do nothing."""


@own_work
class JobRunner:
    """An actor that runs and supervises one command. Call `start` first."""

    def __init__(self) -> None:
        self._pid = 0
        self._pidfd = -1  # becomes readable once the command has exited
        self._log = ""
        self._rotates = True
        self._cleanup = contextlib.ExitStack()
        self._refusals: Callable[[], list[str]] = list
        self._pipes: list[int] = []  # its stdout, and its stderr if that is kept separate

    def start(self, order: Order, node: str, name: str, log: str, attempt: int = 0) -> int:
        """Start the command, and return its process ID.

        Args:
            node, name: ID and name of this host's node.
            log: The path of its log; see streams.py.

        Raises:
            OSError: Its working directory does not exist.
            MeshError: This host cannot get its files.
        """
        environment = _variables(order, node, name)
        package = b"" if order.upload and order.upload.is_packaged else order.package
        directory = job_environment.enter(environment, _unpack(package, log) if package else "", order)
        launch, environment["PWD"] = directories.Launch(["/bin/sh", "-c", order.command], directory), directory
        if order.upload is not None:
            launch = directories.prepare(order, order.upload, node, attempt, environment, self._cleanup)
        self._refusals = launch.refusals
        os.chdir(launch.directory)
        pipes = [os.pipe() for _ in range(2 if order.has_separate_stderr else 1)]
        self._log, self._pipes = log, [reader for reader, _ in pipes]
        # The output of `zmesh run` must be complete, so the manager rotates its log as the client reads it.
        self._rotates = not order.is_followed
        stdout, stderr = pipes[0][1], pipes[-1][1]
        self._pid = os.posix_spawn(
            launch.command[0],
            launch.command,
            environment,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_DUP2, stdout, 1),
                (os.POSIX_SPAWN_DUP2, stderr, 2),
            ],
            setpgroup=0,
            setsigmask=[],
            setsigdef=[signal.SIGPIPE, signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGXFSZ, signal.SIGUSR1],
        )
        for _, writer in pipes:
            os.close(writer)
        self._pidfd = _system.watch_process(self._pid)
        return self._pid

    def wait(self) -> int:
        """Wait for the command to exit, and return its exit code, or 128 plus the signal that killed it."""
        has_failed = False

        def ending() -> Iterator[bytes]:
            nonlocal has_failed
            for note in self._refusals():
                has_failed = True
                yield os.fsencode(f"zmesh: {note}\n")

        try:
            streams.copy_to_log(self._pipes, self._log, self._pidfd, rotates=self._rotates, ending=ending())
        except OSError:  # the disk is full
            has_failed = True
            self.stop()
        select.select([self._pidfd], [], [])
        if not _system.IS_LINUX:  # only on Linux can the node find and kill a worker's descendants
            with contextlib.suppress(ProcessLookupError):
                _system.signal_group(self._pid, signal.SIGKILL)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1]) or int(has_failed)
        self._cleanup.close()
        return exit_code if exit_code >= 0 else 128 - exit_code

    def lend(self, ended: list[ObjectRef[int]]) -> None:
        """Release the command's CPUs until it exits, in the same way as a task that waits for other tasks.

        Args:
            ended: A list with the ref of the `wait` call.
        """
        get_runtime_context().work_in_this_thread()
        api.wait(ended)

    def __zmesh_save__(self) -> None:
        """Stop the command if this host is about to leave. The node waits for this."""
        if self._pid and get_runtime_context().leaving_in() is not None:
            self.stop()

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing: there is no state."""

    def stop(self) -> None:
        """Send SIGTERM to the command's process group, and SIGKILL after TERMINATE_GRACE_S seconds."""
        with contextlib.suppress(ProcessLookupError):
            _system.signal_group(self._pid, signal.SIGTERM)
            select.select([self._pidfd], [], [], TERMINATE_GRACE_S)
            _system.signal_group(self._pid, signal.SIGKILL)


def _variables_elsewhere(
    submitted: dict[str, str], explicit: dict[str, str], of_node: dict[str, str]
) -> dict[str, str]:
    """Combine a node's variables with those that apply on another host than the submitter's."""
    # Make `python` the node's interpreter, which has zmesh. A node started by ssh has only a minimal PATH.
    path = os.pathsep.join((os.path.dirname(sys.executable), of_node.get("PATH", os.defpath)))
    # The settings of zmesh configure the job's program, except for those of a node.
    settings = {key for key in submitted if key.startswith("ZMESH_") and key != "ZMESH_CACHE_DIR"}
    named = {key: value for key, value in submitted.items() if key in settings or key in explicit}
    return with_local_stand_in(of_node | {"PATH": path} | portable(submitted) | named)


def _variables(order: Order, node: str, name: str) -> dict[str, str]:
    """Return the environment variables of a job on the node with this ID and name."""
    of_node, explicit = node_variables(), order.runtime_env.get("env_vars", {})
    if order.home == node:
        environment = {key: of_node[key] for key in credentials(of_node)} | dict(order.environment)
    else:
        environment = _variables_elsewhere(dict(order.environment), explicit, of_node)
    if order.has_ray_semantics:
        # As in Ray, inherit the node's variables and GPUs, which launch scripts set before they call `ray start`.
        submitted = {key: value for key, value in environment.items() if key not in GPUS or key in explicit}
        address = explicit["RAY_ADDRESS"] if "RAY_ADDRESS" in explicit else _head_address(node) or name
        environment = of_node | submitted | {"RAY_ADDRESS": address}
    for key in JOB_NAMESPACES_VARIABLE, JOB_FENCE_VARIABLE, job_files.ENCLOSING_VARIABLE:
        environment.pop(key, None)  # of a job or task that has submitted this one
    environment |= {"ZMESH_NODE": name, "ZMESH_JOB": order.id}
    if order.resources.get("GPU"):  # expose only the reserved GPUs
        environment = {key: value for key, value in environment.items() if key not in GPUS}
        environment |= {key: os.environ[key] for key in GPUS if key in os.environ}
    environment.setdefault("PYTHONUNBUFFERED", "1")  # its output is read while it runs
    return environment


def _unpack(package: bytes, log: str) -> str:
    """Extract a job's package into a new directory beside its log, and return that directory."""
    recreate(os.path.dirname(log))
    # Backdate the files, so that any write changes their modification time even if the clock is coarse.
    uploaded_s = int(time.time()) - 1
    # The name is unique, because actors may still use the files of a deleted job with the same ID.
    directory = tempfile.mkdtemp(suffix_for(uploaded_s), f"{os.path.basename(log)}-", os.path.dirname(log))
    hold(directory)
    with zipfile.ZipFile(io.BytesIO(package)) as archive:
        for file in archive.infolist():
            os.chmod(path := archive.extract(file, directory), (file.external_attr >> 16 & 0o777) | 0o200)
            os.utime(path, (uploaded_s, uploaded_s))
    return directory


def _head_address(node: str) -> str:
    """Return HOST:PORT of the node of `ray start --head`, or else of the given node; "" if it has no port."""
    member = cluster.started_head() or next(member for member in cluster._members() if member["node"] == node)
    return "" if member["address"].endswith(":0") else str(member["address"])
