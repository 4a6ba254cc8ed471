"""The types and keys of the rows that user code receives, also where only some rows have a key."""

import contextlib
import copy
import functools
import json
import sqlite3

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pd = pytest.importorskip("pandas")

import numpy as np  # noqa: E402

import zmesh  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh.data.expressions import lit  # noqa: E402

# Integers


@pytest.mark.parametrize("kind", ["int8", "int16", "int32", "uint8", "uint16", "uint32"])
def test_arithmetic_after_a_row_function_does_not_overflow(kind):
    kind = pa.type_for_alias(kind)
    large = 2 ** min(30, kind.bit_width - 2)
    numbers = pa.array([large, 1], kind)
    table = pa.table(
        {
            "flat": numbers,
            "list": pa.array([[large], [1]], pa.list_(kind)),
            "fixed": pa.array([[large], [1]], pa.list_(kind, 1)),
            "category": numbers.dictionary_encode(),
        }
    )
    for rows in (data.from_arrow(table).map(dict), data.from_arrow(table).flat_map(lambda row: [row])):
        result = rows.map_batches(
            lambda batch: {name: [(1 - cell * cell).sum() for cell in batch[name]] for name in batch}
        )
        assert [{*row.values()} for row in result.take_all()] == [{1 - large * large}, {0}]


def test_a_row_function_keeps_the_other_types():
    columns = {
        "float": pa.array([0.1], pa.float32()),
        "hash": pa.array([2**63], pa.uint64()),
        "time": pa.array([1], pa.timestamp("s", "Asia/Tokyo")),
        "facts": pa.array([{"a": 1, "b": 0.5}], pa.struct({"a": pa.int8(), "b": pa.float32()})),
    }
    *types, facts = data.from_arrow(pa.table(columns)).map(dict).schema().types
    assert types == [column.type for column in columns.values()][:3]
    assert facts == pa.struct({"a": pa.int64(), "b": pa.float32()})


def test_a_row_function_keeps_uint64_whatever_the_values():
    rows = data.from_numpy(np.array([2**60 + 1], "uint64")).map(lambda row: row)
    assert rows.map_batches(lambda batch: {"h": batch["data"] + np.uint64(1)}).take_all() == [{"h": 2**60 + 2}]


@pytest.mark.parametrize("kind", ["timestamp[s]", "timestamp[ns]", "duration[s]", "uint64"])
def test_a_row_function_keeps_a_type_silently(kind, caplog):
    assert data.from_arrow(pa.table({"at": pa.array([1000], kind)})).map(dict).schema().types == [kind]
    assert not caplog.messages


# pandas indexes


def frame():
    return pd.DataFrame({"customer": [7, 8, 9], "shop": ["a", "a", "b"], "x": [1.0, 2.0, 3.0]})


def in_batches(function):
    return data.from_pandas([frame(), frame()]).map_batches(function, batch_format="pandas")


class Frames(data.Datasource):
    def get_read_tasks(self, parallelism):
        indexed = frame().set_index("customer")
        return [data.ReadTask(lambda: [indexed])] * 2


@pytest.mark.parametrize(
    "make",
    [
        lambda: data.from_pandas([frame().set_index("customer")] * 2),
        lambda: data.from_pandas_refs([zmesh.put(frame().set_index("customer"))] * 2),
        lambda: data.read_datasource(Frames()),
        lambda: in_batches(lambda part: part.set_index("customer")),
        lambda: in_batches(lambda part: part.set_index("customer").query("x > 1")),
    ],
)
def test_a_named_index_becomes_a_column(make):
    for _ in range(2):
        assert list(make().take_all()[0]) == ["shop", "x", "customer"]


# Unions


def union():
    return data.from_items([{"id": 1, "a": None}]).union(data.from_items([{"id": 2, "b": 5}]))


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows,
        lambda rows: rows.map(lambda row: {**row, "c": 1}),
        lambda rows: rows.map_batches(lambda batch: batch, batch_format="pandas"),
        lambda rows: rows.with_column("c", lit(1)).filter(expr="id > 0").drop_columns("c"),
        lambda rows: rows.add_column("c", len).limit(5).materialize(),
        lambda rows: rows.union(data.from_items([{"z": 1}])).limit(2),
    ],
)
def test_the_rows_and_batches_of_a_union_have_all_its_columns(step):
    rows = step(union())
    seen = rows.map(lambda row: {"seen": [type(row) is dict, "a" in row, row.get("b", 0) is None]})
    assert [row["seen"] for row in seen.take_all()] == [[True, True, True], [True, True, False]]
    assert [(type(row), row["a"], row["b"]) for row in rows.iter_rows()] == [(dict, None, None), (dict, None, 5)]
    batches = rows.map_batches(lambda batch: {"a": [type(batch) is dict and "a" in batch]})
    assert batches.take_all() == [{"a": True}] * 2


