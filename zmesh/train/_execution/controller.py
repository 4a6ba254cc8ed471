"""The control loop of a training run. It runs in the process that calls `fit`.

`WorkerGroup` decides what happens next. The controller reserves resources, starts the ranks, relays their collective
calls, and restarts them after a failure or when an elastic run can grow.
"""

import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from zmesh._api import functions as api
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.network import LOOPBACK, is_loopback, require_trusted
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import kill
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    ObjectLostError,
    PlacementGroupUnschedulableError,
    TrainingFailedError,
    TuneError,
)
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.train._execution.order import OrderCheck
from zmesh.train._execution.placement import (
    ProcessInfo,
    count_fitting_ranks,
    gpu_variables,
    rank_infos,
    rank_order,
)
from zmesh.train._execution.progress import Progress
from zmesh.train._execution.run import RunRecorder
from zmesh.train._execution.worker import EventKind, RankWorker
from zmesh.train._execution.worker_group import (
    BROADCAST,
    LIST_CHECKPOINTS,
    PREEMPTION,
    REPORT,
    FailureKind,
    RankReport,
    WorkerGroup,
    WorkerGroupStatus,
)
from zmesh.train.datasets import Datasets
from zmesh.train.scaling import ScalingConfig
from zmesh.tune import reporting
from zmesh.tune._execution import host_folder
from zmesh.tune._execution.session import checkpoint_of, metrics_of
from zmesh.util.placement_group import PlacementGroup, create_owned_group, remove_placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

TICK_S = 0.25  # the longest wait before the worker group's timers are checked
# How often an elastic run checks whether more ranks fit. Resource figures can be 1 s old, so two checks must agree.
CAPACITY_CHECK_INTERVAL_S = 5.0
RESOURCE_WAIT_S = 5.0  # how long an elastic run waits for busy resources before starting fewer ranks
STOP_TIMEOUT_S = 5.0  # time for `finally` blocks after Ctrl-C or a callback error
HOST_WAIT_S = 600.0  # how long to wait for a replacement host if the ranks no longer fit

_log = logging.getLogger("zmesh.train")


