"""The cache keys of datasets: they never change, and different datasets have different ones."""

import collections
import inspect
import itertools
import os
import pickle
import random
import threading
import uuid

import pytest

pytestmark = pytest.mark.slow  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pytest.importorskip("joblib")

import cloudpickle  # noqa: E402
import numpy as np  # noqa: E402
from pyarrow import csv  # noqa: E402

import zmesh  # noqa: E402
from tests import s3  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh._memo.digests import digest  # noqa: E402
from zmesh.data._identity import descriptions  # noqa: E402
from zmesh.data.aggregate import Quantile  # noqa: E402
from zmesh.data.datasource import FileBasedDatasource  # noqa: E402
from zmesh.data.expressions import col, lit, when  # noqa: E402


@pytest.fixture
def two_cpus():
    with zmesh.testing.mesh(num_cpus=2):
        yield


def key(value):
    return digest(value, repr)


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
    assert unrecorded == {"with_column", "read_delta", "read_iceberg"}  # they record other calls


def test_a_key_does_not_depend_on_what_the_dataset_has_done(tmp_path):
    (tmp_path / "a.csv").write_text("id\n1\n")
    files = data.read_csv(tmp_path)
    before = key(files)
    repr(files)
    assert key(files) == key(pickle.loads(cloudpickle.dumps(files))) == before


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
    keys = [*map(key, datasets)]
    assert len({*keys}) == len(keys)


def test_arguments_that_change_later_do_not_change_a_key():
    options = {}
    datasets = [data.range(1).map(dict, fn_kwargs=options.update(a=number) or options) for number in (1, 2)]
    keys = [key(data.range(1).map(dict, fn_kwargs={"a": number})) for number in (1, 2)]
    assert [*map(key, datasets)] == keys
    assert cloudpickle.dumps(data.range(1).select_columns(name for name in ["id"]))


class Items:
    def __init__(self, values):
        self.values = values

    def __len__(self):
        return len(self.values)


def test_an_argument_counts_as_it_was_during_the_call(tmp_path):
    (tmp_path / "a.csv").write_text("a\nb\nc\n")
    options, types, names, boundaries = csv.ReadOptions(), {"column_types": {}}, collections.deque(), np.zeros(1)
    parameters, arguments, items = [[]], collections.deque(), Items([])
    makers = [
        lambda n: data.read_csv(tmp_path, read_options=setattr(options, "skip_rows", n) or options),
        lambda n: data.read_csv(tmp_path, **types["column_types"].update(a=[str, float][n]) or types),
        lambda n: rows().select_columns(itertools.compress(["id", "name"], [n, 1])),
        lambda n: rows().select_columns(names.append(["id", "name"][n]) or names),
        lambda n: rows().sort("id", boundaries=boundaries.fill(n) or boundaries),
        lambda n: rows().map(dict, fn_args=arguments.append(n) or arguments),
        lambda n: data.read_sql("select ?", dict, sql_params=parameters[0].append(n) or parameters),
        lambda n: data.from_torch(items.values.append(n) or items),
    ]
    for number, make in enumerate(makers):
        datasets = [make(0), make(1)]
        assert key(datasets[0]) != key(datasets[1]), number


def test_an_argument_that_cannot_be_copied_is_passed_on():
    with pytest.raises(TypeError, match="column names must be strings"):
        rows().select_columns(threading.Lock())
    with pytest.raises(TypeError, match=r"limit\(\) missing"):
        rows().limit()


@pytest.mark.usefixtures("two_cpus")
def test_what_a_function_is_given_stays_shared_with_the_program():
    table = {"x": 1}
    dataset = data.range(1).map(lambda row, table: table, fn_args=[table])
    before = key(dataset)
    table["x"] = 2
    assert dataset.take_all() == [{"x": 2}]
    assert key(dataset) != before


@pytest.mark.usefixtures("two_cpus")
def test_a_row_has_the_key_of_an_equal_dict():
    dicts = [{"a": 1, "b": None}, {"a": 1}, {"c": 1}]
    values = [row["f"] for row in data.from_items([{"f": value} for value in dicts]).take_all()]
    values += data.from_items([{"a": 2}]).union(data.from_items([{"b": 1}])).take(1)
    assert [*map(key, values)] == [*map(key, [*dicts, {"a": 2, "b": None}])]


def test_a_delta_table_is_identified_by_its_version(tmp_path):
    delta = pytest.importorskip("deltalake")
    for name in ("a", "b"):
        delta.write_deltalake(tmp_path / name, pa.table({"id": [1], "x": [name]}))
    first = data.read_delta(tmp_path / "a")
    delta.write_deltalake(tmp_path / "a", pa.table({"id": [2], "x": ["c"]}), mode="append")
    assert key(data.read_delta(tmp_path / "a", 0, storage_options={"timeout": "9s"})) == key(first)
    others = [data.read_delta(tmp_path / "a", 0, **one) for one in ({"columns": ["id"]}, {"override_num_blocks": 2})]
    assert len({*map(key, [first, data.read_delta(tmp_path / "a"), data.read_delta(tmp_path / "b"), *others])}) == 5
    identity = delta.DeltaTable(tmp_path / "a").metadata().id
    ((name, _, described, _),) = descriptions.describe_recipe(first._get_recipe())
    assert (name, described[:2]) == ("delta", [identity, 0])


