"""Groups rows by sorting integers, which is faster than a hash table if there are many groups.

Each row gets a code: a combination of its integer keys, or else their hash. NumPy sorts the codes, and a run of equal
codes is then a group. Rows keep their order within a group, so sums of floats are reproducible.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from zmesh.data._engine.base.aliases import Frame
from zmesh.data._engine.base.lazy_modules import pl

RUN_ROWS_MIN = 8  # hashing this many rows takes as long as aggregating one run of several rows


def integer_codes(keys: Frame) -> Any:
    """Encode the keys of each row as one integer with the same order. None unless they are integers that fit."""
    columns = keys.get_columns()
    if any(column.null_count() or not column.dtype.is_signed_integer() for column in columns):
        return None
    if len(columns) == 1:
        return columns[0]
    sizes = [column.max() - column.min() + 1 for column in columns]
    if math.prod(sizes) >= 2**63:
        return None
    code = 0
    for column, size in zip(columns, sizes, strict=True):
        code = code * size + (column.cast(pl.Int64) - column.min())
    return code


def hashes(keys: Frame) -> Any:
    """Return the hash of each row. The seed differs from that of partitioning, which leaves some bits equal."""
    return keys.hash_rows(seed=1)


def stable_order(codes: Any) -> Any:
    """Return `argsort(codes, kind="stable")` for a non-empty array of integers, several times as fast.

    The index of each row replaces the low bits of its code, because NumPy sorts values with vector instructions.
    """
    index_bits, lowest = len(codes).bit_length(), codes.min()
    dropped_bits = max(0, (int(codes.max()) - int(lowest)).bit_length() + index_bits - 64)
    packed = codes.astype("uint64")
    packed -= lowest.astype("uint64")  # both wrap around if negative
    packed >>= dropped_bits
    packed <<= index_bits
    packed |= np.arange(len(codes), dtype="uint64")
    packed.sort()
    packed &= (1 << index_bits) - 1
    order = packed.view("int64")
    return order[np.argsort(codes[order], kind="stable")] if dropped_bits else order  # quick if nearly sorted


def aggregate_runs(
    frame: Frame, keys: Sequence[str], codes: Any, expressions: list[Any], *, verifies: bool
) -> Frame | None:
    """Return the keys and aggregates of each group, in the order of their codes.

    Args:
        verifies: The codes are hashes. Check for collisions, and return None if there is one.
    """
    frame = frame.with_columns(code=codes)
    if not codes.is_sorted():
        frame = frame.rechunk()[stable_order(codes.to_numpy())]
    values, columns = frame["code"].to_numpy(), frame.select(keys)
    is_first = np.append(True, values[1:] != values[:-1])
    if verifies:
        repeats = np.flatnonzero(~is_first)
        if not columns[repeats].equals(columns[repeats - 1]):
            return None
    # Telling polars that the codes are sorted beats hashing, unless the runs are very short.
    uses_runs = int(np.count_nonzero(is_first[:-1] & ~is_first[1:])) * RUN_ROWS_MIN <= len(frame)
    return columns.filter(pl.Series(is_first)).hstack(_by_code(frame, values, expressions, uses_runs=uses_runs))


def aggregate_rows(frame: Frame, keys: Sequence[str], expressions: list[Any]) -> Frame:
    """Return the keys and aggregates of each row, as if it were a group."""
    return frame.select(keys).hstack(_by_code(frame, np.arange(len(frame)), expressions, uses_runs=True))


def _by_code(frame: Frame, codes: Any, expressions: list[Any], *, uses_runs: bool) -> Frame:
    """Aggregate by an array of sorted codes."""
    rows = frame.with_columns(code=pl.Series(codes).set_sorted() if uses_runs else pl.Series(codes)).lazy()
    return rows.group_by("code", maintain_order=True).agg(expressions).collect(engine="in-memory").drop("code")
