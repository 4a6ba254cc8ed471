"""Generated runs on hosts of which one may be broken, with inputs of which some may be bad."""

import random
from collections import Counter, deque

import pytest

from zmesh._core.effects import Warn
from zmesh._core.tasks.quick_failures import QuickFailures
from zmesh._core.timers import Timers


class Run:
    """Gives each free worker the next input. `error_of(host, index, now)` returns "" for a success."""

    def __init__(self, seed, error_of, *, avoids=True):
        rng, self.timers, effects = random.Random(seed), Timers(), []
        self.hosts = [bytes([index]) * 8 for index in range(rng.randint(2, 5))]
        self.workers, seconds = rng.choice([1, 2, 8]), rng.choice([3, 20, 100])
        self.inputs = deque(
            enumerate(seconds * rng.uniform(0.5, 1.5) for _ in range(30 * self.workers * len(self.hosts)))
        )
        self.busy, self.failures, self.successes = Counter(), Counter(), Counter()
        self.error_of, self.avoids, self.ended_s = error_of, avoids, 0.0
        self.errors = QuickFailures(
            "f", effects, self.timers, hosts=lambda: self.hosts, running=lambda: +self.busy, wake=self.serve
        )
        self.serve(0.0)
        while (now := self.timers.next_deadline()) is not None:
            self.timers.tick(now)
        assert not self.inputs
        self.warnings = [effect.text for effect in effects if isinstance(effect, Warn)]

    def serve(self, now):
        for host in self.hosts * self.workers:
            if self.inputs and self.busy[host] < self.workers and not (self.avoids and host in self.errors.avoided()):
                self.start(host, *self.inputs.popleft(), now)

    def start(self, host, index, seconds, now):
        def end(then):
            self.busy[host] -= 1
            self.ended_s = then
            (self.failures if error else self.successes)[host[0]] += 1
            self.errors.failed(host, error, then) if error else self.errors.succeeded(host, then)
            self.serve(then)

        error = self.error_of(host[0], index, now)
        self.busy[host] += 1
        self.timers.set(now + (0.01 if error else seconds), end)


@pytest.mark.parametrize("has_bad_inputs", [False, True])
@pytest.mark.parametrize("seed", range(15))
def test_a_broken_host_takes_at_most_its_share_and_is_named(seed, has_bad_inputs):
    run = Run(seed, lambda host, i, now: "ValueError" * (has_bad_inputs and i % 11 == 5) if host else "OSError: no GPU")
    assert run.failures[0] <= 30 * run.workers
    (warning,) = run.warnings
    assert run.hosts[0].hex() in warning
    assert "OSError: no GPU" in warning


@pytest.mark.parametrize("pattern", ["first", "block", "few", "most", "all"])
@pytest.mark.parametrize("seed", range(15))
def test_errors_that_depend_on_the_input_blame_no_host_and_cost_little_time(seed, pattern):
    rng = random.Random(seed)
    bad = {
        "first": range(rng.randint(1, 25)),
        "block": range(20, rng.randint(21, 50)),
        "few": rng.sample(range(1200), 200),
        "most": rng.sample(range(1200), 900),
        "all": range(1200),
    }[pattern]
    run, plain = (Run(seed, lambda host, i, now: "ValueError" * (i in bad), avoids=avoids) for avoids in (True, False))
    assert not run.warnings
    assert run.ended_s <= 1.2 * plain.ended_s + 2


@pytest.mark.parametrize("seed", range(15))
def test_one_bad_input_does_not_excuse_a_host_that_always_raises_the_same_class(seed):
    errors = iter([""] * seed + ["RuntimeError: NaN"])
    run = Run(seed, lambda host, i, now: next(errors, "") if host else "RuntimeError: no GPU")
    assert run.failures[0] <= 30 * run.workers
    (warning,) = run.warnings
    assert run.hosts[0].hex() in warning


def test_a_repaired_host_is_used_again():
    run = Run(0, lambda host, index, now: "OSError" * (not host and index < 40))
    assert run.successes[0] > run.successes[1] / 2
