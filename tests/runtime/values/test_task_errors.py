"""Task exceptions keep their type or name it, and an unusual class crashes neither the worker nor the driver."""

import copy
import copyreg
import json
import linecache
import pickle
import subprocess
import sys
import textwrap
import threading
import traceback
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from tests.runtime.values.support import Ref, inline
from zmesh._base.bounded import BoundedDict
from zmesh._runtime.values import serialization, task_errors
from zmesh._runtime.values.serialization import pack
from zmesh._runtime.values.task_errors import describe_error, pack_error, unpack_error
from zmesh.exceptions import MeshError, RemoteTraceback, SerializationError, TaskError, WorkerDiedError


class PlainError(ValueError):
    pass


class DetailedError(RuntimeError):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = code

    def __str__(self) -> str:
        return f"code {self.code}"


class NeedsTwoError(Exception):
    def __init__(self, one: int, two: int) -> None:
        super().__init__(f"{one} and {two}")


class SlottedError(Exception):
    __slots__ = ("detail",)

    def __reduce__(self) -> Any:
        return slotted_error, (self.detail,)


class KeyedError(KeyError):
    pass


class StopEverything(BaseException):
    pass


@dataclass(frozen=True)
class FrozenError(Exception):
    number: int


class OnlyKeywordsError(LookupError):
    __slots__ = ("needed",)

    def __init__(self, *, needed: int, detail: str) -> None:
        super().__init__(f"needs {needed}")
        self.needed, self.detail = needed, detail


class FinalError(Exception):
    def __init_subclass__(cls) -> None:
        raise TypeError("no subclasses")


class MuteError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class DeadlyError(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)

    def __reduce__(self) -> Any:
        raise KeyboardInterrupt


class DeadlyToLoadError(Exception):
    def __reduce__(self) -> Any:
        return sys.exit, (3,)


class OwnMeshError(WorkerDiedError):
    pass


def raised(error: BaseException) -> BaseException:
    try:
        raise error.with_traceback(None)
    except BaseException as caught:
        return caught


def round_trip(error: BaseException) -> Any:
    return unpack_error(pack_error(raised(error), "work", 42))


def os_error() -> OSError:
    try:
        open("/nonexistent/file")  # noqa: SIM115  # it does not open
    except OSError as error:
        return error
    raise AssertionError


def decode_error() -> UnicodeDecodeError:
    try:
        b"a\xff".decode()
    except UnicodeDecodeError as error:
        return error
    raise AssertionError


def slotted_error(detail: int) -> SlottedError:
    error = SlottedError("s")
    error.detail = detail
    return error


COMBINED = [
    ValueError("boom"),
    KeyError("missing"),
    PlainError("plain", 2),
    DetailedError(3, "x"),
    KeyedError("k"),
    StopEverything("all"),
    FinalError("its __init_subclass__ refuses subclasses"),
    ImportError("no module", name="x", path="/x"),
    SyntaxError("bad", ("file.py", 3, 4, "x = = 1")),
    os_error(),
    decode_error(),
    slotted_error(5),
    ExceptionGroup("both", [ValueError(1), ExceptionGroup("in", [KeyError(2)])]),
    RecursionError("deep"),
    MemoryError(),
    AssertionError(),
]


@pytest.mark.parametrize("error", COMBINED, ids=lambda error: type(error).__name__)
def test_remote_error_is_an_instance_of_both_its_original_class_and_task_error(error: BaseException) -> None:
    result = round_trip(error)
    assert isinstance(result, TaskError)
    assert isinstance(result, type(error))
    assert type(result).__name__ == f"TaskError({type(error).__name__})"
    assert str(result) == str(error)
    assert repr(result.args) == repr(error.args)
    assert (result.function, result.pid, type(result.cause)) == ("work", 42, type(error))
    assert isinstance(result.__cause__, RemoteTraceback)
    assert result.traceback_text in str(result.__cause__)
    assert "in raised\n" in result.traceback_text
    assert "raise error.with_traceback(None)\n" in result.traceback_text
    assert type(round_trip(error)) is type(result)


def test_task_error_can_be_caught_as_its_original_class_or_as_task_error() -> None:
    for expected in (PlainError, ValueError, TaskError, MeshError):
        with pytest.raises(expected):
            raise round_trip(PlainError("x"))
    group = round_trip(ExceptionGroup("both", [ValueError(1), KeyError(2)]))
    caught = []
    try:
        raise group
    except* KeyError as part:
        caught += part.exceptions
    except* ValueError as part:
        caught += part.exceptions
    assert [str(error) for error in caught] == ["2", "1"]


