"""Sets up a runtime_env in a worker.

Files and packages are installed first. Then the environment variables, import path and working directory are set. A
worker does this before loading its first function, and keeps the environment until it exits, so no step is ever undone.
Each host caches files and packages; see _runtime/files/cache.py.
"""

import contextlib
import glob
import importlib.util
import io
import os
import site
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from time import monotonic, tzset
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._base.log import warn
from zmesh._options import archives, job_directories
from zmesh._options import environments as envs
from zmesh._runtime.files import copies, missing
from zmesh._runtime.files import layout as layouts
from zmesh._runtime.files.cache import PART, Cache, cache_root, copy_tree
from zmesh._runtime.files.copies import WORK
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.program import outdated_files, package_versions, ray_mode
from zmesh._runtime.program.files import ProgramFiles, is_below
from zmesh._runtime.share import settings as share_settings
from zmesh._runtime.share.worker import shared
from zmesh._runtime.worker import virtual_environments as venvs
from zmesh._runtime.worker.copy_watcher import CopyWatcher
from zmesh._wire.messages import CopyEvent, CopyReport
from zmesh.exceptions import RuntimeEnvError

if TYPE_CHECKING:
    from zmesh._runtime.worker.file_accesses import FileAccesses

RETRY_AFTER_S = 10.0  # after a failed setup, tasks fail with the same error for this long before setup is retried
# These are also sent for detached actors.
_FOR_ANY_DRIVER = (CopyEvent.VARIABLE_READ, CopyEvent.CONTENTS, CopyEvent.WRITTEN_ELSEWHERE, CopyEvent.LISTED)


def prepare_for_other_hosts() -> None:
    """In a fork server, do once what each worker of another host's program would otherwise repeat at its start."""
    from zmesh._options.variables import describes_host
    from zmesh._runtime.host import packages
    from zmesh._runtime.worker import file_accesses  # noqa: F401

    describes_host("")  # compiles a pattern
    packages.installed()


