"""Messages survive encoding and decoding, and invalid frames are rejected."""

import dataclasses
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode, plain_type
from zmesh._wire.ids import node_peer, object_id, split_object_id
from zmesh.exceptions import RemoteProtocolError

VALUES = {
    int: st.integers(0, 2**63),
    float: st.floats(allow_nan=False),
    bytes: st.binary(max_size=40),
    str: st.text(max_size=20),
    bool: st.booleans(),
    tuple: st.lists(st.one_of(st.integers(0, 99), st.binary(max_size=5), st.none()), max_size=4),
    dict: st.dictionaries(st.text(max_size=5), st.integers(0, 10**9), max_size=4),
}


def tuples(value: Any) -> Any:
    """Return a value as it comes off the wire: lists are tuples."""
    return tuple(value) if isinstance(value, list) else value


@pytest.mark.parametrize("cls", m.MESSAGES.values(), ids=lambda cls: cls.__name__)
@given(data=st.data())
def test_every_message_round_trips(cls: type[Any], data: st.DataObject) -> None:
    message = cls(*(data.draw(VALUES[plain_type(field.type)]) for field in dataclasses.fields(cls)))
    decoded = decode(encode(message))
    assert type(decoded) is cls
    for field in dataclasses.fields(cls):
        assert getattr(decoded, field.name) == tuples(getattr(message, field.name))


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected_or_decode_to_a_valid_message(frame: bytes) -> None:
    try:
        decoded = decode(frame)
    except RemoteProtocolError:
        return
    assert type(decoded) in m.MESSAGES.values()


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ([999], "unknown"),
        ([-1], "unknown"),
        (["x"], "is str, not int"),
        ([], "not a message"),
        ([m.WorkerFree.CODE], "1 are needed"),
        ([m.WorkerFree.CODE, "seven"], "is str, not int"),
        ([m.Work.CODE, {}, []], "is dict, not list"),
        (7, "not a message"),
    ],
)
def test_invalid_frame_is_rejected_with_the_reason(fields: Any, why: str) -> None:
    with pytest.raises(RemoteProtocolError, match=why):
        decode(msgpack.packb(fields))


def test_extra_fields_are_ignored_and_missing_ones_take_their_default() -> None:
    code = m.Detach.CODE
    assert decode(msgpack.packb([code, b"v", 3, True, False, False, "new", 9])) == m.Detach(b"v", 3, True)
    assert decode(msgpack.packb([code, b"v", 3])) == m.Detach(b"v", 3, False)


def test_integer_is_accepted_in_a_float_field() -> None:
    code = m.Steal.CODE
    assert decode(msgpack.packb([code, 1, {}, 2])).credit_s == 2


def test_object_id_encodes_its_owner_sequence_number_and_index() -> None:
    owner = node_peer(b"n" * 8)
    assert split_object_id(object_id(owner, 2**40, 7)) == (owner, 2**40, 7)
