"""The job client, which submits and queries jobs from any host.

No lookup service is needed to find a job: its record is on the first live hosts in the job's rendezvous order.
"""

import itertools
import json
import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._base.validation import INT32_MAX, check_integer
from zmesh._jobs import environment as job_environment
from zmesh._jobs import uploads
from zmesh._jobs.hosts import Progress, find_manager, no_progress
from zmesh._jobs.manager import ensure_manager
from zmesh._jobs.record import Order, Record
from zmesh._jobs.record_files import RecordFiles
from zmesh._jobs.streams import STDERR, STDOUT
from zmesh._options import archives
from zmesh._options.limits import is_amount, is_text
from zmesh._replication.peers import START_TIMEOUT_S
from zmesh._replication.record import COPIES, PENDING, merged, ranked
from zmesh.exceptions import ArgumentError, ConfigError, MeshError

PACKAGE_BYTES_MAX = 64 << 20  # three hosts keep a package in memory until its job has finished
ID_BYTES_MAX = 200  # the limit for an escaped job ID, which is used in file names
POLL_INTERVAL_S = 0.2
PENDING_NOTICE_S = 2.0  # if a job is pending for longer, the reason is reported
CALL_TIMEOUT_S = 10.0  # long enough for an unresponsive host to be declared dead
FIND_ATTEMPTS_MAX = 3
_NO_REPLY = object()


class JobNotFoundError(MeshError, RuntimeError):
    """No live host has a job with this ID."""


