"""Files from other programs, and files that change: all values are read, or a message names the option to pass."""

import bz2
import contextlib
import csv
import datetime
import gzip
import io
import lzma
import math
import os
import pathlib
import struct
import zlib
from decimal import Decimal

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import numpy as np  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402
from pyarrow import csv as arrow_csv  # noqa: E402
from pyarrow import fs  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._engine.formats import parquet, streams  # noqa: E402
from zmesh.exceptions import ConfigError, SchemaError  # noqa: E402


def column(source, name):
    return [row[name] for row in source.take_all()]


# Parquet

USUAL, LAST = datetime.datetime(1960, 5, 5, 12, 0, 0, 5), datetime.datetime(9999, 12, 31)


def write_int96(path, values, **options):
    pq.write_table(pa.table({"t": values}), path, use_deprecated_int96_timestamps=True, **options)
    return path


@pytest.mark.parametrize("store_schema", [False, True])
@pytest.mark.parametrize(
    "values",
    [[USUAL, None, LAST], [datetime.datetime(1, 1, 1)], [[USUAL], None, [LAST]], [{"n": 1, "to": LAST}]],
)
def test_int96_timestamps_keep_their_years(tmp_path, values, store_schema):
    path = write_int96(tmp_path / "a.parquet", values, store_schema=store_schema, row_group_size=1)
    assert column(data.read_parquet(path, override_num_blocks=3), "t") == values


def test_int96_timestamps_keep_their_nanoseconds_or_name_the_option(tmp_path, monkeypatch):
    fine = pa.array([-(10**15) - 1, 10**18 + 1], pa.timestamp("ns"))
    source = data.read_parquet(write_int96(tmp_path / "a.parquet", fine))
    assert source.take_batch(batch_format="pyarrow")["t"].combine_chunks() == fine
    write_int96(tmp_path / "a.parquet", fine[1:])
    write_int96(tmp_path / "b.parquet", [LAST])
    with pytest.raises(ValueError, match=r"has nanoseconds.*coerce_int96_timestamp_unit='us'"):
        data.read_parquet(tmp_path).take_all()
    monkeypatch.setattr(parquet, "INT96_SAMPLE_ROWS", 1)
    with pytest.raises(ValueError, match=r"after 2262.*coerce_int96_timestamp_unit='us'"):
        data.read_parquet(tmp_path, on_error="skip").take_all()
    assert column(data.read_parquet(tmp_path, coerce_int96_timestamp_unit="us"), "t")[1] == LAST


@pytest.mark.parametrize("years", [range(2020, 2025), range(10, 0, -2), range(5)])
def test_a_named_range_index_of_pandas_is_a_column(tmp_path, years):
    pandas = pytest.importorskip("pandas")
    path = tmp_path / "a.parquet"
    frame = pandas.DataFrame({"a": range(5)}, pandas.RangeIndex.from_range(years, name="year"))
    frame.to_parquet(path, row_group_size=2)
    source = data.read_parquet(path, override_num_blocks=3)
    assert (source.columns(), source.take_all()) == (["a", "year"], frame.reset_index().to_dict("records"))
    assert column(data.read_parquet(path, columns=["year"]), "year") == [*years]
    assert column(source.filter(expr="a > 3"), "year") == [years[4]]
    data.from_arrow(pa.table(frame).sort_by([("a", "descending")])).repartition(1).write_parquet(tmp_path / "sorted")
    assert data.read_parquet(tmp_path / "sorted").columns() == ["a"]
    for other in (pa.table(frame)[:2], pa.table(frame.rename_axis(None))):
        pq.write_table(other, path)
        assert data.read_parquet(path).columns() == ["a"]


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: [x], lambda x: {"v": x}], ids=["flat", "list", "struct"])
def test_decimals_among_floats_are_not_rounded(tmp_path, wrap):
    def sources(text):
        tables = [pa.table({"a": [wrap(value)]}) for value in (Decimal(text), 0.5)]
        for number, table in enumerate(tables):
            pq.write_table(table, tmp_path / f"{number}.parquet")
        return data.read_parquet(tmp_path), data.from_arrow(tables).repartition(1)

    for text in ("9007199254740993", "0.12345678901234567891"):
        for source in sources(text):
            with pytest.raises(SchemaError, match="more digits than a float holds"):
                source.take_all()
    rounded = data.read_parquet(tmp_path, schema=pa.table({"a": [wrap(0.5)]}).schema)
    assert rounded.count() == len(rounded.take_all()) == 2
    for source in sources("879.93"):
        assert column(source, "a") == [wrap(879.93), wrap(0.5)]