class TrainController:
    """Runs a worker group to completion on a placement group of actors.

    Args:
        group: The state of the run.
        worker: The actor class of the ranks.
        arguments: The arguments of the training function.
        scaling: The number of ranks and their resources.
        run: Receives reports and failures.
        datasets: The datasets to shard across the ranks.
        progress: The status line.
    """

    def __init__(
        self,
        group: WorkerGroup,
        worker: type[RankWorker],
        arguments: tuple[Any, ...],
        scaling: ScalingConfig,
        run: RunRecorder,
        datasets: Datasets,
        progress: Progress,
    ) -> None:
        self._group, self._arguments, self._scaling, self._run = group, arguments, scaling, run
        self._datasets, self._progress = datasets, progress
        bundle = dict(scaling.bundle)
        options: dict[str, Any] = {"num_cpus": bundle.pop("CPU", 0), "num_gpus": bundle.pop("GPU", 0)}
        if "memory" in bundle:
            options["memory"] = bundle.pop("memory")
        self._actor_class = remote(worker).options(**options, resources=bundle)
        self._connects_ranks, self._listens_everywhere = worker.connects_ranks, worker.listens_everywhere
        self._placement_group: PlacementGroup | None = None
        self._ranks: list[Any] = []  # handles of the actors, by rank
        self._private_directories: dict[int, host_folder.PrivateDirectory] = {}  # by one rank of each host
        self._order_check = OrderCheck()
        self._calls: dict[ObjectRef[Any], int] = {}  # {pending call: rank}
        self._source_lines: dict[int, str] = {}  # {rank: the source line at which it was last seen busy}
        self._capacity_checked_at = 0.0
        self._capacity = 0  # the number of ranks that fitted at the last check
        self._initial_total_capacity = 0  # how many ranks the whole cluster could fit when the ranks started

    def run(self) -> None:
        """Run until the worker group has finished or failed.

        Raises:
            PlacementGroupUnschedulableError: The cluster cannot fit the ranks.
            ActorDiedError: The rank actors cannot start.
            TrainingFailedError: The hosts of the ranks cannot connect to each other.
        """
        try:
            while self._group.status not in (WorkerGroupStatus.FINISHED, WorkerGroupStatus.FAILED):
                if self._group.status == WorkerGroupStatus.PENDING:
                    self._progress.hide()
                    self._stop()
                    self._start()
                else:
                    self._poll()
                    self._check_capacity()
                    self._run.maintain()
                    self._progress.update()
            if self._group.status == WorkerGroupStatus.FINISHED:
                api.wait([self._ranks[0].close.remote()], timeout=STOP_TIMEOUT_S)
        except BaseException:
            self._progress.hide()
            self._interrupt()
            raise
        finally:
            self._progress.finish()
            self._stop()

    def _enter_trial(self, processes: list[ProcessInfo]) -> None:
        """Move the ranks to the directory of their Tune trial, if they belong to one that runs there."""
        if (trial := reporting.current) is None or not trial.runs_in_directory:
            return
        here = trial.own_directory()
        marker = stamps.marker(os.path.join(here, f".work-{os.urandom(8).hex()}"))
        try:
            entered = api.get([rank.enter_trial.remote(here, marker) for rank in self._ranks])
        finally:
            os.unlink(marker[0])
        holders = {place: rank for rank, place in enumerate(entered) if place[1] and trial.sends_files}
        sent: host_folder.Versions = {}
        if holders and (files := host_folder.changes_since(here, sent)):
            api.get([self._ranks[rank].receive_files.remote(files) for rank in holders.values()])
        self._private_directories = {
            rank: host_folder.PrivateDirectory(processes[rank].node, host, there, here, dict(sent))
            for (host, there), rank in holders.items()
        }

    def _fetch_trial_files(self) -> bool:
        """Copy what the waiting ranks of other hosts have written into the trial's directory. False if one has died."""
        refs = {
            rank: self._ranks[rank].changed_files.remote(directory.returned)
            for rank, directory in self._private_directories.items()
        }
        for rank, ref in refs.items():
            try:
                self._private_directories[rank].take(api.get(ref))
            except (ActorError, ObjectLostError) as error:
                self._group.on_rank_failed(rank, error, _failure_kind(error), time.monotonic())
                return False
        return True

    def _rescue_trial_files(self) -> None:
        """Copy the remaining files after the ranks have ended. One host's error does not keep back those of others."""
        group, errors = self._group, []
        while self._private_directories:
            try:
                self._private_directories.popitem()[1].rescue()
            except (OSError, TuneError) as error:
                if group.status == WorkerGroupStatus.FAILED:
                    next(iter(group.errors.values())).add_note(f"zmesh.train: {error}")
                elif group.status != WorkerGroupStatus.PENDING or isinstance(error, TuneError):
                    errors.append(error)  # but a restart needs only the files of its checkpoint
        if errors:
            for other in errors[1:]:
                errors[0].add_note(str(other))
            raise errors[0]

    def _interrupt(self) -> None:
        """Interrupt all ranks and wait for their `finally` blocks. A second Ctrl-C ends the wait."""
        deadline = time.monotonic() + STOP_TIMEOUT_S
        with suppress(KeyboardInterrupt):
            stops = {rank.stop.remote(): rank for rank in self._ranks}
            while stops and time.monotonic() < deadline:
                for ref in api.wait(list(stops), timeout=TICK_S)[0]:
                    rank = stops.pop(ref)
                    kill(rank)  # ranks that wait for this one in a collective call get an error

    def _stop(self) -> None:
        """Kill all ranks, release their resources, and fetch their files."""
        if self._placement_group is not None:
            remove_placement_group(self._placement_group)
        self._placement_group, self._ranks, self._calls, self._source_lines = None, [], {}, {}
        self._rescue_trial_files()

    def _start(self) -> None:
        """Reserve resources for all ranks, and start them."""
        group = self._group
        self._placement_group = self._reserve()
        size = self._placement_group.bundle_count
        actors = [
            self._actor_class.options(
                scheduling_strategy=PlacementGroupSchedulingStrategy(self._placement_group, index)
            ).remote(self._arguments)
            for index in range(size)
        ]
        try:
            processes = api.get([actor.process_info.remote() for actor in actors])
            order = rank_order(processes)
            processes = [processes[index] for index in order]
            self._ranks = [actors[index] for index in order]
            if self._listens_everywhere and size > 1:
                require_trusted({info.node for info in processes}, "this framework, even on one host,")
            if len({info.node for info in processes}) == 1:
                processes = [replace(info, address=LOOPBACK) for info in processes]
            elif self._connects_ranks:
                self._check_network(processes)
            self._start_function(processes)
        except ActorError as error:
            if isinstance(error, ActorDiedError) and error.actor_init_failed:
                raise
            group.on_started(size, 1, time.monotonic())
            group.on_rank_failed(0, error, _failure_kind(error), time.monotonic())
            return
        group.on_started(size, len({process.node for process in processes}), time.monotonic())
        self._capacity_checked_at, self._capacity = time.monotonic(), size
        self._initial_total_capacity = (
            count_fitting_ranks(self._scaling.bundle, "total") if size < group.config.max_ranks else size
        )
        self._calls = {actor.advance.remote(): rank for rank, actor in enumerate(self._ranks)}

    def _check_network(self, processes: list[ProcessInfo]) -> None:
        """Raise if the ranks may not or cannot connect. The frameworks would wait for up to 30 minutes instead."""
        require_trusted({info.node for info in processes if not is_loopback(info.address)}, "ranks on several hosts")
        hosts = {info.address: self._ranks[rank] for rank, info in enumerate(processes)}
        endpoints = api.get([rank.open_test_port.remote(address) for address, rank in hosts.items()])
        ranks = {info.node: rank for rank, info in enumerate(processes)}.values()
        failures = api.get([self._ranks[rank].try_ports.remote(endpoints) for rank in ranks])
        for rank, failure in zip(ranks, failures, strict=True):
            if failure:
                api.get([actor.ping.remote() for actor in self._ranks])  # if a rank has died, restart instead
                raise TrainingFailedError(
                    f"rank {rank} on {processes[rank].address} cannot connect to {failure}. Ranks connect to each "
                    "other directly, on ephemeral TCP ports (32768-60999 by default on Linux). Allow these between "
                    "the hosts, and run containers on the host's network instead of mapping ports"
                )

    def _start_function(self, processes: list[ProcessInfo]) -> None:
        """Start the training function on all ranks."""
        shared_variables = {"MASTER_ADDR": processes[0].address, "MASTER_PORT": str(processes[0].port)}
        # Without this variable, Lightning Fabric would start processes of its own.
        shared_variables["TORCHELASTIC_RUN_ID"] = self._run.name
        own_process = get_runtime_context().get_node_id(), os.getpid()
        lend_dir = self._run.lend_dir if all(process.node == own_process[0] for process in processes) else ""
        checkpoint = self._latest_checkpoint(is_local=bool(lend_dir))
        shards = self._datasets.shards(len(processes), nodes=[process.node for process in processes])
        self._order_check = OrderCheck()
        if (processes[0].node, processes[0].pid) != own_process:
            self._enter_trial(processes)
        refs = []
        for actor, rank_info, process in zip(self._ranks, rank_infos(processes), processes, strict=True):
            # Under zmesh.testing.mesh(), ranks are threads of the caller, whose environment must not change.
            is_thread = (process.node, process.pid) == own_process
            session_args = rank_info, self._run.name, checkpoint, self._run.replicas, lend_dir
            variables = (
                {} if is_thread else rank_info.variables() | shared_variables | gpu_variables(processes, process)
            )
            refs.append(actor.begin.remote(session_args, shards[rank_info.rank], variables))
        api.get(refs)

    def _reserve(self) -> PlacementGroup:
        """Reserve and return a placement group with one bundle per rank."""
        group, bundle = self._group, self._scaling.bundle
        deadline = time.monotonic() + (HOST_WAIT_S if group.trial.losses else 0.0)
        capacity = count_fitting_ranks(bundle, "total")
        while True:
            size = group.size_for(capacity)
            # An owned group is released if this process dies, as when Tune kills a trial.
            reservation = create_owned_group([bundle] * size, self._scaling.placement_strategy)
            is_elastic = size > group.config.min_ranks
            try:
                ready = reservation.ready()
                if api.wait([ready], timeout=RESOURCE_WAIT_S if is_elastic else None)[0]:
                    api.get(ready)
                    return reservation
                capacity = count_fitting_ranks(bundle, "available")  # other work holds the rest
            except PlacementGroupUnschedulableError as error:
                capacity = count_fitting_ranks(bundle, "total")
                if is_elastic:
                    capacity = min(capacity, size - 1)
                elif time.monotonic() > deadline:
                    remedy = f"num_workers={capacity}" if capacity else "resources_per_worker to fit the hosts"
                    problem = f"needs {size}"
                    if capacity >= size:
                        problem, remedy = (
                            f"cannot place them with {self._scaling.placement_strategy}",
                            "a different placement_strategy",
                        )
                    raise PlacementGroupUnschedulableError(
                        f"the cluster can fit {capacity} ranks of {bundle}, but the run {problem}: {error}. Start more "
                        f"hosts, or set {remedy}"
                    ) from None
                else:
                    warn(
                        "train.waiting_for_hosts",
                        f"the cluster can fit {capacity} ranks but {size} are needed; waiting for another host",
                    )
                time.sleep(TICK_S)
            except BaseException:
                remove_placement_group(reservation)
                raise
            remove_placement_group(reservation)

    def _latest_checkpoint(self, *, is_local: bool) -> Checkpoint | None:
        """Return the latest readable checkpoint, in a form that this process owns.

        Args:
            is_local: Whether all ranks are on this host and can read the files directly.
        """
        group = self._group
        while group.trial.checkpoint is not None:
            try:
                checkpoint = Checkpoint(group.trial.checkpoint.path)
                return checkpoint if is_local and os.path.isdir(checkpoint.path) else checkpoint.shared()
            except (ObjectLostError, FileNotFoundError) as error:
                if not group.trial.kept:
                    raise
                warn("train.lost_checkpoint", f"the latest checkpoint was lost; using the previous one: {error}")
                group.lose_checkpoint()
        return None

    def _poll(self) -> None:
        """Wait for events from the ranks, and pass them to the worker group."""
        group = self._group
        unpolled = [rank for rank in range(len(self._ranks)) if rank not in self._calls.values()]
        ready: list[ObjectRef[Any]] = []
        if self._calls:
            ready, _ = api.wait(list(self._calls), timeout=TICK_S)
        else:
            time.sleep(TICK_S)
        if not ready:  # check that the ranks waiting in a collective call are alive
            self._calls |= {self._ranks[rank].ping.remote(): rank for rank in unpolled if rank not in group.returned}
        for ref in ready:
            rank = self._calls.pop(ref)
            now = time.monotonic()
            try:
                event, payload = api.get(ref)
            except ActorError as error:
                group.on_rank_failed(rank, error, _failure_kind(error), now)
                continue
            except Exception as error:  # a reported or returned value could not be pickled or unpickled
                group.on_rank_failed(rank, error, FailureKind.EXCEPTION, now)
                continue
            if event is EventKind.COLLECTIVE and payload[0] == LIST_CHECKPOINTS:
                self._list_checkpoints(rank, is_local=payload[1])
            elif event is EventKind.COLLECTIVE:
                self._handle_collective(rank, *payload)
            elif event is EventKind.RETURNED:
                group.on_rank_returned(rank, payload, now)
                if group.status == WorkerGroupStatus.FINISHED:
                    self._order_check.check()
            elif event is EventKind.ORDER:
                self._order_check.add(rank, *payload)
                self._calls[self._ranks[rank].advance.remote()] = rank
            elif event is EventKind.BUSY:
                self._source_lines[rank] = payload
                self._calls[self._ranks[rank].advance.remote()] = rank
            elif event is EventKind.RAISED:
                self._fetch_exception(rank, now)
        self._report_problems()

    def _report_problems(self) -> None:
        """Tell the user and the callbacks if the ranks have stalled or failed."""
        group = self._group
        stall = group.tick(time.monotonic())
        if stall is not None:
            self._progress.hide()
            locations = "; ".join(f"rank {rank} is at {self._source_lines.get(rank, '?')}" for rank in group.missing())
            warn("train.stalled", f"training is stalled: {stall}; {locations}", key=locations)
        if group.status in (WorkerGroupStatus.PENDING, WorkerGroupStatus.FAILED) and group.errors:
            self._progress.hide()
            self._run.on_failure(group.errors)
        if group.status == WorkerGroupStatus.PENDING and group.errors:
            rank, cause = next(iter(group.errors.items()))
            origin = (
                f"from the checkpoint of report {len(group.trial.rows)}" if group.trial.rows else "from the beginning"
            )
            description = describe_error(cause)
            warn(
                "train.restart",
                f"restarting all ranks {origin} because rank {rank} of {group.size} failed: {description}",
            )

    def _fetch_exception(self, rank: int, now: float) -> None:
        """Fetch a rank's exception with its traceback, and pass it to the worker group."""
        try:
            api.get(self._ranks[rank].error.remote())
        except Exception as error:  # zmesh errors arrive unwrapped, not as TaskError
            self._group.on_rank_failed(rank, error, FailureKind.EXCEPTION, now)

    def _list_checkpoints(self, rank: int, *, is_local: bool) -> None:
        """Send a rank the retained checkpoints and their metrics. `is_local` says that it can read the files."""
        trial = self._group.trial
        retained = [
            (Checkpoint(checkpoint.path), metrics_of(trial.rows[index])) for checkpoint, index in trial.checkpoints()
        ]
        reply = retained if is_local else [(checkpoint.shared(), metrics) for checkpoint, metrics in retained]
        self._calls[self._ranks[rank].advance.remote((reply,))] = rank

    def _handle_collective(self, rank: int, call: str, argument: Any) -> None:
        """Record a rank's collective call, and reply to all ranks once the last one has made it."""
        group = self._group
        arguments = group.collective_call(rank, call, argument, time.monotonic())
        if arguments is None:
            return
        metrics: Sequence[dict[str, Any]] = ()
        reply = arguments[0] if call == BROADCAST else arguments if call == PREEMPTION else None
        if call == REPORT:
            reports: list[RankReport] = arguments
            names = [report.checkpoint_name for report in reports if report.checkpoint_name is not None]
            self._order_check.check()
            parts = [report.checkpoint for report in reports]
            for part in parts:
                if part is not None:
                    part.own()
            if any(part is not None for part in parts) and not self._fetch_trial_files():
                return
            metrics = [report.metrics for report in reports]
            if group.report(metrics[0], parts, time.monotonic(), time.time()):
                _log.info("more ranks now fit; restarting all ranks from the latest checkpoint")
            reply = checkpoint_of(group.trial.rows[-1])
        if group.status == WorkerGroupStatus.RUNNING:
            self._calls |= {actor.advance.remote((reply,)): index for index, actor in enumerate(self._ranks)}
        if call == REPORT:
            if self._run.has_callbacks:
                self._progress.hide()
            self._run.on_report(list(metrics), names)

    def _check_capacity(self) -> None:
        """Periodically check whether more ranks would fit."""
        group, now = self._group, time.monotonic()
        if (
            group.status == WorkerGroupStatus.RUNNING
            and group.size < group.config.max_ranks
            and now - self._capacity_checked_at > CAPACITY_CHECK_INTERVAL_S
        ):
            previous_capacity = self._capacity
            bundle = self._scaling.bundle
            # The capacity of a new host counts even if tasks, such as dataset reads, have already occupied it.
            added_capacity = count_fitting_ranks(bundle, "total") - self._initial_total_capacity
            self._capacity_checked_at, self._capacity = (
                now,
                group.size + max(added_capacity, count_fitting_ranks(bundle, "available")),
            )
            group.set_capacity(min(previous_capacity, self._capacity))


def describe_error(error: BaseException) -> str:
    """Format a rank's exception as its type and message."""
    kind = type(getattr(error, "cause", None) or error).__name__
    return f"{kind}: {error}".rstrip(".: ")


def _failure_kind(error: ActorError | ObjectLostError) -> FailureKind:
    """Return why a rank's actor died. If its host was lost, no node could report an exit status."""
    is_host_lost = isinstance(error, ActorDiedError) and error.exit_code is None and error.signal_name is None
    return FailureKind.HOST_LOST if is_host_lost or isinstance(error, ObjectLostError) else FailureKind.PROCESS_DIED
