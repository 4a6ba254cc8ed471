"""The checks of `zmesh doctor`. They detect problems that would affect a node started from this process."""

import importlib.metadata
import os
import platform
import re
import resource
import shutil
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.scheduling.memory_monitor import STEADY_AT
from zmesh._runtime.host import addresses, capacity, descriptors, gpus, packages, rundir
from zmesh._runtime.monitoring.recorder import RECORDER_BYTES
from zmesh._runtime.network.keyring import Keyring, keyring_path
from zmesh._system import cgroups
from zmesh._version import __version__
from zmesh.exceptions import ConfigError

OK, WARNING, PROBLEM = "ok", "warning", "problem"
LINUX_MIN = "5.4"
LOW_BYTES = 1 << 30  # warn if usable memory, or free disk space for spilling, is below this
_FOR_DEVELOPERS = ("test", "test-s3", "libraries", "perf", "docs", "dev")  # package extras that users do not need


@dataclass(slots=True, frozen=True)
class Check:
    """The result of one check. A warning limits what zmesh can do; a problem keeps it from working."""

    name: str
    status: str
    found: str
    advice: str = ""


def check_host(node: str, key_file: str | None) -> list[Check]:
    """Check this host. If a node with the given name is running, also check that node's log."""
    record = None if rundir.is_address(node) else rundir.find(node)
    checks = [_versions(), *_packages(), _cpus(), _memory(), _open_files(record), *_file_size(record)]
    checks += [_gpus(), _spilling()]
    if record is None:
        return [*checks, _sockets(node), _key(key_file)]
    checks.append(Check("sockets", OK, f"in {rundir.base()}"))
    key_file = key_file or record.get("settings", {}).get("key_file")
    return [*checks, _key(key_file), *_address(record), *_notice(rundir.RunDir(record["path"]).log_path())]


def _numbers(version: str) -> list[int]:
    """Parse a version string into three integers, padded with zeros."""
    release = re.match(r"[\d.]*", version)
    return [*map(int, re.findall(r"\d+", release[0] if release else "")), 0, 0, 0][:3]


def _gib(nbytes: float) -> str:
    return f"{nbytes / (1 << 30):,.1f} GiB"


def _split(error: ConfigError) -> tuple[str, str]:
    """Split an error message at a colon into its cause and its advice."""
    cause, _, advice = str(error).rpartition(": ")
    return (cause, advice) if cause else (advice, "")


def _versions() -> Check:
    system, kernel = _system.name_and_version()
    numpy = packages.versions().get("numpy", "")
    details = f"zmesh {__version__}, Python {platform.python_version()}, NumPy {numpy}, "
    details += f"{system} {kernel}".strip()
    if system == "Linux" and _numbers(kernel) < _numbers(LINUX_MIN):
        return Check("versions", PROBLEM, details, f"upgrade to Linux {LINUX_MIN} or later")
    return Check("versions", OK, details)


def _packages() -> list[Check]:
    """Report each installed package that is older than the version required by zmesh or by one of its extras."""
    try:
        requirements = importlib.metadata.requires("zmesh") or []
    except importlib.metadata.PackageNotFoundError:  # the package was copied, not installed
        return []
    checks: dict[str, Check] = {}
    for requirement in requirements:
        parts = re.fullmatch(r'([\w.-]+) ?>=([\d.]+)(?: ?; extra == "(.+)")?', requirement)
        if parts is None:
            continue
        name, lowest, extra = parts.groups()
        if extra in _FOR_DEVELOPERS:
            continue
        installed = next((package.version for package in importlib.metadata.distributions(name=name)), lowest)
        if _numbers(installed) < _numbers(lowest):
            text = f"{name} {installed} is too old for {f'the extra `{extra}`' if extra else 'zmesh'}"
            advice = f"pip install '{name}>={lowest}'"
            checks.setdefault(name, Check("packages", WARNING if extra else PROBLEM, text, advice))
    return list(checks.values())


def _cpus() -> Check:
    total, allowed, quota = os.cpu_count() or 1, len(_system.allowed_cpus()), cgroups.cpu_limit()
    details = f"{cgroups.usable_cpus()} of {total}"
    if quota is not None and quota < allowed:
        details += f", limited by a cgroup quota of {quota:g}"
    elif allowed < total:
        details += ", limited by CPU affinity"
    if quota is not None and quota < 1:
        advice = "allow at least one CPU: a node that is throttled may respond so late that others consider it dead"
        return Check("cpus", WARNING, details, advice)
    return Check("cpus", OK, details)


def _memory() -> Check:
    usable, physical = capacity.memory_bytes(), capacity.physical_memory_bytes()
    details = _gib(usable) + (f" of {_gib(physical)}, limited by a cgroup" if usable < physical else "")
    details += f"; the object store gets {_gib(capacity.store_bytes({}))} by default"
    used = max([capacity.host_memory_share(), *map(cgroups.memory_share, cgroups.memory_limits())])
    if used >= STEADY_AT:
        advice = "free some memory or raise the limit: a node holds tasks back when so little is left"
        return Check("memory", WARNING, f"{details}; {used:.0%} is in use", advice)
    if usable < LOW_BYTES:
        return Check(
            "memory", WARNING, details, f"raise the limit to {_gib(LOW_BYTES)} or more, or tasks may be killed"
        )
    return Check("memory", OK, details)


