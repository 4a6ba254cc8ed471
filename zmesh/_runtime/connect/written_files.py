"""Tracks the hosts on which a driver's tasks run in a copy of its files, and warns when tasks write there.

A worker reports when it opens a copy, when it first finds a write, and when it exits. If all workers of a host have
exited without finding a write, the driver has nothing to fetch there. Otherwise returning_files.py asks that host.
"""

import os
from collections.abc import Iterable

from zmesh._base.dataclass import dataclass, field
from zmesh._base.escaping import escape_unprintable
from zmesh._base.log import Log
from zmesh._core import effects as fx
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import CopyEvent

NAMED_MAX = 3  # how many files a message names

_log = Log("zmesh.files")


def warn(text: str) -> None:
    """Log one line, which may contain any file name."""
    _log.warning("zmesh: %s", escape_unprintable(text))


def some(names: Iterable[str]) -> str:
    """Join the first few of these names for a message."""
    ordered = sorted(set(names))
    more = f" and {len(ordered) - NAMED_MAX:,} more" if len(ordered) > NAMED_MAX else ""
    return ", ".join(ordered[:NAMED_MAX]) + more


@dataclass(slots=True)
class Host:
    """A node whose workers use copies."""

    name: str
    copies: dict[str, str] = field(default_factory=dict)  # {path: the program's directory, or "" for a `working_dir`}
    workers: set[PeerID] = field(default_factory=set)  # those that have not reported their last check
    has_written: bool = False


class WrittenFiles:
    """What workers have reported about their copies. Requires the reactor's lock."""

    def __init__(self) -> None:
        self.hosts: dict[NodeID, Host] = {}
        self.is_ending = False  # if so, the files are about to be fetched, and need no notice
        self.has_announced = False  # whether the user was told that files are on other hosts
        self._warned: set[int] = set()  # the kinds of events of which the user was warned

    def reported(self, effect: fx.CopyReported) -> None:
        """Handle a worker's report."""
        path, detail = os.fsdecode(effect.path), os.fsdecode(effect.detail)
        host = self.hosts.setdefault(effect.worker[:NODE_ID_BYTES], Host(effect.host))
        if effect.event == CopyEvent.OPENED:
            if path:
                host.copies[path] = detail
            host.workers.add(effect.worker)
        elif effect.event == CopyEvent.CLOSED:
            host.workers.discard(effect.worker)
        elif effect.event == CopyEvent.WRITTEN:
            host.has_written = True
            if not (self.has_announced or self.is_ending):
                self.has_announced = True
                warn(_notice(host, path, detail))
        elif effect.event not in self._warned and (warning := _warning(effect.event, host.name, path, detail)):
            self._warned.add(effect.event)
            warn(warning)

    def unsettled(self) -> dict[NodeID, Host]:
        """Return a snapshot of the hosts on which tasks have written files, or may have."""
        hosts = [
            (node, host) for node, host in self.hosts.items() if host.has_written or (host.workers and host.copies)
        ]
        return {node: Host(host.name, dict(host.copies), set(), host.has_written) for node, host in hosts}


def _warning(event: int, host: str, path: str, detail: str) -> str:
    advice = (
        "Files come back if the program runs in its script's directory, and tasks use relative paths in a copy of it; "
        "see docs/guides/files.md"
    )
    if event == CopyEvent.WRITTEN_OUTSIDE:
        return (
            f"{path} was written on the host {host}, which does not share the directory {detail}. Files there stay on "
            f"their host, and this program does not see them. {advice}"
        )
    if event == CopyEvent.UNSEARCHED:
        return (
            f"the host {host} has a directory {detail} of its own, which has too many other files to be watched. If "
            f"tasks write there, their files stay on that host. {advice}"
        )
    if event == CopyEvent.INCOMPLETE:
        names = some(detail.split("\0"))
        return (
            f"the files of {names} are too large or ignored, and were not sent to the host {host}. Tasks there can "
            "write such files, but do not find yours if they list or match them; see docs/guides/files.md"
        )
    return ""


def _notice(host: Host, copy: str, name: str) -> str:
    if host.copies.get(copy):
        return (
            f"a task on the host {host.name} changed {name} in its copy of this directory. What tasks write on such "
            "hosts is not here yet: it comes back when the program ends or calls zmesh.shutdown()"
        )
    return (
        f"a task on the host {host.name} wrote {name} in its copy of the working_dir. Such files are not here, and "
        "stay on their host: `zmesh leftovers` lists them"
    )
