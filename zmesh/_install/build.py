"""Builds and verifies an environment. It runs on a host that may lack zmesh, so it imports only the standard library.

The working directory is the node's directory. Standard input holds the request as a line of JSON, and then the content
of the archives that the request lists. The reply is a line of JSON.
"""

import contextlib
import fcntl
import glob
import hashlib
import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NotRequired, TypedDict

READY_FILE = "zmesh.json"  # in a verified environment: the reply of its build
ARCHIVES = "archives"  # files that were sent to this host, kept so that the next build does not need them again
CONDA_FAILED = "could not create the environment"
VERIFY_TIMEOUT_S = 180.0
_CHUNK_BYTES = 1 << 20
_VERIFY = """
import numpy, zmesh, zmesh_cli.node
with zmesh.init("local", num_cpus=1):
    assert zmesh.get(zmesh.remote(lambda: numpy.arange(3)).remote()).sum() == 3
"""
# Any other failure, such as an unreachable index, says nothing about the package, and ends the installation.
_UNAVAILABLE = re.compile(r"No solution found|Failed to (download and )?build|is incompatible with")


class Source(TypedDict):
    """A place from which a package can be installed."""

    kind: str  # "index", "wheel" (from an index, but never built) or "archive"
    location: str  # a requirement, or the key of an archive
    code: NotRequired[str]  # what `code_digest` must return afterwards, since an index may have an unrelated namesake


class Package(TypedDict):
    """A package of the user's machine."""

    name: str
    version: str
    sources: list[Source]  # the best one first
    manager: str  # who installed it there, unless that was pip or uv
    is_optional: bool  # whether the installation goes on if no source works


class BuildError(Exception):
    """The environment cannot be built."""


def normalize(name: str) -> str:
    """Return the canonical form of a package's name."""
    return re.sub(r"[-_.]+", "-", name).lower()


def code_digest(distribution: importlib.metadata.Distribution) -> str:
    """Return a digest of the names and recorded hashes of a package's Python files."""
    rows = re.findall(r"^(?!\.\./)(.*\.py,[^,]*),", distribution.read_text("RECORD") or "", re.MULTILINE)
    return hashlib.sha256("\n".join(sorted(rows)).encode()).hexdigest()


@contextlib.contextmanager
def locked() -> Iterator[None]:
    """Wait until no other installation uses the working directory."""
    with open("lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def main(request: dict[str, Any]) -> None:
    """Build the environment that the request describes, unless it exists."""
    with locked():
        environment, reply = _choose(request["environment"])
        try:
            _receive(request["archives"])
            reply = reply or _Builder(environment, request).build()
        except (BuildError, OSError, subprocess.TimeoutExpired) as error:
            reply = {"error": str(error)}
        if not (environment / READY_FILE).exists():
            shutil.rmtree(environment, ignore_errors=True)
    print(json.dumps(reply | {"environment": environment.name}))


def _choose(name: str) -> tuple[Path, dict[str, Any]]:
    """Return an intact environment and the reply of its build, or else the directory in which to build, and {}.

    An environment whose packages were changed is left alone, because a node may run in it.
    """
    changed = []
    for environment in sorted(Path.cwd().glob(f"{name}*")):
        if (environment / READY_FILE).exists() and _is_usable(environment / "bin/python"):
            reply = json.loads((environment / READY_FILE).read_text())
            present = {(normalize(package.name), package.version) for package in _installed(environment)}
            if present.issuperset(reply["versions"].items()):
                return environment, reply
            changed.append(environment.name)
    names = [name, *(f"{name}-{number + 2}" for number in range(len(changed)))]
    return Path(next(one for one in names if one not in changed)).absolute(), {}


def _is_usable(python: Path) -> bool:
    """Return False if an upgrade of the system has removed the interpreter of an environment, or replaced it."""
    if not python.exists():
        return False
    process = subprocess.run([python, "-I", "-c", "import zmesh"], capture_output=True, check=False)
    return b"No module named 'zmesh'" not in process.stderr  # other failures may pass, and a node may be running in it


def _absent_archives(sources: dict[str, Any]) -> list[str]:
    keys = [source["location"] for source in sources.values() if source["kind"] == "archive"]
    return [key for key in keys if not Path(ARCHIVES, key).exists()]


def _installed(environment: Path) -> list[importlib.metadata.Distribution]:
    path = glob.glob(f"{glob.escape(str(environment))}/lib/python*/site-packages")
    return list(importlib.metadata.distributions(path=path))


def _receive(sizes: dict[str, int]) -> None:
    for key, remaining in sizes.items():
        path = Path(ARCHIVES, key)
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path.with_name("partial"), "wb") as file:
            while remaining:
                chunk = sys.stdin.buffer.read(min(remaining, _CHUNK_BYTES))
                if not chunk:
                    raise BuildError("the connection was closed")
                remaining -= file.write(chunk)
        path.with_name("partial").rename(path)


