"""Sends a program's directory as layers, so that a revision costs only the files that have changed.

A layer is an ordinary package. A revision lists its layers, oldest first, and each of its files comes from the newest
layer that has that name. The first revision of a directory is just a package.
"""

import os
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._options import archives
from zmesh._options.archives import File
from zmesh._options.environments import Package

LAYERS_MAX = 32  # beyond this, the files of the smaller half are sent again, in one layer
# Above either limit, revisions that no function uses are released. They are not released at once, because tasks pass
# their revision on to the tasks that they submit, which may outlive them.
KEPT_BYTES_MAX, KEPT_MAX = 64 << 20, 128
NEWEST_KEPT = 3


@dataclass(slots=True)
class _Layer:
    package: Package
    nbytes: int
    ref: Any  # keeps the archive in the store


class Revisions:
    """The revisions that one driver has sent. The caller serializes all calls.

    Args:
        store: Puts an archive into the object store, and returns its ref.
        in_use: Returns the digests of the revisions that functions still refer to.
    """

    def __init__(self, store: Callable[[bytes], Any], in_use: Callable[[], Collection[str]]) -> None:
        self._store, self._in_use = store, in_use
        self._layers: dict[str, _Layer] = {}  # by digest
        self.kept: dict[str, list[str]] = {}  # the layers of each revision, oldest revision first
        self._latest: dict[str, tuple[Package, dict[File, str]]] = {}  # by directory, with the layer of each file

    @property
    def nbytes(self) -> int:
        """The size of the stored archives."""
        return sum(layer.nbytes for layer in self._layers.copy().values())

    def pack(self, root: str, files: list[File]) -> Package:
        """Return the revision of a directory that has these files. In place of an ObjectID, it may have its layers."""
        previous, sources = self._latest.get(root, (None, {}))
        if previous is not None and sources.keys() == set(files):
            return previous
        sources = {file: sources[file] for file in files if file in sources}
        used = sorted(set(sources.values()), key=lambda digest: (self._layers[digest].nbytes, digest))
        used = used[len(used) // 2 :] if len(used) >= LAYERS_MAX else used
        changed = [file for file in files if sources.get(file) not in used]
        top, data = archives.pack(changed)
        if top not in self._layers:
            ref = self._store(data)
            self._layers[top] = _Layer(Package(top, ref.binary()), len(data), ref)
        order = [*(one for one in (self.kept[previous.digest] if previous else ()) if one in used and one != top), top]
        revision = self._layers[top].package
        if used:
            layers: Any = tuple(tuple(self._layers[digest].package) for digest in order)
            identity = "\0".join([*order, *(file.name for file in files)])
            revision = Package(archives.digest_of(os.fsencode(identity)), layers)
        self.kept.pop(revision.digest, None)
        self.kept[revision.digest] = order
        self._latest[root] = revision, sources | dict.fromkeys(changed, top)
        if self.nbytes > KEPT_BYTES_MAX or len(self.kept) > KEPT_MAX:
            self._release()
        return revision

    def _release(self) -> None:
        needed = {*self._in_use(), *(revision.digest for revision, _ in self._latest.values())}
        for digest in list(self.kept)[: -max(NEWEST_KEPT, len(self.kept) // 2)]:
            if digest not in needed:
                del self.kept[digest]
        self._layers = {digest: self._layers[digest] for order in self.kept.values() for digest in order}


def assemble(layers: Sequence[str], names: Iterable[str], target: str) -> None:
    """Create the directory of a revision from those of its unpacked layers, with hard links where possible."""
    os.mkdir(target, 0o700)
    missing = set(names)
    for layer in reversed(layers):
        for folder, _, bases in os.walk(layer):
            for source in (os.path.join(folder, base) for base in bases):
                if (name := source[len(layer) + 1 :]) in missing:
                    missing.remove(name)
                    os.makedirs(os.path.dirname(path := os.path.join(target, name)), 0o700, exist_ok=True)
                    try:
                        os.link(source, path)
                    except OSError:
                        shutil.copy2(source, path)
