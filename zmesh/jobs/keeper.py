"""The actor that keeps the records of jobs on one host, and runs those that are for this host.

It does what its ledger decides. It is made on a host when the first record comes there, and ends with the node. If it
is killed, another takes its place.
"""

import contextlib
import fcntl
import glob
import logging
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zmesh import actor, api, cluster
from zmesh.exceptions import ActorNotFoundError, MeshError
from zmesh.jobs import streams
from zmesh.jobs.ledger import Answer, Ledger, Member, Run
from zmesh.jobs.record import COPIES, OUTPUT_BYTES_MAX, Record, told
from zmesh.jobs.runner import TERM_S, NoStore, Runner
from zmesh.jobs.shelf import Shelf
from zmesh.observer import Observer, tell
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

NAMESPACE = "_zmesh"  # with _, as other hosts have all that a keeper knows: it is no reason to keep a host
LOOK_S = 1.0  # between two looks, if nothing happens
BUSY_S = 0.1  # the same while an answer is awaited
SOON_S = 0.005  # the same at first, after news
ASK_S = 5.0  # so often a keeper asks those that it knows whether they live: one that was killed leaves a job unfinished
WAITS_S = 5.0  # a start that takes longer waits for CPUs
HAND_OVER_S = 2.0  # a host that leaves waits so long for the others to confirm its last records
READ_BYTES_MAX = 1 << 20

NEW_S = 60.0  # a folder for logs that is younger may not be locked yet
_LOGS = "zmesh-job-logs-"
_VARIABLE = b"ZMESH_JOB="

_log = logging.getLogger("zmesh.jobs")


@dataclass(slots=True)
class _Here:
    """A run on this host: its actor, the refs of its start and, once it runs, of its end, and its log."""

    runner: Any
    begun: Any
    log: str
    since_s: float
    ended: Any = None
    written: int = 0
    asked: bool = False  # to end
    lends: bool = False  # its CPUs


