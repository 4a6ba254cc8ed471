"""The cache keys of datasets: they never change, and different datasets have different ones."""

import inspect
import os
import pickle
import random
import sys
import threading

import pytest

pytestmark = pytest.mark.slow  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pytest.importorskip("joblib")

import cloudpickle  # noqa: E402
import numpy as np  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh._memo.digests import digest  # noqa: E402
from zmesh._memo.keys import split_digests  # noqa: E402
from zmesh.data._identity import descriptions, released_code  # noqa: E402
from zmesh.data.aggregate import Quantile  # noqa: E402
from zmesh.data.expressions import col, lit, when  # noqa: E402


def key(value):
    return split_digests(digest(value, repr))[0]


def rows():
    return data.from_items([{"id": 1, "name": "a", "tags": [1.5], "facts": {"x": True}}, dict.fromkeys(["id", "name"])])


# The functions are built-in, because bytecode differs between versions of Python.
PINNED = {
    "range": lambda: data.range(10, override_num_blocks=2),
    "items": rows,
    "dicts": lambda: data.from_items([{"facts": {"a": 1}}, {"facts": {"b": 2}}]),
    "arrays": lambda: data.from_numpy(np.arange(6).reshape(3, 2)),
    "sql": lambda: data.read_sql("select 1", dict, sql_params=[1]),
    "functions": lambda: rows().map(dict).filter(bool).flat_map(list, num_cpus=2).map_batches(dict, batch_size=2),
    "columns": lambda: rows().add_column("n", len, batch_format="numpy").drop_columns("n").select_columns(["id"]),
    "expressions": lambda: rows().filter(expr="id > 1").with_column("a", when(col("id") / 2 >= 1).then(col("id") * 2)),
    "namespaces": lambda: rows().with_columns({"a": col("name").str.strip(), "b": col("tags").list[0].abs()}),
    "order": lambda: rows().sort("id", True).limit(3).random_shuffle(seed=1).repartition(2).distinct(),
    "samples": lambda: rows().random_sample(0.5, seed=1).randomize_block_order(seed=2).rename_columns({"id": "key"}),
    "groups": lambda: rows().groupby("id").aggregate(Quantile("id", 0.1)).groupby("id").map_groups(dict),
    "several": lambda: rows().union(rows(), data.range(1)).zip(data.range(5)).join(rows(), "inner", on="id"),
}
KEYS = {
    "range": "58789ab10e817f7a1b961f13284aeedb",
    "items": "623931006fdb1a238893747aed326aeb",
    "dicts": "f04700739a5fcc96dba471fe48f66ea2",
    "arrays": "93088a019cc0413aab92b2d833c1f2b0",
    "sql": "4f5235d720e80bb0678f21c0b3acbde7",
    "functions": "94aa5a5b2bf9742fef2113ae74df5952",
    "columns": "35937c0f99470461dfda432c02cb2220",
    "expressions": "2b5181eba977f0cc8b1a856df0ab5bb8",
    "namespaces": "4130e42ba8ffd5107449fbba37815a5e",
    "order": "268856e154008220d5f278e31e08a7ae",
    "samples": "324160422f9341dabe655a5c7b24328f",
    "groups": "72bdbd9573c55dd5a3272d466e789855",
    "several": "a6d9ec505f899f29365fb4b58b0064ce",
}


@pytest.mark.parametrize("name", PINNED)
def test_a_key_never_changes(name):
    """Results are stored under these keys. If one differs, restore it: do not edit the table."""
    assert key(PINNED[name]()) == KEYS[name]


def test_the_key_of_files_never_changes(tmp_path, monkeypatch):
    (tmp_path / "year=1").mkdir()
    (tmp_path / "year=1/a.csv").write_text("id\n1\n")
    files, reader = descriptions.describe_recipe(data.read_csv(tmp_path, delimiter=",")._recipe)
    content = "7cde7fb64fd82bd152710cf238e017b9ab46c0592483edc067ba4f6c75fac108"
    assert files == ["files", 0, [[f"{tmp_path}/year=1/a.csv", 5, content, ["dict", [["year", "1"]]]]], []]
    assert reader == ["read_csv", 1, [], [["delimiter", ","]]]


def test_every_lazy_method_and_reader_is_recorded():
    def is_recorded(function):
        return function.__code__.co_filename.endswith("recipes.py") or (
            hasattr(function, "__wrapped__") and is_recorded(function.__wrapped__)
        )

    functions = {name: value for name, value in vars(data.Dataset).items() if inspect.isfunction(value)}
    functions |= {name: getattr(data, name) for name in data.__all__ if name.startswith(("read_", "range"))}
    lazy = [name for name, one in functions.items() if one.__annotations__.get("return") in ("Dataset", data.Dataset)]
    unrecorded = {name for name in lazy if name[0] != "_" and not is_recorded(functions[name])}
    assert unrecorded == {"with_column", "read_delta", "read_iceberg"}  # the first calls `with_columns`


