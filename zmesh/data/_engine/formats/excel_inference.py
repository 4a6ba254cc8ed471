"""Turns the cells of workbooks into tables with one schema, by the rules of CSV where cells do not decide.

Cells have types, so a column of text stays text, as quoted values in CSV do. Only text among numbers or dates, such as
"NA" or "12", is converted as in CSV.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import cache, partial
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Column, Table
from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.formats import bundles, csv_inference, excel, files
from zmesh.data._engine.formats.csv_dialect import Dialect
from zmesh.data._engine.formats.csv_types import Converter, Profile
from zmesh.data._engine.formats.inference import SchemaInference
from zmesh.data._engine.formats.paths import File, changed_error
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.exceptions import ConfigError, SchemaError

_NUMBERS = frozenset((pa.int64(), pa.uint64(), pa.float64()))
_LONG_INTEGER = re.compile(r"\s*[-+]?[0-9]{16,}\s*")  # shorter integers are exact as floats


@dataclass(frozen=True)
class Options:
    """The arguments of `read_excel`. `column_types` is keyed by case-folded names."""

    sheet_name: str | int | None
    skip_rows: int | None
    column_types: Mapping[str, pa.DataType]


@dataclass(frozen=True)
class _Cells:
    """The profile of a column: the types of its non-text cells, and the types to which its text converts."""

    types: frozenset[pa.DataType] = frozenset()
    text: Profile | None = None
    fits_floats: bool = True
    shows_fractions: bool = True

    def __and__(self, other: "_Cells") -> "_Cells":
        text = self.text & other.text if self.text and other.text else self.text or other.text
        fits_floats = self.fits_floats and other.fits_floats
        shows_fractions = self.shows_fractions and other.shows_fractions
        return _Cells(self.types | other.types, text, fits_floats, shows_fractions)

    @property
    def ambiguous(self) -> str | None:
        """A text cell such as "1.500", unless another shows that the point is a decimal mark."""
        return self.text.ambiguous if self.text and not self.text.has_decimal_point else None

    @property
    def is_float_by_format(self) -> bool:
        """Whether the numbers are all whole, but are all formatted with decimal places."""
        return self.types == {pa.int64()} and self.shows_fractions and self.fits_floats

    @property
    def type(self) -> pa.DataType:
        """The type that holds all values."""
        if not self.types:
            return pa.null() if self.text is None else pa.string()
        if self.ambiguous:
            return pa.string()
        types = (self.types | {(self.text or Profile()).type}) - {pa.null()}
        if self.is_float_by_format:
            types |= {pa.float64()}
        if len(types) > 1:
            return pa.float64() if types <= _NUMBERS and self.fits_floats else pa.string()
        return next(iter(types))


@dataclass(frozen=True)
class _Plan:
    """The column types of all workbooks. `spellings` maps names that differ only in case to the column's name."""

    types: Mapping[str, pa.DataType]
    spellings: Mapping[str, str] = field(default_factory=dict)


@cache
def _converter() -> Converter:
    unset = dict.fromkeys(("delimiter", "encoding", "decimal", "skip_rows", "skip_empty_rows", "column_types"))
    no_storage: Any = None
    dialect = Dialect(no_storage, "\t")  # with commas, a point would be taken for a decimal mark without a check
    return Converter(csv_inference.build_options(**unset), dialect)  # type: ignore[arg-type]


def _as_text(values: Sequence[Any]) -> pa.Array:
    return pa.array([None if value is None else str(value) for value in values], pa.string())


def _describe(name: str, column: excel.SheetColumn) -> _Cells:
    by_class: dict[type, list[Any]] = {}
    for value in column.values:
        by_class.setdefault(type(value), []).append(value)
    by_class.pop(type(None), None)
    strings = by_class.pop(str, [])
    text = _converter().profile(_as_text(strings)) if strings else None
    kinds = [build_column(values, name, "read_excel").type for values in by_class.values()]
    types = {pa.string() if isinstance(kind, blocks.Objects) else kind for kind in kinds}
    integers = [*by_class.get(int, ()), *map(Decimal, filter(_LONG_INTEGER.fullmatch, strings))]
    fits_floats = all(-blocks.EXACT_MAX <= value <= blocks.EXACT_MAX for value in integers)
    return _Cells(frozenset(types), text, fits_floats, column.shows_fractions)


