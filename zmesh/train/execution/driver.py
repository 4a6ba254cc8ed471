"""Does what a gang says: places its ranks, hears them, starts them anew. It runs in the caller of `fit`."""

import logging
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from zmesh import api, cluster
from zmesh.actor import kill
from zmesh.exceptions import ActorDiedError, ActorError, ObjectLostError, PlacementGroupUnschedulableError
from zmesh.object_ref import ObjectRef
from zmesh.remote_function import remote
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runtime_context import get_runtime_context
from zmesh.train.context import Place
from zmesh.train.datasets import Datasets
from zmesh.train.execution.gang import BROADCAST, DIED, FAILED, FINISHED, LEFT, PENDING, RAISED, REPORT, RUNNING, Gang
from zmesh.train.execution.run import Run
from zmesh.train.execution.worker import BUSY, MEETS, RETURNED, RankWorker
from zmesh.train.scaling import ScalingConfig
from zmesh.util.placement_group import PlacementGroup, own_group, remove_placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

TICK_S = 0.25  # the longest sleep: then the gang looks at the clock
LOOK_S = 5.0  # a gang that may grow looks for room this often; what a host says may be 1 s old, so it looks twice
OTHERS_S = 5.0  # ... and waits so long for resources that others use before it takes fewer
STOP_S = 5.0  # after Ctrl-C or an error of a callback, `finally` blocks of the function have so long
HOSTS_S = 600.0  # after a host has left, ranks that do not fit elsewhere wait so long for another

_log = logging.getLogger("zmesh.train")


