"""Tells a driver that this worker uses a copy of its files, and whether tasks have written there."""

import os
import stat
import threading
from collections import deque
from collections.abc import Callable
from time import sleep, thread_time, time_ns  # imported by name, so gevent's monkey-patching cannot replace them

from zmesh._runtime.files import copies
from zmesh._runtime.files.cache import cache_root
from zmesh._wire.messages import CopyEvent, CopyReport

# The pause between two checks grows from the first value to the second. It is longer if checks would otherwise take
# more than this share of a CPU.
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.2, 3.0
CPU_SHARE_MAX = 0.005
ENTRIES_MAX = 5000  # how much of the host's own directory is searched, as it may hold large data sets
_TICK_NS = 10_000_000  # the times of files may lag behind the clock by this much


class CopyWatcher:
    """Checks a worker's copies in a thread until it has found a write, and once more when the worker exits.

    Args:
        send: Sends a report to the driver. Called from any thread.
    """

    def __init__(self, send: Callable[[CopyReport], None]) -> None:
        self._send = send
        self._known: set[tuple[str, str]] = set()  # (copy, root)
        self._lock = threading.Lock()  # held during a check
        self._unchanged: list[str] = []  # the copies in which no write has been found yet
        # The paths of the program's directory at which no write has been found yet, and since when they are watched.
        self._unshared: dict[str, int] = {}
        self._is_running = False

    def watch(self, copy: str, root: str = "", inode: int = 0) -> None:
        """Start watching a copy, before a task runs in it.

        Args:
            copy: "" if tasks run in this host's own directory at `root`.
            root, inode: The path and inode number of the program's directory, unless this is a `working_dir`.
        """
        is_unshared = bool(root) and not _is_shared_or_public(root, inode)
        if (copy, root) in self._known or not (copy or is_unshared):
            return
        self._known.add((copy, root))
        self._report(CopyEvent.OPENED, copy, root)
        with self._lock:
            if copy:
                self._unchanged.append(copy)
            if is_unshared:
                self._unshared.setdefault(root, time_ns() - _TICK_NS)
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="zmesh-copies", daemon=True).start()

    def finish(self) -> bool:
        """Make the last check, after all files have been closed. Return whether a report was sent."""
        if self._known:
            with self._lock:
                self._check()
                self._unchanged.clear()
                self._unshared.clear()
            self._report(CopyEvent.CLOSED)
        return bool(self._known)

    def _run(self) -> None:
        interval_s, cost_s = INTERVAL_MIN_S, 0.0
        while True:
            sleep(max(interval_s, cost_s / CPU_SHARE_MAX))
            interval_s = min(1.5 * interval_s, INTERVAL_MAX_S)
            with self._lock:
                began_s = thread_time()
                self._check()
                cost_s = thread_time() - began_s
                if not (self._unchanged or self._unshared):
                    self._is_running = False
                    return

    def _check(self) -> None:
        for copy in [copy for copy in self._unchanged if any(copies.changes(copy))]:
            with copies.locked(copy):  # look again, because another worker may have been updating the copy
                change = next(copies.changes(copy), None)
            if change is not None:
                self._unchanged.remove(copy)
                self._report(CopyEvent.WRITTEN, copy, change.name)
        for root, since_ns in list(self._unshared.items()):
            if path := _written_file(root, since_ns):
                del self._unshared[root]
                self._report(CopyEvent.WRITTEN_OUTSIDE, path, root)

    def _report(self, event: CopyEvent, path: str = "", detail: str = "") -> None:
        self._send(CopyReport(event, os.uname().nodename, os.fsencode(path), os.fsencode(detail)))


def _is_shared_or_public(root: str, inode: int) -> bool:
    try:
        status = os.stat(root)
    except OSError:
        return False
    return root == os.sep or status.st_ino == inode or bool(status.st_mode & stat.S_IWOTH)


def _written_file(root: str, since_ns: int) -> str:
    """Return a file below `root` that was written since a time, or "".

    Hidden entries are skipped. They are where other programs write, and where Tune and Train keep files in transit.
    """
    folders, count, cache = deque([root]), 0, cache_root()
    while folders:
        try:
            with os.scandir(folders.popleft()) as entries:
                for entry in entries:
                    count += 1
                    if count > ENTRIES_MAX:
                        return ""
                    if entry.name.startswith(".") or entry.name == "__pycache__" or entry.path == cache:
                        continue
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode):
                        (folders.appendleft if status.st_ctime_ns >= since_ns else folders.append)(entry.path)
                    elif stat.S_ISREG(status.st_mode) and status.st_ctime_ns >= since_ns:
                        return entry.path
        except OSError:
            continue
    return ""
