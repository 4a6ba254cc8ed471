"""Which values are read without a copy, and that tensors behave as they do after torch's own pickle."""

import pickle

import numpy as np
import pytest

from zmesh import stored
from zmesh._runtime.values import serialization

torch = pytest.importorskip("torch")
SIZE = 70_000


def through_segment(value):
    packed = serialization.pack(value)
    memory = np.zeros(serialization.segment_bytes(packed), np.uint8)
    serialization.write_segment(packed, memory.data)
    return serialization.unpack_segment(memory.data), memory


@pytest.fixture(params=["0", "1"], ids=["copied", "shared"])
def is_shared(request, monkeypatch):
    monkeypatch.setenv("ZMESH_SHARE_TENSORS", request.param)
    return request.param == "1"


def facts(tensor):
    layout = (tensor.stride(), tensor.storage_offset()) if tensor.layout == torch.strided else None
    return type(tensor), tensor.dtype, tensor.requires_grad, tensor.is_leaf, layout, tensor.to_dense().tolist()


@pytest.mark.filterwarnings("ignore:Sparse invariant")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "complex64", "bool", "int64"])
def test_deserialized_tensors_equal_those_from_plain_pickle(is_shared, dtype):
    base = torch.arange(SIZE).reshape(100, -1).to(getattr(torch, dtype))
    tensors = [base, base.T, base[1:], base.conj(), base.expand(2, -1, -1), base.to_sparse()]
    tensors += [base[:0].clone(), base[0, 1].clone(), torch.nn.Parameter(base, base.is_floating_point())]
    for tensor in tensors:
        assert facts(through_segment(tensor)[0]) == facts(pickle.loads(pickle.dumps(tensor)))
    assert base.untyped_storage().resizable()


def test_model_with_tied_weights_trains_the_same_after_serialization(is_shared):
    model = torch.nn.Sequential(torch.nn.Linear(200, 200), torch.nn.Linear(200, 200))
    model[1].weight = model[0].weight
    copy, memory = through_segment(model)
    assert copy[0].weight is copy[1].weight
    assert np.shares_memory(copy[0].weight.detach().numpy(), memory) == is_shared
    for network in model, copy:
        network(torch.ones(200)).sum().backward()
        network[0].weight.data -= network[0].weight.grad
    torch.testing.assert_close(copy[1].weight, model[1].weight)


def test_tensor_is_resizable_unless_it_is_in_shared_memory(is_shared):
    assert through_segment(torch.ones(SIZE))[0].untyped_storage().resizable() != is_shared


def test_tensors_saved_to_files_use_the_torch_format(is_shared):
    assert b"_load_from_bytes" in stored.pack(torch.ones(SIZE), "value").data


@pytest.mark.parametrize(
    ("module", "wrap", "unwrap", "shares"),
    [
        ("pandas", lambda pd, array: pd.DataFrame({"x": array}), lambda frame: frame["x"].to_numpy(), True),
        ("pyarrow", lambda pa, array: pa.table({"x": array}), lambda table: table["x"].chunk(0).to_numpy(), True),
        ("scipy.sparse", lambda sparse, array: sparse.csr_array(array[None]), lambda matrix: matrix.data, True),
        ("polars", lambda pl, array: pl.DataFrame({"x": array}), lambda frame: frame["x"].to_numpy(), False),
    ],
)
def test_documented_types_are_read_from_shared_memory_without_copying(module, wrap, unwrap, shares):
    value, memory = through_segment(wrap(pytest.importorskip(module), np.ones(SIZE)))
    assert np.shares_memory(unwrap(value), memory) == shares
