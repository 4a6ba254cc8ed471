"""All blocks of CSV and JSON input get the same columns and types, and ambiguous input warns."""

import pathlib
from typing import Any

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import csv  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.mark.parametrize(("late", "expected"), [("007", "007"), ("0.5", 0.5), ("70", 70)])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_csv_column_that_starts_empty_keeps_later_leading_zeros(
    tmp_path: pathlib.Path, late: str, expected: Any
) -> None:
    (tmp_path / "a.csv").write_text("id,code\n" + "1,\n" * 200_000 + f"2,{late}\n3\n")
    read = data.read_csv(tmp_path, override_num_blocks=2, on_error="skip")
    assert read.unique("code") == (["", expected] if late == "007" else [expected, None])
    assert read.count() == 200_001
    assert len(read.errors()) == 1


def test_all_blocks_of_a_csv_file_have_the_same_types(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("\nzip,note\nAB1,\n" + "007,\n" * 99 + "007,t\n")
    source = data.read_csv(path, override_num_blocks=4)
    assert source.filter(lambda row: row["zip"] == "007").count() == 100
    assert source.groupby("note").count().take_all() == [{"note": "", "count()": 100}, {"note": "t", "count()": 1}]
    path.write_text("zip\n" + "700\n" * 99 + "AB1\n")
    assert data.read_csv(path, override_num_blocks=4).filter(lambda row: row["zip"] == "700").count() == 99
    path.write_text("zip\n" + "007\n" * 99 + "a,b\n")
    with pytest.raises(pa.ArrowInvalid, match="line 101: Expected 1 columns"):
        data.read_csv(path, override_num_blocks=4).count()


@pytest.mark.parametrize("before", [0, 50_000])
def test_a_json_key_in_any_line_is_a_column_of_all_blocks(tmp_path: pathlib.Path, before: int) -> None:
    usual = '{"id": 1, "in": {"a": 1}}\n'
    (tmp_path / "a.jsonl").write_text(usual * before + '{"id": 1.5, "in": {"b": 3}, "rare": 2}\n' + usual * 99)
    source = data.read_json(tmp_path, lines=True, override_num_blocks=4)
    assert source.columns() == ["id", "in", "rare"]
    assert source.sum("rare") == 2
    assert source.sort("rare").take(2)[1] == {"id": 1, "in": {"a": 1, "b": None}, "rare": None}


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize("kind", ["csv", "json"])
def test_a_column_that_a_file_lacks_is_null(tmp_path: pathlib.Path, kind: str, blocks: int) -> None:
    contents = {"csv": ["a\n1\n", "b,a\nx,2\n"], "json": ['{"a": 1}', '{"b": "x", "a": 2}']}[kind]
    for number, text in enumerate(contents):
        (tmp_path / f"{number}.{kind}").write_text(text)
    source = getattr(data, f"read_{kind}")(tmp_path, override_num_blocks=blocks)
    assert str(source.map(dict).take_all()) == "[{'a': 1, 'b': None}, {'a': 2, 'b': 'x'}]"
    assert source.select_columns("b").take_all() == [{"b": None}, {"b": "x"}]
    assert source.filter(expr=col("b") == "x").sum("a") == 2
    assert source.groupby("b").count().take_all() == [{"b": "x", "count()": 1}, {"b": None, "count()": 1}]


def test_an_empty_file_hides_no_column_of_later_ones(tmp_path: pathlib.Path) -> None:
    for number, text in enumerate(["a\n1\n", "", "a,b\n1,2\n"]):
        (tmp_path / f"{number}.csv").write_text(text)
    assert data.read_csv(tmp_path).sum("b") == 2


def test_a_json_key_with_numbers_and_strings_can_be_converted_in_a_map(tmp_path: pathlib.Path) -> None:
    (tmp_path / "0.json").write_text('{"a": 1}')
    (tmp_path / "1.json").write_text('{"a": "x"}')
    assert data.read_json(tmp_path).map(lambda row: {"a": str(row["a"])}).unique("a") == ["1", "x"]


def test_a_csv_file_without_a_header_can_be_split(tmp_path: pathlib.Path) -> None:
    from pyarrow.csv import ReadOptions

    (tmp_path / "a.csv").write_text("1,x\n" * 100)
    without = ReadOptions(autogenerate_column_names=True)
    assert data.read_csv(tmp_path, read_options=without, override_num_blocks=3).sum("f0") == 100


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        ("a;b\n" + "x;950\n" * 250 + "y;1.200\n", {}, "thousands separator"),
        ("a\tb\nx\t950\ny\t12.000\n", {}, "thousands separator"),
        ("# made by tool, v2\nname,town\nAnn,Ulm\n", {}, "skip_rows=1"),
        ("Device,XR\nSerial,123\n\ntime,volt\n0,1.5\n", {}, "skip_rows=3"),
        ("1;2,5\n3;4,5\n", {"read_options": csv.ReadOptions(column_names=["a", "b"])}, "or by ';'"),
        ("a;b\n3;4\n", {"parse_options": csv.ParseOptions(newlines_in_values=True)}, "delimiter=';'"),
        ('"a" "b"\n"1" 1 "x"\n', {}, "delimiter=' '"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_an_ambiguous_csv_file_is_an_error(save, text, options, words):
    with pytest.raises(ValueError, match=words):
        data.read_csv(save(text), **options).take_all()


def test_ip_addresses_are_not_numbers_with_thousands_separators(save):
    assert data.read_csv(save("ip;v\n192.168.100.200;1,5\n"), decimal=",").take() == [
        {"ip": "192.168.100.200", "v": 1.5}
    ]


@pytest.mark.parametrize(
    "text", ["a\tb\n1.200\t0.5\n", "k,v\na,4\nb,2\n,3\n", "# x,y\n1,2\n3,4\n", "a\n99999999999999.5\n3.10\n"]
)
def test_an_unambiguous_csv_file_does_not_warn(save, caplog, text):
    data.read_csv(save(text)).take_all()
    assert not caplog.messages


def test_the_suggested_options_read_a_file_with_r_row_names(save):
    path = save("a\tb\nr1\t1\t2\n")
    with pytest.raises(ValueError, match="skip_rows=1 and read_options"):
        data.read_csv(path).take_all()
    names = csv.ReadOptions(column_names=["row", "a", "b"])
    assert data.read_csv(path, skip_rows=1, read_options=names).take_all() == [{"row": "r1", "a": 1, "b": 2}]


def test_hexadecimal_overflow_and_zero_padded_strings_are_not_converted_silently(save):
    with pytest.raises(ValueError, match="not a valid int64"):
        data.read_csv(save("a\n0xFFFFFFFFFFFFFFFF\n"), column_types={"a": int}).take_all()
    assert data.read_csv(save("a\n0xFF\n-1\n"), column_types={"a": int}).take_all() == [{"a": 255}, {"a": -1}]
    with pytest.raises(TypeError, match="01067"):
        data.from_items([{"zip": 1067}]).filter(expr=col("zip").is_in(["01067"])).take_all()
