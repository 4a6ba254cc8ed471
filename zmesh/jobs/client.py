"""Submits jobs and asks for them, from any host: the first living hosts in the order of a job have its record."""

import logging
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from zmesh import api, cluster
from zmesh.exceptions import ArgumentError, ConfigError, MeshError
from zmesh.jobs.keeper import find_keeper, keeper_on
from zmesh.jobs.record import COPIES, PENDING, Order, Record, merged, ranked
from zmesh.jobs.shelf import Shelf
from zmesh.jobs.streams import STDERR, STDOUT
from zmesh.options import environments as envs
from zmesh.options.limits import check_whole, is_amount, is_text

PACKAGE_BYTES_MAX = 64 << 20  # three hosts keep it in memory until the job has ended
LOOK_S = 0.2
WAITS_S = 2.0  # a job that waits for longer says why
ASK_S = 10.0  # a host that has died silently is known to be dead by then
TRIES = 3
_SILENT = object()

_log = logging.getLogger("zmesh.jobs")


class JobNotFoundError(MeshError):
    """No living host knows a job with this ID."""


class Jobs:
    """The jobs of a mesh. Any thread. The program must be connected."""

    def submit(
        self,
        command: str,
        *,
        job_id: str = "",
        name: str = "",
        restarts: int = 0,
        num_cpus: float = 1.0,
        working_dir: str | None = None,
        environment: Mapping[str, str] = {},  # never changed
        metadata: Mapping[str, str] = {},  # never changed
        resources: Mapping[str, float] = {},  # never changed
    ) -> str:
        """Have a command run on some host. Return the ID of the job once three hosts have its record.

        Args:
            command: for `/bin/sh`.
            job_id: by default one by chance. If there is a job of that ID, nothing new is submitted.
            restarts: how often it may run again after its host died.
            working_dir: a directory that travels along; None: it runs in the directory of this program, which must be
                there on its host.
            environment: variables in addition to those of this program.
            resources: what it books beside CPUs: {"GPU", "memory" or another name: amount}.

        Raises:
            ConfigError: the command is empty, a value makes no sense, or the directory cannot be read or is too large.
            MeshError: no host took the job.
        """
        if not is_text(command) or not command.strip():
            raise ConfigError(f"the command of a job is a text for the shell, not {command!r}")
        for key, amount in {"num_cpus": num_cpus, **resources}.items():
            if not is_amount(amount):
                raise ConfigError(f"{key} of a job must be a number of at least 0, not {amount!r}")
        check_whole("restarts", restarts, 0)
        for key, value in environment.items():
            if not (is_text(key) and is_text(value)):
                raise ConfigError(f"the variable {key!r} of a job must be a text, not {value!r}")
        package = b""
        if working_dir is not None:
            if not os.path.isdir(working_dir):
                raise ConfigError(f"the working_dir of a job must be a directory: {working_dir} is none")
            _, package = envs.pack(envs.files_of(os.path.abspath(working_dir), module=False))
            if len(package) > PACKAGE_BYTES_MAX:
                raise ConfigError(f"{working_dir} has {len(package):,} bytes, and a job may have {PACKAGE_BYTES_MAX:,}")
        job_id = job_id or new_id()
        own = api.auto_init().information["node"]
        order = Order(
            job_id, name, command, restarts, num_cpus, os.getcwd(), package, dict(os.environ) | dict(environment), own,
            dict(metadata), time.time(), {key: amount for key, amount in resources.items() if amount},
            f"{sys.version_info.major}.{sys.version_info.minor}",
        )  # fmt: skip
        living = self._living()
        error: MeshError | None = None
        for node in ranked(job_id, living):
            try:
                keeper = find_keeper(node) or api.get(keeper_on(node))
                copies = api.get(keeper.submit.remote(Record(order, why="no host was chosen yet")))
            except MeshError as found:  # the host has died: the next one takes the same job, which is no other
                error = found
                continue
            if copies < min(COPIES, len(living)):
                _log.warning("only %s host(s) have the record of job %s so far", copies, job_id)
            return job_id
        raise MeshError(f"no host took the job: {error}")

    def find(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record:
        """Return the record of a job, and tell its hosts to stop or to forget it.

        Raises:
            JobNotFoundError: no living host knows the job.
        """
        self._wake()
        for _ in range(TRIES):  # a host may die while it is asked
            silent = False
            for node in ranked(job_id, self._living()):
                record = self._asked(node, "ask", job_id, stop=stop, delete=delete)
                if isinstance(record, Record):
                    return record
                silent = silent or record is _SILENT
            if not silent:
                break
        raise JobNotFoundError(f"there is no job {job_id!r}: `zmesh job list` shows those that there are")

    def all(self) -> list[Record]:
        """Return the records of all jobs, the oldest first."""
        self._wake()
        found: dict[str, Record] = {}
        for node in self._living():
            told = self._asked(node, "all")
            for record in told if isinstance(told, list) else ():
                known = found.get(record.job_id)
                found[record.job_id] = record if known is None else merged(known, record)
        return sorted((one for one in found.values() if not one.deleted), key=lambda one: one.order.submitted_s)

    def output(
        self, job_id: str, *, follow: bool = False, tell: Callable[[str], None] = lambda why: None
    ) -> Iterator[bytes]:
        """Yield what a job has written; with `follow` until its end.

        Of a host that is gone, and of earlier attempts, the last 64 KiB are left. A line in brackets marks each gap and
        each new attempt.

        Args:
            tell: called with the reason if the job waits for long, and with each other one.
        """
        return (data for _, data in self._parts(job_id, self._read, follow, tell))

    def streams(self, job_id: str, tell: Callable[[str], None]) -> Iterator[tuple[int, bytes]]:
        """Yield (STDOUT or STDERR, bytes) until the end of a job that has SEPARATE_STDERR in its metadata.

        Raises:
            MeshError: the job has ended, and the rest of its output is lost with its host.
        """
        return self._parts(job_id, self._read_streams, True, tell)

    def _parts(
        self, job_id: str, read: Callable[[Record, int], list[tuple[int, bytes]] | None], follow: bool,
        tell: Callable[[str], None],
    ) -> Iterator[tuple[int, bytes]]:  # fmt: skip
        attempt, place, told = -1, 0, ""
        while True:
            record = self.find(job_id)
            if record.state == PENDING and record.why != told and time.time() - record.order.submitted_s > WAITS_S:
                told = record.why
                tell(told)
            if record.attempt != attempt:
                for one in record.earlier:
                    if one.number >= attempt:
                        yield STDERR, _rest(one.output, one.written, place if one.number == attempt else 0)
                        line_end = "\n" if one.output[-1:] not in (b"", b"\n") else ""
                        yield STDERR, f"{line_end}[zmesh: {one.why}, so the job is started again]\n".encode()
                attempt, place = record.attempt, 0
            while record.state != PENDING:
                parts = read(record, place)
                if parts is None and record.written > place:
                    yield STDOUT, _rest(record.output, record.written, place)
                    place = record.written
                if not parts:
                    break
                place += sum(len(data) for _, data in parts)
                yield from parts
            if record.over or not follow:
                return
            time.sleep(LOOK_S)

    def wait(self, job_id: str, timeout: float | None = None) -> Record:
        """Wait for the end of a job, or for some seconds, and return its record."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            record = self.find(job_id)
            if record.over or (deadline is not None and time.monotonic() >= deadline):
                return record
            time.sleep(LOOK_S)

    def _read(self, record: Record, place: int) -> list[tuple[int, bytes]] | None:
        """Return some of the output from a byte on, all as stdout; None if its host does not have it any more."""
        found = self._ask_for_log(record, "read", place)
        if not isinstance(found, bytes):
            return None
        return [(STDOUT, found)] if found else []

    def _read_streams(self, record: Record, place: int) -> list[tuple[int, bytes]]:
        found = self._ask_for_log(record, "read_streams", place)
        if isinstance(found, list):
            return found
        if record.over and record.written > place:  # the record's copy does not tell the streams apart
            raise MeshError(
                f"the output of job {record.job_id} is incomplete, as its host does not answer: "
                f"`zmesh job logs {record.job_id}` shows its end"
            )
        return []

    def _ask_for_log(self, record: Record, method: str, place: int) -> Any:
        run = record.job_id, record.attempt
        return self._asked(record.node, method, run, place) if record.node in self._living() else None

    @staticmethod
    def _wake() -> None:
        """Have the node of this host take up the jobs that one before it has left."""
        own = api.auto_init().information
        if Shelf(own["run_dir"]).names() and find_keeper(own["node"]) is None:
            api.get(keeper_on(own["node"]))

    def _asked(self, node: str, method: str, *args: Any, **kwargs: Any) -> Any:
        """Ask the keeper of a host; None if there is none, _SILENT if it does not answer or has just died."""
        try:
            keeper = find_keeper(node)
            return None if keeper is None else api.get(getattr(keeper, method).remote(*args, **kwargs), timeout=ASK_S)
        except MeshError:
            return _SILENT

    @staticmethod
    def _living() -> list[str]:
        return cluster.compatible_node_ids()


def _rest(tail: bytes, written: int, place: int) -> bytes:
    """Return what follows `place` in an output of `written` bytes, of which only the tail is left."""
    lost = written - len(tail) - place
    return f"[zmesh: {lost:,} bytes of output are lost]\n".encode() + tail if lost > 0 else tail[-lost:]


def new_id() -> str:
    """Return an ID for a job, by chance."""
    return f"job-{secrets.token_hex(5)}"


def check_id(job_id: str) -> str:
    """Return an ID that a user has chosen.

    Raises:
        ArgumentError: it may not be the name of a file.
    """
    if not job_id or len(job_id) > 100 or not all(sign.isalnum() or sign in "-_" for sign in job_id):
        raise ArgumentError(f"the ID of a job has up to 100 letters, digits, - and _, not {job_id!r}")
    return job_id
