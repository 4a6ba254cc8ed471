"""Numbers with their nouns, and short lists, for messages."""

from collections.abc import Iterable

NAMED_MAX = 3  # how many items a message names


def plural(number: int, noun: str) -> str:
    """Return "1 row" or "1,000 rows"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def some(names: Iterable[str]) -> str:
    """Join the first few of these names for a message."""
    ordered = sorted(set(names))
    more = f" and {len(ordered) - NAMED_MAX:,} more" if len(ordered) > NAMED_MAX else ""
    return ", ".join(ordered[:NAMED_MAX]) + more
