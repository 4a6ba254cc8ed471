"""Messy CSV, JSON and text files give the rows of a clean file, or a message that names the cause."""

import bz2
import datetime
import gzip
import io
import json
import lzma
import math
import pathlib
import random
import zipfile

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import csv as arrow_csv  # noqa: E402
from pyarrow import json as arrow_json  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._engine.formats import csv_inference, inference, json_files, streams  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402
from zmesh.exceptions import ConfigError  # noqa: E402

CSV = "name,city,amount\nJosé,Köln,12.5\nAnn,Ulm,3.25\n"
ROWS = [{"name": "José", "city": "Köln", "amount": 12.5}, {"name": "Ann", "city": "Ulm", "amount": 3.25}]
JSON_LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
GERMAN = CSV.replace(",", ";").replace(".", ",")


@pytest.fixture
def as_if_large(monkeypatch):
    """Treat files of a few lines like large ones: scanned by tasks, typed from a sample, and read in many chunks."""
    monkeypatch.setattr(inference, "SMALL_BYTES", 0)
    monkeypatch.setattr(csv_inference, "SAMPLE_BYTES", 100)
    monkeypatch.setattr(json_files, "SAMPLE_BYTES", 100)
    monkeypatch.setattr(json_files, "SCAN_BYTES", 400)
    monkeypatch.setattr(streams, "CHUNK_BYTES", 300)


def column(source, name):
    return [row[name] for row in source.take_all()]


def zipped(content):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("inner", content)
    return buffer.getvalue()


STORED = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "cr cr lf": lambda text: text.replace("\n", "\r\r\n").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
    "blank lines": lambda text: ("\n" + text.replace("\n", "\n  \n")).encode(),
    "gzip": lambda text: gzip.compress(text.encode()),
    "bz2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
    "zstd": lambda text: pa.compress(text.encode(), "zstd", asbytes=True),
    "zip": lambda text: zipped(text.encode()),
}


@pytest.mark.parametrize("way", STORED)
def test_line_endings_and_compression_do_not_change_the_rows(save, way):
    check_readers(lambda text: save(STORED[way](text), f"a.{way.replace(' ', '_')}"))


def check_readers(stored, **options):
    for blocks in (1, 4):
        options["override_num_blocks"] = blocks
        assert data.read_csv(stored(CSV), **options).take_all() == ROWS
        for text in (JSON_LINES, json.dumps(ROWS, ensure_ascii=False, indent=1)):
            assert data.read_json(stored(text), **options).take_all() == ROWS
        assert column(data.read_text(stored(CSV), **options), "text") == CSV.split()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32", "cp1252", "mac-roman"])
def test_another_encoding_needs_its_option(save, encoding):
    check_readers(lambda text: save(text.encode(encoding)), encoding=encoding)
    for read, text in (
        (data.read_csv, CSV),
        (data.read_text, CSV),
        (data.read_json, f"[\n{JSON_LINES.split('}')[0]}}}]"),
    ):
        with pytest.raises(UnicodeError, match=rf"a\.csv, line {1 if 'utf' in encoding else 2}: .* encoding="):
            read(save(text.encode(encoding))).take_all()


@pytest.mark.usefixtures("as_if_large")
@pytest.mark.parametrize(("read", "line"), [(data.read_csv, "x"), (data.read_text, "x"), (data.read_json, '{"a":"x"}')])
def test_a_late_invalid_byte_is_reported_with_its_line(save, read, line):
    path = save((f"{line}\n" * 500 + line.replace("x", "é")).encode("cp1252"))
    with pytest.raises(UnicodeError, match=r"a\.csv, line 501: "):
        read(path, override_num_blocks=3).take_all()


def test_only_the_extension_names_a_compression(save):
    with pytest.raises(UnicodeError, match="needs its usual extension"):
        data.read_csv(save(gzip.compress(CSV.encode()))).take_all()


