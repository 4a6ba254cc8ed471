"""Fetching remote objects into a full store."""

from unittest.mock import Mock

from zmesh._core.effects import FetchCopy
from zmesh._core.timers import Timers
from zmesh._runtime.node import fetched_copies


def test_retry_state_is_cleared_when_a_retried_fetch_reuses_a_segment(monkeypatch):
    spares, segments = Mock(), Mock(used_bytes=1 << 30)
    spares.take.side_effect = [0, 7]  # a segment becomes free between the two attempts
    segments.accounting.capacity_bytes = 1 << 30
    monkeypatch.setattr(fetched_copies, "Bulk", Mock())
    monkeypatch.setattr(fetched_copies, "RecycledSegments", Mock(return_value=spares))
    effects = [FetchCopy(b"object", 1, 1 << 20, bytes(16))]
    copies = fetched_copies.FetchedCopies(Mock(node=bytes(8)), effects, Timers(), segments, "", None, [], Mock())
    while effects:
        copies.handlers[FetchCopy](effects.pop())
    segments.reuse.assert_called_once_with(7)
    assert not copies._crowded