class Driver:
    """The loop of a training run.

    Args:
        gang: its state.
        worker: the class of the ranks.
        arguments: of the function.
        scaling: how many ranks, and what each needs.
        run: hears of reports and failures.
        datasets: each rank gets its part.
    """

    def __init__(
        self,
        gang: Gang,
        worker: type[RankWorker],
        arguments: tuple[Any, ...],
        scaling: ScalingConfig,
        run: Run,
        datasets: Datasets,
    ) -> None:
        self._gang, self._arguments, self._scaling, self._run = gang, arguments, scaling, run
        self._datasets = datasets
        bundle = dict(scaling.bundle)
        options = {"num_cpus": bundle.pop("CPU", 0), "num_gpus": bundle.pop("GPU", 0)}
        if "memory" in bundle:
            options["memory"] = bundle.pop("memory")
        self._class = remote(worker).options(**options, resources=bundle)
        self._group: PlacementGroup | None = None
        self._ranks: list[Any] = []  # handles of the actors, by rank
        self._calls: dict[ObjectRef[Any], int] = {}  # {what the rank does next: rank}
        self._lines: dict[int, str] = {}  # {rank: where its function was, if it is long in one place}
        self._looked_at = 0.0
        self._room = 0  # for so many ranks there was room when it looked last
        self._total = 0  # for so many the hosts were large enough when the ranks began

    def run(self) -> None:
        """Run until the gang has finished or failed.

        Raises:
            PlacementGroupUnschedulableError: the mesh has no room for the ranks.
            ActorDiedError: no rank can start.
        """
        try:
            while self._gang.status not in (FINISHED, FAILED):
                if self._gang.status == PENDING:
                    self._stop()
                    self._start()
                else:
                    self._hear()
                    self._look_for_room()
                    self._run.tend()
        except BaseException:
            self._interrupt()
            raise
        finally:
            self._stop()

    def _interrupt(self) -> None:
        """End the function in all ranks, so that its `finally` blocks run; another Ctrl-C ends the wait."""
        ends_at = time.monotonic() + STOP_S
        with suppress(KeyboardInterrupt):
            stops = {rank.stop.remote(): rank for rank in self._ranks}
            while stops and time.monotonic() < ends_at:
                for ref in api.wait(list(stops), timeout=TICK_S)[0]:
                    kill(stops.pop(ref))  # ranks that wait for this one in a collective call get an error

    def _stop(self) -> None:
        """End all ranks, and free what they had."""
        if self._group is not None:
            remove_placement_group(self._group)
        self._group, self._ranks, self._calls, self._lines = None, [], {}, {}

    def _start(self) -> None:
        """Reserve room for all ranks, and start them."""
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
            found = api.get([actor.where.remote() for actor in actors])
            order = _ordered(found)
            found = [found[index] for index in order]
            self._ranks = [actors[index] for index in order]
            self._begin(found)
        except ActorError as error:
            if isinstance(error, ActorDiedError) and error.actor_init_failed:
                raise
            gang.started(size, 1, time.monotonic())
            gang.failed(0, error, LEFT if _is_lost(error) else DIED, time.monotonic())
            return
        gang.started(size, len({one["node"] for one in found}), time.monotonic())
        self._looked_at, self._room = time.monotonic(), size
        self._total = _room(self._scaling.bundle, "total") if size < gang.rules.most else size
        self._calls = {actor.advance.remote(): rank for rank, actor in enumerate(self._ranks)}

    def _begin(self, found: list[dict[str, Any]]) -> None:
        """Start the function in all ranks; `found` says where each is."""
        names = {"MASTER_ADDR": found[0]["address"], "MASTER_PORT": str(found[0]["port"])}
        names["TORCHELASTIC_RUN_ID"] = self._run.name  # so Lightning Fabric knows that the ranks have been started
        here = get_runtime_context().get_node_id(), os.getpid()
        lends = self._run.lends if all(one["node"] == here[0] for one in found) else ""
        checkpoint, shards = self._checkpoint(is_here=bool(lends)), self._datasets.shards(len(found))
        begun = []
        for actor, place, one in zip(self._ranks, _places(found), found, strict=True):
            is_thread = (one["node"], one["pid"]) == here  # of a test, whose variables stay as they are
            facts = place, self._run.name, checkpoint, self._run.replicas, lends
            variables = {} if is_thread else place.variables() | names | _gpus(found, one)
            begun.append(actor.begin.remote(facts, shards[place.rank], variables))
        api.get(begun)

    def _reserve(self) -> PlacementGroup:
        """Return a group with a bundle for each rank, once it is reserved."""
        gang, bundle = self._gang, self._scaling.bundle
        is_told = False
        deadline = time.monotonic() + (HOSTS_S if gang.trial.losses else 0.0)
        room = _room(bundle, "total")
        while True:
            size = gang.size_for(room)
            group = own_group([bundle] * size, self._scaling.placement_strategy)  # this may be a trial that is killed
            is_elastic = size > gang.rules.least
            try:
                ready = group.ready()
                is_ready = bool(api.wait([ready], timeout=OTHERS_S)[0])
                if not is_ready and not is_elastic:
                    _log.warning("%d ranks wait for %s each, which others use now", size, bundle)
                    is_ready = bool(api.wait([ready])[0])
                if is_ready:
                    api.get(ready)
                    return group
                room = _room(bundle, "available")  # others use what there is
            except PlacementGroupUnschedulableError as error:
                room = _room(bundle, "total")
                if is_elastic:
                    room = min(room, size - 1)
                elif time.monotonic() > deadline:
                    way_out = f"num_workers={room}" if room else "resources_per_worker= to what there is"
                    lack = f"for {size}"
                    if room >= size:
                        lack, way_out = f"as {self._scaling.placement_strategy}", "another placement_strategy="
                    raise PlacementGroupUnschedulableError(
                        f"the mesh has room for {room} ranks of {bundle}, not {lack}: {error}. Start more hosts, "
                        f"or set {way_out}"
                    ) from None
                elif not is_told:
                    is_told = True
                    _log.warning("there is room for %d ranks, and %d are needed: they wait for a host", room, size)
                time.sleep(TICK_S)
            except BaseException:
                remove_placement_group(group)
                raise
            remove_placement_group(group)

    def _checkpoint(self, *, is_here: bool) -> Checkpoint | None:
        """Return the last checkpoint whose files can be read, as an object that this program owns.

        Args:
            is_here: whether all ranks are on this host: then they read the files.
        """
        gang = self._gang
        while gang.trial.checkpoint is not None:
            try:
                found = Checkpoint(gang.trial.checkpoint.path)
                return found if is_here and os.path.isdir(found.path) else found.shared()
            except (ObjectLostError, FileNotFoundError) as error:
                if not gang.trial.kept:
                    raise
                _log.warning("the last checkpoint is lost, the one before is taken: %s", error)
                gang.lose_checkpoint()
        return None

    def _hear(self) -> None:
        """Wait for ranks, and tell the gang what they do."""
        gang = self._gang
        silent = [rank for rank in range(len(self._ranks)) if rank not in self._calls.values()]
        ready: list[ObjectRef[Any]] = []
        if self._calls:
            ready, _ = api.wait(list(self._calls), timeout=TICK_S)
        else:
            time.sleep(TICK_S)
        if not ready:  # some wait for others: do they still live?
            self._calls |= {self._ranks[rank].ping.remote(): rank for rank in silent if rank not in gang.returned}
        for ref in ready:
            rank = self._calls.pop(ref)
            now = time.monotonic()
            try:
                event, what = api.get(ref)
            except ActorError as error:
                gang.failed(rank, error, LEFT if _is_lost(error) else DIED, now)
                continue
            except Exception as error:  # what the rank reports or returns cannot be pickled, or unpickled here
                gang.failed(rank, error, RAISED, now)
                continue
            if event == MEETS:
                self._meet(rank, *what)
            elif event == RETURNED:
                gang.ended(rank, what, now)
            elif event == BUSY:
                self._lines[rank] = what
                self._calls[self._ranks[rank].advance.remote()] = rank
            elif event == RAISED:
                self._failed(rank, now)
        late = gang.tick(time.monotonic())
        if late is not None:
            where = "; ".join(f"rank {rank} is at {self._lines.get(rank, '?')}" for rank in gang.missing())
            _log.warning("waiting: %s. %s", late, where)
        if gang.status in (PENDING, FAILED) and gang.errors:
            self._run.failed(gang.errors)
        if gang.status == PENDING and gang.errors:
            rank, cause = next(iter(gang.errors.items()))
            place = f"from the checkpoint of report {len(gang.trial.rows)}" if gang.trial.rows else "from the beginning"
            said = described(cause)
            _log.warning("all ranks start anew %s, as rank %d of %d has failed: %s", place, rank, gang.size, said)

    def _failed(self, rank: int, now: float) -> None:
        """Get the error of a function, with its traceback."""
        try:
            api.get(self._ranks[rank].error.remote())
        except Exception as error:  # an error of zmesh comes as itself
            self._gang.failed(rank, error, RAISED, now)

    def _meet(self, rank: int, call: str, given: Any) -> None:
        gang = self._gang
        met = gang.meet(rank, call, given, time.monotonic())
        if met is None:
            return
        metrics: Sequence[dict[str, Any]] = ()
        answer = met[0] if call == BROADCAST else None
        if call == REPORT:
            for _, part in met:
                if part is not None:
                    part.own()
            metrics = [one for one, _ in met]
            if gang.report(metrics[0], [part for _, part in met], time.monotonic(), time.time()):
                _log.warning("there is room for more ranks: all start anew from this checkpoint")
            answer = gang.trial.rows[-1][4]
        if gang.status == RUNNING:
            self._calls |= {actor.advance.remote((answer,)): one for one, actor in enumerate(self._ranks)}
        if call == REPORT:
            self._run.reported(list(metrics))

    def _look_for_room(self) -> None:
        """See now and then whether there is room for more ranks."""
        gang, now = self._gang, time.monotonic()
        if gang.status == RUNNING and gang.size < gang.rules.most and now - self._looked_at > LOOK_S:
            before = self._room
            bundle = self._scaling.bundle
            joined = _room(bundle, "total") - self._total  # also if tasks use that now, as those of its datasets do
            self._looked_at, self._room = now, gang.size + max(joined, _room(bundle, "available"))
            gang.has_room(min(before, self._room))


