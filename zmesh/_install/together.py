"""Changes the version of zmesh on a set of hosts. Versions cannot share a mesh, so all nodes stop before any starts."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from zmesh._runtime.host.machine import is_loopback_address
from zmesh._version import __version__
from zmesh.exceptions import MeshError

Report = Callable[[str, str], None]  # takes a host, or "" for this machine, and a message
# Takes a step of version_change.py on hosts in parallel, with keyword arguments. Returns the reply of each host.
Step = Callable[[str, Sequence[str], dict[str, Any]], dict[str, dict[str, Any]]]


class Node(NamedTuple):
    """The node of a host, if it is running or an upgrade has stopped it."""

    version: str = ""
    address: str = ""
    node_id: str = ""  # only while it is running
    is_unit: bool = False
    is_supervised: bool = False  # by something that zmesh cannot tell to restart it

    @property
    def must_change(self) -> bool:
        """Whether it has another version, or is waiting for the second half of a change."""
        return self.version not in ("", __version__) or bool(self.version and not self.node_id)


def check(nodes: Mapping[str, Node], failed: Sequence[str]) -> None:
    """Raise MeshError unless all hosts can change their version, given those on which the installation has failed."""
    unchanged = f"No node was restarted, because all must change to zmesh {__version__} together"
    if failed:
        raise MeshError(
            f"the installation failed on {', '.join(failed)}. {unchanged}. Correct that or leave out these hosts, and "
            "repeat the command"
        )
    if supervised := [host for host, node in nodes.items() if node.must_change and node.is_supervised]:
        raise MeshError(
            f"the nodes of {', '.join(supervised)} run with --foreground. {unchanged}. Stop these, and "
            "repeat the command"
        )
    if private := [host for host, node in nodes.items() if is_loopback_address(node.address)]:
        raise MeshError(
            f"the nodes of {', '.join(private)} have a loopback address, which other hosts cannot reach. {unchanged}. "
            "Stop these, and repeat the command"
        )


def consequences(nodes: Mapping[str, Node], step: Step) -> list[str]:
    """Return a line about everything that the change would stop or leave behind."""
    lines: list[str] = []
    listed, surveyed = {node.node_id for node in nodes.values()}, set[str]()
    for host, node in nodes.items():
        if not (node.must_change and node.node_id) or node.node_id in surveyed:
            continue
        reply = step("survey", [host], {})[host]
        if "work" not in reply:
            lines.append(
                f"whatever runs on {host}, which could not be listed: {reply.get('problem') or reply['error']}"
            )
            continue
        surveyed.update(reply["members"])
        lines += reply["work"]
        for node_id, name in reply["members"].items():
            if node_id not in listed:
                lines.append(f"the membership of {name}, which is not among --hosts and keeps zmesh {node.version}")
    return lines


def restart(nodes: Mapping[str, Node], join: Sequence[str], step: Step, progress: Report) -> dict[str, str]:
    """Stop the nodes that must change, and start them with this version. Return the error of each host that has one.

    They join the members in `join`, and those of `nodes` that have this version already. If none of `nodes` runs this
    version afterwards, the old ones are started again.
    """
    changing = {host: node for host, node in nodes.items() if node.must_change}
    running = [host for host, node in changing.items() if node.node_id]
    for host in running:
        progress(host, f"stopping its node of zmesh {changing[host].version}")
    errors = {host: reply["error"] for host, reply in step("stop", running, {}).items() if "error" in reply}
    stopped = {host: node for host, node in changing.items() if host not in errors}
    current = [node.address for node in nodes.values() if node.node_id and not node.must_change]
    failures = _start(stopped, [*join, *current], step, is_old=False)
    if current or len(failures) < len(stopped):
        for host in stopped:
            if host in failures:
                errors[host] = f"{failures[host]}\nIt is out of the mesh until you repeat the command."
            else:
                progress(host, f"its node was restarted with zmesh {__version__}")
        return errors
    old_failures = _start(stopped, [changing[host].address for host in errors], step, is_old=True)
    for host, failure in failures.items():
        errors[host] = f"{failure}\n{old_failures.get(host, 'The old one is running again.')}"
    return errors


def _start(nodes: Mapping[str, Node], seeds: list[str], step: Step, *, is_old: bool) -> dict[str, str]:
    """Start nodes in one mesh, and return their errors. Without seeds, the first that starts becomes one."""
    errors, waiting = {}, list(nodes)
    # A unit takes no seeds from here, and waits until one of its own is up. So all start at once, and join the units.
    seeds = [*seeds, *(node.address for node in nodes.values() if node.is_unit)]
    while waiting:
        hosts = waiting if seeds else waiting[:1]
        for host, reply in step("start", hosts, {"seeds": seeds, "is_old": is_old}).items():
            if "error" in reply:
                errors[host] = reply["error"]
            else:
                seeds = [*seeds, reply["address"]]
        waiting = [host for host in waiting if host not in hosts]
    return errors
