"""Names for the types that the engine passes around, or that it shares with the public API."""

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypedDict

import pyarrow as pa

from zmesh.data.context import RandomSeedConfig

type Table = pa.Table
type Column = pa.Array | pa.ChunkedArray
type Batch = "Mapping[str, Any] | pandas.DataFrame | pa.Table | pa.RecordBatch"
type Seed = int | RandomSeedConfig | None
type Path = str | os.PathLike[str]
type Paths = Path | Iterable[Path]
type FileSystem = "fs.FileSystem | fsspec.AbstractFileSystem | None"

if TYPE_CHECKING:
    import fsspec
    import pandas
    import polars
    from pyarrow import fs

    type Frame = polars.DataFrame
else:
    Frame = Any  # many processes never import polars


class SkippedRecord(TypedDict):
    """An entry of `Dataset.errors()`."""

    file: str
    row: int | None
    text: str
