"""The kernel's requests about names and attributes. Each public coroutine handles the request of that name."""

import errno
import os
import stat
import struct
from math import inf
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Future
from zmesh._runtime.share.mount.files import Files
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.listings import KERNEL_S, Entry, Listing
from zmesh._runtime.share.mount.order import end_sequence
from zmesh._runtime.share.mount.parts import Parts
from zmesh._runtime.share.mount.records import Node, Worker
from zmesh._runtime.share.protocol import END, NOW, RECORD, WRITE, Attributes, ExplainedError, error_of, is_below, shown

# The kernel looks up the name of a file at each use, so this concerns only the directories on the way to a file.
# Requests carry paths and inodes, so the export notices if such a directory has gone.
DIRECTORY_NAME_S = 1
_FOREVER_S = 1 << 30


@dataclass(slots=True)
class _Page:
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
        self, parts: Parts, files: Files, owner: tuple[int, int], mount_point: bytes, moved: dict[bytes, bytes]
    ) -> None:
        self._calls = parts.calls
        self._kernel = parts.kernel
        self._nodes = parts.nodes
        self._listings = parts.listings
        self._packs = parts.packs
        self._workers = parts.workers
        self._order = parts.order
        self._inputs = parts.inputs
        self._files = files
        self._owner = owner
        self._mount_point = mount_point
        self._moved = moved
        self._pages: dict[int, _Page] = {}  # of the open directories, by handle

    async def _admit(self, request: Request, *changed: Node | None) -> int:
        """Prepare a change, which may affect the contents or names of some nodes; see `Ordering.admit`."""
        worker = self._workers.of(request.thread)
        for node in filter(None, changed):
            await self._inputs.changing(worker, node, request.thread)
        return await self._order.admit(worker, self._nodes[request.node])

    async def _add_name(self, request: Request, parent: Node, name: bytes, operation: str, *arguments: object) -> bytes:
        """Create a name. That may serve as a lock, so the worker then sees all earlier changes."""
        worker = self._workers.of(request.thread)
        reply = self._calls.call(operation, await self._admit(request), *arguments)
        self._listings.outdate_for(worker)
        node = self._nodes.found(parent, name, Attributes(*await reply), reply.asked_s, is_new=True)
        node.may_be_lock = True
        self._listings.named(parent, name, node)
        self._listings.touch(parent)
        return self._entry(node)

    def _entry(self, node: Node) -> bytes:
        return fuse.entry_body(node.number, DIRECTORY_NAME_S * node.is_directory, node.shown, self._owner)

    def _adopt(self, node: Node, fields: list[Any]) -> None:
        if not node.is_at(attributes := Attributes(*fields)):
            raise error_of(errno.ESTALE)  # which makes the kernel look the path up again
        node.update(attributes, self._calls.answered_s)

    async def lookup(self, parent: Node, request: Request) -> bytes:
        """Find a name in a directory."""
        name = request.body[:-1]
        if (node := parent.children.get(name)) is not None and node.is_fixed:
            return fuse.entry_body(node.number, _FOREVER_S, node.attributes, self._owner)
        if not parent.is_exported:
            raise _not_shared(errno.ENOENT, parent.path(name))
        node = await self._find(parent, name, self._workers.of(request.thread))
        is_changing = node.writes != node.confirmed_writes or any(file.flags & WRITE for file in node.files.values())
        if node.is_directory or is_changing or not node.attributes.inode:
            return self._entry(node)
        return self._lasting_entry(node)

    def _lasting_entry(self, node: Node) -> bytes:
        node.revoke = self._revoke
        return fuse.entry_body(node.number, 0, node.shown, self._owner, int(KERNEL_S * 1e9))

    async def _find(self, parent: Node, name: bytes, worker: Worker) -> Node:
        """If another directory has replaced the parent, the kernel must resolve the path again.

        ESTALE asks for that, but `mkdir` and the like ignore it here. So they learn whether the new directory has the
        name, from a node whose every use gives ESTALE.
        """
        try:
            entry = await self._listings.find(parent, name, worker) or await self._look(parent, name, worker)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            attributes = Attributes(*await self._calls.call("stat", parent.path(name)))
            return self._nodes.found(parent, name, attributes._replace(inode=0), -inf, is_new=True)
        if entry.pending is not None and entry.node is not None:
            if parent.children.get(name) is entry.node:
                return self._nodes.refer(entry.node)
            await self._calls.settle(entry.pending)
            return await self._find(parent, name, worker)
        if entry.attributes is None:
            raise (entry.error or error_of(errno.ENOENT)).with_traceback(None)
        return self._nodes.found(parent, name, entry.attributes, entry.checked_s)

    async def _look(self, parent: Node, name: bytes, worker: Worker) -> Entry:
        """If the files of a directory are read one by one, fetch the contents in the same round trip."""
        listing, worker.looked_s = self._listings.of(parent), self._calls.moment()
        if listing.is_being_read and name not in parent.children:
            listing.is_being_read = False
            self._packs.fetch(parent, [name])
        return await self._listings.look(parent, name)

    def _revoke(self, number: int) -> None:
        self._kernel.reply(fuse.drop_attributes(number))

    async def getattr(self, node: Node, request: Request) -> bytes:
        """Return the attributes."""
        if node.is_exported:
            await self._check(node, self._workers.of(request.thread))
        if node.files and node.writes != node.confirmed_writes:  # opening a file for appending examines it twice
            node.revoke = self._revoke
            return fuse.attributes_body(node.shown, self._owner, int(KERNEL_S * 1e9))
        return fuse.attributes_body(node.shown, self._owner)

    async def _check(self, node: Node, worker: Worker) -> None:
        """Make attributes current. Estimates will do for a file that was just opened, as `open` examines each."""
        listings = self._listings
        if node.writes != node.confirmed_writes:
            if any(file.worker is worker and file.is_untouched for file in node.files.values()):
                return
        elif node.checked_s > (
            listings.horizon(worker) if node.is_directory else listings.horizon_of_open_files(worker)
        ):
            return
        if node.is_directory and (listing := await listings.current(node, worker)) and listing.attributes:
            node.update(listing.attributes, listing.checked_s)
            return
        if node.creation is not None:
            self._calls.hurry()
            await node.creation
        if node.files and all([await file.is_orphan(self._calls) for file in [*node.files.values()]]):
            node.assume(node.attributes._replace(links=0))
        else:
            self._adopt(node, await self._calls.call("stat", _target(node)))

    async def setattr(self, node: Node, request: Request) -> bytes:
        """Change the size, mode or times."""
        valid, handle, size, atime, mtime, atime_ns, mtime_ns, mode, uid, gid = request.fields("=I4xQQ8xqq8xII4xI4xII")
        if (valid & fuse.SET_UID and uid != self._owner[0]) or (valid & fuse.SET_GID and gid != self._owner[1]):
            raise error_of(errno.EPERM)
        changes = [
            size if valid & fuse.SET_SIZE else None,
            mode if valid & fuse.SET_MODE else None,
            _time_to_set(valid & fuse.SET_ATIME, valid & fuse.ATIME_NOW, atime * 10**9 + atime_ns),
            _time_to_set(valid & fuse.SET_MTIME, valid & fuse.MTIME_NOW, mtime * 10**9 + mtime_ns),
        ]
        worker = self._workers.of(request.thread)
        if changes == [None] * len(changes):
            return fuse.attributes_body(node.shown, self._owner)
        sequence = await self._admit(request, node if valid & fuse.SET_SIZE else None)
        listing = self._listings.of(node.parent or node)
        # Setting the times waits, since `mv` does that before it deletes its source, perhaps on another disk.
        if changes == [None, mode, None, None] and listing.has_modes and self._is_private(node, worker):
            self._chmod_late(node, worker, mode)
            return fuse.attributes_body(node.shown, self._owner)
        if valid & fuse.SET_HANDLE and handle in node.files:
            node.files[handle].attach(self._calls)
        target = handle if valid & fuse.SET_HANDLE else node.place() if valid & fuse.SET_SIZE else _target(node)
        attributes = Attributes(*await self._calls.call("change", sequence, target, *changes))
        listing.has_modes = listing.has_modes or bool(valid & fuse.SET_MODE)
        self._files.changed(node)
        if node.is_at(attributes):
            node.update(attributes, self._calls.answered_s)
        if node.is_directory or not node.is_at(attributes):  # or the path has just been given to another file
            self._listings.outdate()
        if valid & fuse.SET_SIZE and node.twin is not None:
            node.twin.truncate(size)
        return fuse.attributes_body(node.shown, self._owner)

    @staticmethod
    def _is_private(node: Node, worker: Worker) -> bool:
        """Return whether nobody else can be counting on a file yet, so that its changes need not be waited for."""
        is_file = stat.S_ISREG(node.attributes.mode) and node.attributes.is_own and not node.is_synced
        return is_file and node.creator is worker.task and node.is_attached and not worker.is_actor

    def _post(self, node: Node, worker: Worker, name: str, *arguments: object) -> Future:
        reply = self._order.post(node, worker, name, sequence := worker.sequence, *arguments)
        reply.then(lambda: end_sequence(worker, sequence, node, reply.error) if reply.error else None)
        return reply

    def _chmod_late(self, node: Node, worker: Worker, mode: int) -> None:
        node.reshaped_s = self._post(node, worker, "chmod", _target(node), mode).asked_s
        node.assume(node.attributes._replace(mode=stat.S_IFREG | stat.S_IMODE(mode)))
        for file in node.files.values():
            file.is_untouched = False
        self._listings.changed(node)

    async def access(self, node: Node, request: Request) -> None:
        """Check permissions. Those of an owner to read and search follow from the mode."""
        (wanted,) = request.fields("=I")
        if not node.is_exported:
            return
        if not wanted & os.W_OK and (node.is_directory or not wanted & os.X_OK):
            await self._check(node, self._workers.of(request.thread))
            if node.attributes.is_own and node.attributes.mode >> 6 & wanted == wanted:
                return
        await self._calls.call("access", node.place(), wanted)

    async def statfs(self, node: Node, request: Request) -> bytes:
        """Return the size and free space of the disk."""
        directory = node if node.is_directory or node.parent is None else node.parent
        space = await self._calls.call("space", directory.place()) if node.is_exported else (4096, 0, 0, 0, 0, 0)
        return fuse.space_body(*space)

    async def readlink(self, node: Node, request: Request) -> bytes:
        """Return the target of a symbolic link. One that leaves the shared directories is followed to a stand-in."""
        horizon_s = self._listings.horizon(self._workers.of(request.thread))
        if node.link is None or node.link.asked_s <= horizon_s or node.link.error is not None:
            node.link = self._calls.call("readlink", node.place())
        target, note, outside, is_fenced = await node.link
        if not note:
            return _translate(target, self._moved)
        is_reading = await self._kernel.is_reading_link(request.thread)
        if outside is None:  # it is dangling, so a task that ignores this gets the local result
            if is_reading:
                return bytes(target)
            raise ExplainedError(errno.ENOENT, note)
        if is_reading and is_fenced and (target.startswith(b"/") or not self._moved):
            return bytes(target)
        refusal = ExplainedError(errno.EACCES, note, fails_task=True)
        if is_reading is not False:  # with its target, as from `realpath`, a task would use this host's own files
            raise refusal
        return self._mount_point + self._nodes.stand_in(Attributes(*outside), refusal).path()

    async def symlink(self, parent: Node, request: Request) -> bytes:
        """Create a symbolic link."""
        name, target = request.names()
        target = _translate(target, {here: there for there, here in self._moved.items()})
        return await self._add_name(request, parent, name, "symlink", parent.place(name), target)

    async def mkdir(self, parent: Node, request: Request) -> bytes:
        """Create a directory."""
        (mode,), (name,) = request.fields("=I"), request.names(8)
        return await self._add_name(request, parent, name, "mkdir", parent.place(name), mode)

    async def link(self, parent: Node, request: Request) -> bytes:
        """Create a hard link."""
        old, (name,) = self._nodes[request.fields("=Q")[0]], request.names(8)
        body = await self._add_name(request, parent, name, "link", old.place(), parent.place(name))
        if old.is_at((new := parent.children[name]).attributes):
            old.update(new.attributes, new.checked_s)
        return body

    async def create(self, parent: Node, request: Request) -> bytes:
        """Create and open a file."""
        (flags, mode), (name,) = request.fields("=II"), request.names(16)
        node, opened = await self._files.create(parent, name, flags, mode, request)
        return self._lasting_entry(node) + opened

    async def mknod(self, parent: Node, request: Request) -> bytes:
        """Create an empty file, a pipe or a socket."""
        (mode,), (name,) = request.fields("=I"), request.names(16)
        if not stat.S_ISREG(mode):
            return await self._add_name(request, parent, name, "mknod", parent.place(name), mode)
        node, opened = await self._files.create(parent, name, os.O_WRONLY | os.O_EXCL, mode, request)
        self._files.close(node, *struct.unpack_from("=Q", opened))
        return fuse.entry_body(node.number, 0, node.attributes, self._owner)

    async def remove(self, parent: Node, request: Request) -> None:
        """Handle UNLINK and RMDIR."""
        (name,) = request.names()
        node, worker = parent.children.get(name), self._workers.of(request.thread)
        arguments = _movable(parent, name), request.opcode == fuse.RMDIR
        self._attach(node)
        try:
            await self._calls.call("remove", await self._admit(request, node), *arguments)
        except OSError:
            if node is None or not node.is_damaged or node.creator is not worker.task:
                raise
            await self._calls.call("remove", 0, *arguments)  # it is what the task has failed to write
        self._take_name(parent, name, None)
        if node is not None and node.may_be_lock:  # or other hosts would take it for held a little longer
            self._calls.notify("publish")

    def _attach(self, node: Node | None) -> None:
        """Keep the open files of a node that is about to lose its name."""
        if node is not None:
            for file in node.files.values():
                file.attach(self._calls)

    def _take_name(self, parent: Node, name: bytes, reply: Future | None) -> Node | None:
        node = self._nodes.detach(parent, name)
        if node is not None and (node.is_directory or node.attributes.links > 1):  # more than this name has changed
            self._listings.outdate()
        self._listings.named(parent, name, None, reply)
        self._listings.touch(parent)
        return node

    async def rename(self, parent: Node, request: Request) -> None:
        """Rename a file or directory. That may serve as a lock, unless the task itself has created the file."""
        new_parent, (old, new) = self._nodes[request.fields("=Q")[0]], request.names(8)
        node, replaced = parent.children.get(old), new_parent.children.get(new)
        worker, listings = self._workers.of(request.thread), self._listings
        is_late = node is not None and self._is_private(node, worker) and parent is new_parent
        is_late = (
            is_late
            and (replaced is None or replaced.attributes.is_own)
            and await listings.may_write(parent, new, worker)
        )
        sequence = await self._admit(request, node, replaced)
        places = _movable(parent, old), _movable(new_parent, new)
        self._attach(node)
        self._attach(replaced)
        if node is not None and is_late:
            reply: Future | None = self._post(node, worker, "replace", *places)
            attributes = None
        else:
            renaming, reply = self._calls.call("rename", sequence, *places), None
            listings.outdate_for(worker)
            attributes = Attributes(*await renaming)
        self._take_name(new_parent, new, reply)
        if (node := self._take_name(parent, old, reply)) is None or (attributes and not node.is_at(attributes)):
            listings.outdate()
        if node is not None:
            node.parent, node.name, new_parent.children[new] = new_parent, new, node
            if attributes and node.is_at(attributes):
                node.update(attributes, self._calls.answered_s)
            listings.named(new_parent, new, node, reply)

    async def opendir(self, node: Node, request: Request) -> bytes:
        """Open a directory."""
        worker = self._workers.of(request.thread)
        if node.is_exported and not await self._listings.current(node, worker, at_any_cost=True):
            status = self._calls.call("stat", node.place())
            permission = self._calls.call("access", node.place(), os.R_OK)
            self._adopt(node, await status)
            await permission
        elif node.is_exported and node.checked_s < node.reshaped_s:  # tar fails if an estimated time is corrected later
            self._adopt(node, await self._calls.call("stat", node.place()))
        return fuse.open_body(next(self._files.handles))

    async def readdir(self, node: Node, request: Request) -> bytes:
        """Return the entries from a position on. A directory that is too large for the cache is listed in pages."""
        handle, position, size = request.fields("=QQI")
        if not node.is_exported:
            raise _not_shared(errno.EACCES, node.path())
        page = self._pages.get(handle)
        if page is None or not position or position < page.start:
            listing = await self._listings.current(node, self._workers.of(request.thread), at_any_cost=True)
            page = self._pages[handle] = await self._page_of(node, listing) if listing else _Page()
        while position >= (end := page.start + len(page.entries)) and not page.is_last:
            page.entries, page.is_last = await self._calls.call(
                "entries", handle, b"" if end else node.place(), end == 0
            )
            page.start = end
        body = bytearray()
        for index in range(position, end):
            record = fuse.directory_entry(*page.entries[index - page.start], index + 1)
            if len(body) + len(record) > size:
                break
            body += record
        return bytes(body)

    async def _page_of(self, directory: Node, listing: Listing) -> _Page:
        records, singles = listing.records, dict(listing.singles)
        for entry in singles.values():
            await self._calls.settle(entry.pending)
        if any(entry.is_doubtful for entry in singles.values()):
            return _Page()
        entries = [(name, directory.attributes.inode, stat.S_IFDIR) for name in (b".", b"..")]
        for name, record in records.items():
            if name not in singles:
                inode, mode, *_ = RECORD.unpack(record)
                entries.append((name, inode, stat.S_IFMT(mode)))
        for name, entry in singles.items():
            if entry.attributes is not None:
                entries.append((name, entry.attributes.inode, stat.S_IFMT(entry.attributes.mode)))
        return _Page(0, entries, is_last=True)

    async def fsyncdir(self, node: Node, request: Request) -> None:
        """Write a directory to the disk of the program's machine."""
        syncing = self._calls.call("fsync", node.place())
        await self._calls.call("publish")
        await syncing

    async def releasedir(self, node: Node, request: Request) -> None:
        """Close a directory."""
        (handle,) = request.fields("=Q")
        if handle in self._pages and not self._pages.pop(handle).is_last:
            self._calls.notify("close", handle)


def _time_to_set(is_set: int, is_now: int, nanoseconds: int) -> int | str | None:
    if not is_set:
        return None
    return NOW if is_now else max(-END, min(nanoseconds, END))


def _target(node: Node) -> object:
    """An open file may have lost its name."""
    for file in node.files.values():
        if file.data is None or (file.attachment is not None and file.attachment.error is None):
            return file.handle
    return node.place()


def _movable(parent: Node, name: bytes) -> object:
    if name in parent.children and parent.children[name].is_fixed:
        raise error_of(errno.EBUSY)
    return parent.place(name)


def _translate(path: bytes, moved: dict[bytes, bytes]) -> bytes:
    return next((new + path[len(old) :] for old, new in moved.items() if is_below(path, old)), path)


def _not_shared(number: int, path: bytes) -> OSError:
    return ExplainedError(number, f"{shown(path)} is outside the directories of {SHARE_VARIABLE}")