class Keeper:
    """The records of one host."""

    def __init__(self) -> None:
        self._me: str = get_runtime_context().get_node_id()
        self._name = ""  # of the node
        self._ledger = Ledger(self._me)
        self._shelf = Shelf(api.auto_init().information["run_dir"])
        self._ledger.take(self._shelf.load())
        self._ledger.leaves(self._shelf.stopped() - {self._me})
        self._other_pythons: set[str] = set()  # minor versions of the members that cannot run a keeper of this one
        self._has_news_for_others = False
        self._has_handed_over = False
        self._changed = threading.Condition()
        self._news = False
        self._here: dict[Run, _Here] = {}
        self._peers: dict[str, Any] = {}  # {node: handle of its keeper}
        self._making: dict[str, Any] = {}  # {node: ref of that handle}
        self._telling: dict[str, tuple[Any, list[Record]]] = {}  # {node: (ref of its answer, what it was told)}
        self._told: list[Record] = []  # what those that watch were told
        self._asked_s = 0.0  # when it last asked the others
        self._logs, self._lock = folder_for_logs()
        threading.Thread(target=self._serve, daemon=True).start()

    # What others ask.

    def submit(self, record: Record) -> int:
        """Keep a new job. Return how many hosts have it: COPIES, or all that there are. Waits for these."""
        with self._changed:
            self._ledger.take([record])
            self._shelf.save(self._ledger.records)
            self._wake()
            enough = min(COPIES, len(self._members()))
            self._changed.wait_for(lambda: self._ledger.copies(record.job_id) >= enough, timeout=30.0)
            return self._ledger.copies(record.job_id)

    def take(self, records: list[Record], sender: str) -> Answer:
        """See Ledger.take."""
        with self._changed:
            self._wake()
            return self._ledger.take(records, sender)

    def ask(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record | None:
        """See Ledger.ask."""
        with self._changed:
            if stop or delete:
                self._wake()
            return self._ledger.ask(job_id, stop=stop, delete=delete)

    def all(self) -> list[Record]:
        """Return all records that are here."""
        with self._changed:
            return list(self._ledger.records.values())

    def read(self, run: Run, start: int) -> bytes | None:
        """Return what a run on this host has written from a byte on, some of it; None if its log is not here."""
        try:
            with open(self._log(run), "rb") as file:
                file.seek(start)
                return file.read(READ_BYTES_MAX)
        except FileNotFoundError:
            return None

    def read_streams(self, run: Run, start: int) -> list[tuple[int, bytes]] | None:
        """Return the same as `read`, as a list of (stream, bytes)."""
        data = self.read(run, start)
        return None if data is None else streams.split(self._log(run), start, data)

    def __zmesh_save__(self) -> None:
        """If this host leaves, wait until its runs have ended and the others know. The node waits for that."""
        if self._has_handed_over or get_runtime_context().leaving_in() is None:
            return
        self._has_handed_over = True
        with self._changed:
            self._wake()
            self._changed.wait_for(lambda: not self._here, timeout=TERM_S + HAND_OVER_S)
            self._changed.wait_for(lambda: not self._has_news_for_others, timeout=HAND_OVER_S)

    def __zmesh_restore__(self, state: None) -> None:
        """Do nothing: the records are on the shelf."""

    def _log(self, run: Run) -> str:
        return os.path.join(self._logs, f"{run[0]}.{run[1]}")

    def _wake(self) -> None:
        self._news = True
        self._changed.notify_all()

    # What it does.

    def _serve(self) -> None:
        pause_s = SOON_S
        while True:
            try:
                self._look()
            except MeshError as error:  # the node is busy, or on its way out
                _log.debug("%s", error)
            except Exception:  # this thread is what keeps all jobs going
                _log.exception("the jobs of this host are looked at again in a moment")
            with self._changed:
                awaited = (
                    self._making
                    or self._telling
                    or any(one.ended is None or one.asked or self._has_handed_over for one in self._here.values())
                )
                pause_s = min(2 * pause_s, BUSY_S if awaited else LOOK_S)
                if self._changed.wait_for(lambda: self._news, timeout=pause_s):
                    pause_s = SOON_S  # the answers to what follows come soon
                self._news = False

    def _members(self) -> dict[str, Member]:
        """Return the living hosts on which jobs may run. Note those that leave, and those with another Python."""
        told = api.auto_init().status()
        alone = {"node": told["node"], "state": "alive", "name": "", **told["resources"]}
        known = [one for one in told.get("members") or [alone] if one["total"]]
        living = [one for one in known if one["state"] in ("alive", "suspect", "leaving")]
        with self._changed:
            self._ledger.leaves(one["node"] for one in known if one["state"] in ("leaving", "left"))
            if get_runtime_context().leaving_in() is not None:
                self._ledger.leaves([self._me])
            self._other_pythons = {cluster.other_python(one) for one in living} - {""}
        members = {
            one["node"]: Member(
                {"CPU": 0.0, **one["available"]} if one["state"] != "leaving" else {"CPU": -1.0}, one["total"]
            )
            for one in living
            if not cluster.other_python(one)
        }
        return {self._me: Member({"CPU": -1.0}, {})} | members

    def _look(self) -> None:
        members = self._members()
        self._lend()
        with self._changed:
            now = time.time()
            self._hear(now)
            todo = self._ledger.look(members, self._here, now, self._other_pythons)
            self._has_news_for_others = bool(todo.tell)
            self._shelf.save(self._ledger.records)  # before anything starts
            for record in todo.start:
                self._start(record)
            for run in todo.stop:
                one = self._here[run]
                if not one.asked and one.ended is not None:
                    one.asked = True
                    one.runner.stop.remote()
            for run in todo.kill:
                actor.kill(self._here.pop(run).runner)
            for node in [node for node in self._peers if node not in members]:
                del self._peers[node]
            if now >= self._asked_s + ASK_S:
                self._asked_s = now
                todo.tell = self._ledger.questions(members) | todo.tell
            for node, records in todo.tell.items():
                self._tell(node, records)
            self._tidy()
            records = [record for record in self._ledger.records.values() if not record.deleted]
            if records != self._told:
                self._told = records
                tell("job", [told(record) for record in records])
            self._changed.notify_all()

    def _lend(self) -> None:
        """Have commands that are programs of the mesh give their CPUs back: what they submit needs these."""
        booking = {run[0]: one for run, one in self._here.items() if one.ended is not None and not one.lends}
        if not booking:
            return
        for row in Observer().look([self._me], ["job"]).rows:
            one = booking.get(_job_of(row[1][1]))
            if one is not None and not one.lends:
                one.lends = True
                one.runner.lend.remote([one.ended])

    def _tidy(self) -> None:
        """Remove the logs of jobs that are forgotten."""
        for name in os.listdir(self._logs):
            record = self._ledger.records.get(name.rpartition(".")[0])
            if record is None or record.deleted:
                os.unlink(os.path.join(self._logs, name))

    def _hear(self, now: float) -> None:
        """Take note of what has come: answers, and the ends of runs here."""
        for node, ref in list(self._making.items()):
            made = _value(ref, lambda error: None)
            if made is not _NOTHING:
                del self._making[node]
                if made is not None:
                    self._peers[node] = made
                    self._asked_s = 0.0
        for node, (ref, records) in list(self._telling.items()):
            answer = _value(ref, lambda error: None)
            if answer is not _NOTHING:
                del self._telling[node]
                if answer is None:  # the process is gone: another will take its place
                    self._peers.pop(node, None)
                    self._ledger.unreachable(node)
                else:
                    self._ledger.told(node, records, answer)
        for run, one in list(self._here.items()):
            self._follow(run, one, now)

    def _follow(self, run: Run, one: _Here, now: float) -> None:
        if one.ended is None:
            begun = _value(one.begun, lambda error: error)
            if not isinstance(begun, int) and get_runtime_context().leaving_in() is not None:
                actor.kill(self._here.pop(run).runner)  # the ledger gives the job to another host
                return
            if begun is _NOTHING:
                if now > one.since_s + WAITS_S:
                    self._ledger.waits(run, "it was given to a host whose CPUs are in use, and waits there")
                return
            if isinstance(begun, Exception):
                why = str(begun).splitlines()[0] if str(begun) else type(begun).__name__
                self._ledger.failed(run, f"it could not be started: {why}", now)
                del self._here[run]
                return
            one.ended = one.runner.wait.remote()
            self._ledger.began(run, now)
        code = _value(one.ended, lambda error: None)
        with contextlib.suppress(FileNotFoundError), open(one.log, "rb") as file:  # a cleaner of /tmp may remove it
            size = os.fstat(file.fileno()).st_size
            if size != one.written:
                one.written = size
                file.seek(max(0, size - OUTPUT_BYTES_MAX))
                self._ledger.wrote(run, file.read(OUTPUT_BYTES_MAX), size)
        if code is not _NOTHING:
            if code != 0 and get_runtime_context().leaving_in() is not None:
                self._ledger.left(run, code, now)
            elif code is not None:  # else its process was killed, as the ledger sees
                self._ledger.ended(run, code, now)
            del self._here[run]

    def _start(self, record: Record) -> None:
        run, order = (record.job_id, record.attempt), record.order
        here = NodeAffinitySchedulingStrategy(self._me)
        others = dict(order.resources)
        options = {
            "num_cpus": order.num_cpus,
            "num_gpus": others.pop("GPU", 0),
            "memory": others.pop("memory", None),
            "resources": others,
            "scheduling_strategy": here,
            "max_concurrency": 3,
            "checkpoint": NoStore(),
        }
        runner = remote(Runner).options(**options).remote()
        self._name = self._name or next(one["NodeName"] for one in cluster.nodes() if one["NodeID"] == self._me)
        begun = runner.begin.remote(order, self._me, self._name, self._log(run))
        self._here[run] = _Here(runner, begun, self._log(run), time.time())

    def _tell(self, node: str, records: list[Record]) -> None:
        """Tell a host of records, unless it has not answered to the last ones yet."""
        peer = self._peers.get(node)
        if peer is None and node not in self._making:
            self._making[node] = keeper_on(node)
        elif peer is not None and node not in self._telling:
            self._telling[node] = peer.take.remote(records, self._me), records


_NOTHING = object()


def _value(ref: Any, failed: Callable[[Exception], Any]) -> Any:
    """Return the value of a ref, or what `failed` makes of its error; _NOTHING if it is not there yet."""
    if not api.wait([ref], timeout=0)[0]:
        return _NOTHING
    try:
        return api.get(ref)
    except Exception as error:
        return failed(error)


def _job_of(pid: int) -> str:
    """Return the ID of the job to which a process of this host belongs, also as a child of its command; else ""."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            variables = file.read().split(b"\0")
    except OSError:  # it has ended
        return ""
    return next((one[len(_VARIABLE) :].decode() for one in variables if one.startswith(_VARIABLE)), "")


def folder_for_logs() -> tuple[str, int]:
    """Make a folder, and return it with a descriptor that locks it. Remove those whose keepers have ended.

    A keeper is killed when its node ends, so it cannot remove its own.
    """
    for old in glob.glob(os.path.join(tempfile.gettempdir(), f"{_LOGS}*")):
        with contextlib.suppress(OSError):  # it is in use, belongs to another user, or has just been removed
            if time.time() - os.stat(old).st_mtime > NEW_S:
                lock = _locked(old)
                shutil.rmtree(old, ignore_errors=True)
                os.close(lock)
    folder = tempfile.mkdtemp(prefix=_LOGS)
    return folder, _locked(folder)


def _locked(folder: str) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def name_on(node: str) -> str:
    """Return the name of the keeper of a host."""
    return f"jobs on {node}"


def find_keeper(node: str) -> Any:
    """Return the keeper of a host, None if it has none."""
    try:
        return actor.get_actor(name_on(node), NAMESPACE)
    except ActorNotFoundError:
        return None


def keeper_on(node: str) -> Any:
    """Return a ref of the keeper of a host, which is made there if need be. Does not wait."""
    there = NodeAffinitySchedulingStrategy(node)
    return remote(_make).options(num_cpus=0, scheduling_strategy=there, name="find the keeper of jobs").remote(node)


def _make(node: str) -> Any:
    """Return the keeper of this host. A detached actor belongs to the host on which it was made."""
    options = {
        "lifetime": "detached",
        "get_if_exists": True,
        "num_cpus": 0,
        "max_concurrency": 16,
        "checkpoint": NoStore(),
        "max_restarts": -1,
        "max_task_retries": -1,  # what is told or asked twice makes no difference
    }
    return remote(Keeper).options(name=name_on(node), namespace=NAMESPACE, **options).remote()
