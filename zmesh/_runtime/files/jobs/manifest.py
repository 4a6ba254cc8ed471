"""The list of a job's files. It names their contents by the digests of chunks, and is stored as a chunk itself."""

import json
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from zmesh._base.digest import blake2b
from zmesh._runtime.files.changes import DIGEST_BYTES

CHUNK_BYTES = 4 << 20

Chunk = tuple[str, int]  # (digest, size)


class Entry(NamedTuple):
    """A file, link or directory.

    Attributes:
        path: Its absolute path on the submitting machine.
        digest: See `changes.digest_of`.
        target: Where a link leads on hosts.
    """

    path: str
    mode: int
    mtime_ns: int = 0
    digest: str = ""
    chunks: Sequence[Chunk] = ()
    target: str = ""


Manifest = dict[str, list[Entry]]  # by the path of the directory that they were sent with


def chunk_of(data: bytes) -> Chunk:
    """Return the name of some bytes."""
    return blake2b(data, digest_size=DIGEST_BYTES).hexdigest(), len(data)


def chunks_in(manifest: Manifest) -> list[Chunk]:
    """Return the distinct chunks of all files."""
    return list(dict.fromkeys(chunk for entries in manifest.values() for entry in entries for chunk in entry.chunks))


def encode(manifest: Manifest) -> bytes:
    """Return a manifest as hosts store it."""
    return zlib.compress(json.dumps(manifest).encode(), 1)


def decode(data: bytes) -> Manifest:
    """Undo `encode`."""
    manifest: Manifest = {}
    for top, rows in json.loads(zlib.decompress(data)).items():
        entries = [Entry(*row) for row in rows]
        manifest[top] = [entry._replace(chunks=[(name, size) for name, size in entry.chunks]) for entry in entries]
    return manifest
