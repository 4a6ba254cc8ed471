"""Rewrites a plan so that rows and columns are dropped as early as possible.

A rewrite changes neither the result nor the batches of a user function, and never causes an error. So nothing moves
across a user function, a sample or a shuffle, or across a join or union whose columns only a run can find.
"""

import functools
import operator
from collections.abc import Mapping, Sequence
from dataclasses import replace

from zmesh.data._engine import plan
from zmesh.data._engine.computation import predicates
from zmesh.data._engine.computation.joins import Output
from zmesh.data._engine.operators.operations import Compute, Drop, Filter, Inspect, Operation, Reduce, Rename, Select
from zmesh.data._engine.plan import Apply, Exchange, JoinNode, Limit, Names, Node, Read, Union
from zmesh.data.expressions import Expr, referenced_columns

TOP_ROWS_MAX = 100_000  # a larger limit after a sort would drop few rows of a block
# {join type: the sides whose rows it passes on unchanged, so that they can be filtered first}
_FILTERABLE_SIDES = {"inner": (0, 1), "full": (), "left": (0,), "right": (1,)}


def optimize(node: Node) -> Node:
    """Return a plan with the same result."""
    try:
        return _decode_categories(_prune_columns(_push_filters(node, []), None), False)
    except RecursionError:  # a sequence of steps can still be executed as it is
        return node


def output_columns(node: Node) -> Names:
    """Return the names of the columns, if they can be found without a run. This may read the footers of files."""
    if isinstance(node, Read):
        return node.names or (node.find_names and node.find_names()) or None
    if isinstance(node, JoinNode):
        return [output.name for output in _join_outputs(node)] or None
    if isinstance(node, Union):
        name_lists = [output_columns(child) for child in node.inputs]
        return _unique(*(names or () for names in name_lists)) if all(name_lists) else None
    if isinstance(node, Limit) or _is_sort(node):
        return output_columns(plan.inputs_of(node)[0])
    if not isinstance(node, Apply) or node.operation is None or isinstance(node.operation, Select | Reduce):
        return plan.known_columns(node)
    before = output_columns(node.input)
    return _valid_columns_after(node.operation, before) if before else None


def _valid_columns_after(operation: Operation, before: Sequence[str]) -> Names:
    """Return the columns that an operation leaves, or None if it will fail for a missing or duplicate name."""
    if not {*operation.reads} <= {*before}:
        return None
    after = operation.columns_after(before)
    return after if len({*after}) == len(after) else None


def _join_outputs(node: JoinNode) -> Sequence[Output]:
    """Return the columns of a join; none if they are unknown, or if the run will raise an error about them."""
    if node.join.outputs:
        return node.join.outputs
    left, right = map(output_columns, node.inputs)
    if not (left and right and {*node.join.on} <= {*left} and {*node.join.right_on} <= {*right}):
        return ()
    try:
        return node.join.layout(left, right)
    except ValueError:
        return ()


def _unique(*lists: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(name for names in lists for name in names))


# Filters


def _push_filters(node: Node, conditions: list[Expr]) -> Node:
    """Return a plan for the rows of `node` that satisfy all conditions. The conditions must be infallible."""
    if isinstance(node, Read):
        return _filtered(_pruned(node, conditions), conditions)
    if isinstance(node, JoinNode):
        return _filter_join(node, conditions)
    if isinstance(node, Limit):
        return _filtered(replace(node, input=_top_rows(_push_filters(node.input, []), node.rows)), conditions)
    if isinstance(node, Apply) and isinstance(node.operation, Filter):
        parts = predicates.conjuncts(node.operation.condition)
        if predicates.has_udf(*parts):  # it may look at all rows of its batch
            return _filtered(replace(node, input=_pruned(_push_filters(node.input, []), parts)), conditions)
        movable = [part for part in parts if predicates.is_total(part)]
        others = [part for part in parts if not predicates.is_total(part)]
        return _filtered(_push_filters(node.input, [*movable, *conditions]), others)
    moved, kept = _split_conditions(
        conditions, _passed_columns(node, referenced_columns(*conditions)) if conditions else {}
    )
    return _filtered(plan.with_inputs(node, [_push_filters(child, moved) for child in plan.inputs_of(node)]), kept)


