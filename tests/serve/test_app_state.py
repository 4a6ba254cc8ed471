"""The replicated application state, including a seeded simulation of joins, host failures and network partitions."""

import asyncio
import copy
import heapq
import itertools
import pickle
import random
from collections.abc import Callable

import pytest

from zmesh.serve._controller import replica_set
from zmesh.serve._controller.app_state import AppState, DeploymentReport, HostReport, ReportFeed
from zmesh.serve._controller.placement import UNLIMITED, HostCapacity, shares
from zmesh.serve.config import DeploymentOptions

DESIRED = 4


class Host:
    """A controller without processes: it starts and stops replicas to match its share."""

    def __init__(self, world: "World", name: str) -> None:
        self.world = world
        self.name = name
        self.deployment = DeploymentReport()
        self.state = AppState("app", name, "h0", HostReport((0, None), deployments={"d": self.deployment}))
        self.starting = 0
        self.published: HostReport | None = None
        self.feed = ReportFeed(copy.deepcopy(self.state.own))
        self.versions: dict[str, int] = {}  # {host: the version of its last report}

    def reconcile(self) -> None:
        while self.name in self.world.hosts:
            self.state.decide({"d": DESIRED})
            share = self.state.share("d")
            if share is not None:
                while len(self.deployment.replicas) + self.starting < share:
                    self.starting += 1
                    self.world.later(self.world.rng.uniform(0, 2), self.started)
                while len(self.deployment.replicas) > share:
                    self.deployment.replicas.popitem()
                    self.world.on_replica_stopped(self)
            if not self.state.acknowledge():
                break
        if self.published != self.state.own:
            self.published = copy.deepcopy(self.state.own)
            self.feed.publish(self.published)
            for other in self.world.hosts.values():
                self.world.send_report(self, other)

    def started(self) -> None:
        self.starting -= 1
        if self.name in self.world.hosts:
            self.deployment.replicas[f"{self.name}-{next(self.world.numbers)}"] = None
            self.reconcile()


class World:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.numbers = itertools.count()
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.hosts: dict[str, Host] = {}
        self.sides: dict[str, int] = {}  # {host: its side of the partition}
        self.stable_at = 5.0  # from this time on, all replicas are expected to be running

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.events, (self.now + seconds, next(self.numbers), action))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.events and self.events[0][0] <= end:
            self.now, _, action = heapq.heappop(self.events)
            action()
        self.now = end

    def can_reach(self, sender: Host, receiver: Host) -> bool:
        are_alive = sender.name in self.hosts and receiver.name in self.hosts
        return are_alive and sender is not receiver and self.sides[sender.name] == self.sides[receiver.name]

    def send_report(self, sender: Host, receiver: Host) -> None:
        """Schedule the delivery of a host's report. It is read on delivery, so reports never arrive out of order."""

        def deliver() -> None:
            is_leader = sender.state.leader == receiver.name
            version = receiver.versions[sender.name] if sender.name in receiver.state.reports else -1
            if self.can_reach(sender, receiver) and sender.feed.has_update(version, is_leader=is_leader):
                receiver.versions[sender.name], report = sender.feed.read(receiver.name, 0, is_leader=is_leader)
                receiver.state.merge_report(sender.name, copy.deepcopy(report))
                receiver.reconcile()

        if self.can_reach(sender, receiver):
            self.later(self.rng.uniform(0, 0.1), deliver)

    def exchange_reports(self) -> None:
        """Exchange reports between all hosts that can reach each other."""
        for sender, receiver in itertools.permutations(self.hosts.values(), 2):
            self.send_report(sender, receiver)

    def join(self) -> None:
        name = f"h{next(self.numbers)}" if self.hosts else "h0"
        self.sides[name] = self.sides[self.rng.choice(list(self.hosts))] if self.hosts else 0
        self.hosts[name] = Host(self, name)
        self.hosts[name].published = copy.deepcopy(self.hosts[name].state.own)
        self.exchange_reports()
        if len(self.hosts) == 1:
            self.hosts[name].reconcile()

    def kill_host(self) -> None:
        if len(self.hosts) > 1:
            gone = self.hosts.pop(self.rng.choice(list(self.hosts)))
            self.detect_failure(gone)

    def detect_failure(self, gone: Host) -> None:
        self.stable_at = self.now + 5.0
        for other in self.hosts.values():

            def detect(other: Host = other) -> None:
                if other is not gone and not self.can_reach(gone, other):
                    other.state.remove_host(gone.name)
                    other.reconcile()

            self.later(self.rng.uniform(1, 2), detect)

    def partition(self) -> None:
        for name in self.hosts:
            self.sides[name] = self.rng.randrange(2)
        for host in list(self.hosts.values()):
            self.detect_failure(host)
        self.exchange_reports()  # hosts that were partitioned may now be on the same side

    def heal(self) -> None:
        self.sides = dict.fromkeys(self.sides, 0)
        self.exchange_reports()

    def partitions(self) -> list[list[Host]]:
        sides = [[host for host in self.hosts.values() if self.sides[host.name] == side] for side in (0, 1)]
        return [side for side in sides if side]

    def on_replica_stopped(self, host: Host) -> None:
        """Check that the host's side of the partition still has enough replicas after it has stopped one."""
        side = next(side for side in self.partitions() if host in side)
        if self.now > self.stable_at:
            assert sum(len(member.deployment.replicas) for member in side) >= DESIRED


