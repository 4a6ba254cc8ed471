"""Tells workers on other hosts which temporary files the program's user has, ahead of the calls that could name them.

All other names in /tmp are each host's own, so the fence cannot cover that directory as a whole. The same goes for
the hidden entries of the home directory, so the list also has those that the program has named.
"""

import contextlib
import os
import re
import stat
import time
from collections.abc import Callable, Sequence
from typing import Any

from zmesh import _system
from zmesh._base import hidden_paths
from zmesh._base.bounded import BoundedDict
from zmesh._core.effects import Send
from zmesh._core.tasks.shared_files import has_calls
from zmesh._options.limits import is_text
from zmesh._runtime.share.fence import Fence, enclosing
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import TemporaryFiles

FILES_MAX = 100  # the newest are fenced
PEERS_MAX = 10_000
SCAN_SHARE, SCAN_CREDIT_S = 0.05, 0.25  # of the time may go into listing directories, and so much at once
RECHECK_S = 0.02  # how often the fenced entries that are older than the program are examined for a change
RECHECK_SHARE = 0.01  # of the time may go into examining all that are older, of which there may be very many
_TICK_NS = 20_000_000  # within which a further change may leave a directory's times as they are
_CACHES = r"\.|zmesh-\d+$|pymp-|(torchinductor|hsperfdata)_"  # what tools keep for themselves


class Watcher:
    """Lists the user's entries of the temporary directories, and the new ones of the fenced directories."""

    def __init__(self, fields: Sequence[Any]) -> None:
        fence = Fence(*fields)
        self._ignored = {directory: set[str]() for directory in fence.temporary}
        listed = {top: {*names} for top, names in fence.tops.items() if names is not None and top not in enclosing()}
        self._ignored |= {top: names for top, names in listed.items() if os.access(top, os.W_OK)}
        self._began_ns = time.time_ns() - int(1e9 * (time.monotonic() - _system.started_at(os.getpid()))) - _TICK_NS
        self._listed_ns: dict[str, int] = {}  # the time of each directory when it was listed
        self._entries: dict[str, dict[tuple[str, int], os.stat_result]] = {}  # of each directory, by (path, inode)
        self._covered: dict[str, dict[str, bool]] = {}  # of each directory: whether each path is a directory
        self._spent_until_s = self._recheck_s = self._recheck_all_s = 0.0
        self._hidden: list[str] = []
        self._message = TemporaryFiles(0, {})

    def current(self) -> TemporaryFiles:
        """Return the files. The message is the same object for as long as they are the same."""
        has_named_more = len(self._hidden) != len(hidden_paths.named)
        if self._recheck_old() + sum(map(self._list_if_changed, self._ignored)) + has_named_more:
            found = [
                (status.st_ctime_ns, path, stat.S_ISDIR(status.st_mode))
                for entries in self._entries.values()
                for (path, _), status in entries.items()
                if status.st_uid == os.geteuid() and (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode))
            ]
            newest = sorted(found)[-FILES_MAX:]
            files = {path: [is_directory, changed_ns >= self._began_ns] for changed_ns, path, is_directory in newest}
            files |= {path: [kind, True] for covered in self._covered.values() for path, kind in covered.items()}
            self._hidden = hidden_paths.named.copy()
            files |= {path: [_may_be_directory(path), True] for path in self._hidden if is_text(path)}
            if files != self._message.files:
                self._message = TemporaryFiles(max(time.time_ns(), self._message.version + 1), files)
        return self._message

    def _recheck_old(self) -> bool:
        """Return whether an old entry has had its first change. Rewriting a file leaves its directory alone."""
        if (now := time.monotonic()) < self._recheck_s:
            return False
        self._recheck_s = now + RECHECK_S
        if now < self._recheck_all_s:
            return self._recheck([path for path, (_, is_new) in self._message.files.items() if not is_new])
        user = os.geteuid()
        old = [
            path
            for entries in self._entries.values()
            for (path, _), status in entries.items()
            if status.st_uid == user and status.st_ctime_ns < self._began_ns
        ]
        has_changed = self._recheck(old)
        self._recheck_all_s = now + (time.monotonic() - now) / RECHECK_SHARE
        return has_changed

    def _recheck(self, paths: list[str]) -> bool:
        has_changed = False
        for path in paths:
            with contextlib.suppress(OSError):  # it has gone, which the listing shows
                if (status := os.stat(path)).st_ctime_ns >= self._began_ns:
                    entries = self._entries[os.path.dirname(path)]
                    entries |= {key: status for key in entries if key[0] == path}
                    has_changed = True
        return has_changed

    def _list_if_changed(self, directory: str) -> bool:
        try:
            changed_ns = os.stat(directory).st_ctime_ns
        except OSError:
            return False
        if changed_ns == self._listed_ns.get(directory):
            return False
        start_s, start_ns = time.monotonic(), time.time_ns()
        if self._spent_until_s > start_s + SCAN_CREDIT_S / SCAN_SHARE:
            return False
        known, entries = self._entries.get(directory, {}), {}
        was_covered, covered, mounted = self._covered.get(directory, {}), {}, _covers()
        with contextlib.suppress(OSError), os.scandir(directory) as listing:
            for entry in listing:
                if entry.path in mounted:
                    covered[entry.path] = entry.is_dir(follow_symlinks=False)  # the listing has told that
                elif (key := (entry.path, entry.inode())) in known:
                    entries[key] = known[key]
                elif is_text(entry.name) and entry.name not in self._ignored[directory]:
                    with contextlib.suppress(OSError):  # it has gone
                        if not re.match(_CACHES, entry.name):
                            entries[key] = entry.stat()
        self._entries[directory], self._covered[directory] = entries, covered
        self._listed_ns[directory] = changed_ns if abs(start_ns - changed_ns) > _TICK_NS else 0
        self._spent_until_s = max(self._spent_until_s, start_s) + (time.monotonic() - start_s) / SCAN_SHARE
        return entries.keys() != known.keys() or covered != was_covered


def _may_be_directory(path: str) -> bool:
    return os.path.isdir(path) or not (os.path.exists(path) or os.path.splitext(path)[1])


def _covers() -> set[str]:
    """In a program that a task has started, return the paths on which the files of that task's user may be fenced."""
    if not enclosing():
        return set()
    from zmesh._system import mounts

    return mounts.mount_points()


def announce(handlers: dict[type[Any], Callable[[Any], None]], current: Callable[[], TemporaryFiles]) -> None:
    """Make the reactor with these handlers send the current files ahead of its calls."""
    send = handlers[Send]
    told: BoundedDict[PeerID, int] = BoundedDict(PEERS_MAX)

    def announce_and_send(effect: Send) -> None:
        if has_calls(effect):
            message = current()
            if told.get(effect.to, 0) != message.version:
                told[effect.to] = message.version
                send(Send(effect.to, message))
        send(effect)

    handlers[Send] = announce_and_send