class _Builder:
    def __init__(self, environment: Path, request: dict[str, Any]) -> None:
        self._environment = environment
        self._python = str(environment / "bin/python")
        self._request = request
        self._packages: list[Package] = request["packages"]
        self._uv = os.environ["UV"]
        self._used: dict[str, Source] = {}  # {package: where it came from}
        self._errors: dict[str, str] = {}  # {package: why its last source failed}

    def build(self) -> dict[str, Any]:
        """Return either the archives that are needed first, or the versions that were installed."""
        shutil.rmtree(self._environment, ignore_errors=True)
        if needed := _absent_archives(self._sources(0)):
            return {"needed": needed}  # before conda does its work, which would have to be repeated
        if self._request.get("conda"):
            self._create_with_conda(*self._request["conda"])
        elif error := self._run_uv(["venv", "--python", sys.executable, str(self._environment)]):
            raise BuildError(error)
        for attempt in range(max(len(package["sources"]) for package in self._packages)):
            sources = self._sources(attempt)
            if needed := _absent_archives(sources):
                return {"needed": needed}
            for kind in ("index", "wheel", "archive"):
                self._install([(name, source) for name, source in sources.items() if source["kind"] == kind])
            self._reject_namesakes(sources)
        self._check_required_packages()
        return self._finish()

    def _sources(self, attempt: int) -> dict[str, Any]:
        """Return the source to try for each package that is not installed yet."""
        return {
            package["name"]: package["sources"][attempt]
            for package in self._packages
            if package["name"] not in self._used and attempt < len(package["sources"])
        }

    def _check_required_packages(self) -> None:
        for package in self._packages:
            # The user's own project can be built on any platform, so a failure means that this host lacks something.
            is_own = any(source["kind"] == "archive" for source in package["sources"])
            if package["name"] not in self._used and (is_own or not package["is_optional"]):
                raise BuildError(f"{package['name']} cannot be installed:\n{self._errors[package['name']]}")

    def _finish(self) -> dict[str, Any]:
        """Complete and verify the environment, and mark it as ready. Return what it contains."""
        if not self._request["is_same_platform"]:
            self._install_platform_dependencies()
        if not (self._environment / "bin/uv").exists():
            (self._environment / "bin/uv").symlink_to(self._uv)
        self._verify()
        reply = {
            "versions": {normalize(package.name): package.version for package in _installed(self._environment)},
            "archives": [source["location"] for source in self._used.values() if source["kind"] == "archive"],
        }
        (self._environment / "partial").write_text(json.dumps(reply))
        (self._environment / "partial").rename(self._environment / READY_FILE)
        return reply

    def _create_with_conda(self, tool: str, urls: list[str]) -> None:
        with tempfile.NamedTemporaryFile("w", suffix=".txt", dir=Path.cwd()) as file:  # URLs may hold credentials
            print("@EXPLICIT", *urls, sep="\n", file=file, flush=True)
            command = [tool, "create", "--yes", "--quiet", "--prefix", str(self._environment), "--file", file.name]
            process = subprocess.run(command, input="", capture_output=True, text=True, errors="replace", check=False)
        if process.returncode:
            raise BuildError(f"{tool} {CONDA_FAILED}:\n{_tail(process.stderr or process.stdout)}")

    def _install(self, sources: list[tuple[str, Source]]) -> None:
        """Install packages whose sources are of one kind. Bisect the list to find those that are not available."""
        if not sources:
            return
        options = ["--no-deps", *["--no-build"] * (sources[0][1]["kind"] == "wheel")]
        error = self._pip_install([_requirement(name, source) for name, source in sources], options)
        if not error:
            self._used.update(sources)
        elif not _UNAVAILABLE.search(error):
            raise BuildError(error)
        elif len(sources) == 1:
            self._errors[sources[0][0]] = error
        else:
            self._install(sources[: len(sources) // 2])
            self._install(sources[len(sources) // 2 :])

    def _reject_namesakes(self, sources: dict[str, Source]) -> None:
        """Leave a package to its next source if the index has other code under its name and version."""
        for distribution in _installed(self._environment):
            name = normalize(distribution.name)
            if (
                name in self._used
                and name in sources
                and sources[name].get("code") not in (None, code_digest(distribution))
            ):
                del self._used[name]
                self._errors[name] = "the index has other code under this name and version"

    def _install_platform_dependencies(self) -> None:
        """Install what the packages need only on this platform, such as the CUDA libraries of torch on Linux."""
        known = {package["name"] for package in self._packages}
        requirements = [
            requirement
            for package in _installed(self._environment)
            for requirement in package.requires or ()
            if re.search(r";.*(platform|os_name)", requirement)
            and not re.search(r";.*\bextra\b", requirement)
            and normalize(re.split(r"[^\w.-]", requirement)[0]) not in known
        ]
        # The constraints keep uv from replacing any package, and from looking for a local one on the index.
        constraints = self._environment / "constraints.txt"
        constraints.write_text("\n".join(_requirement(name, source) for name, source in self._used.items()))
        if requirements and (error := self._pip_install(requirements, ["--constraint", constraints.name])):
            raise BuildError(error)

    def _verify(self) -> None:
        process = subprocess.run(
            [self._python, "-I", "-c", _VERIFY],
            cwd=self._environment / "bin",
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=VERIFY_TIMEOUT_S,
            check=False,
        )
        if process.returncode:
            raise BuildError(f"the new environment cannot run a task:\n{_tail(process.stderr)}")

    def _pip_install(self, requirements: list[str], options: list[str]) -> str:
        options = [*options, *["--no-index"] * self._request["no_index"], "--directory", str(self._environment)]
        return self._run_uv(["pip", "install", "--python", self._python, *options, "-r", "-"], "\n".join(requirements))

    def _run_uv(self, arguments: list[str], stdin: str = "") -> str:
        """Return uv's error message, or "" if it succeeded."""
        process = subprocess.run(
            [self._uv, "--quiet", *arguments],
            input=stdin,
            env=os.environ | self._request["variables"] | {"UV_NO_WRAP": "1", "NO_COLOR": "1"},
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        return _tail(process.stderr) or f"uv exited with code {process.returncode}" if process.returncode else ""


def _requirement(name: str, source: Source) -> str:
    if source["kind"] == "archive":
        return f"{name} @ {Path(ARCHIVES, source['location']).absolute().as_uri()}"
    return source["location"]


def _tail(output: str) -> str:
    """Shorten a long message. uv names the failure at the beginning, and Python at the end."""
    lines = [line for line in output.splitlines() if line.strip()]
    return "\n".join(lines if len(lines) <= 16 else [*lines[:4], "...", *lines[-11:]])
