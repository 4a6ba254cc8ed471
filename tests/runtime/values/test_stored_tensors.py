"""Tensors in stored values that also need stable names."""

import pytest

from zmesh import stored


def test_tensor_slice_stored_with_a_function_uses_the_torch_format_and_omits_its_base_tensor():
    torch = pytest.importorskip("torch")
    base = torch.arange(1_000_000)
    packed = stored.pack((base[:3], lambda: 1), "value")
    assert packed.nbytes < 100_000
    assert b"_load_from_bytes" in packed.data
    tensor, function = stored.loads(packed.data, packed.buffers)
    assert (tensor.tolist(), function()) == ([0, 1, 2], 1)