@pytest.mark.parametrize(
    "text",
    [
        CSV.replace(",", ";"),
        CSV.replace(",", "\t"),
        CSV.replace(",", "|"),
        CSV.replace(",", " | "),
        CSV.replace(",", ", ").replace("Ulm", '"Ulm"'),
        GERMAN,
        "sep=;\r\n" + GERMAN,
        CSV.replace("5\n", "5,\n"),
        CSV + "\x1a",
        '"name","city","amount"\n"José","Köln","12.5"\n"Ann","Ulm","3.25"\n',
        "#TYPE System.Management.Automation.PSCustomObject\n" + CSV,
        "Sales in March,,\n,,\n" + CSV,
        "Sales, March\n" + GERMAN,
        "Account;123\nFrom;01.01.2026\nTo;31.01.2026\n\n" + GERMAN,
        "# exported on Monday, by hand, twice\n" + CSV,
        CSV + ",,\n,,\n",
    ],
)
def test_dialects_give_the_rows_of_a_clean_file(save, text):
    assert data.read_csv(save(text)).take_all() == ROWS
    assert data.read_csv(save(text), override_num_blocks=9).take_all() == ROWS


@pytest.mark.parametrize(
    "text",
    [
        "# of items,name\n3,a\n#4,b\n",
        ",0\na,1\nb,2\n",
        "id,tags\n1,a|b|c\n2,d|e|f\n",
        "land,2025,2026\nNA,1,\nDE,NA,2.5\n,3,nan\n",
        '"","n","day"\n"1",1.5,2026-01-01\n"2",NA,2026-01-02\n',
        "a,b,c,d\ntrue,12:30,2026-01-01 10:00:00,2026-01-01T10:00:00.5+02:00\n0,01:02:03,2026-01-02,\n",
        "a,b,c\n 1,1e-5,1.234567890123456789e+00\n2 ,inf,0.000000\n",
        'a,b\n5" long,"x,""y"""\n"two\nlines", z\n',
    ],
)
def test_clean_files_are_read_as_arrow_reads_them(save, text):
    expected = arrow_csv.read_csv(io.BytesIO(text.encode()))
    source = data.read_csv(save(text))
    assert (source.schema().base_schema, source.take_all()) == (expected.schema, expected.to_pylist())


@pytest.mark.parametrize(
    "values",
    [
        ["01067", "89073"],
        ["1", "-007"],
        ["89490200001234567891", "89490200001234567892"],
        ["+4915100000001", "+14155550100"],
        ["0x1A", "5"],
        ["9007199254740993", "0.5"],
        ["1.000000000000000001", "2"],
        ["1e999", "1"],
        ["1e-999", "1"],
        ["true", "2"],
    ],
)
def test_a_column_stays_text_if_a_value_would_be_lost(save, values):
    assert column(data.read_csv(save("\n".join(["v", *values]))), "v") == values


@pytest.mark.parametrize(
    ("text", "advice", "options", "expected"),
    [
        ('v\n"1,200.50"\n950.00\n', "thousands", {"decimal": "."}, [1200.5, 950.0]),
        ("v;w\n1.200,50;a\n950;b\n", "thousands", {"decimal": ","}, [1200.5, 950.0]),
        ("v;w\n1.200;0,5\n950;1\n", "thousands", {"decimal": ","}, [1200, 950]),
        ("v\tw\n1,5\ta\n", "decimal=','", {"decimal": ","}, [1.5]),
        ("v\n+5\n-3\n", "column_types", {"column_types": {"v": int}}, [5, -3]),
        (
            "v\n30.11.2026\n",
            "dates",
            {"convert_options": arrow_csv.ConvertOptions(timestamp_parsers=["%d.%m.%Y"])},
            [datetime.datetime(2026, 11, 30)],
        ),
    ],
)
def test_explain_names_the_option_that_converts_a_column_of_text(save, capsys, text, advice, options, expected):
    source = data.read_csv(save(text))
    assert {type(value) for value in column(source, "v")} == {str}
    source.explain()
    assert advice in capsys.readouterr().out
    assert column(data.read_csv(save(text), **options), "v") == expected


