"""Job tables on simulated hosts, with seeded message loss, host failures and partitions."""

import random

import pytest

from zmesh._jobs.job_table import JobTable
from zmesh._jobs.record import Order, Record
from zmesh._replication.record import COPIES, FAILED, PENDING, RUNNING, STOPPED, SUCCEEDED, Run, merged, ranked
from zmesh._replication.table import IDLE_PROBES_MAX, Member

HOSTS = ["a", "b", "c", "d", "e"]


class Mesh:
    """Simulated hosts with one job table each. Every message and every reply is lost with probability `loss`."""

    def __init__(self, seed: int, hosts: list[str] = HOSTS, loss: float = 0.2) -> None:
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.tables = {host: JobTable(host) for host in hosts}
        self.runs: dict[str, dict[Run, float]] = {host: {} for host in hosts}  # {host: {run: its exit time}}
        self.started: list[Run] = []
        self.partitioned: list[str] = []  # the hosts on one side of a partition
        self.duration_s = 5.0  # how long each command runs

    def submit(self, job: str, restarts: int = 0, num_cpus: float = 1.0) -> None:
        order = Order(job, job, "true", restarts=restarts, num_cpus=num_cpus, package=b"zip", submitted_s=self.now)
        leader = self.tables[ranked(job, self.tables)[0]]
        leader.merge([Record(order)])
        while leader.copies(job) < COPIES:
            self.step()

    def can_reach(self, host: str, other: str) -> bool:
        return host == other or (host in self.partitioned) == (other in self.partitioned)

    def step(self) -> None:
        self.now += 1.0
        for host in self.rng.sample(list(self.tables), len(self.tables)):
            if host in self.tables:
                self.step_host(host)

    def step_host(self, host: str) -> None:
        table, runs = self.tables[host], self.runs[host]
        for run in [run for run, exit_s in runs.items() if exit_s <= self.now]:
            del runs[run]
            table.on_exited(run, 0, self.now)
        # Reported loads lag behind, so a host may appear to have one CPU less than it has.
        members = {
            member: Member({"CPU": 4.0 - len(self.runs[member]) - self.rng.randrange(2)}, {"CPU": 4.0})
            for member in self.tables
            if self.can_reach(host, member)
        }
        actions = table.step(members, runs, self.now)
        for record in actions.start:
            run = record.run
            runs[run] = self.now + self.duration_s
            self.started.append(run)
            table.on_started(run, self.now)
        for run in [*actions.stop, *actions.kill]:
            if runs.pop(run, None) is not None:
                table.on_exited(run, 143, self.now)
        probes = table.probes(members) if self.now % 5 == 0 else {}
        for peer, records in (probes | actions.send).items():
            if self.rng.random() < self.loss:
                continue
            reply = self.tables[peer].merge(records, host)
            if self.rng.random() >= self.loss:  # otherwise the reply is lost
                table.on_reply(peer, records, reply)

    def kill(self, host: str) -> None:
        """Kill a host, and with it all of its runs."""
        del self.tables[host], self.runs[host]

    def restart_manager(self, host: str) -> None:
        """Replace a host's job manager with a new one that has no records and no runs."""
        self.tables[host], self.runs[host] = JobTable(host), {}

    def states(self, job: str) -> list[str]:
        """Return the job's state on each of its holders."""
        holders = ranked(job, self.tables)[:COPIES]
        return [self.tables[host].records[job].state if job in self.tables[host].records else "" for host in holders]

    def run_until(self, job: str, *states: str) -> None:
        for _ in range(300):
            if all(state in states for state in self.states(job)):
                return
            self.step()
        raise AssertionError((job, self.states(job), self.now))


@pytest.mark.parametrize("seed", range(20))
def test_a_job_with_restarts_succeeds_if_any_two_hosts_die_at_any_step(seed: int) -> None:
    for first_death in range(8):
        mesh = Mesh(seed)
        mesh.submit("job", restarts=2)
        for step in range(first_death + 3):
            if step in (first_death, first_death + 2):
                mesh.kill(mesh.rng.choice(list(mesh.tables)))
            mesh.step()
        mesh.run_until("job", SUCCEEDED)
        attempts = [attempt for _, attempt in mesh.started]
        assert attempts == sorted(set(attempts)), "no attempt runs twice"
        assert len(attempts) <= 3


