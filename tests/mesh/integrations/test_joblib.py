"""joblib and scikit-learn with the workers of the mesh: the same results as with loky, and aborts that stop work."""

import contextlib
import multiprocessing
import os
import pathlib
import time
import types
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.processes import gone
from tests.until import until

pytestmark = pytest.mark.slow  # joblib and scikit-learn are in the extra `libraries`
joblib = pytest.importorskip("joblib", reason="in the extra `libraries`")


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    from zmesh.util.joblib import register

    register()
    with zmesh.init("local", num_cpus=2), joblib.parallel_config(backend="zmesh", n_jobs=2):
        joblib.Parallel()(call(square, value) for value in range(3))
    with zmesh.init("local", num_cpus=2):  # workers of an earlier session are not used
        yield


@pytest.fixture
def here() -> Iterator[None]:
    with joblib.parallel_config(backend="zmesh", n_jobs=2):
        yield


def square(value: int) -> int:
    return value * value


def call(function: Callable[..., Any], *args: Any) -> Any:
    return joblib.delayed(function)(*args)


@pytest.mark.usefixtures("here")
def test_results_are_returned_as_a_list_or_a_generator() -> None:
    expected = [square(value) for value in range(500)]
    assert joblib.Parallel()(call(square, value) for value in range(500)) == expected
    assert list(joblib.Parallel(return_as="generator")(call(square, value) for value in range(500))) == expected
    unordered = joblib.Parallel(return_as="generator_unordered")(call(square, value) for value in range(500))
    assert sorted(unordered) == expected


@pytest.mark.usefixtures("here")
def test_a_short_call_returns_without_polling_and_fails_without_waiting(monkeypatch):
    monkeypatch.setattr("zmesh.util.joblib.SHORT_CALL_S", 3600)
    polls = []
    monkeypatch.setattr(joblib.parallel, "time", types.SimpleNamespace(time=time.time, sleep=polls.append))
    assert joblib.Parallel()(call(time.sleep, 0.3) for _ in range(6)) == [None] * 6
    assert not polls
    with pytest.raises(ValueError, match="non-negative"):
        joblib.Parallel()(call(time.sleep, seconds) for seconds in (3600, -1))


@pytest.mark.usefixtures("here")
def test_a_long_call_is_polled(monkeypatch):
    monkeypatch.setattr("zmesh.util.joblib.SHORT_CALL_S", 0.01)
    assert joblib.Parallel()(call(time.sleep, 0.3) for _ in range(3)) == [None] * 3


def test_joblib_backend_can_be_registered_under_the_name_ray() -> None:
    from zmesh.util.joblib import register_ray

    register_ray()
    with joblib.parallel_config(backend="ray", n_jobs=2):
        assert os.getpid() not in joblib.Parallel()(joblib.delayed(os.getpid)() for _ in range(4))


def test_joblib_uses_all_cluster_cpus_by_default() -> None:
    with joblib.parallel_config(backend="zmesh"):
        assert joblib.effective_n_jobs() == 2
        assert joblib.effective_n_jobs(-2) == 1


@pytest.mark.usefixtures("here")
def test_parallel_calls_can_be_nested() -> None:
    def total(count: int) -> int:
        return sum(joblib.Parallel(n_jobs=2)(call(square, value) for value in range(count)))

    assert joblib.Parallel()(call(total, count) for count in range(5)) == [0, 0, 1, 5, 14]


def stay(folder: pathlib.Path) -> None:
    (folder / str(os.getpid())).touch()
    time.sleep(600)


def fail(folder: pathlib.Path) -> None:
    until(lambda: list(folder.iterdir()))
    raise LookupError("of the call")


@pytest.mark.usefixtures("here")
@pytest.mark.parametrize("error", [LookupError, multiprocessing.TimeoutError])
def test_an_error_or_a_timeout_stops_running_calls(error: type[Exception], tmp_path: pathlib.Path) -> None:
    last = call(fail, tmp_path) if error is LookupError else call(stay, tmp_path)
    with pytest.raises(error):
        joblib.Parallel(timeout=None if error is LookupError else 1)([call(stay, tmp_path), last])
    until(lambda: all(gone(path.name) for path in tmp_path.iterdir()))
    assert joblib.Parallel()(call(square, value) for value in range(3)) == [0, 1, 4]


def copies(array: Any, _: int) -> tuple[float, int]:
    from zmesh.util.state import list_objects

    return float(array[0]), sum(0 <= row["size"] - array.nbytes < 100_000 for row in list_objects())


@pytest.mark.usefixtures("here")
def test_a_large_array_is_stored_once_for_all_calls_of_a_run() -> None:
    array = np.zeros(1_100_000)
    with joblib.Parallel() as parallel:
        assert set(parallel(call(copies, array, number) for number in range(20))) == {(0.0, 1)}
        array[0] = 5
        assert {value for value, _ in parallel(call(copies, array, number) for number in range(20))} == {5.0}


