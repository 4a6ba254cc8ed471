"""A worker's use of its job's shared directories."""

import contextlib
import errno
import os
import sys
from collections.abc import Iterator, Mapping
from importlib.machinery import FileFinder, ModuleSpec
from math import inf
from time import monotonic
from types import ModuleType

import msgpack

from zmesh._base.log import warn
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.share.settings import (
    Share,
    Status,
    View,
    is_below,
    is_placeholder,
    platform,
)
from zmesh.exceptions import RuntimeEnvError

_STATUS_BYTES = 16 << 10


class Shared:
    """The shared directories as this process sees them.

    Attributes:
        share: What the job shares, or None if nothing.
        is_mounted: Whether `finish_task` has anything to do.
        must_begin: Whether `begin_task` has.
    """

    def __init__(self) -> None:
        self.share: Share | None = None
        self.view = View()
        self.is_mounted = self.must_begin = False
        self._has_mappings = self._is_refused = False  # the latter: whether the mount may refuse changes
        self._has_inputs = False  # whether it keeps files open for reading
        self._refreshed_after = -1  # the messages that this worker had received when those were made current
        self._tasks = 0  # how many have finished
        self.is_detached = False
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
            sys.path_hooks.insert(0, self._finder)

    def join(self, share: Share | None, *, is_detached: bool) -> None:
        """Begin to work for a job."""
        self.share = share if self._has_view else None
        self.is_detached = is_detached
        for path in [*sys.path_importer_cache] if self.is_mounted else ():
            if self.contains(path):
                del sys.path_importer_cache[path]

    def check(self) -> None:
        """Raise RuntimeEnvError if tasks would not find the shared directories, and warn if not at their own paths."""
        host = os.uname().nodename
        if self.view.problem:
            raise RuntimeEnvError(f"the host {host} cannot see the shared directories: {self.view.problem}")
        if self.view.moved:
            from zmesh._system import mounts

            text = (
                f"the host {host} denies user namespaces, so its tasks reach the shared directories only by relative "
                f"paths, not absolute ones. To lift that limit, {mounts.namespace_remedy()}"
            )
            warn("share.relative_paths", text, key="")

    def contains(self, path: str) -> bool:
        """Return whether a path of this host is in a shared directory."""
        if any(is_below(path, here) for here in self.view.moved.values()):
            return True
        return self.share is not None and self.share.contains(path) and self.locate(path) == path

    def locate(self, path: str) -> str:
        """Return where this host has a path of the program's machine."""
        moved = self.view.moved.items()
        return next((here + path[len(there) :] for there, here in moved if is_below(path, there)), path)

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

    def epoch(self) -> tuple[int, bytes]:
        """Return a value that changes with each task, and whenever this host adds a name to a shared directory."""
        return self._tasks, os.pread(self._status, 32, Status.EPOCH)

    def begin_task(self, messages: int, oldest_s: float = inf) -> None:
        """Make the files that earlier tasks have left open current, and call `resume`.

        Args:
            messages: How many this worker has received. Calls that arrive together need only one round trip.
        """
        self.resume(oldest_s)
        if self._has_mappings:
            self._ask(Status.BEGIN)
        if self._has_inputs and messages != self._refreshed_after:
            self._ask(Status.REFRESH)
            self._refreshed_after = messages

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
        self._take_notes(Status.FINISH if is_over else Status.CONFIRM)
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
        if self.locate(path) != path:
            return "That host denies user namespaces, so only relative paths reach the shared directories"
        return f"{path} is not in a shared directory. If it is the program's, add its directory to {SHARE_VARIABLE}"

    def _take_errors(self, request: Status) -> list[tuple[int, str, bool]]:
        self._tasks += 1
        status = self._ask(request)
        self._has_mappings, self._has_inputs, errors = msgpack.unpackb(status) if status else (False, False, [])
        self._is_refused = self._is_refused or any(fails_task for _, _, fails_task in errors)
        self.must_begin = self._has_mappings or self._has_inputs or self._is_refused
        return list(errors)

    def _ask(self, request: Status) -> bytes:
        """Read the status file; see mount/workers.py."""
        return os.pread(self._status, _STATUS_BYTES, request) if self.is_mounted else b""

    def _finder(self, path: str) -> "_Finder":
        if not self.contains(path) or os.path.splitext(path)[1] in (".zip", ".egg", ".whl"):
            raise ImportError
        return _Finder(path)


class _Finder(FileFinder):
    """Finds modules in a shared directory. Python would make a round trip to it for every import of any package."""

    def __init__(self, path: str) -> None:
        from importlib import machinery

        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._names: set[str] = set()
        self._listed_ns = 0
        self._checked_in: object = None  # the epoch in which `_names` was last found to be current

    def invalidate_caches(self) -> None:
        """List the directory again at the next import."""
        super().invalidate_caches()
        self._checked_in, self._listed_ns = None, 0

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        """Look for a module only if the directory had such a name at this epoch's first import."""
        if self._checked_in != (epoch := shared.epoch()):
            with contextlib.suppress(OSError):
                if (changed_ns := os.stat(self.path).st_ctime_ns) != self._listed_ns:
                    self._names = {name.partition(".")[0] for name in os.listdir(self.path)}
                    self._listed_ns = changed_ns
            self._checked_in = epoch
        return super().find_spec(fullname, target) if fullname.rpartition(".")[2] in self._names else None


shared = Shared()  # of this process
