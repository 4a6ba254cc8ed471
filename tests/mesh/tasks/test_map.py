"""`zmesh.map` and `map_unordered`: partial results when an item or the input iterator fails, and progress bars."""

import itertools
import os
import pathlib
import random
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zmesh
from zmesh._parallel import parallel_map
from zmesh.exceptions import SerializationError, TaskError, WorkerDiedError

BAD = 700
MAPS = [zmesh.map, zmesh.map_unordered]


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


def invert(value: int) -> float:
    return 1 / (value - BAD)


def taken(results: Iterator[Any], error: type[BaseException]) -> tuple[list[Any], BaseException]:
    """Return the results yielded before an error, and the error."""
    values: list[Any] = []
    with pytest.raises(error) as caught:
        values.extend(results)
    return values, caught.value


@pytest.mark.parametrize("function", [invert, zmesh.remote(invert)])
@pytest.mark.parametrize("many", MAPS)
def test_earlier_results_are_yielded_and_the_error_names_the_failed_item(many: Any, function: Any) -> None:
    values, error = taken(many(function, range(2 * BAD)), ZeroDivisionError)
    assert {1 / (value - BAD) for value in range(BAD)} <= set(values)
    if many is zmesh.map:
        assert values == [1 / (value - BAD) for value in range(BAD)]
    assert error.__notes__ == ["zmesh.map: raised for item 700 of the input: 700 (counted from 0)"]
    assert isinstance(error, TaskError)
    assert (error.function, "return 1 / (value - BAD)" in error.traceback_text) == ("invert", True)


def test_results_before_a_failed_item_are_yielded_regardless_of_chunk_completion_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ends = iter([2, 0, 0])  # the last of three chunks, which fails, then the first, then the second

    def wait(refs: list[Any]) -> tuple[list[Any], list[Any]]:
        return [refs.pop(next(ends))], refs

    monkeypatch.setattr("zmesh._parallel.parallel_map.api.wait", wait)
    values, _ = taken(
        zmesh.map_unordered(invert, [BAD - 1, BAD - 2, BAD], chunksize=1, buffersize=3), ZeroDivisionError
    )
    assert values == [-1.0, -0.5]


@pytest.mark.parametrize("many", MAPS)
def test_all_results_are_yielded_before_an_error_of_the_input_iterator(many: Any) -> None:
    def numbers() -> Iterator[int]:
        yield from range(BAD)
        raise OSError("the disk is gone")

    values, error = taken(many(abs, numbers()), OSError)
    assert sorted(values) == list(range(BAD))
    names = [frame.name for frame in traceback.extract_tb(error.__traceback__)]
    assert names == ["taken", "numbers"], "the frames of the caller and of the input"


def test_earlier_results_are_yielded_before_the_error_for_an_unpicklable_item() -> None:
    values, error = taken(zmesh.map(bool, [0, 1, 0, (item for item in ()), 1], chunksize=5), SerializationError)
    assert values == [False, True, False]
    assert error.__notes__ == ["zmesh.map: raised for item 3 of the input (counted from 0)"]


def test_a_worker_crash_names_the_items_in_progress() -> None:
    def die(value: int) -> int:
        if value == 25:
            os.kill(os.getpid(), signal.SIGKILL)
        return value

    fragile = zmesh.remote(max_retries=0)(die)
    values, error = taken(zmesh.map(fragile, range(100), chunksize=10), WorkerDiedError)
    assert values == list(range(20))
    assert "one of items 20 to 29 of the input" in error.__notes__[0]
    values, error = taken(zmesh.map(fragile.options(max_retries=1), range(100), chunksize=10), WorkerDiedError)
    assert values == list(range(25))
    assert "item 25 of the input: 25" in error.__notes__[0]


def test_only_the_failed_item_of_a_chunk_is_retried(tmp_path: pathlib.Path) -> None:
    def shaky(value: int) -> int:
        mark = tmp_path / f"{value}"
        tries = int(mark.read_text()) if mark.exists() else 0
        mark.write_text(str(tries + 1))
        if value == 5 and tries < 2:
            raise OSError
        return value

    again: Callable[..., Any] = zmesh.remote(retry_exceptions=[OSError], max_retries=2)(shaky)
    assert list(zmesh.map(again, range(10), chunksize=10)) == list(range(10))
    assert {path.read_text() for path in tmp_path.iterdir()} == {"1", "3"}
    (tmp_path / "5").write_text("-1")
    assert taken(zmesh.map(again, itertools.count(), chunksize=10), OSError)[0] == list(range(5))


@pytest.mark.parametrize("many", MAPS)
def test_map_yields_multiple_return_values_as_one_tuple(many: Any) -> None:
    both = zmesh.remote(num_returns=2)(lambda value: (value, -value))
    assert list(many(both, [1])) == [(1, -1)]


@pytest.mark.parametrize("many", MAPS)
def test_the_progress_bar_counts_the_results(many: Any, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("tqdm")
    results = many(abs, range(20), progress=True)
    assert not capsys.readouterr().err, "it appears with the first `next`"
    assert sorted(results) == list(range(20))
    bar = capsys.readouterr().err
    assert "abs" in bar
    assert "20/20" in bar
    assert sorted(many(abs, (item for item in [1]), progress=True)) == [1]  # the number of items is unknown
    assert "1it" in capsys.readouterr().err


def test_the_progress_function_shows_a_bar_until_all_refs_are_ready(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("tqdm")
    refs = [zmesh.remote(invert).remote(value) for value in (BAD + 1, BAD, BAD + 2)]
    assert zmesh.progress(iter(refs), desc="inverses") == refs
    assert "inverses: 100%" in capsys.readouterr().err
    assert zmesh.get(refs[2]) == 0.5
    with pytest.raises(ZeroDivisionError):
        zmesh.get(refs[1])


def test_a_progress_bar_without_tqdm_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tqdm.auto", None)
    with pytest.raises(zmesh.exceptions.ConfigError, match="pip install tqdm"):
        zmesh.progress([])


@pytest.mark.parametrize("many", MAPS)
def test_slow_items_after_many_instant_ones_run_concurrently(many, tmp_path):
    def work(item):
        if item == 5000:
            time.sleep(parallel_map.OVERRUN_S)
        elif item > 5000:  # the last two wait for each other
            (tmp_path / str(item)).touch()
            deadline = time.monotonic() + 30
            while len(os.listdir(tmp_path)) < 2:
                assert time.monotonic() < deadline
                time.sleep(0.01)
        return item

    assert sorted(many(work, range(5003))) == list(range(5003))


@pytest.mark.parametrize("seed", range(24))
def test_chunks_that_stop_early_change_neither_results_nor_errors(seed, monkeypatch):
    rng = random.Random(seed)
    many, count, bad = MAPS[seed % 2], rng.randrange(1500), rng.randrange(2000)

    def stop_early(function, may_end_early, items):
        done = random.Random(seed + items[0]).randint(1, 2 * len(items))
        seconds, results, failed = parallel_map._run_chunk(function, may_end_early, items[:done])
        return seconds + (done < len(items) and seed % 3), results, failed

    monkeypatch.setattr(parallel_map, "_run_chunk", stop_early)
    results = many(lambda item: item + 0 // (item - bad), range(count), buffersize=rng.choice([1, 2, 3, None]))
    values = list(results) if bad >= count else taken(results, ZeroDivisionError)[0]
    expected = list(range(min(count, bad)))
    assert (values if many is zmesh.map else sorted(value for value in values if value < bad)) == expected
