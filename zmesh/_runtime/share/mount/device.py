"""The descriptors of a FUSE connection, and the helper process that sends its notifications.

A notification blocks, even against SIGKILL, until the kernel has locked a file's pages, whose holders may be waiting
for replies. It also keeps the connection open. If the agent sent it and died, both would wait for ever. So a helper
sends it, over a descriptor of its own, and fails all further requests once the node has killed the workers.
"""

import contextlib
import errno
import os
import select
import socket
import sys
import threading
from collections import deque
from collections.abc import Iterator

from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Future
from zmesh._system import mounts

READS_MAX = 64  # requests that are handled before the event loop turns to other things
_DRAIN_POLL_S = 0.02


class Device:
    """See `host.Kernel`.

    Args:
        fd, helper_fd: Two descriptors of the connection. Closing one fails the requests that were read from it.
        keeper: The node closes its end after it has killed the workers.
        cleanup: What must wait for that. The helper takes it over.

    Attributes:
        helper: A socket that is readable when `finish_notification` has work to do.
    """

    worker_of = staticmethod(mounts.mark_of)
    is_dying = staticmethod(mounts.is_dying)

    def __init__(self, fd: int, helper_fd: int, keeper: socket.socket, cleanup: contextlib.ExitStack) -> None:
        self.fd = fd
        os.set_blocking(fd, False)
        os.set_blocking(helper_fd, False)
        self._buffer = memoryview(bytearray(fuse.REQUEST_BYTES_MAX))
        self._dropping: deque[tuple[int, Future]] = deque()  # the helper is working on the first
        self.helper, agent = socket.socketpair()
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
            except (BlockingIOError, FileNotFoundError):
                return
            yield fuse.request(self._buffer[:size])

    def reply(self, message: bytes) -> None:
        """Send a reply or notification, unless the kernel has forgotten its request or file."""
        try:
            os.write(self.fd, message)
        except FileNotFoundError:
            return

    def drop_pages(self, node: int) -> Future:
        """Start to drop the pages of a file."""
        self._dropping.append((node, done := Future()))
        if len(self._dropping) == 1:
            self.helper.send(fuse.drop_pages(node))
        return done

    def finish_notification(self) -> None:
        """Resolve the oldest future of `drop_pages`."""
        if not self.helper.recv(1):
            sys.exit()
        _, done = self._dropping.popleft()
        if self._dropping:
            self.helper.send(fuse.drop_pages(self._dropping[0][0]))
        done.resolve()

    def _help(self, agent: socket.socket, keeper: socket.socket) -> None:
        def notify() -> None:
            with contextlib.suppress(OSError), agent:
                while message := agent.recv(4096):
                    self.reply(message)
                    agent.send(b".")

        thread = threading.Thread(target=notify)
        thread.start()
        with contextlib.suppress(ConnectionError):
            keeper.recv(1)
        while thread.is_alive():
            select.select([self.fd], [], [], _DRAIN_POLL_S)
            for request in self.requests():
                with contextlib.suppress(OSError):  # it needs no reply
                    self.reply(fuse.reply(request.number, error=errno.ENOTCONN))
