"""Spill files. A helper thread writes and reads them, so that the node's event loop never blocks on the disk.

The files have no names, so none is left behind if the node is killed, and no other process can open them. Many segments
share one file, because a node can have more objects than descriptors. Dropping a segment punches a hole in its file.
If a segment cannot be read, only its object is lost. _core/store/spilling.py decides which segments are written.
On Linux, uncompressed data is copied inside the kernel. Compressed data is a sequence of blocks, each with a size
header. A block that compression does not shrink is stored uncompressed.
"""

import contextlib
import errno
import os
import struct
import threading
from collections import deque
from collections.abc import Callable

import lz4.block

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.store.extents import Extent

BLOCK_BYTES = 1024 * 1024
STEP_BYTES = 16 * 1024 * 1024  # the maximum number of bytes copied per system call
FILE_BYTES = 1 << 30  # once a spill file reaches this size, further segments go to a new file
FREE_SHARE = 0.05  # share of the file system that stays free. Source: Ray spills until a disk is 95 % full

_HEADER = struct.Struct("<IB")  # block header: the block's size in bytes, then 1 if it is compressed or 0 if not
_NO_MEMORY = (errno.ENOMEM, errno.ENOSPC, errno.EMFILE, errno.ENFILE)
_PAGE_BYTES = 4096  # the unit in which the disk space of dropped segments is freed (by punching holes in the file)


@dataclass(slots=True, eq=False)
class Spilled:
    """The location of one segment's data within a spill file."""

    fd: int
    start: int  # offset in the file
    nbytes: int  # size of the data in the segment
    file_bytes: int
    compressed: bool


class DamagedError(OSError):
    """A spill file is truncated or corrupt."""


class SpillDisk:
    """Spills segments to files in one directory and restores them. Use it only from the node's event loop thread.

    When `fileno` is readable, call `run_callbacks`: it calls the `done` functions of finished jobs.

    Args:
        directory: the directory for spill files. It should be on a disk, not in memory.
        compression: "none" or "lz4".
    """

    def __init__(self, directory: str, compression: str = "none") -> None:
        self.directory = directory
        self._compresses = compression == "lz4"
        self._condition = threading.Condition()
        self._reads: deque[Callable[[], None]] = deque()  # reads run before writes, because tasks wait for them
        self._writes: deque[Callable[[], None]] = deque()
        self._files: dict[int, int] = {}  # the number of segments in each file, by descriptor
        self._current_fd: int | None = None  # the file that receives the next segment
        self._end = 0  # the file offset of the next segment
        self._callbacks = Mailbox()
        self._thread: threading.Thread | None = None  # started by the first job; most nodes never spill
        self._closed = False

    def write(self, extent: Extent, nbytes: int, done: Callable[[Spilled | None, str], None]) -> None:
        """Spill the first `nbytes` of a segment to disk, in the helper thread.

        Calls `done(location, "")` on success, or `done(None, error_message)` on failure.
        """
        self._submit(self._writes, lambda: self._write(extent, nbytes, done))

    def read(self, source: Spilled | Extent, extent: Extent, done: Callable[[str, bool], None]) -> None:
        """Copy a segment's data from its spill file, or from another extent, into `extent`, in the helper thread.

        Calls `done(error, damaged)` afterwards. `error` is "" on success. `damaged` is True if the source is
        unreadable, and False on success or if memory ran out.
        """
        self._submit(self._reads, lambda: self._read(source, extent, done))

    def drop(self, spilled: Spilled) -> None:
        """Free a segment's disk space once all reads that are already queued have finished."""
        self._submit(self._writes, lambda: self._drop(spilled))

    def _submit(self, jobs: "deque[Callable[[], None]]", job: Callable[[], None]) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="zmesh-spill", daemon=True)
            self._thread.start()
        with self._condition:
            jobs.append(job)
            self._condition.notify()

    def fileno(self) -> int:
        """Return the descriptor that is readable when jobs have finished."""
        return self._callbacks.fileno()

    def run_callbacks(self) -> None:
        """Call the `done` functions of finished jobs."""
        self._callbacks.run_pending()

    def close(self) -> None:
        """Stop the helper thread, waiting up to 5 s for its current job. Queued jobs are dropped."""
        with self._condition:
            self._closed = True
            self._condition.notify()
        if self._thread is not None:
            self._thread.join(timeout=5.0)
        for fd in self._files:
            os.close(fd)
        self._callbacks.close()

    # The helper thread.

    def _run(self) -> None:
        while True:
            with self._condition:
                while not (self._reads or self._writes or self._closed):
                    self._condition.wait()
                if self._closed:
                    return
                job = self._reads.popleft() if self._reads else self._writes.popleft()
            job()
            del job  # otherwise the finished job would keep its segment's memory allocated while this thread waits

    def _write(self, extent: Extent, nbytes: int, done: Callable[[Spilled | None, str], None]) -> None:
        spilled, error = None, ""
        try:
            # Create the directory for every write, because the user may have emptied ~/.cache since the last one.
            os.makedirs(self.directory, 0o700, exist_ok=True)
            self._check_free(nbytes)
            if self._current_fd is None or self._end >= FILE_BYTES:
                self._current_fd, self._end = _system.unnamed_file(self.directory), 0
                self._files[self._current_fd] = 0
            os.lseek(self._current_fd, self._end, os.SEEK_SET)
            written = (_compress if self._compresses else _copy)(self._current_fd, extent.fd, extent.offset, nbytes)
            spilled = Spilled(self._current_fd, self._end, nbytes, written, self._compresses)
            self._files[self._current_fd] += 1
            self._end += _round_to_pages(written)
        except OSError as problem:
            error = f"cannot write {nbytes:,} bytes to {self.directory}: {problem.strerror or problem}"
            if self._current_fd is not None:
                with contextlib.suppress(OSError):
                    os.ftruncate(self._current_fd, self._end)
            if problem.errno == errno.EFBIG and self._end:
                # The file has reached the size limit, but the segment may fit in a new file.
                self._current_fd, self._end = None, 0
                self._write(extent, nbytes, done)
                return
        self._callbacks.put(lambda: done(spilled, error))

    def _drop(self, spilled: Spilled) -> None:
        self._files[spilled.fd] -= 1
        if self._files[spilled.fd]:
            # If the file system cannot punch holes, the space is freed only when the file's last segment is dropped.
            _system.punch_hole(spilled.fd, spilled.start, _round_to_pages(spilled.file_bytes))
            return
        del self._files[spilled.fd]
        os.close(spilled.fd)
        if spilled.fd == self._current_fd:
            self._current_fd = None

    def _check_free(self, nbytes: int) -> None:
        stats = os.statvfs(self.directory)
        free, total = stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize
        if free - nbytes < total * FREE_SHARE:
            raise OSError(errno.ENOSPC, f"{free:,} of {total:,} bytes are free, and {FREE_SHARE:.0%} must stay free")

    def _read(self, source: Spilled | Extent, extent: Extent, done: Callable[[str, bool], None]) -> None:
        error, damaged = restore(source, extent, self.directory)
        self._callbacks.put(lambda: done(error, damaged))


