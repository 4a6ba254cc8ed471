"""Plots of an experiment: each trial's results, and how they depend on each parameter."""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from math import isfinite, log
from typing import TYPE_CHECKING, Any

from zmesh._base.extras import missing_package
from zmesh._runs.metrics import MISSING, flat, lookup, score
from zmesh.exceptions import ConfigError
from zmesh.tune._execution.session import metrics_of
from zmesh.tune.experiment import Trial
from zmesh.tune.trainables import DEFAULT_METRIC

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PARAMETERS_MAX = 6  # one panel each; parameters with the most distinct values come first
VALUES_MAX = 8  # parameters with up to this many values get a categorical axis with jitter
CURVES_MAX = 500  # the number of learning curves to draw
SPAN = 20  # the smallest max/min ratio for which a logarithmic axis is considered

PALE, DEEP, BEST, GRID = "#d3dae2", "#1f5fa8", "#e8590c", "#eceff2"


@dataclass(frozen=True)
class _RankedTrial:
    """A trial with its last metric value and its relative rank, where 1 is the best."""

    trial: Trial
    value: float
    rank: float


def draw(trials: Sequence[Trial], metric: str, mode: str) -> "Figure":
    """Plot one metric. See `ResultGrid.plot`."""
    new_figure = _figure_class()
    from matplotlib.ticker import LogLocator, NullFormatter

    ended = [(trial, lookup(trial.last_result, metric, None)) for trial in trials if trial.rows]
    finite = sorted((pair for pair in ended if isfinite(score(pair[1], mode))), key=lambda pair: score(pair[1], mode))
    if not finite:
        raise ConfigError(f"no trial reported a finite value for {metric!r}")
    # From the worst to the best, which is drawn above the others.
    seen = [_RankedTrial(trial, float(value), (at + 1) / len(finite)) for at, (trial, value) in enumerate(finite)]
    names = _parameters([one.trial for one in seen])
    columns = (len(names) + 1) // 2
    figure = new_figure(figsize=(6.4 + 2.6 * columns, 5), layout="constrained")
    grid = figure.add_gridspec(2, 2 + columns, width_ratios=[1.3, 1.3, *[1] * columns])
    main = figure.add_subplot(grid[:, :2])
    if max(len(one.trial.rows) for one in seen) > 1:
        _draw_curves(main, seen, metric)
    else:
        _draw_points(main, seen, mode)
    called = "result" if metric == DEFAULT_METRIC else metric
    main.set_ylabel(called)
    if mode == "min" and _is_logarithmic([one.value for one in seen]):
        main.set_yscale("log")
        low, high = main.get_ylim()
        main.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 1e4 * low else (1,)))
        main.yaxis.set_major_formatter("{x:g}")
        main.yaxis.set_minor_formatter(NullFormatter())
    else:
        _limit(main, [one.value for one in seen], mode)
    for number, name in enumerate(names):
        axes = figure.add_subplot(grid[number % 2, 2 + number // 2], sharey=main)
        _draw_parameter(axes, seen, name)
    best = seen[-1]
    config = flat(best.trial.config)
    found = ", ".join(f"{name} {_short(config[name])}" for name in names if name in config)
    title = f"Best of {len(seen)} trials: {called} {_short(best.value)}{' with ' if found else ''}{found}"
    return _finished(figure, title)


def draw_front(trials: Sequence[Trial], front: set[str], goals: Sequence[tuple[str, str]]) -> "Figure":
    """Plot the first two objectives. `front` holds the IDs of the Pareto-optimal trials."""
    figure = _figure_class()(figsize=(6.4, 5), layout="constrained")
    axes = figure.add_subplot()
    (across, _), (upwards, _) = goals[:2]
    beaten: list[tuple[Any, Any]] = []
    best: list[tuple[Any, Any]] = []
    for trial in trials:
        values = lookup(trial.last_result, across, None), lookup(trial.last_result, upwards, None)
        if all(isfinite(score(value, "max")) for value in values):
            (best if trial.trial_id in front else beaten).append(values)
    best.sort()
    axes.plot([x for x, _ in beaten], [y for _, y in beaten], "o", color="#7fa8d1", markersize=3.5, markeredgewidth=0)
    axes.plot([x for x, _ in best], [y for _, y in best], "o-" if len(goals) == 2 else "o", color=BEST, linewidth=1.2)
    axes.set_xlabel(across)
    axes.set_ylabel(upwards)
    return _finished(figure, f"{len(best)} of {len(best) + len(beaten)} trials are Pareto-optimal")


def _figure_class() -> type["Figure"]:
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise missing_package("plot()", "matplotlib") from None
    return Figure


def _finished(figure: "Figure", title: str) -> "Figure":
    """Apply the common style and the title to a figure."""
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(color=GRID, linewidth=0.8)
        axes.set_axisbelow(True)
    figure.suptitle(title, x=0.01, ha="left", fontsize=11, color=BEST)
    figure._repr_png_ = partial(_png, figure)  # type: ignore[attr-defined]  # for notebooks
    return figure


def _png(figure: "Figure") -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png")
    return buffer.getvalue()


def _called(value: Any) -> str:
    """Format a value. Functions and classes are shown by name, and closures with their captured values."""
    name = getattr(value, "__name__", "<lambda>")
    if name == "<lambda>":
        return str(value)
    cells = getattr(value, "__closure__", None) if "<locals>" in getattr(value, "__qualname__", "") else None
    return f"{name}({', '.join(str(cell.cell_contents) for cell in cells)})" if cells else str(name)


def _short(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.3g}"
    return _called(value)[:12].replace("$", r"\$")  # or it is TeX


def _colours(seen: Sequence[_RankedTrial]) -> Any:
    """Return the colour of each trial, as an array of RGBA."""
    from matplotlib.colors import LinearSegmentedColormap

    return LinearSegmentedColormap.from_list("", [PALE, PALE, "#7fa8d1", DEEP])([one.rank for one in seen])


def _parameters(trials: list[Trial]) -> list[str]:
    """Return the names of parameters that vary, at most PARAMETERS_MAX."""
    values: dict[str, dict[str, None]] = {}
    for trial in trials:
        for name, value in flat(trial.config).items():
            values.setdefault(name, {})[str(value)] = None
    varying = [name for name, found in values.items() if len(found) > 1]
    return sorted(varying, key=lambda name: -min(len(values[name]), VALUES_MAX + 1))[:PARAMETERS_MAX]


def _draw_curves(axes: "Axes", seen: list[_RankedTrial], metric: str) -> None:
    """Draw what trials reported, one line each, and the best one above them."""
    shown = [*seen[:-1][:: max(1, len(seen) // CURVES_MAX)], seen[-1]]
    for one, colour in zip(shown, _colours(shown), strict=True):
        points = [
            (row[0], value)
            for row in one.trial.rows
            if isinstance(value := lookup(metrics_of(row), metric, None), int | float)
        ]
        is_best = one is seen[-1]
        style: dict[str, Any] = {"color": BEST if is_best else colour, "linewidth": 2.2 if is_best else 0.9}
        axes.plot(*zip(*points, strict=True), **style)
        axes.plot(*points[-1], ".", color=style["color"], markersize=11 if is_best else 4)
    axes.set_xlabel("report")


def _draw_points(axes: "Axes", seen: list[_RankedTrial], mode: str) -> None:
    """Draw one point per trial, and the best value so far."""
    in_order = sorted(seen, key=lambda one: one.trial.number)
    numbers = [one.trial.number for one in in_order]
    until_then = list(accumulate([one.value for one in in_order], min if mode == "min" else max))
    axes.step(numbers, until_then, where="post", color=BEST, linewidth=1.6)
    _draw_dots(axes, [one.trial.number for one in seen], seen)
    axes.set_xlabel("trial")


def _draw_dots(axes: "Axes", places: Sequence[float], seen: Sequence[_RankedTrial]) -> None:
    values = [one.value for one in seen]
    axes.scatter(places, values, s=14, c=_colours(seen), linewidths=0)
    if seen[-1].rank == 1:
        axes.scatter(places[-1:], values[-1:], s=60, color=BEST, zorder=3)


def _draw_parameter(axes: "Axes", seen: list[_RankedTrial], name: str) -> None:
    """Draw the last value of each trial over a parameter."""
    pairs = [(flat(one.trial.config).get(name, MISSING), one) for one in seen]
    shown = [one for value, one in pairs if value is not MISSING]
    values: list[Any] = [value for value, _ in pairs if value is not MISSING]
    are_numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
    kinds = sorted(dict.fromkeys(values)) if are_numbers else list(dict.fromkeys(map(_called, values)))
    if are_numbers and len(kinds) > min(VALUES_MAX, len(values) // 2):
        _draw_dots(axes, values, shown)
        if _is_logarithmic(values):
            axes.set_xscale("log")
    else:
        places = [kinds.index(value if are_numbers else _called(value)) for value in values]
        spread = [place + 0.5 * (one.trial.number * 0.618 % 1 - 0.5) for place, one in zip(places, shown, strict=True)]
        _draw_dots(axes, spread, shown)
        axes.set_xticks(range(len(kinds)), [_short(kind) for kind in kinds])
        axes.set_xlim(-0.6, len(kinds) - 0.4)
    axes.set_xlabel(name)
    axes.tick_params(labelleft=False)


def _is_logarithmic(values: Sequence[float]) -> bool:
    """Return whether the values are spread more evenly on a logarithmic axis."""
    ordered = sorted(values)
    low, middle, high = ordered[0], ordered[len(ordered) // 2], ordered[-1]
    if low <= 0 or high < SPAN * low:
        return False
    return abs(log(middle / low) / log(high / low) - 0.5) < abs((middle - low) / (high - low) - 0.5)


def _limit(axes: "Axes", values: list[float], mode: str) -> None:
    """Exclude outliers from the axis range so that the good trials can be distinguished."""
    ordered = sorted(values, reverse=mode == "max")
    top, usual = ordered[0], ordered[int(0.9 * (len(ordered) - 1))]
    margin = 0.08 * abs(usual - top)
    if margin and abs(ordered[-1] - top) > 3 * abs(usual - top):
        sign = 1 if mode == "min" else -1
        axes.set_ylim(*sorted((top - sign * margin, usual + sign * margin)))
