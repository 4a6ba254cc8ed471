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


class StackReader:
    """Called by the node's loop.

    Args:
        watch: has the loop make the calls that threads leave.
    """

    def __init__(self, node: NodeID, run_dir: RunDir, watch: Poller) -> None:
        self._node = node
        self._run_dir = run_dir
        self._mail = Mailbox()
        watch.add(self._mail.fileno(), lambda fd: self._mail.empty())

    def read(self, pid: int, then: Callable[[list[Any]], None]) -> None:
        """Read the stacks of a process, or of all for 0, and call `then` with rows of the kind "text"."""
        name = "zmesh-stacks"
        threading.Thread(target=self._read, args=(pid, then), name=name, daemon=True).start()

    def _read(self, pid: int, then: Callable[[list[Any]], None]) -> None:
        found = [
            ["text", self._node, one, what, stacks.read(self._run_dir, one)]
            for one, what in stacks.processes_of(os.getpid())
            if pid in (0, one)
        ]
        self._mail.put(lambda: then(found))