def restore(source: Spilled | Extent, extent: Extent, directory: str) -> tuple[str, bool]:
    """Copy a segment's data from `source` into `extent`. This changes the file position of `extent.fd`.

    Returns the error message ("" on success), and whether the failure was due to an unreadable source.
    """
    if isinstance(source, Extent):
        source = Spilled(source.fd, source.offset, source.size, source.size, compressed=False)
    # Unlike writes through a mapping, these writes report a lack of memory as an OSError, so the pages need not be
    # allocated first.
    try:
        os.lseek(extent.fd, extent.offset, os.SEEK_SET)
        if source.compressed:
            _decompress(source, extent)
        elif _copy(extent.fd, source.fd, source.start, source.nbytes) != source.nbytes:
            raise DamagedError(errno.EIO, "it is too short")
    except OSError as problem:
        if problem.errno in _NO_MEMORY:
            return f"this host has no memory left ({problem.strerror})", False
        return f"its spill file in {directory} cannot be read: {problem.strerror}", True
    return "", False


def _round_to_pages(nbytes: int) -> int:
    """Round a size up to a multiple of the page size."""
    return -(-nbytes // _PAGE_BYTES) * _PAGE_BYTES


def _copy(to: int, source: int, start: int, nbytes: int) -> int:
    """Copy `nbytes` bytes from one file to the current position in another. Return the number of bytes copied."""
    done = 0
    while done < nbytes:
        copied = _system.copy_range(to, source, start + done, min(STEP_BYTES, nbytes - done))
        if not copied:
            break
        done += copied
    return done


def _compress(out: int, fd: int, offset: int, nbytes: int) -> int:
    written = 0
    for start in range(0, nbytes, BLOCK_BYTES):
        block = os.pread(fd, min(BLOCK_BYTES, nbytes - start), offset + start)
        compressed = lz4.block.compress(block, store_size=False)
        smaller = len(compressed) < len(block)
        data = compressed if smaller else block
        written += _write_all(out, _HEADER.pack(len(data), smaller) + data)
    return written


def _write_all(fd: int, data: bytes) -> int:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
    return len(data)


def _decompress(spilled: Spilled, extent: Extent) -> None:
    position = spilled.start
    for start in range(0, spilled.nbytes, BLOCK_BYTES):
        length = min(BLOCK_BYTES, spilled.nbytes - start)
        header = os.pread(spilled.fd, _HEADER.size, position)
        if len(header) < _HEADER.size:
            raise DamagedError(errno.EIO, "it is too short")
        size, compressed = _HEADER.unpack(header)
        block = os.pread(spilled.fd, min(size, BLOCK_BYTES), position + _HEADER.size)
        position += _HEADER.size + size
        if compressed:
            try:
                block = lz4.block.decompress(block, uncompressed_size=length)
            except lz4.block.LZ4BlockError as error:
                raise DamagedError(errno.EIO, f"its data is damaged ({error})") from None
        if len(block) != length:
            raise DamagedError(errno.EIO, "it is too short")
        _write_all(extent.fd, block)