def _open_files(record: dict[str, Any] | None) -> Check:
    """Check the running node's open-file limit. If no node is running, check the limit that a new node would get."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    whose = ""
    if record is not None and (node_limit := _system.soft_limit_of(record["pid"], resource.RLIMIT_NOFILE)) is not None:
        hard, whose = node_limit, " for the running node"
    if _system.OPEN_FILES_MAX and not 0 <= hard <= _system.OPEN_FILES_MAX:
        hard = _system.OPEN_FILES_MAX
    if hard == resource.RLIM_INFINITY:
        return Check("open files", OK, "no limit")
    if hard >= descriptors.RECOMMENDED_LIMIT:
        return Check("open files", OK, f"up to {hard:,}{whose}")
    advice = (
        f"raise the hard limit (`ulimit -Hn`) to {descriptors.RECOMMENDED_LIMIT}: in /etc/security/limits.conf, with "
        "LimitNOFILE= in systemd, or with --ulimit nofile= in Docker; then restart the node"
    )
    if hard < descriptors.REQUIRED_LIMIT:
        return Check("open files", PROBLEM, f"up to {hard}, and a node needs {descriptors.REQUIRED_LIMIT}", advice)
    return Check("open files", WARNING, f"up to {hard:,}{whose}, enough for {descriptors.capacity(hard)}", advice)


def _file_size(record: dict[str, Any] | None) -> list[Check]:
    """Report a file size limit on this process or the running node. The limit also applies to shared memory."""
    own_limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    limits = [own_limit]
    if record is not None and (node_limit := _system.soft_limit_of(record["pid"], resource.RLIMIT_FSIZE)) is not None:
        limits.append(node_limit)
    limit = min((value for value in limits if value != resource.RLIM_INFINITY), default=None)
    if limit is None:
        return []
    workers = limit // RECORDER_BYTES
    details = f"up to {limit:,} bytes, which limits each object and spill file, and a node to {workers:,} workers"
    advice = "remove the limit: `ulimit -f unlimited`, or LimitFSIZE=infinity in systemd; then restart the node"
    return [Check("file size", WARNING if workers else PROBLEM, details, advice)]


def _gpus() -> Check:
    installed, count, variable = gpus.installed(), len(gpus.visible()), gpus.variable()
    models = ", ".join(dict.fromkeys(filter(None, installed)))
    details = f"{count or 'none'}{f' ({models})' if models and count else ''}"
    if variable is None:
        return Check("gpus", OK, details)
    details += f", from {variable}={os.environ[variable]}"
    if installed and not count:
        return Check("gpus", WARNING, f"{details}; the driver lists {len(installed)}", f"unset {variable} to use them")
    if count > len(installed) and "MIG-" not in os.environ[variable]:
        advice = f"check the driver with nvidia-smi or rocm-smi, or correct {variable}"
        return Check("gpus", WARNING, f"{details}, but the driver lists {len(installed) or 'none'}", advice)
    return Check("gpus", OK, details)


def _spilling() -> Check:
    directory, advice = capacity.spill_settings({}).directory, "choose another directory with `zmesh up --spill-dir`"
    if not directory:
        return Check("spilling", WARNING, "no directory is writable, so objects must fit into the store", advice)
    free = shutil.disk_usage(directory).free
    details = f"{_gib(free)} free in {directory}"
    return Check("spilling", WARNING, details, advice) if free < LOW_BYTES else Check("spilling", OK, details)


def _sockets(node: str) -> Check:
    try:
        base = rundir.base()
        rundir.RunDir(os.path.join(base, "default" if rundir.is_address(node) else node))  # checks the path's length
    except ConfigError as error:
        return Check("sockets", PROBLEM, *_split(error))
    if not _is_writable(base):
        return Check("sockets", WARNING, f"`zmesh up` cannot create files in {base}", rundir.remedy())
    return Check("sockets", OK, f"in {base}")


def _is_writable(directory: str) -> bool:
    """Test a directory by creating a file in it, because permission bits can mislead, especially for root."""
    try:
        os.close(_system.unnamed_file(directory))
    except OSError:
        return False
    return True


def _key(key_file: str | None) -> Check:
    try:
        path = keyring_path("default", key_file)
        if key_file or os.path.lexists(os.path.dirname(path)):
            Keyring.load(path)
            return Check("key", OK, f"{path}, private")
    except ConfigError as error:
        return Check("key", PROBLEM, *_split(error))
    parent = path
    while not os.path.exists(parent):
        parent = os.path.dirname(parent)
    if not _is_writable(parent):
        advice = "set HOME or XDG_CONFIG_HOME to a writable directory, or pass --key-file"
        return Check("key", WARNING, f"none, and `zmesh up` cannot create one in {parent}", advice)
    return Check("key", OK, "none yet; `zmesh up` creates one, `zmesh key import` imports the key of an existing mesh")


def _address(record: dict[str, Any]) -> list[Check]:
    """Report a problem if the node's listening address is no longer assigned to this host."""
    host = record.get("host")
    if host is None or addresses.is_assigned(host):
        return []
    details = f"the node uses the address {host}, which this host no longer has, so no member can reach it"
    return [Check("address", PROBLEM, details, "restart the node with `zmesh down` and `zmesh up --host auto --join`")]


def _notice(log_path: str) -> list[Check]:
    """Return a warning if the node has logged a failure of its `--leave-when` command."""
    try:
        with open(log_path, errors="replace") as log:
            lines = [line.partition("zmesh node: ")[2].strip() for line in log if "--leave-when failed" in line]
    except OSError:
        return []
    return [Check("notice", WARNING, line, "run the command by hand, and correct it") for line in lines[-1:]]
