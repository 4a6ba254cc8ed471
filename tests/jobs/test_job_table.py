"""Jobs on simulated hosts that die, come back, and lose each other. Seeds choose what happens."""

import random

import pytest

from zmesh._jobs.job_table import IDLE_PROBES, JobTable, Member, Run
from zmesh._jobs.record import COPIES, FAILED, PENDING, RUNNING, STOPPED, SUCCEEDED, Order, Record, merged, ranked

HOSTS = ["a", "b", "c", "d", "e"]


class Mesh:
    """Hosts with a job table each. What they tell each other arrives, is late or is lost; they see who is reachable."""

    def __init__(self, seed: int, hosts: list[str] = HOSTS, loss: float = 0.2) -> None:
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.tables = {host: JobTable(host) for host in hosts}
        self.runs: dict[str, dict[Run, float]] = {host: {} for host in hosts}  # {host: {run: when it ends}}
        self.began: list[Run] = []
        self.cut: list[str] = []  # hosts that the others do not see, nor they them
        self.seconds = 5.0  # that a command takes

    def submit(self, job: str, restarts: int = 0, num_cpus: float = 1.0) -> None:
        order = Order(job, job, "true", restarts=restarts, num_cpus=num_cpus, package=b"zip", submitted_s=self.now)
        first = self.tables[ranked(job, self.tables)[0]]
        first.merge([Record(order)])
        while first.copies(job) < COPIES:
            self.step()

    def sees(self, one: str, other: str) -> bool:
        return one == other or (one in self.cut) == (other in self.cut)

    def step(self) -> None:
        self.now += 1.0
        for host in self.rng.sample(list(self.tables), len(self.tables)):
            if host in self.tables:
                self.look(host)

    def look(self, host: str) -> None:
        table, runs = self.tables[host], self.runs[host]
        for run in [run for run, end in runs.items() if end <= self.now]:
            del runs[run]
            table.on_exited(run, 0, self.now)
        members = {
            one: Member({"CPU": 4.0 - len(self.runs[one]) - self.rng.randrange(2)}, {"CPU": 4.0})  # loads come late
            for one in self.tables
            if self.sees(host, one)
        }
        actions = table.step(members, runs, self.now)
        for record in actions.start:
            run = record.job_id, record.attempt
            runs[run] = self.now + self.seconds
            self.began.append(run)
            table.on_started(run, self.now)
        for run in [*actions.stop, *actions.kill]:
            if runs.pop(run, None) is not None:
                table.on_exited(run, 143, self.now)
        questions = table.probes(members) if self.now % 5 == 0 else {}
        for other, records in (questions | actions.send).items():
            if self.rng.random() < self.loss:
                continue
            reply = self.tables[other].merge(records, host)
            if self.rng.random() >= self.loss:  # else it is lost
                table.on_reply(other, records, reply)

    def kill(self, host: str) -> None:
        """A host dies with all that runs there."""
        del self.tables[host], self.runs[host]

    def forget(self, host: str) -> None:
        """The process that has the records of a host is killed, with what it runs; another takes its place."""
        self.tables[host], self.runs[host] = JobTable(host), {}

    def states(self, job: str) -> list[str]:
        """Return what the hosts say that should know the job."""
        holders = ranked(job, self.tables)[:COPIES]
        return [self.tables[one].records[job].state if job in self.tables[one].records else "" for one in holders]

    def run_until(self, job: str, *states: str) -> None:
        for _ in range(300):
            if all(state in states for state in self.states(job)):
                return
            self.step()
        raise AssertionError((job, self.states(job), self.now))


@pytest.mark.parametrize("seed", range(20))
def test_any_two_hosts_die_at_any_step_and_a_job_with_restarts_ends_well(seed: int) -> None:
    for first in range(8):
        mesh = Mesh(seed)
        mesh.submit("job", restarts=2)
        for step in range(first + 3):
            if step in (first, first + 2):
                mesh.kill(mesh.rng.choice(list(mesh.tables)))
            mesh.step()
        mesh.run_until("job", SUCCEEDED)
        attempts = [attempt for _, attempt in mesh.began]
        assert attempts == sorted(set(attempts)), "no attempt is made twice"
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
    assert len(mesh.began) <= 1
    (record,) = {table.records["job"].why for table in mesh.tables.values() if "job" in table.records}
    assert record in ("", "its host died")


@pytest.mark.parametrize("seed", range(20))
def test_a_host_that_comes_back_ends_its_older_attempt_and_all_agree(seed: int) -> None:
    mesh = Mesh(seed)
    mesh.seconds = 1000.0
    mesh.submit("job", restarts=1)
    mesh.run_until("job", RUNNING)
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.cut = [runner]
    for _ in range(10):
        mesh.step()
    assert sorted(mesh.began) == [("job", 0), ("job", 1)], "both run, as neither knows of the other"
    mesh.cut = []
    for _ in range(30):
        mesh.step()
    assert [run for runs in mesh.runs.values() for run in runs] == [("job", 1)]
    assert set(mesh.states("job")) == {RUNNING}