def test_a_decimal_key_is_not_rounded_to_match_a_float():
    floats = data.from_items([{"k": float(2**53)}, {"k": 879.93}])
    assert column(data.from_items([{"k": Decimal("879.93")}]).join(floats, "inner", on="k"), "k") == [879.93]
    with pytest.raises(SchemaError, match="9007199254740993"):
        data.from_items([{"k": Decimal(2**53 + 1)}]).join(floats, "inner", on="k").take_all()


# Files that change


@pytest.mark.parametrize("blocks", [None, 4])
@pytest.mark.parametrize(
    ("read", "before", "after"),
    [
        (data.read_csv, "price,qty\n100,7\n", "qty,price\n7,100\n"),
        (data.read_csv, "price,qty\n100,7\n", "id;price\n007;1,5\n"),
        (data.read_csv, "a,b\n" + "1,2\n" * 100, "a,b\n" + "1,2\n" * 300),
        (data.read_json, '{"v":123}\n' * 9, '[{"w":1.5}]'),
        (data.read_text, "a\n" * 100, "a\n" * 300),
        (data.read_text, "a\n" * 100, "a\n"),
    ],
    ids=range(6),
)
def test_a_rewritten_file_has_its_schema_inferred_again(save, read, before, after, blocks):
    os.utime(path := save(before), (0, 0))
    unused, used = (read(path, override_num_blocks=blocks) for _ in range(2))
    used.take_all()
    save(after)
    assert used.take_all() == unused.take_all() == read(path).take_all()


def test_a_change_that_the_driver_cannot_see_is_an_error(save, tmp_path):
    os.utime(path := save("price,qty\n100,7\n"), (0, 0))
    source = data.read_csv(path)
    source.take_all()
    os.utime(save("qty,price\n7,100\n"), (0, 0))
    with pytest.raises(ValueError, match="has changed"):
        source.take_all()
    store = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    for read in (data.read_csv, data.read_text):
        source = read(save("a\n" * 100).name, filesystem=store, override_num_blocks=4)
        source.take_all()
        save("a\n" * 300)
        with pytest.raises(ValueError, match="has changed"):
            source.take_all()


# Compression and encodings

COMPRESS = {
    "xz": lzma.compress,
    "gzip": gzip.compress,
    "bz2": bz2.compress,
    "zstd": lambda content: pa.compress(content, "zstd", asbytes=True),
    "lz4": lambda content: pa.compress(content, "lz4", asbytes=True),
}


@pytest.mark.parametrize("codec", COMPRESS)
def test_no_stream_of_a_compressed_file_is_dropped(save, codec):
    first, second = map(COMPRESS[codec], (b"a,b\n1,2\n", b"3,4\n5,6\n"))
    assert column(data.read_csv(save(first + second, f"a.csv.{codec}")), "a") == [1, 3, 5]
    for rest in (b"3,4\n", b"3,4\n" * 9, b"\xff" + second[1:], second[:-9]):
        with pytest.raises(OSError, match=r"a\.csv"):
            data.read_csv(save(first + rest, f"a.csv.{codec}")).take_all()


@pytest.mark.expects_warnings("data.skipped_rows")
def test_xz_streams_may_be_padded(save):
    first, second = map(lzma.compress, (b"a,b\n1,2\n", b"3,4\n5,6\n"))
    for padding in (bytes(4), bytes(200_000)):
        assert column(data.read_csv(save(first + padding + second + padding, "a.xz")), "a") == [1, 3, 5]
    with pytest.raises(OSError, match="damaged xz"):
        data.read_binary_files(save(first + second[:30] + b"\xff" * 4 + second[34:], "a.xz")).take_all()
    skipping = data.read_csv(save(first + b"3,4\n", "a.xz"), on_error="skip")
    assert (column(skipping, "a"), len(skipping.errors())) == ([1], 1)


# CSV