class Environment:
    """The runtime environment of one worker. Main thread only.

    Args:
        fetch: A function that takes a package's ObjectID and returns the package's bytes. The function may block.
        report: Sends a message to `driver`. Called from any thread.
    """

    def __init__(
        self, fetch: Callable[[bytes], bytes], report: Callable[[CopyReport], None] = lambda message: None
    ) -> None:
        self._fetch = fetch
        self._cache = Cache(cache_root())
        self._projects = Cache(os.path.join(cache_root(), copies.PROJECTS))
        self._send_report = report
        self.program = ProgramFiles()
        self._entered_id = ""  # the ID of the environment that is set up
        self.watcher = CopyWatcher(self._report)
        self.accesses: FileAccesses | None = None  # only on another host than the program's
        self.driver = b""  # the driver of the job, or the one that has created its detached actors
        self._entered_program: tuple[Any, ...] = ()  # identifies the last package of the driver's directory
        self._serves_driver = False  # whether the job has a driver that fetches the files of its tasks
        self._is_detached = False  # whether the job is that of detached actors, which have outlived their driver
        self._last_error = ""  # the error message of the last failed setup
        self._retry_at_s = 0.0
        self._job_id = b""
        self._job_config: dict[str, Any] = {}  # the driver's initial directory, import path and settings
        self._config: dict[str, Any] = {}  # the driver settings that are currently applied
        self._path_prefix: list[str] = []  # directories that the runtime_env has prepended to sys.path
        # Why this process could not be started with its runtime_env's `env_vars` or `py_executable`.
        self.start_error = ""
        self.variables: dict[str, str] = {}
        self.here: dict[str, Any] = {}  # the runtime_env as reported to user code, with paths on this host

    def join(self, config: dict[str, Any], job_id: bytes = b"") -> None:
        """Apply a job's working directory, import path and settings, as captured by `job_config` in the driver."""
        self._job_config = self._config = config
        self._job_id = job_id
        self._serves_driver = config.get("driver") == job_id
        self._is_detached = "driver" in config and not self._serves_driver
        self.driver = config.get("driver", b"")
        shared.join(share_settings.of_job(config, job_id), is_detached=self._is_detached)
        self._apply_config()
        shared.take_errors()  # those of checking the import path
        missing.place = missing.Place() if self.program.elsewhere else None
        if self.program.elsewhere and self.driver and self.accesses is None:
            self._watch_accesses(config)

    def _watch_accesses(self, config: dict[str, Any]) -> None:
        from zmesh._runtime.files import callers
        from zmesh._runtime.worker import file_accesses, shell_variables  # not needed on one host

        callers.own_modules.update(config.get("own_modules", ()))
        accesses = self.accesses = file_accesses.FileAccesses(self.watcher)
        if shared.share is None or shared.view.moved:
            accesses.install()
        shell_variables.watch(
            config.get("variables", {}), lambda name: accesses.report_soon(CopyEvent.VARIABLE_READ, name)
        )
        self._ignore_set_variables()

    def _ignore_set_variables(self) -> None:
        if self.accesses is not None:
            from zmesh._runtime.worker import shell_variables

            shell_variables.ignore([*self._config["environment"], *self.variables])

    def _report(self, report: CopyReport) -> None:
        if self._serves_driver:
            self._send_report(report)
        elif self._is_detached and report.event == CopyEvent.WRITTEN:
            from zmesh._runtime.connect.host_differences import warn_written_by_detached

            warn_written_by_detached(report.host, os.fsdecode(os.path.join(report.path, report.detail)))
            self._send_report(CopyReport(CopyEvent.WRITTEN_BY_DETACHED, report.host, report.path, report.detail))
        elif self._is_detached and report.event in _FOR_ANY_DRIVER:
            self._send_report(report)

    def follow(self, config: dict[str, Any] | None) -> None:
        """Apply the directory, import path and settings that the driver had when it registered a function.

        If `config` is None, apply the values that the driver had when the job started.
        """
        config = config or self._job_config
        if config != self._config:
            self._config = config
            self._apply_config()

    def _apply_config(self) -> None:
        job_directories.hold(os.fsdecode(self._config["cwd"]))
        self.program.take_over(self._config)
        _set_variables(self.variables)
        self._ignore_set_variables()
        sys.path[:] = ray_mode.stand_in_first(list(dict.fromkeys([*self._path_prefix, *sys.path])))
        self.restore_directory()

    def restore_directory(self) -> None:
        """Change back to the tasks' initial directory, in case the previous task changed directory."""
        if "working_dir" in self.here:
            os.chdir(self.here["working_dir"])
        elif self._config:
            self.program.restore_directory()

    def enter(self, description: dict[str, Any]) -> None:
        """Set up a runtime_env, unless it is already set up.

        This method blocks during downloads, while pip runs, and while another worker builds the same cache entry.

        Raises:
            RuntimeEnvError: The setup failed. If pip failed, the message ends with pip's output.
        """
        if self._entered_id:
            assert self._entered_id == description["id"], "a worker serves one environment for life"
            return
        if self.start_error:
            raise RuntimeEnvError(self.start_error)
        if monotonic() < self._retry_at_s:
            raise RuntimeEnvError(self._last_error)
        try:
            self._enter(description)
        except RuntimeEnvError as error:
            self._retry_at_s, self._last_error = monotonic() + RETRY_AFTER_S, str(error)
            raise
        self._entered_id = description["id"]

    def _enter(self, description: dict[str, Any]) -> None:
        """Apply a runtime_env.

        Files are fetched and installed first, so that a failed download or installation leaves this process unchanged.
        """
        variables = dict(description.get("env_vars", {}))
        packages = [self._unpacked(digest, oid) for digest, oid in envs.packages_of(description)]
        if "working_dir" in description:
            packages[0] = _job_directory(description) or self._working_copy(packages[0], _shared_links(description))
        effective: dict[str, Any] = {"env_vars": dict(variables)} if variables else {}
        if "py_executable" in description:
            effective["py_executable"] = description["py_executable"]
            if "working_dir" in description:
                # The interpreter was launched from a cached copy of `working_dir`, and may be installed inside it.
                # Requesting that copy again locks it, so that it is not evicted while this worker lives.
                self.launch_directory(*description["working_dir"])
        installed: list[str] = []
        if "pip" in description:
            lines, contents = description["pip"]
            if envs.UV_SYNC in lines:
                venv = venvs.locked_environment(self._cache, packages[-1], lines[1:], contents, variables)
                effective["pip"] = os.path.join(packages[-1], envs.UV_LOCK)
            else:
                venv = self._cache.get(*venvs.virtual_environment(lines, contents, variables))
                effective["pip"] = lines
            installed = [venvs.site_packages(venv)]
            variables.setdefault("PATH", os.path.join(venv, "bin") + os.pathsep + os.environ.get("PATH", os.defpath))
            # So that subprocesses which tasks start with `sys.executable` see the installed packages.
            venvs.link_scripts(os.path.dirname(sys.executable), os.path.join(venv, "bin"))
            sys.executable = os.path.join(venv, "bin", "python")
        if "working_dir" in description:
            os.chdir(packages[0])
            effective["working_dir"] = packages[0]
            if self.program.elsewhere:
                missing.place = missing.Place(os.fsdecode(self._config["cwd"]), packages[0])
            if (self._serves_driver or self._is_detached) and os.path.basename(packages[0]).startswith(WORK):
                self.watcher.watch(packages[0])
        if "py_modules" in description:
            effective["py_modules"] = packages["working_dir" in description :][: len(description["py_modules"])]
        _set_variables(variables)
        with package_versions.warning_if_imported() if installed else contextlib.nullcontext():
            self._path_prefix = extend_path([*packages, *envs.python_path(variables)], installed)
        self.variables, self.here = variables, effective
        self._ignore_set_variables()
        if "worker_process_setup_hook" in description:
            try:
                envs.load_hook(description["worker_process_setup_hook"])()
            except Exception as error:
                raise RuntimeEnvError(f"runtime_env: worker_process_setup_hook failed: {error!r}") from error

    def enter_program(
        self, package: Sequence[Any], fingerprint: Sequence[Any] | None, encoded_layout: bytes | None = None
    ) -> None:
        """Fetch the driver's directory if it is missing on this host or its files differ. Blocks until done.

        Args:
            package: (digest, ObjectID, original path) of the zipped directory. If files are edited, the driver sends a
                new archive.
            fingerprint: The fields of a Fingerprint, which is used to detect outdated files. None if the package is
                empty, or the driver runs zmesh 0.2.
            encoded_layout: None if the task was submitted by a process that runs zmesh 0.2 or 0.3.
        """
        digest, oid, root = package
        cwd = os.fsdecode(self._config.get("cwd", root))
        if self._entered_program == (digest, root, encoded_layout, cwd):
            return
        if self.accesses is not None:
            self.accesses.install()  # the program's directory is not among the shared ones
        layout = layouts.decode(encoded_layout if self.program.elsewhere else None)
        if shared.contains(shared.locate(root)):
            pass
        elif self.program.lacks(root):
            try:
                self._use_copy(digest, self._revision(digest, oid, encoded_layout), root, encoded_layout, link=False)
            except RuntimeEnvError as error:  # the task may not need these files
                warn(
                    "files.no_copy",
                    f"continuing without the files next to the script: {error}",
                    key=socket.gethostname(),
                )
        elif self.program.elsewhere and (self.program.uses_copy or not layout.is_unchanged(root)):
            summary = None if fingerprint is None else outdated_files.Fingerprint(*fingerprint)
            self._replace_outdated(package, summary, encoded_layout)
        if missing.place is not None and not missing.place.copy:
            missing.place = missing.Place(root)
        if self.program.needs_substitute(cwd):
            self._use_substitute(cwd)
        if self._serves_driver and self.program.elsewhere and encoded_layout is not None:
            self._watch_own_directories(root, layout)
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
        self.program.substitutes[cwd] = copy
        self.watcher.shared_links |= {f"{copy}/{name}" for name in links}
        self.program.restore_directory()
        if self._serves_driver or self._is_detached:
            self.watcher.watch(copy, cwd)

    def _watch_own_directories(self, root: str, layout: layouts.Layout) -> None:
        """Watch the directories of this host in which tasks may write files that the program does not see."""
        if not (shared.contains(shared.locate(root)) or layout.is_shared(root)):
            self.watcher.watch_own(root)
        else:
            self.watcher.use_shared(root)
        # Outside the program's directory, tasks run at the same path if this host has it.
        wanted = os.fsdecode(self._config["cwd"])
        is_outside = not (is_below(wanted, root) or wanted in self.program.substitutes)
        if is_outside and (cwd := current_directory()) and not (shared.contains(cwd) or layout.is_shared(cwd)):
            self.watcher.watch_own(cwd)

    def _replace_outdated(
        self, package: Sequence[Any], fingerprint: outdated_files.Fingerprint | None, encoded_layout: bytes | None
    ) -> None:
        digest, oid, root = package
        doubtful = outdated_files.files_to_compare(root, fingerprint) if fingerprint else []
        if not (doubtful or self.program.uses_copy):
            return
        try:
            unpacked = self._revision(digest, oid, encoded_layout)
        except RuntimeEnvError:
            if self.program.uses_copy or fingerprint is None or os.stat(root).st_ino != fingerprint.inode:
                raise
            return  # this host shares the driver's directory, so tasks can run without a cached copy
        differing = outdated_files.differing_files(root, unpacked, doubtful)
        # Use a copy if this host's files differ from the driver's. Also do so if a copy is in use, which must be
        # updated.
        if differing or self.program.uses_copy:
            self._use_copy(digest, unpacked, root, encoded_layout, link=True)

    def _use_copy(self, digest: str, unpacked: str, root: str, encoded_layout: bytes | None, *, link: bool) -> None:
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
                from zmesh._runtime.connect.written_files import some

                warn(
                    "files.conflict",
                    f"tasks on {host} wrote {some(old for old, _ in moved)}, but the program has changed that or a "
                    f"related file. They now see the program's version, and theirs is kept aside. Let either the "
                    "program or its tasks write a file",
                    key=moved[0][0],
                )

        # Only the revisions of one driver can be compared. Without them, each package gets a copy of its own.
        is_updated = self._serves_driver and encoded_layout is not None
        key = archives.digest_of(os.fsencode(root if is_updated else f"{root} {digest}"))
        copy = self._projects.get(f"{WORK}{key}-{self._job_id.hex()}{copies.AUTOMATIC}", update)
        if is_updated:
            try:
                with copies.locked(copy):
                    update(copy)
            except OSError as error:  # the task fails, because it must not run with outdated files
                error.add_note(f"The host {host} cannot update its copy of the program's files, {copy}")
                raise
            importlib.invalidate_caches()
        if link and layout.omitted is not None:
            extra = [name for name in copies.links(copy) if not archives.why_omitted(name, layout.omitted)[1]]
            self.watcher.foreign = {os.path.join(copy, name) for name in extra}
        self.watcher.shared_links |= {f"{copy}/{name}" for name, to in layout.links.items() if os.path.isabs(to)}
        self.program.use_copy(root, copy)
        missing.place = missing.Place(root, copy, layout.omitted)
        if self._serves_driver or self._is_detached:
            self.watcher.watch(copy, root, [name for name in layout.incomplete if name not in own])

    def launch_directory(self, digest: str, oid: bytes) -> str:
        """Return the copy of `working_dir` in which the `py_executable` command starts.

        All jobs use the same copy, so they share any packages that the command installs in that directory.
        """
        package = self._unpacked(digest, oid)
        return self._cache.get(f"{WORK}{digest}-launcher", lambda path: copy_tree(package, path))

    def _working_copy(self, package: str, links: dict[str, str]) -> str:
        """Return this job's own copy of an unpacked package, so that jobs do not see each other's files."""
        name = f"{WORK}{os.path.basename(package).removeprefix('files-')}-{self._job_id.hex()}"

        def build(path: str) -> None:
            copy_tree(package, path)
            for link, target in links.items():
                os.makedirs(os.path.dirname(f"{path}/{link}"), exist_ok=True)
                os.symlink(target, f"{path}/{link}")

        copy = self._cache.get(name, build)
        self.watcher.shared_links |= {f"{copy}/{link}" for link in links}
        return copy

    def _revision(self, digest: str, contents: Any, encoded_layout: bytes | None) -> str:
        """Return the unpacked files of the program. They stay until the next call. `contents` is an ID, or layers."""

        def assemble(path: str) -> None:
            from zmesh._runtime.files import revisions

            (base, oid), *others = contents
            layers = [self._unpacked(base, oid), *(self._unpacked(one, oid, PART) for one, oid in others)]
            revisions.assemble(layers, layouts.decode(encoded_layout).modified_ns, path)

        self._cache.release_parts()
        if isinstance(contents, bytes):
            return self._unpacked(digest, contents)
        return self._cache.get(f"{PART}{digest}", assemble)

    def _unpacked(self, digest: str, oid: bytes, prefix: str = "files-") -> str:
        def unpack(path: str) -> None:
            data = self._fetch(oid)
            if archives.digest_of(data) != digest:
                raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
            unzip(data, path)

        return self._cache.get(f"{prefix}{digest}", unpack)