def test_a_key_does_not_depend_on_what_the_dataset_has_done(tmp_path):
    (tmp_path / "a.csv").write_text("id\n1\n")
    files = data.read_csv(tmp_path)
    before = key(files)
    repr(files)
    assert key(files) == key(pickle.loads(cloudpickle.dumps(files))) == before


def test_the_keys_of_earlier_releases_do_not_need_the_modules_of_the_engine(monkeypatch):
    dataset = data.range(3).map(dict).sort("id").join(data.range(2), "inner")
    before = split_digests(digest(dataset, repr))
    assert len({*before}) == 3
    released_code.load.cache_clear()
    for name in [name for name in sys.modules if name.startswith("zmesh.data._engine")]:
        monkeypatch.setitem(sys.modules, name, None)
    assert split_digests(digest(dataset, repr)) == before


def test_different_datasets_have_different_keys():
    one, other, lock = data.range(1), data.range(2), threading.Lock()
    datasets = [
        *(make() for make in PINNED.values()),
        *(one.union(other), other.union(one), one.union(other).limit(1), one.union(other.limit(1))),
        *(one.with_columns({a: lit(1), b: lit(1)}) for a, b in ("ab", "ba")),
        *(one.with_column("a", lit(np.arange(2000) * (np.arange(2000) != at))) for at in (1000, 1001)),  # the same repr
        *(rows().filter(expr=col("name").str.contains("A", ignore_case=flag)) for flag in (False, True)),
        *(one.map(dict, fn_kwargs={"a": number}) for number in (1, 2)),
        *(data.from_arrow(pa.table({"a": pa.array([1], kind)})) for kind in ("int64", "uint64", "timestamp[s]")),
        *(data.from_items(items) for items in (["ab", "c"], ["a", "bc"], [None, 1], [1, None], [[1], []], [[], [1]])),
        *(data.from_numpy(np.zeros(shape)) for shape in ((1, 2, 3), (1, 3, 2))),
    ]
    captured = [data.range(count).map(dict, fn_args=[lock]) for count in (1, 2)]  # a lock cannot be hashed
    datasets += [eval("lambda: rows", {"__name__": "__main__", "rows": one}) for one in captured]
    keys = [one for value in datasets for one in {*split_digests(digest(value, repr))}]  # also of earlier releases
    assert len({*keys}) == len(keys)


def test_arguments_that_change_later_do_not_change_a_key():
    options = {}
    datasets = [data.range(1).map(dict, fn_kwargs=options.update(a=number) or options) for number in (1, 2)]
    keys = [key(data.range(1).map(dict, fn_kwargs={"a": number})) for number in (1, 2)]
    assert [*map(key, datasets)] == keys
    assert cloudpickle.dumps(data.range(1).select_columns(name for name in ["id"]))


@pytest.mark.parametrize("seed", range(20))
def test_tables_have_the_same_key_exactly_if_they_have_the_same_values(seed):
    rng = random.Random(seed)
    kind, choices = rng.choice(
        [
            (pa.int8(), [0, 1]),
            (pa.bool_(), [False, True]),
            (pa.string(), ["", "a", "aa"]),
            (pa.list_(pa.string()), [[], [None], ["a"], ["a", ""]]),
            (pa.struct({"a": pa.float32()}), [{"a": None}, {"a": 0.5}]),
            (pa.decimal128(3, 0), [0, 1]),
            (pa.map_(pa.string(), pa.int8()), [[], [("a", 1)]]),
        ]
    )
    pairs = set()
    for _ in range(25):
        values, cut = rng.choices([None, *choices], k=4), rng.randrange(5)
        column = pa.chunked_array([values[:cut], values[cut:]], kind).slice(rng.randrange(2), 2)
        pairs.add((repr(column.to_pylist()), key(data.from_arrow(pa.table({"a": column})))))
    assert len(pairs) == len(dict(pairs)) == len({one for _, one in pairs})


@pytest.mark.parametrize("is_large", [False, True])
def test_a_key_changes_with_a_local_file(tmp_path, monkeypatch, is_large):
    monkeypatch.setattr(descriptions, "CONTENT_BYTES_MAX", 3 if is_large else 4)

    def key_of(text, mtime):
        (tmp_path / "new").write_text(text)
        os.utime(tmp_path / "new", (mtime, mtime))
        (tmp_path / "new").rename(tmp_path / "a.txt")
        return key(data.read_text(tmp_path))

    first = key_of("abcd", 1)
    assert key_of("abce", 2) != first
    assert (key_of("abcd", 3) == first) != is_large
    assert key_of("abcd", 1) == first


def test_a_long_chain_of_unions_has_a_key_and_a_pickle():
    united = one = data.range(1)
    for number in range(600):
        united = united.union(one) if number % 2 else one.union(united)
    assert key(pickle.loads(cloudpickle.dumps(united))) == key(united)
