"""A driver's side: takes the reports of workers, and brings the files of tasks back when the program ends."""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from zmesh._core import effects as fx
from zmesh._runtime.files.watching import host_differences
from zmesh._runtime.files.watching.written_files import Host, WrittenFiles
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import CopyEvent

if TYPE_CHECKING:
    from zmesh._runtime.files.sending.sent import SentDirectories
    from zmesh._runtime.files.tasks import Tasks


class DriverFiles:
    """What has become of the files that one driver has sent.

    Args:
        sent: Returns what it has sent, or None.
        lock: Returns the lock under which reports arrive.
        calls: Returns a value that changes with each submission.
    """

    def __init__(
        self,
        sent: Callable[[], "SentDirectories | None"],
        lock: Callable[[], AbstractContextManager[Any]],
        calls: Callable[[], str],
    ) -> None:
        self._sent, self._lock, self._calls = sent, lock, calls
        self._written = WrittenFiles()
        self._last_calls = ""
        self.differences = host_differences.HostDifferences()

    @property
    def hosts(self) -> Mapping[NodeID, Host]:
        """The nodes whose workers have reported."""
        return self._written.hosts

    def reported(self, effect: fx.CopyReported) -> None:
        """Handle a worker's report. The caller holds the lock."""
        if effect.event == CopyEvent.MARKER_WANTED:
            from zmesh._base.files import same_server

            same_server.show_marker(os.fsdecode(effect.path))
            return
        self._written.reported(effect)
        if effect.event in host_differences.EVENTS:
            self.differences.add(effect)
        if sent := self._sent():
            sent.accesses.forget()
            if effect.event == CopyEvent.OPENED and effect.detail:
                sent.accesses.seen.epoch, sent.accesses.on_miss = self._calls, self._written.check_miss
                sent.accesses.watch(os.fsdecode(effect.detail))

    def edited(self, names: Sequence[str]) -> None:
        """Record that a function is called although these files have changed since they were sent."""
        with self._lock():
            self._written.edited(names)

    def begin_exit(self) -> None:
        """Record that the program has made its last call."""
        sent = self._sent()
        edited, self._last_calls = (sent.edits.at_exit(), sent.accesses.calls()) if sent else ([], "")
        with self._lock():
            self._written.is_ending = True
            self._written.edited(edited)

    def fetch(self, tasks: Callable[[], "Tasks"] | None) -> None:
        """Bring the files back, or without `tasks` say where they stay."""
        with self._lock():
            hosts = self._written.take_hosts()
        if any(host.is_unsettled for host in hosts.values()):
            from zmesh._runtime.files.returning import fetching  # most programs do not need it

            if tasks is None:
                fetching.abandon(hosts)
            else:
                fetching.fetch(tasks(), hosts, self._last_calls, has_total_limit="ZMESH_JOB" not in os.environ)

    def close(self) -> None:
        """Stop watching the program."""
        if sent := self._sent():
            sent.accesses.reset()
