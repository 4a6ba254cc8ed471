"""A node receives an object only into a segment whose old contents cannot come back from disk."""

from unittest import mock

import pytest

from zmesh._core import effects as fx
from zmesh._core.store.spilling import Spilling, WriteOut
from zmesh._runtime.node import fetched_copies
from zmesh._wire.ids import node_peer

NODE, SIZE = b"n" * 8, 1 << 16


@pytest.mark.parametrize("is_spilled", [False, True])
def test_a_spare_segment_is_reused_unless_it_is_being_spilled(monkeypatch, is_spilled):
    monkeypatch.setattr(fetched_copies, "Bulk", mock.Mock())
    orders, effects, me = [], [], node_peer(NODE)
    segments = mock.Mock(accounting=Spilling(100 * SIZE, 1 << 40, orders), used_bytes=0)
    copies = fetched_copies.FetchedCopies(mock.Mock(node=NODE), effects, mock.Mock(), segments, "", None, [], print)
    segments.accounting.add(1, SIZE, [me], 0.0)
    copies._spares.keep(1, SIZE, 0.0)
    if is_spilled:
        segments.accounting.closed(me, 1, 0, 0.0)  # a late reply to an earlier request to unmap it
        segments.accounting.add(2, 98 * SIZE, [me], 0.0, held=True)
        assert orders == [WriteOut(1, SIZE)]
    effects.append(fx.FetchCopy(b"object", 7, SIZE, me))
    while effects:
        copies.handlers[fx.FetchCopy](effects.pop())
    assert (segments.create.called, segments.reuse.called) == (is_spilled, not is_spilled)
