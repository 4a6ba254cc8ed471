"""Which frames of a thread appear in a profile."""

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

from zmesh._runtime.monitoring import profiler

ZMESH_FILE = profiler.__file__


def thread(*calls: tuple[str, str]) -> Any:
    """Return the innermost frame of a fake stack, given (name, file) for each frame, outermost first."""
    frame = None
    for name, file in calls:
        frame = SimpleNamespace(
            f_code=SimpleNamespace(co_qualname=name, co_filename=file, co_firstlineno=1), f_back=frame
        )
    return frame


def test_profiled_stack_is_trimmed_to_user_code() -> None:
    started = ("<module>", "<string>"), ("main", ZMESH_FILE), ("work", ZMESH_FILE)
    busy = thread(*started, ("crunch", "user.py"), ("inner", "user.py"), ("get", ZMESH_FILE), ("wait", ZMESH_FILE))
    assert [line.split("\t")[0] for line in profiler._stack(busy).split("\n")] == ["crunch", "inner", "get"]
    assert profiler._stack(thread(*started, ("wait", ZMESH_FILE))) == "", "an idle worker has no stack"


def test_frames_that_only_run_a_thread_or_an_event_loop_are_left_out() -> None:
    started = ("run", threading.__file__), ("trial", ZMESH_FILE), ("run", asyncio.__file__), ("call", ZMESH_FILE)
    busy = thread(*started, ("crunch", "user.py"), ("join", threading.__file__))
    assert [line.split("\t")[0] for line in profiler._stack(busy).split("\n")] == ["crunch", "join"]
    assert profiler._stack(thread(*started)) == ""
