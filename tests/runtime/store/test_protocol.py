"""The messages of the segment channel keep the encoding that released nodes and clients use."""

import msgpack
import pytest

from zmesh._runtime.store import protocol


@pytest.mark.parametrize(
    ("message", "verb", "subject"),
    [
        (protocol.HelloRequest(b"peer"), "hello", b"peer"),
        (protocol.RegisterRequest(9), "register", 9),
        (protocol.AllocateRequest(first=9, size=100, count=2), "allocate", [9, 100, 2]),
        (protocol.OpenRequest(9), "open", 9),
        (protocol.UnregisterNotice([9]), "unregister", [9]),
        (protocol.ClosedNotice([(9, 100)]), "closed", [[9, 100]]),
        (protocol.BusyNotice([9]), "busy", [9]),
        (protocol.KeepNotice([9]), "keep", [9]),
        (protocol.LeaveNotice(), "leave", None),
        (protocol.LifelineNotice(), "lifeline", None),
    ],
)
def test_request_encoding_is_stable(message, verb, subject):
    data = msgpack.packb([7, verb, subject])
    assert protocol.encode_request(7, message) == data
    assert protocol.encode_request(*protocol.decode_request(data)) == data


@pytest.mark.parametrize(
    ("reply", "fields", "decode"),
    [
        (protocol.HelloReply(1000, 100), [1000, 100], lambda fields: protocol.HelloReply(*fields)),
        (protocol.RegisteredReply(), [], protocol.decode_allocation_reply),
        (protocol.NoSpaceReply(900, 1000, 3, ""), [900, 1000, 3, ""], protocol.decode_allocation_reply),
        (protocol.SlotsReply(8, 1, 64, [(9, 0)]), [8, "packed", 1, 64, [[9, 0]]], protocol.decode_allocation_reply),
        (protocol.SlotsReply(8, 1, 64, [(9, 0)]), [8, "packed", 1, 64, [[9, 0]]], protocol.decode_open_reply),
        (protocol.FileReply(100, is_copy=False), [100], protocol.decode_open_reply),
        (protocol.FileReply(100, is_copy=True), [100, "copy"], protocol.decode_open_reply),
        (protocol.OpenFailedReply("lost", "dropped"), ["lost", "dropped"], protocol.decode_open_reply),
    ],
)
def test_reply_encoding_is_stable(reply, fields, decode):
    data = msgpack.packb([7, *fields])
    assert protocol.encode_reply(7, reply) == data
    assert type(decode(fields)) is type(reply)
    assert protocol.encode_reply(7, decode(fields)) == data
