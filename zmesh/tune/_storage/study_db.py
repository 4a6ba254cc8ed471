"""Writes an experiment's trials, reports and checkpoints, so that it can resume after its driver is killed.

`study.db` is a plain SQLite file that other programs can read during the experiment; see `schema.py` and `reader.py`.
Checkpoints are directories next to it. Changes are also sent to backups on other hosts and to remote storage.
"""

import contextlib
import errno
import fcntl
import os
import pathlib
import shutil
import socket
import sqlite3
import time
import uuid
from collections.abc import Iterable
from itertools import chain, count
from operator import is_
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from zmesh import stored
from zmesh._base.files.local import exists
from zmesh._base.log import warn
from zmesh._base.urls import join, redact, split_query, without_credentials
from zmesh._runs.checkpoints import (
    LENT_DIR,
    Checkpoint,
    folder_name,
    is_checkpoint_folder,
    is_lent_path,
    remove_folder,
    rename,
    rename_remote,
)
from zmesh._runs.durability import sync, sync_tree
from zmesh._runs.storage import Storage
from zmesh.exceptions import ConfigError, MeshError, ObjectLostError
from zmesh.tune._execution.session import identity_of, iteration_of
from zmesh.tune._storage import damage, exact_metrics, optuna_views
from zmesh.tune._storage.backups import DRIVER, BackupManager, Statement, describe_driver, snapshot, was_written_here
from zmesh.tune._storage.optuna_views import config_text
from zmesh.tune._storage.reader import load_goals, load_settings, load_trials
from zmesh.tune._storage.schema import (
    FILE,
    TABLES,
    check_copy,
    connect,
    connect_to_read,
    disconnect,
    is_intact,
    open_copy,
    pickle_trial,
    report_row,
)
from zmesh.tune._storage.uploads import Uploader
from zmesh.tune._upgrade import upgrade_metadata, upgrade_tables
from zmesh.tune.experiment import RUNNING, TERMINATED, Trial
from zmesh.tune.search.searcher import _without_limiter

LOCK = ".lock"
ORIGIN = ".url"  # records the URL of the remote storage, without credentials
SUPERSEDED_DIR = ".superseded"  # holds damaged checkpoints, and those that a newer copy of the database lacks
CHECKPOINT_INTERVAL_S = 10.0  # how often a running trial's latest checkpoint is written; the rest follow at its end
UPLOAD_DELAY_S = 0.5  # delay from writing a checkpoint to the next upload, which covers all trials
EPOCH_S = 1_767_225_600  # the start of 2026: seconds since then fit into the 31 bits of `application_id`
LARGE_CONFIG_BYTES = 1 << 20  # warn if the first trial's config is larger
_SHADOWED_PREFIX = "shadowed:"  # a metadata key prefix, followed by a trial ID; see `restore_searcher_space`
_SET_METADATA = "insert or replace into study values (?, ?)"
_ADD_LISTING = "insert or ignore into study values (?, ?)"


class _EncodedTrial(NamedTuple):
    """The columns of a trial's row that are expensive to compute, and the attributes that they were computed from."""

    inputs: tuple[Any, ...]
    config_json: str
    pickled_state: bytes


