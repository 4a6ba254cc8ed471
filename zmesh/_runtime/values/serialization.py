"""Turns values and functions into bytes and back, with pickle.

A value is pickled once (protocol 5). Its buffers, such as the data of arrays, are not part of the pickle stream. They
are copied once, into a message (`to_inline`) or a shared segment (`write_segment`). The reader receives the buffers as
writable views of private memory. _runtime/store manages the segments, and _core/objects counts the refs inside a value.

    inline    the pickle stream itself (starts with 0x80), or a header (starts with 0x00), the stream, the buffers
    segment   a header, the stream, the buffers

Source: PEP 574 (out-of-band data).
"""

import contextlib
import functools
import io
import pickle
import reprlib
import struct
import sys
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from zmesh._base import hidden_paths
from zmesh._base.dataclass import dataclass
from zmesh._base.functions import closure_of
from zmesh._runtime.host.interrupts import is_from_handler
from zmesh._runtime.host.steps import in_steps
from zmesh._runtime.values import change_detection, host_paths, importability, reducers
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.errors import clip, holds_errors, reduce_error, text_of
from zmesh._runtime.values.state import THREAD
from zmesh.exceptions import LocalProtocolError, SerializationError

_SEARCH_DEPTH_MAX = 6
_SEARCH_OBJECTS_MAX = 2000

INLINE_ALIGN = 16  # the alignment of buffers in an inline value; no NumPy dtype needs more than 16 bytes
_SEGMENT_ALIGN = 64  # the alignment of buffers in a segment: a cache line, and the size of the widest vector loads
# The header contains 0x00, a flag that is set if any buffer was read-only, the number of buffers and the size of the
# pickle stream. The header is followed by the size of each buffer.
_HEAD = struct.Struct("<B?2xIQ")

# Buffers of at least this size are copied by NumPy, which releases the GIL but has more overhead.
_THREADED_COPY_BYTES = 256 * 1024

_PLAIN_TYPES = frozenset((bool, bytes, bytearray, complex, float, int, str, type(None)))

# The opcodes that follow the name of a class or function in a pickle (MEMOIZE, STACK_GLOBAL, MEMOIZE). A pickle without
# these bytes holds only built-in types.
_CLASS = b"\x94\x93\x94"
# A pickler ends a frame after this many bytes, and writes a string of at least this size outside any frame (PEP 3154).
_FRAME_BYTES = 64 * 1024
# A few strings of at least this size are kept as separate chunks. Everything else is collected in one buffer, because
# malloc would not return many small blocks to the system.
_CHUNK_BYTES_MIN, _CHUNKS_MAX = 256 * 1024, 16


@dataclass(slots=True)
class Packed:
    """A pickle stream, and zero-copy views of its out-of-band buffers.

    Attributes:
        chunks: the parts of the pickle stream. A large `bytes` object in the value is one of them, so it is not copied.
        buffers: flat views of the value's own memory, in the order of the stream; valid while the value is unchanged.
        refs: the ObjectRefs inside the value, in order. A ref that occurs twice may be listed only once.
        nbytes: the total size of the stream and the buffers.
    """

    chunks: list[bytes]
    buffers: list[memoryview]
    refs: list[Any]
    nbytes: int

    @property
    def data(self) -> bytes:
        """The pickle stream."""
        return b"".join(self.chunks)


def note_ref(ref: Any) -> None:
    """Record a ref inside the value that this thread is pickling. Called by `ObjectRef.__reduce__`.

    Raises:
        LocalProtocolError: the pickle is not made by zmesh, so the ref could not be counted.
    """
    stack = THREAD.ref_lists
    if not stack:
        raise LocalProtocolError(
            "an ObjectRef or actor handle cannot be pickled by your program, as zmesh could not count it: pass it to a "
            "task, return it from one, or store it with zmesh.put()"
        )
    stack[-1].append(ref)


def current_pickle() -> object | None:
    """Return a token that identifies this thread's current serialization call, or None outside of one."""
    return THREAD.ref_lists[-1] if THREAD.ref_lists else None


