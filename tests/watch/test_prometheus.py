"""Metrics as Prometheus needs them: counters that never decrease, distinct series, and text that promtool accepts."""

import contextlib
import dataclasses
import os
import random
import shutil
import subprocess
import sys

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.until import until
from tests.watch.members import MEMBERS, NODE
from zmesh._core.monitoring.rows import merge
from zmesh._runtime.monitoring import series as process_series
from zmesh._wire.rows import (
    FunctionStats,
    MetricSample,
)
from zmesh.util.metrics import Counter, Gauge, Histogram
from zmesh.watch._counters import Counters
from zmesh.watch.metrics import exposition, families
from zmesh.watch.watch import Watch

PROMTOOL = shutil.which("promtool", path=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")


def samples(text):
    pairs = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs), "series must be unique"
    return {series: float(value) for series, value in pairs}


def scrape(rows, counters, incomplete=()):
    return samples(exposition(families({NODE.hex(): rows}, MEMBERS, "1", "3.11", counters, incomplete)))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("functions", [70, 600])
def test_task_counters_never_decrease_when_the_set_of_top_functions_changes(seed, functions):
    rng, counters, before, totals = random.Random(seed), Counters(), {}, {}
    for _ in range(20):
        for number in rng.sample(range(functions), functions // 7):
            row = totals.setdefault(number, FunctionStats(f"f{number}", 0, 0, 0, 0, 0.0, 1.0, 0))
            row.runs += 1
            row.total_s += rng.expovariate(1) ** 4
        now = {key: value for key, value in scrape(merge(totals.values(), 100)[0], counters).items() if "_total" in key}
        assert all(now[key] >= value for key, value in before.items())
        done = [value for key, value in now.items() if "succeeded" in key]
        assert len(done) <= 51
        assert sum(done) == sum(row.runs for row in totals.values())
        before = now


def test_user_counter_does_not_decrease_when_a_driver_exits_or_is_unresponsive():
    counters, shown = Counters(), []
    for value, is_silent in ((10, False), (4, True), (11, False), (5, False), (7, False)):
        rows = [MetricSample("counter", "rows", "", "", {}, float(value), 0.0)]
        shown.append(scrape(rows, counters, [NODE.hex()] * is_silent)['rows_total{node="a"}'])
    assert shown == [10, 10, 11, 11, 13]


def test_counters_continue_when_a_node_restarts_with_the_same_name():
    counters, shown = Counters(), []
    for node, value in (("1", 8), ("2", 2), ("2", 3), ("3", 0), ("3", 1), ("4", 20)):
        rows = [
            MetricSample("counter", "k", "", "", {}, float(value), 0.0),
            MetricSample("histogram", "h", "", "+Inf", {}, float(value), 0.0),
            FunctionStats("f", value, 0, 0, 0, 0.0, 0.0, 0),
        ]
        members = [MEMBERS[0] | {"node": node}]
        scraped = samples(exposition(families({node: rows if value else []}, members, "1", "3.11", counters)))
        done = scraped['zmesh_tasks_total{function="f",outcome="succeeded",node="a"}']
        assert scraped['k_total{node="a"}'] == scraped['h_count{node="a"}'] == done
        shown.append(done)
    assert shown == [8, 10, 11, 11, 12, 32]


def test_the_series_limit_drops_entire_metrics_regardless_of_their_update_time():
    rows = [
        MetricSample("histogram", name, "", part, {}, 1.0, float(at))
        for at, name in enumerate(["c", "zmesh_serve", "b", "a"])
        for part in ("1", "+Inf", "sum")
    ]
    for variant in (rows, [dataclasses.replace(row, updated_at=9 - row.updated_at) for row in rows]):
        kept, omitted = merge(variant, 7)
        assert ([row.name for row in kept], omitted) == (["zmesh_serve"] * 3 + ["a"] * 3, 6)


@pytest.mark.parametrize(
    "record",
    [
        lambda: Histogram("refused").observe(float("nan")),
        lambda: Histogram("refused").observe(1, times=-1),
        lambda: Histogram("refused", boundaries=[float("nan")]),
        lambda: Counter("refused").inc(float("inf")),
    ],
)
def test_nan_infinite_and_negative_metric_values_are_rejected(record):
    with pytest.raises(ValueError, match=r"(?i)nan|inf|-1"):
        record()


PROGRAM = """
import sys, zmesh
from zmesh.util.metrics import Counter, Gauge, Histogram
rows, sizes = Counter("rows"), Histogram("sizes", boundaries=[1])
@zmesh.remote(max_calls=1)
def fill(name):
    many = Counter(name, tag_keys=("i",))
    for i in range(600):
        many.inc(tags={"i": str(i)})
zmesh.init(sys.argv[1])
zmesh.get([fill.remote("first"), fill.remote("second")])
rows.inc(5), sizes.observe(3), Gauge("level").set(1)
zmesh.shutdown()
zmesh.init(sys.argv[1])
rows.inc(2)
"""


@pytest.mark.slow
def test_a_node_keeps_the_counts_of_drivers_that_exited_before_any_scrape(tmp_path):
    with nodes_in(tmp_path) as nodes:
        name = nodes.start().name
        subprocess.run([sys.executable, "-c", PROGRAM, name], check=True, timeout=120)
        with contextlib.closing(Watch(name)) as watch:

            def totals():
                return {family["name"]: [value for *_, value in family["samples"]] for family in watch.metrics()}

            until(lambda: "zmesh_jobs" not in totals())
            scraped = totals()
    assert (scraped["rows_total"], scraped["sizes"]) == ([7], [0, 1, 3, 1])
    assert sum(scraped["first_total"]) == sum(scraped["second_total"]) == 600
    assert "level" not in scraped


REMOTE_CLIENT = """
import contextlib, sys, zmesh
from zmesh.util.metrics import Counter, Gauge, Histogram
from zmesh.watch.watch import Watch
scraped, late, sizes = Counter("scraped"), Counter("late"), Histogram("sizes")
zmesh.init(sys.argv[1])
scraped.inc(), late.inc()
assert "scraped_total" in [family["name"] for family in Watch().metrics()]
late.inc(), sizes.observe(3), Gauge("level").set(1)
"""


@pytest.mark.slow
def test_the_counts_of_a_remote_client_outlive_it(tmp_path):
    with nodes_in(tmp_path) as nodes:
        node = nodes.start()
        for to in node.name, node.address:
            done = subprocess.run(
                [sys.executable, "-c", REMOTE_CLIENT, to], capture_output=True, text=True, timeout=120
            )
            assert (done.returncode, done.stderr) == (0, "")
        with Watch(node.name) as watch:
            totals = {family["name"]: family["samples"][0][2] for family in watch.metrics()}
    assert (totals["scraped_total"], totals["late_total"]) == (2, 4)


@pytest.fixture(scope="module")
def text():
    with pytest.MonkeyPatch.context() as patch, zmesh.init("local", num_cpus=1):
        patch.setattr(process_series, "_table", None)  # a process keeps its metrics, and these conflict with each other
        patch.setattr(process_series, "_memory", b"")
        zmesh.get(zmesh.remote(len).remote("a"))
        visits = Counter("visits", tag_keys=("node", "zmesh_node"))
        visits.inc(1, {"node": "x", "zmesh_node": "z"})
        visits.inc(5, {"node": "y", "zmesh_node": "z"})
        Gauge("depth", 'With "quotes"\nand \\.', ("__name__",)).set(float("nan"), {"__name__": 'a"\n'})
        sizes = Histogram("size_bytes", boundaries=[0.1, 1048576, 1048577, float("inf")], tag_keys=("le",))
        sizes.observe(1048577, {"le": "mine"})
        Gauge("size_bytes").set(3)
        Histogram("wait_seconds", boundaries=[1, 2]).observe(3)
        Histogram("wait_seconds", boundaries=[5, 10]).observe(0.5)
        return exposition(Watch().metrics())


@pytest.mark.expects_warnings("metrics.different_boundaries", "metrics.renamed")
def test_user_tags_and_histogram_boundaries_are_preserved(text):
    scraped = samples(text)
    visits = {
        series.partition(",zmesh_zmesh_node=")[0]: value for series, value in scraped.items() if "visits" in series
    }
    assert visits == {'visits_total{node="x",zmesh_node="z"': 1, 'visits_total{node="y",zmesh_node="z"': 5}
    buckets = {key.split('"')[-2]: value for key, value in scraped.items() if 'bucket{exported_le="mine"' in key}
    assert buckets == {"0.1": 0, "1048576": 0, "1048577": 1, "+Inf": 1}


def test_histograms_with_the_same_name_but_different_boundaries_are_not_merged(text):
    scraped = {key: value for key, value in samples(text).items() if key.startswith("wait_seconds_bucket{zmesh_bound")}
    assert {(key.split('"')[1], key.split('"')[-2]): value for key, value in scraped.items()} == {
        ("1,2", "1"): 0,
        ("1,2", "2"): 0,
        ("1,2", "+Inf"): 1,
        ("5,10", "5"): 1,
        ("5,10", "10"): 1,
        ("5,10", "+Inf"): 1,
    }
    assert "zmesh_bounds" not in text


@pytest.mark.expects_warnings("metrics.renamed")
def test_gauge_is_renamed_if_its_name_collides_with_a_histogram_series(caplog):
    rows = [MetricSample("gauge", "lat_count", "", "", {}, 99.0, 0.0)]
    rows += [MetricSample("histogram", "lat", "", part, {}, 1.0, 0.0) for part in ("+Inf", "sum")]
    scraped = scrape(rows, Counters())
    assert (scraped['lat_count{node="a"}'], scraped['gauge_lat_count{node="a"}']) == (1, 99)
    assert "exported as gauge_lat_count" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(PROMTOOL is None, reason="`.ci/run install` unpacks promtool")
@pytest.mark.expects_warnings("metrics.different_boundaries", "metrics.renamed")
def test_promtool_accepts_the_metrics(text):
    done = subprocess.run([PROMTOOL, "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")
