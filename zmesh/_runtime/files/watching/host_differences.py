"""Warns when a task has met something that differs between its host and the program's: a package or a file.

Workers report what they have found. Comparing that with this host reads its disk, so it is done in a thread, outside
the reactor's lock. The thread exists only while there are reports.
"""

import contextlib
import os
import threading
from collections import deque

from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._core import effects as fx
from zmesh._runtime.program.package_versions import VersionWarnings
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import CopyEvent

EVENTS = (
    CopyEvent.CONTENTS,
    CopyEvent.WRITTEN_OUTSIDE,
    CopyEvent.WRITTEN_ELSEWHERE,
    CopyEvent.SUFFIXES_READ,
    CopyEvent.LISTED,
    CopyEvent.WRITTEN_BY_DETACHED,
)
FINISH_TIMEOUT_S = 5.0


class HostDifferences:
    """The reports that one driver has received. Thread-safe."""

    def __init__(self) -> None:
        self._versions = VersionWarnings()
        self._arrived: set[str] = set()  # the files of tasks that are here, through a mount that changes inode numbers
        self._has_missing = False
        self._suffixes: dict[tuple[PeerID, str], list[str]] = {}  # for a worker's next listing of a directory
        self._lock = threading.Lock()
        self._reports: deque[fx.CompareVersions | fx.CopyReported] = deque()
        self._thread: threading.Thread | None = None

    def add(self, report: fx.CompareVersions | fx.CopyReported) -> None:
        """Have a report compared soon."""
        with self._lock:
            self._reports.append(report)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="zmesh-differences", daemon=True)
                try:
                    self._thread.start()
                except RuntimeError:  # the interpreter is exiting, so `finish` does the work
                    self._thread = None

    def finish(self) -> None:
        """Wait for the remaining comparisons."""
        if (thread := self._thread) is not None:
            thread.join(FINISH_TIMEOUT_S)
        elif self._reports:
            self._run()

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._reports:
                    self._thread = None
                    return
                report = self._reports.popleft()
            if isinstance(report, fx.CompareVersions):
                if warning := self._versions.warning(report.host, report.differences):
                    warn("connect.package_versions", warning)
            else:
                self._compare(report)

    def _compare(self, report: fx.CopyReported) -> None:
        import json

        from zmesh._runtime.files import copies
        from zmesh._runtime.files.watching import listings

        event, host, path, detail = report.event, report.host, os.fsdecode(report.path), os.fsdecode(report.detail)
        if event == CopyEvent.WRITTEN_BY_DETACHED:
            warn_written_by_detached(host, os.path.join(path, detail))
        elif event == CopyEvent.CONTENTS:
            nbytes, modified_s, digest = json.loads(detail)
            with contextlib.suppress(OSError):
                if os.stat(path).st_mtime >= modified_s and copies.digest_of(path, nbytes) == digest:
                    self._arrived.add(path)
        elif event == CopyEvent.SUFFIXES_READ:
            self._suffixes[report.worker, path] = json.loads(detail)
        elif event == CopyEvent.LISTED:
            listing, suffixes = listings.Listing(*json.loads(detail)), self._suffixes.pop((report.worker, path), [])
            if not self._has_missing and (lacking := listings.lacked_by(listing, os.path.expanduser(path), suffixes)):
                self._has_missing = True
                action = "" if listing.taken_ns else f" listed {os.path.join(path, listing.pattern)}, and"
                warn(
                    "files.not_sent",
                    f"a task on the host {host}{action} did not find {some(lacking)}. Hidden, ignored, large and later "
                    "files are not sent, nor those of a home directory or outside the program's. Pass their contents "
                    "as arguments, add the directory to ZMESH_SHARE, or send an ignored file with the line `!NAME` in "
                    "your ignore file. Serve and detached actors need a working_dir",
                )
        elif path not in self._arrived and (
            event == CopyEvent.WRITTEN_OUTSIDE or not any(map(stamps.is_shared, json.loads(detail)))
        ):
            warn(
                "files.written_outside",
                f"{path} was written on the host {host}, outside its copy of the program's directory. Such files stay "
                "on their host, and this program does not see them. Add the directory to ZMESH_SHARE, or use "
                "relative paths inside the script's directory, at whose path the host must have no files of its own",
                key="",
            )


def warn_written_by_detached(host: str, path: str) -> None:
    """Warn of a file in a copy that no program will fetch."""
    warn(
        "files.written_by_detached",
        f"a Serve replica or detached actor wrote {path} on the host {host}. Such files do not come back, and "
        "`zmesh leftovers` lists them. It outlives ZMESH_SHARE, so write to a file system that all hosts share",
        key="",
    )
