"""The rows and batches that user functions receive, their concurrency, and their errors."""

from collections.abc import Iterator

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


def test_an_empty_block_without_a_schema_passes_steps_that_name_columns() -> None:
    source = data.range(4, override_num_blocks=4).filter(lambda row: row["id"] > 2).map(dict).materialize()
    assert source.with_column("id", col("id") + 1).select_columns("id").groupby("id").count().count() == 1
    empty = source.filter(lambda row: False).map(dict)
    assert empty.rename_columns({"id": "n"}).filter(expr=col("n") > 0).take_all() == []
    assert empty.sum("id") is None
    assert empty.repartition(2, keys="id").take_all() == []


def test_a_concurrency_tuple_is_the_minimum_maximum_and_initial_pool_size(capsys: pytest.CaptureFixture[str]) -> None:
    class Identity:
        def __call__(self, row: object) -> object:
            return row

    data.range(1).map(Identity, concurrency=(1, 8, 2)).explain()
    assert "in 2 to 8 actors" in capsys.readouterr().out
    with pytest.raises(ValueError, match="min_size <= max_size; got 3 and 1"):
        data.range(1).map(Identity, concurrency=(3, 1))


def test_a_function_may_modify_a_row_after_yielding_it() -> None:
    def thrice(row: dict[str, int]) -> Iterator[dict[str, int]]:
        for row["id"] in range(3):  # modifies the row that was just yielded
            yield row

    assert data.range(1).flat_map(thrice).take_all() == [{"id": 0}, {"id": 1}, {"id": 2}]


def test_a_partition_larger_than_a_block_is_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    source = data.range(4000, override_num_blocks=8).with_column("key", col("id") % 2).materialize()
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 2000)
    for parts in (source.repartition(1), source.repartition(1, keys="key")):
        assert parts.map_batches(lambda batch: {"rows": [len(batch["id"])]}).take_all() == [{"rows": 4000}]


def test_each_table_is_one_batch_unless_batch_size_is_set() -> None:
    def sums(**options: int) -> list[int]:
        source = data.from_arrow([pa.table({"v": range(6)})] * 2)
        return [row["v"] for row in source.map_batches(lambda batch: {"v": [batch["v"].sum()]}, **options).take_all()]

    assert sums() == [15, 15]
    assert sums(batch_size=3) == [3, 12, 3, 12]


def test_errors_name_the_failing_expression_or_row() -> None:
    with pytest.raises(pa.ArrowException, match=r"while computing .*year"):
        data.from_items([{"year": "2026"}]).filter(expr=col("year") == 1).take_all()
    with pytest.raises(RuntimeError, match=r"(?s)StopIteration.*at row 0"):
        data.range(1).map(lambda row: next(iter(()))).take_all()
