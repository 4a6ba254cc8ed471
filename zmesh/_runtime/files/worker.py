"""A worker's side: enters the host's copy of the program's directory, and watches what tasks do there."""

import glob
import importlib
import os
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._base.files import aws
from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._options import archives
from zmesh._runtime.files import copies, missing
from zmesh._runtime.files import layout as layouts
from zmesh._runtime.files.cache import PART, Cache, cache_root, copy_tree, unzip
from zmesh._runtime.files.copies import WORK
from zmesh._runtime.files.sending import outdated_files, selection
from zmesh._runtime.files.watching.copy_watcher import CopyWatcher
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.program.files import ProgramFiles, is_below
from zmesh._runtime.share.worker import shared
from zmesh._wire.messages import CopyEvent, CopyReport
from zmesh.exceptions import RuntimeEnvError

if TYPE_CHECKING:
    from zmesh._runtime.files.watching.task_accesses import TaskAccesses

# These are also sent for detached actors.
_FOR_ANY_DRIVER = (
    CopyEvent.CONTENTS,
    CopyEvent.WRITTEN_ELSEWHERE,
    CopyEvent.SUFFIXES_READ,
    CopyEvent.LISTED,
)


def preload() -> None:
    """In a fork server, import what each worker of another host's program needs."""
    from zmesh._runtime.files.watching import task_accesses  # noqa: F401


def announce(directory: str) -> None:
    """Keep this worker from warning of files that are written below a directory."""
    from zmesh._runtime.files.watching import task_accesses

    task_accesses.announced.add(directory)


