"""Warns if a host has another version of a distribution that tasks import there.

The driver sends the versions of its distributions with each function. A worker reports those that differ on its
host, once its tasks have imported them. A host with the program's environment reports nothing.
"""

import contextlib
import functools
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence

import msgpack

from zmesh._runtime.host import packages
from zmesh._runtime.program.code import is_sent
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import RuntimeEnvError

HOSTS_NAMED_MAX = 5  # further hosts with the same version of a distribution cause no further warnings
# Every process imports these, and their versions do not affect the results of tasks.
_OF_ZMESH = ("click", "cloudpickle", "cryptography", "lz4", "msgpack", "pyzmq", "zmesh")
_ACCELERATOR = r"\+(cpu|cu\d+|cuda[\d.]+|rocm[\d.]+|xpu)\b.*"  # a laptop and a GPU host need different builds
_PINNED = r"\s*([\w.-]+)\s*(\[.*?\])?\s*(==|~=|<|@)"

Difference = tuple[str, str]  # a distribution that a task has imported, and its version on the host


def summary() -> bytes:
    """Return this process's versions, for `ImportWatch`."""
    return _summary(len(sys.modules))


@functools.lru_cache(1)  # a notebook may install a package, which matters once it is imported
def _summary(_module_count: int) -> bytes:
    return zlib.compress(msgpack.packb(packages.versions()))


def _release(version: str) -> str:
    return re.sub(_ACCELERATOR, "", version)


class ImportWatch:
    """In a worker, reports the distributions whose versions differ from the program's, or which the program lacks.

    Args:
        of_program: The driver's `summary()`.
        cache: The directory that holds all that the program has sent or requested, which is never reported.
        requirements: The lines that pip has installed for the worker. Versions that they choose are not reported.
        report: Sends differences to the driver.
    """

    def __init__(
        self, of_program: bytes, cache: str, requirements: Sequence[str], report: Callable[[list[Difference]], None]
    ) -> None:
        theirs = msgpack.unpackb(zlib.decompress(of_program))
        own_paths = [path for path in sys.path if not shared.contains(path)]  # the others would cost a round trip
        installed = packages.installed(own_paths)
        unequal = {name: own for name, own in installed.items() if own.version != theirs.get(name)}
        inside = os.path.join(os.path.realpath(cache), "")
        sent = [path for path in own_paths if unequal and os.path.realpath(path).startswith(inside)]
        pinned = {packages.normalize(found[1]) for line in requirements if (found := re.match(_PINNED, line))}
        self._inputs = of_program, set(sys.path)
        self._report = report
        self._module_count = 0
        self._unreported = {
            name: own
            for name, own in unequal.items()
            if name not in (*_OF_ZMESH, *pinned)
            and _release(own.version) != _release(theirs.get(name, ""))
            and not any(_provides(directory, own) for directory in sent)
        }

    def is_for(self, of_program: bytes) -> bool:
        """Return whether this watch has compared that summary with the current import path."""
        return self._inputs == (of_program, set(sys.path))

    def check(self) -> None:
        """Report the distributions that were imported since the last call. Thread-safe."""
        if self._unreported and self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            imported = {name: own for name, own in self._unreported.items() if _is_used(own)}
            if imported:
                self._unreported = {name: own for name, own in self._unreported.items() if name not in imported}
                self._report([(name, own.version) for name, own in imported.items()])


def _is_used(distribution: packages.Distribution) -> bool:
    """Return whether a distribution has been imported, rather than modules of the program with the same names."""
    modules = (sys.modules.get(name) for name in packages.modules_of(distribution.path))
    return any(module is not None and not is_sent(module) for module in modules)


def _provides(directory: str, distribution: packages.Distribution) -> bool:
    """Return whether a directory on the import path contains a distribution, or a module that takes its place."""
    paths = [os.path.join(directory, *name.split(".")) for name in packages.modules_of(distribution.path)]
    has_module = any(os.path.exists(path + suffix) for path in paths for suffix in (".py", "/__init__.py"))
    return has_module or os.path.dirname(distribution.path) == directory


@contextlib.contextmanager
def failing_if_imported() -> Iterator[None]:
    """Raise RuntimeEnvError if the block puts another version of an imported distribution on the import path."""
    before = packages.installed()
    yield
    for name, new in packages.installed().items():
        old = before.get(name, new)
        if old.version != new.version and name not in _OF_ZMESH and packages.is_imported(old):
            raise RuntimeEnvError(
                f"tasks would use {name} {old.version} instead of the runtime_env's {new.version}, because their node "
                "has already imported it. Start the node with `zmesh up`, or install that version for the program",
            )


class VersionWarnings:
    """In a driver, turns the reports of workers into one warning for each host and distribution."""

    def __init__(self) -> None:
        self._first_seen: dict[str, tuple[str, str]] = {}  # (host, version) of distributions that the program lacks
        self._named: dict[tuple[str, str], set[str]] = {}  # the hosts of past warnings, by (distribution, version)

    def warning(self, host: str, differences: Sequence[Difference]) -> str:
        """Return the warning for a worker's report, or "" if it has nothing new."""
        new = sorted(one for one in differences if host not in self._named.get(one, ()))
        own, described, pins = packages.installed() if new else {}, [], []
        for name, version in new:
            other, expected = (
                ("the program", own[name].version)
                if name in own
                else self._first_seen.setdefault(name, (f"host {host}", version))
            )
            named = self._named.setdefault((name, version), set())
            if _release(version) != _release(expected) and len(named) < HOSTS_NAMED_MAX:
                named.add(host)
                described.append(f"{name} {version} ({other} has {expected})")
                pins.append(f"{name}=={_release(expected)}")
        if not pins:
            return ""
        remedy = f"Run `pip install {' '.join(pins)}` there and restart its node"
        if "UV" in os.environ and os.path.isfile("uv.lock"):  # `uv run` sets this variable
            remedy = 'To give tasks the packages of this project, call zmesh.init(runtime_env={"uv": "uv.lock"})'
        elif all(pin.partition("=")[0] in own for pin in pins):
            remedy += ", or copy this environment with `zmesh up --hosts HOSTS --install`"
        return (
            f"host {host} has {', '.join(described)}, so tasks there may give other results. {remedy}. "
            "`zmesh doctor` lists the differences of all hosts"
        )
