"""Tells a driver that this worker uses a copy of its files, and what tasks have read and written there."""

import contextlib
import json
import os
import re
import stat
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from time import sleep, thread_time, time_ns  # imported by name, so gevent's monkey-patching cannot replace them

from zmesh._runtime.files import copies
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.copies import TICK_NS
from zmesh._wire.messages import CopyEvent, CopyReport

# The pause between two checks grows from the first value to the second. It is longer if checks would otherwise take
# more than this share of a CPU.
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.2, 3.0
CPU_SHARE_MAX = 0.005
ENTRIES_MAX = 5000  # how much of the host's own directory is searched, as it may hold large data sets
_SKIPPED = ("__pycache__", "venv", "node_modules", "site-packages")
DIGESTED_BYTES_MAX = 1 << 20  # how much of a file the driver compares with its own
NAMES_MAX = 1000  # in one report


class CopyWatcher:
    """Checks a worker's copies in a thread, and once more when the worker exits.

    Args:
        send: Sends a report to the driver. Called from any thread.

    Attributes:
        roots: The program's directory for each copy, or "" for that of a `working_dir`.
        omitted_directories: The paths in the copies at which the program has directories whose files are not sent.
        foreign: The links in a copy to files of this host that the program's directory lacks.
        shared_root: The program's directory, if this host shares it.
    """

    def __init__(self, send: Callable[[CopyReport], None]) -> None:
        self.roots: dict[str, str] = {}
        self.omitted_directories: tuple[str, ...] = ()  # each with a final separator
        self.foreign: set[str] = set()
        self.shared_links: set[str] = set()  # the links in copies that lead to shared directories
        self.shared_root = ""
        self._read: dict[str, set[str]] = {}  # the names that have been reported, for each copy with a root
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
                if root:
                    self._read[copy] = set()
                    self.report(CopyEvent.READ, copy)  # the driver learns that this host reports reads
                self._unchanged.append(copy)
                if root and copy.startswith(cache_root()):  # a path such as ../results leads there
                    self._unshared.setdefault(os.path.dirname(copy), time_ns() - TICK_NS)
                self._start()
        if incomplete:
            self.omitted_directories = tuple(os.path.join(copy, name, "") for name in incomplete)

    def watch_own(self, directory: str) -> None:
        """Start watching a directory of this host that the program does not share, and that need not exist yet."""
        if directory in self._known:
            return
        self._known.add(directory)
        self.report(CopyEvent.OPENED)
        if _is_public(directory):  # other programs write there too
            return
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
                self._read.clear()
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
                if not (self._unchanged or self._unshared or self._read):
                    self._is_running = False
                    return

    def check_writes(self) -> None:
        """Look for a write now, so that the driver knows of it even if this host dies."""
        with self._lock:
            self._check_writes()

    def _check_writes(self) -> None:
        for copy in [copy for copy in self._unchanged if any(copies.changes(copy))]:
            with copies.locked(copy):  # look again, because another worker may have been updating the copy
                is_changed = any(copies.changes(copy))
                name = next((change.name for change in copies.changes(copy) if change.holds_data), "")
            if is_changed:
                self._unchanged.remove(copy)
                self.report(CopyEvent.WRITTEN, copy, name)

    def _check(self) -> None:
        self._check_writes()
        for copy, reported in self._read.items():
            self.report_names(CopyEvent.ACCESSED, copy, names := set(copies.read_files(copy)) - reported)
            reported.update(names)
        for root, since_ns in list(self._unshared.items()):
            if (path := written_file(root, since_ns)) != "":
                del self._unshared[root]
                if path:
                    self.report_write(CopyEvent.WRITTEN_OUTSIDE, path, root)

    def report_names(self, event: CopyEvent, copy: str, names: Iterable[str]) -> None:
        """Report files of a copy, if there are any."""
        ordered = sorted(names)
        for start in range(0, len(ordered), NAMES_MAX):
            self.report(event, copy, "\0".join(ordered[start : start + NAMES_MAX]))

    def report_write(self, event: CopyEvent, path: str, detail: str) -> None:
        """Report a file outside the copies, and its contents, by which the driver recognizes a mount of its disk."""
        with contextlib.suppress(OSError):
            if not path.startswith(cache_root()):  # even a shared cache is not where the program looks for the file
                nbytes = min((status := os.stat(path)).st_size, DIGESTED_BYTES_MAX)
                self.report(
                    CopyEvent.CONTENTS, path, json.dumps([nbytes, int(status.st_mtime), copies.digest_of(path, nbytes)])
                )
        self.report(event, path, detail)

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
