"""Reads the Python stacks of a node's processes for monitoring. It uses a thread, because a process may hang."""

import os
import threading
from collections.abc import Callable
from typing import Any

from zmesh._runtime.host import stacks
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.host.rundir import RunDir
from zmesh._wire.ids import NodeID
from zmesh._wire.rows import StackDump, pack_rows


class StackReader:
    """Collects stack dumps in a background thread. Call its methods only from the event loop thread.

    Args:
        poller: the loop's poller, through which results return to the loop thread.
    """

    def __init__(self, node: NodeID, run_dir: RunDir, poller: Poller) -> None:
        self._node = node
        self._run_dir = run_dir
        self._mail = Mailbox()
        poller.add(self._mail.fileno(), lambda fd: self._mail.run_pending())

    def read(self, pid: int, callback: Callable[[list[Any]], None]) -> None:
        """Dump the stacks of one process, or of all the node's processes if `pid` is 0.

        `callback` receives the packed StackDump rows in the event loop thread.
        """
        name = "zmesh-stacks"
        threading.Thread(target=self._read, args=(pid, callback), name=name, daemon=True).start()

    def _read(self, pid: int, callback: Callable[[list[Any]], None]) -> None:
        rows = [
            StackDump(self._node, process_pid, role, text)
            for process_pid, role in stacks.processes_of(os.getpid())
            if pid in (0, process_pid) and (text := stacks.read(self._run_dir, process_pid, role))
        ]
        self._mail.put(lambda: callback(pack_rows(rows)))
