"""Type aliases and keyword options of the public API. Docstrings of the methods describe the options."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypedDict

import numpy as np

from zmesh.data._engine.base.aliases import Batch as Batch
from zmesh.data._engine.base.aliases import FileSystem as FileSystem
from zmesh.data._engine.base.aliases import Path as Path
from zmesh.data._engine.base.aliases import Paths as Paths
from zmesh.data._engine.base.aliases import Seed as Seed
from zmesh.data.context import ActorPoolStrategy, RandomSeedConfig, SaveMode, TaskPoolStrategy

if TYPE_CHECKING:
    import pyarrow as pa
    import torch
    from pyarrow import csv, json

    from zmesh.data._engine.formats.paths import PartitioningLike
    from zmesh.data.datasource import FilenameProvider
    from zmesh.data.datatype import DataType

type Row = dict[str, Any]
type NumpyBatch = dict[str, np.ndarray[Any, Any]]
type NumpyFormat = Literal["default", "numpy"]
type BatchFormat = Literal["default", "numpy", "pandas", "pyarrow"] | None
type JoinType = Literal[
    "inner", "left_outer", "right_outer", "full_outer", "left_semi", "right_semi", "left_anti", "right_anti"
]
type OnError = Literal["raise", "skip"]
type Compute = ActorPoolStrategy | TaskPoolStrategy | Literal["actors", "tasks"] | None
type Concurrency = int | tuple[int, int] | tuple[int, int, int] | None
type TypeLike = "DataType | pa.DataType | type | str"
type TorchDtypes = "torch.dtype | dict[str, torch.dtype] | None"
type TorchDevice = "torch.device | str | int"


class CallableObject(Protocol):
    """An instance of a class that is passed in place of a function, and runs in actors."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Process a row or a batch."""


# A function takes a row or a batch, followed by `fn_args` and `fn_kwargs`.
type _Output = Mapping[str, Any]
type RowFunction = Callable[..., _Output | Awaitable[_Output]] | type[CallableObject]
type FlatMapFunction = (
    Callable[..., Iterable[_Output] | Awaitable[Iterable[_Output]] | AsyncIterator[_Output]] | type[CallableObject]
)
type Predicate = Callable[..., object]
type _Batches = "Batch | Iterator[Batch] | Awaitable[Batch] | AsyncIterator[Batch]"
type BatchFunction = Callable[..., _Batches] | type[CallableObject]


class Connection(Protocol):
    """A database connection as defined by PEP 249."""

    def cursor(self) -> Any:
        """Return a new cursor."""

    def commit(self) -> object:
        """Commit the transaction."""

    def close(self) -> object:
        """Close the connection."""


class RemoteOptions(TypedDict, total=False):
    """Options of `zmesh.remote` for the tasks or actors of an operator, other than CPUs, GPUs and memory."""

    resources: Mapping[str, float] | None
    accelerator_type: str | None
    scheduling_strategy: object
    label_selector: Mapping[str, str] | None
    fallback_strategy: Sequence[Mapping[str, Mapping[str, str]]] | None
    runtime_env: Mapping[str, Any] | None
    priority: int
    name: str
    max_retries: int
    oom_retries: int
    retry_exceptions: bool | Sequence[type[BaseException]]
    max_calls: int
    timeout: float | None
    memo: bool | str | None
    memo_version: str | int
    max_restarts: int
    max_task_retries: int
    max_concurrency: int | None
    max_pending_calls: int
    enable_true_multi_threading: bool


class ResourceOptions(RemoteOptions, total=False):
    """Options of `zmesh.remote` for the tasks or actors of an operator."""

    num_cpus: float | None
    num_gpus: float | None
    memory: float | None


class MapOptions(ResourceOptions, total=False):
    """Options of the methods that take a function."""

    compute: Compute
    concurrency: Concurrency
    on_error: OnError
    fn_args: Sequence[Any] | None
    fn_kwargs: Mapping[str, Any] | None
    fn_constructor_args: Sequence[Any] | None
    fn_constructor_kwargs: Mapping[str, Any] | None


class AddColumnOptions(MapOptions, total=False):
    """Options of `add_column`."""

    batch_size: int | Literal["auto"] | None
    zero_copy_batch: bool


class IterOptions(TypedDict, total=False):
    """Options of `iter_batches`."""

    batch_size: int | None
    prefetch_batches: int
    drop_last: bool
    local_shuffle_buffer_size: int | None
    local_shuffle_seed: int | None


class TorchIterOptions(IterOptions, total=False):
    """Options of `iter_torch_batches`."""

    dtypes: TorchDtypes
    device: TorchDevice
    collate_fn: Callable[[NumpyBatch], object] | None
    pin_memory: bool


class ReadOptions(ResourceOptions, total=False):
    """Options of the tasks that read a source."""

    concurrency: int | None
    ray_remote_args: Mapping[str, Any] | None
    parallelism: int


class FileOptions(ReadOptions, total=False):
    """Options of all file readers."""

    filesystem: FileSystem
    partitioning: "PartitioningLike"
    partition_filter: Callable[[list[str]], list[str]] | None
    file_extensions: Sequence[str] | None
    include_paths: bool
    ignore_missing_paths: bool
    shuffle: Literal["files"] | RandomSeedConfig | None
    on_error: OnError
    override_num_blocks: int | None


class CsvReadOptions(FileOptions, total=False):
    """Options of `read_csv`."""

    read_options: "csv.ReadOptions | None"
    parse_options: "csv.ParseOptions | None"
    convert_options: "csv.ConvertOptions | None"


class JsonReadOptions(FileOptions, total=False):
    """Options of `read_json`."""

    read_options: "json.ReadOptions | None"
    parse_options: "json.ParseOptions | None"


class SqlWriteOptions(ResourceOptions, total=False):
    """Options of `write_sql`."""

    concurrency: int | None
    ray_remote_args: Mapping[str, Any] | None


class WriteOptions(TypedDict, total=False):
    """Options of all file writers."""

    mode: SaveMode | Literal["append", "overwrite", "error", "ignore"]
    try_create_dir: bool
    min_rows_per_file: int | None
    max_rows_per_file: int | None
    filesystem: FileSystem
    filename_provider: "FilenameProvider | None"
    concurrency: int | None
    ray_remote_args: Mapping[str, Any] | None


class CsvWriteOptions(WriteOptions, total=False):
    """Options of `write_csv`."""

    arrow_csv_args_fn: Callable[[], dict[str, Any]]
    write_options: "csv.WriteOptions"


class ParquetWriteOptions(WriteOptions, total=False):
    """Options of `write_parquet`. Pass others of `pyarrow.parquet.write_table` through `arrow_parquet_args_fn`."""

    arrow_parquet_args_fn: Callable[[], dict[str, Any]]
    compression: str | Mapping[str, str] | None
    compression_level: int | Mapping[str, int] | None
    row_group_size: int | None
    data_page_size: int | None
    data_page_version: Literal["1.0", "2.0"]
    version: Literal["1.0", "2.4", "2.6"]
    flavor: Literal["spark"] | None
    use_dictionary: bool | Sequence[str]
    use_byte_stream_split: bool | Sequence[str]
    column_encoding: str | Mapping[str, str] | None
    write_statistics: bool | Sequence[str]
    write_page_index: bool
    write_page_checksum: bool
    coerce_timestamps: Literal["ms", "us"] | None
    allow_truncated_timestamps: bool
    use_deprecated_int96_timestamps: bool | None
    store_schema: bool
