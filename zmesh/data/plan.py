"""What a dataset is before it runs: a tree of operators. `fuse` decides which of them run in one task."""

import difflib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from zmesh.data.columns import in_order
from zmesh.data.context import ActorPoolStrategy, TaskPoolStrategy
from zmesh.data.engine.blocks import EACH, check_names
from zmesh.data.engine.chain import Call, Step, is_class, skips
from zmesh.data.engine.formats.survey import Survey
from zmesh.data.engine.pieces import Block, Piece, Sizes
from zmesh.data.engine.report import Warnings
from zmesh.data.expressions import Expr, divided_by, needed_by, where, with_columns
from zmesh.options import actors, tasks

OPTIONS = (  # of methods that take a function, beside those of tasks and actors
    *("batch_size", "batch_format", "zero_copy_batch", "compute", "concurrency", "on_error"),
    *("fn_args", "fn_kwargs", "fn_constructor_args", "fn_constructor_kwargs", "enable_true_multi_threading"),
)
_INSTEAD = {  # {method of Ray's or pandas' that is absent: what to use instead}
    "to_tf": "pass iter_batches() to tf.data.Dataset.from_generator",
    "to_spark": "write_parquet, and read that with Spark",
    "to_dask": "write_parquet, and dask.dataframe.read_parquet",
    "head": "take(5)", "collect": "take_all()", "merge": "join", "group_by": "groupby", "sort_values": "sort",
    "apply": "map", "assign": "with_column", "drop": "drop_columns", "rename": "rename_columns",
}  # fmt: skip

Names = Sequence[str] | None  # of all columns; None or empty: only a run finds them


@dataclass(frozen=True)
class Resources:
    """Where and how often a step runs at once.

    Attributes:
        options: of the tasks or actors, as (name, value).
        pool: (least, most) actors, for a class; most is None: one for each CPU. None: tasks.
        limit: tasks that may run at once; None: as many as there is room for.
        ahead: calls that an actor has at once; None: as many as usual.
    """

    options: tuple[tuple[str, Any], ...] = ()
    pool: tuple[int, int | None] | None = None
    limit: int | None = None
    ahead: int | None = None

    def places(self, cpus: int) -> int:
        """Return how many tasks or actors may run at once on so many CPUs."""
        if self.pool is not None:
            least, most = self.pool
            return most or max(least, cpus)
        return self.limit or max(1, int(cpus / (dict(self.options).get("num_cpus") or 1)))

    def takes_all(self, cpus: int) -> bool:
        """Return whether there may be a task or actor for each of so many CPUs, and none needs more than a CPU."""
        return self.places(cpus) >= cpus and all(name in ("num_cpus", "memory") for name, _ in self.options)


def resources_for(function: Any, given: dict[str, Any]) -> Resources:
    """Return where a function or class runs, and take what says so out of `given`. What is left are options of tasks.

    Raises:
        ValueError: a class shall run in tasks, or a function in actors.
    """
    compute, concurrency = given.pop("compute", None), given.pop("concurrency", None)
    threads = given.pop("enable_true_multi_threading", False) or getattr(compute, "enable_true_multi_threading", False)
    is_pool = is_class(function)
    name = getattr(function, "__name__", repr(function))
    pool = limit = None
    if compute is not None and concurrency is not None:
        raise ValueError("give compute= or concurrency=, not both")
    if isinstance(compute, TaskPoolStrategy) or compute == "tasks":
        if is_pool:
            raise ValueError(f"{name} is a class: it runs in actors, compute=ActorPoolStrategy(size=2)")
        limit = getattr(compute, "size", None)
    elif isinstance(compute, ActorPoolStrategy) or compute == "actors":
        if not is_pool:
            raise ValueError(f"{name} is a function: it runs in tasks. To build something once, pass a class")
        pool = (compute.initial_size, compute.max_size) if isinstance(compute, ActorPoolStrategy) else (1, None)
    elif compute is not None:
        raise ValueError(f"compute must be ActorPoolStrategy(...) or TaskPoolStrategy(...), not {compute!r}")
    elif isinstance(concurrency, tuple):
        if not is_pool:
            raise ValueError(f"{name} is a function: concurrency= is the greatest number of its tasks, not a pair")
        sizes = ActorPoolStrategy(**dict(zip(("min_size", "max_size", "initial_size"), concurrency, strict=False)))
        pool = (sizes.initial_size, sizes.max_size)
    elif concurrency is not None:
        pool, limit = ((concurrency, concurrency), None) if is_pool else (None, concurrency)
    elif is_pool:
        pool = (1, None)
    for count in (*(pool or ()), limit):
        if count is not None and (not isinstance(count, int) or count < 1):
            raise ValueError(
                f"concurrency must be a whole number from 1, or two of them for a class, not {concurrency!r}"
            )
    options = {key: value for key, value in given.items() if value is not None}
    if options:
        (tasks.parse if pool is None else actors.parse)(options)  # a wrong one is said here, not when it runs
    if not threads:  # as in Ray, the user's class need not be thread-safe
        options.pop("max_concurrency", None)
    ahead = getattr(compute, "max_tasks_in_flight_per_actor", None)
    return Resources(tuple(sorted(options.items())), pool, limit, ahead)