@pytest.mark.parametrize("seed", range(60))
def test_each_partition_converges_to_evenly_spread_replicas_and_stops_none_too_early(seed: int) -> None:
    world = World(seed)
    world.join()
    for _ in range(12):
        world.run(world.rng.choice((0.05, 1.0, 10.0)))
        world.rng.choice((world.join, world.join, world.kill_host, world.partition, world.heal))()
    world.run(60)
    for side in world.partitions():
        numbers = [len(host.deployment.replicas) for host in side]
        assert sum(numbers) == DESIRED
        assert max(numbers) - min(numbers) <= 1
        assert len({host.state.leader for host in side}) == 1
    world.heal()
    world.run(60)
    assert sum(len(host.deployment.replicas) for host in world.hosts.values()) == DESIRED


def test_running_replicas_stay_on_their_host_and_full_hosts_get_none() -> None:
    assert shares(1, {"a": HostCapacity(), "b": HostCapacity(1)}) == {"a": 0, "b": 1}
    assert shares(4, {"a": HostCapacity(4), "b": HostCapacity()}) == {"a": 4, "b": 2}, (
        "a keeps its replicas until b's run"
    )
    assert shares(4, {"a": HostCapacity(4), "b": HostCapacity(2)}) == {"a": 2, "b": 2}
    assert shares(3, {"a": HostCapacity(0, 0), "b": HostCapacity(1, 1), "c": HostCapacity()}) == {
        "a": 0,
        "b": 1,
        "c": 2,
    }
    assert shares(2, {"a": HostCapacity(0, 0), "b": HostCapacity(0, 0)}) == {"a": 2, "b": 0}, (
        "they wait on the first host"
    )


def test_merging_keeps_the_newest_config_and_propagates_the_live_and_deleted_flags() -> None:
    first, second = (AppState("app", name, "a", HostReport((number, number))) for name, number in (("a", 1), ("b", 2)))
    second.own.live = True
    first.merge_report("b", second.own)
    assert (first.own.config, first.own.live, first.own.deleted) == ((2, 2), True, False)
    second.merge_report("a", HostReport((1, 1), deleted=True))
    assert (second.own.config, second.own.deleted) == ((2, 2), True)


