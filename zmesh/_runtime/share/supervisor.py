"""The process that checks each path which a guarded worker and its subprocesses use. See docs/internals/share.md."""

import contextlib
import errno
import os
import select
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import msgpack

from zmesh._runtime.share.fence import ancestors
from zmesh._runtime.share.settings import Share, is_below, is_placeholder
from zmesh._runtime.share.zones import Zone, Zones
from zmesh._system import seccomp
from zmesh._system.seccomp import Use

NOTES_MAX, SOURCES_MAX = 3, 1000
_SHELL = "/bin/sh"  # runs the command of a job
_SQLITE = b"SQLite format 3\0"
_PASSING = (Use.EXAMINE, Use.READ, Use.ENTER, Use.ENSURE)  # what `realpath` and `mkdir -p` do to the directories above
_WRITES = (Use.UPDATE, Use.ENSURE, Use.CHANGE)


class Rules:
    """Decides which uses of a path are refused.

    Args:
        lacking, directories: See `Zones`.
        limit: Says why this host has no live files at the program's paths, and how to get them.
        snapshot_limit: The same for the snapshots.
        snapshots: The directory that holds the read-only copies of programs' files, or "".
        present: For a job, the directories that it has at their paths, though perhaps only in its mount namespace.
    """

    def __init__(
        self,
        share: Sequence[Any],
        lacking: Sequence[str],
        directories: Sequence[str],
        limit: str,
        snapshot_limit: str,
        snapshots: str,
        present: Sequence[str] | None = None,
    ) -> None:
        self._zones = zones = Zones(Share(*share), lacking, directories)
        self._is_job = present is not None
        zones.zones |= dict.fromkeys(present or (), Zone.OWN)
        self._above_present = {above for path in present or () for above in ancestors(path)}
        self._limit, self._snapshot_limit = limit, snapshot_limit
        self._snapshots = snapshots and os.path.realpath(snapshots)
        self._given_snapshots = snapshots
        own = [path for path, zone in zones.zones.items() if zone is Zone.OWN]
        self._on_the_way = {above for path in own for above in ancestors(path)}
        self._temporary: dict[str, bool] = {}

    def fence_files(self, files: Mapping[str, Sequence[bool]]) -> None:
        """Follow a TemporaryFiles message."""
        zones = self._zones
        self._temporary = {
            spelling: is_directory
            for path, (is_directory, is_new) in files.items()
            if zones.find(path)[0] is Zone.FENCED or zones.takes(path, is_new=is_new)
            for spelling in zones.spellings(path)
        }

    def in_snapshot(self, path: str, *, follows: bool = False) -> str:
        """Return a path as the worker spells it if it is in a snapshot, and otherwise "".

        Args:
            follows: Whether to follow the links on the way to its directory, which takes longer.
        """
        for top in filter(None, (self._snapshots, self._given_snapshots)):
            if is_below(path, top):
                return self._given_snapshots + path[len(top) :]
        if follows and self._snapshots:
            return self.in_snapshot(os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path)))
        return ""

    def check_snapshot(self, path: str, use: Use) -> tuple[int, str]:
        """Return the error number for the use of a path in a snapshot or 0, and a note if that must fail the task."""
        if use is Use.READ and is_placeholder(path):  # root could read it as an empty file
            return errno.EACCES, ""
        if use not in _WRITES or (use is Use.ENSURE and os.path.lexists(path)):
            return 0, ""
        if "/__pycache__" in path or (use is Use.UPDATE and _is_database(path)):  # these callers do without
            return errno.EROFS, ""
        original = "/" + path[len(self._given_snapshots) + 1 :].partition("/")[2]
        return errno.EROFS, f"{original} cannot be written. {self._snapshot_limit}"

    def check(self, path: str, use: Use) -> str:
        """Return why the use of any other path must fail the task, or ""."""
        zones = self._zones
        zone, top = zones.find(path)
        if zone is Zone.SHARED:
            return f"{path} cannot be reached by that path. {self._limit}"
        if zone is Zone.OWN and top:
            return ""
        entry = next((above for above in ancestors(path) if above in self._temporary), "")
        is_on_the_way = path in self._on_the_way or (path == top and not entry)
        if use in _PASSING and is_on_the_way and (path in self._above_present or os.path.isdir(path)):
            return ""
        if self._is_job and use is Use.EXAMINE and path == entry and is_placeholder(path):
            return ""  # of another program of the user's; a job's program examines all that is in /tmp
        if entry:
            is_directory = self._temporary[entry]
        elif zone is Zone.OWN:
            return ""
        else:
            entry = next((above for above in ancestors(path) if os.path.dirname(above) == top), top)
            names = zones.fence.tops.get(zones.original(top))
            is_theirs = path == top or names is None or os.path.basename(entry) in names
            if not is_theirs and (use in (Use.EXAMINE, Use.READ) or os.path.lexists(entry)):
                return ""
            is_directory = use in (Use.ENSURE, Use.EXAMINE)
        is_directory = use in (Use.ENTER, Use.LIST) or (is_directory and path == entry)
        return f"{zones.fence.advice(zones.original(path), is_directory=is_directory)}\n{self._limit}"


