"""Values and functions survive a round trip, and errors name the part that cannot be pickled."""

import contextlib
import contextvars
import functools
import os
import pickle
import socket
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import threading
from typing import Any

import numpy as np
import pytest

from tests.runtime.values.support import Ref, inline
from zmesh._runtime.values import serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.serialization import pack, to_inline, unpack_inline
from zmesh.exceptions import (
    LocalProtocolError,
    SerializationError,
)


class Model:
    def __init__(self, **parts: Any) -> None:
        self.__dict__.update(parts)


class Slotted:
    __slots__ = ("inner",)

    def __init__(self, inner: Any) -> None:
        self.inner = inner


def segment(value: Any) -> Any:
    packed = pack(value)
    memory = np.zeros(serialization.segment_bytes(packed) + 1000, np.uint8)
    serialization.write_segment(packed, memoryview(memory))
    return serialization.unpack_segment(memoryview(memory))


VALUES = {
    "none": None,
    "nested": {"a": [1, (2.5, "x")], b"b": {3, 4}},
    "bytes": b"\x00" * 100_000,
    "bytearray": bytearray(b"abc"),
    "array": np.arange(1000.0).reshape(10, 100),
    "fortran": np.asfortranarray(np.arange(12).reshape(3, 4)),
    "strided": np.arange(100)[::3],
    "empty array": np.zeros((0, 3)),
    "scalar array": np.array(3.5),
    "objects": np.array([1, "two", None], dtype=object),
    "records": np.array([(1, 2.0)], dtype=[("a", "i4"), ("b", "f8")]),
    "several": [np.arange(3, dtype=np.uint8), np.arange(5, dtype=np.complex128), b"z"],
    "dates": np.array(["2024-01-01"], dtype="datetime64[D]"),
}


def assert_same(first: Any, other: Any) -> None:
    assert type(first) is type(other)
    if isinstance(first, list):
        for a, b in zip(first, other, strict=True):
            assert_same(a, b)
    elif isinstance(first, np.ndarray):
        assert first.dtype == other.dtype
        np.testing.assert_array_equal(first, other)
    else:
        assert first == other


@pytest.mark.parametrize("name", VALUES)
def test_value_survives_an_inline_round_trip(name: str) -> None:
    assert_same(inline(VALUES[name]), VALUES[name])


@pytest.mark.parametrize("name", VALUES)
def test_value_survives_a_segment_round_trip(name: str) -> None:
    assert_same(segment(VALUES[name]), VALUES[name])


def test_small_value_is_sent_as_a_plain_pickle() -> None:
    packed = pack((1, "a"))
    assert to_inline(packed) is packed.data
    assert packed.data[:1] == b"\x80"
    assert (packed.buffers, packed.refs, packed.nbytes) == ([], [], len(packed.data))
    assert pickle.dumps((1, "a"), 5) == packed.data


def test_packing_does_not_copy_arrays() -> None:
    array = np.arange(1000)
    packed = pack([array, array[:500]])
    assert [view.nbytes for view in packed.buffers] == [8000, 4000]
    assert np.shares_memory(np.frombuffer(packed.buffers[0], np.uint8), array)
    assert packed.nbytes == len(packed.data) + 12_000


@pytest.mark.parametrize("size", [1, 10, 100_000])
@pytest.mark.parametrize("through", [inline, segment])
def test_arrays_of_every_size_arrive_writable_and_aligned(through: Any, size: int) -> None:
    _, array = through(["x" * size, np.ones(size, np.complex128)])
    array += 1
    assert array.sum() == 2 * size
    assert array.flags.aligned


def test_deserializing_the_same_bytes_twice_gives_independent_arrays() -> None:
    blob = to_inline(pack(np.arange(3)))
    mine, other = unpack_inline(blob), unpack_inline(blob)
    mine[0] = 7
    assert other.tolist() == unpack_inline(blob).tolist() == [0, 1, 2]


