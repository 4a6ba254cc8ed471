"""Describes what built-in steps do to the columns, for the optimizer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from zmesh.data.expressions import Expr


@dataclass(frozen=True, eq=False)
class Operation:
    """What is known about a step.

    Attributes:
        reads: The columns that must exist in its input.
    """

    reads: Sequence[str]

    def columns_after(self, before: Sequence[str]) -> list[str]:
        """Return the columns of the output, given those of the input."""
        return list(before)


class Inspect(Operation):
    """Passes on all rows and columns."""


class Reduce(Operation):
    """Computes other rows from the columns that it reads."""


class Select(Operation):
    """Keeps the columns that it reads."""

    def columns_after(self, before: Sequence[str]) -> list[str]:
        """See `Operation`."""
        return list(self.reads)


class Drop(Operation):
    """Removes the columns that it reads."""

    def columns_after(self, before: Sequence[str]) -> list[str]:
        """See `Operation`."""
        return [name for name in before if name not in self.reads]


@dataclass(frozen=True, eq=False)
class Filter(Operation):
    """Keeps the rows for which a condition is true."""

    condition: Expr


@dataclass(frozen=True, eq=False)
class Compute(Operation):
    """Adds or replaces columns."""

    expressions: Mapping[str, Expr]

    def columns_after(self, before: Sequence[str]) -> list[str]:
        """See `Operation`."""
        return list(dict.fromkeys([*before, *self.expressions]))


@dataclass(frozen=True, eq=False)
class Rename(Operation):
    """Renames columns, given {old name: new name}."""

    names: Mapping[str, str]

    def columns_after(self, before: Sequence[str]) -> list[str]:
        """See `Operation`."""
        return [self.names.get(name, name) for name in before]