def test_exception_attributes_are_preserved() -> None:
    detailed = DetailedError(3, "x")
    detailed.add_note("a note")
    result = round_trip(detailed)
    assert (result.code, result.__notes__, result.cause.code) == (3, ["a note"], 3)
    missing = round_trip(os_error())
    assert (missing.errno, missing.filename, missing.strerror) == (2, "/nonexistent/file", "No such file or directory")
    decode = round_trip(decode_error())
    assert (decode.object, decode.start, decode.end, decode.encoding) == (b"a\xff", 1, 2, "utf-8")
    assert round_trip(slotted_error(5)).detail == 5
    assert [str(error) for error in round_trip(ExceptionGroup("g", [KeyError(2)])).exceptions] == ["2"]


def test_builtin_exception_keeps_its_attributes_despite_a_lossy_copyreg_reducer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """tblib, which dask imports, registers such reducers."""
    monkeypatch.setitem(copyreg.dispatch_table, UnicodeDecodeError, lambda error: (ValueError, ("less",)))
    decode = round_trip(decode_error())
    assert (decode.object, decode.start, decode.end) == (b"a\xff", 1, 2)


class PairError(OSError):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.inner: Any = self


class PairGroup(ExceptionGroup[Exception]):
    def __new__(cls, errors: list[Exception], code: int) -> "PairGroup":
        group = super().__new__(cls, "pair", errors)
        group.code = code  # type: ignore[attr-defined]
        return group


def test_nested_exceptions_are_preserved() -> None:
    inner = DetailedError(3, "x"), NeedsTwoError(1, 2), PairError(2, "y")
    held = ValueError("holds", {"deep": [inner]})
    held.found = inner  # type: ignore[attr-defined]
    for error in (ExceptionGroup("g", [ExceptionGroup("in", inner)]), ExceptionGroup("g", inner), held):
        result = round_trip(error)
        assert isinstance(result, type(error))
        assert repr(result.args) == repr(error.args)
    assert [str(error) for error in result.found] == ["code 3", "1 and 2", "[Errno 2] y"]
    assert result.found[2].inner is result.found[2]
    caught: list[Any] = []
    try:
        raise round_trip(PairGroup([*inner, KeyError(5)], 7))
    except* NeedsTwoError as part:
        caught += part.exceptions
    except* Exception as part:
        caught += part.exceptions
    assert [str(error) for error in caught] == ["1 and 2", "code 3", "[Errno 2] y", "5"]
    assert round_trip(PairGroup([*inner], 7)).code == 7


def local_class_error() -> BaseException:
    class LocalError(Exception):
        def __init__(self, *, needed: int) -> None:
            super().__init__("local")

    return LocalError(needed=1)


def plain_cases():
    """Not a global, because the pools of other tests would send its fake ref to their workers."""
    return {
        "exits": (SystemExit(3), "SystemExit: 3"),
        "interrupts": (KeyboardInterrupt(), "KeyboardInterrupt"),
        "closes a generator": (GeneratorExit("x"), "GeneratorExit: x"),
        "cannot be pickled": (ValueError(threading.Lock()), "ValueError: <unlocked _thread.lock"),
        "ends who pickles it": (DeadlyError(), "DeadlyError: <no text: its __str__ raised SystemExit>"),
        "ends who unpickles it": (DeadlyToLoadError("x"), "DeadlyToLoadError: x"),
        "holds a group that cannot be one": (BaseExceptionGroup("g", [SystemExit(1)]), "BaseExceptionGroup: g (1 sub-"),
        "holds a ref": (ValueError(Ref(1)), "ValueError: <tests.runtime.values.support.Ref object"),
    }


