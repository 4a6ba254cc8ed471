"""Writing and reading the shared-memory table of metric series."""

import pytest

from zmesh._wire.rows import MetricSample
from zmesh._wire.series import SERIES_MAX, TABLE_BYTES, SeriesTable, read_series


@pytest.fixture
def memory():
    return bytearray(TABLE_BYTES)


def test_reader_sees_only_updated_series_with_the_clock_offset_applied(memory):
    table = SeriesTable(memory)
    table.entry("counter", "unused", "", "", {})
    for amount in (2, 3):
        table.add(table.entry("counter", "visits", "Visits.", "", {"city": "Zürich"}), amount, amount)
        table.set(table.entry("gauge", "depth", "", "", {}), amount, amount + 1)
    assert read_series(memory, 100) == [
        MetricSample("counter", "visits", "Visits.", "", {"city": "Zürich"}, 5, 103),
        MetricSample("gauge", "depth", "", "", {}, 3, 104),
    ]


def test_reset_clears_counters_and_histograms_but_not_gauges(memory):
    table = SeriesTable(memory)
    for kind in ("counter", "gauge", "histogram"):
        table.set(table.entry(kind, kind, "", "", {}), 7, 1)
    table.reset_counts()
    assert {row.name: row.value for row in read_series(memory, 0)} == {"counter": 0, "gauge": 7, "histogram": 0}


def test_full_table_rejects_new_series_and_still_finds_existing_ones(memory):
    table = SeriesTable(memory)
    for number in range(SERIES_MAX):
        table.set(table.entry("gauge", str(number), "", "", {}), number, 1)
    assert table.entry("gauge", "extra", "", "", {}) == -1
    assert table.entry("gauge", "0", "", "", {}) == 0
    assert [row.value for row in read_series(memory, 0)] == list(range(SERIES_MAX))


def test_description_is_limited_to_the_bytes_that_fit_in_one_entry(memory):
    table, longest = SeriesTable(memory), "é" * 236
    assert table.entry("gauge", "a", longest + "x", "", {}) == -1
    for name in "ab":
        table.set(table.entry("gauge", name, longest, "", {}), 0.1, 1)
    assert read_series(memory, 0) == [MetricSample("gauge", name, longest, "", {}, 0.1, 1) for name in "ab"]
