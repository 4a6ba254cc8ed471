"""Correct and incorrect uses of remote functions, classes, refs and handles: each works or gives a helpful error."""

import copy
import os
import pathlib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import ArgumentError, ConfigError, MeshError, NotRunningError, SerializationError

pytestmark = pytest.mark.expects_warnings("session.dropped_work")  # when the shared mesh ends

REMOTE: Any = zmesh.remote


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@zmesh.remote
def two(first: Any, second: int = 2, *, third: int = 3) -> Any:
    return first, second, third


@zmesh.remote
def stream() -> Iterator[int]:
    yield 1


def loose(function: Any) -> Any:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args[:2], **kwargs)

    return wrapper


class Base:
    kind = "base"

    def inherited(self, value: int) -> int:
        return value


@zmesh.remote
class Calculator(Base):
    unit = 10

    def __init__(self, start: int = 0) -> None:
        self.sum = start

    def __call__(self, value: int) -> int:
        return value * self.unit

    def add(self, value: int, *more: int) -> int:
        return self.sum + value + sum(more)

    def named(self, *, value: int) -> int:
        return value

    @staticmethod
    def twice(value: int) -> int:
        return 2 * value

    @classmethod
    def name(cls) -> str:
        return cls.__name__

    @loose
    def loosely(self, value: int) -> int:
        return value


def test_every_kind_of_actor_method_can_be_called_remotely() -> None:
    calculator = Calculator.remote(1)
    calls = [calculator.__call__.remote(3), calculator.add.remote(1, 2, 3), calculator.named.remote(value=4)]
    calls += [calculator.twice.remote(5), calculator.name.remote(), calculator.inherited.remote(value=6)]
    calls.append(calculator.loosely.remote(7, 8, 9))
    assert zmesh.get(calls) == [30, 7, 4, 10, "Calculator", 6, 7]


def test_an_actor_class_exposes_its_constants_and_static_methods() -> None:
    cls: Any = Calculator
    assert (cls.unit, cls.kind, cls.twice(4), cls.name()) == (10, "base", 8, "Calculator")
    with pytest.raises(AttributeError, match=r"add is an instance method of Calculator: .*Calculator\.remote\(\)"):
        cls.add.remote(1)
    with pytest.raises(AttributeError, match="Calculator has no attribute 'nothing'"):
        cls.nothing  # noqa: B018


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda calculator: two.remote(), r"two\.remote\(\): missing a required argument: 'first'"),
        (lambda calculator: two.remote(1, 2, 3), r"two\.remote\(\): too many positional"),
        (lambda calculator: two.remote(1, fourth=4), r"two\.remote\(\): got an unexpected keyword argument 'fourth'"),
        (lambda calculator: two.options(num_cpus=0).remote(), "missing a required"),
        (lambda calculator: Calculator.remote(1, 2), r"Calculator\.remote\(\): too many positional"),
        (lambda calculator: calculator.add.remote(), r"Calculator\.add\.remote\(\): missing a required argument"),
        (lambda calculator: calculator.named.remote(1), r"Calculator\.named\.remote\(\): "),
        (lambda calculator: calculator.named.remote(), "missing a required"),
        (lambda calculator: calculator.twice.remote(1, 2), "too many positional"),
        (lambda calculator: calculator.name.remote(1), "too many positional"),
        (lambda calculator: calculator.inherited.options(name="x").remote(), "missing a required"),
    ],
)
def test_arguments_are_checked_against_the_signature_at_submission(call: Callable[[Any], Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        call(Calculator.remote())


def test_a_deserialized_handle_still_checks_method_signatures() -> None:
    @zmesh.remote
    def wrong(calculator: Any) -> str:
        try:
            calculator.add.remote(much=1)
        except TypeError as error:
            return str(error)
        return ""

    assert "Calculator.add.remote(): " in zmesh.get(wrong.remote(Calculator.remote()))


def test_builtins_without_a_signature_can_be_tasks() -> None:
    assert zmesh.get([REMOTE(max).remote(1, 2), REMOTE(dict.fromkeys).remote("a"), REMOTE(len).remote("b")])


def test_arguments_of_a_callable_object_are_checked_against_its_call_method() -> None:
    class Adder:
        def __call__(self, one: int, other: int = 2) -> int:
            return one + other

    assert zmesh.get(REMOTE(Adder()).remote(1)) == 3
    with pytest.raises(TypeError, match=r"remote\(\): too many"):
        REMOTE(Adder()).remote(1, 2, 3)


@pytest.mark.parametrize("target", [two, Calculator, 5])
def test_remote_rejects_non_callables_and_targets_that_are_already_remote(target: Any) -> None:
    with pytest.raises(TypeError, match=r"is already remote|takes a function or a class"):
        zmesh.remote(target)


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (lambda ref: Calculator.remote(), "ActorHandle. Call one of its methods"),
        (lambda ref: [Calculator.remote()], "ActorHandle. Call one of its methods"),
        (lambda ref: two, "RemoteFunction. Call it"),
        (lambda ref: [[ref]], "list. Pass all ObjectRefs in one flat list"),
        (lambda ref: {"a": ref}, r"dict. Pass its values\(\)"),
        (lambda ref: stream.remote(), "ObjectRefGenerator. Iterate over it"),
    ],
)
def test_passing_a_non_ref_to_get_reports_its_type_and_suggests_a_fix(wrong: Callable[[Any], Any], text: str) -> None:
    with pytest.raises(ArgumentError, match=text):
        zmesh.get(wrong(two.remote(1)))


