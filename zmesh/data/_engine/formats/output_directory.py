"""Replaces the files of a directory so that an interrupted write leaves either the old rows or the new ones."""

import contextlib
import json
import os
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from zmesh._base.files.operations import is_object_store
from zmesh._base.log import warn
from zmesh.data._engine.base.lazy_modules import fs

# Followed by the ID of a write, this names its staging directory. With ".json" appended, it names its manifest.
STAGING_PREFIX = ".zmesh-"
MOVES_MAX = 16  # concurrent moves, because in object storage each move is a copy


@dataclass(frozen=True)
class OutputDirectory:
    """A directory that a dataset is written to.

    Files are replaced in three steps. First they are written to a hidden staging directory. Then a manifest beside it
    lists the files to delete, which commits the write. Finally the manifest is applied, by the next reader or writer if
    this process dies.

    There is no lock, because object storage has none and a killed writer would leave it behind. Instead, each overwrite
    ends with `check_overwritten`, so the one that changes the directory last notices if two have interfered.

    Attributes:
        filesystem: The pyarrow filesystem.
    """

    filesystem: Any
    path: str

    def create(self) -> None:
        """Create the directory. An object store needs only its bucket, to which the credentials may not extend."""
        if not is_object_store(self.filesystem):
            self.filesystem.create_dir(self.path or "/", recursive=True)
            return
        bucket, is_missing = self.path.partition("/")[0], False
        with contextlib.suppress(OSError):
            is_missing = self.filesystem.get_file_info(bucket).type == fs.FileType.NotFound
        if is_missing and not isinstance(self.filesystem, fs.SubTreeFileSystem):
            self.filesystem.create_dir(bucket)

    def files(self, part: str = "") -> list[str]:
        """Return the paths of the files whose relative path contains `part`. Symbolic links are not followed."""
        if isinstance(self.filesystem, fs.LocalFileSystem):
            paths = [
                f"{folder}/{name}"
                for folder, _, names in os.walk(self.path, onerror=_raise_listing_error)
                for name in names
            ]
        else:
            infos = self.filesystem.get_file_info(fs.FileSelector(self.path, allow_not_found=True, recursive=True))
            paths = [info.path for info in infos if info.is_file]
        return [path for path in paths if part in path.removeprefix(self.path)]

    def remove(self, paths: Iterable[str], folders: Iterable[str] = ()) -> None:
        """Remove files and the subdirectories that this leaves empty. `folders` are also removed if they are empty."""
        emptied = {*folders}
        for path in paths:
            with contextlib.suppress(FileNotFoundError):  # another process is applying the same manifest
                self.filesystem.delete_file(path)
            emptied.add(path.rpartition("/")[0])
        for folder in sorted(emptied, key=len, reverse=True):
            with contextlib.suppress(FileNotFoundError):
                while len(folder) > len(self.path) and self.is_empty(folder):
                    self.filesystem.delete_dir(folder)
                    folder = folder.rpartition("/")[0]

    def is_empty(self, folder: str) -> bool:
        """Return whether a directory exists and is empty."""
        exists = self.filesystem.get_file_info(folder).type == fs.FileType.Directory
        return exists and not self.filesystem.get_file_info(fs.FileSelector(folder))

    def is_visible(self, path: str) -> bool:
        """Return whether a file is neither hidden nor in a hidden directory."""
        return "/." not in path.removeprefix(self.path)

    def destination(self, path: str) -> str:
        """Return where a staged file of any write will be moved. Other paths are returned unchanged."""
        return self.path + re.sub(rf"^/\{STAGING_PREFIX}[0-9a-f]{{32}}/", "/", path.removeprefix(self.path))

    def check_overwritten(self, own: set[str], moved: set[str], listed: Iterable[str]) -> None:
        """Check that no other overwrite has interfered with a finished one, and warn of missing or added files.

        A file that disappears after it was moved into place is no error, because another program may consume the files
        as they appear. Only an overwrite deletes staged files, and it always has files of its own.

        Args:
            own: The paths of its files.
            moved: Those that were still staged when it applied its manifest.
            listed: The files that it found just before its commit.

        Raises:
            OSError: Another overwrite has removed some of its files, or has mixed its own with them.
        """
        files = {*self.files()}
        missing, others = own - files, {*filter(self.is_visible, files - own)}
        deleted = missing - moved if files - own else set()
        mixed = others & {self.destination(path) for path in listed if not self.is_visible(path)}
        if deleted or mixed:
            problem = f"{min(deleted)} is missing" if deleted else f"{min(mixed)} is not its own"
            raise OSError(
                f"another write has changed {self.path} while this one replaced its files: {problem}. The directory "
                "may hold rows of both; overwrite it again, with one write at a time"
            )
        if missing:
            warn(
                "data.missing_output",
                f"{len(missing)} of the {len(own)} files that were written to {self.path} are missing, such as "
                f"{min(missing)}. Unless another program has consumed them, their rows are lost",
            )
        elif others:
            warn(
                "data.concurrent_write",
                f"another write has added files while {self.path} was overwritten, such as {min(others)}",
            )

    def commit(self, run: str, old: Iterable[str]) -> None:
        """Write the manifest that replaces the `old` files with the staged files of a write."""
        path = f"{self.path}/{STAGING_PREFIX}{run}.json"
        self._moves(path.removesuffix(".json"))  # raises for a bad destination while the write can still be rolled back
        with self.filesystem.open_output_stream(f"{path}.begun") as stream:
            stream.write(json.dumps([old_path.removeprefix(self.path) for old_path in old]).encode())
        self.filesystem.move(f"{path}.begun", path)

    def apply_manifest(self, manifest: str) -> set[str]:
        """Apply what remains of a manifest, and return the new paths of the files that were still staged.

        No file outside the directory is touched, whatever the manifest lists.
        """
        staging_dir = manifest.removesuffix(".json")
        try:
            with self.filesystem.open_input_stream(manifest) as stream:
                old = {f"{self.path}{relative_path}" for relative_path in json.loads(stream.read())}
        except FileNotFoundError:  # another process has applied it
            return set()
        moves = self._moves(staging_dir)
        self.remove(old.intersection(self.files()))
        for folder in {destination.rpartition("/")[0] for destination in moves.values()}:
            if not is_object_store(self.filesystem):
                self.filesystem.create_dir(folder, recursive=True)
        with ThreadPoolExecutor(MOVES_MAX) as pool:
            list(pool.map(self._move, moves, moves.values()))
        try:
            with contextlib.suppress(FileNotFoundError):
                self.filesystem.delete_dir(staging_dir)
        except OSError:
            if not is_object_store(self.filesystem):
                raise
            self.remove(
                [], {path.rpartition("/")[0] for path in moves}
            )  # a bulk deletion may need rights to the bucket
        self.remove([manifest])
        return {*moves.values()}

    def _moves(self, staging_dir: str) -> dict[str, str]:
        """Return {path of a staged file: its destination}.

        Raises:
            OSError: A destination is behind a symbolic link that leads out of the directory.
        """
        moves = {
            path: self.path + path.removeprefix(staging_dir)
            for path in self.files()
            if path.startswith(f"{staging_dir}/")
        }
        if isinstance(self.filesystem, fs.LocalFileSystem):
            for folder in {os.path.dirname(destination) for destination in moves.values()}:
                if not f"{os.path.realpath(folder)}/".startswith(f"{os.path.realpath(self.path)}/"):
                    raise OSError(
                        f"{folder} is behind a symbolic link out of {self.path}; refusing to move files there"
                    )
        return moves

    def _move(self, path: str, destination: str) -> None:
        try:
            self.filesystem.move(path, destination)
        except FileNotFoundError:
            if not self.filesystem.get_file_info(destination).is_file:  # if it exists, another process has moved it
                raise


def _raise_listing_error(error: OSError) -> None:
    """Raise the errors of `os.walk` after which an incomplete listing would lose or duplicate rows."""
    is_foreign = isinstance(error, PermissionError) and STAGING_PREFIX not in str(error.filename)  # such as lost+found
    if not (is_foreign or isinstance(error, FileNotFoundError | NotADirectoryError)):
        raise error


def recover_writes(filesystem: Any, paths: Iterable[str]) -> bool:
    """Apply the manifests that interrupted writes have left among these paths; return whether there was one."""
    manifests = [
        path
        for path in paths
        if STAGING_PREFIX in path and re.search(rf"/\{STAGING_PREFIX}[0-9a-f]{{32}}\.json$", path)
    ]
    for manifest in manifests:
        folder = manifest.rpartition("/")[0]
        warn("data.interrupted_write", f"{folder}: completing an interrupted write by moving its files into place")
        OutputDirectory(filesystem, folder).apply_manifest(manifest)
    return bool(manifests)
