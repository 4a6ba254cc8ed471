"""The controller actor, which manages one version of one application on one host.

It runs as many replicas as the leader assigns to its host, and reports its state to the other controllers; see
app_state.py and peers.py. An update with new code gets new controllers. They replace the old ones only when all their
replicas are healthy, so a failed update changes nothing. If both versions do not fit, see rolling_update.py.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from socket import gethostname
from typing import Any

from zmesh import actor as actors
from zmesh import runtime_context
from zmesh._api import observer
from zmesh._base.own_work import own_work
from zmesh.exceptions import ActorError, ConfigError, MeshError
from zmesh.serve._controller import rolling_update
from zmesh.serve._controller.app_spec import BaseAppSpec
from zmesh.serve._controller.app_state import AppState, HostReport, ReportFeed
from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve._controller.peers import Peers
from zmesh.serve._controller.replica_set import CALLS_MAX, OTHER_HOSTS, RETRY_DELAY_S, HostContext, ReplicaSet
from zmesh.serve._outages import outage_of
from zmesh.serve._routing.app_table import AppEntry, DeploymentEntry
from zmesh.serve._server import forwarding
from zmesh.serve._server.listener import WAITING_CLIENT
from zmesh.serve._server.user_callable import wait_forever
from zmesh.serve._system_actors import PRELOAD_MODULES, this_host
from zmesh.serve.config import DeploymentOptions, _is_same_value
from zmesh.serve.exceptions import RayServeException
from zmesh.serve.schema import DeploymentStatus
from zmesh.util.metrics import Gauge

AUTOSCALE_INTERVAL_S = 0.1
PORT_RETRY_S = 2.0  # between attempts to open a port that is in use

_log = logging.getLogger("zmesh.serve")
_replica_gauge = Gauge("zmesh_serve_replicas", "Number of running replicas.", ("application", "deployment", "node"))


@own_work
class Controller:
    """The controller actor. All methods run in its event loop, and every change ends in `_reconcile`.

    Args:
        spec: The application.
        listener: The listener of this host.
    """

    __preload__ = PRELOAD_MODULES

    def __init__(self, spec: BaseAppSpec, listener: Any) -> None:
        self._spec = spec
        self._name = spec.name
        self._listener = listener
        self._host = this_host()
        self._context = HostContext(spec.name, self._host, listener, spec.prefix)
        self._ingress = next(iter(spec.options))
        self._replica_sets = {
            name: self._new_replica_set(packed, options, serves_http=spec.prefix is not None and name == self._ingress)
            for packed, (name, options) in zip(spec.deployments, spec.options.items(), strict=True)
        }
        ingress_options = spec.options[self._ingress]
        relay_options = DeploymentOptions(
            "relay",
            max_ongoing_requests=CALLS_MAX,
            idempotent=ingress_options.idempotent,
            graceful_shutdown_wait_loop_s=0,
        )
        self._relay = self._new_replica_set(
            (forwarding.serialized_relay(self._name, self._ingress), [], []), relay_options, serves_http=True
        )
        self._state = AppState(self._name, self._host, spec.origin, HostReport((0, (spec.prefix, spec.options))))
        self._state.own.desired = self._desired()
        self._peers = Peers(spec, listener, self._state, self._reconcile)
        # Version numbers of the options: the latest that the replica sets have received, the latest with which all
        # replicas have been reconfigured, and the latest that a replica has rejected.
        self._received_version = self._applied_version = self._rejected_version = 0
        self._reconfigure_error: Exception | None = None  # raised by the user's `reconfigure`
        self._peers_known = self._serving = self._takeover_blocked = False
        self._update_report()
        self._feed = ReportFeed(self._state.own)
        self._gauge_values: dict[str, int] = {}  # {deployment: the last value of its gauge}
        self._published_entry: AppEntry | None = None  # the entry last sent to the listener
        self._successors: Sequence[str] = ()  # sockets of the replicas that take over when this version retires
        self._reopening: asyncio.Task[None] | None = None
        self._updated = asyncio.Event()  # set and replaced by each `_reconcile`
        self._load_changed = asyncio.Event()  # wakes the autoscaling loop
        self._tasks: set[asyncio.Task[Any]] = set()
        if runtime_context.get_runtime_context().was_current_actor_reconstructed:
            self._state.own.live = True
        self._initialization = self._spawn(self._initialize())

    def _new_replica_set(self, packed: Any, options: DeploymentOptions, *, serves_http: bool) -> ReplicaSet:
        return ReplicaSet(
            self._context,
            packed,
            options,
            serves_http=serves_http,
            changed=self._reconcile,
            successors=self._successor_sockets,
        )

    def _spawn(self, coroutine: Any) -> "asyncio.Task[Any]":
        task = asyncio.get_event_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _initialize(self) -> None:
        """Contact the other hosts, then start replicas."""
        self._context.controller = runtime_context.get_runtime_context().current_actor
        _, self._context.directory = await self._listener.settings.remote()
        published: AppEntry | None = await self._listener.lookup.remote(self._name, None)
        if published is not None and published.created_at == self._spec.created_at:  # this actor has been restarted
            self._state.own.config, self._state.own.desired = published.config, published.desired
        elif published is not None and self._spec.scarce:
            self._context.short_of_resources = True
            self._spawn(self._reclaim_resources(published.controller))
        await self._peers.begin()
        self._peers_known = True
        self._reconcile()
        self._spawn(self._autoscale_loop())

    async def _reclaim_resources(self, old_controller: Any) -> None:
        """Ask the previous version's controller to stop replicas until this one takes over. Its exit frees the rest."""

        async def release(deployment: str, resources: frozenset[str]) -> bool:
            return bool(await old_controller.release_replica.remote(deployment, resources, self._context.controller))

        freeing = self._spawn(rolling_update.free_resources(self._replica_sets.values(), self._spec.scarce, release))
        freeing.add_done_callback(lambda _: self._reconcile())
        await self._wait_until(lambda: self._context.live or freeing.done())
        error = freeing.exception() if freeing.done() else None
        freeing.cancel()
        if isinstance(error, RayServeException):
            self._replica_sets[self._ingress].error = error
            self._reconcile()
        with contextlib.suppress(MeshError):
            await old_controller.wait_for_exit.remote()
        self._context.short_of_resources = False

    async def release_replica(self, deployment: str, resources: frozenset[str], successor: Any) -> bool:
        """Stop one replica that holds any of these resources, preferably of the given deployment.

        Args:
            successor: The controller that needs the resources. If it exits, the replica is started again.

        Returns:
            Whether there was such a replica. The call returns after the replica has stopped.
        """
        holders = [
            candidate
            for candidate in self._replica_sets.values()
            if candidate.running and not resources.isdisjoint(candidate.options.resources)
        ]
        if not holders:
            return False
        replica_set = max(holders, key=lambda candidate: (candidate.options.name == deployment, len(candidate.running)))
        replica_set.lend(successor)
        await asyncio.sleep(0)  # let the replica start draining
        await self._wait_until(lambda: not replica_set.is_draining)
        return True

    async def start(self) -> None:
        """Start the application on all hosts, and wait until it serves requests.

        Raises:
            Exception: Whatever a constructor raised on its last attempt.
            ConfigError: The port is in use.
        """
        if self._context.prefix is not None:
            await self._listener.listen.remote()
        await self._initialization
        while True:
            others, decision = dict(self._peers.controllers), self._state.own.decision
            waits = [self.wait_until_ready(), *(peer.wait_until_ready.remote(decision) for peer in others.values())]
            errors = [error for error in await asyncio.gather(*waits, return_exceptions=True) if error is not None]
            for error in errors:
                if not isinstance(error, ActorError):
                    for peer in others.values():
                        peer.retire.remote()
                    raise error
            if errors or others != self._peers.controllers:
                await asyncio.sleep(RETRY_DELAY_S)  # a host has joined or left in the meantime
            elif decision == self._state.own.decision:  # otherwise a replica may have moved to a host that was ready
                break
        await self._wait_until(lambda: not self._takeover_blocked)
        self._state.own.live = True
        self._reconcile()
        await asyncio.gather(
            self.wait_until_serving(),
            *(peer.wait_until_serving.remote() for peer in others.values()),
            return_exceptions=True,
        )

    async def add_hosts(self, hosts: list[str]) -> None:
        """Give each of these hosts a controller. If the application is live, wait until it serves there."""
        await asyncio.shield(self._initialization)
        if self._state.leader != self._host:
            await self._peers.controllers[self._state.leader].add_hosts.remote(hosts)
            return
        await self._peers.include(hosts)
        if self._state.own.live:
            waits = [
                peer.wait_until_serving.remote() for host, peer in self._peers.controllers.items() if host in hosts
            ]
            await asyncio.gather(*waits, return_exceptions=True)

    async def block_takeover(self) -> bool:
        """Return whether this version has taken over. If it has not, prevent it from doing so."""
        self._takeover_blocked = True
        return self._state.own.live

    async def wait_until_all_ready(self) -> None:
        """Wait until all hosts run all their replicas. In a rolling update, some start after `start` returns.

        Raises:
            Exception: Whatever a constructor raised on its last attempt.
        """
        others = [peer.wait_until_ready.remote() for peer in self._peers.controllers.values()]
        await _wait_for_hosts(self.wait_until_ready(), others)

    async def wait_until_ready(self, decision: int = 0) -> None:
        """Wait until this host runs all replicas that the leader's given decision, or a later one, assigns to it.

        Raises:
            Exception: Whatever a constructor raised on its last attempt.
        """
        replica_sets = [*self._replica_sets.values(), self._relay]
        earlier_errors = [replica_set.latest_error for replica_set in replica_sets]

        def is_ready() -> bool:
            for replica_set, earlier in zip(replica_sets, earlier_errors, strict=True):
                if replica_set.error is not None:
                    raise replica_set.error
                if replica_set.latest_error is not None and replica_set.latest_error is not earlier:
                    raise replica_set.latest_error
            has_share = self._peers_known and self._state.share(self._ingress) is not None
            has_share = has_share and self._state.reports[self._state.leader].decision >= decision
            needs_only_quorum = self._context.short_of_resources and not self._context.live
            return has_share and all(
                len(replica_set.running)
                >= (rolling_update.quorum(replica_set) if needs_only_quorum else replica_set.share)
                for replica_set in replica_sets
            )

        await self._wait_until(is_ready)

    async def wait_until_serving(self) -> None:
        """Wait until the application serves requests on this host."""
        await self._wait_until(lambda: self._serving)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._updated.wait()

    # Reports and reconciliation.

    async def next_report(self, watcher: str, version: int, config_number: int) -> tuple[int, HostReport]:
        """Long poll: return (version, this host's report) as soon as it has changed for the host `watcher`."""
        await self._wait_until(lambda: self._feed.has_update(version, is_leader=watcher == self._state.leader))
        return self._feed.read(watcher, config_number, is_leader=watcher == self._state.leader)

    def _reconcile(self) -> None:
        """Bring this host in line with the shared state, and publish its report. Called after every change."""
        own = self._state.own
        if own.config_number > self._received_version:
            self._apply_options()
        if self._peers_known and not self._context.retiring:
            if own.deleted or not (own.live or self._spec.origin in self._state.reports):
                self._spawn(self._unpublish_and_exit())
            elif not own.replaced:
                self._apply_shares()
            if own.live and not self._context.live:
                self._context.live = True
                self._spawn(self._stay_registered())
            elif self._serving:
                self._spawn(self._publish())
        self._update_report()
        self._update_metrics()
        self._feed.publish(own)
        self._load_changed.set()
        event, self._updated = self._updated, asyncio.Event()
        event.set()

    def _update_report(self) -> None:
        self._state.own.deployments = {name: replica_set.report() for name, replica_set in self._replica_sets.items()}

    def _update_metrics(self) -> None:
        """Update the gauge of replicas, and the health. Once this version is replaced, its successor does that."""
        for name, replica_set in self._replica_sets.items():
            count = 0 if self._state.own.deleted else len(replica_set.running)
            if count != self._gauge_values.get(name, 0) and not (self._context.retiring and count):
                self._gauge_values[name] = count
                _replica_gauge.set(count, {"application": self._name, "deployment": name, "node": self._host})
        is_shown = not (self._state.own.deleted or self._state.own.replaced or self._context.retiring)
        is_shown = is_shown and self._peers_known and self._state.leader == self._host
        statuses = self._deployment_statuses() if is_shown else {}
        health = [
            {"application": self._name, "deployment": name, "status": one["status"], "message": one["message"]}
            for name, one in statuses.items()
        ]
        observer.publish("deployment", health)

    def _apply_shares(self) -> None:
        """Start and stop replicas to match the shares that the leader has assigned."""
        while True:
            self._update_report()
            self._state.decide(self._desired())
            for name, replica_set in self._replica_sets.items():
                share = self._state.share(name)
                if share is not None:
                    replica_set.adjust(share)
                    replica_set.assign_ranks(*self._state.ranks(name), self._state.own.desired.get(name, share))
                if replica_set.autoscaler is not None and self._state.replicas(name):
                    replica_set.autoscaler.forget(WAITING_CLIENT)
            self._update_report()
            if not self._state.acknowledge():
                break
        if self._state.leader == self._host and not self._spec.on_every_host:
            self._peers.update()  # more hosts may be needed
        if self._context.prefix is not None:
            ingress, relays_running = self._replica_sets[self._ingress], len(self._relay.running)
            is_failing = ingress.is_failing and self._state.own.live
            relays_needed = int((not ingress.share or is_failing) and len(self._state.reports) > 1)
            self._relay.adjust(0 if ingress.running else max(relays_running, relays_needed))

    def _desired(self) -> dict[str, int]:
        """Return {deployment: desired total number of replicas}."""
        desired = {}
        for name, replica_set in self._replica_sets.items():
            scaling, total = replica_set.options.autoscaling_config, replica_set.options.first_replicas
            if scaling is not None:
                total = self._state.own.desired.get(name, total)
                total = min(scaling.max_replicas, max(scaling.min_replicas, total))
            desired[name] = total
        return desired

    # Registration with the listener.

    @property
    def _sockets(self) -> list[str]:
        """The sockets on which the ingress replicas receive connections, or the relay's if there are none."""
        paths = [replica.path for replica in self._replica_sets[self._ingress].running if replica.path]
        return [] if self._context.retiring else paths or [replica.path for replica in self._relay.running]

    async def _successor_sockets(self) -> list[str]:
        """Return the sockets to which a stopping replica hands its connections. Waits for one that is starting."""
        if not self._context.retiring:
            await self._wait_until(lambda: bool(self._sockets) or not self._relay.share)
            await self._publish()
            ingress = self._replica_sets[self._ingress]
            if not self._sockets and (ingress.has_lent or ingress.share):
                # No replica has this socket, so the listener holds the connections until the next replica starts.
                return [f"{self._context.directory}/none"]
        return list(self._successors or self._sockets)

    def entry(self) -> AppEntry:
        """Return the application's entry in the listener's table: its replicas and their routing settings."""
        deployments = {
            name: DeploymentEntry(
                **vars(replica_set.settings()),
                controller=self._context.controller,
                replicas=self._state.replicas(name),
                outage=self._outage(name),
            )
            for name, replica_set in self._replica_sets.items()
        }
        return AppEntry(
            prefix=self._context.prefix,
            ingress=self._ingress,
            source=self._spec.source,
            digest=self._spec.digest,
            controller=self._context.controller,
            created_at=self._spec.created_at,
            config=self._state.own.config,
            desired=self._state.own.desired,
            sockets=self._sockets,
            deployments=deployments,
        )

    def _outage(self, deployment: str) -> str:
        """Return the most severe reason why a deployment has no replica on any host, or "" if it has one."""
        reports = [report.deployments.get(deployment) for report in self._state.reports.values()]
        messages = [report.message for report in reports if report is not None and report.message]
        if not messages or self._state.replicas(deployment):
            return ""
        return next(message for message in messages if message.startswith(outage_of(messages)))

    async def entry_with(self, deployment: str) -> AppEntry:
        """Return `entry()` once a deployment has a replica, for constructors that call it during the start."""
        replica_set = self._replica_sets.get(deployment)
        if replica_set is not None and replica_set.options.first_replicas:
            await self._wait_until(lambda: self._context.live or bool(self._state.replicas(deployment)))
        return self.entry()

    async def _publish(self) -> None:
        entry = self.entry()
        if self._context.retiring or entry == self._published_entry:
            return
        self._published_entry = entry
        await self._listener.publish.remote(self._name, entry)

    async def _start_serving(self) -> None:
        """Publish the application to the listener, and let its replicas accept connections."""
        version_state = await self._listener.version_state.remote(self._name, self._spec.created_at)
        if version_state:
            self._state.own.deleted = version_state == "deleted"
            await self.retire()
        self._published_entry = None
        await self._publish()
        running = [*self._replica_sets[self._ingress].running, *self._relay.running]
        opened = [self._spawn(self._relay.open(replica)) for replica in running]
        if self._context.prefix is not None:
            try:
                await self._listener.listen.remote()
            except ConfigError as error:  # the replicas can still serve requests that other hosts forward
                if self._reopening is None or self._reopening.done():
                    _log.error(
                        "the port of host %s does not serve %r until it is free: %s", gethostname(), self._name, error
                    )
                    self._reopening = self._spawn(self._reopen_port())
        await asyncio.gather(*opened)
        await self._listener.wait_until_readers_updated.remote()
        self._serving = True
        self._reconcile()

    async def _reopen_port(self) -> None:
        """Keep trying to open the port, and then let the replicas accept connections."""
        while not self._context.retiring:
            await asyncio.sleep(PORT_RETRY_S)
            with contextlib.suppress(MeshError, TimeoutError):
                await self._listener.listen.remote()
                for replica in [*self._replica_sets[self._ingress].running, *self._relay.running]:
                    await self._relay.open(replica)
                return

    async def _stay_registered(self) -> None:
        """Register with the listener, and again whenever the listener restarts."""
        while not self._context.retiring:
            with contextlib.suppress(MeshError, TimeoutError):
                await self._start_serving()
            with contextlib.suppress(ActorError):
                await self._listener.wait_for_exit.options(max_task_retries=0).remote()
            await asyncio.sleep(RETRY_DELAY_S)

    # Autoscaling.

    async def report_load(self, deployment: str, source: str, count: int) -> None:
        """Record the number of requests in a replica, or in the queue of a calling process."""
        self._replica_sets[deployment].report_load(source, count)
        self._load_changed.set()

    async def _autoscale_loop(self) -> None:
        """Run the autoscaler. Sleeps while nothing can change."""
        while True:
            must_poll = False
            if self._state.leader == self._host:
                must_poll = self._scale()
            else:
                self._reconcile()
            self._load_changed.clear()
            if must_poll:
                await asyncio.sleep(AUTOSCALE_INTERVAL_S)
            else:
                await self._load_changed.wait()

    def _scale(self) -> bool:
        """Update the desired total numbers of replicas. Return whether the autoscalers need to be polled again."""
        must_poll = False
        for name, replica_set in self._replica_sets.items():
            if replica_set.autoscaler is None:
                continue
            remote_loads = [
                report.deployments[name].load for host, report in self._state.reports.items() if host != self._host
            ]
            replica_set.autoscaler.record(OTHER_HOSTS, sum(remote_loads))
            current = self._desired()[name]
            desired, may_change = replica_set.autoscaler.desired(current, time.monotonic())
            must_poll = must_poll or may_change
            if desired < current or (desired > current and len(self._state.replicas(name)) == current):
                self._state.own.desired = {**self._state.own.desired, name: desired}
                self._reconcile()
        return must_poll

    # Commands.

    async def update(self, options: dict[str, DeploymentOptions], prefix: str | None) -> None:
        """Apply options that need no new replicas, such as their number or `user_config`, and wait for all hosts.

        Raises:
            Exception: Whatever the user's `reconfigure` or constructor raised. The previous options are restored.
        """
        if not self._spec.on_every_host:  # add hosts first, so that new replicas need not move afterwards
            with contextlib.suppress(ActorError):
                await self.add_hosts(
                    self._peers.hosts_needed(max(deployment.first_replicas for deployment in options.values()))
                )
        _, (old_prefix, old_options) = self._state.own.config
        try:
            await self._configure(options, prefix)
        except Exception:
            with contextlib.suppress(Exception):  # the first error is more informative
                await self._configure(old_options, old_prefix)
            raise

    async def _configure(self, options: dict[str, DeploymentOptions], prefix: str | None) -> None:
        number = self._state.own.config_number + 1
        self._state.own.config = (number, (prefix, options))
        self._reconcile()
        others = [peer.wait_until_configured.remote(number) for peer in await self._peers.all_controllers()]
        await _wait_for_hosts(self.wait_until_configured(number), others)

    async def wait_until_configured(self, number: int) -> None:
        """Wait until the options with this version number, or later ones, are in effect.

        Raises:
            Exception: Whatever the user's `reconfigure` raised.
        """
        await self._wait_until(lambda: max(self._applied_version, self._rejected_version) >= number)
        if self._reconfigure_error is not None and self._rejected_version >= number:
            raise self._reconfigure_error
        await self.wait_until_ready()
        if self._serving:
            await self._publish()
            await self._listener.wait_until_readers_updated.remote()

    def _apply_options(self) -> None:
        self._received_version, (self._context.prefix, options) = self._state.own.config
        changed = []
        for name, new in options.items():
            replica_set = self._replica_sets[name]
            old = replica_set.options
            replica_set.set_options(new)
            if not _is_same_value(old.user_config, new.user_config):
                changed.append(replica_set)
            if new.autoscaling_config != old.autoscaling_config:
                replica_set.autoscaler = Autoscaler(new.autoscaling_config) if new.autoscaling_config else None
        self._spawn(self._reconfigure(self._received_version, changed))

    async def _reconfigure(self, number: int, replica_sets: list[ReplicaSet]) -> None:
        for replica_set in replica_sets:
            try:
                await replica_set.reconfigure()
            except Exception as error:
                # Report it now: the next deployment may call this one, which may have no replica until the rollback.
                if number > self._rejected_version:
                    self._rejected_version, self._reconfigure_error = number, error
                    self._reconcile()
        self._applied_version = max(self._applied_version, number)
        self._reconcile()

    async def status(self) -> dict[str, Any]:
        """Return {deployment: its status}, summed over all hosts."""
        return self._deployment_statuses()

    def _deployment_statuses(self) -> dict[str, Any]:
        statuses = {}
        for name, desired in self._desired().items():
            states: dict[str, int] = {}
            reports = [
                report.deployments[name] for report in self._state.reports.values() if name in report.deployments
            ]
            for report in reports:
                for state, count in report.states.items():
                    states[state] = states.get(state, 0) + count
            message = next((report.message for report in reports if report.message), "")
            is_healthy = states.get("RUNNING", 0) >= desired
            state = DeploymentStatus.UNHEALTHY if message else DeploymentStatus.UPDATING
            if is_healthy:
                state = DeploymentStatus.HEALTHY
            statuses[name] = {"status": state, "message": message, "replica_states": states}
        return statuses

    async def __zmesh_leave__(self) -> None:
        """Drain this host: wait until other hosts have replaced its replicas, and these have stopped."""
        self._context.leaving = True
        self._reconcile()
        await self._wait_until(
            lambda: (
                len(self._state.reports) == 1
                or all(replica_set.is_empty for replica_set in self._replica_sets.values())
            )
        )

    async def wait_for_exit(self) -> None:
        """Never return. The call fails when this actor exits, which notifies the caller."""
        await wait_forever()

    async def delete(self) -> None:
        """Stop the application on all hosts, then exit."""
        exits = [peer.wait_for_exit.remote() for peer in await self._peers.all_controllers()]
        self._state.own.deleted = True
        self._reconcile()
        for exit_call in exits:
            with contextlib.suppress(MeshError):
                await exit_call
        await self._exit()

    async def _unpublish_and_exit(self) -> None:
        """Exit because the application was deleted on another host, or never went live."""
        published: AppEntry | None = await self._listener.lookup.remote(self._name, None)
        if published is not None and published.controller == self._context.controller:
            await self._listener.unpublish.remote(self._name)
        await self._exit()

    async def _exit(self) -> None:
        """Exit, handing open connections to the replicas of other applications, which can route any request."""
        self._context.deleted = True
        _, table = await self._listener.table.remote(-1)
        await self.retire([path for entry in table.values() for path in entry.sockets])

    async def retire(self, sockets: Sequence[str] = ()) -> None:
        """Drain and stop all replicas on this host, then exit.

        Args:
            sockets: The sockets of the replicas that take over their connections.
        """
        if not self._context.retiring:
            self._context.retiring = self._state.own.replaced = True
            self._successors = sockets
            self._reconcile()
            ingress, *others = self._replica_sets.values()  # the ingress stops first: its requests may call the others
            await asyncio.gather(ingress.stop(), self._relay.stop())
            await asyncio.gather(*(replica_set.stop() for replica_set in others))
            await asyncio.wait([self._initialization])  # otherwise it could start watchers after `close`
            self._peers.close()
            actors.kill(self._context.controller)
        await wait_forever()


async def _wait_for_hosts(local: Any, remote_calls: list[Any]) -> None:
    """Wait for a coroutine and for calls to other hosts' controllers, which may die. Raise the first error."""

    async def unless_dead(call: Any) -> None:
        with contextlib.suppress(ActorError):
            await call

    await asyncio.gather(local, *map(unless_dead, remote_calls))
