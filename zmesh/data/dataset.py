"""`Dataset`: a lazy query plan. Each method either adds an operator to the plan or executes it."""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from numbers import Integral
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Unpack, overload

from zmesh._api import functions as api
from zmesh._base.extras import require
from zmesh._base.ray_variants import has_ray_attributes, has_ray_variant
from zmesh._base.tracebacks import shortened
from zmesh._base.validation import check_integer
from zmesh.data import _write
from zmesh.data import aggregate as aggregates
from zmesh.data import datasink as datasinks
from zmesh.data._counts import check_number, parse_count, parse_optional_count
from zmesh.data._dataset_protocol import DatasetLike
from zmesh.data._engine import plan
from zmesh.data._engine.base.aliases import SkippedRecord
from zmesh.data._engine.computation.joins import Join
from zmesh.data._engine.computation.sorting import Order
from zmesh.data._engine.conversion.batch_formats import (
    BLOCK_FORMAT,
    check_batch_format,
    to_arrays,
    to_batch,
    with_structs,
)
from zmesh.data._engine.execution import locality
from zmesh.data._engine.execution.executor import execute, execute_in_process
from zmesh.data._engine.execution.report import RunStats
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.formats import sinks
from zmesh.data._engine.operators import columns, exchange
from zmesh.data._engine.operators.columns import Schema
from zmesh.data._engine.operators.operations import Operation, Reduce
from zmesh.data._engine.operators.options import parse_resources
from zmesh.data._engine.operators.steps import FILTER, FLAT_MAP, MAP, BatchStep, RowStep, Step, UdfStep
from zmesh.data._engine.plan import (
    Apply,
    Exchange,
    Limit,
    Materialized,
    Names,
    Node,
    Read,
    explain_lines,
    known_row_count,
)
from zmesh.data._engine.plan.expression_parser import parse_expression
from zmesh.data._engine.plan.summary import summarize
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block, Piece, check_block_types, collect_rows, record_batches, split_blocks
from zmesh.data._engine.tables.schemas import concat_tables, unify_schemas
from zmesh.data._identity import descriptions, recipes
from zmesh.data._types import (
    AddColumnOptions,
    Batch,
    BatchFormat,
    BatchFunction,
    Compute,
    Concurrency,
    Connection,
    CsvWriteOptions,
    FlatMapFunction,
    IterOptions,
    JoinType,
    MapOptions,
    NumpyBatch,
    NumpyFormat,
    OnError,
    ParquetWriteOptions,
    Path,
    Predicate,
    RemoteOptions,
    Row,
    RowFunction,
    Seed,
    SqlWriteOptions,
    TorchIterOptions,
    WriteOptions,
)
from zmesh.data.context import SaveMode
from zmesh.data.expressions import Expr
from zmesh.data.grouped import GroupedData, make_aggregates
from zmesh.data.iterator import DataIterator
from zmesh.remote_function import remote

if TYPE_CHECKING:
    import numpy as np
    import pandas
    import pyarrow as pa

    from zmesh._runtime.session.object_ref import ObjectRef


AUTO_BATCH_SIZE = 1024
_ALTERNATIVES = {  # {unsupported method of Ray or pandas: what to use instead}
    "to_tf": "pass iter_batches() to tf.data.Dataset.from_generator",
    "to_spark": "use write_parquet, and read the files with Spark",
    "to_dask": "use write_parquet and dask.dataframe.read_parquet",
    "head": "use take(5)",
    "collect": "use take_all()",
    "drop_duplicates": "use distinct",
    "merge": "use join",
    "group_by": "use groupby",
    "sort_values": "use sort",
    "apply": "use map",
    "assign": "use with_column",
    "drop": "use drop_columns",
    "rename": "use rename_columns",
}


