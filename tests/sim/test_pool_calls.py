"""A pool's dispatcher runs each call once, keeps its workers busy and places them, in generated schedules."""

import heapq
import itertools
import math
import random
from collections import Counter

import pytest

from zmesh._core.pools.dispatch import POLL_S, Dispatcher
from zmesh._core.pools.workers import BATCH_MAX, STALL_S, Hosts

ROUND_TRIP_S, TRANSFER_S = 0.001, 0.5


class Call:
    """It is its own inputs."""

    is_divisible = False
    wait_max_s = 10.0

    def __init__(self, seconds, home=""):
        self.seconds, self.home, self.cancelled = seconds, home, False
        self.runs = []  # (when it started, its worker)

    def cut(self):
        return None

    def calls_expected(self):
        return 1

    def is_cancelled(self):
        return self.cancelled

    def has_failed(self):
        return False

    def delay_s(self, node):
        return 0.0 if node == self.home else TRANSFER_S

    def record_transfers(self, node):
        pass


class Mesh(Hosts):
    def __init__(self):
        self.broken = []

    def is_suspect(self, node):
        return node in self.broken

    def avoided(self):
        return self.broken

    def inputs_of(self, call):
        return call if call.home else None


class Pool:
    """Does what an engine and its workers do, in simulated time."""

    def __init__(self, seed, cpus, max_workers=None, calls_max=None):
        self.mesh, self.now, self.batches, self.ended = Mesh(), 0.0, [], []
        self.dispatcher = Dispatcher(self.mesh, max_workers, calls_max, random.Random(seed), places_workers=True)
        self.dispatcher.follow_mesh(cpus)
        self._events, self._order = [], itertools.count()
        self._unstarted, self._counts = {}, Counter()

    def at(self, time, action, *arguments):
        heapq.heappush(self._events, (time, next(self._order), action, arguments))

    def submit(self, time, *calls):
        self.at(time, self.dispatcher.queue.extend, calls)

    def kill_one(self, rng):
        started = [worker for worker in self.dispatcher.workers if worker.is_started]
        has_own_batch = [worker for worker in started if worker in self._unstarted or not worker.calls]
        if has_own_batch:
            worker = rng.choice(has_own_batch)
            self.dispatcher.requeue(self._unstarted.pop(worker, []))
            self.dispatcher.lost(worker)

    def run(self):
        dispatcher = self.dispatcher
        while self._events or not dispatcher.is_finished:
            deadline = dispatcher.deadline()
            if self._events and self._events[0][0] <= deadline:
                self.now, _, action, arguments = heapq.heappop(self._events)
                action(*arguments)
            else:
                assert self.now <= deadline < min(math.inf, 1e4), "calls are left, and nothing will happen"
                self.now = deadline
            self._dispatch()

    def _dispatch(self):
        dispatcher = self.dispatcher
        for worker in dispatcher.stalled(self.now):
            dispatcher.requeue(self._unstarted[worker][0 if self._counts[worker] else 1 :])
            del self._unstarted[worker][0 if self._counts[worker] else 1 :]
        for worker in dispatcher.assign(self.now):
            assert worker not in self._unstarted
            assert worker not in self.ended
            worker.is_started, self._counts[worker] = True, 0
            self._unstarted[worker] = [call for call in worker.calls if not call.cancelled]
            self.batches.append(len(worker.calls))
            self.at(self.now + ROUND_TRIP_S, self._next_call, worker)
        self.ended += dispatcher.ending
        dispatcher.ending.clear()
        assert len(dispatcher.workers) <= dispatcher.max_workers
        assert not (dispatcher.queue and dispatcher.has_room and not self.mesh.broken), "a worker is idle"

    def _next_call(self, worker):
        if worker not in self._unstarted:  # it has died
            return
        if not self._unstarted[worker]:
            del self._unstarted[worker]
            self.dispatcher.finished(worker, self._counts[worker], self.now)
            return
        call = self._unstarted[worker].pop(0)
        call.runs.append((self.now, worker))
        self._counts[worker] += 1
        self.at(self.now + call.seconds, self._next_call, worker)


