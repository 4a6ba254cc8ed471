"""Describes whole directories and many small files at once, for the caches of hosts.

Nothing watches the disk. A host asks again when it needs to, and gets the difference from the listing that it has.
"""

import contextlib
import errno
import itertools
import os
import re
import struct
import sys
import time
from collections import OrderedDict
from typing import Any

import msgpack

from zmesh._runtime.share.export.files import Files
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.export.versions import is_exact
from zmesh._runtime.share.protocol import (
    ENTRIES_MAX,
    PACK_FILES_MAX,
    RECORD,
    SMALL_BYTES_MAX,
    Attributes,
    ExplainedError,
    Listed,
    error_of,
)
from zmesh._system import exports

ROOM_BYTES_MIN, ROOM_FILES_MIN = 1 << 30, 100_000  # far more than hosts can write before they ask again
_ENCODING = sys.getfilesystemencoding(), sys.getfilesystemencodeerrors()


class Surveys:
    """The listings and packs of one export."""

    def __init__(self, tree: Tree, files: Files) -> None:
        self._tree = tree
        self._files = files
        self._sent: OrderedDict[int, dict[bytes, bytes]] = OrderedDict()  # the latest listings, by token
        self._sent_entries = 0

    def look(self, path: bytes) -> tuple[int, Attributes | None, bool, bool, str]:
        """Return the time, the status of a path if it exists, and the fields of `Listed` that concern a creation."""
        now_ns, attributes = time.time_ns(), None
        parent, _ = self._tree.parent(path)
        try:
            attributes = self._files.look_up(path)
        except OSError as error:
            if error.errno != errno.ENOENT or isinstance(error, ExplainedError):
                raise
        is_writable = os.access(b".", os.W_OK, dir_fd=parent)
        directory = os.path.dirname(path)
        return now_ns, attributes, is_writable, _has_room(parent, directory), self._tree.special_paths(directory)

    def survey(self, directories: list[Any], room: int) -> tuple[int, list[Listed | int]]:
        """List directories, each given as (path, token of the host's listing), until there is no room for more entries.

        Returns:
            The time, and for each a listing, or else how many entries it has at least, or -1 after an error.
        """
        now_ns, room = time.time_ns(), min(room, ENTRIES_MAX)
        results: list[Listed | int] = []
        for place, token in directories:
            try:
                path = self._tree.confirm(*place) if type(place) is list else place
                result, count = self._list(path, token, room) if room > 0 else (0, 0)
            except OSError:
                result, count = -1, 0
            results.append(result)
            room -= count + 1
        return now_ns, results

    def _list(self, path: bytes, token: int, room: int) -> tuple[Listed | int, int]:
        tree = self._tree
        with tree.open_directory(path) as (fd, status):
            attributes = tree.identities.attributes(status)
            tree.identities.pin(attributes.inode, fd, b".")
            with os.scandir(fd) as found:
                names = [entry.name.encode(*_ENCODING) for entry in itertools.islice(found, room + 1)]
            if len(names) > room:
                return max(room + 1, min(2 * room, ENTRIES_MAX)), room
            special = tree.special_paths(path)
            entries, newest_ns = self._examine(fd, path, names, re.compile(special) if tree.has_rules(path) else None)
            is_writable, has_room = os.access(b".", os.W_OK, dir_fd=fd), _has_room(fd, path)
        new_token, changed, removed = self._compare(token, entries)
        newest_ns = max(newest_ns, attributes.changed_ns)
        return Listed(attributes, new_token, changed, removed, newest_ns, is_writable, has_room, special), len(names)

    def _examine(
        self, fd: int, path: bytes, names: list[bytes], special: re.Pattern[str] | None
    ) -> tuple[dict[bytes, bytes], int]:
        """Return the records of the names that are not hidden, and the time of the latest change."""
        entries, newest_ns, tree, user = {}, 0, self._tree, os.geteuid()
        mask_of, is_hidden, prefix = tree.identities.mask_of, tree.is_hidden, path + b"/"
        for name in names:
            try:
                status = os.lstat(name, dir_fd=fd)
            except FileNotFoundError:
                continue
            if is_hidden(prefix + name, status, special):
                continue
            mask, changed_ns = mask_of(status.st_dev), status.st_ctime_ns
            try:
                entries[name] = RECORD.pack(
                    status.st_ino ^ mask,
                    status.st_mode,
                    status.st_nlink,
                    status.st_size,
                    status.st_atime_ns,
                    status.st_mtime_ns,
                    changed_ns,
                    status.st_uid == user,
                )
            except struct.error:  # a time is out of range
                entries[name], changed_ns = RECORD.pack(*Attributes.of(status, mask)), 0
            if changed_ns > newest_ns:
                newest_ns = changed_ns
        return entries, newest_ns

    def _compare(self, token: int, entries: dict[bytes, bytes]) -> tuple[int, dict[bytes, bytes], list[bytes] | None]:
        """Return the token of a listing, its changed entries, and the removed names, or None if all are new."""
        new_token, old = hash(frozenset(entries.items())) or 1, self._sent.get(token)
        if new_token in self._sent:
            self._sent.move_to_end(new_token)
        else:
            self._sent[new_token] = entries
            self._sent_entries += len(entries) + 1
            while self._sent_entries > 2 * ENTRIES_MAX:
                self._sent_entries -= len(self._sent.popitem(last=False)[1]) + 1
        if new_token == token:
            return token, {}, []
        if old is None:
            return new_token, entries, None
        return new_token, dict(entries.items() - old.items()), [*old.keys() - entries.keys()]

    def pack(self, directory: bytes, names: list[bytes]) -> tuple[bytes, list[tuple[bytes, bool] | None]]:
        """Return the contents of small files as one block, and the stamp of each, and whether it shows all changes."""
        if len(names) > PACK_FILES_MAX or any(type(name) is not bytes or b"/" in name for name in names):
            raise error_of(errno.EINVAL)
        contents: list[bytes | None] = [None] * len(names)
        stamps: list[tuple[bytes, bool] | None] = [None] * len(names)
        for index, name in enumerate(names):
            with contextlib.suppress(OSError):  # the host opens it in the ordinary way, and gets the error then
                contents[index], stamps[index] = self._read(directory + b"/" + name)
        return msgpack.packb(contents), stamps

    def _read(self, path: bytes) -> tuple[bytes, tuple[bytes, bool]]:
        now_ns = time.time_ns()
        file = self._files.open_unlocked(path)
        try:
            attributes = file.attributes()
            if attributes.size > SMALL_BYTES_MAX:
                raise error_of(errno.EFBIG)
            is_tracked = is_exact(file.fd, path, attributes, now_ns)
            data = os.pread(file.fd, attributes.size + 1, 0)
            if len(data) != attributes.size:
                raise error_of(errno.ESTALE)
            return data, (attributes.stamp, is_tracked)
        finally:
            self._files.close(file)


def _has_room(directory: int, path: bytes) -> bool:
    with contextlib.suppress(OSError):
        if exports.may_have_quota(directory, path):
            return False
        space = os.fstatvfs(directory)
        has_inodes = space.f_favail >= ROOM_FILES_MIN or not space.f_files
        return has_inodes and space.f_bavail * space.f_frsize >= ROOM_BYTES_MIN
    return False
