"""Finds the types that hold JSON values without loss. Shapes merge in any order to the same result."""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.tables.blocks import EXACT_MAX

DEPTH_MAX = 60  # Arrow cannot send deeper types between processes
NESTED_KEYS_MAX = 10_000  # a nested object with more distinct keys is never a struct
# Nor is one with more than SPARSE_KEYS distinct keys, if it has less than SPARSE_SHARE of them on average.
SPARSE_KEYS, SPARSE_SHARE = 500, 0.02
_SCALARS = {
    "nan": pa.float64(),
    "bool": pa.bool_(),
    "int": pa.int64(),
    "uint": pa.uint64(),
    "float": pa.float64(),
    "text": pa.string(),
}
_ANY = frozenset({*_SCALARS, "list", "dict", "scalar"})
_TEXT = frozenset({"scalar", "text"})
_NAN = frozenset({"scalar", "nan", "bool", "float", "text"})  # in a column, pandas writes it for any missing value


class TooDeepError(ValueError):
    """Values are nested beyond `DEPTH_MAX`."""


@dataclass
class Shape:
    """What inference has learned about the values at one JSON path.

    Attributes:
        fits: The kinds that can hold all of them. "scalar" remains for a mix of numbers, strings and booleans.
        count: How many are not null.
        item: The shape of the items of lists.
        fields: The shapes of the values of objects.
    """

    fits: frozenset[str] = _ANY
    count: int = 0
    item: "Shape | None" = None
    fields: dict[str, "Shape"] = field(default_factory=dict)

    def merge(self, other: "Shape", *, is_row: bool = False) -> None:
        """Add the values of another shape, which must not be used afterwards."""
        self.fits, self.count = self.fits & other.fits, self.count + other.count
        if self.item is not None and other.item is not None:
            self.item.merge(other.item)
        self.item = self.item or other.item
        for name, shape in other.fields.items():
            if self.fields.setdefault(name, shape) is not shape:
                self.fields[name].merge(shape)
        if not self.fits or (len(self.fields) > NESTED_KEYS_MAX and not is_row):
            self.fits, self.item, self.fields = frozenset(), None, {}

    def is_sparse(self, keys: int = SPARSE_KEYS) -> bool:
        """Return whether the objects have more than this many distinct keys, but each has few of them."""
        entries = sum(shape.count for shape in self.fields.values())
        return len(self.fields) > keys and entries < SPARSE_SHARE * self.count * len(self.fields)

    def type(self) -> Any:
        """Return the Arrow type, or None if there is none."""
        if self.fits == _ANY:
            return pa.null()
        if "list" in self.fits:
            item = (self.item or Shape()).type()
            return None if item is None else pa.list_(item)
        if "dict" in self.fits:
            if self.is_sparse():
                return None
            types = {name: shape.type() for name, shape in self.fields.items()}
            return None if any(field_type is None for field_type in types.values()) else pa.struct(types)
        return next((kind for name, kind in _SCALARS.items() if name in self.fits), None)


def shape_of_values(values: Sequence[Any], depth: int = 0) -> Shape:
    """Return the shape of Python values. At depth 0 they are rows."""
    if depth > DEPTH_MAX:
        raise TooDeepError
    values = [value for value in values if value is not None]
    kinds, shape = set(map(type, values)), Shape(count=len(values))
    if kinds == {dict}:
        columns = defaultdict(list)
        for value in values:
            for name, cell in value.items():
                columns[name].append(cell)
        if depth and len(columns) > NESTED_KEYS_MAX:
            shape.fits = frozenset()
        else:
            shape.fits = frozenset({"dict"})
            shape.fields = {name: shape_of_values(cells, depth + 1) for name, cells in columns.items()}
    elif kinds == {list}:
        shape.fits = frozenset({"list"})
        shape.item = shape_of_values(list(itertools.chain.from_iterable(values)), depth + 1)
    elif kinds & {dict, list}:
        shape.fits = frozenset()
        for kind in kinds & {dict, list}:  # only to check the depth
            shape_of_values([value for value in values if type(value) is kind], depth)
    elif kinds:
        shape.fits = _scalar_fits(values, kinds)
        if depth == 1 and float in kinds and len(others := [value for value in values if value == value]) < len(values):
            shape.fits = _NAN & shape_of_values(others, depth).fits
    return shape


def _scalar_fits(values: Sequence[Any], kinds: set[type]) -> frozenset[str]:
    if kinds == {str}:
        return _TEXT
    if kinds == {bool}:
        return frozenset({"scalar", "bool"})
    if not kinds <= {int, float}:
        return frozenset({"scalar"})
    integers = [value for value in values if type(value) is int]
    fits = _integer_fits(min(integers, default=0), max(integers, default=0))
    return fits if kinds == {int} else fits - {"int", "uint"}


def shape_of_array(array: Any, depth: int = 0) -> Shape | None:
    """Return the shape of values that Arrow has parsed, or None if it may have rounded an integer."""
    kind, shape = array.type, Shape(count=len(array) - array.null_count)
    if not shape.count:
        return shape
    if pa.types.is_struct(kind) or pa.types.is_list(kind):
        is_list = pa.types.is_list(kind)
        inner = [shape_of_array(child, depth + 1) for child in ([array.flatten()] if is_list else array.flatten())]
        known = [child for child in inner if child is not None]
        if len(known) < len(inner):
            return None
        shape.fits = frozenset({"list" if is_list else "dict"})
        shape.item = known[0] if is_list else None
        shape.fields = {} if is_list else dict(zip((child.name for child in kind), known, strict=True))
    elif kind == pa.string():
        shape.fits = _TEXT
    elif kind == pa.bool_():
        shape.fits = frozenset({"scalar", "bool"})
    else:
        low, high = (bound.as_py() for bound in pc.min_max(array).values())
        if kind == pa.float64() and max(-low, high) >= EXACT_MAX:
            return None
        if kind != pa.float64():
            shape.fits = _integer_fits(low, high)
        else:
            shape.fits = _NAN if depth == 1 and low != low else frozenset({"scalar", "float"})
    return shape


def _integer_fits(low: int, high: int) -> frozenset[str]:
    ranges = {"int": (-(2**63), 2**63 - 1), "uint": (0, 2**64 - 1), "float": (-EXACT_MAX, EXACT_MAX)}
    return frozenset(
        {"scalar", *(name for name, (minimum, maximum) in ranges.items() if minimum <= low and high <= maximum)}
    )
