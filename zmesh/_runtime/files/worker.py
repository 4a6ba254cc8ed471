"""A worker's side: unpacks packages, and gives tasks the program's modules, and a snapshot if they need one."""

import functools
import os
from collections.abc import Callable, Mapping
from typing import Any

from zmesh import _system
from zmesh._base import stamps
from zmesh._options import archives
from zmesh._runtime.files import missing, snapshots
from zmesh._runtime.files.cache import Cache, cache_root, copy_tree, unzip
from zmesh._runtime.files.changes import WORK
from zmesh._runtime.program.files import ProgramFiles
from zmesh._runtime.share.fence import Fence
from zmesh._runtime.share.settings import Share, is_below
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import RuntimeEnvError

SNAPSHOTS = "snapshots"  # the subdirectory of the cache
SNAPSHOTS_BYTES_MAX = 256 << 20
_OF_DETACHED = (
    "Serve and detached actors outlive the program, so they get a read-only snapshot of its files. Give them a "
    "working_dir, which is writable, or use a directory or storage of the host"
)
_OF_HOST = (
    "This host has only a read-only snapshot of the program's files, because {problem}. Give it /dev/fuse, or read by "
    'relative paths and return the results. For scratch files, which stay there, use runtime_env={{"working_dir": "."}}'
)
_OF_DIRECTORY = "The program's working directory, {cwd}, is not shared. Start the program in a directory of its own"