def test_other_consumers_accept_the_rows_of_a_union(tmp_path):
    def label(part):
        return {"x": ["id" in part.columns and len(part) in (1, 2)]}

    assert union().map_batches(label, batch_format="pandas").take_all() == [{"x": True}] * 2
    assert len(union().map(lambda row: {**row}).map_batches(lambda batch: batch).to_pandas()) == 2
    assert zmesh.get(zmesh.put(union().take_all())) == copy.deepcopy(union().take_all())
    connect = functools.partial(sqlite3.connect, tmp_path / "rows.db")
    with contextlib.closing(connect()) as database:
        database.execute("create table items(id, a, b)")
    union().write_sql("insert into items values(?, ?, ?)", connect)


# Dicts

FACTS = [{"page": "a", "items": [{"n": 1}]}, {"page": "b", "coupon": "X", "items": [{"n": 2, "gift": True}]}]


def events():
    return data.from_items(
        [{"id": number, "facts": facts} for number, facts in enumerate(FACTS)], override_num_blocks=2
    )


def test_a_dict_has_its_own_keys_wherever_it_reaches_user_code():
    def describe(facts):
        return repr([type(facts), type(facts["items"][0]), [*facts], [*facts["items"][0]]])

    def describe_batch(batch):
        return {"seen": [describe(cell) for cell in batch["facts"]]}

    expected = [describe(facts) for facts in FACTS]
    for rows in (events(), events().map(dict), events().repartition(1), events().sort("id")):
        assert [row["facts"] for row in rows.take_all()] == [row["facts"] for row in rows.iter_rows()] == FACTS
        for batch in (rows.take_batch(), rows.to_pandas()):
            assert describe_batch(batch)["seen"] == expected
        for mapped in (rows.map(lambda row: {"seen": describe(row["facts"])}), rows.map_batches(describe_batch)):
            assert [row["seen"] for row in mapped.take_all()] == expected
    with pytest.raises(KeyError, match="coupon"):
        events().repartition(1).filter(lambda row: row["facts"]["coupon"]).count()


def test_a_dict_that_occurs_twice_in_a_cell_becomes_two():
    rows = data.from_items([{"items": [{"n": 1}] * 2}, {"items": [{"gift": True}]}], override_num_blocks=1)
    first, second = rows.take(1)[0]["items"]
    assert first is not second


def test_the_size_of_a_dict_does_not_grow_with_the_keys_of_the_others():
    counts = data.from_items([{"words": {f"word {number}": 1}} for number in range(1000)])
    assert counts.map(lambda row: {"moved": row["words"]}).size_bytes() < 100 * 1000


def test_yaml_and_torch_accept_rows(tmp_path):
    yaml, torch = pytest.importorskip("yaml"), pytest.importorskip("torch")
    rows = events().take_all() + union().take_all()
    plain = json.loads(json.dumps(rows))
    assert yaml.safe_dump(rows) == yaml.dump(rows) == yaml.safe_dump(plain)
    torch.save(rows, tmp_path / "rows.pt")
    assert torch.load(tmp_path / "rows.pt", weights_only=True) == plain


def test_write_json_omits_optional_keys(tmp_path):
    events().write_json(tmp_path / "uneven")
    assert [json.loads(file.read_text())["facts"] for file in sorted(tmp_path.glob("uneven/*"))] == FACTS


# Paths


@pytest.mark.parametrize("kind", ["parquet", "csv", "json", "text", "binary_files"])
@pytest.mark.expects_warnings("data.broken_link")
def test_a_broken_link_without_an_extension_is_an_error(kind, tmp_path, caplog):
    getattr(data.range(1), f"write_{kind}" if kind in ("parquet", "csv") else "write_json")(tmp_path)
    (tmp_path / "latest").symlink_to("gone")
    with pytest.raises(FileNotFoundError, match="ignore_missing_paths=True"):
        getattr(data, f"read_{kind}")(tmp_path)
    assert getattr(data, f"read_{kind}")(tmp_path, on_error="skip").count() == 1
    assert "latest is a broken symbolic link" in caplog.text


@pytest.mark.parametrize("suffix", ["#2", "?"])
def test_a_url_is_not_cut_at_a_special_character(suffix, tmp_path):
    data.range(2).write_parquet(tmp_path / "run")
    with pytest.raises(FileNotFoundError):
        data.read_parquet(f"file://{tmp_path}/run{suffix}")
    data.range(1).write_parquet(f"file://{tmp_path}/run{suffix}")
    assert data.read_parquet(f"file://{tmp_path}/run{suffix}").count() == 1
