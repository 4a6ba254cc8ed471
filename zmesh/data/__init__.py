"""Datasets that may be larger than memory, with the names and semantics of Ray Data.

Create a dataset with `range`, a `from_*` function or a `read_*` function. Transform and consume it with the methods of
`Dataset`, such as `map`, `map_batches`, `filter`, `groupby`, `sort`, `join`, `iter_batches` and `write_parquet`. The
modules `aggregate` and `expressions` provide their arguments, and `DataContext` holds the settings.

The required packages, pyarrow and polars, are imported when a name is first used.
"""

from typing import TYPE_CHECKING

from zmesh._base.lazy import lazy_exports

if TYPE_CHECKING:  # for type checkers and editors
    from zmesh.data import aggregate as aggregate
    from zmesh.data import datasource as datasource
    from zmesh.data import datatype as datatype
    from zmesh.data import expressions as expressions
    from zmesh.data import preprocessors as preprocessors
    from zmesh.data._connectors import read_audio as read_audio
    from zmesh.data._connectors import read_delta as read_delta
    from zmesh.data._connectors import read_excel as read_excel
    from zmesh.data._connectors import read_iceberg as read_iceberg
    from zmesh.data._connectors import read_videos as read_videos
    from zmesh.data._engine.operators.columns import Schema as Schema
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
    from zmesh.data.datasink import Datasink as Datasink
    from zmesh.data.datasource import Datasource as Datasource
    from zmesh.data.datasource import ReadTask as ReadTask
    from zmesh.data.grouped import GroupedData as GroupedData
    from zmesh.data.iterator import DataIterator as DataIterator
    from zmesh.data.preprocessor import Preprocessor as Preprocessor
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

_EXPORTS = {
    "zmesh.data._connectors": ("read_audio", "read_delta", "read_excel", "read_iceberg", "read_videos"),
    "zmesh.data._engine.operators.columns": ("Schema",),
    "zmesh.data.context": (
        "ActorPoolStrategy",
        "DataContext",
        "DatasetContext",
        "ExecutionOptions",
        "ExecutionResources",
        "RandomSeedConfig",
        "SaveMode",
        "TaskPoolStrategy",
    ),
    "zmesh.data.dataset": ("Dataset", "MaterializedDataset"),
    "zmesh.data.datasink": ("Datasink",),
    "zmesh.data.datasource": ("Datasource", "ReadTask"),
    "zmesh.data.grouped": ("GroupedData",),
    "zmesh.data.iterator": ("DataIterator",),
    "zmesh.data.preprocessor": ("Preprocessor",),
    "zmesh.data.sources": (
        "from_arrow",
        "from_arrow_refs",
        "from_huggingface",
        "from_items",
        "from_numpy",
        "from_numpy_refs",
        "from_pandas",
        "from_pandas_refs",
        "from_torch",
        "range",
        "range_tensor",
        "read_binary_files",
        "read_csv",
        "read_datasource",
        "read_images",
        "read_json",
        "read_numpy",
        "read_parquet",
        "read_sql",
        "read_text",
    ),
}
ALTERNATIVES = {  # {unsupported name of Ray Data: what to use instead}
    "llm": "load the model in a class's __init__, and pass the class to map_batches with num_gpus= and batch_size=",
}
_MODULES = ("aggregate", "datasource", "datatype", "expressions", "preprocessors")

__all__ = [
    *_MODULES[:-1],  # `import *` must not require pandas, which the preprocessors do
    *sorted(name for names in _EXPORTS.values() for name in names),
]


def _advice(name: str) -> str | None:
    return "write a Datasource for read_datasource()" if name.startswith(("read_", "from_")) else ALTERNATIVES.get(name)


if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, __dir__ = lazy_exports(__name__, _EXPORTS, _MODULES, requires=("polars", "pyarrow"), advice=_advice)
