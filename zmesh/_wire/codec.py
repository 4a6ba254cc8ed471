"""Encodes and decodes messages without interpreting them. A frame is one msgpack array, [code, field, ...].

Each message is one frame, even a batch of 256 tasks: packing a small argument in a list is much cheaper than sending
it as a separate frame. Messages never contain large values, only their locations in shared memory.
"""

from collections.abc import Callable
from operator import attrgetter
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgpack

from zmesh._base.dataclass import fields_of
from zmesh._wire.messages import MESSAGES
from zmesh._wire.schema import malformed
from zmesh.exceptions import RemoteProtocolError, UnknownWordError

_pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def plain_type(kind: Any) -> type[Any]:
    """Return the runtime type that a field with this annotation has after decoding."""
    origin = get_origin(kind)
    if origin in (Annotated, Union, UnionType):
        return plain_type(get_args(kind)[0])
    if origin is Literal:
        return type(get_args(kind)[0])
    return tuple if origin is list else origin or kind


def encoded_bytes(value: Any) -> int:
    """Return how much space a valid value takes in a frame."""
    return len(_pack(value))


class Codec:
    """Encodes and decodes one set of messages. `classes` maps message codes to message classes.

    The field names and types of each class are looked up on first use, and cached.
    """

    def __init__(self, classes: dict[int, type[Any]]) -> None:
        self._classes = classes
        # For each message class, a function that returns (code, *fields) of a message.
        self._fields: dict[type[Any], Callable[[Any], Any]] = {}
        self._types: dict[type[Any], tuple[type[Any], ...]] = {}  # field types of each message class

    def learn_all(self) -> None:
        """Cache the fields of all message classes now, so that forked processes inherit the cache."""
        for cls in self._classes.values():
            if cls not in self._fields:
                self._learn(cls)

    def _learn(self, cls: type[Any]) -> None:
        fields = fields_of(cls)
        names = [name for name, _, _ in fields]
        self._types[cls] = tuple(plain_type(kind) for _, kind, _ in fields)
        self._fields[cls] = attrgetter("CODE", *names) if names else lambda message: (message.CODE,)

    def encode(self, message: Any) -> bytes:
        """Encode a message as a frame. The caller must ensure that msgpack can serialize the message's fields."""
        cls = type(message)
        try:
            fields = self._fields[cls]
        except KeyError:
            self._learn(cls)
            fields = self._fields[cls]
        # The shared Packer is not thread-safe, so callers must hold the lock that guards their sockets.
        return _pack(fields(message))  # type: ignore[no-any-return]

    def decode(self, frame: bytes) -> Any:
        """Decode a frame, and return the message.

        Extra fields are ignored and missing ones take their defaults, so that the handshake of another version of zmesh
        can be read and refused.

        Raises:
            UnknownWordError: The message code is unknown.
            RemoteProtocolError: The frame is not valid msgpack, has too few fields, or has a field of the wrong type.
        """
        try:
            code, *values = msgpack.unpackb(frame, use_list=False, strict_map_key=False)
            cls = self._classes.get(code)
        except Exception as error:  # msgpack raises ValueError, its own classes, RecursionError, UnicodeDecodeError
            raise RemoteProtocolError(f"frame of {len(frame)} bytes is not a message: {type(error).__name__}") from None
        if type(code) is not int:
            raise RemoteProtocolError(f"the code of a frame is {type(code).__name__}, not int")
        if cls is None:
            raise UnknownWordError(f"message code {code} is unknown")
        if tuple(map(type, values)) != self._types.get(cls):
            self._normalize_fields(cls, values)
        return cls(*values)

    def _normalize_fields(self, cls: type[Any], values: list[Any]) -> None:
        """Drop unknown fields, and raise if the remaining ones are too few or have the wrong types."""
        if cls not in self._types:
            self._learn(cls)
        fields, types = fields_of(cls), self._types[cls]
        del values[len(fields) :]
        required = sum(not has_default for _, _, has_default in fields)
        if len(values) < required:
            raise RemoteProtocolError(f"{cls.__name__} has {len(values)} fields, {required} are needed")
        for value, expected in zip(values, types, strict=False):
            if type(value) is not expected and (expected, type(value)) != (float, int):
                type_name = "list" if expected is tuple else expected.__name__
                raise RemoteProtocolError(f"{cls.__name__}: a field is {type(value).__name__}, not {type_name}")

    def checked(self, frame: bytes) -> Any:
        """Decode a frame that may come from any process, and validate all fields, including nested values.

        Raises:
            UnknownWordError, RemoteProtocolError: As in `decode`. RemoteProtocolError is also raised if a field does
                not match its annotation.
        """
        message = self.decode(frame)
        field = malformed(message)
        if field:
            raise RemoteProtocolError(f"{type(message).__name__}.{field} is malformed")
        return message


_host = Codec(MESSAGES)
encode = _host.encode
decode = _host.decode
checked = _host.checked
learn_all = _host.learn_all
