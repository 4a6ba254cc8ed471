"""Starts, health-checks, replaces and drains the replicas of one deployment on one host."""

import asyncio
import contextlib
import enum
import logging
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from zmesh import actor as actors
from zmesh import remote_function
from zmesh._base.log import warn
from zmesh.exceptions import ActorError, MeshError, TaskUnschedulableError
from zmesh.serve._controller.app_state import DeploymentReport
from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve._controller.placement import UNLIMITED
from zmesh.serve._outages import Outage
from zmesh.serve._routing import event_loop
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._server.replica import Replica
from zmesh.serve.config import DeploymentOptions, _is_same_value, _removes_setting
from zmesh.serve.exceptions import RayServeException
from zmesh.util.placement_group import PlacementGroup, create_owned_group, remove_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

UNHEALTHY_AFTER = 3  # consecutive failed health checks before a replica is replaced
RESPONSE_TIMEOUT_S = 2.0  # an unhealthy replica that takes longer to respond is killed instead of drained
RETRY_DELAY_S = 0.2  # before a failed replica is started again; doubles with each attempt
RETRY_DELAY_MAX_S = 10.0
REASSIGN_DELAY_S = 1.0  # enough time for the leader to assign a replica to another host
PLACEMENT_TIMEOUT_S = 5.0  # a replica that has no process after this time is moved to another host
PROCESS_TIMEOUT_S = 60.0  # maximum extension of the placement timeout on a host that starts processes slowly
CAPACITY_RETRY_S = 60.0  # how long a full host gets no more replicas, if others have capacity
CALLS_MAX = 10_000  # max_concurrency of a replica's actor; its ConcurrencyLimiter sets the real limit
LOAD_REPORT_TTL_S = 10.0  # callers report every 0.1 s, but a busy process may be late
TAG_SEPARATOR = "#"  # occurs in every replica tag, and never in the name of another source of load reports
OTHER_HOSTS = "other hosts"  # the source under which the leader records the load of other hosts

_log = logging.getLogger("zmesh.serve")


@dataclass(slots=True)
class HostContext:
    """State that all replica sets of an application on one host share.

    Attributes:
        app: Name of the application.
        host: ID of the node.
        listener, controller: Actor handles.
        prefix: The route prefix, or None if the application does not serve HTTP.
        directory: Directory for the replicas' sockets.
        live: The application accepts clients.
        leaving: The host is draining, so its replicas should move to other hosts.
        retiring: All replicas are stopping.
        deleted: They are stopping because the application was deleted, not because a newer version replaces it.
        short_of_resources: Replicas are waiting for resources that the previous version holds.
    """

    app: str
    host: str
    listener: Any
    prefix: str | None
    controller: Any = None
    directory: str = ""
    live: bool = False
    leaving: bool = False
    retiring: bool = False
    deleted: bool = False
    short_of_resources: bool = False


class ReplicaState(enum.Enum):
    """The lifecycle of a replica. Reports hold the names, which `serve.status` shows."""

    STARTING = enum.auto()
    RUNNING = enum.auto()
    STOPPING = enum.auto()


class _HostRanks(NamedTuple):
    """The position of this host's replicas among all replicas of a deployment."""

    first: int  # rank of the first replica on this host
    node_rank: int
    world_size: int


class ManagedReplica:
    """The controller's record of one replica."""

    def __init__(self, tag: str, actor: Any, path: str, bundles: PlacementGroup | None) -> None:
        self.tag = tag
        self.local_rank = -1  # -1 until it is assigned
        self.sent_rank: tuple[int, ...] = ()  # the last arguments of `set_rank`
        self.actor = actor
        self.path = path  # of the Unix socket on which it receives connections; "" if it does not serve HTTP
        self.bundles = bundles
        self.state = ReplicaState.STARTING
        self.placed = False  # it has its resources and a process
        self.user_config: Any = None  # the config that it has accepted, or is applying
        self.is_stale = False  # it has received a setting that its current config lacks, so it is to be replaced
        self.config_lock = asyncio.Lock()  # held while it applies a config
        self.is_outgoing = False  # it is being replaced, and serves only until its replacement runs
        self.health_error = ""  # the error of its latest health check, or ""
        self.stats: dict[str, int] = {}
        self.tasks: list[asyncio.Task[None]] = []

    def kill(self) -> None:
        """Kill the actor and remove its placement group, if they still exist."""
        with contextlib.suppress(MeshError):
            actors.kill(self.actor)
        if self.bundles is not None:
            with contextlib.suppress(MeshError), event_loop.may_wait():  # the node replies immediately
                remove_placement_group(self.bundles)


