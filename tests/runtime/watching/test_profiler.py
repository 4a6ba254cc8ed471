"""Which calls of a thread a profile shows."""

from types import SimpleNamespace
from typing import Any

from zmesh._runtime.monitoring import profiler

OURS = profiler.__file__


def thread(*calls: tuple[str, str]) -> Any:
    """Return the innermost frame of a thread in these calls, the outermost first: (name, file)."""
    frame = None
    for name, file in calls:
        frame = SimpleNamespace(
            f_code=SimpleNamespace(co_qualname=name, co_filename=file, co_firstlineno=1), f_back=frame
        )
    return frame


def test_a_stack_begins_where_user_code_does_and_ends_where_it_calls_zmesh() -> None:
    started = ("<module>", "<string>"), ("main", OURS), ("work", OURS)
    busy = thread(*started, ("crunch", "user.py"), ("inner", "user.py"), ("get", OURS), ("wait", OURS))
    assert [line.split("\t")[0] for line in profiler._stack(busy).split("\n")] == ["crunch", "inner", "get"]
    assert profiler._stack(thread(*started, ("wait", OURS))) == "", "a worker that idles"
