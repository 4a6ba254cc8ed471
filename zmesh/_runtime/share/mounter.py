"""The agent on another host than the program's: mounts what the host lacks, and connects that to the export."""

import contextlib
import ctypes  # noqa: F401  # a spare agent imports these ahead for `mounts`, or each of its forks would
import os
import shutil  # noqa: F401
import socket
import sys
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base import stamps
from zmesh._runtime.share import namespace, protocol
from zmesh._runtime.share.channel import CONTROL, Channel
from zmesh._runtime.share.control import Control
from zmesh._runtime.share.covers import Covers
from zmesh._runtime.share.fenced_nodes import FencedNodes
from zmesh._runtime.share.lanes import Lanes
from zmesh._runtime.share.mount.blocks import Blocks
from zmesh._runtime.share.mount.cache import BlockCache
from zmesh._runtime.share.mount.calls import Calls, Future, start
from zmesh._runtime.share.mount.device import Device
from zmesh._runtime.share.mount.files import Files
from zmesh._runtime.share.mount.filesystem import FileSystem
from zmesh._runtime.share.mount.host import Supervisor
from zmesh._runtime.share.mount.listings import Listings
from zmesh._runtime.share.mount.names import Names
from zmesh._runtime.share.mount.nodes import STATUS_FILE, Nodes
from zmesh._runtime.share.mount.parts import Parts
from zmesh._runtime.share.mount.workers import Workers
from zmesh._runtime.share.settings import Order, Share, View, is_below
from zmesh._runtime.share.zones import Zone, Zones
from zmesh._system import mounts

_MOUNT_POINT = "@share"  # beside the run directories, whose names cannot contain "@"


