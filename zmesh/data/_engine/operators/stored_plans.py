"""Definitions that only the plans of stored datasets hold."""

from collections.abc import Iterator, Sequence
from typing import Any

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.computation import grouping
from zmesh.data._engine.tables.schemas import concat_tables


class SourceWarnings:
    """An attribute of stored sources, which nothing reads."""


def split_groups(keys: Sequence[str], *tables: Table) -> list[Table]:
    """Return a table for each group."""
    return grouping.split_by_key(concat_tables(tables), keys)


def finish_aggregates(
    keys: Sequence[str], aggregates: Sequence[Any], is_partial: bool, *tables: Table
) -> Iterator[Table]:
    """Yield the results of all groups."""
    finish = grouping.merge_aggregates if is_partial else grouping.aggregate_groups
    yield finish(concat_tables(tables), keys, aggregates)