class WorkerFiles:
    """The packages and copies that one worker uses. Main thread only.

    Args:
        fetch: Returns the bytes of the package with an ObjectID. It may block.
        report: Sends a message to the driver. Called from any thread.

    Attributes:
        accesses: Set only on another host than the program's.
    """

    def __init__(
        self, program: ProgramFiles, fetch: Callable[[bytes], bytes], report: Callable[[CopyReport], None]
    ) -> None:
        self._program, self._fetch, self._send_report = program, fetch, report
        self.cache = Cache(cache_root())
        self._projects = Cache(os.path.join(cache_root(), copies.PROJECTS))
        self._watcher = CopyWatcher(self._report)
        self.accesses: TaskAccesses | None = None
        self._job_id = b""
        self._entered_program: tuple[Any, ...] = ()  # identifies the last package of the driver's directory
        self._serves_driver = False  # whether the job has a driver that fetches the files of its tasks
        self.is_detached = False  # whether the job is that of detached actors, which have outlived their driver

    def join(self, config: dict[str, Any], job_id: bytes) -> None:
        """Begin to work for a job, whose settings `program` has taken over."""
        self._job_id = job_id
        self._serves_driver = config.get("driver") == job_id
        self.is_detached = "driver" in config and not self._serves_driver
        missing.place = missing.Place() if self._program.elsewhere else None
        if self._program.elsewhere and config.get("driver") and self.accesses is None:
            self._watch_accesses(config)

    def enter_working_dir(self, path: str, drivers_cwd: str | bytes) -> None:
        """Record that tasks run in the `working_dir` of a runtime environment."""
        if self._program.elsewhere:
            missing.place = missing.Place(os.fsdecode(drivers_cwd), path)
        if (self._serves_driver or self.is_detached) and os.path.basename(path).startswith(WORK):
            self._watcher.watch(path)

    def finish(self) -> bool:
        """Make the last checks, after all files have been closed. Return whether a report was sent."""
        if self.accesses is not None:
            self.accesses.check()
        return self._watcher.finish()

    def _watch_accesses(self, config: dict[str, Any]) -> None:
        from zmesh._runtime.files.watching import (
            callers,
            task_accesses,  # not needed on one host
        )

        aws.request_marker = self._request_marker
        callers.own_modules.update(config.get("own_modules", ()))
        accesses = self.accesses = task_accesses.TaskAccesses(self._watcher)
        if shared.share is None or shared.view.moved:
            accesses.install()

    def _request_marker(self, location: str) -> None:
        self._send_report(CopyReport(CopyEvent.MARKER_WANTED, os.uname().nodename, os.fsencode(location), b""))

    def _report(self, report: CopyReport) -> None:
        if self._serves_driver:
            self._send_report(report)
        elif self.is_detached and report.event == CopyEvent.WRITTEN:
            from zmesh._runtime.files.watching.host_differences import warn_written_by_detached

            warn_written_by_detached(report.host, os.fsdecode(os.path.join(report.path, report.detail)))
            self._send_report(CopyReport(CopyEvent.WRITTEN_BY_DETACHED, report.host, report.path, report.detail))
        elif self.is_detached and report.event in _FOR_ANY_DRIVER:
            self._send_report(report)

    def enter_program(
        self, package: Sequence[Any], fingerprint: Sequence[Any] | None, encoded_layout: bytes, cwd: str
    ) -> None:
        """Fetch the driver's directory if it is missing on this host or its files differ. Blocks until done.

        Args:
            package: (digest, ObjectID, original path) of the zipped directory. If files are edited, the driver sends a
                new archive.
            fingerprint: The fields of a Fingerprint, which is used to detect outdated files. None if the package is
                empty.
            encoded_layout: See layout.py.
            cwd: The driver's working directory.
        """
        digest, oid, root = package
        if self._entered_program == (digest, root, encoded_layout, cwd):
            return
        if self.accesses is not None:
            self.accesses.install()  # the program's directory is not among the shared ones
        layout = layouts.decode(encoded_layout) if self._program.elsewhere else layouts.Layout()
        if shared.contains(shared.locate(root)):
            pass
        elif self._program.lacks(root):
            try:
                self._use_copy(digest, self._revision(digest, oid, encoded_layout), root, encoded_layout, link=False)
            except RuntimeEnvError as error:  # the task may not need these files
                warn(
                    "files.no_copy",
                    f"continuing without the files next to the script: {error}",
                    key=socket.gethostname(),
                )
        elif self._program.elsewhere and (self._program.uses_copy or not layout.is_unchanged(root)):
            summary = None if fingerprint is None else outdated_files.Fingerprint(*fingerprint)
            self._replace_outdated(package, summary, encoded_layout)
        if missing.place is not None and not missing.place.copy:
            missing.place = missing.Place(root)
        if self._program.needs_substitute(cwd):
            self._use_substitute(cwd)
        if self._serves_driver and self._program.elsewhere:
            self._watch_own_directories(root, cwd, layout)
        self._entered_program = digest, root, encoded_layout, cwd

    def _use_substitute(self, cwd: str) -> None:
        """Run tasks in an empty copy of the driver's working directory, so that what they write there comes back."""
        key = archives.digest_of(os.fsencode(f"cwd {cwd}"))
        name = f"{WORK}{key}-{self._job_id.hex()}{copies.AUTOMATIC}"
        links = shared.links_in(cwd)
        try:
            copy = self._projects.get(name, lambda path: copies.create_empty(path, cwd, links))
        except RuntimeEnvError as error:  # the task may not use files
            warn(
                "files.no_copy",
                f"continuing in {current_directory()} instead of {cwd}: {error}",
                key=socket.gethostname(),
            )
            return
        self._program.substitutes[cwd] = copy
        self._watcher.shared_links |= {f"{copy}/{name}" for name in links}
        self._program.restore_directory()
        if self._serves_driver or self.is_detached:
            self._watcher.watch(copy, cwd)

    def _watch_own_directories(self, root: str, wanted: str, layout: layouts.Layout) -> None:
        """Watch the directories of this host in which tasks may write files that the program does not see."""
        if not (shared.contains(shared.locate(root)) or layout.is_shared(root)):
            self._watcher.watch_own(root)
        else:
            self._watcher.use_shared(root)
        # Outside the program's directory, tasks run at the same path if this host has it.
        is_outside = not (is_below(wanted, root) or wanted in self._program.substitutes)
        if is_outside and (cwd := current_directory()) and not (shared.contains(cwd) or layout.is_shared(cwd)):
            self._watcher.watch_own(cwd)

    def _replace_outdated(
        self, package: Sequence[Any], fingerprint: outdated_files.Fingerprint | None, encoded_layout: bytes
    ) -> None:
        digest, oid, root = package
        doubtful = outdated_files.files_to_compare(root, fingerprint) if fingerprint else []
        if not (doubtful or self._program.uses_copy):
            return
        try:
            unpacked = self._revision(digest, oid, encoded_layout)
        except RuntimeEnvError:
            if self._program.uses_copy or fingerprint is None or os.stat(root).st_ino != fingerprint.inode:
                raise
            return  # this host shares the driver's directory, so tasks can run without a cached copy
        differing = outdated_files.differing_files(root, unpacked, doubtful)
        # Use a copy if this host's files differ from the driver's. Also do so if a copy is in use, which must be
        # updated.
        if differing or self._program.uses_copy:
            self._use_copy(digest, unpacked, root, encoded_layout, link=True)

    def _use_copy(self, digest: str, unpacked: str, root: str, encoded_layout: bytes, *, link: bool) -> None:
        """Run tasks in this job's copy of the driver's directory, after creating or updating it.

        Args:
            link: Whether this host has a directory of its own at `root`.
        """
        layout, host = layouts.decode(encoded_layout), socket.gethostname()
        layout = layout._replace(links={name: shared.locate(target) for name, target in layout.links.items()})
        # What the package lacks, but this host has, is linked into the copy as a whole.
        own = [name for name in layout.incomplete if link and _has_own(root, name)]
        directories = [name for name in layout.directories if not any(is_below(name, top) for top in own)]

        def update(path: str) -> None:
            if moved := copies.update(path, unpacked, root, layout._replace(directories=directories), link=link):
                warn(
                    "files.conflict",
                    f"tasks on {host} wrote {some(old for old, _ in moved)}, but the program has changed that or a "
                    f"related file. They now see the program's version, and theirs is kept aside. Let either the "
                    "program or its tasks write a file",
                    key=moved[0][0],
                )

        # Only the revisions of one driver can be compared. Without them, each package gets a copy of its own.
        key = archives.digest_of(os.fsencode(root if self._serves_driver else f"{root} {digest}"))
        copy = self._projects.get(f"{WORK}{key}-{self._job_id.hex()}{copies.AUTOMATIC}", update)
        if self._serves_driver:
            try:
                with copies.locked(copy):
                    update(copy)
            except OSError as error:  # the task fails, because it must not run with outdated files
                error.add_note(f"The host {host} cannot update its copy of the program's files, {copy}")
                raise
            importlib.invalidate_caches()
        if link and layout.omitted is not None:
            extra = [name for name in copies.links(copy) if not selection.why_omitted(name, layout.omitted)[1]]
            self._watcher.foreign = {os.path.join(copy, name) for name in extra}
        self._watcher.shared_links |= {f"{copy}/{name}" for name, to in layout.links.items() if os.path.isabs(to)}
        self._program.use_copy(root, copy)
        missing.place = missing.Place(root, copy, layout.omitted, layout.incomplete)
        if self._serves_driver or self.is_detached:
            self._watcher.watch(copy, root, [name for name in layout.incomplete if name not in own])

    def working_copy(self, package: str, links: dict[str, str]) -> str:
        """Return this job's own copy of an unpacked package, so that jobs do not see each other's files."""
        name = f"{WORK}{os.path.basename(package).removeprefix('files-')}-{self._job_id.hex()}"

        def build(path: str) -> None:
            copy_tree(package, path)
            for link, target in links.items():
                os.makedirs(os.path.dirname(f"{path}/{link}"), exist_ok=True)
                os.symlink(target, f"{path}/{link}")

        copy = self.cache.get(name, build)
        self._watcher.shared_links |= {f"{copy}/{link}" for link in links}
        return copy

    def launcher_copy(self, digest: str, oid: bytes) -> str:
        """Return the copy of a package that all jobs share."""
        package = self.unpacked(digest, oid)
        return self.cache.get(f"{WORK}{digest}-launcher", lambda path: copy_tree(package, path))

    def _revision(self, digest: str, contents: Any, encoded_layout: bytes) -> str:
        """Return the unpacked files of the program. They stay until the next call. `contents` is an ID, or layers."""

        def assemble(path: str) -> None:
            from zmesh._runtime.files.sending import revisions

            (base, oid), *others = contents
            layers = [self.unpacked(base, oid), *(self.unpacked(one, oid, PART) for one, oid in others)]
            revisions.assemble(layers, layouts.decode(encoded_layout).modified_ns, path)

        self.cache.release_parts()
        if isinstance(contents, bytes):
            return self.unpacked(digest, contents)
        return self.cache.get(f"{PART}{digest}", assemble)

    def unpacked(self, digest: str, oid: bytes, prefix: str = "files-") -> str:
        """Return the directory of a package in the cache, after fetching it if need be."""

        def unpack(path: str) -> None:
            data = self._fetch(oid)
            if archives.digest_of(data) != digest:
                raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
            unzip(data, path)

        return self.cache.get(f"{prefix}{digest}", unpack)


def _has_own(root: str, name: str) -> bool:
    """Return whether this host's directory at `root` has an entry with this name, or one that matches it."""
    return os.path.exists(os.path.join(root, name)) or any(glob.iglob(name, root_dir=root))