def test_a_follower_watches_only_likely_leaders_and_hosts_with_replicas():
    hosts = [f"host-{index}" for index in range(32)]
    leader = AppState("app", hosts[0], hosts[0], HostReport((0, None)))
    for host in hosts[1:]:
        leader.merge_report(host, HostReport((0, None)))
    leader.decide({"model": 5})
    assert sorted(leader.hosts_to_watch(hosts)) == sorted(hosts)
    follower = AppState("app", leader.hosts_to_watch(hosts)[-1], hosts[0], HostReport((0, None)))
    follower.merge_report(hosts[0], leader.own)
    assert follower.hosts_to_watch(hosts) == [host for host, number in leader.own.shares["model"].items() if number]
    follower.remove_host(hosts[0])
    assert len(follower.hosts_to_watch(hosts[1:])) == 31, "it leads until a higher-ranked host reports"


def test_the_size_of_the_leaders_report_does_not_depend_on_the_number_of_hosts():
    def report_among(count):
        leader = AppState("app", "host-000", "host-000", HostReport((0, "options")))
        for index in range(1, count):
            leader.merge_report(f"host-{index:03}", HostReport((0, None)))
        leader.decide({"model": 1})
        return ReportFeed(leader.own).read("host-007", 0, is_leader=False)[1]

    assert report_among(128).shares == {"model": {"host-000": 1, "host-007": 0}}
    assert len(pickle.dumps(report_among(128))) == len(pickle.dumps(report_among(8)))


def test_only_the_leader_receives_acknowledgements_and_load():
    feed = ReportFeed(HostReport((0, None), deployments={"d": DeploymentReport()}))
    version, _ = feed.read("follower", 0, is_leader=False)
    busy = HostReport((0, None), desired={"d": 2}, acknowledged=("a", 1), deployments={"d": DeploymentReport(load=3)})
    feed.publish(busy)
    assert not feed.has_update(version, is_leader=False)
    assert feed.has_update(version, is_leader=True)
    assert feed.read("a", 0, is_leader=True)[1] == busy
    busy.deployments = {"d": DeploymentReport({"tag": None})}
    feed.publish(busy)
    assert feed.has_update(version, is_leader=False)


def test_options_are_sent_only_to_a_host_that_has_older_ones():
    feed = ReportFeed(HostReport((2, "new")))
    for number, expected in ((1, "new"), (2, "own"), (3, "own")):
        watcher = AppState("app", "b", "a", HostReport((number, "own")))
        _, report = feed.read("b", number, is_leader=False)
        watcher.merge_report("a", report)
        assert watcher.own.config[1] == expected
        assert (report.config[1] is None) == (expected == "own")


def test_hosts_needed_covers_likely_leaders_and_replicas_without_counting_full_hosts():
    hosts = [f"host-{index}" for index in range(32)]
    leader = AppState("app", hosts[0], hosts[0], HostReport((0, None)))
    ranked = leader.hosts_to_watch(hosts)
    assert leader.hosts_needed(hosts, 0) == leader.hosts_needed(hosts, 1) == leader.likely_leaders(hosts)
    assert leader.hosts_needed(hosts, 8) == ranked[:8]
    assert leader.hosts_needed(hosts, 100) == ranked
    leader.merge_report(ranked[1], HostReport((0, None), deployments={"d": DeploymentReport(capacity=0)}))
    assert leader.hosts_needed(hosts, 8) == ranked[:9]


@pytest.mark.parametrize("reserved", [{}, {"num_cpus": 1}])
def test_a_host_counts_as_full_only_after_a_probe_process_has_started(monkeypatch, reserved):
    steps = []

    async def sleep(seconds):
        steps.append(seconds)

    async def probe():
        steps.append(("probe", replicas.report().capacity))

    context = replica_set.HostContext("app", "host", None, None)
    options = DeploymentOptions("d", ray_actor_options=reserved)
    replicas = replica_set.ReplicaSet(context, (b"", [], []), options, serves_http=False, changed=list, successors=list)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(replicas, "_probe", probe)
    asyncio.run(replicas._placement_timeout())
    expected = [replica_set.PLACEMENT_TIMEOUT_S, ("probe", UNLIMITED), replica_set.REASSIGN_DELAY_S]
    assert (steps, replicas.report().capacity) == (expected, 0)
