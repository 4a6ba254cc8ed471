"""Runs one measurement for each library in interleaved rounds, and prints the table.

In each round every library has one turn, in rotated order. A turn is a fresh interpreter (driver.py) that starts the
library, warms it up, measures and exits, and leaves no process behind. The scripts define what to measure, and
contenders.py how to drive each library.

Source: interleaved rounds against drift, as in pyperf and Go's benchstat.
"""

import argparse
import importlib.util
import json
import math
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from perf.support.contenders import ALWAYS, BY_NAME, PEERS, Contender
from perf.support.processes import adopt_orphans, end_descendants
from perf.support.table import print_table, rotated

ROOT = pathlib.Path(__file__).resolve().parents[2]
DRIVER = pathlib.Path(__file__).with_name("driver.py")
ROUNDS = 11
QUICK_ROUNDS = 3
TURN_S_MAX = 600.0
EXIT_GRACE_S = 10.0
ERROR_TEXT_MAX = 300
TITLES = {"raw": "ZeroMQ echo", "ppe": "ProcessPoolExecutor", "ray": "Ray", "dask": "Dask"}


@dataclass(slots=True)
class Question:
    """What a script asks.

    Attributes:
        function: of the script: (contender, parameters) -> {figure: number}; runs in the driver.
        rows: {title: (figure, factor from SI units to those of the title)}. Titles are templates of the parameters.
        parameters: handed to the function.
        quick: parameters that differ with --quick.
        exclude: {name of a contender: why it cannot answer this}.
    """

    function: str
    rows: dict[str, tuple[str, float]]
    parameters: dict[str, Any] = field(default_factory=dict)
    quick: dict[str, Any] = field(default_factory=dict)
    exclude: dict[str, str] = field(default_factory=dict)


def parse(description: str, **more: Any) -> argparse.Namespace:
    """Read the options that all scripts share; `more` holds further ones as {name: settings of add_argument}."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, help=f"turns of each contender, {ROUNDS} by default")
    parser.add_argument(
        "--peers",
        help=f"besides {', '.join(c.name for c in ALWAYS)}: names out of {', '.join(c.name for c in PEERS)}, separated "
        "by commas, or none; by default all that can be imported",
    )
    parser.add_argument("--quick", action="store_true", help="few rounds of little work: to try the script")
    for name, settings in more.items():
        parser.add_argument(f"--{name}", **settings)
    given = parser.parse_args()
    if given.rounds is not None and given.rounds < 1:
        parser.error("--rounds must be at least 1")
    if given.peers is not None:
        unknown = [name for name in _names(given.peers) if name not in {peer.name for peer in PEERS}]
        if unknown:
            parser.error(f"--peers: unknown: {', '.join(unknown)}")
    return given


def _names(text: str) -> list[str]:
    return [name for name in text.split(",") if name not in ("", "none")]


def ask(question: Question, given: argparse.Namespace) -> None:
    """Measure one question for all contenders that can answer it, and print the table. Exits if one of them fails."""
    adopt_orphans()
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # so that a turn is cleaned up
    parameters = question.parameters | (question.quick if given.quick else {})
    names = [contender.name for contender in _select(question, given.peers)]

    def figures(name: str) -> dict[str, float]:
        answer = take_turn(question.function, name, parameters)
        if "error" in answer:
            sys.exit(f"{name} failed: {answer['error']}")
        found, rows = answer["figures"], question.rows.items()
        return {title.format(**parameters): found[key] * scale for title, (key, scale) in rows if key in found}

    rounds = range(given.rounds or (QUICK_ROUNDS if given.quick else ROUNDS))
    turns = [{TITLES.get(name, name): figures(name) for name in rotated(names, number)} for number in rounds]
    print_table(turns, references=[TITLES["raw"]])
    print()


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _select(question: Question, peers: str | None) -> list[type[Contender]]:
    """Return the contenders that take part. Those that are not installed are named on stderr."""
    wanted = [*ALWAYS, *(PEERS if peers is None else [BY_NAME[name] for name in _names(peers)])]
    missing = {one.name: reason for one in wanted if (reason := _why_not_importable(one.module))}
    for name, reason in missing.items():
        _say(f"skipped {name}: {reason}")
    return [one for one in wanted if one.name not in missing and one.name not in question.exclude]


def _why_not_importable(module: str) -> str | None:
    try:
        found = importlib.util.find_spec(module)
    except ImportError as error:
        return str(error)
    return None if found else f"No module named {module!r}"


def take_turn(function: str, name: str, parameters: dict[str, Any]) -> dict[str, Any]:
    """Run one measurement in a driver process of its own, and see that no process and no file survives it.

    Returns:
        {"figures": {name: number}}, or {"error": text}.
    """
    reader, writer = os.pipe()
    with (
        tempfile.TemporaryDirectory(prefix="perf-", ignore_cleanup_errors=True) as scratch,
        tempfile.TemporaryFile() as output,
    ):
        order = {
            "module": sys.modules["__main__"].__spec__.name,
            "function": function,
            "contender": name,
            "parameters": parameters,
            "scratch": scratch,
            "pipe": writer,
        }
        driver = subprocess.Popen(
            [sys.executable, str(DRIVER), json.dumps(order)],
            pass_fds=[writer],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env=_environment(),
        )
        os.close(writer)
        try:
            driver.wait(TURN_S_MAX)
            end = f"the driver ended with status {driver.returncode}"
        except subprocess.TimeoutExpired:
            end = f"the turn took more than {TURN_S_MAX:g} s"
        finally:
            driver.kill()
            driver.wait()
            killed = end_descendants(EXIT_GRACE_S)
        answer = _read_answer(reader) or {"error": f"{end}: {_tail(output)}"}
    if killed:
        _say(f"{name} left {killed} processes behind; they were killed")
    return answer


def _environment() -> dict[str, str]:
    """Return the environment of a turn, in which workers can import `perf` and bytecode is cached as usual."""
    # The clone comes last, so that PYTHONPATH can select another checkout of zmesh.
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    variables = {**os.environ, "PYTHONPATH": path}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    return variables


def _read_answer(reader: int) -> dict[str, Any] | None:
    """Return what is in the pipe; forked workers inherit its other end, so that waiting for the end says nothing."""
    os.set_blocking(reader, False)
    try:
        text = os.read(reader, 1 << 16)
    except BlockingIOError:
        text = b""
    os.close(reader)
    return json.loads(text) if text else None


def _tail(output: Any) -> str:
    output.seek(0)
    lines = output.read().decode(errors="replace").split("\n")
    return " / ".join(line for line in lines if line)[-ERROR_TEXT_MAX:]


def quantile(values: Iterable[float], share: float) -> float:
    """Return the value below which `share` (0 to 1) of the values lie, between neighbours linearly."""
    ordered = sorted(values)
    position = share * (len(ordered) - 1)
    low = math.floor(position)
    high = min(low + 1, len(ordered) - 1)
    return ordered[low] + (position - low) * (ordered[high] - ordered[low])
