"""Reads the arguments of a task or call, from messages and from shared memory."""

from collections.abc import Sequence
from typing import Any

from zmesh._core.records import Copy
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.wait_for_space import when_full
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import serialization, task_errors
from zmesh._runtime.values.errors import build_error
from zmesh._wire.messages import ERROR, INLINE, STORED
from zmesh.exceptions import ObjectLostError


class ArgumentLost(Exception):
    """The data of an argument is lost; `named` is what the Done message says about it."""

    def __init__(self, named: tuple[Any, int, bytes], error: ObjectLostError) -> None:
        super().__init__()
        self.named = named
        self.error = error


class TaskArguments:
    """What one worker reads before it calls a function. Any thread."""

    def __init__(self, core: WorkerCore, reactor: Reactor, store: Store) -> None:
        self._core = core
        self._reactor = reactor
        self._store = store

    def read(self, running: Running) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs).

        Raises:
            ArgumentLost: the bytes of one are gone.
            MeshError: the error of one, or that the store is full.
        """
        if running.deps == () and type(running.args) is bytes:
            plain: tuple[tuple[Any, ...], dict[str, Any]] = serialization.unpack_inline(running.args)
            return plain
        for status, value, _ in running.deps:
            if status not in (INLINE, STORED):
                raise build_error(value) if status == ERROR else task_errors.unpack_error(value)
        if type(running.args) is not bytes and len(running.args) == 2:  # what was to be copied here is lost
            raise build_error(running.args[1])
        return when_full(lambda: self._unpacked(running))

    def _unpacked(self, running: Running) -> tuple[tuple[Any, ...], dict[str, Any]]:
        values = [self._dependency(running, status, value, key) for status, value, key in running.deps]
        if type(running.args) is bytes:
            args, kwargs = serialization.unpack_inline(running.args)
        else:
            *spot, key = running.args
            key = (key, 0) if isinstance(key, int) else key
            args, kwargs = serialization.unpack_segment(self._view(running, spot, key))
        if values:
            args = calls.fill(args, values)
            kwargs = kwargs and dict(zip(kwargs, calls.fill(tuple(kwargs.values()), values), strict=True))
        return args, kwargs

    def _dependency(self, running: Running, status: int, value: Any, key: Any) -> Any:
        if status == INLINE:
            return serialization.unpack_inline(value)
        return serialization.unpack_segment(self._view(running, value, key))

    def _view(self, running: Running, spot: Sequence[Any], key: Any) -> memoryview:
        """Map an object of the victim's at a place; its key is told to the victim if views outlive the task."""
        segment, nbytes, producer = spot
        borrowed, unpinned, nudge = self._core.borrowed, self._reactor.unpinned, self._reactor.nudge
        with self._reactor.lock:
            full = borrowed.view_opened(running.victim, key)

        is_open = True

        def close() -> None:  # after an interrupt, both the handler below and the view's finalizer may ask for it
            nonlocal is_open
            if is_open:
                is_open = False
                borrowed.view_closed(full)

        def on_unpin() -> None:
            unpinned.append(close)
            nudge()

        try:
            return self._store.view(segment, nbytes, on_unpin)
        except BaseException as error:
            with self._reactor.lock:
                close()
            if isinstance(error, ObjectLostError) and not isinstance(
                key, Copy
            ):  # copies are here as long as they are used
                raise ArgumentLost((key, segment, producer), error) from None
            raise
