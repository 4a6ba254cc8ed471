"""Where jobs run: on which members, how many at once, in which surroundings.

Little is imported here: a worker starts while the program that asks for jobs still imports the rest of what it needs.
"""

import contextlib
import functools
import itertools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

import zmesh
from zmesh import cluster
from zmesh.exceptions import ConfigError
from zmesh.runtime.host.processes import program_pid

from .amounts import load_of, share_of, size_of, slots_of
from .arguments.inputs import split_command_line
from .jobs import process, worker
from .jobs.inherited import Inherited
from .jobs.task import INLINE_BYTES, INSIDE, Ended, Surroundings, Task
from .settings import Settings

SHELLS = ("ash", "bash", "csh", "dash", "fish", "ksh", "ksh93", "mksh", "rbash", "sh", "tcsh", "yash", "zsh")

AHEAD_MAX = 64  # pieces of live output that are not read yet; then the job waits, and others may have its CPU
NAME_MAX = 40  # characters

Submit = Callable[[Sequence[Task]], Any]  # starts jobs, and returns the generator of what becomes of them


class Place:
    """The members on which jobs run, and what starts jobs there."""

    def __init__(self, words: Sequence[str], given: Settings) -> None:
        self._given = given
        # Live output is not kept; and with -k nothing is heard of a job before its turn, not even that it has failed.
        is_kept = given.results or (given.keep_order and given.halt != "never")
        self.live = (given.line_buffer or given.ungroup) and not is_kept
        self.ended = Ended()
        self._dead: set[str] = set()  # IDs of members
        is_held_back = self.live and not given.keep_order  # with -k a job would wait until all before it have ended
        carried = {name for names in given.env for name in names.split(",")}
        carried |= {f"BASH_FUNC_{name}%%" for name in carried}  # by `export -f`
        self._around = surroundings(
            given.workdir,
            carried=frozenset(os.environb if "_" in carried else map(os.fsencode, carried)),
            nice=given.nice,
            load=load_of(given.load) if given.load else None,
            memory_free=size_of(given.memfree) if given.memfree else 0,
            ended=self.ended.path,
            piece_bytes=INLINE_BYTES - 1024 if is_held_back else INLINE_BYTES,
        )
        command, sources = split_command_line(words)
        if self._around.inherited.openings(" ".join(itertools.chain(command, *(one.words for one in sources)))):
            given.on = given.on or (self._around.node,)  # other hosts do not have what `<(...)` names
        self._function = job_function(self._around, " ".join(command), live=self.live)
        if is_held_back:
            self._function = self._function.options(generator_backpressure=AHEAD_MAX)
        # Nothing to do: a worker starts while this program imports what it needs next, and asks for the members.
        self._first = None if given.jobs or given.on else self._function.remote([])

    @functools.cached_property
    def _nodes(self) -> list[dict[str, Any]]:
        return choose(self._given.on)

    @functools.cached_property
    def _cpus(self) -> float:
        return sum(node["Resources"].get("CPU", 0) for node in self._nodes)

    @functools.cached_property
    def slots(self) -> int:
        """How many jobs run at once."""
        return slots_of(self._given.jobs, self._cpus)

    @functools.cached_property
    def submit(self) -> Submit:
        """What starts jobs."""
        # With --on within a job: that one holds a CPU, maybe the last one there, and waits for these.
        inside = self._given.on and INSIDE in os.environb
        function, share = self._function, 0 if inside else share_of(self.slots, self._cpus)
        if share != 1:
            function = function.options(num_cpus=share)
        if not self._given.on:
            return lambda tasks: function.remote(tasks)
        there = itertools.cycle([(node["NodeID"], pinned(function, node["NodeID"])) for node in self._nodes])
        return lambda tasks: next(one for node, one in there if node not in self._dead).remote(tasks)

    def leave_out_dead(self) -> bool:
        """Give no more jobs to those of --on that are gone. Returns whether some are, and others are left."""
        chosen = {node["NodeID"] for node in self._nodes} if self._given.on else set()
        living = {node["NodeID"] for node in choose(()) if node["Resources"].get("CPU")}
        self._dead = chosen - living if chosen & living else set()
        return bool(self._dead)

    def wait(self) -> None:
        """Wait until the worker has started: for a job that is submitted before, a second one would start beside it."""
        if self._first is not None:
            zmesh.wait([self._first])

    def tell_unrest(self) -> None:
        """Say if the jobs have to wait for --load or --memfree. GNU parallel never says so."""
        if (self.at_home or not self._given.on) and (why := process.unrest(self._around)):
            print(f"zmesh: no job starts {why}", file=sys.stderr)

    @property
    def at_home(self) -> bool:
        """Whether jobs run on the host of this program alone."""
        return [node["NodeID"] for node in self._nodes] == [zmesh.get_runtime_context().get_node_id()]


