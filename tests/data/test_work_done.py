"""Which columns and files a plan reads, what it stores, and which actors get work."""

import subprocess
import sys
import uuid

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import numpy as np  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._engine import plan  # noqa: E402
from zmesh.data._engine.formats import files  # noqa: E402
from zmesh.data._engine.optimizer import streamed_joins  # noqa: E402
from zmesh.data._engine.optimizer.pushdown import optimize  # noqa: E402
from zmesh.data.datasource import BlockMetadata, ReadTask  # noqa: E402
from zmesh.data.expressions import col, lit, udf  # noqa: E402


@pytest.fixture
def shop(tmp_path):
    sales = {"id": range(12), "shop": [0, 1, 2] * 4, "item": [0, 1] * 6, "amount": range(12), "note": ["x"] * 12}
    tables = [sales, {"shop": [1, 2], "town": ["Ulm", "Rome"], "note": ["", ""]}, {"item": [0, 1], "size": [5, 6]}]
    for number, table in enumerate(tables):
        pq.write_table(pa.table(table), tmp_path / f"{number}.parquet")
    sales, shops, items = (data.read_parquet(tmp_path / f"{number}.parquet") for number in range(3))
    return sales.join(shops, "inner", on="shop", right_suffix="_r").join(items, "inner", on="item")


def test_columns_and_filters_cross_joins_sorts_and_renames(shop):
    renamed = shop.rename_columns({"town": "city"}).sort("amount")
    either = ((col("city") == "Ulm") & (col("size") == 5)) | ((col("city") == "Rome") & (col("amount") > 9))
    query = renamed.filter(expr=either).limit(2).select_columns(["amount", "note_r"])
    assert query.take_all() == [{"amount": 4, "note_r": ""}, {"amount": 10, "note_r": ""}]
    nodes = list(plan.walk(optimize(query._node)))
    assert ["shop", "item", "amount"] in [node.names for node in nodes if isinstance(node, plan.Read)]
    assert "filter(((col('city') == 'Ulm') | (col('city') == 'Rome'))): 1 task" in query.stats()
    assert "top(2)" in query.stats()


def test_a_filter_is_not_pushed_down_if_it_can_fail_or_would_change_a_udf_batch(shop):
    assert shop.filter(expr=12 / col("amount") > 5).count() == 2  # the join drops the row with 0
    length = udf()(lambda cells: [len(cells)] * len(cells))
    assert shop.with_column("rows", length(col("id"))).filter(expr="amount == 1").sum("rows") == 8


def test_the_large_side_of_joins_is_not_stored(shop, monkeypatch):
    monkeypatch.setattr(streamed_joins, "STREAMED_ROWS_MIN", 10)
    assert shop.count() == 8
    assert shop.stats().count("join(inner)") == 1
    assert "12 rows" not in shop.stats()


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_a_filter_skips_partition_directories(kind, tmp_path, monkeypatch):
    getattr(data.range(2), f"write_{kind}")(tmp_path / "year=2025")
    getattr(data.range(3), f"write_{kind}")(tmp_path / "year=2026")
    source, years, with_extra = getattr(data, f"read_{kind}")(tmp_path), set(), files.with_extra
    monkeypatch.setattr(
        files, "with_extra", lambda table, file: years.add(file.extra["year"]) or with_extra(table, file)
    )
    assert source.filter(expr=col("year").is_in(["2026"])).count() == 3
    assert years == {"2026"}
    assert source.filter(expr=col("year") > "3000").count() == 0


def test_an_added_column_is_still_known_after_a_run(tmp_path):
    data.range(2).write_parquet(tmp_path)
    added = data.read_parquet(tmp_path).with_column("one", lit(1))
    assert len(added.take_all()) == added.sum("one") == 2


class Tagger:
    def __init__(self):
        self.name = uuid.uuid4().hex

    def __call__(self, batch):
        return {"id": batch["id"], "actor": [self.name] * len(batch["id"]) if np.ndim(batch["id"]) else self.name}


