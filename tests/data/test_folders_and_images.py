"""File selection in directories, failures of remote storage, and unusual image formats."""

import gzip
import io
import lzma
import tarfile

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
Image = pytest.importorskip("PIL.Image")

import numpy as np  # noqa: E402
from fsspec.implementations.local import LocalFileSystem  # noqa: E402

from zmesh import data  # noqa: E402


def fill(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def test_documentation_and_other_formats_beside_csv_files_are_skipped(tmp_path):
    tables = {"a.csv": b"n\n1\n", "b.txt": b"n\n2\n", "c.csv.xz": lzma.compress(b"n\n3\n"), "part-0": b"n\n4\n"}
    others = {"README.txt": b"Ask\nus\n", "LICENSE": b"Free\nto use\n"}
    fill(tmp_path, tables | others | {"d.json.gz": gzip.compress(b"{}"), "~$a.csv": b"lock", "_SUCCESS": b""})
    assert data.read_csv(tmp_path).take_all() == [{"n": n} for n in (1, 2, 3, 4)]
    fill(tmp_path, {"todo.txt": b"Buy\nmilk\n"})
    with pytest.raises(ValueError, match=r"todo\.txt shares no column.*file_extensions="):
        data.read_csv(tmp_path).take_all()
    assert data.read_csv(tmp_path, file_extensions=["csv", "csv.xz"]).count() == 2


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_only_skipped_files_that_may_be_data_are_an_error(kind, tmp_path):
    getattr(data.range(1), f"write_{kind}")(tmp_path)
    read = getattr(data, f"read_{kind}")
    fill(tmp_path, {"README": b"Ask us", "notes.md": b"# Notes", "export.py": b"pass"})
    assert read(tmp_path).count() == 1
    fill(tmp_path, {f"rest.{kind}.1": b"more"})
    assert read(tmp_path, file_extensions=(kind,)).count() == 1
    with pytest.raises(ValueError, match=rf"rest\.{kind}\.1\. Pass file_extensions="):
        read(tmp_path)


def test_a_file_whose_name_begins_with_an_underscore_is_an_error(tmp_path):
    fill(tmp_path, {"2026.csv": b"n\n1\n", "_2025.csv": b"n\n2\n"})
    with pytest.raises(ValueError, match=r"_2025\.csv.*partition_filter="):
        data.read_csv(tmp_path)
    assert data.read_csv(tmp_path, partition_filter=lambda paths: [p for p in paths if "_2025" not in p]).count() == 1
    assert data.read_csv(sorted(tmp_path.iterdir())).count() == 2


def test_read_parquet_refuses_a_delta_table(tmp_path):
    data.from_items([{"n": 1, "year": 2026}]).write_parquet(tmp_path, partition_cols=["year"])
    fill(tmp_path, {"_delta_log/0.json": b"{}"})
    for path in (tmp_path, tmp_path / "year=2026"):
        with pytest.raises(ValueError, match="Delta Lake"):
            data.read_parquet(path)
    assert data.read_parquet([*tmp_path.glob("*/*.parquet")]).count() == 1


class FailingStore(LocalFileSystem):
    """Fails as Arrow's S3 client does, with a plain OSError, in the middle of the file named b."""

    def _open(self, path, *args, **options):
        class Broken(io.BytesIO):
            def read(self, *_):
                raise OSError("NETWORK_CONNECTION for s3://key:hush@bucket/b")

        return Broken(b"x" * 99) if "/b." in path else super()._open(path, *args, **options)


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_lost_connection_fails_the_run_even_if_errors_are_skipped(tmp_path, kind):
    getattr(data.range(4), f"write_{kind}")(tmp_path)
    read = getattr(data, f"read_{kind}")
    fill(tmp_path, {f"a.{kind}": b"\x1f\x8b\0 damaged"})
    source = read(tmp_path, filesystem=FailingStore(), on_error="skip")
    assert (source.count(), len(source.errors())) == (4, 1)
    fill(tmp_path, {f"b.{kind}": b"x" * 99})
    with pytest.raises(ConnectionError, match="NETWORK_CONNECTION") as caught:
        read(tmp_path, filesystem=FailingStore(), on_error="skip").count()
    assert "hush" not in str(caught.value)


def pixels(path, **options):
    return data.read_images(path, **options).take(1)[0]["image"]


@pytest.mark.parametrize("name", ["a.png", "a.tif"])
def test_16_bit_gray_is_scaled(tmp_path, name):
    Image.fromarray(np.full((4, 4), 0x4040, np.uint16)).save(tmp_path / name)
    assert pixels(tmp_path, mode="RGB", size=(2, 2))[0, 0].tolist() == [64, 64, 64]
    assert pixels(tmp_path, mode="L")[0, 0] == 64
    assert pixels(tmp_path)[0, 0] == 0x4040


def test_32_bit_pixels_are_an_error_only_if_they_would_be_clipped(tmp_path):
    Image.new("I", (2, 2), 255).save(tmp_path / "a.tif")
    assert pixels(tmp_path, mode="L")[0, 0] == 255
    Image.new("I", (2, 2), 256).save(tmp_path / "a.tif")
    with pytest.raises(ValueError, match="clipped; pass mode=None"):
        pixels(tmp_path, mode="L")


def test_a_palette_image_gives_indexes_unless_a_mode_is_given(tmp_path):
    Image.new("RGB", (4, 4), (255, 128, 0)).quantize().save(tmp_path / "a.png")
    assert pixels(tmp_path, mode="RGB", size=(2, 2))[0, 0].tolist() == [255, 128, 0]
    assert pixels(tmp_path).shape == (4, 4)


def test_exif_orientation_is_applied_on_request(tmp_path):
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.new("RGB", (16, 8)).save(tmp_path / "a.jpg", exif=exif)
    assert pixels(tmp_path, exif_transpose=True).shape == (16, 8, 3)
    assert pixels(tmp_path, exif_transpose=False).shape == pixels(tmp_path).shape == (8, 16, 3)


def test_an_invalid_url_is_reported_without_its_secret():
    with pytest.raises(ValueError, match="typo") as caught:
        data.read_csv("s3://key:hush@bucket/x?region=us-east-1&scheme=http&endpoint_override=127.0.0.1:9&typo=1")
    assert "hush" not in str(caught.value)


def test_a_multipage_image_and_a_tar_archive_are_refused(save, tmp_path):
    image = pytest.importorskip("PIL.Image").new("L", (2, 2))
    image.save(tmp_path / "a.tif", save_all=True, append_images=[image])
    with pytest.raises(ValueError, match="first_frame=True"):
        data.read_images(tmp_path / "a.tif").take_all()
    assert len(data.read_images(tmp_path / "a.tif", first_frame=True).take_all()) == 1
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        archive.add(save("a,b\n1,2\n"), "a.csv")
    with pytest.raises(ValueError, match="tar archive"):
        data.read_csv(save(buffer.getvalue(), "a.tar.gz")).take_all()
