"""Operations on an fsspec filesystem that take paths literally and report every error.

fsspec's own `rm`, `mv` and `copy` expand `*`, `?` and `[`, and its `exists`, `isdir` and `find` report a failed request
as a missing file. Neither may be used on user data.
"""

import contextlib
import datetime
import re
from typing import Any

OBJECT_STORES = ("s3", "s3a", "gs", "gcs", "abfs", "az")
_RENAMING = ("file", "local", "sftp")


def _protocol(filesystem: Any) -> str:
    return str(filesystem.protocol if isinstance(filesystem.protocol, str) else filesystem.protocol[0])


def _is_flat(filesystem: Any) -> bool:
    """Return whether this is a native client of an object store, which has keys but no directories."""
    return bool(filesystem.async_impl) and _protocol(filesystem) in OBJECT_STORES


def is_object_store(filesystem: Any) -> bool:
    """Return whether an fsspec or Arrow filesystem needs no directories, and shows a file only once it is closed."""
    while hasattr(filesystem, "base_fs"):
        filesystem = filesystem.base_fs
    filesystem = getattr(getattr(filesystem, "handler", None), "fs", filesystem)
    if hasattr(filesystem, "type_name"):
        return filesystem.type_name in ("s3", "gcs")
    return _is_flat(filesystem) and _protocol(filesystem) not in ("abfs", "az")


def _is_pattern(path: str) -> bool:
    return re.search(r"[*?\[]", path) is not None


def can_rename(filesystem: Any) -> bool:
    """Return whether a filesystem renames atomically. Writes to it are not atomic."""
    return _protocol(filesystem) in _RENAMING


def rename(filesystem: Any, source: str, target: str) -> None:
    """Rename a file or directory on a filesystem for which `can_rename` is true."""
    getattr(filesystem, "mv_file", filesystem.mv)(source, target)  # the local `mv` of fsspec 2024.2 expands patterns


def forget_listings(filesystem: Any) -> None:
    """Clear the listing caches of a filesystem and of those that it wraps, to see the writes of other processes."""
    while filesystem is not None:
        if hasattr(filesystem, "invalidate_cache"):
            filesystem.invalidate_cache()
        filesystem = getattr(filesystem, "fs", None) or getattr(filesystem, "handler", None)


def details(filesystem: Any, path: str) -> dict[str, Any] | None:
    """Return the details of a file or directory, or None if it does not exist."""
    try:
        return dict(filesystem.info(path))
    except FileNotFoundError, NotADirectoryError:
        return None


def modification_time(entry: dict[str, Any]) -> float | None:
    """Return the Unix timestamp in the details of a file, if they have one. Each backend uses a different key."""
    for name in ("LastModified", "mtime", "last_modified", "updated", "created"):
        modified: Any = entry.get(name)
        with contextlib.suppress(TypeError, ValueError):  # it is missing, or has an unknown format
            if isinstance(modified, str) and "T" in modified:
                modified = datetime.datetime.fromisoformat(modified)
            return float(modified.timestamp() if hasattr(modified, "timestamp") else modified)
    return None


def list_tree(filesystem: Any, path: str, *, recursive: bool = True) -> dict[str, dict[str, Any]]:
    """Return {path: details} for the files and directories below a directory. A missing one has none."""
    is_one_request = recursive and _is_flat(filesystem)
    try:
        listed = filesystem.find(path, withdirs=True, detail=True) if is_one_request else {}
        listed = listed or {entry["name"]: entry for entry in filesystem.ls(path, detail=True)}
    except FileNotFoundError, NotADirectoryError:
        return {}
    entries = {}
    for name, entry in listed.items():
        if name.strip("/") == path.strip("/"):
            continue
        is_directory = entry["type"] == "directory" or name.endswith("/")  # an empty object may mark a directory
        entries[name.rstrip("/")] = entry | {"type": "directory"} if is_directory else entry
        if is_directory and recursive and not is_one_request and not entry.get("islink"):
            entries |= list_tree(filesystem, name.rstrip("/"))
    return entries


def remove_file(filesystem: Any, path: str) -> None:
    """Remove one file."""
    try:
        filesystem.rm_file(path)
    except NotImplementedError:
        if _is_pattern(path):
            raise OSError(f"{type(filesystem).__name__} cannot remove {path}, which it takes for a pattern") from None
        filesystem.rm(path)


def remove_tree(filesystem: Any, path: str) -> None:
    """Remove a file, or a directory with its contents, if it exists."""
    top = details(filesystem, path)
    if top is None:
        return
    if top["type"] == "directory" and _protocol(filesystem) in ("file", "local") and not top.get("islink"):
        filesystem.rm(path, recursive=True)  # literal here, and unlike Arrow's listings it follows no links
        return
    entries = list_tree(filesystem, path) if top["type"] == "directory" and not top.get("islink") else {}
    for name, entry in sorted((entries | {path: top}).items(), reverse=True):
        with contextlib.suppress(FileNotFoundError):  # another process was faster
            if entry["type"] != "directory" or entry.get("islink"):
                remove_file(filesystem, name)
            elif not _is_flat(filesystem):
                filesystem.rmdir(name)
            elif "/" in name.strip("/") and details(filesystem, name):  # its marker; never the bucket
                filesystem.rm_file(f"{name}/")


def move_file(filesystem: Any, source: str, target: str) -> None:
    """Move one file, replacing the target."""
    from fsspec import AbstractFileSystem

    has_own_move = type(filesystem).mv is not AbstractFileSystem.mv  # that of a wrapper may still expand patterns
    if can_rename(filesystem):
        rename(filesystem, source, target)
        return
    if has_own_move and not _is_pattern(source + target):
        filesystem.mv(source, target)
        return
    try:
        filesystem.cp_file(source, target)
    except NotImplementedError:  # then `mv` is not built on `copy`, which expands the patterns
        filesystem.mv(source, target)
    else:
        remove_file(filesystem, source)
