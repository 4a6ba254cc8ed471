"""The logical plan of a dataset: a tree of operators, with functions that build and inspect it."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import is_
from typing import Any

from zmesh._base.plural import plural
from zmesh.data._engine.base.task_context import parse_on_error
from zmesh.data._engine.computation import polars_expressions
from zmesh.data._engine.computation.joins import Join
from zmesh.data._engine.computation.sorting import Order
from zmesh.data._engine.conversion import real_nans
from zmesh.data._engine.formats.inference import SchemaInference
from zmesh.data._engine.operators import columns
from zmesh.data._engine.operators.operations import Compute, Drop, Filter, Inspect, Operation, Rename, Select
from zmesh.data._engine.operators.options import UDF_OPTIONS, Resources, check_options, parse_resources
from zmesh.data._engine.operators.steps import Step, UdfStep, is_callable_class
from zmesh.data._engine.tables.blocks import check_names
from zmesh.data._engine.tables.pieces import Block, Piece, SizeHints
from zmesh.data.expressions import Expr, divided_columns, has_only_numbers, referenced_columns, where, with_columns

Names = Sequence[str] | None  # all column names; None or empty if they are unknown until execution


def udf_node(
    node: "Node", step: type[UdfStep], name: str, fn: Any, options: dict[str, Any], **attributes: Any
) -> "Apply":
    """Return the operator that applies a user function.

    Args:
        step: The class of the step; `attributes` are passed to it.
        name: The name of the method, for error messages.
        options: The options of that method; see `Dataset.map_batches`.

    Raises:
        TypeError: `fn` is not callable, or an option is unknown.
        ValueError: The options select tasks for a class, or actors for a function.
    """
    if not callable(fn):
        raise TypeError(f"{name} requires a function or a class; got {fn!r}")
    if isinstance(fn, partial) and is_callable_class(fn.func):
        raise TypeError(f"{name} does not accept a partial of a class; pass the class and fn_constructor_args=")
    check_options(name, options, UDF_OPTIONS)
    udf_step = step(
        name=f"{name}({getattr(fn, '__name__', type(fn).__name__)})",
        function=fn,
        args=tuple(options.pop("fn_args", None) or ()),
        kwargs=dict(options.pop("fn_kwargs", None) or {}),
        constructor_args=tuple(options.pop("fn_constructor_args", None) or ()),
        constructor_kwargs=dict(options.pop("fn_constructor_kwargs", None) or {}),
        skips=parse_on_error(options.pop("on_error", "raise")),
        keeps_blocks=has_fixed_blocks(node),
        **attributes,
    )
    return Apply(node, udf_step, parse_resources(fn, options))


@dataclass(frozen=True)
class Read:
    """A source of rows.

    Attributes:
        name: The name in `explain` and `stats`.
        pieces: Splits the source into pieces when the dataset executes.
        count: Returns the number of rows without reading them; None if that is impossible.
        files: Returns the paths that it reads; None if it reads no files.
        schema: Returns the schema of all rows; None if it is unknown before reading.
        narrow: Takes column names, and returns a source that may omit the others; None if it always reads all.
        names: The column names. A source may fill them in once it has found them.
        prune: Takes a predicate, and returns a source that may omit rows for which it is false.
        inference: Finds one schema for all files before execution; None if all pieces have the same schema.
        guess: Returns pieces to try before inference; see `SchemaInference.guess`.
        converts_objects: Reading may convert strings or other non-numeric Python values to Arrow.
        is_numeric: Returns whether all columns are numeric; None if that need not be checked.
        find_names: Returns the column names if that takes no run, as from footers.
        is_uneven: Its tables may differ in their columns or types.
        decoded: Returns a source that may have the values of unordered categories in their place.
        local_bytes: Returns the size of an input in memory or in a few mounted files. The result, or the attribute, is
            None for any other input, or if reading runs user code.
    """

    name: str
    pieces: Callable[[SizeHints], Iterable[Piece]]
    count: Callable[[], int] | None = None
    files: Callable[[], list[str]] | None = None
    schema: Callable[[], Any] | None = None
    narrow: "Callable[[Sequence[str]], Read] | None" = None
    names: Names = None
    prune: "Callable[[Expr], Read] | None" = None
    inference: SchemaInference | None = None
    guess: Callable[[SizeHints], list[Piece] | None] | None = None
    converts_objects: bool = True
    is_numeric: Callable[[], bool] | None = None
    find_names: Callable[[], Names] | None = None
    is_uneven: bool = False
    decoded: "Callable[[], Read] | None" = None
    local_bytes: Callable[[], int | None] | None = None

    __zmesh_unhashed__ = ("local_bytes",)


@dataclass(frozen=True)
class Materialized:
    """The blocks of a dataset that has been executed."""

    blocks: tuple[Block, ...]

    @property
    def name(self) -> str:
        """The description in `explain`."""
        names = ", ".join(next((block.schema.names for block in self.blocks if len(block.schema)), ()))
        return f"{plural(sum(block.rows for block in self.blocks), 'row')}: {names}"


@dataclass(frozen=True)
class Apply:
    """A step applied to each piece of the input.

    Attributes:
        names: The output columns, if they are known.
        operation: What the step does; None if it may read and change any column.
    """

    input: "Node"
    step: Step
    resources: Resources = field(default_factory=Resources)
    names: Names = None
    operation: Operation | None = None


@dataclass(frozen=True)
class Limit:
    """The first rows of the input."""

    input: "Node"
    rows: int


@dataclass(frozen=True)
class Union:
    """The concatenation of all inputs."""

    inputs: tuple["Node", ...]


@dataclass(frozen=True)
class Exchange:
    """An operator that builds pieces from the blocks of its inputs. Most need all blocks before their first piece.

    Attributes:
        function: Takes the blocks of each input and the `RunSettings`, and returns pieces.
        needs_rows: Only the rows matter, not how they are divided into blocks.
        names: The output columns, if they are known.
        order: The order of a sort; None for other exchanges.
    """

    name: str
    inputs: tuple["Node", ...]
    function: Callable[..., Iterable[Piece]]
    needs_rows: bool = True
    names: Names = None
    order: Order | None = None


@dataclass(frozen=True)
class JoinNode:
    """A join of two inputs. `partitions` is the minimum number, if they are partitioned."""

    inputs: tuple["Node", ...]
    join: Join
    partitions: int | None
    names: Names = None

    @property
    def name(self) -> str:
        """The name in `explain` and `stats`."""
        return f"join({self.join.how})"


Node = Read | Materialized | Apply | Limit | Union | Exchange | JoinNode


def parse_columns(given: str | Sequence[str], *, unique: bool = False) -> list[str]:
    """Return one column name or several as a list.

    Raises:
        TypeError: A name is not a string.
        ValueError: A name is repeated although `unique` is set.
    """
    names = [given] if isinstance(given, str) or not isinstance(given, Iterable) else list(given)
    for name in names:
        if not isinstance(name, str):
            raise TypeError(f"column names must be strings; got {name!r}")
        if unique and names.count(name) > 1:
            raise ValueError(f"the column {name!r} is listed more than once")
    return names


def known_columns(node: Node) -> Names:
    """Return the column names if they are known without running or reading anything."""
    if isinstance(node, Limit):
        return known_columns(node.input)
    if isinstance(node, Union):
        name_lists = [known_columns(child) for child in node.inputs]
    elif isinstance(node, Materialized):  # an empty block may lack columns that a function adds
        name_lists = [block.schema.names for block in node.blocks if block.rows]
    else:
        return list(node.names) if node.names else None  # a source may fill in its own list later
    return list(dict.fromkeys(name for names in name_lists for name in names or ())) if all(name_lists) else None


def is_uneven(node: Node) -> bool:
    """Return whether some blocks in a plan may have other columns or types than others."""
    for operator in walk(node):
        if isinstance(operator, Materialized):
            if not all(block.schema.equals(operator.blocks[0].schema) for block in operator.blocks):
                return True
        elif isinstance(operator, Apply):
            if operator.step.makes_columns:
                return True
        elif (
            isinstance(operator, Union)
            or (isinstance(operator, Read) and operator.is_uneven)
            or (isinstance(operator, Exchange) and len(operator.inputs) > 1)
        ):
            return True
    return False


def require_columns(node: Node, needed: Iterable[str]) -> Names:
    """Check that the needed columns exist, if that is known in advance, and return `known_columns`.

    Raises:
        KeyError: The columns are known, and a needed one is missing.
    """
    known = known_columns(node)
    if known:
        check_names(known, needed)
    return known


def checked_names(node: Node, given: str | Sequence[str]) -> list[str]:
    """Parse one or several column names, and check them with `require_columns`."""
    names = parse_columns(given)
    require_columns(node, names)
    return names


def filter_node(node: Node, condition: Expr) -> Apply:
    """Return the operator that keeps the rows for which an expression is true."""
    reads = referenced_columns(condition)
    known = require_columns(node, reads)
    divides = tuple(divided_columns(condition))
    function = partial(where, condition, step=_depth(node) if divides else None)
    step = Step(
        f"filter({condition})",
        function,
        takes_frames=True,
        divides=divides,
        converts_objects=not has_only_numbers(condition),
        extend=partial(polars_expressions.filter_rows, condition),
        computes=True,
    )
    return Apply(node, step, names=known, operation=Filter(reads, condition))


def with_columns_node(node: Node, expressions: Mapping[str, Expr]) -> Apply:
    """Return the operator that adds or replaces columns: {name: expression}."""
    reads = referenced_columns(*expressions.values())
    known = require_columns(node, reads)
    divides = tuple(divided_columns(*expressions.values()))
    function = partial(with_columns, expressions, step=_depth(node) if divides else None)
    step = Step(
        f"with_column({', '.join(expressions)})",
        function,
        keeps_rows=True,
        takes_frames=True,
        divides=divides,
        converts_objects=not has_only_numbers(*expressions.values()),
        extend=partial(polars_expressions.with_columns, expressions),
        computes=True,
    )
    after = known and list(dict.fromkeys([*known, *expressions]))
    return Apply(node, step, names=after, operation=Compute(reads, dict(expressions)))


def _projection(name: str, function: Callable[..., Any], *, takes_frames: bool = False) -> Step:
    return Step(name, function, keeps_rows=True, takes_frames=takes_frames, extend=partial(columns.project, function))


def select_node(node: Node, names: Sequence[str]) -> Apply:
    """Return the operator that keeps these columns, in this order."""
    require_columns(node, names)
    name = f"select_columns({', '.join(names)})"
    step = _projection(name, partial(columns.select, names), takes_frames=bool(names))
    return Apply(node, step, names=names, operation=Select(names))


def drop_node(node: Node, names: Sequence[str]) -> Apply:
    """Return the operator that removes these columns."""
    step, operation = _projection(f"drop_columns({', '.join(names)})", partial(columns.drop, names)), Drop(names)
    return Apply(node, step, names=operation.columns_after(require_columns(node, names) or ()), operation=operation)


def rename_node(node: Node, names: Mapping[str, str] | Sequence[str]) -> Apply:
    """Return the operator that renames some columns, or all by position."""
    step = _projection("rename_columns", partial(columns.rename, names))
    if not isinstance(names, Mapping):
        before = known_columns(node)
        if not before or len(before) != len(names) or len({*names}) < len(names) or not is_uneven(node):
            return Apply(node, step, names=names)
        return rename_node(node, dict(zip(before, names, strict=True)))  # the positions differ between blocks
    operation = Rename(list(names), names)
    return Apply(node, step, names=operation.columns_after(require_columns(node, names) or ()), operation=operation)


def top_rows_node(node: Node, order: Order, count: int) -> Apply:
    """Return the operator that keeps only the first `count` rows of each table in a sort order."""
    function, extend = partial(columns.top_rows, order, count), partial(order.first_rows_of_scan, count)
    step = Step(f"top({count})", function, takes_frames=True, extend=extend)
    return Apply(node, step, names=known_columns(node), operation=Operation(order.keys))


def _depth(node: Node) -> int:
    """Return the number of steps since the source."""
    depth = 0
    while isinstance(node, Apply):
        node, depth = node.input, depth + 1
    return depth


def union_node(*nodes: Node) -> Union:
    """Return the union of operators. Nested unions are flattened, so that a loop can add any number of inputs.

    Known columns are put in the order of the first input, because some steps refer to columns by position.
    """
    inputs: list[Node] = list(nodes[0].inputs) if isinstance(nodes[0], Union) else [nodes[0]]
    first_names = known_columns(inputs[0]) or ()
    for child in (child for node in nodes[1:] for child in (node.inputs if isinstance(node, Union) else (node,))):
        child_names = list(known_columns(child) or ())
        names = [
            *(name for name in first_names if name in child_names),
            *(name for name in child_names if name not in first_names),
        ]
        inputs.append(child if names == child_names else select_node(child, names))
    return Union(tuple(inputs))


def nodes_of(datasets: Iterable[Any]) -> list[Node]:
    """Return the root operator of each dataset.

    Raises:
        TypeError: An item is not a dataset.
    """
    for dataset in datasets:
        if not isinstance(getattr(dataset, "_node", None), Node):
            raise TypeError(f"expected datasets as separate arguments; got {dataset!r}")
    return [dataset._node for dataset in datasets]


def known_row_count(node: Node) -> int | None:
    """Return the number of rows if it is known without execution, and otherwise None."""
    if isinstance(node, Read):
        return None if node.count is None else node.count()
    if isinstance(node, Materialized):
        return sum(block.rows for block in node.blocks)
    if isinstance(node, Apply) and node.step.keeps_rows:
        return known_row_count(node.input)
    if isinstance(node, Limit):
        count = known_row_count(node.input)
        return None if count is None else min(count, node.rows)
    if isinstance(node, Union):
        counts = [known_row_count(child) for child in node.inputs]
        return None if None in counts else sum(count for count in counts if count is not None)
    return None


def without_unions(node: Node) -> Iterator[Node]:
    """Split a plan at its unions into plans with the same rows, so that each one's first block shows its schema."""
    if isinstance(node, Union):
        for child in node.inputs:
            yield from without_unions(child)
    elif isinstance(node, Apply | Limit):
        yield from (replace(node, input=branch) for branch in without_unions(node.input))
    else:
        yield node


