"""What the file system needs from its host."""

from typing import Protocol

from zmesh._runtime.share.mount.calls import Future


class Twin(Protocol):
    """A copy of what the kernel has cached of a file, against which changes in mapped pages are found."""

    def write(self, offset: int, data: bytes) -> None:
        """Record contents. Never fails."""

    def truncate(self, size: int) -> None:
        """Forget the contents beyond a size. Never fails."""

    def read(self, offset: int, size: int) -> bytes:
        """Return the recorded contents, or raise OSError if any were lost."""

    def close(self) -> None:
        """Free the copy."""


class Cache(Protocol):
    """The blocks on this host's disk. No method fails."""

    def __contains__(self, key: bytes) -> bool: ...

    def get(self, key: bytes) -> bytes | None:
        """Return a block, or None."""

    def put(self, key: bytes, data: bytes) -> None:
        """Store a block if there is room."""

    def new_twin(self) -> Twin:
        """Return an empty twin."""


class Kernel(Protocol):
    """The FUSE connection, and the processes that use it."""

    def reply(self, message: bytes) -> None:
        """Send the reply to a request."""

    def drop_pages(self, node: int) -> Future:
        """Write back a file's changed pages, and remove all from the page cache."""

    def worker_of(self, thread: int) -> int:
        """Identify the worker to which a thread belongs, or which has started its process."""

    def is_dying(self, thread: int) -> bool:
        """Return whether a thread has been killed."""