def choose(on: Sequence[str]) -> list[dict[str, Any]]:
    """Return the members that jobs may run on."""
    usable = cluster.compatible_node_ids()
    nodes = [node for node in zmesh.nodes() if node["NodeID"] in usable]
    names = [name for names in on for name in names.split(",") if name]
    if not on:
        return nodes
    if not names:
        raise ConfigError("the name of a member is empty; `zmesh status` lists them")
    found = []
    for name in names:
        fitting = [node for node in nodes if name in (*_names(node), node["NodeID"])]
        if not fitting:
            there = ", ".join(names_of(nodes))
            raise ConfigError(f"no living member that can run this has the name or address {name}; there are {there}")
        found += fitting
    return found


def names_of(nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Return what to call each of these members; `choose` takes it."""
    from zmesh.watch.ids import told_apart

    return told_apart([_names(node) for node in nodes])


def _names(node: dict[str, Any]) -> tuple[str, ...]:
    address = node["NodeManagerAddress"]
    return node["NodeName"], address, f"{address}:{node['NodeManagerPort']}"


def surroundings(directory: str | None = None, **more: Any) -> Surroundings:
    """Return what this program has, for its jobs."""
    if directory == "...":
        raise ConfigError("--wd ... makes no directories here: let the command begin with `cd $(mktemp -d)`")
    if directory and "{" in directory and not os.path.isdir(directory):
        raise ConfigError(
            f"--wd {directory}: all jobs have one directory; let the command begin with `cd {directory} &&`"
        )
    try:
        directory = os.path.abspath(directory) if directory else os.getcwd()
    except FileNotFoundError:
        raise ConfigError("jobs run in this directory, and it was deleted") from None
    return Surroundings(
        node=zmesh.get_runtime_context().get_node_id(),
        directory=directory,
        environment={name: value for name, value in os.environb.items() if name},  # `env =x` makes one without
        inherited=Inherited.of_this_process(),
        shell=os.environ.get("PARALLEL_SHELL") or _calling_shell() or os.environ.get("SHELL") or "/bin/sh",
        **more,
    )


def _calling_shell() -> str:
    """Return the shell that started this program, maybe by way of others; "" if none did."""
    process = program_pid()
    with contextlib.suppress(OSError):  # it has ended, or is another user's
        while process > 1:
            path = os.readlink(f"/proc/{process}/exe")
            if os.path.basename(path) in SHELLS:
                return path
            with open(f"/proc/{process}/stat") as file:
                process = int(file.read().rpartition(")")[2].split()[1])
    return ""


def job_function(around: Surroundings, command: str, *, live: bool) -> Any:
    """Return the remote function that runs jobs. `around` travels with it, once to each worker.

    Args:
        command: by which `zmesh top` and its like call it.
    """

    # Workers import it by its name: to pickle a function of this place would take 10 ms longer.
    work = functools.partial(worker.stream if live else worker.run, around)
    name = os.fsencode(command).decode(errors="replace").replace("\n", " ")
    name = name if len(name) <= NAME_MAX else f"{name[:NAME_MAX]}..."
    return zmesh.remote(work).options(max_retries=0, name=name or "job")


def pinned(function: Any, node: str) -> Any:
    """Return a remote function that runs on one node."""
    from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    return function.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node))
