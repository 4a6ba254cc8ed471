"""Sets up a runtime_env in a worker.

Files and packages are installed first. Then the environment variables, import path and working directory are set. A
worker does this before loading its first function, and keeps the environment until it exits, so no step is ever undone.
Each host caches files and packages; see _runtime/files/cache.py.
"""

import contextlib
import importlib.util
import io
import json
import os
import re
import site
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from time import monotonic, tzset
from typing import Any

from zmesh import _system
from zmesh._base.digest import blake2b
from zmesh._base.urls import redact
from zmesh._options import archives, job_directories
from zmesh._options import environments as envs
from zmesh._options.requirements import CONSTRAINT
from zmesh._runtime.files.cache import WORK, Cache, cache_root, copy_tree
from zmesh._runtime.program import outdated_files, ray_mode
from zmesh._runtime.program.files import ProgramFiles
from zmesh.exceptions import RuntimeEnvError

RETRY_AFTER_S = 10.0  # after a failed setup, tasks fail with the same error for this long before setup is retried
SLOW_COMMAND_S = 5.0  # if pip or venv runs longer than this, a message tells the user why tasks are waiting
TAIL_CHARS = 4000  # an error message includes this many characters from the end of a failed command's output

_FOR_CONNECTIONS = r"(HTTPS?|ALL|NO)_PROXY|(REQUESTS|CURL)_CA_BUNDLE|SSL_CERT_(FILE|DIR)"
# Environment variables that select pip's sources or configuration, or change how build tools compile a package.
_AFFECTS_PIP = (
    r"(PIP|CMAKE|SKBUILD|MESON|SETUPTOOLS|CARGO|XDG_CONFIG)_\w+|(C|CPP|CXX|F|LD|RUST)FLAGS|CC|CXX|FC"
    r"|HOME|NETRC|PATH|PYTHONPATH|PKG_CONFIG_PATH|CUDA_HOME|TORCH_CUDA_ARCH_LIST"
)