@pytest.mark.parametrize("seed", range(20))
def test_without_restarts_a_job_runs_once_at_most(seed: int) -> None:
    mesh = Mesh(seed)
    mesh.submit("job")
    for _ in range(mesh.rng.randrange(6)):
        mesh.step()
    for _ in range(2):
        mesh.kill(mesh.rng.choice(list(mesh.tables)))
    mesh.run_until("job", SUCCEEDED, FAILED)
    assert len(mesh.started) <= 1
    (reason,) = {table.records["job"].why for table in mesh.tables.values() if "job" in table.records}
    assert reason in ("", "its host died")


@pytest.mark.parametrize("seed", range(20))
def test_the_older_attempt_is_killed_when_its_isolated_host_rejoins(seed: int) -> None:
    mesh = Mesh(seed)
    mesh.duration_s = 1000.0
    mesh.submit("job", restarts=1)
    mesh.run_until("job", RUNNING)
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.partitioned = [runner]
    for _ in range(10):
        mesh.step()
    assert sorted(mesh.started) == [("job", 0), ("job", 1)], "both run, as neither knows of the other"
    mesh.partitioned = []
    for _ in range(30):
        mesh.step()
    assert [run for runs in mesh.runs.values() for run in runs] == [("job", 1)]
    assert set(mesh.states("job")) == {RUNNING}


@pytest.mark.parametrize("seed", range(20))
def test_exactly_one_run_remains_after_a_partition_heals(seed: int) -> None:
    """Both sides may start a pending job. Afterwards, they must agree on which run continues."""
    mesh = Mesh(seed)
    mesh.duration_s = 60.0
    mesh.submit("job", restarts=3)
    mesh.partitioned = mesh.rng.sample(HOSTS, 2)
    for _ in range(mesh.rng.randrange(1, 20)):
        mesh.step()
    mesh.partitioned = []
    for _ in range(25):
        mesh.step()
    assert sum(len(runs) for runs in mesh.runs.values()) == 1
    mesh.run_until("job", SUCCEEDED)


@pytest.mark.parametrize("seed", range(20))
def test_a_restarted_manager_gets_its_records_back_from_its_peers(seed: int) -> None:
    mesh = Mesh(seed)
    mesh.submit("job", restarts=1)
    mesh.run_until("job", RUNNING)
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.restart_manager(runner)
    mesh.run_until("job", SUCCEEDED)
    assert mesh.started == [("job", 0), ("job", 1)]


@pytest.mark.parametrize("seed", range(20))
def test_no_attempt_runs_twice_if_the_manager_is_killed_while_starting_it(seed: int) -> None:
    mesh = Mesh(seed, loss=0.5)
    mesh.submit("job", restarts=1)
    while not mesh.started:
        mesh.step()
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.restart_manager(runner)  # possibly before it has replicated the RUNNING state
    mesh.run_until("job", SUCCEEDED)
    assert mesh.started == [("job", 0), ("job", 1)]


def test_infeasible_and_running_jobs_can_be_stopped_and_then_deleted() -> None:
    mesh = Mesh(1, loss=0.0)
    mesh.submit("large", num_cpus=5)
    mesh.submit("long")
    mesh.duration_s = 1000.0
    mesh.run_until("long", RUNNING)
    (record, *_) = [table.records["large"] for table in mesh.tables.values() if "large" in table.records]
    assert (record.state, record.why) == (PENDING, "it needs 5 CPUs, but no host has more than 4")
    for job in ("large", "long"):
        holder = mesh.tables[ranked(job, HOSTS)[2]]
        assert holder.lookup(job, delete=True) is not None
        assert not holder.records[job].deleted, "an unfinished job cannot be deleted"
        holder.lookup(job, stop=True)
        mesh.run_until(job, STOPPED)
        assert not any(mesh.runs.values()) or job == "large"
        holder.lookup(job, delete=True)
        mesh.step()
        mesh.step()
        assert holder.lookup(job) is None
        assert all(table.lookup(job) is None for table in mesh.tables.values())


@pytest.mark.parametrize("seed", range(5))
def test_merging_records_gives_the_same_result_in_any_order(seed: int) -> None:
    rng = random.Random(seed)
    order = Order("job", "job", "true")
    draw = rng.choice
    records = [
        Record(
            order,
            attempt=draw((0, 1)),
            version=draw((1, 2)),
            node=draw("ab"),
            state=draw((PENDING, RUNNING)),
            over=draw(("", "", "lost", "stopped", "ended")),
            stop=draw((True, False)),
            written=draw((0, 5)),
        )
        for _ in range(6)
    ]
    results = []
    for _ in range(20):
        rng.shuffle(records)
        result = records[0]
        for record in records:
            result = merged(result, record)
        results.append(result)
    assert all(result == results[0] for result in results)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("hands_over", [True, False])