def pack(
    value: Any, what: str = "value", known: Mapping[str, Any] | None = None, found: list[type[Any]] | None = None
) -> Packed:
    """Pickle a value. Functions and classes of the script are pickled by value. Thread-safe; runs user code.

    Args:
        value: the value to pickle. Non-contiguous arrays are copied into the stream; contiguous arrays are not copied.
        what: the name of the value in errors, e.g. "args".
        known: the functions and classes that the reader already has in `__main__`, by name.
        found: collects the classes in the value, if it contains anything that is pickled by value.

    Raises:
        SerializationError: a part of the value cannot be pickled; the error's message and `path` attribute identify
            that part.
    """
    pickle_buffers: list[pickle.PickleBuffer] = []
    refs: list[Any] = []
    stack = THREAD.ref_lists
    stack.append(refs)
    try:
        chunks = _dump(value, refs, pickle_buffers, known=known, found=found)
        hidden_paths.note(chunks[0])
        if not pickle_buffers:
            return Packed(chunks, [], refs, sum(map(len, chunks)))
        buffers = list(map(pickle.PickleBuffer.raw, pickle_buffers))
    except Exception as error:
        raise unpicklable(value, what, error) from error
    finally:
        stack.pop()
    return Packed(chunks, buffers, refs, sum(map(len, buffers), sum(map(len, chunks))))


def pack_with_reducer(value: Any, what: str, known: Mapping[str, Any], reducer: Callable[[Any], Any]) -> Packed:
    """Like `pack`, but try `reducer` first on each object. See `by_value.dumps`."""
    from zmesh._runtime.values import by_value

    return _pack_with(by_value.dumps, value, what, known=known, reducer=reducer)


def pack_split(value: Any, what: str) -> tuple[Packed, list[Any], list[Any]]:
    """Like `pack`, but also return the `left_out` and the `instances`. See `by_value.split`."""
    from zmesh._runtime.values import by_value

    left_out: list[Any] = []
    instances: list[Any] = []
    return _pack_with(by_value.split, value, what, left_out=left_out, instances=instances), left_out, instances


def _pack_with(dumps: Callable[..., bytes], value: Any, what: str, **options: Any) -> Packed:
    pickle_buffers: list[pickle.PickleBuffer] = []
    refs: list[Any] = []
    try:
        with THREAD.using(ref_lists=[refs]):
            data = dumps(value, pickle_buffers.append, **options)
        buffers = [buffer.raw() for buffer in pickle_buffers]
    except Exception as error:
        raise unpicklable(value, what, error) from error
    hidden_paths.note(data)
    return Packed([data], buffers, refs, len(data) + sum(view.nbytes for view in buffers))


def _dump(
    value: Any,
    refs: list[Any],
    pickle_buffers: list[pickle.PickleBuffer] | None,
    is_error: bool = False,
    known: Mapping[str, Any] | None = None,
    captured: CapturedGlobals | None = None,
    found: list[type[Any]] | None = None,
) -> list[bytes]:
    """Pickle functions and classes by name if the reader can import them, else by value. Return the stream's chunks.

    Args:
        refs: collects the ObjectRefs in the value.
        pickle_buffers: collects the out-of-band buffers. If None, buffers are copied into the pickle stream.
    """
    buffer_callback = None if pickle_buffers is None else pickle_buffers.append
    if not THREAD.is_inheriting:  # only the other pickler recognizes shared memory
        try:
            file = _dump_by_name(_ErrorPickler if is_error else pickle.Pickler, value, buffer_callback)
            if file.has_classes and not is_error and holds_errors(value):
                refs.clear()
                if pickle_buffers is not None:
                    pickle_buffers.clear()
                file = _dump_by_name(_ErrorPickler, value, buffer_callback)
            return [*file.chunks, file.getvalue()]
        except Exception as error:  # cloudpickle can pickle most of what pickle cannot, such as lambdas
            if isinstance(error, RecursionError | MemoryError) or is_from_handler(error):
                raise
    refs.clear()
    if pickle_buffers is not None:
        pickle_buffers.clear()
    from zmesh._runtime.values import by_value  # like cloudpickle, it is imported only if it is needed

    return [by_value.dumps(value, buffer_callback, known, captured, found=found)]


class _ErrorPickler(pickle.Pickler):
    """A pickler that supports exceptions with custom constructors, however deeply they are nested in a value."""

    def reducer_override(self, value: Any) -> Any:
        """Return a reduce tuple for an exception that needs special handling, or NotImplemented."""
        return reduce_error(value)


class _PlainPickle(io.BytesIO):
    """Collects a pickle, and raises PicklingError as soon as it names a module that the reader cannot import."""

    has_classes = False
    chunks: Sequence[bytes] = ()  # the parts of the stream before those in the buffer

    def write(self, chunk: Any) -> int:
        """Add a frame, or the content of a large string. Searching the latter would take longer than copying it."""
        if type(chunk) is bytes and (len(chunk) < _FRAME_BYTES or chunk.startswith((pickle.PROTO, pickle.FRAME))):
            # `find` is several times faster than `in`, which first tries to convert its operand to an integer.
            unimportable = importability.unimportable()
            if chunk.find(b"__main__") >= 0 or (unimportable and max(map(chunk.find, unimportable)) >= 0):
                raise pickle.PicklingError
            self.has_classes = self.has_classes or chunk.find(_CLASS) >= 0
        elif type(chunk) is bytes and len(chunk) >= _CHUNK_BYTES_MIN and len(self.chunks) < _CHUNKS_MAX:
            self.chunks = (*self.chunks, self.getvalue(), chunk)
            self.truncate(self.seek(0))
            return len(chunk)
        return io.BytesIO.write(self, chunk)


