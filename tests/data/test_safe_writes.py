"""Writes stay inside the target directory, and `escape_formulas` neutralizes spreadsheet formulas."""

import csv

import pytest

import zmesh

pa = pytest.importorskip("pyarrow")
pytestmark = pytest.mark.usefixtures("two_cpus")
NAMES = ["km/h", "../up", "/root", "..", ".hidden", "_id", "a=b", "50%2F", "a\\b", "two words", "Größe", "a\nb"]


@pytest.mark.parametrize("name", NAMES)
def test_any_partition_column_name_stays_inside_the_directory_and_round_trips(tmp_path, name):
    rows = [{"n": number, name: value} for number, value in enumerate([*NAMES, "", None])]
    zmesh.data.from_items(rows, override_num_blocks=1).write_parquet(tmp_path / "out", partition_cols=[name])
    assert {path.parent.parent for path in tmp_path.rglob("*.parquet")} == {tmp_path / "out"}
    assert zmesh.data.read_parquet(tmp_path / "out").sort("n").take_all() == rows


def test_a_filename_provider_cannot_leave_the_directory(tmp_path):
    class Outside:
        def get_filename_for_task(self, run, index):
            return f"../../{index}.csv"

    with pytest.raises(ValueError, match="outside of the target directory"):
        zmesh.data.range(1).write_csv(tmp_path / "out", filename_provider=Outside())
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("escapes", [False, True])
def test_write_csv_escapes_formulas_if_asked(tmp_path, escapes):
    formulas, harmless = ["=1+1", "+A1", "-A1", "@SUM(A1)", "\tx", "\rx", " =1", "\uff1d1"], ["a=1", "a\n=1", "'x", ""]
    strings = pa.array(formulas + harmless)
    columns = {"=name": strings, "bytes": strings.cast("binary"), "category": strings.dictionary_encode()}
    table = pa.table(columns | {"number": [-1] * len(strings)})
    zmesh.data.from_arrow(table).write_csv(tmp_path, escape_formulas=escapes)
    with next(tmp_path.iterdir()).open(newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    mark = "'" * escapes
    assert header == [f"{mark}=name", "bytes", "category", "number"]
    assert rows == [[text] * 3 + ["-1"] for text in [*(mark + formula for formula in formulas), *harmless]]
