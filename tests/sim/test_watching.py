"""A driver's replies to monitoring queries: every row can be encoded, and is accurate."""

from collections import Counter
from typing import Any

import pytest

from tests.sim.programs import program
from tests.sim.simulator import NODE, Process, Simulation
from zmesh._core.monitoring import client_reports
from zmesh._core.records import Inputs
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages.monitoring import Keep, Query, QueryReply

DAY_S = 86_400.0


class Watched(Simulation):
    """Collects monitoring replies instead of delivering them to the node, which sent no query."""

    def __init__(self, seed: int) -> None:
        self.seen: list[QueryReply] = []
        self.kept: list[Any] = []  # the rows that programs have given their nodes
        super().__init__(seed, hosts=2, cpus=1)

    def _send(self, process: Process, to: bytes, message: Any) -> None:
        if isinstance(message, Keep):
            self.kept += decode(encode(message)).rows
        if isinstance(message, QueryReply):
            self.seen.append(decode(encode(message)))
        else:
            super()._send(process, to, message)

    def look(self, process: Process, *what: str, limit: int = 100, **filters: Any) -> QueryReply:
        """Query a process, and wait for its reply."""
        self.seen.clear()
        process.core.monitoring.handle_query(
            node_peer(NODE), Query(1, list(what), filters, 0.0, limit, 0.0, []), self.now
        )
        self.carry_out_all(process)
        self.run_until(lambda: bool(self.seen), 5.0)
        return self.seen[0]


@pytest.fixture(params=range(3))
def sim(request: pytest.FixtureRequest) -> Watched:
    return Watched(request.param)


def states(seen: QueryReply, function: str) -> Counter[str]:
    """Return {state: tasks} of a function in rows of the kind "open"."""
    counts: Counter[str] = Counter()
    for _, name, state, count, *_ in (row for row in seen.rows if row[0] == "open"):
        counts[state] += count * (name == function)
    return +counts


def test_pending_tasks_are_counted_with_their_reason(sim: Watched) -> None:
    driver = sim.driver("d")
    spec = sim.spec(driver)
    long = [sim.submit(driver, spec, program("work", seconds=DAY_S)) for _ in range(20)]
    sim.submit(driver, spec, program("work"), Inputs([long[0]]))
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    seen = sim.look(driver, "open")
    assert sum(states(seen, "f").values()) == 21
    assert states(seen, "f")["WAITING"] == 1
    (queued,) = (row for row in seen.rows if row[2] == "QUEUED")
    assert "CPU" in queued[4]
    assert queued[5]
    assert sim.look(driver, "open").rows  # uses the cached reason


def test_task_counts_of_a_long_queue_are_estimated_from_its_head_and_tail(
    sim: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_reports, "COUNTED_MAX", 10)
    driver = sim.driver("d")
    spec = sim.spec(driver)
    for _ in range(100):
        sim.submit(driver, spec, program("work", seconds=DAY_S))
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    assert 90 <= sum(states(sim.look(driver, "open"), "f").values()) <= 110


def test_tasks_are_listed_individually_and_can_be_filtered(sim: Watched) -> None:
    driver = sim.driver("d")
    spec = sim.spec(driver)
    tasks = [sim.submit(driver, spec, program("work", seconds=DAY_S)) for _ in range(6)]
    sim.submit(driver, spec, program("work"), Inputs([tasks[0]]))
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    seen = sim.look(driver, "task", limit=3)
    assert (len(seen.rows), seen.more) == (3, 4)
    assert len(sim.look(driver, "task").rows) == 7
    assert sim.look(driver, "task", function="g").rows == ()
    (waiting,) = sim.look(driver, "task", state="WAITING").rows
    assert waiting[3:5] == ("f", "WAITING")
    wanted = driver.peer + tasks[4].seq.to_bytes(8, "big")
    (match,) = sim.look(driver, "task", task=wanted).rows
    assert match[1] == (driver.peer, tasks[4].seq)
    origin = sim.look(driver, "origin", tasks=wanted + bytes(24)).rows
    assert [row[:2] for row in origin if row[0] == "origin"] == [("origin", (driver.peer, tasks[4].seq))]


def test_filtering_by_task_id_returns_only_that_task(sim: Watched) -> None:
    """The filters must also apply to an actor's running calls and to tasks that failed without running."""
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor", lends=False))
    call = sim.call(driver, handle, program("work", seconds=DAY_S))
    sim.run_until(lambda: bool(handle.actor.sent), 5.0)
    sim.run(sim.now + 1.0)
    actor = next(process for process in sim.processes.values() if process.peer == handle.actor.peer)
    called = driver.peer + call.seq.to_bytes(8, "big")
    assert [row[1] for row in sim.look(actor, "task", task=called).rows] == [(driver.peer, call.seq)]
    assert sim.look(actor, "task", task=driver.peer + bytes(8)).rows == ()
    assert sim.look(actor, "task", function="g").rows == ()


def test_query_explains_why_an_object_or_actor_is_not_ready(sim: Watched) -> None:
    driver = sim.driver("d")
    tasks = [sim.submit(driver, sim.spec(driver), program("work", seconds=DAY_S)) for _ in range(3)]
    handle = sim.create(driver, program("actor"))
    sim.run(sim.now + 2.0)
    for entry in (*tasks, handle):
        (row,) = sim.look(driver, "why", object=object_id(driver.peer, entry.seq)).rows
        assert row[0] == "why"
        assert row[1]


def test_actors_and_their_calls_are_listed_with_their_state(sim: Watched) -> None:
    driver = sim.driver("d")
    handles = [sim.create(driver, program("actor", lends=False)) for _ in range(4)]
    sim.run_until(lambda: sum(bool(handle.actor.peer) for handle in handles) == 2, 5.0)
    alive = next(handle for handle in handles if handle.actor.peer)
    for _ in range(3):
        sim.call(driver, alive, program("work", seconds=DAY_S))
    sim.run(sim.now + 1.0)
    actor_states = {row[1]: row[5] for row in sim.look(driver, "actor").rows}
    assert Counter(actor_states.values()) == {"ALIVE": 2, "PENDING_CREATION": 2}
    seen = sim.look(driver, "open")
    assert sum(states(seen, "A.m").values()) == 3
    process = sim.processes[alive.actor.peer]
    (running,) = (row for row in sim.look(process, "task").rows if row[4] == "RUNNING")
    assert running[3] == "A.m"
    assert states(sim.look(process, "open"), "A.m") == {"RUNNING": 1}
    sim.kill(process)
    sim.run(sim.now + 2.0)
    assert actor_states[alive.actor.oid] == "ALIVE"
    assert {row[1]: row[5] for row in sim.look(driver, "actor").rows}[alive.actor.oid] == "DEAD"
    assert sum("ActorDiedError" in row for row in sim.kept) == 3


def test_process_without_monitoring_callbacks_returns_an_empty_query_result(sim: Watched) -> None:
    driver = sim.driver("d")
    assert sim.look(driver, "metric", "debug").rows == ()
    assert sim.look(driver, "profile").rows == ()
