"""Dictionary-encoded columns. If their type is ordered, the dictionary gives the order of the values."""

from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Column
from zmesh.data._engine.conversion import arrow_numpy


def is_ordered(kind: pa.DataType) -> bool:
    """Return whether a type is an ordered dictionary type."""
    return bool(pa.types.is_dictionary(kind) and kind.ordered)


def decode(column: Any) -> Any:
    """Decode a dictionary-encoded column. Return anything else unchanged."""
    if isinstance(column, pa.DictionaryArray):
        return column.dictionary_decode()
    if isinstance(column, pa.ChunkedArray) and pa.types.is_dictionary(column.type):
        return pa.chunked_array([chunk.dictionary_decode() for chunk in column.chunks], column.type.value_type)
    return column


def dictionary_of(column: pa.ChunkedArray) -> pa.Array:
    """Return the longest dictionary of a column."""
    return max((chunk.dictionary for chunk in column.chunks), key=len, default=pa.nulls(0, column.type.value_type))


def unify(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Give all chunks of ordered categories one dictionary. Arrow would order it by first appearance.

    If no dictionary contains all others in their order, the column becomes plain values, as in `pandas.concat`.
    """
    if not is_ordered(column.type):
        return column
    dictionary, chunks = dictionary_of(column), []
    for chunk in column.chunks:
        indices = chunk.indices
        if not chunk.dictionary.equals(dictionary):
            ranks = _ranks(chunk.dictionary, dictionary)
            if -1 in ranks or ranks != sorted(ranks):
                return decode(column)
            indices = arrow_numpy.array(np.array(ranks, "int64")).take(indices)
        chunks.append(from_ranks(indices, dictionary, column.type))
    return pa.chunked_array(chunks, column.type)


def from_ranks(ranks: pa.Array, dictionary: pa.Array, kind: pa.DataType) -> pa.Array:
    """Return the categories at these positions of a dictionary."""
    return pa.DictionaryArray.from_arrays(ranks.cast(kind.index_type), dictionary, ordered=kind.ordered)


def ranks_in(values: Column, dictionary: pa.Array) -> pa.Array:
    """Return the position of each value in a dictionary.

    Raises:
        TypeError: A value is not among the categories, so it has no place in their order.
    """
    values = values.combine_chunks() if isinstance(values, pa.ChunkedArray) else values
    encoded = values if isinstance(values, pa.DictionaryArray) else values.dictionary_encode()
    ranks = arrow_numpy.array(np.array(_ranks(encoded.dictionary, dictionary), "int64")).take(encoded.indices)
    for row in np.flatnonzero(arrow_numpy.to_numpy(ranks) < 0)[:1]:
        raise TypeError(
            f"{values[row].as_py()!r} is not one of the ordered categories {dictionary[:20].to_pylist()}; "
            "cast the column to compare its values instead"
        )
    return ranks


def _ranks(values: pa.Array, dictionary: pa.Array) -> list[int]:
    """Return the position of each value, or -1. Arrow cannot look up structs, such as the intervals of pandas."""

    def keys(array: pa.Array) -> list[Any]:
        return [repr(value) if isinstance(value, dict | list) else value for value in array.to_pylist()]

    positions = {key: position for position, key in enumerate(keys(dictionary))}
    return [positions.get(key, -1) for key in keys(values)]