@pytest.mark.parametrize("on_error", ["raise", "skip"])
@pytest.mark.parametrize(
    ("text", "error", "options", "expected"),
    [
        ("v;w\n1,200;a\n", "thousands", {"decimal": "."}, [1200]),
        ("v;w\n1.500;a\n", "thousands", {"decimal": ","}, [1500]),
        ("v\tw\n1.500\ta\n", "thousands", {"decimal": "."}, [1.5]),
        ("v w\n1 2\n", "delimiter=' '", {"delimiter": " "}, [1]),
        ("v;w,x\n1;2,5\n", "delimiter=", {"delimiter": ";"}, [1]),
        ("Title\nv;w\na;b\n", "skip_rows=1", {"skip_rows": 1}, ["a"]),
        ("v,\nAnn,Ulm\nBob,Rom\n", "skip_rows=0", {"skip_rows": 0}, ["Ann", "Bob"]),
        ("v\na; b\nc; d\n", "delimiter=','", {"delimiter": ","}, ["a; b", "c; d"]),
        ("v,1990\nBo,1985\n", "skip_rows=0", {"skip_rows": 0}, ["Bo"]),
        ('v,w\na\\"b,c\n', "escape_char=False", {"parse_options": arrow_csv.ParseOptions()}, ['a\\"b']),
    ],
)
def test_an_error_names_the_option_that_settles_an_ambiguity(save, text, error, options, expected, on_error):
    with pytest.raises(ValueError, match=rf"a\.csv.*{error}"):
        data.read_csv(save(text), on_error=on_error).take_all()
    assert "read_csv" in repr(data.read_csv(save(text)))
    assert column(data.read_csv(save(text), **options), "v") == expected


@pytest.mark.usefixtures("as_if_large")
def test_any_number_settles_the_decimal_mark_but_a_declared_type_does_not(save, tmp_path):
    path = save("v;w\n" + "1,500;a\n" * 100)
    for options in ({}, {"column_types": {"v": float}}):
        with pytest.raises(ValueError, match="thousands"):
            data.read_csv(path, **options).sum("v")
    save("v;w\n0,5;a\n", "b.csv")
    assert data.read_csv(tmp_path).sum("v") == 150.5


@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_repeated_header_is_an_error_unless_it_is_skipped_or_declared_as_text(save):
    path = save(CSV + CSV)
    for source in (data.read_csv(path), data.read_csv(path).select_columns("amount")):
        with pytest.raises(ValueError, match="line 4: the header is repeated"):
            source.take_all()
    assert data.read_csv(path, on_error="skip").take_all() == ROWS + ROWS
    assert len(data.read_csv(path, column_types={"name": str}).take_all()) == 5
    assert column(data.read_csv(save("a,b\na,x\ny,b\n")).select_columns("a"), "a") == ["a", "y"]


def test_explicit_options_win(save):
    def first(text, name="a.csv", **options):
        return data.read_csv(save(text, name), **options).take(1)[0]

    assert first("a;b\n1;2\n", delimiter=",") == {"a;b": "1;2"}
    assert first("a\tb\n1\t2\n", "a.tsv", parse_options=arrow_csv.ParseOptions(delimiter=",")) == {"a\tb": "1\t2"}
    assert first('a\tb\n"1\t2\n', "A.TSV", parse_options=arrow_csv.ParseOptions(quote_char=False))["a"] == '"1'
    assert first("a,b\n007,1\n", column_types={"a": "int16", "b": str}) == {"a": 7, "b": "1"}
    assert first("a\nб\n".encode("cp1251"), encoding="cp1251") == {"a": "б"}  # noqa: RUF001
    assert first("a|b\nポ|1\n".encode("shift_jis"), encoding="shift_jis") == {"a": "ポ", "b": 1}
    assert first("T,,\n,,\n" + CSV, skip_rows=0)["T"] == "name"
    assert first("a,b\n,\n1,2\n", skip_empty_rows=False) == {"a": None, "b": None}
    converting = arrow_csv.ConvertOptions(include_columns=["b", "a"], null_values=["-"], strings_can_be_null=True)
    assert (
        str(first("a,b,c\n-,-,1\nx,2,1\n", convert_options=converting, skip_empty_rows=False))
        == "{'b': None, 'a': None}"
    )
    with pytest.raises(KeyError, match="did you mean 'amount'"):
        first(CSV, column_types={"amout": float})
    with pytest.raises(ValueError, match="line 3: 'x' in column 'a' is not a valid int64"):
        first("a\n1\nx\n", column_types={"a": int})
    with pytest.raises(TypeError, match="did you mean 'delimiter'"):
        first(CSV, sep=";")


def test_totals_header_only_files_decimal_commas_and_null_markers_are_handled(save):
    assert data.read_csv(save(CSV + "Total,,15.75\n")).count() == 3
    assert data.read_csv(save("a,b")).columns() == ["a", "b"]
    assert data.read_csv(save("a,b")).take_all() == []
    assert column(data.read_csv(save("v\n12,5\n3\n")), "v") == [12.5, 3]
    assert column(data.read_csv(save("v\tw\n\\N\ta\n3\tb\n")), "v") == [None, 3]
    assert column(data.read_csv(save("v\n18446744073709551615\n1\n")), "v") == [2**64 - 1, 1]


