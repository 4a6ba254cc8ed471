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
        self._warned: set[str] = set()  # the kinds of warnings that the user has had
        self._edited: set[str] = set()  # the files that were edited here after they had been sent

    def reported(self, effect: fx.CopyReported) -> None:
        """Handle a worker's report."""
        path, detail = os.fsdecode(effect.path), os.fsdecode(effect.detail)
        host = self.hosts.setdefault(effect.worker[:NODE_ID_BYTES], Host(effect.host))
        if effect.event == CopyEvent.OPENED:
            if path:
                host.copies[path] = detail
            host.workers.add(effect.worker)
            self.edited(())
        elif effect.event == CopyEvent.CLOSED:
            host.workers.discard(effect.worker)
        elif effect.event == CopyEvent.WRITTEN:
            host.has_written = True
            if not (self.has_announced or self.is_ending):
                self.has_announced = True
                warn(_notice(host, path, detail))
        else:
            self._warn_once(*_warning(effect.event, host, path, detail))

    def edited(self, names: Iterable[str]) -> None:
        """Warn that a function was called after these files had changed, as soon as any host uses a copy."""
        self._edited.update(names)
        if self._edited and any(root for host in self.hosts.values() for root in host.copies.values()):
            self._warn_once(
                "edited",
                f"{some(self._edited)} changed here between calls of a remote function. Files are sent only at a "
                "function's first call, so tasks on other hosts may read the old version. If they need the new one, "
                "pass its contents as an argument",
            )

    def _warn_once(self, kind: str, warning: str) -> None:
        if warning and kind not in self._warned:
            self._warned.add(kind)
            warn(warning)

    def unsettled(self) -> dict[NodeID, Host]:
        """Return a snapshot of the hosts on which tasks have written files, or may have."""
        hosts = [
            (node, host) for node, host in self.hosts.items() if host.has_written or (host.workers and host.copies)
        ]
        return {node: Host(host.name, dict(host.copies), set(), host.has_written) for node, host in hosts}


def _warning(event: int, host: Host, path: str, detail: str) -> tuple[str, str]:
    """Return the kind and the text of the warning for an event. The text is empty if there is none."""
    advice = (
        "Files come back if the program runs in its script's directory, and tasks use relative paths in a copy of it; "
        "see docs/guides/files.md"
    )
    if event == CopyEvent.WRITTEN_OUTSIDE and detail in map(os.path.dirname, host.copies):
        return "parent", (
            f"a task on the host {host.name} wrote {os.path.join(os.pardir, os.path.relpath(path, detail))}, outside "
            f"its copy of the program's directory. Such files do not come back: they stay in {detail}, where other "
            "programs may overwrite them, and `zmesh leftovers` lists them. Start the program in a directory that "
            "contains both the script and these files"
        )
    if event == CopyEvent.WRITTEN_OUTSIDE and detail in host.copies.values():
        return "outside", (
            f"{path} was written on the host {host.name}, in its own directory at that path. Files there stay on their "
            "host, and this program does not see them. Either a task used an absolute path, so use a relative one, or "
            "the file or its directory was there before and was linked into the tasks' copy, so delete it there"
        )
    if event == CopyEvent.WRITTEN_OUTSIDE:
        return "outside", (
            f"{path} was written on the host {host.name}, which does not share the directory {detail}. Files there "
            f"stay on their host, and this program does not see them. {advice}"
        )
    if event == CopyEvent.UNSEARCHED:
        return "unsearched", (
            f"the host {host.name} has a directory {detail} of its own, which has too many other files to be "
            f"watched. If tasks write there, their files stay on that host. {advice}"
        )
    if event == CopyEvent.INCOMPLETE and detail == os.curdir:
        from zmesh._options.archives import has_entries  # most programs do not need it

        cwd = host.copies.get(path, "")
        warning = (
            f"the files of the working directory {cwd} were not sent to the host {host.name}, as it is not the "
            "program's directory. Tasks there can write files, but do not find yours; see docs/guides/files.md"
        )
        return "cwd", warning if has_entries(cwd) else ""
    if event == CopyEvent.INCOMPLETE:
        names = some(detail.split("\0"))
        return "incomplete", (
            f"the files of {names} are too large or ignored, and were not sent to the host {host.name}. Tasks there "
            "do not find them, also not if they list or match them; see docs/guides/files.md"
        )
    return "", ""


def _notice(host: Host, copy: str, name: str) -> str:
    if host.copies.get(copy):
        return (
            f"a task on the host {host.name} changed {name} in its copy of this directory. What tasks write on such "
            "hosts is not here yet: it comes back when the program ends or calls zmesh.shutdown(). If the program is "
            "killed, as by SIGTERM, it stays there, and `zmesh leftovers` lists it"
        )
    return (
        f"a task on the host {host.name} wrote {name} in its copy of the working_dir. Such files are not here, and "
        "stay on their host: `zmesh leftovers` lists them"
    )
