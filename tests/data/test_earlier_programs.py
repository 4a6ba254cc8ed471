"""Programs that were right on release 0.2.0 or on 0.3.0, where the two differ."""

import copy
import csv
import io
import json
import pickle
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pd = pytest.importorskip("pandas")

import zmesh  # noqa: E402
from tests.releases.history import extract_release  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh.data._engine import release_changes  # noqa: E402
from zmesh.data.expressions import lit  # noqa: E402


@pytest.fixture
def warnings(caplog, monkeypatch):
    monkeypatch.setattr(release_changes, "_logged", set())
    return lambda: [record.getMessage() for record in caplog.records if "0.2.0" in record.getMessage()]


# Integers


@pytest.mark.parametrize("kind", ["int8", "int16", "int32", "uint8", "uint16", "uint32", "uint64"])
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
    ).select(["flat"] if kind == pa.uint64() else range(4))
    for rows in (data.from_arrow(table).map(dict), data.from_arrow(table).flat_map(lambda row: [row])):
        result = rows.map_batches(
            lambda batch: {name: [(1 - one * one).sum() for one in batch[name]] for name in batch}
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
    assert types == [one.type for one in columns.values()][:3]
    assert facts == pa.struct({"a": pa.int64(), "b": pa.float32()})


# The index of pandas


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
def test_an_index_that_becomes_a_column_is_reported_once(make, warnings):
    for _ in range(2):
        assert list(make().take_all()[0]) == ["shop", "x", "customer"]
    (message,) = warnings()
    assert "'customer'" in message


def test_other_indexes_are_not_reported(warnings):
    for one in (frame(), frame().set_index("customer", drop=False), frame().set_index("customer").reset_index()):
        data.from_pandas(one)
    assert in_batches(lambda part: part.groupby("shop")[["x"]].sum()).take(1) == [{"x": 3.0, "shop": "a"}]
    assert not warnings()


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
def test_in_tells_the_inputs_of_a_union_apart(step, warnings):
    rows = step(union())
    seen = rows.map(lambda row: {"seen": ["a" in row, "b" in row, row.get("b", 0) == 0, row["b"] is None]})
    assert [row["seen"] for row in seen.take_all()] == [[True, False, True, True], [False, True, False, False]]
    assert ["a" in row for row in rows.iter_rows()] == [True, False]
    assert rows.map_batches(lambda batch: {"a": ["a" in batch]}).take_all() == [{"a": True}, {"a": False}]
    assert not warnings()


def test_the_rows_of_a_union_equal_those_of_both_releases(tmp_path):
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
def test_a_function_that_lists_the_columns_of_a_union_is_reported_once(step, warnings):
    assert step(union()).take_all() == [{"a": True}] * 2
    (message,) = warnings()
    assert "union" in message


# Dicts

FACTS = [{"page": "a", "items": [{"n": 1}]}, {"page": "b", "coupon": "X", "items": [{"n": 2, "gift": True}]}]


def events():
    return data.from_items([{"facts": one} for one in FACTS], override_num_blocks=2)


def test_an_optional_key_is_none_wherever_a_dict_reaches_user_code():
    def read(facts):
        return [facts["coupon"] is None, facts["items"][0]["gift"] is None, "coupon" not in facts]

    def edit(row):
        row["facts"]["seen"] = True
        return {"facts": row["facts"]}

    def read_batch(batch):
        return {"read": [read(one) for one in batch["facts"]]}

    expected = [[True] * 3, [False] * 3]
    for rows in (events(), events().map(dict), events().map(edit), events().repartition(1)):
        copies = copy.deepcopy(rows.take_all()), pickle.loads(pickle.dumps(rows.take()))
        for given in (rows.take_all(), *copies):
            assert [read(row["facts"].copy()) for row in given] == expected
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


@pytest.mark.parametrize("commit", ["7d573ba2", "c5f72b68", None])
def test_rows_unpickle_as_plain_dicts_in_other_releases_and_without_zmesh(commit, tmp_path):
    rows = events().take_all() + union().take_all()
    imports = "pickle, sys, zmesh.stored" if commit else "pickle, sys"
    program = f"import {imports}; rows = pickle.load(sys.stdin.buffer); print(rows, type(rows[-1]))"
    folder = extract_release(commit, tmp_path) if commit else tmp_path
    output = subprocess.check_output([sys.executable, "-c", program], input=pickle.dumps(rows), cwd=folder)
    assert output.decode() == f"{rows} {dict}\n"


def test_write_json_reports_once_that_it_omits_optional_keys(tmp_path, warnings):
    data.from_items([{"facts": FACTS[0]}] * 2).write_json(tmp_path / "even")
    assert not warnings()
    events().write_json(tmp_path / "uneven")
    assert [json.loads(file.read_text())["facts"] for file in sorted(tmp_path.glob("uneven/*"))] == FACTS
    assert len(warnings()) == 1


# Paths


@pytest.mark.parametrize("kind", ["parquet", "csv", "json", "text", "binary_files"])
def test_a_broken_link_without_an_extension_is_skipped(kind, tmp_path, caplog):
    getattr(data.range(1), f"write_{kind}" if kind in ("parquet", "csv") else "write_json")(tmp_path)
    (tmp_path / "latest").symlink_to("gone")
    assert getattr(data, f"read_{kind}")(tmp_path).count() == 1
    assert "latest is a broken symbolic link" in caplog.text


@pytest.mark.parametrize("suffix", ["#2", "?"])
def test_the_place_where_an_earlier_release_cut_a_url_is_named(suffix, tmp_path, warnings):
    data.range(1).write_parquet(f"file://{tmp_path}/other{suffix}")
    assert data.read_parquet(f"file://{tmp_path}/other{suffix}").count() == 1
    assert not warnings()
    data.range(2).write_parquet(tmp_path / "run")
    with pytest.raises(FileNotFoundError, match=f"it is at file://{tmp_path}/run$"):
        data.read_parquet(f"file://{tmp_path}/run{suffix}")
    data.range(1).write_parquet(f"file://{tmp_path}/run{suffix}")
    assert data.read_parquet(f"file://{tmp_path}/run{suffix}").count() == 1
    assert len(warnings()) == 1