@pytest.mark.parametrize(
    "seed", [*range(60), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(60, 1500))]
)
def test_each_call_runs_once_whatever_happens(seed):
    rng = random.Random(seed)
    cpus = {f"{host:02}": rng.choice([1, 2, 8]) for host in range(rng.randint(1, 4))}
    calls_max = rng.choice([None, None, 1, 7])
    pool, calls = Pool(seed, cpus, rng.choice([None, 1, 3, 20]), calls_max), []
    for _ in range(rng.randint(1, 6)):
        homes = rng.choice([[""], ["", *cpus, "gone"]])
        seconds = rng.choice([[1e-5], [1e-5] * 50 + [1.0], [0.02, 0.3]])
        burst = [Call(rng.choice(seconds), rng.choice(homes)) for _ in range(rng.choice([1, 10, 400]))]
        pool.submit(rng.random(), *burst)
        calls += burst
    for _ in range(rng.choice([0, 0, 5])):
        pool.at(rng.random() * 2, pool.kill_one, rng)
        pool.at(rng.random() * 2, setattr, rng.choice(calls), "cancelled", True)
    if rng.random() < 0.3:
        pool.at(rng.random(), pool.dispatcher.follow_mesh, cpus | {"99": 4})
    if rng.random() < 0.3:
        pool.at(rng.random(), pool.mesh.broken.append, "00")
        pool.at(1 + rng.random(), pool.mesh.broken.clear)
    pool.run()
    assert all(len(call.runs) == 1 or (call.cancelled and not call.runs) for call in calls)
    counts = Counter(worker for call in calls for _, worker in call.runs)
    assert max(counts.values(), default=0) <= (calls_max or math.inf)
    assert max(pool.batches) <= BATCH_MAX


def test_short_calls_are_batched_and_none_waits_behind_a_slow_one():
    pool = Pool(0, {"00": 2})
    calls = [Call(100.0 if number == 5000 else 1e-5) for number in range(10_000)]
    pool.submit(0, *calls)
    pool.run()
    assert len(pool.batches) < 100
    assert max(call.runs[0][0] for call in calls) < 0.3 + STALL_S


def test_hosts_get_workers_in_proportion_to_their_cpus_also_when_one_joins():
    pool = Pool(0, {"00": 1, "01": 3}, max_workers=8)
    pool.submit(0, *(Call(1.0) for _ in range(8)))
    pool.run()
    assert Counter(worker.host for worker in pool.dispatcher.workers) == {"00": 2, "01": 6}
    pool.at(2, pool.dispatcher.follow_mesh, {"00": 1, "01": 3, "02": 4})
    pool.submit(3, *(Call(1.0) for _ in range(8)))
    pool.run()
    assert Counter(worker.host for worker in pool.dispatcher.workers) == {"00": 1, "01": 3, "02": 4}


@pytest.mark.parametrize(("seconds", "at_home"), [(0.01, 40), (100.0, 20)])
def test_a_call_waits_for_the_host_of_its_inputs_only_while_that_saves_time(seconds, at_home):
    pool = Pool(0, {"00": 2, "01": 2})
    calls = [Call(seconds, "00") for _ in range(40)]
    pool.submit(0, *calls)
    pool.run()
    assert sum(call.runs[0][1].host == "00" for call in calls) == at_home
    assert calls[3].runs[0][0] < TRANSFER_S + POLL_S


def test_a_failing_host_gets_no_calls_until_it_recovers():
    pool = Pool(0, {"00": 2, "01": 2})
    calls = [Call(0.1) for _ in range(200)]
    pool.submit(0, *calls)
    pool.at(1.05, pool.mesh.broken.append, "00")
    pool.at(3.0, pool.mesh.broken.clear)
    pool.run()
    starts = [time for call in calls for time, worker in call.runs if worker.host == "00"]
    assert not [time for time in starts if 1.06 < time < 3.0]
    assert max(starts) > 3.0
