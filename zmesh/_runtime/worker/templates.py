"""Chooses which process forks a worker: the main forkserver, or a child forkserver with preloaded modules.

A child forkserver is also called a *branch*. Each child forks workers for one job, CPU count and environment.
Requests for workers wait until the child has imported its modules. If the imports fail or take too long, the main
forkserver forks the workers, which then import the modules themselves. The main forkserver is also used where forking
after imports is unsafe: see `may_preload`.
"""

import contextlib
import sys
from collections.abc import Callable, Sequence
from time import monotonic

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass, field
from zmesh._core import effects as fx
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.worker.forkserver import Ended, ForkServer, Prepared, Started, may_preload
from zmesh._wire.ids import PeerID

IDLE_TIMEOUT_S = 10.0  # a child forkserver without workers exits after this time, unless its driver passed `preload`
# Of a running job's child forkservers, the slowest to start stays longer, if it took at least SLOW_IMPORT_S.
SLOW_IMPORT_S, SLOW_IDLE_TIMEOUT_S = 2.0, 600.0
FAILED_MAX = 64  # the number of failed child forkservers that are remembered to avoid restarting them
_KILLED = 9  # the wait status that is reported for workers whose forkserver died

Fork = Callable[[ForkServer], None]


@dataclass(slots=True, eq=False)
class Branch:
    """A child forkserver that preloads modules for the workers that it forks."""

    forks: ForkServer
    job: PeerID
    cpus: int
    modules: dict[str, None]
    # Whether a running driver explicitly requested the preloading, so that this forkserver stays even when unused.
    kept: bool
    prepared: bool = False
    # Maps the ID of each requested worker to a callback that forks the worker once preloading has finished.
    waiting: dict[PeerID, Fork] = field(default_factory=dict)
    workers: dict[PeerID, int] = field(default_factory=dict)  # pids by worker ID; 0 until the worker is forked
    # The child forkserver from which this child was forked, or None if the parent is the main forkserver.
    parent: "Branch | None" = None
    branches: int = 0  # the number of child forkservers forked from this one
    timer: int = 0
    environment: str = ""
    since_s: float = field(default_factory=monotonic)  # when it started, or last became idle
    import_s: float = 0.0  # how long preloading took, including that of its parents

    @property
    def idle(self) -> bool:
        """Whether preloading has finished, and no worker, child or driver still needs this forkserver."""
        return self.prepared and not (self.workers or self.branches or self.kept)

    def has(self, modules: list[str]) -> bool:
        """Return whether this child forkserver preloads all these modules."""
        return all(name in self.modules for name in modules)

    def serves(self, template: fx.Template) -> bool:
        """Return whether this child forkserver can fork workers for the given job, CPU count and environment.

        The shared child forkserver (see `prepare_for_all`) has imported its modules from the node's site-packages. A
        job can use it only if those directories are also on the job's import path.
        """
        if (self.cpus, self.environment) != (template.cpus, template.environment) or self.job not in (
            template.job,
            b"",
        ):
            return False
        job_paths = template.config.get("sys_path") or ()
        node_paths = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
        return self.job == template.job or all(path in job_paths for path in node_paths)


