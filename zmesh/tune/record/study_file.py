"""`study.db`: all trials and reports of a search, so that it can go on after its program was killed.

Plain SQLite, which other programs may read while the search runs. `trial` and `report` have JSON for them; what this
program needs of a trial is in `state`. Checkpoints are folders beside the file.
"""

import contextlib
import errno
import fcntl
import json
import logging
import os
import pathlib
import shutil
import socket
import sqlite3
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, count
from math import inf
from operator import is_
from typing import Any
from weakref import WeakValueDictionary

from zmesh import stored
from zmesh._formats import check_format
from zmesh._urls import join, redact
from zmesh.exceptions import ConfigError, MeshError, ObjectLostError, TuneError
from zmesh.runs import scratch
from zmesh.runs.checkpoints import LENT, Checkpoint, folder_name, rename
from zmesh.runs.settings import CheckpointConfig
from zmesh.runs.storage import Storage, is_url, plain_path
from zmesh.tune.experiment import RUNNING, Trial
from zmesh.tune.record import optuna_tables
from zmesh.tune.record.disks import is_on_network
from zmesh.tune.record.keepers import Keepers, Statement, snapshot, without_log
from zmesh.tune.record.optuna_tables import config_text, text

FILE = "study.db"
FORMAT = 2  # in the table `zmesh_format`, which format 1 lacks
LOCK = ".lock"
ORIGIN = ".url"  # has that of the storage
CHECKPOINT_S = 10.0  # a running trial's newest checkpoint is written this often, and all that are kept at its end
TABLES_S = 0.5  # so long after a checkpoint the tables follow it to the storage, once for all trials
EPOCH_S = 1_767_225_600  # the start of 2026: seconds since then fit into the 31 bits of `application_id`
LARGE_CONFIG_BYTES = 1 << 20  # of the first trial: a warning says how to store large values once
WARN_S = 60.0  # a disk that cannot be written is mentioned this often

TABLES = """
create table study(key text primary key, value blob);
create table trial(number integer primary key, trial_id text, status text, config text, state blob,
    outcome text, begun real, ended real, results text, iterations integer);
create table report(trial integer, iteration integer, timestamp real, seconds real, metrics text, checkpoint text,
    primary key (trial, iteration)) without rowid;
"""

_log = logging.getLogger("zmesh.tune")


