"""Reads the workers' output pipes in the node. A pipe is read only as fast as the driver prints the output.

A pipe that is not read fills up, which blocks the worker's writes. Use this module only from the node's event loop.
"""

import os
from collections.abc import Callable
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass, field
from zmesh._core import effects as fx
from zmesh._core.output.lines import LogStream, Text
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._wire.ids import PeerID

# The capacity of a pipe. Reading this many bytes empties the pipe in one call. The markers that a worker writes between
# the output of two functions (see worker_streams.py) are thus never split, and are read together with the text that
# precedes them.
PIPE_BYTES = 16 * os.sysconf("SC_PAGESIZE")
STALLED_AFTER_S = 1.0  # a driver that has not printed a message within this time is considered to have stopped printing
BATCH_DELAY_S = 0.005  # the pause after a small read, so that many lines are sent in one message


@dataclass(slots=True)
class _Stream:
    """The stdout or stderr pipe of one worker."""

    worker: PeerID
    number: int  # 1: stdout, 2: stderr
    fd: int
    log: LogStream = field(default_factory=LogStream)
    is_acknowledged: bool = True  # whether the driver has printed all the text that was sent to it from this pipe
    sent_s: float = 0.0  # when text was last sent
    watched: bool = False
    at_eof: bool = False  # all writers have closed the pipe
    last_bytes: int = 0  # size of the last read
    # Flushes that wait for the driver to acknowledge the text already sent.
    flushes: list["_Flush"] = field(default_factory=list)


@dataclass(slots=True)
class _Flush:
    waiting: int  # the number of streams that still have output to send
    reply: fx.Send


class Outputs:
    """Forwards the stdout and stderr of a node's workers to their drivers.

    Args:
        poller: The poller of the node's event loop.
        timers: the timers of the node.
        running: returns the name of the function that a worker is running or ran last, and the ID of that task.
        send: Sends lines to the driver, given the task of each. Returns whether a ReadOutput effect will follow.
        effects: The node's effect queue, to which replies to flush requests are appended.
    """

    def __init__(
        self,
        poller: Poller,
        timers: Timers,
        running: Callable[[PeerID], tuple[str, bytes]],
        send: Callable[[PeerID, int, list[Text], list[bytes]], bool],
        effects: list[fx.Effect],
    ) -> None:
        self._poller = poller
        self._timers = timers
        self._running = running
        self._send = send
        self._effects = effects
        self._streams: dict[PeerID, list[_Stream]] = {}
        self._delayed: list[_Stream] = []

    def open(self, worker: PeerID, out: int, err: int) -> None:
        """Read the stdout and stderr of a new worker. `close` closes both descriptors."""
        self._streams[worker] = [_Stream(worker, 1, out), _Stream(worker, 2, err)]
        for stream in self._streams[worker]:
            self._start_reading(stream)

    def _start_reading(self, stream: _Stream) -> None:
        if stream.is_acknowledged and not stream.watched and not stream.at_eof:
            stream.watched = True
            self._poller.add(stream.fd, lambda fd: self._read(stream))

    def _stop_reading(self, stream: _Stream) -> None:
        if stream.watched:
            stream.watched = False
            self._poller.remove(stream.fd)

    def _read(self, stream: _Stream) -> None:
        """Read a pipe and forward its text, labelled with the name of the function that the worker is running.

        The name must be looked up before reading. Looked up afterwards, it could belong to a function that started
        after the text was written. See LogStream.feed.
        """
        name, task = self._running(stream.worker)
        try:
            data = os.read(stream.fd, PIPE_BYTES)
        except BlockingIOError:
            return  # a flush has emptied the pipe since it was polled
        if not data:
            stream.at_eof = True
            self._stop_reading(stream)
        stream.last_bytes = len(data)
        self._forward(stream, stream.log.feed(data, name, task), stream.log.tasks)

    def _forward(self, stream: _Stream, texts: list[Text], tasks: list[bytes]) -> None:
        if texts and self._send(stream.worker, stream.number, texts, tasks):
            stream.is_acknowledged, stream.sent_s = False, monotonic()
            self._stop_reading(stream)

    def is_blocked(self, worker: PeerID) -> bool:
        """Return whether one of a worker's pipes is full because the driver has stopped printing.

        A pipe counts as full at half its capacity, because the kernel may leave each of its pages half empty.
        """
        return any(
            not stream.is_acknowledged
            and monotonic() - stream.sent_s >= STALLED_AFTER_S
            and _system.unread_bytes(stream.fd) >= PIPE_BYTES // 2
            for stream in self._streams.get(worker, ())
        )

    def resume_reading(self, effect: fx.ReadOutput) -> None:
        """Resume reading a pipe, because the driver has printed the text that was sent, or has exited."""
        for stream in self._streams.get(effect.worker, ()):
            if effect.stream not in (stream.number, 0) or stream.is_acknowledged:
                continue
            stream.is_acknowledged = True
            if stream.flushes:
                self._flush(stream)
                self._complete_flushes(stream)
            if stream.last_bytes >= PIPE_BYTES // 2:
                self._start_reading(stream)
            else:
                self._delayed.append(stream)
                if len(self._delayed) == 1:
                    self._timers.set(monotonic() + BATCH_DELAY_S, self._resume_delayed)

    def _resume_delayed(self, now: float) -> None:
        del now
        delayed, self._delayed = self._delayed, []
        for stream in delayed:
            self._start_reading(stream)

    def flush(self, effect: fx.FlushOutput) -> None:
        """Forward the pending output of `effect.workers`, and then send the reply `effect.then`.

        Each stream first waits until the driver has acknowledged the text that was already sent.
        """
        flush = _Flush(0, effect.then)
        for worker in effect.workers:
            for stream in self._streams.get(worker, ()):
                if stream.is_acknowledged:
                    self._flush(stream)
                elif stream.log.unfinished or _system.unread_bytes(stream.fd):
                    flush.waiting += 1
                    stream.flushes.append(flush)
        if not flush.waiting:
            self._effects.append(flush.reply)

    def _flush(self, stream: _Stream) -> None:
        """Send all output so far, including a partial line."""
        texts, tasks = [], []
        if _system.unread_bytes(stream.fd):
            name, task = self._running(stream.worker)
            texts = stream.log.feed(os.read(stream.fd, PIPE_BYTES), name, task)
            tasks = stream.log.tasks
        rest = stream.log.rest()
        self._forward(stream, texts + rest, tasks + [stream.log.task] * len(rest))

    def _complete_flushes(self, stream: _Stream) -> None:
        for flush in stream.flushes:
            flush.waiting -= 1
            if not flush.waiting:
                self._effects.append(flush.reply)
        stream.flushes.clear()

    def close(self, worker: PeerID) -> str:
        """Send the remaining output of a worker that has exited, and return the tail of its stderr."""
        tail = ""
        for stream in self._streams.pop(worker, ()):
            self._flush(stream)
            self._complete_flushes(stream)
            self._stop_reading(stream)
            stream.at_eof = True
            os.close(stream.fd)
            tail = stream.log.tail()  # stderr is the last stream, so its tail is the one returned
        return tail