def _has_own(root: str, name: str) -> bool:
    """Return whether this host's directory at `root` has an entry with this name, or one that matches it."""
    return os.path.exists(os.path.join(root, name)) or any(glob.iglob(name, root_dir=root))


def _job_directory(description: Mapping[str, Any]) -> str:
    """Return the original of the `working_dir` if it is shared, or is a submitted job's on this host. Otherwise ""."""
    digest, file_view, path = description.get("job_directory", ("", "", ""))
    if digest == description["working_dir"][0] and file_view == envs.SHARED_VIEW:
        if shared.share is None:
            raise RuntimeEnvError(
                f"the working_dir {path} is shared, so only the program itself can create detached actors"
            )
        return shared.locate(path) if shared.share.contains(path) else ""
    is_same = digest == description["working_dir"][0] and file_view == _system.file_view_id()
    return path if is_same and job_directories.hold(path) else ""


def _shared_links(description: Mapping[str, Any]) -> dict[str, str]:
    digest, file_view, path = description.get("job_directory", ("", "", ""))
    return shared.links_in(path) if (digest, file_view) == (description["working_dir"][0], envs.SHARED_VIEW) else {}


def _set_variables(variables: dict[str, str]) -> None:
    os.environ.update(ray_mode.keep_stand_in(variables))
    tzset()
    if "TMPDIR" in variables and "tempfile" in sys.modules:
        sys.modules["tempfile"].__dict__["tempdir"] = None  # make tempfile read TMPDIR again


def unzip(data: bytes, path: str) -> None:
    """Unpack a package into a new directory.

    The unpacked files are read-only, because they are cached under the digest of their contents and shared with other
    jobs.
    """
    import zipfile  # imported lazily to keep startup fast

    os.mkdir(path, 0o700)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for info in archive.infolist():
            extracted = archive.extract(info, path)
            os.chmod(extracted, info.external_attr >> 16 & 0o777)


def extend_path(directories: list[str], installed: list[str]) -> list[str]:
    """Prepend paths to `sys.path`, and return all the prepended paths.

    The paths in `directories` come first. They are followed by the site directories in `installed`, and by any paths
    that the .pth files in those site directories list.
    """
    before = list(sys.path)
    for path in installed:
        site.addsitedir(path)
    added = [path for path in sys.path if path not in before]
    first = [*directories, *added]
    sys.path[:] = ray_mode.stand_in_first([*first, *(path for path in before if path not in first)])
    importlib.invalidate_caches()
    return first
