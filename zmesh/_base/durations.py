"""Parses the durations that flags and environment variables take."""

import re

SECONDS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def parse_duration(text: str) -> float:
    """Return the seconds of `10`, `1.5m`, `1h30m` or `1d`.

    Raises:
        ValueError: The text is not a duration.
    """
    part = r"(\d+\.\d*|\.?\d+(?![\d.]))([smhd]|\Z)"
    if not re.fullmatch(f"(?:{part})+", text):
        raise ValueError(f"{text!r} is not a valid duration; use, for example, 90s, 1.5m, 1h30m or 1d")
    return sum(float(number) * SECONDS[unit] for number, unit in re.findall(part, text))
