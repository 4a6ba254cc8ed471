"""Joins with a frame whose keys are ids: whole numbers that lie close together, each once.

An array says in which row each id is. The hash table of polars would take ten times its room, in each task that joins
with the frame. `kernels.py` joins by all other keys.

Source: the perfect hash join of DuckDB.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np

from zmesh.data.engine.imports.later import pl

SPREAD_MAX = 8  # numbers between the least and the greatest id, for each row: the array has a place for each


@dataclass(frozen=True)
class Ids:
    """A frame, and where its rows are.

    Attributes:
        others: its columns, but for the key; each is one chunk, or polars would make it one for each look.
        least: of the ids.
        rows: (greatest - least + 1,) int32: the row of each id; -1 if there is none.
    """

    others: Any
    least: int
    rows: Any

    @classmethod
    def of(cls, frame: Any, key: str) -> "Ids | None":
        """Return the ids of a frame; None if its keys are none."""
        keys = frame[key]
        if keys.dtype not in (pl.Int32, pl.Int64) or keys.null_count() or not 0 < len(keys) < 2**31:
            return None
        least, most = keys.min(), keys.max()
        if most - least >= SPREAD_MAX * len(keys):
            return None
        rows = np.full(most - least + 1, -1, "int32")
        rows[np.subtract(keys.to_numpy(), least, dtype="int64")] = np.arange(len(keys), dtype="int32")
        if np.count_nonzero(rows >= 0) < len(keys):
            return None
        return cls(frame.drop(key).rechunk(), least, rows)

    def joined(self, left: Any, key: str, *, is_outer: bool) -> Any:
        """Return the rows of a frame with the columns of their partners. `is_outer`: also those that have none."""
        keys = left[key]
        ids = keys.fill_null(self.least).to_numpy().astype("int64", copy=False)
        is_near = (ids >= self.least) & (ids <= self.least + len(self.rows) - 1) & keys.is_not_null().to_numpy()
        found = np.where(is_near, self.rows.take(ids - self.least, mode="clip"), -1)
        places = pl.Series(found).cast(pl.UInt32, strict=False)  # null for -1
        if places.null_count() and not is_outer:
            left, places = left.filter(places.is_not_null()), places.drop_nulls()
        return left.hstack([one.gather(places) for one in self.others.get_columns()])