def calls(node: "Node", step: type[Call], name: str, fn: Any, options: dict[str, Any], **facts: Any) -> "Apply":
    """Return the operator that passes rows to a function of the user.

    Args:
        step: calls it; `facts` are further attributes of that.
        name: of the method, for errors.
        options: of that method; see Dataset.map_batches.

    Raises:
        TypeError: it is no function, or there is no such option.
        ValueError: a class shall run in tasks, or a function in actors.
    """
    if not callable(fn):
        raise TypeError(f"{name} takes a function or a class, not {fn!r}")
    if isinstance(fn, partial) and is_class(fn.func):
        raise TypeError(f"{name} takes the class itself, and its arguments as fn_constructor_args=")
    check_options(name, options, OPTIONS)
    made = step(
        name=f"{name}({getattr(fn, '__name__', type(fn).__name__)})",
        function=fn,
        args=tuple(options.pop("fn_args", None) or ()),
        kwargs=dict(options.pop("fn_kwargs", None) or {}),
        made_with=tuple(options.pop("fn_constructor_args", None) or ()),
        made_with_names=dict(options.pop("fn_constructor_kwargs", None) or {}),
        skips=skips(options.pop("on_error", "raise")),
        **facts,
    )
    return Apply(node, made, resources_for(fn, options))


def check_options(caller: str, given: Iterable[str], known: Iterable[str]) -> None:
    """Raise a TypeError that names the nearest option, if `caller` does not know one of those that were given."""
    names = (*known, *tasks.VALID, *actors.VALID)
    for one in given:
        if one not in names:
            near = difflib.get_close_matches(one, names, 1)
            owner = caller if caller.startswith("read_") else f"Dataset.{caller}".replace("map_groups", "map_batches")
            hint = f"did you mean {near[0]!r}?" if near else f"see help(zmesh.data.{owner})"
            raise TypeError(f"{caller} has no option {one!r}: {hint}")


def absent(name: str) -> AttributeError:
    """Return the error for a method that datasets have not. It says what to use instead."""
    others = "map_batches with a function that writes, and then materialize()" if name.startswith("write_") else ""
    instead = _INSTEAD.get(name, others)
    return AttributeError(f"a Dataset has no {name!r}{instead and f': {instead}'}")


@dataclass(frozen=True)
class Read:
    """A source.

    Attributes:
        name: for `explain` and `stats`.
        pieces: called when the dataset runs.
        count: returns the number of rows without reading them; None: that is not possible.
        files: returns the paths that it reads; None: it reads no files.
        schema: returns the schema of all rows; None: it is not known before they are read.
        narrow: called with names of columns, returns a source that may leave out others. None: it reads all.
        names: of its columns. A source may fill them in when it has found them.
        prune: called with an expression, returns a source that may leave out rows for which that is false.
        survey: finds the columns of all files before a run; None: all pieces have the same.
        guess: returns pieces to try before a survey; see `Survey.guess`.
        warnings: about its files.
    """

    name: str
    pieces: Callable[[Sizes], Iterable[Piece]]
    count: Callable[[], int] | None = None
    files: Callable[[], list[str]] | None = None
    schema: Callable[[], Any] | None = None
    narrow: "Callable[[Sequence[str]], Read] | None" = None
    names: Names = None
    prune: "Callable[[Expr], Read] | None" = None
    survey: Survey | None = None
    guess: Callable[[Sizes], list[Piece] | None] | None = None
    warnings: Warnings = field(default_factory=Warnings)