class Mounter:
    """See `agent.Role`.

    Args:
        keeper: Keeps the descriptors that are sent over it open for as long as the node wants.
        readers: The event loop's callbacks, by descriptor.
    """

    def __init__(
        self,
        order: Order,
        channel: Channel,
        lanes: Lanes,
        keeper: socket.socket,
        readers: dict[int, Callable[[], None]],
        cleanup: contextlib.ExitStack,
    ) -> None:
        self._origin = origin = bytes.fromhex(order.origin)
        self._lanes = lanes
        self._control = Control(channel.send)
        self._workers: Workers | None = None
        self._keeper = keeper
        self._readers = readers
        self._cleanup = cleanup
        self._calls = Calls(lambda frame: lanes.send(origin, frame), 1 + int.from_bytes(os.urandom(6)))
        self._cache = BlockCache(order.cache_root)
        self._blocks = Blocks(self._calls, self._cache, lanes.send)
        self._listings = Listings(self._calls)

    def poll(self, now: float) -> float | None:
        """Run timers and send requests. Then use the wait for their replies to fill the cache."""
        self._calls.now = now
        timeout_s = self._calls.poll()
        self._blocks.store()
        return timeout_s

    def receive(self, node: bytes, frame: bytes, now: float) -> None:
        """Handle a frame from this host's node, the export or another host."""
        self._calls.now = now
        if node == CONTROL:
            self._control.receive(frame, self._obey)
        elif not frame and node == self._origin:  # its open files and locks are lost, so the workers must end too
            sys.exit()
        elif not frame:
            self._blocks.on_gone(node)
        else:
            of_export: dict[str, Callable[..., None]] = {
                "reply": self._calls.on_reply,
                "error": self._calls.on_error,
                "forward": self._blocks.on_forward,
                "outdate": self._outdate,
                "direct": lambda: setattr(self._listings, "has_local_workers", True),
            }
            for name, *fields in protocol.decode(frame, protocol.TO_MOUNT):
                if name == "block":
                    self._blocks.on_block(node, *fields)
                elif node == self._origin:
                    of_export[name](*fields)

    def _outdate(self, notice: int) -> None:
        self._listings.outdate()
        self._calls.notify("outdated", notice)
        self._calls.hurry()

    def _obey(self, name: str, number: int, arguments: list[Any]) -> None:
        start(self._report(Order(*arguments)) if name == "order" else self._drain(number, *arguments))

    async def _drain(self, number: int, pid: int) -> None:
        if self._workers is not None:
            await self._workers.drain(pid)
        self._control.reply(number)

    async def _report(self, order: Order) -> None:
        share = Share(*order.share or ())
        beginning = self._calls.call("begin")
        beginning.then(lambda: setattr(self._listings, "has_local_workers", beginning.value))
        roots = [*share.roots]
        try:
            roots = [root for root, stamp in share.roots.items() if not await self._is_same(root, stamp)]
            view = await self._mount(order, share, roots)
        except OSError as error:
            view = View(problem=str(error), lacking=roots)
        self._control.notify("view", *view)

    async def _mount(self, order: Order, share: Share, roots: list[str]) -> View:
        if len(roots) < len(share.roots):
            self._calls.notify("direct")
        targets = {root: root for root in roots} | {
            alias: real for alias, real in share.aliases.items() if os.path.realpath(alias) != os.path.realpath(real)
        }
        if not targets and (share.roots or not share.fence):
            return View()
        if problem := mounts.why_no_device():
            raise OSError(problem)
        place = os.path.join(os.path.dirname(order.run_directory), _MOUNT_POINT)
        zones = Zones(share, roots, [os.path.dirname(place), order.cache_root])
        if mounts.can_use_namespace():
            plan = namespace.Plan(order, share, zones, roots, targets, place)
            link, devices, namespaces = namespace.start(plan, self._cleanup)
            covers = self._serve(devices, place, zones, roots, plan.mount_points, None)
            self._readers[link.fileno()] = (finished := Future()).resolve
            await finished
            del self._readers[link.fileno()]
            namespace.finish(link)
            covers.namespaces = paths = [_system.descriptor_path(os.getpid(), fd) for fd in namespaces]
            return View(
                "",
                f"{place}/{STATUS_FILE.decode()}",
                paths,
                {},
                plan.scaffolds,
                plan.trusted,
                roots,
                zones=zones.summary(),
            )
        place += f"-{os.urandom(6).hex()}"
        moved = {
            path: place + real if any(is_below(real, root) for root in roots) else real
            for path, real in targets.items()
        }
        try:
            device, unmounter = mounts.fusermount(place)
            self._serve([device, mounts.clone(device), unmounter], place, zones, roots, [], moved)
        except OSError as error:
            raise OSError(f"user namespaces are denied, and {error}") from None
        limit = (
            f"The host {os.uname().nodename} denies user namespaces, so only relative paths reach the shared "
            f"directories there. To lift that limit, {mounts.namespace_remedy()}"
        )
        return View(
            "", f"{place}/{STATUS_FILE.decode()}", moved=moved, lacking=roots, limit=limit, zones=zones.summary()
        )

    async def _is_same(self, path: str, stamp: Sequence[int]) -> bool:
        """Return whether this host has the very directory of the program. Hosts from one image have equal inodes."""
        inode, changed_ns, is_renewed = stamp
        _, own_inode, own_ns = stamps.read(path)
        if own_inode != inode or own_ns < changed_ns or not (is_renewed or mounts.is_on_network(path)):
            return False
        if own_ns == changed_ns:
            return True
        before = protocol.Attributes(*await self._calls.call("stat", os.fsencode(path)))
        _, _, own_ns = stamps.read(path)
        after = protocol.Attributes(*await self._calls.call("stat", os.fsencode(path)))
        return before.changed_ns <= own_ns <= after.changed_ns

    def _serve(
        self,
        fds: Sequence[int],
        place: str,
        zones: Zones,
        roots: list[str],
        mount_points: list[str],
        moved: dict[str, str] | None,
    ) -> Covers:
        """Serve a FUSE connection, to which the first two descriptors belong. `moved` is None in a namespace."""
        socket.send_fds(self._keeper, [b"."], fds)
        calls, device = self._calls, Device(fds[0], fds[1], self._keeper, self._cleanup)
        fenced = [*zones.fence.temporary, *(path for path, zone in zones.zones.items() if zone is Zone.FENCED)]
        fenced = [path for path in fenced if not any(is_below(path, root) for root in roots)]
        nodes = Nodes(map(os.fsencode, roots), map(os.fsencode, mount_points), map(os.fsencode, fenced))
        nodes.on_forgotten = self._listings.forgotten
        supervisor = Supervisor(self._control, self._lanes, self._origin)
        parts = Parts(calls, device, supervisor, self._blocks, self._listings, nodes)
        self._workers = parts.workers
        files = Files(parts, self._cache)
        encoded = {os.fsencode(there): os.fsencode(here) for there, here in (moved or {}).items()}
        names = Names(parts, files, (os.getuid(), os.getgid()), os.fsencode(place), encoded)
        covers = Covers(zones, place, self._readers, self._cleanup)
        fenced_nodes = FencedNodes(calls, nodes, zones, covers, place if moved is None else "")
        file_system = FileSystem(parts, names, files, fenced_nodes)

        def read() -> None:
            calls.now = monotonic()
            for request in device.requests():
                file_system.handle(request)

        def finish_job() -> None:
            calls.now = monotonic()
            device.finish_job()

        self._readers |= {device.fd: read, device.helper.fileno(): finish_job}
        return covers
