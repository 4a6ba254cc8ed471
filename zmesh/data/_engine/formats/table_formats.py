"""Reads Delta Lake and Iceberg tables, and writes Delta Lake tables, through their own libraries.

A write must not undo the commits of other writers unnoticed. An append commits against the newest version, and is
retried after a conflict. An overwrite commits against the version at the start of the call, so later commits are kept
or are a conflict. If its dataset reads the same table, so are the commits of other processes since `read_delta`.
"""

import functools
import hashlib
import os
import re
import struct
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow as pa

from zmesh._base.files import same_server
from zmesh._base.files.locations import resolve_delta
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.computation.arithmetic import is_number
from zmesh.data._engine.formats.files import PIECES_PER_CPU
from zmesh.data._engine.plan import Read, walk
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.data._engine.tables.schemas import common_type, conform
from zmesh.exceptions import SchemaError

FILES_PER_PIECE_MAX = 16
APPEND_ATTEMPTS = 5
# deltalake raises the same class for other failures, after which a commit may exist. A bare number counts its retries.
_CONFLICT = re.compile(r"concurrent|changed since|already exists|transaction: \d+$", re.IGNORECASE)
_MAINTENANCE = ("OPTIMIZE", "VACUUM", "SET TBLPROPERTIES", "ADD CONSTRAINT", "DROP CONSTRAINT")  # these change no rows
_WRITER_KEY = "zmeshWriter"
_last_read_versions: dict[tuple[str, str], int] = {}  # by `_table_key`
_EPOCH = datetime(1970, 1, 1)
_ICEBERG_VALUES: dict[str, Callable[[Any], Any]] = {  # {Iceberg type: converter of a stored bound}
    "int": int,
    "long": int,
    "string": str,
    "boolean": bool,
    "date": lambda days: _EPOCH.date() + timedelta(days),
    "timestamp": lambda micros: _EPOCH + timedelta(microseconds=micros),
    "timestamptz": lambda micros: _EPOCH.replace(tzinfo=UTC) + timedelta(microseconds=micros),
}

Scan = Callable[[Sequence[Any], pa.Schema], Iterable[Any]]  # yields the record batches of the given files and columns


class _DataFile(NamedTuple):
    """A file of a snapshot, as its `Scan` takes it, with what the table's metadata says about its rows."""

    task: Any
    rows: int | None = None
    bounds: Mapping[str, tuple[Any, Any]] = {}  # see `Expr.may_hold`


