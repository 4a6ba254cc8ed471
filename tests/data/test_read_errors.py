"""Damaged lines and files are reported, and `on_error="skip"` drops nothing else."""

import gzip
import lzma
import pathlib
import zlib

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402


@pytest.mark.expects_warnings("data.skipped_rows")
def test_invalid_lines_and_files_are_named(tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "a.json").write_text('{"a": 1}\n{"a":\n{"a": 3}\n')
    (tmp_path / "b.parquet").write_text("no parquet")
    source = data.read_json(tmp_path)
    assert not caplog.messages
    with pytest.raises(pa.ArrowInvalid, match=r"""a\.json, line 2: invalid JSON: .*'{"a":'"""):
        source.take_all()
    source = data.read_parquet(tmp_path, on_error="skip")
    assert (source.count(), len(source.errors())) == (0, 1)


@pytest.mark.expects_warnings("data.skipped_rows")
def test_only_the_undecodable_line_is_skipped(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"a\n\xff\nb\n")
    lines = data.read_text(tmp_path, encoding="utf-8", on_error="skip")
    assert lines.take_all() == [{"text": "a"}, {"text": "b"}]
    assert [error["row"] for error in lines.errors()] == [2]


@pytest.mark.parametrize("parts", [1, 4])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_csv_value_of_the_wrong_type_skips_only_its_row(tmp_path: pathlib.Path, parts: int) -> None:
    from pyarrow.csv import ConvertOptions

    lines = [{3: "oops,a", 50: "1,2,3", 98: "x,a"}.get(number, f"{number},a") for number in range(100)]
    (tmp_path / "a.csv").write_text("\n".join(["id,text", *lines]))
    converting = ConvertOptions(column_types={"id": pa.int64()})
    source = data.read_csv(tmp_path, on_error="skip", convert_options=converting, override_num_blocks=parts)
    assert [row["id"] for row in source.take_all()] == [number for number in range(100) if number not in (3, 50, 98)]
    assert len(source.errors()) == 3
    assert [error["row"] for error in source.errors() if "oops" in error["text"]] == [5]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_json_lines_that_are_not_objects_are_skipped(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"a":1}\n{bad\nnull\n7\n{"a":2}\n')
    assert data.read_json(tmp_path, lines=True, on_error="skip").take_all() == [{"a": 1}, {"a": 2}]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_only_json_lines_with_a_minority_type_are_skipped(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"a": "n/a"}\n{"a": 1}\n{"a": null}\n{"a": 2.5}\n{"a": [1]}\n')
    rows = data.read_json(tmp_path, lines=True, on_error="skip")
    assert [row["a"] for row in rows.take_all()] == [1, None, 2.5]
    assert len(rows.errors()) == 2


def test_line_breaks_in_a_quoted_value_are_not_taken_for_bad_rows(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.csv").write_text("a,b\n" + 100_000 * "1,x\n" + '2,"' + 100_000 * "3,y\n" + '"\n')
    assert data.read_csv(tmp_path, on_error="skip", override_num_blocks=3).count() == 100_001


@pytest.mark.parametrize("rows", [100, 30_000])
@pytest.mark.parametrize(
    ("compress", "decompressor"),
    [(gzip.compress, lambda: zlib.decompressobj(31)), (lzma.compress, lzma.LZMADecompressor)],
)
@pytest.mark.expects_warnings("data.skipped_rows")
def test_the_rows_before_a_truncation_are_kept(save, compress, decompressor, rows):
    name = "a.gz" if compress is gzip.compress else "a.xz"
    for read, line, header in (
        (data.read_csv, "x%d,x\n", 1),
        (data.read_json, '{"a":%d}\n', 0),
        (data.read_text, "%d\n", 0),
    ):
        cut = compress("".join(line % number for number in range(rows)).encode())[:-50]
        source = read(save(cut, name), on_error="skip")
        assert len(source.take_all()) == decompressor().decompress(cut).count(b"\n") - header > 0
        assert len(source.errors()) == 1
        with pytest.raises(OSError, match="damaged"):
            read(save(cut, name)).take_all()


@pytest.mark.expects_warnings("data.skipped_rows")
def test_truncated_arrays_empty_objects_and_overflowing_numbers_are_read(save):
    assert data.read_json(save('[{"a":1},{"a":2},{"a"'), on_error="skip").take_all() == [{"a": 1}, {"a": 2}]
    assert data.read_json(save("{}\n{}\n")).take_all() == [{}, {}]
    assert data.read_json(save('{"a":1e400}\n')).take_all() == [{"a": float("inf")}]
