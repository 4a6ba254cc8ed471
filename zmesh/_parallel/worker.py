"""The actor that runs the calls of an Executor."""

from multiprocessing import process
from typing import Any

from zmesh._api import functions as api
from zmesh._parallel.callables import Pickled, Rest, Restorer
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import pool_globals
from zmesh.exceptions import ConfigError


class WorkerExit(Exception):
    """Carries a SystemExit to the caller. Raised as itself, it would stop the worker."""


class Worker:
    """An Executor's worker actor. It caches the last callable, which is resent only if it changes."""

    def __init__(self, authkey: bytes, initial: "list[ObjectRef[Any]]") -> None:
        process.current_process().authkey = authkey  # needed to connect to the program's managers
        self._number = 0
        self._restorer = Restorer()
        pool_globals.start()
        for initializer, initargs in api.get(initial):  # after the authkey: they may hold manager proxies
            pool_globals.run_initializer(initializer, initargs)

    def call(self, number: int, /, *args: Any, **kwargs: Any) -> Any:
        """Call the cached callable, which must have this sequence number. Refs arrive as values."""
        if number != self._number:
            raise ConfigError("the worker could not unpickle the function; see the error raised by an earlier call")
        try:
            return self._restorer.restore()(*args, **kwargs)
        except SystemExit as error:
            raise WorkerExit(error.code) from error

    def call_with(
        self,
        number: int,
        sent: tuple[Pickled | None, Rest] | None,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Like `call`, but with keyword arguments, and first cache the callable if one was sent."""
        if sent is not None:
            self._number = 0
            self._restorer.receive(*sent)
            self._number = number
        values = {name: value_of(one) for name, one in kwargs.items()}
        return self.call(number, *[value_of(one) for one in args], **values)


def value_of(argument: Any) -> Any:
    """Return the value of an ObjectRef, or any other argument unchanged."""
    return api.get(argument) if isinstance(argument, ObjectRef) else argument
