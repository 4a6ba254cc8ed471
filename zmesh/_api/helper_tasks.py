"""Lets a running task offer parts of its work to idle workers."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zmesh._core.records import QUEUED, StoredBlob
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import task_errors
from zmesh._wire.messages import PENDING

PRIORITY = -1000  # any other task gets a free worker first


class HelperTasks:
    """Submits calls of the running task's function, with its resources and environment. Main thread of a worker only.

    The function is passed on as it has arrived, so helpers do not get what it has cached in this process since.
    """

    def __init__(self, max_retries: int) -> None:
        session: Any = get_current()
        thief, own = session.core.thief, session.core.thief.running.spec
        is_inline = type(own.blob) is bytes
        with session.reactor.lock:
            session.reactor.sockets.listen()
            self._spec = session.core.new_spec(
                own.job,
                f"{own.name} (helper)",
                dict(thief.shape),
                num_returns=own.num_returns,
                options=own.options,
                digest=own.digest,
                blob=own.blob if is_inline else b"",
                max_retries=max_retries,
                priority=PRIORITY,
            )
            self._spec.stored_blob = None if is_inline else StoredBlob(own.blob[0], tuple(own.blob[1:]), None)
        self._session = session

    def capacity(self) -> int | None:
        """Return None, because any number of calls can be offered."""
        return None

    def submit(self, *args: Any) -> Any:
        """Offer a call, and return its refs."""
        return self._session.tasks.submit(self._spec, args, {})

    def take_back(self, ref: ObjectRef[Any]) -> bool:
        """Cancel a call if no worker has it. Return whether the caller must therefore do that work."""
        core = self._session.core
        with self._session.reactor.turn() as now:
            task = core.tasks.producer_of(ref._entry)
            if is_queued := task is not None and task.state is QUEUED:
                core.unresolved.cancel(task, now)
        return is_queued


class Promise:
    """A ref whose value its owner provides later, as a message to a running call. It must be resolved exactly once."""

    def __init__(self) -> None:
        session: Any = get_current()
        with session.reactor.lock:
            self.ref: ObjectRef[Any] = ObjectRef(session.core.references.put(PENDING, None, []), session)
        self._session = session

    def resolve(self, value: Any) -> None:
        """Give the ref its value, which may contain refs and actor handles."""
        status, packed, inside, _ = self._session.values.pack(value, "a message to a running call")
        with self._session.reactor.turn():
            self._session.core.references.nest(self.ref._entry, inside)
            self._session.core.references.give_value(self.ref._entry, status, packed)


@contextmanager
def keeping_cpu() -> Iterator[None]:
    """Do not lend the running task's CPU in the waits of this block. It would be oversubscribed once they end."""
    session: Any = get_current()
    session.core.blocking.keeps_cpu = True
    try:
        yield
    finally:
        session.core.blocking.keeps_cpu = False


def exit_after_task(exits: bool = True) -> None:
    """Set whether this worker takes no task after the running one, as with `max_calls`."""
    session: Any = get_current()
    session.core.is_last_task = exits


def request_second_run() -> None:
    """Let the running task's owner send it to another worker, since this one exits. No retry is used up.

    The task must allow retries, and return plain values, which are discarded.
    """
    session: Any = get_current()
    session.core.is_last_task = session.core.wants_second_run = True


def is_second_run() -> bool:
    """Return whether the running task has called `request_second_run` in another worker."""
    session: Any = get_current()
    return "is_second_run" in session.core.thief.running.spec.options


def ref_by_id(oid: bytes) -> ObjectRef[Any] | None:
    """Return a ref to an object that has been passed between processes, or None if it has been freed since."""
    session: Any = get_current()
    entry = session.actors.claim(oid)
    return None if entry is None else ObjectRef(entry, session)


def unpack_error(packed: bytes) -> BaseException:
    """Return the exception that a helper has caught and packed, with the helper's traceback as its cause."""
    error = task_errors.unpack_error(packed)
    original: BaseException = getattr(error, "cause", None) or error
    object.__setattr__(original, "__cause__", error.__cause__)  # it may be a frozen dataclass
    return original
