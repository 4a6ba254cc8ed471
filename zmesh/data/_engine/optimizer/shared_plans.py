"""Runs a plan once if both sides of a join use it, as in `rows.join(rows.groupby(...).mean(...))`.

The optimizer sees a placeholder instead of the shared plan, which records the columns and filters that reach it.
A random step that a plan uses twice also runs once, so that `rows.zip(rows.map(...))` matches up.
"""

import operator
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from zmesh.data._engine import plan
from zmesh.data._engine.computation import predicates
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.operators.operations import Compute, Filter
from zmesh.data._engine.optimizer.pushdown import optimize, output_columns
from zmesh.data._engine.plan import Apply, JoinNode, Materialized, Node, Read
from zmesh.data._engine.tables.pieces import Block


@dataclass(frozen=True)
class _Placeholder(Read):
    is_filtered: bool = False


def _placeholder(names: Sequence[str], *, is_filtered: bool = False) -> _Placeholder:
    return _Placeholder(
        "shared",
        lambda sizes: (),
        names=names,
        narrow=lambda needed: _placeholder(needed if {*needed} <= {*names} else names, is_filtered=is_filtered),
        prune=lambda condition: _placeholder(names, is_filtered=True),
        is_filtered=is_filtered,
    )


def optimize_shared(root: Node, materialize: Callable[[Node], Materialized | None]) -> Node | None:
    """Return the optimized plan with a shared part replaced by its result, or None if nothing is worth sharing.

    Args:
        materialize: Runs a plan. It returns None if the result is too large to keep.
    """
    join, shared = _find_shared(root) or (root, None)
    try:
        if shared is None or not (names := output_columns(shared)):
            return None
        rewritten = _rewrite(join, lambda node: _placeholder(names) if node is shared else None)
        root = optimize(_rewrite(root, lambda node: rewritten if node is join else None))
        uses = [node for node in plan.walk(root) if isinstance(node, _Placeholder)]
        if any(use.is_filtered for use in uses):  # pushing that filter further down may save more
            return None
        needed = {name for use in uses for name in use.names or ()}
        result = materialize(plan.select_node(shared, [name for name in names if name in needed]))
        return result and _rewrite(root, lambda node: result if isinstance(node, _Placeholder) else None)
    except RecursionError:  # as in `optimize`
        return None


def share_random_steps(root: Node, execute: Callable[[Node], Iterable[Block]]) -> Node:
    """Return a plan in which each shuffle or sample that it uses more than once is replaced by one result."""
    while True:
        uses = Counter(id(node) for node in plan.walk(root) if _is_random(node))
        repeated = [node for node in plan.walk(root) if uses[id(node)] > 1] if uses else []
        if not repeated:
            return root
        shared = repeated[-1]  # none below it is repeated
        root = _substitute(root, shared, plan.result_of(shared, execute(shared)), {})


def _is_random(node: Node) -> bool:
    function = getattr(node.function, "func", None) if isinstance(node, plan.Exchange) else None
    return function in (exchange.shuffle, exchange.shuffle_blocks, exchange.sample)


def _substitute(node: Node, old: Node, new: Node, done: dict[int, Node]) -> Node:
    """Unlike `_rewrite`, this leaves a shared operator shared."""
    if node is old:
        return new
    if id(node) not in done:
        inputs = [_substitute(child, old, new, done) for child in plan.inputs_of(node)]
        is_same = all(map(operator.is_, inputs, plan.inputs_of(node), strict=True))
        done[id(node)] = node if is_same else plan.with_inputs(node, inputs)
    return done[id(node)]


def _find_shared(root: Node) -> tuple[Node, Node] | None:
    """Return a join, and the largest plan below both of its sides that has a filter, and so may be small."""
    for join in plan.walk(root):
        if isinstance(join, JoinNode) and _is_built_in(join):
            left = set(map(id, plan.walk(join.inputs[0])))
            for node in plan.walk(join.inputs[1]):
                if id(node) in left and _is_filtered_scan(node):
                    return join, node
    return None


def _is_built_in(root: Node) -> bool:
    """Return whether no user function could notice other batches or a repeated run."""
    operations = [node.operation for node in plan.walk(root) if isinstance(node, Apply)]
    return None not in operations and not has_udf_expression(root) and not plan.is_uneven(root)


def has_udf_expression(root: Node) -> bool:
    """Return whether an expression in a plan calls a user function."""
    for node in plan.walk(root):
        operation = node.operation if isinstance(node, Apply) else None
        if isinstance(operation, Filter) and predicates.has_udf(operation.condition):
            return True
        if isinstance(operation, Compute) and predicates.has_udf(*operation.expressions.values()):
            return True
    return False


def _is_filtered_scan(root: Node) -> bool:
    nodes = list(plan.walk(root))
    has_filter = any(isinstance(node, Apply) and isinstance(node.operation, Filter) for node in nodes)
    return has_filter and all(isinstance(node, Read | Materialized | Apply | JoinNode) for node in nodes)


def _rewrite(node: Node, replacement: Callable[[Node], Node | None]) -> Node:
    return replacement(node) or plan.with_inputs(node, [_rewrite(child, replacement) for child in plan.inputs_of(node)])
