"""Any mapping counts as a dict, and the array of any library as NumPy's."""

from collections import ChainMap, UserDict, namedtuple
from types import MappingProxyType

import numpy as np
import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402

USES = {
    "map_batches": lambda make: data.range(1).map_batches(lambda _: make([[1, 2]], [3])),
    "map_groups": lambda make: data.range(1).groupby("id").map_groups(lambda _: make([[1, 2]], [3])),
    "map": lambda make: data.range(1).map(lambda _: make([1, 2], 3)),
    "flat_map": lambda make: data.range(1).flat_map(lambda _: [make([1, 2], 3)]),
    "from_items": lambda make: data.from_items([make([1, 2], 3)]),
}


@pytest.mark.parametrize(
    ("use", "mapping"), [(use, UserDict) for use in USES] + [(use, MappingProxyType) for use in USES if "map" in use]
)
def test_mappings_are_rows_and_batches(use, mapping):
    assert USES[use](lambda a, b: mapping({"a": a, "b": b})).take_all() == [{"a": [1, 2], "b": 3}]


@pytest.mark.parametrize("item", [ChainMap({"a": 1}), MappingProxyType({"a": 1}), UserDict({1: 2})])
def test_other_mappings_are_items(item):
    assert data.from_items([item]).take_all() == [{"item": item}]


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("library", ["torch", "jax.numpy"])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_arrays_become_numeric_columns(use, library, dtype):
    module = pytest.importorskip(library)

    def make(*values):
        return {
            name: module.asarray(value, dtype=getattr(module, dtype)) for name, value in zip("ab", values, strict=True)
        }

    batch = USES[use](make).take_batch()
    assert [(values.dtype, values.tolist()) for values in batch.values()] == [(np.float32, [[1, 2]]), (np.float32, [3])]


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_collated_batch_is_moved_and_keeps_its_classes(device):
    torch = pytest.importorskip("torch")
    Pair = namedtuple("Pair", "inputs label")
    batches = data.range(1).iter_torch_batches(device=device, collate_fn=lambda _: Pair(UserDict(x=torch.ones(1)), 1))
    assert [batch.inputs.data["x"].device.type for batch in batches] == [device]


class Wrapper:
    def __init__(self, values, **labels):
        vars(self).update(labels, values=values)

    def __array__(self, dtype=None, copy=None):
        return np.array(self.values, dtype)


class Quantity(Wrapper):
    units = "m"

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        return Quantity(self.values[index])


def test_a_column_becomes_an_array_but_the_object_in_a_row_is_kept():
    batch = {"column": Wrapper([[1, 2]]), "cell": [Wrapper([1])], "length": Quantity([[3]])}
    (row,) = data.range(1).map_batches(lambda _: batch).take_all()
    assert (row["column"].tolist(), row["cell"].values, row["length"].units) == ([1, 2], [1], "m")


@pytest.mark.parametrize("kind", ["parquet", "json"])
def test_nested_mappings_and_arrays_are_written_like_dicts_and_numpys(tmp_path, kind):
    def written(name, mapping, array):
        row = {"cell": array([1, 2]), "tokens": mapping(ids=[3]), "list": [array([4])], "meta": {"v": array([5])}}
        getattr(data.range(1).map(lambda _: row), f"write_{kind}")(tmp_path / name)
        return repr(getattr(data, f"read_{kind}")(tmp_path / name).take_all())

    assert written("foreign", UserDict, Wrapper) == written("plain", dict, np.array)


@pytest.mark.slow
def test_convertible_objects_become_tensors():
    pytest.importorskip("torch")
    assert [batch["x"].tolist() for batch in data.from_items([{"x": Wrapper([1])}]).iter_torch_batches()] == [[[1]]]


@pytest.mark.parametrize("other", [{"a": 2.5}, {"a": 2.5, "b": 1}])
def test_a_boolean_in_a_dict_does_not_become_a_float(other):
    for values in [{"a": True}, other], [other, {"a": True}]:
        rows = data.from_items([{"v": value} for value in values], override_num_blocks=1).take_all()
        assert [repr(row["v"]["a"]) for row in rows] == [repr(value["a"]) for value in values]
