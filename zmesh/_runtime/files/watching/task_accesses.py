"""Notices the uses of files that may have another effect on this host than on the program's.

Wrappers see what tasks write, list, run and fail to find. A path counts only if the user's code has named it, so the
caches of libraries do not. The worker cannot know what the program's host has, so it reports what it has found, and the
driver compares (host_differences.py). The wrappers are installed only on hosts other than the program's.
"""

import contextlib
import glob
import json
import os
import re
import stat
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from time import time_ns
from types import FrameType
from typing import Any

from zmesh import _system
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.observed_calls import observe
from zmesh._base.user_modules import package_of
from zmesh._options.archives import SCRIPT_SUFFIXES
from zmesh._runtime.files import copies, missing
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.copies import TICK_NS
from zmesh._runtime.files.sending.originals import with_ancestors
from zmesh._runtime.files.watching import callers, libraries, listings
from zmesh._runtime.files.watching.commands import Command
from zmesh._runtime.files.watching.copy_watcher import CopyWatcher, written_file
from zmesh._runtime.files.watching.lookups import Lookups, is_named
from zmesh._runtime.program.files import is_below
from zmesh._runtime.share import worker as shares
from zmesh._wire.messages import CopyEvent

CHECKED_MAX = 32  # how many directories, listings and commands a worker checks of each
MISSING_MAX = 1000  # how many missing paths it reports
PENDING_MAX = 100  # how many written paths are remembered until a task ends
APPENDED_MAX = 100_000  # how many paths in copies are remembered, to avoid repeated reports
SCRIPT_BYTES_MAX = 256 << 10
DELAY_S = 1.0  # a report is sent when the task ends, or else after this long
LISTING_DELAY_S = 10.0  # likewise for a listing without a pattern
READS_MIN = 2  # of listed files with one suffix, to show what a listing was made for; one may be a configuration
_TEMPORARY = ("/tmp", "/var/tmp", "/run", "/dev")  # what tasks write there is not meant to last
_USES = CopyEvent.APPENDED, CopyEvent.READ, CopyEvent.WROTE, CopyEvent.REREAD

announced: set[str] = set()  # the directories about whose files a library of zmesh warns itself


