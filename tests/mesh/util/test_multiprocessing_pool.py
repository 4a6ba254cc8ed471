"""`zmesh.util.multiprocessing.Pool` gives the same results as the standard library's Pool."""

import itertools
import multiprocessing
import os
import pathlib
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures.process import BrokenProcessPool
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh.util.multiprocessing import Pool


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with Pool(2) as pool:
        yield pool


def wait_for(path: pathlib.Path) -> None:
    until(path.exists)


def invert(value: int) -> float:
    return 1 / value


def begin(value: str) -> None:
    os.environ["BEGUN"] = value


CALLS: dict[str, Callable[[Any], Any]] = {
    "apply": lambda pool: pool.apply(int, ("11",), {"base": 2}),
    "map": lambda pool: pool.map(invert, range(1, 20)),
    "map of nothing": lambda pool: pool.map(invert, []),
    "map in chunks": lambda pool: pool.map(invert, iter(range(1, 20)), chunksize=3),
    "starmap": lambda pool: pool.starmap(pow, [(2, 3), (3, 2)]),
    "imap": lambda pool: list(pool.imap(invert, range(1, 20))),
    "imap in chunks": lambda pool: list(pool.imap(invert, range(1, 20), chunksize=3)),
    "imap_unordered": lambda pool: sorted(pool.imap_unordered(invert, range(1, 20))),
    "map_async": lambda pool: pool.map_async(invert, range(1, 20)).get(timeout=60),
    "starmap_async": lambda pool: pool.starmap_async(pow, [(2, 3)]).get(timeout=60),
}


@pytest.fixture(scope="module")
def answers() -> dict[str, Any]:
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return {name: call(pool) for name, call in CALLS.items()}


@pytest.mark.parametrize("name", CALLS)
def test_results_match_the_standard_library(pool: Pool, answers: dict[str, Any], name: str) -> None:
    assert CALLS[name](pool) == answers[name]


def test_errors_are_raised_in_result_order(pool: Pool) -> None:
    with pytest.raises(ZeroDivisionError):
        pool.map(invert, [1, 0, 2])
    results = pool.imap(invert, [1, 0, 2])
    assert next(results) == 1
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert list(results) == [0.5]


def test_callbacks_get_the_result_or_the_error_before_get_returns(pool: Pool) -> None:
    seen: list[Any] = []
    good = pool.apply_async(invert, (2,), callback=seen.append, error_callback=seen.append)
    assert good.get() == 0.5
    assert good.successful()
    assert seen == [0.5]
    bad = pool.map_async(invert, [1, 0], callback=seen.append, error_callback=seen.append)
    bad.wait()
    assert bad.ready()
    assert not bad.successful()
    assert isinstance(seen[1], ZeroDivisionError)


def test_a_result_stays_available_after_a_multiprocessing_timeout_error(pool: Pool, tmp_path: pathlib.Path) -> None:
    result, results = pool.apply_async(wait_for, (tmp_path / "go",)), pool.imap(wait_for, [tmp_path / "go"])
    for late in (result.get, results.next):  # type: ignore[attr-defined]
        with pytest.raises(multiprocessing.TimeoutError):
            late(timeout=0.01)
    with pytest.raises(ValueError, match="not ready"):
        result.successful()
    (tmp_path / "go").touch()
    assert result.get() is None
    assert list(results) == [None]


@pytest.mark.parametrize("method", ["imap", "imap_unordered"])
def test_the_timeout_error_of_a_signal_handler_passes_through_imap(pool, tmp_path, method):
    def expire(*_):
        raise TimeoutError("alarm")

    results = getattr(pool, method)(wait_for, [tmp_path / "go"])
    with pytest.raises(multiprocessing.TimeoutError):
        results.next(0.05)
    previous = signal.signal(signal.SIGUSR1, expire)
    timer = threading.Timer(0.2, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    try:
        with pytest.raises(TimeoutError, match="alarm"):  # noqa: PT012
            timer.start()
            next(results)
    finally:
        signal.signal(signal.SIGUSR1, previous)
        (tmp_path / "go").touch()
    assert list(results) == [None]


def test_imap_runs_before_its_results_are_read_and_accepts_an_infinite_input(tmp_path: pathlib.Path) -> None:
    with Pool(1) as pool:
        results = pool.imap(str, itertools.count())
        assert [next(results) for _ in range(3)] == ["0", "1", "2"]
    with Pool(1) as pool:
        results = pool.imap(pathlib.Path.touch, [tmp_path / "one", tmp_path / "two"])
        pool.close()
        pool.join()
        assert len(list(tmp_path.iterdir())) == 2
        assert list(results) == [None, None]


def test_a_closed_pool_rejects_new_calls() -> None:
    pool = Pool(1)
    with pytest.raises(ValueError, match="still running"):
        pool.join()
    pool.close()
    with pytest.raises(ValueError, match="Pool not running"):
        pool.apply(invert, (1,))
    pool.join()


def test_terminate_stops_running_calls(tmp_path: pathlib.Path) -> None:
    with Pool(1) as pool:
        result = pool.apply_async(wait_for, (tmp_path / "never",))
        until(lambda: pool._executor._engines.all[0].dispatcher.workers)
    with pytest.raises(BrokenProcessPool):
        result.get(timeout=60)


def test_initializer_and_maxtasksperchild_take_effect() -> None:
    with Pool(1, begin, ("yes",), maxtasksperchild=2) as pool:
        assert pool.apply(os.getenv, ("BEGUN",)) == "yes"
        assert len({pool.apply(os.getpid) for _ in range(3)}) == 2
