"""Confines paths to the shared directories.

A path is walked name by name from a directory descriptor, without following links. The other host's kernel resolves
those, so a link that appears during a request cannot lead outside either.
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterable, Iterator
from time import monotonic
from typing import NamedTuple

from zmesh._base.bounded import BoundedDict
from zmesh._options.ignore_files import IGNORE_FILES, Exclusions
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.share.export.identities import Identities
from zmesh._runtime.share.fence import Fence
from zmesh._runtime.share.protocol import Attributes, ExplainedError, error_of, is_below, matched_form, shown
from zmesh._runtime.share.settings import REPOSITORY, Share, is_secret, rules_of
from zmesh._system import exports
from zmesh.exceptions import ConfigError

RULES_S = 1.0  # ignore files are read again after this time
TARGETS_MAX = 10_000
ENTERED_MAX = 16
VISIBLE_MAX = 1000
_NO_NAMES = frozenset((b"", b".", b".."))
_IGNORE_FILE = IGNORE_FILES[0]
_REPOSITORY = re.compile(REPOSITORY.encode())
_CHANGES = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_WALK = exports.SEARCH | os.O_DIRECTORY | os.O_NOFOLLOW


class Link(NamedTuple):
    """A symbolic link. The further fields are set if it leaves the shared directories."""

    target: bytes
    refusal: str = ""  # why hosts cannot follow it
    outside: Attributes | None = None  # of what it leads to, if that exists
    is_fenced: bool = False  # a task that uses the target's own path fails too


class Tree:
    """The shared directories of one program.

    Args:
        secrets: The paths of files and directories that are never exported.
    """

    def __init__(self, share: Share, secrets: Iterable[str]) -> None:
        self.share = share
        self._roots = {*map(os.fsencode, share.roots)}
        self.identities = Identities()
        for root in share.roots:  # the first directory's disk keeps its inode numbers
            with contextlib.suppress(OSError):
                self.identities.mask_of(os.stat(root).st_dev)
        # The targets of the latest links that leave, and whether a task had created one before any was read.
        self._is_own_target: BoundedDict[bytes, bool] = BoundedDict(TARGETS_MAX)
        self._withheld = {os.fsencode(os.path.realpath(path)): "it holds the keys of zmesh" for path in secrets}
        for path in share.installed:
            self._withheld[os.fsencode(path)] = "each host uses its own installed packages"
        self._identities: dict[tuple[int, int], str] = {}  # of those, which may have further names
        self._rules: dict[bytes, Exclusions] = {}
        self._visible: set[tuple[bytes, bool]] = set()  # the latest arguments of `why_hidden` that these have let pass
        self._new_repositories: set[bytes] = set()  # those that tasks have created
        self._expiry_s = 0.0
        self._entered: dict[bytes, int] = {}  # the descriptors that `parent` has returned, by path

    def parent(self, path: bytes, *, changes: bool = False, is_directory: bool = False) -> tuple[int, bytes]:
        """Return a descriptor of the directory that contains a path, and its last name. `leave` closes it.

        Args:
            changes: Whether the caller will create, change or remove it.
            is_directory: Whether it will be a directory if it does not exist yet.
        """
        return self.entry(path, changes=changes, is_directory=is_directory)[:2]

    def entry(
        self, path: bytes, *, changes: bool = False, is_directory: bool = False
    ) -> tuple[int, bytes, os.stat_result | None]:
        """Like `parent`, with the status of the path if it exists."""
        fd, name = self._enter_parent(path)
        if changes and os.fsdecode(name).casefold() == _IGNORE_FILE:
            raise ExplainedError(errno.EACCES, f"Tasks on other hosts cannot change {shown(path)}")
        if changes:
            self._refuse_repository(path)
        try:
            status = os.lstat(name, dir_fd=fd)
            is_directory = stat.S_ISDIR(status.st_mode)
        except FileNotFoundError:
            status = None
        if status is not None or changes:
            self._check(path, status, is_directory, errno.EACCES if changes else errno.ENOENT)
        return fd, name, status

    def _refuse_repository(self, path: bytes) -> None:
        """Refuse a change to a repository of the user's, whose hooks would run on this machine."""
        root = self._root_of(path)
        if not (match := _REPOSITORY.search(path, len(root))) or self.share.is_named(os.fsdecode(path)):
            return
        repository = path[: match.end()]
        if match.start() > len(root) and not os.path.lexists(repository):
            self._new_repositories.add(repository)
        if repository not in self._new_repositories:
            remedy = f"To let tasks change it, add {shown(repository[: match.start()])} to {SHARE_VARIABLE}"
            raise ExplainedError(errno.EROFS, f"{shown(repository)} is read-only on other hosts. {remedy}")

    def _enter_parent(self, path: bytes) -> tuple[int, bytes]:
        root = self._root_of(path)
        directory, _, name = path.rpartition(b"/")
        if not _NO_NAMES.isdisjoint(path.split(b"/")[1:]):
            raise error_of(errno.EINVAL)
        if directory not in self._entered and len(directory) > len(root):  # a task often uses sibling directories
            self._directory(root, directory.rpartition(b"/")[0])
        return self._directory(root, directory), name

    def confirm(self, path: object, is_directory: object, inode: object) -> bytes:
        """Return a path, unless the directory that it names, or else that holds it, is not the expected one."""
        if not isinstance(path, bytes) or not isinstance(inode, int):
            raise error_of(errno.EINVAL)
        status = self.entry(path)[2] if is_directory else os.fstat(self._enter_parent(path)[0])
        if status is None:
            raise error_of(errno.ENOENT)
        if self.identities.number_of(status) != inode:
            raise error_of(errno.ESTALE)
        self.identities.keep(inode)
        return path

    def leave(self) -> None:
        """Walk each path anew from now on.

        The program may replace any directory at any time. So a walk serves only the requests of one frame, which were
        all made before it began, and only until one of them changes a directory.
        """
        while self._entered:
            os.close(self._entered.popitem()[1])

    def _directory(self, root: bytes, directory: bytes) -> int:
        fd = self._entered.pop(directory) if directory in self._entered else self._walk(root, directory)
        self._entered[directory] = fd
        if len(self._entered) > ENTERED_MAX:
            os.close(self._entered.pop(next(iter(self._entered))))
        return fd

    def _walk(self, root: bytes, directory: bytes) -> int:
        if (walked := directory.rpartition(b"/")[0]) in self._entered and len(walked) >= len(root):
            fd = borrowed = self._entered[walked]
        else:
            fd, borrowed = os.open((walked := root.rpartition(b"/")[0]) or b"/", _WALK), None
        try:
            for folder in directory[len(walked) :].split(b"/")[1:]:
                walked += b"/" + folder
                fd, above = _enter(folder, fd), fd
                if above != borrowed:
                    os.close(above)
                self._check(walked, os.fstat(fd), True, errno.ENOENT)
        except BaseException:
            if fd != borrowed:
                os.close(fd)
            raise
        return fd

    def open(self, path: bytes, flags: int, mode: int = 0) -> tuple[int, os.stat_result]:
        """Open a regular file or a directory, and return its descriptor and status."""
        changes, kind = flags & _CHANGES, stat.S_IFDIR if flags & os.O_DIRECTORY else stat.S_IFREG
        parent, name, status = self.entry(path, changes=bool(changes))
        if status is not None and not changes and stat.S_IFMT(status.st_mode) != kind:  # opening affects a pipe
            raise error_of(errno.ESTALE)
        try:
            fd = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, mode, dir_fd=parent)
        except OSError as error:
            raise _stale_if_replaced(error) from None
        if stat.S_IFMT((status := os.fstat(fd)).st_mode) != kind:
            os.close(fd)
            raise error_of(errno.ESTALE)
        return fd, status

    @contextlib.contextmanager
    def open_directory(self, path: bytes) -> Iterator[tuple[int, os.stat_result]]:
        """Like `open`, for a directory that is closed at the end of the block."""
        fd, status = self.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield fd, status
        finally:
            os.close(fd)

    def refuse_roots(self, *paths: bytes) -> None:
        """Raise an error for a shared directory itself, whose entry belongs to a directory that is not shared."""
        if not self._roots.isdisjoint(paths):
            raise error_of(errno.EBUSY)

    def why_hidden(self, path: bytes, is_directory: bool) -> str:
        """Return why a path is not exported, or "". The directories above it are not checked."""
        if monotonic() >= self._expiry_s:
            self._reload()
        if (path, is_directory) in self._visible:
            return ""
        if not (reason := self._why_hidden(path, is_directory)):
            if len(self._visible) >= VISIBLE_MAX:
                self._visible.clear()
            self._visible.add((path, is_directory))
        return reason

    def _why_hidden(self, path: bytes, is_directory: bool) -> str:
        root = self._root_of(path)
        if path == root:
            return next((reason for top, reason in self._withheld.items() if is_below(path, top)), "")
        try:
            is_ignored = self._rules[root].matches(os.fsdecode(path[1:]), is_directory=is_directory)
            for link, target in self._rules[root].links.items():
                if self.share.contains(target):
                    raise ConfigError(f"{link} is a link to a file that tasks could change. Replace it with a copy")
        except (OSError, ConfigError) as error:
            problem = str(error).removeprefix("runtime_env: ")
            raise ExplainedError(errno.EIO, f"{shown(path)} cannot be shared: {problem}", fails_task=True) from None
        if is_ignored and is_secret(os.fsdecode(path)) and not self.share.is_named(os.fsdecode(path)):
            return f"it may hold secrets. To share it, add {shown(os.path.dirname(path))} to {SHARE_VARIABLE}"
        return f"{_IGNORE_FILE} lists it" if is_ignored else self._withheld.get(path, "")

    def special_paths(self, directory: bytes) -> str:
        """See `Listed.special`."""
        self.why_hidden(directory + b"/" + os.fsencode(_IGNORE_FILE), False)  # reads the rules, or says why it cannot
        patterns = [f".*/{re.escape(_IGNORE_FILE)}", *self._patterns_in(directory)]
        if not self.share.is_named(os.fsdecode(directory)):
            patterns.append(r".*/\.git(/.*)?")
        return f"(?si:{'|'.join(patterns)})"

    def _patterns_in(self, directory: bytes) -> list[str]:
        withheld = [re.escape(matched_form(path)) for path in self._withheld if os.path.dirname(path) == directory]
        return withheld + self._rules[self._root_of(directory)].patterns_in(os.fsdecode(directory[1:]))

    def is_hidden(self, path: bytes, status: os.stat_result, special: re.Pattern[str] | None) -> bool:
        """Return whether an entry of a directory is not exported.

        Args:
            special: See `special_paths`. None will do if `has_rules` is False.
        """
        if (status.st_dev, status.st_ino) in self._identities:
            return True
        may_be = special is not None and special.fullmatch(matched_form(path))
        return bool(may_be and self.why_hidden(path, stat.S_ISDIR(status.st_mode)))

    def has_rules(self, directory: bytes) -> bool:
        """Return whether any path in a directory is hidden by its name. Call `special_paths` first."""
        return bool(self._patterns_in(directory))

    def check_move(self, old: bytes, new: bytes) -> None:
        """Refuse to rename a directory if that would reveal hidden files in it."""

        def refuse(error: OSError) -> None:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR):
                folder = shown(os.fsencode(error.filename))
                note = f"Renaming {shown(old)} could reveal hidden files in {folder}, which cannot be listed"
                raise ExplainedError(errno.EACCES, note)

        for folder, folders, files in os.walk(old, onerror=refuse):
            for names, is_directory in ((folders, True), (files, False)):
                for path in [os.path.join(folder, name) for name in names]:
                    if reason := self.why_hidden(path, is_directory):
                        names.remove(os.path.basename(path))
                        if not self.why_hidden(new + path[len(old) :], is_directory):
                            note = f"Renaming {shown(old)} would reveal {shown(path)}, which is hidden because {reason}"
                            raise ExplainedError(errno.EACCES, note)
        self.forget_rules()  # ignore files move with it

    def forget_rules(self) -> None:
        """Read the ignore files again when they are next needed."""
        self._expiry_s = 0.0

    def link_created(self, target: bytes) -> None:
        """Note that a task has created a link. If that leaves the shared directories, it means the host's own file."""
        self._is_own_target.setdefault(target, True)  # a copy of one of the program's links is not the task's own

    def link_target(self, path: bytes, target: bytes) -> Link:
        """Return a symbolic link with the target that leads to the same file on other hosts, if there is one."""
        joined = os.path.join(os.path.dirname(path), target)
        if self.share.contains(os.fsdecode(plain := os.path.normpath(joined))):
            aliased = map(os.fsencode, self.share.aliases.values())  # hosts have other directories above an alias
            return Link(plain if any(is_below(path, top) and not is_below(plain, top) for top in aliased) else target)
        real = os.path.realpath(joined)
        if self.share.contains(os.fsdecode(real)):
            return Link(real)
        is_interpreter = os.path.isfile(os.path.dirname(path) + b"/../pyvenv.cfg")  # each host has its own
        fence = Fence(*self.share.fence) if self.share.fence else None
        is_per_host = fence and any(is_below(plain, os.fsencode(top)) for top in fence.per_host)
        if (
            is_interpreter
            or is_per_host
            or os.path.dirname(plain) == b"/dev"
            or self._is_own_target.setdefault(target, False)
        ):
            return Link(target)
        directory = real if os.path.isdir(real) else os.path.dirname(real)
        line = f":\n    {fence.line_to_add(shown(directory))}" if fence else ""
        note = f"The link {shown(path)} leaves the shared directories. Add {shown(directory)} to {SHARE_VARIABLE}"
        try:
            attributes = self.identities.attributes(os.stat(joined))
        except OSError:
            return Link(target, f"{note} once {shown(real)} exists")
        is_fenced = fence is not None and fence.covers(os.fsdecode(plain))
        return Link(target, f"{note}, or list the link in {_IGNORE_FILE}{line}", attributes, is_fenced)

    def _root_of(self, path: bytes) -> bytes:
        for root in self._roots:
            if is_below(path, root):
                return root
        raise error_of(errno.EACCES)

    def _check(self, path: bytes, status: os.stat_result | None, is_directory: bool, number: int) -> None:
        reason = self.why_hidden(path, is_directory)
        if reason := reason or (status and self._identities.get((status.st_dev, status.st_ino))) or "":
            raise ExplainedError(number, f"{shown(path)} is hidden from other hosts, because {reason}")

    def _reload(self) -> None:
        self._expiry_s = monotonic() + RULES_S
        self._rules = {root: rules_of(os.fsdecode(root), self.share.named) for root in self._roots}
        self._identities, self._visible = {}, set()
        for path, reason in self._withheld.items():
            with contextlib.suppress(OSError):
                status = os.stat(path)
                self._identities[status.st_dev, status.st_ino] = reason


def _enter(name: bytes, parent: int) -> int:
    try:
        return os.open(name, _WALK, dir_fd=parent)
    except OSError as error:
        raise _stale_if_replaced(error) from None


def _stale_if_replaced(error: OSError) -> OSError:
    """ESTALE makes the other host's kernel resolve the whole path again."""
    return error_of(errno.ESTALE) if error.errno in (errno.ELOOP, errno.ENOTDIR) else error