class TaskAccesses(Lookups):
    """Watches the tasks of one worker.

    Args:
        watcher: Knows the worker's copies, and sends reports.

    Attributes:
        has_news: Whether `check` has anything to do.
        on_command: Called with the command line and scripts of each subprocess.
    """

    def __init__(self, watcher: CopyWatcher) -> None:
        super().__init__()
        self.has_news = True
        self.on_command: Callable[[str], None] = lambda text: None
        self._watcher = watcher
        self._pid = os.getpid()
        self._unsent: deque[tuple[CopyEvent, str, str]] = deque()
        self._sending = threading.RLock()  # keeps the reports in order
        self._pending: dict[str, int] = {}  # {path that may be written: since when}
        self._directories: set[str] = set()  # those in which a write has been reported
        self._searched: set[str] = set()  # those that tasks have created, in which compiled code may have written
        self._listings: set[tuple[str, str, bool]] = set()
        self._commands: set[str] = set()
        self._looked_up: set[str] = set()  # the paths that tasks have not found
        self._missing: deque[tuple[str, str, int]] = deque()  # those of running tasks: (path, original, when)
        self._sent: dict[str, tuple[int, dict[str, int]]] = {}  # {copy: (the time of its record, {path: its time})}
        self._current: set[str] = set()  # the copies whose record has been checked during this task
        self._uses: dict[CopyEvent, dict[str, str]] = {event: {} for event in _USES}  # unreported: {path: its copy}
        self._reads, self._rereads = self._uses[CopyEvent.READ], self._uses[CopyEvent.REREAD]
        self._appended: set[str] = set()
        # The listings without a pattern that running tasks have made, with the files that they have read since.
        self._open_listings: dict[str, tuple[str, listings.Listing, set[str]]] = {}
        self._removals = 0  # how many deleted paths have been checked
        self._write_checks = 0  # how often the end of a task has looked for the first write in a copy

    def _wrap(self) -> None:
        """Also wrap the functions that create, rename and delete."""
        super()._wrap()
        libraries.observe_opening(self._opening)
        observe(
            os, "mkdir", lambda frame, path, *_, dir_fd=None, **__: None if dir_fd else self.opened(frame, path, "w")
        )
        for name in ("rename", "replace"):
            observe(os, name, self._renamed)
        for name in ("remove", "unlink"):
            observe(os, name, self._removed)

    def report_soon(self, event: CopyEvent, path: str, detail: str = "") -> None:
        """Queue a report. The calling thread may hold any lock, so it does not send it."""
        if os.getpid() == self._pid:
            self._unsent.append((event, path, detail))
            self.has_news = True
            _call_later(DELAY_S, self._send)

    def check(self) -> None:
        """Report the files that are still there now that a task has ended, and all else that is queued. Thread-safe."""
        self.has_news = False
        self._report_listings()
        self._report_missing()
        self._report_uses()
        self.forget()
        self._current.clear()
        pending, self._pending = self._pending, {}
        for path, since_ns in pending.copy().items():
            with contextlib.suppress(OSError):
                status = os.stat(path)
                if stat.S_ISREG(status.st_mode) and status.st_ctime_ns >= since_ns:
                    self._report_write(path)
                elif stat.S_ISDIR(status.st_mode) and path not in self._searched and len(self._searched) < CHECKED_MAX:
                    self._searched.add(path)
                    self._report_write(written_file(path, since_ns) or "")
        self._send()

    def _send(self) -> None:
        with self._sending, contextlib.suppress(IndexError):
            while True:
                self._watcher.report(*self._unsent.popleft())

    # Files in a copy whose earlier contents matter.

    def opened(self, frame: FrameType, file: Any, mode: str = "r") -> None:
        """Note a write, or a read in a copy."""
        path, copy = self.locate(file)
        if copy and "a" in mode and path not in self._uses[CopyEvent.WROTE] and path not in self._appended:
            if len(self._appended) >= APPENDED_MAX:
                self._appended.clear()
            self._appended.add(path)
            self._use(CopyEvent.APPENDED, copy, path)
        if copy and "x" in mode:  # this tests whether it exists
            self._use(CopyEvent.READ, copy, path)
        if mode.strip("rbt"):
            self._written(frame, path, copy)
        if copy and "r" in mode:
            self.was_read(frame, file, exists=os.access(path, os.F_OK))

    def was_read(self, frame: FrameType, file: Any, epoch: str = "", *, exists: bool = True) -> None:
        """Note whether a file in a copy is read as it was sent, or as a task has written it."""
        path, copy = self.locate(file)
        if not copy or (frame.f_code is not callers.last_user_code and callers.library_frames(frame) is None):
            return
        if self._watcher.foreign:
            self._check_foreign([path])
        if self._open_listings and (listed := self._open_listings.get(os.path.dirname(path))) and exists:
            listed[2].add(path)
        if path[-3:] != ".py" and path not in self._reads:
            sent_ns = (self._sent[copy][1] if copy in self._current else self._sent_paths(copy)).get(path)
            is_written = exists and (sent_ns is None or os.lstat(path).st_mtime_ns != sent_ns)
            (self._rereads if is_written else self._reads)[path] = copy
            self.has_news = True

    def _renamed(self, frame: FrameType, src: Any, dst: Any) -> None:
        self.opened(frame, dst, "w")
        self.opened(frame, src)
        self._removed(frame, src)

    def _removed(self, frame: FrameType, path: Any) -> None:
        """The program may have a file of that name that was not sent. Most are temporary, so only a few are checked."""
        if self._removals < CHECKED_MAX and self.root_of(path := os.path.abspath(os.fsdecode(path))):
            self._removals += 1
            self._looked_up.discard(path)
            self._note_missing(frame, path)

    def _is_live(self, path: str) -> bool:
        """Return whether a path is in a shared directory, perhaps through the link to it in a copy."""
        return shares.shared.contains(path) or any(is_below(path, link) for link in self._watcher.shared_links)

    def root_of(self, path: str) -> str:
        """Return the copy that contains a path, or ""."""
        if self._is_live(path):
            return ""
        return next((copy for copy, root in self._watcher.roots.items() if root and is_below(path, copy)), "")

    def _use(self, event: CopyEvent, copy: str, path: str) -> None:
        self._uses[event][path] = copy
        self.has_news = True

    def _report_uses(self) -> None:
        batches: dict[tuple[CopyEvent, str], list[str]] = {}
        for event, uses in self._uses.items():
            with contextlib.suppress(KeyError):
                while True:
                    path, copy = uses.popitem()
                    batches.setdefault((event, copy), []).append(path[len(copy) + 1 :])
        for (event, copy), names in batches.items():
            self._watcher.report_names(event, copy, names)
        if self._write_checks < CHECKED_MAX and any(event == CopyEvent.WROTE for event, _ in batches):
            self._write_checks += 1
            self._watcher.check_writes()

    def _check_foreign(self, paths: Iterable[str]) -> None:
        for path in paths if self._watcher.foreign else ():
            if not self._watcher.foreign.isdisjoint(with_ancestors(path)):
                warn(
                    "files.only_on_host",
                    f"a task found {self._original_of(path)} on the host {os.uname().nodename}, but the program's "
                    "directory has no such file. Delete it there if it is outdated, or else move it elsewhere",
                    key="",
                )

    # Writes.

    def _written(self, frame: FrameType, path: str, copy: str) -> None:
        if copy:
            self._use(CopyEvent.WROTE, copy, path)
            self._create_parent(path)
        elif self._is_outside(path) and is_named(frame, path):
            self._expect(path, time_ns() - TICK_NS)

    def _create_parent(self, path: str) -> None:
        """Create a directory that the program has, but that the copy lacks because its files are not sent."""
        if path.startswith(self._watcher.omitted_directories) and not os.access(os.path.dirname(path), os.F_OK):
            os.makedirs(os.path.dirname(path), exist_ok=True)

    def _is_outside(self, path: str) -> bool:
        """Return whether a write may go unnoticed: it is not in a copy, or in a shared, hidden or temporary place."""
        if len(self._directories) >= CHECKED_MAX or not self._directories.isdisjoint((path, os.path.dirname(path))):
            return False
        if is_below(path, cache := cache_root()):  # only a path such as ../../x leads out of the copies
            return not path.startswith((f"{copies.PROJECTS}/", copies.WORK, "unlocked/"), len(cache) + 1)
        home = os.path.expanduser("~")
        temporary = [
            top for top in (_temporary_directory(), *_TEMPORARY) if not (is_below(path, home) and is_below(home, top))
        ]
        known = (self._watcher.shared_root, *announced, *temporary)
        is_known = shares.shared.contains(path) or any(directory and is_below(path, directory) for directory in known)
        return not (is_known or f"{os.sep}." in path or path.startswith(_system.KERNEL_DIRECTORIES))

    def _expect(self, path: str, since_ns: int) -> None:
        if self._is_outside(path):
            if len(self._pending) >= PENDING_MAX:  # the oldest are the likeliest to have been deleted
                self._pending.pop(next(iter(self._pending)))
            self._pending.setdefault(path, since_ns)
            self.has_news = True

    def _report_write(self, path: str) -> None:
        """Report a file with the stamps that may show it to be shared. The program may have deleted it by then."""
        directory = os.path.dirname(path)
        if not path or directory in self._directories:
            return
        self._directories.add(directory)
        if is_below(path, cache_root()):  # even a shared cache is not where the program looks for the file
            evidence = []
        elif directory == os.path.expanduser("~"):  # it changes too often for its stamp to tell hosts apart
            evidence = [stamps.read(path)]
        else:
            evidence = [stamps.read(path), stamps.stamp(directory)]
        self._watcher.report_write(CopyEvent.WRITTEN_ELSEWHERE, path, json.dumps(evidence))

    # Listings.

    def matched(self, frame: FrameType, given: Any, pattern: Any, *, has_hidden: bool = True) -> None:
        """Report what a pattern matches here."""
        given, pattern = os.fsdecode(given), os.fsdecode(pattern)
        directory = os.path.abspath(given)
        key = directory, pattern, has_hidden
        if key in self._listings or len(self._listings) >= CHECKED_MAX or not is_named(frame, directory):
            return
        original = self._original_of(given)
        shared = self._watcher.shared_root
        if original and not (_is_temporary(directory) or (shared and is_below(directory, shared))):
            self._listings.add(key)
            if (listing := listings.take(directory, pattern, has_hidden=has_hidden)) is not None:
                self._check_foreign(os.path.join(directory, name) for name in listing.names)
                inside = (path for path in self._sent_paths(self.root_of(directory)) if is_below(path, directory))
                deleted = [os.path.relpath(path, directory) for path in inside if not os.path.lexists(path)]
                listing.names.extend(deleted)
                if pattern == "*" and os.getpid() == self._pid and directory not in self._open_listings:
                    self._open_listings[directory], self.has_news = (original, listing, set()), True
                    _call_later(LISTING_DELAY_S, self._report_listings)  # what it was made for shows later
                else:
                    self.report_soon(CopyEvent.LISTED, original, json.dumps(listing))

    def _report_listings(self) -> None:
        with contextlib.suppress(KeyError):
            while True:
                _, (original, listing, paths) = self._open_listings.popitem()
                counts = Counter(os.path.splitext(path)[1] for path in paths.copy())
                suffixes = [suffix for suffix, count in counts.items() if count >= READS_MIN]
                self._unsent.append((CopyEvent.SUFFIXES_READ, original, json.dumps(suffixes)))
                self._unsent.append((CopyEvent.LISTED, original, json.dumps(listing)))
        self._send()

    def _sent_paths(self, copy: str) -> dict[str, int]:
        """Return all that was sent to a copy. If any of it is missing, a task has deleted it."""
        if not copy:
            return {}
        recorded_ns = os.lstat(copy + copies.RECORD).st_mtime_ns
        if self._sent.get(copy, (0,))[0] != recorded_ns:
            record = copies.read_record(copy)
            times = dict.fromkeys(record.directories, 0) | {
                name: sent.mtime_ns for name, (_, sent) in record.files.items()
            }
            self._sent[copy] = recorded_ns, {os.path.join(copy, name): ns for name, ns in times.items()}
        self._current.add(copy)
        self.has_news = True
        return self._sent[copy][1]

    # A path that was not found is a listing without matches.

    def not_found(self, frame: FrameType, file: Any) -> None:
        """Note that a task has missed a path."""
        path, copy = self.locate(given := os.fsdecode(file))
        # Libraries also check whether a path is free before they overwrite it.
        frames = callers.library_frames(frame) if copy else None
        if frames is not None and {*map(package_of, frames)} <= {"pathlib"}:
            self._use(CopyEvent.READ, copy, path)
        if copy:
            missing.looked_for(path)
        if copy or not path.endswith(".py"):  # Python itself opens the script's original path to print a traceback
            self._note_missing(frame, given)

    def _note_missing(self, frame: FrameType, given: str) -> None:
        if len(self._looked_up) >= MISSING_MAX:
            return
        path = os.path.abspath(given)
        shared = self._watcher.shared_root
        if path in self._looked_up or (shared and is_below(path, shared)):
            return
        is_in_copy = any(is_below(path, copy) for copy in self._watcher.roots)  # a library's own `.env` counts there
        if not is_in_copy and os.path.dirname(path) in os.get_exec_path():  # a search such as `shutil.which` goes on
            return
        if is_named(frame, path) or (is_in_copy and callers.library_frames(frame) is not None):
            self._looked_up.add(path)
            if path not in self._sent_paths(self.root_of(path)) and (original := self._original_of(given)):
                self._missing.append((path, original, time_ns()))
                self.has_news = True

    def _report_missing(self) -> None:
        """Report what is still missing. A task that has created a path only wanted to know whether it was free."""
        with contextlib.suppress(IndexError):
            while True:
                path, original, when_ns = self._missing.popleft()
                parts: list[str] = []
                while not os.path.lexists(path) and os.path.basename(path) == os.path.basename(original) != "":
                    parts.insert(0, glob.escape(os.path.basename(path)))
                    path, original = os.path.dirname(path), os.path.dirname(original)
                if parts and original and not _is_temporary(path):
                    listing = listings.Listing(stamps.read(path), os.sep.join(parts), True, [], when_ns)
                    self._unsent.append((CopyEvent.LISTED, original, json.dumps(listing)))

    def _original_of(self, path: str) -> str:
        """Return the path that a task on the program's host would have used, or "" if there is no such thing."""
        if not os.path.isabs(path):
            cwd = self._original_of(os.getcwd())
            return cwd and os.path.normpath(os.path.join(cwd, path))
        path, home = os.path.normpath(path), os.path.expanduser("~")
        if self._is_live(path):
            return ""
        for copy, root in self._watcher.roots.items():
            if is_below(path, copy):
                return root and root + path[len(copy) :]
        if is_below(path, cache_root()) or f"{path}{os.sep}".startswith(_system.KERNEL_DIRECTORIES):
            return ""
        return f"~{path[len(home) :]}" if is_below(path, home) and home != os.sep else path

    # Subprocesses.

    def ran(self, frame: FrameType, command: Command) -> None:
        """Note the inputs that a command lacks, and what it writes."""
        line, words = command.line, command.paths()
        paths = list(map(os.path.abspath, words))
        self._check_foreign(paths)
        scripts = _scripts(paths) if line not in self._commands and len(self._commands) < CHECKED_MAX else None
        of_shell = [text for path, text in (scripts or {}).items() if path.endswith((".sh", ".bash"))]
        for mode, target in command.redirections("\n".join([line, *of_shell])):
            self.opened(frame, target, mode)
        for word, path in zip(words, paths, strict=True):
            if not os.path.isdir(path):
                self._expect(path, time_ns() - TICK_NS)
            if glob.escape(word) != word:
                self.globbed(frame, word)
            elif not os.path.lexists(path):
                self._note_missing(frame, word)
        if scripts is not None:
            self._commands.add(line)
            text = "\n".join([line, *scripts.values()])
            self.on_command(text)


def _call_later(seconds: float, function: Callable[[], None]) -> None:
    timer = threading.Timer(seconds, function)
    timer.daemon = True
    timer.start()


def _temporary_directory() -> str:
    return os.path.normpath(os.environ.get("TMPDIR") or "/tmp")


def _is_temporary(path: str) -> bool:
    """Return whether a path is in a file or directory that `tempfile` has made: a private one with a random name."""
    top = _temporary_directory()
    name = path[len(top) + 1 :].partition(os.sep)[0] if is_below(path, top) else ""
    with contextlib.suppress(OSError):
        return bool(re.search(r"[a-z0-9_]{8}", name)) and not os.stat(os.path.join(top, name)).st_mode & 0o077
    return False


def _scripts(paths: Sequence[str]) -> dict[str, str]:
    texts = {}
    for path in paths:
        if path.endswith(SCRIPT_SUFFIXES) and os.path.isfile(path):
            with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
                texts[path] = file.read(SCRIPT_BYTES_MAX)
    return texts
