"""Replaces the bytecode in stored pickles. It runs none of their code, and keeps all their other opcodes."""

import builtins
import dataclasses
import io
import itertools
import marshal
import pickle
import pickletools
import re
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, ClassVar

import msgpack
import numpy
from zmesh_bytecode import PYTHON, Fields, NotMigratedError, StoredCode, recompile

from zmesh import stored
from zmesh._runtime.values import serialization

CHECKSUM_BYTES = 4
_HAS_CODE = re.compile(rb"cloudpickle")
_CONSTANTS = ("complex", "Ellipsis", "frozenset", "slice")  # of builtins, which code may hold
_CONSTANTS_FIELD, _QUALNAME_FIELD = 7, 12  # among the arguments of CodeType
_NESTED = {"task_error": 0, "unpack_error": 0, "_open": 1}  # {function: the argument that holds another pickle}
_OBJECT_COLUMNS = ("Objects", "Dicts")  # the Arrow types of Data whose cells are pickles
_KNOWN_PACKAGES = ("zmesh", "cloudpickle", "dataclasses", "pyarrow")


class Migration:
    """Converts what one Python has stored. The methods raise NotMigratedError, and return equal bytes for no change.

    Args:
        sources: Further files in which to look for the stored functions.
    """

    def __init__(self, old_python: str, sources: Sequence[str] = ()) -> None:
        self._old_python, self._sources = old_python, sources

    def file(self, content: bytes) -> bytes:
        """Convert a file of a `Store`, of `memo=` or of `Searcher.save`."""
        start = stored.check_header(content, "it")
        body, checksum = content[:-CHECKSUM_BYTES], content[-CHECKSUM_BYTES:]
        if _checksum(body) != checksum:
            return self.stream(content) if start or b"zmesh." in content else content  # or it is not zmesh's
        if body[start:].startswith(pickle.PROTO):
            body = body[:start] + self.stream(body[start:])
        else:
            stream, buffers, is_frozen = serialization.split_packed(
                memoryview(bytearray(body[start:])), serialization.INLINE_ALIGN
            )
            views = [view.toreadonly() if is_frozen else view for view in buffers]
            packed = serialization.Packed([self.stream(bytes(stream), views)], views, [], 0)
            body = b"".join([body[:start], *serialization.inline_parts(packed)])
        return body + _checksum(body)

    def stream(self, content: bytes, buffers: Sequence[memoryview] = ()) -> bytes:
        """Convert one pickle, and keep whatever follows it. Its out-of-band buffers stay as they are."""
        if not (content.startswith(pickle.PROTO) and any(map(_HAS_CODE.search, [content, *buffers]))):
            return content
        unframed = _edited(content, {at: b"" for opcode, _, at in _opcodes(content) if opcode == "FRAME"})
        scan = _Scan(unframed, buffers)
        edits, problems = {}, []
        for code in scan.codes:
            try:
                edits[code.position] = pickle.POP + pickle.POP + self._load_of(code, scan)
            except NotMigratedError as error:
                problems.append(str(error))
        if problems:
            raise NotMigratedError("; ".join(dict.fromkeys(problems)))
        for _, value, at in _opcodes(unframed):
            is_nested = isinstance(value, bytes) and (value in scan.nested or value.startswith(stored.HEADER))
            if is_nested and (converted := self._nested(value)) != value:
                edits[at] = _push(converted)
        for offsets, cells in scan.columns:
            edits |= self._column(offsets, cells)
        return _edited(unframed, edits) if edits else content

    def _column(self, offsets: "_Anything", content: "_Anything") -> dict[int, bytes]:
        """Return the edits that replace the two Arrow buffers of an object column."""
        ends = numpy.frombuffer(offsets.arguments[0], "<i4").tolist()
        cells = [bytes(content.arguments[0][start:end]) for start, end in itertools.pairwise(ends)]
        if (converted := [*map(self.stream, cells)]) == cells:
            return {}
        new_ends = numpy.array([0, *itertools.accumulate(map(len, converted))], "<i4")
        replacements = {offsets.position: new_ends.tobytes(), content.position: b"".join(converted)}
        return {at: pickle.POP + _push(value) + pickle.TUPLE1 + pickle.REDUCE for at, value in replacements.items()}

    def _nested(self, value: bytes) -> bytes:
        if value.startswith(pickle.PROTO):
            return self.stream(value)
        *details, cause = msgpack.unpackb(value)  # the error of a task, in format 1
        return bytes(msgpack.packb([*details, cause and self.stream(cause)]))

    def _load_of(self, code: "_Code", scan: "_Scan") -> bytes:
        """Return the opcodes that load code for this Python."""
        if code.is_constant and not code.has_function:
            return pickle.NONE
        sources = [*scan.paths, *self._sources]
        compiled = marshal.dumps(recompile(code.stored, sources, [*scan.classes()], self._old_python))
        version = pickle.UNICODE + PYTHON.encode() + b"\n"
        return pickle.GLOBAL + b"zmesh.stored\ncode\n" + version + _push(compiled) + pickle.TUPLE2 + pickle.REDUCE


@dataclasses.dataclass(eq=False)
class _Code:
    """The call in a pickle that creates bytecode. In format 1, code is also created as a constant of other code."""

    stored: StoredCode
    position: int
    is_constant: bool = False
    has_function: bool = False


