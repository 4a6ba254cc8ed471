"""Stores a host's job records in files, so that a restarted job manager can resume its jobs.

The files are accessible only to the node's user. They are in its state directory, which survives a reboot. Private
nodes and nodes that cannot write there keep them next to the node's runtime directory.
"""

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from zmesh._base.log import warn
from zmesh._jobs.record import Attempt, Directory, Order, Record, Upload
from zmesh._jobs.upgrade import FORMAT, upgrade
from zmesh.lifecycle import STOPPED_FILE, _job_folders
from zmesh.util.checkpoint import Store

_FORMAT_1_FOLDER = "0.1.0.dev0"  # the directory of the first format, which pickles objects rather than dicts
# An empty file whose modification time is when this host last saw other hosts. It is absent if the host was alone.
_PEERS_FILE = "peers"
_PEERS_INTERVAL_S = 60.0  # how often that time is updated


class RecordFiles:
    """The job record files of one host.

    Args:
        run_dir: The node's directory. A later node with the same name finds the same files.
    """

    def __init__(self, run_dir: str) -> None:
        self._roots = _job_folders(run_dir)  # the preferred one first, the one by the runtime directory last
        self._format_1_folder = os.path.join(self._roots[-1], _FORMAT_1_FOLDER)
        self._runtime_folder = os.path.join(self._roots[-1], "records")
        self._saved: dict[str, Record] = {}
        self._last_save_succeeded = True
        self._peers_state: tuple[bool, float] | None = None  # (has peers, interval) at the last update of _PEERS_FILE
        self._use_folder(os.path.join(self._roots[0], "records"))

    def _use_folder(self, folder: str) -> None:
        self._folder = folder
        self._orders = Store(os.path.join(self._folder, "orders"), keep=1)
        self._states = Store(os.path.join(self._folder, "states"), keep=1)

    def names(self) -> list[str]:
        """Return the IDs of the stored jobs."""
        folders = self._folder, self._runtime_folder, self._format_1_folder
        return sorted({unquote(name) for folder in folders for name in _file_names(folder, "states")})

    def peers_seen_s(self) -> float | None:
        """Return when the manager that saved the records last saw other hosts, or None if it was alone."""
        try:
            return os.path.getmtime(os.path.join(self._folder, _PEERS_FILE))
        except OSError:
            return None

    def save_peers_seen(self, now: float, *, has_peers: bool) -> None:
        """Update what `peers_seen_s` returns."""
        state, path = (has_peers, now // _PEERS_INTERVAL_S), Path(self._folder, _PEERS_FILE)
        if state != self._peers_state:
            with contextlib.suppress(OSError):  # `save` fails for the same reason, and logs a warning
                if has_peers:
                    path.touch()
                else:
                    path.unlink(missing_ok=True)
                self._peers_state = state

    def stopped_nodes(self) -> set[str]:
        """Return the IDs of the earlier nodes with this name that were shut down gracefully."""
        node_ids: set[str] = set()
        for root in self._roots:
            with contextlib.suppress(OSError), open(os.path.join(root, STOPPED_FILE), "rb") as file:
                node_ids.update(file.read().decode().split())
        return node_ids

    def load(self) -> Iterable[Record]:
        """Yield the most recently saved records.

        Raises:
            ConfigError: A newer release of zmesh saved one of them.
        """
        self._migrate_format_1()
        self._migrate_to_state_directory()
        for name in self.names():
            order, state = self._orders.load(name), self._states.load(name)
            if order is not None and state is not None:
                self._saved[name] = _record_of(*upgrade(order, state, f"the job {name!r} in {self._folder}"))
                yield self._saved[name]

    def _migrate_format_1(self) -> None:
        """Move the files of format 1 to the folder of the later formats."""
        for kind in ("orders", "states"):
            for name in _file_names(self._format_1_folder, kind):
                with contextlib.suppress(OSError):  # the job is in both folders; the newer format wins
                    os.renames(
                        os.path.join(self._format_1_folder, kind, name), os.path.join(self._runtime_folder, kind, name)
                    )

    def _migrate_to_state_directory(self) -> None:
        """Move the files from the runtime directory to the state directory, or keep using them there if that fails."""
        if self._folder == self._runtime_folder:
            return
        try:
            os.makedirs(self._roots[0], 0o700, exist_ok=True)
            os.makedirs(self._folder, exist_ok=True)
            with open(os.path.join(self._roots[0], STOPPED_FILE), "ab") as lock:
                with contextlib.suppress(OSError):  # a client may be moving them too; not every disk has locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if os.path.isdir(self._runtime_folder):
                    shutil.copytree(self._runtime_folder, self._folder, dirs_exist_ok=True)
                    shutil.rmtree(self._runtime_folder, ignore_errors=True)
        except OSError as error:
            warn(
                "jobs.temporary_records",
                f"job records will not survive a reboot; set XDG_STATE_HOME to a writable directory: {error}",
            )
            self._use_folder(self._runtime_folder)

    def save(self, records: Mapping[str, Record]) -> None:
        """Save the records that have changed. If that fails, as on a full disk, warn once and let jobs continue."""
        try:
            for name in [name for name in self._saved if name not in records]:
                self._states.delete(name)
                self._orders.delete(name)
                del self._saved[name]
            for name, record in records.items():
                self._save_one(name, record)
        except OSError as error:
            if self._last_save_succeeded:
                warn(
                    "jobs.unsaved_records",
                    f"cannot save job records, so jobs may be lost if the job manager is killed: {error}",
                )
            self._last_save_succeeded = False
            for name, saved in self._saved.items():
                # The file of a job that has finished since must go, or a restarted manager would resume the job.
                if not saved.is_finished and (name not in records or records[name].is_finished):
                    with contextlib.suppress(OSError):
                        self._states.delete(name)
        else:
            self._last_save_succeeded = True

    def _save_one(self, name: str, record: Record) -> None:
        previous = self._saved.get(name)
        if record.is_finished:
            record = replace(record, order=record.order.without_variables())
        if previous == record:
            return
        # The state is first, or a crash could leave an unfinished job without its variables.
        self._states.save(name, _fields(record) | {"earlier": [tuple(attempt) for attempt in record.earlier]})
        if previous is None or previous.order != record.order:  # an order is large, and rarely changes
            upload = record.order.upload and _upload_fields(record.order.upload)
            self._orders.save(name, _fields(record.order) | {"format": FORMAT, "upload": upload})
        self._saved[name] = record


def _file_names(folder: str, kind: str) -> list[str]:
    try:
        return os.listdir(os.path.join(folder, kind))
    except FileNotFoundError, NotADirectoryError, PermissionError:  # `load` logs a warning if it is inaccessible
        return []


def _fields(part: Order | Record) -> dict[str, Any]:
    """Return {field: value}, without the order of a record."""
    return {field.name: getattr(part, field.name) for field in fields(part) if field.name != "order"}


def _upload_fields(upload: Upload) -> dict[str, Any]:
    return upload._asdict() | {"directories": [tuple(directory) for directory in upload.directories]}


def _record_of(order: dict[str, Any], state: dict[str, Any]) -> Record:
    if upload := order.pop("upload", None):
        upload = Upload(**upload | {"directories": [Directory(*row) for row in upload["directories"]]})
    earlier = tuple(Attempt(*attempt) for attempt in state.pop("earlier", ()))
    return Record(Order(**order, upload=upload), **state, earlier=earlier)