@dataclass(frozen=True)
class Held:
    """A dataset that has run: its blocks."""

    blocks: tuple[Block, ...]

    @property
    def name(self) -> str:
        """What `explain` and `repr` show of it."""
        columns = ", ".join(next((block.schema.names for block in self.blocks if len(block.schema)), ()))
        return f"{sum(block.rows for block in self.blocks):,} rows: {columns}"


@dataclass(frozen=True)
class Apply:
    """A step for each piece of the input.

    Attributes:
        names: of the columns that it gives.
        reads: the columns that it looks at, if all others only pass through; None: it may need any.
        sets: columns that it adds or replaces.
    """

    input: "Node"
    step: Step
    resources: Resources = field(default_factory=Resources)
    names: Names = None
    reads: Sequence[str] | None = None
    sets: Sequence[str] = ()


@dataclass(frozen=True)
class Limit:
    """The first rows of the input."""

    input: "Node"
    rows: int


@dataclass(frozen=True)
class Union:
    """The rows of all inputs, one after the other."""

    inputs: tuple["Node", ...]


@dataclass(frozen=True)
class Exchange:
    """What makes pieces of the blocks of its inputs. Most need all of them before they make the first.

    Attributes:
        function: called with the blocks of each input and the Settings, returns pieces.
        needs_rows: it does not matter in which blocks they come.
        names: of the columns that it gives.
        keys: of each input of a join; None: it is none.
    """

    name: str
    inputs: tuple["Node", ...]
    function: Callable[..., Iterable[Piece]]
    needs_rows: bool = True
    names: Names = None
    keys: tuple[Sequence[str], Sequence[str]] | None = None


Node = Read | Held | Apply | Limit | Union | Exchange


def names_of(given: str | Sequence[str], *, unlike: bool = False) -> list[str]:
    """Return the names of columns, of which one may be given as a text.

    Raises:
        TypeError: they are no texts.
        ValueError: one is there twice, and they shall be `unlike`.
    """
    names = [given] if isinstance(given, str) or not isinstance(given, Iterable) else list(given)
    for name in names:
        if not isinstance(name, str):
            raise TypeError(f"columns are given by their names, not by {name!r}")
        if unlike and names.count(name) > 1:
            raise ValueError(f"the column {name!r} is given twice")
    return names


def names_known(node: Node) -> Names:
    """Return the names of the columns if nothing has to run or be read for them."""
    if isinstance(node, Limit):
        return names_known(node.input)
    if isinstance(node, Union):
        each = [names_known(one) for one in node.inputs]
    elif isinstance(node, Held):  # without rows there may be columns that no function has made yet
        each = [block.schema.names for block in node.blocks if block.rows]
    else:
        return node.names
    return list(dict.fromkeys(name for names in each for name in names or ())) if all(each) else None


def checked(node: Node, needed: Iterable[str]) -> Names:
    """Return `names_known`.

    Raises:
        KeyError: they are known, and one that is needed is not among them.
    """
    there = names_known(node)
    if there:
        check_names(there, needed)
    return there


def names_in(node: Node, given: str | Sequence[str]) -> list[str]:
    """Return `names_of` what is given, `checked`."""
    names = names_of(given)
    checked(node, names)
    return names


def narrowed(node: Node, names: Iterable[str]) -> Node:
    """Return a plan that gives the same rows with these columns at least. Its source reads no others, if it can."""
    names = tuple(dict.fromkeys(names))
    if isinstance(node, Limit):
        return replace(node, input=narrowed(node.input, names))
    if isinstance(node, Apply) and node.reads is not None:
        passing = [name for name in names if name not in node.sets]
        return replace(node, input=narrowed(node.input, [*passing, *node.reads]))
    if isinstance(node, Exchange) and node.keys is not None:
        return _narrowed_join(node, node.keys, names)
    return node.narrow(names) if names and isinstance(node, Read) and node.narrow is not None else node


