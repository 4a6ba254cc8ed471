"""The control loop of a training run. It runs in the process that calls `fit`.

`Gang` decides what happens next. The controller reserves resources, starts the ranks, relays their collective calls,
and restarts them after a failure or when an elastic run can grow.
"""

import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from zmesh._api import functions as api
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import kill
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    ObjectLostError,
    PlacementGroupUnschedulableError,
    TrainingFailedError,
)
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context
from zmesh.train._execution.gang import (
    BROADCAST,
    DIED,
    FAILED,
    FINISHED,
    LEFT,
    LIST_CHECKPOINTS,
    PENDING,
    PREEMPTION,
    RAISED,
    REPORT,
    RUNNING,
    Gang,
)
from zmesh.train._execution.network import LOOPBACK
from zmesh.train._execution.order import OrderCheck
from zmesh.train._execution.placement import count_fitting_ranks, gpu_variables, rank_infos, rank_order
from zmesh.train._execution.progress import Progress
from zmesh.train._execution.run import RunRecorder
from zmesh.train._execution.worker import BUSY, COLLECTIVE, ORDER, RETURNED, RankWorker
from zmesh.train.datasets import Datasets
from zmesh.train.scaling import ScalingConfig
from zmesh.tune._execution.session import checkpoint_of, metrics_of
from zmesh.util.placement_group import PlacementGroup, create_owned_group, remove_placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

TICK_S = 0.25  # the longest wait before the gang's timers are checked
# how often an elastic run checks capacity; reports can be 1 s old, so two checks must agree
CAPACITY_CHECK_INTERVAL_S = 5.0
RESOURCE_WAIT_S = 5.0  # how long an elastic run waits for busy resources before starting fewer ranks
STOP_S = 5.0  # time for `finally` blocks after Ctrl-C or a callback error
HOST_WAIT_S = 600.0  # how long to wait for a replacement host if the ranks no longer fit

_log = logging.getLogger("zmesh.train")


