"""Selects the nodes of a run. Once a job uses the directory, only the nodes that share it remain."""

import contextlib
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import zmesh

from .settings import Settings

if TYPE_CHECKING:
    from .hosts import Host

Node = dict[str, Any]


class Selection:
    """The nodes on which jobs run. It imports its helpers only if there are other nodes than the origin.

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
        flags = settings.transferfile, settings.returned, settings.trc, settings.on, settings.workdir
        self._may_leave_out = not any(flags)
        self._needs_directory = False  # whether a job has used the directory, while some node shared it
        self._paths: list[str] = []  # the files that each host must have
        self._hosts: dict[str, Host] = {}
        self._reported: set[tuple[str, bool]] = set()  # (node, whether it runs jobs)
        self._unwarned: list[Node] = []  # nodes that run jobs without the directory, of which the user does not know
        self.nodes: list[Node] = []
        self.is_restricted = self.lacks_directory = self.is_shared = False

    def update(self) -> None:
        """Survey the members that are new, and select among those that are alive."""
        members = [node for node in self._members() if self._settings.on or node["Resources"].get("CPU")]
        if new := [node for node in members if node["NodeID"] not in (self._origin, *self._hosts)]:
            from . import hosts

            self._hosts |= hosts.survey(new, self._directory, self._paths)
        found = [self._hosts.get(node["NodeID"]) for node in members]
        sharing = [node for node, host in zip(members, found, strict=True) if host is None or host.is_shared]
        usable = [node for node, host in zip(members, found, strict=True) if host is None or not host.problem]
        self.lacks_directory = self._may_leave_out and bool(members) and not (sharing or self._needs_directory)
        if self._needs_directory:
            self.nodes = sharing or self.nodes  # if those have died, jobs must fail rather than run elsewhere
        else:
            self.nodes = members if self._settings.on else usable or members
        self.is_shared = self._needs_directory or all(node in sharing for node in self.nodes)
        self.is_restricted = self.nodes != members

    def narrow_for(self, command: str) -> bool:
        """Leave out the nodes that do not share the directory if a command uses it. Return whether there were any."""
        if self.is_shared or self.lacks_directory or not self._may_leave_out:
            return False
        from .file_names import uses_directory

        self._needs_directory = uses_directory(command, self._directory)
        if self._needs_directory:
            self.update()
        return self._needs_directory

    def keep_hosts_with_files(self, command: str, arguments: Sequence[str]) -> bool:
        """Leave out the hosts that lack an input file of the first job. Return False if that leaves none.

        A host that does not share the directory may have its own copies.
        """
        from . import hosts
        from .file_names import input_files

        self._paths = input_files(command, arguments, self._directory)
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
        """Name the hosts that are left out, and those on which jobs might miss files, once each."""
        used = {node["NodeID"]: node for node in self.nodes}
        if new := {node: host for node, host in self._hosts.items() if (node, node in used) not in self._reported}:
            from . import hosts

            self._reported |= {(node, node in used) for node in new}
            left_out = [host for node, host in new.items() if node not in used and (host.problem or not host.is_shared)]
            hosts.report_left_out(left_out, self._directory)
            unshared = [
                node for node, host in new.items() if node in used and not (host.is_shared or self._copies_files)
            ]
            if _has_files(self._directory):
                hosts.report_unshared([new[node] for node in unshared], self._directory)
            else:
                self._unwarned += [used[node] for node in unshared]

    def report_files_left(self) -> None:
        """After the run, name the hosts on which jobs have left files, unless the user has been warned of them."""
        if self._unwarned:
            from . import hosts

            alive = {node["NodeID"] for node in zmesh.nodes() if node["Alive"]}
            found = hosts.survey([node for node in self._unwarned if node["NodeID"] in alive], self._directory)
            changed = [host for node, host in found.items() if host.changed_ns not in (0, self._hosts[node].changed_ns)]
            hosts.report_files_left(changed, self._directory)


def _has_files(directory: str) -> bool:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return any(entries)
    return False
