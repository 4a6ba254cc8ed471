"""Fetched values are writable, and changes are private to the reader."""

import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh

SMALL, LARGE = 10, 200_000  # in a message, in shared memory


@pytest.fixture(scope="module", params=["processes", "local"])
def mesh(request: Any) -> Iterator[Any]:
    options: Any = {"local": True} if request.param == "local" else {"address": "local", "num_cpus": 2}
    yield zmesh.init(**options)
    zmesh.shutdown()


@zmesh.remote
def add(value: Any) -> Any:
    value += 1
    return value


@zmesh.remote
def make(size: int, frozen: bool = False) -> Any:
    array = np.zeros(size)
    array.flags.writeable = not frozen
    return array


@zmesh.remote
def make_many(size: int) -> Any:
    for _ in range(3):
        yield np.zeros(size)


@zmesh.remote
class Counter:
    def __init__(self, state: Any) -> None:
        self.state = state

    def add(self, value: Any) -> Any:
        self.state += value
        value += 5
        return self.state


def changed(array: Any) -> bool:
    array += 1
    array[-1] = 7
    return bool(array[0] == 1)


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_every_fetched_array_is_writable(mesh: Any, size: int) -> None:
    put = zmesh.put({"deep": [np.zeros(size)]})
    assert changed(zmesh.get(put)["deep"][0])
    assert changed(zmesh.get(make.remote(size)))
    assert changed(zmesh.get(make.remote(size, frozen=True)))
    assert all(changed(array) for array in zmesh.get([make.remote(size)] * 3))
    assert all(changed(zmesh.get(ref)) for ref in make_many.options(num_returns="streaming").remote(size))
    assert all(changed(array) for array in zmesh.map(np.zeros, [size] * 5))
    assert changed(make.remote(size).future().result())
    for value in (np.zeros(size), zmesh.put(np.zeros(size)), make.remote(size)):
        assert zmesh.get(add.remote(value)).sum() == size
        assert zmesh.get(add.remote(value=value)).sum() == size


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_changes_to_a_fetched_value_are_invisible_to_other_readers(mesh: Any, size: int) -> None:
    ref = zmesh.put(np.zeros(size))
    mine, other = zmesh.get([ref, ref])
    third = zmesh.get(ref)
    mine += 1
    other[0] = 5
    again = zmesh.put(mine)
    assert zmesh.get([add.remote(ref) for _ in range(4)])[3].sum() == size
    assert (mine.sum(), other.sum(), third.sum(), zmesh.get(ref).sum()) == (size, 5, 0, 0)
    mine += 1
    assert zmesh.get(again).sum() == size
    del mine, other
    assert zmesh.get(ref).sum() == 0


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_an_actor_may_mutate_its_arguments(mesh: Any, size: int) -> None:
    state, step = zmesh.put(np.zeros(size)), zmesh.put(np.ones(size))
    for original in (state, np.zeros(size)):
        counter = Counter.remote(original)
        assert [zmesh.get(counter.add.remote(step))[-1] for _ in range(3)] == [1, 2, 3]
    assert (zmesh.get(state).sum(), zmesh.get(step).sum()) == (0, size)


def test_a_forked_child_reads_arrays_that_its_parent_has_released(mesh: Any) -> None:
    """multiprocessing workers, such as those of a DataLoader, rely on this."""
    arrays = [zmesh.get(make.remote(LARGE)), zmesh.get(zmesh.put(np.zeros(LARGE)))]
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.read(reader, 1)
        os._exit(int(any(array.any() for array in arrays)))
    del arrays
    for _ in range(5):
        assert zmesh.get(add.remote(make.remote(LARGE))).all()
        assert zmesh.get(zmesh.put(np.ones(LARGE))).all()
    os.write(writer, b"x")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    os.close(reader)
    os.close(writer)


# Libraries that mutate their values in place. CI installs them (`.[libraries]`), except torch, which is large.


@zmesh.remote
def call(function: Any, *args: Any) -> Any:
    return function(*args)


@pytest.mark.slow
@pytest.mark.parametrize("rows", [SMALL, LARGE])
def test_pandas_frames_are_writable(mesh: Any, rows: int) -> None:
    pandas = pytest.importorskip("pandas")
    original = pandas.DataFrame({"a": np.arange(rows), "b": np.ones(rows), "c": ["x"] * rows})
    frame = zmesh.get(call.remote(pandas.DataFrame.copy, zmesh.put(original)))
    frame.loc[0, "a"] = 5
    frame["b"] *= 2
    frame.iloc[0, 2] = "y"
    assert (frame["b"].sum(), frame["a"].iloc[0], frame["c"].iloc[0]) == (2 * rows, 5, "y")
    column = zmesh.get(call.remote(pandas.Series.to_numpy, original["a"]))
    column += 1
    assert column.sum() == original["a"].sum() + rows


@pytest.mark.slow
@pytest.mark.parametrize("side", [SMALL, 1000])
def test_scipy_sparse_matrices_are_writable(mesh: Any, side: int) -> None:
    sparse = pytest.importorskip("scipy.sparse")
    matrix = zmesh.get(call.remote(sparse.random, side, side, 0.1, "csr"))
    count = matrix.nnz
    matrix.data[:] = 2
    matrix.sort_indices()
    matrix.setdiag(0)
    matrix.eliminate_zeros()
    assert matrix.sum() == 2 * matrix.nnz <= 2 * count


@pytest.mark.slow
def test_matplotlib_figures_can_be_saved(mesh: Any, tmp_path: Any) -> None:
    figures = pytest.importorskip("matplotlib.figure")

    def draw(size: int) -> Any:
        figure = figures.Figure()
        figure.subplots().plot(np.arange(size), np.arange(size))
        return figure

    for size in (SMALL, LARGE):
        zmesh.get(call.remote(draw, size)).savefig(tmp_path / f"{size}.png")


@pytest.mark.slow
@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_torch_tensors_are_writable(mesh: Any, size: int) -> None:
    torch = pytest.importorskip("torch")
    tensor = torch.from_numpy(zmesh.get(make.remote(size, frozen=True)))  # it warns of read-only arrays
    tensor += 1
    assert zmesh.get(call.remote(torch.Tensor.add_, tensor, 1)).sum() == 2 * size


@pytest.mark.parametrize("size", [3, 100_000])  # in a message, and in shared memory
def test_the_writable_option_of_get_controls_whether_arrays_are_read_only(size):
    @zmesh.remote
    def flags(refs):
        return [zmesh.get(refs, writable=writable)[0]["a"].flags.writeable for writable in (False, True)]

    array = np.zeros(size)
    array.flags.writeable = False
    ref = zmesh.put({"a": array})
    assert not zmesh.get(ref, writable=False)["a"].flags.writeable
    assert zmesh.get(flags.remote([ref])) == [False, True]
    zmesh.get(ref, writable=True)["a"][0] = zmesh.get(ref)["a"][1] = 1
    assert not zmesh.get(ref)["a"].any()
