"""Directs an installation: builds the environment on all hosts in parallel, and then restarts their nodes."""

import gzip
import inspect
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from zmesh import keys
from zmesh._base.urls import redact
from zmesh._install import build, fetch_uv, indexes, packages, together, wheels
from zmesh._install.build import Package
from zmesh._install.together import Report
from zmesh._runtime.host import rundir, ssh
from zmesh.exceptions import ConfigError

STEP_TIMEOUT_S = 7200.0  # a large environment on a slow link; ssh itself notices a dead host within a minute
_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}{'t' * ('t' in sys.abiflags)}"
# Runs the function `main` of a module whose source is in the request. Neither appears in a command line.
_RUN = "import json, sys; r = json.loads(sys.stdin.buffer.readline().decode()); exec(r['source']); main(r)"
# An old uv of the host counts as none, because it may ignore the variables that select the indexes.
_FIND_UV = """case $(./uv --version 2>/dev/null) in "uv {version}" | "uv {version} "*) UV=$PWD/uv ;;
*) UV=$(PATH=$PATH:$HOME/.local/bin:$HOME/.cargo/bin; command -v uv)
case $("$UV" --version 2>/dev/null </dev/null) in "uv 0."[0-8].*) UV= ;; esac ;; esac
"""
# A login over ssh does not run the shell's conda hook, so the usual places are searched too.
_FIND_CONDA = """for top in "$HOME/.local" "$HOME" "$HOME"/miniforge3 "$HOME"/mambaforge "$HOME"/miniconda3 \\
  "$HOME"/anaconda3 /usr/local /opt/conda; do PATH=$PATH:$top/bin; done
echo "$(command -v micromamba || command -v mamba || command -v conda || echo "${MAMBA_EXE:-$CONDA_EXE}")"
[ -d current/conda-meta ] && echo conda || echo"""
_RECEIVE_UV = "gzip -d >uv.$$ && chmod +x uv.$$ && ./uv.$$ --version && mv uv.$$ uv; rm -f uv.$$"
_FETCH_UV = f"""command -v python3 >/dev/null || {{ echo 'it has neither python3 nor uv: install one' >&2; exit 1; }}
python3 -I -c {shlex.quote(_RUN)}"""
# Like pip, trust the certificates of the system, if it has any. They include those of a company's proxy.
_BUILD = f"""export UV
[ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] && export UV_SYSTEM_CERTS=1
python=$("$UV" run --quiet --no-project --python "${{wanted:-{_PYTHON}}}" python \\
  -c 'import sys; print(sys.executable)' </dev/null 2>log) ||
{{ echo "it has no Python {_PYTHON}, and uv could not download it: install it there." \\
  "$(tr -s '\\n ' ' ' <log)" >&2; exit 1; }}
"$python" -I -c {shlex.quote(_RUN)}"""


class _HostError(Exception):
    """The installation failed on one host."""


def install(
    hosts: list[str],
    name: str,
    settings: dict[str, Any],
    join: Sequence[str],
    progress: Report,
    warn: Report,
    lacks: Report,
    confirm: Callable[[list[str]], None],
) -> dict[str, str]:
    """Give each host this environment, and restart its node if that runs in another. No other node is started.

    Nodes of this version of zmesh restart one at a time, and those of another version all together.

    Args:
        hosts: The hosts, as names that ssh accepts.
        name: The name of each node.
        settings: Settings as for `lifecycle.start`, which replace those of a node that is restarted.
        join: Members whose mesh the nodes join if they restart together.
        progress: Called, from any thread, when a host begins a step.
        warn: Called with what could not be reproduced, and with errors.
        lacks: Called at the end, with the conda packages that a host lacks and what to do.
        confirm: Called with a line about each thing that a change of version would stop, if any. It raises to refuse.

    Returns:
        The error of each host on which the installation failed.

    Raises:
        ConfigError: uv is missing, the name is invalid, or an editable package cannot be built. No host was changed.
        MeshError: The version must change, and some host cannot follow. No node was restarted.
    """
    rundir.check_name(name)
    uv, errors = _find_uv(), {}

    def fail(host: str, error: str) -> None:
        errors[host] = redact(error)
        warn(host, f"the installation failed: {errors[host]}")

    def attempt(step: Callable[[str], None], host: str) -> None:
        try:
            step(host)
        except (_HostError, ConfigError) as error:
            fail(host, str(error))

    with tempfile.TemporaryDirectory(prefix="zmesh-install-") as scratch:
        rollout = _Rollout(uv, name, settings, Path(scratch), progress, warn)
        with ThreadPoolExecutor(min(ssh.PARALLEL_HOSTS_MAX, len(hosts))) as pool:
            try:
                list(pool.map(lambda host: attempt(rollout.build, host), hosts))
            finally:
                rollout.cancelled.set()
        nodes = {}
        for host, reply in rollout.step("examine", [host for host in hosts if host not in errors], {}).items():
            if "error" in reply:
                fail(host, reply["error"])
            else:
                nodes[host] = together.Node(**reply)
        if any(node.must_change for node in nodes.values()):
            together.check(nodes, [host for host in hosts if host in errors])
            if lines := together.consequences(nodes, rollout.step):
                confirm(lines)
            try:
                failures = together.restart(nodes, join, rollout.step, progress)
            except KeyboardInterrupt:
                warn("", "nodes may be down now. Repeat the command to complete the upgrade")
                raise
            for host, error in failures.items():
                fail(host, error)
        for host, node in nodes.items():
            if not node.must_change:
                attempt(rollout.switch, host)
    for host in hosts:
        if host in rollout.lacking and host not in errors:
            lacks(host, rollout.lacking[host])
    return errors