def described(error: BaseException) -> str:
    """Return the type of the error of a rank, and its text."""
    kind = type(getattr(error, "cause", None) or error).__name__
    return f"{kind}: {error}".rstrip(".: ")


def _is_lost(error: ActorError) -> bool:
    """Return whether it was the host that died, not the process by itself."""
    return isinstance(error, ActorDiedError) and error.exit_code is None and error.signal_name is None


def _room(bundle: Mapping[str, float], which: str) -> int:
    """Return how many ranks fit in what the hosts have, "total" or "available"."""
    told = cluster.status()
    members = [one for one in told.get("members", ()) if one["state"] == "alive" and one["total"]]
    return sum(
        int(min(member[which].get(name, 0.0) / amount for name, amount in bundle.items()))
        for member in members or [told["resources"]]
    )


def _ordered(found: list[dict[str, Any]]) -> list[int]:
    """Return the bundles in the order of their ranks: those of a host together, by their GPUs."""
    nodes = list(dict.fromkeys(one["node"] for one in found))
    gpus = [[(isinstance(gpu, str), gpu) for gpu in one["gpus"]] for one in found]  # indexes and names may be mixed
    return sorted(range(len(found)), key=lambda at: (nodes.index(found[at]["node"]), gpus[at], at))


def _places(found: list[dict[str, Any]]) -> list[Place]:
    """Return the places of ranks, in their order."""
    nodes = [one["node"] for one in found]
    numbers = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    addresses = tuple(f"{one['address']}:{one['port']}" for one in found)
    places = []
    for rank, one in enumerate(found):
        node = one["node"]
        devices = tuple(map(_visible(found, one).index, one["gpus"]))
        local = nodes[:rank].count(node), nodes.count(node)
        places.append(Place(rank, len(found), *local, numbers[node], devices, addresses))
    return places


def _visible(found: list[dict[str, Any]], rank: dict[str, Any]) -> list[int | str]:
    """Return the GPUs that a rank sees: as under torchrun those of all ranks of its host, if all of them can share."""
    neighbors = [one for one in found if one["node"] == rank["node"]]
    sharing = neighbors if all(one["can_share_gpus"] for one in neighbors) else [rank]
    return list(dict.fromkeys(gpu for one in sharing for gpu in one["gpus"]))


def _gpus(found: list[dict[str, Any]], rank: dict[str, Any]) -> dict[str, str]:
    """Return the variables that show a rank its GPUs."""
    visible = _visible(found, rank)
    return dict.fromkeys(rank["gpu_variables"], ",".join(map(str, visible))) if visible else {}
