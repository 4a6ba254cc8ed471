"""The types and keys of the rows that user code receives, also where only some rows have a key."""

import contextlib
import copy
import csv
import functools
import io
import json
import pickle
import sqlite3
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pd = pytest.importorskip("pandas")

import numpy as np  # noqa: E402

import zmesh  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh._base.pickling import cloud_dumps  # noqa: E402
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
def test_the_in_operator_distinguishes_the_inputs_of_a_union(step):
    rows = step(union())
    seen = rows.map(lambda row: {"seen": ["a" in row, "b" in row, row.get("b", 0) == 0, row["b"] is None]})
    assert [row["seen"] for row in seen.take_all()] == [[True, False, True, True], [False, True, False, False]]
    assert ["a" in row for row in rows.iter_rows()] == [True, False]
    assert rows.map_batches(lambda batch: {"a": ["a" in batch]}).take_all() == [{"a": True}, {"a": False}]


@pytest.mark.parametrize("reader", ["program", "map"])
@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda row: "b" in row, False),
        (lambda row: row.get("b", 7), 7),
        (lambda row: row.pop("b", 7), 7),
        (lambda row: row.setdefault("b", 7), 7),
        (lambda row: len(row.keys()), 3),
        (lambda row: ["a" in row, "c" in row, row.get("a", 7), row.get("b"), row["b"]].count(None), 3),
        (lambda row: [row.get("b", None), row.pop("b", None), len(row.keys())].count(None), 2),
        (lambda row: (row.setdefault("b"), "b" in row, len(row.items()))[1], True),
        (lambda row: (row.__setitem__("b", None), "b" in row)[1], True),
        (lambda row: (row.update(b=None), "b" in row)[1], True),
        (lambda row: "b" in row | {"b": None}, True),
        (lambda row: "b" in row.__ior__({"b": None}), True),
    ],
)
def test_a_padded_union_column_is_hidden_until_it_is_assigned(reader, read, expected):
    rows = union().limit(1)
    for _ in range(2):
        row = rows.map(lambda row: {"x": read(row)}).take(1)[0] if reader == "map" else {"x": read(rows.take(1)[0])}
        assert row == {"x": expected}


@pytest.mark.parametrize("value", [5, "text"])
def test_a_padded_column_that_is_filled_in_place_is_present(value):
    def fill(batch):
        batch["b"][:] = value
        return {"b": batch.get("b", [None])}

    rows = data.range(1).union(data.from_items([{"id": 1, "b": value}])).map_batches(fill, zero_copy_batch=False)
    assert rows.take_all() == [{"b": value}] * 2


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.repartition(1),
        lambda rows: rows.sort("id").repartition(1),
        lambda rows: rows.map_batches(lambda batch: batch, batch_size=2),
        lambda rows: rows.map(lambda row: row.update(b=None) or row),
        lambda rows: rows.map_batches(lambda batch: batch.update(b=[None]) or batch),
    ],
)
def test_an_explicit_null_is_not_treated_as_union_padding(step):
    rows = data.range(1).union(data.from_arrow(pa.table({"id": [1], "b": pa.array([None], "int64")})))
    assert "b" in step(rows).take_all()[1]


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


def test_the_rows_of_a_union_equal_dicts_with_and_without_the_other_columns(tmp_path):
    rows, padded = union().take_all(), [{"id": 1, "a": None, "b": None}, {"id": 2, "a": None, "b": 5}]
    assert rows == [{"id": 1, "a": None}, {"id": 2, "b": 5}]
    assert rows == json.loads(json.dumps(rows)) == padded
    assert rows[0] != {"id": 1}
    csv.DictWriter(io.StringIO(), rows[0].keys()).writerows(rows)
    assert zmesh.get(zmesh.remote(lambda row: ("b" in row, row["b"])).remote(rows[0])) == (False, None)
    assert (rows[0].copy().pop("b", 3), rows[0].setdefault("b", 4), "b" in rows[0]) == (3, 4, True)
    union().write_parquet(tmp_path)
    assert ["b" in row for row in data.read_parquet(tmp_path).take_all()] == [True, True]


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.map(lambda row: {"a": "a" in row.keys()}),  # noqa: SIM118
        lambda rows: rows.map_batches(lambda part: {"a": ["a" in part.columns]}, batch_format="pandas"),
    ],
)
def test_a_function_that_lists_the_columns_of_a_union_sees_all_of_them(step):
    assert step(union()).take_all() == [{"a": True}] * 2


