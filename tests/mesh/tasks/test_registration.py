"""What it costs to register functions and actor classes."""

import collections
import os

import pytest

import zmesh
from tests.until import HANGS_S
from zmesh._runtime.session.environments import Environments
from zmesh._runtime.session.function_cache import VARIANTS_MAX
from zmesh._runtime.values import change_detection


def test_repeated_calls_with_equal_options_scan_the_drivers_files_only_once(monkeypatch):
    listings = []
    monkeypatch.setattr(Environments, "program_package", lambda self: listings.append(self) or {})

    @zmesh.remote
    class Actor:
        pass

    function = zmesh.remote(lambda: 1)
    with zmesh.init("local", num_cpus=1):
        for _ in range(10):
            Actor.options(num_cpus=0).remote()
            zmesh.get(function.options(num_cpus=0).remote())
    assert len(listings) == 2


@pytest.mark.parametrize("options", [lambda n: {"name": f"step {n}"}, lambda n: {"memory": n + 1}, lambda n: {}])
def test_max_calls_counts_the_calls_of_a_function_whatever_their_options_and_variables(options):
    step = [0]
    function = zmesh.remote(max_calls=2)(lambda: step and os.getpid())
    calls = collections.Counter()
    with zmesh.init("local", num_cpus=1):
        for step[0] in range(6):
            calls[zmesh.get(function.options(**options(step[0])).remote())] += 1
    assert max(calls.values()) == 2


def test_a_worker_that_outlives_max_calls_for_its_child_tasks_does_not_keep_their_cpu():
    @zmesh.remote(max_calls=2)
    def parent(number):
        return [zmesh.remote(lambda: number).remote()]

    with zmesh.init("local", num_cpus=1):
        for _ in range(10):
            children = [zmesh.get(parent.options(name=f"n{i}").remote(i), timeout=HANGS_S)[0] for i in range(4)]
            assert zmesh.get(children, timeout=HANGS_S) == [0, 1, 2, 3]


def test_options_hold_when_there_are_more_variants_than_are_cached():
    function = zmesh.remote(lambda count: range(count))
    with zmesh.init("local", num_cpus=1):
        variants = {count: function.options(num_returns=count) for count in range(2, 2 * VARIANTS_MAX + 4)}
        for count, variant in variants.items():
            assert zmesh.get(variant.remote(count)) == list(range(count))


def test_any_number_of_refs_arrive_in_order_even_if_they_repeat():
    echo = zmesh.remote(lambda *values, **named: (*values, *named.items()))
    with zmesh.init("local", num_cpus=1):
        for count in range(19):
            pending = [echo.remote(n) for n in range(5)]
            refs, values = [pending[n % 5] for n in range(count)], [(n % 5,) for n in range(count)]
            results = zmesh.get([echo.remote(*refs), echo.remote(*refs, 7), echo.remote(*refs, last=pending[4])])
            assert results == [(*values,), (*values, 7), (*values, ("last", (4,)))]


def test_a_reassigned_worker_keeps_its_pickled_functions_unless_a_task_has_changed_the_environment():
    @zmesh.remote
    def observe(change):
        token = change_detection.changes()
        is_kept, change_detection.seen = vars(change_detection).get("seen") is token, token
        variables = os.environ["OMP_NUM_THREADS"], os.environ["CUDA_VISIBLE_DEVICES"]
        os.environ.update(change)
        return is_kept, *variables

    changes = [{}, {"OMP_NUM_THREADS": "7", "CUDA_VISIBLE_DEVICES": "3"}, {}, {}]
    with zmesh.init("local", num_cpus=1):
        seen = [zmesh.get(observe.options(memory=n + 1).remote(change)) for n, change in enumerate(changes)]
    assert seen == [(is_kept, "1", "") for is_kept in (False, True, False, True)]
