"""Tensors in stored values that also need stable names."""

import pytest

from zmesh import stored


def test_a_slice_next_to_a_function_is_stored_without_its_base_in_the_format_of_torch():
    torch = pytest.importorskip("torch")
    base = torch.arange(1_000_000)
    packed = stored.pack((base[:3], lambda: 1), "value")
    assert packed.nbytes < 100_000
    assert b"_load_from_bytes" in packed.data
    tensor, function = stored.loads(packed.data, packed.buffers)
    assert (tensor.tolist(), function()) == ([0, 1, 2], 1)