def test_buffers_in_a_segment_start_at_multiples_of_64() -> None:
    packed = pack([np.ones(3, np.uint8), np.ones(7)])
    memory = np.zeros(1024, np.uint8)
    start = -memory.ctypes.data % 64
    serialization.write_segment(packed, memoryview(memory)[start:])
    arrays = serialization.unpack_segment(memoryview(memory)[start:])
    assert [array.ctypes.data % 64 for array in arrays] == [0, 0]


def test_arrays_are_deserialized_from_shared_memory_without_copying() -> None:
    packed = pack(np.zeros(100))
    memory = np.zeros(serialization.segment_bytes(packed), np.uint8)
    serialization.write_segment(packed, memoryview(memory))
    assert np.shares_memory(serialization.unpack_segment(memoryview(memory)), memory)


@pytest.mark.parametrize("through", [inline, segment])
def test_read_only_arrays_are_writable_after_deserialization(through: Any) -> None:
    array = np.asfortranarray(np.arange(12).reshape(3, 4))
    array.flags.writeable = False
    frozen, empty, plain = through([array, np.frombuffer(b""), np.arange(3)])
    frozen[0, 1] = plain[0] = 7
    assert frozen.tolist() == [[0, 7, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]
    assert (empty.tolist(), plain.tolist()) == ([], [7, 1, 2])
    assert array[0, 1] == 1


class Gaps:
    def __reduce_ex__(self, protocol: int) -> Any:
        return bytes, (pickle.PickleBuffer(memoryview(b"abcdef")[::2]),)


@pytest.mark.parametrize("blob", [b"", b"\x00", b"\x00" * 40, b"\x01" * 40, b"\x00\x00\x00\x00\xff\xff\xff\xff" * 4])
def test_invalid_serialized_bytes_are_rejected(blob: bytes) -> None:
    with pytest.raises(SerializationError):
        unpack_inline(blob)
    with pytest.raises(SerializationError):
        serialization.unpack_segment(memoryview(blob))


def test_truncated_serialized_value_is_rejected() -> None:
    blob = to_inline(pack(np.arange(100)))
    for length in range(0, len(blob), 7):
        with pytest.raises((SerializationError, pickle.UnpicklingError)):
            unpack_inline(blob[:length])


@pytest.mark.parametrize("mode", ["w", "w+", "w+b"])
def test_deserialized_temporary_file_object_does_not_delete_the_file(mode: str) -> None:
    with tempfile.NamedTemporaryFile(mode) as file:
        file.write(b"data" if "b" in mode else "data")
        copy = inline(file)
        copy.seek(0)
        assert copy.read() == (b"data" if "b" in mode else "data")
        copy.close()
        del copy
        assert os.path.getsize(file.name) == 4


# Refs.


def test_refs_inside_a_value_are_collected_in_order() -> None:
    refs = [Ref(number) for number in range(3)]
    assert pack({"a": refs[2], "b": [refs[0], np.arange(3), refs[1]]}).refs == [refs[2], refs[0], refs[1]]


def test_falling_back_to_cloudpickle_does_not_collect_a_ref_twice() -> None:
    ref = Ref(1)
    packed = pack([ref, np.arange(3), lambda: None])
    assert packed.refs == [ref]
    assert len(packed.buffers) == 1


def test_nested_serialization_collects_its_refs_separately() -> None:
    inner_refs: list[Any] = []

    class Nesting:
        def __reduce__(self) -> Any:
            inner_refs.extend(pack(Ref(1)).refs)
            return str, ()

    outer = Ref(2)
    packed = pack([Nesting(), outer])
    assert packed.refs == [outer]
    assert [ref.number for ref in inner_refs] == [1]


def test_ref_cannot_be_pickled_outside_zmesh() -> None:
    pack(Ref(1))
    with pytest.raises(SerializationError):
        pack([Ref(1), threading.Lock()])
    with pytest.raises(LocalProtocolError, match="cannot be pickled by your program"):
        pickle.dumps(Ref(1))


def test_refs_captured_by_a_function_are_returned() -> None:
    ref = Ref(4)
    data, refs = serialization.dumps_function(lambda: ref.number)
    assert refs == [ref]
    assert pickle.loads(data)() == 4


# Functions and classes.


def test_importable_function_is_pickled_by_name() -> None:
    data, _ = serialization.dumps_function(textwrap.dedent)
    assert len(data) < 60
    assert pickle.loads(data) is textwrap.dedent


def test_arrays_captured_by_a_function_stay_writable() -> None:
    state = np.zeros(3)

    def count() -> float:
        state[0] += 1
        return float(state[0])

    loaded = pickle.loads(serialization.dumps_function(count)[0])
    assert (loaded(), loaded(), state[0]) == (1, 2, 0)


def test_script_definitions_are_pickled_by_value() -> None:
    script = """
        import sys
        from zmesh._runtime.values.serialization import dumps_function, pack, to_inline
        class Point:
            def __init__(self, x): self.x = x
            def double(self): return Point(2 * self.x)
        def make(x): return Point(x).double().x
        sys.stdout.write(to_inline(pack(Point(4))).hex() + " " + dumps_function(make)[0].hex())
    """
    run = [sys.executable, "-c", textwrap.dedent(script)]
    value, function = subprocess.run(run, capture_output=True, text=True, check=True).stdout.split()
    point = unpack_inline(bytes.fromhex(value))
    assert point.double().x == 8
    assert pickle.loads(bytes.fromhex(function))(3) == 6


def test_variables_referenced_in_a_pandas_query_string_are_captured() -> None:
    """Names in other strings are not captured: they are often columns, and the variable may be a large table."""
    script = """
        import sys
        from zmesh._runtime.values.serialization import dumps_function
        limit, price, word, here = 2, 3, 4, 5
        def select(frame, here):
            return [table["price"].query("a > @limit and b < @here and c == 'me@word'") for table in frame]
        sys.stdout.write(dumps_function(select)[0].hex())
    """
    run = [sys.executable, "-c", textwrap.dedent(script)]
    function = subprocess.run(run, capture_output=True, text=True, check=True).stdout
    namespace = pickle.loads(bytes.fromhex(function)).__globals__
    assert {name: namespace.get(name) for name in ("limit", "price", "word")} == {
        "limit": 2,
        "price": None,
        "word": None,
    }


def test_a_class_body_gets_the_global_that_it_copies_under_the_same_name() -> None:
    namespace: dict[str, Any] = {"__name__": "__main__", "rate": 0.1, "lock": threading.Lock()}
    source = """
        def configure():
            class Config:
                rate = rate
                lock = 2
                steps = lock + 1
            return Config.rate, Config.steps
    """
    exec(textwrap.dedent(source), namespace)
    assert pickle.loads(serialization.dumps_function(namespace["configure"])[0])() == (0.1, 3)


def test_neither_numpy_nor_cloudpickle_is_imported_before_it_is_needed() -> None:
    script = (
        "import sys; from zmesh._runtime.store import client\n"
        "from zmesh._runtime.values import serialization as s, task_errors as e\n"
        "s.unpack_inline(s.to_inline(s.pack([1, 'a']))); e.unpack_error(e.pack_error(ValueError(1), 'f', 1))\n"
        "assert not {'numpy', 'cloudpickle'} & set(sys.modules), 'imported'"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


# What cannot be pickled.


def use_lock() -> Any:
    return GLOBAL_LOCK


GLOBAL_LOCK = threading.Lock()


def closing_over(value: Any) -> Any:
    return lambda: value


class Refusing:
    def __getstate__(self) -> Any:
        raise RuntimeError("not this one")


class Omitting:
    """Omits its lock from its state, but includes another unpicklable value."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.stream = sys.stdout

    def __getstate__(self) -> Any:
        return {"worse": iter_frames()}


def iter_frames() -> Any:
    yield


def ring() -> Any:
    first, second = Model(), Model()
    first.other, second.other, first.lock = second, first, threading.Lock()
    return first


LOCK = "cannot pickle '_thread.lock' object"
UNPICKLABLE = {
    "value": (threading.Lock, LOCK),
    "value[0].model.lock": (lambda: [Model(model=Model(lock=threading.Lock()))], LOCK),
    "value[1][2]": (lambda: (0, [1, 2, threading.Lock()]), LOCK),
    "value['key']": (lambda: {"fine": 1, "key": threading.Lock()}, LOCK),
    "value.inner": (lambda: Slotted(threading.Lock()), LOCK),
    "value.<closure>.value": (lambda: closing_over(threading.Lock()), LOCK),
    "value.<closure>.value.lock": (lambda: closing_over(Model(lock=threading.Lock())), LOCK),
    "value.keywords['a']": (lambda: functools.partial(print, a=threading.Lock()), LOCK),
    "value.lock": (ring, LOCK),
    "value.worse": (Omitting, "cannot pickle 'generator' object"),
    "value[0]": (lambda: [Refusing()], "not this one"),
    "value[1]": (lambda: [1, Gaps()], "PickleBuffer can not be pickled when pointing to a non-contiguous buffer"),
    "value.part": (lambda: Model(array=np.ones(3), part=iter_frames()), "cannot pickle 'generator' object"),
}


@pytest.mark.parametrize("path", UNPICKLABLE)
def test_an_error_names_the_part_that_cannot_be_pickled(path: str) -> None:
    make, reason = UNPICKLABLE[path]
    with pytest.raises(SerializationError) as caught:
        pack(make())
    assert caught.value.path == path
    assert str(caught.value).startswith(f"{path}: {reason}")


def test_pickling_error_for_a_lock_or_an_open_handle_suggests_creating_it_inside_the_task() -> None:
    with (
        open(os.devnull, "w") as file,
        contextlib.closing(sqlite3.connect(":memory:")) as connection,
        socket.socket() as end,
    ):
        for thing in (threading.Lock(), contextvars.ContextVar("user"), file, connection, end):
            with pytest.raises(SerializationError, match="create it inside the task, or keep it in an actor"):
                serialization.dumps_function(lambda thing=thing: thing)


def test_an_error_names_the_global_that_a_function_uses() -> None:
    function = type(use_lock)(use_lock.__code__, {"GLOBAL_LOCK": GLOBAL_LOCK})
    with pytest.raises(SerializationError, match=r"use_lock\.<globals>\.GLOBAL_LOCK: cannot pickle '_thread.lock'"):
        serialization.dumps_function(function)


def test_search_for_the_unpicklable_attribute_terminates_on_an_infinitely_nested_value() -> None:
    class Endless:
        @property
        def __dict__(self) -> Any:  # type: ignore[override]
            return {"next": Endless()}

        def __reduce__(self) -> Any:
            raise TypeError("never")

    path, reason = serialization.find_unpicklable(Endless(), "x")
    assert path == "x" + 6 * ".next"
    assert reason == "never"


def test_search_for_unpicklable_part_has_an_object_limit() -> None:
    path, _ = serialization.find_unpicklable([*(Model() for _ in range(3000)), threading.Lock()], "x")
    assert path == "x"


def test_deeply_nested_value_raises_a_clear_error() -> None:
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    with pytest.raises(SerializationError, match=r"args: nested too deeply to pickle: use a flatter structure"):
        pack(deep, "args")


def test_changes_to_variables_of_an_interactive_console_are_detected() -> None:
    """Consoles, doctest and web notebooks run code with exec(), in globals that belong to no module."""
    space: dict[str, Any] = {"limit": 1, "found": [1]}
    exec("def read(): return limit, found", space)

    def pickled() -> CapturedGlobals:
        captured = CapturedGlobals()
        serialization.dumps_function((space["read"], ()), "read", captured)
        assert not captured.outdated()
        return captured

    captured = pickled()
    space["limit"] = 2
    assert captured.outdated()
    captured = pickled()
    space["found"].append(2)
    assert captured.outdated()
