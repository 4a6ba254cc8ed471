"""Compares reading a clean CSV file with polars, DuckDB and an earlier zmesh.

Each engine takes turns in a fresh interpreter, in rotated order, and warms up on a small file. Every measurement opens
the file again, so detection is included. The table has the medians of seconds, or with --show of CPU seconds of all
processes or of the highest peak of resident memory of one process. DuckDB runs if it is installed.

polars and DuckDB take their types from a sample, and pyarrow, which only writes Parquet here, from its first block.
With the suffix `-exact` in `--others` they read all rows for the types first, as zmesh does before it writes.

    mkdir /tmp/earlier && git archive COMMIT zmesh | tar -x -C /tmp/earlier
    python -m perf.benchmarks.csv_reading --megabytes 1000 --baseline /tmp/earlier
"""

import argparse
import importlib
import importlib.util
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from perf.support.processes import descendants_of
from perf.support.table import Round, print_table, rotated

ROOT = str(pathlib.Path(__file__).resolve().parents[2])
WORK = {
    "count": "count rows",
    "sum": "sum a column",
    "load": "load",
    "batches": "iterate",
    "parquet": "convert to Parquet",
}
MEASURES = {"time": "s", "cpu": "CPU s", "memory": "peak MB"}
Work = dict[str, Callable[[str], object]]


def generate(path: pathlib.Path, megabytes: float, quoted: bool) -> None:
    """Write rows of two integers, two floats, a string and a date."""
    import numpy as np
    import pyarrow as pa
    from pyarrow import csv

    random, rows = np.random.default_rng(0), 20_000
    table = pa.table(
        {
            "id": np.arange(rows) + 10**6,
            "count": random.integers(0, 1000, rows),
            "price": random.integers(0, 10**5, rows) / 100,
            "score": random.random(rows),
            "city": random.choice(["Ulm", "Köln", "San Francisco"], rows),
            "day": pa.array(random.integers(10_000, 20_000, rows, "i4")).cast("date32"),
        }
    )
    with path.open("wb") as file:
        file.write(",".join(table.column_names).encode() + b"\n")
        while file.tell() < megabytes * 1e6:
            csv.write_csv(
                table, file, csv.WriteOptions(include_header=False, quoting_style="needed" if quoted else "none")
            )


def convert_with_arrow(path: str, target: str, is_exact: bool) -> None:
    """Stream CSV to Parquet. The exact variant first checks that all rows parse with the types of the first block."""
    from pyarrow import csv, parquet

    reading = csv.ReadOptions(use_threads=False, block_size=8 << 20)
    for _ in csv.open_csv(path, reading) if is_exact else ():
        pass
    batches = csv.open_csv(path, reading)
    with parquet.ParquetWriter(target, batches.schema, use_dictionary=["city"]) as writer:
        for batch in batches:
            writer.write_batch(batch)


def work_of(engine: str, out: str) -> Work:
    """Return {name: function of the path} for an engine."""
    engine, is_exact, _ = engine.partition("-exact")
    if engine == "pyarrow":
        return {"parquet": lambda path: convert_with_arrow(path, f"{out}/a.parquet", bool(is_exact))}
    if engine == "polars":
        import polars as pl

        def scan(path: str) -> pl.LazyFrame:
            return pl.scan_csv(path, try_parse_dates=True, infer_schema_length=None if is_exact else 100)

        return {
            "count": lambda path: scan(path).select(pl.len()).collect().item(),
            "sum": lambda path: scan(path).select(pl.sum("count")).collect().item(),
            "load": lambda path: len(scan(path).collect()),
            "batches": lambda path: sum(map(len, scan(path).collect_batches())),
            "parquet": lambda path: scan(path).sink_parquet(f"{out}/a.parquet", compression="snappy"),
        }
    if engine == "duckdb":
        duckdb = importlib.import_module("duckdb")

        def table(path: str) -> Any:
            return duckdb.sql(f"from read_csv('{path}'{', sample_size=-1' if is_exact else ''})")

        return {
            "count": lambda path: table(path).aggregate("count(*)").fetchall()[0][0],
            "sum": lambda path: table(path).aggregate("sum(count)").fetchall()[0][0],
            "load": lambda path: len(table(path).to_arrow_table()),
            "batches": lambda path: sum(map(len, table(path).to_arrow_reader())),
            "parquet": lambda path: table(path).write_parquet(f"{out}/a.parquet"),
        }
    import zmesh

    zmesh.init("local")
    read = zmesh.data.read_csv
    return {
        "count": lambda path: read(path).count(),
        "sum": lambda path: read(path).sum("count"),
        "load": lambda path: read(path).materialize().count(),
        "batches": lambda path: sum(map(len, read(path).iter_batches(batch_size=None, batch_format="pyarrow"))),
        "parquet": lambda path: read(path).write_parquet(out),
    }