def walk(node: Node) -> Iterator[Node]:
    """Yield all operators of a plan."""
    nodes = [node]
    while nodes:
        node = nodes.pop()
        nodes += inputs_of(node)
        yield node


def task_cpus(node: Node) -> float:
    """Return the largest number of CPUs that a task of the plan requests; at least 1."""
    task_resources = [
        operator.resources for operator in walk(node) if isinstance(operator, Apply) and operator.resources.pool is None
    ]
    return float(max([1, *(dict(resources.options).get("num_cpus", 0) for resources in task_resources)]))


def inputs_of(node: Node) -> Sequence[Node]:
    """Return the inputs of an operator."""
    return [node.input] if isinstance(node, Apply | Limit) else getattr(node, "inputs", ())


def with_inputs(node: Node, inputs: Sequence[Node]) -> Node:
    """Return a copy of an operator with its inputs replaced."""
    if isinstance(node, Apply | Limit):
        return replace(node, input=inputs[0])
    return node if isinstance(node, Read | Materialized) else replace(node, inputs=tuple(inputs))


def inherit_table_versions(result: Materialized, source: Node) -> None:
    """Record on a plan's result which versions of Delta tables it has read, for the check before an overwrite."""
    for node in walk(source):
        if versions := vars(node).get("delta_versions") or vars(node).get("materialized_versions"):
            vars(result).setdefault("materialized_versions", {}).update(versions)


