"""Derives the cache keys of a call from the digests of its function and arguments.

A result is written under the current key, and found under the key of any release. A value therefore has one digest for
each `Scheme`. For most values they are all the same, and a call has a single key.

A class of zmesh lists in `__zmesh_added__` the attributes that it has gained since its release. Only the current scheme
hashes them. New instances that differ in such an attribute must all have it, or one could find the results of another.
Attributes that do not affect results, such as the host that created an instance, are listed in `__zmesh_unhashed__`.

A class whose pickle may change between releases, such as `Dataset`, defines `__zmesh_key__(release, cache)` instead. It
returns what to hash in place of an instance: a stable description if `release` is None, and otherwise what that release
has hashed. `cache` is a dict that lasts for one pass over a value. If the instance depends on files, whose contents the
keys of earlier releases did not cover, it raises `cache["modified_s"]` to the time of their last modification. It
stores the paths of local ones in `cache["paths"]`, so that the digest is reused only until one changes. If it sets
`cache["has_remote_files"]`, the digest is never reused.
"""

import enum
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from zmesh._base.digest import blake2b

_SEPARATOR = "\0"  # in no digest, and in no repr
_STAMP = "\1"  # likewise; it precedes a modification time


class Scheme(enum.IntEnum):
    """A way to hash values. Programs send digests to workers in this order, so only append to it."""

    CURRENT = 0
    SEEDED = 1  # includes the state of global random generators, so a program that sets a seed finds format 1 results
    FORMAT_1 = 2  # as SEEDED, with the classes and functions of zmesh as they were in the release that wrote format 1
    FORMAT_2 = 3  # as CURRENT, except that all sentinels are alike, as they are in the two schemes above
    RELEASE_0_3 = 4  # as CURRENT, except for the classes with `__zmesh_key__`


# The scheme whose digest each other one repeats, unless the value contains something that they treat differently.
BASES = {
    Scheme.SEEDED: Scheme.CURRENT,
    Scheme.FORMAT_1: Scheme.SEEDED,
    Scheme.FORMAT_2: Scheme.CURRENT,
    Scheme.RELEASE_0_3: Scheme.CURRENT,
}
RELEASES = {Scheme.SEEDED: "0.1.0", Scheme.FORMAT_1: "0.1.0", Scheme.FORMAT_2: "0.2.0", Scheme.RELEASE_0_3: "0.3.0"}


FileStamps = Mapping[str, tuple[int, ...] | None]  # {path: the result of `file_stamp`}
ALWAYS_CHANGED: FileStamps = {"": None}  # stands for remote files, which only a new digest can check


class Digest(str):
    """A digest that may depend on local files.

    Attributes:
        files: Their stamps at that time.
    """

    files: FileStamps

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def file_stamp(path: str) -> tuple[int, ...]:
    """Return a value that changes with a local file."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns


def files_of(digest: str) -> FileStamps:
    """Return the stamps of the local files that a digest depends on."""
    return digest.files if isinstance(digest, Digest) else {}


def have_changed(files: FileStamps) -> bool:
    """Return whether any of these files has been modified, replaced or removed."""
    return any(file_stamp(path) != stamp for path, stamp in files.items())


class Deferred(Digest):
    """The current digest of a value whose other digests are costly, and needed only if the current key has no result.

    Attributes:
        complete: Returns the digests of all schemes, joined.
    """

    complete: Callable[[], str]


def completed(digests: dict[str, str]) -> dict[str, str]:
    """Return {name: digest} with all schemes of those that are deferred."""
    return {name: text.complete() if isinstance(text, Deferred) else text for name, text in digests.items()}


def stamped(digest: str, modified_s: float) -> str:
    """Add to the digest of an earlier scheme the Unix timestamp up to which its results are outdated, if any."""
    return f"{digest}{_STAMP}{modified_s!r}" if modified_s else digest


def latest_stamp(texts: Iterable[str]) -> float:
    """Return the latest time that `stamped` has added to these joined digests, or 0."""
    return max((float(part.partition(_SEPARATOR)[0]) for text in texts for part in text.split(_STAMP)[1:]), default=0)


def join_digests(digests: Sequence[str]) -> str:
    """Combine a value's digest in each scheme into one string.

    Repetitions at the end are omitted, so that workers of releases with fewer schemes can read it.
    """
    while len(digests) > 1 and digests[-1] == digests[BASES[Scheme(len(digests) - 1)]]:
        digests = digests[:-1]
    return _SEPARATOR.join(digests)


def split_digests(text: str) -> list[str]:
    """Return a value's digest in each scheme."""
    digests = [part.partition(_STAMP)[0] for part in text.split(_SEPARATOR)]
    for scheme in list(Scheme)[len(digests) :]:
        digests.append(digests[BASES[scheme]])
    return digests


def keys_of(digests: dict[str, str]) -> list[str]:
    """Return a call's key in each scheme, from {name: digest}."""
    if not any(_SEPARATOR in text for text in digests.values()):
        return [_key(digests)] * len(Scheme)
    return [_key({name: split_digests(text)[scheme] for name, text in digests.items()}) for scheme in Scheme]


def _key(digests: dict[str, str]) -> str:
    text = "\n".join(sorted(f"{name} {digest}" for name, digest in digests.items()))
    name = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{name[:2]}/{name[2:]}"
