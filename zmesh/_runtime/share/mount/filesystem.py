"""Dispatches the kernel's requests, and lets processes die while their requests wait."""

import errno
import struct
from collections.abc import Iterable

from zmesh._runtime.share.fenced_nodes import FencedNodes, Handler
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import start
from zmesh._runtime.share.mount.files import Files
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.names import Names
from zmesh._runtime.share.mount.parts import Parts
from zmesh._runtime.share.protocol import LEASE_S, ExplainedError

DEATH_CHECK_S = 0.25
_PUBLISHED = frozenset(
    (fuse.MKDIR, fuse.MKNOD, fuse.SYMLINK, fuse.LINK, fuse.RENAME, fuse.UNLINK, fuse.RMDIR, fuse.SETATTR)
)
_SURPRISES = (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.EISDIR, errno.ENOTDIR)
_EXAMINE = (fuse.GETATTR, fuse.ACCESS, fuse.STATFS)
_GIVE_HANDLES = (fuse.OPEN, fuse.CREATE)


class FileSystem:
    """One mount."""

    def __init__(self, parts: Parts, names: Names, files: Files, fenced: FencedNodes) -> None:
        self._fenced = fenced
        self._calls = parts.calls
        self._kernel = parts.kernel
        self._supervisor = parts.supervisor
        self._workers = parts.workers
        self._reported: set[int] = set()  # the workers that the node knows to be waiting
        self._workers.waiting = lambda counts_reads: self._workers_of(
            request for request in self._waiting.values() if counts_reads or request.opcode != fuse.READ
        )
        self._nodes = parts.nodes
        self._files = files
        self._waiting: dict[int, Request] = {}
        self._timer = 0
        self._handlers: dict[int, Handler] = {
            fuse.LOOKUP: names.lookup,
            fuse.GETATTR: names.getattr,
            fuse.SETATTR: names.setattr,
            fuse.ACCESS: names.access,
            fuse.STATFS: names.statfs,
            fuse.READLINK: names.readlink,
            fuse.SYMLINK: names.symlink,
            fuse.MKDIR: names.mkdir,
            fuse.MKNOD: names.mknod,
            fuse.LINK: names.link,
            fuse.CREATE: names.create,
            fuse.UNLINK: names.remove,
            fuse.RMDIR: names.remove,
            fuse.RENAME: names.rename,
            fuse.OPENDIR: names.opendir,
            fuse.READDIR: names.readdir,
            fuse.FSYNCDIR: names.fsyncdir,
            fuse.RELEASEDIR: names.releasedir,
            fuse.OPEN: files.open,
            fuse.READ: files.read,
            fuse.WRITE: files.write,
            fuse.FLUSH: files.flush,
            fuse.FSYNC: files.fsync,
            fuse.RELEASE: files.release,
            fuse.GETLK: parts.locks.getlk,
            fuse.SETLK: parts.locks.setlk,
            fuse.SETLKW: parts.locks.setlkw,
        }

    def handle(self, request: Request) -> None:
        """Reply to a request, now or later."""
        opcode = request.opcode
        if opcode in self._handlers:
            self._waiting[request.number] = request
            start(self._serve(request))
            if request.number in self._waiting:
                self._watch_for_deaths()
        elif opcode == fuse.FORGET:
            self._nodes.forget(request.node, *request.fields("=Q"))
        elif opcode == fuse.BATCH_FORGET:
            for node, lookups in struct.iter_unpack("=QQ", request.body[8:]):
                self._nodes.forget(node, lookups)
        elif opcode == fuse.INTERRUPT:
            if (interrupted := self._waiting.get(request.fields("=Q")[0])) is not None:
                interrupted.is_interrupted = True
        elif opcode == fuse.INIT:
            self._kernel.reply(fuse.reply(request.number, fuse.init_body(request)))
        else:
            self._kernel.reply(fuse.reply(request.number, error=errno.ENOTTY if opcode == fuse.IOCTL else errno.ENOSYS))

    async def _serve(self, request: Request) -> None:
        body, number = b"", 0
        try:
            node = self._nodes[request.node]
            if node.refusal is not None and request.opcode not in _EXAMINE:
                raise node.refusal.with_traceback(None)
            body = await (self._fenced.handler(node, request) or self._handlers[request.opcode])(node, request) or b""
            if request.opcode in _PUBLISHED and node.is_exported and self._workers.of(request.thread).is_actor:
                await self._calls.call("publish")
        except OSError as error:
            number = error.errno or errno.EIO
            if isinstance(error, ExplainedError):
                self._workers.of(request.thread).note(error)
            if number == errno.ESTALE or (number in _SURPRISES and request.opcode != fuse.LOOKUP):
                self._distrust(request)
        except KeyError:  # its process was killed while it waited, and the handle has been closed
            if request.number in self._waiting:
                raise
        if self._waiting.pop(request.number, None) is not None:
            self._kernel.reply(fuse.reply(request.number, body, number))
        elif body and request.opcode in _GIVE_HANDLES and not node.is_fenced:
            if request.opcode == fuse.CREATE:
                node = self._nodes[struct.unpack_from("=Q", body)[0]]
            self._files.close(node, *struct.unpack("=Q8x", body[-16:]))

    def _distrust(self, request: Request) -> None:
        """The cache has misled the kernel. That tries an `open` only once more, so the next lookups must be exact."""
        worker = self._workers.of(request.thread)
        worker.outdated_s = self._calls.moment()
        if request.opcode in (fuse.OPEN, fuse.SETATTR):
            worker.is_exact_until_s = self._calls.now + LEASE_S

    def _watch_for_deaths(self) -> None:
        """Not even SIGKILL ends a wait for a reply. Other signals must not: no program expects EINTR from a disk."""
        if (self._waiting or self._reported) and not self._timer:
            numbers = list(self._waiting)
            self._timer = self._calls.timers.set(self._calls.now + DEATH_CHECK_S, lambda now: self._release(numbers))

    def _release(self, numbers: list[int]) -> None:
        self._timer = 0
        requests = [*filter(None, map(self._waiting.get, numbers))]
        if (workers := self._workers_of(requests)) != self._reported:
            self._reported = workers
            self._supervisor.set_waiting(workers)
        for request in requests:
            if request.thread and self._kernel.is_dying(request.thread):
                del self._waiting[request.number]
                request.is_interrupted = True
                self._kernel.reply(fuse.reply(request.number, error=errno.EINTR))
        self._watch_for_deaths()

    def _workers_of(self, requests: Iterable[Request]) -> set[int]:
        """Return the workers that wait for the export in these requests, rather than for a lock or for themselves."""
        return {
            self._kernel.worker_of(request.thread)
            for request in requests
            if request.opcode != fuse.SETLKW and not self._files.is_drain(request)
        }