def test_explain_shows_what_was_detected(save, capsys):
    data.read_csv(save(gzip.compress(("Title\n\n" + GERMAN).encode("utf-16")), "a.gz"), encoding="utf-16").explain()
    shown = capsys.readouterr().out
    assert "delimiter=';', decimal=',', skip_rows=2, encoding='utf-16', gzip" in shown
    assert "amount: double" in shown


@pytest.mark.parametrize("blocks", [1, 5])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_stray_quote_swallows_no_rows(save, blocks):
    def read(text, **options):
        return data.read_csv(save(text), override_num_blocks=blocks, **options)

    strings = ['"Great, he said', "fine", '"Yes" and no', '"open']
    assert column(read("id\ttext\n" + "".join(f"1\t{text}\n" for text in strings)), "text") == strings
    literal = {"parse_options": arrow_csv.ParseOptions()}
    assert column(read('id,text\n1,"a \\"b\\", c"\n2,"Yes" and no\n', **literal), "text") == [
        'a "b", c',
        '"Yes" and no',
    ]
    for rest in ("3,c\n4,d\n", '3,"c"\n4,d\n'):
        text = 'id,text\n1,a\n2,"no end\n' + rest
        with pytest.raises(ValueError, match=r"a\.csv, line 3: the quote"):
            read(text).count()
        skipping = read(text, on_error="skip")
        assert (column(skipping, "id"), len(skipping.errors())) == ([1, 3, 4], 1)
    text = 'id,text\n1,"a\n2,b\n3,5"\n'
    with pytest.raises(ValueError, match=r"line 2: .* look like rows"):
        read(text).count()
    assert read(text, parse_options=arrow_csv.ParseOptions(quote_char=False)).count() == 3
    assert read(text, parse_options=arrow_csv.ParseOptions(newlines_in_values=True)).count() == 1


@pytest.mark.usefixtures("as_if_large")
@pytest.mark.parametrize(
    ("usual", "late", "expected"),
    [
        ("3", "3.5", [3.0, 3.5]),
        ("3", "A1", ["3", "A1"]),
        ("3", "007", ["3", "007"]),
        ("true", "0", [True, False]),
        ("", "x", ["", "x"]),
        ("a", '"x\n' + "y\n" * 400 + '"', ["a", "x\n" + "y\n" * 400]),
        ("2026-01-01", "2026-01-01 12:00", [datetime.datetime(2026, 1, 1), datetime.datetime(2026, 1, 1, 12)]),
    ],
    ids=range(7),
)
def test_a_late_value_determines_the_type_of_the_whole_column(save, usual, late, expected):
    path = save("n,v\n" + f"1,{usual}\n" * 300 + f"2,{late}\n")
    wanted = repr([expected[0]] * 300 + [expected[1]])
    assert repr(column(data.read_csv(path, override_num_blocks=4), "v")) == wanted
    assert repr([row["v"] for row in data.read_csv(path, override_num_blocks=4).iter_rows()]) == wanted
    assert repr(data.read_csv(path).take(1)[0]["v"]) == repr(expected[0])


@pytest.mark.parametrize(("day", "unit"), [("2026-01-02", "ns"), ("9999-12-31", "us"), ("1500-01-01", "us")])
def test_the_unit_of_timestamps_holds_the_dates_of_all_files(save, tmp_path, day, unit):
    save(f"v\n2026-01-01\nNA\n{day}\n2026-01-03\n")
    save("v\n2026-01-01 10:00:00.5\n", "b.csv")
    source = data.read_csv(tmp_path)
    assert source.schema().types == [pa.timestamp(unit)]
    assert column(source, "v")[2] == datetime.datetime.fromisoformat(day)


@pytest.mark.usefixtures("as_if_large")
def test_a_wrong_type_guess_is_invisible_to_results_udfs_and_writes(save):
    path = save("v\n" + "3\n" * 300 + "3.5\n")
    halves = data.read_csv(path, override_num_blocks=4).with_column("h", col("v") / 2)
    assert sorted(halves.unique("h")) == [1.5, 1.75]

    def logged(batch):
        with open(f"{path}.log", "a") as log:
            log.write(f"{batch['v'].dtype}\n" * len(batch["v"]))
        return batch

    data.read_csv(path, override_num_blocks=4).map_batches(logged).count()
    assert path.with_suffix(".csv.log").read_text() == "float64\n" * 301
    data.read_csv(path, override_num_blocks=4).write_parquet(path.with_name("out"))
    assert [data.read_parquet(file).schema().types for file in path.with_name("out").iterdir()] == [[pa.float64()]] * 4


