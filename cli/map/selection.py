"""Selects the nodes of a run: those that share the jobs' directory, unless the user has chosen otherwise."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from .settings import Settings

if TYPE_CHECKING:
    from .hosts import Host

Node = dict[str, Any]


class Selection:
    """The nodes on which jobs run. hosts.py is imported only if there are other nodes than the origin.

    Args:
        origin: The ID of the node on which `zmesh map` runs.
        members: Returns the live nodes that --on selects.

    Attributes:
        nodes: The nodes that run jobs.
        is_restricted: Whether some node is left out, so that jobs must be pinned to the others.
        is_shared: Whether all the selected nodes share the directory.
        lacks_directory: Whether the jobs may need their directory, but no member shares it, as on a laptop.
    """

    def __init__(self, settings: Settings, origin: str, directory: str, members: Callable[[], list[Node]]) -> None:
        self._settings, self._origin, self._directory, self._members = settings, origin, directory, members
        self._copies_files = bool(settings.trc or (settings.transferfile and settings.returned))
        # With these flags, jobs are meant to work without the directory.
        self._needs_directory = not any(
            (settings.transferfile, settings.returned, settings.trc, settings.on, settings.workdir, settings.pipe)
        )
        self._insists = False  # once a run has used a sharing node, it never falls back to the others
        self._paths: list[str] = []  # the files that each host must have
        self._hosts: dict[str, Host] = {}
        self._reported: set[str] = set()
        self.nodes: list[Node] = []
        self.is_restricted = self.lacks_directory = self.is_shared = False

    def update(self) -> None:
        """Survey the members that are new, and select among those that are alive."""
        members = [node for node in self._members() if self._settings.on or node["Resources"].get("CPU")]
        others = [node for node in members if node["NodeID"] != self._origin]
        if new := [node for node in others if node["NodeID"] not in self._hosts]:
            from . import hosts

            self._hosts |= hosts.survey(new, self._directory, self._paths)
        found = [self._hosts.get(node["NodeID"]) for node in members]
        sharing = [node for node, host in zip(members, found, strict=True) if host is None or host.is_shared]
        usable = [node for node, host in zip(members, found, strict=True) if host is None or not host.problem]
        self._insists |= self._needs_directory and bool(sharing)
        self.lacks_directory = self._needs_directory and bool(members) and not self._insists
        if self._insists:
            self.nodes = sharing or self.nodes
        else:
            self.nodes = members if self._settings.on else usable or members
        self.is_shared = self._insists or all(node in sharing for node in self.nodes)
        self.is_restricted = self.nodes != members

    def keep_hosts_with_files(self, command: str, arguments: Sequence[str]) -> bool:
        """Leave out the hosts that lack an input file of the first job. Return False if that leaves none.

        A host that does not share the directory may have its own copies.
        """
        from . import hosts

        self._paths = hosts.input_files(command, arguments, self._directory)
        if self._paths:
            found = hosts.survey(self.nodes, self._directory, self._paths)
            self._hosts |= found
            if all(host.problem for host in found.values()):
                hosts.report_left_out(found.values(), self._directory)
                hosts.report_running_here()
                return False
            self.update()
        return True

    def report(self) -> None:
        """Name the hosts that are left out or do not share the directory, once each."""
        if new := {node: host for node, host in self._hosts.items() if node not in self._reported}:
            from . import hosts

            self._reported |= new.keys()
            used = {node["NodeID"] for node in self.nodes}
            hosts.report_left_out([host for node, host in new.items() if node not in used], self._directory)
            if not self._copies_files:
                unshared = [host for node, host in new.items() if node in used and not host.is_shared]
                hosts.report_unshared(unshared, self._directory)
