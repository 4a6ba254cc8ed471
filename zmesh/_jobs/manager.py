"""The job manager actor, which stores and replicates job records on one host, and runs the jobs assigned to it.

It carries out the decisions of its JobTable. It is created when the first record reaches the host, exits with the node,
and is restarted if it is killed.
"""

import contextlib
import logging
import os
import threading
import time
from dataclasses import dataclass
from typing import Any

from zmesh import _system, actor
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._api.observer import Observer, publish
from zmesh._jobs import environment as job_environment
from zmesh._jobs import streams
from zmesh._jobs.backlogs import backlogs_of
from zmesh._jobs.job_table import JobTable, Run, SyncReply
from zmesh._jobs.log_directory import create_log_directory, evict_files, job_of_file, log_name, restore_log_directory
from zmesh._jobs.peers import NOT_READY, Peers, poll
from zmesh._jobs.record import COPIES, OUTPUT_BYTES_MAX, Record, monitoring_row
from zmesh._jobs.record_files import RecordFiles
from zmesh._jobs.runner import TERM_S, JobRunner, NoStore
from zmesh._options.job_directories import FILES_SUFFIX, remove_unless_held
from zmesh.exceptions import ActorNotFoundError, GetTimeoutError, MeshError
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

NAMESPACE = "_zmesh"  # starts with _, so the actor does not keep a host alive: its state is replicated
POLL_INTERVAL_S = 1.0  # between steps, when idle
BUSY_INTERVAL_S = 0.1  # between steps, while a reply is pending
MIN_INTERVAL_S = 0.005  # between the first steps after an event
PENDING_NOTICE_S = 5.0  # a start that takes longer is reported as waiting for CPUs
HANDOVER_TIMEOUT_S = 2.0  # how long a leaving host waits for others to acknowledge its last records
READ_BYTES_MAX = 1 << 20

_VARIABLE = b"ZMESH_JOB"

_log = logging.getLogger("zmesh.jobs")


@dataclass(slots=True)
class _LocalRun:
    """A run on this host: its JobRunner, the refs of its start and (once it runs) of its exit, and its log file."""

    runner: Any
    begun: Any
    log: str
    since_s: float
    ended: Any = None
    written: int = 0
    asked: bool = False
    lends: bool = False  # it has given its CPUs back