class Templates:
    """A node's main forkserver and its child forkservers. Event loop thread only.

    Args:
        read: A callback that is called when a child forkserver's socket becomes readable. It receives the socket's file
            descriptor.
        libraries: The modules that the main forkserver has already imported.
        is_running: Returns whether a job is still running.
    """

    def __init__(
        self,
        root: ForkServer,
        timers: Timers,
        poller: Poller,
        read: Callable[[int], None],
        libraries: Sequence[str],
        is_running: Callable[[PeerID], bool],
    ) -> None:
        self._root = root
        self._libraries = libraries
        self._is_running = is_running
        self._may_branch = may_preload()
        self._timers = timers
        self._poller = poller
        self._read = read
        self._branches: dict[int, Branch] = {}  # child forkservers, by socket descriptor
        # (job, CPUs, environment) of failed child forkservers, oldest first.
        self._failed: BoundedDict[tuple[PeerID, int, str], None] = BoundedDict(FAILED_MAX)

    def prepare_for_all(self, modules: Sequence[str]) -> None:
        """Preload modules in a shared child forkserver. Any job that uses this node's packages can use that child."""
        if modules and self._may_branch:
            self._add(fx.Template(b"", 1, list(modules), {}), None, kept=True)

    def prepare(self, template: fx.Template) -> None:
        """Start a child forkserver that preloads a job's modules. The child is kept until the job ends."""
        self._branch_for(template, kept=True)

    def warm_up(self, template: fx.Template) -> None:
        """Start to preload modules for a worker that will be requested soon."""
        with contextlib.suppress(OSError):  # `spawn` tries again
            self._branch_for(template)

    def spawn(self, effect: fx.Spawn, fork: Fork) -> None:
        """Choose the forkserver for a new worker, and pass that forkserver to `fork` as soon as it is ready."""
        branch = self._branch_for(effect.template) if effect.template is not None else None
        if branch is None:
            fork(self._root)
        elif branch.prepared:
            branch.workers[effect.peer] = 0
            fork(branch.forks)
        else:
            branch.waiting[effect.peer] = fork

    def not_started(self, peer: PeerID) -> None:
        """Forget a worker whose spawn request could not be sent."""
        for branch in self._branches.values():
            branch.workers.pop(peer, None)

    def kill(self, peer: PeerID) -> None:
        """Kill a worker.

        A worker that is still waiting for preloading is forked first, so that its exit is reported as usual.
        """
        for branch in self._branches.values():
            fork = branch.waiting.pop(peer, None)
            if fork is not None:
                fork(self._root)
            elif peer in branch.workers:
                branch.forks.kill(peer)
                return
        self._root.kill(peer)

    def reports(self, fd: int) -> list[Started | Ended]:
        """Read a forkserver's reports of started and exited workers from the socket `fd`."""
        branch = self._branches.get(fd)
        forks = self._root if branch is None else branch.forks
        reports: list[Started | Ended] = []
        for report in forks.reports():
            if isinstance(report, Prepared):
                assert branch is not None
                self._prepared(branch)
                continue
            reports.append(report)
            if branch is None:
                continue
            if isinstance(report, Started):
                branch.workers[report.peer] = report.pid
            else:
                branch.workers.pop(report.peer, None)
                self._start_idle_timer(branch)
        if branch is not None and forks.died:
            reports += [Ended(peer, pid, _KILLED) for peer, pid in branch.workers.items()]
            self._remove(branch)
        return reports

    def job_ended(self, job: PeerID) -> None:
        """Let a job's child forkservers exit once they are idle. Called when the job's driver on this host exits."""
        for branch in [branch for branch in self._branches.values() if branch.job == job]:
            branch.kept = False
            self._start_idle_timer(branch)

    def _branch_for(self, template: fx.Template, *, kept: bool = False) -> Branch | None:
        """Find or start a child forkserver with the requested modules.

        Return None if no child forkserver is needed, or if none can be started.
        """
        if not self._may_branch or all(name in self._libraries for name in template.modules):
            return None
        usable = [branch for branch in self._branches.values() if branch.serves(template)]
        for branch in usable:
            if branch.has(template.modules):
                branch.kept |= kept
                return branch
        # Fork from the child forkserver that has already imported the most modules.
        parent = max(usable, key=lambda branch: len(branch.modules), default=None)
        if (template.job, template.cpus, template.environment) in self._failed:
            return parent
        return self._add(template, parent, kept=kept)

    def _add(self, template: fx.Template, parent: Branch | None, *, kept: bool) -> Branch:
        forks = self._root if parent is None else parent.forks
        modules = dict.fromkeys([*(() if parent is None else parent.modules), *template.modules])
        settings = {"modules": list(modules), "cpus": template.cpus, "config": template.config}
        branch = Branch(forks.branch(settings), template.job, template.cpus, modules, kept, parent=parent)
        branch.environment = template.environment
        if parent is not None:
            parent.branches += 1
        fd = branch.forks.fileno()
        self._branches[fd] = branch
        self._poller.add(fd, self._read)
        return branch

    def _prepared(self, branch: Branch) -> None:
        branch.prepared = True
        branch.import_s = monotonic() - branch.since_s + (branch.parent.import_s if branch.parent else 0.0)
        waiting, branch.waiting = branch.waiting, {}
        for peer, fork in waiting.items():
            branch.workers[peer] = 0
            fork(branch.forks)
        self._start_idle_timer(branch)

    def _start_idle_timer(self, branch: Branch) -> None:
        """Schedule the removal of a child forkserver if it is idle."""
        if branch.idle:
            branch.since_s = monotonic()
            self._check_later(branch)

    def _check_later(self, branch: Branch) -> None:
        if not branch.timer:
            branch.timer = self._timers.set(monotonic() + IDLE_TIMEOUT_S, lambda now: self._on_timeout(branch, now))

    def _on_timeout(self, branch: Branch, now: float) -> None:
        branch.timer = 0
        slowest_s = max(other.import_s for other in self._branches.values() if other.job == branch.job)
        is_slowest = branch.import_s >= max(slowest_s, SLOW_IMPORT_S)
        if branch.idle and is_slowest and now - branch.since_s < SLOW_IDLE_TIMEOUT_S and self._is_running(branch.job):
            self._check_later(branch)
        elif branch.idle:
            self._remove(branch)

    def _remove(self, branch: Branch) -> None:
        """Close and forget a child forkserver that has died or is no longer needed."""
        if branch.timer:
            self._timers.cancel(branch.timer)
            branch.timer = 0
        fd = branch.forks.fileno()
        self._poller.remove(fd)
        del self._branches[fd]
        branch.forks.drop()
        if not branch.prepared:
            self._failed[branch.job, branch.cpus, branch.environment] = None
        for fork in branch.waiting.values():
            fork(self._root)
        if branch.parent is not None:
            branch.parent.branches -= 1
            self._start_idle_timer(branch.parent)
