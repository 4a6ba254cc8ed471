"""Reads `study.db` without locking it, so the experiment may still be running."""

import contextlib
import os
import pathlib
import sqlite3
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from zmesh import stored
from zmesh._base.files.local import is_directory
from zmesh._base.log import warn
from zmesh._runs import scratch
from zmesh._runs.checkpoints import LENT_DIR, Checkpoint, folder_name, is_lent_path, stored_in
from zmesh._runs.settings import CheckpointConfig
from zmesh._runs.storage import Storage, is_url, plain_path
from zmesh.exceptions import ConfigError
from zmesh.tune._storage import exact_metrics
from zmesh.tune._storage.schema import FILE, connect_to_read
from zmesh.tune.experiment import Trial


@contextlib.contextmanager
def open_experiment(path: str | os.PathLike[str], filesystem: Any = None) -> Iterator[tuple[str, Storage | None]]:
    """Yield the (folder, storage) arguments for `read_trials`. A remote database is downloaded temporarily."""
    if filesystem is None and not is_url(path):
        yield plain_path(path), None
        return
    storage = Storage(os.fspath(path), filesystem)
    with scratch.folder() as folder:
        if content := storage.read(FILE):
            pathlib.Path(folder, FILE).write_bytes(content)
        yield folder, storage


def read_trials(folder: str, storage: Storage | None = None) -> tuple[list[Trial], tuple[tuple[str, str], ...]]:
    """Return the trials of an experiment, which may be running, and the (metric, mode) of each objective.

    Args:
        folder: The experiment directory.
        storage: The remote storage that holds any checkpoints missing from the directory.
    """
    with contextlib.closing(connect_to_read(folder)) as connection:
        if connection.execute("select 1 from sqlite_master where name = 'trial'").fetchone() is None:
            raise ConfigError(f"no results found in {folder}: its run has not stored anything yet")
        return load_trials(connection, folder, {}, storage), load_goals(connection)


def load_goals(connection: sqlite3.Connection) -> tuple[tuple[str, str], ...]:
    """Return the (metric, mode) of each objective."""
    rows = connection.execute("select metric, direction from goal order by number")
    return tuple((metric, direction[:3].lower()) for metric, direction in rows)


def load_settings(connection: sqlite3.Connection) -> Any:
    """Return the (search space, TuneConfig, RunConfig) of an experiment, or None if they could not be pickled."""
    row = connection.execute("select value from study where key = 'settings'").fetchone()
    return None if row is None else stored.loads(row[0])


def read_checkpoint_config(folder: str) -> CheckpointConfig:
    """Return the experiment's stored CheckpointConfig, or the default."""
    with contextlib.closing(connect_to_read(folder)) as connection:
        row = connection.execute("select value from study where key = 'checkpoints'").fetchone()
    return CheckpointConfig() if row is None else CheckpointConfig(**stored.loads(row[0]))


def load_trials(
    connection: sqlite3.Connection,
    folder: str,
    elsewhere: dict[tuple[int, int], Checkpoint],
    storage: Storage | None,
    *,
    lent: bool = False,
    is_uploaded: Callable[[int, int, float], bool] | None = None,
) -> list[Trial]:
    """Load all trials. Their checkpoints may be in the directory, on another host, or in remote storage.

    Args:
        elsewhere: {(trial number, iteration): checkpoint} for the checkpoints that backups keep in the object store.
        lent: Include the temporary checkpoints of running trials. Only safe if no driver is running the experiment,
            because it would delete them.
        is_uploaded: Whether the checkpoint of a (trial, iteration, timestamp) is complete in remote storage. Only a
            database that is ahead of the remote one needs it.
    """

    @cache
    def remote_folders() -> set[str]:  # a database may refer to checkpoints that were deleted
        files = [] if storage is None else storage.files("")
        return {str(parent) for name, _, _ in files for parent in pathlib.PurePath(name).parents}

    trials = {}
    for number, trial_id, status, state in connection.execute("select number, trial_id, status, state from trial"):
        trials[number] = Trial(number=number, trial_id=trial_id, status=status, **stored.loads(state))
    rows = connection.execute("select * from report order by trial, iteration")
    exact, failures = exact_metrics.read(connection), dict[str, str]()
    for number, iteration, timestamp, seconds, metrics, path in rows:
        trial = trials[number]
        checkpoint = elsewhere.get((number, iteration))
        relative_path = f"{trial.folder}/{folder_name(iteration)}"
        if path and is_lent_path(path):
            path = os.path.join(folder, LENT_DIR, os.path.basename(path))
            if lent and is_directory(path):
                checkpoint = Checkpoint(path)
                checkpoint.is_lent = True
        elif path and is_directory(os.path.join(folder, relative_path)):  # the experiment may have been moved
            checkpoint = Checkpoint(os.path.join(folder, relative_path))
            checkpoint.is_kept = True
        elif path and checkpoint is None and storage is not None:
            is_complete = is_uploaded is None or is_uploaded(number, iteration, timestamp)
            if is_complete and os.path.normpath(relative_path) in remote_folders():
                checkpoint = stored_in(storage.child(relative_path))
        values = exact_metrics.decode(metrics, exact.pop((number, iteration, timestamp), None), failures)
        trial.add((iteration, timestamp, seconds, values, checkpoint))
    for name, reason in failures.items():
        warn(
            "tune.unreadable_metric",
            f"the stored metric {name!r} is available only as JSON, with strings for objects: {reason}",
        )
    for trial in trials.values():
        if not trial.is_finished():
            trial.undo_copy()  # a checkpoint that PBT copied from a donor is not stored with this trial
    return list(trials.values())
