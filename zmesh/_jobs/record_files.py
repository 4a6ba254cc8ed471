"""Stores a host's job records in files, so that a restarted job manager can resume its jobs.

The files are accessible only to the node's user. They are in its state directory, which survives a reboot. Earlier
releases, private nodes and nodes that cannot write there keep them next to the node's runtime directory.
"""

import contextlib
import fcntl
import logging
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from zmesh._jobs.record import Attempt, Order, Record
from zmesh.lifecycle import STOPPED_FILE, _job_folders
from zmesh.util.checkpoint import Store

_FORMAT_1 = "0.1.0.dev0"  # that format's directory, whose files hold pickled objects rather than dicts
_PEERS_FILE = "peers"  # empty; exists if the mesh had other hosts, and is modified while it has
_PEERS_INTERVAL_S = 60.0

_log = logging.getLogger("zmesh.jobs")


class RecordFiles:
    """The job record files of one host.

    Args:
        run_dir: The node's directory. A later node with the same name finds the same files.
    """

    def __init__(self, run_dir: str) -> None:
        self._places = _job_folders(run_dir)
        self._former = os.path.join(self._places[-1], _FORMAT_1)
        self._transient = os.path.join(self._places[-1], "records")
        self._saved: dict[str, Record] = {}
        self._works = True
        self._noted: tuple[bool, float] | None = None
        self._use(os.path.join(self._places[0], "records"))

    def _use(self, folder: str) -> None:
        self._folder = folder
        self._orders = Store(os.path.join(self._folder, "orders"), keep=1)
        self._states = Store(os.path.join(self._folder, "states"), keep=1)

    def names(self) -> list[str]:
        """Return the IDs of the stored jobs."""
        folders = self._folder, self._transient, self._former
        return sorted({unquote(name) for folder in folders for name in _listed(folder, "states")})

    def peers_seen_s(self) -> float | None:
        """Return when the manager that saved the records last saw other hosts, or None if it was alone."""
        try:
            return os.path.getmtime(os.path.join(self._folder, _PEERS_FILE))
        except OSError:
            return None

    def note_peers(self, now: float, *, has_peers: bool) -> None:
        """Update what `peers_seen_s` returns."""
        state, path = (has_peers, now // _PEERS_INTERVAL_S), Path(self._folder, _PEERS_FILE)
        if state != self._noted:
            with contextlib.suppress(OSError):  # `save` warns of the same cause
                if has_peers:
                    path.touch()
                else:
                    path.unlink(missing_ok=True)
                self._noted = state

    def stopped(self) -> set[str]:
        """Return the IDs of the earlier nodes of this name that were stopped on purpose."""
        found: set[str] = set()
        for place in self._places:
            with contextlib.suppress(OSError), open(os.path.join(place, STOPPED_FILE), "rb") as file:
                found.update(file.read().decode().split())
        return found

    def load(self) -> Iterable[Record]:
        """Yield the most recently saved records.

        Raises:
            ConfigError: A newer release of zmesh saved one of them.
        """
        self._move_former()
        self._move_transient()
        for name in self.names():
            order, record = self._orders.load(name), self._states.load(name)
            if order is not None and record is not None:
                found = Record(**_fields(record))
                earlier = tuple(Attempt(*one) for one in found.earlier)
                self._saved[name] = replace(found, order=Order(**_fields(order)), earlier=earlier)
                yield self._saved[name]

    def _move_former(self) -> None:
        """Move the files of format 1 to the folder that all later releases use."""
        for kind in ("orders", "states"):
            for name in _listed(self._former, kind):
                with contextlib.suppress(OSError):  # the job is in both folders, and the later one counts
                    os.renames(os.path.join(self._former, kind, name), os.path.join(self._transient, kind, name))

    def _move_transient(self) -> None:
        """Move the files from the runtime directory to the state directory, or keep using the former if that fails."""
        if self._folder == self._transient:
            return
        try:
            os.makedirs(self._places[0], 0o700, exist_ok=True)
            os.makedirs(self._folder, exist_ok=True)
            with open(os.path.join(self._places[0], STOPPED_FILE), "ab") as lock:
                with contextlib.suppress(OSError):  # a client may be moving them too; not every disk has locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if os.path.isdir(self._transient):
                    shutil.copytree(self._transient, self._folder, dirs_exist_ok=True)
                    shutil.rmtree(self._transient, ignore_errors=True)
        except OSError as error:
            _log.warning("job records will not survive a reboot; set XDG_STATE_HOME to a writable directory: %s", error)
            self._use(self._transient)

    def save(self, records: Mapping[str, Record]) -> None:
        """Save the records that have changed. If that fails, as on a full disk, warn once and let jobs continue."""
        try:
            for name in [name for name in self._saved if name not in records]:
                self._states.delete(name)
                self._orders.delete(name)
                del self._saved[name]
            for name, record in records.items():
                known = self._saved.get(name)
                if known is None or known.order != record.order:  # large, and rarely changes
                    self._orders.save(name, _fields(record.order))
                if known != record:
                    earlier = [tuple(one) for one in record.earlier]
                    self._states.save(name, _fields(record) | {"order": None, "earlier": earlier})
                    self._saved[name] = record
        except OSError as error:
            if self._works:
                _log.warning("cannot save job records, so jobs may be lost if the job manager is killed: %s", error)
            self._works = False
            for name, saved in self._saved.items():
                if not saved.over and (name not in records or records[name].over):  # it must not be resumed
                    with contextlib.suppress(OSError):
                        self._states.delete(name)
        else:
            self._works = True


def _listed(folder: str, kind: str) -> list[str]:
    try:
        return os.listdir(os.path.join(folder, kind))
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # `load` warns of an inaccessible directory
        return []


def _fields(saved: Order | Record | dict[str, Any]) -> dict[str, Any]:
    """Return {field: value}. An object of format 1 lacks the fields that were added since."""
    if isinstance(saved, dict):
        return saved
    return {field.name: getattr(saved, field.name) for field in fields(saved) if hasattr(saved, field.name)}
