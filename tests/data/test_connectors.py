"""Delta Lake, Iceberg, Excel, audio and video files written by their own libraries, and the Arrow stream export."""

import contextlib
import datetime as dt
import functools
import io
import json
import re
import zipfile

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import numpy as np  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402
from zmesh.exceptions import SchemaError  # noqa: E402


def library(name):
    return pytest.importorskip(name, reason="in the extra `libraries`")


def test_duckdb_and_polars_accept_a_dataset():
    rows = data.from_items([{"a": 1}, {"a": 2.5, "b": "x"}])
    with library("duckdb").connect() as database:
        assert database.sql("select sum(a), count(b) from rows").fetchall() == [(3.5, 1)]
    assert library("polars").DataFrame(rows).rows() == [(1, None), (2.5, "x")]
    assert pa.table(data.range(0)).column_names == ["id"]
    with pytest.raises(SchemaError, match="Python objects"):
        pa.table(data.from_items([object()]))


@pytest.mark.parametrize("configuration", [None, {"delta.enableDeletionVectors": "true"}])
def test_read_delta_handles_deletes_added_columns_and_time_travel(configuration, tmp_path):
    delta = library("deltalake")
    first = pa.table({"id": [1, 2, 3], "town": ["a b/c", "a b/c", None]})
    delta.write_deltalake(tmp_path, first, partition_by=["town"], configuration=configuration)
    before = data.read_delta(tmp_path)
    delta.DeltaTable(tmp_path).delete("id = 2")
    delta.write_deltalake(
        tmp_path, pa.table({"id": [4], "town": ["d"], "New.Size": [5]}), mode="append", schema_mode="merge"
    )
    rows = [tuple(row.values()) for row in data.read_delta(tmp_path).sort("id").take_all()]
    assert rows == [(1, "a b/c", None), (3, None, None), (4, "d", 5)]
    assert before.sort("id").take_all() == data.read_delta(tmp_path, 0).sort("id").take_all() == first.to_pylist()
    assert data.read_delta(tmp_path, columns=["town"]).count() == 3
    delta.DeltaTable(tmp_path).delete()
    assert data.read_delta(tmp_path).take_all() == []


def test_delta_with_an_unknown_feature_is_refused(tmp_path):
    library("deltalake").write_deltalake(tmp_path, pa.table({"id": [1]}))
    protocol = {
        "minReaderVersion": 3,
        "minWriterVersion": 7,
        "readerFeatures": ["future"],
        "writerFeatures": ["future"],
    }
    (tmp_path / f"_delta_log/{1:020}.json").write_text(json.dumps({"protocol": protocol}))
    with pytest.raises(Exception, match="future"):
        data.read_delta(tmp_path)


def test_write_delta_commits_all_rows_or_none(tmp_path):
    delta, path = library("deltalake"), tmp_path / "table"
    data.range(4).with_column("odd", col("id") % 2).write_delta(path, partition_by=["odd"])
    data.from_items([{"id": 10, "odd": 0, "note": "x"}]).write_delta(path)
    data.range(1).write_delta(path, mode="ignore")
    with pytest.raises(FileExistsError):
        data.range(1).write_delta(path, mode="error")
    with pytest.raises(SchemaError, match="cast it first"):
        data.from_items([{"id": 1.5, "odd": 1}]).write_delta(path)
    with pytest.raises(SchemaError, match="would lose data"):
        data.from_arrow(pa.table({"odd": [1], "at": pa.array([1], pa.timestamp("ns", "UTC"))})).write_delta(path)
    assert (delta.DeltaTable(path).version(), data.read_delta(path).sum("id")) == (1, 16)
    data.read_delta(path).filter(expr="id > 5").write_delta(path, mode=data.SaveMode.OVERWRITE)
    assert pa.table(delta.DeltaTable(path).scan()).to_pylist() == [{"id": 10, "odd": 0, "note": "x"}]


@pytest.mark.slow
def test_read_iceberg_handles_deletes_renamed_columns_and_snapshots(tmp_path):
    options = {"name": "test", "type": "sql", "uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": tmp_path.as_uri()}
    first = pa.table({"id": [1, 2], "town": ["a", "b"]})
    read = functools.partial(data.read_iceberg, table_identifier="shop.sales", catalog_kwargs=options)
    with library("pyiceberg.catalog").load_catalog(**options) as catalog:
        catalog.create_namespace("shop")
        table = catalog.create_table("shop.sales", first.schema)
        assert read().take_all() == []
        with pytest.raises(TypeError, match="row_filter must be"):
            read(row_filter=col("id") > 1)
        table.append(first)
        snapshot = table.current_snapshot().snapshot_id
        table.delete("id = 2")
        table.update_schema().rename_column("town", "city").add_column(
            "size", library("pyiceberg.types").LongType()
        ).commit()
        table.append(pa.table({"id": [3], "city": ["c"], "size": [7]}))
        table.update_schema().add_column("town", library("pyiceberg.types").StringType()).commit()
        assert read(snapshot_id=snapshot, row_filter="town is null").count() == 0
        table.update_schema().delete_column("town").commit()
    for name in ("town", "city"):
        assert read(snapshot_id=snapshot, row_filter=f"{name} = 'b'").sum("id") == 2
    assert read().sort("id").take_all() == [{"id": 1, "city": "a", "size": None}, {"id": 3, "city": "c", "size": 7}]
    assert read(snapshot_id=snapshot).take_all() == first.to_pylist()
    assert read(row_filter="city = 'a'").sum("id") == 1
    assert read().select_columns("size").sort("size").take_all() == [{"size": 7}, {"size": None}]


