"""`zmesh map` with lists as people save them, very large input, and the flags of published pipelines."""

import csv
import itertools
import os
import random
import shutil
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

from cli.map.arguments.inputs import _split
from cli.map.arguments.template import Template
from cli.map.reporting.joblog import Entry
from cli.map.reporting.output import LineWriter
from cli.map.results import TableResults
from tests.mesh.nodes import nodes_in

ZMESH = str(Path(sys.executable).with_name("zmesh"))
needs_parallel = pytest.mark.skipif(shutil.which("parallel") is None, reason="GNU parallel is not installed")


def run(*words, given=b"", program=(ZMESH, "map")):
    return subprocess.run([*program, *words], input=given, capture_output=True, timeout=120, check=False)


def peak_of_last(call, chunks):
    """Return the memory that `call` allocates for the last chunk. Copying the earlier ones makes the time quadratic."""
    for chunk in chunks[:-1]:
        call(chunk)
    tracemalloc.start()
    call(chunks[-1])
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def test_partial_line_is_not_copied_for_each_chunk():
    written = []
    lines = LineWriter(written.append, whole=True)
    assert peak_of_last(lines.add, [b"x" * 10_000] * 100) < 50_000
    lines.add(b"\nrest")
    lines.flush()
    assert written == [b"x" * 10**6 + b"\n", b"rest"]


@pytest.mark.parametrize("delimiter", [b"a", b"ab", b"aa", b"aba"])
def test_items_do_not_depend_on_the_chunks(delimiter):
    rng = random.Random(delimiter)
    for _ in range(500):
        chunks = [bytes(rng.choices(b"abc", k=rng.randint(1, 4))) for _ in range(6)]
        *items, last = b"".join(chunks).decode().split(delimiter.decode())
        assert list(_split(chunks, delimiter)) == items + [last] * bool(last)


@pytest.mark.parametrize(
    ("words", "given", "output"),
    [
        (["echo"], b"a\r\nb\r\n", b"echo a\necho b\n"),
        (["-d", "\\r\\n", "echo"], b"a\r\n", b"echo a\n"),
        (["-C,", "--header", ":", "echo {id}"], b"\xef\xbb\xbfid,n\r\n1,2\r\n", b"echo 1\n"),
        (["--col-sep", ",", "--header", ":", "echo {a} {b}"], b"a, b\n1,2\n", b"echo 1 2\n"),
        (["--header", ":", "--linebuffer", "--group", "--no-notice", "echo ${b} {b}"], b"b\n1\n", b"echo $1 1\n"),
    ],
)
def test_saved_lists_work(words, given, output):
    done = run("--dry-run", *words, given=given)
    assert (done.returncode, done.stdout, done.stderr) == (0, output, b"")


def test_table_of_results_has_aligned_columns_and_unchanged_cells(tmp_path):
    path = str(tmp_path / "results.csv")
    for mode, rows in (("w", [["=1+1", "-1.5"], ["a"]]), ("a", [[], ["a", "b"]])):
        results = TableResults(path, [], mode)
        for arguments in rows:
            results.add(Entry(1, ":", 0.0, 0.0, 0, 0, -1, 0, "@x"), arguments, b"-1\n-2\n", b"+cmd|x")
        results._file.close()
    with open(path, newline="") as file:
        rows = list(csv.DictReader(file))
    assert [(row["V1"], row["V2"]) for row in rows] == [("=1+1", "-1.5"), ("a", ""), ("", ""), ("a", "b")]
    cells = {(row["Exitval"], row["Command"], row["Stdout"], row["Stderr"]) for row in rows}
    assert cells == {("-1", "@x", "-1\n-2\n", "+cmd|x")}


def test_every_row_of_results_ends_with_the_outputs(tmp_path, capsys):
    path = tmp_path / "results.csv"
    results = TableResults(str(path), [], "w")
    for arguments in (["a", "b"], ["c"], ["d", "e", "f"]):
        results.add(Entry(1, ":", 0.0, 0.0, 0, 0, 0, 0, "x"), arguments, b"out", b"err")
    results._file.close()
    rows = [line.partition(",x,")[2] for line in path.read_text().splitlines()[1:]]
    assert rows == ["a,b,out,err", "c,,out,err", "d,e,f,out,err"]
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_input_beyond_the_memory_limit_gets_a_short_error():
    done = run("-c", f"ulimit -v 150000; seq 20000000 | {ZMESH} map --dry-run --shuf echo", program=["bash"])
    assert done.returncode
    assert (done.stderr.count(b"\n"), b"out of memory" in done.stderr) == (1, True)


PLUS = "+/ +. +.. +... .. ... /.. /... ## 0# :-x :1 :1:2 #a ##a.* %.gz %%b.* /a/X //a/X /#a/X /%z/X /a/ ^a ^^a ,A ,,A"


@pytest.mark.slow
@needs_parallel
def test_plus_expands_as_in_gnu_parallel():
    rng = random.Random(1)
    parts = ["a", "A", "b", "/", ".", ".gz", "aa", "z"]
    paths = ["", "d/a.tar.gz", *("".join(rng.choices(parts, k=rng.randint(1, 7))) for _ in range(60))]
    given = "".join(f"{path}\n" for path in paths).encode()
    names = [*PLUS.split(), "1..", "1%.gz", "1+/", "1/a/X", "/.", "//", "#"]
    words = ["--plus", "-k", "--dry-run", "echo", *(f"{name}={{{name}}}".replace("/=", "s=") for name in names)]
    ours, theirs = (
        run(*words, given=given, program=program).stdout.split() for program in ((ZMESH, "map"), ["parallel"])
    )
    assert [pair for pair in itertools.zip_longest(ours, theirs) if pair[0] != pair[1]][:8] == []


def test_placeholders_of_plus_need_the_flag():
    assert Template(["echo", "{..}", "{}"]).fill(["a.b.c"]) == "echo {..} a.b.c"
    assert Template(["echo", "{..}", "{}"], plus=True).fill(["a.b.c"]) == "echo a a.b.c"


@pytest.mark.slow
@needs_parallel
@pytest.mark.parametrize(
    ("flags", "lines"), [("-N2", 13), ("-N2 --header :", 13), ("-N5", 7), ("--block 100k", 300_000)]
)
def test_round_robin_deals_the_blocks_as_gnu_parallel_does(flags, lines):
    given = b"".join(b"%07d\n" % number for number in range(lines))
    words = ["-k", "-j3", "--pipe", "--round-robin", *flags.split(), "cksum"]
    assert run(*words, given=given).stdout == run(*words, given=given, program=["parallel"]).stdout


@pytest.mark.slow
@needs_parallel
def test_tmpdir_is_passed_to_jobs_as_by_gnu_parallel(tmp_path):
    words = ["--tmpdir", str(tmp_path), "echo $TMPDIR", ":::", "1"]
    assert run(*words).stdout == run(*words, program=["parallel"]).stdout == os.fsencode(f"{tmp_path} 1\n")
    assert b"not a writable directory" in run("--tmpdir", str(tmp_path / "missing"), "true", ":::", "1").stderr


@pytest.mark.slow
def test_run_warns_that_it_has_not_read_its_input(tmp_path):
    with nodes_in(tmp_path) as nodes:
        nodes.start()
        for given in (b"", b"line\n"):
            done = run("--node", "n0", "--", "wc", "-l", given=given, program=(ZMESH, "run"))
            assert (b"no standard input" in done.stderr) == bool(given)
