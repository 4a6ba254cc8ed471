"""The main loop of a forked worker, and the records that it exchanges with the program through its channel."""

import atexit
import contextlib
import logging
import os
import pickle
import signal
import socket
import sys
import threading
import traceback
from math import inf
from multiprocessing import util
from typing import Any

from zmesh._parallel.callables import Pickled, Restorer
from zmesh._parallel.calls import Settings, become_worker
from zmesh._parallel.forked import safety
from zmesh._parallel.forked.channel import Mailbox, Record, message, private
from zmesh._parallel.forked.pickling import Pickler, Shared
from zmesh._parallel.forked.variables import Heir, Update
from zmesh._runtime.host import exit_steps
from zmesh._runtime.program import generators, loggers
from zmesh._runtime.values.change_detection import reload_edited
from zmesh._runtime.values.shared_arrays import watch_tensors
from zmesh.exceptions import SerializationError

# The records of a batch, in this order: the loggers' configuration if it has changed, then the calls, each after its
# callable unless the worker has that, and last the update for the functions and classes among their arguments.
LOGGERS, CALLABLE, CALL, END = range(4)
# The record of a call's outcome. That of an error holds its traceback and its pickle.
RESULT, ERROR, BROKEN = range(3)
INTERRUPT = getattr(signal, "SIGRTMAX", signal.SIGUSR2)  # from the program. A terminal's SIGINT does nothing
_NO_MESH = "a worker that was forked cannot join the program's mesh; call zmesh.init() before you create the pool"


