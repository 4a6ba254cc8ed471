"""Definitions that only the plans of stored datasets hold."""

from collections.abc import Iterator, Sequence
from typing import Any

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.computation import grouping
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.formats.table_formats import _DataFile, _DeltaVersion, scan_delta, snapshot_source
from zmesh.data._engine.tables.schemas import concat_tables


class SourceWarnings:
    """An attribute of stored sources, which nothing reads."""


def split_groups(keys: Sequence[str], *tables: Table) -> list[GroupRun]:
    """Return a run for each group."""
    return [GroupRun.of_one(table) for table in grouping.split_by_key(concat_tables(tables), keys)]


def _source(name: str, scan: Any, files: Sequence[Any], *rest: Any, **options: Any) -> Any:
    """Return the source of a snapshot, of whose files a plan from before 0.4.0 has no metadata."""
    described = [file if isinstance(file, _DataFile) else _DataFile(file) for file in files]
    return snapshot_source(name, scan, described, *rest, **options)


def _scan_delta(tables: Sequence[Any], schema: Any) -> Iterator[Any]:
    """Read Delta tables, of which a plan from before 0.5.0 has only the arguments."""
    versions = [_DeltaVersion("", table) if isinstance(table, tuple) else table for table in tables]
    return scan_delta(versions, schema)


def finish_aggregates(
    keys: Sequence[str], aggregates: Sequence[Any], is_partial: bool, *tables: Table
) -> Iterator[Table]:
    """Yield the results of all groups."""
    finish = grouping.merge_aggregates if is_partial else grouping.aggregate_groups
    yield finish(concat_tables(tables), keys, aggregates)
