"""Fuses the steps of a plan into chains, each of which runs in one task.

Only conditions that cannot fail move across a join, because a cast or a division might raise on a row that the join
would have dropped. The large side of a join is streamed only if all its tables have one schema, because it cannot be
widened in advance.
"""

from dataclasses import dataclass, replace

from zmesh.data._engine.operators.options import Resources
from zmesh.data._engine.operators.steps import Step, UdfStep
from zmesh.data._engine.plan import (
    Apply,
    Exchange,
    JoinNode,
    Materialized,
    Node,
    Read,
    is_uneven,
    known_columns,
)
from zmesh.data._engine.tables.blocks import PER_TABLE


@dataclass(frozen=True)
class Chain:
    """Steps that run in one task."""

    steps: tuple[Step, ...]
    resources: Resources
    source: str = ""  # the name of the operator, such as a join, that the tasks run before the steps

    @property
    def name(self) -> str:
        """The name in `stats` and in task listings."""
        return " -> ".join(filter(None, (self.source, *(step.name for step in self.steps)))) or "read"

    @property
    def takes_groups(self) -> bool:
        """Whether each table of a piece is a separate batch, such as a group, so that they must not be merged."""
        return bool(self.steps) and getattr(self.steps[0], "size", None) == PER_TABLE

    @property
    def keeps_blocks(self) -> bool:
        """Whether the program has chosen the blocks of the input, so that they must not be cut."""
        return any(isinstance(step, UdfStep) and step.keeps_blocks for step in self.steps)

    @property
    def min_rows(self) -> int:
        """The batch size of the first step, or 0 if it has none."""
        return getattr(self.steps[0], "size", None) or 0 if self.steps else 0


def fuse(node: Node, cpus: int) -> tuple[Node, list[Chain]]:
    """Return the source below a sequence of steps, and the steps fused into as few chains as possible.

    Adjacent steps with the same resources are fused. Each class gets its own actors, so that many CPUs can feed a few
    GPUs. Actors that occupy all `cpus` read the source themselves if its row count is known; a piece of any other
    source may become many blocks, or less than a batch.
    """
    chains: list[Chain] = []
    while isinstance(node, Apply):
        step = _step_with_null_filling(node)
        following = chains[0] if chains and chains[0].resources.pool is None else None
        if following is not None and _can_fuse(node, following):
            resources = node.resources if following.resources == Resources() else following.resources
            chains[0] = Chain((step, *following.steps), resources)
        else:
            chains.insert(0, Chain((step,), node.resources))
        node = node.input
    if chains and chains[0].resources.pool is not None:
        reads_itself = isinstance(node, Read) and node.count is not None and chains[0].resources.takes_all(cpus)
        if not (reads_itself or isinstance(node, Materialized) or chains[0].takes_groups):
            chains.insert(0, Chain((), Resources()))  # separate tasks read the input of the actors
    first, *others = chains or [Chain((), Resources())]
    is_named = isinstance(node, JoinNode) or (
        isinstance(node, Exchange) and (node.order is not None or not first.steps)
    )
    return node, [replace(first, source=getattr(node, "name", "")) if is_named else first, *others]


def _step_with_null_filling(node: Apply) -> Step:
    """Return the step of an operator, set up for blocks that may lack some of the columns that it reads."""
    if node.operation is None or not node.operation.reads or not is_uneven(node.input):
        return node.step
    is_known = {*node.operation.reads} <= {*(known_columns(node.input) or ())}
    return replace(node.step, fills=tuple(dict.fromkeys(node.operation.reads)), verifies=not is_known)


def _can_fuse(node: Apply, following: Chain) -> bool:
    """Return whether a step can join the chain that follows it. Built-in steps without options always can."""
    if node.resources.pool is not None:
        return False
    is_step_neutral = node.resources == Resources() and not node.step.is_udf
    is_chain_neutral = following.resources == Resources() and not any(step.is_udf for step in following.steps)
    return node.resources == following.resources or is_step_neutral or is_chain_neutral
