"""Plans the reading of CSV files: which to read, where to split them, and one schema for all."""

import codecs
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._base.validation import as_integer
from zmesh.data._engine.base.task_context import collect_diagnostics
from zmesh.data._engine.formats import bundles, csv_dialect, files, streams
from zmesh.data._engine.formats.csv_dialect import DELIMITERS, Dialect, Options
from zmesh.data._engine.formats.csv_files import Plan, Scan, classify, read, scan
from zmesh.data._engine.formats.csv_types import Profile, ambiguous_number
from zmesh.data._engine.formats.inference import SMALL_FILES, SchemaInference
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.exceptions import ConfigError

SAMPLE_BYTES = 256 << 10  # read to guess the types
EXPLAINED_FILES = 5


def build_options(
    *,
    delimiter: str | None,
    encoding: str | None,
    decimal: str | None,
    skip_rows: int | None,
    skip_empty_rows: bool | None,
    column_types: Any,
    ragged_rows: str = "error",
    read_options: Any = None,
    parse_options: Any = None,
    convert_options: Any = None,
) -> Options:
    """Validate the arguments of `read_csv`, and merge them with pyarrow's, over which they take precedence."""
    from pyarrow import csv

    if delimiter is not None and (
        not isinstance(delimiter, str) or not re.fullmatch(r"(?![\r\n])[\x01-\x7f]", delimiter)
    ):
        raise ValueError(f"delimiter must be one ASCII character other than a line end; got {delimiter!r}")
    if decimal not in (None, ".", ","):
        raise ValueError(f"decimal must be '.' or ','; got {decimal!r}")
    if ragged_rows not in ("error", "pad", "truncate"):
        raise ValueError(f"ragged_rows must be 'error', 'pad' or 'truncate'; got {ragged_rows!r}")
    if skip_rows is not None:
        skip_rows = as_integer("skip_rows", skip_rows, 0, error=ValueError)
    reading, parsing = read_options or csv.ReadOptions(), parse_options or csv.ParseOptions()
    converting = convert_options or csv.ConvertOptions()
    delimiters = _delimiters_of(parse_options) if delimiter is None else (delimiter,)
    encoding = encoding or (None if reading.encoding == "utf8" else reading.encoding)
    if encoding is not None:
        codecs.lookup(encoding)
    return Options(
        reading,
        parsing,
        converting,
        delimiters,
        encoding,
        decimal or (None if converting.decimal_point == "." else converting.decimal_point),
        (reading.skip_rows or None) if skip_rows is None else skip_rows,
        False if skip_empty_rows is None and not parsing.ignore_empty_lines else skip_empty_rows,
        parse_column_types(column_types),
        ragged_rows,
        has_parse_options=parse_options is not None,
    )


def _delimiters_of(parse_options: Any) -> tuple[str, ...]:
    """Return the delimiters that pyarrow's ParseOptions, or None, leave possible."""
    from pyarrow import csv

    if parse_options is None:
        return DELIMITERS
    # Among other settings, a comma may just be pyarrow's default, which should not override the name *.tsv.
    is_default = parse_options.delimiter == "," and not parse_options.equals(csv.ParseOptions())
    return (",", "\t") if is_default else (parse_options.delimiter,)


def parse_column_types(column_types: Any) -> dict[str, pa.DataType]:
    """Convert the argument `column_types` to {column: Arrow type}."""
    if isinstance(column_types, pa.Schema):
        return dict(zip(column_types.names, column_types.types, strict=True))
    return {name: _arrow_type(name, kind) for name, kind in (column_types or {}).items()}


def _arrow_type(name: str, kind: Any) -> Any:
    if isinstance(kind, pa.DataType):
        return kind
    try:
        alias = {str: "string", int: "int64", float: "float64", "int": "int64", "float": "float64"}.get(kind, kind)
        return pa.type_for_alias(alias) if isinstance(alias, str) else pa.from_numpy_dtype(np.dtype(alias))
    except TypeError, ValueError, NotImplementedError:
        expected = "a pyarrow type, the name of one, or str, int, float or bool"
        raise ValueError(f"column_types[{name!r}] must be {expected}; got {kind!r}") from None


