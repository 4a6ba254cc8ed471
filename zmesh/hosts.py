"""Nodes on other hosts, started and stopped over ssh: the functions behind `zmesh up --hosts`, for scripts. Any thread.

Nothing has to run on the machine from which they are called, and it does not become a member.
"""

import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from zmesh import keys
from zmesh._dataclass import dataclass
from zmesh._text import read_settings
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh.runtime.host.ssh import Answer

LOOK_TIMEOUT_S = 60.0
START_TIMEOUT_S = 90.0
SEEDS_MAX = 3  # members that each newcomer is told to join

# systemd removes the directory of a node at the user's last logout, which is when ssh ends.
_STAY = """case "$XDG_RUNTIME_DIR" in /run/user/*)
loginctl --no-ask-password enable-linger </dev/null >/dev/null 2>&1 ||
echo "zmesh: systemd ends it at logout, until an administrator runs: loginctl enable-linger $(id -un)" ;; esac
"""
_HOST = re.compile(r"[A-Za-z0-9_\[][^\s,]*")
_FILE_NAME = re.compile(r"(?i)[^:,]*(/[^:,]*|\.(txt|csv|lst|list|conf|cfg))")  # no host has such a name


@dataclass(slots=True, frozen=True)
class HostResult:
    """What became of the node of one host. `text` is a line for the user; `address` is "" if it does not run."""

    host: str
    text: str
    address: str = ""
    failed: bool = False


Tell = Callable[[HostResult], None]


def parse(text: str) -> list[str]:
    """Return the hosts of `a,b,c`, or of a file that has them in lines or between commas; `#` begins a comment.

    Raises:
        ConfigError: there is none, one is named twice, a line is no host, or the file cannot be read.
    """
    names = text.split(",")
    path = os.path.expanduser(text)
    if (os.path.exists(path) and not os.path.isdir(path)) or _FILE_NAME.fullmatch(text):
        try:
            names = re.split(r"[,\n]", re.sub(r"#.*", "", read_settings(path)))
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"cannot read the hosts file {text}: {error}") from None
    found = [name.strip() for name in names if name.strip()]
    wrong = next((name for name in found if not _HOST.fullmatch(name)), None)
    if wrong is not None:
        raise ConfigError(f"{wrong!r} is no host: give names as ssh takes them, as a,b,c or as a file with one a line")
    if not found:
        raise ConfigError(f"--hosts {text!r} names no host")
    if len(dict.fromkeys(found)) != len(found):
        raise ConfigError("a host is named twice: a host needs one node only")
    return found


def _run(hosts: list[str], script: str, stdin: str, timeout_s: float) -> "Iterator[Answer]":
    from zmesh.runtime.host import ssh

    return ssh.run_on_all(hosts, script, stdin, timeout_s)


def start(
    hosts: list[str], options: list[str], tell: Tell, *, name: str = "default", key_file: str | None = None,
    join: tuple[str, ...] = (),
) -> list[HostResult]:  # fmt: skip
    """Start a node on each host, all in one mesh. The key is carried there first, and made if there is none.

    A host whose node runs already keeps it, and the others join that one: so a second call adds what is missing.

    Args:
        options: of `zmesh up`, for each of them, without those that have a name here.
        tell: is called with each host as soon as its fate is known.
        name: of each node.
        key_file: path of the keyring, here and there.
        join: members to join; without any, the hosts make a mesh of their own.

    Raises:
        ConfigError: the key cannot be read or made.
    """
    line = keys.export(key_file, make=True) + "\n"
    ring = f" --key-file {shlex.quote(key_file)}" if key_file else ""
    take_key = f'"$zmesh" key import{ring} >/dev/null || exit\n'
    results: list[HostResult] = []

    def note(result: HostResult) -> None:
        results.append(result)
        tell(result)

    def up(some: list[str], seeds: list[str]) -> None:
        words = [*options, "--name", name, "--host", "auto", *(word for seed in seeds for word in ("--join", seed))]
        for answer in _run(some, f'{_STAY}"$zmesh" up {shlex.join(words)}', "", START_TIMEOUT_S):
            told = re.search(r"address (\S+)\.$", answer.output, re.MULTILINE)
            if answer.why or told is None:
                note(HostResult(answer.host, answer.why or "it gave no address", failed=True))
            else:
                lines = [line for line in answer.output.splitlines() if line.startswith(("node ", "zmesh: "))]
                note(HostResult(answer.host, " ".join(reversed(lines)), told[1]))

    running: dict[str, str] = {}  # {host: address of its node}
    ready: list[str] = []
    look = f'{take_key}"$zmesh" status --json --node {shlex.quote(name)} 2>/dev/null || true'
    for answer in _run(hosts, look, line, LOOK_TIMEOUT_S):
        if answer.why:
            note(HostResult(answer.host, answer.why, failed=True))
        elif not answer.output.strip():
            ready.append(answer.host)
        else:
            address = json.loads(answer.output)["members"][0]["address"]
            if address.startswith(("127.", "[::1]")):
                why = f"node {name} runs there for that host alone, at {address}: stop it first, or use another --name"
                note(HostResult(answer.host, why, failed=True))
            else:
                running[answer.host] = address
                note(HostResult(answer.host, f"node {name} runs already: address {address}", address))
    ready.sort(key=hosts.index)
    seeds = [*join] or list(running.values())[:SEEDS_MAX]
    while ready and not seeds:
        up([ready.pop(0)], [])
        seeds = [results[-1].address] if results[-1].address else []
    if ready:
        up(ready, seeds)
    return results


def stop(hosts: list[str], options: list[str], tell: Tell) -> list[HostResult]:
    """Stop the node of each host.

    Args:
        options: of `zmesh down`.
        tell: is called with each host as soon as its fate is known.
    """
    results: list[HostResult] = []
    for answer in _run(hosts, f'"$zmesh" down {shlex.join(options)}', "", START_TIMEOUT_S):
        said = ", ".join(answer.output.splitlines())
        results.append(HostResult(answer.host, answer.why or said, failed=bool(answer.why)))
        tell(results[-1])
    return results