class ForkedWorker:
    """Runs the calls of one channel.

    Args:
        files: Inherited files that calls may write to.
    """

    def __init__(self, shared: Shared, connection: socket.socket, mailbox: Mailbox, files: list[Any]) -> None:
        self._shared, self._socket, self._mailbox, self._files = shared, private(connection), mailbox, files
        self._heir, self._pickler = Heir(shared), Pickler(shared)
        self._restorer = Restorer(shared.loads)
        self._update = Update(None)  # of the current callable
        self._load_error: BaseException | None = None  # the next batch tries again
        self._is_calling = self._is_interrupted = False
        self._sending = threading.Lock()  # the call's threads may log

    def run(self, number: int, program: int, settings: Settings) -> None:
        """Serve calls until the program closes the channel, and then do what a process does at exit."""
        become_worker(number, program)
        watch_tensors()
        vars(util)["_run_after_forkers"]()
        generators.reseed()
        loggers.send = self._send_log_record
        on_sigint = signal.getsignal(signal.SIGINT)
        signal.signal(INTERRUPT, lambda *_: self._interrupt(on_sigint))
        failure = self._initialize(settings)
        while self._socket.recv(1):
            records = self._read_batch()
            if failure is None:
                self._run_batch(records)
            else:
                self._mailbox.append(BROKEN, failure, [])
                self._mailbox.flush()
            del records
            self._flush()
            self._send(b"")
        exit_steps.join_threads(inf)
        vars(util)["_exit_function"]()
        atexit._run_exitfuncs()
        exit_steps.close_files()
        self._flush()

    def _interrupt(self, on_sigint: object) -> None:
        """Interrupt the running call, unless the program or the initializer has decided what Ctrl-C does."""
        self._is_interrupted = callable(on_sigint) and signal.getsignal(signal.SIGINT) is on_sigint
        if self._is_interrupted and self._is_calling:
            raise KeyboardInterrupt

    def _initialize(self, settings: Settings) -> bytes | None:
        try:
            if settings.initializer is not None:
                self._heir.run_initializer(settings.initializer, settings.initargs)
        except BaseException as error:
            return self._pack_error(error)
        return None

    def _read_batch(self) -> list[Record]:
        self._mailbox.rewind()
        records = [self._mailbox.read()]
        while records[-1][0] != END:
            records.append(self._mailbox.read())
        self._mailbox.rewind()
        return records

    def _run_batch(self, records: list[Record]) -> None:
        _, of_arguments, _ = records.pop()
        records.reverse()
        self._pickler = self._pickler.renewed()
        is_first, callable_data = True, None
        while records:
            kind, data, buffers = records.pop()
            if kind == LOGGERS:
                loggers.take_over(pickle.loads(data))
            elif kind == CALLABLE:
                callable_data = data, buffers
            elif is_first or self._take_token():
                if callable_data is not None or (is_first and (of_arguments or self._load_error)):
                    self._load(callable_data, of_arguments)
                self._mailbox.append(*self._call(data, buffers))
                self._mailbox.flush()
                is_first, callable_data = False, None
            else:
                return

    def _take_token(self) -> bool:
        try:
            return bool(self._socket.recv(1, socket.MSG_DONTWAIT))
        except BlockingIOError:  # the program has withdrawn the other calls
            return False

    def _load(self, callable_data: tuple[bytes, list[Any]] | None, of_arguments: bytes) -> None:
        self._load_error = None
        try:
            if callable_data is not None:
                (sys.path[:], edited, update, has_mesh), rest = pickle.loads(callable_data[0])
                self._update = update._replace(buffers=tuple(callable_data[1]))
                if has_mesh:
                    from zmesh._api import connection

                    connection.refusal = _NO_MESH
                self._restorer.receive(Pickled(rest, []))
                reload_edited(edited)
            if of_arguments:
                self._heir.apply(pickle.loads(of_arguments))
            self._heir.apply(self._update)
        except BaseException as error:  # to unpickle runs user code
            self._load_error = error

    def _call(self, data: bytes, buffers: list[Any]) -> tuple[int, bytes, list[Any]]:
        try:
            if self._load_error is not None:
                raise self._load_error
            args, kwargs = self._shared.loads(data, buffers)
            self._is_calling = True
            if self._is_interrupted:  # the pool is ending
                raise KeyboardInterrupt
            result = self._restorer.call(args, kwargs)
            self._is_calling = False
        except BaseException as error:
            self._is_calling = False
            return ERROR, self._pack_error(error), []
        try:
            return RESULT, *self._pickler.dumps(result)
        except BaseException as error:
            return ERROR, self._pack_error(unpicklable(result, "result", error)), []

    def _pack_error(self, error: BaseException) -> bytes:
        trace = error.__traceback__
        while trace is not None and str(trace.tb_frame.f_globals.get("__name__")).startswith("zmesh."):
            trace = trace.tb_next
        text = "\n" + "".join(traceback.format_exception(type(error), error, trace))
        summary = "".join(traceback.format_exception_only(error)).strip()
        try:
            data = Pickler(self._shared, is_inline=True).dumps(error)[0]
        except BaseException:  # the program gets the text instead
            data = b""
        return pickle.dumps((text, summary, data))

    def _flush(self) -> None:
        for file in (sys.stdout, sys.stderr, *self._files):
            with contextlib.suppress(Exception):  # it has been closed, or the reader has gone
                file.flush()

    def _send_log_record(self, record: logging.LogRecord) -> None:
        from zmesh._runtime.output import log_records

        if self._socket.fileno() >= 0:
            self._send(log_records.pack(record))
        else:  # in a process that a call has forked
            os.write(2, f"{logging.Formatter(logging.BASIC_FORMAT).format(record)}\n".encode(errors="replace"))

    def _send(self, data: bytes) -> None:
        with self._sending:
            self._socket.sendall(message(data))


def refuse(reason: str, /, *_: object, **__: object) -> None:
    """Stand for a callable that the workers of a pool cannot be given."""
    raise SerializationError(
        f"the pool's forked workers cannot run this callable ({reason}). Define it before the pool's first call, or "
        "call zmesh.init() before you create the pool"
    )


def unpicklable(value: Any, what: str, error: BaseException) -> BaseException:
    """Return the error for a value that could not be pickled, which names the part at fault."""
    if not isinstance(error, Exception):
        return error
    from zmesh._runtime.values.serialization import unpicklable as explain

    if safety.uses_mesh() and _holds_refs(value):
        advice = "call zmesh.init() before you create the pool"
        return SerializationError(f"{what}: a worker that was forked cannot exchange refs or actors; {advice}", what)
    explained = explain(value, what, error)
    if explained is not error:
        explained.__cause__ = error
    return explained


def _holds_refs(value: Any) -> bool:
    from zmesh._runtime.values import serialization

    try:
        return bool(serialization.pack(value).refs)
    except Exception:
        return False