def test_copies_of_refs_and_handles_equal_the_originals() -> None:
    ref, handle = zmesh.put(5), Calculator.remote()
    config = copy.deepcopy({"ref": ref, "handles": [handle]})
    assert (config["ref"], config["handles"][0]) == (ref, handle)
    assert (copy.copy(ref), copy.copy(handle)) == (ref, handle)
    assert zmesh.get(config["ref"]) == 5


def test_a_stream_as_an_argument_is_rejected_with_a_hint() -> None:
    for call in (lambda: two.remote(stream.remote()), lambda: zmesh.put([stream.remote()])):
        with pytest.raises(SerializationError, match="pass the refs it yields"):
            call()


@pytest.mark.parametrize("key", ["conda", "excludes", "nonsense"])
def test_an_unsupported_runtime_env_key_suggests_an_alternative(key: str) -> None:
    instead = {"conda": "pip=", "excludes": r"\.zmeshignore", "nonsense": "valid keys"}[key]
    with pytest.raises(ConfigError, match=instead):
        two.options(runtime_env={key: "x"})


@pytest.mark.slow
def test_refs_of_a_mesh_that_was_shut_down_are_refused_as_arguments() -> None:
    old = [zmesh.put(1), zmesh.put(np.zeros(100_000)), Calculator.remote()]
    zmesh.shutdown()
    zmesh.init("local", num_cpus=2)
    for stale in (*old, [old[0]], [old[1]]):
        with pytest.raises(MeshError, match="shut down"):
            two.remote(stale)
    with pytest.raises(MeshError, match="shut down"):
        zmesh.put([old[0]])
    assert zmesh.get(two.remote(1)) == (1, 2, 3)


def test_a_store_that_opens_during_shutdown_is_closed(monkeypatch) -> None:
    zmesh.shutdown()
    zmesh.init("local", num_cpus=1)
    session = zmesh.put(0)._session
    open_store = session._open_store
    monkeypatch.setattr(session, "_open_store", lambda: zmesh.shutdown() or open_store())
    with pytest.raises(zmesh.exceptions.NotRunningError, match="store is closed"):
        zmesh.put(bytes(10_000_000))


def test_threads_waiting_for_a_ref_get_an_error_at_shutdown() -> None:
    @zmesh.remote
    def nap() -> None:
        time.sleep(60)

    ref = nap.remote()
    errors: list[BaseException] = []

    def wait(call: Callable[[], Any]) -> None:
        try:
            call()
        except BaseException as error:
            errors.append(error)

    calls = (lambda: zmesh.get(ref), lambda: zmesh.wait([ref]), lambda: zmesh.get(ref, timeout=60))
    threads = [threading.Thread(target=wait, args=(call,)) for call in calls]
    for thread in threads:
        thread.start()
    assert until(lambda: isinstance(ref._entry.waiter, list) and len(ref._entry.waiter) == len(calls))
    zmesh.shutdown()
    for thread in threads:
        thread.join(60)
    zmesh.init("local", num_cpus=2)
    assert [type(error) for error in errors] == [NotRunningError] * len(calls)


def test_a_driver_leaves_no_directory_behind(tmp_path: pathlib.Path) -> None:
    code = "import zmesh; print(zmesh.get(zmesh.remote(abs).remote(-3)))"
    environment = os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)}
    tmp_path.chmod(0o700)
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout == "3\n"
    assert os.listdir(tmp_path / "zmesh") == []


def test_the_debug_log_shows_each_message_and_its_effects(tmp_path: pathlib.Path) -> None:
    code = "import zmesh; print(zmesh.get(zmesh.remote(abs).remote(-3)))"
    environment = os.environ | {"ZMESH_LOG": "debug"}
    with open(tmp_path / "log", "w") as log:
        subprocess.run([sys.executable, "-c", code], env=environment, stderr=log, check=True, stdout=subprocess.DEVNULL)
    lines = (tmp_path / "log").read_text().splitlines()
    events = [line.split("(")[0].split(" ", 1)[1] for line in lines]
    work = next(index for index, line in enumerate(events) if "Work" in line and line.startswith("worker"))
    done = [index for index, line in enumerate(lines) if "message=Done" in line and " > Send" in line]
    assert done[0] > work
    assert {line.split(" ")[0] for line in events} == {"program", "node", "worker"}
