"""`zmesh map` gives a job the right columns, or does not run it."""

import csv
import io
import os
import random
import subprocess
import sys

import pytest

from zmesh.exceptions import ConfigError
from zmesh_cli.map.arguments.inputs import ReadOptions, Source, read

ZMESH = os.path.join(os.path.dirname(sys.executable), "zmesh")
SAMPLES = 'sample,site,depth\ns1,"Leeds, UK",30\ns2,Osaka,12\n'


def run(given, *words):
    environment = os.environ | {"ZMESH_NODE": "local"}
    return subprocess.run([ZMESH, "map", "-k", *words], input=given, capture_output=True, text=True, env=environment)


@pytest.mark.parametrize("seed", range(40))
def test_what_a_csv_writer_has_written_is_read_right_or_refused(seed, tmp_path):
    rng, text = random.Random(seed), io.StringIO()
    separator = rng.choice(",;")
    cells = ["a", "é", "1.5", "", "x y", "x,y", "x;y", "x\ny", 'x",y']
    rows = [[f"row{number}", *rng.choices(cells, k=2)] for number in range(3)]
    csv.writer(text, delimiter=separator, lineterminator=rng.choice(["\n", "\r\n"])).writerows([[*"abc"], *rows])
    (tmp_path / "rows.csv").write_bytes(text.getvalue().encode(rng.choice(["utf-8", "utf-8-sig"])))
    sources = [Source(file=str(tmp_path / "rows.csv"))]
    inputs = read(sources, ReadOptions(columns=separator, is_csv=True, header=True))
    assert (inputs.names, [*inputs.records]) == ([*"abc"], rows)
    records = read(sources, ReadOptions(columns=separator, header=True)).records
    for row in rows:
        if any(sign in "".join(row) for sign in (separator, "\n")):
            with pytest.raises(ConfigError, match="--csv"):
                next(records)
            break
        assert [cell.removeprefix('"').removesuffix('"').replace('""', '"') for cell in next(records)] == row


@pytest.mark.parametrize(
    ("given", "flags"),
    [
        (SAMPLES, ["--csv"]),
        ('"sample";"site";"depth"\r\n"s1";"a\r\nb";30\r\n\r\n"s2";"";12\r\n', ["--csv", "-C", ";"]),
        ("sample, site, depth\ns1, a, 30,\n\ns2, b, 12\n", ["-C", ","]),
        ('sample\tsite\tdepth\ns1\t"a\tb"\t30\ns2\t\t12\n', ["--csv", "-C", r"\t"]),
    ],
)
def test_jobs_get_their_columns(given, flags):
    done = run(given, "--dry-run", *flags, "--header", ":", "echo {sample} {depth}")
    assert (done.returncode, done.stdout, done.stderr) == (0, "echo s1 30\necho s2 12\n", "")


@pytest.mark.parametrize(
    ("given", "words", "error"),
    [
        (SAMPLES, ["-C", ",", "--header", ":", "echo {depth}"], "line 2: --colsep would split a cell in quotes"),
        ('s1,"Leeds, UK",30\n', ["-C", ",", "echo {3}"], "add --csv"),
        ('"a","b"\n1,2\n', ["-C", ",", "--header", ":", "echo {b}"], "{b} is not a column"),
        ("a;b\n1;2\n", ["-C", ",", "--header", ":", "echo {b}"], "{b} is not a column"),
        ("a,b\n1,2\n", ["--csv", "--header", ":", "echo {a} {c}"], "{c} is not a column"),
        ("a,b\n1,2\n", ["--csv", "--header", ":", "echo {3}"], "{3} is not a column"),
        ("a,b\n1,2\n", ["--csv", "--header", ":", "--tagstring", "{c}", "echo {a}"], "{c} is not a column"),
        ("a,b\n1,2,3\n", ["--csv", "--header", ":", "echo {b}"], "line 2 has 3 columns"),
        ("a\tb\n1\n", ["--header", ":", "echo {b}"], "line 2 has 1 column,"),
        ('a,"b\n1,2\n', ["--csv", "echo {1}"], "invalid CSV"),
        ("a\0b\n", ["echo"], "use -0"),
    ],
)
def test_no_job_runs_with_shifted_or_unknown_columns(given, words, error):
    done = run(given, "--dry-run", *words)
    assert (done.returncode != 0, done.stdout) == (True, "")
    assert error in done.stderr


def test_the_advice_of_the_errors_lets_a_job_run():
    done = run('a,b\n"1,2"\n', "--dry-run", "-C", "[,]", "--header", ":", "awk '{ print}' {2}")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_python_code_gets_the_cells_of_csv_and_no_surplus_fields():
    assert run(SAMPLES, "--csv", "--header", ":", "--py", "x['site']").stdout == "Leeds, UK\nOsaka\n"
    done = run("a,b\n1,2,3\n", "-C", ",", "--header", ":", "--py", "x['b']")
    assert (done.returncode != 0, done.stdout) == (True, "")


@pytest.mark.slow
def test_the_jobs_before_a_bad_row_finish():
    done = run("a,b\n1,2\n3,4,5\n6,7\n", "--csv", "--header", ":", "sleep 0.5; echo {b}")
    assert (done.returncode != 0, done.stdout) == (True, "2\n")
