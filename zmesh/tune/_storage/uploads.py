"""Copies a run to remote storage in the background.

The remote database must refer only to completely uploaded checkpoints, no matter when the driver dies or a request
fails. An upload therefore sends the new checkpoints first, then the database, and only then deletes the checkpoints
that the database no longer refers to. A file is never deleted just because it is missing locally, since a run that
resumes on another host starts with an empty directory.
"""

import os
import sqlite3
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from zmesh._base.files.local import files_below, is_directory
from zmesh._runs.checkpoints import LENT_DIR, Checkpoint, folder_name, is_checkpoint_folder, is_lent_path, linked_copy
from zmesh._runs.storage import Storage
from zmesh.tune._storage.backups import snapshot
from zmesh.tune._storage.schema import FILE, is_intact, open_copy
from zmesh.tune.experiment import Trial

# The delays before each retry of a run's final upload. Earlier uploads need no retries, as the next one catches up.
RETRY_DELAYS_S = (0.2, 1.0, 4.0)


class Entry(NamedTuple):
    """A checkpoint that a database refers to. The timestamp differs if a trial has repeated the iteration."""

    trial: int
    iteration: int
    timestamp: float


class Uploader:
    """Uploads one run. Call its methods from one thread.

    Args:
        folder: The run's local directory.
        database: The remote database at the start, or None if there is none.
        trial_folders: {trial: name of its directory}, which the caller keeps up to date.
        warn: Receives the errors of background uploads.
    """

    def __init__(
        self,
        folder: str,
        storage: Storage,
        database: bytes | None,
        trial_folders: Mapping[int, str],
        warn: Callable[[BaseException], None],
    ) -> None:
        self._folder, self._storage, self._trial_folders, self._warn = folder, storage, trial_folders, warn
        self._thread = ThreadPoolExecutor(1, "tune-storage")
        self._latest: Future[OSError | None] | None = None
        self._complete: set[Entry] = set()
        if database:
            with open_copy(database) as connection:
                self._complete = _entries(connection)
        self._present = set(self._complete)  # includes partially uploaded checkpoints
        self._links: dict[Entry, Checkpoint] = {}  # hard links, which retention cannot delete during an upload
        self._artifacts: dict[str, bool] = {}  # {trial directory to upload: whether it has reported checkpoints}
        self._sent: dict[str, tuple[int, int, int]] = {}  # {artifact: (inode, mtime, size) at its last upload}

    def has(self, trial: int, iteration: int, timestamp: float) -> bool:
        """Return whether the checkpoint of a report has been uploaded."""
        return Entry(trial, iteration, timestamp) in self._complete

    def add_artifacts(self, trial: Trial) -> None:
        """Include the other files of a trial's directory, such as logs, in the next upload."""
        self._artifacts[trial.folder] = bool(trial.kept)

    def add_missing(self, trials: list[Trial]) -> None:
        """Include the local files that an earlier driver did not upload."""
        sizes = {name: size for name, size, _ in self._storage.files("")} if trials else {}
        for entry in [entry for entry in self._complete if entry.trial in self._trial_folders]:
            relative_path = self._relative_path(entry)
            names = files_below(os.path.join(self._folder, relative_path))
            if any(f"{relative_path}/{name}" not in sizes and not name.startswith(".") for name in names):
                self._complete.remove(entry)
        for trial in trials:
            names = iter(self._artifacts_in(trial.folder, bool(trial.kept)))
            if any(sizes.get(name, -1) < os.path.getsize(os.path.join(self._folder, name)) for name in names):
                self.add_artifacts(trial)

    def submit(self, connection: sqlite3.Connection) -> "Future[OSError | None]":
        """Queue an upload of the database's current state, in place of any that has not started."""
        entries, links, missing = _entries(connection), {}, set()
        for entry in entries - self._complete:
            if entry in self._links:
                links[entry] = self._links[entry]
            elif entry.trial in self._trial_folders and is_directory(
                path := f"{self._folder}/{self._relative_path(entry)}"
            ):
                links[entry] = linked_copy(path, os.path.join(self._folder, LENT_DIR))
            else:
                missing.add(entry)
        self._links = links
        database = _without_checkpoints(snapshot(connection), missing)
        if self._latest is not None:
            self._latest.cancel()
        self._latest = self._thread.submit(self._upload, database, entries, links)
        return self._latest

    def finish(self, connection: sqlite3.Connection) -> BaseException | None:
        """Upload the final state and wait for it. Return the last error if every attempt failed."""
        error: BaseException | None = None
        for delay_s in (0.0, *RETRY_DELAYS_S):
            time.sleep(delay_s)
            try:
                error = self.submit(connection).result()
            except (OSError, sqlite3.Error) as caught:
                error = caught
            if error is None:
                break
        return error

    def close(self) -> None:
        """Stop the thread."""
        self._thread.shutdown(cancel_futures=True)
        self._links = {}

    def _relative_path(self, entry: Entry) -> str:
        return f"{self._trial_folders[entry.trial]}/{folder_name(entry.iteration)}"

    def _artifacts_in(self, folder: str, has_checkpoints: bool) -> list[str]:
        names = files_below(os.path.join(self._folder, folder))
        return [
            f"{folder}/{name}" for name in names if not (has_checkpoints and is_checkpoint_folder(name.split("/")[0]))
        ]

    # The methods below run in the upload thread.

    def _upload(self, database: bytes, entries: set[Entry], links: dict[Entry, Checkpoint]) -> OSError | None:
        try:
            for entry in sorted(links.keys() - self._complete):
                self._upload_checkpoint(entry, links[entry].path)
            self._storage.write(FILE, database)
            self._remove_dropped(entries)
            self._upload_artifacts()
        except OSError as error:
            self._warn(error)
            return error
        return None

    def _upload_checkpoint(self, entry: Entry, source: str) -> None:
        relative_path, names = self._relative_path(entry), list(files_below(source))
        if leftovers := {
            name for name, _, _ in self._storage.files(relative_path)
        }:  # from an earlier attempt at this iteration
            database = self._storage.read(FILE)
            if database and is_intact(database) and (changed := _without_checkpoints(database, {entry})) != database:
                self._storage.write(FILE, changed)
            for name in sorted(leftovers - {f"{relative_path}/{name}" for name in names}):
                self._storage.remove(name)
        self._present.add(entry)
        for name in names:
            self._storage.upload(os.path.join(source, name), f"{relative_path}/{name}")
        self._complete.add(entry)

    def _remove_dropped(self, entries: set[Entry]) -> None:
        in_use = {(entry.trial, entry.iteration) for entry in entries}
        try:
            for entry in sorted(self._present - entries):
                self._complete.discard(entry)
                if entry.trial in self._trial_folders and (entry.trial, entry.iteration) not in in_use:
                    self._storage.remove(self._relative_path(entry))
                self._present.remove(entry)
        except OSError as error:  # nothing is lost, and some buckets forbid deletion
            self._warn(error)

    def _upload_artifacts(self) -> None:
        for folder in list(self._artifacts):
            has_checkpoints = self._artifacts.pop(folder)
            try:
                for name in self._artifacts_in(folder, has_checkpoints):
                    self._upload_artifact(name)
            except OSError:
                self._artifacts.setdefault(folder, has_checkpoints)
                raise

    def _upload_artifact(self, name: str) -> None:
        path = os.path.join(self._folder, name)
        info = os.stat(path)
        if self._sent.get(name) != (version := (info.st_ino, info.st_mtime_ns, info.st_size)):
            self._storage.upload(path, name)
            self._sent[name] = version


def _entries(connection: sqlite3.Connection) -> set[Entry]:
    rows = connection.execute("select trial, iteration, timestamp, checkpoint from report where checkpoint is not null")
    return {Entry(*key) for *key, path in rows if not is_lent_path(path)}


def _without_checkpoints(database: bytes, entries: set[Entry]) -> bytes:
    """Return a serialized database from which the checkpoints of these entries' iterations have been removed."""
    if not entries:
        return database
    with open_copy(database) as connection:
        update = "update report set checkpoint = null where trial = ? and iteration = ? and checkpoint is not null"
        connection.executemany(update, [(entry.trial, entry.iteration) for entry in entries])
        return snapshot(connection) if connection.total_changes else database
