"""Runs the benchmarks of docs/reference/performance.md, and rewrites its tables, its chart and the README's table.

    python -m perf.report [--resume]      needs root

The page is the list of benchmarks: the commands in each console block under "Results" fill the table below that block.
To publish another row of a command, add a row with its title to the table.
Each runs in a network namespace that has only a loopback interface, because Ray probes outside addresses.
"""

import argparse
import hashlib
import importlib.metadata
import os
import platform
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import psutil

from perf.support.table import LEAD, NUMBER, OURS, ROUNDS_MIN, TIE, lead, markdown, with_spread

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/reference/performance.md"
README = ROOT / "README.md"
CHART = ROOT / "docs/pictures/performance.png"
OUTPUTS = ROOT / "build/benchmarks"
BENCHMARK = re.compile(r"^```console\n(?P<commands>(?:\$ .*\n)+)```\n(?:\n(?:\|.*\n)+)?", re.MULTILINE)
SECTION = re.compile(r"^### (?P<title>.*)\n(?P<text>(?:(?!### ).*\n)+)", re.MULTILINE)
ROUNDS = re.compile(r"(?:(?<=--rounds )|(?<=--seeds ))\d+")
ISOLATED = ["unshare", "--net", "sh", "-c", 'ip link set lo up && eval "$0"']
PACKAGES = ("zmesh", "ray", "distributed", "joblib", "polars", "duckdb", "optuna", "torch", "uvicorn")
QUIET_PERCENT, QUIET_WAIT_S = 10, 60
HEADLINES = (
    "Task round trip, µs",
    "No-op tasks/s",
    "Actor calls/s",
    "50 steps of gradient descent on 4 shards, ms",
    "Broadcast 15 MB, s",
    "One array of 500 MB, s",
    "Share 64 MB with 8 tasks, ms",
    "Import, start and first result, ms",
    "Memory with two idle workers, MiB",
)
HEADLINE_COLUMNS = ("", OURS, "ProcessPoolExecutor", "Ray", "Dask")
COLORS = {"a peer is ahead": "C1", "a tie": "C7", "zmesh is ahead": "C0"}

Row = dict[str, str]  # {column: cell}; the measure is in the column ""


def parse(text: str) -> list[Row]:
    """Return the rows of all Markdown tables in a text."""
    rows: list[Row] = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        header, _, *body = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        rows += [dict(zip(header, cells, strict=True)) for cells in body]
    return rows


def merge(rows: list[Row], columns: tuple[str, ...] = ()) -> str:
    """Return one table with the given columns, or with all that have a value."""
    used = dict.fromkeys(column for row in rows for column, cell in row.items() if cell)
    header = list(columns) or sorted(used, key=LEAD.__eq__)
    return markdown([header, *([row.get(column, "") for column in header] for row in rows)])


def wait_until_quiet() -> None:
    """Return when the machine is idle, or exit if it stays busy."""
    deadline = time.monotonic() + QUIET_WAIT_S
    while (percent := psutil.cpu_percent(1)) > QUIET_PERCENT:
        if time.monotonic() > deadline:
            sys.exit(f"other programs use {percent:.0f} % of the CPUs. Stop them, and continue with --resume")


def output_of(command: str, resume: bool, number: int = 0) -> str:
    """Run a benchmark, unless an interrupted run has done so, and return what it printed."""
    saved = OUTPUTS / f"{hashlib.sha256(command.encode()).hexdigest()[:16]}-{number}.md"
    if not (resume and saved.exists()):
        wait_until_quiet()
        print(f"{time.strftime('%X')} $ {command}", flush=True)
        env = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "RAY_USAGE_STATS_ENABLED": "0",
        }
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        done = subprocess.run([*ISOLATED, command], cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout, flush=True)
        if done.returncode or not parse(done.stdout):
            sys.exit(f"{command} failed. Fix the cause, and continue with --resume")
        OUTPUTS.mkdir(parents=True, exist_ok=True)
        saved.write_text(done.stdout)
    return saved.read_text()


def combine(cells: list[str]) -> str:
    """Return one cell for those of several runs."""
    numbers = [match for cell in cells if (match := NUMBER.fullmatch(cell))]
    if len(numbers) < len(cells) or len(set(cells)) == 1:
        return " / ".join(dict.fromkeys(cells))
    return with_spread([float(match[1].replace(",", "")) for match in numbers], numbers[0][2])


def combine_rows(rows: tuple[Row, ...]) -> Row:
    """Return one row for those of several runs. Its peers are the columns that gave the lead in any of them."""
    combined = {column: combine([row[column] for row in rows]) for column in rows[0]}
    if len(rows) > 1 and combined.get(LEAD):
        others = [column for column in combined if column not in ("", OURS, LEAD)]
        peers = [name for name in others if any(lead(row[""], row[OURS], [row[name]]) == row[LEAD] for row in rows)]
        combined[LEAD] = lead(combined[""], combined[OURS], [combined[name] for name in peers])
    return combined