@pytest.mark.parametrize("seed", range(20))
def test_a_cut_through_the_middle_leaves_one_run_after_it(seed: int) -> None:
    """Both halves may start a job that had not begun: then they agree which of the two goes on."""
    mesh = Mesh(seed)
    mesh.seconds = 60.0
    mesh.submit("job", restarts=3)
    mesh.cut = mesh.rng.sample(HOSTS, 2)
    for _ in range(mesh.rng.randrange(1, 20)):
        mesh.step()
    mesh.cut = []
    for _ in range(25):
        mesh.step()
    assert sum(len(runs) for runs in mesh.runs.values()) == 1
    mesh.run_until("job", SUCCEEDED)


@pytest.mark.parametrize("seed", range(20))
def test_a_process_that_is_killed_with_its_records_gets_them_again(seed: int) -> None:
    mesh = Mesh(seed)
    mesh.submit("job", restarts=1)
    mesh.run_until("job", RUNNING)
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.forget(runner)
    mesh.run_until("job", SUCCEEDED)
    assert mesh.began == [("job", 0), ("job", 1)]


@pytest.mark.parametrize("seed", range(20))
def test_a_process_that_is_killed_as_it_starts_a_job_runs_no_attempt_again(seed: int) -> None:
    mesh = Mesh(seed, loss=0.5)
    mesh.submit("job", restarts=1)
    while not mesh.began:
        mesh.step()
    (runner,) = [host for host, runs in mesh.runs.items() if runs]
    mesh.forget(runner)  # maybe before it has said that the job runs
    mesh.run_until("job", SUCCEEDED)
    assert mesh.began == [("job", 0), ("job", 1)]


def test_stopped_deleted_and_impossible_jobs_say_why() -> None:
    mesh = Mesh(1, loss=0.0)
    mesh.submit("large", num_cpus=5)
    mesh.submit("long")
    mesh.seconds = 1000.0
    mesh.run_until("long", RUNNING)
    (record, *_) = [table.records["large"] for table in mesh.tables.values() if "large" in table.records]
    assert (record.state, record.why) == (PENDING, "it needs 5 CPUs, but no host has more than 4")
    for job in ("large", "long"):
        holder = mesh.tables[ranked(job, HOSTS)[2]]
        assert holder.lookup(job, delete=True) is not None
        assert not holder.records[job].deleted, "it has not ended"
        holder.lookup(job, stop=True)
        mesh.run_until(job, STOPPED)
        assert not any(mesh.runs.values()) or job == "large"
        holder.lookup(job, delete=True)
        mesh.step()
        mesh.step()
        assert holder.lookup(job) is None
        assert all(table.lookup(job) is None for table in mesh.tables.values())


@pytest.mark.parametrize("seed", range(5))
def test_records_merge_to_the_same_in_any_order(seed: int) -> None:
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
def test_a_rolling_upgrade_uses_up_no_restart(seed: int, hands_over: bool) -> None:
    mesh = Mesh(seed)
    mesh.seconds = 1e6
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
        mesh.forget(f"new{number}")
        for table in mesh.tables.values():
            table.mark_leaving([runner])
        for _ in range(40):
            mesh.step()
    mesh.run_until("job", RUNNING)
    record = mesh.tables[ranked("job", mesh.tables)[0]].records["job"]
    assert (record.attempt, record.moved) == (4, 4)


def alone(record: Record, *other_pythons: str) -> Record:
    """Return what host b makes of a record, after host a has left."""
    table = JobTable("b")
    table.merge([record])
    table.mark_leaving(["a"])
    table.step({"b": Member({"CPU": 1.0}, {"CPU": 1.0})}, [], 9.0, other_pythons)
    return table.records["job"]


def test_without_restarts_only_a_job_that_has_not_begun_moves() -> None:
    chosen = Record(Order("job", "", "true"), node="a")
    assert alone(chosen).state == PENDING
    failed = alone(chosen.changed(started_s=1.0))
    assert (failed.state, failed.why) == (FAILED, "its host left")


def test_a_job_is_left_to_the_hosts_with_its_python_while_there_are_any() -> None:
    record = Record(Order("job", "", "true", restarts=1, python="3.11"), node="a", started_s=1.0)
    assert alone(record, "3.11") == record
    assert alone(record, "3.12").attempt == 1


def test_the_end_of_the_output_of_earlier_attempts_is_kept() -> None:
    record = Record(Order("job", "", "true", restarts=1))
    for letter in (b"x", b"y", b"z"):
        record = alone(record.changed(node="a", started_s=1.0, output=letter * 40_000, written=40_000))
    assert (record.output, record.written) == (b"", 0)
    assert [one.output for one in record.earlier] == [b"", b"y" * 25_536, b"z" * 40_000]


def test_only_a_message_without_news_is_a_probe():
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
    me = ranked("running", hosts)[0]
    table = mesh.tables[me]
    peers = {one for job in table.records for one in ranked(job, hosts)[:COPIES]} - {me}
    assert len(peers) > IDLE_PROBES
    rounds = [table.probes(hosts) for _ in range(count // IDLE_PROBES)]
    assert {len(probes) for probes in rounds} == {IDLE_PROBES}
    assert set().union(*rounds) >= peers

    mesh.seconds = 1000
    mesh.submit("running")
    mesh.run_until("running", RUNNING)
    mesh.step()
    for _ in range(count):
        assert table.probes(hosts).keys() >= set(ranked("running", hosts)[1:COPIES])