def has_nan_for_null(node: Node) -> bool:
    """Return whether a plan's rows have passed through a function that receives missing numbers as NaN."""
    return any(map(_makes_nan_of_null, walk(node)))


def _makes_nan_of_null(node: Node) -> bool:
    if isinstance(node, Apply):
        return getattr(node.step, "batch_format", "") not in ("", "pyarrow", None)
    return "has_nan_for_null" in vars(node)


def marking_real_nans(root: Node) -> Node:
    """Return a plan that marks the NaNs that pass through no batch function, if others do. See `real_nans`."""
    step = Step("keep NaN", real_nans.mark, keeps_rows=True)
    todo = [root]
    rewritten: dict[int, Node | None] = {}  # by id(); None for a part without such a function
    while todo:
        node = todo[-1]
        inputs = inputs_of(node)
        if _makes_nan_of_null(node):
            rewritten[id(todo.pop())] = node
        elif unvisited := [child for child in inputs if id(child) not in rewritten]:
            todo += unvisited
        elif not any(rewritten[id(child)] for child in inputs):
            rewritten[id(todo.pop())] = None
        else:
            marked = [
                rewritten[id(child)] or Apply(child, step, names=known_columns(child), operation=Inspect(()))
                for child in inputs
            ]
            rewritten[id(todo.pop())] = (
                node if all(map(is_, marked, inputs, strict=False)) else with_inputs(node, marked)
            )
    return rewritten[id(root)] or root