@pytest.mark.parametrize(
    ("title", "table"),
    [
        ("Spectrum\n\n", "400,12\n401,15\n402,130\n"),
        ("# edge list\n", "1,2\n1,20\n3,4\n"),
        ("Sales\n\n", "2019,2020\n1,2\n3,4\n"),
        ("Spectrum\nrun 5\n", "400;12\n401;15\n402;3\n"),
        ("# made by x\n", "email\na@b\nc@d\n"),
        ("Report\n\n", "email\na@b\n"),
        ("Report\nMarch\n\n", "email\na@b\n"),
        ("Report\n", "amount\n1\n2\n3\n"),
        ("Report,\n", "name,2020\nBob,5\nAl,6\n"),
        ("Report,March,\n", "name,2020,2021\nBob,5,6\n"),
        ("Sales, March 2026\n\n", "id,amount\n1,1.5\n2,2.5\n"),
        ("Sales, March 2026\n", "id,amount\n1,1.5\n2,2.5\n"),
        ("Staff, March\n\n", "name,town\nAnn,Ulm\n"),
    ],
)
def test_a_title_is_skipped_or_the_error_names_the_skip_rows_to_pass(save, title, table):
    lines, expected = title.count("\n"), data.read_csv(save(table), skip_rows=0).take_all()
    try:
        assert data.read_csv(save(title + table)).take_all() == expected
    except ConfigError as error:
        assert f"skip_rows={lines}" in str(error)  # noqa: PT017
    assert data.read_csv(save(title + table), skip_rows=lines).take_all() == expected


@pytest.mark.parametrize(
    ("text", "is_doubtful"),
    [
        ("400,12\n401,15\n", True),
        ("5\n6\n7\n", True),
        ("1,5;2,5\n3;4\n", True),
        ("Al,31\nBo,40\nCy,41\n", True),
        ("Al,1990\nBo,1985\n", True),
        ("Al,NA,2026-01-02\nBo,4,2026-03-04\n", True),
        ("Al,true\nBo,false\n", True),
        ("id,1,2\n7,5,6\n", False),
        ("land,2025,2026-01\nDE,5,6\n", False),
        (",0\na,1\n", False),
        ("id,0,1,2\na,5,6,7\n", False),
        ("0,1,label\n5,6,a\n", False),
        ("0,1\n5,6\n", False),
        ("2019,2020\n5,6\n", False),
        ("name\nAnn\n\nBob\n\nCy\n", False),
        ("name,\nAnn,\nBob,\n", False),
        ("v\n12,5\n3\n", False),
    ],
)
def test_only_a_doubtful_header_is_an_error(save, text, is_doubtful):
    with pytest.raises(ConfigError, match="no header") if is_doubtful else contextlib.nullcontext():
        assert data.read_csv(save(text)).take_all()


def escaped(values, quoting=csv.QUOTE_NONNUMERIC):
    stream = io.StringIO()
    csv.writer(stream, doublequote=False, escapechar="\\", quoting=quoting).writerows([("id", "p"), *enumerate(values)])
    return stream.getvalue()


@pytest.mark.parametrize("chunk", [20, 1 << 20])
def test_backslash_escapes_apply_to_all_values_of_a_file(save, caplog, monkeypatch, chunk):
    monkeypatch.setattr(streams, "CHUNK_BYTES", chunk)
    values = [r"C:\x", r'C:\x "q"', "C:\\", r"\\host\x", '5"', 'a\n"b"\\\nc', '",', ""]
    assert column(data.read_csv(save(escaped(values)), override_num_blocks=3), "p") == values
    assert data.read_csv(save('a,"b\\""\n1,2\n')).take_all() == [{"a": 1, 'b"': 2}]
    assert column(data.read_csv(save(escaped(['x",y', "\\"]))), "p") == ['x",y', "\\"]
    doubled = 'id,p\n1,"C:\\"\n2,"\\\\host"\n3,"a\\""b"\n'
    assert column(data.read_csv(save(doubled)), "p") == ["C:\\", r"\\host", r"a\"b"]
    assert not caplog.messages


@pytest.mark.parametrize(("rows", "quoting"), [(300, csv.QUOTE_NONNUMERIC), (1, csv.QUOTE_MINIMAL)])
def test_undetected_backslash_escapes_are_an_error(save, rows, quoting):
    values = [*[r"C:\x"] * rows, 'say "q"']
    path = save(escaped(values, quoting))
    with pytest.raises(ConfigError, match="escape_char"):
        data.read_csv(path).take_all()
    assert column(data.read_csv(path, parse_options=arrow_csv.ParseOptions(escape_char="\\")), "p") == values


@pytest.mark.parametrize("null", ["NA", "NULL", "\\N"])
def test_a_null_without_quotes_differs_from_text_in_quotes(save, null):
    assert column(data.read_csv(save(f'"n","v"\n1,"DE"\n2,{null}\n3,"{null}"\n')), "v") == ["DE", None, null]
    assert column(data.read_csv(save(f'"n","v"\n1,DE\n2,{null}\n3,"a,b"\n')), "v") == ["DE", null, "a,b"]