def test_an_iceberg_table_is_identified_by_its_snapshot(tmp_path):
    def read(**scan):
        return data.read_iceberg(table_identifier="shop.sales", catalog_kwargs=options, **scan)

    options = {"name": "test", "type": "sql", "uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": tmp_path.as_uri()}
    added = pa.table({"id": [1], "x": [2]})
    with pytest.importorskip("pyiceberg.catalog").load_catalog(**options) as catalog:
        catalog.create_namespace("shop")
        table = catalog.create_table("shop.sales", added.schema)
        datasets = [read()]
        table.append(added)
        snapshot = table.current_snapshot()
        datasets += [read(), read(row_filter="id > 1"), read(row_filter="id > 2"), read(selected_fields=["x"])]
        table.append(added)
        datasets.append(read())
        table.update_schema().rename_column("x", "y").commit()
        datasets.append(read())
        assert len({*map(key, datasets)}) == len(datasets)
        assert key(read(snapshot_id=snapshot.snapshot_id)) == key(datasets[1])
    ((name, _, described, _),) = descriptions.describe_recipe(datasets[1]._get_recipe())
    assert (name, described[:2]) == ("iceberg", [str(table.metadata.table_uuid), snapshot.manifest_list])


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


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running:
        yield running


class Lines(FileBasedDatasource):
    pass


def client():
    return pytest.importorskip("s3fs").S3FileSystem()


@pytest.mark.parametrize("suffix", ["", "/a.txt"])
@pytest.mark.parametrize(
    "read",
    [
        lambda server, path: data.read_text(server.url(path)),
        lambda server, path: data.read_datasource(Lines(server.url(path))),
        lambda server, path: data.read_text(f"{s3.BUCKET}/{path}", filesystem=client()),
    ],
    ids=["arrow", "datasource", "fsspec"],
)
def test_a_key_changes_with_an_object_that_keeps_its_size(server, read, suffix):
    folder, keys = uuid.uuid4().hex, []
    for content in b"one", b"two":
        client().pipe_file(f"{s3.BUCKET}/{folder}/a.txt", content)
        keys += [key(read(server, folder + suffix)) for _ in range(2)]
    assert keys[0] == keys[1] != keys[2] == keys[3]
    rows = read(server, folder + suffix)
    client().pipe_file(f"{s3.BUCKET}/{folder}/a.txt", b"six")
    keys += [key(rows), key(rows)]
    client().rm_file(f"{s3.BUCKET}/{folder}/a.txt")
    assert keys[3] != keys[4] == keys[5] != key(rows)


def test_a_datasource_need_not_call_the_constructor_of_its_base():
    class Empty(FileBasedDatasource):
        def __init__(self):
            pass

    assert descriptions.local_paths((("read_datasource", 0, (), {"datasource": Empty()}),)) == set()


def test_a_key_changes_with_a_local_file_of_a_datasource(tmp_path):
    keys = []
    for content in "one", "two", "one":
        (tmp_path / "new").write_text(content)
        (tmp_path / "new").rename(tmp_path / "a.txt")
        keys.append(key(data.read_datasource(Lines(tmp_path))))
    assert keys[0] == keys[2] != keys[1]


def test_files_without_modification_times_are_identified_by_their_contents(tmp_path, monkeypatch):
    files = pytest.importorskip("fsspec").filesystem("dir", path=str(tmp_path), target_protocol="file")
    monkeypatch.setattr(type(files), "info", lambda self, path: {"type": "file", "size": 3})
    keys = []
    for content in "one", "two", "one":
        (tmp_path / "a.txt").write_text(content)
        keys.append(key(data.read_text("a.txt", filesystem=files)))
    assert keys[0] == keys[2] != keys[1]


GLOBAL_ROWS = None


def global_rows():
    return GLOBAL_ROWS


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("route", ["argument", "closure", "global", "ref", "ref in a closure"])
@pytest.mark.usefixtures("two_cpus")
def test_a_process_notices_that_a_file_has_changed_between_calls(tmp_path, monkeypatch, server, route, is_remote):
    name = f"{uuid.uuid4().hex}.txt"

    def write(text):
        if is_remote:
            client().pipe_file(f"{s3.BUCKET}/{name}", text.encode())
        else:
            (tmp_path / "new").write_text(text)
            (tmp_path / "new").rename(tmp_path / name)

    write("one")
    rows = data.read_text(server.url(name) if is_remote else tmp_path / name)
    monkeypatch.setitem(globals(), "GLOBAL_ROWS", rows)
    ref = zmesh.put(rows)
    function, *args = {
        "argument": [lambda rows: uuid.uuid4(), rows],
        "closure": [lambda: (rows, uuid.uuid4())[1]],
        "global": [lambda: (global_rows, uuid.uuid4())[1]],
        "ref": [lambda rows: uuid.uuid4(), ref],
        "ref in a closure": [lambda: (ref, uuid.uuid4())[1]],
    }[route]
    remote, results = zmesh.remote(memo=tmp_path / "memo")(function), []
    for text in "one", "two":
        write(text)
        results += [zmesh.get(remote.remote(*args)) for _ in range(2)]
    assert results[0] == results[1] != results[2] == results[3]


def test_a_long_chain_of_unions_has_a_key_and_a_pickle():
    united = one = data.range(1)
    for number in range(600):
        united = united.union(one) if number % 2 else one.union(united)
    assert key(pickle.loads(cloudpickle.dumps(united))) == key(united)