def add_delete_file(table, path, rows, content, **fields):
    """Commit a delete file, as Spark and Flink do. PyIceberg itself only rewrites data files."""
    manifest = library("pyiceberg.manifest")
    library("pyarrow.parquet").write_table(rows, path)
    file = manifest.DataFile.from_args(
        content=manifest.DataFileContent[content],
        file_path=path.as_uri(),
        file_format=manifest.FileFormat.PARQUET,
        partition=library("pyiceberg.typedef").Record(),
        record_count=len(rows),
        file_size_in_bytes=path.stat().st_size,
        **fields,
    )
    file.spec_id = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manifest.ManifestWriterV2, "content", lambda self: manifest.ManifestContent.DELETES)
        with table.transaction() as transaction, transaction.update_snapshot().fast_append() as update:
            update.append_data_file(file)


def test_iceberg_applies_position_deletes_and_refuses_equality_deletes(tmp_path):
    options = {"name": "test", "type": "sql", "uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": tmp_path.as_uri()}
    rows = pa.table({"id": range(6), "town": list("ababab")})
    read = functools.partial(data.read_iceberg, table_identifier="shop.sales", catalog_kwargs=options)
    with library("pyiceberg.catalog").load_catalog(**options) as catalog:
        catalog.create_namespace("shop")
        table = catalog.create_table("shop.sales", rows.schema, properties={"write.parquet.row-group-limit": "2"})
        table.append(rows)
        before, (task,) = table.current_snapshot().snapshot_id, table.scan().plan_files()
        table.append(pa.table({"id": [6], "town": ["a"]}))
        for number, positions in enumerate(([0, 3], [3, 5])):
            deleted = pa.table({"file_path": [task.file.file_path] * 2, "pos": positions})
            add_delete_file(table, tmp_path / f"{number}.parquet", deleted, "POSITION_DELETES")
        assert [row["id"] for row in read().sort("id").take_all()] == [1, 2, 4, 6]
        assert read().count() == 4
        assert read(row_filter="town = 'b'").sum("id") == 1
        add_delete_file(table, tmp_path / "ids.parquet", pa.table({"id": [1]}), "EQUALITY_DELETES", equality_ids=[1])
    with pytest.raises(ValueError, match="equality deletes"):
        read()
    assert read(snapshot_id=before).count() == 6


def workbook(path, rows):
    book = library("openpyxl").Workbook()
    for row in rows:
        book.active.append(row)
    book.save(path / "a.xlsx")
    return path


@pytest.mark.parametrize("above", [[], [[]], [["Sales"]], [["Sales"], ["Author", "Ada"], ["Year", 2026], []]])
@pytest.mark.parametrize("margin", [[], [None]])
def test_a_workbook_with_a_title_and_gaps_reads_like_a_clean_one(above, margin, tmp_path):
    day = dt.datetime(2026, 1, 31)
    rows = [*above, ["zip", "day ", "amount"], ["01067", day, 3], [], [" "], ["50667", None, 1.5]]
    assert data.read_excel(workbook(tmp_path, [margin + row for row in rows])).take_all() == [
        {"zip": "01067", "day": day, "amount": 3},
        {"zip": "50667", "day": None, "amount": 1.5},
    ]


def test_error_cells_are_null_and_uncalculated_formulas_are_an_error(tmp_path):
    source = data.read_excel(workbook(tmp_path, [["a", "b"], [1, "#N/A"], ["x", 2]]))
    assert source.take_all() == [{"a": "1", "b": None}, {"a": "x", "b": 2}]
    with pytest.raises(ValueError, match="available sheets"):
        data.read_excel(tmp_path, sheet_name="other").count()
    with pytest.raises(ValueError, match="formula in A2"):
        data.read_excel(workbook(tmp_path, [["a"], ["=1+1"]])).count()
    assert data.read_excel(workbook(tmp_path, [["a", "b"], [1, 2], [], [3, 4, "a", "note"]])).sum("a") == 4


def test_a_header_may_have_an_unnamed_first_column(tmp_path):
    assert data.read_excel(workbook(tmp_path, [[None, "v"], ["x", 5], ["y", 6]])).sum("v") == 11


