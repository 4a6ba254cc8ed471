"""The agent on the program's machine: connects the export to its node."""

import os
from time import monotonic
from typing import Any

from zmesh._runtime.share.channel import CONTROL, Channel
from zmesh._runtime.share.control import Control
from zmesh._runtime.share.export.holders import HolderFile
from zmesh._runtime.share.export.server import Server
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.export.versions import Versions
from zmesh._runtime.share.lanes import Lanes
from zmesh._runtime.share.settings import Order, Share, cache_directory
from zmesh._system import mounts


class Exporter:
    """See `agent.Role`."""

    def __init__(self, share: Share, order: Order, channel: Channel, lanes: Lanes) -> None:
        if order.namespaces:
            mounts.enter([*order.namespaces])
        os.umask(0)  # the other host's kernel has applied the task's
        self._control = Control(channel.send)
        cache = cache_directory(order.cache_root)
        tree = Tree(share, [*order.secrets, *filter(None, [cache])])
        is_direct = bool(order.host) or any(map(mounts.is_on_network, share.roots))
        self._server = Server(tree, Versions(cache), HolderFile(cache), lanes.send, has_local_workers=is_direct)

    def receive(self, node: bytes, frame: bytes, now: float) -> None:
        """Handle a frame from this machine's node or from a host."""
        if node == CONTROL:
            self._control.receive(frame, self._name_writes)
        else:
            self._server.receive(node, frame, now)

    def poll(self, now: float) -> float | None:
        """See `Server.poll`."""
        return self._server.poll(now)

    def _name_writes(self, name: str, number: int, hosts: list[Any]) -> None:
        self._control.reply(number, self._server.being_written([*map(bytes.fromhex, hosts)], monotonic()))
