"""Ray Data's experimental and developer methods. Ray may still change them, so they are not part of `zmesh.data`."""

import enum
import hashlib
import importlib.util
import math
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from zmesh._base.ray_variants import native
from zmesh._base.validation import check_integer
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.as_ray._expressions import random
from zmesh.data import _write, aggregate, sources
from zmesh.data._engine import plan
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.formats import files
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block, Piece
from zmesh.data._identity import recipes
from zmesh.data._types import Path, Paths, Seed, WriteOptions
from zmesh.data.dataset import Dataset, MaterializedDataset
from zmesh.data.datasource import BlockMetadata
from zmesh.data.datatype import DataType
from zmesh.data.expressions import col, udf
from zmesh.exceptions import SchemaError

_repartition, _stats = native(Dataset.repartition), native(Dataset.stats)


def repartition(ds: Dataset, *args: Any, strict: bool = False, **options: Any) -> Dataset:
    """Redistribute the rows. `strict` is ignored, because `target_num_rows_per_block` is always exact."""
    return _repartition(ds, *args, **options)


def stats(ds: Dataset) -> str:
    """Return statistics of the last execution, or "" if there was none."""
    return "" if ds._report is None else _stats(ds)


# Order and splits


@recipes.recorded
def shuffle_batches(ds: Dataset, batch_size: int | None = None, *, seed: Seed = None, **options: Any) -> Dataset:
    """Shuffle the rows within each block, or within each `batch_size` rows of it. The task options are ignored."""
    check_integer("batch_size", batch_size, special={None: "whole blocks"}, error=ValueError)
    pieces, names = partial(_shuffling_pieces, batch_size, seed), plan.known_columns(ds._node)
    return ds._derive(plan.Exchange("shuffle_batches", (ds._node,), pieces, needs_rows=False, names=names))


def _shuffling_pieces(size: int | None, seed: Seed, source: Iterable[Block], settings: RunSettings) -> Iterator[Piece]:
    resolved = exchange._resolve_seed(seed)
    for number, block in enumerate(source):
        yield Piece(partial(_shuffled, size, (resolved, number)), (block,), block.rows, block.bytes)