class Environment:
    """The runtime environment of one worker. Main thread only.

    Args:
        fetch: A function that takes a package's ObjectID and returns the package's bytes. The function may block.
    """

    def __init__(self, fetch: Callable[[bytes], bytes]) -> None:
        self._fetch = fetch
        self._cache = Cache(cache_root())
        self.program = ProgramFiles()
        self._entered_id = ""  # the ID of the environment that is set up
        self._program_digest = ""  # identifies the most recent zip archive of the driver's directory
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
        self._apply_config()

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
            packages[0] = _job_directory(description) or self._working_copy(packages[0])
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
            venv = self._cache.get(*virtual_environment(lines, contents, variables))
            installed = [site_packages(venv)]
            variables.setdefault("PATH", os.path.join(venv, "bin") + os.pathsep + os.environ.get("PATH", os.defpath))
            effective["pip"] = lines
            # So that subprocesses which tasks start with `sys.executable` see the installed packages.
            _link_scripts(os.path.dirname(sys.executable), os.path.join(venv, "bin"))
            sys.executable = os.path.join(venv, "bin", "python")
        if "working_dir" in description:
            os.chdir(packages[0])
            effective["working_dir"] = packages[0]
        if "py_modules" in description:
            effective["py_modules"] = packages["working_dir" in description :]
        _set_variables(variables)
        self._path_prefix = extend_path([*packages, *envs.python_path(variables)], installed)
        self.variables, self.here = variables, effective
        if "worker_process_setup_hook" in description:
            try:
                envs.load_hook(description["worker_process_setup_hook"])()
            except Exception as error:
                raise RuntimeEnvError(f"runtime_env: worker_process_setup_hook failed: {error!r}") from error

    def enter_program(self, package: Sequence[Any], fingerprint: Sequence[Any] | None) -> None:
        """Fetch the driver's directory if it is missing on this host or its files differ. Blocks until done.

        Args:
            package: (digest, ObjectID, original path) of the zipped directory. If files are edited, the driver sends a
                new archive.
            fingerprint: The fields of a Fingerprint, which is used to detect outdated files. Drivers that run zmesh 0.2
                send None.
        """
        digest, oid, root = package
        if self._program_digest != digest and self.program.lacks(root):
            try:
                self.program.use_copy(root, self._working_copy(self._unpacked(digest, oid)))
            except RuntimeEnvError as error:  # the task may not need these files
                print(f"zmesh: continuing without the files next to the script: {error}", file=sys.stderr)
        elif self._program_digest != digest and self.program.elsewhere and fingerprint is not None:
            self._replace_outdated(digest, oid, root, outdated_files.Fingerprint(*fingerprint))
        self._program_digest = digest

    def _replace_outdated(self, digest: str, oid: bytes, root: str, fingerprint: outdated_files.Fingerprint) -> None:
        doubtful = outdated_files.files_to_compare(root, fingerprint)
        if not (doubtful or self.program.uses_copy):
            return
        try:
            package = self._unpacked(digest, oid)
        except RuntimeEnvError:
            if self.program.uses_copy or os.stat(root).st_ino != fingerprint.inode:
                raise
            return  # this host shares the driver's directory, so tasks can run without a cached copy
        differing = outdated_files.differing_files(root, package, doubtful)

        def build(path: str) -> None:
            copy_tree(package, path)
            outdated_files.link_other_entries(root, path)
            # A directory without the files, such as one that `zmesh exec` created, is not an outdated copy.
            for name in [name for name in differing if os.path.exists(os.path.join(root, name))][:1]:
                problem = f"{os.path.join(root, name)} on {socket.gethostname()} differs from the program's file"
                print(f"zmesh: {problem}, so tasks there run in a copy of the program's files, {path}", file=sys.stderr)

        # Use a copy if this host's files differ from the driver's. Also do so if an older copy is in use, which must be
        # replaced.
        if differing or self.program.uses_copy:
            self.program.use_copy(root, self._cache.get(f"{WORK}{digest}-{self._job_id.hex()}-linked", build))

    def launch_directory(self, digest: str, oid: bytes) -> str:
        """Return the copy of `working_dir` in which the `py_executable` command starts.

        All jobs use the same copy, so they share any packages that the command installs in that directory.
        """
        package = self._unpacked(digest, oid)
        return self._cache.get(f"{WORK}{digest}-launcher", lambda path: copy_tree(package, path))

    def _working_copy(self, package: str) -> str:
        """Return this job's own copy of an unpacked package, so that jobs do not see each other's files."""
        name = f"{WORK}{os.path.basename(package).removeprefix('files-')}-{self._job_id.hex()}"
        return self._cache.get(name, lambda path: copy_tree(package, path))

    def _unpacked(self, digest: str, oid: bytes) -> str:
        def unpack(path: str) -> None:
            data = self._fetch(oid)
            if archives.digest_of(data) != digest:
                raise RuntimeEnvError(f"the package {digest} did not arrive as it was sent: please report this")
            unzip(data, path)

        return self._cache.get(f"files-{digest}", unpack)


def _job_directory(description: Mapping[str, Any]) -> str:
    """Return the submitted job's directory, if it is on this host and is the `working_dir`, or else an empty string."""
    digest, file_view, path = description.get("job_directory", ("", "", ""))
    is_same = digest == description["working_dir"][0] and file_view == _system.file_view_id()
    return path if is_same and job_directories.hold(path) else ""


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


# Packages that pip installs.


def virtual_environment(
    lines: list[str], contents: str, variables: Mapping[str, str] = {}
) -> tuple[str, Callable[[str], None]]:
    """Return (cache key, installer function) for a list of requirements.

    The interpreter is part of the key, because pip treats this interpreter's packages as already installed. The key
    also includes each environment variable that is known to affect pip or that appears in the requirements.
    """
    # If zmesh stands in for the `ray` package, pip considers Ray installed and leaves it out. The resulting environment
    # differs from a normal one, so it needs a different key.
    stand_in = ["as-ray"] if ray_mode.is_standing_in() else []
    settings = sorted(
        (name, value)
        for name, value in variables.items()
        if re.fullmatch(_AFFECTS_PIP, name) or any(f"${{{name}}}" in line for line in lines)
    )
    key = json.dumps([lines, contents, settings, sys.version, sys.prefix, sys.base_prefix, *stand_in])
    digest = blake2b(key.encode(), digest_size=16).hexdigest()
    return f"venv-{digest}", lambda path: install(lines, path, variables)