class _Anything:
    """Stands for any class, function or instance in a pickle, and runs none of its code.

    Attributes:
        name: Of a class or function in a known package, or of the one that has made this.
        arguments, position: Of the call that has made this.
    """

    name = ""
    arguments: Any = ()
    position = 0
    state: Any = None

    def __new__(cls, *arguments: Any, **keywords: Any) -> "_Anything":
        return object.__new__(_Anything)

    def __call__(self, *arguments: Any, **keywords: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        self.state = state

    __setitem__ = append = extend = add = __call__


def _named(name: str) -> _Anything:
    thing = _Anything()
    thing.name = name
    return thing


class _Scan(pickle._Unpickler):
    """Finds the bytecode of other Pythons in a pickle, the pickles inside it, and what leads to its source."""

    def __init__(self, unframed: bytes, buffers: Iterable[memoryview]) -> None:
        self._file = io.BytesIO(unframed)
        super().__init__(self._file, buffers=itertools.chain(buffers, itertools.repeat(b"")))
        self.codes: list[_Code] = []
        self.nested: set[bytes] = set()
        self.columns: list[tuple[_Anything, _Anything]] = []  # the buffers with their offsets and their cells
        self.paths = [value for _, value, _ in _opcodes(unframed) if isinstance(value, str) and value.endswith(".py")]
        self.load()

    def find_class(self, module: str, name: str) -> Any:
        if module == "builtins" and name in _CONSTANTS:
            return getattr(builtins, name)
        if (module, name) == ("builtins", "getattr"):
            return lambda owner, _: owner  # a method stands for its class
        return _named(name if module.partition(".")[0] in _KNOWN_PACKAGES else "")

    def classes(self) -> Iterator[Fields]:
        """Yield the fields of the dataclasses and named tuples that are stored by value."""
        for body in self.memo.values():
            if type(body) is dict and "__dataclass_fields__" in body:
                yield {name: _described(field.state[1]) for name, field in body["__dataclass_fields__"].items()}
            elif type(body) is dict and "_field_defaults" in body:
                yield body["_fields"]

    def load_newobj(self) -> None:
        self.stack.pop()
        self.stack.append(_named(self.stack.pop().name))

    def load_reduce(self) -> None:
        arguments, function = self.stack.pop(), self.stack.pop()
        is_real = not isinstance(function, _Anything)
        self.stack.append(function(*arguments) if is_real else self._call(function.name, arguments))

    def _call(self, name: str, arguments: Any) -> Any:
        if name in ("find", "_builtin_type"):
            return _named(arguments[0].rpartition(":")[2])
        if name == "MethodType":
            return arguments[1]
        if name == "code" and arguments[0] != PYTHON:
            return self._found({"python": arguments[0], "marshalled": arguments[1]})
        if name == "CodeType" and not arguments[_QUALNAME_FIELD].startswith(stored.UNUSED_CODE):
            fields = [*arguments]
            fields[_CONSTANTS_FIELD] = tuple(getattr(one, "stored", one) for one in fields[_CONSTANTS_FIELD])
            return self._found({"fields": tuple(fields)})
        if name in _NESTED and arguments[_NESTED[name]]:
            self.nested.add(arguments[_NESTED[name]])
        for argument in arguments if name else ():
            if isinstance(argument, _Code):
                argument.has_function = True
        if name == "_restore_array":
            self._find_columns(arguments[0])
        made = _named(name if name in (*_OBJECT_COLUMNS, "attribute_of") else "")
        made.arguments, made.position = arguments, self._file.tell() - 1
        return made

    def _find_columns(self, array: tuple[Any, ...]) -> None:
        kind, _, _, _, buffers, children, dictionary = array
        if kind.name in _OBJECT_COLUMNS and all(buffers[1:]):
            self.columns.append((buffers[1], buffers[2]))
        for inner in filter(None, [*children, dictionary]):
            self._find_columns(inner)

    def _found(self, description: StoredCode) -> _Code:
        self.codes.append(code := _Code(description, self._file.tell() - 1))
        constants = description["fields"][_CONSTANTS_FIELD] if "fields" in description else ()
        for inner in self.codes:
            if any(inner.stored is constant for constant in constants):
                inner.is_constant = True
        return code

    dispatch: ClassVar[dict[int, Any]] = pickle._Unpickler.dispatch | {
        pickle.REDUCE[0]: load_reduce,
        pickle.NEWOBJ[0]: load_newobj,
    }


def _described(field: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return what determines the generated methods, from the attributes of a stored `dataclasses.Field`."""
    options = {
        name: field[name] for name in ("init", "repr", "hash", "compare", "kw_only") if not _is_missing(field[name])
    }
    options |= {name: int for name in ("default", "default_factory") if not _is_missing(field[name])}
    return field["_field_type"].arguments[0], options


def _is_missing(value: Any) -> bool:
    if not isinstance(value, _Anything):
        return False
    return value.name == "_MISSING_TYPE" or (value.name == "attribute_of" and value.arguments[1] == "MISSING")


def _opcodes(content: bytes) -> list[tuple[str, Any, int]]:
    return [(opcode.name, value, at or 0) for opcode, value, at in pickletools.genops(content)]


def _edited(content: bytes, edits: dict[int, bytes]) -> bytes:
    """Replace the opcodes at some positions."""
    starts = [at for _, _, at in _opcodes(content)]
    return b"".join(edits.get(at, content[at:end]) for at, end in itertools.pairwise([*starts, len(content)]))


def _push(value: bytes) -> bytes:
    return pickle.BINBYTES8 + struct.pack("<Q", len(value)) + value


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "little")