@pytest.mark.usefixtures("as_if_large")
def test_an_aggregate_reads_a_regular_file_once(save):
    source = data.read_csv(save("v\n" + "3\n" * 300), override_num_blocks=4)
    assert source.count() == 300
    assert "read_csv: columns" not in source.stats()


def test_files_with_different_dialects_and_columns_get_one_schema(save, tmp_path):
    save("ID,code,price\n1,12,3\n", "1.csv")
    save("Code;id;price;note\nA1;2;3,5;é\n", "2.csv")
    save(gzip.compress(b"ID\n3\n"), "3.CSV.GZ")
    assert data.read_csv(tmp_path).take_all() == [
        {"ID": 1, "code": "12", "price": 3.0, "note": None},
        {"ID": 2, "code": "A1", "price": 3.5, "note": "é"},
        {"ID": 3, "code": None, "price": None, "note": None},
    ]


# JSON


@pytest.mark.parametrize("form", ["lines", "array"])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([2**64 - 1, 2**64 - 2], None),
        ([2**70, 1], [str(2**70), "1"]),
        ([2**53 + 1, 0.5], [str(2**53 + 1), "0.5"]),
        (["Up", 1917, True, None], ["Up", "1917", "true", None]),
        (["2026-06-01T10:00:00+02:00", "2026-06-01T10:00:00Z"], None),
        ([math.nan, math.inf, 1.5], None),
        (["cut \ud83d", "\ude00", "😀"], ["cut \ufffd", "\ufffd", "😀"]),
        ([[1, "a"], {"b": 2}, 3], None),
        ([[None, 1.5], [], None], None),
    ],
    ids=range(9),
)
def test_json_that_python_reads_is_read_without_loss(save, as_if_large, form, values, expected):
    rows = [{"v": value} for value in values for _ in range(30)]
    text = json.dumps(rows) if form == "array" else "\n".join(map(json.dumps, rows))
    wanted = repr([value for value in expected or values for _ in range(30)])
    for blocks in (1, 3):
        assert repr(column(data.read_json(save(text), override_num_blocks=blocks), "v")) == wanted


def test_json_strings_stay_strings_unless_a_schema_declares_timestamps(save):
    path = save('{"at": "2026-01-01T10:00:00", "in": [{"at": "2026-01-01"}]}\n')
    row = json.loads(path.read_text())
    assert data.read_json(path).take_all() == data.read_json(path, lines=True).take_all() == [row]
    parsing = arrow_json.ParseOptions(explicit_schema=pa.schema({"at": pa.timestamp("s")}))
    assert data.read_json(path, parse_options=parsing).take_all() == [row | {"at": datetime.datetime(2026, 1, 1, 10)}]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_skipping_minority_types_does_not_depend_on_split_points(save):
    path = save("".join(json.dumps({"v": value}) + "\n" for value in (2**70, 0.5, 1, "a rare string in its own block")))
    for blocks in (1, 9):
        source = data.read_json(path, on_error="skip", override_num_blocks=blocks)
        assert column(source, "v") == [str(2**70), "0.5", "1"]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_an_explicit_json_schema_wins(save):
    parsing = arrow_json.ParseOptions(explicit_schema=pa.schema({"v": pa.float32()}))
    source = data.read_json(save('{"v": 1}\n{"v": "x"}\n{"v": 2}\n'), parse_options=parsing, on_error="skip")
    assert (repr(column(source, "v")), len(source.errors())) == ("[1.0, 2.0]", 1)


def test_json_objects_with_many_distinct_keys_do_not_become_columns(save, caplog):
    rows = [{"likes": {f"user{number}": 1}} for number in range(3000)]
    path = save("\n".join(map(json.dumps, rows)))
    materialized = data.read_json(path).materialize()
    assert materialized.take_all() == rows
    assert materialized.size_bytes() < 5 * path.stat().st_size
    assert not caplog.text
    with pytest.raises(ValueError, match=r"a\.csv: the rows have 3,000 distinct keys"):
        data.read_json(save("\n".join(json.dumps(row["likes"]) for row in rows))).count()


