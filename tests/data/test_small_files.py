"""Small files that are read together give the rows, warnings and errors that they give separately."""

import json
import os
import random
from dataclasses import replace

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh._base.log import forget_warnings  # noqa: E402
from zmesh.data._engine.base.task_context import collect_diagnostics  # noqa: E402
from zmesh.data._engine.formats import bundles, csv_dialect  # noqa: E402

SEEDS = range(*map(int, os.environ.get("ZMESH_SEEDS", "0:12").split(":")))
HEADERS = ["id,town", '"id","town"', "id,town\r", "id ,town ", "town,id", "id;town", "Sales\nid,town", "\ufeffid,town"]
CELLS = [
    "",
    " ",
    "NA",
    "007",
    "1.5",
    '"7"',
    '""',
    '"a,b"',
    '"a\nb"',
    '"a',
    "a;b",
    "é",
    "Total",
    "1,2",
    "true",
    '"true"',
]
CELLS += ["2026-01-31", '"09:30:00.5"', "09:30:00.5", "nan", "#", "\n", '"NA"', "id", '"\\"a"', "a|b", "Ulm"]
LINES = ["", "null", '{"id": 1}{"id": 2}', '{"id":\n1}', '{"id": "x"}', '{"id": 1.5}', '{"new": [1]}', "{}", "{x}"]
LINES += ['{"part": "own"}', '[{"id": 1}]', '{"town": "\\ud83d"}']


def csv_text(rng, header, anomaly_rate):
    rows = [[str(rng.randrange(99)), '"Ulm"'] for _ in range(rng.randint(1, 4))]
    lines = [",".join(rng.choice(CELLS) if rng.random() < anomaly_rate else cell for cell in row) for row in rows]
    return "\n".join([header, *lines])


def write(path, rng, header, anomaly_rate):
    rows = [{"id": rng.randrange(99), "town": "Ulm"} for _ in range(3)]
    if path.suffix == ".parquet":
        table = pa.Table.from_pylist(rows)
        changed = [table[:0], table.select([1, 0]), table.select([1]), table.set_column(0, "id", [[0.5] * 3])]
        pq.write_table(rng.choice(changed) if rng.random() < 2 * anomaly_rate else table, path, row_group_size=2)
        if rng.random() < anomaly_rate:
            path.write_bytes(b"PAR1" + bytes(20) + path.read_bytes()[24:])
        return
    if path.suffix == ".csv":
        text = csv_text(rng, rng.choice(HEADERS) if rng.random() < anomaly_rate else header, anomaly_rate)
    else:
        text = "\n".join(rng.choice(LINES) if rng.random() < anomaly_rate else json.dumps(row) for row in rows)
    path.write_bytes((text + rng.choice(("\n", ""))).encode())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_random_files_give_the_same_result_bundled_and_separately(kind, seed, tmp_path, monkeypatch, caplog):
    rng = random.Random(seed)
    header, anomaly_rate = rng.choice(HEADERS[:3]), rng.choice((0.02, 0.1))
    options = {"on_error": rng.choice(("raise", "skip")), "include_paths": rng.random() < 0.3}
    for number in range(18):
        (folder := tmp_path / f"part={number // 7}").mkdir(exist_ok=True)
        write(folder / f"{number:02}.{kind}", rng, header, anomaly_rate)

    def outcome():
        caplog.clear()
        forget_warnings()
        rows = getattr(data, f"read_{kind}")(tmp_path, **options)
        try:
            return repr(rows.take_all()), rows.errors(), sorted(caplog.messages)
        except (ValueError, OSError) as error:
            return str(getattr(error, "cause", error))

    together = outcome()
    monkeypatch.setattr(bundles, "FILE_BYTES_MAX", -1)
    assert together == outcome()


def test_csv_files_with_the_same_bundle_key_have_the_same_dialect(save):
    rng, dialects = random.Random(0), {}
    inference = data.read_csv(save("a,b\n"))._node.inference
    for _ in range(200 * len(SEEDS)):
        text = (csv_text(rng, rng.choice(HEADERS), 0.4) + "\n").encode()
        if key := csv_dialect.plain_layout(text, inference._options):
            save(text)
            with collect_diagnostics():
                dialect = replace(csv_dialect.detect(inference.found[0], inference._options), storage=None)
            assert dialects.setdefault(key, dialect) == dialect, text
    assert len(dialects) == 6


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
@pytest.mark.expects_warnings("data.skipped_rows")
def test_an_error_names_the_file_and_row_within_a_bundle(kind, tmp_path, monkeypatch):
    rows = data.from_items([{"id": number, "town": "Ulm"} for number in range(30)]).repartition(10)
    getattr(rows, f"write_{kind}")(tmp_path)
    monkeypatch.setattr(bundles, "FILES_MAX", 5)
    monkeypatch.setattr("zmesh.data._engine.formats.files.track_file", None)  # no file is read separately
    mapped = getattr(data, f"read_{kind}")(tmp_path).map(lambda row: {"x": 1 / (row["id"] - 19)}, on_error="skip")
    assert mapped.count() == 29
    assert [(error["file"], error["row"]) for error in mapped.errors()] == [(str(sorted(tmp_path.iterdir())[6]), 1)]


@pytest.mark.parametrize("limit", ["TAIL_BYTES", "CACHED_BYTES", "CACHED_FOOTERS"])
def test_a_rewritten_parquet_file_is_not_filtered_by_its_old_footer(limit, tmp_path, monkeypatch):
    monkeypatch.setattr(f"zmesh.data._engine.formats.parquet_footers.{limit}", 16)
    for value in (1, 2):
        pq.write_table(pa.table({"id": [value]}), tmp_path / "a.parquet")
        os.utime(tmp_path / "a.parquet", (0, 0))
        assert data.read_parquet(tmp_path).filter(expr=f"id == {value}").count() == 1


def test_parquet_files_with_equal_leaves_keep_their_own_columns(tmp_path):
    for name in "ab":
        pq.write_table(pa.table({name: [[1]]}), tmp_path / f"{name}.parquet", store_schema=False)
    assert data.read_parquet(tmp_path).take_all() == [{"a": [1], "b": None}, {"a": None, "b": [1]}]


@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_json_file_that_exceeds_a_limit_is_refused_among_others(tmp_path):
    for number in range(11):
        (tmp_path / f"{number:02}.json").write_text('{"a": {"b": 1}}\n')
    (tmp_path / "11.json").write_text('{"a": {"b": 1, "c": ' + "[" * 70 + "]" * 70 + "}}\n")
    with pytest.raises(ValueError, match=r"11\.json: values are nested deeper"):
        data.read_json(tmp_path, override_num_blocks=1).take_all()
    assert data.read_json(tmp_path, override_num_blocks=1, on_error="skip").count() == 11


def test_projecting_json_columns_agrees_with_a_full_read(save, tmp_path):
    lines = ['{"a": 1, "b": {"c": [1]}}', '{"b": null}', '{"a": 2.5, "d": "x"}', '{"d": 1e999, "a": 3, "a": 4}', "{}"]
    for number, line in enumerate(lines):
        save(f"{line}\n" * 3, f"{number}.json")
    source = data.read_json(tmp_path)
    for name in "abd":
        assert source.select_columns(name).take_all() == [{name: row[name]} for row in source.take_all()]