# Dicts

FACTS = [{"page": "a", "items": [{"n": 1}]}, {"page": "b", "coupon": "X", "items": [{"n": 2, "gift": True}]}]


def events():
    return data.from_items([{"facts": facts} for facts in FACTS], override_num_blocks=2)


def test_an_optional_key_is_none_wherever_a_dict_reaches_user_code():
    def read(facts):
        return [facts["coupon"] is None, facts["items"][0]["gift"] is None, "coupon" not in facts]

    def edit(row):
        row["facts"]["seen"] = True
        return {"facts": row["facts"]}

    def read_batch(batch):
        return {"read": [read(cell) for cell in batch["facts"]]}

    expected = [[True] * 3, [False] * 3]
    for rows in (events(), events().map(dict), events().map(edit), events().repartition(1)):
        copies = copy.deepcopy(rows.take_all()), zmesh.get(zmesh.put(rows.take()))
        for received in (rows.take_all(), *copies):
            assert [read(row["facts"].copy()) for row in received] == expected
        assert [row["facts"]["coupon"] for row in rows.iter_rows()] == [None, "X"]
        for batch in (rows.take_batch(), rows.to_pandas()):
            assert read_batch(batch)["read"] == expected
        for mapped in (rows.map(lambda row: {"read": read(row["facts"])}), rows.map_batches(read_batch)):
            assert [row["read"] for row in mapped.take_all()] == expected
    assert events().filter(lambda row: row["facts"]["coupon"]).count() == 1
    assert zmesh.get(zmesh.remote(read).remote(events().take(1)[0]["facts"])) == expected[0]


def test_a_dict_keeps_its_own_keys():
    facts = events().take(1)[0]["facts"]
    assert facts["coupon"] is None
    assert (repr(facts), json.dumps(facts), facts.get("coupon", 0)) == (repr(FACTS[0]), json.dumps(FACTS[0]), 0)
    assert facts == FACTS[0]
    assert facts == {"page": "a", "coupon": None, "items": [{"n": 1, "gift": None}]}
    assert facts != FACTS[0] | {"coupon": "X"}
    assert facts != FACTS[0] | {"other": None}
    assert facts.pop("coupon") is None
    for key in ("coupon", "misspelled"):
        with pytest.raises(KeyError):
            facts[key]


def test_the_size_of_a_dict_does_not_grow_with_the_keys_of_the_others():
    counts = data.from_items([{"words": {f"word {number}": 1}} for number in range(1000)])
    assert counts.map(lambda row: {"moved": row["words"]}).size_bytes() < 100 * 1000


def test_rows_unpickle_as_plain_dicts_without_zmesh(tmp_path):
    rows = events().take_all() + union().take_all()
    program = "import pickle, sys; rows = pickle.load(sys.stdin.buffer); print(rows, type(rows[-1]))"
    output = subprocess.check_output([sys.executable, "-c", program], input=cloud_dumps(rows), cwd=tmp_path)
    assert output.decode() == f"{rows} {dict}\n"


def test_the_pickles_of_a_program_hold_plain_dicts():
    rows = events().take_all() + union().take_all()
    loaded = pickle.loads(pickle.dumps(rows))
    assert repr(loaded) == repr(rows)
    assert {type(loaded[0]["facts"]), type(loaded[0]["facts"]["items"][0]), type(loaded[-1])} == {dict}
    assert ["b" in row for row in copy.deepcopy(rows[-2:])] == [False, True]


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
