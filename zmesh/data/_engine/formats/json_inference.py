"""Plans the reading of JSON files: merges the shapes that scans have found into one schema."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data._engine.formats import bundles, files, streams
from zmesh.data._engine.formats.inference import SchemaInference
from zmesh.data._engine.formats.json_files import Layout, Options, Plan, classify, detect, read, scan, split_offsets
from zmesh.data._engine.formats.json_types import Shape
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Piece, SizeHints

SPARSE_COLUMNS_MAX = 2000  # the limit on columns if each row has only a few of them
EXPLAINED_FILES = 5


class JsonInference(SchemaInference):
    """One schema for all rows of JSON files."""

    kind = "json"
    result_names = ("bundling", "_types", "_layouts", "_plan")

    def __init__(self, options: Options, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        super().__init__(found, ordered, wanted)
        self._options = options
        self.reset()

    def reset(self) -> None:
        """See `SchemaInference`."""
        self._options = options = replace(self._options, usual={})
        self.bundling = bundles.Format(partial(classify, options), partial(detect, options=options), has_header=False)
        self._plan: Plan | None = None if self.found else Plan({}, frozenset(), {})
        self._types: dict[str, Any] = {}
        self._layouts: dict[str, Layout] = {}

    def pending_scans(self, sizes: SizeHints) -> list[Piece]:
        """See `SchemaInference`."""
        if self._plan is not None:
            return []
        return self.scans(partial(scan, self._options), self.found, sizes, partial(split_offsets, self._options))

    def add_results(self, results: Sequence[tuple[str, Any]]) -> None:
        """See `SchemaInference`."""
        if self.found[0].skips and not self._options.usual:
            kinds: Counter[tuple[str, str]] = Counter()
            for _, result in results:
                kinds.update(result.kinds)
            usual = dict(sorted(kinds, key=lambda pair: (kinds[pair], pair[1] == "a number", pair[1])))
            if len(usual) < len(kinds):  # scan again without the lines that have a rare kind
                self._options = replace(
                    self._options, usual={name: usual[name] for name, kind in kinds if kind != usual[name]}
                )
                return
        self._layouts = {path: result.layout for path, result in results}
        refusals = {path: result.refusal for path, result in results if result.refusal}
        if refusals:  # refusals are looked up by path, and a bundle has only the path of its first file
            self.bundling = bundles.SEPARATE
        rows, source = Shape(), files.describe_files(self.found)
        for path, result in results:
            if path not in refusals:
                rows.merge(result.shape, is_row=True)
        if len(rows.fields) > streams.COLUMNS_MAX or rows.is_sparse(SPARSE_COLUMNS_MAX):
            raise ValueError(
                f"{source}: the rows have {len(rows.fields):,} distinct keys; the limit is {streams.COLUMNS_MAX:,}, "
                f"or {SPARSE_COLUMNS_MAX:,} if each row has few of them. If the keys are data, use read_text and a map"
            )
        types, mixed = {}, set()
        for name, shape in rows.fields.items():
            types[name] = self._types[name] = shape.type()
            if types[name] is None and "scalar" in shape.fits:
                types[name] = self._types[name] = pa.string()
                mixed.add(name)
            elif types[name] is None:
                self._types[name] = blocks.Objects()
        self._plan = Plan(types, frozenset(mixed), refusals)

    def pieces(self, sizes: SizeHints, columns: Sequence[str] = (), keep: Any = None) -> list[Piece]:
        """See `SchemaInference`."""
        assert self._plan is not None
        plan = self._plan
        if (
            columns and {*columns} < {*plan.types} and not self.found[0].skips
        ):  # when skipping, any column may reject a row
            plan = replace(
                plan, types={name: plan.types[name] for name in plan.types if name in columns}, is_narrowed=True
            )
        return self.reads(
            partial(read, self._options, plan),
            {name: self._types[name] for name in plan.types},
            sizes,
            partial(split_offsets, self._options),
            lambda file: replace(file, layout=self._layouts.get(file.path)),
            keep,
        )

    def schema(self) -> Any:
        """See `SchemaInference`."""
        return pa.schema(self._types)

    def describe(self) -> list[str]:
        """See `SchemaInference`."""
        shown = self.found[:EXPLAINED_FILES]
        lines = [
            f"{file.path}: {files.try_read(partial(detect, file, self._options)) or 'cannot be read'}" for file in shown
        ]
        if self._types:
            lines.append("columns: " + ", ".join(f"{name}: {kind}" for name, kind in self._types.items()))
        return lines
