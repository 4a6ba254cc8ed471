"""Preprocessors that split strings into tokens and count them. Nulls stay null."""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from zmesh._base.validation import as_integer
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessor import Preprocessor
from zmesh.data.preprocessors._columns import (
    ColumnPreprocessor,
    column_names,
    most_frequent,
    to_array,
    value_counts,
    vector_column,
)

Tokenize = Callable[[str], list[str]]


def _position(token: object, size: int) -> int:
    """Return the position of a token in a hashed vector. The hash is Ray's, so that trained models carry over."""
    return int.from_bytes(hashlib.sha256(str(token).encode()).digest()) % size


def _counts(positions: list[int], size: int) -> Any:
    return np.bincount(np.array(positions, np.int64), minlength=size)


class Tokenizer(ColumnPreprocessor):
    """Replaces each text by the list of its tokens. Needs no fitting.

    Args:
        tokenization_fn: Takes a text and returns its tokens. Default: split at each space.
    """

    _is_fittable = False

    def __init__(
        self,
        columns: Sequence[str],
        tokenization_fn: Tokenize | None = None,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        self.tokenization_fn = tokenization_fn

    def _encode(self, name: str, tokens: list[str]) -> Any:
        return tokens

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        split = self.tokenization_fn or (lambda text: text.split(" "))
        results = [None if pd.isna(text) else self._encode(name, split(text)) for text in values]
        return pd.Series(results, values.index, dtype=object)


class HashingVectorizer(Tokenizer):
    """Replaces each text by a vector of `num_features` token counts, indexed by a hash. Needs no fitting."""

    def __init__(
        self,
        columns: Sequence[str],
        num_features: int,
        tokenization_fn: Tokenize | None = None,
        *,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, tokenization_fn, output_columns)
        num_features = as_integer("num_features", num_features, error=ValueError)
        self.num_features = num_features

    def _encode(self, name: str, tokens: list[str]) -> Any:
        return _counts([_position(token, self.num_features) for token in tokens], self.num_features)


class CountVectorizer(Tokenizer):
    """Replaces each text by a vector of token counts, with the most frequent token of the column first.

    Args:
        max_features: Count only this many of the most frequent tokens. Default: all.
    """

    _is_fittable = True

    def __init__(
        self,
        columns: Sequence[str],
        tokenization_fn: Tokenize | None = None,
        max_features: int | None = None,
        *,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, tokenization_fn, output_columns)
        max_features = as_integer("max_features", max_features, special={None: "all"}, error=ValueError)
        self.max_features = max_features

    def _fit(self, ds: Dataset) -> None:
        tokens = Tokenizer(self.columns, self.tokenization_fn).transform(ds)
        for name, counts in value_counts(tokens, self.columns, split_lists=True).items():
            kept = most_frequent(counts, self.max_features or len(counts))
            self.stats_[f"token_positions({name})"] = {token: position for position, token in enumerate(kept)}

    def _encode(self, name: str, tokens: list[str]) -> Any:
        positions = self.stats_[f"token_positions({name})"]
        return _counts([positions[token] for token in tokens if token in positions], len(positions))


class FeatureHasher(Preprocessor):
    """Adds a vector of `num_features` sums to each row, indexed by a hash of the column names. Needs no fitting.

    Args:
        columns: Columns that are each named after a token and hold its count.
        num_features: The length of the vector.
        output_column: The name of the new column.
    """

    _is_fittable = False

    def __init__(self, columns: Sequence[str], num_features: int, output_column: str) -> None:
        num_features = as_integer("num_features", num_features, error=ValueError)
        self.columns = column_names("columns", columns)
        self.num_features, self.output_column = num_features, output_column

    def _transform_pandas(self, df: pd.DataFrame) -> pd.DataFrame:
        counts = np.column_stack([to_array(df[name]) for name in self.columns])
        vectors = np.zeros((len(df), self.num_features), np.result_type(counts.dtype, np.int64))
        for index, name in enumerate(self.columns):
            vectors[:, _position(name, self.num_features)] += counts[:, index]
        return df.assign(**{self.output_column: vector_column(self, vectors, df.index)})