@pytest.mark.parametrize("others", [{}, {"n": 1}])
@pytest.mark.parametrize(
    "values",
    [
        [datetime.time(9, 30), None],
        [datetime.time(9, 30, 0, 5)],
        [LAST, USUAL],
        [datetime.datetime(1, 1, 1, tzinfo=datetime.UTC)],
        [1.0, math.nan, None, 0.0],
        [math.nan],
        [math.inf, -math.inf, math.nan, 0.5],
    ],
)
def test_times_and_nan_round_trip_through_csv(tmp_path, values, others):
    data.from_arrow(pa.Table.from_pylist([{"v": value, **others} for value in values])).write_csv(tmp_path)
    assert [*map(str, column(data.read_csv(tmp_path), "v"))] == [*map(str, values)]


def test_nan_and_fractional_times_of_other_writers_are_not_read_like_those_of_write_csv(save):
    assert column(data.read_csv(save('"v","n"\n"nan","1"\n"3","2"\n')), "v") == [None, 3]
    assert column(data.read_csv(save('"v","n"\nnan,1\n3,2\n'), column_types={"v": int}), "v") == [None, 3]
    for text in ("v,n\n01:23:45.678,1\n", '"v","n"\n"01:23:45.678",1\n'):
        assert column(data.read_csv(save(text)), "v") == ["01:23:45.678"]


def test_no_option_is_ignored(save):
    path = save("Bob,3\nAl,4\n")
    for options in ({"header": None}, {"header": 0}, {"has_header": False}):
        with pytest.raises(TypeError, match="autogenerate_column_names"):
            data.read_csv(path, **options)
    data.read_csv(path, num_cpus=None, meta_provider=None, ray_remote_args=None)
    for name in ("quote_char", "compression"):
        with pytest.raises(TypeError, match=f"no option '{name}'"):
            data.read_csv(path, **{name: None})


def test_a_malformed_url_does_not_show_its_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    rest = "@bucket/d?endpoint_override=127.0.0.1:9&scheme=http&region=us-east-1"
    paths = [f"s3://KEY:SECRET {rest}", f"s3://KEY:SECRET\n{rest}", pathlib.Path(f"s3://KEY:SECRET{rest}")]
    for use in (data.read_csv, data.range(1).write_csv):
        for path in paths:
            with pytest.raises(ValueError, match=r"\*\*\*@bucket") as caught:
                use(path)
            assert "SECRET" not in str(caught.value)
    with pytest.raises(ValueError, match=r"s3://\*\*\*@bucket/d to filesystem="):
        data.read_csv("s3://KEY:SECRET@bucket/d", filesystem=fs.LocalFileSystem())
    assert not os.listdir()


# Images


def png(color_type, samples):
    def chunk(kind, content):
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))

    header, row = struct.pack(">IIBBBBB", 1, 1, 16, color_type, 0, 0, 0), b"\0" + b"\x0f\xff" * samples
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(row)) + chunk(b"IEND", b"")


def tiff():
    tags = {256: 1, 257: 1, 258: 16, 262: 2, 273: 8, 277: 3, 279: 6}
    entries = b"".join(struct.pack("<HHII", tag, 4, 1, value) for tag, value in tags.items())
    return b"II*\0" + struct.pack("<I", 14) + b"\xff\x0f" * 3 + struct.pack("<H", len(tags)) + entries + bytes(4)


@pytest.mark.parametrize(
    "content", [png(2, 3), png(4, 2), png(6, 4), tiff(), b"P6 1 1 65535\n" + b"\x0f\xff" * 3], ids=range(5)
)
def test_images_with_16_bit_color_need_a_mode(save, content):
    data.read_images(save(content, "a.png"), mode="RGB").take_all()
    assert column(data.read_images(save(png(0, 1), "b.png")), "image")[0].tolist() == [[4095]]
    with pytest.raises(ValueError, match="16 bits per channel"):
        data.read_images(save(content, "a.png")).take_all()


@pytest.mark.parametrize(
    ("value", "dtype", "kind"), [(4000, "uint16", "webp"), (4000, "uint16", "gif"), (0.5, "float32", "webp")]
)
def test_pixels_that_a_format_would_change_are_refused(tmp_path, value, dtype, kind):
    source = data.from_items([{"image": np.full((2, 2), value, dtype)}])
    with pytest.raises(SchemaError, match=f"{kind} cannot store the {dtype} values"):
        source.write_images(tmp_path, "image", kind)
    source.write_images(tmp_path, "image", "tiff")
    assert column(data.read_images(tmp_path), "image")[0].tolist() == [[value] * 2] * 2
