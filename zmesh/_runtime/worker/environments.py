"""Sets up a runtime_env in a worker.

Files and packages are installed first. Then the environment variables, import path and working directory are set. A
worker does this before loading its first function, and keeps the environment until it exits, so no step is ever undone.
Each host caches files and packages; see _runtime/files/cache.py.
"""

import contextlib
import importlib.util
import os
import site
import sys
from collections.abc import Callable, Mapping
from time import monotonic, tzset
from typing import Any

from zmesh import _system
from zmesh._base.files import aws
from zmesh._options import environments as envs
from zmesh._options import job_directories
from zmesh._runtime.files import missing
from zmesh._runtime.files.worker import WorkerFiles
from zmesh._runtime.program import package_versions, ray_mode
from zmesh._runtime.program.files import ProgramFiles
from zmesh._runtime.share import settings as share_settings
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import change_detection
from zmesh._runtime.worker import virtual_environments as venvs
from zmesh.exceptions import RuntimeEnvError

RETRY_AFTER_S = 10.0  # after a failed setup, tasks fail with the same error for this long before setup is retried


def prepare_for_other_hosts() -> None:
    """In a fork server, do once what each worker of another host's program would otherwise repeat at its start."""
    import concurrent.futures  # noqa: F401
    import encodings.cp437  # noqa: F401
    import zipfile  # noqa: F401

    from zmesh._runtime.host import packages
    from zmesh._system import mounts  # noqa: F401

    packages.installed()


class Environment:
    """The runtime environment of one worker. Main thread only.

    Args:
        fetch: A function that takes a package's ObjectID and returns the package's bytes. The function may block.
        ask_driver: Returns the answer of `driver` to a FilesRequest. It blocks.
    """

    def __init__(
        self, fetch: Callable[[bytes], bytes], ask_driver: Callable[[str, Any], Any] = lambda kind, value: None
    ) -> None:
        self.program = ProgramFiles()
        self.files = WorkerFiles(self.program, fetch, ask_driver)
        change_detection.before_reloads(self.files.renew_code)
        self._cache = self.files.cache
        self._entered_id = ""  # the ID of the environment that is set up
        self.driver = b""  # the driver of the job, or the one that has created its detached actors
        self._last_error = ""  # the error message of the last failed setup
        self._retry_at_s = 0.0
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
        self.driver = config.get("driver", b"")
        shared.join(share_settings.of_job(config, job_id), is_local=self.program.is_local(config))
        self._apply_config()
        if (rules := config.get("job_fence")) and shared.share is not None and self.program.is_local(rules):
            shared.guard_like_command(rules)
        shared.dismiss_errors(is_over=True)  # those of checking the import path
        self.files.join(config, job_id)
        missing.is_elsewhere = self.program.elsewhere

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
        self.program.take_over(self._job_config | self._config)
        _set_variables(self.variables)
        self._restore_paths()

    def enter_program(self, options: Mapping[str, Any]) -> None:
        """See `WorkerFiles.enter`."""
        if self.program.elsewhere:
            self.files.enter(options)
            self._restore_paths()

    def _restore_paths(self) -> None:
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
        packages = [self.files.unpacked(digest, oid) for digest, oid in envs.packages_of(description)]
        if "working_dir" in description:
            packages[0] = self._working_dir(description, packages[0])
        effective: dict[str, Any] = {"env_vars": dict(variables)} if variables else {}
        if "py_executable" in description:
            effective["py_executable"] = description["py_executable"]
            if "working_dir" in description:
                # The interpreter was launched from a cached copy of `working_dir`, and may be installed inside it.
                # Requesting that copy again locks it, so that it is not evicted while this worker lives.
                self.files.launcher_copy(*description["working_dir"])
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
        if "py_modules" in description:
            effective["py_modules"] = packages["working_dir" in description :][: len(description["py_modules"])]
        _set_variables(variables)
        with package_versions.failing_if_imported() if installed else contextlib.nullcontext():
            self._path_prefix = extend_path([*packages, *envs.python_path(variables)], installed)
        self.variables, self.here = variables, effective
        if "worker_process_setup_hook" in description:
            try:
                envs.load_hook(description["worker_process_setup_hook"])()
            except Exception as error:
                raise RuntimeEnvError(f"runtime_env: worker_process_setup_hook failed: {error!r}") from error

    def _working_dir(self, description: Mapping[str, Any], package: str) -> str:
        """Return the original of the `working_dir` if it is shared, or is a submitted job's here. Otherwise a copy."""
        digest, file_view, path = description.get("job_directory", ("", "", ""))
        if digest != description["working_dir"][0]:
            return self.files.working_copy(package, {})
        if file_view == envs.SHARED_VIEW and shared.share is not None and shared.share.contains(path):
            return self.files.shared_working_dir(path)
        if file_view == _system.file_view_id() and job_directories.hold(path):
            return str(path)
        return self.files.working_copy(package, shared.links_in(path) if file_view == envs.SHARED_VIEW else {})


def _set_variables(variables: dict[str, str]) -> None:
    os.environ.update(ray_mode.keep_stand_in(variables))
    aws.ignore(variables)
    tzset()
    if "TMPDIR" in variables and "tempfile" in sys.modules:
        sys.modules["tempfile"].__dict__["tempdir"] = None  # make tempfile read TMPDIR again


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