def _narrowed_join(node: Exchange, keys: tuple[Sequence[str], Sequence[str]], names: Sequence[str]) -> Exchange:
    """Return `narrowed` of a join, if it is known from which side each column is."""
    left, right = map(_names_found, node.inputs)
    if not (left and right and {*names} <= {*left, *right} and {*left} & {*right} <= {*keys[0]} & {*keys[1]}):
        return node  # the join gives suffixes, or says what is wrong
    sides = zip(node.inputs, (left, right), keys, strict=True)
    return replace(
        node, inputs=tuple(narrowed(one, [*own, *(n for n in names if n in has)]) for one, has, own in sides)
    )


def _names_found(node: Node) -> Names:
    """Return `names_known`, or the names that a source can tell without a run, as by footers."""
    if isinstance(node, Apply) and node.reads is not None:
        before = _names_found(node.input)
        return before and [*before, *node.sets]
    if isinstance(node, Read) and not node.names and node.schema is not None:
        node.schema()  # it fills them in, if it has seen all files
    return names_known(node)


def filtered(node: Node, condition: Expr) -> Apply:
    """Return the operator that keeps the rows for which an expression is true. A source may pass over others."""
    reads = needed_by(condition)
    there = checked(node, reads)
    source = node.prune(condition) if isinstance(node, Read) and node.prune is not None else node
    divides = tuple(divided_by(condition))
    function = partial(where, condition, step=_depth(node) if divides else None)
    step = Step(f"filter({condition})", function, takes_frames=True, divides=divides)
    return Apply(source, step, names=there, reads=reads)


def computed(node: Node, expressions: Mapping[str, Expr]) -> Apply:
    """Return the operator that adds or replaces columns: {name: expression}."""
    reads = needed_by(*expressions.values())
    there = checked(node, reads)
    divides = tuple(divided_by(*expressions.values()))
    function = partial(with_columns, expressions, step=_depth(node) if divides else None)
    step = Step(f"with_column({', '.join(expressions)})", function, keeps_rows=True, divides=divides)
    after = there and list(dict.fromkeys([*there, *expressions]))
    return Apply(node, step, names=after, reads=reads, sets=tuple(expressions))


def _depth(node: Node) -> int:
    """Return the number of steps since the source."""
    depth = 0
    while isinstance(node, Apply):
        node, depth = node.input, depth + 1
    return depth


def united(*nodes: Node) -> Union:
    """Return the union of operators. It has none in it, so that a loop may add any number, one by one.

    Columns that are known get the order that they have in the first, as some steps know them by their places.
    """
    inputs: list[Node] = list(nodes[0].inputs) if isinstance(nodes[0], Union) else [nodes[0]]
    first = names_known(inputs[0]) or ()
    for one in (one for node in nodes[1:] for one in (node.inputs if isinstance(node, Union) else (node,))):
        own = list(names_known(one) or ())
        names = [*(name for name in first if name in own), *(name for name in own if name not in first)]
        step = Step("columns in one order", partial(in_order, names), keeps_rows=True)
        inputs.append(one if names == own else Apply(one, step, names=names))
    return Union(tuple(inputs))


def nodes_of(datasets: Iterable[Any]) -> list[Node]:
    """Return the operators of datasets.

    Raises:
        TypeError: one is no dataset.
    """
    for one in datasets:
        if not isinstance(getattr(one, "_node", None), Node):
            raise TypeError(f"pass datasets, each as an argument, not {one!r}")
    return [one._node for one in datasets]


@dataclass(frozen=True)
class Chain:
    """Steps that run in one task."""

    steps: tuple[Step, ...]
    resources: Resources

    @property
    def name(self) -> str:
        """What it is called in `stats` and in the lists of tasks."""
        return " -> ".join(step.name for step in self.steps) or "read"

    @property
    def takes_groups(self) -> bool:
        """Whether the tables of a piece mean something to it: as a block they would be one."""
        return bool(self.steps) and getattr(self.steps[0], "size", None) == EACH

    @property
    def least_rows(self) -> int:
        """How many rows its first function wants at once."""
        return getattr(self.steps[0], "size", None) or 0 if self.steps else 0


