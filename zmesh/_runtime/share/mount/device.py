"""The descriptors of a FUSE connection, and the helper process that sends its notifications.

A notification blocks, even against SIGKILL, until the kernel has locked a file's pages, whose holders may be waiting
for replies. It also keeps the connection open. If the agent sent it and died, both would wait for ever. So a helper
sends it, over a descriptor of its own, and fails all further requests once the node has killed the workers. The helper
also inspects processes, which can block for the same reason. Each of its jobs has a thread, so none waits for another.
"""

import contextlib
import errno
import itertools
import mmap
import os
import select
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import msgpack

from zmesh import _system
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Future
from zmesh._system import exports, mounts

READS_MAX = 64  # requests that are handled before the event loop turns to other things
JOBS_MAX = 128  # that the helper is given at a time
LIBRARIES_MAX = 5000  # that are named in a reply
_MESSAGE_BYTES_MAX = 64 << 10
_DRAIN_POLL_S = 0.02


class Device:
    """The FUSE connection, and the processes that use it.

    Args:
        fd, helper_fd: Two descriptors of the connection. Closing one fails the requests that were read from it.
        keeper: The node closes its end after it has killed the workers.
        cleanup: What must wait for that. The helper takes it over.

    Attributes:
        helper: A socket that is readable when `finish_job` has work to do.
    """

    worker_of = staticmethod(mounts.mark_of)  # the worker to which a thread belongs, or which has started its process
    mapped_pages = staticmethod(mounts.mapped_pages)  # it changes when the process maps a file
    is_dying = staticmethod(mounts.is_dying)

    def __init__(self, fd: int, helper_fd: int, keeper: socket.socket, cleanup: contextlib.ExitStack) -> None:
        self.fd = fd
        os.set_blocking(fd, False)
        os.set_blocking(helper_fd, False)
        self._buffer = memoryview(bytearray(fuse.REQUEST_BYTES_MAX))
        self._numbers = itertools.count()
        self._jobs: dict[int, Future] = {}
        self._unsent: deque[bytes] = deque()
        self.helper, agent = _system.message_socket_pair()
        if os.fork() == 0:
            try:
                for unused in (0, fd, self.helper.detach()):  # 0 is the channel, whose end tells of the agent's death
                    os.close(unused)
                self.fd = helper_fd
                with cleanup:
                    self._help(agent, keeper)
            finally:
                os._exit(0)
        cleanup.pop_all()
        agent.close()
        os.close(helper_fd)

    def requests(self) -> Iterator[fuse.Request]:
        """Yield some of the requests that are waiting.

        Raises:
            OSError: The file system has been unmounted.
        """
        for _ in range(READS_MAX):
            try:
                size = os.readv(self.fd, [self._buffer])
            except BlockingIOError, FileNotFoundError:
                return
            yield fuse.request(self._buffer[:size])

    def reply(self, message: bytes) -> None:
        """Send a reply or notification, unless the kernel has forgotten its request or file."""
        try:
            os.write(self.fd, message)
        except FileNotFoundError:
            return

    def drop_pages(self, node: int) -> Future:
        """Start to write back a file's changed pages, and to remove all from the page cache."""
        return self._start_job("notify", fuse.drop_pages(node))

    def drop_other_pages(self, node: int, start: int, end: int) -> list[Future]:
        """Like `drop_pages`, except for those with a range of bytes, which a write may have locked."""
        before, after = start - start % mmap.PAGESIZE, end + -end % mmap.PAGESIZE
        ranges = [(0, before), (after, 0)] if before else [(after, 0)]
        return [self._start_job("notify", fuse.drop_pages(node, *part)) for part in ranges]

    def store_pages(self, node: int, data: bytes, offset: int) -> Future:
        """Put a few bytes into the page cache. If they are beyond the size that the kernel assumes, that grows."""
        return self._start_job("notify", fuse.store_pages(node, data, offset))

    def maps_for_writing(self, thread: int, inode: int, name: bytes) -> Future:
        """Find out whether a thread's process has a shared, writable mapping of a file."""
        return self._start_job("maps_for_writing", thread, inode, name)

    def libraries_of(self, thread: int) -> Future:
        """Find the inodes of the files whose code a thread's process has mapped."""
        return self._start_job("libraries_of", thread)

    def is_reading_link(self, thread: int) -> Future:
        """Find out whether a thread waits in `readlink`, rather than to follow a link. None means unknown."""
        return self._start_job("is_reading_link", thread)

    def _start_job(self, name: str, *arguments: Any) -> Future:
        number = next(self._numbers)
        self._jobs[number] = done = Future()
        message = msgpack.packb([number, name, *arguments])
        if len(self._jobs) > JOBS_MAX:
            self._unsent.append(message)
        else:
            self.helper.send(message)
        return done

    def finish_job(self) -> None:
        """Resolve the future of a job that the helper has done."""
        message = b""
        with contextlib.suppress(ConnectionError):  # it was killed with a job unread
            message = self.helper.recv(_MESSAGE_BYTES_MAX)
        if not message:
            sys.exit()
        number, result = msgpack.unpackb(message)
        if self._unsent:
            self.helper.send(self._unsent.popleft())
        self._jobs.pop(number).resolve(result)

    def _help(self, agent: socket.socket, keeper: socket.socket) -> None:
        jobs: dict[str, Callable[..., object]] = {
            "notify": self.reply,
            "maps_for_writing": exports.maps_for_writing,
            "libraries_of": _libraries_of,
            "is_reading_link": mounts.is_reading_link,
        }
        spare = threading.Semaphore(0)  # counts the threads that wait for a job, but for one

        def work() -> None:
            try:
                while message := agent.recv(_MESSAGE_BYTES_MAX):
                    if not spare.acquire(blocking=False):
                        threading.Thread(target=work).start()
                    number, name, *arguments = msgpack.unpackb(message)
                    result = jobs[name](*arguments)
                    spare.release()
                    agent.send(msgpack.packb([number, result]))
            except OSError, RuntimeError:  # the agent then exits, if it has not
                with contextlib.suppress(OSError):
                    agent.shutdown(socket.SHUT_RDWR)

        threading.Thread(target=work).start()
        with contextlib.suppress(ConnectionError):
            keeper.recv(1)
        while threading.active_count() > 1:
            select.select([self.fd], [], [], _DRAIN_POLL_S)
            for request in self.requests():
                with contextlib.suppress(OSError):  # it needs no reply
                    self.reply(fuse.reply(request.number, error=errno.ENOTCONN))


def _libraries_of(thread: int) -> list[int]:
    return [*{inode for permissions, inode, _ in exports.mappings_of(thread) if b"x" in permissions}][:LIBRARIES_MAX]
