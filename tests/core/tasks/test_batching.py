"""Which tasks and results share a message, and which messages are saved."""

import random

import pytest

from tests.core.roles.client_harness import CPU, NODE, W2, D, Driver, W, Worker
from zmesh._core.records import Inputs, Siblings
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.tasks.queues import OVERTAKE_WINDOW
from zmesh._wire import messages as m


def test_one_preempted_run_does_not_make_a_worker_send_the_next_results_alone():
    worker = Worker()
    worker.attach()
    worker.work(40)
    worker.take_sent()
    for seconds in [0.00005] * 19 + [0.004] + [0.00005] * 20:
        worker.run(seconds)
    assert worker.core.next(worker.now) is None
    first, second = worker.take_sent()
    assert (len(first.results), len(second.results)) == (20, 20)
    assert first.timings == [(0, pytest.approx((19 * 0.00005 + 0.004) / 20))]
    assert second.timings == [(0, pytest.approx(0.00005))]


@pytest.mark.parametrize("is_local", [True, False])
def test_an_idle_worker_is_returned_only_if_it_is_on_this_host(is_local):
    worker = W if is_local else b"far.node" + W[8:]
    driver = Driver()
    task = driver.submit()
    driver.submit(driver.core.new_spec(D, "other", {"CPU": 1}))
    driver.receive(worker, m.Steal(1, CPU, 0.005))
    driver.take_sent()
    driver.receive(worker, m.Done([(task.seq, 0, m.INLINE, b"r")], [], []))
    (demand,) = driver.take_sent(NODE)
    assert (demand.workers, demand.returned) == (0, [(W, 1)] if is_local else [])
    assert (worker in driver.core.victim.thieves) is not is_local


@pytest.mark.parametrize("result", [(m.INLINE, b"r"), (m.STORED, (7, 100_000, W))])
@pytest.mark.parametrize("other", [W2, b"far awayworker2."])
def test_a_chain_of_tasks_stays_on_one_worker_and_a_branch_gets_another(result, other):
    driver = Driver()
    parent = driver.submit()
    driver.steal(W)
    driver.steal(other)
    child, branch = driver.submit(inputs=Inputs([parent])), driver.submit(inputs=Inputs([parent]))
    driver.done(parent, *result)
    assert (child.thief.peer, branch.thief.peer) == (W, other)


@pytest.mark.parametrize(("before_s", "actual_s", "sizes"), [(0.004, 0.00001, range(20, 257)), (0.001, 1.0, [1])])
def test_queued_tasks_with_their_own_names_are_batched_by_the_latest_run_times(before_s, actual_s, sizes):
    driver = Driver()
    driver.spec.siblings = Siblings("f", before_s, before_s)
    tasks = [driver.submit(driver.core.rename_spec(driver.spec, str(n), "")) for n in range(1000)]
    (work,) = driver.steal()
    for _ in range(12):
        results = [(seq, 0, m.INLINE, b"r") for seq, *_ in work.tasks]
        driver.receive(W, m.Done(results, [(index, actual_s) for _, _, index, *_ in work.tasks], []))
        (work,) = driver.take_sent(W)
    assert len(work.tasks) in sizes
    assert tasks[-1].status == m.PENDING


@pytest.mark.parametrize("seed", range(5))
def test_tasks_run_in_order_of_priority_and_used_priorities_are_forgotten(seed):
    rng, driver = random.Random(seed), Driver()
    running, waiting = driver.submit(), []
    driver.steal()
    for _ in range(200):
        count = rng.randrange(0 if waiting else 1, 3)
        waiting += [driver.submit(driver.core.new_spec(D, "f", CPU, priority=rng.randrange(99))) for _ in range(count)]
        driver.done(running)
        running = max(waiting, key=lambda task: task.spec.priority)
        waiting.remove(running)
        assert running.thief is not None
        assert len(driver.core.victim.queues[driver.spec.shape_key].anywhere.levels) <= 2 * len(waiting) + 8