class JobManager:
    """The job manager actor. A background thread steps the job table; one lock guards all state."""

    def __init__(self) -> None:
        self._me: str = get_runtime_context().get_node_id()
        self._name = ""  # of the node
        self._table = JobTable(self._me)
        self._files = RecordFiles(internal.node_info().run_dir)
        self._table.restore(list(self._files.load()), time.time(), self._files.peers_seen_s())
        self._table.mark_leaving(self._files.stopped() - {self._me})
        self._has_news_for_others = False
        self._has_handed_over = False
        self._changed = threading.Condition()
        self._news = False
        self._runs: dict[Run, _LocalRun] = {}
        self._peers = Peers(self._me, self._table, self._changed, ensure_manager, self._wake)
        self._published: list[Record] = []  # the records last published to monitoring
        self._logs, self._lock = create_log_directory()
        self._kept_sizes: dict[str, int] = {}  # see `evict_files`
        self._unplaced: list[Record] = []
        internal.watch_backlog(self._backlogs)
        threading.Thread(target=self._serve, daemon=True).start()

    # Remote methods. During a rolling upgrade, managers of different releases call each other.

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

            self._changed.wait_for(is_stored, timeout=30.0)
            return self._table.copies(record.job_id)

    def merge(self, records: list[Record], sender: str) -> SyncReply:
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
        parts = streams.read(self._log(run), start, READ_BYTES_MAX)
        if parts is None:
            return next((offset for offset in streams.offsets(self._log(run)) if offset > start), None)
        return b"".join(data for _, data in parts)

    def read_streams(self, run: Run, start: int) -> list[tuple[int, bytes]] | None:
        """Return a chunk as a list of (stream, bytes), or None. The caller no longer needs what precedes it."""
        streams.rotate(self._log(run), start)
        return streams.read(self._log(run), start, READ_BYTES_MAX)

    def __zmesh_save__(self) -> None:
        """If this host is leaving, delay it until its runs have exited and the other hosts know."""
        if self._has_handed_over or get_runtime_context().leaving_in() is None:
            return
        self._has_handed_over = True
        with self._changed:
            self._wake()
            self._changed.wait_for(lambda: not self._runs, timeout=TERM_S + HANDOVER_TIMEOUT_S)
            self._changed.wait_for(lambda: not self._has_news_for_others, timeout=HANDOVER_TIMEOUT_S)

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing, because the constructor loads the records from their files."""

    def _log(self, run: Run) -> str:
        return os.path.join(self._logs, log_name(*run))

    def _wake(self) -> None:
        self._news = True
        self._changed.notify_all()

    # The background thread.

    def _serve(self) -> None:
        pause_s = MIN_INTERVAL_S
        while True:
            try:
                self._step()
            except MeshError as error:  # the node is busy or shutting down
                _log.debug("%s", error)
            except Exception:  # all jobs depend on this thread, so it must survive
                _log.exception("unexpected error in the job manager; retrying shortly")
            with self._changed:
                awaited = self._peers.is_busy or any(
                    one.ended is None or one.asked or self._has_handed_over for one in self._runs.values()
                )
                pause_s = min(2 * pause_s, BUSY_INTERVAL_S if awaited else POLL_INTERVAL_S)
                if self._changed.wait_for(lambda: self._news, timeout=pause_s):
                    pause_s = MIN_INTERVAL_S  # replies will arrive soon
                self._news = False

    def _step(self) -> None:
        members = self._peers.members()
        self._lend()
        with self._changed:
            now = time.time()
            with contextlib.suppress(OSError):  # a job that needs the directory reports the error
                self._clean_logs()
            self._process_events(now)
            unusable = self._peers.unusable()
            actions = self._table.step(members, self._runs, now, self._peers.other_pythons, unusable)
            self._has_news_for_others, self._unplaced = bool(actions.send), self._table.unplaced
            self._files.save(self._table.records)  # before anything starts
            if len(members) > 1 or not self._table.is_restoring:
                self._files.note_peers(now, has_peers=len(members) > 1)
            for record in actions.start:
                self._start(record)
            for run in actions.stop:
                one = self._runs[run]
                if not one.asked and one.ended is not None:
                    one.asked = True
                    one.runner.stop.remote()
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

    def _lend(self) -> None:
        """Release the CPUs of commands that have connected to the mesh, because their own tasks need them."""
        booking = {run[0]: one for run, one in self._runs.items() if one.ended is not None and not one.lends}
        if not booking:
            return
        for pid in Observer().driver_pids(self._me):
            one = booking.get(_job_of(pid))
            if one is not None and not one.lends:
                one.lends = True
                one.runner.lend.remote([one.ended])

    def _clean_logs(self) -> None:
        """Make sure of the log directory. Remove the logs and files of deleted and expired jobs, and excess files."""
        self._logs, self._lock = restore_log_directory(self._logs, self._lock)
        running = tuple(f"{run.log}-" for run in self._runs.values())
        finished: set[str] = set()
        for name in os.listdir(self._logs):
            path, record = os.path.join(self._logs, name), self._table.records.get(job_of_file(name))
            is_deleted = record is None or record.deleted
            if not name.endswith(FILES_SUFFIX):
                if is_deleted:
                    os.unlink(path)
            elif not path.startswith(running):
                if is_deleted:
                    remove_unless_held(path)
                else:
                    finished.add(path)
        evict_files(finished, self._kept_sizes)

    def _process_events(self, now: float) -> None:
        """Process the replies from peers, and the progress of local runs."""
        self._peers.receive()
        for run, one in list(self._runs.items()):
            self._follow(run, one, now)

    def _follow(self, run: Run, one: _LocalRun, now: float) -> None:
        if one.ended is None:
            begun = poll(one.begun, lambda error: error)
            if not isinstance(begun, int) and get_runtime_context().leaving_in() is not None:
                actor.kill(self._runs.pop(run).runner)  # the job table moves the job to another host
                return
            if begun is NOT_READY:
                if now > one.since_s + PENDING_NOTICE_S:
                    record = self._table.records.get(run[0])
                    has_pip = record is not None and "pip" in job_environment.decode(record.order.environment)[0]
                    self._table.on_waiting(run, f"waiting for {'pip, or for ' * has_pip}free CPUs on its host")
                return
            if isinstance(begun, Exception):
                why = str(begun).splitlines()[0] if str(begun) else type(begun).__name__
                self._table.on_failed(run, f"failed to start: {why}", now)
                del self._runs[run]
                return
            one.ended = one.runner.wait.remote()
            self._table.on_started(run, now)
        code = poll(one.ended, lambda error: None)
        output, size = streams.tail(one.log, OUTPUT_BYTES_MAX)
        if size > one.written:
            one.written = size
            self._table.on_output(run, output, size)
        if code is not NOT_READY:
            if code != 0 and get_runtime_context().leaving_in() is not None:
                self._table.on_host_leaving(run, code, now)
            elif code is not None:  # otherwise the runner was killed, which the next step detects
                self._table.on_exited(run, code, now)
            del self._runs[run]

    def _start(self, record: Record) -> None:
        run, order = (record.job_id, record.attempt), record.order
        here = NodeAffinitySchedulingStrategy(self._me)
        others = dict(order.resources)
        options: dict[str, Any] = {
            "num_cpus": order.num_cpus,
            "num_gpus": others.pop("GPU", 0),
            "memory": others.pop("memory", None),
            "resources": others,
            "scheduling_strategy": here,
            "max_concurrency": 3,
            "checkpoint": NoStore(),
        }
        runner = remote(JobRunner).options(**options).remote()
        self._name = self._name or next(one["NodeName"] for one in cluster.nodes() if one["NodeID"] == self._me)
        begun = runner.start.remote(order, self._me, self._name, self._log(run))
        self._runs[run] = _LocalRun(runner, begun, self._log(run), time.time())


def _job_of(pid: int) -> str:
    """Return the ID of the job that a local process belongs to, including child processes, or ""."""
    return _system.initial_environment(pid).get(_VARIABLE, b"").decode()


def manager_name(node: str) -> str:
    """Return the actor name of a host's job manager."""
    return f"jobs on {node}"


def find_manager(node: str) -> Any:
    """Return the job manager of a host, or None if it has none."""
    try:
        return actor.get_actor(manager_name(node), NAMESPACE)
    except ActorNotFoundError:
        return None


def ensure_manager(node: str, timeout_s: float | None = None) -> Any:
    """Return the job manager of a host, creating it if necessary. Only that costs a process on the host."""
    if (found := find_manager(node)) is not None:
        return found
    there = NodeAffinitySchedulingStrategy(node)
    make = remote(_make).options(num_cpus=0, scheduling_strategy=there, name="start the job manager")
    ref = make.remote(node)
    try:
        return api.get(ref, timeout=timeout_s)
    except GetTimeoutError:
        api.cancel(ref)
        raise


def _make(node: str) -> Any:
    """Return this host's job manager. Run it as a task there: a detached actor belongs to the creating host."""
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