def _passed_columns(node: Node, names: Sequence[str]) -> dict[str, str]:
    """Return {name: its name in the input} for the columns whose filters can be pushed below an operator."""
    operation = node.operation if isinstance(node, Apply) else None
    if isinstance(operation, Rename):
        sources = {new: old for old, new in operation.names.items()}
        return {name: sources.get(name, name) for name in names if name in sources or name not in operation.names}
    if isinstance(operation, Compute) and not predicates.has_udf(*operation.expressions.values()):
        names = [name for name in names if name not in operation.expressions]
    elif isinstance(operation, Select | Drop):
        names = [name for name in names if (name in operation.reads) == isinstance(operation, Select)]
    elif isinstance(node, Union):
        name_lists = [output_columns(child) or () for child in node.inputs]
        names = [name for name in names if all(name in child_names for child_names in name_lists)]
    elif not (isinstance(operation, Inspect) or (_is_sort(node) and not plan.is_uneven(node))):
        return {}
    return {name: name for name in names}


def _split_conditions(conditions: Sequence[Expr], sources: Mapping[str, str]) -> tuple[list[Expr], list[Expr]]:
    """Return the conditions that read only these columns, in terms of their sources, and the other conditions."""
    moved, kept = [], []
    for condition in conditions:
        if sources and sources.keys() >= {*referenced_columns(condition)}:
            moved.append(predicates.with_renamed_columns(condition, sources))
        else:
            kept.append(condition)
    return moved, kept


def _filter_join(node: JoinNode, conditions: list[Expr]) -> Node:
    """Move conditions to the sides of a join. Those on keys stay, because the join may convert the keys."""
    outputs = _join_outputs(node) if conditions else ()
    inputs = []
    for side, source in enumerate(node.inputs):
        moved: list[Expr] = []
        if side in _FILTERABLE_SIDES[node.join.how.partition("_")[0]] and not plan.is_uneven(source):
            side_columns = {
                output.name: output.source
                for output in outputs
                if output.side == side and output.source not in node.join.keys[side]
            }
            moved, conditions = _split_conditions(conditions, side_columns)
            implied = [predicates.implied_condition(condition, side_columns) for condition in conditions]
            moved += _split_conditions([condition for condition in implied if condition is not None], side_columns)[0]
        inputs.append(_push_filters(source, moved))
    return _filtered(plan.with_inputs(node, inputs), conditions)


def _pruned(node: Node, conditions: Sequence[Expr]) -> Node:
    if conditions and isinstance(node, Read) and node.prune is not None:
        return node.prune(functools.reduce(operator.and_, conditions))
    return node


def _filtered(node: Node, conditions: Sequence[Expr]) -> Node:
    return plan.filter_node(node, functools.reduce(operator.and_, conditions)) if conditions else node


def _top_rows(node: Node, count: int) -> Node:
    """Return a plan with the same first rows. If it ends in a sort, each block keeps only its own first rows."""
    if isinstance(node, Apply) and isinstance(node.operation, Select | Drop | Rename):
        return replace(node, input=_top_rows(node.input, count))
    if isinstance(node, Exchange) and node.order is not None and count <= TOP_ROWS_MAX:
        return replace(node, inputs=(plan.top_rows_node(node.inputs[0], node.order, max(1, count)),))
    return node


# Columns