def scores() -> list[Any]:
    from sklearn.datasets import make_classification
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.linear_model import LogisticRegression
    from sklearn.model_selection import GridSearchCV, cross_val_score

    inputs, labels = make_classification(n_samples=2000, n_features=20, random_state=1)
    forest = RandomForestClassifier(n_estimators=20, random_state=1, n_jobs=2).fit(inputs, labels)
    search = GridSearchCV(LogisticRegression(), {"alpha": [100.0, 10.0, 1.0]}, n_jobs=2).fit(inputs, labels)
    crossed = cross_val_score(RandomForestClassifier(n_estimators=5, random_state=1), inputs, labels, n_jobs=2)
    return [
        forest.predict_proba(inputs).tolist(),
        search.best_params_,
        search.cv_results_["mean_test_score"].tolist(),
        crossed.tolist(),
    ]


def test_scikit_learn_results_match_loky() -> None:
    pytest.importorskip("sklearn", reason="in the extra `libraries`")
    with joblib.parallel_config(backend="loky"):
        expected = scores()
    with joblib.parallel_config(backend="zmesh"):
        assert scores() == expected


def assign(array, index, value):
    array[index] = value


VIEWS = {
    "whole": lambda array: array,
    "slice": lambda array: array[2:, 1:],
    "transposed": lambda array: array.T,
    "reversed": lambda array: array[::-2, ::-1],
    "plain array": lambda array: np.asarray(array)[1:],
    "other dtype": lambda array: array.view("u8"),
}


@pytest.mark.usefixtures("here")
@pytest.mark.parametrize("rows", [8, 20_000])
@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_writes_to_a_memmap_reach_its_file(tmp_path, rows, view):
    output = np.memmap(tmp_path / "output", "i8", "w+", offset=5000, shape=(rows, 4))
    expected = np.zeros((rows, 4), "i8")
    joblib.Parallel()(joblib.delayed(assign)(view(output), index, index + 1) for index in range(3))
    for index in range(3):
        assign(view(expected), index, index + 1)
    assert np.array_equal(np.fromfile(tmp_path / "output", "i8", offset=5000), expected.ravel())


@pytest.mark.usefixtures("here")
def test_writes_reach_a_memmap_inside_an_argument_or_a_closure(tmp_path):
    first, second = (np.lib.format.open_memmap(tmp_path / name, "w+", "i8", (3,)) for name in "ab")

    def fill(outputs, index):
        outputs["first"][index] = second[index] = index + 1
        second.flush()

    joblib.Parallel()(joblib.delayed(fill)({"first": first}, index) for index in range(3))
    assert first.tolist() == second.tolist() == [1, 2, 3]


@pytest.mark.usefixtures("here")
@pytest.mark.parametrize("place", ["one node", "shared", "other host", "deleted"])
@pytest.mark.parametrize("view", [np.asarray, lambda array: np.asarray(array)[::-1], lambda array: np.asarray(array).T])
def test_writes_through_a_nested_plain_view_of_a_memmap_reach_its_file_or_raise(
    tmp_path, place, view, monkeypatch, caplog
):
    output = np.memmap(tmp_path / "file", "i8", "w+", shape=(3, 2))
    output[:] = 1
    nested = {"view": view(output)}
    monkeypatch.setattr("zmesh._api.internal.node_cpus", lambda: dict.fromkeys("a" if place == "one node" else "ab", 1))
    if place == "other host":
        monkeypatch.setattr("zmesh._parallel.memmaps._boot_id", lambda: "another")
    if place == "deleted":
        (tmp_path / "file").unlink()

    def write(given):
        array = given.pop("view")
        array[0, 0] = 7
        return array[0, 0]

    assert joblib.Parallel()(call(lambda given: given["view"].sum(), nested) for _ in range(2)) == [6, 6]
    assert not caplog.text
    is_shared = place in ("one node", "shared")
    for _ in range(2):
        with (
            contextlib.nullcontext()
            if is_shared
            else pytest.raises(zmesh.exceptions.SerializationError, match="read-only copy")
        ):
            assert joblib.Parallel()([call(write, nested)]) == [7]
    assert nested["view"][0, 0] == (7 if is_shared else 1)


@pytest.mark.usefixtures("here")
def test_writes_do_not_reach_a_memmap_that_is_copy_on_write_or_sent_outside_joblib(tmp_path):
    shared = np.memmap(tmp_path / "file", "i8", "w+", shape=3)
    private = np.memmap(tmp_path / "file", "i8", "c")
    joblib.Parallel()(joblib.delayed(assign)(private, index, 1) for index in range(3))
    zmesh.get(zmesh.remote(assign).remote(shared, 0, 1))
    assert shared.tolist() == [0, 0, 0]


OUTPUTS = []


def keep_output(output):
    OUTPUTS.append(output)


def fill_kept_output(index):
    OUTPUTS[0][index] = index + 1


def test_writes_reach_a_memmap_given_to_the_initializer(tmp_path):
    output = np.memmap(tmp_path / "file", "i8", "w+", shape=3)
    parallel = joblib.Parallel(2, backend="zmesh", initializer=keep_output, initargs=(output,))
    parallel(joblib.delayed(fill_kept_output)(index) for index in range(3))
    assert output.tolist() == [1, 2, 3]


def test_each_parallel_call_runs_in_the_current_directory(tmp_path, monkeypatch):
    for name in "aba":
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name / "name.txt").write_text(name)
        monkeypatch.chdir(tmp_path / name)
        read = joblib.delayed(pathlib.Path("name.txt").read_text)
        assert joblib.Parallel(2, backend="zmesh")([read(), read()]) == [name, name]