def _is_database(path: str) -> bool:
    """SQLite opens a file for writing even to read it, and reports a later write itself."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(len(_SQLITE)) == _SQLITE
    return False


class Supervisor:
    """Serves one worker's `Guard`, until the last process that it has started has exited.

    Args:
        helper: The fork server's socket for `help`.
    """

    def __init__(self, link: socket.socket, helper: socket.socket) -> None:
        self._link = link
        self._helper = helper
        self._messages = msgpack.Unpacker(unicode_errors="surrogateescape")
        self._rules: Rules | None = None
        self._hidden: dict[str, str] = {}  # the note for each of the program's hidden entries of the home directory
        self._protected: dict[str, bool] = {}  # whether writes are refused; the innermost entry around a path decides
        self._worker = 0
        self._is_runner = self._awaits_command = False  # a job's runner is not guarded, nor is its launcher
        self._exempt: Counter[int] = Counter()
        self._errors: list[tuple[int, str]] = []
        self._used: dict[str, bool] = {}
        self._sources: dict[str, str] = {}  # {a refused path that may lead to the program's source: the note}
        self._has_signalled = False

    def serve(self) -> None:
        """Answer the kernel and the worker."""
        fds: list[int] = []
        with contextlib.suppress(ConnectionError):  # the worker has exited
            self._link.send(b".")
            _, fds, _, _ = socket.recv_fds(self._link, 1, 1)
        if not fds:
            return
        listener, poll = seccomp.Listener(fds[0], self._open_memory), select.poll()
        poll.register(fds[0], select.POLLIN)  # first, so that a message which has preceded a call is never missed
        poll.register(self._link, select.POLLIN)
        while True:
            events = dict(poll.poll())
            if self._link.fileno() in events:
                if not self._receive():
                    poll.unregister(self._link)
            elif events[fds[0]] & select.POLLIN:
                listener.answer(self._judge)
            else:
                return

    def _open_memory(self, thread: int) -> int:
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                socket.send_fds(self._helper, [b"%d" % thread], [theirs.fileno()])
            _, fds, _, _ = socket.recv_fds(ours, 1, 1)
        if not fds:
            raise PermissionError
        return fds[0]

    def _receive(self) -> bool:
        data = b""
        with contextlib.suppress(OSError):
            data = self._link.recv(1 << 16)
        self._messages.feed(data)
        for name, *arguments in self._messages:
            if name == "rules":
                self._worker, self._rules = arguments[0], Rules(*arguments[1:])
            elif name == "temporary" and self._rules is not None:
                self._rules.fence_files(*arguments)
            elif name == "hidden":
                self._hidden = arguments[0]
            elif name == "protect":
                self._protected = arguments[0]
            elif name == "await_command":
                self._is_runner = self._awaits_command = True
            elif name == "exempt":
                self._exempt[arguments[0]] += arguments[1]
            elif name == "report":
                self._send(msgpack.packb([self._errors, self._used, self._sources], unicode_errors="surrogateescape"))
                self._errors, self._used, self._sources, self._has_signalled = [], {}, {}, False
        return bool(data)

    def _send(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # the worker has exited
            self._link.sendall(data)

    def _check_hidden(self, path: str, use: Use) -> str:
        """A module may create its directory as it is imported, whether or not its tasks use that."""
        if not self._hidden or "/." not in path:
            return ""
        entry = next((above for above in ancestors(path) if above in self._hidden), "")
        if path == entry and (use is Use.ENSURE or (use is Use.EXAMINE and os.path.isdir(path))):
            return ""
        return self._hidden.get(entry, "")

    def _check_protected(self, path: str, use: Use) -> str:
        """Hidden files and bytecode are caches, which any import may write."""
        if not self._protected or use not in (Use.UPDATE, Use.CHANGE):
            return ""
        top = next(above for above in ancestors(path) if above in self._protected)
        names = path.removeprefix(top).split(os.sep)
        is_cache = any(name.startswith(".") or name == "__pycache__" for name in names)
        return f"each worker would write {path}" if self._protected[top] and not is_cache else ""

    def _judge(self, thread: int, path: str, use: Use) -> int:
        rules = self._rules
        self._awaits_command = self._awaits_command and (path, use) != (_SHELL, Use.READ)
        if self._awaits_command or self._exempt.get(thread):
            return 0
        may_find_source = use is Use.RESOLVE or (use is Use.EXAMINE and path.endswith(".py"))
        use = Use.EXAMINE if use is Use.RESOLVE else use
        if note := self._check_protected(path, use) or self._check_hidden(path, use):
            number = errno.EACCES
        elif rules is None:
            return 0
        elif copy := rules.in_snapshot(path, follows=use in _WRITES):
            number, note = rules.check_snapshot(copy, use)
            if not note:
                self._used[copy] = self._used.get(copy, False) or use in (Use.READ, Use.LIST)
        else:
            note = rules.check(path, use)
            if note and self._is_runner and seccomp.is_thread_of(thread, self._worker):
                return 0
            number = errno.EACCES if note else 0
            has_room = len(self._sources) < SOURCES_MAX
            if note and may_find_source and has_room and seccomp.is_thread_of(thread, self._worker):
                self._sources[path], note = note, ""  # it may be `inspect`, so the worker decides
        self._tell_worker(number, note)
        return number

    def _tell_worker(self, number: int, note: str) -> None:
        """Keep the reason for a refusal, if any, and signal the worker once that there is something to collect."""
        if note and len(self._errors) < NOTES_MAX:
            self._errors.append((number, os.fsencode(note).decode(errors="backslashreplace")))
        if (self._errors or self._used or self._sources) and not self._has_signalled:
            self._has_signalled = True
            self._send(b".")