def test_delta_refuses_partition_values_that_would_change(tmp_path):
    library("deltalake")
    with pytest.raises(SchemaError, match="has bytes"):
        data.from_items([{"key": b"a", "v": ""}]).write_delta(tmp_path, partition_by=["key"])
    data.from_items([{"key": "a", "v": ""}]).write_delta(tmp_path, partition_by="key")
    with pytest.raises(SchemaError, match="empty string"):
        data.from_items([{"key": "", "v": ""}]).write_delta(tmp_path)
    assert data.read_delta(tmp_path).take_all() == [{"key": "a", "v": ""}]


def test_times_ascend_in_an_avi_file_with_b_frames(tmp_path):
    av = library("av")
    with av.open(tmp_path / "a.avi", "w") as container:
        stream = container.add_stream("libx264", rate=10, width=32, height=16, options={"x264-params": "b-adapt=0"})
        for _ in range(30):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((16, 32, 3), np.uint8))))
        container.mux(stream.encode())
    starts = [row["frame_timestamp"][0] for row in data.read_videos(tmp_path, include_timestamps=True).take_all()]
    assert np.diff(starts) == pytest.approx([0.1] * 29)


def test_read_audio_returns_the_samples_and_the_rate(tmp_path):
    stereo = np.array([[0.5, -0.25]] * 30)
    library("soundfile").write(tmp_path / "a.wav", stereo, 8000)
    library("soundfile").write(tmp_path / "b.flac", stereo[:20, 0], 16_000)
    rows = [(row["amplitude"].tolist(), row["sample_rate"]) for row in data.read_audio(tmp_path).take_all()]
    assert rows == [(stereo.T.tolist(), 8000), ([[0.5] * 20], 16_000)]


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv", "a.avi"])
def test_read_videos_returns_frames_with_indexes_and_timestamps(name, tmp_path):
    av = library("av")
    with av.open(tmp_path / name, "w") as container:
        stream = container.add_stream("mpeg4", rate=10, width=32, height=16)
        for index in range(10):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.full((16, 32, 3), (20 * index, 0, 0), "uint8"))))
        container.mux(stream.encode())
    batch = data.read_videos(tmp_path, include_timestamps=True).take_batch()
    assert (batch["frame"].shape, batch["frame_index"].tolist()) == ((10, 16, 32, 3), list(range(10)))
    assert batch["frame"][:, 0, 0, 0].tolist() == pytest.approx(list(range(0, 200, 20)), abs=6)
    assert batch["frame_timestamp"][3].tolist() == pytest.approx([0.3, 0.4])


@pytest.mark.parametrize(("reader", "package"), [("excel", "openpyxl"), ("audio", "soundfile"), ("videos", "av")])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_corrupt_file_is_named_or_skipped(reader, package, save):
    library(package)
    read, path = getattr(data, f"read_{reader}"), save("nothing of the kind", "broken")
    with pytest.raises(ValueError, match="broken"):
        read(path).count()
    assert read(path, on_error="skip").count() == 0


def check_truncations(read, path):
    """Check that truncations raise. Return the row counts of the intact file, and of a truncated one when skipping."""
    content, rows = path.read_bytes(), read(path).count()
    for share in (0.31, 0.83, 0.57):
        path.write_bytes(content[: int(len(content) * share)])
        with pytest.raises(ValueError, match=path.name):
            read(path).count()
    lenient = read(path, on_error="skip")
    kept = lenient.count()
    assert [error["file"] for error in lenient.errors()] == [str(path)]
    return rows, kept


@pytest.mark.parametrize("extension", ["wav", "rf64", "aiff", "flac", "ogg", "mp3"])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_truncated_audio_is_an_error(extension, tmp_path):
    path = tmp_path / f"a.{extension}"
    library("soundfile").write(path, np.random.default_rng(0).uniform(-0.5, 0.5, 50_001), 16_000)
    assert check_truncations(data.read_audio, path) == (1, 0)


def write_noise(av, path, codec, options):
    with av.open(path, "w", options=options) as container:
        stream = container.add_stream(codec, rate=25, width=64, height=48)
        for pixels in np.random.default_rng(0).integers(0, 256, (30, 48, 64, 3), np.uint8):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        container.mux(stream.encode())


@pytest.mark.parametrize(
    ("name", "codec", "options"),
    [
        ("a.mp4", "mpeg4", {"movflags": "faststart"}),
        ("a.mov", "mpeg4", {"movflags": "frag_keyframe+empty_moov"}),
        ("a.mkv", "mpeg4", {}),
        ("a.mkv", "mpeg4", {"live": "1"}),
        ("a.avi", "mpeg4", {}),
        ("a.flv", "flv", {}),
        ("a.wmv", "wmv2", {}),
        ("a.mpg", "mpeg1video", {}),
        ("a.vob", "mpeg2video", {}),
        ("a.ts", "mpeg2video", {}),
    ],
)
@pytest.mark.expects_warnings("data.skipped_rows")
def test_truncated_video_is_an_error(name, codec, options, tmp_path):
    write_noise(library("av"), tmp_path / name, codec, options)
    rows, kept = check_truncations(data.read_videos, tmp_path / name)
    assert 0 < kept < rows == 30


