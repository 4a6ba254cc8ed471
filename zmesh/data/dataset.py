"""`Dataset`: a plan that runs when rows are asked for. Each method adds an operator, or runs it. Names are Ray's."""

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Integral
from typing import Any, NoReturn

from zmesh import api
from zmesh._tracebacks import shortened
from zmesh.data import aggregate as aggregates
from zmesh.data import columns, plan
from zmesh.data.engine import blocks, chain, exchange
from zmesh.data.engine.formats import sinks
from zmesh.data.engine.pieces import Block, fitting, rows_of, views
from zmesh.data.engine.report import Report
from zmesh.data.engine.run import Settings, blocks_of
from zmesh.data.expressions import Expr, of_text
from zmesh.data.grouped import GroupedData, aggregates_for
from zmesh.data.iterator import DataIterator, check_format
from zmesh.data.plan import Apply, Exchange, Held, Limit, Names, Node, Read, lines, resources_for, rows_known
from zmesh.remote_function import remote


class Dataset:
    """Rows with the same columns, in blocks on the hosts of the mesh. Nothing runs before rows are asked for.

    Example:
        >>> zmesh.data.range(5).map(lambda row: {"square": row["id"] ** 2}).take(3)
        [{'square': 0}, {'square': 1}, {'square': 4}]

    Attributes:
        name: see `set_name`.
    """

    def __init__(self, node: Node, name: str | None = None) -> None:
        self._node, self.name = node, name
        self._report: Report | None = None

    def set_name(self, name: str | None) -> None:
        """Name it, and what is made of it from now on: in `stats()`, on the terminal and on the dashboard."""
        self.name = name

    def _with(self, node: Node) -> "Dataset":
        """Return the dataset that an operator makes of this one."""
        return Dataset(node, self.name)

    def _run(
        self, rows_max: int | None = None, left: threading.Event | None = None, *, is_held: bool = False
    ) -> Iterator[Block]:
        """Run it, and yield its blocks in order. Another thread may set `left` to end it."""
        report = self._report = Report(self.name or "")
        try:
            yield from fitting(blocks_of(self._node, Settings(report, left=left), rows_max, is_held=is_held))
        finally:
            report.end()

    # Functions of yours

    def map_batches(
        self,
        fn: Any,
        *,
        batch_size: int | str | None = None,
        compute: Any = None,
        batch_format: str | None = "default",
        zero_copy_batch: bool = True,
        fn_args: Sequence[Any] | None = None,
        fn_kwargs: Mapping[str, Any] | None = None,
        fn_constructor_args: Sequence[Any] | None = None,
        fn_constructor_kwargs: Mapping[str, Any] | None = None,
        num_cpus: float | None = None,
        num_gpus: float | None = None,
        memory: float | None = None,
        concurrency: int | tuple[int, int] | None = None,
        on_error: str = "raise",
        **ray_remote_args: Any,
    ) -> "Dataset":
        """Pass batches to a function, which returns or yields others. A class is built once in each of its actors.

        Args:
            batch_size: rows of a batch at most; None: a whole block; "auto": 1,024.
            compute, concurrency: for a class ActorPoolStrategy(size=n), n or (least, most) actors; for a function the
                greatest number of tasks at once.
            batch_format: "numpy", the default: a dict of arrays; "pandas"; "pyarrow".
            zero_copy_batch: arrays may be views of shared memory, which cannot be written.
            on_error: "skip": leave out batches, or rows in `map` and its like, for which the function raises an error;
                `errors()` lists them.
            num_cpus, num_gpus, memory, ray_remote_args: options of its tasks or actors, as in `zmesh.remote`.

        Raises:
            ValueError: a class shall run in tasks or a function in actors, or GPUs are asked for without `batch_size`.
        """
        if num_gpus and not isinstance(batch_size, Integral):
            raise ValueError("with num_gpus= give batch_size=, so that a batch fits into the memory of the GPU")
        if batch_size not in ("auto", None) and (not isinstance(batch_size, Integral) or int(batch_size) < 1):
            raise ValueError(f"batch_size must be a whole number from 1, None or 'auto', not {batch_size!r}")
        options: dict[str, Any] = {"compute": compute, "concurrency": concurrency, **ray_remote_args}
        options |= {"num_cpus": num_cpus, "num_gpus": num_gpus, "memory": memory, "on_error": on_error}
        options |= {"fn_args": fn_args, "fn_kwargs": fn_kwargs}
        options |= {"fn_constructor_args": fn_constructor_args, "fn_constructor_kwargs": fn_constructor_kwargs}
        check_format(batch_format)
        facts = {"size": 1024 if batch_size == "auto" else batch_size and int(batch_size), "batch_format": batch_format}
        return self._calls(chain.Batches, "map_batches", fn, options, writable=not zero_copy_batch, **facts)

    def map(self, fn: Any, **options: Any) -> "Dataset":
        """Pass each row, a dict, to a function that returns another. `options` are those of `map_batches`."""
        return self._calls(chain.Rows, chain.MAP, fn, options, kind=chain.MAP)

    def flat_map(self, fn: Any, **options: Any) -> "Dataset":
        """Pass each row to a function that returns a list of rows."""
        return self._calls(chain.Rows, chain.FLAT_MAP, fn, options, kind=chain.FLAT_MAP)

    def filter(self, fn: Any = None, expr: Expr | str | None = None, **options: Any) -> "Dataset":
        """Keep the rows for which a function, or an expression such as `col("price") > 3`, is true."""
        if (fn is None) == (expr is None):
            raise ValueError("filter takes a function or expr=, one of them")
        if fn is not None and not isinstance(fn, Expr):
            return self._calls(chain.Rows, chain.FILTER, fn, options, kind=chain.FILTER)
        condition: Any = of_text(expr) if isinstance(expr, str) else fn if expr is None else expr
        if not isinstance(condition, Expr):
            raise TypeError(f"expr= takes a text or an expression, as col('price') > 3, not {condition!r}")
        return self._with(plan.filtered(self._node, condition))

    def _calls(self, step: Any, name: str, fn: Any, options: dict[str, Any], **facts: Any) -> "Dataset":
        """Add a step that calls a function of the user. `facts` are attributes of the step."""
        return self._with(plan.calls(self._node, step, name, fn, options, **facts))

    def _step(self, name: str, function: Any, options: Any = None, names: Names = None, **facts: Any) -> "Dataset":
        """Add a step of ours. `options` are those of its tasks; for `names` see Apply, for `facts` chain.Step."""
        step = chain.Step(name, function, **facts)
        return self._with(Apply(self._node, step, resources_for(len, dict(options or {})), names))

    # Columns

    def with_column(self, column_name: str, expr: Expr) -> "Dataset":
        """Add a column, or replace one: `with_column("total", col("price") * col("count"))`."""
        return self.with_columns({column_name: expr})

    def with_columns(self, exprs: Mapping[str, Expr]) -> "Dataset":
        """Add or replace columns: {name: expression}. All expressions see the columns as they were before."""
        for one in exprs.values():
            if not isinstance(one, Expr):
                raise TypeError(f"with_column takes an expression, as col('price') * 2 or lit(5), not {one!r}")
        return self._with(plan.computed(self._node, exprs))

    def add_column(self, col: str, fn: Any, *, batch_format: str | None = "pandas", **options: Any) -> "Dataset":
        """Add the column that a function makes of a batch."""
        check_format(batch_format)
        return self.map_batches(partial(columns.add, col, fn, batch_format), batch_format="pyarrow", **options)

    def select_columns(self, cols: str | Sequence[str]) -> "Dataset":
        """Keep these columns, in this order."""
        names = tuple(plan.names_of(cols, unlike=True))
        plan.checked(self._node, names)
        source = self._with(plan.narrowed(self._node, names))  # the step below still says which are missing
        select = partial(columns.select, names)
        name = f"select_columns({', '.join(names)})"
        return source._step(name, select, names=names, keeps_rows=True, takes_frames=bool(names))

    def drop_columns(self, cols: str | Sequence[str]) -> "Dataset":
        """Leave these columns out."""
        names = tuple(plan.names_of(cols, unlike=True))
        rest = [name for name in plan.checked(self._node, names) or () if name not in names]
        name = f"drop_columns({', '.join(names)})"
        return self._step(name, partial(columns.drop, names), names=rest, keeps_rows=True)

    def rename_columns(self, names: Mapping[str, str] | Sequence[str]) -> "Dataset":
        """Give columns other names: {old: new}, or all new ones in their order."""
        given = dict(names) if isinstance(names, Mapping) else tuple(names)
        there = plan.checked(self._node, given if isinstance(given, dict) else ())
        after = [given.get(name, name) for name in there or ()] if isinstance(given, dict) else given
        return self._step("rename_columns", partial(columns.rename, given), names=after, keeps_rows=True)

    # Rows

    def limit(self, limit: int) -> "Dataset":
        """Keep the first rows."""
        if not isinstance(limit, Integral) or limit < 0:
            raise ValueError(f"limit must be a whole number from 0, not {limit!r}")
        return self._with(Limit(self._node, int(limit)))

    def union(self, *other: "Dataset") -> "Dataset":
        """Append the rows of other datasets."""
        return self._with(plan.united(self._node, *plan.nodes_of(other)))

    def zip(self, *other: "Dataset") -> "Dataset":
        """Put the columns of other datasets beside these. A name that is taken gets a number: `id_1`."""
        return self._exchange("zip", exchange.beside, *other)

    def random_sample(self, fraction: float, *, seed: exchange.Seed = None) -> "Dataset":
        """Keep about this share of the rows, drawn at random. With a seed they are the same in each run."""
        if not 0 <= fraction <= 1:
            raise ValueError(f"fraction must be from 0 to 1, not {fraction}")
        draw, there = partial(exchange.sample, fraction, seed), plan.names_known(self._node)
        return self._with(Exchange(f"random_sample({fraction})", (self._node,), draw, needs_rows=False, names=there))

    def random_shuffle(self, *, seed: exchange.Seed = None, num_blocks: int | None = None) -> "Dataset":
        """Put all rows into a random order. The same seed gives the same order for the same blocks."""
        return self._exchange("random_shuffle", partial(exchange.shuffle, seed, num_blocks))

    def randomize_block_order(self, *, seed: exchange.Seed = None) -> "Dataset":
        """Put the blocks into a random order, and leave the rows in them as they are."""
        function = partial(exchange.shuffle_blocks, seed)
        return self._with(Exchange("randomize_block_order", (self._node,), function, needs_rows=False))

    def repartition(
        self,
        num_blocks: int | None = None,
        target_num_rows_per_block: int | None = None,
        *,
        shuffle: bool = False,
        keys: str | Sequence[str] | None = None,
        sort: bool = False,
    ) -> "Dataset":
        """Return the same rows in `num_blocks` blocks, or in blocks of so many rows.

        Args:
            shuffle: put the rows into a random order as well.
            keys: rows with equal values in these columns come into the same block.
            sort: sort each block by `keys`.
        """
        sizes = [size for size in (num_blocks, target_num_rows_per_block) if size is not None]
        if len(sizes) != 1 or sizes[0] < 1:
            raise ValueError("repartition takes num_blocks or target_num_rows_per_block, one of them, from 1")
        name = f"repartition({sizes[0]})"
        if keys is not None:
            names = plan.names_in(self._node, keys)
            return self._exchange(name, partial(exchange.repartition_by, names, num_blocks, sort))
        if shuffle:
            return self.random_shuffle(num_blocks=num_blocks)
        return self._exchange(name, partial(exchange.repartition, num_blocks, target_num_rows_per_block))

    def sort(
        self,
        key: str | Sequence[str],
        descending: bool | Sequence[bool] = False,
        boundaries: Sequence[Any] | None = None,
    ) -> "Dataset":
        """Sort by one or more columns. Missing values come last. Blocks begin at `boundaries` of the first key."""
        names = plan.names_in(self._node, key)
        falls = [descending] * len(names) if isinstance(descending, bool) else list(descending)
        if not names:
            raise ValueError("sort needs the name of one column at least")
        if len(falls) != len(names):
            raise ValueError(f"descending has {len(falls)} values for {len(names)} columns")
        sort, there = partial(columns.sort, names, falls), plan.names_known(self._node)
        by_itself = self._step(f"sort({', '.join(names)})", sort, names=there, whole=True, takes_frames=True)
        return by_itself._exchange("merge", partial(exchange.sort, names, falls, boundaries))

    def groupby(self, key: str | Sequence[str] | None, num_partitions: int | None = None) -> GroupedData:
        """Group the rows by one or more columns; None: all rows are one group."""
        return GroupedData(self, [] if key is None else plan.names_in(self._node, key), num_partitions)

    def join(
        self,
        ds: "Dataset",
        join_type: str,
        num_partitions: int | None = None,
        on: str | Sequence[str] = ("id",),
        right_on: str | Sequence[str] | None = None,
        left_suffix: str | None = None,
        right_suffix: str | None = None,
        partition_size_hint: int | None = None,
    ) -> "Dataset":
        """Join with another dataset where the columns `on` are equal; a missing value is equal to nothing.

        Args:
            join_type: inner, left_outer, right_outer, full_outer, left_semi, right_semi, left_anti or right_anti.
            partition_size_hint: is ignored, as the bytes are known before they are cut.
            num_partitions: into how many parts both are cut at least, if neither is small.
            left_suffix, right_suffix: for other columns with the same name.
        """
        if join_type not in exchange.KINDS:
            raise ValueError(f"join_type must be one of {', '.join(exchange.KINDS)}, not {join_type!r}")
        names = plan.names_in(self._node, on)
        others = plan.names_in(plan.nodes_of([ds])[0], on if right_on is None else right_on)
        if len(names) != len(others):
            raise ValueError(f"on has {len(names)} columns, and right_on has {len(others)}")
        function = partial(exchange.join, join_type, names, others, (left_suffix, right_suffix), num_partitions)
        return self._with(Exchange(f"join({join_type})", (self._node, ds._node), function, keys=(names, others)))

    def _exchange(self, name: str, function: Any, *other: "Dataset", names: Names = None) -> "Dataset":
        """Add an exchange. Without other inputs it keeps the columns, unless `names` are given."""
        names = None if other else names or plan.names_known(self._node)
        return self._with(Exchange(name, (self._node, *plan.nodes_of(other)), function, names=names))

    # Numbers

    @shortened
    def aggregate(self, *aggs: aggregates.AnyAggregate) -> dict[str, Any]:
        """Return {name: result} of aggregates over all rows."""
        rows = self.groupby(None).aggregate(*aggs).take(1)
        return rows[0] if rows else {one.name: 0 if one.kind == "count" else None for one in aggs}

    def _told(self, kind: Any, on: Any, options: dict[str, Any]) -> Any:
        found = self.aggregate(*aggregates_for(kind, on, self.columns() if on is None else None, options))
        return next(iter(found.values()), None) if len(found) == 1 else found

    @shortened
    def sum(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the sum of a column, or of the only one; of several, or of all, {"sum(name)": sum}."""
        return self._told(aggregates.Sum, on, {"ignore_nulls": ignore_nulls})

    def min(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the least value."""
        return self._told(aggregates.Min, on, {"ignore_nulls": ignore_nulls})

    def max(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the greatest value."""
        return self._told(aggregates.Max, on, {"ignore_nulls": ignore_nulls})

    def mean(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> Any:
        """Return the mean."""
        return self._told(aggregates.Mean, on, {"ignore_nulls": ignore_nulls})

    def std(self, on: str | Sequence[str] | None = None, ddof: int = 1, ignore_nulls: bool = True) -> Any:
        """Return the standard deviation."""
        return self._told(aggregates.Std, on, {"ddof": ddof, "ignore_nulls": ignore_nulls})

    def unique(self, column: str, ignore_nulls: bool = False) -> list[Any]:
        """Return the unlike values of a column."""
        found = [row[column] for row in self.groupby(column).count().take_all()]
        return [one for one in found if one is not None or not ignore_nulls]

    @shortened
    def count(self) -> int:
        """Return the number of rows. Files of parquet are asked for their footers only."""
        known = rows_known(self._node)
        if known is not None:
            return known
        source = self._with(plan.narrowed(self._node, ()))
        counted = source._step("count", columns.count, takes_frames=True, reduces=True)._noted(self)
        return sum(sum(block.table()["rows"].to_pylist()) for block in counted if block.rows)

    # Take

    @shortened
    def take(self, limit: int = 20) -> list[dict[str, Any]]:
        """Return the first rows."""
        return rows_of(self.limit(limit)._noted(self))

    @shortened
    def take_all(self, limit: int | None = None) -> list[dict[str, Any]]:
        """Return all rows.

        Raises:
            ValueError: there are more than `limit`.
        """
        rows = rows_of(self._run(is_held=True))
        if limit is not None and len(rows) > limit:
            raise ValueError(f"the dataset has more than {limit} rows: take fewer with take()")
        return rows

    def _noted(self, other: "Dataset") -> Iterator[Block]:
        """Run this one; `stats()` and `errors()` of another tell of it."""
        for block in self._run():
            other._report = self._report
            yield block
        other._report = self._report

    @shortened
    def take_batch(self, batch_size: int = 20, *, batch_format: str | None = "default") -> Any:
        """Return the first rows as a batch."""
        check_format(batch_format)
        found = blocks.unite([block.table() for block in self.limit(batch_size)._noted(self)])
        if not len(found):
            raise ValueError("the dataset has no rows")
        return blocks.to_batch(found, batch_format)

    def show(self, limit: int = 20) -> None:
        """Print the first rows."""
        for row in self.take(limit):
            print(row)

    @shortened
    def schema(self, fetch_if_missing: bool = True) -> columns.Schema | None:
        """Return the columns and their types; None if there are none. It may have to make the first rows."""
        return self._schema(fetch_if_missing, columns.TYPED_ROWS_MAX)

    def _schema(self, fetch_if_missing: bool, rows_max: int) -> columns.Schema | None:
        if isinstance(self._node, Held):
            found = [block.schema for block in self._node.blocks]
        elif isinstance(self._node, Read) and self._node.schema is not None:
            found = [self._node.schema()]
        else:
            parts = plan.without_unions(self._node) if fetch_if_missing else []
            found = [columns.first_schema(Dataset(part)._run, rows_max) for part in parts]
        return columns.Schema(blocks.union(found)) if any(map(len, found)) else None

    @shortened
    def columns(self, fetch_if_missing: bool = True) -> list[str] | None:
        """Return the names of the columns."""
        schema = self._schema(fetch_if_missing, 1)
        return None if schema is None else schema.names

    @shortened
    def to_pandas(self, limit: int | None = None) -> Any:
        """Return all rows as a pandas.DataFrame.

        Raises:
            ValueError: there are more than `limit`.
        """
        found = blocks.unite([block.table() for block in self._run(is_held=True)])
        if limit is not None and len(found) > limit:
            raise ValueError(f"the dataset has {len(found):,} rows, more than limit={limit}")
        return blocks.to_batch(found, "pandas", writable=True)

    @shortened
    def to_arrow_refs(self) -> list[Any]:
        """Return a ref of a pyarrow.Table for each block."""
        return [api.put(blocks.compact(block.table())) if block.is_part else block.ref for block in self._run()]

    def to_pandas_refs(self) -> list[Any]:
        """Return a ref of a pandas.DataFrame for each block."""
        convert = remote(blocks.to_batch)
        return [convert.remote(ref, "pandas", writable=True) for ref in self.to_arrow_refs()]

    def to_numpy_refs(self, *, column: str | None = None) -> list[Any]:
        """Return a ref of {column: array} for each block; with `column`, of the array of that column."""
        convert = remote(blocks.to_arrays)
        return [convert.remote(ref, column) for ref in self.to_arrow_refs()]

    def iterator(self) -> DataIterator:
        """Return what gives out the rows in batches; it may be passed to a task."""
        return DataIterator(self)

    def iter_rows(self, *, prefetch_batches: int = 1) -> Iterable[dict[str, Any]]:
        """Yield the rows, while later ones are still being made."""
        return self.iterator().iter_rows(prefetch_batches=prefetch_batches)

    def iter_batches(self, **options: Any) -> Iterable[Any]:
        """Yield batches; see DataIterator.iter_batches."""
        return self.iterator().iter_batches(**options)

    def iter_torch_batches(self, **options: Any) -> Iterable[Any]:
        """Yield batches of tensors; see DataIterator.iter_torch_batches."""
        return self.iterator().iter_torch_batches(**options)

    # Run

    @shortened
    def materialize(self) -> "MaterializedDataset":
        """Run it, and return the dataset of its blocks, which stay in the store as long as that exists."""
        done = MaterializedDataset(Held(tuple(self._run(is_held=True))), self.name)
        done._report = self._report
        return done

    def num_blocks(self) -> int:
        """Return the number of blocks. Runs it, if it has not run."""
        return len(self._held())

    def size_bytes(self) -> int:
        """Return the bytes of all blocks. Runs it, if it has not run."""
        return sum(block.bytes for block in self._held())

    def _held(self) -> tuple[Block, ...]:
        node = self._node if isinstance(self._node, Held) else self.materialize()._node
        assert isinstance(node, Held)
        return node.blocks

    def input_files(self) -> list[str]:
        """Return the paths of the files that it reads."""
        return sorted(set(plan.files_of(self._node)))

    def stats(self) -> str:
        """Return what the last run did: a paragraph for each operator."""
        return "the dataset has not run yet" if self._report is None else self._report.text()

    def errors(self) -> list[dict[str, Any]]:
        """Return what the last run left out, as `on_error="skip"` asks for: {"file", "row", "text"} of each.

        The row is None if all of the file was left out, or if its number is not known: then the text shows the row.
        """
        return [] if self._report is None else list(self._report.left_out.values())

    def explain(self) -> None:
        """Print the operators, the last one first."""
        print("\n".join(lines(self._node)))

    # Split

    def streaming_split(self, n: int, *, equal: bool = False, locality_hints: Any = None) -> list[DataIterator]:
        """Return `n` iterators that share the rows out while they are made. Pass them to tasks or actors.

        Each epoch runs the dataset anew. One that is much ahead of the others waits for them.

        Args:
            equal: each gets the same number of rows, and what is left over is dropped.
            locality_hints: is ignored.
        """
        from zmesh.data import split

        return split.split(self, n, equal)

    def split(self, n: int, *, equal: bool = False, locality_hints: Any = None) -> list["MaterializedDataset"]:
        """Run it, and return `n` parts of about the same number of rows; `equal`: exactly, and the rest is dropped."""
        if n < 1:
            raise ValueError(f"split needs a number of parts from 1, not {n}")
        found = self._held()
        rows = sum(block.rows for block in found)
        return _parts(found, [rows // n + (not equal and part < rows % n) for part in range(n)])

    def split_at_indices(self, indices: Sequence[int]) -> list["MaterializedDataset"]:
        """Run it, and return the rows before, between and after these places."""
        indices = [int(one) if isinstance(one, Integral) else one for one in indices]
        if not indices or indices != sorted(indices) or indices[0] < 0:
            raise ValueError(f"indices must be whole numbers from 0 that do not fall, not {indices}")
        found = self._held()
        ends = [*indices, max(indices[-1], sum(block.rows for block in found))]
        return _parts(found, [end - start for start, end in zip([0, *ends], ends, strict=False)])

    def split_proportionately(self, proportions: Sequence[float]) -> list["MaterializedDataset"]:
        """Run it, and return parts with these shares of the rows, and one with the rest."""
        if not proportions or min(proportions) <= 0 or sum(proportions) >= 1:
            raise ValueError(f"proportions must be above 0, and together below 1, not {list(proportions)}")
        done = self.materialize()
        return done.split_at_indices(columns.ends_for(proportions, done.count()))

    def train_test_split(
        self, test_size: float, *, shuffle: bool = False, seed: int | None = None, stratify: str | None = None
    ) -> tuple["Dataset", "Dataset"]:
        """Return the rows for a training and those for its test, which are the last.

        Args:
            test_size: a share, or a number of rows.
            shuffle: put all rows into a random order before.
            stratify: a column of whose values both parts have the same shares.
        """
        source = self.random_shuffle(seed=seed) if shuffle else self
        if stratify is not None:
            if isinstance(test_size, Integral) or shuffle:
                raise ValueError("stratify takes a share as test_size, and no shuffle")
            groups = source.groupby(stratify)
            first, last = (partial(columns.share, test_size, is_last) for is_last in (False, True))
            return tuple(groups.map_groups(one, batch_format="pyarrow").materialize() for one in (first, last))  # type: ignore[return-value]
        done = source.materialize()
        rows = done.count()
        last_rows = int(test_size) if isinstance(test_size, Integral) else rows - int(rows * (1 - test_size))
        if not 0 < last_rows < rows:
            raise ValueError(f"test_size={test_size} leaves nothing of {rows} rows for one part")
        return tuple(done.split_at_indices([rows - last_rows]))  # type: ignore[return-value]

    # Write

    @shortened
    def write_parquet(self, path: Any, *, partition_cols: Sequence[str] | None = None, **options: Any) -> None:
        """Write a file of parquet for each block into a directory.

        Args:
            partition_cols: columns whose values become names of directories, as `year=2026`.
            options: `mode`: "append", "overwrite", "error" or "ignore", if the directory exists; `min_rows_per_file`,
                `max_rows_per_file`, `concurrency`, `filesystem`, `filename_provider`; others as write_table of pyarrow.
        """
        folders = tuple(plan.names_in(self._node, partition_cols or ()))
        sinks.write(self, path, "parquet", sinks.parquet, options, partition_cols=folders)

    @shortened
    def write_csv(self, path: Any, *, escape_formulas: bool = False, **options: Any) -> None:
        """Write a CSV file for each block.

        Args:
            escape_formulas: Put an apostrophe before strings and column names that a spreadsheet would run as a
                formula: those that begin with `=`, `+`, `-`, `@`, a tab or a line end. Numbers are not changed.
            options: Those of `write_parquet`; others as write_csv of pyarrow.
        """
        sinks.write(self, path, "csv", sinks.csv, options | {"escape_formulas": escape_formulas})

    @shortened
    def write_json(self, path: Any, *, force_ascii: bool = False, **options: Any) -> None:
        """Write a file for each block, with an object of JSON in each line; see write_parquet."""
        sinks.write(self, path, "json", partial(sinks.json_lines, force_ascii), options)

    def write_numpy(self, path: Any, *, column: str, **options: Any) -> None:
        """Write a column as an array for each block; see write_parquet."""
        plan.checked(self._node, [column])
        sinks.write(self, path, "npy", partial(sinks.arrays, column), options)

    @shortened
    def write_images(self, path: Any, column: str, file_format: str = "png", **options: Any) -> None:
        """Write each row of a column as an image; see write_parquet."""
        plan.checked(self._node, [column])
        sinks.write(self, path, file_format, partial(sinks.images, column, file_format), options, rows_max=1)

    @shortened
    def write_sql(self, sql: str, connection_factory: Any, **options: Any) -> None:
        """Run a statement with the values of each row, as `INSERT INTO movie VALUES(?, ?)`; see read_sql."""
        sinks.write_sql(self, sql, connection_factory, options)

    def __repr__(self) -> str:
        name = "" if self.name is None else f"name={self.name}, "
        return f"{type(self).__name__}({name}{lines(self._node)[0]})"

    def __iter__(self) -> NoReturn:
        raise TypeError("loop over iter_rows() or iter_batches() of a dataset")

    def __getattr__(self, name: str) -> NoReturn:
        raise plan.absent(name)


class MaterializedDataset(Dataset):
    """A dataset that has run."""


def _parts(found: Sequence[Block], sizes: Sequence[int]) -> list[MaterializedDataset]:
    """Return datasets with the next so many rows of blocks. One without rows still has their columns."""
    empty = [block.view(0, 0) for block in found[:1]]
    return [MaterializedDataset(Held(tuple(part or empty))) for part in views(found, sizes)]
