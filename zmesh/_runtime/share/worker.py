"""A worker's use of its job's shared directories."""

import contextlib
import errno
import os
from collections.abc import Iterator, Mapping
from math import inf
from time import monotonic
from typing import Any

import msgpack

from zmesh._core.tasks.shared_files import News
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.share.settings import (
    Share,
    Status,
    View,
    is_below,
    is_placeholder,
    platform,
)

_STATUS_BYTES = 32 << 10


class Shared:
    """The shared directories as this process sees them.

    Attributes:
        share: What the job shares, or None if nothing.
        is_mounted: Whether `finish_task` has anything to do.
        must_begin: Whether `begin_task` has.
        confirmed: The error, if any, for each ticket of `hand_over_task` whose writes have ended.
    """

    def __init__(self) -> None:
        self.share: Share | None = None
        self.view = View()
        self.is_mounted = self.must_begin = False
        self._has_mappings = self._is_refused = False  # the latter: whether the mount may refuse changes
        self._has_inputs = False  # whether it keeps files open for reading
        self._has_news = False  # whether it has got a message since those were made current
        self._news = News()
        self._is_actor = False
        self._ticket = 0
        self.confirmed: dict[int, OSError | None] = {}
        self.substitutes: dict[str, str] = {}  # in a snapshot, for a working directory that is not shared
        self._has_view = False
        self._status = -1
        self._failure = -inf, 0, ""  # the latest error that fails tasks: (when it was read, number, note)

    def enter(self, view: View) -> None:
        """Join the mount's namespaces. The process must have only one thread."""
        if view.namespaces:
            from zmesh._system import mounts

            try:
                mounts.enter([*view.namespaces])
            except OSError as error:
                view = View(problem=f"a worker cannot enter their namespace: {error}")
        self.view, self._has_view = view._replace(namespaces=()), True

    def open(self) -> None:
        """Register with the mount, if there is one. This follows `enter`, and any exec."""
        if self.view.status_file:
            self._status, self.is_mounted = os.open(self.view.status_file, os.O_RDONLY), True

    def join(self, share: Share | None, *, is_local: bool) -> None:
        """Begin to work for a job. `is_local` says that its program runs on this machine."""
        self.share = share if self._has_view or is_local else None

    def use_own(self, share: Share) -> None:
        """In a detached actor, use these directories, which this host has in common with the program's machine."""
        self.share = share._replace(aliases={})

    def use_snapshot(self, moved: Mapping[str, str]) -> None:
        """Find these directories of the program's machine in a snapshot from now on."""
        self.view = self.view._replace(moved=moved)

    def guard(self, share: Share, limit: str, snapshots: str = "") -> None:
        """See the guard."""

    def unguarded(self) -> contextlib.AbstractContextManager[None]:
        """See the guard."""
        return contextlib.nullcontext()

    def take_used(self) -> dict[str, bool]:
        """See the guard."""
        return {}

    def is_fenced(self, path: str) -> bool:
        """See the fence."""
        return False

    def refuses_in_mount(self, path: str) -> bool:
        """Return whether the mount shows a directory of the program's machine at this path, and refuses every use."""
        return bool(self.view.status_file) and not self.view.moved and self.is_fenced(path)

    def contains(self, path: str) -> bool:
        """Return whether a path of this host is in a shared directory."""
        if any(is_below(path, here) for here in self.view.moved.values()):
            return True
        return self.share is not None and self.share.contains(path) and self.locate(path) == path

    def locate(self, path: str) -> str:
        """Return where this host has a path of the program's machine."""
        moved = self.view.moved.items()
        return next((here + path[len(there) :] for there, here in moved if is_below(path, there)), path)

    def working_directory(self, path: str) -> str:
        """Return where tasks run if the program is in this directory."""
        return self.substitutes.get(path) or self.locate(path)

    def is_in_snapshot(self, path: str) -> bool:
        """Return whether this host has only a read-only snapshot of a path of the program's machine."""
        return self.locate(path) != path and not self.view.status_file

    def is_scaffold(self, path: str) -> bool:
        """Return whether a directory exists only as the way to a shared one."""
        is_rebuilt = any(is_below(path, top) for top in self.view.scaffolds)
        return (is_rebuilt or is_placeholder(path)) and not self.contains(path)

    def links_in(self, directory: str) -> dict[str, str]:
        """Return the links with which a copy of one of the program's directories reaches the shared ones in it."""
        return {name: self.locate(real) for name, real in self.share.named_in(directory).items()} if self.share else {}

    def extend_search_paths(self, changed: Mapping[bytes, bytes | None]) -> None:
        """Add the shared directories in which the program finds commands and their libraries to this worker's.

        Args:
            changed: The environment variables that the program has set.
        """
        if (share := self.share) is None:
            return
        for name, at_start in ("PATH", share.commands), ("LD_LIBRARY_PATH", share.libraries):
            value = changed.get(name.encode())
            paths = filter(share.contains, os.fsdecode(value).split(os.pathsep) if value else at_start)
            added = [self.locate(path) for path in paths if not any(is_below(path, top) for top in share.installed)]
            if added:
                own = os.get_exec_path() if name == "PATH" else os.environ.get(name, "").split(os.pathsep)
                joined = added + own if share.platform == platform() else own + added  # or its binaries cannot run here
                os.environ[name] = os.pathsep.join(dict.fromkeys(filter(None, joined)))

    def received(self, peer: bytes, message: object) -> None:
        """Handle a message before anything acts on it."""
        if self._news.is_in(peer, message):
            self._has_news = True
            self._ask(Status.NEWS)

    def become_actor(self) -> None:
        """Let other hosts see each file as soon as this process has closed it."""
        self._is_actor = True
        self._ask(Status.ACTOR)

    def before_submission(self) -> None:
        """Wait for this worker's writes, which the task or call that it submits must see.

        Raises:
            OSError: One of a task has failed. An actor learns of that from `close`.
        """
        if (failure := self._ask(Status.SETTLE)) and not self._is_actor:
            raise OSError(*msgpack.unpackb(failure))

    def begin_task(self, oldest_s: float = inf) -> None:
        """Make the files that earlier tasks have left open current, and call `resume`."""
        self.resume(oldest_s)
        if self._has_mappings:
            self._ask(Status.BEGIN)
        if self._has_inputs and self._has_news:
            self._has_news = False
            self._ask(Status.REFRESH)

    def resume(self, oldest_s: float = inf) -> None:
        """End the refusal of changes that follows a failed write.

        Args:
            oldest_s: When the oldest running call began. The refusal lasts while one runs that the failure concerns.
        """
        if self._is_refused and oldest_s > self._failure[0]:
            self._is_refused = False
            self._ask(Status.RESUME)

    def finish_task(self, started_s: float, *, is_over: bool = True) -> None:
        """Wait until this worker's writes have reached the program's machine.

        Args:
            started_s: When the task began. An error fails all calls that were running, since any may have caused it.
            is_over: False if the task goes on.

        Raises:
            OSError: A write has failed, or a file could not be reached, even if the task has ignored that.
        """
        self._finish(Status.FINISH if is_over else Status.CONFIRM, started_s)

    def hand_over_task(self, started_s: float) -> int:
        """Like `finish_task`, but may return at once with a ticket; see `confirmed`. Otherwise return 0."""
        self._finish(Status.FINISH if self._is_actor else Status.HAND_OVER, started_s)
        return self._ticket

    def poll(self, *, waits: bool) -> None:
        """Update `confirmed`."""
        self._note_confirmed(msgpack.unpackb(self._ask(Status.AWAIT_TICKETS if waits else Status.POLL)))

    def _note_confirmed(self, rows: list[tuple[int, int, str]]) -> None:
        for ticket, number, note in rows:
            self.confirmed[ticket] = OSError(number, note) if number else None

    def _finish(self, request: Status, started_s: float) -> None:
        self._take_notes(request)
        failed_s, number, note = self._failure
        if failed_s >= started_s:
            raise OSError(number, note)

    def _take_notes(self, request: Status) -> list[str]:
        errors = self._take_errors(request)
        for number, note, fails_task in reversed(errors):
            if fails_task:
                self._failure = monotonic(), number, note
        return [note for _, note, _ in errors]

    def dismiss_errors(self, *, is_over: bool = False) -> None:
        """Wait for this worker's writes, and let no failure among them fail a task."""
        was_refused = self._is_refused
        self._take_errors(Status.FINISH if is_over else Status.CONFIRM)
        if self._is_refused and not was_refused:
            self._ask(Status.RESUME)

    @contextlib.contextmanager
    def repeatable(self) -> Iterator[None]:
        """Let the task be retried even if this thread changes files that it has read."""
        self._ask(Status.REPEATABLE)
        try:
            yield
        finally:
            self._ask(Status.UNREPEATABLE)

    def await_other_threads(self) -> None:
        """Wait while threads that are about to be killed write shared files. Unfinished ones fail the program."""
        self._ask(Status.DRAIN)

    def exit(self) -> None:
        """Wait for this worker's last writes. A failed one fails the program."""
        self._ask(Status.EXIT)

    def explain(self, error: BaseException) -> None:
        """Like `finish_task`, for a task that has failed anyway: add the causes of file errors to its exception."""
        notes = self._take_notes(Status.FINISH)
        if isinstance(error, OSError) and self.view.status_file:
            if error.errno == errno.EROFS and self.view.scaffolds:
                paths = (
                    name for name in (error.filename, error.filename2) if isinstance(name, str | bytes | os.PathLike)
                )
                with contextlib.suppress(OSError):  # the working directory has been deleted
                    notes += [
                        self.why_missing(path)
                        for path in map(os.fsdecode, paths)
                        if not self.contains(os.path.realpath(path))
                    ]
            elif error.errno == errno.ENODEV:
                notes.append("Before Linux 6.6, a shared file that is open for appending cannot be mapped: use 'r+b'")
            elif error.errno == errno.EXDEV:
                notes.append(f"Each directory of {SHARE_VARIABLE} is a mount: use shutil.move, or share their parent")
        with contextlib.suppress(AttributeError):  # its attributes are frozen
            for note in notes:
                error.add_note(note)

    def why_missing(self, path: str) -> str:
        """Return why this host lacks a file that is not in a shared directory here."""
        return f"{path} is not in a shared directory. If it is the program's, add its directory to {SHARE_VARIABLE}"

    def _take_errors(self, request: Status) -> list[tuple[int, str, bool]]:
        status = self._ask(request)
        fields: Any = msgpack.unpackb(status) if status else (False, False, [], 0, [])
        self._has_mappings, self._has_inputs, errors, self._ticket, confirmed = fields
        self._note_confirmed(confirmed)
        self._is_refused = self._is_refused or any(fails_task for _, _, fails_task in errors)
        self.must_begin = self._has_mappings or self._has_inputs or self._is_refused
        return list(errors)

    def _ask(self, request: Status) -> bytes:
        """Read the status file; see mount/workers.py."""
        return os.pread(self._status, _STATUS_BYTES, request) if self.is_mounted else b""


shared = Shared()  # of this process