class Record:
    """The files of a search. Use it in one thread.

    Args:
        folder: where they lie; it is made if it is missing.
        storage: where they are copied to, if `storage_path` is a URL.
        is_shared: whether other hosts of the mesh keep copies, too.
        is_new: a run of this name has ended. A copy of it may be left on a host that was cut off then.

    Raises:
        ConfigError: another program runs the search, the folder cannot be written, or it has a newer format.
    """

    def __init__(
        self, folder: str, storage: Storage | None = None, *, is_shared: bool = False, is_new: bool = False
    ) -> None:
        self.folder = folder
        self._writes_best = False
        self._storage = storage
        self._sender = ThreadPoolExecutor(1, "tune-storage") if storage is not None else None
        self._sent: list[Future[None]] = []  # what is on its way to the storage
        self._sent_at = time.monotonic()
        self._saved: dict[int, int] = {}  # {trial: how many of its reports are written}
        self._states: dict[int, tuple[Any, tuple[str, bytes]]] = {}  # {trial: (of what, its config and state)}
        self._written: dict[int, float] = {}  # {trial: when a checkpoint of it was written, by time.monotonic()}
        self._holders: WeakValueDictionary[str, Checkpoint] = WeakValueDictionary()  # {folder: whose files it has}
        self._warned_at = -inf
        self._goals: tuple[tuple[str, str], ...] = ()
        if Record.is_in(folder):
            with contextlib.suppress(sqlite3.Error):  # `_open` reports it
                _connect_to_read(folder).close()
        copy = None if storage is None or is_new else storage.read(FILE)
        if storage is not None and copy:
            _check_copy(copy, redact(join(storage.url, FILE)))
        try:
            os.makedirs(folder, exist_ok=True)
            self._lock = open(os.path.join(folder, LOCK), "a+")  # noqa: SIM115 - open as long as the search runs
        except OSError as error:
            raise ConfigError(
                f"cannot write the results of the search: {error}. Choose another storage_path="
            ) from None
        self._take_lock()
        self._check_storage()
        self._keepers = Keepers(folder) if is_shared else None
        self._elsewhere: dict[tuple[int, int], Checkpoint] = {}  # {(trial, report): checkpoint that other hosts have}
        try:
            self._base = self._open(copy, is_new=is_new)
        except ConfigError:
            self._lock.close()
            raise

    def _take_lock(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                return  # some network disks have no locks
            self._lock.seek(0)
            owner = self._lock.read()
            self._lock.close()
            raise ConfigError(
                f"another program runs this search now ({owner}): {self.folder}. tune.ExperimentAnalysis reads it"
            ) from None
        self._lock.truncate(0)
        self._lock.write(f"process {os.getpid()} on {socket.gethostname()}")
        self._lock.flush()

    def _check_storage(self) -> None:
        """Refuse a folder that has the files of a run with the same name at another URL."""
        if self._storage is None:
            return
        origin = pathlib.Path(self.folder, ORIGIN)
        if not origin.exists() and Record.is_in(self.folder) and self._storage.has(FILE):
            self._lock.close()
            url = redact(self._storage.url)
            raise ConfigError(f"{self.folder} is in the way of the copy of {url}: rename that folder")
        if not origin.exists():
            origin.write_text(self._storage.url)
        elif (url := origin.read_text()) != self._storage.url:
            self._lock.close()
            raise ConfigError(
                f"{self.folder} has the copy of {redact(url)} on this host: remove it, or choose another name"
            )

    def _open(self, copy: bytes | None, *, is_new: bool) -> sqlite3.Connection:
        """Open the file: ours, or a copy of it that is newer, as the search went on elsewhere.

        Newer is the search that began later, by `application_id`, and of one search the copy that went on more often.
        """
        path = os.path.join(self.folder, FILE)
        try:
            base = _connect(path)
            ours = tuple(base.execute(f"pragma {name}").fetchone()[0] for name in ("application_id", "user_version"))
            copies = [] if self._keepers is None else self._keepers.read()
            if copy:
                copies.append((copy, {}))
            for content, checkpoints in [] if is_new else copies:
                version = tuple(int.from_bytes(content[at : at + 4]) for at in (68, 60))  # Source: SQLite's format
                if version > ours:
                    base.close()
                    _check_copy(content, f"another host's copy of {path}")
                    for ending in ("-wal", "-shm"):
                        pathlib.Path(path + ending).unlink(missing_ok=True)
                    pathlib.Path(path).write_bytes(content)
                    base, ours = _connect(path), version
                if version == ours:
                    for trial, kept in checkpoints.items():
                        self._elsewhere |= {(trial, at): one for at, one in kept.items()}
        except sqlite3.Error as error:  # the disk is full, or has no locks
            self._warn(error)
            base, ours = _connect(":memory:"), (0, 0)
        if not any(ours):
            marks = f"pragma application_id={max(0, int(time.time()) - EPOCH_S)}; pragma user_version=1;"
            base.executescript(f"begin; {TABLES} {optuna_tables.TABLES} {marks} commit")
            base.execute("insert into studies values (1, ?)", (os.path.basename(self.folder),))
        if _format_of(base) < FORMAT:  # format 1 differs only in the names in its pickles, which are still understood
            try:
                base.executescript(f"begin; create table zmesh_format as select {FORMAT} as version; commit")
            except sqlite3.Error as error:
                base.rollback()
                self._warn(error)
        return base

    def begin(self) -> None:
        """Note that the search goes on here: of copies that were apart, this one counts from now on."""
        (version,) = self._base.execute("pragma user_version").fetchone()
        self._base.execute(f"pragma user_version={version + 1}")

    @staticmethod
    def is_in(folder: str) -> bool:
        """Return whether there are files in a folder."""
        return os.path.exists(os.path.join(folder, FILE))

    @property
    def place(self) -> str:
        """Where the files are, as seen from all hosts: the URL of the storage, or the folder."""
        return self.folder if self._storage is None else self._storage.url

    @property
    def hosts(self) -> int:
        """How many hosts the search may use."""
        return 1 if self._keepers is None else self._keepers.hosts

    def close(self, *, forget: bool = True) -> None:
        """Let other programs use the folder.

        Args:
            forget: whether other hosts need no copy any longer.
        """
        with contextlib.suppress(OSError):  # the folder is gone or cannot be written, which is not worth the results
            for entry in os.scandir(self.folder) if self._keepers is not None else ():  # else it was only looked at
                if entry.name.startswith(".work-"):  # where trials of this host have worked
                    shutil.rmtree(entry.path) if entry.is_dir() else os.unlink(entry.path)
        if self._sender is not None:
            self._send()
            self._sender.shutdown()
            self._look_at_sent()
        if self._keepers is not None:
            self._keepers.close(forget=forget)
        self._base.close()
        self._lock.close()

    def tend(self) -> None:
        """See to the copies; call it now and then."""
        if self._keepers is not None:
            self._keepers.tend(self._base)
        if self._sender is not None and time.monotonic() - self._sent_at > CHECKPOINT_S:
            self._send()

    def _send(self, folder: str = "") -> None:
        """Copy a folder to the storage, or the tables. It happens in a thread, in this order."""
        storage, sender = self._storage, self._sender
        if storage is None or sender is None:
            return
        if folder:
            self._sent.append(sender.submit(storage.send, os.path.join(self.folder, folder), folder))
        else:
            self._sent_at = time.monotonic()
            self._sent.append(sender.submit(storage.write, FILE, snapshot(self._base)))
        self._look_at_sent()

    def _look_at_sent(self) -> None:
        for one in [one for one in self._sent if one.done()]:
            self._sent.remove(one)
            error = one.exception()
            if error is not None:
                self._warn(error)

    def facts(self) -> dict[str, Any]:
        """Return what `note` has noted, without the settings."""
        rows = self._base.execute("select key, value from study where key != 'settings'")
        return {key: stored.loads(value) for key, value in rows}

    def settings(self) -> Any:
        """Return the settings of the search, None if they could not be pickled.

        Classes of this program that are in there get back the methods and attributes that they had.
        """
        row = self._base.execute("select value from study where key = 'settings'").fetchone()
        return None if row is None else stored.loads(row[0])

    def note(self, **facts: Any) -> None:
        """Write facts about the search as a whole.

        Raises:
            Exception: a value cannot be pickled.
        """
        rows = [(key, stored.cloud_dumps(value)) for key, value in facts.items()]
        self._write([("insert or replace into study values (?, ?)", rows)])

    def note_checkpoints(self, config: dict[str, Any]) -> None:
        """Write the fields of the CheckpointConfig. With a score, running trials have all kept ones written."""
        self.note(checkpoints=config)
        self._writes_best = config["checkpoint_score_attribute"] is not None

    def note_space(self, space: Any) -> None:
        """Write what is drawn, for Optuna."""
        rows = optuna_tables.parameter_rows(space)
        self._write([("insert or replace into parameter values (?, ?, ?, ?, ?)", rows)])

    def save(self, trials: Iterable[Trial], goals: tuple[tuple[str, str], ...] = ()) -> None:
        """Write what is new of some trials. A disk that cannot be written is mentioned in the log only.

        Args:
            trials: the trials.
            goals: (metric, mode) of what is compared.
        """
        rows, reports, repeated, saved = [], [], [], {}
        checkpoints: dict[int, dict[int, Checkpoint]] = {}
        for trial in trials:
            first = 0 if trial.repeats else self._saved.get(trial.number, 0)
            if trial.repeats:
                repeated.append((trial.number,))
            reports += [_report(trial.number, row) for row in trial.rows[first:]]
            facts = optuna_tables.outcome(trial, goals)
            rows.append((trial.number, trial.trial_id, trial.status, *self._config_and_state(trial), *facts))
            saved[trial.number] = len(trial.rows)
            trial.repeats = False
            if self._keepers is not None and trial.kept:
                checkpoints[trial.number] = _for_keepers(trial)
        statements: list[Statement] = [
            ("delete from report where trial = ?", repeated),
            ("insert or replace into trial values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows),
            ("insert or replace into report values (?, ?, ?, ?, ?, ?)", reports),
        ]
        if goals != self._goals:
            statements.append(("insert or replace into goal values (?, ?, ?, ?)", optuna_tables.goal_rows(goals)))
            self._goals = goals
        if self._write(statements, checkpoints):
            self._saved |= saved  # if it could not be written, the next time all is

    def _config_and_state(self, trial: Trial) -> tuple[str, bytes]:
        """Return (config as JSON, state). Most trials end as they began, so both are made once."""
        key = trial.config, trial.where, trial.failures, trial.losses, trial.begun, trial.pruned, trial.error
        known = self._states.pop(trial.number, None)
        is_known = known is not None and all(map(is_, known[0], key))
        made = known[1] if known is not None and is_known else (config_text(trial.config), _state(trial))
        if trial.number == 0 and known is None and len(made[1]) > LARGE_CONFIG_BYTES:
            _log.warning("each trial gets and stores %d MB in its config: use tune.with_parameters", len(made[1]) >> 20)
        if trial.status == RUNNING:
            self._states[trial.number] = key, made
        return made

    def _write(self, statements: list[Statement], checkpoints: dict[int, dict[int, Checkpoint]] | None = None) -> bool:
        """Write all or nothing, here and on other hosts. Return whether it was written here."""
        if self._keepers is not None:
            self._keepers.write(statements, checkpoints or {})
        try:
            self._base.execute("begin")
            try:
                for statement, rows in statements:
                    self._base.executemany(statement, rows)
            except sqlite3.Error:
                with contextlib.suppress(sqlite3.Error):
                    self._base.execute("rollback")
                raise
            self._base.execute("commit")
        except sqlite3.Error as error:
            self._warn(error)
            return False
        return True

    def _warn(self, error: BaseException) -> None:
        if time.monotonic() - self._warned_at > WARN_S:
            self._warned_at = time.monotonic()
            _log.warning("the run goes on, but cannot be saved in %s: %s", self.folder, error)

    def keep_checkpoints(self, trial: Trial, *, last: bool) -> None:
        """Write the checkpoints of a trial as folders: all that are kept if this is its end, else now and then one."""
        kept = trial.checkpoints()
        now = time.monotonic()
        if kept and (last or now - self._written.setdefault(trial.number, now) >= CHECKPOINT_S):
            self._written[trial.number] = now
            try:
                self._write_checkpoints(trial, kept, last=last)
            except (OSError, ObjectLostError) as error:
                self._warn(error)
        if last and self._storage is not None and os.path.isdir(os.path.join(self.folder, trial.folder)):
            self._send(trial.folder)

    def _write_checkpoints(self, trial: Trial, kept: list[tuple[Checkpoint, int]], *, last: bool) -> None:
        folder = os.path.join(self.folder, trial.folder)
        os.makedirs(folder, exist_ok=True)
        paths = {}  # {path: number of the report}
        for checkpoint, index in kept if last or self._writes_best else kept[-1:]:
            path = os.path.join(folder, folder_name(trial.rows[index][0]))
            is_new = checkpoint.location != path
            if self._holders.get(path, checkpoint) is not checkpoint:  # the trial went on from before this report
                self._remove(path)
            checkpoint.keep(path)
            self._holders[path] = checkpoint
            paths[path] = trial.rows[index][0]
            if is_new and not last:
                self._send(os.path.relpath(path, self.folder))
        update = "update report set checkpoint = ? where trial = ? and iteration = ?"
        self._write([(update, [(path, trial.number, iteration) for path, iteration in paths.items()])])
        if last:
            if self._keepers is not None:  # they get the newest objects before this program lets go of them
                self._keepers.write([], {trial.number: _for_keepers(trial)})
            for checkpoint, _ in kept:
                checkpoint.release()
        else:
            self.save([trial], self._goals)  # first: else the file might know of no checkpoint that is there
            self._sent_at = min(self._sent_at, time.monotonic() - CHECKPOINT_S + TABLES_S)
        wanted = {folder_name(trial.rows[index][0]) for _, index in kept}
        for name in os.listdir(folder):
            if name.startswith("checkpoint_") and name not in wanted:
                self._remove(os.path.join(folder, name))

    def _remove(self, path: str) -> None:
        """Remove the folder of a checkpoint. Another trial may have it to go on from."""
        holder = self._holders.pop(path, None)
        if holder is not None:
            with contextlib.suppress(OSError):
                holder.step_aside(os.path.join(self.folder, LENT))
        shutil.rmtree(path, ignore_errors=True)

    def load(self) -> list[Trial]:
        """Return all trials as they were when the program ended."""
        trials = _trials(self._base, self.folder, self._elsewhere, self._storage, lent=True)
        self._saved = {trial.number: len(trial.rows) for trial in trials}
        kept = (one for trial in trials for one, _ in trial.checkpoints() if one.is_kept)
        self._holders.update({str(one.location): one for one in kept})
        for trial in trials:
            was_shared = any((trial.number, trial.rows[at][0]) in self._elsewhere for at in trial.kept)
            if (was_shared or trial.is_finished()) and not all(one.is_kept for one, _ in trial.checkpoints()):
                self.keep_checkpoints(trial, last=True)  # the program was killed first, or its folder is lost
            if was_shared:
                self._share_again(trial)
        return trials

    def _share_again(self, trial: Trial) -> None:
        """Have two hosts keep the checkpoints of an earlier program: one of those that did may be gone."""
        assert self._keepers is not None
        kept = [(one, trial.rows[at][0]) for one, at in trial.checkpoints() if one.is_kept]
        try:
            self._keepers.write([], {trial.number: {at: one.shared(min(2, self.hosts)) for one, at in kept}})
        except (OSError, MeshError) as error:
            self._warn(error)


@contextlib.contextmanager
def found_at(path: str | os.PathLike[str], filesystem: Any = None) -> Iterator[tuple[str, Storage | None]]:
    """Give (folder, storage) for `read`. Of a run behind a URL, the folder has a copy of the tables for that time."""
    if filesystem is None and not is_url(path):
        yield plain_path(path), None
        return
    storage = Storage(os.fspath(path), filesystem)
    with scratch.folder() as folder:
        if content := storage.read(FILE):
            pathlib.Path(folder, FILE).write_bytes(content)
        yield folder, storage


def read(folder: str, storage: Storage | None = None) -> tuple[list[Trial], tuple[tuple[str, str], ...]]:
    """Return the trials of a search and its goals, (metric, mode) of each. It may run at the same time.

    Args:
        folder: of the search.
        storage: where its checkpoints are if they are not in the folder.
    """
    with contextlib.closing(_connect_to_read(folder)) as base:
        goals = base.execute("select metric, direction from goal order by number").fetchall()
        return _trials(base, folder, {}, storage), tuple((metric, direction[:3].lower()) for metric, direction in goals)


def read_checkpoint_config(folder: str) -> CheckpointConfig:
    """Return by what the checkpoints in a folder were kept: the fact `checkpoints`, or the default."""
    with contextlib.closing(_connect_to_read(folder)) as base:
        row = base.execute("select value from study where key = 'checkpoints'").fetchone()
    return CheckpointConfig() if row is None else CheckpointConfig(**stored.loads(row[0]))


def _trials(
    base: sqlite3.Connection,
    folder: str,
    elsewhere: dict[tuple[int, int], Checkpoint],
    storage: Storage | None,
    *,
    lent: bool = False,
) -> list[Trial]:
    """Return all trials; their checkpoints are in the folder, on another host, or in the storage.

    Args:
        lent: whether those of running trials count, too. If a program still runs the search, it removes them.
    """
    trials = {}
    for number, trial_id, status, state in base.execute("select number, trial_id, status, state from trial"):
        trials[number] = Trial(number=number, trial_id=trial_id, status=status, **stored.loads(state))
    rows = base.execute("select * from report order by trial, iteration")
    for number, iteration, timestamp, seconds, metrics, path in rows:
        trial = trials[number]
        checkpoint = elsewhere.get((number, iteration))
        place = f"{trial.folder}/{folder_name(iteration)}"
        if path and os.path.basename(os.path.dirname(path)) == LENT:
            path = os.path.join(folder, LENT, os.path.basename(path))
            if lent and os.path.isdir(path):
                checkpoint = Checkpoint(path)
                checkpoint.is_lent = True
        elif path and os.path.isdir(os.path.join(folder, place)):  # the folder may have moved since
            checkpoint = Checkpoint(os.path.join(folder, place))
            checkpoint.is_kept = True
        elif path and checkpoint is None and storage is not None:
            checkpoint = Checkpoint(*storage.place(place))
            checkpoint.is_kept = True
        trial.add((iteration, timestamp, seconds, json.loads(metrics), checkpoint))
    return list(trials.values())


def make_room(folder: str, storage: Storage | None) -> bool:
    """Move a run of the same name aside if it had ended, and return whether that was so."""
    if Record.is_in(folder) or (storage is not None and storage.read(FILE)):
        record = Record(folder, storage)
        ended = record.facts().get("ended")
        record.close()
        if ended:
            when = time.strftime("_until_%Y-%m-%d_%H-%M-%S", time.localtime(os.path.getmtime(folder)))
            endings = chain([when], (f"{when}_{number}" for number in count(2)))  # others may have ended in that second
            ending = next(one for one in endings if not os.path.exists(folder + one))
            rename(folder, folder + ending)
            if storage is not None:
                storage.rename(ending)
            return True
    return False


def _connect(path: str) -> sqlite3.Connection:
    base = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    base.execute("pragma synchronous=off")  # or SQLite waits for the disk four times, for a file that has nothing yet
    # All processes that open a database with a write-ahead log must be on one host. Source: sqlite.org/wal.html.
    base.execute(f"pragma journal_mode={'delete' if is_on_network(path) else 'wal'}")
    base.execute("pragma synchronous=normal")
    return base


def _format_of(base: sqlite3.Connection) -> int:
    if base.execute("select 1 from sqlite_master where name = 'zmesh_format'").fetchone() is None:
        return 1
    return int(base.execute("select version from zmesh_format").fetchone()[0])


def _connect_to_read(folder: str) -> sqlite3.Connection:
    """Open the file of a folder without changing it. Raises ConfigError if it has a newer format."""
    path = os.path.join(folder, FILE)
    with contextlib.ExitStack() as on_error:
        base = on_error.enter_context(contextlib.closing(sqlite3.connect(path)))
        check_format(_format_of(base), FORMAT, path)
        on_error.pop_all()
    return base


def _check_copy(content: bytes, what: str) -> None:
    """Raise ConfigError if a copy of the file has a newer format."""
    with contextlib.closing(sqlite3.connect(":memory:")) as base, contextlib.suppress(sqlite3.Error):
        base.deserialize(without_log(content))
        check_format(_format_of(base), FORMAT, what)


def _for_keepers(trial: Trial) -> dict[int, Checkpoint]:
    """Return {report: checkpoint} of those that are of use on other hosts."""
    return {trial.rows[at][0]: one for one, at in trial.checkpoints() if not one.is_lent}


def _report(number: int, row: Any) -> tuple[Any, ...]:
    iteration, timestamp, seconds, metrics, checkpoint = row
    path = checkpoint.location if checkpoint is not None and (checkpoint.is_kept or checkpoint.is_lent) else None
    return number, iteration, timestamp, seconds, text(metrics), path


def _state(trial: Trial) -> bytes:
    names = ("name", "folder", "config", "former", "where", "failures", "losses", "begun", "pruned")
    facts = {name: getattr(trial, name) for name in names}
    facts["error"] = trial.error
    try:
        return stored.dumps(facts)
    except Exception:  # functions and classes of the script, or an error that cannot be pickled
        if trial.error is not None:
            facts["error"] = TuneError(f"{type(trial.error).__name__}: {trial.error}")
    try:
        return stored.cloud_dumps(facts)
    except Exception:  # refs and actors in the config
        facts["config"] = _storable(trial.config)
        facts["former"] = [(until, _storable(config)) for until, config in trial.former]
        return stored.cloud_dumps(facts)


def _storable(config: dict[str, Any]) -> dict[str, Any]:
    """Return a config without the values that cannot be pickled. If the search goes on, its space has them."""
    kept = {}
    for key, value in config.items():
        if isinstance(value, dict):
            kept[key] = _storable(value)
            continue
        with contextlib.suppress(Exception):
            stored.cloud_dumps(value)
            kept[key] = value
    return kept
