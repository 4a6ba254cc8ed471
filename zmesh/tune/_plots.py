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
from zmesh.tune._execution.session import iteration_of, metrics_of
from zmesh.tune.experiment import Trial
from zmesh.tune.trainables import DEFAULT_METRIC

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PARAMETERS_MAX = 6  # one panel each; parameters with the most distinct values come first
VALUES_MAX = 8  # parameters with up to this many values get a categorical axis with jitter
CURVES_MAX = 500  # the number of learning curves to draw
MIN_LOG_RATIO = 20  # the smallest max/min ratio for which a logarithmic axis is considered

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
    ranked = _rank(trials, metric, mode)
    names = _parameters([entry.trial for entry in ranked])
    columns = (len(names) + 1) // 2
    figure = new_figure(figsize=(6.4 + 2.6 * columns, 5), layout="constrained")
    grid = figure.add_gridspec(2, 2 + columns, width_ratios=[1.3, 1.3, *[1] * columns])
    main = figure.add_subplot(grid[:, :2])
    if max(len(entry.trial.rows) for entry in ranked) > 1:
        _draw_curves(main, ranked, metric)
    else:
        _draw_points(main, ranked, mode)
    label = "result" if metric == DEFAULT_METRIC else metric
    main.set_ylabel(label)
    _scale_metric_axis(main, [entry.value for entry in ranked], mode)
    for number, name in enumerate(names):
        axes = figure.add_subplot(grid[number % 2, 2 + number // 2], sharey=main)
        _draw_parameter(axes, ranked, name)
    best = ranked[-1]
    config = flat(best.trial.config)
    best_parameters = ", ".join(f"{name} {_short_label(config[name])}" for name in names if name in config)
    suffix = f" with {best_parameters}" if best_parameters else ""
    title = f"Best of {len(ranked)} trials: {label} {_short_label(best.value)}{suffix}"
    return _apply_style(figure, title)


def _rank(trials: Sequence[Trial], metric: str, mode: str) -> list[_RankedTrial]:
    """Return the trials with a finite result from worst to best, so that the best is drawn on top."""
    last_values = [(trial, lookup(trial.last_result, metric, None)) for trial in trials if trial.rows]
    finite = [(trial, value) for trial, value in last_values if isfinite(score(value, mode))]
    if not finite:
        raise ConfigError(f"no trial reported a finite value for {metric!r}")
    finite.sort(key=lambda pair: score(pair[1], mode))
    return [_RankedTrial(trial, float(value), (index + 1) / len(finite)) for index, (trial, value) in enumerate(finite)]


def _scale_metric_axis(axes: "Axes", values: list[float], mode: str) -> None:
    from matplotlib.ticker import LogLocator, NullFormatter

    if mode == "min" and _is_logarithmic(values):
        axes.set_yscale("log")
        low, high = axes.get_ylim()
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 1e4 * low else (1,)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter(NullFormatter())
    else:
        _exclude_outliers(axes, values, mode)


def draw_front(trials: Sequence[Trial], front: set[str], goals: Sequence[tuple[str, str]]) -> "Figure":
    """Plot the first two objectives. `front` holds the IDs of the Pareto-optimal trials."""
    figure = _figure_class()(figsize=(6.4, 5), layout="constrained")
    axes = figure.add_subplot()
    (x_metric, _), (y_metric, _) = goals[:2]
    dominated: list[tuple[Any, Any]] = []
    optimal: list[tuple[Any, Any]] = []
    for trial in trials:
        values = lookup(trial.last_result, x_metric, None), lookup(trial.last_result, y_metric, None)
        if all(isfinite(score(value, "max")) for value in values):
            (optimal if trial.trial_id in front else dominated).append(values)
    optimal.sort()
    axes.plot(
        [x for x, _ in dominated], [y for _, y in dominated], "o", color="#7fa8d1", markersize=3.5, markeredgewidth=0
    )
    axes.plot(
        [x for x, _ in optimal], [y for _, y in optimal], "o-" if len(goals) == 2 else "o", color=BEST, linewidth=1.2
    )
    axes.set_xlabel(x_metric)
    axes.set_ylabel(y_metric)
    return _apply_style(figure, f"{len(optimal)} of {len(optimal) + len(dominated)} trials are Pareto-optimal")


def _figure_class() -> type["Figure"]:
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise missing_package("plot()", "matplotlib") from None
    return Figure


def _apply_style(figure: "Figure", title: str) -> "Figure":
    """Apply the common style and the title to a figure."""
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(color=GRID, linewidth=0.8)
        axes.set_axisbelow(True)
    figure.suptitle(title, x=0.01, ha="left", fontsize=11, color=BEST)
    figure._repr_png_ = partial(_png, figure)  # type: ignore[attr-defined]  # lets notebooks display the figure
    return figure


def _png(figure: "Figure") -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png")
    return buffer.getvalue()


def _describe(value: Any) -> str:
    """Format a value. Functions and classes are shown by name, and closures with their captured values."""
    name = getattr(value, "__name__", "<lambda>")
    if name == "<lambda>":
        return str(value)
    cells = getattr(value, "__closure__", None) if "<locals>" in getattr(value, "__qualname__", "") else None
    return f"{name}({', '.join(str(cell.cell_contents) for cell in cells)})" if cells else str(name)


def _short_label(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.3g}"
    return _describe(value)[:12].replace("$", r"\$")  # matplotlib would parse it as TeX


def _colors(ranked: Sequence[_RankedTrial]) -> Any:
    """Return an array with the RGBA color of each trial."""
    from matplotlib.colors import LinearSegmentedColormap

    return LinearSegmentedColormap.from_list("", [PALE, PALE, "#7fa8d1", DEEP])([entry.rank for entry in ranked])


def _parameters(trials: list[Trial]) -> list[str]:
    """Return the names of parameters that vary, at most PARAMETERS_MAX."""
    values: dict[str, dict[str, None]] = {}
    for trial in trials:
        for name, value in flat(trial.config).items():
            values.setdefault(name, {})[str(value)] = None
    varying = [name for name, distinct in values.items() if len(distinct) > 1]
    return sorted(varying, key=lambda name: -min(len(values[name]), VALUES_MAX + 1))[:PARAMETERS_MAX]


def _draw_curves(axes: "Axes", ranked: list[_RankedTrial], metric: str) -> None:
    """Draw each trial's learning curve, with the best one on top."""
    shown = [*ranked[:-1][:: max(1, len(ranked) // CURVES_MAX)], ranked[-1]]
    for entry, color in zip(shown, _colors(shown), strict=True):
        points = [
            (iteration_of(row), value)
            for row in entry.trial.rows
            if isinstance(value := lookup(metrics_of(row), metric, None), int | float)
        ]
        is_best = entry is ranked[-1]
        style: dict[str, Any] = {"color": BEST if is_best else color, "linewidth": 2.2 if is_best else 0.9}
        axes.plot(*zip(*points, strict=True), **style)
        axes.plot(*points[-1], ".", color=style["color"], markersize=11 if is_best else 4)
    axes.set_xlabel("report")


def _draw_points(axes: "Axes", ranked: list[_RankedTrial], mode: str) -> None:
    """Draw one point per trial, and the best value so far."""
    in_order = sorted(ranked, key=lambda entry: entry.trial.number)
    numbers = [entry.trial.number for entry in in_order]
    best_so_far = list(accumulate([entry.value for entry in in_order], min if mode == "min" else max))
    axes.step(numbers, best_so_far, where="post", color=BEST, linewidth=1.6)
    _draw_dots(axes, [entry.trial.number for entry in ranked], ranked)
    axes.set_xlabel("trial")


def _draw_dots(axes: "Axes", positions: Sequence[float], ranked: Sequence[_RankedTrial]) -> None:
    values = [entry.value for entry in ranked]
    axes.scatter(positions, values, s=14, c=_colors(ranked), linewidths=0)
    if ranked[-1].rank == 1:
        axes.scatter(positions[-1:], values[-1:], s=60, color=BEST, zorder=3)


def _draw_parameter(axes: "Axes", ranked: list[_RankedTrial], name: str) -> None:
    """Plot each trial's last metric value against a parameter."""
    pairs = [(flat(entry.trial.config).get(name, MISSING), entry) for entry in ranked]
    shown = [entry for value, entry in pairs if value is not MISSING]
    values: list[Any] = [value for value, _ in pairs if value is not MISSING]
    are_numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
    categories = sorted(dict.fromkeys(values)) if are_numbers else list(dict.fromkeys(map(_describe, values)))
    if are_numbers and len(categories) > min(VALUES_MAX, len(values) // 2):
        _draw_dots(axes, values, shown)
        if _is_logarithmic(values):
            axes.set_xscale("log")
    else:
        positions = [categories.index(value if are_numbers else _describe(value)) for value in values]
        jittered = [
            position + 0.5 * (entry.trial.number * 0.618 % 1 - 0.5)
            for position, entry in zip(positions, shown, strict=True)
        ]
        _draw_dots(axes, jittered, shown)
        axes.set_xticks(range(len(categories)), [_short_label(category) for category in categories])
        axes.set_xlim(-0.6, len(categories) - 0.4)
    axes.set_xlabel(name)
    axes.tick_params(labelleft=False)


def _is_logarithmic(values: Sequence[float]) -> bool:
    """Return whether the values are spread more evenly on a logarithmic axis."""
    ordered = sorted(values)
    low, middle, high = ordered[0], ordered[len(ordered) // 2], ordered[-1]
    if low <= 0 or high < MIN_LOG_RATIO * low:
        return False
    return abs(log(middle / low) / log(high / low) - 0.5) < abs((middle - low) / (high - low) - 0.5)


def _exclude_outliers(axes: "Axes", values: list[float], mode: str) -> None:
    """Exclude outliers from the axis range so that the good trials can be distinguished."""
    ordered = sorted(values, reverse=mode == "max")
    best, percentile_90 = ordered[0], ordered[int(0.9 * (len(ordered) - 1))]
    margin = 0.08 * abs(percentile_90 - best)
    if margin and abs(ordered[-1] - best) > 3 * abs(percentile_90 - best):
        sign = 1 if mode == "min" else -1
        axes.set_ylim(*sorted((best - sign * margin, percentile_90 + sign * margin)))