def _dump_by_name(pickler_class: type[pickle.Pickler], value: Any, buffer_callback: Any) -> _PlainPickle:
    file = _PlainPickle()
    pickler = pickler_class(file, 5, buffer_callback=buffer_callback)
    pickler.dispatch_table = reducers.plain_table()
    pickler.dump(value)
    return file


def unpicklable(value: Any, what: str, error: Exception) -> Exception:
    """Return the error to raise for a value whose pickling has raised this one."""
    if isinstance(error, MemoryError) or is_from_handler(error):
        return error
    if isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError):
        return SerializationError(f"{what}: nested too deeply to pickle: use a flatter structure", what)
    if THREAD.is_inheriting and isinstance(error, SerializationError):  # it has refused shared memory
        return SerializationError(f"{what}: {error}", what)
    path, reason = find_unpicklable(value, what)
    if "cannot pickle" in reason.lower():  # e.g. a lock, an open file, a connection or a generator
        reason += ". Such an object cannot leave its process: create it inside the task, or keep it in an actor"
        reason += ". If it belongs to a class of the script, move that class into a module"
    elif "through inheritance" in reason:  # a lock or queue of multiprocessing
        reason += ". Use the one of zmesh.util.multiprocessing"
    return SerializationError(f"{path}: {reason}", path)


# The inline format.


def to_inline(packed: Packed) -> bytes:
    """Join the pickle stream and its buffers into one bytes object. If there are no buffers, return `packed.data`."""
    return b"".join(inline_parts(packed) if packed.buffers else packed.chunks)


def inline_parts(packed: Packed) -> list[bytes | memoryview]:
    """Return the chunks that `to_inline` would join, so that they can be written to a file without copying."""
    if not packed.buffers:
        return [*packed.chunks]
    head = _head(packed)
    parts: list[bytes | memoryview] = [head, *packed.chunks]
    offset = sum(map(len, parts))
    for view in packed.buffers:
        pad = -offset % INLINE_ALIGN
        parts += (bytes(pad), view)
        offset += pad + view.nbytes
    return parts


def unpack_inline(blob: bytes | bytearray, *, read_only: bool = False) -> Any:
    """Return the value that `to_inline` packed. Thread-safe; runs user code.

    Arrays in the value are private copies, or views if `blob` is a bytearray.

    Raises:
        SerializationError: the bytes were not produced by `to_inline`. Exceptions from user code propagate unchanged.
    """
    if blob[:1] == b"\x80":
        return pickle.loads(host_paths.restore(blob, (), host_paths.reported) if host_paths.reported else blob)
    view = memoryview(blob if isinstance(blob, bytearray) else bytearray(blob))
    return load_parts(*split_packed(view.toreadonly() if read_only else view, INLINE_ALIGN))


def dumps_function(
    function: Any,
    what: str = "",
    captured: CapturedGlobals | None = None,
    buffers: list[pickle.PickleBuffer] | None = None,
) -> tuple[bytes, list[Any]]:
    """Pickle a function or class: by name if it can be imported, else by value. Thread-safe; runs user code.

    Any arrays that the function refers to are copied into the pickle. In a notebook, the reader first reloads edited
    modules.

    Args:
        function: a function or class, or a tuple that begins with one.
        what: the name to use in error messages. Defaults to the function's qualified name.
        captured: records the script's globals that are pickled with the function.
        buffers: collects the data of arrays, instead of copying it.

    Returns:
        The pickle, and a list of the ObjectRefs that the function refers to.

    Raises:
        SerializationError: the function refers to something that cannot be pickled.
    """
    refs: list[Any] = []
    first = function
    while type(first) is tuple and first:
        first = first[0]
    edited = change_detection.edited_modules()
    value = change_detection.reload_first(edited, function) if edited else function
    try:
        with THREAD.using(ref_lists=[refs]):
            chunks = _dump(value, refs, buffers, captured=captured)
    except Exception as error:
        name = what or getattr(first, "__qualname__", None) or type(first).__qualname__
        raise unpicklable(first, name, error) from error
    if captured is not None:
        captured.add_callable(first)
        captured.complete()
    hidden_paths.note(data := b"".join(chunks), len(data))
    return data, refs