@has_ray_attributes(
    "get_internal_block_refs",
    "iter_internal_ref_bundles",
    "mix",
    "shuffle_batches",
    "streaming_train_test_split",
    "summary",
    "write_lance",
    "write_orc",
)
class Dataset:
    """A distributed collection of rows with the same columns, stored in blocks on the hosts of the mesh.

    Transformations are lazy and return a new dataset. Nothing executes until rows are consumed.

    Attributes:
        name: The name given with `set_name`, or None.

    Example:
        >>> zmesh.data.range(5).map(lambda row: {"square": row["id"] ** 2}).take(3)
        [{'square': 0}, {'square': 1}, {'square': 4}]
    """

    _recipe: recipes.Recipe | None = None

    def __init__(self, node: Node, name: str | None = None) -> None:
        self._node, self.name = node, name
        self._report: RunStats | None = None

    def set_name(self, name: str | None) -> None:
        """Name this dataset, and those derived from it later, in `stats()`, the status line and the dashboard."""
        self.name = name

    def _derive(self, node: Node) -> "Dataset":
        """Return a dataset with another plan and the same name."""
        return Dataset(node, self.name)

    def _get_recipe(self) -> recipes.Recipe:
        return self._recipe or recipes.of_plan(self._node)

    def __zmesh_key__(self) -> Any:
        """Return what cache keys hash in place of this dataset; see `zmesh._memo.keys`."""
        return "dataset", self.name, descriptions.describe_recipe(self._get_recipe())

    def __zmesh_sources__(self) -> tuple[set[str], bool]:
        """Return the paths of the local files that the key depends on, and whether it depends on remote ones."""
        recipe = self._get_recipe()
        return descriptions.local_paths(recipe), bool(descriptions.remote_files(recipe))

    def _run(
        self,
        rows_max: int | None = None,
        stop: threading.Event | None = None,
        *,
        retains_blocks: bool = False,
        needs_refs: bool = False,
    ) -> Iterator[Block]:
        """Execute the plan and yield its blocks in order. Another thread may set `stop` to cancel it.

        Args:
            needs_refs: The blocks must be in the object store, because the caller does more than to read them.
        """
        report = self._report = RunStats(self.name or "")
        try:
            source: Iterable[Block] | None = None if needs_refs else execute_in_process(self._node, report, rows_max)
            if source is None:
                source = execute(self._node, RunSettings(report, stop=stop), rows_max, retains_blocks=retains_blocks)
            yield from check_block_types(source)
        except KeyError as error:
            is_from_udf = any("raised this exception" in note for note in getattr(error, "__notes__", ()))
            if is_from_udf and any(map(plan.is_uneven, plan.inputs_of(self._node))):
                error.add_note(
                    "zmesh.data: if only some rows have this key, it is missing from the blocks that have none of "
                    "them; read it with get(), or name it in select_columns before this step"
                )
            raise
        finally:
            report.end()

    # User functions

    @recipes.recorded
    def map_batches(
        self,
        fn: BatchFunction,
        *,
        batch_size: int | Literal["auto"] | None = None,
        compute: Compute = None,
        batch_format: BatchFormat = "default",
        zero_copy_batch: bool = True,
        fn_args: Sequence[Any] | None = None,
        fn_kwargs: Mapping[str, Any] | None = None,
        fn_constructor_args: Sequence[Any] | None = None,
        fn_constructor_kwargs: Mapping[str, Any] | None = None,
        num_cpus: float | None = None,
        num_gpus: float | None = None,
        memory: float | None = None,
        concurrency: Concurrency = None,
        on_error: OnError = "raise",
        **ray_remote_args: Unpack[RemoteOptions],
    ) -> "Dataset":
        """Apply a function to batches of rows.

        Args:
            fn: A function that takes a batch and returns or yields batches; it runs in tasks. Or a class whose
                instances are such functions; it is instantiated once in each of its actors.
            batch_size: The maximum number of rows in a batch. None means a whole block, and "auto" means 1,024.
                Directly after `read_parquet`, None means a row group, unless the row groups average less than 1 MiB,
                are too large for the object store, or `override_num_blocks` is set.
            compute: `ActorPoolStrategy` for a class, or `TaskPoolStrategy` for a function.
            batch_format: "numpy" (the default) for a dict of arrays, "pandas" or "pyarrow".
            zero_copy_batch: Allow arrays that are read-only views of shared memory. Pass False if `fn` modifies its
                batch.
            fn_args: Positional arguments passed to `fn` after the batch.
            fn_kwargs: Keyword arguments passed to `fn`.
            fn_constructor_args: Positional arguments of the constructor, if `fn` is a class.
            fn_constructor_kwargs: Keyword arguments of the constructor.
            num_cpus: CPUs for each task or actor.
            num_gpus: GPUs for each task or actor. Requires an integer `batch_size`.
            memory: Bytes of memory for each task or actor.
            concurrency: An alternative to `compute`. For a class, the number of actors or a (minimum, maximum) pair.
                For a function, the maximum number of concurrent tasks.
            on_error: "skip" drops the batches for which `fn` raises an exception; `errors()` lists them.
            ray_remote_args: Other options of the tasks or actors, as in `zmesh.remote`.

        Raises:
            TypeError: `fn` is not callable, or an option is unknown.
            ValueError: `compute` selects tasks for a class or actors for a function, or GPUs are requested without
                `batch_size`.
        """
        if num_gpus and not isinstance(batch_size, Integral):
            raise ValueError("num_gpus= requires an integer batch_size=, so that a batch fits into GPU memory")
        if batch_size not in ("auto", None):
            check_integer("batch_size", _as_int(batch_size), special={None: "", "auto": ""}, error=ValueError)
        check_batch_format(batch_format)
        options = {
            "compute": compute,
            "concurrency": concurrency,
            "num_cpus": num_cpus,
            "num_gpus": num_gpus,
            "memory": memory,
            "on_error": on_error,
            "fn_args": fn_args,
            "fn_kwargs": fn_kwargs,
            "fn_constructor_args": fn_constructor_args,
            "fn_constructor_kwargs": fn_constructor_kwargs,
            **ray_remote_args,
        }
        size = AUTO_BATCH_SIZE if batch_size == "auto" else _as_int(batch_size)
        return self._add_udf(
            BatchStep, "map_batches", fn, options, size=size, batch_format=batch_format, writable=not zero_copy_batch
        )

    @recipes.recorded
    def map(self, fn: RowFunction, **options: Unpack[MapOptions]) -> "Dataset":
        """Apply a function that takes a row, as a dict, and returns a row.

        The options are those of `map_batches`, except the ones about batches. `on_error="skip"` drops single rows.
        """
        return self._add_udf(RowStep, MAP, fn, options, kind=MAP)

    @recipes.recorded
    def flat_map(self, fn: FlatMapFunction, **options: Unpack[MapOptions]) -> "Dataset":
        """Apply a function that takes a row and returns any number of rows. See `map` for the options."""
        return self._add_udf(RowStep, FLAT_MAP, fn, options, kind=FLAT_MAP)

    @has_ray_variant
    @recipes.recorded
    def filter(
        self, fn: Predicate | Expr | None = None, expr: Expr | str | None = None, **options: Unpack[MapOptions]
    ) -> "Dataset":
        """Keep the rows that satisfy a predicate.

        Args:
            fn: A function that takes a row and returns whether to keep it.
            expr: An expression such as `col("price") > 3`, or a string such as "price > 3".
            options: Options for `fn`; see `map`.

        Raises:
            ValueError: Both or neither of `fn` and `expr` are given.
        """
        if (fn is None) == (expr is None):
            raise ValueError("filter requires exactly one of a function and expr=")
        if fn is not None and not isinstance(fn, Expr):
            return self._add_udf(RowStep, FILTER, fn, options, kind=FILTER)
        condition: Any = parse_expression(expr) if isinstance(expr, str) else fn if expr is None else expr
        if not isinstance(condition, Expr):
            raise TypeError(f"expr must be a string or an expression such as col('price') > 3; got {condition!r}")
        return self._derive(plan.filter_node(self._node, condition))

    def _add_udf(
        self, step: type[UdfStep], name: str, fn: Callable[..., Any], options: Mapping[str, Any], **attributes: Any
    ) -> "Dataset":
        """Add a step that calls a user function. `attributes` are passed to the step's constructor."""
        return self._derive(plan.udf_node(self._node, step, name, fn, dict(options), **attributes))

    def _add_step(
        self,
        name: str,
        function: Callable[..., Any],
        options: Mapping[str, Any] | None = None,
        names: Names = None,
        operation: Operation | None = None,
        **attributes: Any,
    ) -> "Dataset":
        """Add a built-in step. `options` apply to its tasks; see `Apply` and `Step` for the rest."""
        step = Step(name, function, **attributes)
        return self._derive(Apply(self._node, step, parse_resources(len, dict(options or {})), names, operation))

    # Columns

    def with_column(self, column_name: str, expr: Expr) -> "Dataset":
        """Add or replace a column, as in `with_column("total", col("price") * col("count"))`."""
        return self.with_columns({column_name: expr})

    @has_ray_variant
    @recipes.recorded
    def with_columns(self, exprs: Mapping[str, Expr]) -> "Dataset":
        """Add or replace columns, given as {name: expression}. All expressions see the original columns."""
        for expr in exprs.values():
            if not isinstance(expr, Expr):
                raise TypeError(f"with_column requires an expression such as col('price') * 2 or lit(5); got {expr!r}")
        return self._derive(plan.with_columns_node(self._node, exprs))

    @recipes.recorded
    def add_column(
        self,
        col: str,
        fn: Callable[[Any], object],
        *,
        batch_format: BatchFormat = "pandas",
        **options: Unpack[AddColumnOptions],
    ) -> "Dataset":
        """Add the column `col`, which `fn` computes from each batch. See `map_batches` for the options.

        A pandas Series whose rows were reordered is aligned by its index. Other values are assigned by position.
        """
        check_batch_format(batch_format)
        if batch_format == "pandas":
            require("add_column", "pandas", alternative='pass batch_format="numpy"')
        node: Any = self.map_batches(partial(columns.add, col, fn, batch_format), **options)._node
        return self._derive(replace(node, step=replace(node.step, batch_format=BLOCK_FORMAT)))

    @recipes.recorded
    def select_columns(self, cols: str | Sequence[str]) -> "Dataset":
        """Keep only these columns, in this order."""
        return self._derive(plan.select_node(self._node, plan.parse_columns(cols, unique=True)))

    @recipes.recorded
    def drop_columns(self, cols: str | Sequence[str]) -> "Dataset":
        """Remove these columns."""
        return self._derive(plan.drop_node(self._node, plan.parse_columns(cols, unique=True)))

    @recipes.recorded
    def rename_columns(self, names: Mapping[str, str] | Sequence[str]) -> "Dataset":
        """Rename columns, given either {old name: new name} or a new name for every column, in order."""
        new_names = dict(names) if isinstance(names, Mapping) else tuple(names)
        return self._derive(plan.rename_node(self._node, new_names))

    # Rows

    @recipes.recorded
    def limit(self, limit: int) -> "Dataset":
        """Keep only the first `limit` rows."""
        check_integer("limit", _as_int(limit), 0, error=ValueError)
        return self._derive(Limit(self._node, int(limit)))

    @recipes.recorded
    def union(self, *other: "Dataset") -> "Dataset":
        """Append the rows of other datasets. A column that only some of them have is null in the others.

        The columns that a user function returns are unknown until it runs, so they are only added to later datasets.
        To add them to all rows, call `materialize()` on its result first.

        `in` and the default of `get` treat such nulls as absent, until a step such as `sort` mixes the inputs. `keys()`
        and the columns of a pandas or Arrow batch always include them. To tell the inputs apart, add a label column.
        """
        return self._derive(plan.union_node(self._node, *plan.nodes_of(other)))

    @recipes.recorded
    def zip(self, *other: "Dataset") -> "Dataset":
        """Append the columns of other datasets with as many rows. A duplicate name gets a suffix, as in `id_1`.

        Rows are matched in order, even with `preserve_order=False`.
        """
        return self._add_exchange("zip", exchange.zip_columns, *other)

    @recipes.recorded
    def random_sample(self, fraction: float, *, seed: Seed = None) -> "Dataset":
        """Keep each row with probability `fraction`. With an integer seed, every execution keeps the same rows."""
        check_number("fraction", fraction)
        if not 0 <= fraction <= 1:
            raise ValueError(f"fraction must be between 0 and 1; got {fraction}")
        sample, known_columns = partial(exchange.sample, fraction, seed), plan.known_columns(self._node)
        return self._derive(
            Exchange(f"random_sample({fraction})", (self._node,), sample, needs_rows=False, names=known_columns)
        )

    @recipes.recorded
    def random_shuffle(self, *, seed: Seed = None, num_blocks: int | None = None) -> "Dataset":
        """Shuffle all rows, optionally into `num_blocks` blocks. The same seed and blocks give the same order."""
        num_blocks = parse_optional_count("num_blocks", num_blocks)
        shuffled = self._add_exchange("random_shuffle", partial(exchange.shuffle, seed, num_blocks))
        if num_blocks:
            plan.fix_blocks(shuffled._node)
        return shuffled

    @recipes.recorded
    def randomize_block_order(self, *, seed: Seed = None) -> "Dataset":
        """Shuffle the blocks, and keep the order of the rows within each."""
        function = partial(exchange.shuffle_blocks, seed)
        return self._derive(Exchange("randomize_block_order", (self._node,), function, needs_rows=False))

    @has_ray_variant
    @recipes.recorded
    def repartition(
        self,
        num_blocks: int | None = None,
        target_num_rows_per_block: int | None = None,
        *,
        shuffle: bool = False,
        keys: str | Sequence[str] | None = None,
        sort: bool = False,
    ) -> "Dataset":
        """Redistribute the rows into blocks.

        Args:
            num_blocks: The number of blocks.
            target_num_rows_per_block: The number of rows in each block, as an alternative to `num_blocks`.
            shuffle: Also shuffle the rows.
            keys: Put rows with equal values in these columns into the same block.
            sort: Sort each block by `keys`.

        Raises:
            ValueError: Both or neither of the sizes are given, or the size is less than 1.
        """
        num_blocks = parse_optional_count("num_blocks", num_blocks)
        target_num_rows_per_block = parse_optional_count("target_num_rows_per_block", target_num_rows_per_block)
        sizes = [size for size in (num_blocks, target_num_rows_per_block) if size is not None]
        if len(sizes) != 1:
            raise ValueError("pass exactly one of num_blocks and target_num_rows_per_block, as a positive integer")
        name = f"repartition({sizes[0]})"
        if keys is not None and num_blocks is None:
            raise ValueError("repartition with keys= requires num_blocks instead of target_num_rows_per_block")
        if keys is None and sort:
            raise ValueError("repartition with sort=True requires keys=; or use Dataset.sort")
        if keys is not None:  # this moves rows between blocks, whatever `shuffle` says
            names = plan.checked_names(self._node, keys)
            result = self._add_exchange(name, partial(exchange.repartition_by, names, num_blocks, sort))
        elif shuffle:
            shuffled = self.random_shuffle(num_blocks=num_blocks)
            return shuffled if num_blocks else shuffled.repartition(None, target_num_rows_per_block)
        else:
            result = self._add_exchange(name, partial(exchange.repartition, num_blocks, target_num_rows_per_block))
        plan.fix_blocks(result._node)
        return result

    @recipes.recorded
    def sort(
        self,
        key: str | Sequence[str],
        descending: bool | Sequence[bool] = False,
        boundaries: Sequence[Any] | None = None,
    ) -> "Dataset":
        """Sort by one or more columns. NaN and nulls come last in both directions.

        Args:
            key: The column or columns to sort by.
            descending: The direction, for all columns or for each.
            boundaries: Values of the first key at which to start new blocks.
        """
        names = plan.checked_names(self._node, key)
        is_descending = [descending] * len(names) if isinstance(descending, bool) else list(descending)
        if not names:
            raise ValueError("sort requires at least one column name")
        if len(is_descending) != len(names):
            raise ValueError(f"descending has {len(is_descending)} values for {len(names)} columns")
        order, known_columns = Order(names, is_descending), plan.known_columns(self._node)
        function = partial(exchange.sort, order, boundaries)
        return self._derive(
            Exchange(f"sort({', '.join(names)})", (self._node,), function, names=known_columns, order=order)
        )

    @recipes.recorded
    def distinct(self) -> "Dataset":
        """Remove duplicate rows. Nulls count as equal, and the order of the result is undefined."""
        within_blocks = self._add_step(
            "distinct", columns.distinct_rows, names=plan.known_columns(self._node), takes_frames=True
        )
        return within_blocks._add_exchange("distinct", exchange.distinct)

    def groupby(self, key: str | Sequence[str] | None, num_partitions: int | None = None) -> GroupedData:
        """Group the rows by one or more columns. With `key=None`, all rows form one group."""
        num_partitions = parse_optional_count("num_partitions", num_partitions)
        return GroupedData(self, [] if key is None else plan.checked_names(self._node, key), num_partitions)

    @recipes.recorded
    def join(
        self,
        ds: "Dataset",
        join_type: JoinType,
        num_partitions: int | None = None,
        on: str | Sequence[str] = ("id",),
        right_on: str | Sequence[str] | None = None,
        left_suffix: str | None = None,
        right_suffix: str | None = None,
        partition_size_hint: int | None = None,
    ) -> "Dataset":
        """Join with another dataset on equal keys. A missing value matches nothing.

        Integer and float keys are compared by value. Incompatible key types, such as integers and strings, raise
        SchemaError. If two columns have the same name despite the suffixes, the right one gets `_right`.

        Args:
            ds: The right side of the join.
            join_type: inner, left_outer, right_outer, full_outer, left_semi, right_semi, left_anti or right_anti.
            num_partitions: The minimum number of partitions, if neither side is small enough to broadcast.
            on: The key columns.
            right_on: The key columns of `ds`, if their names differ from `on`.
            left_suffix: Appended to this dataset's non-key columns that both sides have.
            right_suffix: Appended to the corresponding columns of `ds`.
            partition_size_hint: Ignored, because sizes are known before partitioning.
        """
        if join_type not in exchange.JOIN_TYPES:
            raise ValueError(f"join_type must be one of {', '.join(exchange.JOIN_TYPES)}; got {join_type!r}")
        left_keys = plan.checked_names(self._node, on)
        right_keys = plan.checked_names(plan.nodes_of([ds])[0], on if right_on is None else right_on)
        if len(left_keys) != len(right_keys):
            raise ValueError(f"on has {len(left_keys)} columns, but right_on has {len(right_keys)}")
        num_partitions = parse_optional_count("num_partitions", num_partitions, None)  # only a lower bound
        join = Join(join_type, left_keys, right_keys, (left_suffix, right_suffix))
        return self._derive(plan.JoinNode((self._node, ds._node), join, num_partitions))

    def _add_exchange(
        self, name: str, function: Callable[..., Iterable[Piece]], *other: "Dataset", names: Names = None
    ) -> "Dataset":
        """Add an exchange. Without other inputs it keeps the columns, unless `names` are given."""
        names = None if other else names or plan.known_columns(self._node)
        return self._derive(Exchange(name, (self._node, *plan.nodes_of(other)), function, names=names))

    # Aggregations

    @shortened
    def aggregate(self, *aggs: aggregates.AnyAggregate) -> dict[str, Any]:
        """Aggregate all rows, and return {name of the aggregation: result}."""
        rows = self.groupby(None).aggregate(*aggs).take(1)
        return rows[0] if rows else {agg.name: 0 if agg.kind == "count" else None for agg in aggs}

    def _aggregate_columns(
        self, kind: type[aggregates.Aggregate], on: str | Expr | Sequence[str] | None, options: dict[str, Any]
    ) -> Any:
        results = self.aggregate(*make_aggregates(kind, on, self.columns() if on is None else None, options))
        return next(iter(results.values()), None) if len(results) == 1 else results

    @shortened
    def sum(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the sum of the column or expression `on`, or of all columns by default.

        For several columns, the result is a dict with keys of the form "sum(name)".
        """
        return self._aggregate_columns(aggregates.Sum, on, {"ignore_nulls": ignore_nulls})

    def min(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the minimum of one or more columns; see `sum`."""
        return self._aggregate_columns(aggregates.Min, on, {"ignore_nulls": ignore_nulls})

    def max(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the maximum of one or more columns; see `sum`."""
        return self._aggregate_columns(aggregates.Max, on, {"ignore_nulls": ignore_nulls})

    def mean(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the mean of one or more columns; see `sum`."""
        return self._aggregate_columns(aggregates.Mean, on, {"ignore_nulls": ignore_nulls})

    def std(self, on: str | Expr | Sequence[str] | None = None, ddof: int = 1, ignore_nulls: bool = True) -> Any:
        """Return the standard deviation of one or more columns, with the divisor n - ddof; see `sum`."""
        return self._aggregate_columns(aggregates.Std, on, {"ddof": ddof, "ignore_nulls": ignore_nulls})

    def unique(self, column: str, ignore_nulls: bool = False) -> list[Any]:
        """Return the distinct values of a column."""
        values = [row[column] for row in self.groupby(column).count().take_all()]
        return [value for value in values if value is not None or not ignore_nulls]

    @shortened
    def count(self) -> int:
        """Return the number of rows. For Parquet files, only the footers are read."""
        known_rows = known_row_count(self._node)
        if known_rows is not None:
            return known_rows
        partial_counts = self._add_step(
            "count", columns.count, operation=Reduce(()), takes_frames=True, reduces=True
        )._run_for(self)
        return sum(sum(block.table()["rows"].to_pylist()) for block in partial_counts if block.rows)

    # Consumption

    @shortened
    def take(self, limit: int = 20) -> list[Row]:
        """Return the first `limit` rows."""
        return collect_rows(self.limit(limit)._run_for(self))

    @shortened
    def take_all(self, limit: int | None = None) -> list[Row]:
        """Return all rows.

        Raises:
            ValueError: There are more than `limit` rows.
        """
        if limit is not None:
            check_number("limit", limit)
        rows = collect_rows(self._run(retains_blocks=True))
        if limit is not None and len(rows) > limit:
            raise ValueError(f"the dataset has more than {limit} rows; raise limit=, or use take()")
        return rows

    def _run_for(self, other: DatasetLike) -> Iterator[Block]:
        """Execute this dataset on behalf of `other`, whose `stats()` and `errors()` then describe the execution."""
        for block in self._run():
            other._report = self._report
            yield block
        other._report = self._report

    @overload
    def take_batch(self, batch_size: int = 20, *, batch_format: NumpyFormat = "default") -> "NumpyBatch": ...
    @overload
    def take_batch(self, batch_size: int = 20, *, batch_format: Literal["pandas"]) -> "pandas.DataFrame": ...
    @overload
    def take_batch(self, batch_size: int = 20, *, batch_format: Literal["pyarrow"] | None) -> "pa.Table": ...
    @shortened
    def take_batch(self, batch_size: int = 20, *, batch_format: BatchFormat = "default") -> Batch:
        """Return the first `batch_size` rows as one batch.

        Raises:
            ValueError: The dataset is empty.
        """
        check_batch_format(batch_format)
        batch_size = parse_count("batch_size", batch_size)
        table = concat_tables([block.table() for block in self.limit(batch_size)._run_for(self)])
        if not len(table):
            raise ValueError("cannot take a batch from an empty dataset")
        return to_batch(table, batch_format)

    def show(self, limit: int = 20) -> None:
        """Print the first `limit` rows."""
        for row in self.take(limit):
            print(row)

    @shortened
    def schema(self, fetch_if_missing: bool = True) -> Schema | None:
        """Return the column names and types, or None if there are no columns.

        After a user function, the types are those of the first row. For a column that is None there, about 10,000 rows
        are examined.

        The columns are known in advance for in-memory and materialized data, and for Parquet files whose schema or rows
        have been requested. A transformation that names a missing column then raises KeyError immediately. After a user
        function, a join or a `zip`, and for other files, it is raised during execution.

        Args:
            fetch_if_missing: Compute the first rows if the schema is unknown. If False, return None in that case.
        """
        return self._schema(fetch_if_missing, columns.TYPED_ROWS_MAX)

    def _schema(self, fetch_if_missing: bool, rows_max: int) -> Schema | None:
        if isinstance(self._node, Materialized):
            schemas = [block.schema for block in self._node.blocks]
        elif isinstance(self._node, Read) and self._node.schema is not None:
            schemas = [self._node.schema()]
        else:
            parts = list(plan.without_unions(self._node)) if fetch_if_missing else []
            try:
                schemas = [columns.first_schema(Dataset(part)._run, rows_max) for part in parts]
            except KeyError:  # a step may need a column that only another input of a union has
                if len(parts) == 1:
                    raise
                schemas = [columns.first_schema(Dataset(self._node)._run, rows_max)]
        return Schema(unify_schemas(schemas)) if any(map(len, schemas)) else None

    @shortened
    def columns(self, fetch_if_missing: bool = True) -> list[str] | None:
        """Return the column names, or None; see `schema`."""
        schema = self._schema(fetch_if_missing, 1)
        return None if schema is None else schema.names

    @shortened
    def to_pandas(self, limit: int | None = None) -> "pandas.DataFrame":
        """Return all rows as a `pandas.DataFrame`.

        Raises:
            ValueError: There are more than `limit` rows.
        """
        table = concat_tables([block.table() for block in self._run(retains_blocks=True)])
        if limit is not None and len(table) > limit:
            raise ValueError(f"the dataset has {len(table):,} rows, more than limit={limit}")
        return to_batch(table, "pandas", writable=True)

    @shortened
    def to_arrow_refs(self) -> "list[ObjectRef[pa.Table]]":
        """Return an object ref to a `pyarrow.Table` for each block."""
        return [
            block.ref
            if not (block.is_part or block.is_narrow) and blocks.arrow_schema(block.schema) == block.schema
            else api.put(with_structs(blocks.compact(block.table())))
            for block in self._run(needs_refs=True)
        ]

    def to_pandas_refs(self) -> "list[ObjectRef[pandas.DataFrame]]":
        """Return an object ref to a `pandas.DataFrame` for each block."""
        convert = remote(name="to_pandas_refs")(to_batch)
        return [convert.remote(ref, "pandas", writable=True) for ref in self.to_arrow_refs()]

    @overload
    def to_numpy_refs(self, *, column: None = None) -> "list[ObjectRef[NumpyBatch]]": ...
    @overload
    def to_numpy_refs(self, *, column: str) -> "list[ObjectRef[np.ndarray[Any, Any]]]": ...
    def to_numpy_refs(self, *, column: str | None = None) -> "list[ObjectRef[Any]]":
        """Return an object ref to a dict of arrays for each block, or to the array of `column` if it is given."""
        convert = remote(name="to_numpy_refs")(to_arrays)
        return [convert.remote(ref, column) for ref in self.to_arrow_refs()]

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export the rows to libraries such as DuckDB and polars.

        The schema comes first, so each call executes the whole dataset into the object store. Some libraries make
        several calls; pass them the result of `materialize()`.

        Raises:
            SchemaError: A column holds Python objects.
        """
        return record_batches(self._materialized_blocks()).__arrow_c_stream__(requested_schema)

    def iterator(self) -> DataIterator:
        """Return a `DataIterator` over the rows. It can be passed to tasks and actors."""
        return DataIterator(self)

    def iter_rows(self, *, prefetch_batches: int = 1) -> Iterable[Row]:
        """Iterate over the rows as dicts, while later rows are still being computed."""
        return self.iterator().iter_rows(prefetch_batches=prefetch_batches)

    @overload
    def iter_batches(
        self, *, batch_format: NumpyFormat = "default", **options: Unpack[IterOptions]
    ) -> "Iterable[NumpyBatch]": ...
    @overload
    def iter_batches(
        self, *, batch_format: Literal["pandas"], **options: Unpack[IterOptions]
    ) -> "Iterable[pandas.DataFrame]": ...
    @overload
    def iter_batches(
        self, *, batch_format: Literal["pyarrow"] | None, **options: Unpack[IterOptions]
    ) -> "Iterable[pa.Table]": ...
    def iter_batches(self, *, batch_format: BatchFormat = "default", **options: Unpack[IterOptions]) -> Iterable[Batch]:
        """Iterate over batches; see `DataIterator.iter_batches`."""
        return self.iterator().iter_batches(batch_format=batch_format, **options)

    def iter_torch_batches(self, **options: Unpack[TorchIterOptions]) -> Iterable[Any]:
        """Iterate over batches of PyTorch tensors; see `DataIterator.iter_torch_batches`."""
        return self.iterator().iter_torch_batches(**options)

    # Execution

    @shortened
    def materialize(self) -> "MaterializedDataset":
        """Execute the dataset. The blocks stay in the object store for as long as the returned dataset exists."""
        marked = self._derive(plan.marking_real_nans(self._node))  # a later `write_sql` will lack the plan
        source = self if marked._node is self._node else marked
        node = plan.result_of(self._node, source._run(retains_blocks=True, needs_refs=True))
        plan.inherit_table_versions(node, self._node)
        materialized = MaterializedDataset(node, self.name)
        materialized._report = self._report = source._report
        return materialized

    def num_blocks(self) -> int:
        """Return the number of blocks. This executes the dataset unless it is materialized."""
        return len(self._materialized_blocks())

    def size_bytes(self) -> int:
        """Return the total size of the blocks in bytes. This executes the dataset unless it is materialized."""
        return sum(block.bytes for block in self._materialized_blocks())

    def _materialized_blocks(self) -> tuple[Block, ...]:
        node = self._node if isinstance(self._node, Materialized) else self.materialize()._node
        assert isinstance(node, Materialized)
        return node.blocks

    def input_files(self) -> list[str]:
        """Return the sorted paths of the files that the dataset reads."""
        return sorted(set(plan.input_files(self._node)))

    @has_ray_variant
    def stats(self) -> str:
        """Return statistics of the last execution as text, with a paragraph for each operator."""
        return "the dataset has not run yet" if self._report is None else self._report.text()

    def errors(self) -> list[SkippedRecord]:
        """Return what the last execution skipped because of `on_error="skip"` or `max_errored_blocks`.

        Each entry has the keys "file", "row" and "text". The row is None if a whole file was skipped, or if the row
        number is unknown; in that case the text shows the row. The number is unknown after a step that may drop or add
        rows, and far into a sort, a join or a large text file. If "file" is empty, the row is counted in the step's
        input, as it is for in-memory data. Up to 1,000 entries are listed for each task.
        """
        return [] if self._report is None else list(self._report.skipped.values())

    def explain(self) -> None:
        """Print the plan, with the last operator first."""
        print("\n".join(explain_lines(self._node)))

    # Splitting

    def streaming_split(
        self, n: int, *, equal: bool = False, locality_hints: Sequence[object] | None = None
    ) -> list[DataIterator]:
        """Return `n` iterators that divide the rows between them as they are computed.

        Pass the iterators to tasks or actors, and consume them concurrently: one that is far ahead waits for the
        others. Each epoch executes the dataset again.

        If a consumer's process dies while rows are waiting for it, the others get OwnerDiedError in this epoch or the
        next. If it had already been sent all its rows, they continue. If the actor that divides the rows dies, all
        consumers get ActorDiedError.

        Args:
            n: The number of iterators.
            equal: Give each the same number of rows, and drop the remainder.
            locality_hints: A node ID or an actor for each iterator, which then gets the blocks on that host first.
                Which rows it gets may differ between runs.
        """
        from zmesh.data._split import streaming_split

        return streaming_split(self, n, equal, locality_hints)

    def split(
        self, n: int, *, equal: bool = False, locality_hints: Sequence[object] | None = None
    ) -> list["MaterializedDataset"]:
        """Execute the dataset and split it into `n` parts of about the same number of rows.

        Args:
            n: The number of parts.
            equal: Give each exactly the same number of rows, and drop the remainder.
            locality_hints: A node ID or an actor for each part, which then gets the blocks on that host first. The
                parts are no longer consecutive ranges of rows.
        """
        n = parse_count("n", n)
        all_blocks = self._materialized_blocks()
        rows = sum(block.rows for block in all_blocks)
        sizes = [rows // n + (not equal and part < rows % n) for part in range(n)]
        return _split_at_sizes(self._node, all_blocks, sizes, locality.hosts_of_hints(locality_hints, n))

    def split_at_indices(self, indices: Sequence[int]) -> list["MaterializedDataset"]:
        """Execute the dataset and split it at these sorted row indices, into `len(indices) + 1` parts."""
        indices = [parse_count("each of indices", index, None) for index in indices]
        if not indices or indices != sorted(indices) or indices[0] < 0:
            raise ValueError(f"indices must be a non-empty, sorted list of non-negative integers; got {indices}")
        all_blocks = self._materialized_blocks()
        ends = [*indices, max(indices[-1], sum(block.rows for block in all_blocks))]
        return _split_at_sizes(
            self._node, all_blocks, [end - start for start, end in zip([0, *ends], ends, strict=False)]
        )

    def split_proportionately(self, proportions: Sequence[float]) -> list["MaterializedDataset"]:
        """Execute the dataset and split it into parts with these fractions of the rows, and one with the rest."""
        for proportion in proportions:
            check_number("each of proportions", proportion)
        if not proportions or min(proportions) <= 0 or sum(proportions) >= 1:
            raise ValueError(f"proportions must be positive and sum to less than 1; got {list(proportions)}")
        materialized = self.materialize()
        return materialized.split_at_indices(columns.split_indices(proportions, materialized.count()))

    def train_test_split(
        self, test_size: float, *, shuffle: bool = False, seed: int | None = None, stratify: str | None = None
    ) -> tuple["Dataset", "Dataset"]:
        """Split the dataset into a training set and a test set, which takes the last rows.

        Args:
            test_size: The fraction of rows in the test set, or their number.
            shuffle: Shuffle all rows first.
            seed: The seed of the shuffle.
            stratify: A column whose values keep their proportions in both parts. Requires a fraction, and no shuffle.
        """
        check_number("test_size", test_size)
        source = self.random_shuffle(seed=seed) if shuffle else self
        if stratify is not None:
            if isinstance(test_size, Integral) or shuffle:
                raise ValueError("stratify requires a fraction as test_size, and shuffle=False")
            groups = source.groupby(stratify)
            functions = [partial(columns.split_group, test_size, is_test) for is_test in (False, True)]
            train, test = (groups.map_groups(function, batch_format="pyarrow").materialize() for function in functions)
            return train, test
        materialized = source.materialize()
        rows = materialized.count()
        test_rows = int(test_size) if isinstance(test_size, Integral) else rows - int(rows * (1 - test_size))
        if not 0 < test_rows < rows:
            raise ValueError(f"test_size={test_size} would leave one part empty; the dataset has {rows} rows")
        train, test = materialized.split_at_indices([rows - test_rows])
        return train, test

    # Writing

    @shortened
    def write_parquet(
        self, path: Path, *, partition_cols: Sequence[str] | None = None, **options: Unpack[ParquetWriteOptions]
    ) -> None:
        """Write a Parquet file for each block into a directory.

        A local directory is checked before the first task starts. If the write fails or is interrupted, its files are
        removed, and a note on the exception names the files that remain.

        With `mode="overwrite"` or a `filename_provider`, files are staged in a hidden directory, `.zmesh-<id>`, until
        all are complete. An overwrite then replaces everything in the target directory, including what a killed
        overwrite left behind.

        Args:
            path: A local directory or a URL.
            partition_cols: Columns whose values become directory names, such as `year=2026`. Names and values are
                percent-encoded (`km%2Fh=50`), so they cannot lead outside `path`. Null and NaN go to
                `__HIVE_DEFAULT_PARTITION__`, and are read back as null.
            options: `mode` says what to do if the directory exists: "append" (the default), "overwrite", "error" or
                "ignore". Also accepted are `min_rows_per_file`, `max_rows_per_file`, `concurrency`, `filesystem`,
                `filename_provider`, `try_create_dir` and `ray_remote_args`. Others are passed to
                `pyarrow.parquet.write_table`.

        Raises:
            FileExistsError: The mode is "error" and the directory exists.
            OSError: The directory is not writable, or the disk is full.
            ValueError: A name from `filename_provider` leads outside the directory.
        """
        partition_names = tuple(plan.checked_names(self._node, partition_cols or ()))
        _write.write_files(self, path, "parquet", sinks.encode_parquet, options, partition_cols=partition_names)

    @shortened
    def write_csv(self, path: Path, *, escape_formulas: bool = False, **options: Unpack[CsvWriteOptions]) -> None:
        """Write a CSV file for each block into a directory.

        Args:
            path: A local directory or a URL.
            escape_formulas: Put an apostrophe before strings and column names that a spreadsheet would run as a
                formula: those that begin with `=`, `+`, `-`, `@`, a tab or a line end. Numbers are not changed.
                Readers do not remove the apostrophe.
            options: See `write_parquet`. Others are passed to `pyarrow.csv.write_csv`. Options that cannot be pickled
                come from a function that runs in the tasks:
                `arrow_csv_args_fn=lambda: {"write_options": pyarrow.csv.WriteOptions(delimiter=";")}`.
        """
        _write.write_files(self, path, "csv", sinks.encode_csv, {**options, "escape_formulas": escape_formulas})

    @shortened
    def write_json(self, path: Path, *, force_ascii: bool = False, **options: Unpack[WriteOptions]) -> None:
        """Write a JSON Lines file for each block; see `write_parquet`. `force_ascii` escapes non-ASCII characters.

        NaN and infinity are written as `null`.
        """
        _write.write_files(self, path, "json", partial(sinks.encode_json, force_ascii), options)

    def write_numpy(self, path: Path, *, column: str, **options: Unpack[WriteOptions]) -> None:
        """Write one column as a `.npy` file for each block; see `write_parquet`."""
        plan.require_columns(self._node, [column])
        _write.write_files(self, path, "npy", partial(sinks.encode_numpy, column), options)

    @shortened
    def write_images(self, path: Path, column: str, file_format: str = "png", **options: Unpack[WriteOptions]) -> None:
        """Write each row of a column as an image file; see `write_parquet`."""
        plan.require_columns(self._node, [column])
        _write.write_files(
            self, path, file_format, partial(sinks.encode_image, column, file_format), options, rows_max=1
        )

    @shortened
    def write_sql(
        self, sql: str, connection_factory: Callable[[], Connection], **options: Unpack[SqlWriteOptions]
    ) -> None:
        """Execute a statement such as `INSERT INTO movie VALUES(?, ?)` with the values of each row.

        Each block is one transaction. See `read_sql` for `connection_factory`. If the dataset has passed through a
        function of NumPy or pandas batches, where NaN stands for a missing number, NaN is written as NULL.
        """
        _write.write_sql(self, sql, connection_factory, options)

    @shortened
    def write_delta(
        self,
        path: Path,
        *,
        mode: SaveMode | Literal["append", "overwrite", "error", "ignore"] = "append",
        partition_by: Sequence[str] | None = None,
        storage_options: dict[str, str] | None = None,
        schema_mode: Literal["merge", "error", "overwrite"] = "merge",
    ) -> None:
        """Write to a Delta Lake table in one commit. The dataset is executed first, and this process writes the files.

        Args:
            path: The directory or URL of the table, which is created if necessary.
            mode: What to do if the table exists; see `write_parquet`.
            partition_by: Columns whose values become directories.
            storage_options: See `read_delta`.
            schema_mode: With "merge", an append adds new columns and an overwrite replaces the schema. With "error",
                the columns must be those of the table. "overwrite" also lets an overwrite remove NOT NULL constraints.
        """
        names = plan.checked_names(self._node, partition_by or ())
        _write.write_delta(self, path, mode, schema_mode, names or None, storage_options)

    @shortened
    def write_datasink(self, datasink: datasinks.Datasink[Any], **options: Unpack[SqlWriteOptions]) -> None:
        """Write to a custom destination, block by block. The options are `concurrency` and `ray_remote_args`."""
        datasinks.write(self, datasink, options)

    def __repr__(self) -> str:
        return summarize(type(self).__name__, self.name, self._node)

    def __iter__(self) -> NoReturn:
        raise TypeError("a Dataset is not iterable; use iter_rows() or iter_batches()")

    if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name

        def __getattr__(self, name: str) -> NoReturn:
            generic = "write a Datasink for write_datasink()" if name.startswith("write_") else ""
            advice = _ALTERNATIVES.get(name, generic)
            raise AttributeError(f"Dataset has no attribute {name!r}{advice and f'; {advice}'}")


class MaterializedDataset(Dataset):
    """A dataset that has been executed, and whose blocks are in the object store."""


def _as_int(value: Any) -> Any:
    """Return a NumPy integer or a bool as an int, and any other value unchanged."""
    return int(value) if isinstance(value, Integral) else value


def _split_at_sizes(
    source: plan.Node, all_blocks: Sequence[Block], sizes: Sequence[int], hosts: Sequence[str] = ()
) -> list[MaterializedDataset]:
    """Split blocks into datasets with these numbers of rows. An empty one keeps the columns."""
    empty = [block.view(0, 0) for block in all_blocks[:1]]
    parts = locality.split_by_host(all_blocks, sizes, hosts) if hosts else split_blocks(all_blocks, sizes)
    return [MaterializedDataset(plan.result_of(source, part or empty)) for part in parts]
