"""What the writers and `streaming_split` use of a `Dataset`, whose methods call them."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

from zmesh.data._engine.execution.report import RunStats
from zmesh.data._engine.operators.columns import Schema
from zmesh.data._engine.plan import Node
from zmesh.data._engine.tables.pieces import Block, Piece


class DatasetLike(Protocol):
    """A plan that can be extended and executed. `Dataset` documents the methods."""

    name: str | None
    _node: Node
    _report: RunStats | None

    def _derive(self, node: Node) -> "DatasetLike": ...

    def _add_step(
        self, name: str, function: Callable[..., Any], options: Mapping[str, Any] | None = None, **attributes: Any
    ) -> "DatasetLike": ...

    def _add_exchange(self, name: str, function: Callable[..., Iterable[Piece]]) -> "DatasetLike": ...

    def _run_for(self, other: "DatasetLike") -> Iterator[Block]: ...

    def repartition(self, *, target_num_rows_per_block: int) -> "DatasetLike":
        """Return the same rows in blocks of this size."""

    def schema(self) -> Schema | None:
        """Return the column names and types."""

    def stats(self) -> str:
        """Return statistics of the last execution."""