def _link_scripts(source: str, target: str) -> None:
    """Link the scripts of the inherited packages into an environment: tasks look for them beside `sys.executable`.

    The environment comes first on PATH, so a command is left out if PATH has another one of that name.
    """
    import shutil

    with contextlib.suppress(OSError):
        for name in set(os.listdir(source)) - set(os.listdir(target)):
            path = os.path.join(source, name)
            with contextlib.suppress(OSError), open(path, "rb") as file:
                is_script = re.match(rb"#!.*python", file.read(1024))
                if is_script and os.path.samefile(shutil.which(name) or path, path):
                    os.symlink(path, os.path.join(target, name))


def site_packages(venv: str) -> str:
    """Return the site-packages directory of a virtual environment that uses this Python version."""
    import sysconfig  # imported lazily to keep startup fast

    return sysconfig.get_path("purelib", "venv", {"base": venv})


def install(lines: list[str], venv: str, variables: Mapping[str, str] = {}) -> None:
    """Create a virtual environment that inherits this interpreter's packages, and pip-install requirements into it.

    `python -m venv` and `python -m pip` run in the job's directory. The -P option prevents them from executing a
    `venv.py` or `pip.py` in that directory. If the directory is shared, any user could have written such a file.

    Raises:
        RuntimeEnvError: A command failed. The message includes the end of the command's output.
    """
    # If this interpreter lacks pip, pip must be installed in the new virtual environment, which takes several seconds.
    has_pip = importlib.util.find_spec("pip") is not None
    command = [
        sys.executable,
        "-P",
        "-m",
        "venv",
        "--system-site-packages",
        *(["--without-pip"] if has_pip else []),
        venv,
    ]
    os.makedirs(venv, 0o700, exist_ok=True)  # private, because the requirements file may contain credentials
    _run(command, "create a virtual environment", {})
    # --system-site-packages exposes only the base interpreter's packages. If this worker itself runs in a virtual
    # environment, a .pth file is needed to expose that environment's packages too.
    inherited = [path for path in site.getsitepackages() if os.path.isdir(path)]
    with open(os.path.join(site_packages(venv), "zmesh_seen.pth"), "w", encoding="utf-8") as file:
        # Unlike a plain path entry, addsitedir also reads the directory's .pth files, e.g. for editable installs.
        file.writelines(f"import site, sys; {path!a} in sys.path or site.addsitedir({path!a})\n" for path in inherited)
    requirements_path = os.path.join(venv, "requirements.txt")
    with open(os.path.join(venv, "constraints.txt"), "w", encoding="utf-8") as file:
        file.writelines(f"{line.removeprefix(CONSTRAINT)}\n" for line in lines if line.startswith(CONSTRAINT))
    lines = [line for line in lines if not line.startswith(CONSTRAINT)]
    with open(requirements_path, "w", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in ("-c constraints.txt", *lines))
    python = os.path.join(venv, "bin", "python")
    pip = [sys.executable, "-P", "-m", "pip", "--python", python] if has_pip else [python, "-P", "-m", "pip"]
    # Override any installation directory that pip's configuration sets.
    destination = ["--no-user", "--target=", "--root=/", f"--prefix={venv}"]
    command = [*pip, "install", "--disable-pip-version-check", "--no-input", *destination, "-r", requirements_path]
    action = redact(f"install {', '.join(lines)}")
    try:
        _run(command, action, {**variables, "PIP_DRY_RUN": "0"})
    except RuntimeEnvError as error:
        # A proxy or certificate may be meant only for the tasks. Variables that select what is installed always apply.
        kept = {name: value for name, value in variables.items() if not re.fullmatch(_FOR_CONNECTIONS, name.upper())}
        if len(kept) == len(variables):
            raise
        try:
            _run(command, action, {**kept, "PIP_DRY_RUN": "0"})
        except RuntimeEnvError:
            raise error from None


def _run(command: list[str], action: str, variables: Mapping[str, str]) -> None:
    with subprocess.Popen(
        command,
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        try:
            output, _ = process.communicate(timeout=SLOW_COMMAND_S)
        except subprocess.TimeoutExpired:
            print(
                f"zmesh worker: tasks wait for their runtime_env, because it takes a while to {action}", file=sys.stderr
            )
            output, _ = process.communicate()
    if process.returncode:
        raise RuntimeEnvError(
            f"runtime_env: could not {action}: `{' '.join(command)}` exited with code {process.returncode}. "
            f"Its output:\n{redact(output[-2 * TAIL_CHARS :])[-TAIL_CHARS:]}"
        )
