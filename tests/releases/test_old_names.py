"""Names that programs and pickles of earlier releases use, and that the records of the surface do not list."""

import importlib
import pickle

import msgpack
import pytest

import zmesh


@pytest.mark.parametrize("name", ["nodes", "status", "cluster_resources", "available_resources", "get_gpu_ids"])
def test_zmesh_api_has_the_functions_that_left_it(name):
    assert getattr(importlib.import_module("zmesh.api"), name) is getattr(zmesh, name)


def test_a_task_error_with_six_fields_loads():
    unpack = pickle.loads(b"czmesh.runtime.serialization\nunpack_error\n.")
    assert "no luck" in str(unpack(msgpack.packb(["ValueError", "no luck", "f", 1, "", b""])))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "other", "expected"), [("_floor_divide", 2, -4), ("_modulo", 2, 1), ("_is_in", (-7,), True)]
)
def test_the_functions_in_pickles_of_expressions_work(name, other, expected):
    pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
    from zmesh.data.expressions import Expr, col

    same, function = (pickle.loads(f"czmesh.data.expressions\n{one}\n.".encode()) for one in ("_same", name))
    expression = Expr(function, [col("a"), Expr(same, [other], "")], "")
    assert expression.compute(lambda _: pa.array([-7])).to_pylist() == [expected]
