"""The Markdown table that comparisons print: a row for each measure, and a column for each library."""

import math
import re
import statistics
from collections.abc import Collection, Sequence

OURS, LEAD, TIE = "zmesh", "Lead", ", a tie"
NUMBER = re.compile(r"(-?\d[\d,]*(?:\.\d+)?)(x?)(?: ±(\d+)%)?")
ROUNDS_MIN = 3
Round = dict[str, dict[str, float]]  # {library: {measure: value}}; a library may lack some measures


def is_rate(measure: str) -> bool:
    """Return whether more is better, which the unit at the end of the title shows."""
    return measure.endswith(("/s", "%"))


def format_number(value: float) -> str:
    """Return a number with three significant digits, and no exponent."""
    value = float(f"{value:.3g}")  # rounding may reach the next power of ten
    digits = 2 - math.floor(math.log10(abs(value))) if value else 0
    return f"{value:,.{max(0, digits)}f}"


def with_spread(values: Sequence[float], suffix: str = "") -> str:
    """Return the median and, if the values differ, half of their range relative to it."""
    median = statistics.median(values)
    spread = round(50 * (max(values) - min(values)) / abs(median)) if median else 0
    return format_number(median) + suffix + (f" ±{spread}%" if spread else "")


def _figure(cell: str) -> tuple[float, float] | None:
    """Return the median in a cell and its absolute spread, or None if the cell has no positive number."""
    match = NUMBER.fullmatch(cell)
    median = float(match[1].replace(",", "")) if match else 0.0
    return (median, median * int(match[3] or 0) / 100) if match and median > 0 else None


def lead(measure: str, ours: str, peers: Collection[str]) -> str:
    """Return how many times better our cell is than the best of the peers' cells, and whether that is a tie."""
    figures = [figure for figure in map(_figure, peers) if figure is not None]
    if not figures or (own := _figure(ours)) is None:
        return ""
    (median, spread), (best, its_spread) = own, max(figures) if is_rate(measure) else min(figures)
    ratio = median / best if is_rate(measure) else best / median
    return f"{format_number(ratio)}x" + (TIE if abs(median - best) <= spread + its_spread else "")


def markdown(rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose first row is the header, and whose columns after the first hold numbers."""
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---|" + "---:|" * (len(rows[0]) - 1), *body])


def print_table(rounds: Sequence[Round], references: Collection[str] = ()) -> None:
    """Print the medians over the rounds. References, such as a bare socket, are shown but do not count as peers."""
    names = list(dict.fromkeys([OURS, *(name for one in rounds for name in one)]))
    peers = [name for name in names[1:] if name not in references]
    rows = [["", *names, LEAD]]
    for measure in dict.fromkeys(measure for one in rounds for measure in one[OURS]):
        columns = [[one[name][measure] for one in rounds if measure in one.get(name, {})] for name in names]
        cells = {name: with_spread(values) if values else "" for name, values in zip(names, columns, strict=True)}
        rows.append([measure, *cells.values(), lead(measure, cells[OURS], [cells[name] for name in peers])])
    print(markdown(rows), flush=True)


def rotated(names: Collection[str], round_number: int) -> list[str]:
    """Return the order of the turns in a round, so that each library is first equally often."""
    shift = round_number % len(names)
    return [*names][shift:] + [*names][:shift]
