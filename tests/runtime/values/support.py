"""Helpers for the serialization tests."""

from typing import Any

from zmesh._runtime.values import serialization
from zmesh._runtime.values.serialization import pack, to_inline, unpack_inline


class Ref:
    """Pickles as an ObjectRef does."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __reduce__(self) -> tuple[Any, ...]:
        serialization.note_ref(self)
        return Ref, (self.number,)


def inline(value: Any) -> Any:
    return unpack_inline(to_inline(pack(value)))
