"""Checks that each RL algorithm solves its task with every seed, and compares its cost with other libraries.

The runs are sequential, each in its own process (perf/workloads/learning_program.py). zmesh uses its defaults, and the
others the hyperparameters that their authors recommend. Exits with 1 if zmesh does not solve a task.

    python -m perf.benchmarks.learning --pictures docs/pictures
    python -m perf.benchmarks.learning --only pole --others 1 --ray /tmp/ray/bin/python
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys
from typing import Any

import numpy as np

from perf.support.table import Round, print_table
from perf.workloads.learning_program import TASKS, Task

PROGRAM = "perf.workloads.learning_program"
POINTS_MAX = 60  # of a curve that is kept
NAMES = {"zmesh": "zmesh", "sb3": "Stable-Baselines3", "rllib": "RLlib"}
COLOR, GRID = "#1f5fa8", "#eceff2"

Curve = list[tuple[float, int, float]]  # (CPU seconds, steps, mean return)


def run(python: str, library: str, name: str, seed: int) -> Curve:
    """Train once in a fresh interpreter."""
    command = [python, "-m", PROGRAM, library, name, str(seed)]
    settings = {"OMP_NUM_THREADS": "1", "RAY_USAGE_STATS_ENABLED": "0", "PYTHONWARNINGS": "ignore"}
    done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=False)
    lines = [line for line in done.stdout.splitlines() if line.startswith("curve ")]
    if done.returncode or not lines:
        sys.exit(f"{library} failed: {done.stderr[-2000:]}")
    points = [tuple(json.loads(line.removeprefix("curve "))) for line in lines]
    every = -(-len(points) // POINTS_MAX)
    return [(round(seconds, 2), steps, round(mean, 1)) for seconds, steps, mean in points[::-every][::-1]]


def is_solved(task: Task, curve: Curve) -> bool:
    """Return whether the last point is where the task wants it."""
    return curve[-1][2] >= task.goal


def draw(curves: dict[str, dict[str, list[Curve]]], folder: pathlib.Path) -> None:
    """Draw the median over the seeds, with a shade from the worst to the best; both axes begin at 0."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3.5 * min(2, len(curves)), 2.6 * -(-len(curves) // 2)), layout="constrained")
    for at, (name, found) in enumerate(curves.items(), 1):
        axes = figure.add_subplot(-(-len(curves) // 2), min(2, len(curves)), at)
        task, runs = TASKS[name], found["zmesh"]
        steps = np.linspace(0, max(curve[-1][1] for curve in runs), 200)
        rows = np.array([np.interp(steps, *_columns(curve), left=np.nan) for curve in runs])
        known = ~np.isnan(rows).any(0)
        low, middle, high = (np.quantile(rows[:, known], part, axis=0) for part in (0, 0.5, 1))
        axes.fill_between(steps[known], low, high, color=COLOR, alpha=0.25, linewidth=0)
        axes.plot(steps[known], middle, color=COLOR, linewidth=2)
        _dress(axes, task, f"{task.env} by {task.algo}, {len(runs)} seeds", "steps")
    figure.savefig(folder / "learning.png", dpi=110)


def _columns(curve: Curve) -> tuple[Any, Any]:
    known = np.array([point for point in curve if np.isfinite(point[2])])
    return known[:, 1], known[:, 2]


def _dress(axes: Any, task: Task, title: str, label: str) -> None:
    axes.axhline(task.goal, color="black", linewidth=0.8, linestyle=":")
    low, high = axes.get_ylim()
    axes.set(title=title, xlabel=label, ylabel=f"mean return of {task.episodes}", xlim=(0, None))
    axes.set_ylim(min(0, low), max(0, high))
    axes.locator_params(axis="x", nbins=5)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.title.set_fontsize(10)
    axes.grid(color=GRID)
    axes.spines[["top", "right"]].set_visible(False)


def main() -> None:
    """Train, print the table, draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(TASKS), help="of %(default)s")
    parser.add_argument("--seeds", type=int, help="fewer runs than usual, to try the script")
    parser.add_argument("--others", type=int, default=0, help="so many runs by others, where they are told how")
    parser.add_argument("--ray", help="the Python of an environment with RLlib")
    parser.add_argument("--pictures", type=pathlib.Path, help="a folder for the pictures")
    given = parser.parse_args()
    curves: dict[str, dict[str, list[Curve]]] = {}
    rounds: dict[int, Round] = {}  # by seed
    for name in given.only.split(","):
        task = TASKS[name]
        pythons = {"zmesh": sys.executable}
        if given.others and task.sb3:
            pythons["sb3"] = sys.executable
        if given.others and task.rllib and given.ray:
            pythons["rllib"] = given.ray
        curves[name] = {
            library: [
                run(python, library, name, seed)
                for seed in range(given.others if library != "zmesh" else given.seeds or task.seeds)
            ]
            for library, python in pythons.items()
        }
        for library, runs in curves[name].items():
            for seed, curve in enumerate(runs):
                if is_solved(task, curve):
                    figures = rounds.setdefault(seed, {}).setdefault(NAMES[library], {})
                    figures[f"{task.env} with {task.algo}, to a return of {task.goal}, CPU s"] = curve[-1][0]
                elif library == "zmesh":
                    sys.exit(f"{name} was not solved with seed {seed}")
    print_table([{"zmesh": {}} | one for one in rounds.values()])
    if given.pictures:
        draw(curves, given.pictures)


if __name__ == "__main__":
    main()
