"""The job manager actor, which stores and replicates job records on one host, and runs the jobs assigned to it.

It carries out the decisions of its JobTable. It is created when the first record reaches the host, exits with the node,
and is restarted if it is killed.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zmesh import _system, actor
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._api.observer import Observer, publish
from zmesh._base.own_work import own_work
from zmesh._jobs import directories, streams
from zmesh._jobs.backlogs import backlogs_of
from zmesh._jobs.hosts import NAMESPACE, find_manager, manager_name
from zmesh._jobs.job_table import JobTable
from zmesh._jobs.log_directory import create_log_directory, evict_files, job_of_file, log_name, restore_log_directory
from zmesh._jobs.record import OUTPUT_BYTES_MAX, Chunk, Record, monitoring_row
from zmesh._jobs.record_files import RecordFiles
from zmesh._jobs.runner import TERMINATE_GRACE_S, JobRunner, NoStore
from zmesh._options.job_directories import FILES_SUFFIX, remove_unless_held
from zmesh._replication.peers import NOT_READY, Peers, poll
from zmesh._replication.record import COPIES, Run
from zmesh._replication.table import SyncReply
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ActorDiedError, GetTimeoutError, MeshError
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

POLL_INTERVAL_S = 1.0  # the pause between steps when idle
BUSY_INTERVAL_S = 0.1  # the pause between steps while a reply is pending
MIN_INTERVAL_S = 0.005  # the first pause after an event; it doubles with each step
PENDING_NOTICE_S = 5.0  # a start that takes longer is reported as waiting for CPUs
HANDOVER_TIMEOUT_S = 2.0  # how long a leaving host waits for others to acknowledge its last records
REPLICATION_TIMEOUT_S = 30.0  # how long `submit` waits for the other holders to store a new record
READ_BYTES_MAX = 1 << 20

_JOB_ID_VARIABLE = b"ZMESH_JOB"

_log = logging.getLogger("zmesh.jobs")


@dataclass(slots=True)
class _LocalRun:
    """A run on this host.

    Attributes:
        runner: The handle to its JobRunner.
        start_ref: Becomes ready when the command has started.
        log: The path of its log; see streams.py.
        created_s: When the runner was created.
        exit_ref: Resolves to the exit code. None until the command has started.
        written: The size of its output, as last reported to the job table.
    """

    runner: actor.ActorHandle
    start_ref: ObjectRef[int]
    log: str
    created_s: float
    exit_ref: ObjectRef[int] | None = None
    written: int = 0
    is_stopping: bool = False
    has_released_cpus: bool = False


@own_work
class JobManager:
    """The job manager actor. A background thread steps the job table; one lock guards all state."""

    def __init__(self) -> None:
        self._me: str = get_runtime_context().get_node_id()
        self._node_name = ""  # looked up when the first job starts
        self._table = JobTable(self._me)
        self._files = RecordFiles(internal.node_info().run_dir)
        self._table.restore(list(self._files.load()), time.time(), self._files.peers_seen_s())
        self._table.mark_leaving(self._files.stopped_nodes() - {self._me})
        self._has_unacknowledged_updates = False
        self._has_handed_over = False
        self._changed = threading.Condition()
        self._is_step_requested = False
        self._runs: dict[Run, _LocalRun] = {}
        self._peers = Peers(self._me, self._table, self._changed, ensure_manager, self._wake)
        self._published: list[Record] = []  # the records last published to monitoring
        self._log_directory, self._log_directory_lock = create_log_directory()
        self._finished_sizes: dict[str, int] = {}  # the bytes in each finished run's directory; see `evict_files`
        self._unplaced: list[Record] = []
        internal.watch_backlog(self._backlogs)
        threading.Thread(target=self._step_forever, daemon=True).start()
        threading.Thread(target=directories.keep_contents, args=(self._me, self._manifests), daemon=True).start()

    # Remote methods.

    def submit(self, record: Record) -> int:
        """Store a new job, wait until COPIES hosts (or all, if fewer) have it, and return the number that do."""
        with self._changed:
            self._table.merge([record])
            self._files.save(self._table.records)
            self._wake()
            members = self._peers.members().keys()

            def is_stored() -> bool:
                usable = members - self._peers.unusable()
                return self._table.copies(record.job_id) >= min(COPIES, len(usable))

            self._changed.wait_for(is_stored, timeout=REPLICATION_TIMEOUT_S)
            return self._table.copies(record.job_id)

    def merge(self, records: list[Record], sender: str) -> SyncReply[Record]:
        """Merge records from another host; see `JobTable.merge`."""
        with self._changed:
            if not self._table.is_probe(records, sender):
                self._wake()
            return self._table.merge(records, sender)

    def lookup(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record | None:
        """Look up a job; see `JobTable.lookup`."""
        with self._changed:
            if stop or delete:
                self._wake()
            return self._table.lookup(job_id, stop=stop, delete=delete)

    def all(self) -> list[Record]:
        """Return all records on this host."""
        with self._changed:
            return self._table.listed()

    def read(self, run: Run, start: int) -> bytes | int | None:
        """Return a chunk of a local run's output from offset `start`, or None if its log is not on this host.

        If that part has been removed, return the offset at which the log continues.
        """
        parts = streams.read(self._log_path(run), start, READ_BYTES_MAX)
        if parts is None:
            return next((offset for offset in streams.offsets(self._log_path(run)) if offset > start), None)
        return b"".join(data for _, data in parts)

    def read_streams(self, run: Run, start: int) -> list[tuple[int, bytes]] | None:
        """Like `read`, but return a list of (stream, bytes), or None. Output before `start` may then be removed."""
        streams.rotate(self._log_path(run), start)
        return streams.read(self._log_path(run), start, READ_BYTES_MAX)

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run a function on this host; see hosts.py. It must be idempotent, and wait for no other manager."""
        return function(*args)

    def __zmesh_save__(self) -> None:
        """If this host is leaving, delay it until its runs have exited and the other hosts have their records."""
        if self._has_handed_over or get_runtime_context().leaving_in() is None:
            return
        self._has_handed_over = True
        with self._changed:
            self._wake()
            self._changed.wait_for(lambda: not self._runs, timeout=TERMINATE_GRACE_S + HANDOVER_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_unacknowledged_updates, timeout=HANDOVER_TIMEOUT_S)

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing, because the constructor loads the records from their files."""

    def _log_path(self, run: Run) -> str:
        return os.path.join(self._log_directory, log_name(*run))

    def _manifests(self) -> list[Chunk]:
        with self._changed:
            uploads = [record.order.upload for record in self._table.records.values() if not record.is_finished]
        return [upload.manifest for upload in uploads if upload and upload.manifest]

    def _wake(self) -> None:
        self._is_step_requested = True
        self._changed.notify_all()

    # The background thread.

    def _step_forever(self) -> None:
        pause_s = MIN_INTERVAL_S
        while True:
            try:
                self._step()
            except MeshError as error:  # the node is busy or shutting down
                _log.debug("%s", error)
            except Exception:  # all jobs depend on this thread, so it must survive
                _log.exception("unexpected error in the job manager; retrying shortly")
            with self._changed:
                is_busy = self._peers.is_busy or any(
                    local_run.exit_ref is None or local_run.is_stopping or self._has_handed_over
                    for local_run in self._runs.values()
                )
                pause_s = min(2 * pause_s, BUSY_INTERVAL_S if is_busy else POLL_INTERVAL_S)
                if self._changed.wait_for(lambda: self._is_step_requested, timeout=pause_s):
                    pause_s = MIN_INTERVAL_S  # replies will arrive soon
                self._is_step_requested = False

    def _step(self) -> None:
        members = self._peers.members()
        self._release_cpus_of_drivers()
        with self._changed:
            now = time.time()
            with contextlib.suppress(OSError):  # a job that needs the directory reports the error
                self._clean_logs()
            self._process_events(now)
            unusable = self._peers.unusable()
            actions = self._table.step(members, self._runs, now, unusable, self._peers.other_pythons)
            self._has_unacknowledged_updates, self._unplaced = bool(actions.send), self._table.unplaced
            self._files.save(self._table.records)  # first, so that a restarted manager knows of every started run
            if len(members) > 1 or not self._table.is_restoring:
                self._files.save_peers_seen(now, has_peers=len(members) > 1)
            for record in actions.start:
                self._start(record)
            for run in actions.stop:
                local_run = self._runs[run]
                if not local_run.is_stopping and local_run.exit_ref is not None:
                    local_run.is_stopping = True
                    local_run.runner.stop.remote()
            for run in actions.kill:
                actor.kill(self._runs.pop(run).runner)
            self._peers.send(actions.send, members, now)
            records = [record for record in self._table.records.values() if not record.deleted]
            if records != self._published:
                self._published = records
                publish("job", [monitoring_row(record) for record in records])
            self._changed.notify_all()

    def _backlogs(self) -> list[internal.Backlog]:
        """Return the jobs that wait for a host, grouped by their resources."""
        return backlogs_of(self._unplaced, self._published, time.time())

    def _release_cpus_of_drivers(self) -> None:
        """Release the CPUs of commands that have connected to the mesh, because their own tasks need them."""
        reserving = {
            run.id: local_run
            for run, local_run in self._runs.items()
            if local_run.exit_ref is not None and not local_run.has_released_cpus
        }
        if not reserving:
            return
        for pid in Observer().driver_pids(self._me):
            local_run = reserving.get(_job_of(pid))
            if local_run is not None and not local_run.has_released_cpus:
                local_run.has_released_cpus = True
                local_run.runner.lend.remote([local_run.exit_ref])

    def _clean_logs(self) -> None:
        """Recreate the log directory if necessary. Remove the files of deleted and expired jobs, and excess files."""
        self._log_directory, self._log_directory_lock = restore_log_directory(
            self._log_directory, self._log_directory_lock
        )
        running_prefixes = tuple(f"{run.log}-" for run in self._runs.values())
        finished: set[str] = set()
        for name in os.listdir(self._log_directory):
            path, record = os.path.join(self._log_directory, name), self._table.records.get(job_of_file(name))
            is_deleted = record is None or record.deleted
            if not name.endswith(FILES_SUFFIX):
                if is_deleted:
                    os.unlink(path)
            elif not path.startswith(running_prefixes):
                if is_deleted:
                    remove_unless_held(path)
                else:
                    finished.add(path)
        evict_files(finished, self._finished_sizes)

    def _process_events(self, now: float) -> None:
        """Process the replies from peers, and the progress of local runs."""
        self._peers.receive()
        for run, local_run in list(self._runs.items()):
            self._poll_run(run, local_run, now)

    def _poll_run(self, run: Run, local_run: _LocalRun, now: float) -> None:
        """Report a local run's start, new output and exit to the job table."""
        if local_run.exit_ref is None:
            pid_or_error = poll(local_run.start_ref, lambda error: error)
            if not isinstance(pid_or_error, int) and get_runtime_context().leaving_in() is not None:
                actor.kill(self._runs.pop(run).runner)  # the job table moves the job to another host
                return
            if pid_or_error is NOT_READY:
                if now > local_run.created_s + PENDING_NOTICE_S:
                    record = self._table.records.get(run.id)
                    has_pip = record is not None and "pip" in record.order.runtime_env
                    has_files = record is not None and bool(record.order.upload and record.order.upload.manifest)
                    causes = "pip, or for " * has_pip + "its files, or for " * has_files
                    self._table.on_waiting(run, f"waiting for {causes}free CPUs on its host")
                return
            if isinstance(pid_or_error, ActorDiedError) and pid_or_error.may_have_run:
                del self._runs[run]  # the command may have started, so the next step treats the attempt as lost
                return
            if isinstance(pid_or_error, Exception):
                why = str(pid_or_error).splitlines()[0] if str(pid_or_error) else type(pid_or_error).__name__
                self._table.on_failed(run, f"failed to start: {why}", now)
                del self._runs[run]
                return
            local_run.exit_ref = local_run.runner.wait.remote()
            self._table.on_started(run, now)
        exit_code = poll(local_run.exit_ref, lambda error: None)
        output, size = streams.tail(local_run.log, OUTPUT_BYTES_MAX)
        if size > local_run.written:
            local_run.written = size
            self._table.on_output(run, output, size)
        if exit_code is not NOT_READY:
            if exit_code != 0 and get_runtime_context().leaving_in() is not None:
                self._table.on_host_leaving(run, exit_code, now)
            elif exit_code is not None:  # otherwise the runner was killed, which the next step detects
                self._table.on_exited(run, exit_code, now)
            del self._runs[run]

    def _start(self, record: Record) -> None:
        run, order = record.run, record.order
        this_node = NodeAffinitySchedulingStrategy(self._me)
        resources = dict(order.resources)
        options: dict[str, Any] = {
            "num_cpus": order.num_cpus,
            "num_gpus": resources.pop("GPU", 0),
            "memory": resources.pop("memory", None),
            "resources": resources,
            "scheduling_strategy": this_node,
            "max_concurrency": 3,
            "checkpoint": NoStore(),
        }
        runner = remote(JobRunner).options(**options).remote()
        self._node_name = self._node_name or next(
            node["NodeName"] for node in cluster.nodes() if node["NodeID"] == self._me
        )
        start_ref = runner.start.remote(order, self._me, self._node_name, self._log_path(run), run.attempt)
        self._runs[run] = _LocalRun(runner, start_ref, self._log_path(run), time.time())


