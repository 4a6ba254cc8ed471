"""The limits and shared state of one execution, derived from the `DataContext` and the resources of the mesh."""

import functools
import math
import os
import sys
import threading
import time
from concurrent.futures import CancelledError
from typing import Any

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh.data._engine.base.allocators import LIBRARIES_VARIABLE, polars_variables
from zmesh.data._engine.execution.chain import count_live_hosts
from zmesh.data._engine.execution.report import REFRESH_INTERVAL_S, RunStats
from zmesh.data._engine.tables.pieces import (
    SLACK,
)
from zmesh.data.context import DataContext, ExecutionResources
from zmesh.runtime_context import get_runtime_context

POLARS_THREADS = "POLARS_MAX_THREADS"
TASKS_IN_FLIGHT = 2  # per CPU or actor: one task runs while the next one fetches its input
POOL_CPUS_MIN = 8  # a small pool counts as this many CPUs, since a short queue would take long to show its size
PART_BYTES = 64 << 20  # the maximum partition size; polars needs several times as much to sort or join it
STORE_SHARE = 0.25  # the fraction of the mesh's object stores that one execution may use


class RunSettings:
    """Settings that all operators of one execution share.

    Args:
        readers: The number of tasks or actors that consume the rows; 0 if this process does. Readers such as training
            workers may hold all CPUs, in which case the dataset's tasks reserve none.
        stop: Set by another thread when the rows are no longer needed.

    Attributes:
        cpus: The number of CPUs that the execution may use.
        ahead: Tasks in flight for each CPU. It is 1 if the mesh has more CPUs, on which a queued task would start.
        budget_bytes: The maximum total size of the blocks in flight.
        block_bytes: The approximate maximum size of a block.
        part_bytes: Larger inputs are partitioned before they are sorted, grouped or joined.
        is_followed: A consumer processes blocks while others are being computed.
        errors_left: The number of tasks that may still fail and have their output dropped; negative for no limit.
        join_columns: The columns that the plan names for the sides of its joins. A side without rows may lack them.
        report: The statistics of the execution.
        task_cpus: The most CPUs that any task of the plan, or downstream of it, requests.
        modules: The modules to preload in workers, for the part of the plan examined so far.
        is_in_process: The calling process does the work of the tasks; see `in_process.py`.
    """

    is_in_process = False

    def __init__(
        self, report: RunStats | None = None, *, readers: int = 0, stop: threading.Event | None = None
    ) -> None:
        self._stop = stop
        self.readers, self.is_followed = readers, readers > 0 or stop is not None
        context = DataContext.get_current()
        resources = _cluster_resources(get_runtime_context().get_job_id(), int(time.monotonic()))
        limits = checked_limits(context)
        self.cpus = max(1, int(min(resources.get("CPU", 1), limits.cpu or math.inf)))
        self._node_cpus, self._has_fixed_budget = internal.node_cpus(), bool(limits.object_store_memory)
        self._cpus_limit = limits.cpu or math.inf
        self._has_grown = False  # whether hosts have joined during the execution
        self.ahead = TASKS_IN_FLIGHT if self.cpus >= int(resources.get("CPU", 1)) else 1
        store = resources.get("object_store_memory") or 1 << 30  # an in-process test mesh has no store
        self._store_bytes = store
        self.budget_bytes = int(limits.object_store_memory or STORE_SHARE * store)
        block_bytes_max = self.budget_bytes // 2
        if internal.may_use_other_hosts():  # the budget is for all stores together, but a block must fit into one
            hosts = len(_members(get_runtime_context().get_job_id(), int(time.monotonic())))
            block_bytes_max = (
                min(block_bytes_max, int(STORE_SHARE * store / hosts) // 2) if hosts > 1 else block_bytes_max
            )
        self.block_bytes = max(1, min(context.target_max_block_size or block_bytes_max, block_bytes_max))
        self.part_bytes = max(1, min(PART_BYTES, block_bytes_max))
        self.keeps_order = context.execution_options.preserve_order
        self.join_columns: set[str] = set()
        self.errors_left = context.max_errored_blocks
        self.report = report or RunStats()
        self.report.show_progress = context.enable_progress_bars and sys.stderr.isatty()
        are_cpus_reserved = readers and cluster.available_resources().get("CPU", 0) < 1
        self._options: dict[str, Any] = {"num_cpus": 0} if are_cpus_reserved else {}
        inherited = get_runtime_context().runtime_env.get("env_vars", {})
        is_local = internal.node_info().is_in_process  # tasks run in this process
        self._limits_polars = not (is_local or POLARS_THREADS in os.environ or POLARS_THREADS in inherited)
        self.task_cpus = 1.0
        self.modules: tuple[str, ...] = ()

    @functools.cached_property
    def largest_bytes(self) -> int:
        """The maximum size of a block that the user requests, as by `repartition`. A task needs several times that."""
        return max(SLACK * self.block_bytes, int(STORE_SHARE * self._store_bytes / count_live_hosts()))

    @functools.cached_property
    def pool_cpus(self) -> int:
        """The number of CPUs of autoscaling pools for which to plan."""
        cpus = internal.planned_pool_cpus()
        return cpus and max(cpus, POOL_CPUS_MIN)

    def has_all_cpus(self, tasks: int) -> bool:
        """Return whether this many tasks occupy the whole mesh, and the execution may use more CPUs."""
        return tasks >= sum(self._node_cpus.values()) < self._cpus_limit

    @property
    def may_hand_over(self) -> bool:
        """Whether a slow task may hand over rows. A block that `max_errored_blocks` drops must be a whole one."""
        return not (self.errors_left or internal.node_info().is_in_process)

    @property
    def has_one_host(self) -> bool:
        """Whether all tasks run on this host."""
        return len(self._node_cpus) == 1 and not internal.may_use_other_hosts()

    def task_cpus_max(self) -> int:
        """Return the number of CPUs for which to queue tasks. Pools see those tasks, and start hosts for them."""
        cpus = max(self.cpus, int(sum(internal.node_cpus().values()))) + self.pool_cpus
        return max(1, int(min(cpus, self._cpus_limit)))

    def follow_mesh(self) -> None:
        """Raise `budget_bytes` if hosts have joined, with their object stores."""
        before, self._node_cpus = self._node_cpus, internal.node_cpus()
        self._has_grown |= len(self._node_cpus) > len(before)
        if self._has_grown and not self._has_fixed_budget:  # the size of a host's store is known later than the host
            resources = _cluster_resources(get_runtime_context().get_job_id(), int(time.monotonic()))
            self.budget_bytes = max(self.budget_bytes, int(STORE_SHARE * resources.get("object_store_memory", 0)))

    def options_for(self, requested: dict[str, Any], *, has_libraries: bool = False) -> dict[str, Any]:
        """Return the full options for a task or actor of this execution, given those that its operator requests.

        polars gets as many threads as the task reserves CPUs. Its thread pool lasts as long as the process, so the
        limit is set in a runtime environment, whose workers are not shared with the program's other tasks.

        Args:
            has_libraries: The operator needs heavy packages. It gets another environment, because each worker that was
                started for other operators would import them again.
        """
        options = requested | self._options
        variables = {LIBRARIES_VARIABLE: "1"} if has_libraries and not internal.node_info().is_in_process else {}
        if self._limits_polars:
            threads = max(1, int(requested.get("num_cpus") or 1))
            variables |= {POLARS_THREADS: str(threads), **polars_variables(threads)}
        if variables:
            environment = options.get("runtime_env") or {}
            options["runtime_env"] = {**environment, "env_vars": {**variables, **(environment.get("env_vars") or {})}}
        return options

    def max_bytes(self, input_bytes: int) -> int:
        """Return the maximum size of an output block, given the input size. Output that has not grown is not split."""
        if input_bytes <= self.block_bytes:
            return SLACK * self.block_bytes
        return min(SLACK * input_bytes, self.largest_bytes)

    def wait(self, refs: list[Any]) -> list[Any]:
        """Wait up to REFRESH_INTERVAL_S for one of the refs, and return a list with the ready one, if any.

        Raises:
            CancelledError: The rows are no longer needed.
        """
        ready: list[Any] = api.wait(refs, timeout=REFRESH_INTERVAL_S)[0]
        if self._stop is not None and self._stop.is_set():
            raise CancelledError
        return ready


def checked_limits(context: DataContext) -> ExecutionResources:
    """Return the resource limits of a context, and warn about one that has no effect."""
    limits = context.execution_options.resource_limits
    if limits.gpu not in (None, math.inf):
        warn(
            "data.ignored_option", "ExecutionResources.gpu has no effect: actors get the GPUs that map_batches requests"
        )
    return limits


@functools.lru_cache(maxsize=1)
def _cluster_resources(program: str, second: int) -> dict[str, float]:
    """Return the resources of the mesh, cached per second because the request takes as long as a tiny execution."""
    return cluster.cluster_resources()


@functools.lru_cache(maxsize=1)
def _members(program: str, second: int) -> list[dict[str, Any]]:
    """Return the live members that run tasks, cached per second."""
    return [
        member
        for member in internal.node_status().get("members") or ()
        if member["state"] == "alive" and member["total"]
    ]
