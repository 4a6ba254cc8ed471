"""Handles what the workers of other hosts tell and ask a driver about packages and files.

That reads this host's disk, so it is done in a thread, outside the reactor's lock. The thread exists only while there
are reports.
"""

import contextlib
import os
import threading
from collections import deque
from typing import TYPE_CHECKING

from zmesh._base.log import warn
from zmesh._core import effects as fx
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NODE_ID_BYTES, NodeID
from zmesh._wire.messages import FilesReply
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.program.package_versions import VersionWarnings

FINISH_TIMEOUT_S = 5.0

Report = fx.CompareVersions | fx.AnswerWorker


class WorkerReports:
    """The reports that one driver has received. Thread-safe.

    Attributes:
        hosts: The other nodes whose workers have joined the program.
    """

    def __init__(self, session: Session) -> None:
        self.hosts: set[NodeID] = set()
        self._session = session
        self._versions: VersionWarnings | None = None
        self._lock = threading.Lock()
        self._reports: deque[Report] = deque()
        self._thread: threading.Thread | None = None

    def add(self, report: Report) -> None:
        """Have a report handled soon."""
        if isinstance(report, fx.AnswerWorker) and report.kind == "joined":
            self.hosts.add(report.worker[:NODE_ID_BYTES])
            return
        with self._lock:
            self._reports.append(report)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="zmesh-reports", daemon=True)
                try:
                    self._thread.start()
                except RuntimeError:  # the interpreter is exiting, so `finish` does the work
                    self._thread = None

    def finish(self) -> None:
        """Wait for the remaining reports to be handled."""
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
                self._compare_versions(report)
            elif report.kind == "marker":
                from zmesh._base.files import same_server

                same_server.show_marker(os.fsdecode(report.data))
            else:
                self._answer(report)

    def _compare_versions(self, report: fx.CompareVersions) -> None:
        from zmesh._runtime.program.package_versions import VersionWarnings

        self._versions = self._versions or VersionWarnings()
        if warning := self._versions.warning(report.host, report.differences):
            warn("connect.package_versions", warning)

    def _answer(self, asked: fx.AnswerWorker) -> None:
        import json

        try:
            answer = self._session.environments.answer(asked.kind, json.loads(asked.data))
            reply = FilesReply(asked.request, json.dumps(answer).encode())
        except Exception as error:  # the worker must not wait forever
            reply = FilesReply(asked.request, b"", f"the program cannot send its files: {error!a}")
        with contextlib.suppress(MeshError), self._session.reactor.turn():  # the node may have died
            self._session.core.effects.append(fx.Send(asked.worker, reply))
