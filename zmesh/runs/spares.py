"""Files and memory that a checkpoint has left, and that the next one is written into.

New pages are found and cleared first, and in a virtual machine the host may have to provide them. That takes longer
than to fill them. Source: perf/tune.py.
"""

import contextlib
import mmap
import os
import shutil
import threading
from collections.abc import Callable
from typing import Any

FREE = "free"  # beside the folders of checkpoints: the one with those that may be written again
FREE_MAX = 16
READ = ".read"  # the ending of an empty file beside a folder whose files a user may have open or mapped
SPARE_BYTES_MAX = 64 * 2**20  # of a free folder, and of all memory that a process keeps
HUGE_PAGE_BYTES = 2 * 2**20

_mappings: list[mmap.mmap] = []  # the last that `memory` has made, whether they are in use or not
_lock = threading.Lock()


def note_reader(path: str) -> None:
    """Have the files in a folder never be written again. Call it before one of them is opened."""
    with contextlib.suppress(FileNotFoundError):  # the run has ended, and all its folders are gone
        os.close(os.open(path + READ, os.O_CREAT, 0o666))


def drop(path: str) -> None:
    """Remove the folder of a checkpoint. Its files are left to the next one, unless somebody may still read them."""
    free, leaving = os.path.join(os.path.dirname(path), FREE), f"{path}.leaving"
    with contextlib.suppress(OSError):
        os.rename(path, leaving)  # first: a reader that is noted from now on finds no files
        path, mark = leaving, path + READ
        if os.path.exists(mark):
            os.unlink(mark)
        elif _size(path) <= SPARE_BYTES_MAX:
            if not os.path.isdir(free):
                os.mkdir(free)
            if len(os.listdir(free)) < FREE_MAX:
                os.rename(path, os.path.join(free, os.path.basename(path)))
                return
    shutil.rmtree(path, ignore_errors=True)


def _size(path: str) -> int:
    return sum(_size(one.path) if one.is_dir() else one.stat().st_size for one in os.scandir(path))


def take(path: str, is_wanted: Callable[[str], bool]) -> None:
    """Move a folder that was dropped beside a path to that path, if there is one.

    Args:
        path: of a new checkpoint.
        is_wanted: takes the name of a file, as seen from the folder, and says whether it will be written. Others go.
    """
    free = os.path.join(os.path.dirname(path), FREE)
    for name in os.listdir(free) if os.path.isdir(free) else ():
        try:
            os.rename(os.path.join(free, name), path)
        except FileNotFoundError:  # another process was faster
            continue
        _clear(path, "", is_wanted)
        return


def _clear(path: str, prefix: str, is_wanted: Callable[[str], bool]) -> None:
    for one in list(os.scandir(path)):
        if one.is_dir():
            _clear(one.path, f"{prefix}{one.name}{os.sep}", is_wanted)
            if not os.listdir(one.path):
                os.rmdir(one.path)
        elif not is_wanted(prefix + one.name) or not os.access(one.path, os.W_OK):
            os.unlink(one.path)


def write(path: str, content: Any, at: int = 0) -> None:
    """Have a file end with some bytes, from a place on. The pages that it has are used."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.seek(at)
        file.write(content)
        file.truncate()


def overwrite(source: str, target: str) -> None:
    """Copy a file as `shutil.copy2` does, into the pages of the target if it is there."""
    if not os.path.exists(target) or not 0 < os.path.getsize(source) <= SPARE_BYTES_MAX:
        shutil.copy2(source, target)
        return
    flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE  # `sendfile` writes in small steps, and takes a quarter longer
    with open(source, "rb") as file, mmap.mmap(file.fileno(), 0, flags, mmap.PROT_READ) as content:
        write(target, content)
    shutil.copystat(source, target)


def memory(size: int) -> memoryview:
    """Return so many bytes of any content, in huge pages if they fill one. Any thread."""
    if size < HUGE_PAGE_BYTES:
        return memoryview(bytearray(size))
    rounded = size + -size % HUGE_PAGE_BYTES
    with _lock:
        for one in _mappings:
            if len(one) == rounded:
                with contextlib.suppress(BufferError):  # there is a view of it
                    one.resize(rounded)
                    return memoryview(one)[:size]
        made = mmap.mmap(-1, rounded, mmap.MAP_PRIVATE)
        with contextlib.suppress(OSError):  # the kernel has none
            made.madvise(mmap.MADV_HUGEPAGE)
        _mappings.append(made)
        while sum(map(len, _mappings)) > SPARE_BYTES_MAX:
            del _mappings[0]
        return memoryview(made)[:size]