def dumps_error(error: BaseException) -> tuple[bytes, list[Any]]:
    """Return an exception's pickle and the refs inside it. Thread-safe; runs user code, whose exceptions propagate."""
    refs: list[Any] = []
    with THREAD.using(ref_lists=[refs]):
        return b"".join(_dump(error, refs, None, is_error=True)), refs


# The segment format.


def segment_bytes(packed: Packed) -> int:
    """Return the number of bytes that `write_segment` writes."""
    offset = _HEAD.size + 8 * len(packed.buffers) + sum(map(len, packed.chunks))
    for view in packed.buffers:
        offset += -offset % _SEGMENT_ALIGN + view.nbytes
    return offset


def write_segment(packed: Packed, target: memoryview) -> None:
    """Copy the value into shared memory. Thread-safe; large buffers are copied without the GIL.

    Args:
        packed: the pickled value. Its buffers must not have changed since the value was pickled.
        target: a writable, 64-byte aligned buffer of at least `segment_bytes(packed)` bytes.
    """
    head = _head(packed)
    offset = len(head)
    target[:offset] = head
    for chunk in packed.chunks:
        _copy(target[offset : offset + len(chunk)], chunk)
        offset += len(chunk)
    for view in packed.buffers:
        offset += -offset % _SEGMENT_ALIGN
        _copy(target[offset : offset + view.nbytes], view)
        offset += view.nbytes


def _head(packed: Packed) -> bytes:
    frozen, sizes = False, bytearray()
    for view in packed.buffers:
        frozen |= view.readonly
        sizes += view.nbytes.to_bytes(8, "little")
    return _HEAD.pack(0, frozen, len(packed.buffers), sum(map(len, packed.chunks))) + sizes


def unpack_segment(view: memoryview) -> Any:
    """Return the value in a segment. Thread-safe; runs user code.

    Arrays in the value share memory with `view` and keep `view` alive.

    Args:
        view: a flat byte view of the segment, which may be longer than the value. The caller of `get` may write to this
            memory.

    Raises:
        SerializationError: the segment holds no packed value. Exceptions from user code propagate unchanged.
    """
    return load_parts(*split_packed(view))


def load_parts(stream: memoryview, buffers: list[memoryview], frozen: bool) -> Any:
    """Return the value whose parts `split_packed` has returned."""
    data = host_paths.restore(stream, buffers, host_paths.reported) if host_paths.reported else stream
    if not frozen or stream.readonly:
        return pickle.loads(data, buffers=buffers)
    import numpy

    return _Thawing(io.BytesIO(data), buffers=[numpy.asarray(buffer) for buffer in buffers]).load()


def with_program_paths(value: Any, limits: Mapping[str, str]) -> Any:
    """Return a value as a driver would read it; see `host_paths.restore`. Runs user code."""
    packed = pack(value, "the result")
    restored = host_paths.restore(data := packed.data, packed.buffers, limits)
    return value if restored == data else pickle.loads(restored, buffers=packed.buffers)


class _Thawing(pickle.Unpickler):
    """Unpickles read-only arrays, such as views of pandas data or of `bytes`, as writable arrays.

    The read-only flag only protected the sender's memory, which the receiver does not share.
    """

    def find_class(self, module: str, name: str) -> Any:
        """Wrap NumPy's `_frombuffer` so that it creates writable arrays."""
        loader = super().find_class(module, name)
        return functools.partial(_thawed, loader) if name == "_frombuffer" else loader


def _thawed(from_buffer: Any, buffer: Any, *layout: Any) -> Any:
    """Create an array from the underlying writable buffer, bypassing the unpickler's read-only memoryview."""
    return from_buffer(buffer.obj if type(buffer) is memoryview else buffer, *layout)


def _copy(target: memoryview, source: bytes | memoryview) -> None:
    numpy = sys.modules.get("numpy") if target.nbytes >= _THREADED_COPY_BYTES else None
    if numpy is None:
        target[:] = source
    else:
        to, data = numpy.frombuffer(target, numpy.uint8), numpy.frombuffer(source, numpy.uint8)
        in_steps(
            lambda offset, nbytes: numpy.copyto(to[offset : offset + nbytes], data[offset : offset + nbytes]),
            target.nbytes,
        )


