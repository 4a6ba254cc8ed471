"""Start and stop nodes on other hosts over SSH: the Python API behind `zmesh up --hosts`.

The calling machine needs no node of its own and does not join the mesh. All functions can be called from any thread.
"""

import contextlib
import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from zmesh import keys
from zmesh._base.dataclass import dataclass
from zmesh._base.text import read_settings
from zmesh._runtime.host.machine import is_loopback_address
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._runtime.host.ssh import ScriptResult

LOOK_TIMEOUT_S = 60.0
START_TIMEOUT_S = 180.0  # longer than `zmesh up` waits for a node to start and to join an overloaded mesh
SEEDS_MAX = 3  # the number of existing members that a new node is told to join

# systemd removes the directory of a node at the user's last logout, which is when ssh ends.
_ENABLE_LINGER = """case "$XDG_RUNTIME_DIR" in /run/user/*)
loginctl --no-ask-password enable-linger </dev/null >/dev/null 2>&1 ||
echo "zmesh: systemd stops the node at logout unless an admin runs: loginctl enable-linger $(id -un)" ;; esac
"""
_FORGET_UPGRADE = 'rm -f "$installed/stopped.json"\n'  # left by an interrupted one; see _install/version_change.py
_HOST = re.compile(r"[A-Za-z0-9_\[][^\s,]*")
_FILE_NAME = re.compile(r"(?i)[^:,]*(/[^:,]*|\.(txt|csv|lst|list|conf|cfg))")  # no host has such a name


@dataclass(slots=True, frozen=True)
class HostResult:
    """The result of starting or stopping the node on one host.

    Attributes:
        host: The host, as it was given.
        text: A one-line message for the user.
        address: The address of the node, or "" if it is not running.
        failed: Whether the operation failed.
    """

    host: str
    text: str
    address: str = ""
    failed: bool = False


Tell = Callable[[HostResult], None]


def parse(text: str) -> list[str]:
    """Parse a list of hosts.

    Args:
        text: A comma-separated list such as `a,b,c`, or the path of a file in which hosts are separated by newlines or
            commas and `#` starts a comment.

    Raises:
        ConfigError: The list is empty, a host is invalid or listed twice, or the file cannot be read.
    """
    names = text.split(",")
    path = os.path.expanduser(text)
    if (os.path.exists(path) and not os.path.isdir(path)) or _FILE_NAME.fullmatch(text):
        try:
            names = re.split(r"[,\n]", re.sub(r"#.*", "", read_settings(path)))
        except OSError as error:
            raise ConfigError(f"cannot read the hosts file {text}: {error}") from None
    found = [name.strip() for name in names if name.strip()]
    wrong = next((name for name in found if not _HOST.fullmatch(name)), None)
    if wrong is not None:
        raise ConfigError(
            f"{wrong!r} is not a valid host: use names that ssh accepts, as a,b,c or in a file with one per line"
        )
    if not found:
        raise ConfigError(f"--hosts {text!r} contains no hosts")
    if len(dict.fromkeys(found)) != len(found):
        raise ConfigError("a host is listed twice: list each host once, because it needs only one node")
    return found


def _run(
    hosts: list[str], script: str, stdin: str, timeout_s: float, name: str = "default"
) -> "Iterator[ScriptResult]":
    from zmesh._runtime.host import ssh

    return ssh.run_on_all(hosts, script, stdin, timeout_s, name)


def _address_in(output: str) -> str:
    """Return the address in the output of `zmesh status --json`, or "". A wrapper script may print other lines."""
    for brace in re.finditer(r"^\{", output, re.MULTILINE):
        with contextlib.suppress(ValueError, LookupError):
            return str(json.JSONDecoder().raw_decode(output, brace.start())[0]["members"][0]["address"])
    return ""


def _mounts_in(output: str) -> str:
    """Return what the output of `zmesh status --json` says about shared directories, as a further sentence."""
    from zmesh._runtime.share import ability

    for brace in re.finditer(r"^\{", output, re.MULTILINE):
        with contextlib.suppress(ValueError):
            return f" It {ability.describe(json.JSONDecoder().raw_decode(output, brace.start())[0].get('mounts', ()))}."
    return ""


