"""Derives the cache key of a call from the digests of its function and arguments.

Stored results are found only as long as their keys stay the same. An instance is hashed by its pickled state, so a
class of zmesh lists in `__zmesh_unhashed__` the attributes that do not affect results, such as the host that created
it. An attribute that a public class gains must be absent from an instance while it has its default.

A class whose pickle may change, such as `Dataset`, defines `__zmesh_key__()` instead. It returns a stable description
to hash in place of an instance. If that depends on files, the class also defines `__zmesh_sources__()`. It returns the
paths of the local files, so that the digest is reused only until one changes, and whether there are remote ones, in
which case the digest is never reused.
"""

import os
from collections.abc import Mapping
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._base.stamps import INODE_MASK

FileStamps = Mapping[str, tuple[int, ...] | None]  # {path: the result of `file_stamp`}
ALWAYS_CHANGED: FileStamps = {"": None}  # stands for remote files, which only a new digest can check


class Digest(str):
    """A digest that may depend on local files, or on the program's modules.

    Attributes:
        files: The stamps of the files at that time.
        imported: {digest: function or class} for those in the value that use modules, which a worker imports itself.
    """

    files: FileStamps
    imported: Mapping[str, Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def file_stamp(path: str) -> tuple[int, ...]:
    """Return a value that changes with a local file."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino & INODE_MASK, status.st_size, status.st_ctime_ns


def files_of(digest: str) -> FileStamps:
    """Return the stamps of the local files that a digest depends on."""
    return digest.files if isinstance(digest, Digest) else {}


def imported_by(digest: str | None) -> Mapping[str, Any]:
    """Return the `imported` of a digest."""
    return digest.imported if isinstance(digest, Digest) else {}


def have_changed(files: FileStamps) -> bool:
    """Return whether any of these files has been modified, replaced or removed."""
    return any(file_stamp(path) != stamp for path, stamp in files.items())


def key_of(digests: Mapping[str, str]) -> str:
    """Return the key of a call, which is a relative path, from {name: digest}."""
    text = "\n".join(sorted(f"{name} {digest}" for name, digest in digests.items()))
    name = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{name[:2]}/{name[2:]}"
