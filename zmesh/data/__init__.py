"""Datasets larger than memory: read, transform, group, sort, join, write. Names and semantics are those of Ray Data.

begin      range, from_items, from_pandas, from_arrow, from_numpy; read_parquet, read_csv, read_json, read_images...
then       the methods of Dataset: map, map_batches, filter, groupby, sort, join, iter_batches, write_parquet...
with them  aggregate, expressions; ActorPoolStrategy, TaskPoolStrategy, DataContext

The packages that it needs, pyarrow and polars, are imported when a name is first used.
"""

import importlib
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError

if TYPE_CHECKING:  # for type checkers and editors
    from zmesh.data import aggregate as aggregate
    from zmesh.data import datasource as datasource
    from zmesh.data import datatype as datatype
    from zmesh.data import expressions as expressions
    from zmesh.data.columns import Schema as Schema
    from zmesh.data.context import ActorPoolStrategy as ActorPoolStrategy
    from zmesh.data.context import DataContext as DataContext
    from zmesh.data.context import DatasetContext as DatasetContext
    from zmesh.data.context import ExecutionOptions as ExecutionOptions
    from zmesh.data.context import ExecutionResources as ExecutionResources
    from zmesh.data.context import RandomSeedConfig as RandomSeedConfig
    from zmesh.data.context import SaveMode as SaveMode
    from zmesh.data.context import TaskPoolStrategy as TaskPoolStrategy
    from zmesh.data.dataset import Dataset as Dataset
    from zmesh.data.dataset import MaterializedDataset as MaterializedDataset
    from zmesh.data.datasource import Datasource as Datasource
    from zmesh.data.datasource import ReadTask as ReadTask
    from zmesh.data.grouped import GroupedData as GroupedData
    from zmesh.data.iterator import DataIterator as DataIterator
    from zmesh.data.sources import from_arrow as from_arrow
    from zmesh.data.sources import from_arrow_refs as from_arrow_refs
    from zmesh.data.sources import from_huggingface as from_huggingface
    from zmesh.data.sources import from_items as from_items
    from zmesh.data.sources import from_numpy as from_numpy
    from zmesh.data.sources import from_numpy_refs as from_numpy_refs
    from zmesh.data.sources import from_pandas as from_pandas
    from zmesh.data.sources import from_pandas_refs as from_pandas_refs
    from zmesh.data.sources import from_torch as from_torch
    from zmesh.data.sources import range as range  # noqa: A004
    from zmesh.data.sources import range_tensor as range_tensor
    from zmesh.data.sources import read_binary_files as read_binary_files
    from zmesh.data.sources import read_csv as read_csv
    from zmesh.data.sources import read_datasource as read_datasource
    from zmesh.data.sources import read_images as read_images
    from zmesh.data.sources import read_json as read_json
    from zmesh.data.sources import read_numpy as read_numpy
    from zmesh.data.sources import read_parquet as read_parquet
    from zmesh.data.sources import read_sql as read_sql
    from zmesh.data.sources import read_text as read_text

_HOME = {
    **dict.fromkeys(
        ("ActorPoolStrategy", "DataContext", "DatasetContext", "ExecutionOptions", "ExecutionResources",
         "RandomSeedConfig", "SaveMode", "TaskPoolStrategy"),
        "context",
    ),
    **dict.fromkeys(("Dataset", "MaterializedDataset"), "dataset"),
    **dict.fromkeys(("Datasource", "ReadTask"), "datasource"),
    "DataIterator": "iterator",
    "GroupedData": "grouped",
    "Schema": "columns",
    **dict.fromkeys(
        ("from_arrow", "from_arrow_refs", "from_huggingface", "from_items", "from_numpy", "from_numpy_refs",
         "from_pandas", "from_pandas_refs", "from_torch", "range", "range_tensor", "read_binary_files", "read_csv",
         "read_datasource", "read_images", "read_json", "read_numpy", "read_parquet", "read_sql", "read_text"),
        "sources",
    ),
}  # fmt: skip
INSTEAD = {  # {name of Ray's that is absent: what to do instead}
    **dict.fromkeys(
        ("preprocessors", "Preprocessor"),
        "fit a transformer of scikit-learn on some rows, and pass its transform() to map_batches",
    ),
    "llm": "load the model in __init__ of a class, and pass that to map_batches with num_gpus= and batch_size=",
}
_MODULES = ("aggregate", "datasource", "datatype", "expressions")

__all__ = [*_MODULES, *sorted(_HOME)]


def _find(name: str) -> Any:
    """Import a public name when it is first used."""
    home = name if name in _MODULES else _HOME.get(name)
    if home is None:
        if name.startswith(("read_", "from_")):
            raise AttributeError(f"zmesh.data has no {name!r}: write a Datasource for read_datasource()")
        instead = f": {INSTEAD[name]}" if name in INSTEAD else ""
        raise AttributeError(f"module 'zmesh.data' has no attribute {name!r}{instead}")
    try:
        module = importlib.import_module(f"zmesh.data.{home}")
    except ModuleNotFoundError as error:
        if error.name not in ("pyarrow", "polars"):
            raise
        raise ConfigError(f"zmesh.data needs {error.name}: pip install polars pyarrow") from None
    value = module if name in _MODULES else getattr(module, name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__ = _find
