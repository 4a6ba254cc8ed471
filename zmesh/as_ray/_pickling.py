"""`ray.cloudpickle`, which also pickles refs and actor handles. As in Ray, they then live until this process ends."""

import io
from typing import Any, BinaryIO

import cloudpickle

from zmesh import actor
from zmesh._runtime.session import object_ref

_pinned: dict[bytes, object] = {}  # {ObjectID: ref or handle}: nothing can count the copies of a pickle


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle is Any to mypy
    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, object_ref.ObjectRef | actor.ActorHandle):
            return super().reducer_override(value)
        session = value._session
        session.check_open()
        session.promote([value._entry])
        oid = session.object_id(value._entry)
        _pinned.setdefault(oid, value)
        if isinstance(value, actor.ActorHandle):
            return actor._borrow, (oid, value._description)
        return object_ref._borrow, (oid,)


def dump(obj: Any, file: BinaryIO, protocol: int | None = None, buffer_callback: Any = None) -> None:
    """Pickle an object into a file."""
    _Pickler(file, protocol=protocol, buffer_callback=buffer_callback).dump(obj)


def dumps(obj: Any, protocol: int | None = None, buffer_callback: Any = None) -> bytes:
    """Return the pickle of an object."""
    file = io.BytesIO()
    dump(obj, file, protocol, buffer_callback)
    return file.getvalue()
