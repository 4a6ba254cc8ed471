"""The kernel's requests about fenced directories, and about those of this host's own files that are reached in them.

The directories that the host had there when the program began, and those that tasks create, are mounted back. Anything
else of its own appears as a link into HOST_ROOT, so its contents do not pass through this process.
"""

import contextlib
import errno
import itertools
import os
import stat
import struct
from collections.abc import Callable, Coroutine
from typing import Any

import msgpack

from zmesh._runtime.share.covers import Covers
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.nodes import Nodes
from zmesh._runtime.share.mount.records import Node
from zmesh._runtime.share.protocol import Attributes, ExplainedError, error_of
from zmesh._runtime.share.settings import HOST_ROOT, is_placeholder
from zmesh._runtime.share.zones import Zone, Zones

_FOREVER_S = 1 << 30
_ATTRIBUTES_NS = 900_000_000
_DIRECTORY = stat.S_IFDIR | 0o755
# Where the name begins in the body of each request that changes one.
_NAME_AT = {fuse.MKDIR: 8, fuse.CREATE: 16, fuse.MKNOD: 16, fuse.SYMLINK: 0, fuse.LINK: 8}
_NAME_AT |= {fuse.UNLINK: 0, fuse.RMDIR: 0, fuse.RENAME: 8}
_HARMLESS = (fuse.ACCESS, fuse.RELEASEDIR, fuse.FSYNCDIR)

Handler = Callable[[Node, Request], Coroutine[Any, Any, bytes | None]]