def rows_of(command: str, resume: bool) -> list[Row]:
    """Run a benchmark. A comparison that has no rounds of its own is repeated."""
    runs = [parse(output_of(command, resume, 0))]
    if not ROUNDS.search(command) and any(row.get(LEAD) for row in runs[0]):
        runs += [parse(output_of(command, resume, number)) for number in range(1, ROUNDS_MIN)]
    return [combine_rows(rows) for rows in zip(*runs, strict=True)]


def measured(page: str, description: str, resume: bool) -> str:
    """Return the page with new figures in all rows, and this description of the machine."""

    def table(match: re.Match[str]) -> str:
        commands = ROUNDS.sub(lambda rounds: str(max(int(rounds[0]), ROUNDS_MIN)), match["commands"])
        rows = [row for line in commands.splitlines() for row in rows_of(line.removeprefix("$ "), resume)]
        by_title = {row[""]: row for row in rows if "" in row}
        return f"```console\n{commands}```\n\n{merge([by_title[row['']] for row in parse(match[0])])}\n"

    def section(match: re.Match[str]) -> str:
        return f"### {match['title']}\n{BENCHMARK.sub(table, match['text'])}"

    return SECTION.sub(section, with_section(page, "machine", description))


def machine() -> str:
    """Describe the hardware and the software."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in PACKAGES)
    memory = psutil.virtual_memory().total / 2**30
    return textwrap.fill(
        f"Measured on {len(os.sched_getaffinity(0))} cores of an "
        f"{model[1] if model else platform.machine()} and {memory:.0f} GiB of memory, under "
        f"Linux {platform.release().partition('-')[0]} and Python {platform.python_version()}. Packages: {versions}.",
        120,
    )


def split_at(text: str, name: str) -> list[str]:
    """Return the text before, between and after `<!-- name -->` and `<!-- /name -->`."""
    return re.split(f"<!-- /?{name} -->", text)


def with_section(text: str, name: str, content: str) -> str:
    """Replace the text between `<!-- name -->` and `<!-- /name -->`."""
    before, _, after = split_at(text, name)
    return f"{before}<!-- {name} -->\n\n{content}\n\n<!-- /{name} -->{after}"


def headlines(page: str) -> str:
    """Return the README's table, whose rows are copied from the page."""
    rows = {row.get(""): row for row in parse(page)}
    return merge([rows[measure] for measure in HEADLINES], HEADLINE_COLUMNS)


def outcome(cell: str) -> tuple[float, str]:
    """Return the ratio in a cell of the lead column, and its key in COLORS."""
    ratio = float(cell.partition("x")[0].replace(",", ""))
    return ratio, "a tie" if cell.endswith(TIE) else "zmesh is ahead" if ratio >= 1 else "a peer is ahead"


def draw(page: str) -> None:
    """Plot the lead in each row that has a peer, by section."""
    from matplotlib.figure import Figure

    leads = {}
    for title, text in SECTION.findall(page):
        if values := [outcome(row[LEAD]) for row in parse(text) if row.get(LEAD)]:
            leads[title] = values
    figure = Figure(figsize=(8, 1 + 0.32 * len(leads)), layout="constrained")
    axes = figure.subplots()
    for label, color in COLORS.items():
        points = [(ratio, at) for at, values in enumerate(leads.values()) for ratio, kind in values if kind == label]
        axes.scatter([x for x, _ in points], [y for _, y in points], color=color, alpha=0.7, linewidth=0, label=label)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set(xscale="log", xlabel="lead of zmesh over the best peer; one dot for each row of the tables")
    axes.set_yticks(range(len(leads)), list(leads))
    axes.xaxis.set_major_formatter("{x:g}x")
    axes.invert_yaxis()
    axes.grid(axis="y", color="0.92")
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=len(COLORS), frameon=False)
    figure.savefig(CHART, dpi=110)


def main() -> None:
    """Measure, and rewrite the page, the chart and the README."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--resume", action="store_true", help="keep the results of an interrupted run")
    options = parser.parse_args()
    description = machine()  # a missing package fails now, not after an hour
    if not options.resume:
        for saved in OUTPUTS.glob("*.md"):
            saved.unlink()
    page = measured(PAGE.read_text(), description, options.resume)
    PAGE.write_text(page)
    README.write_text(with_section(README.read_text(), "headlines", headlines(page)))
    draw(page)


if __name__ == "__main__":
    main()
