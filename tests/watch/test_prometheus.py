"""Metrics as Prometheus needs them: counters that never fall, distinct series, and text that promtool accepts."""

import os
import random
import shutil
import subprocess
import sys

import pytest

import zmesh
from tests.watch.test_answers import MEMBERS, NODE
from zmesh.core.watching.rows import merge
from zmesh.util.metrics import Counter, Gauge, Histogram
from zmesh.watch.counters import Counters
from zmesh.watch.metrics import exposition, families
from zmesh.watch.watch import Watch

PROMTOOL = shutil.which("promtool", path=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")


def samples(text):
    pairs = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs), "each series is there once"
    return {series: float(value) for series, value in pairs}


def scrape(rows, counters, incomplete=()):
    return samples(exposition(families({NODE.hex(): rows}, MEMBERS, "1", "3.11", counters, incomplete)))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("functions", [70, 600])
def test_task_counters_never_fall_whichever_functions_lead(seed, functions):
    rng, counters, before, totals = random.Random(seed), Counters(), {}, {}
    for _ in range(20):
        for number in rng.sample(range(functions), functions // 7):
            row = totals.setdefault(number, ["function", f"f{number}", 0, 0, 0, 0, 0.0, 1.0, 0])
            row[2], row[6] = row[2] + 1, row[6] + rng.expovariate(1) ** 4
        now = {key: value for key, value in scrape(merge(totals.values(), 100)[0], counters).items() if "_total" in key}
        assert all(now[key] >= value for key, value in before.items())
        done = [value for key, value in now.items() if "succeeded" in key]
        assert len(done) <= 51
        assert sum(done) == sum(row[2] for row in totals.values())
        before = now


def test_a_users_counter_survives_the_end_or_the_silence_of_one_of_its_programs():
    counters, shown = Counters(), []
    for value, is_silent in ((10, False), (4, True), (11, False), (5, False), (7, False)):
        rows = [["metric", "counter", "rows", "", "", {}, float(value), 0.0]]
        shown.append(scrape(rows, counters, [NODE.hex()] * is_silent)['rows_total{node="a"}'])
    assert shown == [10, 10, 11, 11, 13]


@pytest.fixture(scope="module")
def text():
    with zmesh.init("local", num_cpus=1):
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


def test_tags_and_bounds_of_users_are_kept(text):
    found = samples(text)
    visits = {series.partition(",zmesh_zmesh_node=")[0]: value for series, value in found.items() if "visits" in series}
    assert visits == {'visits_total{node="x",zmesh_node="z"': 1, 'visits_total{node="y",zmesh_node="z"': 5}
    buckets = {key.split('"')[-2]: value for key, value in found.items() if 'bucket{exported_le="mine"' in key}
    assert buckets == {"0.1": 0, "1048576": 0, "1048577": 1, "+Inf": 1}


def test_histograms_of_one_name_with_different_boundaries_stay_apart(text):
    found = {key: value for key, value in samples(text).items() if key.startswith("wait_seconds_bucket{zmesh_bound")}
    assert {(key.split('"')[1], key.split('"')[-2]): value for key, value in found.items()} == {
        ("1,2", "1"): 0,
        ("1,2", "2"): 0,
        ("1,2", "+Inf"): 1,
        ("5,10", "5"): 1,
        ("5,10", "10"): 1,
        ("5,10", "+Inf"): 1,
    }
    assert "zmesh_bounds" not in text


def test_a_gauge_with_the_name_of_a_histograms_series_is_renamed(caplog):
    rows = [["metric", "gauge", "lat_count", "", "", {}, 99.0, 0.0]]
    rows += [["metric", "histogram", "lat", "", part, {}, 1.0, 0.0] for part in ("+Inf", "sum")]
    found = scrape(rows, Counters())
    assert (found['lat_count{node="a"}'], found['gauge_lat_count{node="a"}']) == (1, 99)
    assert "exported as gauge_lat_count" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(PROMTOOL is None, reason="`.ci/run install` unpacks promtool")
def test_promtool_accepts_the_metrics(text):
    done = subprocess.run([PROMTOOL, "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")