@pytest.mark.parametrize("name", plain_cases())
def test_error_whose_class_cannot_be_combined_with_task_error_becomes_a_plain_task_error(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # tblib, which a test before this one may have imported, cannot load such a group.
    monkeypatch.delitem(copyreg.dispatch_table, BaseExceptionGroup, raising=False)
    error, text = plain_cases()[name]
    result = round_trip(error)
    assert type(result) is TaskError
    assert text in str(result)
    assert "in raised" in result.traceback_text or isinstance(error, DeadlyError)
    assert (result.function, result.pid) == ("work", 42)
    assert str(pickle.loads(pickle.dumps(result))) == str(result)


def test_raised_exception_with_a_custom_init_is_preserved() -> None:
    two: Any = round_trip(NeedsTwoError(1, 2))
    assert isinstance(two, NeedsTwoError)
    assert str(two) == str(two.cause) == "1 and 2"
    frozen: Any = round_trip(FrozenError(3))
    assert isinstance(frozen, FrozenError)
    assert (frozen.number, frozen.cause) == (3, FrozenError(3))
    keyed: Any = round_trip(OnlyKeywordsError(needed=4, detail="b"))
    assert isinstance(keyed, OnlyKeywordsError)
    assert (keyed.needed, keyed.detail, str(keyed)) == (4, "b", "needs 4")
    local = local_class_error()
    assert isinstance(round_trip(local), type(local))
    again: Any = pickle.loads(pickle.dumps(keyed))
    assert (type(again), again.needed, again.detail) == (type(keyed), 4, "b")


def test_an_exception_nested_in_a_return_value_survives_serialization() -> None:
    local = local_class_error()
    assert repr(inline([1, local])) == repr([1, local])


def test_returned_exception_with_a_custom_init_is_preserved() -> None:
    """Plain pickle would call the class with `args`."""
    for error in (NeedsTwoError(1, 2), OnlyKeywordsError(needed=4, detail="b"), DetailedError(5, "five")):
        alone, (_, listed), named = (inline(value) for value in (error, [True, error], {"why": (error,)}))
        for received in (alone, listed, *named["why"]):
            assert (type(received), received.args, vars(received)) == (type(error), error.args, vars(error))


def test_an_error_whose_str_raises_keeps_its_class() -> None:
    result = round_trip(MuteError())
    assert isinstance(result, MuteError)
    assert str(result) == "<no text: its __str__ raised RuntimeError>"


def test_exception_of_an_unknown_class_arrives_as_text() -> None:
    script = """
        import sys, types
        module = types.ModuleType("only_there"); sys.modules["only_there"] = module
        exec("class ThereError(Exception): pass", module.__dict__)
        from zmesh._runtime.values.task_errors import pack_error
        sys.stdout.write(pack_error(module.ThereError("x"), "f", 1).hex())
    """
    run = [sys.executable, "-c", textwrap.dedent(script)]
    blob = bytes.fromhex(subprocess.run(run, capture_output=True, text=True, check=True).stdout)
    result = unpack_error(blob)
    assert type(result) is TaskError
    assert str(result) == "only_there.ThereError: x"


def test_script_exception_class_keeps_its_identity_in_the_driver() -> None:
    """The class is sent to the worker by value; `except MyError` in the driver must still catch it."""
    script = """
        import pickle, subprocess, sys
        from zmesh._runtime.values.serialization import dumps_function
        from zmesh._runtime.values.task_errors import unpack_error
        class MyError(Exception): pass
        def fail(): raise MyError("x")
        worker = '''
        import sys
        from pickle import loads
        from zmesh._runtime.values.task_errors import pack_error
        try: loads(bytes.fromhex(sys.argv[1]))()
        except BaseException as error: print(pack_error(error, "fail", 1).hex())
        '''.replace("        ", "")
        run = [sys.executable, "-c", worker, dumps_function(fail)[0].hex()]
        blob = subprocess.run(run, capture_output=True, text=True, check=True).stdout
        error = unpack_error(bytes.fromhex(blob))
        assert isinstance(error, MyError), type(error).__mro__
        assert str(error) == "x"
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(script)], check=True)


def test_huge_message_is_truncated() -> None:
    blob = pack_error(raised(ValueError("x" * 30_000_000 + "end")), "work", 1)
    assert len(blob) < 200_000 + 2 * 33_000  # the message and the traceback, and the pickle's arguments
    result: Any = unpack_error(blob)
    assert isinstance(result, ValueError)
    assert str(result).startswith("xxx")
    assert str(result).endswith("end")
    assert len(str(result)) < 66_000


def test_exception_with_deeply_nested_arguments_is_still_reported() -> None:
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    result = round_trip(ValueError(deep))
    assert type(result) is TaskError
    assert str(result) == "ValueError: <no text: its __str__ raised RecursionError>"


def test_invalid_unicode_in_a_message_is_escaped() -> None:
    assert str(round_trip(ValueError("a\udc80b"))) == "a\\udc80b"


@pytest.mark.parametrize("blob", [b"", b"\xc1", b"\x00" * 9, b"\x96\x01\x02\x03\x04\x05\x06", b"\x92\xa1x"])
def test_malformed_blob_still_unpacks_as_an_error(blob: bytes) -> None:
    assert isinstance(unpack_error(blob), TaskError)


@pytest.mark.parametrize("error", [WorkerDiedError("died", exit_code=3), OwnMeshError("own", signal_name="SIGSEGV")])
def test_zmesh_system_error_is_not_wrapped_in_a_task_error(error: WorkerDiedError) -> None:
    result = round_trip(error)
    assert type(result) is type(error)
    assert not isinstance(result, TaskError)
    assert (str(result), result.exit_code, result.signal_name) == (str(error), error.exit_code, error.signal_name)
    assert "in raised" in str(result.__cause__)


@pytest.mark.parametrize("error", COMBINED, ids=lambda error: type(error).__name__)
def test_error_propagated_through_three_tasks_keeps_its_original_class_and_remains_a_task_error(
    error: BaseException,
) -> None:
    inner = round_trip(error)
    outer: Any = unpack_error(pack_error(raised(unpack_error(pack_error(raised(inner), "middle", 2))), "outer", 1))
    assert isinstance(outer, TaskError)
    assert isinstance(outer, type(error))
    assert str(outer) == str(error)
    assert (outer.function, outer.pid) == ("work", 42)
    assert outer.traceback_text.count("in raised") == 3
    assert type(outer) is type(inner)


def test_a_task_error_can_be_pickled_and_copied() -> None:
    error = round_trip(DetailedError(3, "x"))
    for again in (pickle.loads(pickle.dumps(error)), copy.copy(error), inline([error])[0]):
        assert isinstance(again, DetailedError)
        assert isinstance(again, TaskError)
        assert (str(again), again.code, again.function, again.pid) == ("code 3", 3, "work", 42)
        assert again.traceback_text == error.traceback_text
        assert str(again.__cause__) == str(error.__cause__)


def test_frames_of_zmesh_are_left_out_of_the_traceback() -> None:
    def user_code() -> Any:
        pack([Ref(1), threading.Lock()])

    try:
        user_code()
    except SerializationError as error:
        result: Any = unpack_error(pack_error(error, "work", 1))
    assert "in user_code" in str(result.__cause__)
    assert "_runtime/values/serialization.py" not in str(result.__cause__)


def test_traceback_keeps_zmesh_frames_if_it_has_no_user_frames() -> None:
    try:
        exec(compile("1 / 0", serialization.__file__, "exec"))
    except ZeroDivisionError as error:
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
        result: Any = unpack_error(pack_error(error, "work", 1))
    assert "_runtime/values/serialization.py" in result.traceback_text


def test_driver_adds_missing_source_lines_to_the_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    source = "def cell():\n    raise ValueError('in a cell')\n"
    space: dict[str, Any] = {}
    exec(compile(source, "/tmp/ipykernel_1/2.py", "exec"), space)
    with pytest.raises(ValueError, match="in a cell") as raised:
        space["cell"]()
    packed = pack_error(raised.value, "cell", 1)
    monkeypatch.setitem(linecache.cache, "/tmp/ipykernel_1/2.py", (len(source), None, source.splitlines(True), ""))
    story = str(unpack_error(packed).__cause__)
    assert "2.py\", line 2, in cell\n    raise ValueError('in a cell')\n" in story
    assert story.count("space[") == 1


def test_a_printed_error_shows_the_workers_traceback_first() -> None:
    text = "".join(traceback.format_exception(round_trip(PlainError("boom"))))
    assert text.index("in raised") < text.index("direct cause") < text.index("TaskError(PlainError): ")


def test_cache_of_error_classes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_errors, "_error_classes", BoundedDict(3))
    for number in range(10):
        assert isinstance(round_trip(type(f"Number{number}Error", (ValueError,), {})()), ValueError)
    assert len(task_errors._error_classes) <= 3


def test_arguments_of_a_failed_task_are_described_by_type_and_size() -> None:
    class UnfairList(list[int]):
        def __len__(self) -> int:
            raise SystemExit

    def work(rows: object, secret: str, *, scale: float = 1.0) -> None:
        raise ValueError(rows, secret, scale)

    def described(rows: object) -> str:
        try:
            work(rows, "password")
        except ValueError as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # a worker has no frame here
            return describe_error(pack_error(error, "work", 42))[2]
        return "it did not fail"

    assert described(np.zeros((2, 3))) == "rows: ndarray (2, 3), secret: str of 8, scale: float"
    assert described({"a": 1}) == "rows: dict of 1, secret: str of 8, scale: float"
    assert described(UnfairList()) == ""


class ExhaustedError(StopIteration):
    pass


@pytest.mark.parametrize("error", [StopIteration(5), ExhaustedError(5)], ids=repr)
def test_stop_iteration_from_a_task_is_converted_to_a_runtime_error(error):
    result = round_trip(error)
    for received in (result, pickle.loads(pickle.dumps(result)), round_trip(result)):
        assert isinstance(received, RuntimeError)
        assert isinstance(received, TaskError)
        assert not isinstance(received, StopIteration)
        assert str(received) == f"work raised {type(error).__name__}: 5"
        assert (type(received.cause), received.cause.args) == (type(error), (5,))


def test_stop_async_iteration_still_ends_an_async_for_loop():
    assert isinstance(round_trip(StopAsyncIteration()), StopAsyncIteration)


def test_an_error_whose_class_cannot_be_subclassed_is_raised_unwrapped():
    pydantic = pytest.importorskip("pydantic")
    with pytest.raises(pydantic.ValidationError) as caught:
        pydantic.TypeAdapter(int).validate_python("many")
    result = round_trip(caught.value)
    assert type(result) is pydantic.ValidationError
    assert result.errors() == caught.value.errors()
    assert "in raised" in str(result.__cause__)


class ImmutableError(Exception):
    def __setattr__(self, name, value):
        raise AttributeError("immutable")


def test_immutable_error_supports_add_note_and_otherwise_stays_immutable():
    result = round_trip(ImmutableError())
    result.add_note("a note")
    assert result.__notes__ == ["a note"]
    with pytest.raises(AttributeError, match="immutable"):
        result.code = 1


def raised_by(function):
    try:
        function()
    except Exception as error:
        return error


LARGE = {
    "JSON": (lambda: raised_by(lambda: json.loads("[" + "1,\n" * 10**6 + "x]")), ("pos", "lineno", "msg")),
    "Unicode": (lambda: raised_by(lambda: (b"a" * 2**21 + b"\xff").decode()), ("start", "encoding", "reason")),
    "process": (lambda: subprocess.CalledProcessError(3, ["make"], b"x" * 2**21, "y" * 2**21), ("returncode", "cmd")),
    "list": (lambda: KeyError(list(range(50_000)), {"rows": bytearray(2**21)}, set(range(50_000))), ()),
    "OSError": (lambda: FileNotFoundError(2, "missing", "x" * 2**21), ("errno", "strerror")),
    "group": (lambda: ExceptionGroup("several", [ValueError("x" * 2**21), KeyError(1)]), ("message",)),
}


@pytest.mark.parametrize("name", LARGE)
def test_large_exception_keeps_its_class_and_small_attributes(name):
    make, attributes = LARGE[name]
    error = make()
    blob = pack_error(raised(error), "work", 1)
    result = unpack_error(blob)
    assert len(blob) < 2**20
    assert isinstance(result, type(error))
    assert [getattr(result, key) for key in attributes] == [getattr(error, key) for key in attributes]
    assert "have been cut" in result.__notes__[-1]
    assert list(map(type, getattr(result, "exceptions", ()))) == list(map(type, getattr(error, "exceptions", ())))


def test_a_group_of_many_large_exceptions_keeps_its_class():
    result = round_trip(ExceptionGroup("all", [KeyError(str(n) * 300_000) for n in range(20)]))
    assert isinstance(result, ExceptionGroup)
    assert {type(error) for error in result.exceptions} == {KeyError}


def test_deeply_nested_large_groups_keep_their_classes():
    error = KeyError("x" * 2**21)
    for _ in range(3):
        error = ExceptionGroup("some", [error, *map(ValueError, range(7))])
    assert round_trip(error).subgroup(KeyError) is not None


def test_a_list_that_is_cut_says_so():
    assert round_trip(ValueError(list(range(500_000)))).args[0][-2:] == [7, "<499,992 more items>"]
