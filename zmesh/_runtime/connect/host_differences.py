"""Warns when a task has met something that differs between its host and the program's: a package, variable or file.

Workers report what they have found. Comparing that with this host reads its disk, so it is done in a thread, outside
the reactor's lock. The thread exists only while there are reports.
"""

import os
import threading
from collections import deque

from zmesh._base import stamps
from zmesh._base.log import Log
from zmesh._core import effects as fx
from zmesh._runtime.connect.written_files import some, warn
from zmesh._runtime.program.package_versions import VersionWarnings
from zmesh._wire.messages import CopyEvent

EVENTS = (CopyEvent.VARIABLE_READ, CopyEvent.WRITTEN_ELSEWHERE, CopyEvent.LISTED, CopyEvent.WRITTEN_BY_DETACHED)
FINISH_TIMEOUT_S = 5.0

_log = Log("zmesh.connect")


class HostDifferences:
    """The reports that one driver has received. Thread-safe."""

    def __init__(self) -> None:
        self._versions = VersionWarnings()
        self._warned: set[tuple[int, bytes]] = set()  # (event, the name of a variable)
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
                    _log.warning("%s", warning)
                continue
            kind = report.event, report.path if report.event == CopyEvent.VARIABLE_READ else b""
            if kind not in self._warned and (warning := _warning(report)):
                self._warned.add(kind)
                warn(warning)


def _warning(report: fx.CopyReported) -> str:
    import json

    host, path = report.host, os.fsdecode(report.path)
    if report.event == CopyEvent.VARIABLE_READ:
        return (
            f"a task on the host {host} read the environment variable {path}, which is missing or different there. "
            "Other hosts do not get the variables of your shell. To pass it, call "
            f'zmesh.init(runtime_env={{"env_vars": {{"{path}": os.environ["{path}"]}}}})'
        )
    if report.event == CopyEvent.WRITTEN_BY_DETACHED:
        return (
            f"a Serve replica or detached actor wrote {os.path.join(path, os.fsdecode(report.detail))} on the host "
            f"{host}. Such files do not come back: `zmesh leftovers` lists them"
        )
    if report.event == CopyEvent.WRITTEN_ELSEWHERE:
        warning = (
            f"{path} was written on the host {host}, outside the program's directory. Such files stay on their host, "
            "and this program does not see them. Use a relative path inside the directory, or a file system that all "
            "hosts share"
        )
        return "" if any(map(stamps.is_shared, json.loads(report.detail))) else warning
    from zmesh._runtime.files import listings

    listing = listings.Listing(*json.loads(report.detail))
    lacking = listings.lacked_by(listing, os.path.expanduser(path))
    action = "" if listing.taken_ns else f" listed {os.path.join(path, listing.pattern)}, and"
    warning = (
        f"a task on the host {host}{action} did not find {some(lacking)}. "
        "Hidden, ignored and later files are not sent, nor those of a home directory or outside the program's. Pass "
        "their contents as arguments, or use a file system that all hosts share; see docs/guides/files.md"
    )
    return warning if lacking else ""