class CsvInference(SchemaInference):
    """The dialects of CSV files and one schema for all of them."""

    kind = "csv"
    result_names = ("_dialects", "_scans", "_is_scanned", "_plan")

    def __init__(self, options: Options, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        super().__init__(found, ordered, wanted)
        self._options = options
        detect = partial(csv_dialect.detect, options=options)
        self.bundling = bundles.Format(partial(classify, options), detect, has_header=True)
        self.reset()

    def reset(self) -> None:
        """See `SchemaInference`."""
        self._dialects: dict[str, Dialect | None] = {}  # None for an unreadable file, which the run reports
        self._scans: dict[str, list[Scan]] = {}
        self._plan: Plan | None = None
        self._is_scanned = False

    def _dialect(self, file: File) -> Dialect | None:
        if file.path not in self._dialects:
            with collect_diagnostics():
                self._dialects[file.path] = files.try_read(partial(csv_dialect.detect, file, self._options))
        return self._dialects[file.path]

    def _with_dialect(self, file: File) -> File:
        return replace(file, layout=self._dialects.get(file.path))

    def _split_offsets(self, file: File, count: int) -> Sequence[int] | None:
        """Return where a large file is split, or None if it is read as a stream."""
        dialect, scans = self._dialect(file), self._scans.get(file.path)
        if dialect is None or not dialect.storage.can_split:
            return None
        even = files.even_offsets(file, count)
        if scans is None:
            return None if dialect.is_multiline or self._options.parsing.newlines_in_values else even
        if not any(result.spans_lines for result in scans):
            return even
        starts = sorted(start for result in scans for start in result.row_starts)[1:]
        return sorted({starts[index] for index in np.searchsorted(starts, even) if index < len(starts)})

    def pending_scans(self, sizes: SizeHints) -> list[Piece]:
        """Scan all files. Then scan again, as a whole, those that were split inside a quoted value."""
        if self._plan is not None:
            return []
        pending = self.found
        if self._is_scanned:
            pending = [
                file for file in pending if any(scan.is_cut_in_quotes for scan in self._scans.get(file.path, ()))
            ]
        if not pending:
            plan = self._merge(self._scans)
            check_headers({path: scans[0].dialect.names for path, scans in self._scans.items()})
            self._check_decimal_marks(plan)
            self._plan = plan
            return []
        piece_size = files.piece_bytes(sum(file.size for file in self.found), self.wanted, sizes)
        cut = (lambda *_: None) if self._is_scanned else self._split_offsets
        size = int(min(streams.CHUNK_BYTES, max(1, piece_size))) if self.wanted else None
        return self.scans(partial(scan, self._options, size=size), pending, sizes, cut, self._with_dialect)

    def add_results(self, results: Sequence[tuple[str, Any]]) -> None:
        """See `SchemaInference`."""
        scans: dict[str, list[Scan]] = {}
        for path, result in results:
            self._dialects[path] = result.dialect
            scans.setdefault(path, []).append(result)
        if self._plan is None:  # otherwise a run in another thread has finished inference
            self._scans |= scans
            self._is_scanned = True

    def _merge(self, scans: Mapping[str, Sequence[Scan]]) -> Plan:
        headers = [scans[file.path][0].dialect.names for file in self.found if file.path in scans]
        spellings = find_spellings(list(dict.fromkeys(headers)))
        profiles = self._profiles(scans, spellings)
        types = {name: self._options.declared_type(name, profile.type) for name, profile in profiles.items()}
        converting = self._options.converting
        known = {name.casefold() for name in types}
        missing = [name for name in self._options.column_types if name.strip().casefold() not in known]
        if types and len(scans) == len(self.found):
            blocks.check_names([*types], missing, "column_types does not match: the CSV")
            if not converting.include_missing_columns:
                blocks.check_names([*types], converting.include_columns, "the CSV")
        for name in converting.include_columns:
            types.setdefault(name, self._options.declared_type(name, pa.null()))
        return Plan(types, spellings, converting.include_columns or [*types])

    def _profiles(self, scans: Mapping[str, Sequence[Scan]], spellings: Mapping[str, str]) -> dict[str, Profile]:
        profiles: dict[str, Profile] = {}
        for file in self.found:
            for result in scans.get(file.path, ()):
                for written, profile in result.profiles.items():
                    name = spellings.get(written, written)
                    profiles[name] = profiles[name] & profile if name in profiles else profile
        return profiles

    def _check_decimal_marks(self, plan: Plan) -> None:
        """Raise a ConfigError if no number shows whether a mark is a decimal mark or a thousands separator."""
        for mark in ".,":
            floats = [
                (path, profile)
                for path, scans in self._scans.items()
                for result in scans
                for name, profile in result.profiles.items()
                if result.dialect.decimal == mark and pa.types.is_floating(plan.types[plan.spellings.get(name, name)])
            ]
            if number := ambiguous_number([profile for _, profile in floats]):
                path = next(path for path, profile in floats if profile.ambiguous)
                raise ConfigError(
                    f"{path}: the {mark!r} in {number} may be a decimal mark or a thousands separator; pass "
                    "decimal='.' or decimal=',' to name the decimal mark"
                )

    def _sample(self) -> dict[str, list[Scan]]:
        """Return a scan of the first rows of the first file."""
        for file in self.found[:1]:
            if self._dialect(file) is not None:
                lenient = replace(self._with_dialect(file), skips=True)
                with collect_diagnostics():
                    return {file.path: [scan(self._options, lenient, files.WHOLE, SAMPLE_BYTES, 1)]}
        return {}

    def guess(self, sizes: SizeHints, columns: Sequence[str] = ()) -> list[Piece] | None:
        """See `SchemaInference`."""
        self.refresh()
        has_declared_types = self._options.column_types or self._options.converting.column_types
        if self._plan is not None or self.is_small or (has_declared_types and self.found[0].skips):
            return None  # rows that a declared type rejects would not be checked
        sample = self._sample()
        plan = self._merge(sample)
        known = {name.casefold() for name in plan.types}
        named = [*self._options.column_types, *self._options.converting.include_columns]
        if not plan.types or (len(self.found) > 1 and not known.issuperset(name.casefold() for name in named)):
            return None
        return self._pieces(replace(plan, is_guess=True), sizes, columns)

    def pieces(self, sizes: SizeHints, columns: Sequence[str] = (), keep: Any = None) -> list[Piece]:
        """See `SchemaInference`."""
        assert self._plan is not None
        return self._pieces(self._plan, sizes, columns, keep)

    def _pieces(self, plan: Plan, sizes: SizeHints, columns: Sequence[str], keep: Any = None) -> list[Piece]:
        skips = any(file.skips for file in self.found)  # a bad value in any column then drops its row
        if columns and not skips and {*columns} <= {*plan.wanted}:
            plan = replace(plan, wanted=[name for name in plan.wanted if name in columns])
        types = {name: plan.types[name] for name in plan.wanted}
        if self._options.converting.auto_dict_encode:
            inferred_strings = [
                name for name in types if types[name] == pa.string() and self._options.declared_type(name) is None
            ]
            types |= dict.fromkeys(inferred_strings, pa.dictionary(pa.int32(), pa.string()))
        return self.reads(
            partial(read, self._options, plan), types, sizes, self._split_offsets, self._with_dialect, keep
        )

    def schema(self) -> Any:
        """See `SchemaInference`."""
        assert self._plan is not None
        return pa.schema(self._plan.types)

    def find_names(self) -> list[str] | None:
        """See `SchemaInference`. The headers of a few files are read for this."""
        if len(self.found) > SMALL_FILES or any(file.skips for file in self.found):
            return None
        self.refresh()
        dialects = {file.path: dialect for file in self.found if (dialect := self._dialect(file)) is not None}
        headers = {path: [Scan(dialect, dict.fromkeys(dialect.names, Profile()))] for path, dialect in dialects.items()}
        names = self._merge(headers).wanted if len(dialects) == len(self.found) else ()
        return list(dict.fromkeys([*names, *(name for file in self.found for name in file.extra)])) if names else None

    def describe(self) -> list[str]:
        """See `SchemaInference`."""
        try:
            return self._description()
        except ConfigError as error:  # `repr` must not fail for an ambiguous file
            return [str(error)]

    def _description(self) -> list[str]:
        lines = [f"{file.path}: {self._dialect(file) or 'cannot be read'}" for file in self.found[:EXPLAINED_FILES]]
        if len(self.found) > EXPLAINED_FILES:
            lines.append(f"and {len(self.found) - EXPLAINED_FILES:,} more files")
        scans = self._scans if self._plan else self._sample()
        plan = self._plan or self._merge(scans)
        columns = ", ".join(f"{name}: {plan.types[name]}" for name in plan.wanted)
        lines.append(f"columns{'' if self._plan else ' (from the first rows)'}: {columns}")
        has_parsers = bool(self._options.converting.timestamp_parsers)
        for name, profile in self._profiles(scans, plan.spellings).items():
            if plan.types[name] == pa.string() and (advice := profile.advice(has_timestamp_parsers=has_parsers)):
                lines.append(f"column {name!r} is text: {advice}")
        return lines


def check_headers(headers: Mapping[str, Collection[str]]) -> None:
    """Raise a ConfigError if a file shares no column with the first, given the names in each file."""
    folded = [(path, {name.casefold() for name in names}) for path, names in headers.items() if names]
    for path, names in folded[1:]:
        if names.isdisjoint(folded[0][1]):
            raise ConfigError(
                f"{path} shares no column with {folded[0][0]}, so it may lack a header or be no table. Leave it out "
                "with file_extensions= or partition_filter=, or read it separately and use union"
            )


def find_spellings(headers: Sequence[Sequence[str]]) -> dict[str, str]:
    """Return {name: its first spelling} for names that differ only in case, unless one file has both."""
    first: dict[str, str] = {}
    distinct = set()
    for names in headers:
        seen = set()
        for name in names:
            key = name.casefold()
            first.setdefault(key, name)
            if key in seen:
                distinct.add(key)
            seen.add(key)
    spelled = {name: first[name.casefold()] for names in headers for name in names if name.casefold() not in distinct}
    return {name: chosen for name, chosen in spelled.items() if name != chosen}