def test_unknown_lengths_and_trailing_bytes_are_not_taken_for_truncation(save, tmp_path):
    library("soundfile").write(tmp_path / "a.wav", np.zeros(100), 8000)
    content = (tmp_path / "a.wav").read_bytes()
    save(content[:4] + b"\xff" * 4 + content[8:40] + b"\xff" * 4 + content[44:], "piped.wav")
    save(content + b"some trailing text", "tagged.wav")
    assert data.read_audio(tmp_path).take_batch()["amplitude"].shape == (3, 1, 100)
    for name in ("a.mp4", "a.mkv", "a.avi"):
        write_noise(library("av"), tmp_path / name, "mpeg4", {})
        assert data.read_videos(save((tmp_path / name).read_bytes() + b"some trailing text", name)).count() == 30


@pytest.mark.parametrize("is_shared", [False, True])
def test_escapes_in_a_workbook_are_decoded_once(is_shared, tmp_path):
    stored = "a_x000D_b _x005F_x000D_ x005F_ _xD83D__xDE00_"
    with zipfile.ZipFile(workbook(tmp_path, [["text"], [0]]) / "a.xlsx") as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    constants = library("openpyxl.xml.constants")
    cell = '<c t="s"><v>0</v></c>' if is_shared else f'<c t="inlineStr"><is><t>{stored}</t></is></c>'
    namespace = f'xmlns="{constants.SHEET_MAIN_NS}"'
    parts["xl/worksheets/sheet1.xml"] = (
        f"<worksheet {namespace}><sheetData>{f'<row>{cell}</row>' * 2}</sheetData></worksheet>"
    )
    parts["xl/sharedStrings.xml"] = f"<sst {namespace}><si><t>{stored}</t></si></sst>"
    entry = f'<Override PartName="/xl/sharedStrings.xml" ContentType="{constants.SHARED_STRINGS}"/>'
    parts["[Content_Types].xml"] = parts["[Content_Types].xml"].replace("</Types>", f"{entry}</Types>")
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    text = "a\rb _x000D_ x005F_ \U0001f600"
    assert data.read_excel(tmp_path).take_all() == [{text: text}]


def workbooks(folder, *sheets):
    for number, rows in enumerate(sheets):
        (workbook(folder, rows) / "a.xlsx").rename(folder / f"{number}.xlsx")
    return folder


@pytest.mark.parametrize(
    ("rows", "names", "error"),
    [
        ([["Report:", "Sales"], [], ["Region", 2024, 2025], ["North", 1, 2]], ["Region", "2024", "2025"], ""),
        ([["Staff"], ["name", "town"], ["a", "b"]], ["name", "town"], ""),
        ([["Staff", "all"], ["w", "x", "y", "z"], ["a", "b", "c", "d"]], ["w", "x", "y", "z"], ""),
        ([[None, "Report"], ["a", "b", "c"], ["x", "y", "z"], ["u", "v", "w"]], ["a", "b", "c"], ""),
        ([["Sales"], ["region", 2022, 2023], ["n", 1, 2], ["s", 3, 4]], ["region", "2022", "2023"], ""),
        ([["Sales"], [None, 2022, 2023], ["n", 1, 2], ["s", 3, 4]], ["", "2022", "2023"], ""),
        ([["Sales"], ["region", 1, 2], ["n", 5, 6], ["s", 3, 4]], ["region", "1", "2"], "skip_rows=1"),
        ([["Sales"], ["region", dt.datetime(2024, 1, 2)], ["n", 1]], ["region", "2024-01-02 00:00:00"], ""),
        ([[None, "town"], ["Ada", "London"], ["Max", "Kiel"]], ["", "town"], "if it is a title"),
        ([["year"], [2020, "note"], [2021], [2022]], ["year", ""], ""),
        ([["Staff"], [], ["name"], ["a"]], ["name"], ""),
        ([["a", "b"], [1, 2], ["Total", 2]], ["a", "b"], ""),
        ([[1.5, 2], [3, 4]], ["1.5", "2"], "no header"),
        ([["Al", 31], ["Bo", 40], ["Cy", 41]], ["Al", "31"], "no header"),
        ([["name", "age"], ["Al", 31, "check"], ["Bo", 40], ["Cy", 41]], ["name", "age", ""], ""),
        ([["name", "age"], ["Al", 31, "check"], ["Bo", 40, "done"]], ["name", "age", ""], ""),
        ([["name", "town"], ["Al", "Ulm", None, "check"], ["Bo", "Rom"]], ["name", "town", ""], ""),
        (
            [["Staff", "all"], ["name", "town", "team", "note"], ["Al", "Ulm", "a"]],
            ["name", "town", "team", "note"],
            "",
        ),
        ([["Staff", "all"], ["name", "age", "note"], ["Al", 31], ["Bo", 40]], ["name", "age", "note"], ""),
        ([["a", "b"], [1, 2], ["a", "b"], [3, 4]], ["a", "b"], "header is repeated"),
    ],
)
def test_the_header_of_a_workbook_is_checked_as_in_csv(rows, names, error, tmp_path):
    options = {}
    if error:
        with pytest.raises(ValueError, match=error):
            data.read_excel(workbook(tmp_path, rows)).take_all()
        options = {"column_types": {"a": str}} if "repeated" in error else {"skip_rows": int(error == "skip_rows=1")}
    assert [*data.read_excel(workbook(tmp_path, rows), **options).take_all()[0]] == names