def fix_blocks(node: Node) -> None:
    """Record on the source below a sequence of steps that the program has chosen its blocks."""
    while isinstance(node, Apply):
        node = node.input
    vars(node)["has_fixed_blocks"] = True


def has_fixed_blocks(node: Node) -> bool:
    """Return whether the program has chosen the blocks of a plan, as with `override_num_blocks` or `repartition`."""
    nodes = [node]
    while nodes:
        node = nodes.pop()
        if "has_fixed_blocks" in vars(node):
            return True
        if isinstance(node, Apply | Limit | Union):
            nodes += inputs_of(node)
    return False


def result_of(source: Node, blocks: Iterable[Block]) -> Materialized:
    """Return the node for blocks that a plan has produced."""
    result = Materialized(tuple(blocks))
    if has_nan_for_null(source):
        vars(result)["has_nan_for_null"] = True
    if has_fixed_blocks(source):
        fix_blocks(result)
    return result


def input_files(node: Node) -> list[str]:
    """Return the paths of all files that are read."""
    if isinstance(node, Read):
        return [] if node.files is None else node.files()
    return [path for child in inputs_of(node) for path in input_files(child)]


def explain_lines(node: Node, depth: int = 0) -> list[str]:
    """Return the tree as lines of text, the last operator first."""
    inputs = inputs_of(node)
    if isinstance(node, Apply):
        text = node.step.name
        if node.resources.pool:
            min_size, max_size = node.resources.pool
            text += (
                f" in {min_size} actors"
                if min_size == max_size
                else f" in {min_size} to {max_size or 'all CPUs'} actors"
            )
        if node.resources.limit:
            text += f" in up to {plural(node.resources.limit, 'task')}"
        text += "".join(f", {name}={value}" for name, value in node.resources.options)
    elif isinstance(node, Limit):
        text = f"limit({node.rows})"
    elif isinstance(node, Union):
        text = "union"
    else:
        text = node.name
    if isinstance(node, Read) and node.inference is not None:
        text += "".join(f"\n{'  ' * (depth + 2)}{line}" for line in node.inference.describe())
    return [
        "  " * depth + ("+- " if depth else "") + text,
        *(row for child in inputs for row in explain_lines(child, depth + 1)),
    ]
