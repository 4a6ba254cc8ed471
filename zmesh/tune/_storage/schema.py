"""The format of `study.db`: its tables, its version, and how trials and reports are encoded.

The `trial` and `report` tables hold JSON for other programs. `trial.state` holds the pickle that zmesh resumes from.
"""

import contextlib
import os
import shutil
import sqlite3
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from zmesh import stored
from zmesh._base.formats import check_format
from zmesh._base.urls import without_credentials
from zmesh._runs import scratch
from zmesh.exceptions import TuneError
from zmesh.tune._storage.backups import without_log
from zmesh.tune._storage.file_systems import is_on_network
from zmesh.tune._storage.optuna_views import text
from zmesh.tune.experiment import Trial

FILE = "study.db"
FORMAT = 2  # stored in the table `zmesh_format`; a database without that table has format 1
_NO_LOCKS = ("SQLITE_IOERR_LOCK", "SQLITE_IOERR_RDLOCK")
TABLES = """
create table study(key text primary key, value blob);
create table trial(number integer primary key, trial_id text, status text, config text, state blob,
    outcome text, begun real, ended real, results text, iterations integer);
create table report(trial integer, iteration integer, timestamp real, seconds real, metrics text, checkpoint text,
    primary key (trial, iteration)) without rowid;
"""


def connect(path: str) -> sqlite3.Connection:
    """Open a database for writing, with a write-ahead log unless it is on a network file system."""
    try:
        # All processes that open a database with a write-ahead log must be on one host. Source: sqlite.org/wal.html.
        return _connect(path, "delete" if is_on_network(path) else "wal")
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorname", "") not in _NO_LOCKS:
            raise
        return _connect(f"file:{quote(path)}?nolock=1", "delete")


def _connect(location: str, journal_mode: str) -> sqlite3.Connection:
    with contextlib.ExitStack() as on_error:
        connection = sqlite3.connect(location, isolation_level=None, check_same_thread=False, uri=True)
        on_error.callback(connection.close)
        connection.execute("pragma synchronous=off")  # otherwise SQLite syncs four times to create an empty file
        connection.execute(f"pragma journal_mode={journal_mode}")
        connection.execute("pragma synchronous=normal")
        on_error.pop_all()
    return connection


def disconnect(connection: sqlite3.Connection) -> None:
    """Close a database, and leave it without a write-ahead log, which would require readers to create files."""
    with contextlib.suppress(sqlite3.Error):  # another program is reading it
        connection.execute("pragma busy_timeout=0")
        connection.execute("pragma journal_mode=delete")
    connection.close()


def format_version(connection: sqlite3.Connection) -> int:
    """Return the format version of a database."""
    if connection.execute("select 1 from sqlite_master where name = 'zmesh_format'").fetchone() is None:
        return 1
    return int(connection.execute("select version from zmesh_format").fetchone()[0])


def connect_to_read(folder: str) -> sqlite3.Connection:
    """Open a directory's database without modifying it. Raise ConfigError if it has a newer format."""
    path = os.path.join(folder, FILE)
    with contextlib.ExitStack() as on_error:
        connection = on_error.enter_context(contextlib.closing(sqlite3.connect(path)))
        try:
            version = format_version(connection)
        except sqlite3.OperationalError:  # the disk has no locks, or is read-only and holds a write-ahead log
            connection.close()
            connection = on_error.enter_context(contextlib.closing(_copy_in_memory(path)))
            version = format_version(connection)
        check_format(version, FORMAT, path)
        on_error.pop_all()
    return connection


def _copy_in_memory(path: str) -> sqlite3.Connection:
    with scratch.folder() as folder:
        copy = shutil.copyfile(path, os.path.join(folder, FILE))
        for suffix in ("-wal", "-journal"):
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(path + suffix, copy + suffix)
        connection = sqlite3.connect(":memory:")
        with contextlib.closing(sqlite3.connect(copy)) as source:
            connection.deserialize(without_log(source.serialize()))
        return connection


@contextlib.contextmanager
def open_copy(content: bytes) -> Iterator[sqlite3.Connection]:
    """Open a serialized database in memory."""
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.deserialize(without_log(content))
        yield connection


def is_intact(content: bytes) -> bool:
    """Return whether a serialized database is complete. Not every remote filesystem writes atomically."""
    try:
        with open_copy(content) as connection:
            return bool(connection.execute("pragma quick_check").fetchone() == ("ok",))
    except sqlite3.DatabaseError:
        return False


def check_copy(content: bytes, what: str) -> None:
    """Raise ConfigError if a serialized database has a newer format."""
    with contextlib.suppress(sqlite3.Error), open_copy(content) as connection:
        check_format(format_version(connection), FORMAT, what)


def report_row(number: int, row: Any) -> tuple[Any, ...]:
    """Return the row of the `report` table for a report of trial `number`."""
    iteration, timestamp, seconds, metrics, checkpoint = row
    path = checkpoint.location if checkpoint is not None and (checkpoint.is_kept or checkpoint.is_lent) else None
    return number, iteration, timestamp, seconds, text(metrics), path and without_credentials(path)


def pickle_trial(trial: Trial) -> bytes:
    """Pickle the state of a trial, replacing or omitting what cannot be pickled."""
    names = ("name", "folder", "config", "former", "where", "failures", "losses", "begun", "pruned")
    state = {name: getattr(trial, name) for name in names}
    state["error"] = trial.error
    try:
        return stored.dumps(state)
    except Exception:  # the state contains functions or classes of the script, or an unpicklable error
        if trial.error is not None:
            state["error"] = TuneError(f"{type(trial.error).__name__}: {trial.error}")
    try:
        return stored.cloud_dumps(state)
    except Exception:  # the config contains object refs or actor handles
        state["config"] = _storable(trial.config)
        state["former"] = [(until, _storable(config)) for until, config in trial.former]
        return stored.cloud_dumps(state)


def _storable(config: dict[str, Any]) -> dict[str, Any]:
    """Return a config without its unpicklable values. On resume they are taken from the search space."""
    storable = {}
    for key, value in config.items():
        if isinstance(value, dict):
            storable[key] = _storable(value)
            continue
        with contextlib.suppress(Exception):
            stored.cloud_dumps(value)
            storable[key] = value
    return storable
