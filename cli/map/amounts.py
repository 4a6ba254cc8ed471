"""What flags mean that are amounts: jobs at once, times, loads, sizes."""

import os
import re

from zmesh.exceptions import ConfigError

AS_MANY = 250  # jobs, where "as many as possible" is asked for
SLOTS_MAX = 1_000_000
_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def slots_of(text: str | None, cpus: float) -> int:
    """Return how many jobs run at once."""
    if text is None:
        return max(1, int(cpus))
    if text == "0":
        return max(AS_MANY, int(cpus))
    found = re.fullmatch(r"([+-]?)(\d+)(%?)", text)
    if found is None:
        raise ConfigError(f"--jobs {text} is none of: 8, 50%, +2, -1, 0")
    sign, number, percent = found.groups()
    amount = cpus * int(number) / 100 if percent else int(number)
    if amount > SLOTS_MAX:
        raise ConfigError(f"--jobs {text} is more than {SLOTS_MAX:,}; -j0 runs many")
    return max(1, int(cpus + amount if sign == "+" else cpus - amount if sign == "-" else amount))


def share_of(slots: int, cpus: float) -> float:
    """Return the CPUs that each of so many jobs at once books."""
    # Rounded down to what the mesh counts in, or the last of the jobs would not fit.
    return min(1.0, cpus) if slots <= cpus else int(cpus / slots * 10_000) / 10_000


def load_of(text: str) -> float:
    """Return the load that N or N% of all CPUs of this host stand for."""
    try:
        return float(text[:-1]) / 100 * (os.cpu_count() or 1) if text.endswith("%") else float(text)
    except ValueError:
        raise ConfigError(f"--load {text} is neither a number nor a share such as 80%") from None


def seconds_of(flag: str, text: str) -> float:
    """Return the seconds of 10, 1.5m, 1h30m or 1d."""
    part = r"(\d*\.?\d+)([smhd]|\Z)"
    if not re.fullmatch(f"(?:{part})+", text):
        raise ConfigError(f"{flag} {text} is no time: use e.g. 10, 1.5m, 1h30m, 1d")
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(part, text))


def timeout_of(text: str | None) -> tuple[float | None, float | None]:
    """Return the seconds, or the share of the median, after which a job is ended."""
    if text is None:
        return None, None
    if text.endswith("%"):
        return None, seconds_of("--timeout", text[:-1]) / 100
    return seconds_of("--timeout", text) or None, None  # 0: without limit


def size_of(text: str) -> int:
    """Return the bytes of 1M, 64k, 2GiB: powers of 1024; of 1000 with a small letter, as GNU parallel has it."""
    factors = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
    number = text.rstrip("Bb")
    number = number[:-1].upper() if number.endswith("i") else number
    factor = factors.get(number[-1:], 1)
    try:
        return int(float(number[:-1] if factor > 1 else number) * factor)
    except ValueError:
        raise ConfigError(f"{text!r} is no size: use e.g. 500k, 10M, 2G") from None
