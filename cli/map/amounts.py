"""Parses the flags whose values are quantities: job slots, durations, loads and sizes."""

import os
import re
from collections.abc import Mapping

from zmesh.exceptions import ConfigError

from ..units import parse_duration, parse_size

# With -j0 ("as many as possible"), the number of concurrent jobs is this value or the CPU count, whichever is larger.
DEFAULT_MAX_SLOTS = 250
SLOTS_MAX = 1_000_000


def parse_slots(text: str | None, cpus: float) -> int:
    """Return the number of jobs to run concurrently."""
    if text is None:
        return max(1, int(cpus))
    if text == "0":
        return max(DEFAULT_MAX_SLOTS, int(cpus))
    match = re.fullmatch(r"([+-]?)(\d+)(%?)", text)
    if match is None:
        raise ConfigError(f"--jobs must be a value such as 8, 50%, +2, -1 or 0; got {text}")
    sign, number, percent = match.groups()
    amount = cpus * int(number) / 100 if percent else int(number)
    if amount > SLOTS_MAX:
        raise ConfigError(f"--jobs {text} exceeds the limit of {SLOTS_MAX:,}; use -j0 to run many jobs at once")
    return max(1, int(cpus + amount if sign == "+" else cpus - amount if sign == "-" else amount))


def cpus_per_job(slots: int, cpus: float) -> float:
    """Return the number of CPUs that each job reserves when `slots` jobs run concurrently."""
    # Round down to 0.0001 CPU, the scheduler's resolution. Rounding up would leave too little CPU for the last job.
    return min(1.0, cpus) if slots <= cpus else int(cpus / slots * 10_000) / 10_000


def parse_needs(num_cpus: str | None, num_gpus: str | None, memory: str | None) -> dict[str, float]:
    """Return what the flags reserve for each job, by the names of a node's resources."""
    needs: dict[str, float] = {"memory": parse_bytes(memory)} if memory is not None else {}
    for name, flag, text in ("CPU", "--num-cpus", num_cpus), ("GPU", "--num-gpus", num_gpus):
        if text is not None and not re.fullmatch(r"\d+\.?\d*|\.\d+", text):
            raise ConfigError(f"{flag} must be a number, such as 2 or 0.5; got {text}")
        if text is not None:
            needs[name] = float(text)
    return needs


def jobs_that_fit(needs: Mapping[str, float], totals: Mapping[str, float]) -> int:
    """Return how many jobs a node can run at once. A job that reserves nothing counts as one CPU."""
    amounts = {name: amount for name, amount in {"CPU": 1.0, **needs}.items() if amount} or {"CPU": 1.0}
    return min(int(totals.get(name, 0) / amount + 1e-9) for name, amount in amounts.items())


def parse_load(text: str) -> float:
    """Parse a load limit: a number, or a percentage of this host's CPUs."""
    try:
        return float(text[:-1]) / 100 * (os.cpu_count() or 1) if text.endswith("%") else float(text)
    except ValueError:
        raise ConfigError(f"--load must be a number or a percentage such as 80%; got {text}") from None


def parse_seconds(flag: str, text: str) -> float:
    """Parse a duration such as 10, 1.5m, 1h30m or 1d into seconds."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}") from None


def parse_timeout(text: str | None) -> tuple[float | None, float | None]:
    """Parse --timeout into (seconds, multiple of the median run time). At least one of the two values is None."""
    if text is None:
        return None, None
    if text.endswith("%"):
        return None, parse_seconds("--timeout", text[:-1]) / 100
    return parse_seconds("--timeout", text) or None, None  # 0 means no limit


def parse_bytes(text: str) -> int:
    """Parse a size such as 1M, 64k or 2GiB. As in GNU parallel, lowercase prefixes are powers of 1000."""
    try:
        return parse_size(text, lowercase_is_decimal=True)
    except ValueError as error:
        raise ConfigError(str(error)) from None