def cpu_seconds() -> float:
    """Return the CPU time of this process and all that it has started."""
    ticks = 0
    for pid in (os.getpid(), *descendants_of(os.getpid())):
        try:
            fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:  # it has ended: its parent has its time
            continue
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def peak_megabytes() -> float:
    """Return the highest peak of resident memory among this process and those it has started."""
    statuses = (pathlib.Path(f"/proc/{pid}/status").read_text() for pid in (os.getpid(), *descendants_of(os.getpid())))
    return max(int(text.partition("VmHWM:")[2].split()[0]) for text in statuses if "VmHWM:" in text) / 1e3


def take_turn(engine: str, folder: str, name: str) -> None:
    """Do one piece of work, and print a line of JSON."""
    os.mkdir(f"{folder}/out")
    work = work_of(engine, f"{folder}/out")[name]
    work(f"{folder}/small.csv")
    cpu, began = cpu_seconds(), time.perf_counter()
    result = work(f"{folder}/large.csv")
    print(json.dumps([time.perf_counter() - began, cpu_seconds() - cpu, peak_megabytes(), result]))
    shutil.rmtree(f"{folder}/out")


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--quoted", action="store_true", help="put the strings in quotes")
    parser.add_argument("--baseline", help="a directory with an earlier zmesh package")
    parser.add_argument("--others", default="polars,duckdb", help="default: %(default)s")
    parser.add_argument("--only", default=",".join(WORK), help="of %(default)s")
    parser.add_argument("--show", nargs="+", choices=MEASURES, default=["time"])
    parser.add_argument("--turn", nargs=3, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.turn:
        take_turn(*given.turn)
        return
    others = [
        name for name in given.others.split(",") if name and importlib.util.find_spec(name.removesuffix("-exact"))
    ]
    engines = ["zmesh", *["baseline"] * bool(given.baseline), *others]
    rounds: list[Round] = [{} for _ in range(given.rounds)]
    with tempfile.TemporaryDirectory(prefix="zp") as folder:
        generate(pathlib.Path(folder, "small.csv"), 8, given.quoted)
        generate(pathlib.Path(folder, "large.csv"), given.megabytes, given.quoted)
        for name in given.only.split(","):
            results = set()
            for number, figures in enumerate(rounds):
                for engine in rotated(engines, number):
                    roots = [given.baseline, ROOT] if engine == "baseline" else [ROOT]
                    path = {"PYTHONPATH": os.pathsep.join(roots)}
                    # Run by path: with -m, the zmesh in the current directory would hide the baseline.
                    command = [sys.executable, __file__, "--turn", engine, folder, name]
                    output = subprocess.check_output(command, env=os.environ | path | {"XDG_RUNTIME_DIR": folder})
                    *values, result = json.loads(output.splitlines()[-1])
                    results.add(result)
                    found, row = (
                        dict(zip(MEASURES, values, strict=True)),
                        f"{given.megabytes:,.0f} MB of CSV, {WORK[name]}",
                    )
                    column = figures.setdefault(engine.replace("duckdb", "DuckDB"), {})
                    column |= {f"{row}, {MEASURES[one]}": found[one] for one in given.show}
            assert len(results) == 1, f"different results: {results}"
    print_table(rounds)


if __name__ == "__main__":
    main()
