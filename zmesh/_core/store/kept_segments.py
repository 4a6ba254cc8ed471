"""Tracks the local segments that hold shared objects owned on other nodes.

Each segment is kept until its object is freed or the owner's node is gone.
"""

from collections.abc import Callable, Iterator
from typing import Any

from zmesh._core.effects import DropSegments, Effect
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import KeepSegments


class KeptSegments:
    """The segments that one node keeps for objects owned on other nodes."""

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        self._homes: dict[int, NodeID] = {}  # for each segment, the node of the process that owns the object in it
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            KeepSegments: lambda node, m, now: self._homes.update(dict.fromkeys(m.segments, node))
        }

    def __iter__(self) -> Iterator[int]:
        return iter(self._homes)

    def __len__(self) -> int:
        return len(self._homes)

    def free(self, segment: int) -> None:
        """Stop tracking a segment whose object was freed."""
        self._homes.pop(segment, None)

    def node_gone(self, node: NodeID) -> None:
        """Free the segments kept for a lost node, because that node's reference counts are lost too."""
        lost = [segment for segment, home in self._homes.items() if home == node]
        for segment in lost:
            del self._homes[segment]
        if lost:
            self._effects.append(DropSegments(lost))