# Limits and damage


@pytest.mark.parametrize(
    ("reader", "content", "message"),
    [
        ("csv", "a\n" + "x" * 400_000, "longer than the limit"),
        ("text", "x" * 400_000, "longer than the limit"),
        ("json", '[{"a": "' + "x" * 3_000_000, "longer than the limit"),
        ("csv", "a," * 100_000 + "a\n", "100,001 columns"),
        ("json", '{"a":' * 70 + "1" + "}" * 70, "nested deeper"),
        ("json", '{"a":' * 5000 + "1" + "}" * 5000, "nested deeper"),
        ("json", '[{"a": 1},\n{"a" 2}]', "line 2: invalid JSON"),
        ("json", '[{"a": 1}', "invalid JSON"),
        ("csv", lzma.compress(CSV.encode())[:-20], "damaged xz"),
        ("csv", b"PAR1\x15\x04", "use read_parquet"),
        ("csv", "a,b\n1,2\n3\n", "line 3: Expected 2 columns"),
    ],
    ids=range(11),
)
def test_limit_and_format_errors_name_the_file_and_the_cause(save, monkeypatch, reader, content, message):
    monkeypatch.setattr(streams, "LINE_BYTES_MAX", 300_000)
    with pytest.raises((ValueError, OSError), match=rf"a\.csv.*{message}"):
        getattr(data, f"read_{reader}")(save(content, "a.csv.xz" if "xz" in message else "a.csv")).take_all()


def test_nesting_at_the_limit_is_read(save):
    text = '{"a":' * 60 + "1" + "}" * 60
    assert data.read_json(save(text)).take_all() == [json.loads(text)]


def test_a_compressed_file_is_streamed(save, monkeypatch):
    monkeypatch.setattr(streams, "CHUNK_BYTES", 1 << 16)
    monkeypatch.setattr(json_files, "SCAN_BYTES", 1 << 16)
    rows = [{"n": number} for number in range(50_000)]
    contents = {"csv": "n\n" + "".join(f"{row['n']}\n" for row in rows), "json": json.dumps(rows)}
    for kind, text in contents.items():  # the damage at the end is not reached
        source = getattr(data, f"read_{kind}")(save(gzip.compress(text.encode())[:-100], "a.gz"))
        assert source.take(1) == [{"n": 0}]
        with pytest.raises(OSError, match=r"(?i)truncated"):
            source.count()


# Properties

CELLS = [
    ["1", "0"],
    ["-5", "12", ""],
    ["2.5", "NA", "1e3"],
    ["true", "FALSE"],
    ["007", "+49", "9007199254740993", "18446744073709551615"],
    ["2026-01-31", "2026-01-31 10:00:00", "9999-12-31", "2026-01-31 10:00:00.5"],
    ["é", '5" long', '"a\nb"', '"x,;\t""y"""', '"\n\n"', '"stray', '"a" b'],
    [""],
]
VALUES = [[1, -2], [0.5], [2**63], [True], ["a", "2026-01-01"], [None], [[1], []], [[0.5]], [{"a": 1}, {"b": [None]}]]


def mostly(rng, pools, count):
    """Return values from one pool, with a few from others."""
    values = rng.choices(rng.choice(pools), k=count)
    for _ in range(rng.randrange(3)):
        values[rng.randrange(count)] = rng.choice(rng.choice(pools))
    return values


