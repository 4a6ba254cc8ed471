"""Inputs that invite a silently wrong result: each gives the right one, or a message that names the cause."""

import datetime
import gzip
import io
import lzma
import tarfile
import zlib
from decimal import Decimal

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import csv  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402
from zmesh.exceptions import SchemaError  # noqa: E402


def mapped(values, blocks):
    return data.range(len(values), override_num_blocks=blocks).map(lambda row: {"a": values[row["id"]]})


def halves(source):
    return [row["half"] for row in source.with_column("half", col("a") / 2).take_all()]


def test_division_does_not_depend_on_blocks(save):
    assert halves(data.read_csv(save("a\n3\n")).union(data.read_csv(save("a\n2.5\n", "b.csv")))) == [1.5, 1.25]
    assert halves(mapped([1, 2.5], 1)) == halves(mapped([1, 2.5], 2).materialize()) == [0.5, 1.25]
    assert halves(mapped([4, 2.5], 2)) == [2, 1.25]
    assert halves(mapped([1, 5], 2)) == [0, 2]
    with pytest.raises(SchemaError, match="divides integers in some blocks"):
        halves(mapped([1, 2.5], 2))
    with pytest.raises(SchemaError, match="divides integers in some blocks"):
        mapped([1, 2.5], 2).filter(expr=col("a") / 2 > 0).count()


def test_one_expression_may_divide_integers_in_one_step_and_floats_in_another():
    assert halves(mapped([1, 5], 2).with_column("a", col("a") / 2).with_column("a", col("a") + 0.5)) == [0.25, 1.25]


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        ("a;b\n" + "x;950\n" * 250 + "y;1.200\n", {}, "thousands separator"),
        ("a\tb\nx\t950\ny\t12.000\n", {}, "thousands separator"),
        ("k,v\na,1\nb,2\nTotal,3\n", {}, "totals"),
        ("k,v\na,1\nb,2\n,3\n", {}, "totals"),
        ("# made by tool, v2\nname,town\nAnn,Ulm\n", {}, "skip_rows=1"),
        ("Device,XR\nSerial,123\n\ntime,volt\n0,1.5\n", {}, "skip_rows=3"),
        ("1;2,5\n3;4,5\n", {"read_options": csv.ReadOptions(column_names=["a", "b"])}, "';' fits too"),
        ("a;b\n3;4\n", {"parse_options": csv.ParseOptions(newlines_in_values=True)}, "delimiter=';'"),
        ('"a" "b"\n"1" 1 "x"\n', {}, "delimiter=' '"),
        ("a\n99999999999999.99\n", {}, "without loss"),
        ("ip;v\n192.168.100.200;1,5\n", {"decimal": ","}, "IP address"),
        ("a\n+1.5551230\n", {}, "phone number"),
        ("a\n3.10\n3.1\n", {}, "versions"),
        (
            "a\n31/02/2026\n",
            {"convert_options": csv.ConvertOptions(timestamp_parsers=["%d/%m/%Y"])},
            "not a valid date",
        ),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_an_ambiguous_csv_file_warns(save, caplog, text, options, words):
    data.read_csv(save(text), **options).take_all()
    assert words in caplog.text


@pytest.mark.parametrize(
    "text", ["a\tb\n1.200\t0.5\n", "k,v\na,4\nb,2\n,3\n", "# x,y\n1,2\n3,4\n", "a\n99999999999999.5\n3.10\n"]
)
def test_a_clean_csv_file_does_not(save, caplog, text):
    data.read_csv(save(text)).take_all()
    assert not caplog.messages


@pytest.mark.parametrize("rows", [100, 30_000])
@pytest.mark.parametrize(
    ("compress", "decompressor"),
    [(gzip.compress, lambda: zlib.decompressobj(31)), (lzma.compress, lzma.LZMADecompressor)],
)
def test_the_rows_before_a_truncation_are_kept(save, compress, decompressor, rows):
    for read, line, header in (
        (data.read_csv, "%d,x\n", 1),
        (data.read_json, '{"a":%d}\n', 0),
        (data.read_text, "%d\n", 0),
    ):
        cut = compress("".join(line % number for number in range(rows)).encode())[:-50]
        source = read(save(cut), on_error="skip")
        assert len(source.take_all()) == decompressor().decompress(cut).count(b"\n") - header > 0
        assert len(source.errors()) == 1
        with pytest.raises(OSError, match="damaged"):
            read(save(cut)).take_all()


def test_unusual_json(save, caplog):
    assert data.read_json(save('[{"a":1},{"a":2},{"a"'), on_error="skip").take_all() == [{"a": 1}, {"a": 2}]
    assert data.read_json(save("{}\n{}\n")).take_all() == [{}, {}]
    assert data.read_json(save('{"a":1e400}\n')).take_all() == [{"a": float("inf")}]
    assert "read as infinity" in caplog.text


def test_an_unnamed_column_round_trips(tmp_path):
    table = pa.table({"id": ["a", "b", "c"], "": ["x", "1", "2"]})
    data.from_arrow(table).write_csv(tmp_path)
    assert data.read_csv(tmp_path).take_all() == table.to_pylist()


def test_the_advice_for_row_names_works(save):
    path = save("a\tb\nr1\t1\t2\n")
    with pytest.raises(ValueError, match="skip_rows=1 and read_options"):
        data.read_csv(path).take_all()
    names = csv.ReadOptions(column_names=["row", "a", "b"])
    assert data.read_csv(path, skip_rows=1, read_options=names).take_all() == [{"row": "r1", "a": 1, "b": 2}]


NOON = datetime.datetime(2026, 1, 1, 12)


