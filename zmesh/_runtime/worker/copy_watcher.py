"""Tells a driver that this worker uses a copy of its files, and whether tasks have written there."""

import os
import re
import stat
import threading
from collections import deque
from collections.abc import Callable, Sequence
from time import sleep, thread_time, time_ns  # imported by name, so gevent's monkey-patching cannot replace them

from zmesh._runtime.files import copies
from zmesh._runtime.files.cache import cache_root
from zmesh._wire.messages import CopyEvent, CopyReport

# The pause between two checks grows from the first value to the second. It is longer if checks would otherwise take
# more than this share of a CPU.
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.2, 3.0
CPU_SHARE_MAX = 0.005
ENTRIES_MAX = 5000  # how much of the host's own directory is searched, as it may hold large data sets
_SKIPPED = ("__pycache__", "venv", "node_modules", "site-packages")
TICK_NS = 10_000_000  # the times of files may lag behind the clock by this much


class CopyWatcher:
    """Checks a worker's copies in a thread until it has found a write, and once more when the worker exits.

    Args:
        send: Sends a report to the driver. Called from any thread.

    Attributes:
        roots: The program's directory for each copy, or "" for that of a `working_dir`.
        omitted_directories: The paths in the copies at which the program has directories whose files are not sent.
        own_directories: The directories of this host's own that are watched.
        shared_root: The program's directory, if this host shares it.
    """

    def __init__(self, send: Callable[[CopyReport], None]) -> None:
        self.roots: dict[str, str] = {}
        self.omitted_directories: list[str] = []
        self.own_directories: list[str] = []
        self.shared_root = ""
        self._send = send
        self._known: set[str] = set()  # the copies and other directories
        self._lock = threading.Lock()  # held during a check
        self._unchanged: list[str] = []  # the copies in which no write has been found yet
        # The host's own directories in which no write has been found yet, and since when they are watched.
        self._unshared: dict[str, int] = {}
        self._is_running = False

    def watch(self, copy: str, root: str = "", incomplete: Sequence[str] = ()) -> None:
        """Start watching a copy, before a task runs in it.

        Args:
            root: The path of the program's directory, unless this is a `working_dir`.
            incomplete: The directories and patterns whose files the copy lacks.
        """
        if copy not in self._known:
            self._known.add(copy)
            self.roots[copy] = root
            self.report(CopyEvent.OPENED, copy, root)
            with self._lock:
                self._unchanged.append(copy)
                if root and copy.startswith(cache_root()):  # a path such as ../results leads there
                    self._unshared.setdefault(os.path.dirname(copy), time_ns() - TICK_NS)
                self._start()
        if incomplete:
            self.omitted_directories = [os.path.join(copy, name) for name in incomplete if name != os.curdir]
            self.report(CopyEvent.INCOMPLETE, copy, "\0".join(incomplete))

    def watch_own(self, directory: str, *, is_current: bool = False) -> None:
        """Start watching a directory of this host that the program does not share, and that need not exist yet.

        Args:
            is_current: Whether tasks run there.
        """
        is_public = _is_public(directory)  # other programs write there too
        if directory in self._known or (is_public and not (is_current and os.access(directory, os.W_OK))):
            return
        self._known.add(directory)
        self.report(CopyEvent.OPENED)
        if is_public:
            self.report(CopyEvent.UNSEARCHED, "", directory)
            return
        self.own_directories.append(directory)
        with self._lock:
            self._unshared[directory] = time_ns() - TICK_NS
            self._start()

    def use_shared(self, directory: str) -> None:
        """Record that tasks run in the program's own directory. The driver then waits for this worker at exit.

        It would otherwise exit before the worker has flushed its files and its output.
        """
        self.shared_root = directory
        if directory not in self._known:
            self._known.add(directory)
            self.report(CopyEvent.OPENED)

    def _start(self) -> None:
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
            self.report(CopyEvent.CLOSED)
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
                self.report(CopyEvent.WRITTEN, copy, change.name)
        for root, since_ns in list(self._unshared.items()):
            if (path := written_file(root, since_ns)) != "":
                del self._unshared[root]
                self.report(CopyEvent.WRITTEN_OUTSIDE if path else CopyEvent.UNSEARCHED, path or "", root)

    def report(self, event: CopyEvent, path: str = "", detail: str = "") -> None:
        """Send a report. Thread-safe."""
        self._send(CopyReport(event, os.uname().nodename, os.fsencode(path), os.fsencode(detail)))


def _is_public(directory: str) -> bool:
    try:
        return directory == os.sep or bool(os.stat(directory).st_mode & stat.S_IWOTH)
    except OSError:
        return False


def written_file(root: str, since_ns: int) -> str | None:
    """Return a file below `root` that was written since a time, "" if there is none, or None if `root` is too large.

    Hidden entries are skipped. They are where other programs write, and where Tune and Train keep files in transit.
    """
    folders, count, cache = deque([root]), 0, cache_root()
    while folders:
        try:
            with os.scandir(folders.popleft()) as entries:
                for entry in entries:
                    if root.startswith(cache) and re.fullmatch(copies.OWN_ENTRIES, entry.name):
                        continue
                    count += 1
                    if count > ENTRIES_MAX:
                        return None
                    if entry.name.startswith(".") or entry.name in _SKIPPED or entry.path == cache:
                        continue
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode):
                        (folders.appendleft if status.st_ctime_ns >= since_ns else folders.append)(entry.path)
                    elif stat.S_ISREG(status.st_mode) and status.st_ctime_ns >= since_ns:
                        return entry.path
        except OSError:
            continue
    return ""
