"""Submits jobs, after selecting the nodes, the number of concurrent jobs and the jobs' environment.

Keep imports light here, so that a worker can start while this process imports its remaining modules.

When a job itself runs `zmesh map`, the inner jobs run on the outer job's host. With --on, the inner jobs run on the
named nodes instead. In that case they reserve no CPUs, because the outer job already reserves a CPU while it waits.
"""

import functools
import itertools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

import zmesh
from zmesh import _system
from zmesh._api import cluster, connection, growth
from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh._options.variables import credentials
from zmesh.exceptions import ConfigError

from . import variables
from .amounts import cpus_per_job, jobs_that_fit, parse_bytes, parse_load, parse_needs, parse_slots
from .arguments.inputs import split_command_line
from .jobs import process, worker
from .jobs.inherited import InheritedState
from .jobs.task import INLINE_BYTES, INSIDE, BatchJournal, JobEnvironment, Task
from .pinned_jobs import PinnedJobs
from .settings import Settings

SHELLS = ("ash", "bash", "csh", "dash", "fish", "ksh", "ksh93", "mksh", "rbash", "sh", "tcsh", "yash", "zsh")

AHEAD_MAX = 64  # a job blocks and releases its CPU once this many chunks of its live output are unread
NAME_MAX = 40  # a command is truncated to this many characters when it is used as a task name

# The type of a function that starts a batch of jobs and returns the generator of their results.
Submit = Callable[[Sequence[Task]], "zmesh.ObjectRefGenerator"]


