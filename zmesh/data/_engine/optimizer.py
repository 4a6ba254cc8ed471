"""Plan optimizations: projection pushdown, and the fusion of steps into chains that run in one task."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from zmesh.data._engine.blocks import PER_TABLE
from zmesh.data._engine.options import Resources
from zmesh.data._engine.plan import Apply, Exchange, Limit, Materialized, Names, Node, Read, known_columns
from zmesh.data._engine.steps import Step


def push_down_projection(node: Node, names: Iterable[str]) -> Node:
    """Return an equivalent plan with at least these columns, whose sources read no others if possible."""
    names = tuple(dict.fromkeys(names))
    if isinstance(node, Limit):
        return replace(node, input=push_down_projection(node.input, names))
    if isinstance(node, Apply) and node.reads is not None:
        passing = [name for name in names if name not in node.sets]
        return replace(node, input=push_down_projection(node.input, [*passing, *node.reads]))
    if isinstance(node, Exchange) and node.keys is not None:
        return _project_join(node, node.keys, names)
    return node.narrow(names) if names and isinstance(node, Read) and node.narrow is not None else node


def _project_join(node: Exchange, keys: tuple[Sequence[str], Sequence[str]], names: Sequence[str]) -> Exchange:
    """Return `narrowed` of a join, if it is known from which side each column is."""
    left, right = map(_discover_columns, node.inputs)
    if not (left and right and {*names} <= {*left, *right} and {*left} & {*right} <= {*keys[0]} & {*keys[1]}):
        return node  # the join gives suffixes, or says what is wrong
    sides = zip(node.inputs, (left, right), keys, strict=True)
    return replace(
        node,
        inputs=tuple(push_down_projection(one, [*own, *(n for n in names if n in has)]) for one, has, own in sides),
    )


def _discover_columns(node: Node) -> Names:
    """Return `known_columns`, or the names that a source can tell without a run, as by footers."""
    if isinstance(node, Apply) and node.reads is not None:
        before = _discover_columns(node.input)
        return before and [*before, *node.sets]
    if isinstance(node, Read) and not node.names and node.schema is not None:
        node.schema()  # it fills them in, if it has seen all files
    return known_columns(node)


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
        return bool(self.steps) and getattr(self.steps[0], "size", None) == PER_TABLE

    @property
    def min_rows(self) -> int:
        """How many rows its first function wants at once."""
        return getattr(self.steps[0], "size", None) or 0 if self.steps else 0


def fuse(node: Node, cpus: int) -> tuple[Node, list[Chain]]:
    """Return the source below a sequence of steps, and the steps fused into as few chains as possible.

    Adjacent steps with the same resources are fused. Each class gets its own actors, so that many CPUs can feed a few
    GPUs. Actors that occupy all `cpus` read the source themselves if its row count is known; a piece of any other
    source may become many blocks, or less than a batch.
    """
    chains: list[Chain] = []
    while isinstance(node, Apply):
        following = chains[0] if chains and chains[0].resources.pool is None else None
        if following is not None and _can_fuse(node, following):
            resources = node.resources if following.resources == Resources() else following.resources
            chains[0] = Chain((node.step, *following.steps), resources)
        else:
            chains.insert(0, Chain((node.step,), node.resources))
        node = node.input
    if chains and chains[0].resources.pool is not None:
        reads_itself = isinstance(node, Read) and node.count is not None and chains[0].resources.takes_all(cpus)
        if not (reads_itself or isinstance(node, Materialized) or chains[0].takes_groups):
            chains.insert(0, Chain((), Resources()))  # tasks read what the actors get
    return node, chains or [Chain((), Resources())]


def _can_fuse(node: Apply, following: Chain) -> bool:
    """Return whether a step runs in the tasks of what follows it. What is ours and has no options fits anywhere."""
    if node.resources.pool is not None:
        return False
    is_free = node.resources == Resources() and not node.step.is_udf
    are_free = following.resources == Resources() and not any(step.is_udf for step in following.steps)
    return node.resources == following.resources or is_free or are_free