def _find_uv() -> str:
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)])
    try:
        from uv import find_uv_bin

        return str(find_uv_bin())
    except ImportError, FileNotFoundError:
        if uv := shutil.which("uv", path=path):
            return uv
    raise ConfigError('--install needs uv: run `pip install uv`, or install zmesh with the extra "lab"')


class _Rollout:
    def __init__(
        self, uv: str, name: str, settings: dict[str, Any], scratch: Path, progress: Report, warn: Report
    ) -> None:
        self.cancelled = threading.Event()  # after Ctrl-C, builds take no further step
        self._uv, self._name, self._settings, self._scratch = uv, name, settings, scratch
        self._progress, self._warn = progress, warn
        self._uv_version = subprocess.check_output([uv, "--version"], text=True).split()[1]
        self._find_uv = _FIND_UV.format(version=self._uv_version)
        self._indexes = indexes.read()
        self._inventory = packages.take_inventory(uv, self._indexes, scratch)
        self._environments: dict[str, str] = {}  # {host: the directory of its new environment}
        self.lacking: dict[str, str] = {}  # {host: the conda packages that it lacks, and the remedy}
        self._lost_host = ""  # a host whose node was stopped and did not start again
        self._packing = threading.Lock()
        self._key = keys.export(settings.get("key_file"), make=True)
        for note in self._inventory.notes:
            warn("", note)

    def build(self, host: str) -> None:
        """Build the environment on a host, unless it has it."""
        is_same_platform = self._provide_uv(host)
        wanted = self._inventory.same_platform if is_same_platform else self._inventory.other_platform
        remedy = "Create a conda environment with zmesh there, and run `zmesh up` in it"
        if self._inventory.conda_urls and is_same_platform:
            remedy = "Install micromamba, mamba or conda there, and repeat this command"
            tool, has_conda_environment = self._run(host, _FIND_CONDA).splitlines()
            try:
                if tool:
                    self._build(host, [package for package in wanted if package["manager"] != "conda"], True, tool)
                    return
            except _HostError as error:
                if has_conda_environment or build.CONDA_FAILED not in str(error):  # wheels would be a step back
                    raise
                self._warn(host, redact(str(error)))
                remedy = f"Correct the error of {tool} above, and repeat this command"
        versions = self._build(host, wanted, is_same_platform)
        names = [package["name"] for package in wanted if package["manager"] == "conda"]
        if missing := [name for name in (*names, *self._inventory.conda_programs) if name not in versions]:
            self.lacking[host] = f"it lacks the conda packages {', '.join(missing)}. {remedy}"

    def _build(self, host: str, wanted: list[Package], is_same_platform: bool, conda: str = "") -> dict[str, str]:
        """Build an environment, with the host's `conda` command if one is given. Return the installed versions."""
        urls = self._inventory.conda_urls if conda else []
        script = self._find_uv + ("wanted='>=3.11'\n" if conda else "wanted=\n") + _BUILD  # conda brings its own Python
        identity = [_PYTHON, *([package["name"], package["version"], package["sources"]] for package in wanted), *urls]
        request = {
            "source": inspect.getsource(build),
            "environment": f"env-{wheels.digest([json.dumps(identity).encode()])}",
            "packages": wanted,
            "conda": conda and [conda, urls],
            "is_same_platform": is_same_platform,
            "variables": self._indexes.for_hosts(),
            "no_index": self._indexes.no_index,
        }
        self._progress(host, f"preparing Python {_PYTHON} with {len(wanted) + len(urls)} packages")
        files: dict[str, Path] = {}
        while not self.cancelled.is_set():
            sizes = {key: path.stat().st_size for key, path in files.items()}
            if files:
                names = ", ".join(path.name.partition("-")[0] for path in files.values())
                self._progress(host, f"sending {names} ({sum(sizes.values()) / 1e6:.1f} MB) and installing")
            reply = self._call(host, script, request | {"archives": sizes}, list(files.values()))
            if "error" in reply:
                raise _HostError(reply["error"])
            if "needed" not in reply:
                self._environments[host] = reply["environment"]
                own = {package["name"] for package in wanted}
                versions = {name: version for name, version in reply["versions"].items() if name in own or not conda}
                for note in _differences(wanted, versions):
                    self._warn(host, note)
                return versions
            files = {key: self._pack(key, self._inventory.archives[key].write) for key in reply["needed"]}
        return {}

    def switch(self, host: str) -> None:
        """Make the new environment the current one, and restart the host's node if it runs in another."""
        if self._lost_host:  # the cause may be common to all hosts
            raise _HostError(f"it was left as it is, because the node of {self._lost_host} did not start again")
        self._progress(host, "switching to the environment")
        reply = self._call_installed(host, "switch", {})
        if "error" in reply:
            self._lost_host = host if reply.get("is_down") else ""
            raise _HostError(reply["error"])
        self._progress(host, "its node was restarted" if reply.get("restarted") else "up to date")

    def step(self, step: str, hosts: Sequence[str], arguments: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """See `together.Step`."""

        def take(host: str) -> dict[str, Any]:
            try:
                return self._call_installed(host, "version_change", {"step": step, "arguments": arguments})
            except _HostError as error:
                return {"error": str(error)}

        with ThreadPoolExecutor(ssh.PARALLEL_HOSTS_MAX) as pool:
            return dict(zip(hosts, pool.map(take, hosts), strict=True))

    def _call_installed(self, host: str, module: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Call `main` of a module of this package in the host's new environment, and report the notes of its reply."""
        request = {"source": f"from zmesh._install.{module} import main", "name": self._name, "key": self._key}
        python = f'"$PWD/{self._environments[host]}/bin/python"'
        script = f"{ssh.USE_INSTALLED}{python} -I -c {shlex.quote(_RUN)}"
        reply = self._call(host, script, request | fields | {"settings": self._settings})
        for note in reply.get("notes", ()):
            self._warn(host, note)
        return reply

    def _provide_uv(self, host: str) -> bool:
        """Make sure that a host has uv. Return whether the host has this machine's platform."""
        probe = f'{self._find_uv}uname -sm; echo "$UV"'
        platform, uv = self._run(host, probe).splitlines()
        is_same_platform = platform == f"{os.uname().sysname} {os.uname().machine}"
        if not uv and is_same_platform:
            self._progress(host, "sending uv")
            binary = self._pack("uv.gz", lambda path: path.write_bytes(gzip.compress(Path(self._uv).read_bytes(), 1)))
            uv = self._run(host, _RECEIVE_UV, files=[binary])  # it may need libraries that the host lacks
        if not uv:
            self._progress(host, "downloading uv")
            variables = self._indexes.for_hosts()
            default = variables.get("UV_DEFAULT_INDEX") or variables.get("UV_INDEX_URL") or "https://pypi.org/simple"
            locations = [*variables.get("UV_INDEX", "").split(), *variables.get("UV_EXTRA_INDEX_URL", "").split()]
            urls = " ".join(map(indexes.url_of, [] if self._indexes.no_index else [default, *locations]))
            self._run(
                host, _FETCH_UV, {"source": inspect.getsource(fetch_uv), "version": self._uv_version, "indexes": urls}
            )
        return is_same_platform

    def _pack(self, key: str, write: Callable[[Path], object]) -> Path:
        """Return the path of a file to send, which the first host that needs it writes."""
        path = self._scratch / key
        with self._packing:
            if not path.exists():
                path.parent.mkdir(exist_ok=True)
                write(path)
        return path

    def _call(self, host: str, script: str, request: dict[str, Any], files: Sequence[Path] = ()) -> dict[str, Any]:
        reply: dict[str, Any] = json.loads(self._run(host, script, request, files).splitlines()[-1])
        return reply

    def _run(self, host: str, script: str, request: dict[str, Any] | None = None, files: Sequence[Path] = ()) -> str:
        """Run a script in the node's directory, with the request and the files as its input. Return its output."""
        enter = f'{ssh.locate(self._name)}mkdir -p "$installed" && cd -P "$installed" && chmod 700 . || exit\n'
        stdin = [json.dumps(request).encode() + b"\n"] if request else []
        result = ssh.run(host, enter + script, [*stdin, *files], STEP_TIMEOUT_S)
        if result.error:
            raise _HostError(result.error)
        return result.output


def _differences(wanted: list[build.Package], versions: dict[str, str]) -> list[str]:
    """Describe how the packages of a host differ from those of this machine."""
    groups: dict[str, list[str]] = {}
    for package in wanted:
        name, version, manager = package["name"], package["version"], package["manager"]
        if name not in versions:
            heading = f"not installed, as no index has these packages of {manager}"
            heading = heading if manager else "not installed, as they are not available for its platform"
            groups.setdefault(heading, []).append(f"{name} {version}")
        elif versions[name] != version:
            groups.setdefault("another build", []).append(f"{name} {versions[name]} instead of {version}")
        elif manager:
            groups.setdefault(f"the same versions from the index, instead of from {manager}", []).append(name)
    for name in sorted(versions.keys() - {package["name"] for package in wanted}):
        groups.setdefault("also installed, for its platform", []).append(f"{name} {versions[name]}")
    return [f"{heading}: {', '.join(names)}" for heading, names in groups.items()]