class StudyDB:
    """The database and checkpoint directories of one experiment, locked for this process. Not thread-safe.

    Args:
        folder: The experiment directory. It is created if necessary.
        storage: The remote storage to upload to, if `storage_path` is a URL.
        is_shared: Whether to maintain backups on other hosts.
        is_new: Whether a finished run of the same name has just been archived. Backups are then ignored, because a host
            that was disconnected when that run finished may still hold one.

    Raises:
        ConfigError: Another program is running the experiment, the directory is not writable, or the database has a
            newer format.
    """

    def __init__(
        self, folder: str, storage: Storage | None = None, *, is_shared: bool = False, is_new: bool = False
    ) -> None:
        self.folder = folder
        self._persists_all_retained = (
            False  # whether running trials persist all retained checkpoints, not only the latest
        )
        self._storage = storage
        self._has_started = False  # otherwise the experiment is only being inspected, and nothing is uploaded
        self._is_in_memory = False  # the file could not be created
        self._trial_folders: dict[int, str] = {}
        # {trial: {(iteration, timestamp): path}} for the checkpoints on disk that the database refers to
        self._checkpoint_paths: dict[int, dict[tuple[int, float], str]] = {}
        self._backlog: list[Statement] = []  # failed statements, to be retried before the next write
        self._unwritten: dict[Trial, OSError] = {}  # trials whose checkpoints could not be written
        self._uploaded_at = time.monotonic()
        self._saved_report_counts: dict[int, int] = {}  # {trial: how many of its reports are written}
        self._encoded_trials: dict[int, _EncodedTrial] = {}  # by trial number, for running trials
        self._postponed: dict[int, Trial] = {}  # the trials whose latest checkpoint waits for its interval
        self._checkpoint_written_at: dict[int, float] = {}  # {trial: time.monotonic() of its last checkpoint write}
        self._holders: WeakValueDictionary[str, Checkpoint] = WeakValueDictionary()  # {directory: its checkpoint}
        self._shadowed: set[str] = set()  # IDs of the trials whose shadowed parameters have been saved
        self._goals: tuple[tuple[str, str], ...] = ()
        if StudyDB.exists_in(folder):
            with contextlib.suppress(sqlite3.Error):  # only the format is checked here; `_open` reports other errors
                connect_to_read(folder).close()
        remote_copy = None if storage is None or is_new else _read_remote_copy(storage, folder)
        try:
            os.makedirs(folder, exist_ok=True)
            self._lock = open(os.path.join(folder, LOCK), "a+")  # noqa: SIM115 - stays open until `close`
        except OSError as error:
            raise ConfigError(
                f"cannot write the experiment's results: {error}. Choose a different storage_path"
            ) from None
        # {(trial, iteration): checkpoint} for those that backups keep in the object store
        self._remote_checkpoints: dict[tuple[int, int], Checkpoint] = {}
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._lock.close)
            self._take_lock()
            self._check_storage()
            self._backups = BackupManager(folder) if is_shared else None
            if self._backups is not None:
                on_error.callback(self._backups.close, forget=False)
            self._connection = self._open(remote_copy, is_new=is_new)
            self._uploader = (
                None if storage is None else Uploader(folder, storage, remote_copy, self._trial_folders, self._warn)
            )
            on_error.pop_all()

    def _take_lock(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                return  # some network file systems do not support locks
            self._lock.seek(0)
            owner = self._lock.read()
            self._lock.close()
            raise ConfigError(
                f"the experiment in {self.folder} is already running ({owner}). Use tune.ExperimentAnalysis to read "
                "its results"
            ) from None
        with contextlib.suppress(OSError):  # the owner's name is only for error messages, and the disk may be full
            self._lock.truncate(0)
            os.write(self._lock.fileno(), f"process {os.getpid()} on {socket.gethostname()}".encode())

    def _check_storage(self) -> None:
        """Reject a directory that belongs to a run with the same name but a different storage location."""
        if self._storage is None:
            return
        origin = pathlib.Path(self.folder, ORIGIN)
        if not exists(origin) and StudyDB.exists_in(self.folder) and self._storage.has(FILE):
            url = redact(self._storage.url)
            raise ConfigError(
                f"{self.folder} is needed for the local copy of {url} but contains a different run. Rename the "
                "directory"
            )
        url, location = origin.read_text() if exists(origin) else "", without_credentials(self._storage.url)
        if url and without_credentials(url) != location:
            raise ConfigError(
                f"{self.folder} already contains the local copy of {redact(url)}. Remove the directory or choose a "
                "different name"
            )
        if url != location:
            _replace_file(str(origin), location.encode())

    def _open(self, remote_copy: bytes | None, *, is_new: bool) -> sqlite3.Connection:
        """Open the local database, first replacing it with a newer backup if the experiment continued elsewhere.

        Copies are ordered by creation time (`application_id`), then by the number of starts (`user_version`), and
        then by their latest report.
        """
        path = os.path.join(self.folder, FILE)
        has_history = bool(remote_copy) or (exists(path) and os.path.getsize(path) > 0)
        try:
            connection = connect(path)
            local_version = tuple(
                connection.execute(f"pragma {name}").fetchone()[0] for name in ("application_id", "user_version")
            )
            copies = self._other_copies(remote_copy, may_be_deleted=not (has_history or is_new))
            if not is_new:
                for content, checkpoints in copies:
                    # SQLite's file header has `application_id` at offset 68 and `user_version` at offset 60.
                    version = tuple(int.from_bytes(content[offset : offset + 4]) for offset in (68, 60))
                    if version > local_version or (version == local_version and _is_ahead(content, connection)):
                        with contextlib.closing(connection):
                            check_copy(content, f"another host's copy of {path}")
                            if any(local_version):
                                _move_superseded_checkpoints(self.folder, connection, content)
                        _replace_database(path, content)
                        connection, local_version = connect(path), version
                    if version == local_version:
                        for trial, kept in checkpoints.items():
                            self._remote_checkpoints |= {
                                (trial, iteration): checkpoint for iteration, checkpoint in kept.items()
                            }
        except sqlite3.Error as error:  # for example, the disk is full
            if has_history:  # starting afresh would replace its checkpoints
                raise ConfigError(f"cannot open {path} to resume the run: {error}") from error
            self._warn(error)
            connection, local_version, self._is_in_memory = connect(":memory:"), (0, 0), True
        self._create_tables(connection, is_empty=not any(local_version))
        return connection

    def _other_copies(self, remote_copy: bytes | None, *, may_be_deleted: bool) -> list[Any]:
        """Return each copy of the database with its checkpoints. Discard the backups of a deleted experiment."""
        copies = [] if self._backups is None else self._backups.read()
        was_deleted = may_be_deleted and any(was_written_here(content) for content, _ in copies)
        if self._backups is not None and was_deleted:
            self._backups.discard()
            copies = []
        if remote_copy:
            copies.append((remote_copy, {}))
        return copies

    def _create_tables(self, connection: sqlite3.Connection, *, is_empty: bool) -> None:
        """Create the tables of a new database, or those that an existing one lacks."""
        if is_empty:
            version_pragmas = f"pragma application_id={max(0, int(time.time()) - EPOCH_S)}; pragma user_version=1;"
            connection.executescript(
                f"begin; {TABLES} {exact_metrics.TABLE} {optuna_views.TABLES} {version_pragmas} commit"
            )
            connection.execute("insert into studies values (1, ?)", (os.path.basename(self.folder),))
        try:
            upgrade_tables(connection)
        except sqlite3.Error as error:
            connection.rollback()
            self._warn(error)

    def increment_version(self) -> None:
        """Count a new start of the experiment, so that this copy supersedes any that have diverged."""
        (version,) = self._connection.execute("pragma user_version").fetchone()
        self._connection.execute(f"pragma user_version={version + 1}")
        self._has_started = True
        if self._backups is not None:
            self.set_metadata(**{DRIVER: describe_driver()})

    @staticmethod
    def exists_in(folder: str) -> bool:
        """Return whether a directory contains a database."""
        return exists(os.path.join(folder, FILE))

    @property
    def location(self) -> str:
        """The location to report to users: the URL of the remote storage, or the local directory."""
        return self.folder if self._storage is None else self._storage.url

    @property
    def hosts(self) -> int:
        """The number of hosts that the experiment can use."""
        return 1 if self._backups is None else self._backups.hosts

    def close(self, *, forget: bool = True, failure: BaseException | None = None) -> None:
        """Retry failed writes, finish uploads, close the database and release the lock.

        Args:
            forget: Whether to discard the backups on other hosts.
            failure: The exception that ends the run. It gets a note instead of being replaced by an OSError.

        Raises:
            OSError: Checkpoints could not be written, or uploads are missing. The run then counts as interrupted.
        """
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._lock.close)
            cleanup.callback(disconnect, self._connection)
            if self._backups is not None:  # otherwise the experiment was only inspected
                cleanup.callback(self._backups.close, forget=forget)
                cleanup.callback(self._remove_work_folders)
            if self._uploader is not None:
                cleanup.callback(self._uploader.close)
            error = self._flush()
            if error is None:
                return
            self.set_metadata(ended=False)
        message = redact(
            f"the run was not completely saved to {self.location}: {error}. What could be written is in {self.folder}. "
            f"To save the rest, run it again on this host with the name {os.path.basename(self.folder)!r}"
        )
        if failure is None:
            raise OSError(message) from error
        failure.add_note(message)

    def _flush(self) -> BaseException | None:
        """Write and upload what is outstanding. Return the error that prevents it, if there is one."""
        for trial in list(self._unwritten):
            self.persist_checkpoints(trial, last=True)
        error: BaseException | None = next(iter(self._unwritten.values()), None)
        if error is not None:
            self.set_metadata(ended=False)
        try:
            if self._backlog and not self._write([]):
                raise OSError(f"cannot write {FILE}")
            if self._is_in_memory:
                _replace_database(os.path.join(self.folder, FILE), snapshot(self._connection))
        except OSError as caught:  # a local search without checkpoints returns all its results, so a warning suffices
            if self._storage is not None or self._checkpoint_paths:
                error = error or caught
        if self._uploader is None or not self._has_started:
            return error
        return self._uploader.finish(self._connection) or error

    def _remove_work_folders(self) -> None:
        with contextlib.suppress(OSError):  # a missing or read-only directory must not lose the results
            for entry in list(os.scandir(self.folder)):
                if entry.name.startswith(".work-"):  # scratch directories, marker files and lent checkpoints
                    shutil.rmtree(entry.path) if entry.is_dir() else os.unlink(entry.path)

    def maintain(self) -> None:
        """Maintain the backups, and write checkpoints or start an upload if that is due. Call this periodically."""
        due_at = time.monotonic() - CHECKPOINT_INTERVAL_S
        for number in [number for number in self._postponed if self._checkpoint_written_at[number] <= due_at]:
            if not (trial := self._postponed.pop(number)).is_finished():
                self.persist_checkpoints(trial, last=False)
        if self._backups is not None:
            self._backups.maintain(self._connection)
        if time.monotonic() - self._uploaded_at > CHECKPOINT_INTERVAL_S:
            self.upload()

    def upload(self) -> None:
        """Start to upload the current state, if there is remote storage."""
        self._uploaded_at = time.monotonic()
        if self._uploader is not None:
            try:
                self._uploader.submit(self._connection)
            except (OSError, sqlite3.Error) as error:
                self._warn(error)

    def metadata(self) -> dict[str, Any]:
        """Return the values stored by `set_metadata`, except the settings."""
        query = "select key, value from study where key != 'settings' and key not like ?"
        rows = self._connection.execute(query, (f"{damage.KEY_PREFIX}%",))
        return upgrade_metadata({key: stored.loads(value) for key, value in rows})

    def settings(self) -> Any:
        """Return the experiment's settings, or None if they could not be pickled.

        Unpickling restores the stored methods and attributes of any user-defined classes in them.
        """
        return load_settings(self._connection)

    def set_metadata(self, **values: Any) -> None:
        """Store experiment-wide values.

        Raises:
            Exception: A value cannot be pickled.
        """
        rows = [(key, stored.cloud_dumps(value)) for key, value in values.items()]
        self._backlog = [  # a searcher's state can be large, and is saved often
            (statement, earlier)
            for statement, earlier in self._backlog
            if statement != _SET_METADATA or any(key not in values for key, _ in earlier)
        ]
        self._write([(_SET_METADATA, rows)])

    def save_checkpoint_config(self, config: dict[str, Any]) -> None:
        """Store the CheckpointConfig fields. With a score metric, running trials persist all retained checkpoints."""
        self.set_metadata(checkpoints=config)
        self._persists_all_retained = config["checkpoint_score_attribute"] is not None

    def save_search_space(self, space: Any) -> None:
        """Store the search space in the form that Optuna reads."""
        rows = optuna_views.parameter_rows(space)
        self._write([("insert or replace into parameter values (?, ?, ?, ?, ?)", rows)])

    def save_searcher_space(self, searcher: Any) -> None:
        """Store the parameters that a searcher defines itself, in the form that Optuna reads."""
        if rows := optuna_views.searcher_rows(searcher):
            self._write([(optuna_views.ADD_PARAMETER, rows)])
        shadowed = getattr(_without_limiter(searcher), "_shadowed", {})
        if new := shadowed.keys() - self._shadowed:
            self.set_metadata(**{_SHADOWED_PREFIX + trial_id: shadowed[trial_id] for trial_id in new})
            self._shadowed |= new

    def restore_searcher_space(self, searcher: Any) -> None:
        """Give an OptunaSearch the parameters of earlier trials that their configs do not contain."""
        shadowed = getattr(_without_limiter(searcher), "_shadowed", {})
        shadowed |= {
            key.removeprefix(_SHADOWED_PREFIX): value
            for key, value in self.metadata().items()
            if key.startswith(_SHADOWED_PREFIX)
        }

    def save(self, trials: Iterable[Trial], goals: tuple[tuple[str, str], ...] = ()) -> None:
        """Write the changes to some trials. Write errors are logged, not raised.

        Args:
            trials: The trials to save.
            goals: The (metric, mode) of each objective.
        """
        rows, reports, repeated, exact, listings = [], [], [], [], []
        checkpoints: dict[int, dict[int, Checkpoint]] = {}
        for trial in trials:
            first = 0 if trial.repeats else self._saved_report_counts.get(trial.number, 0)
            self._trial_folders[trial.number] = trial.folder
            new_reports = [report_row(trial.number, row) for row in trial.rows[first:]]
            if trial.repeats:
                repeated.append((trial.number,))
                new_reports = self._with_written_checkpoints(trial, new_reports)
            reports += new_reports
            for iteration, timestamp, _, _, checkpoint in trial.rows[first:]:
                if checkpoint is not None and checkpoint.is_lent:
                    listings += _listing_rows(checkpoint, trial.number, iteration, timestamp)
            exact += [
                (trial.number, iteration, timestamp, exact_metrics.encode(metrics))
                for iteration, timestamp, _, metrics, _ in trial.rows[first:]
                if not exact_metrics.is_json(metrics)
            ]
            outcome = optuna_views.outcome(trial, goals)
            rows.append((trial.number, trial.trial_id, trial.status, *self._config_and_state(trial), *outcome))
            self._saved_report_counts[trial.number] = len(trial.rows)
            trial.repeats = False
            if self._backups is not None and trial.kept:
                checkpoints[trial.number] = _backup_checkpoints(trial)
        statements: list[Statement] = [
            ("delete from report where trial = ?", repeated),
            ("insert or replace into trial values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows),
            ("insert or replace into report values (?, ?, ?, ?, ?, ?)", reports),
        ]
        if exact:
            statements.append((exact_metrics.INSERT, exact))
        if listings:
            statements.append((_ADD_LISTING, listings))
        if goals != self._goals:
            statements.append(("insert or replace into goal values (?, ?, ?, ?)", optuna_views.goal_rows(goals)))
            self._goals = goals
        self._write(statements, checkpoints)

    def _with_written_checkpoints(self, trial: Trial, reports: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        """Keep referring to checkpoints that retention has dropped, until their successors have been written."""
        paths = self._checkpoint_paths.get(trial.number, {})
        return [
            (number, iteration, timestamp, seconds, metrics, path or paths.get((iteration, timestamp)))
            for number, iteration, timestamp, seconds, metrics, path in reports
        ]

    def _config_and_state(self, trial: Trial) -> tuple[str, bytes]:
        """Return (config as JSON, pickled state). They are cached, because most trials finish with both unchanged."""
        inputs = (
            trial.config,
            trial.where,
            trial.failures,
            trial.losses,
            trial.begun,
            trial.pruned,
            trial.error,
            trial.former or None,
        )
        cached = self._encoded_trials.pop(trial.number, None)
        if cached is not None and all(map(is_, cached.inputs, inputs, strict=False)):
            encoded = cached
        else:
            encoded = _EncodedTrial(inputs, config_text(trial.config), pickle_trial(trial))
        if trial.number == 0 and cached is None and len(encoded.pickled_state) > LARGE_CONFIG_BYTES:
            warn(
                "tune.large_config",
                f"each trial's config is {len(encoded.pickled_state) >> 20} MB; use tune.with_parameters to store "
                "large values only once",
            )
        if trial.status == RUNNING:
            self._encoded_trials[trial.number] = encoded
        return encoded.config_json, encoded.pickled_state

    def _write(self, statements: list[Statement], checkpoints: dict[int, dict[int, Checkpoint]] | None = None) -> bool:
        """Run statements in one transaction and send them to the backups. Return whether the local write succeeded."""
        if self._backups is not None:
            self._backups.write(statements, checkpoints or {})
        try:
            self._connection.execute("begin")
            for statement, rows in chain(self._backlog, statements):
                self._connection.executemany(statement, rows)
            self._connection.execute("commit")
        except sqlite3.Error as error:
            with contextlib.suppress(sqlite3.Error):
                self._connection.rollback()
            # A disk error may be temporary. Other errors, such as an oversized value, would recur on every retry.
            if isinstance(error, sqlite3.OperationalError):
                self._backlog += [(statement, rows) for statement, rows in statements if rows]
            self._warn(error)
            return False
        self._backlog = []
        return True

    def _warn(self, error: BaseException) -> None:
        warn(
            "tune.not_saved",
            f"cannot save the run to {redact(self.location)}; continuing anyway: {error}",
            key=self.folder,
        )

    def persist_checkpoints(self, trial: Trial, *, last: bool) -> None:
        """Write a trial's checkpoints to disk: all retained ones if `last`, otherwise the latest periodically."""
        kept = trial.checkpoints()
        now = time.monotonic()
        if kept and (last or now - self._checkpoint_written_at.setdefault(trial.number, now) >= CHECKPOINT_INTERVAL_S):
            self._checkpoint_written_at[trial.number] = now
            self._unwritten.pop(trial, None)
            self._postponed.pop(trial.number, None)
            try:
                self._write_checkpoints(trial, kept, last=last)
            except OSError as error:
                self._unwritten[trial] = error
                self._warn(error)
        elif kept:
            self._postponed[trial.number] = trial
        if last and self._uploader is not None:
            self._uploader.add_artifacts(trial)

    def _write_checkpoints(self, trial: Trial, kept: list[tuple[Checkpoint, int]], *, last: bool) -> None:
        """Write new checkpoints, then record them, and only then delete those that retention has dropped."""
        folder = os.path.join(self.folder, trial.folder)
        os.makedirs(folder, exist_ok=True)
        paths = self._checkpoint_paths.setdefault(trial.number, {})
        due = kept if last or self._persists_all_retained else kept[-1:]
        changes, listings, failure = self._store_checkpoints(trial, due, folder)
        retained = {identity_of(trial.rows[index]) for _, index in kept}
        # Saving a finished trial is left to the controller, unless checkpoints are about to be deleted. The controller
        # saves it in one transaction with the other trials' reports, on which the decision to stop it was based.
        if not last or paths.keys() - retained:
            self.save([trial], self._goals)
        elif self._backups is not None:  # the backups must reference the objects before the driver releases them
            self._backups.write([], {trial.number: _backup_checkpoints(trial)})
        if failure is None:
            for report in paths.keys() - retained:
                del paths[report]
                changes.append((None, trial.number, *report))
        update = "update report set checkpoint = ? where trial = ? and iteration = ? and timestamp = ?"
        is_recorded = self._write([(update, changes), (_ADD_LISTING, listings)])
        self._uploaded_at = min(self._uploaded_at, time.monotonic() - CHECKPOINT_INTERVAL_S + UPLOAD_DELAY_S)
        if last:
            for checkpoint, _ in kept:
                checkpoint.release()
        if isinstance(failure, OSError):
            raise failure
        if is_recorded and failure is None:
            self._remove_checkpoints(folder, wanted={folder_name(iteration) for iteration, _ in retained})

    def _store_checkpoints(
        self, trial: Trial, checkpoints: list[tuple[Checkpoint, int]], folder: str
    ) -> tuple[list[tuple[str | None, int, int, float]], list[tuple[str, bytes]], Exception | None]:
        """Write those that are new. Return the rows that record them and their files, and any error, OSError first."""
        paths = self._checkpoint_paths[trial.number]
        changes: list[tuple[str | None, int, int, float]] = []
        listings: list[tuple[str, bytes]] = []
        failure: Exception | None = None
        for checkpoint, index in checkpoints:
            report = identity_of(trial.rows[index])
            if report in paths and checkpoint.is_kept:  # already written, although possibly only to remote storage
                continue
            path = os.path.join(folder, folder_name(report[0]))
            if self._holders.get(path, checkpoint) is not checkpoint:  # the trial resumed from an earlier iteration
                self._remove(path)
            try:
                checkpoint.keep(path)
            except (OSError, ObjectLostError) as error:
                self._warn(error)
                failure = failure if isinstance(failure, OSError) else error
                continue
            self._holders[path], paths[report] = checkpoint, path
            changes.append((path, trial.number, *report))
            listings += _listing_rows(checkpoint, trial.number, *report)
        return changes, listings, failure

    def _remove_checkpoints(self, folder: str, wanted: set[str]) -> None:
        """Delete a trial's other checkpoints, once the wanted ones are durable."""
        dropped = [name for name in os.listdir(folder) if name not in wanted and is_checkpoint_folder(name)]
        if dropped:
            self._sync(folder, wanted)
        for name in dropped:
            self._remove(os.path.join(folder, name))

    def _sync(self, folder: str, names: set[str]) -> None:
        """Wait until these checkpoints of a trial's folder, and their records, would survive a power failure."""
        for name in names:
            sync_tree(os.path.join(folder, name))
        sync(folder)
        with contextlib.suppress(FileNotFoundError):  # without a write-ahead log, SQLite syncs each transaction
            sync(os.path.join(self.folder, f"{FILE}-wal"))

    def _remove(self, path: str) -> None:
        """Remove a checkpoint directory, moving it aside if another trial may still resume from it."""
        holder = self._holders.pop(path, None)
        if holder is not None:
            with contextlib.suppress(OSError):
                holder.step_aside(os.path.join(self.folder, LENT_DIR))
        remove_folder(path)

    def load(self) -> list[Trial]:
        """Return all trials as they were last saved."""
        self._set_aside_damaged_checkpoints()
        is_uploaded = None if self._uploader is None else self._uploader.has
        trials = load_trials(
            self._connection, self.folder, self._remote_checkpoints, self._storage, lent=True, is_uploaded=is_uploaded
        )
        self._goals = load_goals(self._connection)
        for trial in trials:
            self._trial_folders[trial.number] = trial.folder
            self._checkpoint_paths[trial.number] = {
                identity_of(trial.rows[index]): os.path.join(
                    self.folder, trial.folder, folder_name(iteration_of(trial.rows[index]))
                )
                for checkpoint, index in trial.checkpoints()
                if checkpoint.is_kept
            }
        if self._uploader is not None:
            self._uploader.add_missing(trials)
        self._saved_report_counts = {trial.number: len(trial.rows) for trial in trials}
        kept = (checkpoint for trial in trials for checkpoint, _ in trial.checkpoints() if checkpoint.is_kept)
        self._holders.update({str(checkpoint.location): checkpoint for checkpoint in kept})
        for trial in trials:
            was_shared = any(
                (trial.number, iteration_of(trial.rows[index])) in self._remote_checkpoints for index in trial.kept
            )
            if (was_shared or trial.is_finished()) and not all(
                checkpoint.is_kept for checkpoint, _ in trial.checkpoints()
            ):
                self.persist_checkpoints(trial, last=True)  # the driver died before writing them, or its disk was lost
            if was_shared:
                self._replicate_checkpoints(trial)
        return trials

    def _set_aside_damaged_checkpoints(self) -> None:
        """Move aside each unfinished trial's latest checkpoints until one is intact. Backups may replace them."""
        reports = "select iteration, timestamp, checkpoint from report where trial = ? order by iteration desc"
        unfinished = self._connection.execute("select number, state from trial where status != ?", (TERMINATED,))
        for number, state in unfinished.fetchall():
            for iteration, timestamp, recorded in self._connection.execute(reports, (number,)).fetchall():
                if recorded is None:
                    continue
                if is_lent_path(recorded):
                    relative_path = os.path.join(LENT_DIR, os.path.basename(recorded))
                else:
                    relative_path = os.path.join(stored.loads(state)["folder"], folder_name(iteration))
                path, key = os.path.join(self.folder, relative_path), damage.key_of(number, iteration, timestamp)
                if not exists(path):
                    continue
                row = self._connection.execute("select value from study where key = ?", (key,)).fetchone()
                if row is None or not (reason := damage.find_damage(path, stored.loads(row[0]))):
                    break
                target = os.path.join(self.folder, SUPERSEDED_DIR, uuid.uuid4().hex[:8], relative_path)
                os.makedirs(os.path.dirname(target))
                os.rename(path, target)
                warn(
                    "tune.damaged_checkpoint",
                    f"skipping a damaged checkpoint, in which {reason}. It is now in {target}",
                )

    def _replicate_checkpoints(self, trial: Trial) -> None:
        """Replicate an earlier driver's checkpoints to two hosts again, since one of their holders may have failed."""
        assert self._backups is not None
        kept = [
            (checkpoint, iteration_of(trial.rows[index]))
            for checkpoint, index in trial.checkpoints()
            if checkpoint.is_kept
        ]
        try:
            self._backups.write(
                [], {trial.number: {iteration: checkpoint.shared(min(2, self.hosts)) for checkpoint, iteration in kept}}
            )
        except (OSError, MeshError) as error:
            self._warn(error)


def archive_finished_run(folder: str, storage: Storage | None) -> bool:
    """Rename the directory of a finished run so that its name can be reused. Return whether there was one."""
    if StudyDB.exists_in(folder) or (storage is not None and storage.read(FILE)):
        with contextlib.closing(StudyDB(folder, storage)) as db:
            ended = db.metadata().get("ended")
        if ended:
            base_suffix = time.strftime("_until_%Y-%m-%d_%H-%M-%S", time.localtime(os.path.getmtime(folder)))
            # Several runs of this name may have finished within the same second.
            suffixes = chain([base_suffix], (f"{base_suffix}_{number}" for number in count(2)))
            suffix = next(
                candidate
                for candidate in suffixes
                if not (exists(folder + candidate) or (storage and storage.sibling(candidate).has("")))
            )
            if storage is not None:
                rename_remote(storage, suffix, FILE)
            rename(folder, folder + suffix)
            return True
    return False


def _listing_rows(checkpoint: Checkpoint, trial: int, iteration: int, timestamp: float) -> list[tuple[str, bytes]]:
    """Return the row that describes a local checkpoint's files, or none if they cannot be read."""
    try:
        return [(damage.key_of(trial, iteration, timestamp), stored.dumps(damage.list_files(checkpoint.path)))]
    except OSError:
        return []


def _replace_file(path: str, content: bytes) -> None:
    pathlib.Path(f"{path}.partial").write_bytes(content)
    os.replace(f"{path}.partial", path)


def _replace_database(path: str, content: bytes) -> None:
    for suffix in ("-wal", "-shm", "-journal"):
        pathlib.Path(path + suffix).unlink(missing_ok=True)
    _replace_file(path, content)


def _move_superseded_checkpoints(folder: str, connection: sqlite3.Connection, content: bytes) -> None:
    """Move aside the checkpoints of reports that a newer copy lacks, as its own reports may use the same names."""
    reports = "select trial, iteration, timestamp from report"
    with open_copy(content) as copy:
        superseded = set(connection.execute(reports)) - set(copy.execute(reports))
    trial_folders = {
        trial: pathlib.PurePath(split_query(path)[0]).parent.name
        for trial, path in connection.execute("select trial, checkpoint from report where checkpoint is not null")
        if not is_lent_path(path)
    }
    target = pathlib.Path(folder, SUPERSEDED_DIR, uuid.uuid4().hex[:8])
    for trial, iteration, _ in superseded:
        if (name := trial_folders.get(trial)) and exists(source := pathlib.Path(folder, name, folder_name(iteration))):
            (target / name).mkdir(parents=True, exist_ok=True)
            source.rename(target / name / source.name)


def _is_ahead(content: bytes, connection: sqlite3.Connection) -> bool:
    """Return whether a copy has later reports, as it does if the database was downloaded while the run continued."""
    latest = "select coalesce(max(timestamp), 0) from report"
    with open_copy(content) as copy:
        return bool(copy.execute(latest).fetchone() > connection.execute(latest).fetchone())


def _backup_checkpoints(trial: Trial) -> dict[int, Checkpoint]:
    """Return {iteration: checkpoint} for the checkpoints that other hosts can read."""
    return {
        iteration_of(trial.rows[index]): checkpoint
        for checkpoint, index in trial.checkpoints()
        if not checkpoint.is_lent
    }


def _read_remote_copy(storage: Storage, folder: str) -> bytes | None:
    """Return the database in remote storage, if there is one. A damaged one is ignored if `folder` has its own."""
    content = storage.read(FILE)
    if content:
        check_copy(content, redact(join(storage.url, FILE)))
        if not is_intact(content):
            if not StudyDB.exists_in(folder):
                raise ConfigError(
                    f"{redact(join(storage.url, FILE))} is damaged. Resume the run on the host that wrote it"
                )
            return None
    return content
