"""The pipes into which workers print, on their node. Each is read as fast as the program prints its contents.

A pipe that is not read fills up, and then the worker waits. Loop thread only.
"""

import os
from collections.abc import Callable
from dataclasses import field
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core import effects as fx
from zmesh._core.output.lines import LogStream, Text
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._wire.ids import PeerID

# The capacity of a pipe: one read takes all of it, so that a mark in it is never cut or read later than the text
# before.
PIPE_BYTES = 16 * os.sysconf("SC_PAGESIZE")
UNREAD_S = 1.0  # a program that takes longer to print one message has stopped printing
REST_S = 0.005  # pause before a pipe with little text is read again, so that many lines travel together


@dataclass(slots=True)
class _Stream:
    """One pipe."""

    worker: PeerID
    number: int  # 1: stdout, 2: stderr
    fd: int
    log: LogStream = field(default_factory=LogStream)
    free: bool = True  # the program has printed all text that was sent
    sent_s: float = 0.0  # when text was last sent
    watched: bool = False
    ended: bool = False  # all writers have closed it
    last_bytes: int = 0  # size of the last read
    flushes: list["_Flush"] = field(default_factory=list)  # flushes that wait until it is free


@dataclass(slots=True)
class _Flush:
    waiting: int  # number of streams that are not free yet
    then: fx.Send


class Outputs:
    """The output of all workers of a node.

    Args:
        watch: the descriptors on which the node's loop sleeps.
        timers: the timers of the node.
        function: returns the name of the function that a worker runs or ran last.
        wrote: sends lines to the program; returns whether a ReadOutput for them will follow.
        effects: the effects of the node.
    """

    def __init__(
        self,
        watch: Poller,
        timers: Timers,
        function: Callable[[PeerID], str],
        wrote: Callable[[PeerID, int, list[Text]], bool],
        effects: list[fx.Effect],
    ) -> None:
        self._watch = watch
        self._timers = timers
        self._function = function
        self._wrote = wrote
        self._effects = effects
        self._streams: dict[PeerID, list[_Stream]] = {}
        self._resting: list[_Stream] = []

    def open(self, worker: PeerID, out: int, err: int) -> None:
        """Read the stdout and stderr of a new worker. `close` closes both descriptors."""
        self._streams[worker] = [_Stream(worker, 1, out), _Stream(worker, 2, err)]
        for stream in self._streams[worker]:
            self._look_at(stream)

    def _look_at(self, stream: _Stream) -> None:
        if stream.free and not stream.watched and not stream.ended:
            stream.watched = True
            self._watch.add(stream.fd, lambda fd: self._read(stream))

    def _look_away(self, stream: _Stream) -> None:
        if stream.watched:
            stream.watched = False
            self._watch.remove(stream.fd)

    def _read(self, stream: _Stream) -> None:
        """Read what is in a pipe. The name is asked for first: see LogStream.feed."""
        name = self._function(stream.worker)
        try:
            data = os.read(stream.fd, PIPE_BYTES)
        except BlockingIOError:
            return  # a flush has read it since
        if not data:
            stream.ended = True
            self._look_away(stream)
        stream.last_bytes = len(data)
        self._hand_on(stream, stream.log.feed(data, name))

    def _hand_on(self, stream: _Stream, texts: list[Text]) -> None:
        if texts and self._wrote(stream.worker, stream.number, texts):
            stream.free, stream.sent_s = False, monotonic()
            self._look_away(stream)

    def is_blocked(self, worker: PeerID) -> bool:
        """Return whether a pipe is full because the program has stopped printing. Its pages may be only half used."""
        return any(
            not stream.free
            and monotonic() - stream.sent_s >= UNREAD_S
            and _system.unread_bytes(stream.fd) >= PIPE_BYTES // 2
            for stream in self._streams.get(worker, ())
        )

    def read_on(self, effect: fx.ReadOutput) -> None:
        """Read a pipe again: the program has printed the text that was sent, or has ended."""
        for stream in self._streams.get(effect.worker, ()):
            if effect.stream not in (stream.number, 0) or stream.free:
                continue
            stream.free = True
            if stream.flushes:
                self._flush(stream)
                self._flushed(stream)
            if stream.last_bytes >= PIPE_BYTES // 2:
                self._look_at(stream)
            else:
                self._resting.append(stream)
                if len(self._resting) == 1:
                    self._timers.set(monotonic() + REST_S, self._wake)

    def _wake(self, now: float) -> None:
        del now
        resting, self._resting = self._resting, []
        for stream in resting:
            self._look_at(stream)

    def flush(self, effect: fx.FlushOutput) -> None:
        """Send what these workers have written so far. For a pipe that is not free, wait until it is."""
        flush = _Flush(0, effect.then)
        for worker in effect.workers:
            for stream in self._streams.get(worker, ()):
                if stream.free:
                    self._flush(stream)
                elif stream.log.unfinished or _system.unread_bytes(stream.fd):
                    flush.waiting += 1
                    stream.flushes.append(flush)
        if not flush.waiting:
            self._effects.append(flush.then)

    def _flush(self, stream: _Stream) -> None:
        """Send all that was written so far, also an unfinished line."""
        texts = []
        if _system.unread_bytes(stream.fd):
            name = self._function(stream.worker)
            texts = stream.log.feed(os.read(stream.fd, PIPE_BYTES), name)
        self._hand_on(stream, texts + stream.log.rest())

    def _flushed(self, stream: _Stream) -> None:
        for flush in stream.flushes:
            flush.waiting -= 1
            if not flush.waiting:
                self._effects.append(flush.then)
        stream.flushes.clear()

    def close(self, worker: PeerID) -> str:
        """Send the rest of the output of a worker that has ended, and return the end of its stderr."""
        tail = ""
        for stream in self._streams.pop(worker, ()):
            self._flush(stream)
            self._flushed(stream)
            self._look_away(stream)
            stream.ended = True
            os.close(stream.fd)
            tail = stream.log.tail()  # stderr comes last
        return tail