def test_a_table_above_a_wider_one_is_not_skipped_as_a_title(tmp_path):
    rows = [["id", "n"], [1, 2], [2, 4], [3, 6], [], ["w", "x", "y", "z"], [1, 2, 3, 4]]
    with pytest.raises(ValueError, match="skip_rows=5"):
        data.read_excel(workbook(tmp_path, rows)).count()


def test_workbooks_get_one_schema(tmp_path):
    first = [["article", "sold", "code"], [1001, 1, "12"], [1002, "NA", "NA"]]
    source = data.read_excel(workbooks(tmp_path, first, [["Article", "sold", "note"], ["A-7", 2.5, True]]))
    assert [tuple(row.values()) for row in source.take_all()] == [
        ("1001", 1.0, "12", None),
        ("1002", None, "NA", None),
        ("A-7", 2.5, None, True),
    ]
    typed = data.read_excel(tmp_path, column_types={"sold": str, "code": int}).take_all()
    assert [(row["sold"], row["code"]) for row in typed] == [("1", 12), ("NA", None), ("2.5", None)]
    with pytest.raises(ValueError, match=r"1\.xlsx: column 'sold'"):
        data.read_excel(tmp_path, column_types={"sold": int}).take_all()
    with pytest.raises(ValueError, match="column_types has 'price'"):
        data.read_excel(tmp_path, column_types={"price": int}).take_all()


def test_large_integers_among_floats_in_a_workbook_are_text(tmp_path):
    rows = data.read_excel(workbook(tmp_path, [["a"], [2**53 + 2], [0.5]])).take_all()
    assert rows == [{"a": str(2**53 + 2)}, {"a": "0.5"}]


@pytest.mark.parametrize(
    "cells",
    [[1, "12345678901234567891", "12345678901234567892"], [1.5, "9007199254740993"], [1.5, "-9007199254740993"]],
)
def test_long_integers_in_text_cells_keep_their_digits(cells, tmp_path):
    rows = data.read_excel(workbook(tmp_path, [["id"], *([cell] for cell in cells)])).take_all()
    assert [row["id"] for row in rows] == [*map(str, cells)]


@pytest.mark.parametrize("kind", [pa.timestamp("s"), pa.date64(), pa.time64("us"), pa.duration("s")])
def test_plain_numbers_in_a_workbook_are_not_read_as_times(kind, tmp_path):
    with pytest.raises(ValueError, match="has plain numbers"):
        data.read_excel(workbook(tmp_path, [["d"], [45000], [45001]]), column_types={"d": kind}).take_all()


def test_whole_numbers_that_are_formatted_with_decimals_are_floats(tmp_path, caplog):
    book = library("openpyxl").load_workbook(
        workbook(tmp_path, [["price", "pieces", "id"], [3, 3, 1], [None, 4, 2]]) / "a.xlsx"
    )
    book.active["A2"].number_format, book.active["B2"].number_format = "#,##0.00", '0" pcs.0"'
    book.active["C2"].number_format = "#,##0.00"
    book.save(tmp_path / "a.xlsx")
    types = data.read_excel(tmp_path).take_batch(batch_format="pyarrow").schema.types
    assert types == [pa.float64(), pa.int64(), pa.int64()]
    assert not caplog.text


@pytest.mark.parametrize("is_calculated", [False, True])
def test_a_formula_with_a_placeholder_result_is_an_error(is_calculated, tmp_path):
    with zipfile.ZipFile(workbook(tmp_path, [["a"], ["=1+1"]]) / "a.xlsx") as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w") as archive:
        for name, text in parts.items():
            text = re.sub("<v ?/>|<v></v>", "<v>0</v>", text)
            archive.writestr(name, text.replace('fullCalcOnLoad="1"', "") if is_calculated else text)
    with contextlib.nullcontext() if is_calculated else pytest.raises(ValueError, match="formula in A2"):
        assert data.read_excel(tmp_path).take_all() == [{"a": 0}]