class ReplicaSet:
    """The replicas of one deployment on this host. Use it only from the event loop.

    Args:
        packed: The serialized class and arguments, the refs in them, and the modules to preload.
        serves_http: The replicas accept HTTP connections.
        changed: Called when replicas have started or stopped.
        successors: Waits until other replicas can take over connections, and returns their sockets.

    Attributes:
        error: Why the initial replicas failed to start.
        latest_error: Why a replica most recently used up its attempts to start, after the application went live.
        autoscaler: Tracks the load, if autoscaling is enabled.
    """

    def __init__(
        self,
        context: HostContext,
        packed: tuple[bytes, list[Any], list[str]],
        options: DeploymentOptions,
        *,
        serves_http: bool,
        changed: Callable[[], None],
        successors: Callable[[], Awaitable[list[str]]],
    ) -> None:
        self.options = options
        self.share = 0  # desired number of replicas
        self._lent = 0  # replicas that were stopped to free resources for the next version; see `lend`
        self.replicas: dict[str, ManagedReplica] = {}  # {tag: replica}
        self.autoscaler = Autoscaler(options.autoscaling_config) if options.autoscaling_config else None
        self.error: Exception | None = None
        self.latest_error: Exception | None = None
        self._context = context
        self._blob, self._refs, modules = packed
        self._class = _class_of(context.app, options.name, modules)
        self._serves_http = serves_http
        self._changed = changed
        self._successors = successors
        self._capacity = UNLIMITED
        self._over_node_limit = 0  # replicas of the share that exceed max_replicas_per_node
        self._message = ""
        self._failures = 0  # consecutive constructor failures
        self._has_started = False  # some replica has started with the current user_config
        self._ranks = _HostRanks(first=0, node_rank=0, world_size=1)
        self._draining = 0  # replicas that are finishing their requests
        self._starting_task: asyncio.Task[None] | None = None
        self._probe_task: asyncio.Task[None] | None = None  # one probe for all replicas that wait for a process
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def is_empty(self) -> bool:
        """Whether there are no replicas, including draining ones."""
        return not self.replicas and not self._draining

    @property
    def running(self) -> list[ManagedReplica]:
        """The replicas that accept requests."""
        return [replica for replica in self.replicas.values() if replica.state is ReplicaState.RUNNING]

    @property
    def unplaced(self) -> int:
        """The number of replicas that are waiting for resources."""
        return sum(not replica.placed for replica in self.replicas.values())

    @property
    def is_initializing(self) -> bool:
        """Whether a constructor is running, or the last one failed."""
        return bool(self._failures) or len(self.replicas) > len(self.running) + self.unplaced

    @property
    def is_failing(self) -> bool:
        """Whether the latest replica has failed to start on all its attempts."""
        return self._failures >= self.options.max_constructor_retry_count

    @property
    def has_lent(self) -> bool:
        """Whether it temporarily runs fewer replicas; see `lend`."""
        return bool(self._lent)

    @property
    def is_draining(self) -> bool:
        """Whether a stopping replica is still finishing its requests."""
        return bool(self._draining)

    def report(self) -> DeploymentReport:
        """Return this deployment's part of the host's report."""
        states: dict[str, int] = {}
        for replica in self.replicas.values():
            states[replica.state.name] = states.get(replica.state.name, 0) + 1
        load = self.autoscaler.total(excluding=OTHER_HOSTS) if self.autoscaler is not None else 0
        capacity = 0 if self._context.leaving else min(self._capacity, self.options.max_replicas_per_node or UNLIMITED)
        return DeploymentReport(
            {replica.tag: replica.actor for replica in self.running},
            capacity,
            load,
            states,
            self._status_message(),
        )

    def _status_message(self) -> str:
        if self._message and self.is_failing:
            return f"{Outage.FAILING if self._has_started else Outage.BROKEN}: {self._message}"
        health_error = next((replica.health_error for replica in self.running if replica.health_error), "")
        return self._message or health_error or self._shortage_reason()

    def set_options(self, options: DeploymentOptions) -> None:
        """Replace the options. Replicas get the full number of attempts to start with them."""
        if not _is_same_value(self.options.user_config, options.user_config) and not self.running:
            self._has_started = False
        self.options, self._failures = options, 0

    def _shortage_reason(self) -> str:
        """Return why this host runs fewer replicas than its share although none has failed, or ""."""
        if self._over_node_limit:
            return (
                f"{self._over_node_limit} replica(s) need another host, because "
                f"max_replicas_per_node={self.options.max_replicas_per_node}"
            )
        if self.unplaced and self._capacity < self.share:
            needs = self.options.placement_group_bundles or self.options.ray_actor_options
            return f"{self.unplaced} replica(s) are waiting for resources; each needs {needs}"
        return ""

    def report_load(self, source: str, count: int) -> None:
        """Record the number of requests in a replica, or in the queue of a calling process.

        Reports from stopping replicas are ignored, because no final report of 0 would follow. A calling process may die
        without notice, so its report expires.
        """
        if self.autoscaler is None:
            return
        if source in self.replicas:
            self.autoscaler.record(source, count)
        elif TAG_SEPARATOR not in source:
            self.autoscaler.record(source, count, time.monotonic() + LOAD_REPORT_TTL_S)

    def settings(self) -> DeploymentSettings:
        """Return the settings that replicas and routers need."""
        options = self.options
        return DeploymentSettings(
            name=options.name,
            prefix=self._context.prefix,
            ongoing_max=cast(int, options.max_ongoing_requests),  # the default is filled in before deploying
            queued_max=options.max_queued_requests,
            backpressure=options.backpressure_config,
            idempotent=options.idempotent,
            logging=options.logging_config,
            scaled=self.autoscaler is not None,
        )

    def _spawn(self, coroutine: Any) -> "asyncio.Task[Any]":
        task: asyncio.Task[Any] = asyncio.ensure_future(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # Scaling.

    def adjust(self, share: int) -> None:
        """Start or stop replicas until there are `share` of them."""
        self._over_node_limit = max(0, share - (self.options.max_replicas_per_node or share))
        self.share = share = max(0, share - self._over_node_limit - self._lent)
        while len(self.running) > share:
            self._retire(
                min(self.running, key=lambda candidate: (not candidate.is_outgoing, candidate.stats.get("ongoing", 0)))
            )
        staying = sum(not replica.is_outgoing for replica in self.replicas.values())
        for replica in [candidate for candidate in self.replicas.values() if not candidate.placed][
            : max(0, staying - share)
        ]:
            self._drop(replica)  # another host has capacity for it
        if len(self.running) == len(self.replicas) == share:  # all replicas run, so earlier failures are obsolete
            self._failures, self._message = 0, ""
        if len(self.replicas) < share and (self._starting_task is None or self._starting_task.done()):
            self._starting_task = self._spawn(self._start_missing())

    def assign_ranks(self, first: int, node_rank: int, world_size: int) -> None:
        """Assign ranks starting at `first`, changing as few existing ranks as possible."""
        self._ranks = _HostRanks(first, node_rank, world_size)
        taken = {replica.local_rank for replica in self.replicas.values()}
        free = (local_rank for local_rank in range(self.share) if local_rank not in taken)
        for replica in self.replicas.values():
            if not 0 <= replica.local_rank < self.share:
                replica.local_rank = next(free, max(replica.local_rank, self.share))
            if replica.sent_rank != (rank := (first + replica.local_rank, node_rank, replica.local_rank, world_size)):
                replica.sent_rank = rank
                replica.actor.set_rank.remote(*rank)

    async def _start_missing(self) -> None:
        delay_s = RETRY_DELAY_S
        while not self._context.retiring and len(self.replicas) < self.share:
            starts = [self._start() for _ in range(self.share - len(self.replicas))]
            results = await asyncio.gather(*starts, return_exceptions=True)
            errors = [result for result in results if isinstance(result, Exception)]
            if not errors or self._context.retiring or len(self.replicas) >= self.share:
                continue
            error = errors[0]
            may_be_reassigned = isinstance(error, TaskUnschedulableError) and delay_s <= REASSIGN_DELAY_S
            reported = RayServeException(str(error)) if isinstance(error, ActorError) else error
            if not (self._context.live or may_be_reassigned):
                self.error = reported
                self._changed()
                break
            if not isinstance(error, TaskUnschedulableError):  # otherwise a host that has the resources may still join
                self.latest_error, self._message = reported, f"{type(error).__name__}: {error}"
            if delay_s == RETRY_DELAY_S:
                _log.error("cannot start a replica of %s, and will keep trying: %s", self.options.name, error)
            self._changed()  # publish the error in the status
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_DELAY_MAX_S)

    def lend(self, successor: Any) -> None:
        """Run one replica fewer for as long as the actor `successor` lives."""
        lent = max(1, self.share - len(self.running) + 1)  # pending replicas would otherwise take the freed resources

        async def take_back() -> None:
            with contextlib.suppress(MeshError):
                await successor.wait_for_exit.remote()
            self._lent -= lent
            self._changed()

        self._lent += lent
        self._spawn(take_back())
        self._changed()

    def _set_capacity(self, additional: int) -> None:
        """Record how many additional replicas fit on this host. If none does, try again after CAPACITY_RETRY_S."""
        self._capacity = len(self.running) + additional
        if not additional:
            asyncio.get_running_loop().call_later(CAPACITY_RETRY_S, self._set_capacity, UNLIMITED)
        self._changed()

    # The lifecycle of one replica.

    async def _start(self, outgoing: ManagedReplica | None = None) -> None:
        """Start one replica. If its constructor raises, retry up to `max_constructor_retry_count` attempts."""
        context, options = self._context, self.options
        while True:
            tag = f"{options.name}{TAG_SEPARATOR}{os.urandom(4).hex()}"
            path = f"{context.directory}/{tag[-8:]}" if self._serves_http else ""
            strategy, bundles = self._scheduling_strategy()
            actor = self._create_actor(tag, strategy, options.ray_actor_options)
            replica = self.replicas[tag] = ManagedReplica(tag, actor, path, bundles)
            if outgoing is not None:
                replica.local_rank = outgoing.local_rank
            self.assign_ranks(*self._ranks)
            try:
                await self._wait_for_process(replica, outgoing)
                config = self.options.user_config
                start = actor.start.options(name=f"{self._class.__name__}.__init__")  # it runs the user's constructor
                await start.remote(context.listener, context.controller, config, path)
                while (latest := self.options.user_config) is not config and not _removes_setting(config, latest):
                    config = latest  # user_config changed while the replica was starting
                    await actor.reconfigure.remote(config)
            except Exception as error:
                if tag not in self.replicas:  # it was stopped on purpose
                    return
                self._drop(replica)
                if not replica.placed:
                    raise
                if config is not self.options.user_config:  # it may have failed on a config that has been rolled back
                    continue
                self._failures += 1
                self._message = f"{type(error).__name__}: {error}"
                if self._failures >= options.max_constructor_retry_count:
                    raise
                continue
            if latest is not config:  # a rollback has removed a setting that it started with
                if tag not in self.replicas:
                    return
                self._drop(replica)
                continue
            self._failures, self._message, self._has_started = 0, "", True
            replica.state = ReplicaState.RUNNING
            replica.user_config = self.options.user_config
            replica.tasks = [
                self._spawn(self._replace_on_death(replica)),
                self._spawn(self._run_health_checks(replica)),
            ]
            if context.live:
                await self.open(replica)
            self._changed()
            return

    def _create_actor(self, tag: str, strategy: Any, actor_options: dict[str, Any]) -> Any:
        options = {"max_concurrency": CALLS_MAX, "num_cpus": 0, **actor_options}
        actor_class = remote_function.remote(self._class).options(**options, scheduling_strategy=strategy)
        return actor_class.remote(self._context.app, tag, self._blob, self.settings(), self._refs)

    def _scheduling_strategy(self) -> tuple[Any, PlacementGroup | None]:
        """Return the scheduling strategy for a new replica, and the placement group created for it, if any."""
        options = self.options
        if options.placement_group_bundles is None:
            return NodeAffinitySchedulingStrategy(self._context.host), None
        with event_loop.may_wait():  # the node replies at once, before it has reserved the bundles
            group = create_owned_group(
                options.placement_group_bundles, options.placement_group_strategy or "PACK", is_here=True
            )
        return PlacementGroupSchedulingStrategy(group, 0, placement_group_capture_child_tasks=True), group

    async def _wait_for_process(self, replica: ManagedReplica, outgoing: ManagedReplica | None) -> None:
        """Wait until a replica has a process. If that is slow or impossible, report this host as full.

        Raises:
            TaskUnschedulableError: This host lacks the resources that the replica needs.
        """
        timer = self._spawn(self._placement_timeout(outgoing))
        try:
            await replica.actor.exists.remote()
            replica.placed = True
        except TaskUnschedulableError:
            self._set_capacity(0)
            raise
        finally:
            timer.cancel()

    async def _placement_timeout(self, outgoing: ManagedReplica | None = None) -> None:
        """Report this host as full, unless the replica gets a process and this task is cancelled first.

        Args:
            outgoing: The replica that the new one replaces, if any. It is stopped first, to free its resources.
        """
        await asyncio.sleep(PLACEMENT_TIMEOUT_S)
        while self._context.short_of_resources and outgoing is None:  # other hosts have no free resources either
            await asyncio.sleep(PLACEMENT_TIMEOUT_S)
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = self._spawn(self._probe())
        await asyncio.shield(self._probe_task)
        await asyncio.sleep(REASSIGN_DELAY_S)
        if outgoing and outgoing in self.running and self.options.resources:  # the two do not fit side by side
            self._retire(outgoing)
            self._changed()
            await asyncio.sleep(self.options.graceful_shutdown_timeout_s + PLACEMENT_TIMEOUT_S)
        self._set_capacity(0)

    async def _probe(self) -> None:
        """Start an actor that reserves no resources and wait for it, to tell a slow host from a full one.

        Starting any process is slow during heavy imports, the installation of a runtime environment, or overload.
        """
        environment = {"runtime_env": self.options.ray_actor_options.get("runtime_env")}
        probe = self._create_actor("probe", NodeAffinitySchedulingStrategy(self._context.host), environment)
        try:
            with contextlib.suppress(MeshError, TimeoutError):
                await asyncio.wait_for(probe.exists.remote(), PROCESS_TIMEOUT_S)
        finally:
            with contextlib.suppress(MeshError):
                actors.kill(probe)

    async def open(self, replica: ManagedReplica) -> None:
        """Let a replica accept connections."""
        if replica.path:
            with contextlib.suppress(MeshError):
                await replica.actor.start_accepting.remote(self._context.listener, replica.path)

    def _drop(self, replica: ManagedReplica) -> None:
        self.replicas.pop(replica.tag, None)
        if self.autoscaler is not None:
            self.autoscaler.forget(replica.tag)
        for task in replica.tasks:
            if task is not asyncio.current_task():
                task.cancel()
        replica.kill()

    async def _replace_on_death(self, replica: ManagedReplica) -> None:
        """Replace a replica when it dies."""
        reason = ""
        try:
            await replica.actor.wait_for_exit.remote()
        except MeshError as error:
            reason = str(error)
        if replica.state is ReplicaState.RUNNING and not self._context.retiring:
            self._message = f"{replica.tag} died: {reason}"
            self._drop(replica)
            self._changed()

    async def _run_health_checks(self, replica: ManagedReplica) -> None:
        """Run periodic health checks, and replace the replica if they keep failing."""
        failures = 0
        while failures < UNHEALTHY_AFTER:
            await asyncio.sleep(self.options.health_check_period_s)
            try:
                async with asyncio.timeout(self.options.health_check_timeout_s):
                    replica.stats = await replica.actor.check_health.remote()
                failures, health_error = 0, ""
            except Exception as error:  # if the replica has died, `_replace_on_death` cancels this task
                failures += 1
                is_late = isinstance(error, TimeoutError) and not str(error)
                cause = f"no reply within {self.options.health_check_timeout_s} s" if is_late else error
                health_error = f"check_health: {type(error).__name__}: {cause}"
            if health_error != replica.health_error:
                replica.health_error = health_error
                self._changed()
        warn(
            "serve.unhealthy_replica",
            f"replacing {replica.tag} after {failures} failed health checks. {replica.health_error}",
        )
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await replica.actor.exists.remote()
        except MeshError, TimeoutError:  # it is too stuck to drain; killing it lets its requests fail over
            self._drop(replica)
        else:
            self._retire(replica)
        self._message = replica.health_error
        self._changed()

    def _retire(self, replica: ManagedReplica) -> None:
        """Stop a replica gracefully, in the background."""
        replica.state = ReplicaState.STOPPING
        for task in replica.tasks:
            task.cancel()
        self.replicas.pop(replica.tag, None)
        if self.autoscaler is not None:
            self.autoscaler.forget(replica.tag)
        self._spawn(self._drain(replica))

    async def _drain(self, replica: ManagedReplica) -> None:
        self._draining += 1
        timeout_s = self.options.graceful_shutdown_timeout_s
        linger_s = 0.0 if self._context.deleted else self.options.graceful_shutdown_wait_loop_s
        sockets = await self._successors() if replica.path else []
        with contextlib.suppress(MeshError, TimeoutError):
            async with asyncio.timeout(timeout_s + 5.0):
                await replica.actor.retire.remote(timeout_s, linger_s, sockets)
        replica.kill()
        self._draining -= 1
        self._changed()

    async def stop(self) -> None:
        """Drain and stop all replicas."""
        for replica in [candidate for candidate in self.replicas.values() if candidate.state is ReplicaState.STARTING]:
            self._drop(replica)
        await asyncio.gather(*(self._drain(replica) for replica in list(self.replicas.values())))

    async def reconfigure(self) -> None:
        """Send the current `user_config` to all replicas.

        Raises:
            Exception: Whatever the user's `reconfigure` raised.
        """
        running = self.running
        # Only a rollback removes a setting. `reconfigure` may be unable to undo that setting, so the replicas that had
        # it are replaced. They still receive the restored config, because they serve until their replacements run.
        config = self.options.user_config
        stale = [replica for replica in running if replica.is_stale or _removes_setting(replica.user_config, config)]
        batch_size = max(1, int(len(running) * (self.options.rolling_update_percentage or 0)))
        try:
            for first in range(0, len(running), batch_size):
                batch = running[first : first + batch_size]
                # Let all calls finish before a rollback.
                results = await asyncio.gather(*map(self._send_config, batch), return_exceptions=True)
                for replica, result in zip(batch, results, strict=True):
                    if isinstance(result, BaseException) and replica not in stale:
                        raise result
        finally:
            for replica in stale:
                if replica in self.running and not (replica.is_outgoing or self._context.retiring):
                    await self._replace(replica)

    async def _send_config(self, replica: ManagedReplica) -> None:
        """Send the current `user_config` to a replica that lacks it. One that rejects it restores its previous one."""
        async with replica.config_lock:
            previous, config = replica.user_config, self.options.user_config
            if replica.state is not ReplicaState.RUNNING or _is_same_value(previous, config):
                return
            replica.user_config = config
            try:
                await replica.actor.reconfigure.remote(config, previous)
            except Exception:
                replica.user_config = previous
                replica.is_stale |= _removes_setting(config, previous)
                with contextlib.suppress(MeshError):  # `_replace_on_death` handles a dead replica
                    is_inconsistent = await replica.actor.is_inconsistent.remote()
                    if is_inconsistent and replica in self.running and not self._context.retiring:
                        warn(
                            "serve.rejected_config",
                            f"replacing {replica.tag}, which may retain part of a rejected user_config",
                        )
                        self._retire(replica)
                        self._changed()
                raise

    async def _replace(self, replica: ManagedReplica) -> None:
        """Start a replacement for a replica, and then retire it. It keeps serving if the replacement fails."""
        replica.is_outgoing, replica.is_stale = True, False
        try:
            await self._start(replica)
        except Exception as error:
            _log.error("cannot replace %s, which may retain part of a rejected user_config: %s", replica.tag, error)
            self._failures, self._message = 0, ""
        else:
            if replica in self.running and not self._context.retiring:
                self._retire(replica)
        replica.is_outgoing = False
        self._changed()


def _class_of(app: str, deployment: str, modules: list[str]) -> type[Replica]:
    """Return the actor class for the replicas of a deployment.

    As in Ray, its name identifies the deployment. Its processes are forked from one that has imported `modules`.
    """

    class Named(Replica):
        __preload__ = (*Replica.__preload__, *modules)

    Named.__name__ = Named.__qualname__ = f"ServeReplica:{app}:{deployment}"
    return Named
