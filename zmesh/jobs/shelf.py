"""The records of one host in files, for the process that takes the place of a keeper that was killed.

They lie beside the directory of the node, which only its user can open, and go with the last logout or a reboot.
"""

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from typing import Any

from zmesh.jobs.record import Attempt, Order, Record
from zmesh.lifecycle import JOBS_FOLDER, STOPPED_FILE
from zmesh.util.checkpoint import Store

_FORMAT_1 = "0.1.0.dev0"  # the folder of that format, whose files hold the objects themselves rather than dicts

_log = logging.getLogger("zmesh.jobs")


class Shelf:
    """The files of one host.

    Args:
        run_dir: the directory of its node. One that starts later under the same name finds the same files.
    """

    def __init__(self, run_dir: str) -> None:
        top, name = os.path.split(run_dir)
        self._folder = os.path.join(top, JOBS_FOLDER, name, "records")
        self._former = os.path.join(top, JOBS_FOLDER, name, _FORMAT_1)
        self._stopped = os.path.join(top, JOBS_FOLDER, name, STOPPED_FILE)
        self._orders = Store(os.path.join(self._folder, "orders"), keep=1)
        self._states = Store(os.path.join(self._folder, "states"), keep=1)
        self._saved: dict[str, Record] = {}
        self._works = True

    def names(self) -> list[str]:
        """Return the jobs that are there."""
        return sorted({*_listed(self._folder, "states"), *_listed(self._former, "states")})

    def stopped(self) -> set[str]:
        """Return the IDs of the earlier nodes of this name that were stopped on purpose."""
        try:
            with open(self._stopped, "rb") as file:
                return set(file.read().decode().split())
        except OSError:
            return set()

    def load(self) -> Iterable[Record]:
        """Yield the records that were saved last.

        Raises:
            ConfigError: a newer release of zmesh saved one of them.
        """
        self._move_former()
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
                    os.renames(os.path.join(self._former, kind, name), os.path.join(self._folder, kind, name))

    def save(self, records: Mapping[str, Record]) -> None:
        """Save what has changed. If that fails, as the disk is full, it is said once, and jobs go on."""
        try:
            for name in [name for name in self._saved if name not in records]:
                self._states.delete(name)
                self._orders.delete(name)
                del self._saved[name]
            for name, record in records.items():
                known = self._saved.get(name)
                if known is None or known.order != record.order:  # large, and seldom another
                    self._orders.save(name, _fields(record.order))
                if known != record:
                    earlier = [tuple(one) for one in record.earlier]
                    self._states.save(name, _fields(record) | {"order": None, "earlier": earlier})
                    self._saved[name] = record
        except OSError as error:
            if self._works:
                _log.warning("jobs are lost if the process that keeps them is killed: %s", error)
            self._works = False


def _listed(folder: str, kind: str) -> list[str]:
    try:
        return os.listdir(os.path.join(folder, kind))
    except OSError:
        return []


def _fields(saved: Order | Record | dict[str, Any]) -> dict[str, Any]:
    """Return {field: value}. An object of format 1 lacks the fields that were added since."""
    if isinstance(saved, dict):
        return saved
    return {field.name: getattr(saved, field.name) for field in fields(saved) if hasattr(saved, field.name)}