def _shuffled(size: int | None, seed: tuple[int, int], table: pa.Table) -> Iterator[pa.Table]:
    order = np.random.default_rng(seed).permutation(len(table))
    yield table.take(order if size is None else order[np.argsort(order // size, kind="stable")])


def streaming_train_test_split(
    ds: Dataset,
    test_size: float,
    *,
    split_type: str = "random",
    hash_column: str | None = None,
    seed: int | None = None,
    **options: Any,
) -> tuple[Dataset, Dataset]:
    """Split a dataset lazily. Each part executes it again, so a random split needs the same rows in the same order.

    Args:
        test_size: The probability that a row is in the test set.
        split_type: "random" decides by `seed` and the position of the row, and "hash" by its value in `hash_column`.
        options: Ignored.
    """
    if not 0 < test_size < 1:
        raise ValueError(f"test_size must be between 0 and 1; got {test_size!r}")
    if split_type == "random" and hash_column is None:
        draw = random(seed=secrets.randbits(64) if seed is None else seed, reseed_after_execution=False)
    elif split_type == "hash" and hash_column is not None and seed is None:
        draw = udf()(_hashed)(col(hash_column))
    else:
        raise ValueError('pass split_type="random" with an optional seed, or split_type="hash" with a hash_column')
    return ds.filter(expr=draw < 1 - test_size), ds.filter(expr=draw >= 1 - test_size)


def _hashed(keys: Any) -> Any:
    """Map each key to a number from 0 to 1. Source: Ray's hash, so that a split stays the same."""
    # A column may have integers in some blocks and floats in others.
    texts = (str(int(key) if isinstance(key, float) and key.is_integer() else key) for key in keys.to_pylist())
    return np.array([int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest()) / 2**64 for text in texts])


class MixStoppingCondition(enum.StrEnum):
    """Whether `mix` ends with its first input that runs out, or continues with the others."""

    STOP_ON_SHORTEST = "stop_on_shortest"
    STOP_ON_LONGEST_DROP = "stop_on_longest_drop"


@recipes.recorded
def mix(
    ds: Dataset,
    *other: Dataset,
    weights: Sequence[float] | None = None,
    stopping_condition: MixStoppingCondition = MixStoppingCondition.STOP_ON_LONGEST_DROP,
) -> Dataset:
    """Interleave the blocks of datasets, so that their rows are in the ratio of `weights`. It executes them first."""
    shares = [1.0] * (1 + len(other)) if weights is None else list(weights)
    if len(shares) != 1 + len(other) or not all(0 < share < math.inf for share in shares):
        raise ValueError(f"weights must have a positive number for each of {1 + len(other)} datasets; got {weights!r}")
    stops_early = MixStoppingCondition(stopping_condition) == MixStoppingCondition.STOP_ON_SHORTEST
    pieces = partial(_mixed_pieces, shares, stops_early)
    return ds._derive(plan.Exchange("mix", (ds._node, *plan.nodes_of(other)), pieces, needs_rows=False))


def _mixed_pieces(shares: list[float], stops_early: bool, *inputs_and_settings: Any) -> Iterator[Piece]:
    # The inputs run in turn, because the actors of one may need all CPUs.
    waiting = {number: deque(source) for number, source in enumerate(inputs_and_settings[:-1])}
    rows = [0] * len(shares)
    while waiting:
        number = min(waiting, key=lambda number: rows[number] / shares[number])
        if waiting[number]:
            block = waiting[number].popleft()
            rows[number] += block.rows
            yield Piece.of(block)
        elif stops_early:
            return
        else:
            del waiting[number]


# Statistics


@dataclass(frozen=True)
class DatasetSummary:
    """The result of `summary`. `values` is `{column: {statistic: value}}`."""

    dataset_schema: pa.Schema
    values: Mapping[str, Mapping[str, Any]]

    @property
    def columns(self) -> list[str]:
        """The columns that are described."""
        return list(self.values)

    def to_pandas(self) -> Any:
        """Return a DataFrame with a row for each statistic, whose name is in the first column, `statistic`."""
        import pandas

        names = sorted({name for found in self.values.values() for name in found})
        table = {column: [self.values[column].get(name) for name in names] for column in sorted(self.values)}
        frame = pandas.DataFrame(table)
        frame.insert(0, "statistic", names, allow_duplicates=True)
        return frame

    def get_column_stats(self, column: str) -> Any:
        """Return a DataFrame with the columns `statistic` and `value`."""
        import pandas

        return pandas.DataFrame(sorted(self.values[column].items()), columns=["statistic", "value"])


def _default_aggregates(column: str, kind: DataType) -> list[Any]:
    found: list[Any] = [aggregate.Count(column), aggregate.MissingValuePercentage(column)]
    if kind.is_numerical_type() or kind.is_boolean_type():
        found += [aggregate.Mean(column), aggregate.Std(column, ddof=0), aggregate.ZeroPercentage(column)]
        return [*found, aggregate.Min(column), aggregate.Max(column), aggregate.ApproximateQuantile(column, [0.5])]
    if kind.is_temporal_type():
        return [*found, aggregate.Min(column), aggregate.Max(column)]
    return [*found, aggregate.ApproximateTopK(column, 10)] if kind.is_string_type() or kind.is_binary_type() else found


def summary(
    ds: Dataset,
    columns: Sequence[str] | None = None,
    override_dtype_agg_mapping: Mapping[DataType, Callable[[str], list[Any]]] | None = None,
) -> DatasetSummary:
    """Compute statistics of each column that suit its type. The mapping gives other aggregations for some types."""
    done = (ds if columns is None else ds.select_columns(columns)).materialize()  # the types of all blocks count
    schema = done.schema()
    if schema is None:
        raise ValueError("summary() requires a dataset with columns")
    values: dict[str, dict[str, Any]] = {}
    for field in schema.base_schema:
        kind = DataType(field.type)
        choose = (override_dtype_agg_mapping or {}).get(kind)
        wanted = _default_aggregates(field.name, kind) if choose is None else choose(field.name)
        found = values.setdefault(field.name, {})
        for name, value in done.select_columns(field.name).aggregate(*wanted).items():
            label = name.removesuffix(f"({field.name})")
            found |= (
                {f"{label}[{n}]": one for n, one in enumerate(value)} if isinstance(value, list) else {label: value}
            )
    return DatasetSummary(schema.base_schema, values)


# Files


def _encode_orc(options: Mapping[str, Any], make: Callable[[], dict[str, Any]], table: pa.Table, stream: Any) -> None:
    from pyarrow import orc

    if unfit := [field.name for field in table.schema if blocks.is_tensor_or_object(field.type)]:
        raise SchemaError(f"ORC cannot store the tensors or Python objects in the column {unfit[0]!r}")
    orc.write_table(table, stream, **{**options, **make()})


def write_orc(
    ds: Dataset, path: Path, *, arrow_orc_args_fn: Callable[[], dict[str, Any]] = dict, **options: Any
) -> None:
    """Write an ORC file for each block. Options that `write_parquet` lacks go to `pyarrow.orc.write_table`."""
    common = {name: options.pop(name) for name in WriteOptions.__annotations__ if name in options}
    _write.write_files(ds, path, "orc", partial(_encode_orc, options, arrow_orc_args_fn), common)


def _decode_orc(file: File) -> Iterator[pa.Table]:
    from pyarrow import orc

    with file.open() as stream:
        reader = orc.ORCFile(stream)
        for stripe in range(reader.nstripes):
            yield pa.Table.from_batches([reader.read_stripe(stripe)])


@recipes.recorded
def read_orc(paths: Paths, **options: Any) -> Dataset:
    """Read ORC files. See `read_parquet` for the options."""
    pieces = partial(files.whole_file_pieces, _decode_orc, "parquet")  # they expand in memory as Parquet files do
    return sources._read_files("read_orc", paths, (".orc",), pieces, options)


def _lance_ray() -> Any:
    if importlib.util.find_spec("lance_ray") is None:
        message = "under zmesh, Lance datasets require lance-ray: zmesh as-ray pip install lance-ray"
        raise ModuleNotFoundError(message, name="lance_ray")
    return importlib.import_module("lance_ray")


def write_lance(ds: Dataset, path: str, *, mode: str = "create", **options: Any) -> None:
    """Write a Lance dataset with `lance_ray.write_lance`."""
    _lance_ray().write_lance(ds, path, mode=str(mode), **options)


def read_lance(uri: str, **options: Any) -> Any:
    """Read a Lance dataset with `lance_ray.read_lance`."""
    return _lance_ray().read_lance(uri, **options)


# Blocks


class BlockEntry(NamedTuple):
    """The object ref of an Arrow table, and its size."""

    ref: ObjectRef[pa.Table]
    metadata: BlockMetadata


class RefBundle:
    """One block of a dataset."""

    def __init__(self, block: Block) -> None:
        (ref,) = MaterializedDataset(plan.Materialized((block,))).to_arrow_refs()
        self.block_refs, self.metadata, self.schema = [ref], [BlockMetadata(block.rows, block.bytes)], block.schema
        self.blocks = (BlockEntry(ref, self.metadata[0]),)

    def num_rows(self) -> int | None:
        """Return the number of rows."""
        return self.metadata[0].num_rows

    def size_bytes(self) -> int | None:
        """Return the size of the rows in bytes."""
        return self.metadata[0].size_bytes


def iter_internal_ref_bundles(ds: Dataset) -> Iterator[RefBundle]:
    """Execute a dataset, and yield its blocks."""
    return map(RefBundle, ds._run(needs_refs=True))


# Types


class _TensorType(DataType):
    def __init__(self, kind: pa.DataType, text: str) -> None:
        super().__init__(kind)
        self._text = text

    def __repr__(self) -> str:
        return f"DataType(arrow:{self._text})"


def tensor(shape: Sequence[int], dtype: DataType) -> DataType:
    """Return the type of a column of arrays with one shape."""
    elements = dtype.to_arrow_dtype()
    return _TensorType(pa.fixed_shape_tensor(elements, shape), f"ArrowTensorType(shape={shape}, dtype={elements})")


def variable_shaped_tensor(dtype: DataType, ndim: int = 2) -> DataType:
    """Return the type of a column of arrays with different shapes. `ndim` is not enforced."""
    elements = dtype.to_arrow_dtype()
    return _TensorType(blocks.RaggedTensor(elements), f"ArrowVariableShapedTensorType(ndim={ndim}, dtype={elements})")


def is_tensor_type(kind: DataType) -> bool:
    """Return whether the values are arrays."""
    return isinstance(kind.to_arrow_dtype(), pa.FixedShapeTensorType | blocks.RaggedTensor)


def create_ragged_ndarray(values: Sequence[Any]) -> np.ndarray[Any, Any]:
    """Return a one-dimensional array of objects, whatever their shapes."""
    return np.fromiter(values, object, len(values))
