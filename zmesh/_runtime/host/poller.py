"""The file descriptors that a node's event loop polls, each with its read callback."""

import contextlib
import select
from collections.abc import Callable, Mapping

from zmesh import _system

Read = Callable[[int], None]


class Poller:
    """Polls file descriptors and calls their read callbacks. Event loop thread only."""

    def __init__(self) -> None:
        self._poll = _system.new_poller()  # must scale to thousands of descriptors, as each worker adds four
        self._readers: dict[int, Read] = {}
        self._owners: Mapping[int, object] = {}  # the descriptors and sockets passed to the last `replace`

    def __contains__(self, fd: int) -> bool:
        return fd in self._readers

    def add(self, fd: int, read: Read) -> None:
        """Call `read` whenever this descriptor is readable, replacing any previous callback."""
        self._readers[fd] = read
        self._poll.register(fd, select.POLLIN)

    def remove(self, fd: int) -> None:
        """Stop watching a descriptor. Call this before closing the descriptor, as its number may be reused."""
        del self._readers[fd]
        with contextlib.suppress(OSError):
            self._poll.unregister(fd)

    def replace(self, owners: Mapping[int, object], read: Read) -> None:
        """Watch these descriptors instead of those passed to the previous `replace`. `read` is their callback.

        Args:
            owners: the socket that owns each descriptor. ZeroMQ closes descriptors itself, so the sockets are compared
                to detect a reused descriptor number.
        """
        for fd, owner in self._owners.items():
            if owners.get(fd) is not owner and self._readers.get(fd) == read:
                self.remove(fd)
        for fd, owner in owners.items():
            if self._owners.get(fd) is not owner:
                self.add(fd, read)
        self._owners = owners

    def read(self, fd: int) -> None:
        """Run a descriptor's read callback."""
        self._readers[fd](fd)

    def wait(self, timeout_s: float | None) -> list[int]:
        """Wait up to `timeout_s` seconds for a descriptor to become readable. Return the readable descriptors."""
        return [fd for fd, _ in self._poll.poll(timeout_s)]

    def dispatch(self, ready: list[int]) -> None:
        """Run the read callbacks of these descriptors, skipping any that an earlier callback has removed."""
        for fd in ready:
            if fd in self._readers:
                self.read(fd)