class WorkerFiles:
    """The archives that one worker uses. Main thread only, except for `problem`.

    Args:
        fetch: Returns the bytes of the package with an ObjectID. It may block.
        ask_driver: Returns the answer to a FilesRequest. It blocks.
    """

    def __init__(
        self, program: ProgramFiles, fetch: Callable[[bytes], bytes], ask_driver: Callable[[str, Any], Any]
    ) -> None:
        self._program, self._fetch, self._ask_driver = program, fetch, ask_driver
        self.cache = Cache(cache_root())
        self._snapshots_root = os.path.join(cache_root(), SNAPSHOTS)
        self._snapshots = Cache(self._snapshots_root, SNAPSHOTS_BYTES_MAX)
        self._layouts: dict[str, snapshots.Layout] = {}  # of the snapshots in use, by their directories
        self._limit = ""  # why there is a snapshot, and the remedies
        self._open: list[str] = []  # the files in them that tasks have left open, and may read again unseen
        self._reported: dict[str, str] = {}  # the prefixes of paths that the driver knows; see values/host_paths.py
        self._job_id = b""
        self._share: Share | None = None  # for a detached actor, that of the program which has created it
        self.is_detached = False  # whether the job is that of detached actors, which outlive their driver

    @property
    def has_snapshot(self) -> bool:
        """Whether `problem` has anything to check."""
        return bool(self._layouts)

    def join(self, config: Mapping[str, Any], job_id: bytes) -> None:
        """Begin to work for a job."""
        self._job_id, self._reported = job_id, {}
        self._share = Share(*config["share"]) if config.get("share") else None
        self.is_detached = config.get("driver", job_id) != job_id

    def enter(self, options: Mapping[str, Any]) -> None:
        """Prepare what a function with these options needs on another host than its program's. Blocks."""
        if self._share is not None and shared.view.limit and not self._layouts:
            shared.guard(self._share, shared.view.lacking, shared.view.limit)
        if "code" not in options:
            return
        if self._share is not None:
            self._enter_snapshot(self._share, options)
        if not self.is_detached and (prefixes := shared.prefixes()) and prefixes != self._reported:
            self._ask_driver("prefixes", prefixes)
            self._reported = prefixes
        digest, oid, index = options["code"]
        self._program.use_code(self.unpacked(digest, oid), index)

    def renew_code(self) -> None:
        """Import the program's modules as they are now. An actor has the archive with which it was created. Blocks."""
        if self._program.code is not None and not self.is_detached:
            digest, oid, index = self._ask_driver("code", None)
            self._program.code.use(self.unpacked(digest, bytes.fromhex(oid)), bytes.fromhex(index))

    def _enter_snapshot(self, share: Share, options: Mapping[str, Any]) -> None:
        cwd, has_working_dir = self._program.cwd, "working_dir" in options.get("env", ())
        roots = self._unmounted_roots(share)
        lacks_cwd = share.fence and not (has_working_dir or share.contains(cwd)) and self._lacks(share, roots)
        if not (roots or lacks_cwd):
            return
        shared.guard(share, roots or shared.view.lacking, self._limit, self._snapshots_root)
        if self.is_detached:
            if "snapshot" not in options:
                return
            digest, oid = options["snapshot"]
        else:
            digest, hexadecimal = self._ask_driver("snapshot", [cwd, roots])
            oid = bytes.fromhex(hexadecimal)
        unpack = functools.partial(snapshots.unpack, is_guarded=shared.is_guarded)
        name = f"files-{digest}" if shared.is_guarded else f"files-{digest}-unguarded"
        missing.snapshot_limit = self._limit
        with shared.unguarded():
            top = self._snapshots.get(name, lambda path: unpack(self._get(digest, oid), path))
            self._layouts[top] = snapshots.read_layout(top)
        aliases = {alias: real for alias, real in share.aliases.items() if any(is_below(real, one) for one in roots)}
        if roots:
            shared.use_snapshot({path: top + aliases.get(path, path) for path in (*roots, *aliases)})
        shared.substitutes = {cwd: top + cwd} if lacks_cwd else {}

    def _unmounted_roots(self, share: Share) -> list[str]:
        """Return the shared directories for which this worker needs a snapshot, and note the reason."""
        roots = []
        if self.is_detached:
            roots, self._limit = [root for root in share.roots if not _has_directory(share, root)], _OF_DETACHED
            missing.limit = _OF_DETACHED if roots else ""
            shared.use_own(share._replace(roots={root: share.roots[root] for root in share.roots.keys() - roots}))
        elif shared.view.problem:
            roots, self._limit = [*(shared.view.lacking or share.roots)], _OF_HOST.format(problem=shared.view.problem)
        else:
            self._limit = _OF_DIRECTORY.format(cwd=self._program.cwd)
        return roots

    def _lacks(self, share: Share, lacking_roots: list[str]) -> bool:
        """Return whether tasks would use this host's own directory in place of the unshared working directory."""
        from zmesh._system import mounts

        cwd = self._program.cwd
        if shared.refuses_in_mount(cwd) or any(is_below(cwd, top) for top in Fence(*share.fence).per_host):
            return False
        if share.roots and not (lacking_roots or shared.view.status_file):
            return False  # the host has the program's files
        with shared.unguarded():
            return not (stamps.read(cwd)[1] == self._program.cwd_inode and mounts.is_on_network(cwd))

    def problem(self) -> str:
        """Return why the files that tasks have used since the last call were not those of the program, or ""."""
        if not (used := dict.fromkeys(self._open, False) | shared.take_used()):
            return ""
        uses: list[snapshots.Use] = []
        with shared.unguarded():
            if not self.is_detached:
                self._open = self._open_files()
            for path, was_opened in used.items():
                real = os.path.realpath(path)
                top = next((top for top in self._layouts if is_below(real, os.path.realpath(top))), None)
                if top is None or not (original := real.removeprefix(os.path.realpath(top))):
                    continue
                if "__pycache__" in original.split(os.sep):
                    continue
                if reason := self._layouts[top].why_omitted(original):
                    return f"{original} is not in the snapshot, because {reason}. {self._limit}"
                state = snapshots.state_of(top, self._layouts[top], original, is_listed=was_opened)
                uses.append((path.removeprefix(top) if is_below(path, top) else original, original, state))
        if uses and not self.is_detached:
            for path in self._ask_driver("compare", uses):
                if self._share is not None and self._share.contains(path):
                    reason = "has changed since the snapshot was taken"
                else:
                    reason = "is outside the shared directories"
                return f"{path} {reason}. {self._limit}"
        return ""

    def _open_files(self) -> list[str]:
        tops = tuple(f"{os.path.realpath(top)}/" for top in self._layouts)
        return [path for path in _system.open_descriptors().values() if path.startswith(tops)]

    def shared_working_dir(self, path: str) -> str:
        """Return where tasks run if their `working_dir` is in a shared directory."""
        if not is_below(here := shared.locate(path), self._snapshots_root):
            return here
        digest, oid = self._ask_driver("working_dir", path)
        return self.working_copy(self.unpacked(digest, bytes.fromhex(oid)), {})

    def working_copy(self, package: str, links: dict[str, str]) -> str:
        """Return this job's own copy of an unpacked package, so that jobs do not see each other's files."""
        name = f"{WORK}{os.path.basename(package).removeprefix('files-')}-{self._job_id.hex()}"

        def build(path: str) -> None:
            copy_tree(package, path)
            for link, target in links.items():
                os.makedirs(os.path.dirname(f"{path}/{link}"), exist_ok=True)
                os.symlink(target, f"{path}/{link}")

        return self.cache.get(name, build)

    def launcher_copy(self, digest: str, oid: bytes) -> str:
        """Return the copy of `working_dir` in which the `py_executable` command starts.

        All jobs use the same copy, so they share any packages that the command installs in that directory.
        """
        package = self.unpacked(digest, oid)
        return self.cache.get(f"{WORK}{digest}-launcher", lambda path: copy_tree(package, path))

    def unpacked(self, digest: str, oid: bytes) -> str:
        """Return the directory of a package in the cache, after fetching it if need be."""
        return self.cache.get(f"files-{digest}", lambda path: unzip(self._get(digest, oid), path))

    def _get(self, digest: str, oid: bytes) -> bytes:
        data = self._fetch(oid)
        if archives.digest_of(data) != digest:
            raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
        return data


def _has_directory(share: Share, root: str) -> bool:
    """Return whether this host has the very directory. See `Mounter._is_same`, which can also ask the program."""
    from zmesh._system import mounts

    inode, changed_ns, is_renewed = share.roots[root]
    with shared.unguarded():
        return stamps.is_shared((root, inode, changed_ns)) and bool(is_renewed or mounts.is_on_network(root))
