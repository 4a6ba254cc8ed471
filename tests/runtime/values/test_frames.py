"""A value that needs special handling gets it wherever the frames of its pickle end."""

import pickle
import random
import sys

import pytest

from zmesh._runtime.values import serialization

SIZES = [*range(65_420, 65_550), 200_000]


class CodeError(Exception):
    def __init__(self, code):
        super().__init__(f"code {code}")


def pickles(value):
    for size in SIZES:
        for padding in bytes(size), "x" * size, bytearray(size), pickle.FRAME * size:
            yield serialization.pack([padding, value]).data


@pytest.mark.parametrize("singleton", [object(), random._inst], ids=["sentinel", "generator"])
def test_a_singleton_keeps_its_identity(singleton):
    assert all(pickle.loads(data)[1] is singleton for data in pickles(singleton))


def test_an_exception_is_not_constructed_again():
    assert {str(pickle.loads(data)[1]) for data in pickles(CodeError(3))} == {"code 3"}


def test_a_function_of_the_script_is_pickled_by_value(monkeypatch):
    namespace = {"__name__": "__main__"}
    exec("def answer(): return 42", namespace)
    with monkeypatch.context() as patch:
        patch.setattr(sys.modules["__main__"], "answer", namespace["answer"], raising=False)
        pickled = list(pickles(namespace["answer"]))
    assert {pickle.loads(data)[1]() for data in pickled} == {42}


def test_large_bytes_are_copied_only_into_the_segment():
    value = {"blob": b"x" * 500_000, "mutable": bytearray(100_000), "items": list(range(50_000))}
    value["many"] = [str(number) * 300_000 for number in range(20)]
    packed = serialization.pack(value)
    assert any(chunk is value["blob"] for chunk in packed.chunks)
    assert len(packed.chunks) < 20
    segment = memoryview(bytearray(serialization.segment_bytes(packed)))
    serialization.write_segment(packed, segment)
    assert (
        serialization.unpack_segment(segment) == serialization.unpack_inline(serialization.to_inline(packed)) == value
    )
