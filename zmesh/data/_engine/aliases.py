"""Names for the Arrow and polars objects that the engine passes around."""

from typing import TYPE_CHECKING, Any, TypeAlias

import pyarrow as pa

Table: TypeAlias = pa.Table
Column: TypeAlias = pa.Array | pa.ChunkedArray

if TYPE_CHECKING:
    import polars

    Frame: TypeAlias = polars.DataFrame
else:
    Frame = Any  # many processes never import polars