@pytest.mark.parametrize("number_format", ["00000", "00\\-000", '"D-"00000;@'])
def test_leading_zeros_of_a_number_format_are_kept_in_text(number_format, tmp_path, caplog):
    book = library("openpyxl").load_workbook(workbook(tmp_path, [["zip"], [50667], [], [1067]]) / "a.xlsx")
    book.active["A2"].number_format = book.active["A4"].number_format = number_format
    book.save(tmp_path / "a.xlsx")
    assert data.read_excel(tmp_path, column_types={"zip": str}).take_all() == [{"zip": "50667"}, {"zip": "01067"}]
    assert not caplog.messages
    assert data.read_excel(tmp_path).take_all() == [{"zip": 50667}, {"zip": 1067}]


@pytest.mark.parametrize(("last", "expected"), [(3, ["2", "1.500", "3"]), ("0.25", [2, 1.5, 0.25])])
def test_text_with_a_possible_thousands_separator_is_not_converted(last, expected, tmp_path):
    rows = data.read_excel(workbook(tmp_path, [["n"], [2], ["1.500"], [last]])).take_all()
    assert [row["n"] for row in rows] == expected
    assert data.read_excel(tmp_path, column_types={"n": float}).take_all()[1] == {"n": 1.5}


@pytest.mark.parametrize("extension", ["ogg", "flac", "wav", "aiff", "mp3"])
def test_short_concatenated_recordings_are_read_whole(extension, tmp_path):
    soundfile, path = library("soundfile"), tmp_path / f"a.{extension}"
    library("av")

    def encode(length, rate=16_000):
        soundfile.write(path, np.sin(np.arange(length) / 9) / 2, rate)
        return path.read_bytes(), soundfile.read(path, dtype="float32")[0]

    contents, parts = zip(*map(encode, (8000, 1001, 300)), strict=True)
    other_rate, _ = encode(1000, 8000)
    path.write_bytes(b"".join(contents))
    (samples,) = data.read_audio(path).take_all()[0]["amplitude"]
    if extension == "mp3":  # the padding of the later recordings remains
        assert len(samples) >= 9301
        return
    assert samples.tolist() == np.concatenate(parts).tolist()
    path.write_bytes(contents[0] + other_rate)
    with pytest.raises(ValueError, match="different sample rates"):
        data.read_audio(path).count()


def delta_ids(path):
    return sorted(pa.table(library("deltalake").DeltaTable(path).scan())["id"].to_pylist())


def test_a_delta_overwrite_does_not_silently_undo_commits_since_the_read(tmp_path):
    delta = library("deltalake")
    data.range(2).write_delta(tmp_path)
    stale = data.read_delta(tmp_path, columns=["id"]).sort("id")
    delta.write_deltalake(tmp_path, pa.table({"id": [100]}), mode="append")
    with pytest.raises(delta.exceptions.CommitFailedError, match=r"nothing was written.*version=0"):
        stale.write_delta(f"{tmp_path}/", mode="overwrite")
    assert delta_ids(tmp_path) == [0, 1, 100]

    current = data.read_delta(tmp_path)
    delta.DeltaTable(tmp_path).optimize.compact()
    current.write_delta(tmp_path, mode="overwrite")
    data.read_delta(tmp_path, 0).write_delta(tmp_path, mode="overwrite")
    assert delta_ids(tmp_path) == [0, 1]

    backup = data.read_delta(tmp_path)
    data.range(1).write_delta(tmp_path)
    with pytest.raises(delta.exceptions.CommitFailedError, match="call read_delta again"):
        backup.write_delta(tmp_path, mode="overwrite")

    materialized = data.read_delta(tmp_path).materialize()
    delta.write_deltalake(tmp_path, pa.table({"id": [100]}), mode="append")
    data.read_delta(tmp_path).count()
    with pytest.raises(delta.exceptions.CommitFailedError, match="call read_delta again"):
        materialized.write_delta(tmp_path, mode="overwrite")
    assert delta_ids(tmp_path) == [0, 0, 1, 100]


@pytest.mark.parametrize(("change", "expected"), [("delete", [0, 2]), ("update", [0, 2, 7]), ("add", [0, 1, 2, 9])])
def test_a_delta_append_is_retried_after_a_conflict(change, expected, tmp_path, monkeypatch):
    delta = library("deltalake")
    write = delta.write_deltalake
    write(tmp_path, pa.table({"id": [1, 2]}))

    def write_after_a_change(*args, **kwargs):
        monkeypatch.undo()
        if change == "delete":
            delta.DeltaTable(tmp_path).delete("id = 1")
        elif change == "update":
            delta.DeltaTable(tmp_path).update(new_values={"id": 7}, predicate="id = 1")
        else:
            write(tmp_path, pa.table({"id": [9], "new": ["x"]}), mode="append", schema_mode="merge")
        write(*args, **kwargs)

    monkeypatch.setattr(delta, "write_deltalake", write_after_a_change)
    data.range(1).write_delta(tmp_path)
    assert delta_ids(tmp_path) == expected
    assert ("new" in data.read_delta(tmp_path).columns()) == (change == "add")


