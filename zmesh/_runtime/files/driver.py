"""Packs what other hosts get of a driver's files: its modules, and on request a snapshot."""

import os
from collections import deque
from collections.abc import Callable, Sequence
from time import time_ns
from types import ModuleType
from typing import TYPE_CHECKING, Any

from zmesh._options import archives
from zmesh._options.archives import File
from zmesh._options.environments import Package
from zmesh._runtime.files import modules
from zmesh._runtime.share.settings import Share

if TYPE_CHECKING:
    from zmesh._runtime.files.snapshots import Snapshotter, Use

SETTLED_NS = 50_000_000  # a second change sooner than this may leave the ctime as it is
SNAPSHOTS_KEPT = 4  # hosts fetch a snapshot as soon as it is made


class DriverFiles:
    """The archives of one driver. The caller serializes the calls of `code` and `snapshot`.

    Args:
        pack: Returns the package of some files, given a key under which it may be cached.
        store: Puts an archive into the object store, and returns its ref.
    """

    def __init__(
        self, share: Share | None, pack: Callable[[Any, list[File]], Package], store: Callable[[bytes], Any]
    ) -> None:
        self._share, self._pack, self._store = share, pack, store
        self._inputs: list[str] = []
        self._code: tuple[Any, list[Any]] = None, []  # the state of its inputs, and the last result of `code`
        self._snapshots: deque[tuple[Any, Package, Any]] = deque(maxlen=SNAPSHOTS_KEPT)  # (selection, package, ref)

    def code(self, user_modules: Sequence[ModuleType], excludes: Sequence[str]) -> list[Any]:
        """Return [digest, ObjectID, index] of the program's modules as they are now."""
        paths, imported = modules.own_import_path(), modules.imported_files(user_modules)
        state, code = self._code
        if state != (paths, imported, [*map(_changed_ns, self._inputs)]):
            began_ns, selection = time_ns(), modules.Selection(self._share, paths, imported, excludes)
            code = [*self._pack("code", selection.files), selection.index.encode()]
            self._inputs = selection.inputs
            changed_ns = [*map(_changed_ns, self._inputs)]
            is_settled = max(changed_ns, default=0) < began_ns - SETTLED_NS
            self._code = (paths, imported, changed_ns) if is_settled else None, code
        return code

    def snapshot(self, cwd: str, roots: Sequence[str] | None) -> Package:
        """Return a snapshot of some shared directories, or of all, for tasks that run in `cwd`."""
        from zmesh._runtime.files import snapshots

        all_roots = [*self._share.roots] if self._share else []
        selection = self._snapshotter().select(cwd, [root for root in all_roots if roots is None or root in roots])
        for known, package, _ in self._snapshots:
            if known == selection:
                return package
        ref = self._store(data := snapshots.pack(*selection))
        package = Package(archives.digest_of(data), ref.binary())
        self._snapshots.append((selection, package, ref))
        return package

    def compare(self, uses: "list[Use]") -> list[str]:
        """Return those paths that have changed since the snapshot in which tasks have used them."""
        return self._snapshotter().differing(uses)

    def _snapshotter(self) -> "Snapshotter":
        from zmesh._runtime.files.snapshots import Snapshotter

        return Snapshotter(self._share or Share({}, {}, ()))


def _changed_ns(path: str) -> int:
    try:
        return os.stat(path).st_ctime_ns
    except OSError:
        return 0