class Submitter:
    """Selects the nodes on which jobs run, and submits batches of jobs to them."""

    def __init__(self, words: Sequence[str], settings: Settings) -> None:
        self._settings = settings
        # Output cannot be streamed with --results, which must store the output. Streaming is also disabled when -k is
        # combined with --halt, because a job's failure would go unnoticed until all earlier output had been printed.
        must_store = settings.results or (settings.keep_order and settings.halt != "never")
        self.live = (settings.line_buffer or settings.ungroup) and not must_store
        self.journal = BatchJournal()
        self._dead: set[str] = set()  # the IDs of nodes that have died while jobs were pinned to them
        self._needs = parse_needs(settings.num_cpus, settings.num_gpus, settings.memory)
        self._job_cpus = 1.0
        self.pinned = PinnedJobs()
        self.slots = 0  # the number of jobs that run concurrently, once `select` has been called
        # Limit how far a job's live output may run ahead of the reader, except with -k. Output is then read in job
        # order, so each job would block until all earlier jobs had finished.
        self._has_backpressure = self.live and not settings.keep_order
        self._job_env = capture_environment(
            settings.workdir,
            carried=variables.requested(settings.env),
            finds_own_python=os.path.dirname(sys.executable) in os.get_exec_path(),
            has_gpus=bool(self._needs.get("GPU")),
            nice=settings.nice,
            load=parse_load(settings.load) if settings.load else None,
            memory_free=parse_bytes(settings.memfree) if settings.memfree else 0,
            ended=self.journal.path,
            piece_bytes=INLINE_BYTES - 1024 if self._has_backpressure else INLINE_BYTES,
        )
        command, sources = split_command_line(words)
        command_line = " ".join(itertools.chain(command, *(source.words for source in sources)))
        if self._job_env.inherited.reopen_actions(command_line):
            # The command uses an inherited descriptor, such as one that `<(...)` creates. Other hosts cannot open that
            # descriptor, so run on this node by default.
            settings.on = settings.on or (self._job_env.node,)
        self._name = " ".join(command)
        if not settings.on:
            growth.wait_for_cpus()
        self._node_cpus = growth.node_cpus()
        self._nodes: list[dict[str, Any]] = []  # those that run jobs
        self._submit: Submit | None = None
        self._function = self._job_function()
        # Submit an empty batch, so that a worker starts while this process finishes its imports and lists the nodes.
        # It requests a CPU, so in a mesh without any it would wait for a pool that has just failed to deliver.
        has_cpus = any(self._node_cpus.values())
        self._warm_up = None
        if has_cpus and not (settings.jobs or settings.on or self._needs):
            work: Any = own_work(functools.partial(worker.run, self._job_env))
            self._warm_up = zmesh.remote(work).options(max_retries=0, name="start a worker").remote([])

    def _job_function(self) -> Any:
        function = job_function(self._job_env, self._name, live=self.live)
        if self._needs:
            function = function.options(num_gpus=self._needs.get("GPU"), memory=self._needs.get("memory"))
        return function.options(generator_backpressure=AHEAD_MAX) if self._has_backpressure else function

    @property
    def _cpus(self) -> float:
        return sum(node["Resources"].get("CPU", 0) for node in self._nodes)

    def select(self) -> None:
        """Select the nodes, and divide their CPUs among the jobs."""
        on = self._settings.on
        self._nodes = [node for node in select_nodes(on) if on or node["Resources"].get("CPU")]
        self.slots = parse_slots(self._settings.jobs, self._cpus)
        # A nested run with --on reserves no CPUs: the waiting outer job may hold the target node's last CPU.
        self._job_cpus = 0 if on and INSIDE in os.environb else cpus_per_job(self.slots, self._cpus)
        if self._needs:
            self._select_by_needs()
        self._submit = None

    def _select_by_needs(self) -> None:
        """Keep the nodes that have room for a job. Without -j, run as many jobs as fit."""
        counts = [jobs_that_fit(self._needs, node["Resources"]) for node in self._nodes]
        if any(counts):
            self._nodes = list(itertools.compress(self._nodes, counts))
        elif self._settings.on or not growth.planned_pool_cpus():
            raise ConfigError(
                "no host has what --num-cpus, --num-gpus and --memory ask for one job; see `zmesh status`"
            )
        self._job_cpus = self._needs.get("CPU", self._job_cpus)
        if not self._settings.jobs:
            self.slots = max(1, sum(counts))

    def submit(self, tasks: Sequence[Task]) -> "zmesh.ObjectRefGenerator":
        """Submit a batch."""
        if self._submit is None:
            self._submit = self._prepare()
        return self._submit(tasks)

    def _prepare(self) -> Submit:
        """Return the function that submits a batch to the nodes that are selected now."""
        function = self._function if self._job_cpus == 1 else self._function.options(num_cpus=self._job_cpus)
        if not self._settings.on:
            return lambda tasks: function.remote(tasks)
        ids = [node["NodeID"] for node in self._nodes]
        targets = {node: pinned(function, node) for node in ids}

        def submit_to(preferred: str, tasks: Sequence[Task]) -> Any:
            living = [node for node in ids if node not in self._dead]
            return targets[self.pinned.choose(tasks[0], preferred, living)].remote(tasks)

        turns = itertools.cycle(ids)
        return lambda tasks: submit_to(next(node for node in turns if node not in self._dead), tasks)

    def follow_mesh(self) -> int:
        """Take in the nodes that have joined, and return the number of jobs that may now run concurrently."""
        before, self._node_cpus = self._node_cpus, growth.node_cpus()
        if self._node_cpus is not before and self._node_cpus.keys() - before.keys() and not self._settings.on:
            self.select()
        return self.slots

    def can_use_more_hosts(self) -> bool:
        """Return whether more jobs would get a CPU of their own if a host joined."""
        return not self._settings.on and parse_slots(self._settings.jobs, self._cpus + 1) > self._cpus

    def exclude_dead_nodes(self) -> bool:
        """Stop submitting to dead nodes. Return True if jobs were pinned to a dead node, and others remain."""
        chosen = {node["NodeID"] for node in self._nodes}
        alive = {node["NodeID"] for node in select_nodes(()) if node["Resources"].get("CPU")}
        if self._settings.on:
            self._dead = chosen - alive if chosen & alive else set()
        return bool(self._dead)

    def wait(self) -> None:
        """Wait until the first worker has started. Submitting a job before then would start a second worker."""
        if self._warm_up is not None:
            zmesh.wait([self._warm_up])

    def warn_if_overloaded(self) -> None:
        """Warn if jobs have to wait because of --load or --memfree. GNU parallel waits silently."""
        if (self.on_origin or not self._settings.on) and (reason := process.overload_reason(self._job_env)):
            warn("map.overloaded", f"no job will start {reason}")

    @property
    def on_origin(self) -> bool:
        """Whether jobs run only on the node on which `zmesh map` was started."""
        return [node["NodeID"] for node in self._nodes] == [self._job_env.node]


