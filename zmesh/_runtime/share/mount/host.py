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
    """The sealed blocks on this host's disk. No method fails."""

    def __contains__(self, name: bytes) -> bool: ...

    def get(self, name: bytes) -> bytes | None:
        """Return a block, or None."""

    def put(self, name: bytes, data: bytes) -> None:
        """Store a block if there is room."""

    def new_twin(self) -> Twin:
        """Return an empty twin."""


class Kernel(Protocol):
    """The FUSE connection, and the processes that use it."""

    def reply(self, message: bytes) -> None:
        """Send the reply to a request."""

    def drop_pages(self, node: int) -> Future:
        """Write back a file's changed pages, and remove all from the page cache."""

    def drop_other_pages(self, node: int, start: int, end: int) -> list[Future]:
        """Like `drop_pages`, except for those with a range of bytes, which a write may have locked."""

    def mapped_pages(self, thread: int) -> int:
        """Return the size of a process's address space, which changes when it maps a file."""

    def store_pages(self, node: int, data: bytes, offset: int) -> Future:
        """Put a few bytes into the page cache. If they are beyond the size that the kernel assumes, that grows."""

    def worker_of(self, thread: int) -> int:
        """Identify the worker to which a thread belongs, or which has started its process."""

    def is_dying(self, thread: int) -> bool:
        """Return whether a thread has been killed."""

    def maps_for_writing(self, thread: int, inode: int, name: bytes) -> Future:
        """Find out whether a thread's process has a shared, writable mapping of a file."""

    def libraries_of(self, thread: int) -> Future:
        """Find the inodes of the files whose code a thread's process has mapped."""

    def is_reading_link(self, thread: int) -> Future:
        """Find out whether a thread waits in `readlink`, rather than to follow a link. None means unknown."""


class Supervisor(Protocol):
    """This host's node. A future is done once the node has acted."""

    def changes_input(self, pid: int, path: str) -> Future:
        """Report that a worker's task is about to change a file that it reads."""

    def writes_lost(self, problem: str) -> None:
        """Fail the program, since no task is left that could."""

    def explain_death(self, pid: int, detail: str) -> Future:
        """Give the reason for which a worker may be about to die."""

    def set_waiting(self, pids: set[int]) -> None:
        """Report which workers have been waiting for the export for a while."""
