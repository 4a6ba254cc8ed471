"""Gives the ranks of a Tune trial their own view of the program's directory, so that trials can use the same paths.

A view has the program's subdirectories, and a symbolic link for each file. A link is removed just before a rank would
overwrite the file behind it, whereas appending goes through. When the ranks have ended, the files that they have
written appear in the program's directory. The view keeps them too, because their absolute paths may have been reported.
"""

import contextlib
import fcntl
import functools
import itertools
import os
import shutil
import sys
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from zmesh._api import internal
from zmesh.tune._execution.host_folder import HostFolder

VIEWS = ".ranks"  # the subdirectory of an experiment that has the views of its trials
PARENTS = 3  # how far a path such as ../../data may lead upwards
# A larger tree is linked as a whole, and so is shared between trials. No part of a tree is, as a walk would skip it.
TREE_ENTRIES_MAX = 2000
HEADER_BYTES_MAX = 1 << 16
COPIED_BYTES_MAX = 256 << 20  # from one directory


class View:
    """The view of one trial on this host, of the current directory."""

    def __init__(self, trial_dir: str) -> None:
        experiment, trial = os.path.split(trial_dir)
        self._experiment, self._cwd = Path(HostFolder(experiment).path).resolve(), Path.cwd()
        self._top = [self._cwd, *self._cwd.parents][: PARENTS + 1][-1]
        self.home = self._experiment / VIEWS / trial
        self._root = self.home / "files"  # stands for `_top`
        self._initial: set[str] = set()  # the originals that existed when this rank began

    def enter(self) -> None:
        """Create the view unless another rank has, and move this process into it for the rest of its life."""
        internal.announces_files_in(str(self.home.parent))
        self._root.mkdir(parents=True, exist_ok=True)
        with self._locked():
            self._link_files()
        sys.path[:] = map(os.path.abspath, sys.path)
        os.environ["TUNE_ORIG_WORKING_DIR"] = str(self._cwd)
        os.chdir(self._root / self._cwd.relative_to(self._top))
        sys.addaudithook(self._audit)

    def watch_torch(self) -> None:
        """Wrap `torch.save`, whose compiled code opens files without an audit event."""
        if (torch := sys.modules.get("torch")) is not None:
            original = torch.save

            @functools.wraps(original)
            def save(obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
                self._before(self._overwrite, f)
                return original(obj, f, *args, **kwargs)

            vars(torch)["save"] = vars(torch.serialization)["save"] = save

    def close(self) -> None:
        """Put the trial's files into the program's directory, and remove the links. The ranks must have ended."""
        with self._locked():
            for folder, folders, files in os.walk(self._root):
                for path in (Path(folder, name) for name in (*folders, *files)):
                    original = self._original(path)
                    if self._is_borrowed(path):
                        path.unlink()
                    elif path.is_dir() and not path.is_symlink():
                        original.mkdir(exist_ok=True)
                    else:
                        _publish(path, original)
            for folder, _, _ in os.walk(self._root, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(folder)

    def _link_files(self) -> None:
        parents = {parent: child for child, parent in itertools.pairwise([self._cwd, *self._cwd.parents])}
        todo = deque([self._top])
        while todo:
            folder = todo.popleft()
            mirror = self._root / folder.relative_to(self._top)
            mirror.mkdir(exist_ok=True)
            if folder in parents:
                todo.append(parents[folder])
            for original in _entries(folder):
                path = mirror / original.name
                self._initial.add(str(original))
                if original == parents.get(folder) or path.is_symlink():
                    continue
                if folder not in parents and self._is_mirrored(original):
                    todo.append(original)
                elif not path.exists():
                    path.symlink_to(original)

    def _is_mirrored(self, path: Path) -> bool:
        if path == self._experiment or not os.path.isdir(path) or path.is_symlink():
            return False
        if path.parent != self._cwd:
            return True
        totals = itertools.accumulate(len(folders) + len(files) for _, folders, files in os.walk(path))
        return not path.name.startswith(".") and all(total <= TREE_ENTRIES_MAX for total in totals)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path, _, flags = arguments
            if flags & (os.O_TRUNC | os.O_NOFOLLOW):
                self._before(self._overwrite, path)
            elif not flags & os.O_EXCL:
                self._before(functools.partial(self._share, appends=bool(flags & os.O_APPEND)), path)
        elif event == "sqlite3.connect" and not str(arguments[0]).startswith((":memory:", "file:")):
            self._before(self._share, arguments[0])
        elif event == "os.rename":  # a renamed link would still lead to the file of its old name
            self._before(self._copy_file, arguments[0])
        elif event == "os.mkdir":
            self._before(self._copy_files, arguments[0])
        elif event in ("os.walk", "pathlib.Path.rglob") or (event == "pathlib.Path.glob" and "**" in str(arguments[1])):
            self._before(self._unfold, arguments[0])

    def _before(self, prepare: Callable[[Path], None], name: Any) -> None:
        """Call a function if a path that is about to be used is in the view."""
        if isinstance(name, str | bytes | os.PathLike):
            given = Path(os.fsdecode(name))
            path = given.parent.resolve() / given.name
            if path.is_relative_to(self._root) and path.parent.is_dir():
                with self._locked():
                    prepare(path)

    def _unfold(self, folder: Path) -> None:
        """Mirror the trees in a directory that are linked as a whole, because a walk does not follow links."""
        for path in () if folder.is_symlink() else _entries(folder):
            if path.is_symlink() and self._is_borrowed(path) and path.is_dir():
                self._mirror(path.readlink(), mirror := self.home / uuid.uuid4().hex)
                path.unlink()
                mirror.rename(path)

    def _mirror(self, original: Path, path: Path) -> None:
        self._initial.add(str(original))
        if original == self._experiment or original.is_symlink() or not original.is_dir():
            path.symlink_to(original)
            return
        path.mkdir()
        for child in _entries(original):
            self._mirror(child, path / child.name)

    def _overwrite(self, path: Path) -> None:
        if path.is_symlink() and self._is_borrowed(path) and not path.is_dir():
            path.unlink()

    def _share(self, path: Path, *, appends: bool = False) -> None:
        """Let a log or a database be that of all trials, unless this one has deleted or replaced it."""
        original = self._original(path)
        is_shared = os.path.lexists(path) and self._is_borrowed(path)
        if not is_shared and str(original) not in self._initial and not (path.is_dir() or path.is_symlink()):
            original.parent.mkdir(parents=True, exist_ok=True)
            is_shared = not path.exists() or (appends and _add_header(path, original))
        if is_shared:
            link = self.home / uuid.uuid4().hex  # outside the view, or renaming it would wait for the lock
            link.symlink_to(original)
            os.replace(link, path)

    def _copy_files(self, folder: Path) -> None:
        """Replace the links in a directory that a rank "creates" by copies, which compiled code can overwrite."""
        links = [path for path in _entries(folder) if path.is_symlink() and self._is_borrowed(path) and path.is_file()]
        if not folder.is_symlink() and sum(path.stat().st_size for path in links) <= COPIED_BYTES_MAX:
            for path in links:
                self._copy_file(path)
                self._copy_marker(path).touch()

    def _copy_file(self, path: Path) -> None:
        for child in () if path.is_symlink() else _entries(path):
            self._copy_file(child)
        if path.is_symlink() and self._is_borrowed(path) and path.is_file():
            os.replace(shutil.copy2(path, self.home / "copy"), path)

    def _is_borrowed(self, path: Path) -> bool:
        """Return whether an entry is the link to its original, or an unchanged copy of that."""
        return path.readlink() == self._original(path) if path.is_symlink() else self._copy_marker(path).exists()

    def _copy_marker(self, path: Path) -> Path:
        status = path.stat()
        return self.home / f"copy-{status.st_ino}-{status.st_ctime_ns}-{status.st_mtime_ns}"

    def _original(self, path: Path) -> Path:
        return self._top / path.relative_to(self._root)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with open(self.home / "lock", "a") as file:
            with contextlib.suppress(OSError):  # the file system has no locks
                fcntl.flock(file, fcntl.LOCK_EX)
            yield


def _entries(folder: Path) -> list[Path]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        return [folder / entry.name for entry in entries]
    return []


def _add_header(path: Path, original: Path) -> bool:
    """Create the original with what a trial has written before it appends. Return whether it now begins with that."""
    if path.stat().st_size > HEADER_BYTES_MAX:
        return False
    header = path.read_bytes()
    with original.open("a+b") as file:
        with contextlib.suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX)
        if not file.seek(0, os.SEEK_END):
            file.write(header)
        file.seek(0)
        return file.read(len(header)) == header


def _publish(source: Path, target: Path) -> None:
    temporary = target.with_name(f".{uuid.uuid4().hex}")
    shutil.copy(source, temporary, follow_symlinks=False)
    os.replace(temporary, target)
