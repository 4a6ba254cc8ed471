"""Names for the types that the engine passes around, or that it shares with the public API."""

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

import pyarrow as pa

from zmesh.data.context import RandomSeedConfig

Table: TypeAlias = pa.Table
Column: TypeAlias = pa.Array | pa.ChunkedArray
Batch: TypeAlias = "Mapping[str, Any] | pandas.DataFrame | pa.Table | pa.RecordBatch"
Seed: TypeAlias = int | RandomSeedConfig | None
Path: TypeAlias = str | os.PathLike[str]
Paths: TypeAlias = Path | Iterable[Path]
FileSystem: TypeAlias = "fs.FileSystem | fsspec.AbstractFileSystem | None"

if TYPE_CHECKING:
    import fsspec
    import pandas
    import polars
    from pyarrow import fs

    Frame: TypeAlias = polars.DataFrame
else:
    Frame = Any  # many processes never import polars


class SkippedRecord(TypedDict):
    """An entry of `Dataset.errors()`."""

    file: str
    row: int | None
    text: str