@pytest.mark.usefixtures("as_if_large")
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("kind", ["csv", "json"])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_the_result_does_not_depend_on_blocks_or_workers(save, tmp_path, monkeypatch, kind, seed):
    rng = random.Random(seed)
    context = data.DataContext.get_current()
    for _ in range(2):
        for number in range(2):
            rows = list(zip(*(mostly(rng, CELLS if kind == "csv" else VALUES, 60) for _ in "abc"), strict=True))
            if kind == "csv":
                lines = map(rng.choice(",;\t").join, ["abc", *rows])
            else:
                lines = (json.dumps(dict(zip("abc", row, strict=True))) for row in rows)
            save(rng.choice(["\n", "\r\n"]).join(lines), f"{number}.{kind}")
        results = set()
        for blocks, cpus, chunk in ((1, 1, 1 << 20), (3, 2, 300), (rng.randrange(4, 12), 2, rng.randrange(20, 200))):
            monkeypatch.setattr(streams, "CHUNK_BYTES", chunk)
            monkeypatch.setattr(context, "target_max_block_size", 20 * chunk)
            monkeypatch.setattr(context.execution_options.resource_limits, "cpu", cpus)
            source = getattr(data, f"read_{kind}")(tmp_path, override_num_blocks=blocks, on_error="skip")
            for consume in (source.take_all, source.iter_rows):
                try:
                    results.add(repr(list(consume())))
                except ConfigError:
                    results.add("ambiguous")
        assert len(results) == 1


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("kind", ["csv", "json"])
def test_written_files_are_read_back_unchanged(tmp_path, kind, seed):
    rng = random.Random(seed)
    strings = ["", " a ", "NA", "007", "a,b;c", 'say "x"', '"', "1,2\n3,4", "\r\n", "é😀", "\\", "#", "=1+1"]
    makers = {
        "id": lambda: rng.randrange(-(2**63), 2**63),
        "unsigned": lambda: rng.randrange(2**64),
        "float": lambda: rng.uniform(-1, 1) * 10.0 ** rng.randrange(-30, 30),
        "flag": lambda: rng.random() < 0.5,
        "text": lambda: rng.choice(strings),
        "digits": lambda: str(rng.randrange(100)),
    }
    if kind == "csv":
        makers["day"] = lambda: datetime.date.fromordinal(rng.randrange(700_000, 800_000))
        makers["time"] = lambda: datetime.datetime(2026, 1, 1) + datetime.timedelta(seconds=rng.uniform(0, 1e6))
    else:
        makers["nested"] = lambda: {"items": [rng.randrange(9) for _ in range(rng.randrange(3))]}
    rows = [{name: make() if rng.random() < 0.8 else None for name, make in makers.items()} for _ in range(200)]
    rows.append(dict.fromkeys(makers))
    getattr(
        data.from_arrow(
            data.from_items(rows, override_num_blocks=1).take_batch(999, batch_format="pyarrow"), override_num_blocks=3
        ),
        f"write_{kind}",
    )(tmp_path)
    assert getattr(data, f"read_{kind}")(tmp_path, override_num_blocks=rng.randrange(1, 20)).take_all() == rows


def test_a_utf16_text_file_is_not_split(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_text("line\n" * 100, "utf-16")
    assert data.read_text(tmp_path, encoding="utf-16", override_num_blocks=4).unique("text") == ["line"]


def test_read_binary_files_decompresses_by_extension(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"abc"))
    assert data.read_binary_files(tmp_path).take_all() == [{"bytes": b"abc"}]


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_a_file_that_is_listed_twice_is_read_at_both_positions(kind, tmp_path):
    for number in (1, 2):
        getattr(data.from_items([number]), f"write_{kind}")(tmp_path / str(number))
    for order in ([1, 2, 1], [1, 1, 2, 1, 2, 2]):
        source = getattr(data, f"read_{kind}")([tmp_path / str(number) for number in order])
        assert [row["item"] for row in source.take_all()] == order


@pytest.mark.parametrize("marker", ["None", "<NA>"])
def test_the_null_markers_of_python_leave_a_csv_column_numeric(tmp_path, marker):
    (tmp_path / "a.csv").write_text(f"x,word\n9.5,a\n{marker},{marker}\n10.5,b\n")
    rows = data.read_csv(tmp_path / "a.csv").take_all()
    assert rows == [{"x": 9.5, "word": "a"}, {"x": None, "word": marker}, {"x": 10.5, "word": "b"}]


@pytest.mark.parametrize("count", [1, 20_000])
@pytest.mark.parametrize("values", [[True, False], ["a", "b"], [1, "b"], [1.5, 2], [None]])
def test_nan_in_json_is_null_unless_the_column_has_numbers(tmp_path, values, count):
    files = [math.nan] * count, values * count, [*values, math.nan] * count
    for number, cells in enumerate(files):
        (tmp_path / f"{number}.jsonl").write_text("".join(json.dumps({"x": cell}) + "\n" for cell in cells))
    missing = math.nan if values in ([1.5, 2], [None]) else None
    read = {1: "1"} if values == [1, "b"] else {2: 2.0}
    expected = [missing if cell != cell else read.get(cell, cell) for cells in files for cell in cells]
    assert repr([row["x"] for row in data.read_json(tmp_path).take_all()]) == repr(expected)
