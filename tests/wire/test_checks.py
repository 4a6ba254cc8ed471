"""A node validates every field of a message that it receives, and rejects malformed messages."""

from typing import Any

import msgpack
import pytest

from zmesh._wire import messages as m
from zmesh._wire.codec import checked, encode
from zmesh.exceptions import RemoteProtocolError, UnknownWordError

PEER, OID = b"p" * 16, b"o" * 28


@pytest.mark.parametrize(
    "message",
    [
        m.Promote(1, [[OID, m.STORED, [7, 100, PEER], [OID]], [OID, m.PENDING, None, []]]),
        m.Resolve([[OID, m.ERROR, ["ObjectLostError", "gone", {"x": 1}], []]]),
        m.Hold(0, [[OID, PEER]]),
        m.Release([[OID, 2, True]]),
        m.Demand(PEER, {"CPU": 10_000}, 3),
        m.Steal(1, {}, 0),
        m.Done([[1, 0, m.ITEM, [0, m.INLINE, b"", []]], [2, 0, m.INLINE, b"v", [OID]]], [[0, 0.5]], [OID, [1, 0]]),
    ],
    ids=lambda message: type(message).__name__,
)
def test_well_formed_message_is_accepted(message: Any) -> None:
    assert type(checked(encode(message))) is type(message)


@pytest.mark.parametrize(
    ("message", "where"),
    [
        (m.Promote(1, [[OID, m.STORED, [7, 100], []]]), "Promote.objects"),
        (m.Promote(1, [[OID, 9, None, []]]), "Promote.objects"),
        (m.Promote(1, [[OID, m.INLINE, "text", []]]), "Promote.objects"),
        (m.Promote(1, [7]), "Promote.objects"),
        (m.Hold(0, [[OID, PEER, 1]]), "Hold.holders"),
        (m.Hold(0, [[OID[:-1], PEER]]), "Hold.holders"),
        (m.Hold(1 << 63, []), "Hold.request"),
        (m.Release([[OID, 0, True]]), "Release.objects"),
        (m.Release([[OID, 1, 1]]), "Release.objects"),
        (m.Demand(PEER, {"CPU": -1}, 3), "Demand.shape"),
        (m.Demand(PEER, {"CPU": True}, 3), "Demand.shape"),
        (m.Demand(PEER, {}, -3), "Demand.workers"),
        (m.Steal(1, {}, float("nan")), "Steal.credit_s"),
        (m.Done([[1, 0, m.INLINE]], [], []), "Done.results"),
        (m.Done([[1, 0, m.MANY, [[m.INLINE, b"v"]]]], [], []), "Done.results"),
        (m.Hello("driver", 0), "Hello.pid"),
    ],
    ids=str,
)
def test_malformed_message_is_rejected_with_the_field_name(message: Any, where: str) -> None:
    with pytest.raises(RemoteProtocolError, match=f"{where} is malformed"):
        checked(encode(message))


def test_unknown_message_code_raises_a_distinct_error() -> None:
    with pytest.raises(UnknownWordError):
        checked(msgpack.packb([999]))