def _job_of(pid: int) -> str:
    """Return the ID of the job that a local process belongs to, including child processes, or ""."""
    return _system.initial_environment(pid).get(_JOB_ID_VARIABLE, b"").decode()


def ensure_manager(node: str, timeout_s: float | None = None) -> Any:
    """Return the job manager of a host, creating it if necessary. Only the creation needs a worker there."""
    if (manager := find_manager(node)) is not None:
        return manager
    on_node = NodeAffinitySchedulingStrategy(node)
    create = remote(_create_manager).options(num_cpus=0, scheduling_strategy=on_node, name="start the job manager")
    ref = create.remote(node)
    try:
        return api.get(ref, timeout=timeout_s)
    except GetTimeoutError:
        api.cancel(ref)
        raise


@own_work
def _create_manager(node: str) -> Any:
    """Return this host's job manager, creating it if necessary.

    This runs as a task on the manager's host, because a detached actor belongs to the node that creates it.
    """
    options: dict[str, Any] = {
        "lifetime": "detached",
        "get_if_exists": True,
        "num_cpus": 0,
        "max_concurrency": 16,
        "checkpoint": NoStore(),
        "max_restarts": -1,
        "max_task_retries": -1,  # all methods are idempotent
    }
    return remote(JobManager).options(name=manager_name(node), namespace=NAMESPACE, **options).remote()
