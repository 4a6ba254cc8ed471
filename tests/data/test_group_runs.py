"""`map_groups` gives the same table whether it converts runs of groups at once, or each group by itself."""

import datetime as dt

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import numpy as np  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._engine.computation import group_runs  # noqa: E402
from zmesh.data._engine.operators import steps  # noqa: E402

ROWS = range(90)
TABLE = pa.table(
    {
        "key": pa.array([row % 30 for row in ROWS], pa.int16()),
        "x": pa.array([row / 4 for row in ROWS], pa.float32()),
        "text": [None if row % 7 == 0 else f"t{row}" for row in ROWS],
        "kind": pa.array([None if row % 11 == 0 else f"k{row % 4}" for row in ROWS]).dictionary_encode(),
        "at": pa.array(ROWS, pa.int64()).cast(pa.timestamp("ms", "Asia/Tokyo")),
        "day": [dt.date(2026, 1, 1 + row % 20) for row in ROWS],
    }
)
BUFFER = np.zeros(1)


def reuse_buffer(group):
    BUFFER[0] = group["key"][0]
    return {"key": BUFFER.copy() if group["key"][0] == 0 else BUFFER}


FUNCTIONS = {
    "unchanged": lambda group: group,
    "selected": lambda group: {name: values[1:] for name, values in group.items()},
    "summary": lambda group: {"key": [group["key"][0]], "mean": [group["x"].mean()], "n": [len(group["x"])]},
    "renamed": lambda group: {"when": group["at"], "what": group["kind"]},
    "some empty": lambda group: {name: values[group["key"] % 3 == 0] for name, values in group.items()},
    "changing type": lambda group: {"value": [1 if group["key"][0] % 5 else 0.5]},
    "changing columns": lambda group: {"a" if group["key"][0] < 15 else "b": group["x"]},
    "irregular later": lambda group: {"x": group["x"]} if group["key"][0] != 20 else pa.table({"x": group["x"]}),
    "generator": lambda group: ({"x": group["x"][row : row + 1]} for row in range(2)),
}


@pytest.mark.parametrize("name", FUNCTIONS)
def test_converting_groups_together_or_singly_gives_the_same_result(name, monkeypatch):
    def result():
        return pa.table(data.from_arrow(TABLE).groupby("key").map_groups(FUNCTIONS[name]))

    monkeypatch.setattr(steps, "ROWS_MAX", 10)
    actual = result()
    monkeypatch.setattr(group_runs.GroupRun, "converts_at_once", False)
    expected = result()
    assert (actual.schema, actual.to_pylist()) == (expected.schema, expected.to_pylist())


@pytest.mark.parametrize("first_key", [0, 4])
@pytest.mark.parametrize("take", [dict.get, dict.pop])
def test_a_column_that_is_copied_within_the_batch_keeps_its_type(take, first_key):
    def copy(group):
        if group["key"][0] >= first_key:
            group["when"], group["level"] = take(group, "at"), take(group, "grade")
        return group

    grades = pa.DictionaryArray.from_arrays(pa.array([row % 2 for row in ROWS], pa.int8()), ["lo", "hi"], ordered=True)
    table = TABLE.append_column("grade", grades)
    actual = pa.table(data.from_arrow(table).groupby("key").map_groups(copy))
    actual, expected = (unsorted.sort_by("x") for unsorted in (actual, table))
    copied = np.asarray(expected["key"]) >= first_key
    assert actual["when"].filter(copied).equals(expected["at"].filter(copied))
    assert actual["level"].filter(copied).to_pylist() == expected["grade"].filter(copied).to_pylist()
    assert actual["level"].type.ordered


def test_many_groups_take_few_conversions(monkeypatch):
    tables, original = [], steps.BatchInput
    monkeypatch.setattr(steps, "BatchInput", lambda table, *a, **k: tables.append(table) or original(table, *a, **k))
    assert data.from_arrow(TABLE).groupby("key").map_groups(reuse_buffer).sum("key") == sum(range(30))
    assert len(tables) == 3


def test_an_error_names_the_first_row_of_its_group():
    with pytest.raises(ZeroDivisionError, match="starting at row 60 "):
        data.from_arrow(TABLE).groupby("key").map_groups(lambda g: {"y": [1 / int(g["key"][0] - 20)]}).take_all()
