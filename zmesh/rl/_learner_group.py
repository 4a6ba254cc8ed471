"""Learner actors, which are placed, ranked and connected like the workers of Train.

The driver keeps its own copy of the learner, and applies each update's changes to it without computing them. That copy
provides policies and checkpoints. If an actor dies, all are recreated from it and repeat the update.
"""

import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any

from zmesh._api import functions as api
from zmesh._runs.network import LOOPBACK, is_loopback, require_trusted
from zmesh.actor import kill
from zmesh.exceptions import ConfigError, PlacementGroupUnschedulableError, TrainingFailedError
from zmesh.remote_function import remote
from zmesh.rl._learner_worker import Learner, TorchLearner
from zmesh.rl._learners.sharding import PeerLostError
from zmesh.runtime_context import get_runtime_context
from zmesh.train._execution.placement import ProcessInfo, gpu_variables, rank_infos, rank_order
from zmesh.train._execution.worker import EventKind
from zmesh.util.placement_group import (
    PlacementGroup,
    create_owned_group,
    get_current_placement_group,
    remove_placement_group,
)
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

CLOSE_TIMEOUT_S = 5.0  # time for the first rank to remove its rendezvous file


class LearnerGroup:
    """Runs a learner's updates in actors.

    Args:
        learner: The driver's copy.
        create: Creates an equivalent learner, given the name of a device.
        count: The number of actors.
        with_torch: Whether the actors need torch.
    """

    def __init__(self, learner: Any, create: Callable[..., Any], count: int, with_torch: bool) -> None:
        self._learner, self._create, self._count = learner, create, count
        self._kind = TorchLearner if with_torch else Learner
        self._group: PlacementGroup | None = None
        self._actors: list[Any] = []

    @property
    def is_running(self) -> bool:
        """Whether the actors have been started."""
        return bool(self._actors)

    def start(self, cpus: float, gpus: float) -> None:
        """Start the actors, each with these resources. After an error, call `stop`.

        Raises:
            PlacementGroupUnschedulableError: The cluster cannot fit the learners.
            TrainingFailedError: Their hosts cannot connect to each other.
            ActorError, PeerLostError: An actor has died.
        """
        actor: Any = remote(self._kind).options(num_cpus=cpus, num_gpus=gpus)
        classes = [actor] * self._count
        if (cpus or gpus) and get_current_placement_group() is None:  # a Tune trial has reserved them already
            group = self._reserve({"CPU": cpus, "GPU": gpus})
            strategies = (PlacementGroupSchedulingStrategy(group, index) for index in range(self._count))
            classes = [actor.options(scheduling_strategy=strategy) for strategy in strategies]
        self._actors = [actor_class.remote((gpus,)) for actor_class in classes]
        infos = api.get([actor.process_info.remote() for actor in self._actors])
        order = rank_order(infos)
        self._actors = [self._actors[index] for index in order]
        self._connect([infos[index] for index in order])
        self._call("build", self._create, api.put(self._learner.state(inf)))

    def _reserve(self, bundle: dict[str, float]) -> PlacementGroup:
        self._group = create_owned_group([bundle] * self._count, "PACK")
        # Unlike actors, a placement group outlives its handle, and a program may drop an algorithm without stopping it.
        # The garbage collector can run while this thread holds the session's lock, so another thread removes the group.
        release = threading.Thread(target=_release, args=(self._group,), daemon=True)
        self._finalizer = weakref.finalize(self, release.start)
        self._finalizer.atexit = False
        try:
            api.get(self._group.ready())
        except PlacementGroupUnschedulableError as error:
            raise PlacementGroupUnschedulableError(
                f"the cluster cannot fit num_learners={self._count} with {bundle} each: {error}"
            ) from None
        return self._group

    def _connect(self, infos: list[ProcessInfo]) -> None:
        """Run each rank's `function`, which joins the process group, and relay the broadcast that this needs."""
        is_thread = (infos[0].node, infos[0].pid) == (get_runtime_context().get_node_id(), os.getpid())
        if is_thread and self._count > 1:
            raise ConfigError("several learners need separate processes, which zmesh.testing.mesh() does not provide")
        if len({info.node for info in infos}) == 1:
            infos = [replace(info, address=LOOPBACK) for info in infos]
        else:
            self._check_network(infos)
        master = {"MASTER_ADDR": infos[0].address, "MASTER_PORT": str(infos[0].port)}
        for actor, rank_info, info in zip(self._actors, rank_infos(infos), infos, strict=True):
            variables = {} if is_thread else rank_info.variables() | master | gpu_variables(infos, info)
            api.get(actor.begin.remote((rank_info, "learners", None, 1, ""), {}, variables))
        calls = {actor.advance.remote(): rank for rank, actor in enumerate(self._actors)}
        broadcast = {}
        while calls:
            (ref,), _ = api.wait(list(calls))
            rank, (event, payload) = calls.pop(ref), api.get(ref)
            if event is EventKind.BUSY:
                calls[self._actors[rank].advance.remote()] = rank
            elif event is EventKind.RAISED:
                try:
                    api.get(self._actors[rank].error.remote())
                except RuntimeError as error:
                    raise PeerLostError(f"learner {rank} cannot join the others: {error}") from error
            elif event is EventKind.COLLECTIVE:
                broadcast[rank] = payload[1]
                if len(broadcast) == self._count:
                    calls = {actor.advance.remote((broadcast[0],)): rank for rank, actor in enumerate(self._actors)}
                    broadcast = {}

    def _check_network(self, infos: list[ProcessInfo]) -> None:
        """Raise if the learners may not connect, or if a firewall would make torch wait for 30 minutes."""
        require_trusted({info.node for info in infos if not is_loopback(info.address)}, "learners on several hosts")
        pairs = zip(self._actors, infos, strict=True)
        endpoints = api.get([actor.open_test_port.remote(info.address) for actor, info in pairs])
        for failure in filter(None, self._call("try_ports", endpoints)):
            self._call("ping")  # if a learner has died, restart instead
            raise TrainingFailedError(
                f"a learner cannot connect to {failure}. Learners connect to each other directly, so allow ephemeral "
                "TCP ports (32768-60999 by default on Linux) between their hosts"
            )

    def learn(self, fragments: list[Any], steps: int) -> Any:
        """Make an update and return its metrics. After an error, the driver's copy is unchanged; call `stop`."""
        metrics, changes = self._call("learn", api.put(fragments), steps)[0]
        self._learner.apply(fragments, changes)
        return metrics

    def _call(self, method: str, *arguments: Any) -> list[Any]:
        """Call all actors, and raise as soon as one fails, because the others may be waiting for it."""
        pending = refs = [getattr(actor, method).remote(*arguments) for actor in self._actors]
        results = {}
        while pending:
            (ref,), pending = api.wait(pending)
            results[ref] = api.get(ref)
        return [results[ref] for ref in refs]

    def stop(self) -> None:
        """Kill the actors and release their resources."""
        actors, group, self._actors, self._group = self._actors, self._group, [], None
        for actor in actors[1:]:
            kill(actor)
        if actors[1:]:
            api.wait([actors[0].close.remote()], timeout=CLOSE_TIMEOUT_S)
        if actors:
            kill(actors[0])
        if group is not None:
            self._finalizer.detach()
            _release(group)


def _release(group: PlacementGroup) -> None:
    if api.is_initialized():
        remove_placement_group(group)
