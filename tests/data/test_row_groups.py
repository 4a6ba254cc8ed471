"""`map_batches` without `batch_size` gets each large Parquet row group as one batch, whatever consumes its output."""

import pathlib
from typing import Any

import numpy as np
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import parquet  # noqa: E402

from zmesh import data  # noqa: E402

FILES = 12
LENGTHS = [200_000, 200_000, 20_000]  # rows in each row group of a file
ROWS = sum(LENGTHS)


@pytest.fixture(scope="module", params=["int64", "duration[s]"], ids=["by polars", "by Arrow"])
def folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    directory = tmp_path_factory.mktemp("groups")
    for number in range(FILES):
        ids = pa.array(np.arange(ROWS) + number * ROWS).cast(request.param)
        parquet.write_table(pa.table({"id": ids}), directory / f"{number:02}.parquet", row_group_size=LENGTHS[0])
    return directory


def describe_batch(batch: Any) -> Any:
    return {"rows": [len(batch["id"])], "first": batch["id"][:1].astype("int64")}


def test_the_batches_are_the_same_for_take_count_sum_and_write(folder: pathlib.Path, tmp_path: pathlib.Path) -> None:
    seen = data.read_parquet(folder).map_batches(describe_batch)
    lengths = LENGTHS * FILES
    firsts = np.cumsum([0, *lengths[:-1]]).tolist()
    expected = [{"rows": rows, "first": first} for rows, first in zip(lengths, firsts, strict=True)]
    assert seen.take_all() == expected
    assert seen.count() == len(expected)
    assert seen.sum("first") == sum(firsts)
    seen.write_parquet(tmp_path)
    assert data.read_parquet(tmp_path).take_all() == expected


class DescribeBatch:
    def __call__(self, batch: Any) -> Any:
        return describe_batch(batch)


@pytest.mark.parametrize("way", ["a class", "a second function", "small groups"])
def test_merged_batches_are_the_same_for_take_count_and_write(tmp_path: pathlib.Path, way: str) -> None:
    rows = 20_000 if way == "small groups" else 200_000
    wide = pa.table(dict.fromkeys(["id", *"abcdefg"], np.zeros(2_400_000, "int64")))
    parquet.write_table(wide, tmp_path / "a.parquet", row_group_size=rows // 4)
    source = data.read_parquet(tmp_path / "a.parquet")
    source = source.map_batches(lambda batch: batch) if way == "a second function" else source
    seen = source.map_batches(DescribeBatch, concurrency=1) if way == "a class" else source.map_batches(describe_batch)
    seen.write_parquet(tmp_path / "out")
    batches = seen.take_all()
    assert data.read_parquet(tmp_path / "out").take_all() == batches
    assert seen.count() == len(batches)


def test_batch_size_and_override_num_blocks_take_precedence_over_row_groups(folder: pathlib.Path) -> None:
    file = folder / "00.parquet"
    assert data.read_parquet(file, override_num_blocks=1).map_batches(describe_batch).unique("rows") == [ROWS]
    assert data.read_parquet(file).map_batches(describe_batch, batch_size=ROWS).unique("rows") == [ROWS]


def test_small_row_groups_are_merged_into_one_batch(tmp_path: pathlib.Path) -> None:
    parquet.write_table(pa.table({"id": range(1000)}), tmp_path / "a.parquet", row_group_size=10)
    assert data.read_parquet(tmp_path).map_batches(describe_batch).take_all() == [{"rows": 1000, "first": 0}]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_an_error_names_the_file_and_the_first_row_of_the_group(folder: pathlib.Path) -> None:
    def failing(batch: Any) -> Any:
        if describe_batch(batch)["first"] == 7 * ROWS + LENGTHS[0]:
            raise ValueError("odd")
        return batch

    with pytest.raises(ValueError, match=r"starting at row 200,000 of .*07\.parquet"):
        data.read_parquet(folder).map_batches(failing).count()
    assert data.read_parquet(folder).map_batches(failing, on_error="skip").count() == FILES * ROWS - LENGTHS[1]


def test_a_full_output_block_ends_between_two_row_groups(folder: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 8 << 20)
    wide = data.read_parquet(folder).map_batches(lambda batch: dict.fromkeys("abcdef", batch["id"].astype("int64")))
    blocks = [batch["f"].copy() for batch in wide.iter_batches(batch_size=None)]
    assert max(map(len, blocks)) < 2 * LENGTHS[0]
    assert np.array_equal(np.concatenate(blocks), np.arange(FILES * ROWS))