@pytest.mark.parametrize("values", [[2.5, True], ["a", b"b"], [NOON, NOON.replace(tzinfo=datetime.UTC)], [NOON, 5]])
def test_mixed_values_are_not_coerced(values):
    with pytest.raises(SchemaError, match="'a' cannot hold"):
        mapped(values, 1).take_all()


def test_codes_are_not_taken_for_other_numbers(save):
    with pytest.raises(ValueError, match="not a valid int64"):
        data.read_csv(save("a\n0xFFFFFFFFFFFFFFFF\n"), column_types={"a": int}).take_all()
    assert data.read_csv(save("a\n0xFF\n-1\n"), column_types={"a": int}).take_all() == [{"a": 255}, {"a": -1}]
    with pytest.raises(TypeError, match="01067"):
        data.from_items([{"zip": 1067}]).filter(expr=col("zip").is_in(["01067"])).take_all()


def test_integers_that_no_float_holds():
    table = pa.table({"k": [2**60 + 1, None], "g": [1, 2]})
    assert data.from_arrow(table).groupby("g").map_groups(lambda batch: batch).take_all() == table.to_pylist()
    with pytest.raises(SchemaError, match="join key 'k'"):
        data.from_arrow(table).join(data.from_items([{"k": 1.0}]), "left_outer", on="k").take_all()


def test_files_that_hold_several(save, tmp_path, caplog):
    image = pytest.importorskip("PIL.Image").new("L", (2, 2))
    image.save(tmp_path / "a.tif", save_all=True, append_images=[image])
    assert len(data.read_images(tmp_path / "a.tif").take_all()) == 1
    assert "only the first was read" in caplog.text
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        archive.add(save("a,b\n1,2\n"), "a.csv")
    with pytest.raises(ValueError, match="tar archive"):
        data.read_csv(save(buffer.getvalue(), "a.tar.gz")).take_all()


A, DAY = col("a"), datetime.date(2026, 1, 1)
MOMENT = NOON.replace(second=5, microsecond=1020)


@pytest.mark.parametrize(
    ("values", "expression", "expected"),
    [
        ([DAY], A.is_in([NOON]), [False]),
        ([DAY], A.is_in([NOON, NOON.replace(hour=0)]), [True]),
        ([NOON, NOON.replace(hour=0)], A.is_in([DAY.replace(day=2), NOON]), [True, False]),
        (pa.array([NOON, None], pa.timestamp("s")), A.is_in([NOON.replace(microsecond=5), None]), [False, True]),
        (pa.array([1], pa.duration("s")), A.not_in([datetime.timedelta(seconds=1.5)]), [True]),
        ([DAY], A.is_in([]), [False]),
        ([True, False], A.is_in([2, 0]), [False, True]),
        ([Decimal(2**53 + 1)], A.power(1), [2**53 + 1]),
        ([Decimal("-1.1"), None], A.power(2), [Decimal("1.21"), None]),
        ([Decimal(10**20 + 1)], A.power(3), [(10**20 + 1) ** 3]),
        ([Decimal(4)], A.power(0.5) + A.power(-1), [2.25]),
        (["0x7F", "-1", "007"], A.cast("int8"), [127, -1, 7]),
        (["éx", "😀😀x", "é", "x", None], A.str.find("x"), [1, 2, -1, 0, None]),
        (["é1"], A.str.find_regex(r"\d"), [1]),
        ([MOMENT, None], A.dt.strftime("%H:%M:%S"), ["12:00:05", None]),
        ([MOMENT.replace(year=1960)], A.dt.strftime("%T.%f %%f"), ["12:00:05.001020 %f"]),
        ([MOMENT.time()], A.dt.strftime("%S.%f"), ["05.001020"]),
        (pa.array([MOMENT], pa.timestamp("ns", "+01:00")), A.dt.strftime(format="%T%z"), ["13:00:05+0100"]),
        ([DAY], A.dt.strftime(), ["2026-01-01T00:00:00"]),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_expressions_agree_with_python(values, expression, expected):
    source = data.from_arrow(pa.table({"a": values})).with_column("b", expression)
    assert [row["b"] for row in source.take_all()] == expected


@pytest.mark.parametrize(("text", "kind"), [("0xFF", "int8"), ("0X8000", "int16"), ("0x" + "f" * 16, "int64")])
def test_a_hexadecimal_string_does_not_wrap_around(text, kind):
    with pytest.raises(OverflowError, match=text):
        data.from_items([{"a": text}]).with_column("b", A.cast(kind)).take_all()


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_a_file_that_is_listed_twice_keeps_both_places(kind, tmp_path):
    for number in (1, 2):
        getattr(data.from_items([number]), f"write_{kind}")(tmp_path / str(number))
    for order in ([1, 2, 1], [1, 1, 2, 1, 2, 2]):
        source = getattr(data, f"read_{kind}")([tmp_path / str(number) for number in order])
        assert [row["item"] for row in source.take_all()] == order


def test_the_rows_of_a_union_have_all_columns(save):
    first, second = data.from_items([{"a": 1}]), data.from_items([{"b": 2}])
    files = data.read_csv(save("b\n2\n")), data.read_json(save('{"b": 2}', "b.json")).filter(expr="b > 0")
    for other in (second, second.map(dict).materialize(), *files):
        for both in (first.union(other), first.map(dict).union(other)):
            assert both.take_all() == [{"a": 1, "b": None}, {"a": None, "b": 2}]
            assert both.map(lambda row: {"c": row["b"] or row["a"]}).sum("c") == 3
        batches = first.union(other).iter_batches(batch_size=1, batch_format="pyarrow")
        assert [batch.schema for batch in batches] == [pa.schema({"a": pa.int64(), "b": pa.int64()})] * 2
