"""The kernel's requests about names and attributes. Each public coroutine handles the request of that name."""

import errno
import os
import stat
import struct

from zmesh._base.dataclass import dataclass, field
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Calls
from zmesh._runtime.share.mount.files import Files
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.host import Kernel
from zmesh._runtime.share.mount.inputs import Inputs
from zmesh._runtime.share.mount.nodes import Nodes
from zmesh._runtime.share.mount.order import Ordering
from zmesh._runtime.share.mount.records import Node
from zmesh._runtime.share.protocol import END, NOW, Attributes, ExplainedError, error_of, is_below, shown

# The kernel looks up the name of a file at each use, so these two lifetimes concern only open files and the directories
# on the way to a file. Requests carry paths and inodes, so the export notices if such a directory has gone.
ATTRIBUTES_S = 1
DIRECTORY_NAME_S = 1
_FOREVER_S = 1 << 30


@dataclass(slots=True)
class _Listing:
    start: int = 0  # the position of the first entry
    entries: list[tuple[bytes, int, int]] = field(default_factory=list)
    is_last: bool = False


class Names:
    """The directories of one mount.

    Args:
        owner: The user and group that appear to own all files.
        mount_point: Where this host has mounted the whole file system.
        moved: Where this host has mounted each shared directory, if not at its own path.
    """

    def __init__(
        self,
        calls: Calls,
        kernel: Kernel,
        *,
        nodes: Nodes,
        files: Files,
        order: Ordering,
        inputs: Inputs,
        owner: tuple[int, int],
        mount_point: bytes,
        moved: dict[bytes, bytes],
    ) -> None:
        self._calls = calls
        self._kernel = kernel
        self._nodes = nodes
        self._files = files
        self._order = order
        self._inputs = inputs
        self._owner = owner
        self._mount_point = mount_point
        self._moved = moved
        self._listings: dict[int, _Listing] = {}

    async def _admit(self, request: Request, *changed: Node | None) -> int:
        """Prepare a change, which may affect the contents or names of some nodes; see `Ordering.admit`."""
        worker = self._files.workers.of(request.thread)
        for node in filter(None, changed):
            await self._inputs.changing(worker, node, request.thread)
        return await self._order.admit(worker, self._nodes[request.node])

    def _created(self, parent: Node, name: bytes, fields: list[int]) -> bytes:
        return self._entry(self._nodes.found(parent, name, Attributes(*fields), self._calls.now, is_new=True))

    def _entry(self, node: Node) -> bytes:
        return fuse.entry_body(node.number, DIRECTORY_NAME_S * node.is_directory, node.attributes, self._owner)

    def _adopt(self, node: Node, fields: list[int]) -> None:
        if not node.is_at(attributes := Attributes(*fields)):
            raise error_of(errno.ESTALE)  # which makes the kernel look the path up again
        node.update(attributes, self._calls.now)

    async def lookup(self, parent: Node, request: Request) -> bytes:
        """Find a name in a directory."""
        (name,) = request.names()
        if (node := parent.children.get(name)) is not None and node.is_fixed:
            return fuse.entry_body(node.number, _FOREVER_S, node.attributes, self._owner)
        if not parent.is_exported:
            raise _not_shared(errno.ENOENT, parent.path(name))
        node = await self._files.look_up(parent, name, request.thread)
        if node.is_directory or node.files or not node.attributes.inode:
            return self._entry(node)
        node.revoke = self._revoke
        return fuse.entry_body(node.number, 0, node.attributes, self._owner, ATTRIBUTES_S)

    def _revoke(self, number: int) -> None:
        self._kernel.reply(fuse.drop_attributes(number))

    async def getattr(self, node: Node, request: Request) -> bytes:
        """Return the attributes."""
        if node.creation is not None:
            await node.creation
        is_current = self._calls.now < node.checked_s + ATTRIBUTES_S and node.writes == node.confirmed_writes
        if node.is_exported and (node.is_directory or not is_current):
            self._adopt(node, await self._calls.call("stat", _target(node)))
        return fuse.attributes_body(node.attributes, self._owner)

    async def setattr(self, node: Node, request: Request) -> bytes:
        """Change the size, mode or times."""
        valid, handle, size, atime, mtime, atime_ns, mtime_ns, mode, uid, gid = request.fields("=I4xQQ8xqq8xII4xI4xII")
        if (valid & fuse.SET_UID and uid != self._owner[0]) or (valid & fuse.SET_GID and gid != self._owner[1]):
            raise error_of(errno.EPERM)
        values = {
            fuse.SET_SIZE: size,
            fuse.SET_MODE: mode,
            fuse.SET_ATIME: NOW if valid & fuse.ATIME_NOW else max(-END, min(atime * 10**9 + atime_ns, END)),
            fuse.SET_MTIME: NOW if valid & fuse.MTIME_NOW else max(-END, min(mtime * 10**9 + mtime_ns, END)),
        }
        sequence = await self._admit(request, node if valid & fuse.SET_SIZE else None)
        target = handle if valid & fuse.SET_HANDLE else node.place() if valid & fuse.SET_SIZE else _target(node)
        changes = [value if valid & bit else None for bit, value in values.items()]
        attributes = Attributes(*await self._calls.call("change", sequence, target, *changes))
        if node.is_at(attributes):  # or the path has just been given to another file, which was changed
            node.update(attributes, self._calls.now)
        if valid & fuse.SET_SIZE and node.twin is not None:
            node.twin.truncate(size)
        return fuse.attributes_body(node.attributes, self._owner)

    async def access(self, node: Node, request: Request) -> None:
        """Check permissions."""
        if node.is_exported:
            await self._calls.call("access", node.place(), *request.fields("=I"))

    async def statfs(self, node: Node, request: Request) -> bytes:
        """Return the size and free space of the disk."""
        directory = node if node.is_directory or node.parent is None else node.parent
        space = await self._calls.call("space", directory.place()) if node.is_exported else (4096, 0, 0, 0, 0, 0)
        return fuse.space_body(*space)

    async def readlink(self, node: Node, request: Request) -> bytes:
        """Return the target of a symbolic link. One that leaves the shared directories is followed to a stand-in."""
        target, note, outside = await self._calls.call("readlink", node.place())
        if not note:
            return _translate(target, self._moved)
        is_reading = await self._kernel.is_reading_link(request.thread)
        if outside is None:  # it is dangling, so a task that ignores this gets the local result
            if is_reading:
                return bytes(target)
            raise ExplainedError(errno.ENOENT, note)
        refusal = ExplainedError(errno.EACCES, note, fails_task=True)
        if is_reading is not False:  # with its target, as from `realpath`, a task would use this host's own files
            raise refusal
        return self._mount_point + self._nodes.stand_in(Attributes(*outside), refusal).path()

    async def symlink(self, parent: Node, request: Request) -> bytes:
        """Create a symbolic link."""
        name, target = request.names()
        target = _translate(target, {here: there for there, here in self._moved.items()})
        return self._created(
            parent, name, await self._calls.call("symlink", await self._admit(request), parent.place(name), target)
        )

    async def mkdir(self, parent: Node, request: Request) -> bytes:
        """Create a directory."""
        (mode,), (name,) = request.fields("=I"), request.names(8)
        return self._created(
            parent, name, await self._calls.call("mkdir", await self._admit(request), parent.place(name), mode)
        )

    async def link(self, parent: Node, request: Request) -> bytes:
        """Create a hard link."""
        old, (name,) = self._nodes[request.fields("=Q")[0]], request.names(8)
        fields = await self._calls.call("link", await self._admit(request), old.place(), parent.place(name))
        if old.is_at(Attributes(*fields)):
            old.update(Attributes(*fields), self._calls.now)
        return self._created(parent, name, fields)

    async def create(self, parent: Node, request: Request) -> bytes:
        """Create and open a file."""
        (flags, mode), (name,) = request.fields("=II"), request.names(16)
        node, opened = await self._files.create(parent, name, flags, mode, request)
        return fuse.entry_body(node.number, 0, node.attributes, self._owner) + opened

    async def mknod(self, parent: Node, request: Request) -> bytes:
        """Create an empty file, a pipe or a socket."""
        (mode,), (name,) = request.fields("=I"), request.names(16)
        if not stat.S_ISREG(mode):
            return self._created(
                parent, name, await self._calls.call("mknod", await self._admit(request), parent.place(name), mode)
            )
        node, opened = await self._files.create(parent, name, os.O_WRONLY | os.O_EXCL, mode, request)
        self._files.close(node, *struct.unpack_from("=Q", opened))
        return fuse.entry_body(node.number, 0, node.attributes, self._owner)

    async def remove(self, parent: Node, request: Request) -> None:
        """Handle UNLINK and RMDIR."""
        (name,) = request.names()
        node, worker = parent.children.get(name), self._files.workers.of(request.thread)
        is_cleanup = node is not None and node.is_damaged and node.creator is worker.task  # of what it failed to write
        sequence = 0 if is_cleanup else await self._admit(request, node)
        await self._calls.call("remove", sequence, _movable(parent, name), request.opcode == fuse.RMDIR)
        self._nodes.detach(parent, name)

    async def rename(self, parent: Node, request: Request) -> None:
        """Rename a file or directory."""
        new_parent, (old, new) = self._nodes[request.fields("=Q")[0]], request.names(8)
        sequence = await self._admit(request, parent.children.get(old), new_parent.children.get(new))
        await self._calls.call("rename", sequence, _movable(parent, old), _movable(new_parent, new))
        self._nodes.detach(new_parent, new)
        if (node := self._nodes.detach(parent, old)) is not None:
            node.parent, node.name, new_parent.children[new] = new_parent, new, node

    async def opendir(self, node: Node, request: Request) -> bytes:
        """Open a directory. It is listed only when it is read."""
        if node.is_exported:
            status = self._calls.call("stat", node.place())
            permission = self._calls.call("access", node.place(), os.R_OK)
            self._adopt(node, await status)
            await permission
        return fuse.open_body(next(self._files.handles))

    async def readdir(self, node: Node, request: Request) -> bytes:
        """Return the entries from a position on."""
        handle, position, size = request.fields("=QQI")
        if not node.is_exported:
            raise _not_shared(errno.EACCES, node.path())
        listing = self._listings.get(handle)
        if listing is None or not position or position < listing.start:
            listing = self._listings[handle] = _Listing()
        while position >= (end := listing.start + len(listing.entries)) and not listing.is_last:
            listing.entries, listing.is_last = await self._calls.call(
                "entries", handle, b"" if end else node.place(), end == 0
            )
            listing.start = end
        body = bytearray()
        for index in range(position, end):
            record = fuse.directory_entry(*listing.entries[index - listing.start], index + 1)
            if len(body) + len(record) > size:
                break
            body += record
        return bytes(body)

    async def fsyncdir(self, node: Node, request: Request) -> None:
        """Write a directory to the disk of the program's machine."""
        await self._calls.call("fsync", node.place())

    async def releasedir(self, node: Node, request: Request) -> None:
        """Close a directory."""
        (handle,) = request.fields("=Q")
        if handle in self._listings and not self._listings.pop(handle).is_last:
            self._calls.notify("close", handle)


def _target(node: Node) -> object:
    """An open file may have lost its name."""
    return next(iter(node.files)) if node.files else node.place()


def _movable(parent: Node, name: bytes) -> object:
    if name in parent.children and parent.children[name].is_fixed:
        raise error_of(errno.EBUSY)
    return parent.place(name)


def _translate(path: bytes, moved: dict[bytes, bytes]) -> bytes:
    return next((new + path[len(old) :] for old, new in moved.items() if is_below(path, old)), path)


def _not_shared(number: int, path: bytes) -> OSError:
    return ExplainedError(number, f"{shown(path)} is outside the directories of {SHARE_VARIABLE}")