def test_restarting_one_host_after_another_uses_up_no_restart(seed: int, hands_over: bool) -> None:
    mesh = Mesh(seed)
    mesh.duration_s = 1e6
    mesh.submit("job", restarts=1)
    for number in range(4):
        mesh.run_until("job", RUNNING)
        (runner,) = [host for host, runs in mesh.runs.items() if runs]
        if hands_over:  # it still looks alive and idle to the others
            mesh.tables[runner].mark_leaving([runner])
            mesh.runs[runner].clear()
            for _ in range(mesh.rng.randrange(10)):
                mesh.step()
        mesh.kill(runner)
        mesh.restart_manager(f"new{number}")
        for table in mesh.tables.values():
            table.mark_leaving([runner])
        for _ in range(40):
            mesh.step()
    mesh.run_until("job", RUNNING)
    record = mesh.tables[ranked("job", mesh.tables)[0]].records["job"]
    assert (record.attempt, record.moved) == (4, 4)


def step_alone(record: Record, *other_pythons: str) -> Record:
    """Return a record after one step of host b, which is alone because host a has left."""
    table = JobTable("b")
    table.merge([record])
    table.mark_leaving(["a"])
    table.step({"b": Member({"CPU": 1.0}, {"CPU": 1.0})}, [], 9.0, other_pythons=other_pythons)
    return table.records["job"]


def test_a_job_without_restarts_moves_only_if_it_has_not_started() -> None:
    assigned = Record(Order("job", "", "true"), node="a")
    assert step_alone(assigned).state == PENDING
    failed = step_alone(assigned.changed(started_s=1.0))
    assert (failed.state, failed.why) == (FAILED, "its host left")


def test_only_hosts_with_the_jobs_python_version_lead_it_while_any_exist() -> None:
    record = Record(Order("job", "", "true", restarts=1, python="3.11"), node="a", started_s=1.0)
    assert step_alone(record, "3.11") == record
    assert step_alone(record, "3.12").attempt == 1


def test_a_record_keeps_the_most_recent_output_of_earlier_attempts() -> None:
    record = Record(Order("job", "", "true", restarts=1))
    for letter in (b"x", b"y", b"z"):
        record = step_alone(record.changed(node="a", started_s=1.0, output=letter * 40_000, written=40_000))
    assert (record.output, record.written) == (b"", 0)
    assert [attempt.output for attempt in record.earlier] == [b"", b"y" * 25_536, b"z" * 40_000]


def test_a_message_counts_as_a_probe_only_if_it_changes_nothing():
    mesh = Mesh(1, loss=0.0)
    mesh.submit("job")
    for _ in range(20):
        mesh.step()
    first, second = ranked("job", HOSTS)[:2]
    (record,) = mesh.tables[first].probes(HOSTS)[second]
    table = mesh.tables[second]
    table.merge([record], first)
    assert table.is_probe([record], first)
    assert not table.is_probe([record.changed(why="news")], first)
    assert not JobTable(second).is_probe([record], first)
    table.reset_peer(first)
    assert not table.is_probe([record], first)


@pytest.mark.parametrize("count", [5, 30])
def test_peers_that_share_only_finished_jobs_are_probed_in_turn(count):
    hosts = [f"host{number}" for number in range(count)]
    mesh = Mesh(1, hosts, loss=0.0)
    for number in range(100):
        mesh.submit(f"job{number}", num_cpus=0)
    for _ in range(20):
        mesh.step()
    leader = ranked("running", hosts)[0]
    table = mesh.tables[leader]
    peers = {host for job in table.records for host in ranked(job, hosts)[:COPIES]} - {leader}
    assert len(peers) > IDLE_PROBES_MAX
    rounds = [table.probes(hosts) for _ in range(count // IDLE_PROBES_MAX)]
    assert {len(probes) for probes in rounds} == {IDLE_PROBES_MAX}
    assert set().union(*rounds) >= peers

    mesh.duration_s = 1000
    mesh.submit("running")
    mesh.run_until("running", RUNNING)
    mesh.step()
    for _ in range(count):
        assert table.probes(hosts).keys() >= set(ranked("running", hosts)[1:COPIES])
