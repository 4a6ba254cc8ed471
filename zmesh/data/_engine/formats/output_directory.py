"""Replaces the files of a directory so that an interrupted write leaves either the old rows or the new ones."""

import contextlib
import json
import logging
import os
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from zmesh.data._engine.lazy_modules import fs

_log = logging.getLogger("zmesh.data")
STAGING_PREFIX = (
    ".zmesh-"  # and the id of a write: the directory of its files until all are there; with .json, its plan
)
MOVES_MAX = 16  # files that are moved at once: in a store of objects each is copied


@dataclass(frozen=True)
class OutputDirectory:
    """A directory that a dataset is written to.

    Files are replaced in three steps. First they are written to a hidden staging directory. Then a manifest beside it
    lists the files to delete, which commits the write. Finally the manifest is applied, by the next reader or writer if
    this process dies.

    Attributes:
        filesystem: The pyarrow filesystem.
    """

    filesystem: Any
    path: str

    def files(self, part: str = "") -> list[str]:
        """Return the paths that have this part below the directory. Those behind links lie elsewhere."""
        if isinstance(self.filesystem, fs.LocalFileSystem):
            paths = [
                f"{folder}/{name}"
                for folder, _, names in os.walk(self.path, onerror=_raise_listing_error)
                for name in names
            ]
        else:
            inside = self.filesystem.get_file_info(fs.FileSelector(self.path, allow_not_found=True, recursive=True))
            paths = [one.path for one in inside if one.is_file]
        return [one for one in paths if part in one.removeprefix(self.path)]

    def remove(self, paths: Iterable[str], folders: Iterable[str] = ()) -> None:
        """Remove files, and the directories within this one that they leave empty; those of `folders`, if they are."""
        emptied = {*folders}
        for path in paths:
            with contextlib.suppress(FileNotFoundError):  # another process carries out the same plan
                self.filesystem.delete_file(path)
            emptied.add(path.rpartition("/")[0])
        for folder in sorted(emptied, key=len, reverse=True):
            with contextlib.suppress(FileNotFoundError):
                while len(folder) > len(self.path) and self.is_empty(folder):
                    self.filesystem.delete_dir(folder)
                    folder = folder.rpartition("/")[0]

    def is_empty(self, folder: str) -> bool:
        """Return whether a directory is there, and has nothing."""
        is_there = self.filesystem.get_file_info(folder).type == fs.FileType.Directory
        return is_there and not self.filesystem.get_file_info(fs.FileSelector(folder))

    def commit(self, run: str, old: Iterable[str]) -> None:
        """Write the manifest that replaces the `old` files with the staged files of a write."""
        path = f"{self.path}/{STAGING_PREFIX}{run}.json"
        self._moves(path.removesuffix(".json"))  # an error comes while the write can be undone
        with self.filesystem.open_output_stream(f"{path}.begun") as stream:
            stream.write(json.dumps([one.removeprefix(self.path) for one in old]).encode())
        self.filesystem.move(f"{path}.begun", path)

    def apply_manifest(self, plan: str) -> None:
        """Apply what remains of a manifest. No file outside the directory is touched, whatever it lists."""
        waiting = plan.removesuffix(".json")
        try:
            with self.filesystem.open_input_stream(plan) as stream:
                old = {f"{self.path}{one}" for one in json.loads(stream.read())}
        except FileNotFoundError:  # another process has done it
            return
        new = self._moves(waiting)
        self.remove(old.intersection(self.files()))
        for folder in {one.rpartition("/")[0] for one in new.values()}:
            self.filesystem.create_dir(folder, recursive=True)
        with ThreadPoolExecutor(MOVES_MAX) as pool:
            list(pool.map(self._move, new, new.values()))
        with contextlib.suppress(FileNotFoundError):
            self.filesystem.delete_dir(waiting)
        self.remove([plan])

    def _moves(self, waiting: str) -> dict[str, str]:
        """Return {path of a file in the hidden directory: its place}.

        Raises:
            OSError: a place is behind a link, which may lead anywhere.
        """
        new = {one: self.path + one.removeprefix(waiting) for one in self.files() if one.startswith(f"{waiting}/")}
        if isinstance(self.filesystem, fs.LocalFileSystem):
            for folder in {os.path.dirname(one) for one in new.values()}:
                if not f"{os.path.realpath(folder)}/".startswith(f"{os.path.realpath(self.path)}/"):
                    raise OSError(
                        f"{folder} is behind a symbolic link out of {self.path}; refusing to move files there"
                    )
        return new

    def _move(self, path: str, to: str) -> None:
        try:
            self.filesystem.move(path, to)
        except FileNotFoundError:
            if not self.filesystem.get_file_info(to).is_file:  # else another process has moved it
                raise


def _raise_listing_error(error: OSError) -> None:
    """Raise the errors of `os.walk` after which an incomplete listing would lose or duplicate rows."""
    is_foreign = isinstance(error, PermissionError) and STAGING_PREFIX not in str(error.filename)  # as lost+found is
    if not (is_foreign or isinstance(error, FileNotFoundError | NotADirectoryError)):
        raise error


def recover_writes(space: Any, paths: Iterable[str]) -> bool:
    """Apply the manifests that interrupted writes have left among these paths; return whether there was one."""
    plans = [
        path
        for path in paths
        if STAGING_PREFIX in path and re.search(rf"/\{STAGING_PREFIX}[0-9a-f]{{32}}\.json$", path)
    ]
    for plan in plans:
        folder = plan.rpartition("/")[0]
        _log.warning("%s: completing an interrupted write by moving its files into place", folder)
        OutputDirectory(space, folder).apply_manifest(plan)
    return bool(plans)