class FencedNodes:
    """The fenced part of one mount.

    Args:
        place: Where the whole file system is mounted, or "" if there is no namespace.
    """

    def __init__(self, calls: Calls, nodes: Nodes, zones: Zones, covers: Covers, place: str) -> None:
        self._calls = calls
        self._nodes = nodes
        self._zones = zones
        self._place = place
        self._covers = covers
        self._owner = os.getuid(), os.getgid()
        self._inodes = itertools.count(1 << 62)
        self._created: dict[Node, int] = {}  # the descriptors of the hidden files that are open since their creation

    def handler(self, node: Node, request: Request) -> Handler | None:
        """Return what handles a request, if it concerns the fence."""
        if node is self._nodes.temporary_files:
            return self._announce
        if node in self._created:
            return self._use_created
        if node.is_fenced:
            if request.opcode == fuse.LOOKUP:
                return self._lookup
            return self._change if request.opcode in _NAME_AT else self._use
        if request.opcode == fuse.RENAME and self._nodes[request.fields("=Q")[0]].is_fenced:
            return self._change
        return None

    def _refusal(self, path: bytes, *, is_directory: bool) -> OSError:
        advice = self._zones.fence.advice(self._zones.original(os.fsdecode(path)), is_directory=is_directory)
        return ExplainedError(errno.EACCES, advice, fails_task=True)

    def _own_path(self, path: bytes) -> str:
        """Return which of this host's files is meant by a path."""
        text = os.fsdecode(path)
        return self._zones.spellings(text)[-1] if self._zones.is_hidden(text) else text

    def _entry(self, parent: Node, name: bytes, mode: int, lifetime_s: int = 0) -> tuple[Node, bytes]:
        """Only a directory that the kernel may keep stays the same node."""
        known = parent.children.get(name)
        is_same = known is not None and lifetime_s and known.attributes.mode == mode
        attributes = known.attributes if known and is_same else Attributes(next(self._inodes), mode, 1, 0, 0, 0, 0)
        node = self._nodes.found(parent, name, attributes, self._calls.now)
        node.is_exported, node.is_fenced = False, True
        return node, fuse.entry_body(node.number, lifetime_s, attributes, self._owner)

    def _link(self, parent: Node, name: bytes, target: bytes) -> bytes:
        node, body = self._entry(parent, name, stat.S_IFLNK | 0o777)
        node.link = Future()
        node.link.resolve(target)
        return body

    async def _lookup(self, parent: Node, request: Request) -> bytes:
        name = request.body[:-1]
        if (node := parent.children.get(name)) is not None and node.is_fixed:
            is_settled = await self._covers.mounted(request.thread)  # it may be about to become a mount point
            return fuse.entry_body(node.number, _FOREVER_S * is_settled, node.attributes, self._owner)
        path = os.fsdecode(parent.path(name))
        if path in self._covers.kinds:
            return self._entry(parent, name, _DIRECTORY if self._covers.kinds[path] else stat.S_IFREG | 0o644)[1]
        zone, decisive = self._zones.find(path)
        if zone is not Zone.OWN or not decisive or not self._place:
            found = await self._calls.call("outside", os.fsencode(self._zones.original(path)))
            if found is True:
                return self._entry(parent, name, _DIRECTORY, lifetime_s=1)[1]
            if found:
                return self._link(parent, name, found)
        own = self._own_path(parent.path(name))
        if not self._place or not os.path.lexists(own) or is_placeholder(own):
            raise error_of(errno.ENOENT)
        return self._link(parent, name, os.fsencode(self._in_host_root(own)))

    def _in_host_root(self, path: str) -> str:
        return f"{self._place}/{HOST_ROOT}{os.path.realpath(path)}"

    async def _use(self, node: Node, request: Request) -> bytes | None:
        opcode = request.opcode
        if node.is_directory or node.link is not None:
            if opcode == fuse.GETATTR:
                return fuse.attributes_body(node.attributes, self._owner, _ATTRIBUTES_NS)
            if opcode == fuse.READLINK and node.link is not None:
                return bytes(node.link.value)
            if opcode == fuse.OPENDIR:  # as for `fchdir`
                return fuse.open_body(0)
            if opcode == fuse.STATFS:
                return self._space(self._zones.spellings(os.fsdecode(node.path()))[-1])
            if opcode in _HARMLESS:
                return None
        raise self._refusal(node.path(), is_directory=node.is_directory)

    @staticmethod
    def _space(path: str) -> bytes:
        while not os.path.exists(path):
            path = os.path.dirname(path)
        space = os.statvfs(path)
        counts = space.f_blocks, space.f_bfree, space.f_bavail, space.f_files, space.f_ffree
        return fuse.space_body(space.f_frsize, *counts)

    async def _change(self, parent: Node, request: Request) -> bytes | None:
        """Change a hidden entry of this host's home directory, and refuse all else."""
        opcode, names = request.opcode, request.names(_NAME_AT[request.opcode])
        paths = [parent.path(names[0])] if parent.is_fenced else []
        if opcode == fuse.RENAME and (new_parent := self._nodes[request.fields("=Q")[0]]).is_fenced:
            paths.append(new_parent.path(names[1]))
        for path in paths:
            if not (self._place and self._zones.is_hidden(os.fsdecode(path))):
                raise self._refusal(path, is_directory=opcode in (fuse.MKDIR, fuse.RMDIR))
        own = [*map(self._own_path, paths)]
        if opcode == fuse.CREATE:
            return self._create(parent, names[0], own[0], *request.fields("=II"))
        if opcode == fuse.MKDIR:
            os.mkdir(own[0], 0o700)
            os.chmod(own[0], request.fields("=I")[0] & 0o777)
            node, body = self._entry(parent, names[0], _DIRECTORY)
            node.is_fixed = True
            self._covers.mount({os.fsdecode(paths[0]): self._in_host_root(own[0])})  # `mkdir -p` refuses a link
            return body
        if opcode == fuse.SYMLINK:
            os.symlink(names[1], own[0])
            return self._link(parent, names[0], names[1])
        if opcode == fuse.UNLINK:  # a directory looks like a link, too
            (os.rmdir if stat.S_ISDIR(os.lstat(own[0]).st_mode) else os.unlink)(own[0])
        elif opcode == fuse.RENAME and len(own) == 2:
            os.rename(*own)
        else:
            raise error_of(errno.EPERM)
        return None

    def _create(self, parent: Node, name: bytes, path: str, flags: int, mode: int) -> bytes:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | flags & os.O_EXCL, 0o600)
        os.fchmod(fd, mode & 0o777)
        if not flags & (os.O_EXCL | os.O_NOFOLLOW):
            os.close(fd)
            raise error_of(errno.ESTALE)  # which makes the kernel try again, and find the link
        node, body = self._entry(parent, name, stat.S_IFREG | mode & 0o777)
        self._created[node] = fd
        return body + fuse.open_body(0, fuse.DIRECT_IO)

    async def _use_created(self, node: Node, request: Request) -> bytes | None:
        opcode, fd = request.opcode, self._created[node]
        if opcode == fuse.WRITE:
            offset, size = request.fields("=8xQI")
            return struct.pack("=I4x", os.pwrite(fd, request.body[len(request.body) - size :], offset))
        if opcode == fuse.READ:
            offset, size = request.fields("=8xQI")
            return os.pread(fd, size, offset)
        if opcode == fuse.SETATTR:
            valid, size, mode = request.fields("=I12xQ44xI")
            if valid & fuse.SET_SIZE:
                os.ftruncate(fd, size)
            if valid & fuse.SET_MODE:
                os.fchmod(fd, mode & 0o777)
        if opcode in (fuse.GETATTR, fuse.SETATTR):
            attributes = Attributes.of(os.fstat(fd), 0)._replace(inode=node.attributes.inode)
            return fuse.attributes_body(attributes, self._owner)
        if opcode == fuse.FSYNC:
            os.fsync(fd)
        elif opcode == fuse.RELEASE:
            with contextlib.suppress(OSError):
                os.close(self._created.pop(node))
        elif opcode != fuse.FLUSH:
            raise error_of(errno.EOPNOTSUPP)
        return None

    async def _announce(self, node: Node, request: Request) -> bytes | None:
        """A write to this file returns once the temporary files that it lists are fenced."""
        if request.opcode == fuse.OPEN:
            return fuse.open_body(0, fuse.DIRECT_IO)
        if request.opcode == fuse.GETATTR:
            return fuse.attributes_body(node.attributes, self._owner)
        if request.opcode != fuse.WRITE:
            return None
        (size,) = request.fields("=16xI")
        try:
            version, files = msgpack.unpackb(request.body[len(request.body) - size :])
        except ValueError, TypeError:
            raise error_of(errno.EINVAL) from None
        await self._covers.update(version, files)
        return struct.pack("=I4x", size)
