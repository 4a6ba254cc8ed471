"""Parses the sizes and durations that flags take."""

import re

from zmesh._base.durations import SECONDS, parse_duration

__all__ = ["PREFIXES", "SECONDS", "parse_duration", "parse_size"]

PREFIXES = "KMGT"


def parse_size(text: str, *, lowercase_is_decimal: bool = False) -> int:
    """Return the bytes of `4096`, `500M` or `2GiB`. Prefixes are powers of 1024.

    Args:
        text: What the user typed.
        lowercase_is_decimal: Read `k`, `m`, `g` and `t` as powers of 1000, as GNU parallel does.

    Raises:
        ValueError: The text is not a size.
    """
    match = re.fullmatch(r"\s*\+?((?:\d+\.?\d*|\.\d+)(?:e[+-]?\d{1,2})?)\s*(?:([kmgt])(i?))?b?", text, re.IGNORECASE)
    if match is None:
        raise ValueError(f"{text!r} is not a valid size; use, for example, 64K, 500M or 2GiB")
    number, prefix, binary = match.groups("")
    base = 1000 if lowercase_is_decimal and prefix.islower() and not binary else 1024
    return int(float(number) * base ** (PREFIXES.index(prefix.upper()) + 1 if prefix else 0))
