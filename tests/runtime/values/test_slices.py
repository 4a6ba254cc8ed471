"""A slice of an Arrow array or a tensor is sent without the memory that it is a view of."""

import pickle

import pytest

from zmesh._runtime.values.serialization import dumps_function, pack, to_inline, unpack_inline

ROWS = 20_000


def small_copy(value):
    packed = pack(value)
    assert packed.nbytes < 3000
    return unpack_inline(to_inline(packed))


def arrow_table():
    pa = pytest.importorskip("pyarrow")
    numbers = [None if number % 7 == 0 else number for number in range(ROWS)]
    texts = [f"the text of row {number}" for number in numbers]
    return pa.table(
        {
            "number": numbers,
            "flag": [bool(number) for number in numbers],
            "text": texts,
            "view": pa.array(texts, pa.string_view()),
            "list": [[number, 1] for number in numbers],
            "struct": [{"inner": text} for text in texts],
            "category": pa.array(["a", "b"] * (ROWS // 2)).dictionary_encode(),
            "map": pa.array([[("key", number)] for number in numbers], pa.map_(pa.string(), pa.int64())),
        }
    )


def test_slices_of_arrow_containers_send_only_their_rows():
    table = arrow_table()
    parts = [table.slice(0, 3), table.slice(1001, 3), table.slice(5, 0), table.to_batches(3)[9]]
    parts += [column[11:14] for column in table.columns] + [column.chunk(0)[11:14] for column in table.columns]
    for part in parts:
        copy = small_copy({"part": part})["part"]
        assert type(copy) is type(part)
        assert copy.equals(part)


def test_a_slice_that_a_function_captures_is_compacted():
    part = arrow_table()["text"][:3]
    data, _ = dumps_function(lambda: part)
    assert len(data) < 3000
    assert pickle.loads(data)().equals(part)


def test_a_whole_arrow_array_is_not_copied():
    array = arrow_table()["number"].chunk(0)
    pa = pytest.importorskip("pyarrow")
    assert array.buffers()[1].address in [pa.py_buffer(view).address for view in pack(array).buffers]


def test_pickling_by_user_code_is_unaffected_by_slice_compaction():
    part = arrow_table()["number"][5:8]
    pack(part)
    assert pickle.loads(pickle.dumps(part)).chunk(0).offset == 5


@pytest.mark.slow
def test_views_of_tensors_send_only_their_elements():
    torch = pytest.importorskip("torch")
    whole = torch.arange(ROWS * 10.0).reshape(-1, 10)
    for view in (whole[7], whole[3:6, ::2].T, whole[2, 2], whole[:0], torch.nn.Parameter(whole[1])):
        view.note = "kept"
        copy = small_copy(view)
        assert torch.equal(copy, view)
        assert (type(copy), copy.requires_grad, copy.note) == (type(view), view.requires_grad, "kept")
    assert small_copy(torch.ones(1).expand(ROWS)).shape == (ROWS,)
    assert torch.equal(small_copy(torch.eye(3).to_sparse()).to_dense(), torch.eye(3))
