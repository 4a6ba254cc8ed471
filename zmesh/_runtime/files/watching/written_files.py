"""Tracks the hosts on which a driver's tasks run in a copy of its files, and what they do there.

A worker reports when it opens a copy, when it first finds a write, and when it exits. If all workers of a host have
exited without finding a write, the driver has nothing to fetch there. Otherwise returning/fetching.py asks that host.
"""

import math
import os
import sys
from collections.abc import Callable, Iterable
from time import time_ns

from zmesh._base.dataclass import dataclass, field
from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._core import effects as fx
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import CopyEvent

TIMES_MAX = 200_000  # how many written files of each host are remembered
WORKERS_MAX = 1000  # how many workers of each host are remembered. One that is killed never reports its last check
LISTINGS_MAX = 100  # how many patterns of each host are compared with the files of the others
FIRST_WRITES_MAX = 8  # how many of the files that workers have reported are compared with each miss of the program


def warn_read_too_early(reader: str, names: Iterable[str], hosts: Iterable[str]) -> None:
    """Warn that the program or a task has read or looked for files while their changes were on other hosts."""
    warn(
        "files.read_too_early",
        f"{reader} read or looked for {some(names)} without the changes of tasks on {some(hosts)}. What tasks write on "
        "such hosts comes back only when the program ends or calls zmesh.shutdown(). Read it after that, return the "
        "data from the task, or share the directory with ZMESH_SHARE",
        key=reader,
    )


@dataclass(slots=True)
class Host:
    """A node whose workers use copies."""

    name: str
    copies: dict[str, str] = field(default_factory=dict)  # {path: the program's directory, or "" for a `working_dir`}
    workers: set[PeerID] = field(default_factory=set)  # those that have not reported their last check
    has_written: bool = False
    written_ns: int = 0  # when that was first reported
    # What tasks there have read as sent or not found, appended to, left missing, and listed, by the program's paths.
    read: dict[str, float] = field(
        default_factory=dict
    )  # with the time of the last report, or inf if that says nothing
    appended: set[str] = field(default_factory=set)
    missing: dict[str, int] = field(default_factory=dict)  # with the time of the last report
    listed: set[tuple[str, str, bool]] = field(default_factory=set)  # (directory, pattern, has_hidden)
    # When a task that wrote a file, or read such a file, last ended. Its report precedes its result.
    wrote_ns: dict[str, int] = field(default_factory=dict)
    reread_ns: dict[str, int] = field(default_factory=dict)

    @property
    def is_unsettled(self) -> bool:
        """Whether tasks have written files there, or may have."""
        return self.has_written or bool(self.workers and self.copies)


class WrittenFiles:
    """What workers have reported about their copies. Requires the reactor's lock."""

    def __init__(self) -> None:
        self.hosts: dict[NodeID, Host] = {}
        self.is_ending = False  # if so, the files are about to be fetched, and need no notice
        self._edited: dict[str, int] = {}  # the files that were edited here after they had been sent, and by when
        self._first_writes: list[tuple[str, str, str]] = []  # (host, directory, name)

    def reported(self, effect: fx.CopyReported) -> None:
        """Handle a worker's report."""
        path, detail = os.fsdecode(effect.path), os.fsdecode(effect.detail)
        host = self.hosts.setdefault(effect.worker[:NODE_ID_BYTES], Host(effect.host))
        root = host.copies.get(path, "")
        if effect.event == CopyEvent.OPENED:
            if path:
                host.copies[path] = detail
            if len(host.workers) < WORKERS_MAX:
                host.workers.add(effect.worker)
            else:
                host.workers.add(b"")  # stands for the others, and stays, so that the host is asked at the end
        elif effect.event == CopyEvent.CLOSED:
            host.workers.discard(effect.worker)
        elif effect.event == CopyEvent.WRITTEN:
            host.has_written, host.written_ns = True, host.written_ns or time_ns()
            if root and detail and len(self._first_writes) < FIRST_WRITES_MAX:
                self._first_writes.append((host.name, root, detail))
            if root and detail and hasattr(sys, "ps1") and not self.is_ending:
                warn(
                    "files.not_here_yet",
                    f"a task on the host {host.name} wrote {detail}, which is not here yet. In an interactive session, "
                    "call zmesh.shutdown() to fetch what tasks have written, or share the directory with ZMESH_SHARE",
                    key="",
                )
        elif effect.event in (CopyEvent.READ, CopyEvent.ACCESSED, CopyEvent.APPENDED) and root:
            names = list(filter(None, detail.split("\0")))
            for path in (os.path.join(root, name) for name in names):
                if effect.event == CopyEvent.APPENDED:
                    host.appended.add(path)
                else:
                    host.read[path] = time_ns() if effect.event == CopyEvent.READ else host.read.get(path, math.inf)
            self._check_edits(host, self._edited.keys() & names)
        elif effect.event in (CopyEvent.WROTE, CopyEvent.REREAD) and root:
            times_ns = host.wrote_ns if effect.event == CopyEvent.WROTE else host.reread_ns
            if len(times_ns) >= TIMES_MAX:  # the times of the files remain as evidence
                times_ns.clear()
            times_ns.update({os.path.join(root, name): time_ns() for name in detail.split("\0")})
            self._check_edits(host, self._edited.keys() & detail.split("\0"))
        elif effect.event == CopyEvent.LISTED:
            import json

            _, pattern, has_hidden, _, taken_ns = json.loads(detail)
            if taken_ns:
                host.missing[os.path.join(os.path.expanduser(path), pattern)] = time_ns()
            elif len(host.listed) < LISTINGS_MAX:
                host.listed.add((os.path.expanduser(path), pattern, has_hidden))

    def edited(self, names: Iterable[str]) -> None:
        """Record that a function was called after these files had changed. Warn once a task has read one of them."""
        new = dict.fromkeys({*names} - self._edited.keys(), 0 if self.is_ending else time_ns())
        self._edited |= new
        for host in self.hosts.values() if new or self.is_ending else ():
            self._check_edits(host, self._edited)

    def _check_edits(self, host: Host, names: Iterable[str]) -> None:
        if outdated := [
            name
            for name in names
            for root in filter(None, host.copies.values())
            if max(times.get(os.path.join(root, name), 0) for times in (host.read, host.reread_ns)) > self._edited[name]
        ]:
            warn(
                "files.edited",
                f"{some(outdated)} changed here between calls of a remote function, and the host {host.name} "
                "has read the old version. Files are sent only at a function's first call: pass the contents as an "
                "argument, or share the directory with ZMESH_SHARE",
                key="",
            )

    def check_miss(self, is_wanted: Callable[[str], bool]) -> None:
        """Warn at once if the program looks for a file that is on a host, as it may wait forever. Needs no lock."""
        for host, root, name in self._first_writes:
            if is_wanted(path := os.path.join(root, name)) and not os.path.lexists(path):
                warn_read_too_early("the program", [name], [host])

    def take_hosts(self) -> dict[NodeID, Host]:
        """Return the hosts, which later reports no longer change."""
        hosts, self.hosts = self.hosts, {}
        return hosts