def snapshot_source(
    name: str, scan: Scan, files: Sequence[_DataFile], schema: pa.Schema, wanted: int | None, *, is_ordered: bool = True
) -> Read:
    """Return the source of a snapshot. `is_ordered` means that `scan` always yields the rows in the same order."""
    schema = blocks.canonical_schema(schema)

    def pieces(sizes: SizeHints) -> Iterator[Piece]:
        count = max(1, min(len(files), wanted or max(PIECES_PER_CPU * sizes.cpus, len(files) // FILES_PER_PIECE_MAX)))
        for number in range(count):
            tasks = [file.task for file in files[len(files) * number // count : len(files) * (number + 1) // count]]
            yield Piece(partial(_load, scan, tasks, schema), is_single_task=not is_ordered)

    def narrow(names: Sequence[str]) -> Read:
        blocks.check_names(schema.names, names)
        return snapshot_source(name, scan, files, pa.schema(map(schema.field, names)), wanted, is_ordered=is_ordered)

    def prune(keep: Any) -> Read:
        kept = [file for file in files if keep.may_hold(file.bounds)]
        return snapshot_source(name, scan, kept, schema, wanted, is_ordered=is_ordered)

    lengths = [file.rows for file in files if file.rows is not None]
    count = partial(sum, lengths) if len(lengths) == len(files) else None
    return Read(name, pieces, count, schema=lambda: schema, narrow=narrow, names=schema.names, prune=prune)


def _load(scan: Scan, files: Sequence[Any], schema: pa.Schema) -> Iterator[Table]:
    yield schema.empty_table()
    for batch in scan(files, schema):
        yield conform(pa.table(pa.record_batch(batch)), schema)


def delta_source(
    path: str, version: int | None, storage_options: dict[str, str] | None, wanted: int | None
) -> tuple[Read, list[Any]]:
    """Return the source of one version of a Delta Lake table, and the values that identify it in cache keys."""
    import deltalake

    path, storage_options = resolve_delta(path, storage_options)
    table = deltalake.DeltaTable(path, version, storage_options)
    source = _delta_snapshot(table, path, storage_options, wanted)
    if version is None:
        _last_read_versions[_table_key(table)] = table.version()
        vars(source)["delta_versions"] = {_table_key(table): table.version()}  # for `_check_commits_since_read`
    else:  # overwriting a table with a chosen version is a deliberate rollback
        _last_read_versions.pop(_table_key(table), None)
    # Copies of a table have the same ID, and a table that is rolled back repeats its version numbers.
    return source, [table.metadata().id, table.version(), sorted(table.file_uris())]


def _table_key(table: Any) -> tuple[str, str]:
    return table.table_uri.rstrip("/").rpartition("@")[2], table.metadata().id  # without any credentials


def _delta_snapshot(table: Any, path: str, storage_options: dict[str, str] | None, wanted: int | None) -> Read:
    import deltalake
    from pyarrow.dataset import ParquetReadOptions, get_partition_keys

    schema = pa.schema(table.schema().to_arrow())
    try:
        reading = ParquetReadOptions(coerce_int96_timestamp_unit="us")  # Delta Lake's unit; nanoseconds end in 2262
        fragments = list(table.to_pyarrow_dataset(parquet_read_options=reading).get_fragments())
    except deltalake.exceptions.DeltaProtocolError:  # deletion vectors or renamed columns need deltalake's own engine
        table.scan()  # raises an error that names the feature if that engine lacks it too
        version = _DeltaVersion(_delta_digest(table), (path, table.version(), storage_options))
        return snapshot_source("read_delta", scan_delta, [_DataFile(version)], schema, 1, is_ordered=False)
    added = table.get_add_actions()
    lengths = dict(zip(added["path"].to_pylist(), added["num_records"].to_pylist(), strict=True)) if fragments else {}
    lengths |= {unquote(path): rows for path, rows in lengths.items() if unquote(path) not in lengths}
    partitions, files = table.metadata().partition_columns, []
    for fragment in fragments:
        keys = get_partition_keys(fragment.partition_expression) if partitions else {}
        bounds = {name: (keys[name], keys[name]) for name in partitions if _is_bound(keys.get(name))}
        files.append(_DataFile(fragment, lengths.get(fragment.path), bounds))
    return snapshot_source("read_delta", partial(_scan_fragments, schema), files, schema, wanted)


def _is_bound(value: Any) -> bool:
    return value is not None and value == value  # NaN is not equal to itself


def _scan_fragments(whole: pa.Schema, fragments: Sequence[Any], schema: pa.Schema) -> Iterator[Any]:
    for fragment in fragments:
        for group in same_server.redirected(fragment).split_by_row_group(schema=whole):
            yield from group.to_table(schema=whole, columns=schema.names, use_threads=False).to_batches()


class _DeltaVersion:
    """The arguments of a DeltaTable, and what it must contain."""

    def __init__(self, digest: str, arguments: tuple[Any, ...]) -> None:
        self.digest, self.arguments = digest, arguments

    def open(self) -> Any:
        """Return the table, at this host's S3 endpoint if it needs that and finds the very version there."""
        from deltalake import DeltaTable

        own = same_server.redirected(self.arguments)
        if own is not self.arguments and _delta_digest(table := DeltaTable(*own)) == self.digest:
            return table
        return DeltaTable(*self.arguments)


def _delta_digest(table: Any) -> str:
    names = sorted(uri.rpartition("/")[2] for uri in table.file_uris())
    return hashlib.sha256(repr((table.metadata().id, names)).encode()).hexdigest()


def scan_delta(versions: Sequence[_DeltaVersion], schema: pa.Schema) -> Iterator[Any]:
    """Yield the batches of whole tables."""
    for version in versions:
        yield from version.open().scan(schema.names)


def iceberg_source(
    identifier: str, catalog: Mapping[str, Any], options: Mapping[str, Any], wanted: int | None
) -> tuple[Read, list[Any]]:
    """Return the source of one snapshot of an Iceberg table, and the values that identify it in cache keys.

    Args:
        options: The arguments of PyIceberg's `Table.scan`.
    """
    from pyiceberg.catalog import load_catalog
    from pyiceberg.expressions.visitors import bind

    with load_catalog(**catalog) as opened:
        scan = opened.load_table(identifier).scan(**options)
        snapshot = scan.snapshot()
        if scan.snapshot_id is not None and snapshot is not None and snapshot.schema_id is not None:
            # PyIceberg binds the filter to the latest schema, in which a name may belong to another column.
            metadata = scan.table_metadata.model_copy(update={"current_schema_id": snapshot.schema_id})
            with suppress(ValueError):  # the filter uses column names of a later schema
                bind(metadata.schema(), scan.row_filter, scan.case_sensitive)
                scan.table_metadata = metadata
        tasks = [_iceberg_file(scan, task, is_filtered="row_filter" in options) for task in scan.plan_files()]
    read = partial(_scan_iceberg, scan.table_metadata, scan.io, scan.projection(), scan.row_filter, scan.case_sensitive)
    identity = [
        str(scan.table_metadata.table_uuid),
        snapshot and snapshot.manifest_list,
        snapshot.schema_id if snapshot and scan.snapshot_id is not None else scan.table_metadata.current_schema_id,
        scan.table_metadata.current_schema_id,  # the schema to which the filter is bound
        [*options["selected_fields"]],
        options.get("row_filter"),
    ]
    return snapshot_source("read_iceberg", read, tasks, scan.projection().as_arrow(), wanted), identity


def _iceberg_file(scan: Any, task: Any, *, is_filtered: bool) -> _DataFile:
    """Describe a file by its partition values and statistics, for the columns of the types in `_ICEBERG_VALUES`."""
    from pyiceberg.conversions import from_bytes

    file, bounds = task.file, {}
    spec = scan.table_metadata.specs()[file.spec_id]
    keys = {
        partition.source_id: file.partition[index]
        for index, partition in enumerate(spec.fields)
        if str(partition.transform) == "identity"
    }
    for field in scan.projection().fields:
        if (convert := _ICEBERG_VALUES.get(str(field.field_type))) is None:
            continue
        with suppress(KeyError, TypeError, ValueError, OverflowError, struct.error):  # there are no usable bounds
            if keys.get(field.field_id) is not None:
                low = high = keys[field.field_id]
            else:
                stored = file.lower_bounds[field.field_id], file.upper_bounds[field.field_id]
                low, high = (from_bytes(field.field_type, bound) for bound in stored)
            bounds[field.name] = convert(low), convert(high)
    return _DataFile(task, None if is_filtered or task.delete_files else file.record_count, bounds)


def _scan_iceberg(
    metadata: Any,
    io: Any,
    projection: Any,
    row_filter: Any,
    case_sensitive: bool,
    tasks: Sequence[Any],
    schema: pa.Schema,
) -> Iterator[Any]:
    from pyiceberg.io.pyarrow import ArrowScan

    scan = ArrowScan(metadata, io, projection.select(*schema.names), row_filter, case_sensitive)
    for task in tasks:  # given several, it would load them all at once
        yield from scan.to_record_batches([task])


def write_delta(
    dataset: Any,
    path: str,
    mode: str,
    schema_mode: str,
    partition_by: Sequence[str] | None,
    storage_options: dict[str, str] | None,
) -> None:
    """Write a dataset in one commit.

    Raises:
        deltalake.exceptions.CommitFailedError: Another writer has made a conflicting commit.
    """
    from deltalake import DeltaTable
    from deltalake.exceptions import CommitFailedError

    if "endpoint" not in " ".join(storage_options or ()).lower():
        same_server.confirm(path)
    path, storage_options = resolve_delta(path, storage_options)
    if mode == "append":
        dataset = dataset.materialize()  # first, so that commits made while it executes are no conflict
    for attempts_left in reversed(range(APPEND_ATTEMPTS if mode == "append" else 1)):
        exists = DeltaTable.is_deltatable(path, storage_options)
        if exists and mode == "error":
            raise FileExistsError("the Delta table already exists; pass mode='append' or mode='overwrite'")
        if exists and mode == "ignore":
            return
        target = DeltaTable(path, None, storage_options) if exists else None
        if exists and mode == "overwrite":
            _check_commits_since_read(dataset, target)
        try:
            _commit(dataset, target, path, mode, schema_mode, partition_by, storage_options)
        except CommitFailedError as error:
            if not _CONFLICT.search(reason := str(error).partition("\n")[0]):
                raise
            if not attempts_left:
                raise CommitFailedError(
                    f"another writer changed the Delta table during this write, so nothing was written; run it again "
                    f"({reason})"
                ) from None
        else:
            if target is not None and mode == "overwrite":
                _last_read_versions.pop(_table_key(target), None)
            return


def _writer_id() -> str:
    """Return what marks the commits of this process."""
    return _random_id(os.getpid())


@functools.cache
def _random_id(pid: int) -> str:
    """An ID that is drawn on import would keep workers from sharing that import."""
    return f"{uuid.uuid4().hex}-{pid}"


def _check_commits_since_read(dataset: Any, table: Any) -> None:
    """Refuse an overwrite that would replace commits which were made after this process read the table.

    Raises:
        deltalake.exceptions.CommitFailedError: They are those of another process, or the dataset reads the table.
    """
    from deltalake.exceptions import CommitFailedError

    key, latest = _table_key(table), table.version()
    sources = (vars(node).get("delta_versions", {}) for node in walk(dataset._node))
    read_versions = [versions[key] for versions in sources if key in versions]
    copies = (vars(node).get("materialized_versions", {}) for node in walk(dataset._node))
    copied_versions = [versions[key] for versions in copies if key in versions]
    version = max(read_versions or copied_versions, default=_last_read_versions.get(key, latest))
    if version >= latest:
        return
    history = list(table.history(latest - version))
    commits = [commit for commit in history if not commit.get("operation", "").startswith(_MAINTENANCE)]
    has_other_writer = len(history) < latest - version or any(
        commit.get(_WRITER_KEY) != _writer_id() for commit in commits
    )
    if has_other_writer or (commits and read_versions):
        raise CommitFailedError(
            f"another write has changed the Delta table since read_delta read version {version}. An overwrite would "
            f"undo that, so nothing was written; call read_delta again, or pass it version={version} to roll back"
        )


def _violated_constraints(dataset: Any, constrained: Sequence[pa.Field]) -> set[str]:
    """Return the names of the fields in which a dataset has nulls that they forbid."""
    names: set[str] = set()
    for batch in pa.RecordBatchReader.from_stream(dataset):
        present = (field for field in constrained if field.name in batch.schema.names)
        names.update(field.name for field in present if _violates_not_null(field, batch[field.name]))
    return names


def _written_schema(
    given: pa.Schema, stored: pa.Schema, relaxed: set[str], *, replaces: bool, merges: bool
) -> pa.Schema:
    """Return the schema in which rows are written to a table. The columns in `relaxed` lose their constraints."""
    fields = []
    for field in given if len(given) else stored:
        kind = _delta_type(field.name, field.type)
        old = stored.field(field.name) if field.name in stored.names else None
        if old is not None and (not replaces or kind == pa.null()):
            kind = _appended_type(field.name, kind, old.type, merges=merges)
        # Reusing the stored field preserves its constraints and comments.
        is_same = old is not None and _delta_type(field.name, kind) == _delta_type(field.name, old.type)
        fields.append(old if is_same and field.name not in relaxed else pa.field(field.name, kind))
    return pa.schema(fields)


def _commit(
    dataset: Any,
    target: Any,
    path: str,
    mode: str,
    schema_mode: str,
    partition_by: Sequence[str] | None,
    storage_options: dict[str, str] | None,
) -> None:
    """Write to the open table `target`, or create one. Values are converted here, as deltalake would round them."""
    import deltalake

    stored = pa.schema(target.schema().to_arrow() if target else [])
    partitions = partition_by or (target.metadata().partition_columns if target else [])
    replaces_schema = mode == "overwrite" and schema_mode != "error"
    relaxed: set[str] = set()
    if replaces_schema and (constrained := [*filter(_has_constraints, stored)]):
        dataset = dataset.materialize()  # it is read twice, because the schema must be known before the first row
        relaxed = _violated_constraints(dataset, constrained)
    if relaxed and schema_mode != "overwrite":
        raise SchemaError(
            f"the column {min(relaxed)!r} has nulls, but is NOT NULL in the Delta table; pass schema_mode='overwrite' "
            "to remove that constraint"
        )
    rows = pa.RecordBatchReader.from_stream(dataset)
    schema = _written_schema(rows.schema, stored, relaxed, replaces=replaces_schema, merges=schema_mode == "merge")
    errors: list[SchemaError] = []

    def batches() -> Iterator[Any]:
        try:
            for batch in rows:
                table = _conformed(pa.table(batch), schema)
                _check_partitions(table, partitions)
                yield from table.to_batches()
        except SchemaError as error:
            errors.append(error)
            raise

    options: dict[str, Any] = {"mode": mode, "partition_by": partition_by, "storage_options": storage_options}
    options["schema_mode"] = "overwrite" if replaces_schema else "merge" if schema_mode == "merge" else None
    options["commit_properties"] = deltalake.CommitProperties({_WRITER_KEY: _writer_id()})
    try:
        # With the version that `target` has open, rows that others commit meanwhile are kept, or are a conflict.
        deltalake.write_deltalake(target or path, pa.RecordBatchReader.from_batches(schema, batches()), **options)
    except Exception:
        if errors:  # deltalake wraps the error, and keeps only its message
            raise errors[0] from None
        raise


def _has_constraints(field: pa.Field) -> bool:
    """Return whether a stored column, or a part of it, may be NOT NULL."""
    return not field.nullable or field.type != _delta_type(field.name, field.type)


def _violates_not_null(field: pa.Field, values: pa.Array) -> bool:
    """Return whether values have a null where a stored field, or a field nested in it, allows none."""
    if values.null_count and not field.nullable:
        return True
    stored, actual = field.type, values.type
    if pa.types.is_struct(stored) and pa.types.is_struct(actual):
        children = dict(zip((child.name for child in actual), values.drop_null().flatten(), strict=True))
        return any(_violates_not_null(child, children[child.name]) for child in stored if child.name in children)
    if pa.types.is_map(stored) and pa.types.is_map(actual):
        return _violates_not_null(stored.item_field, pa.concat_arrays([values.drop_null()]).items)
    if pa.types.is_list(stored) and isinstance(actual, pa.ListType | pa.LargeListType | pa.FixedSizeListType):
        return _violates_not_null(stored.value_field, values.flatten())
    return False


def _conformed(table: Table, schema: pa.Schema) -> Table:
    for field in schema:
        if field.name in table.column_names and not field.nullable and table[field.name].null_count:
            raise SchemaError(f"the column {field.name!r} has nulls, but is NOT NULL in the Delta table")
    try:
        return conform(table, schema)
    except SchemaError as error:
        raise SchemaError(f"{error}. The Delta table cannot hold the column as it is; cast it first") from None


def _check_partitions(table: Table, names: Sequence[str]) -> None:
    """Refuse partition values that would be read back as other values."""
    for name in set(names) & set(table.column_names):
        kind = blocks.canonical_type(table[name].type)
        if kind == pa.binary() or pa.types.is_fixed_size_binary(kind):
            raise SchemaError(f"the partition column {name!r} has bytes, which would change; convert them to strings")
        if kind == pa.string() and "" in table[name].unique().to_pylist():
            raise SchemaError(
                f"the partition column {name!r} has an empty string, which Delta Lake reads as null; replace it first"
            )


def _appended_type(name: str, incoming: pa.DataType, stored: pa.DataType, *, merges: bool) -> pa.DataType:
    """Return the table's type for an appended column, provided that the cast cannot change values silently.

    With `merges`, a struct may gain fields, and a column or field of type null may get a real type.
    """
    if pa.types.is_null(incoming):
        return stored
    if merges and pa.types.is_null(stored):
        return incoming
    if merges and pa.types.is_struct(incoming) and pa.types.is_struct(stored):
        fields = {field.name: field for field in stored}
        for field in incoming:
            old = fields.get(field.name, field.with_nullable(True))
            fields[field.name] = old.with_type(_appended_type(name, field.type, old.type, merges=True))
        return pa.struct([*fields.values()])
    if merges and pa.types.is_list(incoming) and pa.types.is_list(stored):
        return pa.list_(
            stored.value_field.with_type(_appended_type(name, incoming.value_type, stored.value_type, merges=True))
        )
    is_exact = pa.types.is_integer(incoming) or pa.types.is_decimal(incoming)
    is_checked = (is_exact and is_number(stored)) or (pa.types.is_floating(incoming) and pa.types.is_integer(stored))
    with suppress(SchemaError):
        if blocks.canonical_type(common_type(name, stored, incoming)) == blocks.canonical_type(stored) or is_checked:
            return stored
    raise SchemaError(f"the column {name!r} is {incoming}, but {stored} in the Delta table; cast it first")


def _delta_type(name: str, kind: pa.DataType) -> pa.DataType:
    """Return the nearest type that Delta Lake has for a column."""
    nearest = partial(_delta_type, name)
    if pa.types.is_timestamp(kind):
        return pa.timestamp("us", kind.tz and "UTC")
    if pa.types.is_unsigned_integer(kind):
        return pa.int64()
    if pa.types.is_float16(kind):
        return pa.float32()
    if pa.types.is_struct(kind):
        return pa.struct([pa.field(field.name, nearest(field.type)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(nearest(kind.key_type), nearest(kind.item_type))
    if isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType):
        return pa.list_(nearest(kind.value_type))
    if isinstance(kind, pa.FixedShapeTensorType) and len(kind.shape) == 1:
        return nearest(kind.storage_type)
    if blocks.is_tensor_or_object(kind):
        raise SchemaError(f"Delta Lake cannot store the shapes of the arrays in {name!r}; convert them to lists first")
    if pa.types.is_time(kind) or pa.types.is_duration(kind):
        raise SchemaError(f"Delta Lake has no type for the column {name!r}, which is {kind}; cast it first")
    return nearest(kind.value_type) if pa.types.is_dictionary(kind) else blocks.canonical_type(kind)