class TrainController:
    """Runs a gang to completion on a placement group of actors.

    Args:
        gang: The state of the run.
        worker: The actor class of the ranks.
        arguments: The arguments of the training function.
        scaling: The number of ranks and their resources.
        run: Receives reports and failures.
        datasets: The datasets to shard across the ranks.
        progress: The status line.
    """

    def __init__(
        self,
        gang: Gang,
        worker: type[RankWorker],
        arguments: tuple[Any, ...],
        scaling: ScalingConfig,
        run: RunRecorder,
        datasets: Datasets,
        progress: Progress,
    ) -> None:
        self._gang, self._arguments, self._scaling, self._run = gang, arguments, scaling, run
        self._datasets, self._progress = datasets, progress
        bundle = dict(scaling.bundle)
        options: dict[str, Any] = {"num_cpus": bundle.pop("CPU", 0), "num_gpus": bundle.pop("GPU", 0)}
        if "memory" in bundle:
            options["memory"] = bundle.pop("memory")
        self._class = remote(worker).options(**options, resources=bundle)
        self._connects_ranks = worker.connects_ranks
        self._can_close = False  # whether rank 0 has the method `close`
        self._group: PlacementGroup | None = None
        self._ranks: list[Any] = []  # handles of the actors, by rank
        self._orders = OrderCheck()
        self._calls: dict[ObjectRef[Any], int] = {}  # {pending call: rank}
        self._lines: dict[int, str] = {}  # {rank: the source line at which it was last seen busy}
        self._checked_at = 0.0
        self._capacity = 0  # the number of ranks that fitted at the last check
        self._total = 0  # the cluster's total capacity, in ranks, when the ranks started

    def run(self) -> None:
        """Run until the gang has finished or failed.

        Raises:
            PlacementGroupUnschedulableError: The cluster cannot fit the ranks.
            ActorDiedError: The rank actors cannot start.
            TrainingFailedError: The hosts of the ranks cannot connect to each other.
        """
        try:
            while self._gang.status not in (FINISHED, FAILED):
                if self._gang.status == PENDING:
                    self._progress.hide()
                    self._stop()
                    self._start()
                else:
                    self._poll()
                    self._check_capacity()
                    self._run.maintain()
                    self._progress.update()
            if self._gang.status == FINISHED and self._can_close:
                api.wait([self._ranks[0].close.remote()], timeout=STOP_S)
        except BaseException:
            self._progress.hide()
            self._interrupt()
            raise
        finally:
            self._stop()
            self._progress.finish()

    def _interrupt(self) -> None:
        """Interrupt all ranks and wait for their `finally` blocks. A second Ctrl-C ends the wait."""
        ends_at = time.monotonic() + STOP_S
        with suppress(KeyboardInterrupt):
            stops = {rank.stop.remote(): rank for rank in self._ranks}
            while stops and time.monotonic() < ends_at:
                for ref in api.wait(list(stops), timeout=TICK_S)[0]:
                    kill(stops.pop(ref))  # ranks that wait for this one in a collective call get an error

    def _stop(self) -> None:
        """Kill all ranks and release their resources."""
        if self._group is not None:
            remove_placement_group(self._group)
        self._group, self._ranks, self._calls, self._lines = None, [], {}, {}

    def _start(self) -> None:
        """Reserve resources for all ranks, and start them."""
        gang = self._gang
        self._group = self._reserve()
        size = self._group.bundle_count
        actors = [
            self._class.options(scheduling_strategy=PlacementGroupSchedulingStrategy(self._group, index)).remote(
                self._arguments
            )
            for index in range(size)
        ]
        try:
            found = api.get([actor.process_info.remote() for actor in actors])
            order = rank_order(found)
            found = [found[index] for index in order]
            self._ranks = [actors[index] for index in order]
            self._can_close = "protocol" in found[0]
            if len({info["node"] for info in found}) == 1:
                found = [info | {"address": LOOPBACK} for info in found]
            elif self._connects_ranks:
                self._check_network(found)
            self._begin(found)
        except ActorError as error:
            if isinstance(error, ActorDiedError) and error.actor_init_failed:
                raise
            gang.on_started(size, 1, time.monotonic())
            gang.on_rank_failed(0, error, LEFT if _is_lost(error) else DIED, time.monotonic())
            return
        gang.on_started(size, len({one["node"] for one in found}), time.monotonic())
        self._checked_at, self._capacity = time.monotonic(), size
        self._total = count_fitting_ranks(self._scaling.bundle, "total") if size < gang.rules.max_ranks else size
        self._calls = {actor.advance.remote(): rank for rank, actor in enumerate(self._ranks)}

    def _check_network(self, found: list[dict[str, Any]]) -> None:
        """Raise if a host cannot connect to another. The frameworks would wait for up to 30 minutes instead."""
        hosts = {info["address"]: rank for info, rank in zip(found, self._ranks, strict=True) if "protocol" in info}
        endpoints = api.get([rank.open_test_port.remote(address) for address, rank in hosts.items()])
        ranks = {info["node"]: rank for rank, info in enumerate(found) if "protocol" in info}.values()
        failures = api.get([self._ranks[rank].try_ports.remote(endpoints) for rank in ranks])
        for rank, failure in zip(ranks, failures, strict=True):
            if failure:
                api.get([actor.ping.remote() for actor in self._ranks])  # if a rank has died, restart instead
                raise TrainingFailedError(
                    f"rank {rank} on {found[rank]['address']} cannot connect to {failure}. Ranks connect to each "
                    "other directly, on ephemeral TCP ports (32768-60999 by default on Linux). Allow these between "
                    "the hosts, and run containers on the host's network instead of mapping ports"
                )

    def _begin(self, found: list[dict[str, Any]]) -> None:
        """Start the training function on all ranks. `found` holds each rank's process details."""
        names = {"MASTER_ADDR": found[0]["address"], "MASTER_PORT": str(found[0]["port"])}
        names["TORCHELASTIC_RUN_ID"] = self._run.name  # so Lightning Fabric knows that the ranks have been started
        here = get_runtime_context().get_node_id(), os.getpid()
        lend_dir = self._run.lend_dir if all(one["node"] == here[0] for one in found) else ""
        checkpoint, shards = self._checkpoint(is_local=bool(lend_dir)), self._datasets.shards(len(found))
        self._orders = OrderCheck()
        begun = []
        for actor, rank_info, one in zip(self._ranks, rank_infos(found), found, strict=True):
            is_thread = (one["node"], one["pid"]) == here  # an in-process test; leave its environment unchanged
            facts = rank_info, self._run.name, checkpoint, self._run.replicas, lend_dir
            variables = {} if is_thread else rank_info.variables() | names | gpu_variables(found, one)
            begun.append(actor.begin.remote(facts, shards[rank_info.rank], variables))
        api.get(begun)

    def _reserve(self) -> PlacementGroup:
        """Reserve and return a placement group with one bundle per rank."""
        gang, bundle = self._gang, self._scaling.bundle
        has_warned = False
        deadline = time.monotonic() + (HOST_WAIT_S if gang.trial.losses else 0.0)
        capacity = count_fitting_ranks(bundle, "total")
        while True:
            size = gang.size_for(capacity)
            group = create_owned_group(
                [bundle] * size, self._scaling.placement_strategy
            )  # this may be a trial that is killed
            is_elastic = size > gang.rules.min_ranks
            try:
                ready = group.ready()
                is_ready = bool(api.wait([ready], timeout=RESOURCE_WAIT_S)[0])
                if not is_ready and not is_elastic:
                    _log.warning("waiting for resources that are in use: %d ranks need %s each", size, bundle)
                    is_ready = bool(api.wait([ready])[0])
                if is_ready:
                    api.get(ready)
                    return group
                capacity = count_fitting_ranks(bundle, "available")  # others use what there is
            except PlacementGroupUnschedulableError as error:
                capacity = count_fitting_ranks(bundle, "total")
                if is_elastic:
                    capacity = min(capacity, size - 1)
                elif time.monotonic() > deadline:
                    way_out = f"num_workers={capacity}" if capacity else "resources_per_worker to fit the hosts"
                    lack = f"needs {size}"
                    if capacity >= size:
                        lack, way_out = (
                            f"cannot place them with {self._scaling.placement_strategy}",
                            "a different placement_strategy",
                        )
                    raise PlacementGroupUnschedulableError(
                        f"the cluster can fit {capacity} ranks of {bundle}, but the run {lack}: {error}. Start more "
                        f"hosts, or set {way_out}"
                    ) from None
                elif not has_warned:
                    has_warned = True
                    _log.warning(
                        "the cluster can fit %d ranks but %d are needed; waiting for another host", capacity, size
                    )
                time.sleep(TICK_S)
            except BaseException:
                remove_placement_group(group)
                raise
            remove_placement_group(group)

    def _checkpoint(self, *, is_local: bool) -> Checkpoint | None:
        """Return the latest readable checkpoint, in a form that this process owns.

        Args:
            is_local: Whether all ranks are on this host and can read the files directly.
        """
        gang = self._gang
        while gang.trial.checkpoint is not None:
            try:
                found = Checkpoint(gang.trial.checkpoint.path)
                return found if is_local and os.path.isdir(found.path) else found.shared()
            except (ObjectLostError, FileNotFoundError) as error:
                if not gang.trial.kept:
                    raise
                _log.warning("the latest checkpoint was lost; using the previous one: %s", error)
                gang.lose_checkpoint()
        return None

    def _poll(self) -> None:
        """Wait for events from the ranks, and pass them to the gang."""
        gang = self._gang
        silent = [rank for rank in range(len(self._ranks)) if rank not in self._calls.values()]
        ready: list[ObjectRef[Any]] = []
        if self._calls:
            ready, _ = api.wait(list(self._calls), timeout=TICK_S)
        else:
            time.sleep(TICK_S)
        if not ready:  # check that the ranks waiting in a collective call are alive
            self._calls |= {self._ranks[rank].ping.remote(): rank for rank in silent if rank not in gang.returned}
        for ref in ready:
            rank = self._calls.pop(ref)
            now = time.monotonic()
            try:
                event, what = api.get(ref)
            except ActorError as error:
                gang.on_rank_failed(rank, error, LEFT if _is_lost(error) else DIED, now)
                continue
            except Exception as error:  # what the rank reports or returns cannot be pickled, or unpickled here
                gang.on_rank_failed(rank, error, RAISED, now)
                continue
            if event == COLLECTIVE and what[0] == LIST_CHECKPOINTS:
                self._list_checkpoints(rank, is_local=what[1])
            elif event == COLLECTIVE:
                self._handle_collective(rank, *what)
            elif event == RETURNED:
                gang.on_rank_returned(rank, what, now)
                if gang.status == FINISHED:
                    self._orders.check(is_final=True)
            elif event == ORDER:
                self._orders.add(rank, *what)
                self._calls[self._ranks[rank].advance.remote()] = rank
            elif event == BUSY:
                self._lines[rank] = what
                self._calls[self._ranks[rank].advance.remote()] = rank
            elif event == RAISED:
                self._failed(rank, now)
        late = gang.tick(time.monotonic())
        if late is not None:
            self._progress.hide()
            where = "; ".join(f"rank {rank} is at {self._lines.get(rank, '?')}" for rank in gang.missing())
            _log.warning("training is stalled: %s; %s", late, where)
        if gang.status in (PENDING, FAILED) and gang.errors:
            self._progress.hide()
            self._run.failed(gang.errors)
        if gang.status == PENDING and gang.errors:
            rank, cause = next(iter(gang.errors.items()))
            rank_info = (
                f"from the checkpoint of report {len(gang.trial.rows)}" if gang.trial.rows else "from the beginning"
            )
            said = describe_error(cause)
            _log.warning("restarting all ranks %s because rank %d of %d failed: %s", rank_info, rank, gang.size, said)

    def _failed(self, rank: int, now: float) -> None:
        """Fetch a rank's exception with its traceback, and pass it to the gang."""
        try:
            api.get(self._ranks[rank].error.remote())
        except Exception as error:  # zmesh errors arrive unwrapped, not as TaskError
            self._gang.on_rank_failed(rank, error, RAISED, now)

    def _list_checkpoints(self, rank: int, *, is_local: bool) -> None:
        """Send a rank the retained checkpoints and their metrics. `is_local` says that it can read the files."""
        trial = self._gang.trial
        found = [(Checkpoint(checkpoint.path), metrics_of(trial.rows[at])) for checkpoint, at in trial.checkpoints()]
        answer = found if is_local else [(checkpoint.shared(), metrics) for checkpoint, metrics in found]
        self._calls[self._ranks[rank].advance.remote((answer,))] = rank

    def _handle_collective(self, rank: int, call: str, given: Any) -> None:
        gang = self._gang
        met = gang.collective_call(rank, call, given, time.monotonic())
        if met is None:
            return
        metrics: Sequence[dict[str, Any]] = ()
        answer = met[0] if call == BROADCAST else met if call == PREEMPTION else None
        if call == REPORT:
            names = [name for _, _, *optional in met for name in optional[:1]]
            met = [report[:2] for report in met]
            self._orders.check()
            for _, part in met:
                if part is not None:
                    part.own()
            metrics = [one for one, _ in met]
            if gang.report(metrics[0], [part for _, part in met], time.monotonic(), time.time()):
                self._progress.hide()
                _log.warning("more ranks now fit; restarting all ranks from the latest checkpoint")
            answer = checkpoint_of(gang.trial.rows[-1])
        if gang.status == RUNNING:
            self._calls |= {actor.advance.remote((answer,)): one for one, actor in enumerate(self._ranks)}
        if call == REPORT:
            if self._run.has_callbacks:
                self._progress.hide()
            self._run.reported(list(metrics), names)

    def _check_capacity(self) -> None:
        """Periodically check whether more ranks would fit."""
        gang, now = self._gang, time.monotonic()
        if (
            gang.status == RUNNING
            and gang.size < gang.rules.max_ranks
            and now - self._checked_at > CAPACITY_CHECK_INTERVAL_S
        ):
            before = self._capacity
            bundle = self._scaling.bundle
            # counts even if tasks, such as dataset reads, use it now
            joined = count_fitting_ranks(bundle, "total") - self._total
            self._checked_at, self._capacity = now, gang.size + max(joined, count_fitting_ranks(bundle, "available"))
            gang.set_capacity(min(before, self._capacity))


def describe_error(error: BaseException) -> str:
    """Format a rank's exception as its type and message."""
    kind = type(getattr(error, "cause", None) or error).__name__
    return f"{kind}: {error}".rstrip(".: ")


def _is_lost(error: ActorError) -> bool:
    """Return whether an actor died because its host failed."""
    return isinstance(error, ActorDiedError) and error.exit_code is None and error.signal_name is None