@pytest.mark.parametrize("mode", ["append", "overwrite"])
def test_a_lasting_delta_conflict_says_that_nothing_was_written(mode, tmp_path, monkeypatch):
    delta = library("deltalake")
    write = delta.write_deltalake
    write(tmp_path, pa.table({"id": [1]}))
    with pytest.raises(SchemaError, match="is string, but int64 in the Delta table; cast it first"):
        data.from_items([{"id": "x"}]).write_delta(tmp_path)

    def write_after_an_overwrite(*args, **kwargs):
        write(tmp_path, pa.table({"id": [5]}), mode="overwrite")
        write(*args, **kwargs)

    monkeypatch.setattr(delta, "write_deltalake", write_after_an_overwrite)
    with pytest.raises(delta.exceptions.CommitFailedError, match=r"another writer.*nothing was written"):
        data.range(1).write_delta(tmp_path, mode=mode)
    assert delta_ids(tmp_path) == [5]


class Pipe(io.RawIOBase):
    """An unseekable stream, which keeps an encoder from filling in the lengths afterwards."""

    content = b""

    def writable(self):
        return True

    def write(self, part):
        self.content += bytes(part)
        return len(part)


@pytest.mark.parametrize("form", ["streamed", "joined"])
@pytest.mark.parametrize(
    ("extension", "codec"), [("mp3", "libmp3lame"), ("ogg", "libopus"), ("flac", "flac"), ("wav", "pcm_s16le")]
)
def test_streamed_and_joined_recordings_are_read_in_full(extension, codec, form, tmp_path):
    av, path, pipe, rate = library("av"), tmp_path / f"a.{extension}", Pipe(), 48_000
    sound = np.sin(np.arange(3 * rate, dtype="float32") / 20) / 10
    sound[: rate // 2] = np.random.default_rng(0).uniform(-0.5, 0.5, rate // 2)  # the beginning takes the most bits
    is_joined = form == "joined" and extension in ("mp3", "ogg")
    options = {"flags": "+qscale", "global_quality": "472"} if extension == "mp3" else {}
    content = b""
    for _ in range(1 + is_joined):
        with av.open(pipe if form == "streamed" else path, "w", extension) as container:
            stream = container.add_stream(codec, rate=rate, layout="mono", options=options)
            frame = av.AudioFrame.from_ndarray(sound[None], "flt", "mono")
            frame.sample_rate, frame.pts = rate, 0
            container.mux(stream.encode(frame) + stream.encode())
        content += pipe.content or path.read_bytes()
    path.write_bytes(re.sub(rb"data\xff{4}", b"data\0\0\0\0", content, count=1))
    (row,) = data.read_audio(path).take_all()
    assert row["amplitude"].shape[1] / row["sample_rate"] == pytest.approx(3 + 3 * is_joined, abs=0.15)
    assert np.abs(row["amplitude"][0, rate : 2 * rate]).max() == pytest.approx(0.1, abs=0.02)


def test_videos_with_non_utf8_tags_are_sampled_and_resized(tmp_path):
    av = library("av")
    write_noise(av, tmp_path / "a.mts", "mpeg2video", {})
    with av.open(tmp_path / "b.avi", "w") as container:
        container.metadata["title"] = "Caf#"
        stream = container.add_stream("mpeg4", rate=5, width=32, height=16)
        container.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((16, 32, 3), np.uint8))) + stream.encode())
    (tmp_path / "b.avi").write_bytes((tmp_path / "b.avi").read_bytes().replace(b"Caf#", b"Caf\xe9"))
    batch = data.read_videos(tmp_path, fps=5, resize=(8, 12)).take_batch()
    assert (batch["frame"].shape, batch["frame_index"].tolist()) == ((7, 8, 12, 3), [0, 5, 10, 15, 20, 25, 0])


def test_delta_keeps_constraints_and_the_rows_of_other_writers(tmp_path, monkeypatch):
    delta = library("deltalake")
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False, metadata={"comment": "the key"})])
    write = delta.write_deltalake
    write(tmp_path, pa.table({"id": [1, 2]}, schema))
    data.range(1).write_delta(tmp_path)
    with pytest.raises(SchemaError, match="NOT NULL"):
        data.from_items([{"id": 1}, {"id": None}]).write_delta(tmp_path, mode="overwrite", schema_mode="error")

    def write_late(*args, **kwargs):
        write(tmp_path, pa.table({"id": [100]}, schema), mode="append")
        write(*args, **kwargs)

    monkeypatch.setattr(delta, "write_deltalake", write_late)
    with contextlib.suppress(delta.exceptions.CommitFailedError):
        data.read_delta(tmp_path).limit(1).write_delta(tmp_path, mode="overwrite")
    assert data.read_delta(tmp_path).max("id") == 100
    (field,) = delta.DeltaTable(tmp_path).schema().fields
    assert (field.nullable, field.metadata) == (False, {"comment": "the key"})