@pytest.mark.parametrize("count", [10, OVERTAKE_WINDOW + 10])
def test_the_readers_of_a_large_result_run_in_order_before_the_tasks_that_were_submitted_later(count):
    driver = Driver()
    load, earlier = driver.submit(), driver.submit()
    readers = [driver.submit(inputs=Inputs([load], [])) for _ in range(3)]
    later = [driver.submit() for _ in range(count)]
    later[-1].seq = 0  # like an early task with a small input, which has joined the end of the queue
    driver.steal()
    driver.receive(W, m.Done([(load.seq, 0, m.STORED, (1, 1 << 20, W))], [], []))
    for task in [earlier, *readers, *later[:2]]:
        (work,) = driver.take_sent(W)
        assert [seq for seq, *_ in work.tasks] == [task.seq]
        driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], []))


def test_a_reader_whose_place_is_beyond_the_window_runs_last():
    driver = Driver()
    load, *earlier = [driver.submit() for _ in range(OVERTAKE_WINDOW + 2)]
    reader, later = driver.submit(inputs=Inputs([load], [])), driver.submit()
    driver.steal()
    driver.receive(W, m.Done([(load.seq, 0, m.STORED, (1, 1 << 20, W))], [], []))
    for task in [*earlier, later, reader]:
        (work,) = driver.take_sent(W)
        assert [seq for seq, *_ in work.tasks] == [task.seq]
        driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], []))


@pytest.mark.parametrize(("count", "lists"), [(2, [[1, 2]]), (3, [])])
def test_a_dead_workers_segments_are_listed_completely_or_not_at_all(monkeypatch, count, lists):
    monkeypatch.setattr("zmesh._core.roles.task_leases.LISTED_MAX", 2)
    driver = Driver()
    tasks = [driver.submit() for _ in range(count)]
    driver.steal()
    for segment, task in enumerate(tasks, 1):
        driver.receive(W, m.Done([(task.seq, 0, m.STORED, (segment, 1 << 20, W))], [], []))
    driver.receive(NODE, m.WorkerDied(W, 1, 9, b"", 0, 0, "", "", has_segments=True))
    driver.pass_time(DRAIN_S)
    assert [sent.segments for sent in driver.take_sent(NODE) if type(sent) is m.SegmentsInUse] == lists


@pytest.mark.parametrize(
    ("host", "seconds", "at_once"),
    [(b"far away", 0.02, 1), (b"far away", 0.04, 10), (b"far away", 0.004, 10), (W[:8], 0.02, 10)],
)
def test_only_short_tasks_for_many_remote_workers_are_sent_in_a_burst(host, seconds, at_once):
    driver = Driver()
    first = driver.submit()
    for number in range(30):
        driver.steal(host + b"worker%02d" % number)
    driver.receive(first.thief.peer, m.Done([(first.seq, 0, m.INLINE, b"r")], [(driver.spec.index, seconds)], []))
    tasks = [driver.core.submission.submit(driver.spec, b"", None, 0, driver.now) for _ in range(10)]
    assert sum(task.thief is not None for task in tasks) == at_once
    driver.core.timers.tick(driver.now)
    assert len({task.thief.peer for task in tasks}) == 10


def test_tasks_that_take_the_result_of_a_task_do_not_wait_for_a_burst():
    driver = Driver()
    first = driver.submit()
    for number in range(30):
        driver.steal(b"far awayworker%02d" % number)
    driver.receive(first.thief.peer, m.Done([(first.seq, 0, m.INLINE, b"r")], [(driver.spec.index, 0.02)], []))
    tasks = [driver.core.submission.submit(driver.spec, b"", Inputs([first]), 0, driver.now) for _ in range(10)]
    assert all(task.thief is not None for task in tasks)


def test_two_idle_workers_recall_only_one_of_a_workers_two_tasks():
    driver = Driver()
    driver.core.victim.set_totals([CPU, CPU], driver.now)
    tasks = [driver.submit(inputs=Inputs([driver.core.references.put(m.STORED, (n, 1000, D), [])])) for n in (1, 2)]
    driver.steal(far := b"far awayworker01")
    driver.core.victim.fill(tasks[0].thief, driver.now)  # which prefetches
    assert [task.thief.peer for task in tasks] == [far, far]
    driver.now += 1.0
    driver.steal(b"distant.worker01")
    driver.steal(b"distant.worker02")
    driver.core.timers.tick(driver.now)
    assert [seq for work in driver.take_sent(far) for seq in work.recall] == [tasks[1].seq]