def _prune_columns(node: Node, needed: Sequence[str] | None) -> Node:
    """Return a plan with at least the needed columns. None means all."""
    if isinstance(node, Read):
        return node.narrow(needed) if needed and node.narrow is not None else node
    if isinstance(node, Apply):
        return _prune_step(node, needed)
    if isinstance(node, Limit):
        return replace(node, input=_prune_columns(node.input, needed))
    passes_columns = _is_sort(node) or isinstance(node, JoinNode | Union)
    known = output_columns(node) if needed is not None and passes_columns else None
    if needed is None or not known or not {*needed} <= {*known}:  # the error will list all columns
        return plan.with_inputs(node, [_prune_columns(child, None) for child in plan.inputs_of(node)])
    if isinstance(node, JoinNode):
        return _prune_join(node, needed)
    if isinstance(node, Exchange) and node.order is not None:
        needed = [*needed, *node.order.keys]
        if not {*needed} <= {*known}:
            return node
    return plan.with_inputs(node, [_select_needed(child, needed) for child in plan.inputs_of(node)])


def _is_sort(node: Node) -> bool:
    return isinstance(node, Exchange) and node.order is not None


def _prune_join(node: JoinNode, needed: Sequence[str]) -> Node:
    layout, keys = _join_outputs(node), node.join.keys
    outputs = [output for output in layout if output.name in needed]
    outputs = outputs or [max(layout, key=lambda output: output.source in keys[output.side])]  # keep the row count
    inputs = [
        _select_needed(source, [*keys[side], *(output.source for output in outputs if output.side == side)])
        for side, source in enumerate(node.inputs)
    ]
    return replace(node, inputs=tuple(inputs), join=replace(node.join, outputs=outputs))


def _select_needed(node: Node, needed: Sequence[str]) -> Node:
    """Return a plan with only the needed columns, so that no others are stored. At least one is kept."""
    known = output_columns(node) or ()
    names = [name for name in known if name in needed] or known[:1]
    pruned = _prune_columns(node, names)
    return pruned if len(names) == len(known) else plan.select_node(pruned, names)


def _prune_step(node: Apply, needed: Sequence[str] | None) -> Node:
    operation = node.operation
    if (
        isinstance(operation, Select | Drop | Rename)
        and (narrowed := _narrow_step(node, operation, needed)) is not None
    ):
        return narrowed
    if isinstance(operation, Select | Reduce):
        needed = _unique(operation.reads)
    elif operation is None or isinstance(operation, Rename):
        needed = None
    elif needed is not None:
        added = operation.expressions if isinstance(operation, Compute) else ()
        needed = _unique([name for name in needed if name not in added], operation.reads)
    return replace(node, input=_prune_columns(node.input, needed))


def _narrow_step(node: Apply, operation: Select | Drop | Rename, needed: Sequence[str] | None) -> Node | None:
    """Return a step that yields only the needed columns, or None if that could hide or cause an error."""
    before = output_columns(node.input) or ()
    after = _valid_columns_after(operation, before)
    if not after or not {*(needed or ())} <= {*after}:
        return None
    names = [name for name in after if needed is None or name in needed] or after[:1]
    if isinstance(operation, Rename) and needed is not None:
        sources = {old: new for old, new in zip(before, after, strict=True) if new in names}
        return plan.rename_node(_select_needed(node.input, list(sources)), sources)
    if isinstance(operation, Select) or (isinstance(operation, Drop) and not plan.is_uneven(node)):
        return plan.select_node(_prune_columns(node.input, names), names)
    return None


# Categories


def _decode_categories(node: Node, may_decode: bool) -> Node:
    """Let sources read unordered categories as their values if a sort, join or aggregation decodes them anyway.

    polars can then scan those files. `may_decode`: nothing above this node sees the categories.
    """
    if isinstance(node, Read):
        return node.decoded() if may_decode and node.decoded is not None else node
    if isinstance(node, JoinNode | Exchange):
        may_decode = (
            isinstance(node, JoinNode) or node.order is not None or (node.name == "groupby" and bool(node.names))
        )
    elif isinstance(node, Apply):
        operation = node.operation
        expressions = [operation.condition] if isinstance(operation, Filter) else []
        expressions += operation.expressions.values() if isinstance(operation, Compute) else ()
        may_decode = (
            may_decode and operation is not None and not node.step.is_udf and not predicates.has_udf(*expressions)
        )
    return plan.with_inputs(node, [_decode_categories(child, may_decode) for child in plan.inputs_of(node)])