@pytest.mark.parametrize("source", ["json", "parquet", "materialized", "sorted"])
@pytest.mark.parametrize("method", ["map", "map_batches", "map_groups"])
def test_every_actor_gets_work(source, method, tmp_path, monkeypatch):
    monkeypatch.setattr("zmesh.data._engine.execution.workers.STARTUP_GRACE_S", 600)
    rows = data.range(35, override_num_blocks=1)
    if source in ("json", "parquet"):
        getattr(rows, f"write_{source}")(tmp_path)
        rows = getattr(data, f"read_{source}")(tmp_path)
    else:
        rows = rows.sort("id") if source == "sorted" else data.from_arrow_refs(rows.to_arrow_refs())
    apply = getattr(rows.groupby("id") if method == "map_groups" else rows, method)
    tagged = apply(Tagger, concurrency=4, **({"batch_size": 10} if method == "map_batches" else {})).take_all()
    assert [row["id"] for row in tagged] == list(range(35))
    assert len({row["actor"] for row in tagged}) == 4


OVERSIZED_POOL = """
import zmesh

class Model:
    def __call__(self, batch):
        return batch

zmesh.init("local", num_cpus=1, resources={"seat": 1})
assert zmesh.data.range(9).map_batches(Model, concurrency=2, resources={"seat": 1}).count() == 9
"""


@pytest.mark.slow
def test_a_pool_runs_even_if_the_mesh_lacks_resources_for_all_its_actors():
    subprocess.run([sys.executable, "-c", OVERSIZED_POOL], check=True, timeout=300)


@pytest.mark.parametrize(("part_bytes", "scans"), [(1 << 20, 1), (8, 3)])
def test_a_subplan_shared_by_both_sides_of_a_join_runs_once_if_its_result_is_small(
    shop, part_bytes, scans, monkeypatch
):
    monkeypatch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", part_bytes)
    rows = shop.filter(expr="amount > 3")
    query = rows.join(
        rows.groupby("town").max("amount"), "inner", on="amount", right_on="max(amount)", right_suffix="2"
    )
    query = query.select_columns(["town", "size"]).sort("town")
    assert query.take_all() == [{"town": "Rome", "size": 6}, {"town": "Ulm", "size": 5}]
    assert query.stats().count("filter(") == scans


def test_a_shared_plan_may_be_empty_or_filtered_further(shop):
    empty, rows = shop.filter(expr="amount > 99"), shop.filter(expr="amount > 3")
    assert empty.join(empty.groupby("town").count(), "inner", on="town").sort("size").take_all() == []
    assert rows.join(rows.filter(expr="amount == 4"), "left_semi", on="town").sum("amount") == 4 + 7 + 10


@pytest.mark.parametrize("values", [[3, -2, 0], [5], [None, 1, 9], [-(2**63), 2**63 - 1, 0], [2**63 - 1, 2**63 - 3]])
def test_groups_of_integers_stay_sorted_if_several_tasks_merge_them(values, monkeypatch):
    monkeypatch.setattr("zmesh.data._engine.operators.exchange.MERGED_ROWS_MIN", 1)
    monkeypatch.setattr("zmesh.data._engine.computation.grouping.CODED_ROWS_MIN", 1)
    table = pa.Table.from_pylist([{"a": a, "b": b} for a in values for b in values])
    counts = data.from_arrow([table, table]).groupby(["a", "b"]).count()
    expected = table.sort_by([("a", "ascending"), ("b", "ascending")]).to_pylist()
    assert counts.take_all() == [row | {"count()": 2} for row in expected]
    assert "groupby: 2 tasks" in counts.stats()


def test_a_read_task_stops_at_its_row_limit():
    task = ReadTask(lambda: [{"id": [1, 2]}] * 3, BlockMetadata(num_rows=6), per_task_row_limit=3)
    assert ([len(table) for table in task()], task.metadata.num_rows) == ([2, 1], 3)


@pytest.mark.expects_warnings("data.ignored_option")
def test_options_take_effect_or_are_reported(caplog, monkeypatch):
    options = data.DataContext.get_current().execution_options
    monkeypatch.setattr(options, "resource_limits", options.resource_limits.copy(gpu=1))
    assert data.range(9).repartition(None, 3, shuffle=True).materialize().num_blocks() == 3
    assert "gpu has no effect" in caplog.text
    for options in ({"sort": True}, {"keys": "id"}):
        with pytest.raises(ValueError, match="requires"):
            data.range(9).repartition(None, 3, **options)
