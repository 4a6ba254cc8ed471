"""Chooses the process from which a worker is forked: the forkserver, or a branch that has imported heavy modules.

A branch is for one job and one number of CPUs. Workers wait while their branch still imports. If that fails or takes
too long, they are forked from the forkserver, and import the modules themselves. So they are if forking after
imports is unsafe: see `may_preload`.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import field
from time import monotonic

from zmesh._base.dataclass import dataclass
from zmesh._core import effects as fx
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.worker.forkserver import Ended, ForkServer, Prepared, Started, may_preload
from zmesh._wire.ids import PeerID

IDLE_S = 10.0  # a branch without workers ends after so long, unless its program asked for it by name
REFUSED_MAX = 64  # jobs whose branch failed: a new one would, too
_KILLED = 9  # as waitpid gives it, of workers that ended with their branch

Fork = Callable[[ForkServer], None]


@dataclass(slots=True, eq=False)
class Branch:
    """A branch of the forkserver."""

    forks: ForkServer
    job: PeerID
    cpus: int
    modules: dict[str, None]
    kept: bool  # its program asked for it, and lives
    prepared: bool = False
    waiting: dict[PeerID, Fork] = field(default_factory=dict)  # {worker: what forks it}, until it is prepared
    workers: dict[PeerID, int] = field(default_factory=dict)  # {worker: pid}, 0 until it is forked
    parent: "Branch | None" = None  # what it was forked from, if that is no forkserver but a branch
    branches: int = 0  # forked from it
    timer: int = 0

    @property
    def idle(self) -> bool:
        """Whether it is not needed now."""
        return self.prepared and not (self.workers or self.branches or self.kept)

    def has(self, modules: list[str]) -> bool:
        """Whether its workers have these modules from their start."""
        return all(name in self.modules for name in modules)

    def serves(self, template: fx.Template) -> bool:
        """Whether a job may use it: another's only if its program finds installed packages where this node does."""
        if self.cpus != template.cpus or self.job not in (template.job, b""):
            return False
        theirs = template.config.get("sys_path") or ()
        ours = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
        return self.job == template.job or all(path in theirs for path in ours)


class Templates:
    """The forkserver of a node and its branches. Loop thread only.

    Args:
        read: called with the descriptor of a branch that has reports.
        libraries: modules that the forkserver itself has imported.
    """

    def __init__(
        self, root: ForkServer, timers: Timers, watch: Poller, read: Callable[[int], None], libraries: Sequence[str]
    ) -> None:
        self._root = root
        self._libraries = libraries
        self._may_branch = may_preload()
        self._timers = timers
        self._watch = watch
        self._read = read
        self._branches: dict[int, Branch] = {}  # {descriptor: it}
        self._refused: dict[tuple[PeerID, int], None] = {}  # {(job, CPUs) whose branch failed: None}, the last ones

    def prepare_for_all(self, modules: Sequence[str]) -> None:
        """Have modules imported once, for all programs that use the packages of this node."""
        if modules and self._may_branch:
            self._add(fx.Template(b"", 1, list(modules), {}), None, kept=True)

    def prepare(self, template: fx.Template) -> None:
        """Have a branch ready for as long as its program lives."""
        self._branch_for(template, kept=True)

    def spawn(self, effect: fx.Spawn, fork: Fork) -> None:
        """Call `fork` with the process to fork a worker from: now, or when that is ready."""
        branch = self._branch_for(effect.template) if effect.template is not None else None
        if branch is None:
            fork(self._root)
        elif branch.prepared:
            branch.workers[effect.peer] = 0
            fork(branch.forks)
        else:
            branch.waiting[effect.peer] = fork

    def not_started(self, peer: PeerID) -> None:
        """A worker could not even be asked for."""
        for branch in self._branches.values():
            branch.workers.pop(peer, None)

    def kill(self, peer: PeerID) -> None:
        """Kill a worker; one that waits for its branch is forked first, so that its end is reported as any other's."""
        for branch in self._branches.values():
            fork = branch.waiting.pop(peer, None)
            if fork is not None:
                fork(self._root)
            elif peer in branch.workers:
                branch.forks.kill(peer)
                return
        self._root.kill(peer)

    def reports(self, fd: int) -> list[Started | Ended]:
        """Return what happened to workers since the last call, as the owner of a descriptor tells it."""
        branch = self._branches.get(fd)
        forks = self._root if branch is None else branch.forks
        found: list[Started | Ended] = []
        for report in forks.reports():
            if isinstance(report, Prepared):
                assert branch is not None
                self._prepared(branch)
                continue
            found.append(report)
            if branch is None:
                continue
            if isinstance(report, Started):
                branch.workers[report.peer] = report.pid
            else:
                branch.workers.pop(report.peer, None)
                self._end_if_idle(branch)
        if branch is not None and forks.died:
            found += [Ended(peer, pid, _KILLED) for peer, pid in branch.workers.items()]
            self._forget(branch)
        return found

    def job_ended(self, job: PeerID) -> None:
        """A program of this host is gone, and needs no branch any more."""
        for branch in [branch for branch in self._branches.values() if branch.job == job]:
            branch.kept = False
            self._end_if_idle(branch)

    def _branch_for(self, template: fx.Template, *, kept: bool = False) -> Branch | None:
        """Return the branch that has, or will have, what a template names; None if there can or need be none."""
        if not self._may_branch or all(name in self._libraries for name in template.modules):
            return None
        of_use = [branch for branch in self._branches.values() if branch.serves(template)]
        for branch in of_use:
            if branch.has(template.modules):
                return branch
        if (template.job, template.cpus) in self._refused:
            return None
        # What is imported already need not be again.
        parent = max(of_use, key=lambda branch: len(branch.modules), default=None)
        return self._add(template, parent, kept=kept)

    def _add(self, template: fx.Template, parent: Branch | None, *, kept: bool) -> Branch:
        forks = self._root if parent is None else parent.forks
        modules = dict.fromkeys([*(() if parent is None else parent.modules), *template.modules])
        order = {"modules": list(modules), "cpus": template.cpus, "config": template.config}
        branch = Branch(forks.branch(order), template.job, template.cpus, modules, kept, parent=parent)
        if parent is not None:
            parent.branches += 1
        fd = branch.forks.fileno()
        self._branches[fd] = branch
        self._watch.add(fd, self._read)
        return branch

    def _prepared(self, branch: Branch) -> None:
        branch.prepared = True
        waiting, branch.waiting = branch.waiting, {}
        for peer, fork in waiting.items():
            branch.workers[peer] = 0
            fork(branch.forks)
        self._end_if_idle(branch)

    def _end_if_idle(self, branch: Branch) -> None:
        """End a branch that is not needed for a while."""
        if branch.idle and not branch.timer:
            branch.timer = self._timers.set(monotonic() + IDLE_S, lambda now: self._end(branch))

    def _end(self, branch: Branch) -> None:
        branch.timer = 0
        if branch.idle:
            self._forget(branch)

    def _forget(self, branch: Branch) -> None:
        """Let go of a branch that ended, or is to end."""
        if branch.timer:
            self._timers.cancel(branch.timer)
            branch.timer = 0
        fd = branch.forks.fileno()
        self._watch.remove(fd)
        del self._branches[fd]
        branch.forks.drop()
        if not branch.prepared:
            self._refused[branch.job, branch.cpus] = None
            if len(self._refused) > REFUSED_MAX:
                del self._refused[next(iter(self._refused))]
        for fork in branch.waiting.values():
            fork(self._root)
        if branch.parent is not None:
            branch.parent.branches -= 1
            self._end_if_idle(branch.parent)