@pytest.mark.parametrize(
    ("field", "old", "new"),
    [
        (pa.field("a", pa.int64(), False), 1, None),
        (pa.field("a", pa.struct([pa.field("x", pa.int64(), False)])), {"x": 1}, {"x": None}),
        (pa.field("a", pa.list_(pa.field("element", pa.int64(), False))), [1], [None]),
    ],
)
def test_a_delta_overwrite_removes_only_the_constraints_that_its_rows_violate(field, old, new, tmp_path):
    delta, schema = library("deltalake"), pa.schema([pa.field("id", pa.int64(), False), field])
    delta.write_deltalake(tmp_path, pa.table({"id": [0], "a": [old]}, schema))
    before = delta.DeltaTable(tmp_path).schema()
    rows = [{"id": 1, "a": old}, {"id": 2, "a": new}]
    data.from_items(rows[:1]).write_delta(tmp_path, mode="overwrite")
    assert delta.DeltaTable(tmp_path).schema() == before
    with pytest.raises(ValueError, match="schema_mode='overwrite'"):
        data.from_items(rows).write_delta(tmp_path, mode="overwrite")
    data.from_items(rows).write_delta(tmp_path, mode="overwrite", schema_mode="overwrite")
    assert pa.table(data.read_delta(tmp_path).sort("id")).to_pylist() == rows
    assert not delta.DeltaTable(tmp_path).schema().fields[0].nullable


def test_a_delta_append_merges_schemas_if_no_value_changes(tmp_path):
    library("deltalake")
    data.from_items([{"id": 1, "coupon": None, "tags": [], "at": {"x": 1}}]).write_delta(tmp_path)
    second = {"id": 2.0, "coupon": "SPRING", "tags": ["a"], "at": {"x": 2, "y": "b"}}
    data.from_items([second]).write_delta(tmp_path)
    first = {"id": 1, "coupon": None, "tags": [], "at": {"x": 1, "y": None}}
    assert data.read_delta(tmp_path).sort("id").take_all() == [first, second]
    with pytest.raises(SchemaError, match="no type for the column 'took'"):
        data.from_items([{"took": dt.timedelta(1)}]).write_delta(tmp_path)


def test_read_delta_prunes_partitions_and_write_parquet_refuses_the_table(tmp_path):
    library("deltalake").write_deltalake(tmp_path, pa.table({"day": ["a b", "c%20"], "n": [1, 2]}), partition_by="day")
    for path, mode in (tmp_path, "append"), (tmp_path, "overwrite"), (tmp_path / "day=new", "append"):
        with pytest.raises(ValueError, match="holds a Delta Lake table"):
            data.range(1).write_parquet(path, mode=mode)
    next(tmp_path.glob("day=c*/*")).unlink()
    assert data.read_delta(tmp_path).filter(expr=col("day") == "a b").take_all() == [{"day": "a b", "n": 1}]
    assert data.read_delta(tmp_path).count() == 2


def test_delta_reads_int96_timestamps_of_any_year(tmp_path):
    delta, rows = library("deltalake"), pa.table({"until": [dt.datetime(9999, 12, 31, tzinfo=dt.UTC)]})
    delta.write_deltalake(tmp_path, rows)
    (path,) = tmp_path.glob("*.parquet")
    library("pyarrow.parquet").write_table(rows, path, use_deprecated_int96_timestamps=True, store_schema=False)
    (log,) = tmp_path.glob("_delta_log/*0.json")
    log.write_text(re.sub(r'"size":\d+', f'"size":{path.stat().st_size}', log.read_text()))
    assert data.read_delta(tmp_path).take_all() == rows.to_pylist()


@pytest.mark.parametrize(
    ("read", "option", "advice"),
    [
        (data.read_delta, "partition_filters", "use filter"),
        (data.read_delta, "on_error", "see help"),
        (data.read_excel, "columns", "use select_columns"),
        (lambda path, **options: data.read_iceberg(table_identifier="a.b", **options), "catalog", "pass its name"),
    ],
)
def test_an_option_of_another_reader_is_refused_with_advice(read, option, advice, tmp_path):
    for name in ("deltalake", "pyiceberg"):
        library(name)
    with pytest.raises(TypeError, match=f"has no option '{option}': {advice}"):
        read(workbook(tmp_path, [["a"]]), **{option: "x"})


def test_include_paths_does_not_replace_a_column(save):
    with pytest.raises(ValueError, match="column 'path' of its own"):
        data.read_csv(save("path,n\na,1\n"), include_paths=True).take_all()