def fuse(node: Node, cpus: int) -> tuple[Node, list[Chain]]:
    """Return the source of a line of steps, and the steps in as few chains as possible.

    Neighbours with the same resources run together. Each class has its actors for itself, so that many CPUs may feed a
    few GPUs. Actors that take all of the `cpus` read their source themselves, if it knows its rows: a piece of
    another source may become many blocks, or less than a batch.
    """
    chains: list[Chain] = []
    while isinstance(node, Apply):
        following = chains[0] if chains and chains[0].resources.pool is None else None
        if following is not None and _fits(node, following):
            resources = node.resources if following.resources == Resources() else following.resources
            chains[0] = Chain((node.step, *following.steps), resources)
        else:
            chains.insert(0, Chain((node.step,), node.resources))
        node = node.input
    if chains and chains[0].resources.pool is not None:
        reads_itself = isinstance(node, Read) and node.count is not None and chains[0].resources.takes_all(cpus)
        if not (reads_itself or isinstance(node, Held) or chains[0].takes_groups):
            chains.insert(0, Chain((), Resources()))  # tasks read what the actors get
    return node, chains or [Chain((), Resources())]


def _fits(node: Apply, following: Chain) -> bool:
    """Return whether a step runs in the tasks of what follows it. What is ours and has no options fits anywhere."""
    if node.resources.pool is not None:
        return False
    is_free = node.resources == Resources() and not node.step.is_users
    are_free = following.resources == Resources() and not any(step.is_users for step in following.steps)
    return node.resources == following.resources or is_free or are_free


def rows_known(node: Node) -> int | None:
    """Return the number of rows if nothing has to run for it, else None."""
    if isinstance(node, Read):
        return None if node.count is None else node.count()
    if isinstance(node, Held):
        return sum(block.rows for block in node.blocks)
    if isinstance(node, Apply) and node.step.keeps_rows:
        return rows_known(node.input)
    if isinstance(node, Limit):
        count = rows_known(node.input)
        return None if count is None else min(count, node.rows)
    if isinstance(node, Union):
        counts = [rows_known(one) for one in node.inputs]
        return None if None in counts else sum(count for count in counts if count is not None)
    return None


def without_unions(node: Node) -> Iterator[Node]:
    """Yield plans that give the same rows together. Each takes them from one source, so its first block shows them."""
    if isinstance(node, Union):
        for one in node.inputs:
            yield from without_unions(one)
    elif isinstance(node, Apply | Limit):
        yield from (replace(node, input=one) for one in without_unions(node.input))
    else:
        yield node


def task_cpus(node: Node) -> float:
    """Return the most CPUs that a task of a plan asks for."""
    most, nodes = 1.0, [node]
    while nodes:
        node = nodes.pop()
        nodes += _inputs(node)
        if isinstance(node, Apply) and node.resources.pool is None:
            most = max(most, dict(node.resources.options).get("num_cpus", 0))
    return most


def _inputs(node: Node) -> Sequence[Node]:
    return [node.input] if isinstance(node, Apply | Limit) else getattr(node, "inputs", ())


def files_of(node: Node) -> list[str]:
    """Return the paths of all files that are read."""
    if isinstance(node, Read):
        return [] if node.files is None else node.files()
    return [path for one in _inputs(node) for path in files_of(one)]


def lines(node: Node, depth: int = 0) -> list[str]:
    """Return the tree as lines of text, the last operator first."""
    inputs = _inputs(node)
    if isinstance(node, Apply):
        text = node.step.name
        if node.resources.pool:
            least, most = node.resources.pool
            text += f" in {least} actors" if least == most else f" in {least} to {most or 'all CPUs'} actors"
        if node.resources.limit:
            text += f" in {node.resources.limit} tasks at most"
        text += "".join(f", {name}={value}" for name, value in node.resources.options)
    elif isinstance(node, Limit):
        text = f"limit({node.rows})"
    elif isinstance(node, Union):
        text = "union"
    else:
        text = node.name
    if isinstance(node, Read) and node.survey is not None:
        text += "".join(f"\n{'  ' * (depth + 2)}{line}" for line in node.survey.describe())
    return ["  " * depth + ("+- " if depth else "") + text, *(row for one in inputs for row in lines(one, depth + 1))]
