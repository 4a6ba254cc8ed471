"""Builds the virtual environment of a runtime_env in the host's cache: with pip, or with uv from a lock file."""

import contextlib
import importlib.util
import json
import os
import re
import site
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

from zmesh._base.digest import blake2b
from zmesh._base.urls import redact
from zmesh._options.requirements import CONSTRAINT
from zmesh._runtime.files.cache import Cache
from zmesh._runtime.program import ray_mode
from zmesh.exceptions import RuntimeEnvError

SLOW_COMMAND_S = 5.0  # if pip or venv runs longer than this, a message tells the user why tasks are waiting
TAIL_CHARS = 4000  # an error message includes this many characters from the end of a failed command's output

_FOR_CONNECTIONS = r"(HTTPS?|ALL|NO)_PROXY|(REQUESTS|CURL)_CA_BUNDLE|SSL_CERT_(FILE|DIR)"
# Environment variables that select pip's sources or configuration, or change how build tools compile a package.
_AFFECTS_PIP = (
    r"(PIP|CMAKE|SKBUILD|MESON|SETUPTOOLS|CARGO|XDG_CONFIG)_\w+|(C|CPP|CXX|F|LD|RUST)FLAGS|CC|CXX|FC"
    r"|HOME|NETRC|PATH|PYTHONPATH|PKG_CONFIG_PATH|CUDA_HOME|TORCH_CUDA_ARCH_LIST"
)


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


def link_scripts(source: str, target: str) -> None:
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
    _inherit_packages(venv)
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


def locked_environment(
    cache: Cache, project: str, options: list[str], lock_digest: str, variables: Mapping[str, str]
) -> str:
    """Return the virtual environment of a uv project. Only another lock file or other `options` build a new one.

    Raises:
        RuntimeEnvError: uv failed. The message includes the end of its output.
    """

    def sync(venv: str) -> None:
        command = [_find_uv(cache, variables), "sync", "--frozen", "--all-packages", "--no-default-groups", *options]
        command += ["--project", project, "--python", sys.executable]
        _run(command, "install the packages of uv.lock", {**variables, "UV_PROJECT_ENVIRONMENT": venv})
        _inherit_packages(venv)

    key = json.dumps([options, lock_digest, sys.version, sys.prefix, sys.base_prefix])
    return cache.get(f"venv-{blake2b(key.encode(), digest_size=16).hexdigest()}", sync)


def _find_uv(cache: Cache, variables: Mapping[str, str]) -> str:
    """Return the path of uv. If this host has none, install it with pip."""
    import shutil

    usual = os.path.dirname(sys.executable), os.path.expanduser("~/.local/bin"), os.path.expanduser("~/.cargo/bin")
    if found := shutil.which("uv", path=os.pathsep.join([*os.get_exec_path({**os.environ, **variables}), *usual])):
        return found
    try:
        return os.path.join(cache.get(*virtual_environment(["uv"], "", variables)), "bin", "uv")
    except RuntimeEnvError as error:
        problem = f"runtime_env: the host {socket.gethostname()} has no uv: install it there, in ~/.local/bin"
        raise RuntimeEnvError(f"{problem}. The attempt with pip failed: {error}") from None


def _inherit_packages(venv: str) -> None:
    """Let a virtual environment import this interpreter's packages, after its own.

    --system-site-packages exposes only the base interpreter's packages, not those of a virtual environment.
    """
    inherited = [path for path in site.getsitepackages() if os.path.isdir(path)]
    with open(os.path.join(site_packages(venv), "zmesh_seen.pth"), "w", encoding="utf-8") as file:
        # Unlike a plain path entry, addsitedir also reads the directory's .pth files, e.g. for editable installs.
        file.writelines(f"import site, sys; {path!a} in sys.path or site.addsitedir({path!a})\n" for path in inherited)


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