def split_packed(view: memoryview, align: int = _SEGMENT_ALIGN) -> tuple[memoryview, list[memoryview], bool]:
    """Return the stream and the buffers of a packed value, and whether any buffer was read-only."""
    try:
        zero, frozen, count, length = _HEAD.unpack_from(view)
        offset = _HEAD.size + 8 * count
        if zero or not length or offset > view.nbytes:
            raise struct.error
        sizes = struct.unpack_from(f"<{count}Q", view, _HEAD.size)
        stream = view[offset : offset + length]
        offset += length
        buffers = []
        for size in sizes:
            offset += -offset % align
            buffers.append(view[offset : offset + size])
            offset += size
        if offset > view.nbytes:
            raise struct.error
    except struct.error:
        raise SerializationError(f"these {view.nbytes:,} bytes are not a value that zmesh has packed") from None
    return stream, buffers, frozen


# Finding the part of a value that cannot be pickled.


def find_unpicklable(value: Any, what: str) -> tuple[str, str]:
    """Return (path, reason) of the part of a value that cannot be pickled. Never raises; runs user code.

    An example result is ("args[0].lock", "cannot pickle ... object"). The search covers containers, attributes, slots,
    closures and function globals. It stops at 6 levels or 2,000 objects, and then reports the innermost unpicklable
    object found so far.
    """
    failed: set[int] = {id(value)}
    seen: dict[int, Any] = {id(value): value}  # visited objects, kept alive so that their id() is not reused

    def descend(value: Any, path: str, reason: str, depth: int) -> tuple[str, str] | None:
        """Return (path, reason) of the unpicklable part, or None if the failing parts have already been visited."""
        if depth == _SEARCH_DEPTH_MAX:
            return path, reason
        elsewhere = False
        with contextlib.suppress(Exception):  # the `__getstate__` of a class may raise anything
            for name, part in _parts(value, path):
                if type(part) in _PLAIN_TYPES:
                    continue
                if id(part) in seen:
                    elsewhere = elsewhere or id(part) in failed
                    continue
                if len(seen) >= _SEARCH_OBJECTS_MAX:
                    return path, reason
                seen[id(part)] = part
                why = _why_unpicklable(part)
                if why is None:
                    continue
                failed.add(id(part))
                culprit = descend(part, name, why, depth + 1)
                if culprit is not None:
                    return culprit
                elsewhere = True
        return None if elsewhere else (path, reason)

    reason = _why_unpicklable(value) or "cannot be pickled"
    return descend(value, what, reason, 0) or (what, reason)


def _why_unpicklable(value: Any) -> str | None:
    from zmesh._runtime.values import by_value

    error = by_value.failure_of(value)
    return None if error is None else clip(text_of(error), 1024) or type(error).__name__


def _parts(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, object) for the parts that are pickled with `value`."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}[{reprlib.repr(key)}]", item
            yield f"{path}.keys()[{reprlib.repr(key)}]", key
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield f"{path}[{index}]", item
    elif isinstance(value, set | frozenset):
        for item in value:
            yield f"{path}{{{reprlib.repr(item)}}}", item
    if isinstance(value, types.FunctionType):
        yield from _parts_of_function(value, path)
    elif isinstance(value, types.MethodType):
        yield f"{path}.__self__", value.__self__
        yield f"{path}.__func__", value.__func__
    elif isinstance(value, functools.partial):
        yield f"{path}.func", value.func
        yield f"{path}.args", value.args
        yield f"{path}.keywords", value.keywords
    elif isinstance(value, type):
        for name, item in list(vars(value).items()):
            if name not in ("__dict__", "__weakref__"):
                yield f"{path}.{name}", getattr(item, "__func__", item)
    else:
        yield from _parts_of_state(value, path)


def _parts_of_function(function: types.FunctionType, path: str) -> Iterator[tuple[str, Any]]:
    for name, value in closure_of(function).items():
        yield f"{path}.<closure>.{name}", value
    for name in filter(function.__globals__.__contains__, global_names(function.__code__)):
        yield f"{path}.<globals>.{name}", function.__globals__[name]
    yield from _parts(function.__defaults__ or (), f"{path}.__defaults__")
    yield from _parts(function.__kwdefaults__ or {}, f"{path}.__kwdefaults__")


def _parts_of_state(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    cls: Any = type(value)
    if cls.__getstate__ is not object.__getstate__:
        state = value.__getstate__()  # a custom `__getstate__` may exclude attributes from the pickle
    else:
        state = getattr(value, "__dict__", None)
        for base in cls.__mro__:
            slots = base.__dict__.get("__slots__", ())
            for name in (slots,) if isinstance(slots, str) else slots:
                if hasattr(value, name):
                    yield f"{path}.{name}", getattr(value, name)
    if isinstance(state, dict):
        for name, item in state.items():
            yield f"{path}.{name}", item
    elif state is not None:
        yield f"{path}.__getstate__()", state