class Jobs:
    """Submits and queries the jobs of a mesh. Thread-safe. The program must already be connected."""

    def submit(
        self,
        command: str,
        *,
        job_id: str = "",
        name: str = "",
        restarts: int = 0,
        num_cpus: float = 1.0,
        working_dir: str | None = None,
        environment: Mapping[str, str] = {},  # not mutated
        metadata: Mapping[str, str] = {},  # not mutated
        resources: Mapping[str, float] = {},  # not mutated
        excludes: Sequence[str] = (),
        runtime_env: Mapping[str, Any] | None = None,
        first_node: str = "",
        share: Sequence[str] = (),
        progress: Progress = no_progress,
        is_followed: bool = False,
        has_separate_stderr: bool = False,
    ) -> str:
        """Submit a command, and return the job ID once it is recorded on three hosts (or on all, if there are fewer).

        Args:
            command: The command, for `/bin/sh`.
            job_id: The ID to use. Defaults to a random one. If the ID exists, nothing new is submitted.
            name: A name for job lists.
            restarts: Maximum number of restarts after a failure of its host.
            num_cpus: CPUs to reserve.
            working_dir: The directory to take and run in, always as a copy. By default, that is the current one. With a
                `runtime_env`, it is sent in the job's package, and nothing comes back.
            environment: Variables to add to this program's environment. They are sent even if they are credentials.
            metadata: Strings to store with the job.
            resources: Other resources to reserve: {"GPU", "memory" or a custom name: amount}.
            excludes: Patterns of files in `working_dir` to leave out.
            runtime_env: The validated environment from which `working_dir`, `excludes` and `environment` were taken.
            first_node: ID of the node for its first attempt. By default, any node with free resources is chosen.
            share: Further directories to take, besides those in ZMESH_SHARE.
            progress: Shows the progress of the upload.
            is_followed: Keep all output until `streams` has read it.
            has_separate_stderr: Let `streams` tell stderr from stdout. The order between the two is then inexact.

        Raises:
            ConfigError: An argument is invalid, or a directory is unreadable or too large.
            MeshError: No host accepted the job.
        """
        _check_request(command, {"num_cpus": num_cpus, **resources}, restarts)
        check_variables(environment)
        # In Ray's API, a job has only the files of its runtime environment.
        takes_directories = runtime_env is None or not (working_dir or internal.has_ray_semantics())
        if takes_directories and excludes:
            raise ConfigError("excludes needs a working_dir. List what this job must not take in .zmeshignore")
        packed_dir = None if takes_directories else working_dir
        package = _pack(packed_dir, excludes, runtime_env or {})
        job_id = check_id(job_id) if job_id else new_id()
        own_node = internal.node_info().id
        versions = cluster.python_versions()
        python = next(iter(versions.values()), "")  # this program's version, if any member has it
        live_nodes = [node for node, version in versions.items() if version == python]
        job_environment.check_supported(runtime_env or {})
        order = Order(
            job_id,
            name,
            command,
            restarts=restarts,
            package=package,
            home=own_node,
            submitted_s=time.time(),
            num_cpus=num_cpus,
            resources={key: amount for key, amount in resources.items() if amount},
            directory=os.getcwd(),
            environment=internal.keep_stand_in(job_environment.submitted_variables(environment)),
            runtime_env=json.loads(json.dumps(runtime_env or {})),  # the job's programs receive it as JSON
            is_env_for_tasks=runtime_env is not None and job_environment.applies_to_tasks(runtime_env),
            has_ray_semantics=runtime_env is not None and internal.has_ray_semantics(),
            is_followed=is_followed,
            has_separate_stderr=has_separate_stderr,
            metadata=dict(metadata),
            python=python,
        )
        if takes_directories:
            order = replace(order, upload=uploads.upload(order, live_nodes, working_dir, share, progress))
        record = Record(order, why="waiting to be scheduled")
        if first_node in live_nodes and not (order.upload and first_node in order.upload.unfit):
            record = record.changed(node=first_node, why="starting")
        _hand_to_manager(record, live_nodes)
        return job_id

    def find(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record:
        """Return the record of a job, optionally requesting that it be stopped or deleted.

        Raises:
            JobNotFoundError: No live host has the job.
        """
        self.resume()
        for _ in range(FIND_ATTEMPTS_MAX):  # a host may die during the query
            has_missing_reply = False
            versions = cluster.python_versions()
            python_order = list(dict.fromkeys(versions.values()))  # this program's version comes first
            for node in sorted(ranked(job_id, list(versions)), key=lambda node: python_order.index(versions[node])):
                record = self._call_manager(node, "lookup", job_id, stop=stop, delete=delete)
                if isinstance(record, Record):
                    return record
                has_missing_reply = has_missing_reply or record is _NO_REPLY
            if not has_missing_reply:
                break
        raise JobNotFoundError(f"job {job_id!r} does not exist; run `zmesh job list` to see all jobs")

    def all(self) -> list[Record]:
        """Return the records of all jobs, oldest first."""
        self.resume()
        records: dict[str, Record] = {}
        for node in self._live_nodes():
            reported = self._call_manager(node, "all")
            if isinstance(reported, list):
                for record in reported:
                    known = records.get(record.job_id)
                    records[record.job_id] = record if known is None else merged(known, record)
        existing = [record for record in records.values() if not record.deleted]
        return sorted(existing, key=lambda record: record.order.submitted_s)

    def output(
        self, job_id: str, *, follow: bool = False, on_pending: Callable[[str], None] = lambda why: None
    ) -> Iterator[bytes]:
        """Yield the output of a job so far, or with `follow`, until the job finishes.

        Only the last 64 KiB remain from a host that is gone, and from earlier attempts. A line in brackets marks each
        gap and each new attempt.

        Args:
            on_pending: Called with the reason if the job stays pending, and again whenever the reason changes.
        """
        return (data for _, data in self._iterate_output(job_id, self._read, follow, on_pending))

    def streams(self, job_id: str, on_pending: Callable[[str], None]) -> Iterator[tuple[int, bytes]]:
        """Yield (STDOUT or STDERR, bytes) until a job finishes. Its host may then discard that output.

        The job must be submitted with `is_followed`. Without `has_separate_stderr`, all output counts as STDOUT.

        Raises:
            MeshError: The job has finished, and the rest of its output was lost with its host.
        """
        return self._iterate_output(job_id, self._read_streams, True, on_pending)

    def _iterate_output(
        self,
        job_id: str,
        read: Callable[[Record, int], list[tuple[int, bytes]] | int | None],
        follow: bool,
        on_pending: Callable[[str], None],
    ) -> Iterator[tuple[int, bytes]]:
        attempt, offset, reported_reason = -1, 0, ""
        while True:
            record = self.find(job_id)
            if (
                record.state == PENDING
                and record.why != reported_reason
                and time.time() - record.order.submitted_s > PENDING_NOTICE_S
            ):
                reported_reason = record.why
                on_pending(reported_reason)
            if record.attempt != attempt:
                for interrupted in record.earlier:
                    if interrupted.number >= attempt:
                        yield (
                            STDERR,
                            _output_after(
                                interrupted.output, interrupted.written, offset if interrupted.number == attempt else 0
                            ),
                        )
                        line_end = "\n" if interrupted.output[-1:] not in (b"", b"\n") else ""
                        yield STDERR, f"{line_end}[zmesh: {interrupted.why}; restarting the job]\n".encode()
                attempt, offset = record.attempt, 0
            while record.state != PENDING:
                parts = read(record, offset)
                if isinstance(parts, int):
                    yield STDOUT, _output_after(b"", parts, offset)
                    offset = parts
                    continue
                if parts is None and record.written > offset:
                    yield STDOUT, _output_after(record.output, record.written, offset)
                    offset = record.written
                if not parts:
                    break
                offset += sum(len(data) for _, data in parts)
                yield from parts
            if record.is_finished or not follow:
                return
            time.sleep(POLL_INTERVAL_S)

    def wait(self, job_id: str, timeout: float | None = None) -> Record:
        """Wait until a job has finished or `timeout` seconds have passed, and return its record."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            record = self.find(job_id)
            if record.is_finished or (deadline is not None and time.monotonic() >= deadline):
                return record
            time.sleep(POLL_INTERVAL_S)

    def _read(self, record: Record, offset: int) -> list[tuple[int, bytes]] | int | None:
        """Call `JobManager.read`, and label the chunk that it returns as stdout."""
        reply = self._request_log(record, "read", offset)
        if not isinstance(reply, bytes):
            return reply if isinstance(reply, int) else None
        return [(STDOUT, reply)] if reply else []

    def _read_streams(self, record: Record, offset: int) -> list[tuple[int, bytes]] | int | None:
        reply = self._request_log(record, "read_streams", offset)
        if isinstance(reply, list):
            return reply
        if not record.order.has_separate_stderr:
            return self._read(record, offset)
        if record.is_finished and record.written > offset:  # the output in the record mixes both streams
            raise MeshError(
                f"the output of job {record.job_id} is incomplete because its host is not responding or has lost the "
                f"log; run `zmesh job logs {record.job_id}` to see the last part"
            )
        return []

    def _request_log(self, record: Record, method: str, offset: int) -> Any:
        if record.node not in self._live_nodes():
            return None
        return self._call_manager(record.node, method, record.run, offset)

    @staticmethod
    def resume() -> None:
        """Start this host's job manager if a previous node left job records behind."""
        own_node = internal.node_info()
        files = RecordFiles(own_node.run_dir)
        if files.names() and find_manager(own_node.id) is None:
            list(files.load())  # raises for a record in a newer format, with which the manager could not start
            ensure_manager(own_node.id)

    def _call_manager(self, node: str, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a host's job manager. Return None if it has none, or _NO_REPLY if it timed out or has just died."""
        while True:
            began_s = time.monotonic()
            try:
                manager = find_manager(node)
                if manager is None:
                    return None
                return api.get(getattr(manager, method).remote(*args, **kwargs), timeout=CALL_TIMEOUT_S)
            except MeshError as error:
                if not (isinstance(error, TimeoutError) and internal.was_away(began_s, began_s + CALL_TIMEOUT_S)):
                    return _NO_REPLY

    @staticmethod
    def _live_nodes() -> list[str]:
        return list(cluster.python_versions())


def _check_request(command: str, amounts: Mapping[str, float], restarts: int) -> None:
    if not is_text(command) or not command.strip():
        raise ConfigError(f"the command of a job must be a non-empty string; got {command!r}")
    for key, amount in amounts.items():
        if not is_amount(amount):
            raise ConfigError(f"{key} of a job must be a non-negative number; got {amount!r}")
    check_integer("restarts", restarts, 0, INT32_MAX)


def _pack(working_dir: str | None, excludes: Sequence[str], runtime_env: Mapping[str, Any]) -> bytes:
    """Return the package of a job, or b"" if it has no files."""
    files = job_environment.module_files(runtime_env)
    if working_dir is not None:
        if not os.path.isdir(working_dir):
            raise ConfigError(f"the working_dir of a job must be a directory; got {working_dir}")
        files += archives.files_of(os.path.abspath(working_dir), module=False, excludes=excludes)
    elif not files:
        return b""
    _, package = archives.pack(files)
    if len(package) <= PACKAGE_BYTES_MAX:
        return package
    what = "py_modules" if working_dir is None else f"working_dir {working_dir}"
    raise ConfigError(
        f"{what} is too large for a job: {len(package):,} bytes when packed, and the limit is {PACKAGE_BYTES_MAX:,}"
    )


def _output_after(tail: bytes, written: int, offset: int) -> bytes:
    """Return the output after `offset`, given its total size `written` and its surviving tail."""
    lost = written - len(tail) - offset
    return f"[zmesh: {lost:,} bytes of output are lost]\n".encode() + tail if lost > 0 else tail[-lost:]


def new_id() -> str:
    """Return a random job ID."""
    return f"job-{secrets.token_hex(5)}"


def check_variables(environment: Mapping[str, str]) -> None:
    """Raise ConfigError unless the environment variables of a job are strings."""
    for key, value in environment.items():
        if not (is_text(key) and is_text(value)):
            raise ConfigError(f"environment variable {key!r} of a job must be a string; got {type(value).__name__}")


def check_id(job_id: str) -> str:
    """Validate and return a job ID that a user has chosen.

    Raises:
        ArgumentError: The ID has a control character, or is too long for a file name.
    """
    if not (is_text(job_id) and job_id.isprintable() and job_id):
        raise ArgumentError(f"a job ID must be a non-empty string of printable characters; got {job_id!r}")
    is_short_word = len(job_id) <= 100 and all(character.isalnum() or character in "-_" for character in job_id)
    if not is_short_word and len(quote(job_id, safe="").replace(".", "%2E")) > ID_BYTES_MAX:
        raise ArgumentError(
            f"a job ID must have at most {ID_BYTES_MAX} bytes, of which all but ASCII letters, digits, '-' and '_' "
            f"count three times; got {job_id!r}"
        )
    return job_id


def _hand_to_manager(record: Record, live_nodes: list[str]) -> None:
    """Submit a new record to the first of the job's hosts that accepts it."""
    job_id = record.job_id
    error: MeshError | None = None
    # The first pass skips hosts whose managers are slow to start. The second pass waits for them.
    for timeout_s, node in itertools.product((START_TIMEOUT_S, None), ranked(job_id, live_nodes)):
        try:
            manager = ensure_manager(node, timeout_s)
            copies = api.get(manager.submit.remote(record))
        except MeshError as failure:  # try the next host, which is safe because submission is idempotent
            error = failure
            continue
        if copies < min(COPIES, len(live_nodes)):
            warn("jobs.few_copies", f"job {job_id} is recorded on only {copies} host(s) so far")
        return
    raise MeshError(f"no host accepted the job: {error}")
