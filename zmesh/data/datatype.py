"""`DataType`: column types, as in Ray Data. Arrow types and their names are also accepted in its place."""

import builtins
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._base.ray_variants import has_ray_attributes

_ARROW_TYPES = {int: pa.int64(), float: pa.float64(), str: pa.string(), bool: pa.bool_(), bytes: pa.binary()}
_DEFAULT_UNITS = {"timestamp": "us", "duration": "us", "time32": "s", "time64": "us", "date32": None, "date64": None}


def _factory(arrow_type: Callable[[], pa.DataType]) -> "classmethod[DataType, [], DataType]":
    return classmethod(lambda cls: cls(arrow_type()))


def _predicate(*kinds: str) -> Callable[["DataType"], bool]:
    """Return a method that tests whether `pyarrow.types.is_<kind>` holds for any of `kinds`."""
    return lambda self: any(getattr(pa.types, f"is_{kind}")(self._kind) for kind in kinds)


@has_ray_attributes("is_tensor_type", "tensor", "variable_shaped_tensor")
class DataType:
    """A column type, created as `DataType.int64()`, or from a type of Arrow, NumPy or Python, as in `DataType(int)`.

    Instances are equal if their Arrow types are equal.
    """

    # `_kind` is the Arrow type, and `_given` the NumPy or Python type that was passed, if any. Both names are part of
    # pickles and cache keys.
    _given: Any = None

    def __init__(self, kind: pa.DataType | np.dtype[Any] | type) -> None:
        if isinstance(kind, np.dtype):
            self._given, self._kind = kind, pa.from_numpy_dtype(kind)
        elif kind in _ARROW_TYPES:
            self._given, self._kind = kind, _ARROW_TYPES[kind]
        else:
            self._kind = kind

    @classmethod
    def from_arrow(cls, arrow_type: pa.DataType) -> "DataType":
        """Create a `DataType` from an Arrow type."""
        return cls(arrow_type)

    @classmethod
    def from_numpy(cls, numpy_dtype: np.dtype[Any] | type | str) -> "DataType":
        """Create a `DataType` from a NumPy type or its name."""
        return cls(np.dtype(numpy_dtype))

    @classmethod
    def infer_dtype(cls, value: object) -> "DataType":
        """Return the type of a NumPy scalar, of the elements of a NumPy array, or Arrow's type for another value."""
        return cls(value.dtype if isinstance(value, np.ndarray | np.generic) else pa.scalar(value).type)

    @classmethod
    def list(cls, value_type: "DataType") -> "DataType":
        """Create a list type."""
        return cls(pa.list_(value_type._kind))

    @classmethod
    def large_list(cls, value_type: "DataType") -> "DataType":
        """Create a list type with 64-bit offsets."""
        return cls(pa.large_list(value_type._kind))

    @classmethod
    def fixed_size_list(cls, value_type: "DataType", list_size: int) -> "DataType":
        """Create a list type with a fixed length."""
        return cls(pa.list_(value_type._kind, list_size))

    @classmethod
    def struct(cls, fields: Sequence[tuple[str, "DataType"]]) -> "DataType":
        """Create a struct type from (name, type) pairs."""
        return cls(pa.struct([(name, kind._kind) for name, kind in fields]))

    @classmethod
    def map(cls, key_type: "DataType", value_type: "DataType") -> "DataType":
        """Create a map type."""
        return cls(pa.map_(key_type._kind, value_type._kind))

    @classmethod
    def temporal(cls, temporal_type: str, unit: str | None = None, tz: str | None = None) -> "DataType":
        """Create a "timestamp", "duration", "time32", "time64", "date32" or "date64" type.

        The default unit is "s" for time32, and otherwise "us". Dates have no unit, and `tz` is for timestamps.
        """
        name = temporal_type.lower()
        if name not in _DEFAULT_UNITS:
            raise ValueError(f"temporal_type must be one of {', '.join(_DEFAULT_UNITS)}; got {temporal_type!r}")
        units = [unit or _DEFAULT_UNITS[name]] if _DEFAULT_UNITS[name] else []
        return cls(getattr(pa, name)(*units, *([tz] if name == "timestamp" else [])))

    def to_arrow_dtype(self) -> pa.DataType:
        """Return the Arrow type."""
        return self._kind

    def to_numpy_dtype(self) -> np.dtype[Any]:
        """Return the NumPy type, which is `object` for Python types and for those that NumPy lacks."""
        if isinstance(self._given, np.dtype):
            return self._given
        if self.is_python_type():
            return np.dtype(object)
        converted: np.dtype[Any] = pa.array([], self._kind).to_numpy(zero_copy_only=False).dtype
        return converted

    def to_python_type(self) -> type:
        """Return the Python type that this type was created from.

        Raises:
            ValueError: It was created from an Arrow or NumPy type.
        """
        if not isinstance(self._given, type):
            raise ValueError(f"{self} was not made from a Python type")
        return self._given

    def is_arrow_type(self) -> builtins.bool:
        """Return whether this type was created from an Arrow type."""
        return self._given is None

    def is_numpy_type(self) -> builtins.bool:
        """Return whether this type was created from a NumPy type."""
        return isinstance(self._given, np.dtype)

    def is_python_type(self) -> builtins.bool:
        """Return whether this type was created from a Python type."""
        return isinstance(self._given, type)

    def __eq__(self, other: object) -> builtins.bool:
        return isinstance(other, DataType) and self._kind == other._kind

    def __hash__(self) -> int:
        return hash(self._kind)

    def __repr__(self) -> str:
        if self.is_arrow_type():
            return f"DataType(arrow:{self._kind})"
        return f"DataType(numpy:{self._given})" if self.is_numpy_type() else f"DataType(python:{self._given.__name__})"

    is_binary_type = _predicate("binary", "large_binary", "fixed_size_binary", "binary_view")
    is_boolean_type = _predicate("boolean")
    is_floating_type = _predicate("floating")
    is_integer_type = _predicate("integer")
    is_list_type = _predicate("list", "large_list", "fixed_size_list", "list_view", "large_list_view")
    is_map_type = _predicate("map")
    is_nested_type = _predicate("nested")
    is_null_type = _predicate("null")
    is_numerical_type = _predicate("integer", "floating", "decimal")
    is_string_type = _predicate("string", "large_string", "string_view")
    is_struct_type = _predicate("struct")
    is_temporal_type = _predicate("temporal")
    is_uint64_type = _predicate("uint64")

    int8 = _factory(pa.int8)
    int16 = _factory(pa.int16)
    int32 = _factory(pa.int32)
    int64 = _factory(pa.int64)
    uint8 = _factory(pa.uint8)
    uint16 = _factory(pa.uint16)
    uint32 = _factory(pa.uint32)
    uint64 = _factory(pa.uint64)
    float16 = _factory(pa.float16)
    float32 = _factory(pa.float32)
    float64 = _factory(pa.float64)
    string = _factory(pa.string)
    large_string = _factory(pa.large_string)
    binary = _factory(pa.binary)
    date32 = _factory(pa.date32)
    date64 = _factory(pa.date64)
    bool = _factory(pa.bool_)
