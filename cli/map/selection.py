"""Selects the nodes of a run. Once a job uses the directory, only the nodes that have what it needs remain.

Those are the nodes that share the directory, and those with a copy of their own, for as long as jobs only name files
that are current there.
"""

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
        split_files: The files of --pipepart, from which jobs read their blocks.

    Attributes:
        nodes: The nodes that run jobs.
        sent: The base names of the files that are copied to or from the hosts.
    """

    def __init__(
        self,
        settings: Settings,
        origin: str,
        directory: str,
        members: Callable[[], list[Node]],
        split_files: Sequence[str] = (),
    ) -> None:
        self._settings, self._origin, self._directory, self._list_members = settings, origin, directory, members
        self._members: list[Node] = []
        self._hosts: dict[str, Host] = {}
        self._paths = list(split_files)  # the files that each host must have
        # None until a job uses the directory. Then, the current paths of each node whose own copy is still of use.
        self._copies: dict[str, frozenset[str]] | None = None
        self._reported: set[tuple[str, bool]] = set()  # (node, whether it runs jobs)
        self._unshared: list[Node] = []  # nodes that run jobs without the directory
        self._named_files: list[str] = []  # the files here that their command names
        self.nodes: list[Node] = []
        self.sent: set[str] = set()

    @property
    def is_restricted(self) -> bool:
        """Whether some node is left out, so that jobs must be pinned to the others."""
        return self.nodes != self._members

    @property
    def is_shared(self) -> bool:
        """Whether all the selected nodes share the directory."""
        return all(map(self._shares, self.nodes))

    @property
    def lacks_directory(self) -> bool:
        """Whether the jobs may need their directory, but no usable member shares it, as on a laptop."""
        is_undecided = self._may_leave_out and self._copies is None
        usable = filter(self._is_usable, self._members)
        return is_undecided and bool(self._members) and not any(map(self._shares, usable))

    @property
    def _may_leave_out(self) -> bool:
        settings = self._settings  # with these flags, jobs are meant to work without the directory
        return not (settings.transferfile or settings.returned or settings.trc or settings.on or settings.workdir)

    def _shares(self, node: Node) -> bool:
        host = self._hosts.get(node["NodeID"])
        return host is None or host.is_shared

    def _is_usable(self, node: Node) -> bool:
        host = self._hosts.get(node["NodeID"])
        return host is None or not host.problem

    def update(self) -> None:
        """Survey the members that are new, and select among those that are alive."""
        self._members = [node for node in self._list_members() if self._settings.on or node["Resources"].get("CPU")]
        if new := [node for node in self._members if node["NodeID"] not in (self._origin, *self._hosts)]:
            self._hosts |= self._require_files(new)
        self._select()

    def _require_files(self, nodes: list[Node]) -> dict[str, "Host"]:
        from . import hosts

        return hosts.require_files(nodes, self._directory, self._paths, must_be_equal=self._settings.pipe_part)

    def _select(self) -> None:
        if self._copies is not None:
            fitting = [node for node in self._members if self._shares(node) or node["NodeID"] in self._copies]
            # If none of those is left, jobs must fail rather than run elsewhere.
            self.nodes = list(filter(self._is_usable, fitting)) or self.nodes
        elif self._settings.on:
            self.nodes = self._members
        else:
            self.nodes = list(filter(self._is_usable, self._members)) or self._members

    def narrow_for(self, command: str) -> bool:
        """Leave out the nodes that lack what a command uses of the directory. Return whether there were any."""
        if not self._hosts or self._copies == {} or self.is_shared or self.lacks_directory or not self._may_leave_out:
            return False
        from . import file_names, hosts

        names = file_names.files_read(command, self._directory)
        if names == []:
            return False
        if self._copies is None:
            with_files = [node for node in self.nodes if not self._shares(node) and self._has_files(node)]
            self._copies = hosts.current_paths(with_files, self._directory) if names and with_files else {}
        self._copies = {node: paths for node, paths in self._copies.items() if names and paths.issuperset(names)}
        before = self.nodes
        self._select()
        return self.nodes != before

    def _has_files(self, node: Node) -> bool:
        return self._hosts[node["NodeID"]].changed_ns != 0

    def keep_hosts_with_files(self, command: str, arguments: Sequence[str]) -> bool:
        """Leave out the hosts that lack an input file of the first job. Return False if that leaves none.

        A host that does not share the directory may have its own copies.
        """
        from . import hosts
        from .file_names import files_read, input_files

        if self._settings.retry_failed:  # the job log records only the commands
            arguments = files_read(command, self._directory) or ()
        self._paths += input_files(command, arguments, self._directory)
        if self._paths:
            found = self._require_files(self.nodes)
            self._hosts |= found
            if all(host.problem for host in found.values()):
                hosts.report_left_out(found.values(), self._directory)
                hosts.report_running_here()
                return False
            self._select()
        return True

    def report(self, command: str) -> None:
        """Name the hosts that are left out, once each."""
        used = {node["NodeID"]: node for node in self.nodes}
        if new := {node: host for node, host in self._hosts.items() if (node, node in used) not in self._reported}:
            from . import file_names, hosts

            self._reported |= {(node, node in used) for node in new}
            left_out = [host for node, host in new.items() if node not in used and (host.problem or not host.is_shared)]
            hosts.report_left_out(left_out, self._directory)
            unshared = [used[node] for node, host in new.items() if node in used and not host.is_shared]
            self._unshared += unshared
            if unshared and self._copies is None:
                names = file_names.existing_inputs(command, self._directory)
                self._named_files += [name for name in names if os.path.basename(name) not in self.sent]

    def report_missing_files(self) -> None:
        """After a job has failed, name the hosts that lack a file which the command names."""
        if self._named_files:
            from . import hosts

            found = hosts.require_files(self._living_unshared(), self._directory, self._named_files)
            hosts.report_unshared([host for host in found.values() if host.problem], self._directory)

    def _living_unshared(self) -> list[Node]:
        alive = {node["NodeID"] for node in zmesh.nodes() if node["Alive"]}
        return [node for node in self._unshared if node["NodeID"] in alive]

    def report_files_left(self) -> None:
        """After the run, name the hosts on which jobs have left files."""
        if self._unshared and not (self._settings.trc or self._settings.returned):
            from . import hosts

            nodes = self._living_unshared()
            found = hosts.survey(nodes, self._directory, sent=frozenset(self.sent))
            changed = [host for node, host in found.items() if host.changed_ns > max(1, self._hosts[node].changed_ns)]
            hosts.report_files_left(changed, self._directory)
