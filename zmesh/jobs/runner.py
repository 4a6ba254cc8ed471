"""Runs the command of one job, in a process group of its own. All it started ends with this actor."""

import atexit
import contextlib
import io
import os
import select
import shutil
import signal
import sys
import tempfile
import zipfile

from zmesh import _linux, api
from zmesh.jobs import streams
from zmesh.jobs.record import SEPARATE_STDERR, Order
from zmesh.object_ref import ObjectRef
from zmesh.runtime_context import get_runtime_context

TERM_S = 10.0  # from SIGTERM to SIGKILL
_OF_A_HOST = ("HOME", "LD_LIBRARY_PATH", "PATH", "TMPDIR")  # variables that name places of one host; XDG_* do as well
_GPUS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


class NoStore:
    """Keeps no states. With a store, an actor is told when its host is about to leave."""

    def save(self, name: str, state: None) -> None:
        """Do nothing."""

    def load(self, name: str, default: object = None) -> object:
        """Return that there is no state."""
        return default

    def delete(self, name: str) -> None:
        """Do nothing."""


class Runner:
    """An actor that runs one command. `begin` comes first."""

    def __init__(self) -> None:
        self._pid = 0
        self._ended = -1  # descriptor that is readable once the command has ended
        self._log = ""
        self._pipes: list[int] = []  # from its stdout and stderr, if they are kept apart

    def begin(self, order: Order, node: str, name: str, log: str) -> int:
        """Start the command, and return its process ID.

        Args:
            node, name: ID and name of the node of this host.
            log: the file to which it writes.

        Raises:
            OSError: its directory is not there.
        """
        environment = dict(order.environment)
        if order.home != node:
            own = {key: value for key, value in os.environ.items() if key in _OF_A_HOST or key.startswith("XDG_")}
            others = {key: value for key, value in environment.items() if key not in _OF_A_HOST and key[:4] != "XDG_"}
            environment = others | own
            # `python` is the one that has zmesh: a node that ssh started has a bare PATH.
            environment["PATH"] = os.pathsep.join((os.path.dirname(sys.executable), own.get("PATH", os.defpath)))
        environment |= {"ZMESH_NODE": name, "ZMESH_JOB": order.job_id}
        if order.resources.get("GPU"):  # those that it has booked
            environment = {key: value for key, value in environment.items() if key not in _GPUS}
            environment |= {key: os.environ[key] for key in _GPUS if key in os.environ}
        environment.setdefault("PYTHONUNBUFFERED", "1")  # what it prints is read while it runs
        if order.package:
            directory = tempfile.mkdtemp(prefix=f"{order.job_id}-")
            atexit.register(shutil.rmtree, directory, ignore_errors=True)
            with zipfile.ZipFile(io.BytesIO(order.package)) as archive:
                for file in archive.infolist():
                    os.chmod(archive.extract(file, directory), (file.external_attr >> 16 & 0o777) | 0o200)
        else:
            directory = order.directory
        os.chdir(directory)
        environment["PWD"] = directory
        out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        err = os.dup(out)
        if SEPARATE_STDERR in order.metadata:
            os.close(out)
            os.close(err)
            (from_out, out), (from_err, err) = os.pipe(), os.pipe()
            self._log, self._pipes = log, [from_out, from_err]
        self._pid = os.posix_spawn(
            "/bin/sh",
            ["sh", "-c", order.command],
            environment,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_DUP2, out, 1),
                (os.POSIX_SPAWN_DUP2, err, 2),
            ],
            setpgroup=0,
            setsigmask=[],
            setsigdef=[signal.SIGPIPE, signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGXFSZ, signal.SIGUSR1],
        )
        os.close(out)
        os.close(err)
        self._ended = _linux.pidfd_open(self._pid)
        return self._pid

    def wait(self) -> int:
        """Wait for the end of the command, and return its exit code; 128 and the number of the signal that ended it."""
        lost_output = False
        if self._pipes:
            try:
                streams.copy_to_log(self._pipes, self._log, self._ended)
            except OSError:  # the disk is full
                lost_output = True
                self.stop()
        select.select([self._ended], [], [])
        code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1]) or int(lost_output)
        return code if code >= 0 else 128 - code

    def lend(self, ended: list[ObjectRef[int]]) -> None:
        """Give back the CPUs that are booked for the command, as a task does that waits for others.

        Args:
            ended: one ref, of what `wait` returns.
        """
        get_runtime_context().work_in_this_thread()
        api.wait(ended)

    def __zmesh_save__(self) -> None:
        """End the command if this host is about to leave. The node waits for that."""
        if self._pid and get_runtime_context().leaving_in() is not None:
            self.stop()

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing: there is no state."""

    def stop(self) -> None:
        """Ask the command to end, and all that it started; after TERM_S they are killed."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGTERM)
            select.select([self._ended], [], [], TERM_S)
            os.killpg(self._pid, signal.SIGKILL)
