"""Short IDs, which tables show and users can type. JSON output always has full IDs.

A task ID has 48 hexadecimal digits: 16 for its node, 16 random digits for its job, and 16 for its sequence number. The
short form is the first 6 random digits and the sequence number: `5bc2ef-147a`. An actor has the short ID of its
creation task, and a job's short ID is `5bc2ef`.
"""

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from zmesh._wire.runs import PROGRAM_DIGITS, short_id
from zmesh.exceptions import ConfigError

_SHORT = re.compile(r"([0-9a-f]{6})(?:-([0-9a-f]{1,16}))?", re.IGNORECASE)


def short(text: str) -> str:
    """Return the short ID of a task, an actor or a job."""
    return short_id(text)


def expand_id(text: str, programs: Callable[[], Iterable[str]]) -> str:
    """Expand the short ID of a task or a job. Any other string is returned unchanged.

    Args:
        text: The ID.
        programs: Returns the IDs of all known jobs. Called only for a short ID.

    Raises:
        ConfigError: The short ID matches no job, or several.
    """
    match = _SHORT.fullmatch(text)
    if not match:
        return text
    program, number = match.groups()
    known = {candidate for candidate in programs() if candidate[PROGRAM_DIGITS] == program.lower()}
    if len(known) != 1:
        problem = f"{len(known)} programs match" if known else "no program matches"
        raise ConfigError(f"{problem} the short ID {text!r}: `zmesh tasks` lists tasks, and shows full IDs with --json")
    return known.pop() + (number.lower().zfill(16) if number else "")


def names_of(name: str, host: str, address: str) -> tuple[str, ...]:
    """Return all the names under which commands accept a node, best first. `address` is "HOST:PORT"."""
    hosts = [host.partition(".")[0], host, f"{name}@{host}"] if _is_name(host) else []
    return name, *hosts, address.rpartition(":")[0].strip("[]"), address


def display_names(nodes: Sequence[tuple[str, str, str]]) -> list[str]:
    """Return a unique name for each (name, host, address). A name that the user has chosen precedes the host's."""
    is_local = {host for _, host, _ in nodes if _is_name(host)} <= {os.uname().nodename}
    candidates = [names_of(*node) for node in nodes]
    return unique_names([names[names[0] == "default" and not is_local :] for names in candidates])


def _is_name(host: str) -> bool:
    return ":" not in host and bool(host.strip("0123456789."))


def unique_names(hosts: Sequence[Sequence[str]]) -> list[str]:
    """Return the first unique candidate name of each host, or the host's last candidate if none is unique.

    `zmesh up` names every node `default`, so the node name alone is often ambiguous.
    """
    count = Counter(name for names in hosts for name in set(names))
    return [next((name for name in names if name and count[name] == 1), names[-1]) for names in hosts]
