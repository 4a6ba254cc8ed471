"""Rounds and parses timezone-aware times, for which a local time may be ambiguous or nonexistent."""

from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.computation import arithmetic
from zmesh.data._engine.conversion import arrow_numpy

_CALENDAR_UNITS = ("day", "week", "month", "quarter", "year")


def round_time(how: str, value: Any, unit: str) -> Any:
    """Apply "floor", "ceil" or "round" on the local clock. A repeated hour is rounded like two different hours."""
    value = arithmetic.operand(value)
    zone = getattr(value.type, "tz", None)
    if zone in (None, "UTC"):
        return getattr(pc, f"{how}_temporal")(value, unit=unit)
    local = pc.local_timestamp(value)
    rounded = getattr(pc, f"{how}_temporal")(local, unit=unit)
    if unit in _CALENDAR_UNITS:
        result = pc.assume_timezone(rounded, zone, ambiguous="earliest", nonexistent="latest")
        return pc.if_else(pc.less(result, value), value, result) if how == "ceil" else result
    return pc.add_checked(value, pc.subtract(rounded, local))


def start_of_day(dates: Any, zone: str) -> Any:
    """Return the times at which dates begin in a zone."""
    local = arithmetic.operand(dates).cast(pa.timestamp("s"))
    return pc.assume_timezone(local, zone, ambiguous="earliest", nonexistent="latest")


def parse_time(text: str, kind: pa.DataType) -> pa.Scalar:
    """Return a string as a value to compare with a column. Without an offset, it is in the zone of the column.

    Raises:
        pyarrow.ArrowInvalid: The string is not a valid time, or is ambiguous in that zone.
    """
    scalar = arrow_numpy.scalar(text)
    if pa.types.is_time(kind):
        return arrow_numpy.scalar(f"1970-01-01 {text}").cast(pa.timestamp("ns")).cast(pa.time64("ns"))
    if pa.types.is_date(kind) and ":" in text:
        kind = pa.timestamp("s")
    if not pa.types.is_timestamp(kind):
        return scalar.cast(kind)
    unit = "us" if "." in text and kind.unit != "ns" else kind.unit
    try:
        local = scalar.cast(pa.timestamp(unit))
    except pa.ArrowInvalid:
        return scalar.cast(pa.timestamp(unit, kind.tz))
    if kind.tz is None:
        return local
    # A date means the start of its day, even where the clock changes at midnight.
    return pc.assume_timezone(
        local,
        kind.tz,
        ambiguous="raise" if ":" in text else "earliest",
        nonexistent="raise" if ":" in text else "latest",
    )