def start(
    hosts: list[str],
    options: list[str],
    tell: Tell,
    *,
    name: str = "default",
    key_file: str | None = None,
    join: tuple[str, ...] = (),
) -> list[HostResult]:
    """Start a node on each host, all in one mesh.

    The mesh key is created if necessary and copied to the hosts first. A node that is already running is kept and the
    others join it, so a second call starts only the missing nodes.

    Args:
        hosts: The hosts, as names that ssh accepts.
        options: Command-line options of `zmesh up` for every host, except for those that are parameters here.
        tell: Called with each host's result as soon as it is known.
        name: The name of each node.
        key_file: The path of the keyring, on this machine and on the hosts.
        join: Addresses of members to join. If empty, the hosts form a new mesh.

    Returns:
        One result per host, in order of completion.

    Raises:
        ConfigError: The key cannot be read or created.
    """
    return _start(hosts, options, tell, name, key_file, join, {})


def _start(
    hosts: list[str],
    options: list[str],
    tell: Tell,
    name: str,
    key_file: str | None,
    join: tuple[str, ...],
    errors: dict[str, str],
) -> list[HostResult]:
    """Like `start`, but start no node on the hosts in `errors`. If one is running there, the others still join it."""
    line = keys.export(key_file, make=True) + "\n"
    ring = f" --key-file {shlex.quote(key_file)}" if key_file else ""
    take_key = f'"$zmesh" key import{ring} >/dev/null || exit\n'
    status = f'"$zmesh" status --json --node {shlex.quote(name)} 2>/dev/null || true'
    results: list[HostResult] = []

    def note(result: HostResult) -> None:
        results.append(result)
        tell(result)

    def up(some: list[str], seeds: list[str]) -> None:
        words = ["--host", "auto", *options, "--name", name, *(word for seed in seeds for word in ("--join", seed))]
        script = f'{_ENABLE_LINGER}"$zmesh" up {shlex.join(words)} || exit\n{_FORGET_UPGRADE}{status}'
        for reply in _run(some, script, "", START_TIMEOUT_S, name):
            match = re.search(r"address (\S+)\.$", reply.output, re.MULTILINE)
            if reply.error or match is None:
                note(HostResult(reply.host, reply.error or "the node did not report its address", failed=True))
            else:
                lines = [line for line in reply.output.splitlines() if line.startswith(("node ", "zmesh: "))]
                note(HostResult(reply.host, " ".join(reversed(lines)) + _mounts_in(reply.output), match[1]))

    running: dict[str, str] = {}  # {host: address of its node}
    ready: list[str] = []
    for reply in _run(hosts, take_key + status, line, LOOK_TIMEOUT_S, name):
        address = "" if reply.error else _address_in(reply.output)
        if reply.host in errors and not address:
            results.append(HostResult(reply.host, errors[reply.host], failed=True))
        elif reply.error:
            note(HostResult(reply.host, reply.error, failed=True))
        elif not address:
            ready.append(reply.host)
        elif is_loopback_address(address):
            why = (
                f"node {name} is already running there on the loopback address {address}, which other hosts "
                "cannot reach: stop it first, or use another --name"
            )
            note(HostResult(reply.host, why, failed=True))
        else:
            running[reply.host] = address
            note(HostResult(reply.host, f"node {name} is already running: address {address}", address))
    ready.sort(key=hosts.index)
    seeds = [*join] or list(running.values())[:SEEDS_MAX]
    while ready and not seeds:
        up([ready.pop(0)], [])
        seeds = [results[-1].address] if results[-1].address else []
    if ready:
        up(ready, seeds)
    return results


def stop(hosts: list[str], options: list[str], tell: Tell) -> list[HostResult]:
    """Stop the node on each host.

    Args:
        hosts: The hosts, as names that ssh accepts.
        options: Command-line options of `zmesh down` for every host.
        tell: Called with each host's result as soon as it is known.

    Returns:
        One result per host, in order of completion.
    """
    results: list[HostResult] = []
    for reply in _run(hosts, f'"$zmesh" down {shlex.join(options)}', "", START_TIMEOUT_S):
        said = ", ".join(reply.output.splitlines())
        results.append(HostResult(reply.host, reply.error or said, failed=bool(reply.error)))
        tell(results[-1])
    return results
