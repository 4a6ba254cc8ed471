"""A worker's use of its job's shared directories."""

import contextlib
import errno
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

import msgpack

from zmesh._base import stamps
from zmesh._base.tracebacks import as_refusal
from zmesh._core.tasks.shared_files import News
from zmesh._options.limits import JOB_NAMESPACES_VARIABLE, PER_HOST_VARIABLE, SHARE_VARIABLE
from zmesh._runtime.share import temporary_files
from zmesh._runtime.share.fence import ENCLOSING_VARIABLE, Fence, ancestors
from zmesh._runtime.share.settings import (
    TEMPORARY_FILES,
    Share,
    Status,
    View,
    is_below,
    is_placeholder,
    platform,
)
from zmesh._runtime.share.zones import Table, Zone, Zones
from zmesh._wire.messages import TemporaryFiles
from zmesh.exceptions import RuntimeEnvError

if TYPE_CHECKING:
    from zmesh._runtime.share.guard import Guard

_STATUS_BYTES = 32 << 10
_SCRATCH = ("/run", "/tmp", "/var/tmp")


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
        self._is_actor = self._is_local = False
        self._ticket = 0
        self.confirmed: dict[int, OSError | None] = {}
        self.substitutes: dict[str, str] = {}  # in a snapshot, for a working directory that is not shared
        self._limit = ""  # why this host does not have them at the program's paths, and the remedy
        self._has_view = False
        self._status = -1
        self._failure = -inf, 0, ""  # the latest error that fails tasks: (when it was read, number, note)
        self._zones: Table | None = None  # if there is a fence or a guard
        self._temporary = TemporaryFiles(0, {})
        self._hidden: dict[str, str] = {}  # the error for each spelling of the hidden entries among those
        self._guard: Guard | None = None
        self._guard_lock = threading.Lock()  # the reactor's thread may need it too, and a process can have only one
        self._rules: list[Any] = []  # of that
        self._helper = -1
        self._directories: Sequence[str] = ()
        self._handlers: dict[type[Any], Callable[[Any], None]] = {}

    def enter(self, view: View) -> None:
        """Join the mount's namespaces. The process must have only one thread."""
        if view.namespaces:
            from zmesh._system import mounts

            try:
                mounts.enter([*view.namespaces])
                # This host's workers for a program that a task starts need them too.
                os.environ[JOB_NAMESPACES_VARIABLE] = "user mnt" if len(view.namespaces) > 1 else "mnt"
            except OSError as error:
                view = View(problem=f"a worker cannot enter their namespace: {error}")
        self.view, self._has_view = view._replace(namespaces=()), True

    def open(self, helper: int, directories: Sequence[str], handlers: dict[type[Any], Callable[[Any], None]]) -> None:
        """Register with the mount, if there is one. This follows `enter`, and any exec.

        Args:
            helper: See `Guard`.
            directories: See `Zones`.
            handlers: Those of the worker's reactor.
        """
        self._helper, self._directories, self._handlers = helper, directories, handlers
        if self.view.zones:
            self._use_zones(Table(*self.view.zones))
        stamps.is_fenced = self.is_fenced
        if self.view.status_file:
            self._status, self.is_mounted = os.open(self.view.status_file, os.O_RDONLY), True

    def join(self, share: Share | None, *, is_local: bool) -> None:
        """Begin to work for a job. `is_local` says that its program runs on this machine."""
        self.share, self._is_local = share if self._has_view or is_local else None, is_local
        self._fence_hidden()

    def use_own(self, share: Share) -> None:
        """In a detached actor, use these directories, which this host has in common with the program's machine."""
        self.share = share._replace(aliases={})

    def use_snapshot(self, moved: Mapping[str, str]) -> None:
        """Find these directories of the program's machine in a snapshot from now on."""
        self.view = self.view._replace(moved=moved)

    def guard(self, share: Share, lacking: Sequence[str], limit: str, snapshots: str = "") -> None:
        """From now on, fail the tasks that use the program's absolute paths, or write to a snapshot; see `Rules`.

        Raises:
            RuntimeEnvError: This host cannot see that, and the program has a fence.
        """
        unreachable = Share({}, {}, []) if self._has_namespace else share
        rules = [unreachable, lacking, self._directories, self.view.limit or limit, limit, snapshots]
        if rules == self._rules:
            return
        self._limit = self.view.limit or limit
        try:
            with self._guard_lock:
                self._start_guard()
        except OSError as error:
            if share.fence:
                raise RuntimeEnvError(
                    f"{limit}. Nor can {os.uname().nodename} check which files tasks use: {error.strerror}. "
                    f"If they only read files by relative paths:\n    export {PER_HOST_VARIABLE}=/"
                ) from None
        self._rules = rules
        if self._guard is not None:
            if not self._has_namespace:
                with self._guard.lifted():
                    self._use_zones(Zones(share, lacking, self._directories))
            self._guard.tell("rules", os.getpid(), *rules)
            self._guard.tell("temporary", self._temporary.files)
            self._fence_hidden()

    def _start_guard(self) -> "Guard":
        if self._guard is None:
            from zmesh._runtime.share.guard import Guard

            self._guard, self.is_mounted = Guard(self._helper), True
        return self._guard

    @contextlib.contextmanager
    def read_only(self, exceptions: Sequence[str]) -> Iterator[None]:
        """Within this block, a write to one of the user's files is refused and fails the task, even in compiled code.

        Raises:
            OSError: This host cannot do that.
        """
        from zmesh._system.seccomp import KERNEL_DIRECTORIES

        with self._guard_lock:
            guard = self._start_guard()
        users = [os.getcwd(), sys.path[0], *map(self.locate, self.share.roots if self.share else ())]
        others = [*KERNEL_DIRECTORIES, *_SCRATCH, sys.prefix, *self._directories]
        others += [os.environ.get(name, "") for name in ("TMPDIR", "XDG_CACHE_HOME")]
        given = dict.fromkeys(filter(None, others), False) | dict.fromkeys([os.sep, *users], True)
        given |= dict.fromkeys(exceptions, False)
        guard.tell("protect", given | {os.path.realpath(path): value for path, value in given.items()})
        try:
            yield
        finally:
            guard.tell("protect", {})

    def guard_command(self, rules: Mapping[str, Any]) -> "Guard":
        """In the runner of a job, guard its command, but not this process; see files/jobs/fencing.py.

        Raises:
            OSError: This host cannot do that.
        """
        guard = self._guard_job(rules)
        guard.tell("await_command")
        return guard

    def guard_like_command(self, rules: Mapping[str, Any]) -> None:
        """On the host of a submitted job, give the tasks of its program the rules of its command."""
        if self._guard is None:
            sys.path[:] = [path for path in sys.path if path not in rules["names"]]
            os.environ[ENCLOSING_VARIABLE] = os.pathsep.join(rules["names"])
            self._guard, self.is_mounted = self._guard_job(rules), True

    def _guard_job(self, rules: Mapping[str, Any]) -> "Guard":
        from zmesh._runtime.share.guard import Guard

        guard = Guard(self._helper)
        share, lacking, limit = rules["share"], rules["lacking"], rules["limit"]
        guard.tell("rules", os.getpid(), share, lacking, self._directories, limit, limit, "", rules["present"])
        guard.tell("temporary", rules["temporary"])
        return guard

    def _use_zones(self, zones: Table) -> None:
        self._zones = zones
        os.environ[ENCLOSING_VARIABLE] = os.pathsep.join(
            path for path, zone in zones.zones.items() if zone == Zone.FENCED
        )
        # A node that `python -m` has started in the home directory has that on its import path.
        sys.path[:] = [path for path in sys.path if not self.is_fenced(path)]

    @property
    def _has_namespace(self) -> bool:
        return bool(self.view.status_file) and not self.view.limit

    @property
    def is_guarded(self) -> bool:
        """Whether the guard sees each use of a path."""
        return self._guard is not None

    def unguarded(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the guard lets this thread do anything."""
        return contextlib.nullcontext() if self._guard is None else self._guard.lifted()

    def take_used(self) -> dict[str, bool]:
        """See `Guard.take_used`."""
        return {} if self._guard is None else self._guard.take_used()

    def is_fenced(self, path: str) -> bool:
        """Return whether using a path of the program's machine would fail the task. Needs no file system."""
        if self._zones is None or not os.path.isabs(path):
            return False
        zone, decisive = self._zones.find(path := os.path.normpath(path))
        if self._hidden and not self._hidden.keys().isdisjoint(ancestors(path)):
            return True
        if not decisive:
            return not self._temporary.files.keys().isdisjoint(ancestors(path))
        return zone == Zone.FENCED or (zone == Zone.SHARED and not self._has_namespace)

    def refuses_in_mount(self, path: str) -> bool:
        """Return whether the mount shows a directory of the program's machine at this path, and refuses every use."""
        return self._has_namespace and self.is_fenced(path) and self._hidden.keys().isdisjoint(ancestors(path))

    def fence_files(self, version: int, files: dict[str, Any]) -> None:
        """Follow a TemporaryFiles message, and pass it on ahead of this worker's own calls."""
        if version <= self._temporary.version:
            return
        if not self._temporary.version:
            temporary_files.announce(self._handlers, lambda: self._temporary)
        self._temporary = TemporaryFiles(version, files)
        if self._has_namespace:
            with open(f"{os.path.dirname(self.view.status_file)}/{TEMPORARY_FILES}", "r+b", 0) as file:
                file.write(msgpack.packb([version, files]))
        elif self._guard is not None and self._rules:  # not that of a job, whose program is on this host
            self._guard.tell("temporary", files)
        self._fence_hidden()

    def _fence_hidden(self) -> None:
        """Guard the hidden entries of the home that the program has named. No mount covers those, on any host."""
        if self._zones is None or self.share is None or not self.share.fence:
            return
        fence = Fence(*self.share.fence)
        with self._guard_lock, contextlib.suppress(OSError):  # on a host that cannot check paths, they stay its own
            hidden = {
                spelling: fence.advice(path, is_directory=is_directory)
                for path, (is_directory, _) in self._temporary.files.items()
                for spelling in self._zones.hidden_spellings(path)
            }
            if hidden != self._hidden:
                self._start_guard().tell("hidden", hidden)
                self._hidden = hidden

    def contains(self, path: str) -> bool:
        """Return whether a path of this host is in a shared directory."""
        if any(is_below(path, here) for here in self.view.moved.values()):
            return True
        return self.share is not None and self.share.contains(path) and self.locate(path) == path

    def is_seen_by_program(self, path: str) -> bool:
        """Return whether an absolute path is one of the user's, and not of this host alone or of a hidden cache."""
        return self.contains(path) or (self._is_local and not path.startswith(os.path.expanduser("~/.")))

    def locate(self, path: str) -> str:
        """Return where this host has a path of the program's machine. It differs only on a host with limits."""
        moved = self.view.moved.items()
        return next((here + path[len(there) :] for there, here in moved if is_below(path, there)), path)

    def prefixes(self) -> dict[str, str]:
        """Return what `locate` puts before the program's paths, also as `getcwd` spells it, each with the reason."""
        moved = self.view.moved.items()
        tops = {here.removesuffix(there) for there, here in moved if here != there and here.endswith(there)}
        with self.unguarded():
            return {f"{path}/": self._limit for top in tops for path in (top, os.path.realpath(top))}

    def working_directory(self, path: str) -> str:
        """Return where tasks and commands run if the program is in this directory."""
        return self.substitutes.get(path) or self.locate(path)

    def is_in_snapshot(self, path: str) -> bool:
        """Return whether this host has only a read-only snapshot of a path of the program's machine."""
        return self.locate(path) != path and not self.view.status_file

    def is_scaffold(self, path: str) -> bool:
        """Return whether a directory exists only as the way to a shared one."""
        if self.is_fenced(path):
            return True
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
            raise as_refusal(OSError(number, note))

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
        earlier, notes = self._failure, self._take_notes(Status.FINISH)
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
                notes.append("Each shared directory is a mount, and so is each hidden one in the home: use shutil.move")
        with contextlib.suppress(AttributeError):  # its attributes are frozen
            if self._failure is not earlier:
                as_refusal(error)
            for note in notes:
                error.add_note(note)

    def why_missing(self, path: str) -> str:
        """Return why this host lacks a file that is not in a shared directory here."""
        return f"{path} is not in a shared directory. If it is the program's, add its directory to {SHARE_VARIABLE}"

    def _take_errors(self, request: Status) -> list[tuple[int, str, bool]]:
        status = self._ask(request)
        fields: Any = msgpack.unpackb(status) if status else (False, False, [], 0, [])
        self._has_mappings, self._has_inputs, errors, self._ticket, confirmed = fields
        if self._guard is not None:
            errors += [(number, note, True) for number, note in self._guard.take_errors()]
        self._note_confirmed(confirmed)
        self._is_refused = self._is_refused or any(fails_task for _, _, fails_task in errors)
        self.must_begin = self._has_mappings or self._has_inputs or self._is_refused
        return list(errors)

    def _ask(self, request: Status) -> bytes:
        """Read the status file; see mount/workers.py."""
        return os.pread(self._status, _STATUS_BYTES, request) if self._status >= 0 else b""


shared = Shared()  # of this process