def pinned(function: Any, node: str) -> Any:
    """Return a copy of a remote function that is scheduled only on the given node."""
    from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    return function.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node))


def select_nodes(on: Sequence[str]) -> list[dict[str, Any]]:
    """Return the live, compatible nodes that are listed in --on. If `on` is empty, return all such nodes."""
    nodes = cluster.compatible_nodes()
    names = [name for names in on for name in names.split(",") if name]
    if not on:
        return nodes
    if not names:
        raise ConfigError("the member name is empty; `zmesh status` lists the members")
    from zmesh.watch._ids import names_of

    selected = []
    for name in names:
        matches = [node for node in nodes if name in (node["NodeName"], node["NodeID"])]
        matches = matches or [
            node for node in nodes if name in (node["NodeManagerAddress"], *names_of(*_identity(node)))
        ]
        if not matches:
            choices = ", ".join(display_names(nodes))
            raise ConfigError(f"no live, compatible member has the name or address {name}; choose from: {choices}")
        selected += matches
    return selected


def display_names(nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Return a unique name for each node, in a form that `select_nodes` accepts."""
    from zmesh.watch import _ids

    return _ids.display_names(list(map(_identity, nodes)))


def _identity(node: dict[str, Any]) -> tuple[str, str, str]:
    return node["NodeName"], node["NodeManagerHostname"], f"{node['NodeManagerAddress']}:{node['NodeManagerPort']}"


def capture_environment(directory: str | None = None, **attributes: Any) -> JobEnvironment:
    """Capture this process's environment for its jobs."""
    if directory == "...":
        raise ConfigError(
            "--wd ... is not supported: to use a temporary directory, start the command with `cd $(mktemp -d)`"
        )
    if directory and "{" in directory and not os.path.isdir(directory):
        raise ConfigError(
            f"--wd {directory}: placeholders are not supported; start the command with `cd {directory} &&`"
        )
    try:
        directory = os.path.abspath(directory) if directory else os.getcwd()
    except FileNotFoundError:
        raise ConfigError(
            "the current directory has been deleted, so jobs cannot run in it: change to another directory"
        ) from None
    withheld = frozenset(map(os.fsencode, credentials(os.environ))) - attributes.get("carried", frozenset())
    return JobEnvironment(
        node=connection.auto_init().information["node"],
        directory=directory,
        # Skip an environment variable with an empty name, which `env =x` can create but which cannot be passed on to a
        # job.
        environment={name: value for name, value in os.environb.items() if name and name not in withheld},
        withheld=withheld,
        inherited=InheritedState.of_this_process(),
        shell=os.environ.get("PARALLEL_SHELL") or _calling_shell() or os.environ.get("SHELL") or "/bin/sh",
        **attributes,
    )


def _calling_shell() -> str | None:
    """Return the path of the nearest ancestor process that is a shell, or None if there is none."""
    process = os.getpid()
    while process > 1 and (path := _system.executable_of(process)):
        if os.path.basename(path) in SHELLS:
            return path
        process = _system.parent_of(process)
    return None


def job_function(job_env: JobEnvironment, command: str, *, live: bool) -> Any:
    """Return the remote function that runs jobs. The job environment is sent with the function, once per worker.

    Args:
        job_env: The environment of the jobs.
        command: The name under which `zmesh top` and similar commands show the function.
        live: Stream output as it is written.
    """
    # Use module-level functions, which workers import by name. Pickling a closure would delay the first job.
    work: Any = functools.partial(worker.stream if live else worker.run, job_env)
    name = os.fsencode(command).decode(errors="replace").replace("\n", " ")
    name = name if len(name) <= NAME_MAX else f"{name[:NAME_MAX]}..."
    return zmesh.remote(work).options(max_retries=0, name=name or "job")
