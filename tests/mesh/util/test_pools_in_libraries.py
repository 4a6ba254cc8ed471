"""What libraries do with a pool that they are given: test its class, read its size, and capture it."""

import copy
import multiprocessing.pool
import pickle
import types
from concurrent.futures import ProcessPoolExecutor

import pytest

import zmesh
from zmesh.util.multiprocessing import AsyncResult, Pool

ONLY_HERE = "is a copy .* works only in the process that created it"


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.fixture(scope="module", params=[Pool, zmesh.Executor])
def pool(request):
    with request.param(1) as pool:
        yield pool


@pytest.mark.parametrize(
    ("ours", "standard", "inherited"),
    [
        (zmesh.Executor, ProcessPoolExecutor, set()),
        (Pool, multiprocessing.pool.Pool, {"Process", "__repr__"}),
        (AsyncResult, multiprocessing.pool.AsyncResult, set()),
    ],
)
def test_a_subclass_of_a_standard_class_replaces_the_methods_that_need_its_state(ours, standard, inherited):
    assert issubclass(ours, standard)
    names = [name for name in vars(standard) if name.startswith("__") or not name.startswith("_")]
    methods = [name for name in names if callable(getattr(standard, name))]
    assert {name for name in methods if getattr(ours, name) == getattr(standard, name)} == inherited


def test_a_pool_shows_its_size_and_state_as_the_standard_one_does():
    def observe(pool):
        seen = [pool._processes, len(pool._pool)]
        result = pool.map_async(abs, range(4), 1)
        seen += [result.get(), result._number_left]
        for step in pool.close, pool.terminate, pool.close:
            seen += [pool._state, repr(pool).split()[1]]
            step()
        return [*seen, pool._state]

    assert observe(Pool(2)) == observe(multiprocessing.pool.ThreadPool(2))
    assert Pool().size == zmesh.Executor()._max_workers == 2  # deleting an open pool gives no ResourceWarning


def test_programs_may_set_the_size_that_libraries_read():
    class Sized(Pool):
        size = _processes = property(lambda self: 7)

    with Pool(1) as plain, Sized(1) as sized:
        plain.size = plain._processes = 7
        assert plain.size == plain._processes == sized.size == sized._processes == 7


def test_a_function_may_capture_its_pool_and_sees_changes_beside_it(pool):
    toolbox = types.SimpleNamespace(map=pool.map, pool=pool)

    def evaluate(number):
        return toolbox.scale * number

    task = zmesh.remote(evaluate)
    for toolbox.scale in 2, 3:
        assert list(toolbox.map(evaluate, [1, 2])) == [toolbox.scale, 2 * toolbox.scale]
        assert zmesh.get(task.remote(1)) == toolbox.scale


def test_an_argument_or_a_result_may_hold_the_pool(pool):
    (model,) = pool.map(copy.copy, [types.SimpleNamespace(pool=pool, weight=3)])
    assert model.weight == 3
    assert getattr(model.pool, "_processes" if isinstance(pool, Pool) else "_max_workers") == 1
    assert not hasattr(model.pool, "shape")
    with pytest.raises(RuntimeError, match=ONLY_HERE):
        model.pool.map(abs, [1])


def test_each_method_of_a_sent_pool_raises(pool):
    calls = dict.fromkeys(("map", "imap", "imap_unordered", "starmap", "map_async", "apply"), (abs, [1]))
    calls |= dict.fromkeys(("close", "terminate", "join", "shutdown", "kill_workers"), ())
    calls["submit"] = abs, 1
    for name in filter(dir(pool).__contains__, calls):
        method, args = getattr(pool, name), calls[name]
        for use in lambda _: getattr(pool, name)(*args), lambda _: method(*args):  # noqa: B023
            with pytest.raises(RuntimeError, match=ONLY_HERE):
                list(pool.map(use, [0]))


def test_the_programs_own_pickles_refuse_a_pool_and_a_shallow_copy_works(pool):
    for duplicate in pickle.dumps, copy.deepcopy:
        with pytest.raises((TypeError, AttributeError, pickle.PicklingError)):
            duplicate(pool)
    assert vars(copy.copy(pool)) == vars(pool)


@pytest.mark.parametrize("base", [Pool, zmesh.Executor])
def test_a_subclass_keeps_its_own_pickling(base):
    class WithState(base):
        def __getstate__(self):
            return {"label": "state"}

    class Reduced(base):
        def __reduce__(self):
            return str, ("reduced",)

    with WithState(1) as first, Reduced(1) as second:
        assert zmesh.get(zmesh.put(first)).label == "state"
        assert zmesh.get(zmesh.put(second)) == "reduced"


def test_executor_has_the_private_attributes_of_its_base_class():
    """Libraries read them after an `isinstance` test, for example to kill or count the workers."""
    with ProcessPoolExecutor(1) as standard, zmesh.Executor(1) as executor:
        assert [name for name in vars(standard) if not hasattr(executor, name)] == []
        assert not any([executor._processes, executor._pending_work_items, executor._shutdown_thread])
    assert executor._shutdown_thread