def _scan(options: Options, file: File, span: files.Span = files.WHOLE) -> dict[str, _Cells]:
    columns = excel.read_columns(file, options.sheet_name, options.skip_rows, options.column_types)
    return {name: _describe(name, column) for name, column in columns.items()}


def _merge(options: Options, scans: Sequence[Mapping[str, _Cells]], source: str) -> _Plan:
    """Return the plan for the scans of all workbooks."""
    spellings = csv_inference.find_spellings([tuple(scan) for scan in scans])
    merged: dict[str, _Cells] = {}
    for scan in scans:
        for written, cells in scan.items():
            name = spellings.get(written, written)
            merged[name] = merged.get(name, _Cells()) & cells
    if merged and (unknown := options.column_types.keys() - {name.casefold() for name in merged}):
        raise ConfigError(f"column_types has {min(unknown)!r}, but the columns of {source} are {[*merged]}")
    return _Plan(
        {name: options.column_types.get(name.casefold(), cells.type) for name, cells in merged.items()}, spellings
    )


def _convert(cells: excel.SheetColumn, name: str, kind: pa.DataType, file: File) -> Column:
    values = cells.values
    if kind == pa.string():
        return _as_text([cells.zero_padded.get(index, value) for index, value in enumerate(values)])
    strings = _as_text([value if type(value) is str else None for value in values])
    typed = [None if type(value) is str else value for value in values]
    if pa.types.is_temporal(kind) and any(isinstance(value, int | float) for value in typed):
        raise ValueError(  # Arrow would count from 1970, and in another unit than Excel's days
            f"{file.path}: column {name!r} cannot be read as {kind}: it has plain numbers; format the cells as dates "
            "or times in Excel, or read them as numbers"
        )
    try:
        column = build_column(typed, name, "read_excel").cast(kind)
        if strings.null_count == len(strings):
            return column
        return pc.coalesce(column, _converter().declared(strings, kind))
    except (pa.ArrowException, SchemaError) as error:
        raise ValueError(f"{file.path}: column {name!r} cannot be read as {kind}: {error}") from None


def read(options: Options, plan: _Plan | None, file: File, span: files.Span = files.WHOLE) -> Iterator[Table]:
    """Yield the table of a workbook. Without a plan, the types are inferred from this workbook alone."""
    columns = excel.read_columns(file, options.sheet_name, options.skip_rows, options.column_types)
    if plan is None:
        plan = _merge(options, [{name: _describe(name, column) for name, column in columns.items()}], file.path)
    values = {plan.spellings.get(name, name): column for name, column in columns.items()}
    if not values.keys() <= plan.types.keys():
        raise changed_error(file)
    if values:
        yield pa.table({name: _convert(cells, name, plan.types[name], file) for name, cells in values.items()})


class ExcelInference(SchemaInference):
    """One schema for several workbooks."""

    kind = "excel"
    bundling = bundles.SEPARATE

    def __init__(self, options: Options, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        super().__init__(found, ordered, wanted)
        self._options = options
        self.reset()

    def reset(self) -> None:
        """See `SchemaInference`."""
        self._plan: _Plan | None = None

    def pending_scans(self, sizes: SizeHints) -> list[Piece]:
        """See `SchemaInference`."""
        return [] if self._plan else self.scans(partial(_scan, self._options), self.found, sizes, _never_split)

    def add_results(self, results: Sequence[tuple[str, Any]]) -> None:
        """See `SchemaInference`."""
        by_path = dict(results)
        scans = {file.path: by_path[file.path] for file in self.found if by_path.get(file.path)}
        csv_inference.check_headers(scans)
        self._plan = _merge(self._options, [*scans.values()], files.describe_files(self.found))

    def pieces(self, sizes: SizeHints, columns: Sequence[str] = (), keep: Any = None) -> list[Piece]:
        """See `SchemaInference`."""
        assert self._plan is not None
        pieces = self.reads(partial(read, self._options, self._plan), self._plan.types, sizes, _never_split, keep=keep)
        return [replace(piece, is_single_task=True) for piece in pieces]  # a second task would parse the file again

    def schema(self) -> Any:
        """See `SchemaInference`."""
        assert self._plan is not None
        return pa.schema(self._plan.types)


def _never_split(file: File, count: int) -> None:
    return None
