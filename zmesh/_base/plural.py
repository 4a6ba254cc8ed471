"""Numbers with their nouns, for messages."""


def plural(number: int, noun: str) -> str:
    """Return "1 row" or "1,000 rows"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
